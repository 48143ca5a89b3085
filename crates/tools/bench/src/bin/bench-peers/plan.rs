//! The settings of a comparison, and the names that all systems share.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use runtime::OsEntropy;
use seams::Entropy;

/// Callers over HTTP/2 share this many connections. If there are fewer callers, each has its own.
pub(crate) const CONNECTIONS: u32 = 4;
/// The hosts of a cluster's three nodes.
pub(crate) const HOSTS: [&str; 3] = ["control-1", "control-2", "control-3"];
/// The report's name for the second version of etcd.
pub(crate) const OTHER_ETCD: &str = "other etcd";
/// The report's name for the second build of Cinnabar.
pub(crate) const OTHER_CINNABAR: &str = "other cinnabar";

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// The directory with the unpacked programs of the other systems.
    pub(crate) programs: PathBuf,
    /// The directory with another version of etcd.
    pub(crate) other_etcd: Option<PathBuf>,
    /// Whether to measure writes, memory and disk use for Cinnabar only.
    pub(crate) alone: bool,
    /// Whether this process has its own network namespace, in which it may add and break links.
    pub(crate) has_own_network: bool,
    pub(crate) cinnabar: PathBuf,
    /// Another build of Cinnabar, such as the last release.
    pub(crate) beside: Option<PathBuf>,
    /// The program `vault`.
    pub(crate) vault: Option<PathBuf>,
    /// All systems keep their data below this directory.
    pub(crate) data: PathBuf,
    /// The length of each measurement.
    pub(crate) duration: Duration,
    /// Every measurement is repeated this many times.
    pub(crate) rounds: u32,
    pub(crate) value_bytes: u32,
    /// Readers read this many different keys.
    pub(crate) keys: u32,
    /// Writes are measured with each of these numbers of writers.
    pub(crate) writers: Vec<u32>,
    /// So many apps read the shared store while writes are measured.
    pub(crate) apps: u32,
    /// Reads are measured with each of these numbers of readers.
    pub(crate) readers: Vec<u32>,
    /// Propagation in etcd is measured with each of these numbers of watchers.
    pub(crate) watchers: Vec<u32>,
    /// Propagation in Cinnabar is measured with each of these numbers of edges.
    pub(crate) edges: Vec<u32>,
    /// The number of timed writes per propagation round.
    pub(crate) puts: u32,
    /// The footprint is measured with each of these numbers of secrets.
    pub(crate) stored: Vec<u32>,
    /// An edge's memory is measured with `keys` secrets that have this many versions each.
    pub(crate) versions: u32,
    /// The limit for the whole run. A section that is not done by then is left out.
    pub(crate) time_limit: Duration,
    /// Measure only these sections, or all if this is empty.
    pub(crate) only: Vec<String>,
}

impl Plan {
    pub(crate) fn wants(&self, section: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == section)
    }

    /// Lists the name and the program of each build of Cinnabar.
    pub(crate) fn builds(&self) -> impl Iterator<Item = (&'static str, &Path)> {
        self.beside
            .as_deref()
            .map(|program| (OTHER_CINNABAR, program))
            .into_iter()
            .chain([("cinnabar", self.cinnabar.as_path())])
    }

    pub(crate) fn value(&self) -> Vec<u8> {
        let mut value = vec![0; self.value_bytes as usize];
        OsEntropy.fill(&mut value);
        value
    }

    pub(crate) fn dir(&self) -> tempfile::TempDir {
        tempfile::Builder::new().prefix(".peers-").tempdir_in(&self.data).expect("a temporary directory")
    }
}

/// Returns the name of a key. It is the same in every system.
pub(crate) fn key(number: u32) -> String {
    format!("SECRET_{number}")
}

pub(crate) fn pluralise(count: u32, noun: &str) -> String {
    if count == 1 { format!("1 {noun}") } else { format!("{count} {noun}s") }
}
