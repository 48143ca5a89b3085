//! Features, and the feature level that enables each of them.
//!
//! Old and new builds run together during an upgrade, so new behaviour stays disabled until an operator raises the
//! cluster's level. Code that depends on the level names a feature: `state.supports(Feature::KeyDomains)`. A new
//! command needs no such check, because its own level in `command/kind.rs` is enforced for it.
//!
//! Features are private to this crate. Only old logs need them: a cluster accepts changes from `FEATURE_LEVEL_MIN` on.
//!
//! **Never change the level of a released feature.** Two builds would apply the same log differently, and their
//! replicas would diverge.

use types::FeatureLevel;

macro_rules! features {
    ($($(#[$description:meta])+ $feature:ident: level $level:literal;)*) => {
        /// Behaviour that was added after feature level 1. Only levels are stored and sent, never features.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Feature {
            $($(#[$description])+ $feature,)*
        }

        impl Feature {
            /// All features, ordered by level.
            #[cfg(test)]
            const ALL: &'static [Self] = &[$(Self::$feature,)*];

            /// The lowest level at which the feature is enabled.
            pub(crate) const fn level(self) -> FeatureLevel {
                match self {
                    $(Self::$feature => FeatureLevel::new($level),)*
                }
            }
        }
    };
}

features! {

    /// Each account's operator tokens are counted and limited.
    AccountLimits: level 3;
    /// Deleted secrets are retained and can be undeleted.
    SecretUndelete: level 3;

    /// Deleted stores can be undeleted. Previously, their deleted secrets were destroyed with them.
    StoreUndelete: level 4;
    /// Audit entries list the roles of the affected token or member.
    AuditedRoles: level 4;

    /// A secret can inherit its store's scopes, or have no scopes at all.
    StoreScopes: level 5;
    /// Dropping a candidate deletes its value, if it was never the current version. Also, a candidate that becomes
    /// current through a rollback stops being the candidate.
    CandidateCleanup: level 5;

    /// The recent readers of each secret are recorded.
    ReadTracking: level 6;

    /// Expired operator tokens are removed when a member or the cluster reaches its token limit. Each command removes a
    /// bounded number.
    ExpiredTokenEviction: level 7;

    /// Per-Worker secrets record which worker owns them, and each worker's storage counts against the account's quota.
    WorkerOwnedSecrets: level 8;
    /// A replaced worker version can read its secrets until the leader retires it.
    WorkerVersionRetirement: level 8;
    /// Uploads and deployments are rejected if a bound secret is missing.
    WorkerSecretChecks: level 8;
    /// Worker routes are parsed before they are compared, so different spellings of a pattern count as the same route.
    NormalizedRoutes: level 8;
    /// Rejections are stored as structured reasons instead of message text.
    StoredReasons: level 8;
    /// A binding cannot shadow a secret in a store that is beyond the caller's reach.
    BindingShadowCheck: level 8;
    /// When a consumer token is replaced, the audit entry names the old token. A restore can then revoke that token
    /// again.
    AuditedConsumerTokenRolls: level 8;
    /// Key domains other than `global`.
    KeyDomains: level 8;
    /// Planned KEK rotation and resealing. A copied value also records the key domains of its source.
    KekRotation: level 8;
    /// Unused data keys are deleted, and current ones are replaced sooner.
    UnusedDekDeletion: level 8;
    /// The state records the newest backup, and the last change that outdates backups.
    BackupTracking: level 8;
    /// The `backup` role.
    BackupRole: level 8;
    /// The node registry is indexed, join tokens allow more uses, and envelopes are deleted in batches.
    LargeFleets: level 8;

    /// Commands can carry modifiers.
    Modifiers: level 9;
    /// A retry returns the ids and versions of the first attempt.
    RequestOutcomes: level 9;
    /// Direct writes to a worker's own secrets are rejected by `apply` instead of the proposer.
    OwnedSecretGuard: level 9;
    /// The author of each secret version is recorded.
    VersionAuthors: level 9;
    /// Issuer options, prefixes in rules, and stricter checks of rules.
    IssuerOptions: level 9;
    /// A new rollout takes into account which consumers read its secrets, both to select edges and to decide when to
    /// advance.
    RolloutEvidence: level 9;
    /// Dropped candidates are retained and can be rolled out again.
    RolloutRetry: level 9;
    /// A secret can be exempt from its store's default rollout plan.
    PlanExemptions: level 9;
    /// The time at which a token was rolled is recorded.
    TokenRollTime: level 9;
    /// A control node with `join.voter` becomes a voter without an operator.
    JoinAsVoter: level 9;
    /// Automatic rotation of secrets, and the `rotator` role.
    Rotators: level 9;

    /// Credentials record their name, their creator and the day of their last use.
    CredentialOwners: level 10;
    /// A member's token can use the member's read grants, if it was created for that.
    TokenReadGrants: level 10;
    /// A new read grant needs a member of the account, or one with a role there.
    LocalReadGrants: level 10;
    /// Audit entries have the names of their targets, and the effects of the change.
    AuditedEffects: level 10;
    /// A consumer that is bound to the whole store of its own name is an app.
    Apps: level 10;
    /// Binding to a consumer needs the permission to bind in every store that it already reads.
    ConsumerBindCheck: level 10;
    /// Rotators watch database sessions, and lock a user before they revoke it. Groups have a window and a pause.
    ReversibleRetirement: level 10;
    /// A file that no program is known to have loaded is no evidence for a rollout.
    UntriedFiles: level 10;
    /// An issuer can change its URL, and accept several.
    IssuerUrls: level 10;
    /// Edges are removed when their Kubernetes Node is deleted, or after an absence that their join token sets.
    AutomaticRemoval: level 10;
    /// The `reviewer` role.
    ReviewerRole: level 10;
    /// A command can require the effects that its preview had, and can replace a rule or an expiring read grant.
    Previews: level 10;
    /// A secret can be marked as a JSON object, and its fields can be changed one at a time.
    JsonObjects: level 10;
    /// An import from Vault keeps version numbers, and records the mount's KV version.
    VaultImports: level 10;
    /// Accounts, the cluster and the cache of requests are limited in bytes.
    ByteLimits: level 10;
    /// Each store has a version limit, and destroyed versions are recorded.
    VersionLimits: level 10;
    /// A conditional batch can replace several candidates of one rollout.
    BatchesEndRollouts: level 10;

    /// Any requested removal of values outdates backups, and so does replacing an issuer.
    RemovalsOutdateBackups: level 11;
    /// A command carries a list of edits to a store's options.
    StoreEditLists: level 11;
    /// A secret records its last change, and a write can require that it has had no later one.
    Etags: level 11;
    /// A new token is kept for a few minutes, encrypted for its requester, so that a retry gets it too.
    TokenCopies: level 11;
    /// Deleted secrets are limited only in bytes by default, and each store is sure of its share.
    FairUndelete: level 11;
    /// Secrets can be recovered from a backup while the cluster runs.
    BackupRecovery: level 11;
    /// If another shared store gets one of an app's names, the app keeps the store that had it first.
    OriginalStores: level 11;
    /// Audit entries name the stores that a credential or rule reaches, the claims of rules and the URLs of issuers.
    AuditedAccess: level 11;
    /// The `auditor` role.
    AuditorRole: level 11;
    /// Whoever last changed a rule or issuer is its creator.
    LastEditors: level 11;
    /// An app can be undeleted even if it was deleted as a consumer.
    PrunedAppUndelete: level 11;
    /// A rotation group records unwatched servers, its recipe's warnings, and whether a person has rolled it back.
    RotatorNotes: level 11;
    /// A deletion looks at all the bindings that could block it, and not only at the first 1,000.
    CompleteBindingChecks: level 11;
    /// Each store records its recent changes, and they can be undone.
    StoreHistory: level 11;
    /// A value records the secrets that it was built from.
    Ingredients: level 11;
    /// A rolled token still counts as the writer of its values.
    TokenLines: level 11;

    /// A rollout includes the new secrets of its write, and a write cannot mix it with changes that apply at once.
    WholeRollouts: level 12;
    /// A secret that lacks a consumer's scope still hides the secrets that it takes precedence over.
    PrecedenceBeforeScope: level 12;
    /// A change cannot give an app two secrets for one variable.
    UnambiguousVariables: level 12;
    /// A write cannot leave a value outdated that was built from it, unless it says so.
    BuiltValueGuard: level 12;
    /// An app records when its bindings or allowed names last changed.
    AppRewiring: level 12;
    /// The changes that take access away are recorded, for receipts.
    Withdrawals: level 12;
    /// The warnings of a request are kept for its retries.
    KeptWarnings: level 12;
    /// No two accounts get one name, and an account can be renamed.
    AccountNames: level 12;
    /// A worker's broken binding does not block changes to its other bindings.
    BrokenBindingsKept: level 12;
    /// A deleted secret keeps its list of readers while it can be undeleted.
    ReadersKept: level 12;
    /// The signature of an audit export covers its format, which older releases cannot verify.
    SignedExportFormat: level 12;
    /// An app can allow the settings of Docker, Compose and Podman, which are risky names.
    ContainerSettings: level 12;
    /// A store has a project and an environment, which roles can name. An environment has a key domain.
    Places: level 12;
    /// The roles in an app's stores suffice to create it, delete it, and manage its credentials.
    AppOwners: level 12;
    /// The `reader` role.
    ReaderRole: level 12;
    /// Roles can expire, and nothing outlives the role or token that permitted it.
    LimitedLifetimes: level 12;
    /// A cluster can have 64 key domains instead of 16.
    ManyDomains: level 12;
    /// Apps can be renamed, and keep their creation time when they are undeleted.
    AppLives: level 12;
    /// Edges hold what a restore needs to use their replica, and a restore can suspend operator access.
    RecoveryCopies: level 12;
    /// The recovery key can be replaced, and `token recover` records who may still do that.
    ReplaceableRecoveryKey: level 12;
    /// Each version of a secret is a record of its own, so a write does not store the others again.
    SeparateVersions: level 12;
    /// Environments can be protected by two-person approval, and deadlines are audited.
    Approval: level 12;
    /// Revoking an operator token also ends the grace period of the tokens that it has replaced.
    RevocationEndsGrace: level 12;
}

impl Feature {
    pub(crate) fn is_enabled_at(self, level: FeatureLevel) -> bool {
        level >= self.level()
    }
}

#[cfg(test)]
mod tests;
