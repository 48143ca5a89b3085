//! Proposes ticks while this voter is the leader. Ticks advance log time when there are no writes, and prove to edges
//! that their replica is current.

use std::sync::Arc;

use openraft::{
    Instant as _,
    async_runtime::{Select2, watch::WatchReceiver as _},
};
use seams::{mutation, mutation::Mutation};
use state::{Command, CommandBody, Origin, Principal};

use crate::{
    Runtime,
    voter::{ProposalPermit, Voter},
    write::{Deadline, encode},
};

/// How many times per tick a follower checks whether it has become the leader.
const POLLS_PER_TICK: u32 = 10;

impl<R: Runtime> Voter<R> {
    /// Proposes ticks, one a second by default, while this voter leads. The first tick comes soon after the election,
    /// because edges and lookups that have just started cannot determine their replica's age without one. Runs until
    /// the voter stops.
    pub(crate) async fn run_ticks(self: Arc<Self>) {
        let mut was_leader = false;
        loop {
            if let Select2::First(_) =
                R::select2(self.core.stopped.wait(), Box::pin(self.wait_for_tick(was_leader))).await
            {
                return;
            }

            let (is_leader, running) = {
                // Release the watch's lock quickly, because it blocks the Raft core.
                let receiver = self.raft.metrics();
                let metrics = receiver.borrow_watched();
                (metrics.current_leader == Some(self.node.get()), metrics.running_state.clone())
            };
            if let Err(fatal) = running {
                self.record_fatal(&fatal);
                return;
            }

            was_leader = is_leader;
            if mutation::is_on(Mutation::TickUncommitted) {
                self.core.applied.ticked(&self.core.visible_state(), self.clock.wall());
                continue;
            }
            if !is_leader {
                continue;
            }

            let Some(tick) = self.tick_command().await else { continue };
            match encode(&tick) {
                Ok(bytes) => {
                    let deadline = Deadline::new(&self, self.timing.deadline);
                    if let Err(error) =
                        self.send_until_applied(bytes, &ProposalPermit::default(), false, &deadline).await
                    {
                        tracing::debug!(%error, "a tick was not applied");
                    }
                }
                Err(error) => tracing::error!(%error, "a tick cannot be encoded"),
            }
        }
    }

    /// Waits for the time between two ticks, or less if this voter starts to lead meanwhile.
    async fn wait_for_tick(&self, was_leader: bool) {
        if was_leader {
            return self.clock.sleep(self.timing.tick).await;
        }

        for _ in 0..POLLS_PER_TICK {
            self.clock.sleep(self.timing.tick / POLLS_PER_TICK).await;
            if self.is_leader() {
                return;
            }
        }
    }

    /// Builds the next tick. Returns `None` until the cluster is initialized and this node is registered, because a
    /// tick would be rejected and would only fill the audit log.
    async fn tick_command(&self) -> Option<Command> {
        let state = self.core.visible_state();
        let level = state.settings().ok()??.feature_level;
        let is_registered = state.node(self.node).ok()?.is_some_and(|node| node.revoked.is_none());
        if !is_registered {
            return None;
        }

        Some(Command {
            level,
            principal: Principal::Node { node: self.node },
            stamp: self.stamp(R::Instant::now() + self.timing.deadline).await?,
            request: None,
            origin: Origin::default(),
            modifiers: Vec::new(),
            body: CommandBody::Tick,
        })
    }
}
