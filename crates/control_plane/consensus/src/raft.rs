//! This crate's instantiation of openraft's generic types. None of them is public.

use std::{fmt, marker::PhantomData};

use bytes::Bytes;
use openraft::{OptionalSend, RaftTypeConfig};
use state::{CommandKind, Rejection, Reply};

use crate::Runtime;

/// openraft's type configuration for the runtime `R`. Used only as a type parameter.
pub(crate) struct Types<R>(PhantomData<fn() -> R>);

impl<R: Runtime> RaftTypeConfig for Types<R> {
    type D = Proposal;
    type R = ApplyOutcome;
    type NodeId = u64;
    type Node = openraft::BasicNode;
    type Term = u64;
    // Allow one leader per term, as in the paper. openraft's default mode allows several.
    type LeaderId = LeaderId;
    type Vote = openraft::impls::Vote<Self::LeaderId>;
    type Membership = Membership;
    type MembershipEdit = openraft::ChangeMembers<u64, openraft::BasicNode>;
    type Payload = Payload;
    type Entry = Entry;
    type AsyncRuntime = R;
    type Responder<T>
        = openraft::impls::ProgressResponder<Self, T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = openraft::impls::InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = openraft::impls::BoxedErrorSource;
}

type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
type Committed = <LeaderId as openraft::vote::RaftLeaderId>::Committed;
pub(crate) type Payload = openraft::EntryPayload<Proposal, Membership>;
pub(crate) type Entry = openraft::Entry<Committed, Payload>;
/// The term and index of an entry.
pub(crate) type LogId = openraft::LogId<Committed>;
/// A vote: its term, its candidate, and whether a quorum has granted it.
pub(crate) type Vote = openraft::impls::Vote<LeaderId>;
/// The voters, the learners, and their addresses.
pub(crate) type Membership = openraft::Membership<u64, openraft::BasicNode>;
/// A membership and the entry that set it.
pub(crate) type StoredMembership = openraft::StoredMembership<Committed, Membership>;
/// The last entry and the membership that a snapshot covers.
pub(crate) type SnapshotMeta = openraft::SnapshotMeta<Committed, Membership>;
/// A snapshot file, and what it covers.
pub(crate) type Snapshot = openraft::Snapshot<Committed, Membership, crate::snapshot::SnapshotFile>;
/// The callback to invoke once an append is durable.
pub(crate) type IoFlushed<R> = openraft::storage::IOFlushed<Types<R>>;
/// An entry to apply, and its reply channel if it was proposed on this node.
pub(crate) type EntryResponder<R> = openraft::storage::EntryResponder<Types<R>>;
/// An error that stops the Raft core.
pub(crate) type Fatal<R> = openraft::errors::Fatal<Types<R>>;
/// openraft's handle of a voter.
pub(crate) type Raft<R> = openraft::Raft<Types<R>, crate::machine::Machine<R>>;

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(Committed::new(term), index)
}

/// A command in its encoded form. The log and the network share these bytes, so that no entry is encoded twice.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Proposal(pub(crate) Bytes);

// openraft prints entries to its log. Commands hold ciphertext and names, so print only the kind and the length. Bytes
// 5 and 6 hold the kind.
impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = self.0.get(5..7).map(|bytes| u16::from_be_bytes([bytes[0], bytes[1]]));
        match number.and_then(CommandKind::from_number) {
            Some(kind) => write!(f, "{kind} ({} bytes)", self.0.len()),
            None => write!(f, "command ({} bytes)", self.0.len()),
        }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The outcome of `apply`, or `None` for an entry that is not a command.
#[derive(Clone)]
pub(crate) struct ApplyOutcome(pub(crate) Option<Result<Reply, Rejection>>);

impl fmt::Debug for ApplyOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            None => "no response",
            Some(Ok(_)) => "a reply",
            Some(Err(_)) => "a rejection",
        })
    }
}

// Implemented by hand, because derives would require the same traits of the marker type `R`.
impl<R> Clone for Types<R> {
    fn clone(&self) -> Self {
        *self
    }
}
impl<R> Copy for Types<R> {}
impl<R> Default for Types<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}
impl<R> fmt::Debug for Types<R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Types")
    }
}
impl<R> PartialEq for Types<R> {
    fn eq(&self, _other: &Self) -> bool {
        true
    }
}
impl<R> Eq for Types<R> {}
impl<R> PartialOrd for Types<R> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl<R> Ord for Types<R> {
    fn cmp(&self, _other: &Self) -> std::cmp::Ordering {
        std::cmp::Ordering::Equal
    }
}
