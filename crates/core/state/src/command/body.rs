//! Command bodies: each variant of [`CommandBody`] is one change that a caller can request.

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use types::{
    AccountId, AccountName, BindingName, Comment, ConsumerRef, DekId, EnvironmentName, FeatureLevel, IssuerName,
    KekEpoch, KeyDomain, NodeId, Position, PrincipalName, ScopeSet, SecretId, SecretScopes, StoreId, StoreName,
    TokenId, UnixMillis, ValueId, Version, WorkerName, WorkerVersionId,
};

use super::{
    AccountEdit, Admission, AppEdit, CopiedSecret, EnrolNode, EnvironmentChange, HealthReport, InitCluster, KekStep,
    KeyEdit, LimitsEdit, MemberNote, NewApp, NewDek, NewDeployment, NewEpoch, NewJoinToken, NewLogin, NewNode,
    NewProposal, NewRecoveryKey, NewSecret, NewSignerSet, NewValue, PointerMove, ProposalContent, RecoveryEnvelopes,
    Reminder, ReminderEdit, ReportedRead, ResealCursor, ResealStep, Rewrap, RolloutAction, RolloutDecision,
    RotateAuthority, SealedInput, SecretEdit, Stage, StoreEdit, StoreWrite, TokenHolder, WorkerEdit, WorkerLimitsEdit,
    WorkerUpload,
    rotators::{RotatorChange, RotatorStep},
};
use crate::{
    AccessItem, CallNotes, Grant, GrantScope, IssuerEdit, JobId, MemberRef, Permission, RuleRef,
    limits::Quota,
    record::{
        AbsenceRecord, BoundTo, Claims, ClientSecret, DomainSet, EnvironmentRef, FileIdentity, FileObject, IssuerKeys,
        IssuerSettings, Place, ProposalId, ProtectionRecord, RolloutPlan, RuleResult, StoreOptions, WorkerContent,
    },
};

/// A command without its caller and time stamp. The proposer chooses all new ids. `account` must own everything else
/// that the command names: another account's resources are reported as not found.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CommandBody {
    /// Sets up an empty cluster.
    InitCluster(Box<InitCluster>),
    /// Creates an account. Other accounts may have the same name.
    CreateAccount {
        account: AccountId,
        name: AccountName,
    },
    /// Creates a store in the account's default key domain. Its name must be free in the account.
    CreateStore {
        account: AccountId,
        store: StoreId,
        name: StoreName,
    },
    /// Deletes a store. `force` is needed if the store has secrets, or a consumer has bound it. Since feature level 4,
    /// the store can be undeleted for as long as any of its secrets can.
    DeleteStore {
        account: AccountId,
        store: StoreId,
        force: bool,
    },
    /// Creates several secrets atomically.
    CreateSecrets {
        account: AccountId,
        store: StoreId,
        items: Vec<NewSecret>,
        new_dek: Option<NewDek>,
    },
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
    /// Changes scopes or comment. `None` leaves a field unchanged. From feature level 8 on, nodes propose
    /// `ChangeSecret` instead.
    EditSecret {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        scopes: Option<SecretScopes>,
        comment: Option<Comment>,
    },
    /// Deletes several secrets atomically. `force` is needed if a consumer has bound any of them.
    DeleteSecrets {
        account: AccountId,
        store: StoreId,
        secrets: Vec<SecretId>,
        force: bool,
    },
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
    MovePointer {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        to: PointerMove,
        expect: Option<Version>,
    },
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
    CreateConsumer {
        consumer: ConsumerRef,
    },
    /// Deletes a consumer with its tokens and bindings.
    DeleteConsumer {
        consumer: ConsumerRef,
    },
    /// Creates a consumer's token. `hash` is the SHA-256 of the token.
    CreateConsumerToken {
        consumer: ConsumerRef,
        token: TokenId,
        hash: [u8; 32],
        expires: Option<UnixMillis>,
    },
    /// Replaces a consumer token. The old token expires at `old_until`, or immediately.
    RollConsumerToken {
        consumer: ConsumerRef,
        replaces: TokenId,
        token: TokenId,
        hash: [u8; 32],
        expires: Option<UnixMillis>,
        old_until: Option<UnixMillis>,
    },
    /// Revokes a consumer's token immediately.
    RevokeConsumerToken {
        consumer: ConsumerRef,
        token: TokenId,
    },
    /// Gives a consumer access to a secret or store under `name`. `replace` is needed if that name is already bound to
    /// something else.
    Bind {
        consumer: ConsumerRef,
        name: BindingName,
        store: StoreId,
        target: BoundTo,
        replace: bool,
    },
    /// Removes a binding, but not its target secret or store.
    Unbind {
        consumer: ConsumerRef,
        name: BindingName,
    },
    /// Makes a data key the current one. With `grace`, the old key is still accepted for
    /// [`DEK_GRACE`](crate::limits::DEK_GRACE).
    MintDek {
        account: AccountId,
        dek: NewDek,
        grace: bool,
    },
    /// Rewraps data keys under the active epochs.
    RewrapDeks {
        items: Vec<Rewrap>,
    },
    /// Advances a KEK epoch by one lifecycle step.
    KekEpoch {
        domain: KeyDomain,
        epoch: KekEpoch,
        step: KekStep,
    },
    /// Registers a node without a join token. Nodes that join by themselves use [`CommandBody::EnrolNode`].
    RegisterNode {
        node: NewNode,
    },
    /// Revokes a node, deletes its envelopes, and stops all current data keys from sealing new values. `epochs` must
    /// include a new epoch for each domain whose active epoch the node could open. If the node is a signer,
    /// `signer_set` must be the set without it. A node that has left can still be revoked.
    RevokeNode {
        node: NodeId,
        epochs: Vec<NewEpoch>,
        signer_set: Option<NewSignerSet>,
    },
    /// Adopts the next signer set.
    SetSignerSet {
        set: NewSignerSet,
    },
    /// Creates an operator token. `hash` is the SHA-256 of the token.
    CreateOperatorToken {
        token: TokenId,
        hash: [u8; 32],
        name: PrincipalName,
        grants: Vec<Grant>,
        expires: Option<UnixMillis>,
    },
    /// Revokes an operator token immediately.
    RevokeOperatorToken {
        token: TokenId,
    },
    /// Sets an account's whole quota; `None` returns to the cluster's default. Nodes propose this only below feature
    /// level 2, where [`CommandBody::EditQuota`] does not exist.
    SetQuota {
        account: AccountId,
        quota: Option<Quota>,
    },
    /// Raises the feature level by one. Every active control node must have reported support for the new level. Support
    /// on connected edges is checked by the proposer, because the state does not track connections. An edge that does
    /// not support the level stops replicating.
    RaiseFeatureLevel {
        to: FeatureLevel,
    },
    /// Moves log time forward.
    Tick,
    /// Runs the next step of a background job.
    Step {
        job: JobId,
    },
    /// Creates a join token. `hash` is the hash of its secret, which is never in the log.
    CreateJoinToken {
        token: NewJoinToken,
        hash: [u8; 32],
    },
    /// Revokes a join token. Nodes that have already joined with it stay in the cluster.
    RevokeJoinToken {
        token: TokenId,
    },
    /// Uses a join token to register a node, and gives the node its keys.
    EnrolNode(Box<EnrolNode>),
    /// Updates what a node reports about itself when it starts: its address, and the highest feature level that it
    /// supports.
    UpdateNode {
        node: NodeId,
        address: Option<String>,
        feature_level: FeatureLevel,
    },
    /// Changes an account's quota. `None` leaves a limit unchanged when the command is applied. Since feature level 2.
    EditQuota {
        account: AccountId,
        stores: Option<u32>,
        secrets: Option<u32>,
        value_bytes: Option<u32>,
    },
    /// Replaces the certificate authority. The old CA stays trusted for a while. All join tokens are revoked, because
    /// they pin the old CA. Normally an operator requests this. A control node may also propose it, after a node that
    /// held the CA's key was revoked.
    RotateAuthority(Box<RotateAuthority>),
    /// Stops trusting former CAs. `number` must identify the current CA. An operator's command removes all former CAs,
    /// and needs `force` while any node lacks a certificate from the current CA. A control node's command removes only
    /// the CAs that are due for removal.
    FinishAuthority {
        number: u32,
        force: bool,
    },
    /// Records which authority issued a node's certificate.
    NoteCertificate {
        node: NodeId,
        authority: u32,
    },
    /// Writes a note of a membership change to the audit log. The command changes nothing else.
    NoteMembership(Box<MemberNote>),
    /// Creates a member with its initial roles. This and the following commands need feature level 3 or later.
    CreateMember {
        member: MemberRef,
        grants: Vec<Grant>,
    },
    /// Deletes a member and revokes its tokens.
    DeleteMember {
        member: MemberRef,
    },
    /// Grants a role to a member. Takes effect immediately for all its tokens.
    GrantRole {
        member: MemberRef,
        grant: Grant,
    },
    /// Revokes a role from a member. Takes effect immediately for all its tokens.
    RevokeRole {
        member: MemberRef,
        grant: Grant,
    },
    /// Creates an operator token with the Read or Edit permission. `hash` is the SHA-256 of the token. `reach`
    /// restricts the token to these scopes; empty means unrestricted.
    CreateToken {
        token: TokenId,
        hash: [u8; 32],
        holder: TokenHolder,
        permission: Permission,
        reach: Vec<GrantScope>,
        expires: Option<UnixMillis>,
    },
    /// Replaces a token with one that has the same permissions, under the same id or a new one. The old token expires
    /// immediately, or at `old_until` if the id changes. Without `expires`, the new token inherits the old expiry.
    RollOperatorToken {
        replaces: TokenId,
        token: TokenId,
        hash: [u8; 32],
        expires: Option<UnixMillis>,
        old_until: Option<UnixMillis>,
    },
    /// Changes the limits of an account. Without an account, it changes the defaults for all accounts that have no
    /// limit of their own.
    EditLimits {
        account: Option<AccountId>,
        edit: LimitsEdit,
    },
    /// Undeletes a secret with its id, versions and pointers. Its name must be free.
    Undelete {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
    },
    /// Permanently destroys a deleted secret. With `version`, destroys one version of an existing secret, which must
    /// not be the current version.
    Destroy {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        version: Option<Version>,
    },
    /// Creates several secrets atomically, each with its reminder.
    CreateWithReminders {
        account: AccountId,
        store: StoreId,
        items: Vec<NewSecret>,
        new_dek: Option<NewDek>,
        reminders: Vec<Reminder>,
    },
    /// Like `EditSecret`, but also changes the reminder.
    EditWithReminder {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        scopes: Option<SecretScopes>,
        comment: Option<Comment>,
        reminder: ReminderEdit,
    },
    /// Adds a summary of API calls that produced no command to the audit log. Changes nothing else.
    NoteCalls(Box<CallNotes>),
    /// Revokes a control node like [`CommandBody::RevokeNode`], but keeps the certificate authority, whose key the node
    /// could open. The operator asserts that the node's disk is lost and that nobody has it.
    RevokeLostNode {
        node: NodeId,
        epochs: Vec<NewEpoch>,
        signer_set: Option<NewSignerSet>,
    },
    /// Undeletes a store with its id. Its secrets stay deleted until each is undeleted. The store's name must be free,
    /// or `name` must give a free one. Since feature level 4.
    UndeleteStore {
        account: AccountId,
        store: StoreId,
        name: Option<StoreName>,
    },
    /// Changes a store's scopes, which secrets without their own scopes inherit. Since feature level 5, like the next
    /// command.
    EditStore {
        account: AccountId,
        store: StoreId,
        scopes: ScopeSet,
    },
    /// Creates a Super Administrator's token for the holder of the recovery key. A control node proposes this after it
    /// has verified the signature of the recovery key.
    RecoverAccess {
        token: TokenId,
        hash: [u8; 32],
        expires: UnixMillis,
    },
    /// Records which consumers have read which secrets, as reported by the nodes that serve lookups. This is not an
    /// operator action, so a successful report is not audited. Since feature level 6.
    NoteReads {
        reads: Vec<ReportedRead>,
    },
    /// Adds a version to a worker. Creates the worker if this is its first version. Since feature level 7, like the
    /// commands below.
    UploadWorker {
        account: AccountId,
        worker: WorkerName,
        version: WorkerVersionId,
        content: Box<WorkerContent>,
    },
    /// Sets which versions of a worker serve requests.
    DeployWorker {
        account: AccountId,
        worker: WorkerName,
        deployment: NewDeployment,
    },
    /// Deletes a worker with all its versions.
    DeleteWorker {
        account: AccountId,
        worker: WorkerName,
    },
    /// Changes labels or routes of a worker. `None` leaves them as they are.
    EditWorker {
        account: AccountId,
        worker: WorkerName,
        tags: Option<Vec<String>>,
        routes: Option<Vec<String>>,
    },
    /// Changes the limits of an account for workers.
    EditWorkerLimits {
        account: AccountId,
        edit: WorkerLimitsEdit,
    },
    /// Gives secrets new values and creates others, all in one change set or not at all. Since feature level 8.
    SetValues {
        account: AccountId,
        store: StoreId,
        values: Vec<NewValue>,
        create: Vec<NewSecret>,
        new_dek: Option<NewDek>,
    },
    /// Adds a worker version based on the newest one. May also set per-Worker secrets and deploy the version.
    ChangeWorker {
        account: AccountId,
        worker: WorkerName,
        upload: Box<WorkerUpload>,
    },
    /// Like `DeployWorker`, but rejected if it would undo a change to per-Worker secrets.
    DeployKeepingSecrets {
        account: AccountId,
        worker: WorkerName,
        deployment: NewDeployment,
    },
    /// Changes a worker's tags, routes and visibility.
    ConfigureWorker {
        account: AccountId,
        worker: WorkerName,
        edit: WorkerEdit,
    },
    /// Revokes access to secrets for old worker versions that have stopped serving. Also records which old versions
    /// still serve on some runner.
    RetireWorkerVersions {
        account: AccountId,
        worker: WorkerName,
        retired: Vec<WorkerVersionId>,
        still_served: Vec<WorkerVersionId>,
    },
    /// Changes an account's settings. The edits are applied atomically, in order.
    ChangeAccount {
        account: AccountId,
        edits: Vec<AccountEdit>,
    },
    /// Edits a secret's metadata. The edits are applied atomically, in order.
    ChangeSecret {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        edits: Vec<SecretEdit>,
    },
    /// Creates a key domain with its first epoch.
    CreateDomain {
        epoch: NewEpoch,
    },
    /// Like `CreateStore`, but chooses the store's key domain and options.
    CreateStoreInDomain {
        account: AccountId,
        store: StoreId,
        name: StoreName,
        domain: KeyDomain,
        #[serde(skip)]
        options: StoreOptions,
    },
    /// Like `CreateJoinToken`, for edges that hold these key domains instead of `global`.
    CreateJoinTokenForDomains {
        token: NewJoinToken,
        hash: [u8; 32],
        domains: DomainSet,
    },
    /// Moves a store to another key domain. New values use it immediately, and a background job reseals the rest.
    MoveStore {
        account: AccountId,
        store: StoreId,
        domain: KeyDomain,
    },
    /// Requests that every node rewrap its keys with its currently configured keepers.
    RotateRoot,
    /// Stops using root key files, and deletes their envelopes.
    RetireRootKey,
    /// Changes the key rotation settings. The edits are applied atomically, in order.
    ChangeKeySettings {
        edits: Vec<KeyEdit>,
    },
    /// Requests new KEKs for these domains, or for all if the list is empty. With `reseal`, a reseal follows.
    RotateKek {
        domains: Vec<KeyDomain>,
        reseal: bool,
    },
    /// Completes the rotation, once new KEKs are active and wrap all data keys.
    FinishKekRotation,
    /// Retires all data keys, and starts the job that seals every value under a new one.
    StartReseal,
    /// Takes one step of a reseal.
    ResealValues(Box<ResealStep>),
    /// Completes a reseal after its last step.
    FinishReseal(ResealCursor),
    /// Deletes data keys that no value needs.
    DeleteUnusedDeks,
    /// Records that the state at this log index was backed up. Only a rejection of this command is audited.
    NoteBackup {
        index: types::LogIndex,
    },
    /// Stores the SHA-256 of a one-time sign-in code, which can start a dashboard session for the caller's token.
    CreateSignInCode {
        code: [u8; 32],
    },
    /// Redeems a sign-in code of the caller's token, and stores a session. Both are identified by their SHA-256.
    StartSession {
        code: [u8; 32],
        session: [u8; 32],
    },
    /// Closes a session of the caller's token. Idempotent.
    EndSession {
        session: [u8; 32],
    },
    /// Decommissions an edge or relay. Within an hour, the leader replaces the KEKs that the node held.
    RemoveNode {
        node: NodeId,
    },
    /// Like `RemoveNode`, but requested by the node itself. The proposer has checked that it holds the registered key.
    LeaveCluster {
        node: NodeId,
    },
    /// Deletes edges and relays from the registry a day after they left or were revoked. Control nodes keep a record of
    /// them.
    UnlistNodes {
        nodes: Vec<NodeId>,
    },
    /// Like `SetValues`, but follows this plan instead of the store's default.
    SetValuesByPlan {
        account: AccountId,
        store: StoreId,
        values: Vec<NewValue>,
        create: Vec<NewSecret>,
        new_dek: Option<NewDek>,
        plan: RolloutPlan,
    },
    /// Sets a store's default rollout plan. A plan without stages removes the default.
    SetDefaultPlan {
        account: AccountId,
        store: StoreId,
        plan: RolloutPlan,
    },
    /// Acts on a running rollout. The note goes into the audit log.
    SteerRollout {
        account: AccountId,
        store: StoreId,
        rollout: Position,
        action: RolloutAction,
        note: String,
    },
    /// Takes a rollout's next step. [`State::find_rollout_step`](crate::State::find_rollout_step) determines the step
    /// when the command is applied.
    StepRollout {
        account: AccountId,
        rollout: Position,
    },
    /// Records rollout health reports, which the proposer received directly from the edge. Not audited.
    RecordRolloutHealth {
        node: NodeId,
        reports: Vec<HealthReport>,
    },
    /// Removes labels of a node, and then sets others.
    LabelNode {
        node: NodeId,
        set: BTreeMap<String, String>,
        remove: Vec<String>,
    },
    /// Adds an OIDC issuer. With `replace`, an existing issuer gets the new keys and settings, and keeps its rules.
    PutIssuer {
        issuer: IssuerName,
        settings: Box<IssuerSettings>,
        published: IssuerKeys,
        replace: bool,
    },
    /// Stores the public keys that a node has fetched from an issuer. They are not stored if the issuer's record has
    /// changed since `modified`.
    NoteIssuerKeys {
        issuer: IssuerName,
        published: IssuerKeys,
        modified: UnixMillis,
    },
    /// Deletes an issuer with its rules.
    DeleteIssuer {
        issuer: IssuerName,
    },
    /// Adds a rule for the tokens of an issuer.
    CreateRule {
        rule: RuleRef,
        claims: Claims,
        result: RuleResult,
    },
    /// Deletes a rule and revokes its logins.
    DeleteRule {
        rule: RuleRef,
    },
    /// Stores a short-lived token of a member.
    LogIn(Box<NewLogin>),
    /// Like `EnrolNode`, for an edge that presented its pod's token. `enrol.token` is the hash of that token's id.
    AdmitEdge {
        admission: Box<Admission>,
        enrol: Box<EnrolNode>,
    },
    /// Moves log time back to the time on which the voters' clocks agree.
    ResetTime {
        to: UnixMillis,
    },
    /// Continues a `ResetTime` that could not correct all future timestamps in one change set.
    ContinueTimeReset,
    /// Requests that a node replace its private keys.
    RequestNodeKeys {
        node: NodeId,
    },
    /// Registers a node's new keys. `replaces` must be the node's current identity key. A control node must also supply
    /// a signer set that contains its new key.
    ReplaceNodeKeys {
        node: NodeId,
        replaces: Vec<u8>,
        public_key: Vec<u8>,
        envelope_key: Vec<u8>,
        signer_set: Option<NewSignerSet>,
    },
    /// Records that a peer presented one of this node's replaced keys.
    NoteOldNodeKey {
        node: NodeId,
    },
    /// Applies the leader's decision about a rollout. The decision is stale if the rollout's stage, stage start time or
    /// number of failed edges has changed since it was made.
    DecideRollout {
        account: AccountId,
        rollout: Position,
        stage: u32,
        stage_began: UnixMillis,
        failures: u32,
        decision: RolloutDecision,
    },
    /// Rolls out a dropped candidate again. By default, uses the secret's newest version and the plan of its original
    /// rollout.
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
    CreateReadGrant {
        consumer: ConsumerRef,
        member: MemberRef,
        expires: Option<UnixMillis>,
    },
    /// Deletes a read grant and its tokens.
    RevokeReadGrant {
        consumer: ConsumerRef,
        member: MemberRef,
    },
    /// Stores a short-lived consumer token for the calling login.
    CreateReadToken {
        consumer: ConsumerRef,
        hash: [u8; 32],
    },
    /// Creates secrets in `store` with the values of secrets in `from`.
    CopySecrets {
        account: AccountId,
        from: StoreId,
        store: StoreId,
        /// Each item names its source secret and version.
        items: Vec<CopiedSecret>,
        new_dek: Option<NewDek>,
    },
    /// Changes the options of an issuer.
    EditIssuer {
        issuer: IssuerName,
        edits: Vec<IssuerEdit>,
    },
    /// Re-encrypts an issuer's OAuth client secret under the active KEK, if the client secret has not been replaced
    /// meanwhile.
    ResealClientSecret {
        issuer: IssuerName,
        replaces: DekId,
        secret: Box<ClientSecret>,
    },
    /// Revokes all logins whose user name or JWT subject is `user`.
    RevokeLogins {
        user: PrincipalName,
    },
    /// Revokes the calling login.
    LogOut,
    /// An operator's change to the automatic rotation of this secret's group.
    ChangeRotator {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        change: RotatorChange,
    },
    /// Records a step that a rotator has taken for this secret's rotation group.
    StepRotator {
        account: AccountId,
        store: StoreId,
        secret: SecretId,
        step: RotatorStep,
    },
    /// Records that these credentials were used today. Not audited. Since feature level 10.
    NoteCredentialUses {
        credentials: Vec<AccessItem>,
    },
    /// Creates an app with its store, consumer, binding and first secrets.
    CreateApp(Box<NewApp>),
    /// Changes an app's project, environment or allowed names.
    ChangeApp {
        consumer: ConsumerRef,
        edits: Vec<AppEdit>,
    },
    /// Deletes an app's consumer, and its store unless others bind it.
    DeleteApp {
        consumer: ConsumerRef,
    },
    /// Undeletes an app with its bindings. Its store must have been undeleted first, unless it was empty.
    UndeleteApp {
        consumer: ConsumerRef,
    },
    /// Sets or removes the name that stands in for the cluster's id in audiences.
    NameCluster {
        name: Option<types::ClusterName>,
    },
    /// Records the Kubernetes Node of each edge that was admitted without one being recorded. Not audited.
    NoteKubernetesNodes {
        issuer: IssuerName,
        edges: BTreeMap<NodeId, String>,
    },
    /// Records a Vault mount's KV version, or forgets the mount. With `force`, even if that affects its readers.
    SetVaultMount {
        account: AccountId,
        path: String,
        version: Option<types::vault_path::KvVersion>,
        force: bool,
    },
    /// Sets how many versions a store keeps of each secret, and evicts those above the limit.
    SetVersionLimit {
        account: AccountId,
        store: StoreId,
        versions: u64,
    },
    /// Changes a store's options. The edits are applied atomically, in order. Since feature level 11.
    ChangeStore {
        account: AccountId,
        store: StoreId,
        edits: Vec<StoreEdit>,
    },
    /// Since feature level 11.
    WriteSecrets(StoreWrite),
    /// Replaces the caller's token, which must be the only one that administers the cluster. The new one has no link to
    /// those who created the old one. Since feature level 11.
    TakeOverToken {
        replaces: TokenId,
        token: TokenId,
        hash: [u8; 32],
        expires: Option<UnixMillis>,
    },
    /// Records that an access file lists these objects, and skips those that do not exist. If another file has listed
    /// one, `take_from` must name that file. Since feature level 11.
    RecordFile {
        account: AccountId,
        file: FileIdentity,
        objects: Vec<FileObject>,
        take_from: Vec<String>,
    },
    /// Reverts a change in a store's history, whose secrets are `secrets`. Since feature level 11.
    UndoChange {
        account: AccountId,
        store: StoreId,
        change: Position,
        secrets: Vec<SecretId>,
    },
    /// Records that edges are away, or with `None` that they are back. Since feature level 12.
    NoteAbsences {
        edges: BTreeMap<NodeId, Option<AbsenceRecord>>,
    },
    /// Like `CreateStore`, in a project and an environment. Without an environment, the store is for all. Since feature
    /// level 12, like the commands below.
    CreateStoreInPlace {
        account: AccountId,
        store: StoreId,
        name: StoreName,
        place: Place,
    },
    /// Like `GrantRole`, for a role that expires.
    GrantRoleUntil {
        member: MemberRef,
        grant: Grant,
        expires: UnixMillis,
        /// If the member does not exist.
        creates_member: bool,
    },
    /// Creates an environment, or changes its edges. The stores that had its name as a label move into it.
    SetEnvironment(Box<EnvironmentChange>),
    /// Deletes an environment without stores and edges, and its keys.
    DeleteEnvironment {
        account: AccountId,
        name: EnvironmentName,
    },
    /// Renames an app and its store. Readers and writers can still use the old name.
    RenameApp {
        consumer: ConsumerRef,
        name: StoreName,
    },
    /// Confirms the operator access that a restore has suspended.
    ResumeAccess,
    /// Replaces the recovery key. A control node proposes this after it has verified the signatures.
    ReplaceRecoveryKey(Box<NewRecoveryKey>),
    /// Begins the next stage of the rotations that follow.
    StepRecoveryKey(RecoveryEnvelopes),
    /// Always rejected. Its stored response keeps any attempt of the request that is still under way from being applied.
    AbandonRequest,
    /// Protects an environment, or with `None` ends its protection.
    Protect {
        environment: EnvironmentRef,
        protection: Option<ProtectionRecord>,
    },
    /// Stores a command that needs approval.
    Propose(Box<NewProposal>),
    /// Records an approval that does not apply the proposal. The one that does is [a modifier](super::Modifier::Approve).
    ApproveProposal {
        id: ProposalId,
    },
    RejectProposal {
        id: ProposalId,
    },
    /// Replaces a proposal's values with the same ones under a new data key.
    ResealProposal {
        id: ProposalId,
        replaces: DekId,
        content: ProposalContent,
    },
    /// Audits the secrets that expire soon, and ends the proposals that have expired.
    NoteDeadlines,
    /// Remembers the stores that a person could read, before their access is removed.
    NoteOffboarding {
        person: PrincipalName,
        stores: Vec<(AccountId, StoreId)>,
    },
}

impl CommandBody {
    /// The plan that the command names, as opposed to its store's default.
    pub const fn rollout_plan(&self) -> Option<&RolloutPlan> {
        match self {
            Self::SetValuesByPlan { plan, .. } | Self::SetDefaultPlan { plan, .. } => Some(plan),
            Self::RetryRollout { plan, .. } | Self::WriteSecrets(StoreWrite { plan, .. }) => plan.as_ref(),
            _ => None,
        }
    }
}

impl fmt::Debug for CommandBody {
    /// Shows only the kind, because a body holds sealed values and hashes of tokens.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CommandBody({})", self.kind())
    }
}
