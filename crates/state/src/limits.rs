//! Bounds on what is stored and sent. Operators can change [`Quota`] and [`Limits`] for each account. The constants may
//! change only together with the feature level, because `apply` must decide alike on all nodes.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The most bytes of one stored record with its key: 96 KiB. The longest sealed value fits in, together with its
/// metadata.
pub const RECORD_BYTES_MAX: usize = 96 * 1024;
/// The most bytes of an encoded command or change set: 8 MiB, which one log entry and one message can hold.
pub const CHANGE_SET_BYTES_MAX: usize = 8 * 1024 * 1024;
/// The most changes in one change set. Larger jobs run in steps.
pub const CHANGES_MAX: usize = 4096;
/// The most changes in one step of a deletion. A larger deletion marks its data as deleted and continues in the
/// background, so that other commands can run between the steps.
pub const STEP_CHANGES_MAX: usize = 1000;
/// The most secrets that one command creates, changes or deletes.
pub const ITEMS_MAX: usize = 1000;
/// The most versions that a secret keeps, including those that pointers name. A new version pushes out the oldest one,
/// whose number is not used again. An own secret of a worker also keeps all that kept versions of the worker name.
pub const VERSIONS_MAX: usize = 64;
/// The most bindings of one consumer. The consumer and its bindings must be deleted in one change set.
pub const BINDINGS_PER_CONSUMER_MAX: u32 = 1000;
/// The most tokens of one consumer. This is enough to replace them one by one across a fleet.
pub const TOKENS_PER_CONSUMER_MAX: u32 = 16;
pub const READ_GRANTS_PER_CONSUMER_MAX: usize = 64;
/// All read tokens fit into one change set, together with the rules and bindings of a consumer.
pub const READ_TOKENS_MAX: usize = 1000;
pub const READ_TOKENS_PER_LOGIN_MAX: usize = 64;
/// A disconnected edge accepts a read token for at most this long after its revocation.
pub const READ_TOKEN_AGE: Duration = Duration::from_secs(15 * 60);
pub const CONSUMERS_PER_ACCOUNT_MAX: u32 = 10_000;
pub const ACCOUNTS_MAX: u32 = 100_000;
/// The most nodes in the registry below feature level 8. Revoked nodes stay there and count.
pub const NODES_MAX: u32 = 10_000;
/// The most nodes in good standing, since feature level 8.
pub const MEMBER_NODES_MAX: u32 = 200_000;
/// The registry lists an edge or relay for this time after it has left or was revoked. Relays tell it so by that
/// record.
pub const FORMER_NODES_LISTED_FOR: Duration = Duration::from_secs(24 * 60 * 60);
/// The leader announces a new epoch this long after the first departure that waits for one. The rest of the hour is for
/// the envelopes.
pub const DEPARTURES_SHARED_FOR: Duration = Duration::from_secs(50 * 60);
pub const OPERATOR_TOKENS_MAX: u32 = 10_000;
pub const GRANTS_MAX: usize = 64;
/// The most scopes that restrict one operator token.
pub const REACH_MAX: usize = 16;
/// The most members that belong to one account, or to the cluster.
pub const MEMBERS_MAX: u32 = 10_000;
/// The most tokens of one member. The member and its tokens must be deleted in one command.
pub const TOKENS_PER_MEMBER_MAX: usize = 64;
/// The most records of expired deleted secrets that one command removes. This bounds the work of a command. Ticks
/// remove them too, once a second, so they do not pile up.
pub const DELETED_SWEPT_MAX: usize = 256;
/// The shortest interval of a rotation reminder: a minute.
pub const ROTATE_INTERVAL_MIN_MS: u64 = 60_000;
/// The longest interval of a rotation reminder: a hundred years.
pub const ROTATE_INTERVAL_MAX_MS: u64 = 100 * 365 * 86_400_000;
/// The longest time for which a deleted secret may be kept.
pub const UNDELETE_WINDOW_MAX: Duration = Duration::from_secs(366 * 24 * 60 * 60);
/// The most deleted secrets that an account may be allowed to keep.
pub const UNDELETE_SECRETS_MAX: u32 = 100_000;
/// The most bytes of their sealed values: 1 GiB.
pub const UNDELETE_BYTES_MAX: u64 = 1 << 30;
/// The most readers that are remembered for a secret.
pub const READERS_MAX: usize = 32;
/// The most nodes that are remembered for a reader and a day. A large fleet would otherwise report the same day a
/// thousand times.
pub const READER_NODES_MAX: usize = 3;
/// The most reads in one report.
pub const READS_NOTED_MAX: usize = 256;
/// The most stages of a rollout's plan.
pub const STAGES_MAX: usize = 8;
/// The most secrets of one store in running rollouts. Dropping a candidate takes three changes, and all of them must
/// fit into one change set with a deletion or a write of [`ITEMS_MAX`] secrets.
pub const STAGED_PER_STORE_MAX: usize = 300;
/// The most dropped candidates that a secret retains beside its [`VERSIONS_MAX`] versions. An undelete must fit both
/// into one change set.
pub const DROPPED_MAX: usize = 48;
/// The most edges that the percentages of one rollout select. Their ids must fit into one record.
pub const SELECTED_EDGES_MAX: usize = 15_000;
/// The longest soak time of a stage.
pub const SOAK_MAX_DAYS: u64 = 7;
/// The most reports about rollouts in one command.
pub const HEALTH_REPORTS_MAX: usize = 256;
/// The reason of a failure, and an operator's note about a rollout, are cut to this many bytes.
pub const ROLLOUT_TEXT_BYTES_MAX: usize = 300;
/// An account keeps this many rollouts that have ended.
pub const ENDED_ROLLOUTS_KEPT: usize = 100;
/// The most workers of one account.
pub const WORKERS_PER_ACCOUNT_MAX: usize = 1000;
/// The most bytes of all modules of one version of a worker: 64 MiB. The default is half of that.
pub const WORKER_VERSION_BYTES_MAX: u64 = 64 << 20;
/// The most versions that are kept of one worker. The default is 100.
pub const WORKER_VERSIONS_MAX: u32 = 1000;
/// The most modules of one version.
pub const WORKER_MODULES_MAX: usize = 500;
/// The most names in the `env` of one version.
pub const WORKER_BINDINGS_MAX: usize = 250;
/// The most versions that share the requests of one worker.
pub const WORKER_SHARES_MAX: usize = 2;
/// The most deployments that are kept of one worker.
pub const WORKER_DEPLOYMENTS_KEPT: usize = 20;
/// A replaced version of a worker may finish its requests for this time, in log time.
pub const WORKER_DRAIN: Duration = Duration::from_secs(30);
/// The most replaced versions of a worker that can still read secrets.
pub const WORKER_REPLACED_MAX: usize = 30;
/// The most secrets that these versions are bound to, all together. A worker must be deleted in one change set.
pub const WORKER_REPLACED_BINDINGS_MAX: usize = 1500;
/// The most own secrets of one version of a worker.
pub const OWN_SECRETS_MAX: usize = 128;
/// The most own secrets that all kept versions of a worker name together.
pub const OWN_SECRETS_KEPT_MAX: usize = 256;
/// The most bytes of the sealed own secrets of all workers of an account, with the older values that kept versions
/// name: 64 MiB.
pub const OWN_SECRET_BYTES_MAX: u64 = 64 << 20;
/// The most old values of own secrets that one upload removes.
pub const OWN_VALUES_DROPPED_MAX: usize = 256;
/// The default for the most bytes of all scripts of an account: 2 GiB.
pub const SCRIPT_QUOTA_USUAL: u64 = 2 << 30;
/// The most tags, and the most routes, of one worker.
pub const WORKER_LABELS_MAX: usize = 100;
/// The most join tokens of one cluster. Expired ones count while they are still listed.
pub const JOIN_TOKENS_MAX: usize = 1000;
/// The most nodes that can join with one token, since feature level 8.
pub const JOIN_TOKEN_USES_MAX: u32 = 1_000_000;
/// The record of a join token lists this many nodes, the last that have joined. Below feature level 8, no more can join
/// with it.
pub const JOIN_TOKEN_NODES_LISTED: u32 = 1000;
/// The longest lifetime of a join token.
pub const JOIN_TOKEN_AGE_MAX: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// An expired join token stays listed for this time, in log time.
pub const JOIN_TOKEN_KEPT: Duration = Duration::from_secs(24 * 60 * 60);
/// The most bytes of a node's address: a host name of 253 bytes, a colon and a port.
pub const ADDRESS_BYTES_MAX: usize = 259;
/// The most KEK epochs that are not destroyed, over all domains. A node's key ring has room for this many.
pub const OPEN_EPOCHS_MAX: usize = 64;
pub const LABELS_MAX: usize = 32;
/// The most bytes of a label's key, and of its value.
pub const LABEL_BYTES_MAX: usize = 255;
/// The most envelopes in one command for a KEK epoch.
pub const ENVELOPES_MAX: usize = 4000;
/// Since feature level 8, each key domain keeps the records of this many destroyed epochs. A changing fleet destroys
/// one each hour.
pub const DESTROYED_EPOCHS_KEPT: usize = 8;
/// The most former certificate authorities that stay trusted. When one more is replaced, the oldest is dropped.
pub const FORMER_AUTHORITIES_MAX: usize = 3;
pub const SIGNERS_MAX: usize = 64;
/// The most bytes of one wrapped key or envelope. The longest today is an X-Wing envelope of about 1,200 bytes.
pub const WRAP_BYTES_MAX: usize = 4096;
/// The most key domains of a cluster. Each may then have four open epochs: a retired, an active and an announced one,
/// and one more for a revocation.
pub const DOMAINS_MAX: usize = OPEN_EPOCHS_MAX / 4;
/// The most key domains that one data key is wrapped for, below feature level 8.
pub const WRAPS_MAX: usize = 16;
/// The most expired tokens that one command removes to make room.
pub const EXPIRED_REMOVED_MAX: usize = 500;
/// The most sessions of one operator's token, and the most codes. One more ends the oldest.
pub const SESSIONS_PER_TOKEN_MAX: usize = 16;
/// The most expired sessions and codes that one command removes. Each command adds at most one.
pub const SESSIONS_SWEPT_MAX: usize = 4;
/// A session ends after this time, in log time.
pub const SESSION_AGE: Duration = Duration::from_secs(8 * 60 * 60);
/// A code can start a session for this time, in log time.
pub const SIGN_IN_CODE_AGE: Duration = Duration::from_secs(60);
/// The most issuers. The check of a new token reads them all.
pub const ISSUERS_MAX: usize = 64;
/// The most rules of all issuers together. They must fit into one change set with the bindings of a consumer.
pub const RULES_MAX: usize = 2000;
/// The most claims of a rule.
pub const CLAIMS_MAX: usize = 16;
/// The most bytes of a claim's name, and of its value.
pub const CLAIM_BYTES_MAX: usize = 512;
/// A rule may allow this many logins at the same time, and as many in a minute.
pub const LOGINS_MAX: u32 = 10_000;
/// A login lasts this long at most.
pub const LOGIN_AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// The most expired logins that one command removes, and the most spent tokens of pods. An idle cluster applies one
/// tick a second.
pub const LOGINS_SWEPT_MAX: usize = 128;
/// The most request ids that are remembered. When there are more, the oldest are forgotten.
pub const REQUESTS_MAX: u32 = 100_000;
/// The most remembered requests that one command forgets. This bounds the work of a command, and each command adds at
/// most one.
pub const REQUESTS_SWEPT_MAX: usize = 4;
/// A request id is remembered for this time, in log time.
pub const REQUEST_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// The replaced data key of an account is still accepted for this time, in log time. A sealer may learn of the new key
/// that late.
pub const DEK_GRACE: Duration = Duration::from_secs(5 * 60);
/// The most values sealed under one data key. Each value has its own derived key, so this bounds only how much a leaked
/// data key can open.
pub const DEK_USES_MAX: u64 = 1 << 20;
/// Since feature level 8, sealers replace a data key after this time at the latest. Unused keys are deleted, so they do
/// not pile up.
pub const DEK_AGE: Duration = Duration::from_secs(24 * 60 * 60);
/// The default for the age at which the leader replaces a KEK: 90 days.
pub const KEK_INTERVAL_DEFAULT_MS: u64 = 90 * 86_400_000;
/// The least age that can be set for that. A replaced KEK is kept for a day, so a shorter interval would pile them up.
pub const KEK_INTERVAL_MIN_DAYS: u64 = 1;
pub const KEK_INTERVAL_MAX_DAYS: u64 = 3650;
/// The most records in one page of a list.
pub const PAGE_MAX: usize = 1000;

/// The quota of an account. [`EditQuota`](crate::CommandBody::EditQuota) changes it for one account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The most secrets in all stores of the account together.
    pub secrets: u32,
    pub stores: u32,
    /// The most bytes of one plaintext, at most [`types::VALUE_BYTES_MAX`].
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
    /// The most operator tokens that belong to the account because they reach nothing outside it.
    pub tokens: u32,
    /// Deleted secrets can be undeleted for this time, in log time. 0 turns this off.
    pub undelete_window_ms: u64,
    /// The most deleted secrets that are kept. The oldest is destroyed first.
    pub undelete_secrets: u32,
    /// The most bytes of their sealed values.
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
