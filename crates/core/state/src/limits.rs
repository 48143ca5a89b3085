//! Size, count and time limits. Operators can change [`Quota`] and [`Limits`] per account. The constants may change
//! only with the feature level, because `apply` must produce the same result on all nodes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Maximum size of a stored record, including its key. Fits the longest sealed value with its metadata.
pub const RECORD_BYTES_MAX: usize = 96 * 1024;
/// Maximum size of an encoded command or change set. Fits into one log entry and one message.
pub const CHANGE_SET_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of changes in one change set. Larger jobs run in steps.
pub const CHANGES_MAX: usize = 4096;
/// Maximum number of changes in one step of a deletion. A larger deletion marks its data as deleted and continues in
/// the background, so that other commands can run between the steps.
pub const STEP_CHANGES_MAX: usize = 1000;
/// Maximum number of secrets that one command creates, changes or deletes.
pub const ITEMS_MAX: usize = 1000;
/// The default and the highest version limit of a store. It includes current, previous and candidate. A new version
/// evicts the oldest, whose number is never reused.
pub const VERSIONS_MAX: usize = 64;
/// The lowest version limit: the current and the previous version.
pub const VERSIONS_MIN: usize = 2;
/// Maximum number of ranges of destroyed versions that a secret remembers.
pub const DESTROYED_RANGES_MAX: usize = 32;
/// What each replicated record adds to the cluster's size, besides its key and its bytes. This is about the memory for
/// its hash and its entries in two maps.
pub const RECORD_OVERHEAD_BYTES: u64 = 128;
/// The default byte quota of an account, unless [`ACCOUNT_BYTES_PER_SECRET`] gives more: 64 MiB.
pub const ACCOUNT_BYTES_DEFAULT: u64 = 64 << 20;
/// The default byte quota for each secret that an account may have. Programs that raise only the number of secrets
/// thus get room for them.
pub const ACCOUNT_BYTES_PER_SECRET: u64 = 128 << 10;
/// The default limit on the cluster's size: 512 MiB. An edge's default limit is twice that, which leaves room for the
/// writes that pass at the limit.
pub const CLUSTER_BYTES_DEFAULT: u64 = 512 << 20;
/// New values of existing secrets may exceed a byte limit by this fraction of it.
pub const RESERVE_DIVISOR: u64 = 8;
/// The smallest such reserve, which fits several of the largest values.
pub const RESERVE_BYTES_MIN: u64 = 256 << 10;
/// Above the reserve, a value or a worker's version may be replaced by one that is longer by this much.
pub const REPLACEMENT_GROWTH_MAX: u64 = 1024;
/// Above the reserve, a worker can get this many more versions, and one for each of its own secrets.
pub const WORKER_OVERDRAFT_VERSIONS: u64 = 3;
/// Above the reserve, a consumer with this many tokens gets no further one.
pub const OVERDRAFT_TOKENS_MAX: usize = 2;
/// Maximum number of bindings of one consumer, chosen so that deleting the consumer fits into one change set.
pub const BINDINGS_PER_CONSUMER_MAX: u32 = 1000;
/// Maximum number of tokens of one consumer. Several are allowed, so that old and new tokens can overlap while a fleet
/// switches over.
pub const TOKENS_PER_CONSUMER_MAX: u32 = 16;
/// Maximum number of risky variable names that one app allows, chosen to fit one record.
pub const ALLOWED_NAMES_MAX: usize = 200;
/// Maximum number of names for which one app remembers the order of its shared stores.
pub const CONTESTED_NAMES_MAX: usize = 1000;
/// Maximum length of an access file's name.
pub const FILE_NAME_BYTES_MAX: usize = 255;
/// Maximum number of deleted apps that an account can undelete.
pub const DELETED_APPS_MAX: usize = 100;

/// The former names of one app.
pub const FORMER_NAMES_MAX: usize = 32;
pub const READ_GRANTS_PER_CONSUMER_MAX: usize = 64;
/// Maximum number of read tokens in the cluster. Deleting them all must fit into one change set, together with a
/// consumer's rules and bindings.
pub const READ_TOKENS_MAX: usize = 1000;
pub const READ_TOKENS_PER_LOGIN_MAX: usize = 64;
/// Maximum lifetime of a read token. This bounds how long a disconnected edge accepts a revoked one.
pub const READ_TOKEN_AGE: Duration = Duration::from_secs(15 * 60);
pub const CONSUMERS_PER_ACCOUNT_MAX: u32 = 10_000;
pub const ACCOUNTS_MAX: u32 = 100_000;
/// Maximum number of nodes in the registry below feature level 8. Revoked nodes stay there and count.
pub const NODES_MAX: u32 = 10_000;
/// Maximum number of active nodes, since feature level 8.
pub const MEMBER_NODES_MAX: u32 = 200_000;
/// How long an edge or relay stays in the registry after it leaves or is revoked. During that time, relays can tell the
/// node that it was removed.
pub const FORMER_NODE_RETENTION: Duration = Duration::from_secs(24 * 60 * 60);
/// After a node leaves, the leader waits this long before announcing a new KEK, so that one KEK covers several
/// departures. The old KEK must be replaced within an hour, which leaves ten minutes to distribute the new one.
pub const DEPARTURE_BATCH_WINDOW: Duration = Duration::from_secs(50 * 60);
pub const OPERATOR_TOKENS_MAX: u32 = 10_000;
pub const GRANTS_MAX: usize = 64;
/// Maximum number of scopes that restrict one operator token.
pub const REACH_MAX: usize = 16;
/// Maximum number of members that belong to one account, or to the cluster.
pub const MEMBERS_MAX: u32 = 10_000;
/// Maximum number of tokens of one member, chosen so that one command can delete the member with all its tokens.
pub const TOKENS_PER_MEMBER_MAX: usize = 64;
/// Maximum length of the chain of creators that a credential records.
pub const CREATORS_MAX: usize = 32;
/// Maximum number of SSO users that are remembered. A new one replaces the one who signed in longest ago.
pub const SSO_USERS_MAX: usize = 10_000;
/// Maximum number of offboarded people whose stores are remembered. A new one replaces the oldest.
pub const OFFBOARDED_MAX: usize = 200;
/// Maximum number of stores that are remembered for one of them.
pub const OFFBOARDED_STORES_MAX: usize = 2000;
/// Maximum number of records that one command removes when it purges expired deleted secrets. A tick command runs every
/// second, so even an idle cluster keeps purging.
pub const DELETED_SWEPT_MAX: usize = 256;
/// The shortest interval of a rotation reminder: a minute.
pub const ROTATE_INTERVAL_MIN_MS: u64 = 60_000;
/// The longest interval of a rotation reminder: a hundred years.
pub const ROTATE_INTERVAL_MAX_MS: u64 = 100 * 365 * 86_400_000;
/// Maximum retention of a deleted secret.
pub const UNDELETE_WINDOW_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);
/// Upper bound for an account's limit on the number of deleted secrets kept for undelete.
pub const UNDELETE_SECRETS_MAX: u32 = 100_000;
/// Stands for no such limit, which is the default since feature level 11.
pub const UNDELETE_SECRETS_UNLIMITED: u32 = u32::MAX;
/// What a deleted secret then counts besides its values and its comment.
pub const DELETED_SECRET_BYTES: usize = 256;
/// Upper bound for an account's limit on the total size of deleted secrets kept for undelete: 1 GiB.
pub const UNDELETE_BYTES_MAX: u64 = 1 << 30;
/// A store's history keeps this many changes. Older ones are dropped [`HISTORY_CHANGES_DROPPED`] at a time, so that few
/// writes have to find them.
pub const HISTORY_CHANGES_KEPT: u32 = 100;
pub const HISTORY_CHANGES_DROPPED: u32 = 16;
/// Maximum size of a store's history, unless its newest change alone is larger. That fits about 3,000 changed secrets.
pub const HISTORY_BYTES_MAX: u64 = 96 << 10;
/// Maximum size of the deleted names in one change, so that it fits into one record.
pub const HISTORY_NAME_BYTES_MAX: usize = 32 << 10;
/// Maximum number of secrets that one value is built from.
pub const INGREDIENTS_MAX: usize = 100;
/// Maximum number of ingredients that a secret remembers for all its versions.
pub const INGREDIENTS_KEPT: usize = 300;
/// Maximum number of ingredients in a store's newest values. The byte quotas count only what edges store.
pub const STORE_INGREDIENTS_MAX: usize = 5000;
/// Maximum number of readers tracked per secret.
pub const READERS_MAX: usize = 32;
/// Maximum number of nodes tracked per reader and day. Without a limit, every edge of a large fleet would cause a write
/// for the same reader each day.
pub const READER_NODES_MAX: usize = 3;
/// Maximum number of reads in one report.
pub const READS_NOTED_MAX: usize = 256;
/// Maximum number of stages of a rollout's plan.
pub const STAGES_MAX: usize = 8;
/// Maximum number of a store's secrets that can be in running rollouts. A deletion or a write of [`ITEMS_MAX`] secrets
/// may end all of those rollouts, which takes three changes per candidate. The total must fit into one change set.
pub const STAGED_PER_STORE_MAX: usize = 300;
/// For this many revisions, the state remembers whether a change took access away.
pub const WITHDRAWALS_KEPT_FOR: u64 = 100_000;
/// Maximum number of dropped candidates that a secret retains in addition to its [`VERSIONS_MAX`] versions. Undeleting
/// the secret must fit all these values into one change set.
pub const DROPPED_MAX: usize = 48;
/// Maximum number of edges that a rollout's percentage stages, such as `10%`, can select. The edges' ids must fit into
/// one record.
pub const SELECTED_EDGES_MAX: usize = 15_000;
/// The longest soak time of a stage.
pub const SOAK_MAX_DAYS: u64 = 7;
/// Maximum number of reports about rollouts in one command.
pub const HEALTH_REPORTS_MAX: usize = 256;
/// Failure reasons and operator notes on rollouts are truncated to this length.
pub const ROLLOUT_TEXT_BYTES_MAX: usize = 300;
/// The number of finished rollouts retained per account.
pub const ENDED_ROLLOUTS_KEPT: usize = 100;
/// Maximum number of workers of one account.
pub const WORKERS_PER_ACCOUNT_MAX: usize = 1000;
/// Maximum size of all modules of one version of a worker: 64 MiB. The default is half of that.
pub const WORKER_VERSION_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of versions that are kept of one worker. The default is 100.
pub const WORKER_VERSIONS_MAX: u32 = 1000;
/// Maximum number of modules of one version.
pub const WORKER_MODULES_MAX: usize = 500;
/// Maximum number of bindings of one worker version.
pub const WORKER_BINDINGS_MAX: usize = 250;
/// Maximum number of versions between which one worker's traffic can be split.
pub const WORKER_SHARES_MAX: usize = 2;
/// Maximum number of deployments that are kept of one worker.
pub const WORKER_DEPLOYMENTS_KEPT: usize = 20;
/// How long a replaced worker version may take to finish its requests, in log time.
pub const WORKER_DRAIN: Duration = Duration::from_secs(30);
/// The maximum number of Vault mounts that an account records.
pub const VAULT_MOUNTS_MAX: usize = 256;
/// The maximum length of a Vault mount's path. A longer one could not be part of a store's name.
pub const VAULT_MOUNT_BYTES_MAX: usize = types::StoreName::BYTES_MAX;
/// Maximum number of replaced versions of a worker that can still read secrets.
pub const WORKER_REPLACED_MAX: usize = 30;
/// Maximum number of secret bindings across a worker's replaced versions, chosen so that deleting the worker fits into
/// one change set.
pub const WORKER_REPLACED_BINDINGS_MAX: usize = 1500;
/// Maximum number of per-Worker secrets in one version.
pub const OWN_SECRETS_MAX: usize = 128;
/// Maximum number of per-Worker secrets across all retained versions of a worker.
pub const OWN_SECRETS_KEPT_MAX: usize = 256;
/// Maximum total size of an account's sealed per-Worker secrets, including older values that retained versions refer
/// to: 64 MiB.
pub const OWN_SECRET_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of old per-Worker secret values that one upload removes.
pub const OWN_VALUES_DROPPED_MAX: usize = 256;
/// Default quota for the total size of an account's scripts: 2 GiB.
pub const SCRIPT_QUOTA_DEFAULT: u64 = 2 << 30;
/// Maximum number of tags per worker, and of routes.
pub const WORKER_LABELS_MAX: usize = 100;
/// Maximum number of join tokens of one cluster. Expired ones count while they are still listed.
pub const JOIN_TOKENS_MAX: usize = 1000;
/// Maximum number of nodes that can join with one token, since feature level 8.
pub const JOIN_TOKEN_USES_MAX: u32 = 1_000_000;
/// The number of most recently joined nodes that a join token's record lists. Below feature level 8, this is also the
/// token's usage limit.
pub const JOIN_TOKEN_NODES_LISTED: u32 = 1000;
/// The longest lifetime of a join token.
pub const JOIN_TOKEN_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// An expired join token stays listed for this time, in log time.
pub const JOIN_TOKEN_KEPT: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum size of a node's address: a host name of 253 bytes, a colon and a port.
pub const ADDRESS_BYTES_MAX: usize = 259;
/// Maximum number of KEK epochs that are not destroyed, over all domains. A node's key ring has room for this many.
pub const OPEN_EPOCHS_MAX: usize = 256;
/// That maximum below feature level 12.
pub(crate) const EARLIER_OPEN_EPOCHS_MAX: usize = 64;
pub const LABELS_MAX: usize = 32;
/// Maximum size of a label's key, and of its value.
pub const LABEL_BYTES_MAX: usize = 255;
/// Maximum number of envelopes in one command for a KEK epoch.
pub const ENVELOPES_MAX: usize = 4000;
/// The number of destroyed KEK epochs whose records each key domain retains, since feature level 8. A limit is needed
/// because a cluster whose nodes keep leaving destroys an epoch every hour.
pub const DESTROYED_EPOCHS_KEPT: usize = 8;
/// Maximum number of former CAs that stay trusted. If a CA rotation would exceed this, the oldest CA stops being
/// trusted.
pub const FORMER_AUTHORITIES_MAX: usize = 3;
pub const SIGNERS_MAX: usize = 64;
/// Maximum size of one wrapped key or envelope. The longest today is an X-Wing envelope of about 1,200 bytes.
pub const WRAP_BYTES_MAX: usize = 4096;
/// Maximum number of key domains of a cluster. It leaves room for four KEK epochs per domain: one retired, one active,
/// one announced, and one created by a node revocation.
pub const DOMAINS_MAX: usize = OPEN_EPOCHS_MAX / EPOCHS_PER_DOMAIN;
pub(crate) const EPOCHS_PER_DOMAIN: usize = 4;
/// The details of an audit entry name at most this many key domains. Its changes name the environments among them.
pub(crate) const AUDITED_DOMAINS_MAX: usize = 16;
/// Maximum number of edges that gain or lose an environment in one command.
pub const EDGES_CHANGED_MAX: usize = 3000;
/// Maximum number of key domains that one data key is wrapped for, below feature level 8.
pub const WRAPS_MAX: usize = 16;
/// Maximum number of expired tokens that one command removes to make room.
pub const EXPIRED_REMOVED_MAX: usize = 500;
/// Maximum number of sessions per operator token, and of sign-in codes. Adding another evicts the oldest.
pub const SESSIONS_PER_TOKEN_MAX: usize = 16;
/// Maximum number of expired sessions and sign-in codes that one command removes. A command creates at most one, so
/// removal keeps up.
pub const SESSIONS_SWEPT_MAX: usize = 4;
/// The lifetime of a session, in log time.
pub const SESSION_AGE: Duration = Duration::from_secs(8 * 60 * 60);
/// The lifetime of a sign-in code, in log time.
pub const SIGN_IN_CODE_AGE: Duration = Duration::from_secs(60);
/// Maximum number of issuers. It is small because verifying a new JWT reads every issuer.
pub const ISSUERS_MAX: usize = 64;
/// Maximum number of rules across all issuers. Deleting a consumer with its rules and bindings must fit into one change
/// set.
pub const RULES_MAX: usize = 2000;
/// Maximum number of claims of a rule.
pub const CLAIMS_MAX: usize = 16;
/// Maximum size of a claim's name, and of its value.
pub const CLAIM_BYTES_MAX: usize = 512;
/// Upper bound for a rule's concurrent and per-minute login limits.
pub const LOGINS_MAX: u32 = 10_000;
/// Maximum lifetime of a login.
pub const LOGIN_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of expired logins that one command removes. The same limit applies to used pod tokens. Even an idle
/// cluster applies a tick command every second, so they do not pile up.
pub const LOGINS_SWEPT_MAX: usize = 128;
/// Maximum number of request results cached for retries. The oldest are evicted first.
pub const REQUESTS_MAX: u32 = 100_000;
/// Maximum number of cached requests that one command evicts. Each command adds at most one, so eviction keeps up.
pub const REQUESTS_SWEPT_MAX: usize = 4;
/// Maximum size of the cached requests, since feature level 10. It fits [`REQUESTS_MAX`] writes of one secret.
pub const REQUEST_BYTES_MAX: u64 = 32 << 20;
/// Maximum number of cached requests that one command evicts above [`REQUEST_BYTES_MAX`]. Even the smallest add up to
/// more than the largest.
pub const REQUESTS_EVICTED_MAX: usize = 1000;
/// How long a request's result is cached, in log time.
pub const REQUEST_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a replaced data key is still accepted, in log time. This gives the other control nodes time to see the new
/// key.
pub const DEK_GRACE: Duration = Duration::from_secs(5 * 60);
/// Maximum number of values sealed under one data key. This limits how many values a leaked data key exposes. The
/// cipher needs no such limit, because each value has its own derived key.
pub const DEK_USES_MAX: u64 = 1 << 20;
/// Maximum age of a data key before it is replaced, since feature level 8. Unused keys are deleted, so they do not pile
/// up.
pub const DEK_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// The default KEK rotation interval: 90 days.
pub const KEK_INTERVAL_DEFAULT_MS: u64 = 90 * 86_400_000;
/// The minimum KEK rotation interval. A replaced KEK is kept for a day, so a shorter interval would accumulate KEKs.
pub const KEK_INTERVAL_MIN_DAYS: u64 = 1;
pub const KEK_INTERVAL_MAX_DAYS: u64 = 3650;
/// Maximum number of records in one page of a list.
pub const PAGE_MAX: usize = 1000;

/// The quota of an account. [`EditQuota`](crate::CommandBody::EditQuota) changes it for one account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// Maximum number of secrets in all stores of the account together.
    pub secrets: u32,
    pub stores: u32,
    /// Maximum size of one plaintext, at most [`types::VALUE_BYTES_MAX`].
    pub value_bytes: u32,
}

impl Default for Quota {
    fn default() -> Self {
        Self { secrets: 100, stores: 10, value_bytes: types::VALUE_BYTES_MAX as u32 }
    }
}

/// Further limits of an account, since feature level 3. [`EditLimits`](crate::CommandBody::EditLimits) changes them for
/// one account, or changes the default for all accounts that have no limit of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of operator tokens whose reach is limited to this account.
    pub tokens: u32,
    /// How long deleted secrets can be undeleted, in log time. 0 disables undelete.
    pub undelete_window_ms: u64,
    /// Maximum number of deleted secrets that are kept. The oldest is destroyed first.
    pub undelete_secrets: u32,
    /// Maximum total size of the sealed values kept for deleted secrets.
    pub undelete_bytes: u64,
}

impl Default for Limits {
    /// Allows 100 tokens. Keeps up to 100 deleted secrets and 16 MiB of their values, for seven days.
    fn default() -> Self {
        Self {
            tokens: 100,
            undelete_window_ms: 7 * 24 * 60 * 60 * 1000,
            undelete_secrets: 100,
            undelete_bytes: 16 << 20,
        }
    }
}

/// One approver could never change anything.
pub const APPROVERS_MIN: usize = 2;
/// The approvers, rotators and pipelines of one environment.
pub const PROTECTION_PARTIES_MAX: usize = 100;
/// A roll that keeps the old token for longer counts as a new token, which needs approval.
pub const ROLL_GRACE_UNAPPROVED_MAX: Duration = Duration::from_hours(7 * 24);
pub const PROPOSAL_AGE: Duration = Duration::from_hours(7 * 24);
/// These three limit the open proposals.
pub const PROPOSALS_PER_ACCOUNT_MAX: usize = 200;
pub const PROPOSALS_PER_PARTY_MAX: usize = 20;
pub const PROPOSAL_BYTES_PER_ACCOUNT_MAX: u64 = 32 << 20;
pub const ENDED_PROPOSALS_KEPT: usize = 100;
pub const PROPOSAL_NOTE_BYTES_MAX: usize = 500;
pub(crate) const PROPOSAL_PART_BYTES: usize = 64 << 10;
/// With these two, a summary fits into a record.
pub(crate) const SUMMARY_LINES_MAX: usize = 100;
pub(crate) const SUMMARY_LINE_BYTES_MAX: usize = 800;
/// How long before its expiry a secret is announced.
pub const EXPIRY_NOTICE: Duration = Duration::from_hours(14 * 24);
pub(crate) const DEADLINES_NOTED_MAX: usize = 100;
