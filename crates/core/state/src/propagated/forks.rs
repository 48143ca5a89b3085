//! Tells whether one state continues another, or whether their histories have forked.
//!
//! A state has no chain hash for earlier positions. So two states count as forked only if their records contradict each
//! other. Nearly every record has the log time of its last change, and every withdrawal leaves a contradiction.

use types::{SecretId, UnixMillis};

use super::Propagated;
use crate::{Content, Keyspace, Prefix, RecordError, TypedKey, key, record::SecretRecord};

type Reason = Result<Option<&'static str>, RecordError>;

impl Propagated {
    /// Says why this state does not continue `older`, which has the lower position and was current at `time`. Both must
    /// hold their records in memory.
    pub fn find_fork(&self, older: &Self, time: Option<UnixMillis>) -> Reason {
        if self.is_lost(older.position()) {
            return Ok(Some("a restore has discarded some of the older one's changes"));
        }
        if older.position() == self.position() {
            return Ok((older.chain_hash() != self.chain_hash()).then_some("they differ at the same position"));
        }
        if self.has_other_signers(older)? {
            return Ok(Some("they have different signers"));
        }
        if let Some(reason) = self.compare_nodes_and_keys(older)? {
            return Ok(Some(reason));
        }

        // After a reset of log time, times say nothing about order. Several changes can share one millisecond.
        let mut known_until = UnixMillis::default();
        if older.time_reset() == self.time_reset() {
            let time = time.max(older.list_record_times()?.pop_last()).unwrap_or_default();
            known_until = UnixMillis::new(time.get().saturating_sub(1));
        }
        if !self.list_withdrawals(older, known_until)?.0.is_empty() {
            return Ok(Some("the newer one has access that the older one has withdrawn or never seen"));
        }

        for (stored, content) in self.scan(&Prefix::keyspace(Keyspace::Secret)) {
            if older.get(stored).map(Content::as_bytes) != Some(content.as_bytes())
                && let Ok(TypedKey::Secret { store, secret }) = stored.decode()
                && let Some(new) = self.secret(store, secret)?
                && self.contradicts(secret, &new, older, known_until)?
            {
                return Ok(Some("they have different changes of a secret"));
            }
        }
        Ok(None)
    }

    pub fn has_other_signers(&self, other: &Self) -> Result<bool, RecordError> {
        let Some((own, theirs)) = self.signer_set()?.zip(other.signer_set()?) else { return Ok(true) };
        let version = own.version.min(theirs.version);
        let is_discarded = self.is_lost(other.position()) || other.is_lost(self.position());
        Ok(!is_discarded && self.signer_set_by_version(version)? != other.signer_set_by_version(version)?)
    }

    fn compare_nodes_and_keys(&self, older: &Self) -> Reason {
        for found in older.each_node() {
            let (node, old) = found?;
            if let Some(new) = self.node(node)?
                && (old.revoked.is_some() && new.revoked.is_none() || old.name != new.name)
            {
                return Ok(Some("they disagree about a node"));
            }
        }

        // An edge that loses a key domain leaves no dated record, but that domain gets a new KEK.
        for (stored, _) in older.scan(&Prefix::keyspace(Keyspace::KekEpoch)) {
            let Ok(TypedKey::KekEpoch { domain, epoch }) = stored.decode() else { continue };
            let key = key::KekEpoch { domain: domain.clone(), epoch };
            let is_consistent = match self.read(key.clone())? {
                Some(new) => older.read(key)?.is_some_and(|old| old.commitment == new.commitment),
                None => self.scan(&Prefix::kek_epochs(&domain)).last().is_none_or(|(newest, _)| newest > stored),
            };
            if !is_consistent {
                return Ok(Some("they have different KEKs"));
            }
        }
        Ok(None)
    }

    /// Whether `new` cannot have developed from the secret's record in `older`.
    fn contradicts(
        &self,
        secret: SecretId,
        new: &SecretRecord,
        older: &Self,
        known_until: UnixMillis,
    ) -> Result<bool, RecordError> {
        let old = older.secret(new.store, secret)?;
        let has_unknown_change = new.extras.changed.is_some_and(|stamp| {
            let is_past = stamp.revision <= older.position().revision || stamp.time <= known_until;
            is_past
                && old
                    .as_ref()
                    .is_none_or(|old| old.stamp().revision != stamp.revision || old.stamp().time < stamp.time)
        });
        if has_unknown_change {
            return Ok(true);
        }

        let Some(old) = old.filter(|old| old.created == new.created) else { return Ok(false) };
        for entry in older.versions(secret, &old)? {
            if self.version(secret, new, entry.version)?.is_some_and(|own| own.created != entry.created) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
