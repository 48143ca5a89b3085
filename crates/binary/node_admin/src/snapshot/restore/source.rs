//! Reads the state to restore, from a backup, a directory of backups or a stopped node's data directory.

use std::path::Path;

use backup::Origin;
use cli_core::{Failure, Output, SnapshotRestore, arguments::parse_past_time, failed};
use control::LostHistory;
use feed::SignedReplica;
use state::{Keyspace, State};
use types::{ClusterId, Hash, UnixMillis};

use super::{RecoveryKey, check_recovery_key, choose_origin, explain_rejection, open_backup};
use crate::{
    snapshot::{
        directory::{self, Request, Selection},
        own_log::OwnLog,
        review::list_keys,
    },
    stopped::{lock_data_dir, open_audit_log, replay_log, visit_audit_entries},
};

pub(super) struct Source {
    pub(super) cluster: ClusterId,
    pub(super) state: State,
    pub(super) created: UnixMillis,
    pub(super) secrets: u64,
    /// The hash of the first signer set, if nothing proves where the backup came from.
    pub(super) unproven_signers: Option<Hash>,
    /// An edge's replica with changes that `state` has lost.
    pub(super) lost: Option<SignedReplica>,
    pub(super) directory: Option<Selection>,
    /// Filled only if there are exports to compare it with.
    pub(super) log: OwnLog,
}

impl Source {
    pub(super) fn open(out: Output, arguments: &SnapshotRestore, recovery: &RecoveryKey) -> Result<Self, Failure> {
        let source = match (&arguments.file, &arguments.from_data) {
            (Some(dir), _) if dir.is_dir() => {
                out.say("decrypting and verifying the backups");
                let source = Self::read_directory(dir, arguments, recovery)?;
                source.directory.iter().for_each(|found| out.say(&format!("using {}", found.chosen.display())));
                source
            }
            _ if arguments.at.is_some() || arguments.history.is_some() => {
                return Err(Failure::usage("--at and --history choose among the backups in a directory: name one"));
            }
            (Some(file), _) => {
                out.say("decrypting and verifying the backup");
                Self::read_backup(file, arguments, recovery)?
            }
            (None, Some(dir)) => Self::read_data(out, dir, arguments)?,
            (None, None) => return Err(Failure::usage("name a backup directory or file, or use --from-data")),
        };
        check_recovery_key(&source.state, recovery).map_err(failed)?;
        Ok(source)
    }

    fn read_directory(dir: &Path, arguments: &SnapshotRestore, recovery: &RecoveryKey) -> Result<Self, Failure> {
        let at = arguments.at.as_deref().map(|text| parse_past_time("--at", text)).transpose()?.map(UnixMillis::new);
        let origin =
            choose_origin(arguments.signers.as_deref(), arguments.trust_archive, Some(recovery.public().signing))?;
        let request = Request { dir, recovery, origin, at, history: arguments.history.as_deref() };
        let selection = directory::select(&request).map_err(failed)?;

        let mut source = Self::read_backup(&selection.chosen, arguments, recovery)?;
        if !arguments.audit.is_empty() {
            for entries in selection.audit.read(recovery) {
                entries.map_err(failed)?.iter().for_each(|entry| source.log.add(entry));
            }
        }
        Ok(Self { directory: Some(selection), ..source })
    }

    pub(super) fn read_backup(
        file: &Path,
        arguments: &SnapshotRestore,
        recovery: &RecoveryKey,
    ) -> Result<Self, Failure> {
        let origin =
            choose_origin(arguments.signers.as_deref(), arguments.trust_archive, Some(recovery.public().signing))?;
        let opened = backup::open(open_backup(file)?, recovery.opening(), origin)
            .map_err(|error| explain_rejection(file, &error))?;

        Ok(Self {
            cluster: opened.checked.header.cluster,
            log: OwnLog::new(opened.state.audit_head().map_err(failed)?),
            state: opened.state,
            created: opened.checked.header.created,
            secrets: opened.contents.secrets,
            unproven_signers: (opened.origin == Origin::Unproven).then_some(opened.anchor.first_signer_set),
            lost: None,
            directory: None,
        })
    }

    fn read_data(out: Output, dir: &Path, arguments: &SnapshotRestore) -> Result<Self, Failure> {
        let _lock = lock_data_dir(dir)?;
        let salvaged = replay_log(dir, false)?;

        let mut log = OwnLog::new(salvaged.state.audit_head().map_err(failed)?);
        if !arguments.audit.is_empty() {
            let mut last = 0;
            let read = open_audit_log(dir).and_then(|stored| {
                visit_audit_entries(&salvaged, &stored, 1..u64::MAX, |entry, _| {
                    log.add(entry);
                    last = entry.sequence;
                    Ok(())
                })
            });
            // An unreadable log must not prevent the recovery. The Raft log has the entries since its last snapshot.
            if let Err(error) = read {
                out.warn(&format!("cannot read the node's audit log: {error}"));
                salvaged.audit.iter().filter(|entry| entry.sequence > last).for_each(|entry| log.add(entry));
            }
        }

        let state = salvaged.state;
        let empty =
            || Failure::failed(format!("{} has no state: the node was never added to its cluster", dir.display()));
        let cluster = state.settings().map_err(failed)?.ok_or_else(empty)?.cluster;

        Ok(Self {
            cluster,
            created: state.last_time(),
            secrets: list_keys(&state, Keyspace::SecretName).count() as u64,
            unproven_signers: None,
            lost: read_lost_replica(dir, cluster, &state)?,
            directory: None,
            log,
            state,
        })
    }
}

fn read_lost_replica(dir: &Path, cluster: ClusterId, state: &State) -> Result<Option<SignedReplica>, Failure> {
    let reject = |problem: String| {
        Failure::failed(format!(
            "the node in {} has lost history, but {problem}. To continue without the lost revocations, restore the \
             file from `cinnabar backup save --from-data`",
            dir.display()
        ))
    };
    let lost =
        LostHistory::read(dir, cluster).map_err(|error| reject(format!("lost-history/ cannot be read: {error}")))?;
    let Some(lost) = lost else { return Ok(None) };

    let highest = lost.position();
    let Some(replica) = lost.replica.filter(|replica| replica.state.position() >= highest) else {
        return Err(reject(format!(
            "has no edge's copy of {highest}: run it until `cinnabar doctor` says that it has"
        )));
    };
    let sets = replica.to_signed_position().signer_sets_encoded;
    let is_signed = feed::has_trusted_signer(state, &sets, &replica.signed)
        && replica.checkpoint.is_none_or(|checkpoint| feed::has_trusted_signer(state, &sets, &checkpoint));
    if !is_signed {
        return Err(reject("none of its signers has signed the copy in lost-history/".to_owned()));
    }
    Ok(Some(replica))
}
