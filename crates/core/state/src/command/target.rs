//! What a command acts on. The permission check, the audit entry, the response to a retry and the write guards all
//! start from [`CommandBody::target`], so a new command gets them by naming its target here.
//!
//! **Never change the target of a released command.** It is hashed into the audit chain.

use std::slice;

use types::{AccountId, BindingName, ConsumerRef, NodeId, Position, SecretId, StoreId, TokenId, WorkerName};

use super::{
    CommandBody, CopiedSecret, MemberNote, NewApp, NewDeployment, NewLogin, NewSecret, NewValue, PointerMove,
    RotatorStep, TokenHolder, WorkerUpload,
};
use crate::{
    Grant, MemberRef, StoreWrite,
    record::{BoundTo, RuleResult, WorkerContent},
};

#[derive(Clone, Copy)]
pub enum Target<'a> {
    Cluster,
    /// The caller's own token or session.
    Caller,
    Account(AccountId),
    Store(AccountId, StoreId, StoreEffect),
    Secrets(Secrets<'a>),
    Rollout(AccountId, Option<StoreId>, Position),
    NewApp(&'a NewApp),
    /// An app that exists after the command.
    App(&'a ConsumerRef),
    Consumer(&'a ConsumerRef),
    ConsumerToken(&'a ConsumerRef, TokenId),
    /// A binding, and what it will point to.
    Binding(&'a ConsumerRef, &'a BindingName, Option<(StoreId, BoundTo)>),
    Worker(AccountId, &'a WorkerName, WorkerEffect<'a>),
    Member(&'a MemberRef),
    /// An operator token or a join token.
    Token(TokenId, TokenRoles<'a>),
    Login(&'a NewLogin),
    Node(NodeId),
    Membership(&'a MemberNote),
    /// The reseal of one store, or of all.
    Reseal(Option<StoreId>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StoreEffect {
    Create,
    /// May change what consumers read.
    Edit,
    /// Changes nothing that consumers read.
    Maintain,
    Delete,
}

#[derive(Clone, Copy)]
pub enum WorkerEffect<'a> {
    Upload(&'a WorkerContent),
    /// Adds a version that is based on the newest.
    Change(&'a WorkerUpload),
    Deploy(&'a NewDeployment),
    /// Gives the worker access to nothing new.
    Maintain,
}

/// Where a token's roles come from. That decides who may manage it.
#[derive(Clone, Copy)]
pub enum TokenRoles<'a> {
    Own(&'a [Grant]),
    Member(&'a MemberRef),
    /// They are those of this existing token.
    Stored(TokenId),
    /// The token acts on the whole cluster.
    Cluster,
}

/// What a command does to the existing secrets that it names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SecretEffect {
    /// Stores values for the caller.
    Write,
    /// Stores values for a rotator.
    Rotate,
    /// Makes another version current.
    Repoint,
    /// May change who reads them, but not their values.
    Edit,
    Delete,
    /// Destroys what is already deleted, or not current.
    Destroy,
    /// Changes neither the current value nor who reads it.
    Maintain,
}

/// Secrets of one store. It borrows from the command, because every write asks for its target several times.
#[derive(Clone, Copy)]
pub struct Secrets<'a> {
    pub account: AccountId,
    pub store: StoreId,
    pub effect: SecretEffect,
    /// Set if a write deletes some of the secrets.
    pub also_deletes: bool,
    /// The store that contains [`Self::sources`].
    pub source_store: StoreId,
    /// The source of a copy within the store.
    pub duplicated: Option<SecretId>,
    ids: &'a [SecretId],
    values: &'a [NewValue],
    items: &'a [NewSecret],
    copies: &'a [CopiedSecret],
}

impl<'a> Secrets<'a> {
    const fn new(account: AccountId, store: StoreId, effect: SecretEffect) -> Self {
        Self {
            account,
            store,
            effect,
            also_deletes: false,
            source_store: store,
            duplicated: None,
            ids: &[],
            values: &[],
            items: &[],
            copies: &[],
        }
    }

    pub fn existing(self) -> impl Iterator<Item = SecretId> {
        self.ids.iter().copied().chain(self.values.iter().map(|new| new.secret))
    }

    pub fn created(self) -> impl Iterator<Item = &'a NewSecret> {
        self.items.iter().chain(self.copies.iter().map(|item| &item.copy))
    }

    /// The secrets whose values are copied.
    pub fn sources(self) -> impl Iterator<Item = SecretId> {
        self.duplicated.into_iter().chain(self.copies.iter().map(|item| item.source))
    }

    /// Lists the existing secrets, and then the created ones.
    pub fn list_ids(self) -> Vec<SecretId> {
        self.existing().chain(self.created().map(|item| item.id)).collect()
    }
}

impl NewApp {
    /// The app's first secrets.
    pub fn target_secrets(&self) -> Secrets<'_> {
        Secrets { items: &self.secrets, ..Secrets::new(self.consumer.account, self.store, SecretEffect::Write) }
    }
}

impl<'a> Target<'a> {
    const fn secret(account: AccountId, store: StoreId, secret: &'a SecretId, effect: SecretEffect) -> Self {
        Self::Secrets(Secrets { ids: slice::from_ref(secret), ..Secrets::new(account, store, effect) })
    }

    /// The account that contains the target, if the command names it.
    pub const fn account(self) -> Option<AccountId> {
        match self {
            Self::Account(account)
            | Self::Store(account, ..)
            | Self::Secrets(Secrets { account, .. })
            | Self::Rollout(account, ..)
            | Self::Worker(account, ..) => Some(account),
            Self::NewApp(NewApp { consumer, .. })
            | Self::App(consumer)
            | Self::Consumer(consumer)
            | Self::ConsumerToken(consumer, _)
            | Self::Binding(consumer, ..) => Some(consumer.account),
            Self::Member(member) | Self::Login(NewLogin { member, .. }) => member.account,
            Self::Cluster | Self::Caller | Self::Token(..) | Self::Node(_) | Self::Membership(_) | Self::Reseal(_) => {
                None
            }
        }
    }
}

impl CommandBody {
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn target(&self) -> Target<'_> {
        match self {
            // Accounts and stores.
            Self::CreateAccount { account, .. }
            | Self::SetQuota { account, .. }
            | Self::EditQuota { account, .. }
            | Self::EditWorkerLimits { account, .. }
            | Self::SetVaultMount { account, .. }
            | Self::ChangeAccount { account, .. }
            | Self::RecordFile { account, .. }
            | Self::DeleteEnvironment { account, .. }
            | Self::MintDek { account, .. } => Target::Account(*account),
            Self::SetEnvironment(change) => Target::Account(change.account),
            Self::Protect { environment, .. } => Target::Account(environment.account),
            Self::EditLimits { account, .. } => account.map_or(Target::Cluster, Target::Account),
            Self::CreateStore { account, store, .. }
            | Self::CreateStoreInDomain { account, store, .. }
            | Self::CreateStoreInPlace { account, store, .. } => Target::Store(*account, *store, StoreEffect::Create),
            Self::EditStore { account, store, .. } | Self::ChangeStore { account, store, .. } => {
                Target::Store(*account, *store, StoreEffect::Edit)
            }
            Self::MoveStore { account, store, .. }
            | Self::SetDefaultPlan { account, store, .. }
            | Self::SetVersionLimit { account, store, .. }
            | Self::UndeleteStore { account, store, .. } => Target::Store(*account, *store, StoreEffect::Maintain),
            Self::DeleteStore { account, store, .. } => Target::Store(*account, *store, StoreEffect::Delete),
            Self::ResealValues(step) => Target::Store(step.account, step.store, StoreEffect::Maintain),
            Self::FinishReseal(cursor) => Target::Reseal(cursor.job),

            // Secrets and their rollouts.
            Self::CreateSecrets { account, store, items, .. }
            | Self::CreateWithReminders { account, store, items, .. } => {
                Target::Secrets(Secrets { items, ..Secrets::new(*account, *store, SecretEffect::Write) })
            }
            Self::SetValue { account, store, secret, .. } => {
                Target::secret(*account, *store, secret, SecretEffect::Write)
            }
            Self::SetValues { account, store, values, create: items, .. }
            | Self::SetValuesByPlan { account, store, values, create: items, .. } => {
                Target::Secrets(Secrets { values, items, ..Secrets::new(*account, *store, SecretEffect::Write) })
            }
            Self::WriteSecrets(StoreWrite { account, store, values, create: items, delete: ids, .. }) => {
                let only_deletes = values.is_empty() && items.is_empty();
                let effect = if only_deletes { SecretEffect::Delete } else { SecretEffect::Write };
                Target::Secrets(Secrets {
                    ids,
                    values,
                    items,
                    also_deletes: !ids.is_empty(),
                    ..Secrets::new(*account, *store, effect)
                })
            }
            Self::UndoChange { account, store, secrets: ids, .. } => Target::Secrets(Secrets {
                ids,
                also_deletes: true,
                ..Secrets::new(*account, *store, SecretEffect::Repoint)
            }),
            Self::DuplicateSecret { account, store, source, item, .. } => Target::Secrets(Secrets {
                duplicated: Some(*source),
                items: slice::from_ref(item),
                ..Secrets::new(*account, *store, SecretEffect::Write)
            }),
            Self::CopySecrets { account, from, store, items, .. } => Target::Secrets(Secrets {
                source_store: *from,
                copies: items,
                ..Secrets::new(*account, *store, SecretEffect::Write)
            }),
            Self::StepRotator { account, store, secret, step: RotatorStep::Publish { .. } } => {
                Target::secret(*account, *store, secret, SecretEffect::Rotate)
            }
            Self::MovePointer { account, store, secret, to: PointerMove::DropCandidate, .. }
            | Self::RetryRollout { account, store, secret, .. }
            | Self::ResealValue { account, store, secret, .. }
            | Self::ChangeRotator { account, store, secret, .. }
            | Self::StepRotator { account, store, secret, .. } => {
                Target::secret(*account, *store, secret, SecretEffect::Maintain)
            }
            Self::MovePointer { account, store, secret, .. } => {
                Target::secret(*account, *store, secret, SecretEffect::Repoint)
            }
            Self::EditSecret { account, store, secret, .. }
            | Self::EditWithReminder { account, store, secret, .. }
            | Self::ChangeSecret { account, store, secret, .. }
            | Self::Undelete { account, store, secret } => Target::secret(*account, *store, secret, SecretEffect::Edit),
            Self::DeleteSecrets { account, store, secrets: ids, .. } => {
                Target::Secrets(Secrets { ids, ..Secrets::new(*account, *store, SecretEffect::Delete) })
            }
            Self::Destroy { account, store, secret, .. } => {
                Target::secret(*account, *store, secret, SecretEffect::Destroy)
            }
            Self::SteerRollout { account, store, rollout, .. } => Target::Rollout(*account, Some(*store), *rollout),
            Self::StepRollout { account, rollout } | Self::DecideRollout { account, rollout, .. } => {
                Target::Rollout(*account, None, *rollout)
            }

            // Apps, consumers and workers.
            Self::CreateApp(new) => Target::NewApp(new),
            Self::ChangeApp { consumer, .. } | Self::RenameApp { consumer, .. } | Self::UndeleteApp { consumer } => {
                Target::App(consumer)
            }
            Self::CreateConsumer { consumer }
            | Self::DeleteApp { consumer }
            | Self::DeleteConsumer { consumer }
            | Self::CreateReadGrant { consumer, .. }
            | Self::RevokeReadGrant { consumer, .. }
            | Self::CreateReadToken { consumer, .. } => Target::Consumer(consumer),
            Self::CreateConsumerToken { consumer, token, .. }
            | Self::RollConsumerToken { consumer, token, .. }
            | Self::RevokeConsumerToken { consumer, token } => Target::ConsumerToken(consumer, *token),
            Self::Bind { consumer, name, store, target, .. } => {
                Target::Binding(consumer, name, Some((*store, *target)))
            }
            Self::Unbind { consumer, name } => Target::Binding(consumer, name, None),
            Self::UploadWorker { account, worker, content, .. } => {
                Target::Worker(*account, worker, WorkerEffect::Upload(content))
            }
            Self::ChangeWorker { account, worker, upload } => {
                Target::Worker(*account, worker, WorkerEffect::Change(upload))
            }
            Self::DeployWorker { account, worker, deployment }
            | Self::DeployKeepingSecrets { account, worker, deployment } => {
                Target::Worker(*account, worker, WorkerEffect::Deploy(deployment))
            }
            Self::ConfigureWorker { account, worker, .. }
            | Self::RetireWorkerVersions { account, worker, .. }
            | Self::DeleteWorker { account, worker }
            | Self::EditWorker { account, worker, .. } => Target::Worker(*account, worker, WorkerEffect::Maintain),

            // Members, tokens and logins.
            Self::CreateMember { member, .. }
            | Self::DeleteMember { member }
            | Self::GrantRole { member, .. }
            | Self::GrantRoleUntil { member, .. }
            | Self::RevokeRole { member, .. } => Target::Member(member),
            Self::CreateOperatorToken { token, grants, .. }
            | Self::CreateToken { token, holder: TokenHolder::Own { grants, .. }, .. } => {
                Target::Token(*token, TokenRoles::Own(grants))
            }
            Self::CreateToken { token, holder: TokenHolder::Member(member), .. } => {
                Target::Token(*token, TokenRoles::Member(member))
            }
            Self::RollOperatorToken { token, replaces, .. } | Self::TakeOverToken { token, replaces, .. } => {
                Target::Token(*token, TokenRoles::Stored(*replaces))
            }
            Self::RevokeOperatorToken { token } => Target::Token(*token, TokenRoles::Stored(*token)),
            Self::InitCluster(init) => Target::Token(init.operator_token_id, TokenRoles::Cluster),
            Self::RecoverAccess { token, .. } | Self::RevokeJoinToken { token } => {
                Target::Token(*token, TokenRoles::Cluster)
            }
            Self::CreateJoinToken { token, .. } | Self::CreateJoinTokenForDomains { token, .. } => {
                Target::Token(token.id, TokenRoles::Cluster)
            }
            Self::CreateRule { result, .. } => match result {
                RuleResult::Login(terms) => Target::Member(&terms.member),
                RuleResult::Consumer(consumer) => Target::Consumer(consumer),
                RuleResult::Edge(_) => Target::Cluster,
            },
            Self::LogIn(login) => Target::Login(login),
            Self::CreateSignInCode { .. } | Self::StartSession { .. } | Self::EndSession { .. } | Self::LogOut => {
                Target::Caller
            }

            // Nodes and the cluster.
            Self::RegisterNode { node } => Target::Node(node.id),
            Self::EnrolNode(enrol) | Self::AdmitEdge { enrol, .. } => Target::Node(enrol.node.id),
            Self::RevokeNode { node, .. }
            | Self::RevokeLostNode { node, .. }
            | Self::RemoveNode { node }
            | Self::LeaveCluster { node }
            | Self::UpdateNode { node, .. }
            | Self::LabelNode { node, .. }
            | Self::RequestNodeKeys { node }
            | Self::ReplaceNodeKeys { node, .. }
            | Self::NoteOldNodeKey { node }
            | Self::RecordRolloutHealth { node, .. }
            | Self::NoteCertificate { node, .. } => Target::Node(*node),
            Self::NoteMembership(note) => Target::Membership(note),
            Self::NoteCalls(_)
            | Self::ChangeKeySettings { .. }
            | Self::RotateKek { .. }
            | Self::FinishKekRotation
            | Self::StartReseal
            | Self::DeleteUnusedDeks
            | Self::UnlistNodes { .. }
            | Self::NoteReads { .. }
            | Self::NoteCredentialUses { .. }
            | Self::NoteKubernetesNodes { .. }
            | Self::NoteAbsences { .. }
            | Self::NameCluster { .. }
            | Self::NoteBackup { .. }
            | Self::PutIssuer { .. }
            | Self::RevokeLogins { .. }
            | Self::EditIssuer { .. }
            | Self::ResealClientSecret { .. }
            | Self::NoteIssuerKeys { .. }
            | Self::DeleteIssuer { .. }
            | Self::DeleteRule { .. }
            | Self::RewrapDeks { .. }
            | Self::KekEpoch { .. }
            | Self::CreateDomain { .. }
            | Self::SetSignerSet { .. }
            | Self::ResetTime { .. }
            | Self::ContinueTimeReset
            | Self::PurgeCandidates
            | Self::ResumeAccess
            | Self::AbandonRequest
            | Self::Propose(_)
            | Self::ApproveProposal { .. }
            | Self::RejectProposal { .. }
            | Self::ResealProposal { .. }
            | Self::NoteDeadlines
            | Self::NoteOffboarding { .. }
            | Self::ReplaceRecoveryKey(_)
            | Self::StepRecoveryKey(_)
            | Self::RotateRoot
            | Self::RetireRootKey
            | Self::RotateAuthority(_)
            | Self::FinishAuthority { .. }
            | Self::RaiseFeatureLevel { .. }
            | Self::Tick
            | Self::Step { .. } => Target::Cluster,
        }
    }
}
