//! An edge in a script: its machine, its follower while running, and its stream, whose messages the script forwards.

use std::{fmt::Write as _, sync::Arc, time::Duration};

use feed::{
    Base, FeedError, Follower, FollowerOptions, FollowerParts, FollowerStatus, Inline, NoKeys, Publisher,
    VerifiedCheckpoint,
};
use futures::FutureExt;
use seams::{
    BoxFuture, Clock, Dial, DialError, Disk, Link,
    sim::{ManualClock, SimEntropy},
};
use tokio::{
    sync::{Mutex, mpsc, watch},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;
use types::{Generation, NodeId, Position, Revision, UnixMillis};
use wire::internal::{
    Hello, SubscribeDown, SubscribeUp, Welcome, subscribe_down::Message as Down, subscribe_up::Message as Up,
};

use super::{Args, Failure, words};
use crate::harness::{CLUSTER, Edge, line, served};

type EdgeLink = Link<SubscribeUp, SubscribeDown>;

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) machine: Edge,
    running: Option<Running>,
    stream: Option<Stream>,
    /// Streams of other machines that have the same identity.
    copies: Vec<EdgeLink>,
    printed: Printed,
}

struct Running {
    links: mpsc::Sender<EdgeLink>,
    status: watch::Receiver<FollowerStatus>,
    stop: CancellationToken,
    task: JoinHandle<Result<(), FeedError>>,
}

/// A stream that the script intercepts, holding one end of each side.
struct Stream {
    /// Messages to the edge. None once the other side is gone.
    down: Option<mpsc::Sender<SubscribeDown>>,
    up: mpsc::Receiver<SubscribeUp>,
    /// None if the script itself sends the messages.
    control: Option<EdgeLink>,
    peer: &'static str,
    /// The number of messages that the edge will still read.
    reads: u64,
}

/// Remembers how much of the edge's output the script has printed.
#[derive(Default)]
struct Printed {
    states: usize,
    checkpoints: usize,
    snapshots: Vec<String>,
    /// The newest checkpoint, with the wall and monotonic times at which it was published.
    newest: Option<(VerifiedCheckpoint, UnixMillis, Duration)>,
}

/// Dials by waiting for the script to provide a link.
struct ScriptDialer(Arc<Mutex<mpsc::Receiver<EdgeLink>>>);

impl Dial<SubscribeUp, SubscribeDown> for ScriptDialer {
    fn dial(&self, _peer: usize) -> BoxFuture<'_, Result<EdgeLink, DialError>> {
        Box::pin(async move {
            match self.0.lock().await.recv().await {
                Some(link) => Ok(link),
                None => std::future::pending().await,
            }
        })
    }
}

impl Node {
    pub(super) fn new(clock: &Arc<ManualClock>, id: NodeId) -> Self {
        Self {
            id,
            machine: Edge::new(clock),
            running: None,
            stream: None,
            copies: Vec::new(),
            printed: Printed::default(),
        }
    }

    /// Starts the edge's process. It recovers from disk, and then replicates from whichever upstream the script
    /// connects.
    pub(super) fn open(&mut self, name: &str, out: &mut String) -> Result<(), Failure> {
        if self.running.is_some() {
            return Err("it is open already".into());
        }

        self.printed.newest = None;
        let core = self.machine.open();

        let base = match core.base() {
            Base::Nothing => "nothing".into(),
            Base::Table(position) => format!("its table at {position}"),
            Base::Snapshot(position) => format!("a snapshot file of {position}"),
        };
        let base_at = match core.base() {
            Base::Nothing => None,
            Base::Table(position) | Base::Snapshot(position) => Some(position),
        };

        write!(out, "{name} begins with {base}")?;
        match core.synced().map(|synced| synced.position) {
            Some(held) if Some(held) != base_at => write!(out, ", and its log to {held}")?,
            _ => {}
        }
        match core.published() {
            Some(_) => writeln!(out)?,
            None => writeln!(out, "; shows nothing")?,
        }

        let (links, exchange) = mpsc::channel(4);
        let parts = FollowerParts {
            dial: Arc::new(ScriptDialer(Arc::new(Mutex::new(exchange)))),
            clock: self.machine.clock.clone(),
            entropy: Arc::new(SimEntropy::new(self.id.get())),
            offload: Arc::new(Inline),
            keys: Arc::new(NoKeys),
        };
        let mut options = FollowerOptions::new(CLUSTER, self.id);
        // Disable the reconnect backoff, because the script decides when the edge gets a connection.
        options.backoff_min = Duration::ZERO;
        options.backoff_max = Duration::ZERO;

        let follower = Follower::new(core, options, parts);
        let status = follower.status();
        let stop = CancellationToken::new();
        let task = tokio::spawn(follower.run(stop.clone()));
        self.running = Some(Running { links, status, stop, task });
        Ok(())
    }

    /// Connects the edge to a control node, over a link of the given capacity, or to the script itself.
    pub(super) fn connect(&mut self, control: Option<(&Arc<Publisher>, usize)>) {
        let Some(running) = &self.running else { return };
        let (link, ends) = line(1024);
        let peer = if control.is_some() { "control" } else { "hand" };
        let control = control.map(|(publisher, capacity)| served(publisher, self.id, capacity).0);
        if control.is_none() {
            // An edge sends no acknowledgement before it receives a `Welcome`.
            let welcome = Welcome { cluster: CLUSTER.as_bytes().to_vec().into(), ..Welcome::default() };
            let _ = ends.sender.try_send(SubscribeDown { message: Some(Down::Welcome(welcome)) });
        }

        // The channel is never full, because the follower takes each link before the next one is created.
        let _ = running.links.try_send(link);
        self.stream = Some(Stream { down: Some(ends.sender), up: ends.receiver, control, peer, reads: u64::MAX });
    }

    pub(super) fn disconnect(&mut self) {
        if let Some(stream) = &mut self.stream {
            stream.down = None;
            stream.control = None;
        }
    }

    /// Sets how many more messages the edge may read.
    pub(super) fn reads(&mut self, reads: u64) -> Result<(), Failure> {
        self.stream.as_mut().ok_or("it has no stream")?.reads = reads;
        Ok(())
    }

    /// Simulates a second machine, without a replica, that subscribes with this edge's identity.
    pub(super) fn copy(&mut self, publisher: &Arc<Publisher>) {
        let (mut link, _) = served(publisher, self.id, 64);
        let cluster = CLUSTER.as_bytes().to_vec().into();
        let hello = Hello { cluster, node: self.id.get(), feature_level: 1, ..Hello::default() };
        let _ = link.sender.send(SubscribeUp { message: Some(Up::Hello(hello)) }).now_or_never();
        self.copies.push(link);
    }

    pub(super) fn send(&mut self, words: &str, messages: Vec<SubscribeDown>, out: &mut String) -> Result<(), Failure> {
        let down = self.stream.as_ref().and_then(|stream| stream.down.as_ref()).ok_or("it has no stream")?;
        let (name, what) = words.split_once(' ').unwrap_or_default();
        for message in messages {
            writeln!(out, "hand -> {name} ({what}): {}", words::down(&message))?;
            down.try_send(message).map_err(|_| "the stream is full")?;
        }
        Ok(())
    }

    /// The revision that the edge has on disk.
    pub(super) fn revision(&self) -> u64 {
        let held = self.running.as_ref().and_then(|running| running.status.borrow().durable);
        held.map_or(0, |position| position.revision.get())
    }

    pub(super) async fn close(&mut self) -> Result<(), Failure> {
        let running = self.running.take().ok_or("it is not open")?;
        running.stop.cancel();
        self.stream = None;
        Ok(running.task.await??)
    }

    /// Cuts the power, so that some unsynced data is lost.
    pub(super) async fn crash(&mut self, entropy: &SimEntropy) {
        if let Some(running) = self.running.take() {
            running.task.abort();
            let _ = running.task.await;
        }
        self.stream = None;
        self.machine.disk.crash(entropy);
    }

    pub(super) fn corrupt(&mut self, part: &str, args: &mut Args<'_>) -> Result<(), Failure> {
        let Edge { disk, .. } = &self.machine;
        match part {
            "log" => self.machine.corrupt_content("edge/log/", format!("value of {};", args.number()?).as_bytes()),
            "mark" => {
                [30, 4096 + 30].into_iter().try_for_each(|offset| disk.corrupt("edge/mark".as_ref(), offset, 1))?
            }
            "snapshot" => {
                disk.corrupt(self.machine.files("edge/snapshots").last().ok_or("no snapshot file")?, 200, 1)?
            }
            "table" => match args.next()?.as_str() {
                "pages" => self.machine.damage_table(),
                "index" => disk.corrupt("edge/table/index".as_ref(), 100, 1)?,
                "no-pages" => disk.remove_file(&self.machine.files("edge/table")[0])?,
                "no-index" => self.machine.remove_files("edge/table/index"),
                other => return Err(format!("no such damage: {other}").into()),
            },
            other => return Err(format!("no such part: {other}").into()),
        }
        Ok(())
    }

    pub(super) fn wipe(&mut self, part: &str) -> Result<(), Failure> {
        match part {
            "log" => self.machine.remove_files("edge/log/"),
            "table" => self.machine.lose_table(),
            "snapshots" => self.machine.remove_files("edge/snapshots"),
            "disk" => self.machine.remove_files("edge"),
            "past" => self.machine.remove_files("edge/past"),
            other => return Err(format!("no such part: {other}").into()),
        }
        Ok(())
    }

    /// The position that readers see and its age, calculated as readers would do it.
    pub(super) fn age(&self) -> String {
        let Some(running) = &self.running else { return "is down".into() };
        let Some(head) = running.status.borrow().published else { return "shows nothing".into() };
        let Some((seen, wall, monotonic)) = self.printed.newest else {
            return format!("{head}, of unknown age: no checkpoint");
        };
        if let Some(before) = seen.restored_wall.filter(|before| wall < *before) {
            return format!("{head}, of unknown age: the clock went back from {}", words::time(before));
        }

        let since = self.machine.clock.monotonic().saturating_sub(monotonic);
        format!("{head}, {} old", words::duration(wall.since(seen.time) + since))
    }

    /// Prints new events and forwards pending messages. Returns true if there were any.
    pub(super) async fn step(&mut self, name: &str, out: &mut String) -> Result<bool, Failure> {
        let mut moved = self.print_changes(name, out)?;
        for copy in &mut self.copies {
            while let Some(Ok(message)) = copy.receiver.recv().now_or_never() {
                moved = true;
                writeln!(out, "control -> copy of {name}: {}", words::down(&message))?;
            }
        }

        // Forward messages from the edge.
        let Some(stream) = &mut self.stream else { return Ok(moved) };
        let mut lost = false;
        loop {
            match stream.up.try_recv() {
                Ok(message) => {
                    moved = true;
                    writeln!(out, "{name} -> {}: {}", stream.peer, words::up(&message))?;
                    if let Some(control) = &mut stream.control {
                        // If the publisher is gone, the other direction of the stream reports it.
                        let _ = control.sender.send(message).now_or_never();
                    }
                }
                Err(mpsc::error::TryRecvError::Empty) => break,
                Err(mpsc::error::TryRecvError::Disconnected) => {
                    lost = true;
                    break;
                }
            }
        }

        // Forward messages to the edge.
        while !lost
            && stream.reads > 0
            && let Some(control) = &mut stream.control
            && let Some(down) = &stream.down
        {
            match control.receiver.recv().now_or_never() {
                Some(Ok(message)) => {
                    moved = true;
                    stream.reads -= 1;
                    writeln!(out, "{} -> {name}: {}", stream.peer, words::down(&message))?;
                    down.try_send(message).map_err(|_| "the stream is full")?;
                }
                Some(Err(_)) => {
                    moved = true;
                    stream.down = None;
                    stream.control = None;
                }
                None => break,
            }
        }

        if lost {
            self.report_dropped_stream(name, out).await?;
        }
        Ok(moved || lost)
    }

    async fn report_dropped_stream(&mut self, name: &str, out: &mut String) -> Result<(), Failure> {
        self.stream = None;
        let Some(running) = &mut self.running else { return Ok(()) };
        let error = running.status.borrow().last_error.clone().unwrap_or_default();
        writeln!(out, "{name} drops the stream: {error}")?;
        if running.task.is_finished() {
            writeln!(out, "{name} has stopped")?;
            self.running = None;
        }
        Ok(())
    }

    /// Prints what the edge has published and written since the last call.
    fn print_changes(&mut self, name: &str, out: &mut String) -> Result<bool, Failure> {
        let before = out.len();

        let positions = self.machine.observer.positions();
        for position in &positions[self.printed.states..] {
            writeln!(out, "{name} shows {position}")?;
        }
        self.printed.states = positions.len();

        let checkpoints = self.machine.observer.checkpoints();
        for seen in &checkpoints[self.printed.checkpoints..] {
            let restored = seen
                .restored_wall
                .map(|wall| format!(", as known before the restart, when the clock was at {}", words::time(wall)));
            writeln!(
                out,
                "{name} knows {} to be current at {}{}",
                seen.position,
                words::time(seen.time),
                restored.unwrap_or_default()
            )?;
            let clock = &self.machine.clock;
            self.printed.newest = Some((*seen, clock.wall(), clock.monotonic()));
        }
        self.printed.checkpoints = checkpoints.len();

        let files = self.machine.files("edge/snapshots");
        let snapshots: Vec<String> =
            files.iter().filter_map(|path| path.file_stem()).map(|stem| stem.to_string_lossy().into()).collect();
        for (verb, these, others) in
            [("writes", &snapshots, &self.printed.snapshots), ("removes", &self.printed.snapshots, &snapshots)]
        {
            for order in these.iter().filter(|order| !others.contains(order)) {
                let order = u128::from_str_radix(order, 16)?;
                let position = Position::new(Generation::new((order >> 64) as u32), Revision::new(order as u64));
                writeln!(out, "{name} {verb} its snapshot file of {position}")?;
            }
        }
        self.printed.snapshots = snapshots;

        Ok(out.len() > before)
    }
}
