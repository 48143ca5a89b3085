//! The snapshots that a fanout keeps, so that many streams share one, and a broken stream can resume it.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::{CannotServe, Fanout, Sealing, signing_point};
use crate::{Cut, blocking::run_blocking, messages::ChainPoint, snapshot::PartialSnapshot};

/// A snapshot is kept for this long. Until then a stream can resume it, or get a second one with only the changes
/// since. It is not kept longer, because it holds replaced records in memory.
const CUT_KEPT: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Cuts {
    /// Each snapshot with the monotonic time at which it was planned, newest at the end.
    kept: Mutex<VecDeque<(Duration, Arc<Cut>)>>,
    /// One stream plans at a time, and the next ones can take its result. Otherwise hundreds could take all threads
    /// that may block.
    planning: Arc<tokio::sync::Mutex<()>>,
}

impl Fanout {
    /// Returns a snapshot for a subscriber that holds `held`, or none if the work was lost.
    pub(crate) async fn plan_snapshot(
        self: &Arc<Self>,
        resume: Option<PartialSnapshot>,
        held: Option<ChainPoint>,
    ) -> Option<Result<Arc<Cut>, CannotServe>> {
        let fanout = self.clone();
        let turn = self.cuts.planning.clone().lock_owned().await;
        let work = move || {
            // The turn ends with the work, even if the stream is dropped before that.
            let _turn = turn;
            fanout.cut_snapshot(resume, held)
        };
        run_blocking(&*self.offload, work).await.ok()
    }

    /// Takes the snapshot to be resumed if that is still kept, else one whose position the window still reaches, else
    /// it makes a new one. If a snapshot of `held` is kept, the result has only the differences. This reads the whole
    /// state, so it blocks.
    fn cut_snapshot(&self, resume: Option<PartialSnapshot>, held: Option<ChainPoint>) -> Result<Arc<Cut>, CannotServe> {
        self.check_may_serve()?;
        self.drop_old_cuts();
        let kept: Vec<Arc<Cut>> = self.cuts.kept.lock().iter().rev().map(|(_, cut)| cut.clone()).collect();
        if let Some(cut) = kept.iter().find(|cut| resume.is_some_and(|begun| cut.continues(&begun))) {
            return Ok(cut.clone());
        }
        let base = kept.iter().find(|cut| held == Some((cut.position(), cut.chain_hash())));
        let inner = self.lock();
        // After an older snapshot, the subscriber would at once need another one, or keys that no longer exist.
        let is_recent = |cut: &Cut| {
            cut.position() >= inner.epochs_changed && inner.window.reaches(cut.position(), cut.chain_hash())
        };
        let fits = |cut: &Cut| {
            cut.base() == base.map(|base| base.position()) && held.is_none_or(|(held, _)| held < cut.position())
        };
        if let Some(cut) = kept.iter().find(|cut| fits(cut) && is_recent(cut)) {
            return Ok(cut.clone());
        }
        let state = inner.state.clone();
        let seal = inner.seal.clone();
        drop(inner);
        let seal = seal.unwrap_or_else(|| {
            let point = signing_point(&state, &Sealing::Own);
            self.sign_statement(&mut self.signed.lock().statements, point)
        });
        let cut =
            Arc::new(Cut::new(state, seal, base.map(|base| (base.position(), base.state())), self.options.chunk_bytes));
        metrics::counter!("cinnabar_feed_snapshots_cut_total").increment(1);
        let mut cuts = self.cuts.kept.lock();
        if cuts.len() >= self.options.cuts_max.max(1) {
            cuts.pop_front();
        }
        cuts.push_back((self.clock.monotonic(), cut.clone()));
        Ok(cut)
    }

    pub(super) fn drop_old_cuts(&self) {
        let now = self.clock.monotonic();
        self.cuts.kept.lock().retain(|(made, _)| now.saturating_sub(*made) <= CUT_KEPT);
    }

    /// Drops all snapshots, because their large values can no longer be read.
    pub(crate) fn drop_cuts(&self) {
        self.cuts.kept.lock().clear();
    }
}
