//! Declares each keyspace once: its number, the parts of its keys, and the type of its records.
//!
//! Each row generates a [`Keyspace`] variant, a [`TypedKey`] variant, and a struct of the same name. Code reads and
//! writes with the struct, as in `view.put(key::Store { store }, &record)`. The struct determines the record type, so
//! using the wrong type is a compile error.

use bytes::Bytes;
use types::{
    AccountId, BindingName, ConsumerRef, DekId, EnvironmentName, IssuerName, KeyDomain, LogIndex, NodeId, Position,
    RequestId, ScopeSet, SecretId, StoreId, TokenId, UnixMillis, ValueId, Version, WorkerName, WorkerVersionId,
};

use super::{
    BoundTo, EnvelopeHolder, JobId, Key, KeyError, ReminderKind, RequestOwner, ValueSlot,
    codec::{Reader, Writer},
};
use crate::{FormatError, MemberRef, RuleRef, format::Stored, limits, record, record::ProposalId};

/// A key that knows the type of its record.
pub(crate) trait RecordKey: Into<TypedKey> + Clone {
    type Record: Stored;

    const KEYSPACE: Keyspace;

    /// Returns `None` for a key of another keyspace.
    fn from_typed(key: TypedKey) -> Option<Self>;

    fn encode(self) -> Key;
}

macro_rules! keyspaces {
    ($($(#[$doc:meta])* $number:literal => $name:ident $({ $($part:ident: $type:ty),* })?: $record:ty,)*) => {
        /// The first byte of a key, which identifies the record type.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Keyspace {
            $($(#[$doc])* $name = $number,)*
        }

        /// A key of any keyspace, with its parts decoded. Typed keys sort in the same order as their bytes.
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum TypedKey {
            $($(#[$doc])* $name $({ $($part: $type),* })?,)*
        }

        impl Keyspace {
            /// All keyspaces, in the order of their numbers.
            pub const ALL: &'static [Self] = &[$(Self::$name,)*];

            #[inline]
            pub const fn from_number(number: u8) -> Option<Self> {
                match number {
                    $($number => Some(Self::$name),)*
                    _ => None,
                }
            }

            /// Checks that stored bytes are a record of this keyspace.
            pub fn check_record(self, bytes: &[u8]) -> Result<(), FormatError> {
                match self {
                    $(Self::$name => <$record>::from_stored(bytes).map(drop),)*
                }
            }

            /// Decodes a record of this keyspace, and encodes it again.
            pub fn rewrite_record(self, bytes: &[u8]) -> Result<Bytes, FormatError> {
                match self {
                    $(Self::$name => <$record>::from_stored(bytes).map(|record| record.to_stored()),)*
                }
            }

            pub(super) fn read_parts(self, key: &mut Reader<'_>) -> Result<TypedKey, KeyError> {
                Ok(match self {
                    $(Self::$name => TypedKey::$name $({ $($part: key.part(stringify!($part))?),* })?,)*
                })
            }
        }

        impl TypedKey {
            pub const fn keyspace(&self) -> Keyspace {
                match self {
                    $(Self::$name { .. } => Keyspace::$name,)*
                }
            }

            pub fn encode(&self) -> Key {
                let key = Writer::new(self.keyspace());
                match self {
                    $(Self::$name $({ $($part),* })? => key $($(.part($part))*)?,)*
                }
                .end()
            }
        }

        $(
            keyspaces!(@struct $(#[$doc])* $name $({ $($part: $type),* })?);

            impl RecordKey for $name {
                type Record = $record;

                const KEYSPACE: Keyspace = Keyspace::$name;

                fn encode(self) -> Key {
                    Writer::new(Keyspace::$name) $($(.part(&self.$part))*)? .end()
                }

                fn from_typed(key: TypedKey) -> Option<Self> {
                    let TypedKey::$name $({ $($part),* })? = key else { return None };
                    Some(Self $({ $($part),* })?)
                }
            }

            impl From<$name> for TypedKey {
                fn from($name $({ $($part),* })?: $name) -> Self {
                    Self::$name $({ $($part),* })?
                }
            }
        )*
    };
    (@struct $(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub(crate) struct $name;
    };
    (@struct $(#[$doc:meta])* $name:ident { $($part:ident: $type:ty),* }) => {
        $(#[$doc])*
        #[derive(Clone)]
        pub(crate) struct $name { $(pub(crate) $part: $type),* }
    };
}

// The numbers are stored, so they never change. 0x10 to 0x1f are reserved for versions of workers, deployments and
// rollouts.
keyspaces! {
    /// The cluster's settings, one record.
    0x01 => Settings: record::SettingsRecord,
    /// Signer sets by version.
    0x02 => SignerSet { version: u32 }: record::SignerSetRecord,
    /// The node registry.
    0x03 => Node { node: NodeId }: record::NodeRecord,
    /// The public metadata of KEK epochs.
    0x04 => KekEpoch { domain: KeyDomain, epoch: types::KekEpoch }: record::KekEpochRecord,
    0x05 => Account { account: AccountId }: record::AccountRecord,
    /// Wrapped data keys.
    0x06 => Dek { account: AccountId, dek: DekId }: record::DekRecord,
    0x07 => Store { store: StoreId }: record::StoreRecord,
    /// Store ids by name.
    0x08 => StoreName { account: AccountId, name: types::StoreName }: StoreId,
    0x09 => Secret { store: StoreId, secret: SecretId }: record::SecretRecord,
    /// Secret ids by name.
    0x0a => SecretName { store: StoreId, name: types::SecretName }: SecretId,
    /// The versions of secrets, each with its sealed value.
    0x0b => Value { secret: SecretId, slot: ValueSlot }: record::ValueRecord,
    0x0c => Consumer { consumer: ConsumerRef }: record::ConsumerRecord,
    /// Consumer tokens by hash.
    0x0d => ConsumerToken { hash: [u8; 32] }: record::ConsumerTokenRecord,
    0x0e => Binding { consumer: ConsumerRef, name: BindingName }: record::BindingRecord,
    /// The public halves of the offline recovery key, one record.
    0x0f => Recovery: record::RecoveryRecord,
    0x10 => Worker { account: AccountId, worker: WorkerName }: record::WorkerRecord,
    /// Versions of workers.
    0x11 => WorkerVersion { account: AccountId, worker: WorkerName, version: WorkerVersionId }:
        record::WorkerVersionRecord,
    /// Each worker's visibility, and its replaced versions that are still running.
    0x12 => WorkerServing { account: AccountId, worker: WorkerName }: record::WorkerServingRecord,
    /// The edges that serve a secret's candidate during a rollout.
    0x13 => Staged { secret: SecretId }: record::StagedRecord,
    /// The edges selected for a running rollout. Rollouts that began below feature level 9 have no such record.
    0x14 => Selection { rollout: Position }: record::SelectionRecord,
    /// Dropped candidates, which lookups must not serve.
    0x15 => Dropped { secret: SecretId, version: Version }: record::DroppedRecord,
    /// The signed statements that began each generation after the first.
    0x20 => Generation { generation: types::Generation }: record::GenerationRecord,
    /// The certificate authorities that nodes trust, one record.
    0x21 => Trust: record::TrustRecord,
    /// Scopes of stores, unless they are the default, `workers`.
    0x22 => StoreScopes { store: StoreId }: ScopeSet,
    /// The key domains of edges. An edge without this record holds `global`.
    0x23 => NodeDomains { node: NodeId }: record::DomainSet,
    /// OIDC issuers.
    0x24 => Issuer { issuer: IssuerName }: record::IssuerRecord,
    /// Copies of the issuer rules that map to a consumer. Edges need these rules to authorize lookups.
    0x25 => LookupRule { rule: RuleRef }: record::RuleRecord,
    /// The last change to `Issuer` or `LookupRule`, one record.
    0x26 => IssuersEdition: record::IssuersEdition,
    /// The last rotation of the root, one record.
    0x2c => RootRotation: record::RootRotationRecord,
    /// The last reset of log time, one record.
    0x2d => TimeReset: record::TimeResetRecord,
    /// Nodes with a pending key replacement request.
    0x2e => KeysRequested { node: NodeId }: (),
    /// Short-lived consumer tokens that were issued to signed-in operators, by hash.
    0x2f => ReadToken { hash: [u8; 32] }: record::ReadTokenRecord,
    /// Apps. See [`Propagated::app`](crate::Propagated::app) for those without a record.
    0x30 => App { consumer: ConsumerRef }: record::AppRecord,
    /// The URLs that an issuer accepts besides its own.
    0x31 => OtherUrls { issuer: IssuerName }: record::OtherUrlsRecord,
    /// The name that stands in for the cluster's id in audiences.
    0x32 => ClusterName: record::ClusterNameRecord,
    /// The Vault mounts that were imported into an account.
    0x33 => VaultMounts { account: AccountId }: record::VaultMountsRecord,
    /// The version limits of stores, unless that is 64. A deleted store keeps its limit while it can be undeleted.
    0x34 => VersionLimit { store: StoreId }: u64,
    /// The versions of a secret that were destroyed, rather than evicted by newer ones.
    0x35 => Destroyed { secret: SecretId }: record::DestroyedRecord,
    /// Environments, each with its key domain.
    0x36 => Environment { account: AccountId, name: EnvironmentName }: KeyDomain,
    /// The earlier names of renamed apps, each with the present one.
    0x37 => FormerName { consumer: ConsumerRef }: types::ConsumerName,
    /// Copies of the recovery key's envelopes, for a restore.
    0x38 => RecoveryEnvelope { domain: KeyDomain, epoch: types::KekEpoch }: record::EnvelopeRecord,
    /// Copies of the places and key domains of stores, for a restore.
    0x39 => StoreReach { store: StoreId }: record::StoreReachRecord,
    /// The time at which an operator's access was last withdrawn, for a restore, one record.
    0x3a => OperatorWithdrawal: UnixMillis,
    /// The links from former recovery keys to the present one, one record.
    0x3b => RecoveryLinks: record::RecoveryLinksRecord,
    /// Applied index, log time and head of the chain, one record.
    0x80 => Head: record::HeadRecord,
    /// Operator tokens by hash.
    0x81 => OperatorToken { hash: [u8; 32] }: record::OperatorTokenRecord,
    /// Hashes of operator tokens by token id.
    0x82 => OperatorTokenId { token: TokenId }: [u8; 32],
    /// Head of the audit chain, one record.
    0x83 => AuditHead: record::AuditHeadRecord,
    /// Cached request results, for retries.
    0x84 => Request { owner: RequestOwner, request: RequestId }: record::RequestRecord,
    /// Cached requests by age.
    0x85 => RequestAge { index: LogIndex }: record::RequestAgeRecord,
    /// Envelopes of KEK epochs, one per recipient.
    0x86 => Envelope { domain: KeyDomain, epoch: types::KekEpoch, recipient: EnvelopeHolder }: record::EnvelopeRecord,
    /// The number of values that a data key has sealed.
    0x87 => DekUses { account: AccountId, dek: DekId }: u64,
    /// The number of data keys that an epoch wraps.
    0x88 => EpochUses { domain: KeyDomain, epoch: types::KekEpoch }: u64,
    /// Unfinished background jobs.
    0x89 => Job { job: JobId }: record::JobRecord,
    /// Quotas that differ from the default.
    0x8a => Quota { account: AccountId }: limits::Quota,
    /// The number of objects that an account holds, for its quota.
    0x8b => Usage { account: AccountId }: record::UsageRecord,
    /// The number of objects that the cluster holds, one record.
    0x8c => Totals: record::TotalsRecord,
    /// Bindings by their target.
    0x8d => BoundBy { target: BoundTo, consumer: ConsumerRef, name: BindingName }: (),
    /// The number of bindings and tokens that a consumer has.
    0x8e => ConsumerUsage { consumer: ConsumerRef }: record::ConsumerUsageRecord,
    /// Hashes of consumer tokens by consumer and token id.
    0x8f => ConsumerTokenId { consumer: ConsumerRef, token: TokenId }: [u8; 32],
    /// The cluster's certificate authority, one record.
    0x90 => Authority: record::AuthorityRecord,
    /// Join tokens by hash.
    0x91 => JoinToken { hash: [u8; 32] }: record::JoinTokenRecord,
    /// Hashes of join tokens by token id.
    0x92 => JoinTokenId { token: TokenId }: [u8; 32],
    /// The number of the authority that issued a node's certificate.
    0x93 => Certified { node: NodeId }: record::CertifiedRecord,
    /// Members by account (or the cluster) and name.
    0x94 => Member { member: MemberRef }: record::MemberRecord,
    /// Tokens of members.
    0x95 => MemberToken { member: MemberRef, token: TokenId }: (),
    /// The member, the permission and the reach of operator tokens.
    0x96 => TokenTerms { token: TokenId }: record::TokenTermsRecord,
    /// Limits that were set for an account, or as the default for all accounts.
    0x97 => Limits { account: Option<AccountId> }: record::LimitsRecord,
    /// The usage of an account or the cluster, as counted against `Limits`.
    0x98 => Holdings { account: Option<AccountId> }: record::HoldingsRecord,
    /// Deleted secrets that can be undeleted.
    0x99 => Deleted { store: StoreId, secret: SecretId }: record::DeletedRecord,
    /// Sealed values of deleted secrets.
    0x9a => DeletedValue { secret: SecretId, value: ValueId }: record::ValueRecord,
    /// Deleted secrets by the time at which they are destroyed.
    0x9b => DeletedUntil { until: UnixMillis, store: StoreId, secret: SecretId }: (),
    /// Deleted secrets of an account, by age.
    0x9c => DeletedOf { account: AccountId, index: LogIndex, store: StoreId, secret: SecretId }: (),
    /// Expiry and rotation reminders.
    0x9d => Reminder { store: StoreId, secret: SecretId }: record::ReminderRecord,
    /// Reminders by the time at which they are due.
    0x9e => Due { at: UnixMillis, kind: ReminderKind, store: StoreId, secret: SecretId }: (),
    /// Deleted stores that can be undeleted.
    0x9f => DeletedStore { account: AccountId, store: StoreId }: record::DeletedStoreRecord,
    /// Scopes of deleted stores, unless they are the default.
    0xa0 => DeletedStoreScopes { store: StoreId }: ScopeSet,
    /// The consumers that recently read a secret.
    0xa1 => Readers { store: StoreId, secret: SecretId }: record::ReadersRecord,
    /// The time at which read tracking began, one record.
    0xa2 => ReadersSince: record::ReadersSinceRecord,
    /// Limits of workers that differ from the default.
    0xa3 => WorkerLimits { account: AccountId }: record::WorkerLimitsRecord,
    /// The worker that owns each per-Worker secret.
    0xa4 => SecretOwner { secret: SecretId }: WorkerName,
    /// The storage usage of workers.
    0xa5 => WorkerUsage { account: AccountId, worker: WorkerName }: record::WorkerUsageRecord,
    /// Maximum size of all scripts of an account, unless that is the default.
    0xa6 => ScriptQuota { account: AccountId }: u64,
    /// The key domains of stores, unless that is `global`. A deleted store keeps its domain while it can be undeleted.
    0xa7 => StoreDomain { store: StoreId }: KeyDomain,
    /// The key domain of an account's new stores, unless that is `global`.
    0xa8 => AccountDomain { account: AccountId }: KeyDomain,
    /// The data keys that seal an account's new values in a key domain. For the `global` domain, the account's record
    /// lists the keys instead.
    0xa9 => CurrentDeks { account: AccountId, domain: KeyDomain }: record::CurrentDeksRecord,
    /// The key domains that a join token gives to its edges, if it names some.
    0xaa => JoinTokenDomains { token: TokenId }: record::DomainSet,
    /// The milliseconds for which the edges of a join token may be unreachable before they are removed.
    0xab => JoinTokenRemoval { token: TokenId }: u64,
    /// The edges that the leader removes by itself.
    0xac => AutoRemoval { node: NodeId }: record::AutoRemoval,
    /// The secrets that are marked as JSON objects. A deleted secret keeps this while it can be undeleted.
    0xad => JsonObject { store: StoreId, secret: SecretId }: record::JsonObjectRecord,
    /// The projects and environments of stores. A deleted store keeps its place while it can be undeleted.
    0xae => StorePlace { store: StoreId }: record::Place,
    /// The key domains that edges have lost.
    0xaf => LostDomains { node: NodeId }: record::LostDomainsRecord,
    /// The settings of key rotation, one record.
    0xb0 => KeySettings: record::KeySettingsRecord,
    /// The rotation of KEKs that is in progress, one record.
    0xb1 => KekRotation: record::KekRotationRecord,
    /// Reseal jobs, for all values or for one store.
    0xb2 => Reseal { store: Option<StoreId> }: record::ResealRecord,
    /// The key domains that a value was ever sealed for, if it was copied or moved to another domain.
    0xb3 => Origin { secret: SecretId, value: ValueId }: record::OriginRecord,
    /// The byte quota and the default version limit of an account, or their defaults for all accounts.
    0xb4 => StorageLimits { account: Option<AccountId> }: record::StorageLimitsRecord,
    /// The limit on the cluster's size, unless that is the default.
    0xb5 => ClusterBytesMax: u64,
    /// An account's use of its byte quota.
    0xb6 => AccountBytes { account: AccountId }: u64,
    /// The bytes by which a secret has grown while its account or the cluster had no reserve left.
    0xb7 => Overdraft { secret: SecretId }: record::OverdraftRecord,
    /// The time since which root key files are no longer used, one record.
    0xb8 => RootKeyRetired: record::RootKeyRetiredRecord,
    /// Like `Overdraft`, the number of versions that a worker has gained.
    0xb9 => WorkerOverdraft { account: AccountId, worker: WorkerName }: u64,
    /// The `Destroyed` records of deleted secrets.
    0xba => DeletedDestroyed { secret: SecretId }: record::DestroyedRecord,
    /// The number and size of each store's deleted secrets.
    0xbb => DeletedUse { account: AccountId, store: StoreId }: record::DeletedUseRecord,
    /// The last deletion of each store that exists again, or can be undeleted.
    0xbc => StoreDeletion { store: StoreId }: record::StoreDeletionRecord,
    /// The access file that lists a store, consumer or member, under the hash of that object's key.
    0xbd => Listing { account: AccountId, object: [u8; 32] }: record::ListingRecord,
    /// For an operator token that replaced another, the hash of the first token in that line.
    0xbe => FirstToken { hash: [u8; 32] }: [u8; 32],
    /// Operator tokens from before this time are suspended, one record.
    0xbf => Suspension: UnixMillis,
    /// The newest backup that was saved, one record.
    0xc0 => LastBackup: record::LastBackupRecord,
    /// The last write that made earlier backups unsafe to restore, one record.
    0xc1 => LastOutdating: record::BackupInvalidationRecord,
    /// The recent changes to each store's secrets.
    0xc2 => History { store: StoreId, position: Position }: record::ChangeRecord,
    0xc3 => HistorySize { store: StoreId }: record::HistorySizeRecord,
    /// What the values of a secret were built from. A deleted secret keeps this while it can be undeleted.
    0xc4 => Ingredients { store: StoreId, secret: SecretId }: record::IngredientsRecord,
    /// The `Ingredients` records, by each secret that they name.
    0xc5 => Dependant { ingredient: SecretId, store: StoreId, secret: SecretId }: (),
    /// The recent changes that took access away.
    0xc6 => Withdrawal { position: Position }: record::WithdrawalRecord,
    /// The edges that are away.
    0xc7 => Absence { node: NodeId }: record::AbsenceRecord,
    /// Dashboard sessions and sign-in codes, by hash.
    0xc8 => Session { hash: [u8; 32] }: record::SessionRecord,
    /// Hashes of an operator token's dashboard sessions and sign-in codes, by age.
    0xc9 => SessionOf { token: TokenId, made: LogIndex }: [u8; 32],
    /// Dashboard sessions and sign-in codes, by expiry time.
    0xca => SessionUntil { until: UnixMillis, hash: [u8; 32] }: (),
    /// Who may replace a recovery key that has issued a token, one record.
    0xcb => RecoveryUse: record::RecoveryUseRecord,
    /// The last replacement of the recovery key, one record.
    0xcc => RecoveryJob: record::RecoveryJobRecord,
    /// The protected environments.
    0xcd => Protection { account: AccountId, name: EnvironmentName }: record::ProtectionRecord,
    /// The open proposals, and those that have ended most recently.
    0xce => Proposal { id: ProposalId }: record::ProposalRecord,
    /// The encoded commands of pending proposals, in parts.
    0xcf => ProposalPart { id: ProposalId, number: u32 }: Vec<u8>,
    /// The summary of the node registry, one record.
    0xd0 => Registry: record::RegistryRecord,
    /// The active nodes by name.
    0xd1 => NodeName { name: types::NodeName }: NodeId,
    /// All nodes that were ever registered, by the hash of their identity key.
    0xd2 => NodeKey { hash: [u8; 32] }: record::NodeKeyRecord,
    /// Edges and relays that have left, and revoked ones that the registry no longer lists.
    0xd3 => FormerNode { node: NodeId }: record::FormerNodeRecord,
    /// Nodes that have left the cluster, grouped by the newest KEK epoch that they knew.
    0xd4 => Departures { domain: KeyDomain, epoch: types::KekEpoch }: record::DeparturesRecord,
    /// For each key domain, the revoked node that most recently had access. Only nodes in `FormerNode` are considered.
    0xd5 => LastRevoked { domain: KeyDomain }: record::LastRevokedRecord,
    /// All rules of issuers.
    0xd6 => Rule { rule: RuleRef }: record::RuleRecord,
    /// The number of logins per rule.
    0xd7 => RuleLogins { rule: RuleRef }: record::RuleLoginsRecord,
    /// The operator tokens that are logins.
    0xd8 => Login { token: TokenId }: record::LoginRecord,
    /// Logins by the time at which they expire.
    0xd9 => LoginUntil { until: UnixMillis, token: TokenId }: (),
    /// Pod tokens that were already used to admit an edge, by expiry and the hash of the token's id.
    0xda => SpentToken { until: UnixMillis, hash: [u8; 32] }: (),
    /// The machines of admitted edges, each as the hash of its Kubernetes node's uid.
    0xdb => NodeMachine { node: NodeId }: [u8; 32],
    /// Machines that are banned from rejoining, each with the revoked edge that ran on it.
    0xdc => BarredMachine { machine: [u8; 32] }: NodeId,
    /// The `Due` records for which an event was made.
    0xdd => Announced { at: UnixMillis, kind: ReminderKind, store: StoreId, secret: SecretId }: (),
    /// New tokens, each encrypted for the caller that may retry its request.
    0xde => TokenCopy { issued: UnixMillis, caller: TokenId, request: RequestId }: Vec<u8>,
    /// The ids and versions in the responses to cached requests.
    0xdf => RequestOutcome { owner: RequestOwner, request: RequestId }: record::OutcomeRecord,
    /// The rollouts that are running. The id of each is the position of the write that started it.
    0xe0 => Rollout { account: AccountId, rollout: Position }: record::RolloutRecord,
    /// An account's most recently finished rollouts.
    0xe1 => EndedRollout { account: AccountId, rollout: Position }: record::RolloutRecord,
    /// The reports of edges about running rollouts.
    0xe2 => RolloutHealth { rollout: Position, node: NodeId }: record::RolloutHealthRecord,
    /// The default plans of stores. A deleted store keeps its plan while it can be undeleted.
    0xe3 => DefaultPlan { store: StoreId }: record::RolloutPlan,
    /// Secrets that ignore their store's default plan. A deleted secret keeps this while it can be undeleted.
    0xe4 => PlanExempt { secret: SecretId }: (),
    /// What offboarded people could read, by the hash of their name.
    0xe5 => Offboarded { person: [u8; 32] }: record::OffboardedRecord,
    /// The time at which a token was replaced, if it was given a grace period. The record is deleted with the token.
    0xf0 => TokenRolled { token: TokenId }: UnixMillis,
    /// The last key replacement of each node.
    0xf1 => ReplacedKeys { node: NodeId }: record::ReplacedKeysRecord,
    /// The members whose logins may read as a consumer.
    0xf2 => ReadGrant { consumer: ConsumerRef, member: MemberRef }: record::ReadGrantRecord,
    /// The secrets that are plain variables. This record and `Authors` are kept while a secret can be undeleted.
    0xf3 => Plain { secret: SecretId }: (),
    /// Who wrote the versions of a secret.
    0xf4 => Authors { secret: SecretId }: record::AuthorsRecord,
    /// The issuer settings that only control nodes hold.
    0xf5 => IssuerOptions { issuer: IssuerName }: record::IssuerOptions,
    /// The logins that have the roles of several rules.
    0xf6 => JoinedRules { token: TokenId }: record::JoinedRules,
    /// The groups of secrets with automatic rotation, each under its first secret.
    0xf7 => Rotator { store: StoreId, secret: SecretId }: record::RotatorRecord,
    /// Maps each rotated secret to the first secret of its group.
    0xf8 => Rotated { secret: SecretId }: SecretId,
    /// The owners of credentials, each under the hash of the credential's key.
    0xf9 => Ownership { item: [u8; 32] }: record::OwnershipRecord,
    /// The people who have signed in with SSO, by the hash of their issuer and subject.
    0xfa => SsoUser { user: [u8; 32] }: record::SsoUserRecord,
    /// The member tokens that may use their member's read grants.
    0xfb => UsesReadGrants { token: TokenId }: (),
    /// Deleted apps that can be undeleted.
    0xfc => DeletedApp { consumer: ConsumerRef }: record::DeletedAppRecord,
    /// The options and observed sessions of each group with automatic rotation, under its first secret.
    0xfd => RotatorDetails { secret: SecretId }: record::RotatorDetails,
}

impl Keyspace {
    pub const fn number(self) -> u8 {
        self as u8
    }

    /// The keyspaces that grow with the number of secrets, in order. An edge reads them from disk.
    pub(crate) const PAGED: [Self; 5] = [Self::Secret, Self::SecretName, Self::Value, Self::Binding, Self::Destroyed];

    /// Whether an edge reads the records under this key or prefix from disk. All others are *resident* in its memory.
    #[inline]
    pub fn is_paged(key: &[u8]) -> bool {
        key.first().is_some_and(|first| Self::PAGED.iter().any(|keyspace| keyspace.number() == *first))
    }

    /// Returns whether this keyspace's records are replicated to edges.
    pub const fn is_propagated(self) -> bool {
        self.number() < 0x80
    }
}
