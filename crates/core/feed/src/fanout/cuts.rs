//! The fanout's snapshot cache. Many streams share one snapshot, and an interrupted stream can resume it.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;
use table::Scratch;
use tokio_util::sync::CancellationToken;

use super::{CannotServe, Fanout, SignatureSource, signing_point};
use crate::{Cut, blocking::run_blocking, messages::ChainPoint, snapshot::PartialSnapshot};

/// How long a snapshot is cached. Until then, a stream can resume it or get an incremental snapshot based on it. The
/// limit exists because a snapshot keeps replaced records in memory, or a copy of a relay's replica on its disk.
const CUT_TTL: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Cuts {
    /// Each snapshot with the monotonic time at which it was planned, newest at the end.
    cached: Mutex<VecDeque<(Duration, Arc<Cut>)>>,
    planning: Mutex<Planning>,
}

#[derive(Clone, Default)]
struct Planning {
    /// Lets only one stream prepare a snapshot at a time, so that the others can reuse it. Otherwise hundreds of
    /// streams could exhaust the blocking threads.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Where a relay sorts its replica.
    scratch: Scratch,
    /// Cancelled when the disk fails, because the holder of `turn` may then never finish.
    abandoned: CancellationToken,
}

impl Fanout {
    /// Returns a snapshot for a subscriber at `held`, or `None` if the blocking task panicked or was dropped.
    pub(crate) async fn plan_snapshot(
        self: &Arc<Self>,
        resume: Option<PartialSnapshot>,
        held: Option<ChainPoint>,
        may_be_incremental: bool,
    ) -> Option<Result<Arc<Cut>, CannotServe>> {
        loop {
            let Planning { turn, abandoned, .. } = self.cuts.planning.lock().clone();
            let Some(guard) = abandoned.run_until_cancelled(turn.lock_owned()).await else { continue };

            let fanout = self.clone();
            let work = move || {
                // Hold the lock until the work finishes, even if the stream is dropped before that.
                let _guard = guard;
                fanout.cut_snapshot(resume, held, may_be_incremental)
            };
            if let Some(cut) = abandoned.run_until_cancelled(run_blocking(&*self.offload, work)).await {
                return cut.ok();
            }
        }
    }

    /// Reuses a cached snapshot or creates a new one. If a snapshot at `held` is cached, the result contains only the
    /// differences. This reads the whole state, so it blocks.
    fn cut_snapshot(
        &self,
        resume: Option<PartialSnapshot>,
        held: Option<ChainPoint>,
        may_be_incremental: bool,
    ) -> Result<Arc<Cut>, CannotServe> {
        self.check_may_serve()?;
        self.drop_old_cuts();
        let cached: Vec<Arc<Cut>> = self.cuts.cached.lock().iter().rev().map(|(_, cut)| cut.clone()).collect();

        // Prefer the snapshot that the subscriber has begun to receive.
        if let Some(cut) = cached.iter().find(|cut| resume.is_some_and(|begun| cut.continues(&begun))) {
            return Ok(cut.clone());
        }

        // Otherwise reuse a snapshot whose following change sets are all still buffered in the window.
        let base = cached.iter().find(|cut| may_be_incremental && held == Some((cut.position(), cut.chain_hash())));
        let inner = self.lock();
        // An older snapshot is useless: the subscriber could not catch up from it, or its values would need KEKs that
        // have been destroyed.
        let is_recent = |cut: &Cut| {
            cut.position() >= inner.epochs_changed && inner.window.reaches(cut.position(), cut.chain_hash())
        };
        let fits = |cut: &Cut| {
            cut.base() == base.map(|base| base.position()) && held.is_none_or(|(held, _)| held < cut.position())
        };
        if let Some(cut) = cached.iter().find(|cut| fits(cut) && is_recent(cut)) {
            return Ok(cut.clone());
        }

        // No cached snapshot is suitable, so create and cache a new one.
        let state = inner.state.clone();
        let signature = inner.signature.clone();
        drop(inner);
        let signature = signature.unwrap_or_else(|| {
            let point = signing_point(&state, &SignatureSource::Own);
            self.sign_statement(&mut self.signed.lock().statements, point)
        });
        let scratch = self.cuts.planning.lock().scratch.clone();
        let cut = Cut::plan(state, signature, base.map(|base| &**base), self.options.chunk_bytes, scratch);
        let cut = Arc::new(cut.map_err(CannotServe::Disk)?);
        metrics::counter!("cinnabar_feed_snapshots_cut_total").increment(1);

        let mut cuts = self.cuts.cached.lock();
        if cuts.len() >= self.options.cuts_max.max(1) {
            cuts.pop_front();
        }
        cuts.push_back((self.clock.monotonic(), cut.clone()));
        Ok(cut)
    }

    pub(super) fn drop_old_cuts(&self) {
        let now = self.clock.monotonic();
        self.cuts.cached.lock().retain(|(created_at, _)| now.saturating_sub(*created_at) <= CUT_TTL);
    }

    pub(crate) fn sort_snapshots_in(&self, scratch: Scratch) {
        let mut planning = self.cuts.planning.lock();
        if planning.scratch.uses_disk() && !scratch.uses_disk() {
            std::mem::take(&mut *planning).abandoned.cancel();
            // Reading a cached snapshot may hang too. Keep only those that cannot be made again in memory.
            self.cuts.cached.lock().retain(|(_, cut)| cut.memory_bytes() > scratch.memory_bytes_max);
        }
        planning.scratch = scratch;
    }

    pub(crate) fn drop_cuts(&self) {
        self.cuts.cached.lock().clear();
    }
}
