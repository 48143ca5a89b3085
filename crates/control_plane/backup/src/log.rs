//! Log files (`*.cblog`), which hold the commands that follow a backup.
//!
//! They have the format of a backup. The header describes the state after the file's last command. The record `0x00`
//! is the log index that the file continues (8 bytes, big-endian). Commands and new scripts follow as
//! [pieces].
//!
//! **Invariant**: a file changes a state only if the result is the state that its header describes, and a signer of
//! that state has signed the header. So a forged file, or one from another history, changes nothing.

use std::{
    collections::{BTreeMap, HashMap},
    fs::File,
    io::BufReader,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use seal::BackupKey;
use seams::Entropy;
use sha2::{Digest, Sha256};
use state::{AuditEntry, Command, Key, Signed, State, Statement as _, statement::BackupStatement};
use types::{Hash, LogIndex, UnixMillis};

use crate::{
    BackupError, BackupReader, Draft, Header, Identity, Origin, Sign,
    pieces::{self, COMMAND, Joiner, SCRIPT},
    verify::{authenticate, decrypt_records, ensure_matches},
    write::Content,
};

const AFTER: [u8; 1] = [0];

/// Gets the headers of the files in the order of the log.
type UnwrapKey<'a> = dyn FnMut(&Header) -> Result<BackupKey, BackupError> + 'a;

/// Consecutive commands of the Raft log.
#[derive(Clone, Default)]
pub struct LogRun {
    /// The index of the last command before them.
    pub after: LogIndex,
    pub commands: Vec<(LogIndex, Bytes)>,
    /// The scripts that the commands upload.
    pub scripts: BTreeMap<Hash, Bytes>,
}

impl Draft {
    /// Prepares a log file. `state` must be the result of the run's last command.
    pub fn prepare_log(
        state: &State,
        run: &LogRun,
        identity: Identity,
        entropy: &dyn Entropy,
        sign: &Sign<'_>,
    ) -> Result<Self, BackupError> {
        let mut records = vec![(Key::from_bytes(AFTER), Bytes::copy_from_slice(&run.after.get().to_be_bytes()))];
        for (index, command) in &run.commands {
            records.extend(pieces::split(COMMAND, &index.get().to_be_bytes(), command));
        }
        records.extend(pieces::split_scripts(&run.scripts));
        Self::prepare_content(state, Content::Records(records), identity, entropy, sign)
    }
}

/// A decrypted log file, which anybody may have written.
struct LogFile {
    header: Header,
    signed: Signed<BackupStatement>,
    after: LogIndex,
    commands: Vec<(LogIndex, Vec<u8>)>,
    scripts: Vec<Bytes>,
}

fn open_reader(path: &Path) -> Result<BackupReader<BufReader<File>>, BackupError> {
    BackupReader::open(BufReader::new(File::open(path).map_err(BackupError::io("open"))?))
}

impl LogFile {
    fn read(path: &Path, unwrap_key: &mut UnwrapKey<'_>) -> Result<Self, BackupError> {
        let mut reader = open_reader(path)?;
        let key = unwrap_key(reader.header())?;
        let mut after = Vec::new();
        let mut commands = Joiner::default();
        let mut scripts = Joiner::default();
        decrypt_records(&mut reader, &key, &mut |key, value| {
            if !commands.add(COMMAND, key, value) && !scripts.add(SCRIPT, key, value) {
                after = value.to_vec();
            }
        })?;

        let read_index = |bytes: &[u8]| {
            let bytes = bytes.try_into().map_err(|_| BackupError::Differs { what: "log index" });
            bytes.map(|bytes| LogIndex::new(u64::from_be_bytes(bytes)))
        };
        let commands = commands.0.into_iter().map(|(index, command)| Ok((read_index(&index)?, command)));
        Ok(Self {
            header: reader.header().clone(),
            signed: *reader.signed(),
            after: read_index(&after)?,
            commands: commands.collect::<Result<_, BackupError>>()?,
            scripts: scripts.into_contents(),
        })
    }

    /// Applies the commands that `state` lacks, as far as they were made up to `until`.
    fn apply(&self, state: &mut State, until: UnixMillis) -> Result<Vec<AuditEntry>, BackupError> {
        let mut audit = Vec::new();
        let applied = state.applied_index();
        for (index, encoded) in self.commands.iter().filter(|(index, _)| *index > applied) {
            let command = Command::decode(encoded).map_err(|error| BackupError::Replay(error.into()))?;
            if command.stamp > until {
                break;
            }
            audit.extend(state.apply(*index, &command).map_err(|error| BackupError::Replay(error.into()))?.audit);
        }
        Ok(audit)
    }
}

/// A state, brought forward by log files.
pub struct Replayed {
    pub state: State,
    /// The audit entries of the commands.
    pub audit: Vec<AuditEntry>,
    pub scripts: Vec<Bytes>,
    /// Whether the log has a command after the requested time. `state` is then exact for that time.
    pub has_reached_time: bool,
    /// A file that the cluster has signed, and that has other commands than the files before it.
    pub fork: Option<PathBuf>,
    /// The last file that the cluster has signed and that was not reached, with its time.
    pub unreached: Option<(PathBuf, UnixMillis)>,
    pub unusable: Vec<(PathBuf, BackupError)>,
    /// A hash of each command, to compare the files of several voters.
    seen: HashMap<LogIndex, [u8; 16]>,
}

/// Applies the files that continue `state`, up to the time `until`. `paths` may include files of other clusters.
pub fn replay_log(
    state: State,
    paths: &[PathBuf],
    unwrap_key: &mut UnwrapKey<'_>,
    until: Option<UnixMillis>,
) -> Replayed {
    let cluster = state.settings().ok().flatten().map(|settings| settings.cluster);
    let mut unusable = Vec::new();
    let mut later = Vec::new();
    for path in paths {
        match open_reader(path) {
            Ok(reader) => {
                let header = reader.header();
                if Some(header.cluster) == cluster
                    && header.position.generation == state.generation()
                    && header.applied > state.applied_index()
                {
                    later.push((header.applied, header.time, *reader.signed(), path));
                }
            }
            Err(error) => unusable.push((path.clone(), error)),
        }
    }
    later.sort_by_key(|(applied, ..)| *applied);

    let mut replayed = Replayed {
        state,
        audit: Vec::new(),
        scripts: Vec::new(),
        has_reached_time: false,
        fork: None,
        unreached: None,
        unusable,
        seen: HashMap::new(),
    };
    for (.., path) in &later {
        if let Err(error) = LogFile::read(path, unwrap_key).and_then(|file| replayed.add(path, file, until)) {
            replayed.unusable.push(((*path).clone(), error));
        }
        if replayed.has_reached_time || replayed.fork.is_some() {
            return replayed;
        }
    }

    let state = &replayed.state;
    let last =
        later.iter().rfind(|(applied, _, signed, _)| *applied > state.applied_index() && is_signed(state, signed));
    replayed.unreached = last.map(|(_, time, _, path)| ((*path).clone(), *time));
    replayed
}

/// Whether a present or former signer of `state` has made the signature.
fn is_signed(state: &State, signed: &Signed<BackupStatement>) -> bool {
    let newest = state.signer_set().ok().flatten().map_or(0, |set| set.version);
    let set = state.signer_set_by_version(signed.signer_set.min(newest)).ok().flatten();
    set.as_ref()
        .and_then(|set| set.key_of(signed.signer))
        .is_some_and(|key| feed::is_valid_signature(key, &signed.statement.signing_bytes(), &signed.signature))
}

impl Replayed {
    fn add(&mut self, path: &Path, file: LogFile, until: Option<UnixMillis>) -> Result<(), BackupError> {
        let hash = |command: &[u8]| Sha256::digest(command).first_chunk().copied().unwrap_or_default();
        let differs =
            |(index, command): &(LogIndex, Vec<u8>)| self.seen.get(index).is_some_and(|seen| *seen != hash(command));
        if file.commands.iter().any(differs) {
            ensure_matches(is_signed(&self.state, &file.signed), "signature")?;
            self.fork = Some(path.to_owned());
            return Ok(());
        }
        if file.after > self.state.applied_index() || file.header.applied <= self.state.applied_index() {
            return Ok(());
        }

        let mut state = self.state.clone();
        let mut audit = file.apply(&mut state, UnixMillis::new(u64::MAX))?;
        ensure_matches(state.state_root() == file.header.state_root, "state root")?;
        authenticate(&state, &file.header, &file.signed, Origin::Unproven)?;

        if let Some(until) = until.filter(|until| state.last_time() > *until) {
            state = self.state.clone();
            audit = file.apply(&mut state, until)?;
            self.has_reached_time = true;
        }
        self.state = state;
        self.audit.extend(audit);
        self.scripts.extend(file.scripts);
        self.seen.extend(file.commands.iter().map(|(index, command)| (*index, hash(command))));
        Ok(())
    }
}
