//! Reads from the audit log what was done to a store since its backup. The state forgets a destroyed secret.

use std::collections::BTreeSet;

use state::{AuditEntry, AuditField, AuditOutcome, CommandKind, State, record::AuditHeadRecord};
use types::{SecretId, Version};

use super::source::Source;
use crate::{audit::peers::read_run, core::Core, error::ApiError};

const READ_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct History {
    /// Whether the log leads from the backup to the present without a gap.
    pub(super) is_complete: bool,
    /// Without a version, the whole secret was destroyed.
    pub(super) destroyed: BTreeSet<(SecretId, Option<Version>)>,
    /// The names under which anything was destroyed. That may have been a copy from an earlier recovery.
    pub(super) destroyed_names: BTreeSet<String>,
    pub(super) rotated: BTreeSet<SecretId>,
    pub(super) rescoped_names: BTreeSet<String>,
    pub(super) has_new_version_limit: bool,
    /// Whether the store's scopes or key domain have changed.
    pub(super) has_new_reach: bool,
}

impl History {
    /// Returns the history of each source, which all have the same state. Blocks, and asks the peers for entries that
    /// this node lacks.
    pub(super) fn read(core: &Core, live: &State, sources: &[Source]) -> Result<Vec<Self>, ApiError> {
        let Some(first) = sources.first() else { return Ok(Vec::new()) };
        let mut last = first.state.audit_head()?;
        let head = live.audit_head()?;
        let mut is_complete = core.audit.log.flush_pending().is_ok();
        let mut histories: Vec<_> = sources.iter().map(|_| Self { is_complete: true, ..Self::default() }).collect();

        while last.sequence < head.sequence {
            let run = read_run(core, last.sequence + 1..head.sequence + 1, READ_BYTES).unwrap_or_default();
            if run.is_empty() {
                break;
            }
            for (sequence, stored) in &run {
                let entry = AuditEntry::decode(stored).ok();
                is_complete &= entry.as_ref().is_some_and(|entry| entry.previous == last.hash);
                if let Some(entry) = &entry {
                    histories.iter_mut().zip(sources).for_each(|(history, source)| history.add_entry(source, entry));
                }
                last = AuditHeadRecord { sequence: *sequence, hash: AuditEntry::hash_of(stored) };
            }
        }

        histories.iter_mut().for_each(|history| history.is_complete &= is_complete && last == head);
        Ok(histories)
    }

    fn add_entry(&mut self, source: &Source, entry: &AuditEntry) {
        let target = &entry.target;
        let context = entry.context.as_deref();
        let has_same_name = target.account == Some(source.record.account)
            && context.is_some_and(|context| context.store_name == source.record.name.as_str());
        if !matches!(entry.outcome, AuditOutcome::Done { .. }) || target.store != Some(source.store) && !has_same_name {
            return;
        }

        match entry.action {
            CommandKind::Destroy => {
                let version = entry.detail.as_ref().and_then(|detail| detail.version);
                self.destroyed.extend(target.secrets.iter().map(|secret| (*secret, version)));
                self.destroyed_names.extend(context.into_iter().flat_map(|context| context.secret_names.clone()));
            }
            CommandKind::ChangeRotator => self.rotated.extend(&target.secrets),
            CommandKind::MoveStore => self.has_new_reach = true,
            // Older entries do not say what was edited.
            CommandKind::EditSecret
            | CommandKind::EditWithReminder
            | CommandKind::EditStore
            | CommandKind::ChangeSecret
                if context.is_none() =>
            {
                self.is_complete = false
            }
            _ => {}
        }

        let edits = entry.changes().iter().filter(|change| change.before.is_some() && change.after.is_some());
        for change in edits {
            self.has_new_version_limit |= change.is_of(AuditField::STORE_VERSIONS);
            self.has_new_reach |= change.is_of(AuditField::STORE_SCOPES);
            if change.is_of(AuditField::SCOPES) {
                self.rescoped_names.extend(change.object.split_once('/').map(|(_, name)| name.to_owned()));
            }
        }
    }
}
