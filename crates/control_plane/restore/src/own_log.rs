//! Tells which entries of an export the restored state's history never had. A node that was rolled back soon logs
//! entries of its own, so the export of the lost time reuses their sequence numbers.

use state::{AuditEntry, AuditOutcome, CommandKind, record::AuditHeadRecord};
use types::Hash;

use crate::withdrawals::scopes::edits_scopes;

/// What is known of the audit log that ends at the restored state.
pub(crate) struct OwnLog {
    head: AuditHeadRecord,
    /// The sequence number of the first hash.
    first: u64,
    /// The last run of entries that link to each other. It counts only if it reaches `head`.
    hashes: Vec<Hash>,
    /// See [`may_grant_again`].
    pub(crate) grants: Vec<AuditEntry>,
}

impl OwnLog {
    pub(crate) const fn new(head: AuditHeadRecord) -> Self {
        Self { head, first: 0, hashes: Vec::new(), grants: Vec::new() }
    }

    pub(crate) fn add(&mut self, entry: &AuditEntry) {
        if may_grant_again(entry) {
            self.grants.push(entry.clone());
        }
        if entry.sequence > self.head.sequence {
            return;
        }

        if self.hashes.last() != Some(&entry.previous) {
            self.first = entry.sequence.saturating_sub(1);
            self.hashes = vec![entry.previous];
        }
        self.hashes.push(AuditEntry::hash_of(&entry.encode()));
    }

    fn find_hash(&self, sequence: u64) -> Option<Hash> {
        if self.hashes.last() != Some(&self.head.hash) {
            return (sequence == self.head.sequence).then_some(self.head.hash);
        }
        self.hashes.get(usize::try_from(sequence.checked_sub(self.first)?).ok()?).copied()
    }

    /// Whether the restored history has an entry of this number, but its hash is unknown.
    pub(crate) fn is_unknown(&self, sequence: u64) -> bool {
        sequence < self.head.sequence && self.find_hash(sequence).is_none()
    }

    /// Whether the log has the entry before this one, or `None` if that is unknown.
    pub(crate) fn has_predecessor(&self, entry: &AuditEntry) -> Option<bool> {
        Some(self.find_hash(entry.sequence.checked_sub(1)?)? == entry.previous)
    }

    /// Whether the entry is known to belong to another history.
    pub(crate) fn contradicts(&self, entry: &AuditEntry) -> bool {
        self.has_predecessor(entry) == Some(false)
            || self.find_hash(entry.sequence).is_some_and(|hash| hash != AuditEntry::hash_of(&entry.encode()))
    }
}

/// Whether the entry may grant access of which no record has the time.
pub(crate) fn may_grant_again(entry: &AuditEntry) -> bool {
    use CommandKind::{Bind, ChangeApp, GrantRole, PutIssuer};

    matches!(entry.outcome, AuditOutcome::Done { .. })
        && (matches!(entry.action, Bind | ChangeApp | GrantRole | PutIssuer) || edits_scopes(entry))
}
