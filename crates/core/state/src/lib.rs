//! The control plane's replicated state machine.
//!
//! [`State`] maps typed [`Key`]s to [records](record). Consensus appends [`Command`]s to the log, and every control
//! node passes them to [`State::apply`] in log order. Each command returns a [`Reply`] or a [`Rejection`]. It may also
//! produce an [`AuditEntry`] and a [`ChangeSet`], which is replicated to edges.
//!
//! Edges hold a subset of the records, the [`Propagated`] state. Its change sets form a hash chain, and the state root
//! is a hash over all its records. A signed [`BatchStatement`] covers both.
//!
//! **Invariants**
//! 1. The crate is pure: it has no I/O, clock, randomness, unordered maps or logging. The same log therefore produces
//!    the same state, hashes and state roots on every node. Threads that load a large state, and caches that its
//!    versions share, do not affect the result.
//! 2. Hashes cover the stored bytes, with a label and length prefixes. Nothing is re-encoded for hashing.
//! 3. Commands are atomic. A rejected command changes only bookkeeping: it updates log time and the audit head, stores
//!    its result for retries, and removes expired records.
//! 4. A change set contains only propagated keys. An edge that accepts every set has the same propagated state as the
//!    leader.
//! 5. This crate never handles plaintext or usable keys. `Debug` and `Display` never print an encrypted value or a
//!    wrapped key.
//!
//! **Failure**: A [`Rejection`] is returned to the caller and is part of the replicated result. A [`Halt`] or a
//! [`CommandError`] means that this node cannot apply the log, because it needs a newer build or a record is corrupt.
//! The node must stop before it applies the command. On a [`ChainError`], an edge must reject the whole batch and
//! request it again.
//!
//! **Out of scope**: Other crates handle signatures (`feed` signs and verifies [`statement`]s), keys (`seal`), disks
//! (`storage`) and the log (`consensus`).

mod access;
mod access_item;
mod apply;
mod audit;
mod change_set;
mod command;
mod content;
mod digest;
mod etag;
mod feature;
mod format;
mod generation;
mod key;
pub mod limits;
mod map;
mod notes;
mod optional;
mod packed;
mod parallel;
mod propagated;
mod reads;
pub mod record;
mod rejection;
mod reply;
mod request_cache;
pub mod review;
mod state;
pub mod statement;

pub use access::{Grant, GrantScope, MemberRef, Permission, Places, Right, Rights, Role, RoleSet, RuleRef};
pub use access_item::AccessItem;
pub use apply::{DeletionPreview, DestroyedSecret, FilledGap, Halt, Rehearsal};
pub use audit::{
    AuditChange, AuditContext, AuditDetail, AuditEntry, AuditIdentity, AuditMark, AuditOutcome, AuditPrincipal,
    AuditRights, AuditTarget, AuditValue, CopySources, EncodedAuditEntry, NodePublicKeys, StoreSearch,
    fields::AuditField,
};
pub use change_set::{Change, ChangeSet, ChangeSetError, ChangeSetHeader};
pub use command::{
    AccountEdit, Admission, AppEdit, AuthorityShare, BindingSource, CarriedValue, CarriedValues, ChangePhase, Command,
    CommandBody, CommandError, CommandKind, CopiedSecret, EnrolNode, EnvironmentChange, HealthReport, InitCluster,
    IssuerEdit, KekStep, KeyEdit, LimitsEdit, MemberChange, MemberNote, Modifier, NewApp, NewBinding, NewDek,
    NewDeployment, NewEpoch, NewIngredient, NewJoinToken, NewLogin, NewNode, NewProposal, NewRecoveryKey, NewSecret,
    NewSignerSet, NewUrls, NewValue, NodeEnvelope, Origin, PointerMove, Principal, ProposalContent, RecoveryEnvelopes,
    Reminder, ReminderEdit, ReportedRead, RequestKey, ResealCursor, ResealStep, ResealedValue, Rewrap, RolloutAction,
    RolloutDecision, RotateAuthority, RotatorChange, RotatorStep, RuleMatch, SealedInput, SecretEdit, Stage,
    StorageEdit, StoreEdit, StoreWrite, TokenHolder, UserSurvey, UserWatch, WorkerCode, WorkerEdit, WorkerLimitsEdit,
    WorkerUpload, properties, target,
};
pub use content::Content;
pub use digest::bucket_of;
pub use etag::Etag;
pub(crate) use feature::Feature;
pub use format::FormatError;
pub use generation::{
    GenerationError, GenerationPlan, GenerationStatement, HoldStatement, NewGeneration, RESTORE_REVISION_GAP,
    ReplacementStatement, SignedGeneration, begin_generation,
};
pub use key::{EnvelopeHolder, JobId, Key, KeyError, Keyspace, Prefix, ReminderKind, TypedKey, ValueSlot};
pub use notes::{CallNotes, CallRow, NOTE_ROWS_MAX, NOTE_TEXT_BYTES_MAX, NotedPrincipal};
pub use propagated::{
    BUCKETS, Basis, BucketSizes, Buckets, ChainError, ChainHead, Entries, Layer, Propagated, ReadError, ReadMode,
    RecordError, ServedState, StoreBinding, Withdrawal, Withdrawals, bucket_hash, find_in_layers, merge_entries,
    state_root_of_buckets,
};
pub use reads::{Read, count_read_records, guard_reads, has_missed_cache, trace_reads};
pub use rejection::{Arguments, Declaration, List, Optional, Reason, Rejection, RejectionKind};
pub use reply::{Reply, ReplyBody, WrittenSecret};
pub use state::{
    Applied, BoundSecret, DeletedStore, EdgeEvidence, Evidence, KeptSecret, KeyRecords, LoadError, Obstacle, Operator,
    OutdatedValue, Page, ReaderState, RolloutEvaluation, RolloutStep, RolloutSurvey, SealingDek, StageCount, State,
    StorageUse, StorePlaces, TrustedIssuer, Unused, VariableSummary, VariableSurvey, Viewpoint, Write, read_all_pages,
};
pub use statement::{
    AccessStatement, BatchStatement, CheckpointStatement, RenewalStatement, RevocationStatement, Signed, Statement,
    StatementError,
};

use types::FeatureLevel;

/// The lowest feature level at which this build runs a cluster: that of the release before it. Control nodes raise older
/// data to it, so only `apply` knows what the levels below it lack.
pub const FEATURE_LEVEL_MIN: FeatureLevel = FeatureLevel::new(11);

/// The newest feature level that this build can apply. A node stops when its log or stream has a newer one.
///
/// A new cluster starts at this level, or at a lower one if `CINNABAR_LEVEL_MAX` limits its first node. Every build
/// must be able to replay the logs of older clusters, so `apply` keeps the behaviour of each older level.
pub const FEATURE_LEVEL_MAX: FeatureLevel = FeatureLevel::new(12);
