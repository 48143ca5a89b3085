//! The task that owns one process: it starts the process, monitors it for crashes and hangs, and stops it after its
//! last request.

use std::{sync::Arc, time::Duration};

use seams::{Clock, timeout};
use tokio::sync::{mpsc, watch};
use tokio_util::task::TaskTracker;

use crate::{
    account::StartFailure,
    front::{Target, Traffic},
    process::Process,
    program::Program,
    start::Starter,
};

const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of `PROBE_INTERVAL`s between probes of an idle process. Probing more often would be costly on a machine
/// with many idle workers.
const IDLE_ROUNDS: u32 = 10;
/// A process counts as busy when it has sent no response for this long.
const BUSY_AFTER: Duration = Duration::from_secs(1);
/// After its last request, a process gets this long for the work that scripts have passed to `ctx.waitUntil`.
const LINGER: Duration = Duration::from_secs(5);

pub(crate) enum Event {
    Listening(Target),
    /// The process has stopped responding (true), or responds again (false).
    Busy(bool),
    /// The start failed. No further events follow.
    Failed(StartFailure),
    /// The process is gone. No further events follow.
    Exited,
}

/// A handle to the task that owns one `workerd` process. Dropping it kills the process.
pub(crate) struct Instance {
    /// Identifies this instance in the events that it sends.
    pub(crate) id: u64,
    pub(crate) program: Arc<Program>,
    /// The process is killed at this time of the monotonic clock.
    deadline: watch::Sender<Option<Duration>>,
}

/// Starts instances, which all send their events to one channel.
pub(crate) struct Launcher {
    pub(crate) starter: Arc<Starter>,
    pub(crate) events: mpsc::Sender<(u64, Event)>,
    pub(crate) tasks: TaskTracker,
    pub(crate) launched: u64,
}

impl Launcher {
    /// Starts the program after `pause`. The process is stopped once all clones of its [`Target`] are dropped.
    pub(crate) fn launch(&mut self, program: Arc<Program>, pause: Duration) -> Instance {
        self.launched += 1;
        let (deadline, deadlines) = watch::channel(None);
        let task = InstanceTask {
            id: self.launched,
            program: program.clone(),
            starter: self.starter.clone(),
            events: self.events.clone(),
        };

        self.tasks.spawn(async move {
            let final_event = tokio::select! {
                final_event = Box::pin(task.run(pause)) => final_event,
                () = wait_for_deadline(deadlines, &*task.starter.clock) => Event::Exited,
            };
            task.send(final_event).await;
        });

        Instance { id: self.launched, program, deadline }
    }
}

impl Instance {
    /// Kills the process at `time`, unless an earlier deadline is set.
    pub(crate) fn kill_at(&self, time: Duration) {
        self.deadline.send_if_modified(|deadline| {
            let is_earlier = deadline.is_none_or(|deadline| time < deadline);
            if is_earlier {
                *deadline = Some(time);
            }
            is_earlier
        });
    }
}

/// Completes at the deadline, or when the handle is dropped.
async fn wait_for_deadline(mut deadlines: watch::Receiver<Option<Duration>>, clock: &dyn Clock) {
    loop {
        let deadline = *deadlines.borrow_and_update();
        let changed = match deadline {
            Some(deadline) => timeout(clock, deadline.saturating_sub(clock.monotonic()), deadlines.changed()).await,
            None => Some(deadlines.changed().await),
        };
        if !matches!(changed, Some(Ok(()))) {
            return;
        }
    }
}

struct InstanceTask {
    id: u64,
    program: Arc<Program>,
    starter: Arc<Starter>,
    events: mpsc::Sender<(u64, Event)>,
}

impl InstanceTask {
    /// Starts the process after `pause` and monitors it. Returns its final event, `Failed` or `Exited`.
    async fn run(&self, pause: Duration) -> Event {
        self.starter.clock.sleep(pause).await;
        match self.starter.start(&self.program).await {
            Ok(process) => {
                self.watch(process).await;
                Event::Exited
            }
            Err(failure) => Event::Failed(failure),
        }
    }

    async fn watch(&self, mut process: Process) {
        let worker = &self.program.main.worker;
        let version = &self.program.main.version;
        let (target, traffic) = Target::connect(version, process.dir());
        self.send(Event::Listening(target)).await;

        let drained = async {
            traffic.wait_until_unused().await;
            self.starter.clock.sleep(LINGER).await;
        };
        tokio::select! {
            () = drained => {}
            how = process.wait_for_exit() => {
                metrics::counter!("cinnabar_workers_crashes_total").increment(1);
                tracing::error!(worker, version, how, "workerd exited unexpectedly; restarting it");
            }
            () = self.wait_for_hang(&traffic) => {
                metrics::counter!("cinnabar_workers_hangs_total").increment(1);
                let limit = self.starter.config.limits.busy_max;
                tracing::error!(
                    worker,
                    version,
                    "this Worker has been unresponsive for {limit:?} (limits.busy_max); restarting it"
                );
            }
        }
    }

    /// Completes when the process has responded to neither a probe nor a request for `limits.busy_max`.
    async fn wait_for_hang(&self, traffic: &Traffic) {
        let clock = &*self.starter.clock;
        let mut requests = 0;

        loop {
            // Wait for new requests, or until an idle probe is due.
            for _ in 0..IDLE_ROUNDS {
                clock.sleep(PROBE_INTERVAL).await;
                let previous = std::mem::replace(&mut requests, traffic.count_requests());
                if requests != previous {
                    break;
                }
            }

            let mut probe = std::pin::pin!(traffic.probe());
            // Count timeouts instead of reading the clock, so that a suspended machine does not look like a hung
            // process.
            let mut responses = traffic.count_responses();
            let mut unresponsive_for = Duration::ZERO;
            let mut is_busy = false;
            while timeout(clock, BUSY_AFTER, &mut probe).await.is_none() {
                // Under load the probe queues behind requests. That is not a hang as long as they get responses.
                let before = std::mem::replace(&mut responses, traffic.count_responses());
                unresponsive_for = if responses == before { unresponsive_for + BUSY_AFTER } else { Duration::ZERO };
                if unresponsive_for >= self.starter.config.limits.busy_max {
                    return;
                }

                if !is_busy && !unresponsive_for.is_zero() {
                    is_busy = true;
                    let main = &self.program.main;
                    tracing::warn!(
                        worker = main.worker,
                        version = main.version,
                        "this Worker, or one that it calls, is busy and not responding"
                    );
                    self.send(Event::Busy(true)).await;
                }
            }

            if is_busy {
                tracing::info!(
                    worker = self.program.main.worker,
                    version = self.program.main.version,
                    "this Worker is responding again"
                );
                self.send(Event::Busy(false)).await;
            }
        }
    }

    async fn send(&self, event: Event) {
        // Ignore a failed send, which happens only during shutdown.
        drop(self.events.send((self.id, event)).await);
    }
}
