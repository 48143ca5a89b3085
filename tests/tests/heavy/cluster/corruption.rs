//! Corrupt files. In each file of a node in turn, one bit is flipped or the end is cut off, at a place that is drawn
//! from a seed.
//!
//! The node must either heal and then show the right data, or refuse to start, name the file and say what to do. It
//! must never panic, retry forever without a word, or show anything but what was written.

use std::{
    fs,
    path::{Path, PathBuf},
};

use seams::{Entropy, sim::SimEntropy};
use tests::{
    drill_number,
    process::{Fleet, Readers, Role, Writers, http, until},
    support::fleet::{configured, judge, log, text, until_silent},
};

/// Writes that must be acknowledged before each round of damage.
const WRITES: usize = 2;

/// Number of rounds. Each one damages every file once, and even rounds damage it in the other way than odd ones.
/// `CINNABAR_DRILL_ROUNDS` overrides the number.
fn rounds() -> u64 {
    drill_number("CINNABAR_DRILL_ROUNDS", 4)
}

/// Seed for the places of the damage, and for the order in which nodes are killed. `CINNABAR_DRILL_SEED` overrides it.
pub(crate) fn seed() -> u64 {
    drill_number("CINNABAR_DRILL_SEED", 1)
}

#[derive(Clone, Copy, Debug)]
enum Corruption {
    /// One bit is flipped.
    Bit,
    /// The file is cut off.
    End,
}

/// All files below a directory, sorted.
fn files(dir: &Path) -> Vec<PathBuf> {
    let mut found: Vec<_> = fs::read_dir(dir)
        .unwrap()
        .flat_map(|entry| {
            let path = entry.unwrap().path();
            if path.is_dir() { files(&path) } else { vec![path] }
        })
        .collect();
    found.sort();
    found
}

/// Damages a file at a random place, and returns the place. Zeros at the end are only allocated ahead, so they are left
/// alone. Returns `None` if the file holds nothing else.
fn corrupt(file: &Path, corruption: Corruption, entropy: &dyn Entropy) -> Option<usize> {
    let mut bytes = fs::read(file).unwrap();
    let written = bytes.iter().rposition(|byte| *byte != 0)? + 1;
    let draw = entropy.number();
    let place = usize::try_from(draw % u64::try_from(written).unwrap()).unwrap();
    match corruption {
        Corruption::Bit => bytes[place] ^= 1 << (draw >> 61),
        Corruption::End => bytes.truncate(place),
    }
    fs::write(file, bytes).unwrap();
    Some(place)
}

/// A node whose files are corrupt, one after the other.
struct Patient {
    node: &'static str,
    dir: PathBuf,
    /// Files that are still to be corrupt, relative to `dir`.
    names: Vec<PathBuf>,
    /// The file that is corrupt now, its good content, and a description of the damage.
    corrupt: Option<(PathBuf, Vec<u8>, String)>,
    /// Length of the node's log before it was last started.
    logged: usize,
    healed: Vec<String>,
    rejected: Vec<String>,
}

impl Patient {
    fn new(fleet: &Fleet, node: &'static str) -> Self {
        let dir = fleet.data(node);
        Self { node, dir, names: Vec::new(), corrupt: None, logged: 0, healed: Vec::new(), rejected: Vec::new() }
    }

    fn list_files(&mut self) {
        self.names =
            files(&self.dir).into_iter().map(|file| file.strip_prefix(&self.dir).unwrap().to_owned()).collect();
        assert!(self.names.len() > 10, "{:?}", self.names);
    }

    /// Damages the next file that still exists, and starts the node. Returns false if no file is left.
    fn is_corrupt_and_started(&mut self, fleet: &mut Fleet, number: u64, entropy: &dyn Entropy) -> bool {
        let how = if number.is_multiple_of(2) { Corruption::Bit } else { Corruption::End };
        while let Some(name) = self.names.pop() {
            let file = self.dir.join(&name);
            // Files of the log and the table come and go, so a listed file may be gone.
            let Ok(right) = fs::read(&file) else { continue };
            let Some(place) = corrupt(&file, how, entropy) else { continue };
            let what = format!("{how:?} at {place} of {} in {}", right.len(), name.display());
            self.corrupt = Some((file, right, what));
            self.logged = log(fleet, self.node).len();
            fleet.launch(self.node);
            return true;
        }
        false
    }

    /// Waits until the node is ready or refuses to start, checks that it behaved well, and ends it.
    async fn heals_or_rejects(&mut self, fleet: &mut Fleet) {
        let Some((file, right, what)) = self.corrupt.take() else { return };
        let node = self.node;
        let health = configured(fleet, node, "health").parse().unwrap();
        let ended = until(&format!("{node} to be ready, or to refuse, with {what}"), async || {
            match (fleet.server(node).exited(), http(health, "/readyz")) {
                (Some(ended), _) => Ok(Some(ended)),
                (None, Ok((200, _))) => Ok(None),
                (None, other) => Err(format!("{other:?}")),
            }
        })
        .await;
        match ended {
            None => {
                self.shows_what_is_written(fleet, &what).await;
                self.healed.push(what);
                fleet.kill(node);
            }
            Some(ended) => {
                assert_eq!(ended.code(), Some(1), "{node} with {what}");
                self.names_the_file(fleet, &file, &what);
                if self.rejected.is_empty() {
                    until_silent(fleet, node).await;
                }
                self.rejected.push(what);
                fleet.kill(node);
                fs::write(&file, right).unwrap();
            }
        }
    }

    /// Writes a value at a control node, and expects an edge to show it.
    async fn shows_what_is_written(&self, fleet: &Fleet, what: &str) {
        let (control, edge) = match fleet.role(self.node) {
            Role::Control => (self.node, "edge-2"),
            Role::Edge => ("control-1", self.node),
        };
        let position = fleet.operator_at(&[control]).set("HEALED", what.as_bytes()).await.1;
        let reader = fleet.reader(edge);
        let found = until(&format!("{edge} to show what was written after {what}"), async || {
            reader.get_at("HEALED", position).await.map_err(|error| error.error.to_string())
        })
        .await;
        assert_eq!(found.value, what.as_bytes());
    }

    fn names_the_file(&self, fleet: &Fleet, file: &Path, what: &str) {
        let said = log(fleet, self.node)[self.logged..].to_owned();
        assert!(!said.contains("panicked"), "{what}: a panic:\n{said}");
        let last = said.lines().last().unwrap_or_default();
        let names = [text(file), text(file.parent().unwrap())];
        let named = file.parent() != Some(&self.dir) && last.contains(&names[1]) || last.contains(&names[0]);
        assert!(named, "{what}: the last words do not name it: {last}");
        let of_identity = file.starts_with(self.dir.join("identity"));
        let remedy = if of_identity { "restore the file" } else { "replace this voter with a new node" };
        assert!(last.to_lowercase().contains(remedy), "{what}: the last words do not say what to do: {last}");
        assert!(fleet.role(self.node) == Role::Control || of_identity, "an edge heals all else: {what}: {last}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_control_node_and_edge_with_corruption_in_any_file_heal_or_name_it_and_say_what_to_do() {
    let mut fleet = Fleet::start(3, 2).await;
    let mut writers = Writers::start((0..2).map(|_| fleet.operator()).collect()).await;
    fleet.operator().create_bound("HEALED", b"0").await;
    fleet.operator().live(writers.bound()).await;
    let readers = Readers::start(vec![("edge-2".to_owned(), fleet.reader("edge-2"))]);
    // Both nodes are tested at the same time, because each is started as often as it has files.
    let mut patients = ["control-3", "edge-1"].map(|node| Patient::new(&fleet, node));
    for round in 0..rounds() {
        let entropy = SimEntropy::new(seed() + round);
        writers.go_on(WRITES).await;
        for patient in &mut patients {
            fleet.stop(patient.node).await;
            patient.list_files();
        }
        for number in seed() + round.. {
            let mut corrupt = false;
            for patient in &mut patients {
                corrupt |= patient.is_corrupt_and_started(&mut fleet, number, &entropy);
            }
            if !corrupt {
                break;
            }
            for patient in &mut patients {
                patient.heals_or_rejects(&mut fleet).await;
            }
        }
        for patient in &patients {
            fleet.start_node(patient.node).await;
        }
    }
    for Patient { node, healed, rejected, .. } in &patients {
        println!("{node} healed {healed:#?}\nand refused {rejected:#?}");
        assert!(!healed.is_empty() && !rejected.is_empty(), "{node} healed: {healed:?}; refused: {rejected:?}");
        let said = log(&fleet, node);
        assert!(!said.contains("panicked"), "{node} ended in a panic:\n{said}");
    }
    judge(&fleet, writers, readers).await;
}
