//! The bodies of commands: each variant of [`CommandBody`] is one change that somebody can ask for.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use types::{
    AccountId, AccountName, BindingName, ClusterId, Comment, ConsumerKind, ConsumerName, ConsumerRef, DekId,
    DeploymentId, FeatureLevel, IssuerName, KekEpoch, KeyDomain, NodeId, NodeName, Position, PrincipalName, ScopeSet,
    SealedValue, SecretId, SecretName, SecretScopes, StoreId, StoreName, TokenId, UnixMillis, ValueId, Version,
    WorkerName, WorkerVersionId,
};

use super::{
    AccountEdit, Admission, HealthReport, KeyEdit, NewLogin, ReminderEdit, ResealCursor, ResealStep, RolloutAction,
    RolloutDecision, SecretEdit, WorkerEdit, WorkerUpload,
    rotators::{RotatorChange, RotatorStep},
};
use crate::{
    CallNotes, EnvelopeHolder, Grant, GrantScope, IssuerEdit, JobId, MemberRef, Permission, RuleRef,
    limits::Quota,
    record::{
        AuthorityRecord, BoundTo, Claims, ClientSecret, DomainSet, EnvelopeRecord, IssuerKeys, IssuerSettings,
        MemberKey, NodeRecord, NodeRole, RecoveryRecord, RolloutPlan, RuleResult, SetSignature, SettingsRecord,
        VersionShare, WorkerContent, WrappedDek,
    },
};

/// A value after sealing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SealedInput {
    /// Random, chosen by the sealer. The seal binds the value to it, as associated data.
    pub value_id: ValueId,
    /// The data key that sealed the value.
    pub dek: DekId,
    pub domain: KeyDomain,
    #[serde(with = "crate::packed::sealed")]
    pub sealed: SealedValue,
}

/// A data key that should become the current one of an account in a key domain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDek {
    pub id: DekId,
    /// The wrap under the domain's active epoch. Since feature level 8 there must be exactly one.
    pub wraps: Vec<WrappedDek>,
    /// The data key that this one replaces. `apply` rejects the command if another key is current by now, so that two
    /// sealers do not replace each other's keys.
    pub replaces: Option<DekId>,
}

/// A secret to create, with its first value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSecret {
    pub id: SecretId,
    pub name: SecretName,
    /// Below feature level 5, a secret must have at least one scope of its own.
    pub scopes: SecretScopes,
    pub comment: Comment,
    pub value: SealedInput,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedSecret {
    pub source: SecretId,
    pub version: Version,
    pub copy: NewSecret,
}

/// A new current value for an existing secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewValue {
    pub secret: SecretId,
    pub value: SealedInput,
    /// The proposer found the same plaintext in this version. If it is still the current one, the secret gets no new
    /// version. The same holds for the candidate of a rollout, if the command only repeats the write that started it.
    pub same_as: Option<Version>,
    /// The command is rejected if this is not the current version.
    pub expect: Option<Version>,
    /// `None` leaves the scopes as they are, and likewise the comment.
    pub scopes: Option<SecretScopes>,
    pub comment: Option<Comment>,
}

/// Decides whether a new value is served at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// It becomes current. If the store has a default plan, that happens in stages.
    Current,
    /// It becomes the candidate and waits to be promoted. It replaces an older candidate.
    Candidate,
}

/// A change of the pointers to a secret's current, previous and candidate version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PointerMove {
    /// An older version becomes current.
    Rollback { to: Version },
    /// The candidate becomes current.
    Promote,
    /// The current and the previous version change places. During a rollout, only its candidates are dropped.
    Revert,
    /// The candidate is dropped. Since feature level 5, its value is deleted if it was never live.
    DropCandidate,
}

/// A node to register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNode {
    pub id: NodeId,
    pub name: NodeName,
    pub role: NodeRole,
    /// Its identity key, as SubjectPublicKeyInfo.
    #[serde(with = "crate::packed::vec")]
    pub public_key: Vec<u8>,
    /// Its public key for envelopes; empty for a relay.
    #[serde(with = "crate::packed::vec")]
    pub envelope_key: Vec<u8>,
    pub labels: BTreeMap<String, String>,
    /// The address at which others reach it, `host:port`. Only control nodes have one.
    pub address: Option<String>,
    /// The highest feature level that it supports.
    pub feature_level: FeatureLevel,
}

impl NewNode {
    pub(crate) fn to_record(&self, created: UnixMillis) -> NodeRecord {
        let Self { id: _, name, role, public_key, envelope_key, labels, address, feature_level } = self.clone();
        NodeRecord { name, role, public_key, envelope_key, labels, address, feature_level, created, revoked: None }
    }
}

/// A join token to create.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewJoinToken {
    pub id: TokenId,
    /// The role of the nodes that join with it.
    pub role: NodeRole,
    /// The name that the node gets, whatever name it asks for. It requires `uses` to be 1. With `None`, the node
    /// chooses its name.
    pub name: Option<NodeName>,
    /// The labels that the nodes get.
    pub labels: BTreeMap<String, String>,
    /// The number of nodes that may join with it.
    pub uses: u32,
    /// The token is rejected from this moment of log time on.
    pub expires: UnixMillis,
}

/// An envelope of a KEK epoch for a joining node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEnvelope {
    pub domain: KeyDomain,
    pub epoch: KekEpoch,
    pub envelope: EnvelopeRecord,
}

/// The signer set that follows the current one. The proposer has verified the signatures. They are stored for everyone
/// who verifies the chain of signer sets later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSignerSet {
    /// One more than the version in force.
    pub version: u32,
    /// The number of members that must sign the next set.
    pub threshold: u32,
    /// The members, by rising node id.
    pub keys: Vec<MemberKey>,
    /// Signatures by members of the current set, at least as many as its threshold.
    pub signatures: Vec<SetSignature>,
}

/// The private key of the issuing certificate authority, encrypted for a joining control node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityShare {
    /// The authority's number. `apply` compares it, because the authority may have been replaced meanwhile.
    pub number: u32,
    pub envelope: EnvelopeRecord,
}

/// A certificate authority that replaces the issuing one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotateAuthority {
    /// One more than the number of the issuing authority.
    pub number: u32,
    /// Its certificate, and its private key encrypted for every control node in good standing and for the recovery key.
    pub authority: AuthorityRecord,
    /// A certificate for the new authority's key, signed by the old one, in DER. With it, clients that know only the
    /// old authority can trust the new authority too.
    #[serde(with = "crate::packed::vec")]
    pub crossed: Vec<u8>,
    /// The old authority stays trusted for at least this time, in log time. An operator can end this earlier.
    pub keep_ms: u64,
    /// The old authority is dropped after this time, even if nodes still need it.
    pub drop_after_ms: Option<u64>,
}

/// Everything that is needed for a node to join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EnrolNode {
    /// The hash of the join token that the node presented.
    pub token: [u8; 32],
    /// The node. Its role and labels must be those of the token, and so must its name if the token gives one.
    pub node: NewNode,
    /// One envelope for each KEK epoch that is not destroyed and that the proposer can open. A relay gets none.
    pub envelopes: Vec<NodeEnvelope>,
    /// Present for control nodes only.
    pub authority: Option<AuthorityShare>,
    /// The next signer set, which includes the node. Present for control nodes only.
    pub signer_set: Option<NewSignerSet>,
}

/// A data key that is wrapped again under another KEK epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewrap {
    pub account: AccountId,
    pub dek: DekId,
    /// The epoch that wraps the key now. The item is skipped if the key has moved to another epoch meanwhile.
    pub from: KekEpoch,
    pub wrap: WrappedDek,
}

/// A KEK epoch that becomes active at once, because a node was revoked or the domain is new.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewEpoch {
    pub domain: KeyDomain,
    /// One more than the newest epoch of the domain.
    pub epoch: KekEpoch,
    /// Lets a node check the key that it opened.
    pub commitment: [u8; 32],
    pub envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
}

/// A step in the life of a KEK epoch. An epoch is announced, becomes active, retires and is destroyed, in this order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KekStep {
    /// Makes a new epoch known, so that nodes can fetch their envelopes.
    Announce {
        /// Lets a node check the key that it opened.
        commitment: [u8; 32],
        envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
    },
    /// Adds envelopes for recipients that have none, such as a new node.
    AddEnvelopes {
        /// One envelope per recipient.
        envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
    },
    /// New data keys are wrapped under it from now on. The epoch that was active retires.
    Activate,
    /// Retires an epoch that was announced but never activated.
    Retire,
    /// Makes every node delete the key. This is rejected while the epoch wraps a data key.
    Destroy,
}

/// The first content of a new cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitCluster {
    /// The cluster's id, which never changes. It must equal the one in `settings`.
    pub cluster: ClusterId,
    pub settings: SettingsRecord,
    /// The members of signer set 1, by rising node id.
    pub signers: Vec<MemberKey>,
    /// The number of members that must sign the next set.
    pub threshold: u32,
    /// SHA-256 of the first operator's token. The token gets the role Super Administrator for the whole cluster.
    pub operator_token: [u8; 32],
    pub operator_token_id: TokenId,
    pub operator: PrincipalName,
    /// The key domain of the first KEK epoch, which is active at once.
    pub domain: KeyDomain,
    pub commitment: [u8; 32],
    pub envelopes: Vec<(EnvelopeHolder, EnvelopeRecord)>,
    pub nodes: Vec<NewNode>,
    /// The certificate authority. Its private key is encrypted for the first control nodes and for the recovery key.
    pub authority: AuthorityRecord,
    /// The public halves of the offline recovery key. With `None`, a lost cluster can never be restored.
    pub recovery: Option<RecoveryRecord>,
}

/// A change of the Raft membership, or of the leader. Raft makes the change with log entries of its own, so the state
/// holds nothing of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MemberChange {
    /// Adds a node as a learner, or changes its address.
    Add {
        /// The address, `host:port`; at most [`ADDRESS_BYTES_MAX`](crate::limits::ADDRESS_BYTES_MAX) bytes.
        address: String,
    },
    /// A learner becomes a voter.
    Promote,
    /// Removes a learner or voter.
    Remove {
        /// Removes the node even if no quorum is reachable afterwards.
        force: bool,
    },
    /// Hands leadership to the named node, or to one that the leader chooses.
    Transfer,
}

/// The progress of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangePhase {
    /// Somebody asked for the change. It starts only after this note is in the log.
    Asked,
    Done,
    /// The change failed, or its outcome is unknown.
    Failed {
        /// The reason, in at most 255 bytes.
        reason: String,
    },
}

/// A note of a membership change for the audit log. There is one before the change and one after it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberNote {
    /// The node that the change is about. For a transfer, `None` lets the leader choose its successor.
    pub node: Option<NodeId>,
    pub change: MemberChange,
    pub phase: ChangePhase,
}

/// Decides which roles an operator's token has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenHolder {
    /// The token has the roles that this member has at the moment of use.
    Member(MemberRef),
    /// The token has roles of its own, which never change.
    Own {
        /// The holder's name, for the audit log.
        name: PrincipalName,
        /// At least one.
        grants: Vec<Grant>,
    },
}

/// Limits to change. `None` leaves a limit as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LimitsEdit {
    /// The most stores. This limit and the next two can only be set for one account, not as a default.
    pub stores: Option<u32>,
    /// The most secrets in all stores together.
    pub secrets: Option<u32>,
    /// The most bytes of one value.
    pub value_bytes: Option<u32>,
    /// The most operator tokens that reach only this account.
    pub tokens: Option<u32>,
    /// Deleted secrets can be undeleted for this time. 0 turns this off.
    pub undelete_window_ms: Option<u64>,
    /// The most deleted secrets that are kept.
    pub undelete_secrets: Option<u32>,
    /// The most bytes of their sealed values.
    pub undelete_bytes: Option<u64>,
}

/// When people want to be reminded of a secret. A reminder never changes or disables the secret.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reminder {
    /// When the value stops working at the service that issued it.
    pub expires: Option<UnixMillis>,
    /// The interval at which the secret should get a new value.
    pub rotate_every_ms: Option<u64>,
}

/// A consumer that has read a secret since its node last sent a report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedRead {
    pub store: StoreId,
    pub secret: SecretId,
    /// The kind of the consumer. It belongs to the account of the secret.
    pub kind: ConsumerKind,
    pub name: ConsumerName,
    pub node: NodeId,
}

/// A deployment to be made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewDeployment {
    /// Random, chosen by the proposer.
    pub id: DeploymentId,
    /// A note; may be empty.
    pub message: String,
    /// One or two versions with their shares.
    pub shares: Vec<VersionShare>,
}

/// Limits of workers to change. `None` leaves a limit as it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkerLimitsEdit {
    /// The most bytes of all modules of one version.
    pub version_bytes: Option<u64>,
    /// The most versions that are kept of one worker.
    pub versions: Option<u32>,
}

/// A command without its caller and time stamp. The proposer chooses all new ids. `account` must own everything else
/// that the command names: whatever belongs to another account is answered as unknown.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandBody {
    /// Sets up an empty cluster.
    InitCluster(Box<InitCluster>),
    /// Creates an account. Other accounts may have the same name.
    CreateAccount { account: AccountId, name: AccountName },
    /// Creates a store in the account's default key domain. Its name must be free in the account.
    CreateStore { account: AccountId, store: StoreId, name: StoreName },
    /// Deletes a store. `force` is needed if it has secrets or is bound. Since feature level 4, it can be undeleted as
    /// long as one of its secrets can be undeleted.
    DeleteStore { account: AccountId, store: StoreId, force: bool },
    /// Creates all these secrets or none.
    CreateSecrets { account: AccountId, store: StoreId, items: Vec<NewSecret>, new_dek: Option<NewDek> },
    /// Adds a value, and can change scopes and comment in the same step. The command is rejected if `expect` is not the
    /// current version.
    SetValue {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        value: SealedInput,
        expect: Option<Version>,
        stage: Stage,
        scopes: Option<SecretScopes>,
        comment: Option<Comment>,
        new_dek: Option<NewDek>,
    },
    /// Changes scopes or comment. `None` leaves a field as it is. From feature level 8 on, nodes propose `ChangeSecret`
    /// instead.
    EditSecret {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        scopes: Option<SecretScopes>,
        comment: Option<Comment>,
    },
    /// Deletes all these secrets or none. `force` is needed if one is bound.
    DeleteSecrets { account: AccountId, store: StoreId, secrets: Vec<SecretId>, force: bool },
    /// Creates a secret with a value of another secret. The proposer has opened `source_version` of `source` and sealed
    /// it again.
    DuplicateSecret {
        account: AccountId,
        store: StoreId,
        source: SecretId,
        source_version: Version,
        item: NewSecret,
        new_dek: Option<NewDek>,
    },
    /// Changes which version is current, previous or candidate. The command is rejected if `expect` is not the current
    /// version.
    MovePointer { account: AccountId, store: StoreId, secret: SecretId, to: PointerMove, expect: Option<Version> },
    /// Replaces the sealed value of a version with the same plaintext, sealed under the current data key.
    ResealValue {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        version: Version,
        replaces: ValueId,
        value: SealedInput,
    },
    /// Creates a consumer, which has no tokens or bindings yet.
    CreateConsumer { consumer: ConsumerRef },
    /// Deletes a consumer with its tokens and bindings.
    DeleteConsumer { consumer: ConsumerRef },
    /// Creates a consumer's token. `hash` is the SHA-256 of the token.
    CreateConsumerToken { consumer: ConsumerRef, token: TokenId, hash: [u8; 32], expires: Option<UnixMillis> },
    /// Creates a consumer's token to replace another. The old one ends at `old_until`, or at once.
    RollConsumerToken {
        consumer: ConsumerRef,
        replaces: TokenId,
        token: TokenId,
        hash: [u8; 32],
        expires: Option<UnixMillis>,
        old_until: Option<UnixMillis>,
    },
    /// Revokes a consumer's token at once.
    RevokeConsumerToken { consumer: ConsumerRef, token: TokenId },
    /// Binds a name of a consumer to a secret or store. `replace` is needed if the name is bound to something else.
    Bind { consumer: ConsumerRef, name: BindingName, store: StoreId, target: BoundTo, replace: bool },
    /// Removes a binding. The secret or store behind it stays.
    Unbind { consumer: ConsumerRef, name: BindingName },
    /// Makes a data key the current one. With `grace`, the old key is still accepted for
    /// [`DEK_GRACE`](crate::limits::DEK_GRACE).
    MintDek { account: AccountId, dek: NewDek, grace: bool },
    /// Wraps data keys again, under the active epochs.
    RewrapDeks { items: Vec<Rewrap> },
    /// Moves a KEK epoch one step on.
    KekEpoch { domain: KeyDomain, epoch: KekEpoch, step: KekStep },
    /// Registers a node without a join token. Nodes that join by themselves use [`CommandBody::EnrolNode`].
    RegisterNode { node: NewNode },
    /// Revokes a node. Its envelopes are deleted, and no current data key may seal anything more. `epochs` must bring a
    /// new epoch for each domain whose active epoch the node could open. `signer_set` must be the set without the node,
    /// if the node is a signer. A node that has left can still be revoked.
    RevokeNode { node: NodeId, epochs: Vec<NewEpoch>, signer_set: Option<NewSignerSet> },
    /// Adopts the next signer set.
    SetSignerSet { set: NewSignerSet },
    /// Creates an operator's token. `hash` is the SHA-256 of the token.
    CreateOperatorToken {
        token: TokenId,
        hash: [u8; 32],
        name: PrincipalName,
        grants: Vec<Grant>,
        expires: Option<UnixMillis>,
    },
    /// Revokes an operator's token at once.
    RevokeOperatorToken { token: TokenId },
    /// Sets an account's whole quota; `None` returns to the cluster's default. Nodes propose this only below feature
    /// level 2, where [`CommandBody::EditQuota`] does not exist.
    SetQuota { account: AccountId, quota: Option<Quota> },
    /// Raises the feature level by one. Every control node in good standing must have reported that it knows the new
    /// level. The proposer has checked the connected edges, because the state does not know them. An edge that does not
    /// know the level stops following.
    RaiseFeatureLevel { to: FeatureLevel },
    /// Moves log time forward.
    Tick,
    /// Runs the next step of a background job.
    Step { job: JobId },
    /// Creates a join token. `hash` is the hash of its secret, which is never in the log.
    CreateJoinToken { token: NewJoinToken, hash: [u8; 32] },
    /// Revokes a join token. Nodes that joined with it stay.
    RevokeJoinToken { token: TokenId },
    /// Uses a join token to register a node, and gives the node its keys.
    EnrolNode(Box<EnrolNode>),
    /// Updates what a node reports about itself when it starts: its address, and the highest feature level that it
    /// supports.
    UpdateNode { node: NodeId, address: Option<String>, feature_level: FeatureLevel },
    /// Changes an account's quota. `None` leaves a limit as it is when the command is applied. Since feature level 2.
    EditQuota { account: AccountId, stores: Option<u32>, secrets: Option<u32>, value_bytes: Option<u32> },
    /// Replaces the certificate authority. The old one stays trusted for a while. All join tokens are revoked, because
    /// they pin the old authority. A node may propose this on its own only after a node was revoked that had the
    /// authority's key.
    RotateAuthority(Box<RotateAuthority>),
    /// Ends the trust in former authorities. `number` must be the issuing one. An operator drops all former ones, and
    /// needs `force` while some nodes have no certificate by the new authority. A node drops only those whose time is
    /// over.
    FinishAuthority { number: u32, force: bool },
    /// Records which authority issued a node's certificate.
    NoteCertificate { node: NodeId, authority: u32 },
    /// Writes a note of a membership change to the audit log. The command changes nothing else.
    NoteMembership(Box<MemberNote>),
    /// Creates a member with its first roles. Since feature level 3, like all commands below that name no later level.
    CreateMember { member: MemberRef, grants: Vec<Grant> },
    /// Deletes a member and revokes its tokens.
    DeleteMember { member: MemberRef },
    /// Gives a member one more role, which all its tokens have at once.
    GrantRole { member: MemberRef, grant: Grant },
    /// Takes a role from a member, and so from all its tokens at once.
    RevokeRole { member: MemberRef, grant: Grant },
    /// Creates an operator's token with a permission. `hash` is the SHA-256 of the token. `reach` restricts the token
    /// to these places; if it is empty, nothing is restricted.
    CreateToken {
        token: TokenId,
        hash: [u8; 32],
        holder: TokenHolder,
        permission: Permission,
        reach: Vec<GrantScope>,
        expires: Option<UnixMillis>,
    },
    /// Creates a token that replaces another and has the same rights. It can keep the id of the old one or have a new
    /// id. The old token ends at once, or at `old_until` if the new one has a new id. Without `expires`, the new token
    /// expires when the old one would have.
    RollOperatorToken {
        replaces: TokenId,
        token: TokenId,
        hash: [u8; 32],
        expires: Option<UnixMillis>,
        old_until: Option<UnixMillis>,
    },
    /// Changes the limits of an account. Without an account, it changes the defaults for all accounts that have no
    /// limit of their own.
    EditLimits { account: Option<AccountId>, edit: LimitsEdit },
    /// Undeletes a secret with its id, versions and pointers. Its name must be free.
    Undelete { account: AccountId, store: StoreId, secret: SecretId },
    /// Destroys a deleted secret for good. With `version`, it destroys one version of an existing secret, but never the
    /// current one.
    Destroy { account: AccountId, store: StoreId, secret: SecretId, version: Option<Version> },
    /// Creates all these secrets or none, each with its reminder.
    CreateWithReminders {
        account: AccountId,
        store: StoreId,
        items: Vec<NewSecret>,
        new_dek: Option<NewDek>,
        reminders: Vec<Reminder>,
    },
    /// Does the same as `EditSecret`, and changes the reminder.
    EditWithReminder {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        scopes: Option<SecretScopes>,
        comment: Option<Comment>,
        reminder: ReminderEdit,
    },
    /// Writes a note of calls to the audit log. Such calls produced no command of their own. The command changes
    /// nothing else.
    NoteCalls(Box<CallNotes>),
    /// Revokes a control node like [`CommandBody::RevokeNode`], but keeps the certificate authority, whose key the node
    /// could open. The operator asserts that the node's disk is lost and that nobody has it.
    RevokeLostNode { node: NodeId, epochs: Vec<NewEpoch>, signer_set: Option<NewSignerSet> },
    /// Undeletes a store with its id. Its secrets stay deleted until each is undeleted. The store's name must be free,
    /// or `name` must give a free one. Since feature level 4.
    UndeleteStore { account: AccountId, store: StoreId, name: Option<StoreName> },
    /// Changes the scopes of a store. Secrets without scopes of their own follow. Since feature level 5, like the next
    /// command.
    EditStore { account: AccountId, store: StoreId, scopes: ScopeSet },
    /// Creates a Super Administrator's token for the holder of the recovery key. A control node proposes this after it
    /// has verified the signature of the recovery key.
    RecoverAccess { token: TokenId, hash: [u8; 32], expires: UnixMillis },
    /// Records which consumers have read which secrets, as reported by the nodes that serve lookups. Nobody manages
    /// these records, so a successful report is not in the audit log. Since feature level 6.
    NoteReads { reads: Vec<ReportedRead> },
    /// Adds a version to a worker. Creates the worker if this is its first version. Since feature level 7, like the
    /// commands below.
    UploadWorker { account: AccountId, worker: WorkerName, version: WorkerVersionId, content: Box<WorkerContent> },
    /// Decides which versions of a worker answer requests.
    DeployWorker { account: AccountId, worker: WorkerName, deployment: NewDeployment },
    /// Deletes a worker with all its versions.
    DeleteWorker { account: AccountId, worker: WorkerName },
    /// Changes labels or routes of a worker. `None` leaves them as they are.
    EditWorker { account: AccountId, worker: WorkerName, tags: Option<Vec<String>>, routes: Option<Vec<String>> },
    /// Changes the limits of an account for workers.
    EditWorkerLimits { account: AccountId, edit: WorkerLimitsEdit },
    /// Gives secrets new values and creates others, all in one change set or not at all. Since feature level 8.
    SetValues {
        account: AccountId,
        store: StoreId,
        values: Vec<NewValue>,
        create: Vec<NewSecret>,
        new_dek: Option<NewDek>,
    },
    /// Adds a version of a worker that builds on its newest one. It may set own secrets, and deploy the version.
    ChangeWorker { account: AccountId, worker: WorkerName, upload: Box<WorkerUpload> },
    /// Does the same as `DeployWorker`, but is rejected if it would undo a change of own secrets.
    DeployKeepingSecrets { account: AccountId, worker: WorkerName, deployment: NewDeployment },
    /// Changes how a worker is labelled and reached.
    ConfigureWorker { account: AccountId, worker: WorkerName, edit: WorkerEdit },
    /// Takes the identity from replaced versions of a worker, and notes which others still answer at some runner.
    RetireWorkerVersions {
        account: AccountId,
        worker: WorkerName,
        retired: Vec<WorkerVersionId>,
        standing_in: Vec<WorkerVersionId>,
    },
    /// Changes settings of an account. The edits are applied in order: all of them, or none.
    ChangeAccount { account: AccountId, edits: Vec<AccountEdit> },
    /// Edits a secret's metadata. The edits are applied in order: all of them, or none.
    ChangeSecret { account: AccountId, store: StoreId, secret: SecretId, edits: Vec<SecretEdit> },
    /// Creates a key domain with its first epoch.
    CreateDomain { epoch: NewEpoch },
    /// Does the same as `CreateStore`, but chooses the store's key domain.
    CreateStoreInDomain { account: AccountId, store: StoreId, name: StoreName, domain: KeyDomain },
    /// Does the same as `CreateJoinToken`, for edges that hold these key domains instead of `global`.
    CreateJoinTokenForDomains { token: NewJoinToken, hash: [u8; 32], domains: DomainSet },
    /// Moves a store to another key domain. New values are sealed there at once, and a background job seals the others
    /// again.
    MoveStore { account: AccountId, store: StoreId, domain: KeyDomain },
    /// Asks every node to lock its keys anew, with the keepers that its configuration names now.
    RotateRoot,
    /// Deletes the envelopes for root key files, and ends their use.
    RetireRootKey,
    /// Changes the settings of key rotation. The edits are applied in order: all of them, or none.
    ChangeKeySettings { edits: Vec<KeyEdit> },
    /// Requests new KEKs for these domains, or for all if the list is empty. With `reseal`, a reseal follows.
    RotateKek { domains: Vec<KeyDomain>, reseal: bool },
    /// Ends the rotation, once new KEKs are active and wrap all data keys.
    FinishKekRotation,
    /// Retires all data keys, and starts the job that seals every value under a new one.
    StartReseal,
    /// Takes one step of a reseal.
    ResealValues(Box<ResealStep>),
    /// Ends a reseal after its last step.
    FinishReseal(ResealCursor),
    /// Deletes data keys that no value needs.
    DeleteUnusedDeks,
    /// Records that the state at this index of the log was saved to a backup. A note that succeeds is not in the audit
    /// log.
    NoteBackup { index: types::LogIndex },
    /// Stores the SHA-256 of a code that starts one session of the caller's token.
    CreateSignInCode { code: [u8; 32] },
    /// Spends a code of the caller's token, and stores a session. Both are given by their SHA-256.
    StartSession { code: [u8; 32], session: [u8; 32] },
    /// Ends a session of the caller's token, if it has not ended yet.
    EndSession { session: [u8; 32] },
    /// Ends the identity of an edge or relay that is no longer needed. The leader replaces the epochs that it knows
    /// within an hour.
    RemoveNode { node: NodeId },
    /// Does the same as `RemoveNode`, because the node itself has asked. The proposer has checked that it holds the
    /// registered key.
    LeaveCluster { node: NodeId },
    /// Deletes edges and relays from the registry that left or were revoked a day ago. Control nodes go on knowing
    /// them.
    UnlistNodes { nodes: Vec<NodeId> },
    /// Does the same as `SetValues`, but follows this plan instead of the store's default.
    SetValuesByPlan {
        account: AccountId,
        store: StoreId,
        values: Vec<NewValue>,
        create: Vec<NewSecret>,
        new_dek: Option<NewDek>,
        plan: RolloutPlan,
    },
    /// Sets a store's default plan. A plan without stages removes it.
    SetDefaultPlan { account: AccountId, store: StoreId, plan: RolloutPlan },
    /// Acts on a running rollout. The note goes into the audit log.
    SteerRollout { account: AccountId, store: StoreId, rollout: Position, action: RolloutAction, note: String },
    /// Takes the step that [`State::find_rollout_step`](crate::State::find_rollout_step) finds when the command is
    /// applied.
    StepRollout { account: AccountId, rollout: Position },
    /// Records an edge's reports about rollouts. The proposer has them from that edge itself. They are not in the audit
    /// log.
    RecordRolloutHealth { node: NodeId, trials: Vec<HealthReport> },
    /// Removes labels of a node, and then sets others.
    LabelNode { node: NodeId, set: BTreeMap<String, String>, remove: Vec<String> },
    /// Adds an issuer of signed identities. With `replace`, an issuer of this name gets other keys and settings, and
    /// keeps its rules.
    PutIssuer { issuer: IssuerName, settings: Box<IssuerSettings>, published: IssuerKeys, replace: bool },
    /// Stores the keys that a node has fetched, if the issuer's record still has the time `modified`.
    NoteIssuerKeys { issuer: IssuerName, published: IssuerKeys, modified: UnixMillis },
    /// Deletes an issuer with its rules.
    DeleteIssuer { issuer: IssuerName },
    /// Adds a rule for the tokens of an issuer.
    CreateRule { rule: RuleRef, claims: Claims, result: RuleResult },
    /// Deletes a rule, which ends its logins.
    DeleteRule { rule: RuleRef },
    /// Stores a short-lived token of a member.
    LogIn(Box<NewLogin>),
    /// Does the same as `EnrolNode`, for an edge that has shown the token of its pod. `enrol.token` is the hash of that
    /// token's id.
    AdmitEdge { admission: Box<Admission>, enrol: Box<EnrolNode> },
    /// Moves log time back to the time on which the voters' clocks agree.
    ResetTime { to: UnixMillis },
    /// Corrects more of the future timestamps that did not fit into `ResetTime`.
    ContinueTimeReset,
    /// Asks a node to replace its private keys.
    RequestNodeKeys { node: NodeId },
    /// Registers a node's new keys, if its identity key is still `replaces`. A control node brings the signer set with
    /// its new key.
    ReplaceNodeKeys {
        node: NodeId,
        replaces: Vec<u8>,
        public_key: Vec<u8>,
        envelope_key: Vec<u8>,
        signer_set: Option<NewSignerSet>,
    },
    /// Records that somebody has claimed to be this node with a key that was replaced.
    NoteOldNodeKey { node: NodeId },
    /// Applies the leader's decision, unless the stage, its start or the number of failed edges has changed since.
    DecideRollout {
        account: AccountId,
        rollout: Position,
        stage: u32,
        stage_began: UnixMillis,
        failures: u32,
        decision: RolloutDecision,
    },
    /// Rolls out a dropped candidate again. The defaults are the secret's newest version and the plan that it had.
    RetryRollout {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        version: Option<Version>,
        plan: Option<RolloutPlan>,
    },
    /// Destroys some of the dropped candidates whose retention period is over.
    PurgeCandidates,
    /// Lets the logins of a member read as a consumer.
    CreateReadGrant { consumer: ConsumerRef, member: MemberRef, expires: Option<UnixMillis> },
    /// Deletes a read grant and its tokens.
    RevokeReadGrant { consumer: ConsumerRef, member: MemberRef },
    /// Stores a short-lived consumer token for the calling login.
    CreateReadToken { consumer: ConsumerRef, hash: [u8; 32] },
    /// Creates secrets in `store` with the values of secrets in `from`.
    CopySecrets { account: AccountId, from: StoreId, store: StoreId, items: Vec<CopiedSecret>, new_dek: Option<NewDek> },
    /// Changes the options of an issuer.
    EditIssuer { issuer: IssuerName, edits: Vec<IssuerEdit> },
    /// Moves a client secret to the active KEK, unless it was replaced since.
    ResealClientSecret { issuer: IssuerName, replaces: DekId, secret: Box<ClientSecret> },
    /// Revokes all logins of the people with this label or subject.
    RevokeLogins { user: PrincipalName },
    /// Revokes the calling login.
    LogOut,
    /// An operator's change to the automatic rotation of this secret's group.
    ChangeRotator { account: AccountId, store: StoreId, secret: SecretId, change: RotatorChange },
    /// A rotator's step for this secret's group.
    StepRotator { account: AccountId, store: StoreId, secret: SecretId, step: RotatorStep },
}

impl fmt::Debug for CommandBody {
    /// Shows only the kind, because a body holds sealed values and hashes of tokens.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CommandBody({})", self.kind())
    }
}
