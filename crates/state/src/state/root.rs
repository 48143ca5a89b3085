//! Reads who holds a key epoch, and whether root key files are still among them.

use types::{KekEpoch, KeyDomain, UnixMillis};

use crate::{EnvelopeHolder, Prefix, RecordError, State, key};

impl State {
    /// Since when the cluster no longer uses root key files; `None` if it still does.
    pub fn root_key_retired(&self) -> Result<Option<UnixMillis>, RecordError> {
        Ok(self.read_control(key::RootKeyRetired)?.map(|record| record.since))
    }

    /// Lists everybody for whom an epoch is sealed.
    pub fn envelope_holders(&self, domain: &KeyDomain, epoch: KekEpoch) -> Vec<EnvelopeHolder> {
        self.keys_of::<key::Envelope>(&Prefix::envelopes(domain, epoch)).map(|key| key.recipient).collect()
    }

    /// How many data keys an epoch wraps.
    pub fn epoch_uses(&self, domain: &KeyDomain, epoch: KekEpoch) -> Result<u64, RecordError> {
        Ok(self.read_control(key::EpochUses { domain: domain.clone(), epoch })?.unwrap_or_default())
    }
}
