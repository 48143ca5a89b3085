//! File corruption. Each file of a node in turn gets a bit flipped or is truncated, at an offset drawn from a seed.
//!
//! The node must either heal and serve the correct data, or exit with an error that names the file and the remedy. It
//! must never panic, retry forever in silence, or serve data that was not written.

use std::{
    fs,
    path::{Path, PathBuf},
};

use seams::{Entropy, sim::SimEntropy};
use tests::{
    drill_parameter,
    process::{Fleet, Readers, Role, Writers, http, until},
    support::fleet::{config_value, log, text, until_silent, verify_workload},
};

/// Writes that must be acknowledged before each round of corruption.
const WRITES: usize = 2;

/// Number of rounds. Each round corrupts every file once, and consecutive rounds alternate the kind of corruption.
/// `CINNABAR_DRILL_ROUNDS` overrides the number.
fn rounds() -> u64 {
    drill_parameter("CINNABAR_DRILL_ROUNDS", 4)
}

/// Seed for the corruption offsets, and for the order in which nodes are killed. `CINNABAR_DRILL_SEED` overrides it.
pub(crate) fn seed() -> u64 {
    drill_parameter("CINNABAR_DRILL_SEED", 1)
}

#[derive(Clone, Copy, Debug)]
enum Corruption {
    BitFlip,
    Truncation,
}

/// All files below a directory, sorted.
fn list_files_recursively(dir: &Path) -> Vec<PathBuf> {
    let mut found: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .flat_map(|entry| {
            let path = entry.unwrap().path();
            if path.is_dir() { list_files_recursively(&path) } else { vec![path] }
        })
        .collect();
    found.sort();
    found
}

/// Corrupts a file at a random offset, and returns the offset. Trailing zeros are preallocated space, so they are
/// skipped. Returns `None` if the file holds nothing else.
fn corrupt(file: &Path, corruption: Corruption, entropy: &dyn Entropy) -> Option<usize> {
    let mut bytes = fs::read(file).unwrap();
    let written = bytes.iter().rposition(|byte| *byte != 0)? + 1;
    let draw = entropy.number();
    let offset = usize::try_from(draw % u64::try_from(written).unwrap()).unwrap();

    match corruption {
        Corruption::BitFlip => bytes[offset] ^= 1 << (draw >> 61),
        Corruption::Truncation => bytes.truncate(offset),
    }
    fs::write(file, bytes).unwrap();
    Some(offset)
}

struct CorruptFile {
    file: PathBuf,
    /// The content before the corruption.
    original: Vec<u8>,
    description: String,
}

/// A node whose files are corrupted one at a time.
struct Victim {
    node: &'static str,
    dir: PathBuf,
    /// Files that remain to be corrupted, relative to `dir`.
    names: Vec<PathBuf>,
    /// The file that is currently corrupt.
    corrupt: Option<CorruptFile>,
    /// Length of the node's log before it was last started.
    log_offset: usize,
    healed: Vec<String>,
    rejected: Vec<String>,
}

impl Victim {
    fn new(fleet: &Fleet, node: &'static str) -> Self {
        let dir = fleet.data(node);
        Self { node, dir, names: Vec::new(), corrupt: None, log_offset: 0, healed: Vec::new(), rejected: Vec::new() }
    }

    fn list_files(&mut self) {
        self.names = list_files_recursively(&self.dir)
            .into_iter()
            .map(|file| file.strip_prefix(&self.dir).unwrap().to_owned())
            .collect();

        // Each start adds a part to the backup log, so the last file of each backup directory stands for the others.
        self.names.reverse();
        self.names.dedup_by(|name, later| name.starts_with("backups") && name.parent() == later.parent());
        self.names.reverse();
        assert!(self.names.len() > 10, "{:?}", self.names);
    }

    /// Corrupts the next file that still exists, and starts the node. Returns false if no file is left.
    fn corrupt_next_and_launch(&mut self, fleet: &mut Fleet, number: u64, entropy: &dyn Entropy) -> bool {
        let how = if number.is_multiple_of(2) { Corruption::BitFlip } else { Corruption::Truncation };
        while let Some(name) = self.names.pop() {
            let file = self.dir.join(&name);
            // Files of the log and the table come and go, so a listed file may be gone.
            let Ok(original) = fs::read(&file) else { continue };
            let Some(offset) = corrupt(&file, how, entropy) else { continue };

            let description = format!("{how:?} at {offset} of {} in {}", original.len(), name.display());
            self.corrupt = Some(CorruptFile { file, original, description });
            self.log_offset = log(fleet, self.node).len();
            fleet.launch(self.node);
            return true;
        }
        false
    }

    /// Waits until the node is ready or has exited, checks its behaviour, and kills it.
    async fn expect_heal_or_exit(&mut self, fleet: &mut Fleet) {
        let Some(CorruptFile { file, original, description }) = self.corrupt.take() else { return };
        let node = self.node;
        let health = config_value(fleet, node, "health").parse().unwrap();
        let status = until(&format!("{node} to be ready, or to exit, with {description}"), async || {
            match (fleet.server(node).exited(), http(health, "/readyz")) {
                (Some(status), _) => Ok(Some(status)),
                (None, Ok((200, _))) => Ok(None),
                (None, other) => Err(format!("{other:?}")),
            }
        })
        .await;

        match status {
            None => {
                self.assert_serves_new_write(fleet, &description).await;
                self.healed.push(description);
                fleet.kill(node);
            }
            Some(status) => {
                assert_eq!(status.code(), Some(1), "{node} with {description}");
                self.assert_error_names_file(fleet, &file, &description);
                if self.rejected.is_empty() {
                    until_silent(fleet, node).await;
                }
                self.rejected.push(description);
                fleet.kill(node);
                fs::write(&file, original).unwrap();
            }
        }
    }

    /// Writes a value at a control node, and expects an edge to serve it.
    async fn assert_serves_new_write(&self, fleet: &Fleet, description: &str) {
        let (control, edge) = match fleet.role(self.node) {
            Role::Control => (self.node, "edge-2"),
            Role::Edge => ("control-1", self.node),
        };
        let position = fleet.operator_at(&[control]).set("HEALED", description.as_bytes()).await.1;

        let reader = fleet.reader(edge);
        let found = until(&format!("{edge} to show what was written after {description}"), async || {
            reader.get_at("HEALED", position).await.map_err(|error| error.error.to_string())
        })
        .await;
        assert_eq!(found.value, description.as_bytes());
    }

    fn assert_error_names_file(&self, fleet: &Fleet, file: &Path, description: &str) {
        let output = log(fleet, self.node)[self.log_offset..].to_owned();
        assert!(!output.contains("panicked"), "{description}: a panic:\n{output}");

        let last = output.lines().last().unwrap_or_default();
        let names = [text(file), text(file.parent().unwrap())];
        let named = file.parent() != Some(&self.dir) && last.contains(&names[1]) || last.contains(&names[0]);
        assert!(named, "{description}: the error does not name the file: {last}");

        let is_identity_file = file.starts_with(self.dir.join("identity"));
        let remedy = if is_identity_file { "restore the file" } else { "replace this voter with a new node" };
        assert!(last.to_lowercase().contains(remedy), "{description}: the error gives no remedy: {last}");
        assert!(
            fleet.role(self.node) == Role::Control || is_identity_file,
            "an edge heals all else: {description}: {last}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_file_corruption_is_repaired_or_reported() {
    let mut fleet = Fleet::start(3, 2).await;
    let mut writers = Writers::start((0..2).map(|_| fleet.operator()).collect()).await;
    fleet.operator().create_bound("HEALED", b"0").await;
    fleet.operator().until_live(writers.bound()).await;
    let readers = Readers::start(vec![("edge-2".to_owned(), fleet.reader("edge-2"))]);

    // Test both nodes concurrently to save time, because each is restarted once per file.
    let mut victims = ["control-3", "edge-1"].map(|node| Victim::new(&fleet, node));
    for round in 0..rounds() {
        let entropy = SimEntropy::new(seed() + round);
        writers.until_acknowledged(WRITES).await;
        for victim in &mut victims {
            fleet.stop(victim.node).await;
            victim.list_files();
        }

        for number in seed() + round.. {
            let mut any_launched = false;
            for victim in &mut victims {
                any_launched |= victim.corrupt_next_and_launch(&mut fleet, number, &entropy);
            }
            if !any_launched {
                break;
            }
            for victim in &mut victims {
                victim.expect_heal_or_exit(&mut fleet).await;
            }
        }

        for victim in &victims {
            fleet.start_node(victim.node).await;
        }
    }

    for Victim { node, healed, rejected, .. } in &victims {
        println!("{node} healed {healed:#?}\nand rejected {rejected:#?}");
        assert!(!healed.is_empty() && !rejected.is_empty(), "{node} healed: {healed:?}; rejected: {rejected:?}");
        let output = log(&fleet, node);
        assert!(!output.contains("panicked"), "{node} ended in a panic:\n{output}");
    }
    verify_workload(&fleet, writers, readers).await;
}
