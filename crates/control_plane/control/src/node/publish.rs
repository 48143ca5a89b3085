//! Fans out applied changes to the feed, this node's lookups and an optional observer.

use std::sync::Arc;

use consensus::Applied;
use feed::{Acks, AcksOptions, Publisher, PublisherOptions, PublisherParts, SigningKey, WindowLimits};
use runtime::config::ControlConfig;
use state::{ChangeSet, State};
use types::{ClusterId, NodeId, UnixMillis};

use crate::{
    caches::recent::RecentChanges, cluster::lost_history::HistoryGuard, keys::Envelopes, lookups::Lookups,
    node::options::ControlObserver,
};

pub(crate) struct AppliedFanOut {
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) history: Arc<HistoryGuard>,
    pub(crate) recent: Arc<RecentChanges>,
    /// Set if the node serves lookups.
    pub(crate) lookups: Option<Arc<Lookups>>,
    pub(crate) observer: Option<Arc<dyn ControlObserver>>,
}

impl Applied for AppliedFanOut {
    fn replaced(&self, state: &State) {
        self.recent.start_at(state.position());
        self.publisher.replaced(state);
        if let Some(lookups) = &self.lookups {
            lookups.applied(state);
        }
    }

    fn applied(&self, sets: &[Arc<ChangeSet>], state: &State) {
        let has_changes = !sets.is_empty();
        if has_changes && let Some(observer) = &self.observer {
            observer.applied(state.position());
        }

        // Record which secrets changed. Their status is `pending` until every edge has the change.
        for set in sets {
            self.recent.applied(set);
        }

        // Publish to the edges, then to local lookups.
        self.publisher.applied(sets, state);
        if has_changes && let Some(lookups) = &self.lookups {
            lookups.applied(state);
        }

        metrics::gauge!("cinnabar_control_revision").set(state.position().revision.get() as f64);
    }

    fn ticked(&self, state: &State, time: UnixMillis) {
        // A checkpoint would tell readers that they have missed nothing.
        if self.history.is_lost() {
            return;
        }

        self.publisher.ticked(state, time);
        if let Some(lookups) = &self.lookups {
            lookups.ticked(time);
        }
    }
}

pub(crate) fn build_publisher(
    config: &ControlConfig,
    cluster: ClusterId,
    node: NodeId,
    signing: SigningKey,
    clock: &Arc<dyn seams::Clock>,
) -> Arc<Publisher> {
    let mut options = PublisherOptions::new(cluster, node);
    options.window = WindowLimits { bytes_max: config.limits.window_bytes.bytes() as usize, ..options.window };
    options.subscribers_max = config.limits.subscribers_max;
    options.cuts_max = config.limits.snapshots_sent_max;
    options.signs_at_ticks_only = true;

    let parts = PublisherParts {
        clock: clock.clone(),
        offload: Arc::new(tokio::runtime::Handle::current()),
        handover: Arc::new(Envelopes),
        acks: Acks::new(AcksOptions::default(), clock.clone()),
    };
    Publisher::new(options, signing, parts, &State::empty())
}
