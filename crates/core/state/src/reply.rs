//! Responses to successful commands. They are part of the replicated result, so all nodes return the same one.

use serde::{Deserialize, Serialize};
use types::{AccountId, DekId, NodeId, Position, SecretId, StoreId, TokenId, UnixMillis, Version, WorkerVersionId};

use crate::{JobId, record::BindingTarget, record::ChangeStamp};

/// The response to a successful command. A retry with the same request id gets the same response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The position at which the change takes effect. An edge serves the change once it has reached this position.
    pub position: Position,
    pub time: UnixMillis,
    pub body: ReplyBody,
}

/// The effect of a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplyBody {
    /// The cluster was set up.
    Initialized,
    /// An account was created.
    AccountCreated {
        account: AccountId,
    },
    /// A store was created.
    StoreCreated {
        store: StoreId,
    },
    /// The store is deleted. If there is a job, it removes the store's data in the background.
    StoreDeleted {
        store: StoreId,
        job: Option<JobId>,
    },
    /// The new secrets, in the order of the command.
    SecretsCreated {
        secrets: Vec<(SecretId, Version)>,
    },
    /// A value was added.
    ValueSet {
        version: Version,
    },
    /// The secret has the requested scopes and comment, possibly unchanged.
    SecretEdited,
    /// The secrets are deleted. If there is a job, it removes their data in the background.
    SecretsDeleted {
        job: Option<JobId>,
    },
    /// The secret's current, previous and candidate versions after the command.
    PointersMoved {
        current: Version,
        previous: Option<Version>,
        candidate: Option<Version>,
    },
    /// A value was sealed again under the current data key.
    ValueResealed {
        version: Version,
    },
    /// A consumer was created.
    ConsumerCreated,
    /// A consumer was deleted, with its tokens and bindings.
    ConsumerDeleted,
    /// A new token exists. It may have replaced another one.
    ConsumerTokenCreated {
        token: TokenId,
    },
    /// A consumer's token was revoked.
    ConsumerTokenRevoked,
    /// The binding now points to this target. It may already have done so before the command.
    Bound {
        target: BindingTarget,
    },
    /// A binding was removed.
    Unbound,
    /// The data key is the current one now.
    DekMinted {
        dek: DekId,
    },
    /// The number of data keys that were rewrapped. Keys that had already moved to another KEK epoch are not counted.
    DeksRewrapped {
        count: u32,
    },
    /// The KEK epoch has advanced by one step.
    KekEpochMoved,
    /// A node was registered.
    NodeRegistered {
        node: NodeId,
    },
    /// A node was revoked.
    NodeRevoked,
    /// The signer set is in effect.
    SignerSetAdopted {
        version: u32,
    },
    /// An operator token was created.
    OperatorTokenCreated {
        token: TokenId,
    },
    /// An operator token was revoked.
    OperatorTokenRevoked,
    /// The new quota is in effect.
    QuotaSet,
    /// The new feature level is in effect.
    LevelRaised,
    /// Log time is now the `time` of this reply.
    Ticked,
    /// One step of the job has run. `done` says whether it was the last one.
    Stepped {
        done: bool,
    },
    /// A join token was created.
    JoinTokenCreated {
        token: TokenId,
    },
    /// A join token was revoked.
    JoinTokenRevoked,
    /// The node has joined, by this command or by an earlier one with the same key and token.
    NodeEnrolled {
        node: NodeId,
    },
    /// The registry has the reported address and feature level.
    NodeUpdated,
    /// The new certificate authority issues certificates from now on.
    AuthorityRotated {
        authority: u32,
    },
    /// Former certificate authorities are no longer trusted.
    AuthoritiesDropped,
    /// The state knows which authority issued the node's certificate.
    CertificateNoted,
    /// The membership change was recorded in the audit log.
    MembershipNoted,
    /// A member was created.
    MemberCreated,
    /// The member is deleted, and this many of its tokens are revoked.
    MemberDeleted {
        tokens: u32,
    },
    /// The member has the role. It may have had it before.
    RoleGranted,
    /// The member no longer has the role.
    RoleRevoked,
    /// A new token has replaced the old one. The id alone does not identify the new token, because a replacement can
    /// keep the id. So `check` holds a prefix of the new token's hash.
    OperatorTokenRolled {
        token: TokenId,
        check: u64,
    },
    /// The new limits are in effect.
    LimitsSet,
    /// A deleted secret was undeleted.
    SecretUndeleted {
        current: Version,
    },
    /// A deleted secret, or one version of a secret, was permanently destroyed.
    SecretDestroyed,
    /// The summary of API calls was recorded in the audit log.
    CallsNoted,
    /// A deleted store was undeleted.
    StoreUndeleted {
        store: StoreId,
    },
    /// The store has the requested scopes.
    StoreEdited,
    /// The reads are recorded.
    ReadsNoted,
    /// The worker version was created, by this command or an earlier one.
    WorkerUploaded {
        number: u32,
    },
    /// The deployment's versions now serve requests.
    WorkerDeployed,
    /// A worker was deleted, with all its versions.
    WorkerDeleted,
    /// The worker has the requested labels and routes.
    WorkerEdited,
    /// The secrets with their current versions, in the order of the command. `modified` is false if no secret got a new
    /// version.
    ValuesSet {
        values: Vec<(SecretId, Version)>,
        created: Vec<(SecretId, Version)>,
        modified: bool,
    },
    /// The worker's newest version, possibly unchanged.
    WorkerChanged {
        version: WorkerVersionId,
        number: u32,
    },
    /// The key domain exists, and its first epoch is active.
    DomainCreated,
    /// Nodes will rewrap their keys, unless they have already done so for this rotation.
    RootRotationBegun {
        began: UnixMillis,
    },
    /// No epoch is sealed for a root key file any more.
    RootKeyRetired,
    /// The new settings of key rotation are in effect.
    KeySettingsChanged,
    /// The leader will replace the KEKs.
    KekRotationRequested,
    /// New KEKs wrap all data keys.
    KekRotationFinished,
    /// A job will seal all values again.
    ResealStarted,
    /// A reseal has advanced by one step.
    ResealStepped,
    /// This many data keys were deleted.
    UnusedDeksDeleted {
        count: u32,
    },
    /// This backup, or a newer one, is recorded as the latest.
    BackupNoted,
    /// The sign-in code can start a dashboard session until `expires`.
    SignInCodeCreated {
        expires: UnixMillis,
    },
    /// The sign-in code was redeemed. The new dashboard session lasts until `expires`.
    SessionStarted {
        expires: UnixMillis,
    },
    /// The session is closed, by this command or earlier.
    SessionEnded,
    /// The node was removed, by this command or earlier.
    NodeRemoved {
        node: NodeId,
    },
    /// This many former nodes were deleted from the registry.
    NodesUnlisted {
        count: u32,
    },
    /// Like `ValuesSet`, but the new versions are candidates. Their rollout may have been running already.
    RolloutStarted {
        rollout: Position,
        values: Vec<(SecretId, Version)>,
        created: Vec<(SecretId, Version)>,
        modified: bool,
    },
    /// The rollout was paused, resumed or ended, or has reached another stage.
    RolloutChanged {
        rollout: Position,
    },
    /// The edge's rollout health reports were recorded. Reports with no new information were skipped.
    RolloutHealthRecorded,
    /// An issuer or a rule was added, changed or deleted.
    IssuersChanged,
    /// The login is valid until this time.
    LoggedIn {
        expires: UnixMillis,
    },
    /// Log time was moved back. `from` is its previous value.
    TimeReset {
        from: UnixMillis,
    },
    /// The node will replace its keys when it sees this change.
    NodeKeysRequested {
        node: NodeId,
    },
    /// The grant of this member was created or revoked.
    ReadGrantChanged {
        member: crate::MemberRef,
    },
    /// The token expires at this time.
    ReadTokenCreated {
        expires: UnixMillis,
    },
    /// This many logins were revoked.
    LoginsRevoked {
        count: u32,
    },
    /// The record of an automatic rotation was changed.
    RotatorChanged,
    /// The app was changed or undeleted.
    AppChanged,
    /// The app was deleted.
    AppDeleted {
        is_store_deleted: bool,
    },
    /// The updated and created secrets, sorted by name. `modified` is false if none got a new version.
    SecretsWritten {
        secrets: Vec<WrittenSecret>,
        rollout: Option<Position>,
        modified: bool,
    },
    /// The objects that exist are recorded as the file's.
    FileRecorded,
    /// The environment was created, changed or deleted.
    EnvironmentChanged,
    AccessResumed,
    /// The replacement of the recovery key has begun, or reached its next stage.
    RecoveryKeyMoved,
    /// The caller's change was saved as a proposal, and not made.
    Proposed {
        id: crate::record::ProposalId,
    },
    /// The proposal was approved, rejected or sealed again.
    ProposalMoved {
        id: crate::record::ProposalId,
    },
}

/// A secret right after a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrittenSecret {
    pub id: SecretId,
    /// The version that has the written value.
    pub version: Version,
    pub stamp: ChangeStamp,
    pub is_created: bool,
    /// The version is a rollout's candidate.
    pub is_staged: bool,
}
