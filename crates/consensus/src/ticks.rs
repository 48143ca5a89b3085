//! Proposes ticks while this voter leads. They move log time on when nobody writes, and tell edges that their copy is
//! current.

use std::sync::Arc;

use openraft::{
    Instant as _,
    async_runtime::{Select2, watch::WatchReceiver as _},
};
use seams::{mutation, mutation::Mutation};
use state::{Command, CommandBody, Origin, Principal};

use crate::{
    Runtime,
    voter::{Room, Voter},
    write::{Deadline, encode},
};

/// How many times per tick a voter that does not lead checks whether it leads now.
const LOOKS_A_TICK: u32 = 10;

impl<R: Runtime> Voter<R> {
    /// Proposes ticks, one a second by default, while this voter leads. The first tick comes soon after the election,
    /// because edges and lookups that have just started know no age before it. Ends with the voter.
    pub(crate) async fn run_ticks(self: Arc<Self>) {
        let mut led = false;
        loop {
            if let Select2::First(_) = R::select2(self.core.stopped.wait(), Box::pin(self.until_tick(led))).await {
                return;
            }
            let (leads, running) = {
                // Clone the values and release the lock of the watch at once, because the Raft core waits for it.
                let receiver = self.raft.metrics();
                let metrics = receiver.borrow_watched();
                (metrics.current_leader == Some(self.node.get()), metrics.running_state.clone())
            };
            if let Err(fatal) = running {
                self.record_fatal(&fatal);
                return;
            }
            led = leads;
            if mutation::is_on(Mutation::TickUncommitted) {
                self.core.applied.ticked(&self.core.shown_state(), self.clock.wall());
                continue;
            }
            if !leads {
                continue;
            }
            let Some(tick) = self.tick_command().await else { continue };
            match encode(&tick) {
                Ok(bytes) => {
                    if let Err(error) = self
                        .send_until_applied(bytes, &Room::default(), false, &Deadline::new(&self, self.timing.deadline))
                        .await
                    {
                        tracing::debug!(%error, "a tick was not applied");
                    }
                }
                Err(error) => tracing::error!(%error, "a tick cannot be encoded"),
            }
        }
    }

    /// Waits for the time between two ticks, or less if this voter starts to lead meanwhile.
    async fn until_tick(&self, led: bool) {
        if led {
            return self.clock.sleep(self.timing.tick).await;
        }
        for _ in 0..LOOKS_A_TICK {
            self.clock.sleep(self.timing.tick / LOOKS_A_TICK).await;
            if self.leads() {
                return;
            }
        }
    }

    /// Returns none while the state has no cluster, or does not know this node. A tick would be rejected then, and
    /// would only fill the audit log.
    async fn tick_command(&self) -> Option<Command> {
        let state = self.core.shown_state();
        let level = state.settings().ok()??.feature_level;
        let known = state.node(self.node).ok()?.is_some_and(|node| node.revoked.is_none());
        if !known {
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
