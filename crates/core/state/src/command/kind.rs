//! The table of commands. A row declares every constant property of a command, so that no other code needs a list of
//! commands. A row that lacks a column does not compile. [`Properties`] explains the columns. A last one,
//! `optional`, names the field that holds a command's [optional fields](crate::optional).

use std::fmt;

use serde::{Deserialize, Serialize};
use types::FeatureLevel;

use super::{
    CommandBody,
    properties::{AuditType, Backup, Issues, Properties, Retry, RightOn},
};
use crate::{Right, optional::OptionalFields};

macro_rules! kinds {
    ($(
        $(#[$arm:meta])? $kind:ident = $number:literal, $name:literal, level $level:literal,
        needs $right:ident on $right_on:ident, audit $audit:ident [$($found_by:ident),*], retry $retry:ident,
        issues $issues:ident, backup $backup:ident
        $(, optional $optional:ident)?;
    )*) => {
        /// The kind of a command. Its number is stored in commands and audit entries, so numbers never change and are
        /// never used again.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(try_from = "u16", into = "u16")]
        pub enum CommandKind {
            $($kind = $number,)*
        }

        impl CommandKind {
            pub const ALL: &'static [Self] = &[$(Self::$kind,)*];

            pub const fn properties(self) -> &'static Properties {
                match self {
                    $(Self::$kind => &const {
                        Properties {
                            name: $name,
                            level: FeatureLevel::new($level),
                            right: Right::$right,
                            right_on: RightOn::$right_on,
                            audit: AuditType::$audit,
                            found_by: &[$(Self::$found_by),*],
                            retry: Retry::$retry,
                            issues: Issues::$issues,
                            backup: Backup::$backup,
                        }
                    },)*
                }
            }
        }

        impl CommandBody {
            pub const fn kind(&self) -> CommandKind {
                match self {
                    $($(#[$arm])? Self::$kind { .. } => CommandKind::$kind,)*
                }
            }

            pub(crate) fn optional(&self) -> Option<&dyn OptionalFields> {
                match self {
                    $($(Self::$kind { $optional, .. } => Some($optional),)?)*
                    _ => None,
                }
            }

            pub(crate) fn optional_mut(&mut self) -> Option<&mut dyn OptionalFields> {
                match self {
                    $($(Self::$kind { $optional, .. } => Some($optional),)?)*
                    _ => None,
                }
            }
        }
    };
}

kinds! {
    InitCluster = 1, "init-cluster", level 1, needs Housekeep on Nothing,
        audit Create [CreateToken, CreateOperatorToken], retry Reply, issues Derived, backup Valid;
    CreateAccount = 2, "create-account", level 1, needs ManageAccounts on Cluster,
        audit Create [], retry Reply, issues Nothing, backup Valid;
    CreateStore = 3, "create-store", level 1, needs ManageStores on Account,
        audit Create [], retry Reply, issues Nothing, backup Valid;
    DeleteStore = 4, "delete-store", level 1, needs ManageStores on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    CreateSecrets = 5, "create-secrets", level 1, needs ManageSecrets on Target,
        audit Create [], retry Outcome, issues Nothing, backup Valid;
    SetValue = 6, "set-value", level 1, needs ManageSecrets on Target,
        audit Update [], retry Outcome, issues Nothing, backup Valid;
    EditSecret = 7, "edit-secret", level 1, needs ManageSecrets on Target,
        audit Update [ChangeSecret], retry Reply, issues Nothing, backup Valid;
    DeleteSecrets = 8, "delete-secrets", level 1, needs ManageSecrets on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    DuplicateSecret = 9, "duplicate-secret", level 1, needs ManageSecrets on Target,
        audit Create [CreateSecrets], retry Outcome, issues Nothing, backup Valid;
    MovePointer = 10, "move-pointer", level 1, needs ManageSecrets on Target,
        audit Update [], retry Outcome, issues Nothing, backup Valid;
    ResealValue = 11, "reseal-value", level 1, needs ManageDataKeys on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    CreateConsumer = 12, "create-consumer", level 1, needs ManageConsumers on Target,
        audit Create [], retry Reply, issues Nothing, backup Valid;
    DeleteConsumer = 13, "delete-consumer", level 1, needs ManageConsumers on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    CreateConsumerToken = 14, "create-consumer-token", level 1, needs ManageConsumers on Target,
        audit Create [], retry Reply, issues Expiring, backup Valid;
    RollConsumerToken = 15, "roll-consumer-token", level 1, needs ManageConsumers on Target,
        audit Update [CreateConsumerToken, RevokeConsumerToken], retry Reply, issues Expiring, backup Outdated;
    RevokeConsumerToken = 16, "revoke-consumer-token", level 1, needs ManageConsumers on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    Bind = 17, "bind", level 1, needs Bind on Target,
        audit Create [], retry Reply, issues Nothing, backup Valid;
    Unbind = 18, "unbind", level 1, needs Bind on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    MintDek = 19, "mint-dek", level 1, needs ManageDataKeys on Target,
        audit Create [], retry Reply, issues Nothing, backup Valid;
    RewrapDeks = 20, "rewrap-deks", level 1, needs ManageDataKeys on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    KekEpoch = 21, "kek-epoch", level 1, needs ManageKekEpochs on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RegisterNode = 22, "register-node", level 1, needs ManageNodes on Cluster,
        audit Create [], retry Reply, issues Derived, backup Valid;
    RevokeNode = 23, "revoke-node", level 1, needs RevokeNode on Cluster,
        audit Delete [], retry Outcome, issues Nothing, backup Outdated;
    SetSignerSet = 24, "set-signer-set", level 1, needs ManageNodes on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    CreateOperatorToken = 25, "create-operator-token", level 1, needs ManageTokens on Target,
        audit Create [CreateToken], retry Reply, issues OperatorToken, backup Valid;
    RevokeOperatorToken = 26, "revoke-operator-token", level 1, needs ManageTokens on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    SetQuota = 27, "set-quota", level 1, needs SetQuota on Cluster,
        audit Update [EditQuota, EditLimits], retry Reply, issues Nothing, backup Valid;
    RaiseFeatureLevel = 28, "raise-feature-level", level 1, needs RaiseLevel on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    Tick = 29, "tick", level 1, needs Housekeep on Cluster,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    Step = 30, "step", level 1, needs Housekeep on Cluster,
        audit Delete [], retry Reply, issues Nothing, backup Valid;
    CreateJoinToken = 31, "create-join-token", level 1, needs ManageJoinTokens on Cluster,
        audit Create [], retry Reply, issues Expiring, backup Valid;
    RevokeJoinToken = 32, "revoke-join-token", level 1, needs ManageJoinTokens on Cluster,
        audit Delete [], retry Reply, issues Nothing, backup Valid;
    EnrolNode = 33, "enrol-node", level 1, needs EnrolNodes on Cluster,
        audit Create [RegisterNode], retry Reply, issues Derived, backup Valid;
    UpdateNode = 34, "update-node", level 1, needs ManageNodes on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    EditQuota = 35, "edit-quota", level 2, needs SetQuota on Cluster,
        audit Update [SetQuota, EditLimits], retry Reply, issues Nothing, backup Valid;
    RotateAuthority = 36, "rotate-authority", level 1, needs ManageAuthority on Cluster,
        audit Update [RevokeJoinToken], retry Reply, issues Nothing, backup Outdated;
    FinishAuthority = 37, "finish-authority", level 1, needs ManageAuthority on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Outdated;
    NoteCertificate = 38, "note-certificate", level 1, needs ManageNodes on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    NoteMembership = 39, "change-membership", level 1, needs ManageMembership on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    // This kind appears only in the audit log, where a restore writes it. There is no such command, so `cfg(false)`
    // omits its match arm from `CommandBody::kind`.
    #[cfg(false)]
    BeginGeneration = 40, "begin-generation", level 1, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    CreateMember = 41, "create-member", level 3, needs ManageTokens on Target,
        audit Create [], retry Reply, issues Nothing, backup Valid;
    DeleteMember = 42, "delete-member", level 3, needs ManageTokens on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    GrantRole = 43, "grant-role", level 3, needs ManageTokens on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RevokeRole = 44, "revoke-role", level 3, needs ManageTokens on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    CreateToken = 45, "create-token", level 3, needs ManageTokens on Target,
        audit Create [CreateOperatorToken], retry Reply, issues OperatorToken, backup Valid;
    RollOperatorToken = 46, "roll-operator-token", level 3, needs ManageTokens on Target,
        audit Update [CreateToken, CreateOperatorToken, RevokeOperatorToken], retry Reply, issues OperatorToken,
        backup Outdated;
    EditLimits = 47, "edit-limits", level 3, needs SetQuota on Cluster,
        audit Update [SetQuota, EditQuota], retry Reply, issues Nothing, backup Valid;
    Undelete = 48, "undelete-secret", level 3, needs ManageSecrets on Target,
        audit Update [], retry Outcome, issues Nothing, backup Valid;
    Destroy = 49, "destroy-secret", level 3, needs ManageSecrets on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    CreateWithReminders = 50, "create-secrets-with-reminders", level 3, needs ManageSecrets on Target,
        audit Create [CreateSecrets], retry Outcome, issues Nothing, backup Valid;
    EditWithReminder = 51, "edit-secret-with-reminder", level 3, needs ManageSecrets on Target,
        audit Update [EditSecret, ChangeSecret], retry Reply, issues Nothing, backup Valid;
    NoteCalls = 60, "note-calls", level 3, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RevokeLostNode = 61, "revoke-lost-node", level 3, needs RevokeNode on Cluster,
        audit Delete [RevokeNode], retry Outcome, issues Nothing, backup Outdated;
    UndeleteStore = 62, "undelete-store", level 4, needs ManageStores on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    EditStore = 63, "edit-store", level 5, needs ManageStores on Target,
        audit Update [ChangeStore], retry Outcome, issues Nothing, backup Valid;
    RecoverAccess = 64, "recover-access", level 5, needs Housekeep on Cluster,
        audit Update [CreateToken, CreateOperatorToken], retry Reply, issues Derived, backup Valid;
    NoteReads = 65, "note-reads", level 6, needs Housekeep on Cluster,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    UploadWorker = 66, "upload-worker", level 7, needs DeployWorkers on Target,
        audit Update [ChangeWorker], retry Reply, issues Nothing, backup Valid;
    DeployWorker = 67, "deploy-worker", level 7, needs DeployWorkers on Target,
        audit Update [], retry Outcome, issues Nothing, backup Valid;
    DeleteWorker = 68, "delete-worker", level 7, needs DeployWorkers on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    EditWorker = 69, "edit-worker", level 7, needs DeployWorkers on Target,
        audit Update [ConfigureWorker], retry Outcome, issues Nothing, backup Valid;
    EditWorkerLimits = 70, "edit-worker-limits", level 7, needs SetQuota on Cluster,
        audit Update [ChangeAccount], retry Reply, issues Nothing, backup Valid;
    SetValues = 71, "set-values", level 8, needs ManageSecrets on Target,
        audit Update [SetValue], retry Outcome, issues Nothing, backup Valid;
    ChangeWorker = 72, "change-worker", level 8, needs DeployWorkers on Target,
        audit Update [UploadWorker, DeployWorker], retry Reply, issues Nothing, backup Valid;
    DeployKeepingSecrets = 73, "deploy-worker-keeping-secrets", level 8, needs DeployWorkers on Target,
        audit Update [DeployWorker], retry Outcome, issues Nothing, backup Valid;
    ConfigureWorker = 74, "configure-worker", level 8, needs DeployWorkers on Target,
        audit Update [EditWorker], retry Outcome, issues Nothing, backup Valid;
    RetireWorkerVersions = 75, "retire-worker-versions", level 8, needs Housekeep on Cluster,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    ChangeAccount = 76, "change-account", level 8, needs SetQuota on Cluster,
        audit Update [EditWorkerLimits], retry Reply, issues Nothing, backup Valid;
    ChangeSecret = 77, "change-secret", level 8, needs ManageSecrets on Target,
        audit Update [EditSecret, EditWithReminder], retry Outcome, issues Nothing, backup Valid;
    CreateDomain = 78, "create-key-domain", level 8, needs ManageDomains on Cluster,
        audit Create [], retry Reply, issues Nothing, backup Valid;
    CreateStoreInDomain = 79, "create-store-in-domain", level 8, needs ManageStores on Account,
        audit Create [CreateStore], retry Reply, issues Nothing, backup Valid, optional options;
    CreateJoinTokenForDomains = 80, "create-join-token-for-domains", level 8, needs ManageJoinTokens on Cluster,
        audit Create [CreateJoinToken], retry Reply, issues Expiring, backup Valid;
    MoveStore = 81, "move-store", level 8, needs ManageDomains on Cluster,
        audit Update [EditStore], retry Outcome, issues Nothing, backup Outdated;
    ChangeKeySettings = 82, "change-key-settings", level 8, needs ManageKekEpochs on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RotateKek = 83, "rotate-kek", level 8, needs ManageKekEpochs on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    FinishKekRotation = 84, "finish-kek-rotation", level 8, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Outdated;
    StartReseal = 85, "start-reseal", level 8, needs ManageKekEpochs on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RotateRoot = 86, "rotate-root", level 8, needs ManageKekEpochs on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RetireRootKey = 87, "retire-root-key", level 8, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    ResealValues = 89, "reseal-values", level 8, needs Housekeep on Cluster,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    FinishReseal = 90, "finish-reseal", level 8, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Outdated;
    DeleteUnusedDeks = 91, "delete-unused-deks", level 8, needs Housekeep on Cluster,
        audit Delete [], retry Reply, issues Nothing, backup Valid;
    NoteBackup = 92, "note-archive", level 8, needs Housekeep on Cluster,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    RemoveNode = 93, "remove-node", level 8, needs ManageNodes on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    LeaveCluster = 94, "leave-cluster", level 8, needs EnrolNodes on Cluster,
        audit Update [RemoveNode], retry Reply, issues Nothing, backup Valid;
    UnlistNodes = 95, "unlist-former-nodes", level 8, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    // These three affect only the caller's own token. They have no target scope, so any valid token is allowed.
    CreateSignInCode = 100, "create-sign-in-code", level 8, needs ReadMetadata on Nothing,
        audit Create [], retry Reply, issues Derived, backup Valid;
    StartSession = 101, "sign-in", level 8, needs ReadMetadata on Nothing,
        audit Update [], retry Reply, issues Derived, backup Valid;
    EndSession = 102, "sign-out", level 8, needs ReadMetadata on Nothing,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    PutIssuer = 110, "create-issuer", level 8, needs ManageTokens on Cluster,
        audit Create [], retry Reply, issues LoginRule, backup Valid;
    NoteIssuerKeys = 111, "change-issuer-keys", level 8, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    DeleteIssuer = 112, "delete-issuer", level 8, needs ManageTokens on Cluster,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    CreateRule = 113, "create-rule", level 8, needs ManageTokens on Cluster,
        audit Create [], retry Reply, issues LoginRule, backup Valid;
    DeleteRule = 114, "delete-rule", level 8, needs ManageTokens on Cluster,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    LogIn = 115, "login", level 8, needs Housekeep on Cluster,
        audit Create [], retry Reply, issues Derived, backup Valid;
    AdmitEdge = 116, "admit-edge", level 8, needs EnrolNodes on Cluster,
        audit Create [EnrolNode, RegisterNode], retry Reply, issues Derived, backup Valid;
    SetValuesByPlan = 120, "set-values-by-plan", level 8, needs ManageSecrets on Target,
        audit Update [SetValue, SetValues], retry Outcome, issues Nothing, backup Valid;
    SetDefaultPlan = 121, "set-default-plan", level 8, needs ManageStores on Target,
        audit Update [EditStore], retry Reply, issues Nothing, backup Valid;
    SteerRollout = 122, "steer-rollout", level 8, needs ManageSecrets on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    StepRollout = 123, "step-rollout", level 8, needs Housekeep on Cluster,
        audit Update [DecideRollout], retry Reply, issues Nothing, backup Valid;
    RecordRolloutHealth = 124, "note-trials", level 8, needs Housekeep on Cluster,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    LabelNode = 125, "label-node", level 8, needs ManageNodes on Cluster,
        audit Update [], retry Outcome, issues Nothing, backup Valid;
    ResetTime = 130, "reset-time", level 9, needs ManageMembership on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Outdated;
    ContinueTimeReset = 131, "continue-time-reset", level 9, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RequestNodeKeys = 132, "request-node-keys", level 9, needs ManageKekEpochs on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    ReplaceNodeKeys = 133, "replace-node-keys", level 9, needs EnrolNodes on Cluster,
        audit Update [], retry Reply, issues Derived, backup Outdated;
    NoteOldNodeKey = 134, "note-old-node-key", level 9, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    DecideRollout = 135, "decide-rollout", level 9, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RetryRollout = 136, "retry-rollout", level 9, needs ManageSecrets on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    PurgeCandidates = 137, "purge-candidates", level 9, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    CreateReadGrant = 138, "create-read-grant", level 9, needs ManageConsumers on Target,
        audit Create [], retry Reply, issues Expiring, backup Valid;
    RevokeReadGrant = 139, "revoke-read-grant", level 9, needs ManageConsumers on Target,
        audit Delete [], retry Reply, issues Nothing, backup Outdated;
    // The caller needs a read grant for this command. Its roles are not checked.
    CreateReadToken = 140, "create-read-token", level 9, needs ReadMetadata on Nothing,
        audit Create [], retry Reply, issues Derived, backup Valid;
    // This kind appears only in the audit log, where it marks a write of plain variables. There is no such command.
    #[cfg(false)]
    SetVariables = 141, "set-variables", level 9, needs ManageSecrets on Target,
        audit Update [SetValue, SetValues, CreateSecrets], retry Reply, issues Nothing, backup Valid;
    CopySecrets = 142, "copy-secrets", level 9, needs ManageSecrets on Target,
        audit Create [CreateSecrets], retry Outcome, issues Nothing, backup Valid;
    EditIssuer = 143, "edit-issuer", level 9, needs ManageTokens on Cluster,
        audit Update [], retry Reply, issues LoginRule, backup Outdated;
    ResealClientSecret = 144, "reseal-client-secret", level 9, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RevokeLogins = 145, "revoke-logins", level 9, needs ManageTokens on Cluster,
        audit Delete [], retry Reply, issues Nothing, backup Valid;
    // Logging out affects only the caller's own token, so it needs no role.
    LogOut = 146, "logout", level 9, needs ReadMetadata on Nothing,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    ChangeRotator = 147, "change-rotator", level 9, needs ManageSecrets on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    StepRotator = 148, "step-rotator", level 9, needs RunRotator on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    NoteCredentialUses = 149, "note-credential-uses", level 10, needs Housekeep on Cluster,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    CreateApp = 150, "create-app", level 10, needs ManageConsumers on Account,
        audit Create [CreateStore, CreateConsumer, Bind, CreateSecrets], retry Outcome, issues Nothing, backup Valid;
    ChangeApp = 151, "change-app", level 10, needs Bind on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    DeleteApp = 152, "delete-app", level 10, needs ManageConsumers on Target,
        audit Delete [DeleteStore, DeleteConsumer], retry Reply, issues Nothing, backup Outdated;
    UndeleteApp = 153, "undelete-app", level 10, needs ManageConsumers on Account,
        audit Update [CreateConsumer], retry Reply, issues Nothing, backup Valid;
    NameCluster = 154, "name-cluster", level 10, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    NoteKubernetesNodes = 155, "note-kubernetes-nodes", level 10, needs Housekeep on Cluster,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    SetVaultMount = 156, "set-vault-mount", level 10, needs ManageStores on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    SetVersionLimit = 157, "set-version-limit", level 10, needs ManageStores on Target,
        audit Update [EditStore], retry Outcome, issues Nothing, backup Valid;
    ChangeStore = 158, "change-store", level 11, needs ManageStores on Target,
        audit Update [EditStore], retry Outcome, issues Nothing, backup Valid;
    WriteSecrets = 159, "write-secrets", level 11, needs ManageSecrets on Target,
        audit Update [SetValues], retry Reply, issues Nothing, backup Valid;
    TakeOverToken = 160, "take-over-token", level 11, needs ManageTokens on Cluster,
        audit Update [RollOperatorToken, CreateToken, CreateOperatorToken, RevokeOperatorToken], retry Reply,
        issues OperatorToken, backup Outdated;
    // This row's right is for stores. For a consumer or member, the caller needs the right to delete that instead.
    RecordFile = 161, "record-file", level 11, needs ManageStores on Account,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    UndoChange = 162, "undo-change", level 11, needs ManageSecrets on Target,
        audit Update [MovePointer], retry Reply, issues Nothing, backup Valid;
    NoteAbsences = 163, "note-absences", level 12, needs Housekeep on Cluster,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    CreateStoreInPlace = 164, "create-store-in-place", level 12, needs ManageStores on Account,
        audit Create [CreateStore], retry Reply, issues Nothing, backup Valid;
    GrantRoleUntil = 165, "grant-role-until", level 12, needs ManageTokens on Target,
        audit Update [GrantRole], retry Reply, issues Nothing, backup Valid;
    SetEnvironment = 166, "set-environment", level 12, needs ManageDomains on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    DeleteEnvironment = 167, "delete-environment", level 12, needs ManageDomains on Cluster,
        audit Delete [], retry Reply, issues Nothing, backup Valid;
    RenameApp = 168, "rename-app", level 12, needs Bind on Target,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    ResumeAccess = 169, "resume-access", level 12, needs ManageTokens on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    ReplaceRecoveryKey = 170, "replace-recovery-key", level 12, needs ManageTokens on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Outdated;
    StepRecoveryKey = 171, "step-recovery-key", level 12, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    AbandonRequest = 172, "abandon-request", level 12, needs ReadMetadata on Nothing,
        audit Routine [], retry Reply, issues Nothing, backup Valid;
    Protect = 173, "protect-environment", level 12, needs ManageDomains on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Outdated;
    // The caller of these three needs the right in any scope.
    Propose = 174, "propose", level 12, needs Propose on Nothing,
        audit Create [], retry Reply, issues Nothing, backup Valid;
    ApproveProposal = 175, "approve-proposal", level 12, needs Propose on Nothing,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    RejectProposal = 176, "reject-proposal", level 12, needs Propose on Nothing,
        audit Update [], retry Reply, issues Nothing, backup Outdated;
    ResealProposal = 177, "reseal-proposal", level 12, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    NoteDeadlines = 178, "note-deadlines", level 12, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
    NoteOffboarding = 179, "note-offboarding", level 12, needs Housekeep on Cluster,
        audit Update [], retry Reply, issues Nothing, backup Valid;
}

impl CommandKind {
    pub const fn name(self) -> &'static str {
        self.properties().name
    }

    pub const fn level(self) -> FeatureLevel {
        self.properties().level
    }

    pub const fn right(self) -> Right {
        self.properties().right
    }

    pub const fn number(self) -> u16 {
        self as u16
    }

    pub fn from_number(number: u16) -> Option<Self> {
        Self::ALL.iter().copied().find(|kind| kind.number() == number)
    }
}

impl TryFrom<u16> for CommandKind {
    type Error = String;
    fn try_from(number: u16) -> Result<Self, String> {
        Self::from_number(number).ok_or_else(|| format!("unknown kind of command {number}"))
    }
}

impl From<CommandKind> for u16 {
    fn from(kind: CommandKind) -> Self {
        kind.number()
    }
}

impl fmt::Display for CommandKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name().fmt(f)
    }
}
