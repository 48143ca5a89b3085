//! Runs the procedures of `docs/operations` step by step, under load from a writer and two readers.
//!
//! Each procedure prints a row, and `scripts/drill manual` makes a table of them. The rows for an upgrade and for a
//! full disk come from the tests `rolling` and `full_disk`.

mod operating;
mod troubleshooting;

use std::{fs, path::Path};

use serde_json::Value;
use tests::process::{Fleet, FleetOptions, Reader, Readers, Writers, until};

/// The edges that the readers use. A procedure that removes an edge uses a third one.
const EDGES: [&str; 2] = ["edge-1", "edge-2"];
/// Writes that must be acknowledged before and after the steps of a procedure.
const WRITES: usize = 3;

/// Counts the writes and reads during one procedure.
pub(super) struct Drill {
    procedure: &'static str,
    acknowledged_before: usize,
    readers: Readers,
}

impl Drill {
    /// Starts two readers that never retry a lookup.
    pub(super) fn begin(procedure: &'static str, fleet: &Fleet, writers: &Writers) -> Self {
        Self::begin_with(procedure, writers, |edge| fleet.reader(edge))
    }

    /// Starts two readers that reconnect, because restarting their edge closes their connections.
    pub(super) fn begin_reconnecting(procedure: &'static str, fleet: &Fleet, writers: &Writers) -> Self {
        Self::begin_with(procedure, writers, |edge| fleet.reconnecting_reader(edge))
    }

    fn begin_with(procedure: &'static str, writers: &Writers, connect: impl Fn(&str) -> Reader) -> Self {
        let readers = Readers::start(EDGES.map(|edge| (edge.to_owned(), connect(edge))).into());
        Self { procedure, acknowledged_before: writers.acknowledged(), readers }
    }

    /// Prints the procedure's results as a table row. Fails the test if a write was lost or a read failed.
    pub(super) async fn finish(self, fleet: &Fleet, writers: &mut Writers) {
        let procedure = self.procedure;
        assert_eq!(self.end_with_losses(fleet, writers).await, 0, "{procedure} lost writes");
    }

    /// Prints the procedure's results as a table row, and returns the number of lost writes. Fails the test if a read
    /// failed.
    async fn end_with_losses(self, fleet: &Fleet, writers: &mut Writers) -> u64 {
        writers.until_acknowledged(WRITES).await;
        let acknowledged = writers.acknowledged() - self.acknowledged_before;
        let mut lost = 0;
        for edge in EDGES {
            lost = lost.max(writers.count_lost(&fleet.reader(edge)).await);
        }

        let (served, failures) = self.readers.finish_with_failures().await;
        println!("manual: | {} | {acknowledged} | {lost} | {served} | {} |", self.procedure, failures.len());
        assert_eq!(failures, Vec::<String>::new(), "{}", self.procedure);
        lost
    }
}

/// A cluster with a running writer.
struct Site {
    fleet: Fleet,
    writers: Writers,
}

impl Site {
    async fn start(edges: usize, extra: FleetOptions) -> Self {
        Self::start_writer(Fleet::start_with(3, edges, extra).await).await
    }

    async fn start_writer(fleet: Fleet) -> Self {
        let writers = Writers::start(vec![fleet.operator()]).await;
        fleet.operator().until_live(writers.bound()).await;
        Self { fleet, writers }
    }

    async fn run(&mut self, procedure: &'static str, steps: impl AsyncFnOnce(&mut Self)) {
        self.run_as(Drill::begin(procedure, &self.fleet, &self.writers), steps).await;
    }

    /// Runs a procedure that restarts edges. The cluster must have been started with `held_sockets`.
    async fn run_with_edge_restarts(&mut self, procedure: &'static str, steps: impl AsyncFnOnce(&mut Self)) {
        self.run_as(Drill::begin_reconnecting(procedure, &self.fleet, &self.writers), steps).await;
    }

    async fn run_as(&mut self, drill: Drill, steps: impl AsyncFnOnce(&mut Self)) {
        self.writers.until_acknowledged(WRITES).await;
        Box::pin(steps(self)).await;
        drill.finish(&self.fleet, &mut self.writers).await;
    }

    async fn restart(&mut self, node: &str) {
        self.fleet.stop(node).await;
        self.fleet.start_node(node).await;
    }
}

async fn json(fleet: &Fleet, arguments: &[&str]) -> Value {
    fleet.cli.ok(&[&["--format", "json"], arguments].concat()).await.json()
}

fn edit(file: &Path, change: impl FnOnce(String) -> String) {
    fs::write(file, change(fs::read_to_string(file).unwrap())).unwrap();
}

async fn log_in(fleet: &Fleet, token: &str) {
    let run = fleet.cli.pipe(token.as_bytes(), &["login", "--yes"]).await;
    assert_eq!(run.code, 0, "{run:?}");
}

/// Creates a Super Administrator's token, and logs in with it.
async fn log_in_as_new(fleet: &Fleet, name: &str) {
    let created = json(fleet, &["token", "create", name, "--grant", "super-administrator"]).await;
    log_in(fleet, created["token"].as_str().unwrap()).await;
}

/// Waits until no revoked node knows the current CA's key, and every node has a certificate from that CA.
async fn until_certified(fleet: &Fleet) {
    until("all nodes to have new certificates", async || {
        let shown = json(fleet, &["cluster", "ca", "show"]).await;
        if shown["exposed"] == false && shown["behind"] == serde_json::json!([]) {
            Ok(())
        } else {
            Err(shown.to_string())
        }
    })
    .await;
}

fn with_held_sockets() -> FleetOptions {
    FleetOptions { held_sockets: true, ..FleetOptions::default() }
}
