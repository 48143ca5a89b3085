//! The record types. Each is stored as one format byte, followed by its fields as postcard.

mod access;
mod approval;
mod apps;
mod control;
mod deleted;
mod enrolment;
mod files;
mod history;
mod ingredients;
mod issuers;
mod kek_rotation;
mod keys;
mod members;
mod nodes;
mod ownership;
mod places;
mod readers;
mod receipts;
mod recovery_key;
mod registry;
mod rollouts;
mod rotator_details;
mod rotator_rules;
mod rotators;
mod secrets;
mod sessions;
mod storage;
mod summary;
mod time;
mod time_window;
mod values;
mod workers;

pub use crate::key::{BoundTo, RequestOwner};
pub use access::{BindingRecord, BindingTarget, ConsumerRecord, ConsumerTokenRecord, ReadGrantRecord, ReadTokenRecord};
pub use approval::{
    EnvironmentRef, Party, ProposalId, ProposalKey, ProposalPlan, ProposalRecord, ProposalState, ProtectionRecord,
    Signature,
};
pub use apps::{AppExtras, AppRecord, DeletedAppRecord, DeletedAppStore, DeletedConsumer};
pub use control::{
    AuditHeadRecord, BackupInvalidationRecord, ConsumerUsageRecord, HeadRecord, JobKind, JobRecord, LastBackupRecord,
    OffboardedRecord, OperatorTokenRecord, OutcomeRecord, RequestAgeRecord, RequestExtras, RequestRecord,
    SecretOutcome, TotalsRecord, UsageRecord,
};
pub use deleted::{DeletedRecord, DeletedStoreRecord, DeletedUseRecord, ReminderRecord, StoreDeletionRecord};
pub use enrolment::{AuthorityRecord, CertifiedRecord, FormerAuthority, JoinTokenRecord, RecoveryRecord, TrustRecord};
pub use files::{FileIdentity, FileObject, ListingRecord};
pub use history::{ChangeCause, ChangeExtras, ChangeRecord, ChangedSecret, HistorySizeRecord, Served};
pub use ingredients::{IngredientsRecord, VersionRef};
pub use issuers::{
    AutoRemoval, Claims, ClientSecret, ClusterNameRecord, IssuerKey, IssuerKeys, IssuerOptions, IssuerRecord,
    IssuerSettings, IssuersEdition, JoinedRules, LoginRecord, LoginTerms, NODE_NAME_CLAIM, OtherUrlsRecord, Preset,
    PublicKey, RuleLoginsRecord, RuleRecord, RuleResult, SignInEndpoints, claim_display_name,
};
pub use kek_rotation::{KekRotationRecord, KeySettingsRecord, OriginRecord, ResealRecord};
pub use keys::{
    CurrentDeksRecord, DekRecord, DekState, DomainSet, EnvelopeRecord, KekEpochRecord, KekState, RootKeyRetiredRecord,
    RootRotationRecord, WrappedDek,
};
pub use members::{HoldingsRecord, LimitsRecord, MemberExtras, MemberRecord, TokenTermsRecord};
pub use nodes::{GenerationRecord, MemberKey, NodeRecord, NodeRole, SetSignature, SettingsRecord, SignerSetRecord};
pub use ownership::{Actor, OwnershipRecord, SsoUserRecord, Subject};
pub use places::{LostDomainsRecord, Place, StoreReachRecord};
pub use readers::{ReaderRecord, ReadersRecord, ReadersSinceRecord};
pub use receipts::{AbsenceRecord, WithdrawalRecord};
pub use recovery_key::{
    LinkStatement, OriginStatement, RecoveryJobRecord, RecoveryLink, RecoveryLinksRecord, RecoveryStage,
    RecoveryUseRecord,
};
pub use registry::{
    Departure, DeparturesRecord, FormerNodeRecord, LastRevokedRecord, NodeKeyRecord, RegistryRecord, ReplacedKeysRecord,
};
pub use rollouts::{
    DroppedRecord, Failures, HealthOutcome, PlanStage, Reach, ReachedStage, RolloutEnd, RolloutEvent,
    RolloutHealthRecord, RolloutPlan, RolloutRecord, SelectionRecord, StagedRecord,
};
pub use rotator_details::{RecipeEvidence, RotatorDetails, RotatorNotes, RotatorOptions, UserActivity};
pub use rotator_rules::{RotatorRules, UserWait};
pub use rotators::{LostHolders, RotatedUser, RotatorRecord, RotatorSchedule, Urgency, UserState};
pub use secrets::{
    AccountRecord, AuthorsRecord, ChangeStamp, JsonObjectRecord, PreviousDek, SecretExtras, SecretRecord, StoreOptions,
    StoreRecord, VaultMountsRecord,
};
pub use sessions::{SessionRecord, SessionStage};
pub use storage::{DestroyedRecord, OverdraftRecord, StorageLimitsRecord};
pub use summary::SecretSummary;
pub use time::TimeResetRecord;
pub use time_window::{InvalidWindow, TimeWindow};
pub use types::OWN_SECRETS_STORE;
pub(crate) use values::StoredValue;
pub use values::{ValueExtras, ValueRecord, VersionDetails, VersionEntry};
pub use workers::{
    BindingKind, Deployment, ModuleKind, ReplacedVersion, VersionShare, WorkerBinding, WorkerContent,
    WorkerLimitsRecord, WorkerModule, WorkerRecord, WorkerServingRecord, WorkerTarget, WorkerUsageRecord,
    WorkerVersionRecord,
};
