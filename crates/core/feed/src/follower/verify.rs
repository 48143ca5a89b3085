//! Verifies everything that is read from a stream or a disk. These functions are pure: they take a trusted state and
//! untrusted bytes, and return the next trusted state.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use seams::mutation::{self, Mutation};
use state::{BatchStatement, ChainError, ChangeSet, CheckpointStatement, Propagated, Signed, Statement};
use types::{ClusterId, Position, UnixMillis};
use wire::internal::{self as proto, SubscribeDown, subscribe_down::Message};

use crate::{VerifyError, fanout::Touched, is_valid_signature, messages::CHAIN, sign::Trust};

/// A state with its signed statement, and the signers that are trusted at its position.
#[derive(Clone)]
pub(super) struct VerifiedState {
    pub(super) state: Propagated,
    pub(super) trust: Trust,
    /// The control plane's signature over `state`. `None` while the edge has no replica.
    pub(super) signed: Option<Signed<BatchStatement>>,
}

/// Changes that are verified in memory but not yet durable.
pub(super) struct StagedChanges {
    pub(super) held: VerifiedState,
    pub(super) sets: Vec<Arc<ChangeSet>>,
    /// The same change sets with their signed statements, encoded for the log.
    pub(super) entries: Vec<Bytes>,
    pub(super) checkpoint: Option<Signed<CheckpointStatement>>,
}

impl StagedChanges {
    pub(super) fn new(held: VerifiedState) -> Self {
        Self { held, sets: Vec::new(), entries: Vec::new(), checkpoint: None }
    }
}

/// The size limit for merging consecutive batches into one. It is small because a relay forwards the result as one
/// batch, and downstream nodes must see progress before they time out.
const JOINED_BYTES_MAX: usize = 256 << 10;

/// Joins the signed batches at the front of `messages`. Returns their count and the joined batch, or `None` if there
/// are fewer than two. The last signed statement covers all their change sets, so the other statements are dropped:
/// they are not verified, stored or forwarded.
pub(super) fn join_batches(messages: &VecDeque<SubscribeDown>) -> Option<(usize, proto::Batch)> {
    let mut bytes = 0;
    let mut batches = Vec::new();
    for message in messages {
        let Some(Message::Batch(batch)) = &message.message else { break };
        if batch.change_sets_encoded.is_empty() || batch.seal_encoded.is_empty() {
            break;
        }

        bytes += batch.change_sets_encoded.iter().map(Bytes::len).sum::<usize>();
        if bytes > JOINED_BYTES_MAX {
            break;
        }
        batches.push(batch);
    }

    let [_, .., last] = batches[..] else { return None };
    let change_sets_encoded = batches.iter().flat_map(|batch| &batch.change_sets_encoded).cloned().collect();
    Some((batches.len(), proto::Batch { change_sets_encoded, seal_encoded: last.seal_encoded.clone() }))
}

pub(super) fn read_change_set(encoded: Bytes) -> Result<Arc<ChangeSet>, VerifyError> {
    let set = ChangeSet::decode(encoded).map_err(|error| VerifyError::malformed("change set", error))?;
    Ok(Arc::new(set))
}

/// Applies change sets to a copy of `held`, and verifies the result against the signed statement. It checks the hash
/// chain, the signer set and the signature, and then compares the chain hash. A later fold checks the state root.
/// `held` is never modified.
pub(super) fn verify_batch(
    held: &VerifiedState,
    sets: &[Arc<ChangeSet>],
    signed: &Bytes,
) -> Result<VerifiedState, VerifyError> {
    let mut next = held.state.clone();
    for set in sets {
        let position = set.header.position;
        if set.header.chain != CHAIN {
            return Err(VerifyError::WrongChain { got: set.header.chain, want: CHAIN });
        }
        next.accept(set).map_err(|error| chain_fault(error, next.position(), position))?;
    }

    // Most batches change neither the signer set nor a node, so the trusted signers need not be recomputed.
    let has_same_signers =
        held.signed.is_some() && next.generation() == held.state.generation() && !Touched::by(sets).has_registry();
    let signed = decode_statement(signed)?;
    next.assume_root(signed.statement.state_root);
    check_statement(next, &held.trust, signed, has_same_signers)
}

/// Checks a state against its signed statement. The signer set is read from the unverified state itself, so a chain of
/// signatures must lead to it from the set in `trust`.
pub(super) fn verify_state(state: Propagated, trust: &Trust, signed: &Bytes) -> Result<VerifiedState, VerifyError> {
    check_statement(state, trust, decode_statement(signed)?, false)
}

pub(super) fn decode_statement(signed: &Bytes) -> Result<Signed<BatchStatement>, VerifyError> {
    Signed::decode(signed).map_err(|error| VerifyError::malformed("batch", error))
}

fn check_statement(
    state: Propagated,
    trust: &Trust,
    signed: Signed<BatchStatement>,
    has_same_signers: bool,
) -> Result<VerifiedState, VerifyError> {
    let statement = &signed.statement;
    let at = statement.position;
    check_cluster_and_chain(trust.cluster, statement)?;
    if at != state.position() {
        return Err(VerifyError::StatementElsewhere { signed: at, have: state.position() });
    }

    // Check the signer set and the signature.
    let trust = if has_same_signers { trust.clone() } else { trust.follow(&state)? };
    trust.verify("batch", at, &signed)?;

    // Check that the signed hashes are those of this state.
    if statement.chain_hash != state.chain_hash() && !mutation::is_on(Mutation::ChainUnchecked) {
        return Err(VerifyError::SignedChainHash { at });
    }
    if statement.state_root != state.state_root()
        && !mutation::is_on(Mutation::ChainUnchecked)
        && !mutation::is_on(Mutation::SnapshotUnproven)
    {
        return Err(VerifyError::SignedStateRoot { at });
    }

    Ok(VerifiedState { state, trust, signed: Some(signed) })
}

/// Verifies a checkpoint. Its time must be later than `last`, and its position must not be ahead of the replica.
pub(super) fn verify_checkpoint(
    held: &VerifiedState,
    last: UnixMillis,
    encoded: &Bytes,
) -> Result<Signed<CheckpointStatement>, VerifyError> {
    let VerifiedState { state, trust, .. } = held;
    let signed =
        Signed::<CheckpointStatement>::decode(encoded).map_err(|error| VerifyError::malformed("checkpoint", error))?;
    let batch = &signed.statement.batch();
    let at = batch.position;
    let have = state.position();

    check_cluster_and_chain(trust.cluster, batch)?;
    if at.generation != have.generation {
        return Err(VerifyError::WrongGeneration { got: at, have });
    }
    trust.verify("checkpoint", at, &signed)?;

    // The checkpoint is authentic. Check that it matches the replica and is newer than the last one.
    if at > have {
        return Err(VerifyError::CheckpointAhead { got: at, have });
    }
    if at == have && (batch.chain_hash, batch.state_root) != (state.chain_hash(), state.state_root()) {
        return Err(VerifyError::CheckpointFork { at });
    }
    if (signed.statement.time <= last || at < state.time_base()) && !mutation::is_on(Mutation::CheckpointRepeated) {
        return Err(VerifyError::OldCheckpoint { got: signed.statement.time, have: last });
    }

    Ok(signed)
}

/// Verifies a checkpoint from disk whose signer has since lost its permission to sign. That signer's key may have
/// leaked, so the checkpoint is accepted only if it is no newer than the replica's last change set.
pub(super) fn verify_former_checkpoint(held: &VerifiedState, encoded: &Bytes) -> Option<Signed<CheckpointStatement>> {
    let state = &held.state;
    let signed = Signed::<CheckpointStatement>::decode(encoded).ok()?;
    let statement = &signed.statement;
    let set = state.signer_set_by_version(signed.signer_set).ok()??;
    check_cluster_and_chain(held.trust.cluster, &statement.batch()).ok()?;

    let is_past =
        (state.time_base()..state.position()).contains(&statement.position) && statement.time <= state.head().time;
    if !is_past {
        return None;
    }

    let key = set.key_of(signed.signer)?;
    is_valid_signature(key, &statement.signing_bytes(), &signed.signature).then_some(signed)
}

fn chain_fault(error: ChainError, have: Position, got: Position) -> VerifyError {
    match error {
        ChainError::Chain { chain, own, .. } => VerifyError::WrongChain { got: chain, want: own },
        ChainError::Generation { .. } => VerifyError::WrongGeneration { got, have },
        ChainError::Gap { .. } => VerifyError::Gap { have, got },
        ChainError::Repeat { .. } => VerifyError::Repeat { have, got },
        ChainError::Previous { .. } => VerifyError::WrongPrevious { at: got },
        ChainError::OwnHash { .. } | ChainError::ChangesRoot { .. } => {
            VerifyError::WrongHash { at: got, detail: error.to_string() }
        }
        other => VerifyError::BadChangeSet { at: got, detail: other.to_string() },
    }
}

fn check_cluster_and_chain(cluster: ClusterId, statement: &BatchStatement) -> Result<(), VerifyError> {
    if statement.cluster != cluster {
        return Err(VerifyError::WrongCluster { got: statement.cluster, want: cluster });
    }
    if statement.chain != CHAIN {
        return Err(VerifyError::WrongChain { got: statement.chain, want: CHAIN });
    }
    Ok(())
}
