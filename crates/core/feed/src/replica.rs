//! A whole replica with the control plane's signature, as evidence of history that the control plane has lost.
//!
//! It travels and is stored as the messages of a snapshot, so each chunk is verified against the signed state root:
//!
//! ```text
//! SnapshotBegin, SnapshotChunk..., the newest Checkpoint if there is one, SnapshotEnd
//! ```

use bytes::Bytes;
use prost::Message as _;
use state::{BatchStatement, CheckpointStatement, Propagated, Signed, Statement, record::SignerSetRecord};
use table::Scratch;
use types::{ClusterId, UnixMillis};
use wire::internal::{self as proto, SubscribeDown, subscribe_down::Message};

use crate::{Cut, SnapshotBuilder, VerifyError, is_valid_signature, sign::is_revoked, verify_successor};

const CHUNK_BYTES: usize = 64 << 10;

/// `state` matches `signed`. Whether to trust the signers is up to the holder.
#[derive(Clone)]
pub struct SignedReplica {
    pub state: Propagated,
    pub signed: Signed<BatchStatement>,
    pub checkpoint: Option<Signed<CheckpointStatement>>,
    pub(crate) scratch: Scratch,
}

impl SignedReplica {
    pub fn to_signed_position(&self) -> proto::SignedPosition {
        let sets = (1..=crate::sign::set_in_force(&self.state))
            .filter_map(|version| self.state.signer_set_by_version(version).ok()?);
        proto::SignedPosition {
            seal_encoded: self.signed.encode(),
            signer_sets_encoded: sets.map(|set| set.encode()).collect(),
        }
    }

    /// It may block on the disk. If that fails, messages are missing, which the receiver notices.
    pub fn to_messages(&self) -> impl Iterator<Item = SubscribeDown> + use<> {
        let cut = Cut::plan(self.state.clone(), self.signed.encode(), None, CHUNK_BYTES, self.scratch.clone());
        let cut = cut.inspect_err(|error| tracing::error!(%error, "cannot copy the replica")).ok();
        let begin = cut.as_ref().map(|cut| Message::SnapshotBegin(cut.begin(0)));
        let chunks = (0..).map_while(move |index| cut.as_ref()?.make_chunk(index)).map(Message::SnapshotChunk);
        let checkpoint = self.checkpoint.map(|signed| proto::Checkpoint { checkpoint_encoded: signed.encode() });

        begin
            .into_iter()
            .chain(chunks)
            .chain(checkpoint.map(Message::Checkpoint))
            .chain([Message::SnapshotEnd(proto::SnapshotEnd {})])
            .map(|message| SubscribeDown { message: Some(message) })
    }

    /// Returns the messages, each with its length in front.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for message in self.to_messages() {
            bytes.extend_from_slice(&message.encode_length_delimited_to_vec());
        }
        bytes
    }

    pub fn decode(cluster: ClusterId, mut bytes: Bytes) -> Result<Self, VerifyError> {
        let mut next = || {
            SubscribeDown::decode_length_delimited(&mut bytes).map_err(|error| VerifyError::malformed("replica", error))
        };
        let mut reader = ReplicaReader::begin(cluster, next()?)?;
        while reader.add(next()?)? {}
        reader.finish()
    }
}

/// Rebuilds a [`SignedReplica`] from its messages.
pub struct ReplicaReader {
    /// Check this signature first: only the signed state root limits the replica's size.
    pub signed: Signed<BatchStatement>,
    builder: SnapshotBuilder,
    checkpoint: Option<Signed<CheckpointStatement>>,
}

impl ReplicaReader {
    pub fn begin(cluster: ClusterId, first: SubscribeDown) -> Result<Self, VerifyError> {
        let Some(Message::SnapshotBegin(begin)) = first.message else {
            return Err(VerifyError::Protocol("a replica must begin with its header"));
        };
        let signed = Signed::decode(&begin.seal_encoded).map_err(|error| VerifyError::malformed("batch", error))?;
        Ok(Self { signed, builder: SnapshotBuilder::begin_untrusted(cluster, &begin, u64::MAX)?, checkpoint: None })
    }

    /// Returns false after the last message.
    pub fn add(&mut self, message: SubscribeDown) -> Result<bool, VerifyError> {
        match message.message {
            Some(Message::SnapshotChunk(chunk)) => self.builder.add_chunk(&chunk)?,
            Some(Message::Checkpoint(checkpoint)) if self.checkpoint.is_none() => {
                let signed = Signed::decode(&checkpoint.checkpoint_encoded);
                self.checkpoint = Some(signed.map_err(|error| VerifyError::malformed("checkpoint", error))?);
            }
            Some(Message::SnapshotEnd(_)) => return Ok(false),
            _ => return Err(VerifyError::Protocol("this message is not part of a replica")),
        }
        Ok(true)
    }

    pub fn finish(self) -> Result<SignedReplica, VerifyError> {
        let (state, _) = self.builder.finish(UnixMillis::default())?;
        Ok(SignedReplica { state, signed: self.signed, checkpoint: self.checkpoint, scratch: Scratch::default() })
    }
}

/// Whether a node that may sign at `state` has signed this with its current key, or a member of a signer set that
/// descends from that of `state`. `sets` are untrusted, encoded signer sets in ascending order.
pub fn has_trusted_signer<T: Statement>(state: &Propagated, sets: &[Bytes], signed: &Signed<T>) -> bool {
    let (Ok(Some(mut set)), Ok(Some(settings))) = (state.signer_set(), state.settings()) else { return false };
    let is_valid = |key: &[u8; 32]| is_valid_signature(key, &signed.statement.signing_bytes(), &signed.signature);
    let mut sets = sets.iter().filter_map(|set| SignerSetRecord::decode(set).ok());

    while !set.key_of(signed.signer).is_some_and(is_valid) {
        let Some(mut next) = sets.find(|next| next.version > set.version) else { return false };
        next.signatures.truncate(state::limits::SIGNERS_MAX);
        next.signatures.retain(|signature| !is_revoked(state, signature.signer));
        if verify_successor(settings.cluster, &set, &next).is_err() {
            return false;
        }
        set = next;
    }
    !is_revoked(state, signed.signer)
}
