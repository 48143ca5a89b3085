//! The edge's chain metadata (`Past`): facts that it keeps for as long as its directory exists, long after its log has
//! dropped the entries.
//!
//! - **Chain points**: chain hashes at the newest multiples of 1,024 revisions, and at the beginning of the generation.
//!   The edge presents them with every subscription. If the control node knows another hash there, it notices the fork,
//!   however old that is. An edge that got a snapshot has the chain points from the control node that sent it.
//! - **The recovery key**, as the first verified state named it. Only this key can begin a new generation. The edge
//!   moves to another key only through a link that this one has signed.
//! - **The statement** that began the current generation. The edge accepts nothing from an earlier one.
//!
//! The edge keeps two copies, so that one corrupt file costs nothing. If it loses both, it relearns the chain points
//! from what it verifies next. It can relearn the recovery key only in the generation in which it was enrolled. After
//! that, the node must be enrolled again.
//!
//! ```text
//! files `past` and `past.copy`, each replaced as a whole; numbers are little-endian
//! offset  bytes  content
//! 0       8      "CINPAST1"
//! 8       1      1 if there is a recovery key
//! 9       32     its Ed25519 public key, or zeros
//! 41      2      length s of an encoded signed generation, or 0
//! 43      s      the signed generation
//! 43+s    1      number n of chain points, at most 8
//! 44+s    44n    chain points, positions rising: generation 4, revision 8, chain hash 32
//! ..      4      CRC-32C of all before
//! ```

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use seams::{Disk, OpenMode};
use state::{ChangeSet, Propagated, SignedGeneration};
use types::{ClusterId, Generation, Hash, Position};
use wire::internal as proto;

use super::FollowerCore;
use crate::{
    FeedError, RecoveryKeys, VerifyError,
    chain_points::{CHAIN_POINT_BYTES, put_chain_points, read_chain_points},
    messages::ChainPoint,
    sign::read_generation_start,
};

/// How many old chain hashes the edge keeps for fork detection. It keeps several, so that a lagging control node can
/// still compare one of them.
pub(crate) const CHAIN_POINTS_KEPT: usize = 4;

const MAGIC: &[u8; 8] = b"CINPAST1";
const NAMES: [&str; 2] = ["past", "past.copy"];
/// No valid file is longer than this.
const BYTES_MAX: u64 = 4096;

impl FollowerCore {
    /// Returns old positions with their chain hashes, oldest first. The edge sends them when it subscribes, so that the
    /// upstream can detect a fork.
    pub fn chain_points(&self) -> &[(Position, Hash)] {
        &self.past.chain_points
    }

    /// Verifies that the start of a new generation is signed with the recovery key. Until then, the edge accepts no
    /// data of that generation. An edge without a replica skips this check, and relies on the signer set that it pinned
    /// when it joined.
    pub(super) fn accept_generation(&mut self, begun: &proto::GenerationBegun) -> Result<(), FeedError> {
        let signed = SignedGeneration::decode(&begun.signed_encoded)
            .map_err(|error| VerifyError::malformed("generation", error))?;

        if self.held.signed.is_some() {
            self.held.trust.announce(self.held.state.position(), signed, &begun.links_encoded)?;
            tracing::warn!(begins = %signed.statement.begins, restored = %signed.statement.restored,
                "verified a control plane recovery against the recovery key; switching to the new generation");
        }
        Ok(())
    }

    /// Updates the chain metadata from the replica, and writes it to disk if it has changed.
    pub(super) fn save_past(&mut self) -> Result<(), FeedError> {
        self.past.pin_recovery_key(self.options.cluster, self.options.anchor.recovery, &self.held.state);
        // A crash may have come between a snapshot and these files.
        if let Ok(Some(begun)) = read_generation_start(&self.held.state, self.held.state.generation())
            && begun.statement.generation() > self.past.followed_generation()
        {
            self.past.begin_generation(begun);
        }
        self.held.trust.pin(self.past.recovery, self.past.generation);
        self.hand_off(&self.held);

        let Some(files) = &mut self.files else { return Ok(()) };
        files.past.save(&self.past).map_err(FeedError::disk("writing the files `past` and `past.copy`"))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Past {
    pub(crate) recovery: Option<[u8; 32]>,
    pub(crate) generation: Option<SignedGeneration>,
    /// The chain points, newest last. All belong to one generation.
    pub(crate) chain_points: Vec<ChainPoint>,
}

impl Past {
    pub(crate) fn followed_generation(&self) -> Generation {
        self.generation.map(|signed| signed.statement.generation()).unwrap_or_default()
    }

    /// Adds the chain points from change sets that were verified.
    pub(crate) fn add_chain_points_of(&mut self, sets: &[Arc<ChangeSet>], every: u64) {
        let chain_points = sets.iter().map(|set| (set.position(), set.hash));
        self.add_chain_points(
            chain_points
                .filter(|(position, _)| position.revision.get() > 0 && position.revision.get().is_multiple_of(every)),
        );
    }

    /// Adds chain points, and keeps only the newest ones of the newest generation.
    pub(crate) fn add_chain_points(&mut self, chain_points: impl IntoIterator<Item = ChainPoint>) {
        self.chain_points.extend(chain_points);
        self.chain_points.sort_by_key(|(position, _)| *position);
        self.chain_points.dedup_by_key(|(position, _)| *position);

        let newest = self.chain_points.last().map(|(position, _)| position.generation);
        self.chain_points.retain(|(position, _)| Some(position.generation) == newest);
        let extra = self.chain_points.len().saturating_sub(CHAIN_POINTS_KEPT);
        self.chain_points.drain(..extra);
    }

    /// Pins the recovery key that a verified state names, if none is pinned or configured, or if the links lead to it.
    pub(crate) fn pin_recovery_key(&mut self, cluster: ClusterId, configured: Option<[u8; 32]>, state: &Propagated) {
        let Ok(Some(named)) = state.recovery() else { return };
        let known = self.recovery.or(configured).unwrap_or(named.signing_key);
        self.recovery = Some(known);
        if known == named.signing_key {
            return;
        }

        self.recovery = RecoveryKeys::follow_state(cluster, known, state).newest();
        if self.recovery == Some(named.signing_key) {
            tracing::info!("the recovery key was replaced; trusting only the new one");
        } else {
            tracing::error!("the control plane reports a different recovery key; this edge still trusts the old one");
        }
    }

    /// Records the signed statement that began the replica's current generation.
    pub(crate) fn begin_generation(&mut self, signed: SignedGeneration) {
        self.generation = Some(signed);
        self.add_chain_points([(signed.statement.begins, signed.statement.chain_hash)]);
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let generation = self.generation.as_ref().map(SignedGeneration::encode).unwrap_or_default();

        let mut bytes = Vec::with_capacity(512);
        bytes.extend_from_slice(MAGIC);
        bytes.push(u8::from(self.recovery.is_some()));
        bytes.extend_from_slice(&self.recovery.unwrap_or_default());
        bytes.extend_from_slice(&(generation.len() as u16).to_le_bytes());
        bytes.extend_from_slice(&generation);
        bytes.push(self.chain_points.len() as u8);
        put_chain_points(&mut bytes, &self.chain_points);

        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (body, crc) = bytes.split_last_chunk::<4>()?;
        if u32::from_le_bytes(*crc) != crc32c::crc32c(body) {
            return None;
        }

        let (known, rest) = body.strip_prefix(MAGIC)?.split_first()?;
        let (recovery, rest) = rest.split_first_chunk::<32>()?;
        let (length, rest) = rest.split_first_chunk::<2>()?;
        let (generation, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length)))?;
        let (count, rest) = rest.split_first()?;
        if rest.len() != CHAIN_POINT_BYTES * usize::from(*count) {
            return None;
        }

        let generation = match generation {
            [] => None,
            bytes => Some(SignedGeneration::decode(bytes).ok()?),
        };
        Some(Self { recovery: (*known == 1).then_some(*recovery), generation, chain_points: read_chain_points(rest) })
    }
}

/// The two chain metadata files, `past` and `past.copy`, and their current content.
pub(crate) struct PastFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    written: Past,
}

impl PastFile {
    /// Opens the files in a directory. A corrupt file is logged and counts as missing.
    pub(crate) fn open(disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<(Self, Past)> {
        let mut found = None;
        let mut both_intact = true;
        for name in NAMES {
            let past = read(disk, &dir.join(name))?.map(|bytes| Past::decode(&bytes));
            if past == Some(None) {
                metrics::counter!("cinnabar_feed_damaged_total", "what" => "past").increment(1);
                tracing::error!(
                    name,
                    "a chain metadata file is damaged; using its copy if intact, otherwise most of it is \
                     recovered through replication"
                );
            }
            both_intact &= past.as_ref().is_some_and(Option::is_some);
            found = found.or(past.flatten());
        }

        let past = found.unwrap_or_default();
        // If a file is missing or corrupt, both are written again at the end of recovery.
        let written = if both_intact { past.clone() } else { Past::default() };
        Ok((Self { disk: disk.clone(), dir: dir.to_owned(), written }, past))
    }

    /// Makes `past` durable if it differs from the files.
    ///
    /// # Errors
    /// The error of the disk. Each file then has either its old or its new content.
    pub(crate) fn save(&mut self, past: &Past) -> io::Result<()> {
        if self.written == *past {
            return Ok(());
        }

        let bytes = past.encode();
        for name in NAMES {
            self.disk.replace(&self.dir.join(name), &bytes)?;
        }
        self.written = past.clone();
        Ok(())
    }
}

fn read(disk: &Arc<dyn Disk>, path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = match disk.open(path, OpenMode::Read) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };

    let mut bytes = vec![0; file.len()?.min(BYTES_MAX) as usize];
    file.read_exact_at(&mut bytes, 0)?;
    Ok(Some(bytes))
}

#[cfg(test)]
mod tests {
    use seams::sim::{SimDisk, SimEntropy};
    use types::Revision;

    use super::*;

    fn at(generation: u32, revision: u64) -> Position {
        Position::new(Generation::new(generation), Revision::new(revision))
    }

    fn signed() -> SignedGeneration {
        let statement = state::GenerationStatement {
            cluster: types::ClusterId::from_bytes([1; 16]),
            chain: types::ChainId::new(0),
            begins: at(2, 5000),
            restored: at(1, 70),
            restored_hash: Hash::from_bytes([2; 32]),
            chain_hash: Hash::from_bytes([3; 32]),
            state_root: Hash::from_bytes([4; 32]),
            signer_set: 2,
            signer_set_hash: Hash::from_bytes([5; 32]),
        };
        SignedGeneration { statement, signature: [9; 64] }
    }

    #[test]
    fn saved_chain_metadata_survives_restart_and_crash() {
        let mut full = Past { recovery: Some([7; 32]), ..Past::default() };
        full.add_chain_points((1..4).map(|n| (at(1, n * 1024), Hash::from_bytes([n as u8; 32]))));
        let mut later = full.clone();
        later.begin_generation(signed());

        for seed in 0..50 {
            let sim = SimDisk::new();
            let disk: Arc<dyn Disk> = Arc::new(sim.clone());
            let dir = Path::new("edge");
            disk.create_dir_all(dir).unwrap();
            let (mut file, none) = PastFile::open(&disk, dir).unwrap();
            assert_eq!(none, Past::default());

            file.save(&full).unwrap();
            assert_eq!(PastFile::open(&disk, dir).unwrap().1, full);

            file.save(&later).unwrap();
            sim.crash(&SimEntropy::new(seed));
            assert_eq!(PastFile::open(&disk, dir).unwrap().1, later);
        }
    }

    #[test]
    fn corrupt_chain_metadata_file_is_restored_from_its_copy() {
        let mut past = Past { recovery: Some([7; 32]), ..Past::default() };
        past.begin_generation(signed());

        for name in NAMES {
            let sim = SimDisk::new();
            let disk: Arc<dyn Disk> = Arc::new(sim.clone());
            let dir = Path::new("edge");
            disk.create_dir_all(dir).unwrap();
            PastFile::open(&disk, dir).unwrap().0.save(&past).unwrap();

            sim.corrupt(&dir.join(name), 20, 1).unwrap();
            let (mut file, found) = PastFile::open(&disk, dir).unwrap();
            assert_eq!(found, past, "{name}");

            file.save(&found).unwrap();
            for other in NAMES {
                assert_eq!(
                    Past::decode(&sim.read(&dir.join(other)).unwrap()),
                    Some(past.clone()),
                    "{name} was corrupt"
                );
            }
        }
    }

    #[test]
    fn corrupt_or_truncated_chain_metadata_fails_to_decode() {
        let mut past = Past { recovery: Some([7; 32]), ..Past::default() };
        past.begin_generation(signed());
        let good = past.encode();
        assert_eq!(Past::decode(&good), Some(past));

        for offset in 0..good.len() {
            let mut bad = good.clone();
            bad[offset] ^= 1;
            assert_eq!(Past::decode(&bad), None, "byte {offset}");
            assert_eq!(Past::decode(&good[..offset]), None, "cut off at {offset}");
        }
    }

    #[test]
    fn only_the_newest_chain_hashes_are_kept() {
        let mut past = Past::default();
        past.add_chain_points((1..9).map(|n| (at(1, n * 4), Hash::ZERO)));
        assert_eq!(
            past.chain_points.iter().map(|(position, _)| position.revision.get()).collect::<Vec<_>>(),
            [20, 24, 28, 32]
        );

        past.begin_generation(signed());
        assert_eq!(past.chain_points, [(at(2, 5000), Hash::from_bytes([3; 32]))]);
    }
}
