//! Control nodes' signatures over the chain, and the rules for which signers an edge trusts.
//!
//! Each control node has its own Ed25519 key. The key does not depend on the encryption keys, so a locked node can sign
//! too.
//!
//! The *signer set* lists the nodes whose signatures count. It is a record of the chain with a version, a threshold and
//! the public keys. An edge gets the hash of the first set with its join token and pins it. A threshold of each set
//! signs the next one. So an edge trusts a set because it descends from the pinned one, no matter where it read the set
//! ([`Trust`]). The first set of a new generation descends from no other set. Instead, the offline recovery key has
//! signed a statement that names it.
//!
//! **Not implemented**: threshold signatures over batches and checkpoints. One member of the set is enough for them.

use std::{collections::BTreeSet, sync::Arc};

use ed25519_dalek::{Signature, Signer as _, VerifyingKey};
use seams::{
    Entropy,
    mutation::{self, Mutation},
};
use state::{
    Propagated, RevocationStatement, Signed, SignedGeneration, Statement,
    record::{OriginStatement, SetSignature, SignerSetRecord},
};
use types::{ClusterId, FeatureLevel, Generation, Hash, NodeId, Position};
use wire::internal as proto;
use zeroize::Zeroizing;

use crate::{RecoveryKeys, VerifyError, messages::CHAIN};

/// A control node's key for batches and checkpoints. It is wiped when dropped, has no `Debug`, and can be exported only
/// as the bytes of its file.
///
/// ```text
/// offset  bytes  content of the file
/// 0       8      "CINSIGN1"
/// 8       32     Ed25519 secret seed (RFC 8032)
/// 40      4      first bytes of the public key, to detect corruption
/// ```
pub struct SigningKey(ed25519_dalek::SigningKey);

/// The reason why the bytes of a signing key's file were rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SigningKeyError {
    /// The file is of another kind, or a newer Cinnabar wrote it.
    #[error("not a signing key file: it does not begin with CINSIGN1")]
    Format,
    /// The file is truncated or too long.
    #[error("the signing key file has {got} bytes instead of {}: restore the file", FILE_BYTES)]
    Length { got: usize },
    /// The public key does not belong to the secret seed.
    #[error("the signing key file is corrupt: restore the file")]
    Corrupt,
}

const MAGIC: &[u8; 8] = b"CINSIGN1";
const FILE_BYTES: usize = 44;

impl SigningKey {
    pub fn generate(entropy: &dyn Entropy) -> Self {
        let mut seed = Zeroizing::new([0; 32]);
        entropy.fill(&mut *seed);
        Self(ed25519_dalek::SigningKey::from_bytes(&seed))
    }

    /// Reads the bytes of a key's file.
    ///
    /// # Errors
    /// [`SigningKeyError`], which never contains the bytes.
    pub fn from_file_bytes(bytes: &[u8]) -> Result<Self, SigningKeyError> {
        let rest = bytes.strip_prefix(MAGIC).ok_or(SigningKeyError::Format)?;
        let length = SigningKeyError::Length { got: bytes.len() };
        let (seed, check) = rest.split_first_chunk::<32>().ok_or(length)?;
        if check.len() != FILE_BYTES - 40 {
            return Err(length);
        }

        let key = Self(ed25519_dalek::SigningKey::from_bytes(seed));
        if key.public()[..4] == *check { Ok(key) } else { Err(SigningKeyError::Corrupt) }
    }

    /// Reads a file that may have several keys after a key replacement. Returns the newest one and the previous ones.
    pub fn read_with_previous(bytes: &[u8]) -> Result<(Self, Vec<Self>), SigningKeyError> {
        let mut keys = bytes.chunks(FILE_BYTES).map(Self::from_file_bytes);
        let newest = keys.next().ok_or(SigningKeyError::Format)??;
        let previous = keys.collect::<Result<_, _>>()?;
        Ok((newest, previous))
    }

    /// Returns the bytes for the key's file, which must be readable only by its owner.
    pub fn to_file_bytes(&self) -> Zeroizing<Vec<u8>> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(FILE_BYTES));
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(self.0.as_bytes());
        bytes.extend_from_slice(&self.public()[..4]);
        bytes
    }

    /// Returns the public key, as the signer set lists it.
    pub fn public(&self) -> [u8; 32] {
        self.0.verifying_key().to_bytes()
    }

    /// Signs bytes that are already domain separated, such as those that [`state::begin_generation`] returns for the
    /// recovery key.
    pub fn sign_bytes(&self, bytes: &[u8]) -> [u8; 64] {
        self.0.sign(bytes).to_bytes()
    }

    /// Signs a statement as `node`, a member of the signer set with this version.
    pub fn sign<T: Statement>(&self, statement: T, node: NodeId, signer_set: u32) -> Signed<T> {
        let signature = self.sign_bytes(&statement.signing_bytes());
        Signed { statement, signer: node, signer_set, signature }
    }
}

/// Signs the next signer set as a member of the current set.
pub fn sign_signer_set(key: &SigningKey, node: NodeId, cluster: ClusterId, next: &SignerSetRecord) -> SetSignature {
    SetSignature { signer: node, signature: key.sign_bytes(&next.signing_bytes(cluster)).to_vec() }
}

/// Checks that `next` may follow `set`: its version is one higher, its threshold can be reached, and enough members of
/// `set` have signed it.
pub fn verify_successor(cluster: ClusterId, set: &SignerSetRecord, next: &SignerSetRecord) -> Result<(), VerifyError> {
    let reject = |detail: String| VerifyError::UntrustedSignerSet { version: next.version, detail };
    if Some(next.version) != set.version.checked_add(1) {
        return Err(reject(format!("it does not follow set {}", set.version)));
    }
    if next.threshold == 0 || next.threshold as usize > next.keys.len() {
        return Err(reject(format!("a threshold of {} with {} members", next.threshold, next.keys.len())));
    }

    let bytes = next.signing_bytes(cluster);
    let is_valid = |signed: &&SetSignature| {
        set.key_of(signed.signer).is_some_and(|key| is_valid_signature(key, &bytes, &signed.signature))
    };
    let signers: BTreeSet<NodeId> = next.signatures.iter().filter(is_valid).map(|signed| signed.signer).collect();
    if signers.len() < set.threshold.max(1) as usize {
        return Err(reject(format!(
            "{} of the {} signatures that set {} requires",
            signers.len(),
            set.threshold,
            set.version
        )));
    }
    Ok(())
}

/// Whether `signature` is a valid Ed25519 signature of `bytes` by `key`.
pub fn is_valid_signature(key: &[u8; 32], bytes: &[u8], signature: &[u8]) -> bool {
    VerifyingKey::from_bytes(key).is_ok_and(|key| is_signed_by(&key, bytes, signature))
}

fn is_signed_by(key: &VerifyingKey, bytes: &[u8], signature: &[u8]) -> bool {
    Signature::from_slice(signature).is_ok_and(|signature| key.verify_strict(bytes, &signature).is_ok())
}

/// An edge's trust anchor: the hash of a signer set, and the recovery key if the edge knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Anchor {
    /// The hash of the cluster's first signer set, or of the set that was current when the edge enrolled. The edge
    /// trusts this set and its successors. The hash is the SHA-256 of [`SignerSetRecord::signing_bytes`], which include
    /// the cluster's id.
    pub first_signer_set: Hash,
    /// The public half of the recovery key (Ed25519), which signs the start of each new generation. If `None`, the edge
    /// takes the key from the first state that it verifies.
    pub recovery: Option<[u8; 32]>,
}

impl Anchor {
    /// Creates an anchor that trusts `set` and has no recovery key.
    pub fn from_signer_set(cluster: ClusterId, set: &SignerSetRecord) -> Self {
        Self { first_signer_set: set.hash(cluster), recovery: None }
    }
}

/// Checks that the recovery key signed this statement, and that it belongs to this cluster and chain.
fn verify_generation(
    cluster: ClusterId,
    recovery: &RecoveryKeys,
    signed: &SignedGeneration,
) -> Result<(), VerifyError> {
    let statement = &signed.statement;
    let reject = |detail: String| Err(VerifyError::UntrustedGeneration { generation: statement.generation(), detail });
    if statement.cluster != cluster {
        return reject(format!("its statement is for cluster {}", statement.cluster));
    }
    if statement.chain != CHAIN {
        return reject(format!("its statement is for chain {}", statement.chain));
    }
    if !recovery.have_signed(&statement.signing_bytes(), &signed.signature) {
        return reject("its statement is not signed by the pinned recovery key".into());
    }
    Ok(())
}

/// Returns the cluster's feature level, or zero if the state has no settings yet.
pub(crate) fn level_in_force(state: &Propagated) -> FeatureLevel {
    state.settings().ok().flatten().map(|settings| settings.feature_level).unwrap_or_default()
}

/// Returns the signed statement that began `generation`, as the state keeps it. The first generation has none.
pub(crate) fn read_generation_start(
    state: &Propagated,
    generation: Generation,
) -> Result<Option<SignedGeneration>, VerifyError> {
    let malformed = |detail: String| VerifyError::UntrustedGeneration { generation, detail };
    let Some(record) = state.generation_record(generation).map_err(|error| malformed(error.to_string()))? else {
        return Ok(None);
    };

    let signed = SignedGeneration::decode(&record.signed).map_err(|error| malformed(error.to_string()))?;
    if signed.statement.generation() != generation {
        return Err(malformed("its stored statement is for another generation".into()));
    }
    Ok(Some(signed))
}

/// The signers that a follower trusts at one point of the chain.
#[derive(Clone)]
pub(crate) struct Trust {
    pub(crate) cluster: ClusterId,
    anchor: Anchor,
    /// The newest signer set that descends from the trust anchor. `None` until a state has been verified. Revoked
    /// members stay in the set, because their earlier signatures on its successor must remain verifiable.
    set: Option<Arc<SignerSetRecord>>,
    /// The parsed keys of `set`. They are cached because parsing one costs a tenth of a signature verification.
    keys: Arc<[VerifyingKey]>,
    /// The generation of `set`.
    generation: Generation,
    /// The verified statement of a newer generation, if the current stream delivered one. It allows the follower to
    /// accept a snapshot of that generation.
    announced: Option<SignedGeneration>,
    /// The newest generation that this edge ever followed. It rejects older ones.
    floor: Generation,
    /// The statement that began the followed generation. A former recovery key may have signed it.
    followed: Option<SignedGeneration>,
    /// The members whose nodes are revoked. Their signatures over batches and checkpoints do not count.
    revoked: Arc<[NodeId]>,
}

impl Trust {
    pub(crate) fn new(cluster: ClusterId, anchor: Anchor) -> Self {
        let none = Generation::default();
        Self {
            cluster,
            anchor,
            set: None,
            keys: Arc::default(),
            generation: none,
            announced: None,
            floor: none,
            followed: None,
            revoked: Arc::default(),
        }
    }

    /// Pins the recovery key, and rejects generations older than `followed` from now on.
    pub(crate) fn pin(&mut self, recovery: Option<[u8; 32]>, followed: Option<SignedGeneration>) {
        self.anchor.recovery = recovery.or(self.anchor.recovery);
        self.floor = self.floor.max(followed.map(|signed| signed.statement.generation()).unwrap_or_default());
        self.followed = followed;
    }

    /// Accepts this statement whichever key has signed it, because the edge has verified it before.
    pub(crate) const fn with_followed(mut self, followed: Option<SignedGeneration>) -> Self {
        self.followed = followed;
        self
    }

    /// Verifies the statement that begins a new generation, for a follower at `have`. The statement only allows a
    /// snapshot of that generation, and the snapshot must contain the same statement. Statements of the current or an
    /// older generation are ignored.
    pub(crate) fn announce(
        &mut self,
        have: Position,
        signed: SignedGeneration,
        links: &[u8],
    ) -> Result<(), VerifyError> {
        let statement = &signed.statement;
        let generation = statement.generation();
        let reject = |detail: String| Err(VerifyError::UntrustedGeneration { generation, detail });
        let Some(recovery) = self.anchor.recovery else {
            return reject("this node has no recovery key to verify it with; enrol this node again".into());
        };
        if self.followed != Some(signed) {
            verify_generation(self.cluster, &RecoveryKeys::follow_encoded(self.cluster, recovery, links), &signed)?;
        }

        if generation <= have.generation
            || self.announced.as_ref().is_some_and(|other| other.statement.generation() >= generation)
        {
            return Ok(());
        }
        if statement.begins.revision <= have.revision {
            return reject(format!(
                "it begins at {}, which is not after this node's position {have}",
                statement.begins
            ));
        }

        self.announced = Some(signed);
        Ok(())
    }

    /// Discards the upstream's announcement of a new generation. Called when the stream closes.
    pub(crate) fn forget_announced(&mut self) {
        self.announced = None;
    }

    /// Whether a snapshot at `at` may replace the state held at `have`. It must have the same generation, or one whose
    /// statement was announced and verified.
    pub(crate) fn may_move(&self, have: Position, at: Position) -> bool {
        let announced = self.announced.as_ref().map(|signed| signed.statement);
        have == Position::default()
            || at.generation == have.generation
            || announced.is_some_and(|next| next.generation() == at.generation && at >= next.begins)
    }

    /// Returns the trust that applies at `state`, by verifying each signer set from the newest trusted one to the one
    /// in force. If `state` has a newer generation, verification starts at that generation's first set, which the
    /// recovery key must have signed for.
    pub(crate) fn follow(&self, state: &Propagated) -> Result<Self, VerifyError> {
        let version = set_in_force(state);
        let generation = state.generation();

        // The signer set must not go backwards.
        let known = if generation == self.generation { self.set.as_ref() } else { None };
        let trusted = known.map_or(0, |set| set.version);
        if version == 0 || version < trusted {
            let detail = if version == 0 {
                "there is no settings record".into()
            } else {
                format!("set {trusted} was already active")
            };
            return Err(VerifyError::UntrustedSignerSet { version, detail });
        }

        // Start at the newest trusted set.
        let mut set = match known {
            Some(set) => Arc::clone(set),
            None => Arc::new(self.find_starting_set(state)?),
        };
        if set.version > version {
            return Err(VerifyError::UntrustedSignerSet {
                version,
                detail: format!("set {} was already active", set.version),
            });
        }

        // Verify each successor up to the set in force.
        for next in set.version + 1..=version {
            let record = signer_set_at(state, next).ok_or_else(|| VerifyError::UntrustedSignerSet {
                version: next,
                detail: "its record is missing or corrupt".into(),
            })?;
            verify_successor(self.cluster, &set, &record)?;
            set = Arc::new(record);
        }

        // Record the revoked members, and parse the keys unless the set is unchanged.
        let revoked = set.keys.iter().map(|member| member.node).filter(|node| is_revoked(state, *node)).collect();
        let floor = self.floor.max(generation);
        let keys = match known {
            Some(known) if known.version == version => self.keys.clone(),
            _ => set.keys.iter().filter_map(|member| VerifyingKey::from_bytes(&member.key).ok()).collect(),
        };

        Ok(Self {
            cluster: self.cluster,
            anchor: self.anchor,
            set: Some(set),
            keys,
            generation,
            announced: None,
            floor,
            followed: self.followed,
            revoked,
        })
    }

    /// Returns the first signer set that this edge trusts in the generation of `state`: the set that the recovery key
    /// signed for, or the set in the trust anchor.
    fn find_starting_set(&self, state: &Propagated) -> Result<SignerSetRecord, VerifyError> {
        let generation = state.generation();
        let untrusted = |detail: &str| VerifyError::UntrustedGeneration { generation, detail: detail.into() };
        if generation < self.generation.max(self.floor) {
            return Err(untrusted("this node has already accepted a newer one"));
        }

        let Some(signed) = read_generation_start(state, generation)? else {
            return match self.set {
                Some(_) => Err(untrusted("the state contains no recovery key statement for it")),
                None => self.find_pinned_set(state, 1),
            };
        };

        let statement = &signed.statement;
        match self.anchor.recovery {
            Some(_) if self.followed == Some(signed) => {}
            Some(recovery) => {
                verify_generation(self.cluster, &RecoveryKeys::follow_state(self.cluster, recovery, state), &signed)?;
            }
            // There is no recovery key, and no state has been verified yet. Assume that the edge enrolled in this
            // generation, and search for the signer set in its trust anchor.
            None if self.set.is_none() => return self.find_pinned_set(state, statement.signer_set),
            None => return Err(untrusted("this node has no recovery key to verify it with; enrol this node again")),
        }

        signer_set_at(state, statement.signer_set)
            .filter(|set| set.hash(self.cluster) == statement.signer_set_hash)
            .ok_or_else(|| untrusted("its initial signer set does not match the set signed by the recovery key"))
    }

    /// Finds the signer set whose hash is in the trust anchor, among the sets of version `first` and later.
    fn find_pinned_set(&self, state: &Propagated, first: u32) -> Result<SignerSetRecord, VerifyError> {
        let reject = |detail: &str| VerifyError::UntrustedSignerSet { version: first, detail: detail.into() };
        let mut sets = (first..=u32::MAX).map_while(|version| signer_set_at(state, version)).peekable();
        if sets.peek().is_none() {
            return Err(reject("its record is missing or corrupt"));
        }

        let pinned = sets.find(|set| set.hash(self.cluster) == self.anchor.first_signer_set);
        pinned.ok_or_else(|| {
            reject(if first == 1 {
                "it is not the pinned initial set"
            } else {
                "neither it nor a later set is the pinned one"
            })
        })
    }

    /// Whether a signature made at `at` under signer set version `signer_set` can be verified now. That requires the
    /// currently trusted set to have that version and generation.
    pub(crate) fn knows(&self, at: Position, signer_set: u32) -> bool {
        at.generation == self.generation && self.set.as_ref().is_some_and(|set| set.version == signer_set)
    }

    /// Checks that a member of the current set made this signature, and that its node is not revoked.
    pub(crate) fn verify<T: Statement>(
        &self,
        what: &'static str,
        at: Position,
        signed: &Signed<T>,
    ) -> Result<(), VerifyError> {
        let signer = signed.signer;
        let got = signed.signer_set;
        let want = self.set.as_ref().map_or(0, |set| set.version);
        let set = match &self.set {
            Some(set) if got == want => set,
            _ => return Err(VerifyError::WrongSignerSet { what, at, got, want }),
        };

        let key = set.key_of(signer).ok_or(VerifyError::UnknownSigner { what, at, signer, set: want })?;
        if self.revoked.contains(&signer) {
            return Err(VerifyError::RevokedSigner { what, at, signer });
        }

        let key = self.keys.iter().find(|parsed| parsed.as_bytes() == key);
        if key.is_some_and(|key| is_signed_by(key, &signed.statement.signing_bytes(), &signed.signature))
            || mutation::is_on(Mutation::SignatureUnchecked)
        {
            Ok(())
        } else {
            Err(VerifyError::BadSignature { what, at, signer })
        }
    }

    /// Returns the node whose revocation a rejection proves, if any.
    pub(crate) fn verify_revocation(&self, rejected: &proto::Refused) -> Option<NodeId> {
        // Without a replica, it is unknown which members of the pinned set were revoked. Erasing keys needs more.
        self.set.as_ref()?;
        let statement: RevocationStatement =
            self.verify_later(&rejected.revocation_encoded, &rejected.signer_sets_encoded)?;
        (statement.cluster == self.cluster).then_some(statement.node)
    }

    /// Returns the statement of a valid proof, for a follower at `have`.
    pub(crate) fn verify_proof<T: Statement>(mut self, have: Position, proof: &proto::SignerProof) -> Option<T> {
        self.forget_announced();
        if !proof.generation_encoded.is_empty() && self.anchor.recovery.is_some() {
            let begun = SignedGeneration::decode(&proof.generation_encoded).ok()?;
            if begun.statement.generation() < self.floor {
                return None;
            }
            self.announce(have, begun, &proof.links_encoded).ok()?;
        }
        self.verify_later(&proof.statement_encoded, &proof.signer_sets_encoded)
    }

    /// Returns a statement that a member of the newest of `sets` has signed. That set must descend from the currently
    /// trusted one, or from the first set of an announced generation.
    fn verify_later<T: Statement>(&self, signed: &[u8], sets: &[bytes::Bytes]) -> Option<T> {
        let signed = Signed::<T>::decode(signed).ok()?;
        let sets = sets.iter().map(|set| SignerSetRecord::decode(set).ok()).collect::<Option<Vec<_>>>()?;
        let find_set = |hash| sets.iter().find(|set| set.hash(self.cluster) == hash);

        // Follow the attached signer sets, starting at a trusted one.
        let mut set = match (&self.announced, self.set.as_deref()) {
            (Some(begun), _) => find_set(begun.statement.signer_set_hash)?,
            (None, Some(trusted)) => trusted,
            (None, None) => find_set(self.anchor.first_signer_set)?,
        };
        for next in &sets {
            if next.version > set.version {
                verify_successor(self.cluster, set, next).ok()?;
                set = next;
            }
        }

        let is_valid = signed.signer_set == set.version
            && !self.revoked.contains(&signed.signer)
            && is_valid_signature(set.key_of(signed.signer)?, &signed.statement.signing_bytes(), &signed.signature);
        is_valid.then_some(signed.statement)
    }
}

/// Derives a trust anchor from `state`, for a caller that trusts only the recovery key. The start of the state's
/// generation must be signed with that key. In the first generation, the first signer set must be signed with it
/// instead. A key that has replaced another has signed an [`OriginStatement`].
///
/// # Errors
/// [`VerifyError::UntrustedGeneration`] or [`VerifyError::UntrustedSignerSet`] if the key has signed neither. Such a
/// state could be forged.
pub fn anchor_by_recovery_key(
    state: &Propagated,
    cluster: ClusterId,
    recovery: [u8; 32],
) -> Result<Anchor, VerifyError> {
    let reject = |detail: &str| VerifyError::UntrustedSignerSet { version: 1, detail: detail.into() };
    let first = first_set(state)?;
    let anchor = Anchor { recovery: Some(recovery), ..Anchor::from_signer_set(cluster, &first) };

    let keys = RecoveryKeys::follow_state(cluster, recovery, state);
    let signature = state.recovery().ok().flatten().map(|record| record.first_set).unwrap_or_default();
    let origin = OriginStatement { cluster, generation: state.generation(), signer_set_hash: anchor.first_signer_set };
    if keys.have_signed(&origin.signing_bytes(), &signature) {
        return Ok(Anchor { recovery: None, ..anchor });
    }

    if let Some(signed) = read_generation_start(state, state.generation())? {
        // Check only the statement's signature. Whether `first` matches the statement is checked each time the anchor
        // is used.
        return verify_generation(cluster, &keys, &signed).map(|()| anchor);
    }

    if is_valid_signature(&recovery, &first.signing_bytes(cluster), &signature) {
        Ok(anchor)
    } else {
        Err(reject("it is not signed by this recovery key"))
    }
}

/// Checks that a control node signed this statement as a member of the signer set in force at `state`. That set must
/// descend from one that `anchor` pins or that the anchor's recovery key has signed for. Without an `anchor`, the check
/// proves only that `state` agrees with itself. Returns the anchor that was used.
///
/// # Errors
/// [`VerifyError`] if a signer set does not follow from the one before, or if no valid member made the signature.
pub fn verify_signed<T: Statement>(
    state: &Propagated,
    cluster: ClusterId,
    anchor: Option<Anchor>,
    what: &'static str,
    signed: &Signed<T>,
) -> Result<Anchor, VerifyError> {
    let first = first_set(state)?;
    let anchor = anchor.unwrap_or_else(|| Anchor::from_signer_set(cluster, &first));
    Trust::new(cluster, anchor).follow(state)?.verify(what, state.position(), signed)?;
    Ok(anchor)
}

/// Returns the first signer set of the generation of `state`.
fn first_set(state: &Propagated) -> Result<SignerSetRecord, VerifyError> {
    let missing = || VerifyError::UntrustedSignerSet { version: 1, detail: "its record is missing or corrupt".into() };
    state.first_signer_set().ok().flatten().ok_or_else(missing)
}

/// Returns the version of the signer set in force, or 0 if the state has no settings yet.
pub(crate) fn set_in_force(state: &Propagated) -> u32 {
    state.settings().ok().flatten().map_or(0, |settings| settings.signer_set)
}

/// Whether `node` may sign with `key` at `state`. The current signer set must list the node with that key, and the node
/// must not be revoked.
pub(crate) fn may_sign(state: &Propagated, node: NodeId, key: &[u8; 32]) -> bool {
    let set = signer_set_at(state, set_in_force(state));
    set.is_some_and(|set| set.key_of(node) == Some(key)) && !is_revoked(state, node)
}

/// Whether the registry has revoked a node. A node whose record does not decode counts as revoked.
pub(crate) fn is_revoked(state: &Propagated, node: NodeId) -> bool {
    state.node(node).map_or(true, |record| record.is_some_and(|record| record.revoked.is_some()))
}

fn signer_set_at(state: &Propagated, version: u32) -> Option<SignerSetRecord> {
    state.signer_set_by_version(version).ok().flatten().filter(|record| record.version == version)
}

#[cfg(test)]
mod tests {
    use seams::sim::SimEntropy;
    use state::record::MemberKey;

    use super::*;

    const CLUSTER: ClusterId = ClusterId::from_bytes([9; 16]);

    fn key(seed: u64) -> SigningKey {
        SigningKey::generate(&SimEntropy::new(seed))
    }

    fn set(version: u32, threshold: u32, seeds: &[u64]) -> SignerSetRecord {
        let keys = seeds.iter().map(|seed| MemberKey { node: NodeId::new(*seed), key: key(*seed).public() }).collect();
        SignerSetRecord { version, threshold, keys, signatures: Vec::new() }
    }

    fn signed_by(mut next: SignerSetRecord, seeds: &[u64]) -> SignerSetRecord {
        next.signatures =
            seeds.iter().map(|seed| sign_signer_set(&key(*seed), NodeId::new(*seed), CLUSTER, &next)).collect();
        next
    }

    #[test]
    fn signing_key_file_round_trips_and_detects_corruption() {
        let bytes = key(1).to_file_bytes();
        assert_eq!(SigningKey::from_file_bytes(&bytes).map(|key| key.public()), Ok(key(1).public()));
        assert_eq!(SigningKey::from_file_bytes(&bytes[..43]).err(), Some(SigningKeyError::Length { got: 43 }));
        assert_eq!(SigningKey::from_file_bytes(b"something").err(), Some(SigningKeyError::Format));

        let mut corrupt = bytes.to_vec();
        corrupt[20] ^= 1;
        assert_eq!(SigningKey::from_file_bytes(&corrupt).err(), Some(SigningKeyError::Corrupt));
    }

    /// With the neutral point as the key and as R, and with zero as S, the equation holds for every message.
    #[test]
    fn key_of_small_order_verifies_nothing() {
        let mut neutral = [0; 32];
        neutral[0] = 1;
        assert!(!is_valid_signature(&neutral, b"anything", &[neutral, [0; 32]].concat()));
        assert!(is_valid_signature(&key(1).public(), b"anything", &key(1).sign_bytes(b"anything")));
    }

    #[test]
    fn revocation_requires_signature_from_trusted_signer_set() {
        let first = set(1, 1, &[1, 2]);
        let second = signed_by(set(2, 1, &[2, 3]), &[1]);
        let mut trust = Trust::new(CLUSTER, Anchor::from_signer_set(CLUSTER, &first));
        trust.set = Some(Arc::new(first.clone()));
        let rejected = |cluster: ClusterId, signer: u64, version: u32, sets: &[&SignerSetRecord]| proto::Refused {
            revocation_encoded: key(signer)
                .sign(RevocationStatement { cluster, node: NodeId::new(9) }, NodeId::new(signer), version)
                .encode(),
            signer_sets_encoded: sets.iter().map(|set| set.encode()).collect(),
            ..Default::default()
        };

        let unrelated = set(2, 1, &[4]);
        let cases = [
            ("member of the trusted set", rejected(CLUSTER, 1, 1, &[]), true),
            ("member of the next set", rejected(CLUSTER, 3, 2, &[&first, &second]), true),
            ("former member", rejected(CLUSTER, 1, 2, &[&first, &second]), false),
            ("member of an unrelated set", rejected(CLUSTER, 4, 2, &[&first, &unrelated]), false),
            ("unknown signer", rejected(CLUSTER, 4, 1, &[]), false),
            ("another cluster", rejected(ClusterId::from_bytes([8; 16]), 1, 1, &[]), false),
            ("unsigned", proto::Refused::default(), false),
        ];
        for (case, rejected, is_valid) in &cases {
            assert_eq!(trust.verify_revocation(rejected), is_valid.then(|| NodeId::new(9)), "{case}");
        }

        trust.revoked = [NodeId::new(1)].into();
        assert_eq!(trust.verify_revocation(&cases[0].1), None, "revoked member");
        assert_eq!(
            Trust::new(CLUSTER, Anchor::from_signer_set(CLUSTER, &first)).verify_revocation(&cases[0].1),
            None,
            "before anything is known"
        );
    }

    #[test]
    fn new_signer_set_needs_enough_distinct_signatures() {
        let first = set(1, 2, &[1, 2, 3]);
        let cases: [(&str, SignerSetRecord, bool); 7] = [
            ("two members", signed_by(set(2, 1, &[4]), &[1, 3]), true),
            ("one member", signed_by(set(2, 1, &[4]), &[1]), false),
            ("one member twice", signed_by(set(2, 1, &[4]), &[1, 1]), false),
            ("unknown signers", signed_by(set(2, 1, &[4]), &[4, 5]), false),
            ("nobody", set(2, 1, &[4]), false),
            ("a version left out", signed_by(set(3, 1, &[4]), &[1, 2]), false),
            ("a threshold nobody reaches", signed_by(set(2, 2, &[4]), &[1, 2]), false),
        ];
        for (case, next, is_valid) in cases {
            assert_eq!(verify_successor(CLUSTER, &first, &next).is_ok(), is_valid, "{case}");
        }

        let mut changed = signed_by(set(2, 1, &[4]), &[1, 2]);
        changed.keys = set(2, 1, &[5]).keys;
        assert!(verify_successor(CLUSTER, &first, &changed).is_err(), "keys put in after signing");

        let elsewhere = signed_by(set(2, 1, &[4]), &[1, 2]);
        assert!(
            verify_successor(ClusterId::from_bytes([8; 16]), &first, &elsewhere).is_err(),
            "signed for another cluster"
        );
    }
}
