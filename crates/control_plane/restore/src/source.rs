//! Reads the state to restore, from a backup, a directory of backups or a stopped node's data directory.

use std::{convert::identity, path::Path, sync::Arc};

use backup::Origin;
use bytes::Bytes;
use runtime::{RealDisk, config::ControlConfig};
use seal::RecoveryKey;
use state::{AuditEntry, State, record::AuditHeadRecord};
use storage::scripts::ScriptFiles;
use types::Hash;

use crate::{
    Options, choose_origins,
    directory::{self, AuditChain, Request},
    error::{RestoreError, failed},
    explain_rejection,
    hold::Terms,
    open_backup,
    stopped::{lock_data_dir, open_audit_log, replay_log, visit_audit_entries},
};

pub(crate) const FORMER_KEY: &str =
    "only a former recovery key proves where this backup came from, so whoever has that key may have forged it";

#[derive(Default)]
pub(crate) struct Source {
    pub(crate) state: State,
    /// With `--at`, the newest state.
    pub(crate) later: Option<State>,
    pub(crate) scripts: Vec<Bytes>,
    /// The audit log up to the newest state: the part in audit files, and then the rest.
    pub(crate) audit_files: Option<AuditChain>,
    pub(crate) audit: Vec<AuditEntry>,
    /// The hash of the first signer set, if nothing proves where the backup came from.
    pub(crate) unproven_signers: Option<Hash>,
    pub(crate) terms: Terms,
}

impl Source {
    pub(crate) fn open(
        options: &Options,
        config: &ControlConfig,
        recovery: &RecoveryKey,
    ) -> Result<Self, RestoreError> {
        let origins = &choose_origins(options.signers.as_deref(), options.trust_archive, Some(recovery))?;
        let mut source = match (&options.file, &options.from_data) {
            (Some(dir), _) if dir.is_dir() => {
                directory::select(&Request { dir, recovery, origins, at: options.at }).map_err(failed)?.source
            }
            _ if options.at.is_some() => return Err(RestoreError::usage("--at needs a backup directory")),
            (Some(file), _) => {
                let opened = backup::open_from_any(open_backup(file)?, recovery.opening(), origins)
                    .map_err(|error| explain_rejection(file, &error))?;
                let mut source = Self { state: opened.state, scripts: opened.scripts, ..Self::default() };
                source.terms.notes.extend((origins.first() != Some(&opened.origin)).then(|| FORMER_KEY.to_owned()));
                source
            }
            (None, Some(dir)) => {
                let mut source = Self::read_data(dir)?;
                // The node's own audit log may begin when it joined, but its backups have the earlier entries too.
                let backups = config.backups.choose_directory(dir);
                let start = source.find_audit_start()?;
                source.audit_files = directory::follow_audit_files(&backups, start, recovery);
                if start.sequence > 0 && source.audit_files.as_ref().is_none_or(AuditChain::is_empty) {
                    let first = start.sequence + 1;
                    let backups = backups.display();
                    let note = format!(
                        "the audit log begins at entry {first}: {backups} has no readable file with earlier ones"
                    );
                    source.terms.notes.push(note);
                }
                source
            }
            (None, None) => return Err(RestoreError::usage("name a backup directory or file, or use --from-data")),
        };

        if origins.contains(&Origin::Unproven) {
            let cluster = crate::generation::find_cluster(&source.state).map_err(failed)?;
            source.unproven_signers = source.state.first_signer_set().map_err(failed)?.map(|set| set.hash(cluster));
        }
        Ok(source)
    }

    pub(crate) fn newest(&self) -> &State {
        self.later.as_ref().unwrap_or(&self.state)
    }

    /// Returns the audit entry before those that were read.
    fn find_audit_start(&self) -> Result<AuditHeadRecord, RestoreError> {
        match self.audit.first() {
            Some(first) => Ok(AuditHeadRecord { sequence: first.sequence - 1, hash: first.previous }),
            None => self.state.audit_head().map_err(failed),
        }
    }

    fn read_data(dir: &Path) -> Result<Self, RestoreError> {
        let _lock = lock_data_dir(dir)?;
        let shown = dir.display();
        if dir.join("hold").exists() {
            return Err(RestoreError::usage(format!(
                "the node in {shown} is on hold: restore from its backups instead"
            )));
        }
        // `mv` puts a directory inside its target if that exists from an earlier recovery.
        let mut children = dir.read_dir().map_err(failed)?.flatten().map(|entry| entry.path());
        if let Some(inner) = children.find(|child| child.join("raft/log").is_dir()) {
            let inner = inner.display();
            return Err(RestoreError::usage(format!(
                "{shown} contains another data directory, {inner}: move that out, and name the one to restore"
            )));
        }

        let salvaged = replay_log(dir, false)?;
        if salvaged.state.settings().map_err(failed)?.is_none() {
            return Err(RestoreError::failed(format!("{shown} has no state: the node was never added to its cluster")));
        }

        let mut source = Self::default();
        let end = salvaged.state.audit_head().map_err(failed)?.sequence + 1;
        let read = open_audit_log(dir).and_then(|stored| {
            visit_audit_entries(&salvaged, &stored, 1..end, identity, |entry, _| {
                source.audit.push(entry.clone());
                Ok(())
            })
        });
        // An unreadable audit log must not prevent the recovery.
        if let Err(error) = read {
            source.audit.clear();
            source.terms.notes.push(format!("the audit log begins again, because the node's cannot be read: {error}"));
        }

        let files = ScriptFiles::new(Arc::new(RealDisk), dir.join("scripts"));
        let hashes = salvaged.state.worker_scripts().map_err(failed)?;
        source.scripts = hashes.into_iter().filter_map(|hash| files.get(hash).ok()?).map(Bytes::from).collect();
        source.terms.is_incomplete = dir.join("lost-history").exists();
        source.state = salvaged.state;
        Ok(source)
    }
}
