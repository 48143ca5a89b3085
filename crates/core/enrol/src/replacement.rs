//! Replaces the private keys of a running node. This happens on request, when the keys may have been stored
//! unencrypted before a keeper was configured, or when a former recovery key can open them.
//!
//! | step | done when |
//! |---|---|
//! | store new keys in front of the previous ones | the key file has them |
//! | get a certificate for the new identity key, which the previous ones endorse | the certificate file has it |
//! | connect with that certificate, and register the new keys | the node's state has them |
//!
//! The next step is derived from those three sources alone, and peers accept the node before and after each step. So a
//! crash needs no recovery, and after a restore of an older backup the node just repeats the last step.
//! [`Renewal`](crate::Renewal) runs the steps.

use keeper::{KeyName, NodeKeys, PrivateKeys};
use runtime::tls::{PeerCertificate, TlsIdentity};
use seal::{NodeKeyPair, NodePublicKey};
use seams::Entropy;
use state::Propagated;
use zeroize::Zeroizing;

use crate::{EnrolError, NodeKey};

/// The server whose keys are replaced.
pub trait KeyHolder: Send + Sync {
    fn read_state(&self) -> Option<Propagated>;

    /// Switches to this key pair for opening envelopes. It also contains the previous keys, for older envelopes.
    fn use_envelope_key(&self, key: NodeKeyPair);

    /// On a control node, generates and loads a signing key, and returns its file content.
    fn make_signing_key(&self) -> Option<Zeroizing<Vec<u8>>> {
        None
    }
}

pub struct KeyReplacement {
    pub keys: NodeKeys,
    pub holder: Box<dyn KeyHolder>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReplacementStep {
    MakeKeys,
    Certify,
    Register,
}

impl KeyReplacement {
    pub(crate) fn find_step(&self, held: &PeerCertificate) -> Option<ReplacementStep> {
        if read_newest_key(&self.keys).ok()? != held.public_key {
            return Some(ReplacementStep::Certify);
        }

        let state = self.holder.read_state()?;
        let node = held.identity.node()?;
        let report = self.keys.report();

        let registered = state.node(node).ok()?.filter(|record| record.revoked.is_none())?.public_key;
        if registered != held.public_key {
            return held.continues(&registered).then_some(ReplacementStep::Register);
        }

        let may_predate_keeper = report.locked.is_some() && !report.is_protected;
        let has_former_slot = report.recovery_key.zip(read_recovery_key(&state)).is_some_and(|(slot, key)| slot != key);
        let is_due = may_predate_keeper || has_former_slot || state.key_request(node).ok()?.is_some();
        is_due.then_some(ReplacementStep::MakeKeys)
    }

    pub(crate) async fn make_keys(&self, identity: &TlsIdentity, entropy: &dyn Entropy) -> Result<(), EnrolError> {
        let mut new = PrivateKeys::default()
            .with(KeyName::Identity, NodeKey::generate()?.expose_pem().as_bytes())
            .with(KeyName::Envelope, &NodeKeyPair::generate(entropy)?.to_file_bytes());
        let mut recovery = None;
        if let Some(signing) = self.holder.make_signing_key() {
            new = new.with(KeyName::Signing, &signing);
            recovery = self.holder.read_state().as_ref().and_then(read_recovery_key);
        }

        self.keys.add_keys(&new, recovery).await?;
        self.holder.use_envelope_key(self.read_envelope_key()?);
        identity.set_key(self.keys.get(KeyName::Identity)?.expose());
        Ok(())
    }

    pub(crate) fn read_envelope_key(&self) -> Result<NodeKeyPair, EnrolError> {
        Ok(NodeKeyPair::from_file_bytes(self.keys.get(KeyName::Envelope)?.expose())?)
    }
}

fn read_recovery_key(state: &Propagated) -> Option<NodePublicKey> {
    NodePublicKey::decode(&state.recovery().ok()??.envelope_key).ok()
}

/// Returns the public half of the newest identity key.
pub(crate) fn read_newest_key(keys: &NodeKeys) -> Result<Vec<u8>, EnrolError> {
    Ok(NodeKey::parse(&keys.path(KeyName::Identity), keys.get(KeyName::Identity)?.expose())?.public_key())
}
