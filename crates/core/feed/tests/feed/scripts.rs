//! Golden scripts. A script gives commands to a control plane and to edges, or injects messages into an edge, and
//! records what happens. To regenerate the expected output, set `UPDATE_GOLDENFILES=1` and review the diff.
//!
//! Commands to the control plane: `commit NUMBER...`, `write N` (N change sets, applied one by one), `run N` (applied
//! as one run), `tick [N]`, `stale-tick 2s`, `pass 10s`, `clock 5s`, `restart [window=N] [chain-points=0]`,
//! `restore REVISION`, `chain-points`, `acks`, `signed`, `control NODE`, `signers NODE... [by=NODE]`, `recovery-key`,
//! `recover REVISION [by-other-key] [above=N] [node=N]`, `forget-generation`.
//!
//! Commands to edges: `open a`, `connect a [room=N] [reads=N]`, `disconnect a`, `hold a`, `release a`, `copy a`,
//! `close a`, `crash a SEED`, `damage a PART`, `wipe a PART`, `fail-syncs a`, `mend a`, `age a`.
//!
//! Messages from the script itself: `connect a hand`, then `send a WHAT`. `hand.rs` lists them.
//!
//! Time advances only with `tick` and `pass`, and is printed relative to the start. The runner delivers messages to one
//! edge at a time, in name order, until all are idle, so the output is deterministic. Counters that an alert would
//! watch are printed when they change.

mod counters;
mod hand;
mod node;
mod words;

use std::{collections::BTreeMap, error::Error, fmt::Write as _, time::Duration};

use goldenscript::{ArgumentConsumer, Command as Line, Context, Runner};
use seams::{
    Clock,
    sim::{DiskFaults, SimEntropy},
};
use state::{Change, TypedKey};
use types::{NodeId, UnixMillis};

use self::{counters::Counters, node::Node};
use crate::harness::{EDGE, START_MS, TestCluster, at, delete, options, other_key, put, recovery_key, settle};

type Failure = Box<dyn Error>;

macro_rules! scripts {
    ($($name:ident;)*) => {
        $(
            #[test]
            fn $name() {
                let path = concat!("tests/scripts/", stringify!($name));
                let counters = Counters::default();
                metrics::with_local_recorder(&counters, || goldenscript::run(&mut Script::new(&counters), path))
                    .expect("the script gives other output");
            }
        )*
    };
}

scripts! {
    tail;
    window_and_snapshot;
    rejections_and_healing;
    recovery;
    corruption;
    checkpoints_and_age;
    two_edges_one_signature;
    histories;
    signers;
    generations;
}

struct Script {
    runtime: tokio::runtime::Runtime,
    fixture: Fixture,
}

impl Script {
    fn new(counters: &Counters) -> Self {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        Self {
            runtime,
            fixture: Fixture {
                cluster: TestCluster::new(),
                nodes: BTreeMap::new(),
                counters: counters.clone(),
                out: String::new(),
            },
        }
    }
}

impl Runner for Script {
    type Command = Line;

    fn run(&mut self, line: &Line, _: &Context) -> Result<String, Failure> {
        let mut all = line.consume_args();
        let words = Vec::from_iter(std::iter::from_fn(|| all.next_pos()));
        let mut args = Args { consumer: line.consume_args(), positional: words.join(" ") };

        self.runtime.block_on(self.fixture.run(&line.name, &mut args))?;
        args.consumer.reject_next()?;
        Ok(std::mem::take(&mut self.fixture.out))
    }
}

struct Fixture {
    cluster: TestCluster,
    nodes: BTreeMap<String, Node>,
    counters: Counters,
    out: String,
}

/// The arguments of a script line.
struct Args<'a> {
    consumer: ArgumentConsumer<'a>,
    /// The arguments without a key, joined by spaces.
    positional: String,
}

impl Args<'_> {
    fn next(&mut self) -> Result<String, Failure> {
        Ok(self.consumer.next_pos().ok_or("an argument is missing")?.to_owned())
    }

    fn number(&mut self) -> Result<u64, Failure> {
        Ok(self.next()?.parse()?)
    }

    fn number_or(&mut self, default: u64) -> Result<u64, Failure> {
        Ok(self.consumer.next_pos().map(|argument| argument.parse()).transpose()?.unwrap_or(default))
    }

    fn key(&mut self, key: &str) -> Result<Option<u64>, Failure> {
        Ok(self.consumer.take_key(key).map(|argument| argument.parse()).transpose()?)
    }

    /// Returns true if the next argument is this word, and false if there is none. Any other word is an error.
    fn word(&mut self, word: &str) -> Result<bool, Failure> {
        match self.consumer.next_pos() {
            None => Ok(false),
            Some(argument) if argument == word => Ok(true),
            Some(other) => Err(format!("expected {word} or nothing, not {other}").into()),
        }
    }

    fn millis(&mut self) -> Result<u64, Failure> {
        millis(&self.next()?)
    }
}

/// Reads `5s` or `250ms`.
fn millis(text: &str) -> Result<u64, Failure> {
    match (text.strip_suffix("ms"), text.strip_suffix('s')) {
        (Some(number), _) => Ok(number.parse()?),
        (None, Some(number)) => Ok(number.parse::<u64>()? * 1000),
        _ => Err(format!("{text} is no duration").into()),
    }
}

impl Fixture {
    async fn run(&mut self, command: &str, args: &mut Args<'_>) -> Result<(), Failure> {
        match command {
            "commit" | "write" | "run" => self.write(command, args)?,
            "tick" => return self.tick(args.number_or(1)?).await,
            "stale-tick" => {
                let time = self.cluster.clock.wall().get() - args.millis()?;
                self.cluster.publisher.ticked(&self.cluster.state, UnixMillis::new(time));
            }
            "pass" => self.cluster.clock.advance(Duration::from_millis(args.millis()?)),
            "clock" => self.set_clock(&args.next()?)?,
            "restart" | "restore" => self.restart(command, args)?,
            "control" | "signers" | "recovery-key" | "recover" | "forget-generation" => {
                self.membership(command, args)?
            }
            "signed" => writeln!(self.out, "{}", self.counters.signed())?,
            "chain-points" => {
                let chain_points: Vec<_> =
                    self.cluster.publisher.chain_points().iter().map(|(position, _)| position.to_string()).collect();
                writeln!(self.out, "chain points at {}", chain_points.join(" "))?;
            }
            "acks" => self.acks()?,
            "open" => self.open(args).await?,
            _ => self.edge(command, args).await?,
        }

        self.pump().await
    }

    fn write(&mut self, command: &str, args: &mut Args<'_>) -> Result<(), Failure> {
        let bytes = args.key("bytes")?.unwrap_or(0) as usize;
        let content = |revision: u64| {
            let text = format!("value of {revision};");
            [text.as_bytes(), &b"."[..].repeat(bytes)].concat()
        };

        let next = self.cluster.position().revision.get() + 1;
        if command == "commit" {
            let deletion = args.key("delete")?.map(delete);
            let numbers = Vec::from_iter(std::iter::from_fn(|| args.consumer.next_pos()));
            let puts = numbers.iter().map(|number| Ok(put(number.parse()?, content(next))));
            let changes: Vec<Change> = puts.chain(deletion.map(Ok)).collect::<Result<_, Failure>>()?;
            self.cluster.commit(changes);
        } else {
            let count = args.number()?;
            let sets = (next..next + count).map(|revision| vec![put(revision % 40, content(revision))]);
            if command == "run" {
                self.cluster.commit_run(sets.collect());
            } else {
                for changes in sets {
                    self.cluster.commit(changes);
                }
            }
        }

        writeln!(self.out, "control is at {}", self.cluster.position())?;
        Ok(())
    }

    async fn tick(&mut self, count: u64) -> Result<(), Failure> {
        for _ in 0..count {
            self.cluster.tick();
            self.pump().await?;
        }
        Ok(())
    }

    /// Sets only the wall clock, and does so on all machines. The time counts from the start.
    fn set_clock(&mut self, text: &str) -> Result<(), Failure> {
        self.cluster.clock.set_wall(UnixMillis::new(START_MS + millis(text)?));
        Ok(())
    }

    /// Restarts the control node. All streams close, and the window is empty.
    fn restart(&mut self, command: &str, args: &mut Args<'_>) -> Result<(), Failure> {
        let mut options = options();
        if let Some(sets) = args.key("window")? {
            options.window.sets_max = sets as usize;
        }

        if command == "restore" {
            self.cluster.restore(args.number()?, options);
        } else {
            let chain_points = self.cluster.publisher.chain_points();
            self.cluster.restart(options);
            if args.key("chain-points")? != Some(0) {
                self.cluster.publisher.restore_chain_points(chain_points);
            }
        }

        self.disconnect_all();
        writeln!(self.out, "control begins at {}", self.cluster.position())?;
        Ok(())
    }

    fn disconnect_all(&mut self) {
        for node in self.nodes.values_mut() {
            node.disconnect();
        }
    }

    /// Changes who signs: another control node, another signer set, or another generation.
    fn membership(&mut self, command: &str, args: &mut Args<'_>) -> Result<(), Failure> {
        match command {
            "control" => {
                self.cluster.publish_by(NodeId::new(args.number()?));
                self.disconnect_all();
                writeln!(self.out, "control node {} begins at {}", self.cluster.node, self.cluster.position())?;
                return Ok(());
            }
            "signers" => {
                let by = args.key("by")?.map_or(self.cluster.node, NodeId::new);
                let members: Vec<NodeId> = std::iter::from_fn(|| args.consumer.next_pos())
                    .map(|argument| argument.parse().map(NodeId::new))
                    .collect::<Result<_, _>>()?;
                self.cluster.adopt(&members, &[by]);
            }
            "recovery-key" => self.cluster.set_recovery_key(&recovery_key()),
            "forget-generation" => {
                let generation = self.cluster.propagated().generation();
                self.cluster.commit(vec![Change { key: TypedKey::Generation { generation }.encode(), value: None }]);
            }
            _ => {
                let of = args.number()?;
                let above = args.key("above")?.unwrap_or(self.cluster.position().revision.get());
                let node = NodeId::new(args.key("node")?.unwrap_or(2));
                let key = if args.word("by-other-key")? { other_key() } else { recovery_key() };
                let signed = self.cluster.recover(of, above, node, &key);
                self.disconnect_all();
                writeln!(self.out, "a generation begins at {}", signed.statement.begins)?;
            }
        }

        writeln!(self.out, "control is at {}", self.cluster.position())?;
        Ok(())
    }

    fn acks(&mut self) -> Result<(), Failure> {
        let acks = self.cluster.publisher.acks().clone();
        for row in acks.rows() {
            let name = self.nodes.iter().find(|(_, node)| node.id == row.node).map_or("?", |(name, _)| name);
            let holds = row.durable.map_or("nothing".into(), |position| position.to_string());
            let unseen = row.unseen_for.unwrap_or_default();
            let since =
                if row.connected { "connected".into() } else { format!("gone for {}", words::duration(unseen)) };
            writeln!(self.out, "{name} holds {holds}, {since}")?;
        }

        let tip = self.cluster.position();
        let live = acks.count_live(tip, |_| true);
        writeln!(self.out, "{tip} is live on {} of {}", live.live, live.of)?;
        Ok(())
    }

    async fn open(&mut self, args: &mut Args<'_>) -> Result<(), Failure> {
        let name = args.next()?;
        // Only edge `a` is in the registry. The others are admitted because the transport has accepted them.
        let letter = name.bytes().next().map_or(0, |letter| u64::from(letter.saturating_sub(b'a')));
        let id = NodeId::new(EDGE.get() + letter);

        let node = self.nodes.entry(name.clone()).or_insert_with(|| Node::new(&self.cluster.clock, id));
        if let Some(bytes) = args.key("snapshot-every")? {
            node.machine.snapshot_every_bytes = bytes;
        }
        node.open(&name, &mut self.out)
    }

    async fn edge(&mut self, command: &str, args: &mut Args<'_>) -> Result<(), Failure> {
        let name = args.next()?;
        let node = self.nodes.get_mut(&name).ok_or_else(|| format!("{command}: no edge {name}"))?;

        match command {
            "connect" if args.positional.ends_with(" hand") => {
                args.next()?;
                node.connect(None);
            }
            "connect" if args.positional.ends_with(" replaced") => {
                args.next()?;
                let replaced = self.cluster.replaced.as_ref().ok_or("control was never recovered")?;
                node.connect(Some((replaced, 64)));
            }
            "connect" => {
                node.connect(Some((&self.cluster.publisher, args.key("room")?.unwrap_or(64) as usize)));
                node.reads(args.key("reads")?.unwrap_or(u64::MAX))?;
            }
            "disconnect" => node.disconnect(),
            "hold" => node.reads(0)?,
            "release" => node.reads(u64::MAX)?,
            "copy" => node.copy(&self.cluster.publisher),
            "send" => {
                let held = node.revision();
                let messages = hand::make(&self.cluster, held, &args.next()?, args)?;
                node.send(&args.positional, messages, &mut self.out)?;
            }
            "close" => node.close().await?,
            "crash" => node.crash(&SimEntropy::new(args.number()?)).await,
            "damage" => node.corrupt(&args.next()?, args)?,
            "wipe" => node.wipe(&args.next()?)?,
            "fail-syncs" => node.machine.disk.set_faults(DiskFaults { sync_fails: true, ..DiskFaults::default() }),
            "mend" => node.machine.disk.set_faults(DiskFaults::default()),
            "age" => writeln!(self.out, "{name}: {}", node.age())?,
            _ => return Err(format!("unknown command {command}").into()),
        }
        Ok(())
    }

    /// Delivers messages until every edge is idle.
    async fn pump(&mut self) -> Result<(), Failure> {
        loop {
            settle().await;
            let mut moved = false;
            for (name, node) in &mut self.nodes {
                moved |= node.step(name, &mut self.out).await?;
            }
            if !moved {
                break;
            }
        }

        self.counters.print_changes(&mut self.out)
    }
}

#[test]
fn restored_cluster_is_at_backup_position() {
    let mut cluster = TestCluster::new();
    cluster.write(4);
    cluster.restore(3, options());
    assert_eq!((cluster.position(), cluster.publisher.head()), (at(3), at(3)));
}
