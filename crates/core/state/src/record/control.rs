//! Records that only control nodes hold.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use types::{
    AccountId, ChainId, DeploymentId, Hash, LogIndex, NodeId, Position, PrincipalName, RequestId, SecretId, StoreId,
    TokenId, UnixMillis, Version,
};

use super::RequestOwner;
use crate::{Grant, Rejection, Reply, format::stored, optional::optional_fields};

/// The state's applied index, log time and hashes. This record is built only when the state is saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeadRecord {
    /// The index of the last command.
    pub applied: LogIndex,
    /// Log time: the highest command timestamp so far.
    pub time: UnixMillis,
    /// The chain of change sets.
    pub chain: ChainId,
    /// The position of the last change set.
    pub position: Position,
    /// The hash of the last change set.
    pub chain_hash: Hash,
    /// The time of the last change set.
    pub changed: UnixMillis,
    /// The state root of the propagated records, verified on load.
    pub state_root: Hash,
}
stored!(HeadRecord, "a head record");

/// The token of an operator or pipeline, stored under its SHA-256.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorTokenRecord {
    pub token_id: TokenId,
    /// The holder's name, for the audit log.
    pub name: PrincipalName,
    /// The token's own roles. A member's token has none.
    pub grants: Vec<Grant>,
    /// Creation time, in log time.
    pub created: UnixMillis,
    /// The token expires at this log time; `None` means never.
    pub expires: Option<UnixMillis>,
}
stored!(OperatorTokenRecord, "an operator token record");

/// The head of the audit chain, one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditHeadRecord {
    pub sequence: u64,
    /// The hash of the last entry.
    pub hash: Hash,
}
stored!(AuditHeadRecord, "an audit head record");

impl Default for AuditHeadRecord {
    /// The head before the first entry.
    fn default() -> Self {
        Self { sequence: 0, hash: Hash::ZERO }
    }
}

/// The cached result of a request, which is returned for retries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// A keyed hash of the request's content.
    pub fingerprint: [u8; 32],
    /// The entry expires at this log time.
    pub expires: UnixMillis,
    pub result: Result<Reply, Rejection>,
    #[serde(skip)]
    pub extras: RequestExtras,
}
stored!(RequestRecord, "a request record", optional extras);

impl RequestRecord {
    /// Whether the request was rejected without a stored reason.
    pub fn is_abandoned(&self) -> bool {
        self.result.as_ref().is_err_and(|rejection| *rejection == crate::Reason::RequestAbandoned.into())
    }
}

optional_fields! {
    RequestExtras {
        /// See [`Modifier::KeepWarnings`](crate::Modifier::KeepWarnings).
        1 => warnings: Vec<u8>, level 12;
    }
}

/// The ids and versions that a response needs in addition to its [`Reply`]. They are stored so that a retry gets the
/// same response, even if a name in the request has since been reused. Since feature level 9.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutcomeRecord {
    Secrets { account: AccountId, store: StoreId, secrets: Vec<SecretOutcome> },
    Store(StoreId),
    Node(NodeId),
    Worker { newest: u32, deployment: Option<DeploymentId> },
}
stored!(OutcomeRecord, "the outcome of a request");

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretOutcome {
    pub id: SecretId,
    pub current: Version,
    pub tag: u64,
    pub previous: Option<Version>,
    pub candidate: Option<Version>,
    /// The candidate is being rolled out.
    pub is_staged: bool,
    pub modified: UnixMillis,
}

/// Orders cached requests by age. Stored under the command's log index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestAgeRecord {
    pub owner: RequestOwner,
    pub request: RequestId,
    pub expires: UnixMillis,
}
stored!(RequestAgeRecord, "a request age record");

/// The work of a background job. A job can be resumed at any time, because the state itself shows what is left to do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobKind {
    /// Removes a store that is marked as deleting, with everything in it.
    ClearStore { store: StoreId },
    /// Removes secrets that are marked as deleting.
    ClearSecrets {
        store: StoreId,
        /// The secrets that are left.
        secrets: Vec<SecretId>,
    },
    /// Evicts the versions above a store's lowered limit. Since feature level 10.
    TrimVersions {
        store: StoreId,
        /// The last secret that is done.
        after: Option<SecretId>,
    },
    /// Gives each version of every secret a record of its own. Since feature level 12. It belongs to no account.
    SeparateVersions {
        /// The last secret that is done.
        after: Option<(StoreId, SecretId)>,
    },
}

/// An unfinished background job, under its id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRecord {
    pub account: AccountId,
    pub kind: JobKind,
}
stored!(JobRecord, "a job record");

/// The number of objects that an account holds, for its quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsageRecord {
    /// Stores that are not being deleted.
    pub stores: u32,
    /// Secrets that are not being deleted.
    pub secrets: u32,
    pub consumers: u32,
}
stored!(UsageRecord, "a usage record");

/// The number of objects that the cluster holds, for its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TotalsRecord {
    pub accounts: u32,
    /// The nodes that were ever registered.
    pub nodes: u32,
    pub operator_tokens: u32,
    pub requests: u32,
}
stored!(TotalsRecord, "a totals record");

/// The number of objects that a consumer holds, for its limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerUsageRecord {
    pub bindings: u32,
    pub tokens: u32,
}
stored!(ConsumerUsageRecord, "a consumer usage record");

/// The newest backup that any control node has saved, by schedule or on request. Control only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastBackupRecord {
    /// The backup holds the log up to this index.
    pub index: LogIndex,
    pub saved: UnixMillis,
}
stored!(LastBackupRecord, "a record of the last backup");

/// The stores whose values need rotating, because an offboarded person could read them. Control only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffboardedRecord {
    pub time: UnixMillis,
    pub stores: BTreeSet<(AccountId, StoreId)>,
    /// Further stores did not fit.
    pub is_incomplete: bool,
}
stored!(OffboardedRecord, "a record of an offboarding");

/// The last change after which no earlier backup is safe to restore, such as a revocation. Control only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupInvalidationRecord {
    pub index: LogIndex,
    pub time: UnixMillis,
}
stored!(BackupInvalidationRecord, "an outdated-backup record");
