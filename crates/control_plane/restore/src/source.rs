//! Reads the state to restore, from a backup, a directory of backups or a stopped node's data directory.

use std::{convert::identity, path::Path};

use anyhow::{Context, ensure};
use backup::Origin;
use control::LostHistory;
use feed::SignedReplica;
use seal::RecoveryKey;
use state::{Keyspace, State};
use types::{ClusterId, Hash, UnixMillis};

use crate::{
    Notice, Options, choose_origin,
    directory::{self, Request, Selection},
    error::{RestoreError, failed},
    explain_rejection, open_backup,
    own_log::OwnLog,
    review::list_keys,
    stopped::{lock_data_dir, open_audit_log, replay_log, visit_audit_entries},
};

pub(crate) struct Source {
    pub(crate) cluster: ClusterId,
    pub(crate) state: State,
    pub(crate) created: UnixMillis,
    pub(crate) secrets: u64,
    /// The hash of the first signer set, if nothing proves where the backup came from.
    pub(crate) unproven_signers: Option<Hash>,
    /// An edge's replica with changes that `state` has lost.
    pub(crate) lost: Option<SignedReplica>,
    pub(crate) directory: Option<Selection>,
    /// Filled only if there are exports to compare it with.
    pub(crate) log: OwnLog,
}

impl Source {
    pub(crate) fn open(
        notify: &dyn Fn(Notice),
        options: &Options,
        recovery: &RecoveryKey,
    ) -> Result<Self, RestoreError> {
        let source = match (&options.file, &options.from_data) {
            (Some(dir), _) if dir.is_dir() => {
                notify(Notice::Progress("decrypting and verifying the backups".to_owned()));
                let source = Self::read_directory(dir, options, recovery)?;
                if let Some(found) = &source.directory {
                    notify(Notice::Progress(format!("using {}", found.chosen.display())));
                }
                source
            }
            _ if options.at.is_some() || options.history.is_some() => {
                return Err(RestoreError::usage(
                    "--at and --history choose among the backups in a directory: name one",
                ));
            }
            (Some(file), _) => {
                notify(Notice::Progress("decrypting and verifying the backup".to_owned()));
                Self::read_backup(file, options, recovery)?
            }
            (None, Some(dir)) => Self::read_data(notify, dir, options)?,
            (None, None) => return Err(RestoreError::usage("name a backup directory or file, or use --from-data")),
        };
        check_recovery_key(&source.state, recovery).map_err(failed)?;
        Ok(source)
    }

    fn read_directory(dir: &Path, options: &Options, recovery: &RecoveryKey) -> Result<Self, RestoreError> {
        let origin = choose_origin(options.signers.as_deref(), options.trust_archive, Some(recovery.public().signing))?;
        let request = Request { dir, recovery, origin, at: options.at, history: options.history.as_deref() };
        let selection = directory::select(&request).map_err(failed)?;

        let mut source = Self::read_backup(&selection.chosen, options, recovery)?;
        if !options.audit.is_empty() {
            for entries in selection.audit.read(recovery) {
                entries.map_err(failed)?.iter().for_each(|entry| source.log.add(entry));
            }
        }
        Ok(Self { directory: Some(selection), ..source })
    }

    pub(crate) fn read_backup(file: &Path, options: &Options, recovery: &RecoveryKey) -> Result<Self, RestoreError> {
        let origin = choose_origin(options.signers.as_deref(), options.trust_archive, Some(recovery.public().signing))?;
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

    fn read_data(notify: &dyn Fn(Notice), dir: &Path, options: &Options) -> Result<Self, RestoreError> {
        let _lock = lock_data_dir(dir)?;
        let salvaged = replay_log(dir, false)?;

        let mut log = OwnLog::new(salvaged.state.audit_head().map_err(failed)?);
        if !options.audit.is_empty() {
            let mut last = 0;
            let read = open_audit_log(dir).and_then(|stored| {
                visit_audit_entries(&salvaged, &stored, 1..u64::MAX, identity, |entry, _| {
                    log.add(entry);
                    last = entry.sequence;
                    Ok(())
                })
            });
            // An unreadable log must not prevent the recovery. The Raft log has the entries since its last snapshot.
            if let Err(error) = read {
                notify(Notice::Warning(format!("cannot read the node's audit log: {error}")));
                salvaged.audit.iter().filter(|entry| entry.sequence > last).for_each(|entry| log.add(entry));
            }
        }

        let state = salvaged.state;
        let empty =
            || RestoreError::failed(format!("{} has no state: the node was never added to its cluster", dir.display()));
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

fn read_lost_replica(dir: &Path, cluster: ClusterId, state: &State) -> Result<Option<SignedReplica>, RestoreError> {
    let reject = |problem: String| {
        RestoreError::failed(format!(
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

/// Checks that this is the recovery key of the backup's cluster. Edges follow a new generation only if its statement is
/// signed by the recovery key that they know.
fn check_recovery_key(state: &State, recovery: &RecoveryKey) -> anyhow::Result<()> {
    let public = recovery.public();
    let record = state
        .recovery()?
        .context("the backup's cluster has no recovery key, so its edges would not trust a restored control node")?;

    let is_same = record.signing_key == public.signing && record.envelope_key == public.opening.encode();
    ensure!(
        is_same,
        "this is not the recovery key of the backup's cluster, so its edges would reject the restore: use the \
         correct key"
    );
    Ok(())
}
