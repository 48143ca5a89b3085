//! The bodies of commands: each variant of [`CommandBody`] is one change that somebody can ask for.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use types::{
    AccountId, AccountName, BindingName, Comment, ConsumerRef, DekId, FeatureLevel, IssuerName, KekEpoch, KeyDomain,
    NodeId, Position, PrincipalName, ScopeSet, SecretId, SecretScopes, StoreId, StoreName, TokenId, UnixMillis,
    ValueId, Version, WorkerName, WorkerVersionId,
};

use super::{
    AccountEdit, Admission, CopiedSecret, EnrolNode, HealthReport, InitCluster, KekStep, KeyEdit, LimitsEdit,
    MemberNote, NewDek, NewDeployment, NewEpoch, NewJoinToken, NewLogin, NewNode, NewSecret, NewSignerSet, NewValue,
    PointerMove, Reminder, ReminderEdit, ReportedRead, ResealCursor, ResealStep, Rewrap, RolloutAction,
    RolloutDecision, RotateAuthority, SealedInput, SecretEdit, Stage, TokenHolder, WorkerEdit, WorkerLimitsEdit,
    WorkerUpload,
    rotators::{RotatorChange, RotatorStep},
};
use crate::{
    CallNotes, Grant, GrantScope, IssuerEdit, JobId, MemberRef, Permission, RuleRef,
    limits::Quota,
    record::{
        BoundTo, Claims, ClientSecret, DomainSet, IssuerKeys, IssuerSettings, RolloutPlan, RuleResult, WorkerContent,
    },
};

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
