//! Queries for the holders of a key epoch, including root key files.

use types::{KekEpoch, KeyDomain, NodeId, UnixMillis};

use crate::{EnvelopeHolder, Prefix, RecordError, State, TypedKey, key};

impl State {
    /// When root key files were retired; `None` if the cluster still uses them.
    pub fn root_key_retired(&self) -> Result<Option<UnixMillis>, RecordError> {
        Ok(self.read_control(key::RootKeyRetired)?.map(|record| record.since))
    }

    /// Returns whether an epoch has an envelope for a root key file. Such envelopes sort first, so only the first is
    /// checked.
    pub fn has_root_envelope(&self, domain: &KeyDomain, epoch: KekEpoch) -> bool {
        let first = self.keys_of::<key::Envelope>(&Prefix::envelopes(domain, epoch)).next();
        first.is_some_and(|key| matches!(key.recipient, EnvelopeHolder::Root(_)))
    }

    /// Counts the nodes that have an envelope for an epoch. Node envelopes sort just before the recovery key's
    /// envelope, which ends the counted range.
    pub fn count_node_envelopes(&self, domain: &KeyDomain, epoch: KekEpoch) -> usize {
        let encode = |recipient| TypedKey::Envelope { domain: domain.clone(), epoch, recipient }.encode();
        self.control
            .tree_for(&[crate::Keyspace::Envelope.number()])
            .count_between(&encode(EnvelopeHolder::Node(NodeId::new(0))), &encode(EnvelopeHolder::Recovery))
    }

    /// How many data keys an epoch wraps.
    pub fn epoch_uses(&self, domain: &KeyDomain, epoch: KekEpoch) -> Result<u64, RecordError> {
        Ok(self.read_control(key::EpochUses { domain: domain.clone(), epoch })?.unwrap_or_default())
    }
}
