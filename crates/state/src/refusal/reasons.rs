//! The table of all reasons for which `apply` refuses a command.
//!
//! A row has the number, the name with the arguments, the kind, and the wording. To add a reason, take the next free number of its group,
//! and pass the variant to `refuse`. Callers see the name in snake case.
//!
//! **Invariants**
//! 1. The number, name and kind of a released reason never change, and neither do the names and the text of its arguments.
//! 2. An argument is a name, an id or a number. It is never a sentence or a value.
//! 3. The wording may change at any time. It says what happened, and names no command or option, because each front end adds its own
//!    advice. It leaves out a part in square brackets if an argument in that part is empty.

use types::{
    AccountId, BindingName, ConsumerRef, DekId, FeatureLevel, IssuerName, KekEpoch, KeyDomain, NodeId, NodeName, Position, PrincipalName,
    Scope, SecretId, SecretName, StoreId, StoreName, TokenId, ValueId, Version, WorkerName, WorkerVersionId,
};

use super::{Arguments, Declaration, List, Optional, Refusal, RefusalKind};
use crate::{JobId, MemberRef, RuleRef};

macro_rules! reasons {
    ($($number:literal $reason:ident $({ $($argument:ident: $type:ty),* })?: $kind:ident, $wording:literal;)*) => {
        /// The reason why a command is refused. It converts to a [`Refusal`].
        #[derive(Clone, Debug)]
        #[repr(u16)]
        pub enum Reason {
            $(#[doc = concat!("``", $wording, " ``")] $reason $({ $($argument: $type),* })? = $number,)*
        }

        impl Reason {
            /// All reasons that this build knows.
            pub const ALL: &[Declaration] = &[$(Declaration {
                number: $number,
                variant: stringify!($reason),
                kind: RefusalKind::$kind,
                arguments: &[$($(stringify!($argument)),*)?],
                wording: $wording,
            },)*];
        }

        impl From<Reason> for Refusal {
            fn from(reason: Reason) -> Self {
                match reason {
                    $(Reason::$reason $({ $($argument),* })? => {
                        Self::new(RefusalKind::$kind, $number, collect(&[$($((stringify!($argument), &$argument)),*)?]))
                    })*
                }
            }
        }
    };
}

/// Writes the arguments as text, and leaves out the empty ones.
fn collect(arguments: &[(&str, &dyn ToString)]) -> Arguments {
    arguments.iter().map(|(name, value)| ((*name).to_owned(), value.to_string())).filter(|(_, value)| !value.is_empty()).collect()
}

reasons! {
    // Requests, rights and the size of a command.
    1 RequestIdReused: RequestReused, "the request id was used before, for something else; use a new one for a new request";
    2 CommandNeedsLevel { command: &'static str, needed: FeatureLevel, level: FeatureLevel }: Level,
        "the command {command} needs feature level {needed}, but the cluster is at level {level}";
    3 CallerNoControlNode { node: NodeId }: Denied, "node {node} is revoked, or is not a control node";
    4 CallerNotRegistered { node: NodeId }: Unauthenticated, "node {node} is not registered";
    5 TokenExpired { token: TokenId }: Unauthenticated, "the token {token} has expired";
    6 TokenUnknown: Unauthenticated, "the token is not known; it may have been revoked";
    7 BootstrapOnlyFounds: Denied, "the bootstrap may only set up an empty cluster";
    8 OnlyBootstrapFounds: Denied, "only the bootstrap sets up a cluster";
    9 NotOpenToNodes { node: NodeId, operation: &'static str }: Denied, "node {node} may not {operation} by itself";
    10 OnlyForNodes { principal: PrincipalName, operation: &'static str }: Denied,
        "{principal} may not {operation}; control nodes do that by themselves";
    11 TokenOnlyReads { principal: PrincipalName, operation: &'static str, permission: &'static str }: Denied,
        "this token of {principal} is for reading, so it may not {operation}; use one with the permission {permission}";
    12 RoleMissing { principal: PrincipalName, operation: &'static str }: Denied,
        "{principal} may not {operation} here; a Super Administrator can grant it";
    13 ClusterNotFounded: Precondition, "the cluster is not set up yet";
    14 RecordTooLarge { bytes: usize, max: usize }: TooLarge,
        "the command would make a record of {bytes} bytes; at most {max} are allowed";
    15 TooManyChanges { count: usize, max: usize }: TooLarge,
        "the command makes {count} changes; at most {max} are allowed: do it in parts";
    16 ChangesTooLarge { bytes: usize, max: usize }: TooLarge,
        "the command makes {bytes} bytes of changes; at most {max} are allowed: do it in parts";
    17 NoJob { job: JobId }: NotFound, "no job {job}; it may be finished";
    18 CallNotesTooLarge: InvalidArgument, "a note of calls has too many rows, or a text that is too long";
    19 TooManyReads { count: usize, max: usize }: InvalidArgument, "{count} reads in one command; at most {max} are allowed";

    // Accounts, stores and quotas.
    100 NoAccount { account: AccountId }: NotFound, "no account {account}";
    101 AccountExists { account: AccountId }: AlreadyExists, "account {account} exists already";
    102 TooManyAccounts { max: u32 }: QuotaExceeded, "the cluster has {max} accounts, the most that it can hold";
    103 NoStore { store: StoreId }: NotFound, "no store {store}";
    104 StoreIdTaken { store: StoreId }: AlreadyExists, "the store id {store} is taken";
    105 StoreExists { store: StoreName }: AlreadyExists, "a store named {store} exists already";
    106 StoreNotEmpty { store: StoreName }: Precondition, "the store {store} is not empty; delete its secrets first, or use force";
    107 StoreInUse { store: StoreName, bindings: List, more: Optional<usize>, draining: List, standing_in: List }: Precondition,
        "the store {store} is bound by {bindings}[ and {more} more]; unbind it first, or use force[. Replaced, and about to let go: {draining}][. Still answering, because its successor does not start: {standing_in}]";
    108 NoDeletedStore { store: StoreId }: NotFound, "no deleted store {store} can be brought back";
    109 StoreBeingCleared { store: StoreName }: Precondition, "the store {store} is still being cleared away; try again in a moment";
    110 DeletedStoreNameTaken { store: StoreName }: AlreadyExists,
        "a store named {store} exists already; bring this one back under another name";
    111 StoreQuotaReached { count: u32, max: u32 }: QuotaExceeded,
        "the account has {count} of {max} stores; delete one, or raise the quota";
    112 SecretQuotaReached { count: u32, max: u32 }: QuotaExceeded,
        "the account has {count} of {max} secrets; delete some, or raise the quota";
    113 TokenQuotaReached { count: u32, max: u32 }: QuotaExceeded,
        "the account has {count} of {max} tokens; revoke some, or raise the quota";
    114 ValueQuotaTooLarge { bytes: u32, max: usize }: InvalidArgument,
        "the quota cannot allow {bytes} bytes for a value: at most {max} are possible";
    115 NoQuotaNamed: InvalidArgument, "no limit is named: give the limit that should change";
    116 NoLimitNamed: InvalidArgument, "no limit is named";
    117 QuotaNeedsAccount: InvalidArgument,
        "the limits for stores, secrets and the size of a value belong to one account: name the account";
    118 UndeleteWindowTooLong { max_days: u64 }: InvalidArgument, "deleted secrets can be kept for {max_days} days at the most";
    119 UndeleteLimitTooLarge { max_secrets: u32, max_bytes: u64 }: InvalidArgument,
        "at most {max_secrets} deleted secrets and {max_bytes} bytes of them can be kept";

    // Secrets.
    200 NoSecret { secret: SecretId }: NotFound, "no secret {secret} in this store";
    201 SecretExists { secret: SecretName }: AlreadyExists, "a secret named {secret} exists already in this store";
    202 SecretIdTaken { secret: SecretId }: AlreadyExists, "the secret id {secret} is taken";
    203 ValueIdTaken { value: ValueId }: AlreadyExists, "the value id {value} is taken; seal again under another";
    204 ValueTooLarge { bytes: usize, max: usize }: TooLarge, "the value has {bytes} bytes; at most {max} are allowed";
    205 SecretNeedsScope: InvalidArgument, "a secret needs at least one scope; name where it may be used";
    206 SecretCount { count: usize, max: usize }: InvalidArgument, "{count} secrets in one command; 1 to {max} are allowed";
    207 DeletionCount { count: usize, max: usize }: InvalidArgument, "{count} secrets in one command; 1 to {max} are allowed, each once";
    208 SecretNamedTwice { secret: SecretName }: InvalidArgument, "{secret} is named twice; give each secret one value";
    209 ReminderCount { reminders: usize, secrets: usize }: InvalidArgument,
        "{reminders} reminders for {secrets} secrets; give one for each";
    210 RotationOutOfRange: InvalidArgument, "the time between two rotations must be from 1 minute to 100 years";
    211 VersionNotExpected { current: Version, secret: SecretName, expected: Version }: Precondition,
        "version {current} of {secret} is current, not {expected}: somebody may have changed it";
    212 NoVersion { secret: SecretName, version: Version }: NotFound, "{secret} has no version {version}";
    213 CopiedVersionGone { version: Version, secret: SecretName }: Precondition,
        "version {version} of {secret} was removed while it was being copied; try again";
    214 ResealedVersionGone { version: Version, secret: SecretName }: Precondition,
        "version {version} of {secret} is gone, or was sealed anew since";
    215 NothingToPromote { secret: SecretName }: Precondition, "{secret} has no candidate to promote";
    216 NothingToRevertTo { secret: SecretName }: Precondition, "{secret} has no previous version to revert to";
    217 NothingToDrop { secret: SecretName }: Precondition, "{secret} has no candidate to drop";
    218 SecretInUse { secret: SecretName, bindings: List, more: Optional<usize>, draining: List, standing_in: List }: Precondition,
        "{secret} is bound by {bindings}[ and {more} more]; unbind it first, or use force[. Replaced, and about to let go: {draining}][. Still answering, because its successor does not start: {standing_in}]";
    219 NoDeletedSecret { secret: SecretId }: NotFound, "no deleted secret {secret} in this store; it may have been destroyed";
    220 SecretBeingCleared { secret: SecretName }: Precondition, "{secret} is still being cleared away; try again in a moment";
    221 DeletedSecretNameTaken { secret: SecretName }: AlreadyExists,
        "a secret named {secret} exists already in this store; delete it first, or copy what you need of it";
    222 SecretNotDeleted { secret: SecretName }: Precondition, "{secret} is not deleted; delete it first";
    223 VersionIsCurrent { version: Version, secret: SecretName }: Precondition,
        "version {version} of {secret} is current, so it cannot be destroyed: first set a new value, or roll back";
    224 NoScopeToRemove { secret: SecretName, scope: Scope, scopes: List }: InvalidArgument,
        "{secret} has no scope {scope} to remove[; it has {scopes}]";

    // Consumers and bindings.
    300 NoConsumer { consumer: ConsumerRef }: NotFound, "no consumer {consumer}; make it first";
    301 ConsumerExists { consumer: ConsumerRef }: AlreadyExists, "the consumer {consumer} exists already";
    302 TooManyConsumers { max: u32 }: QuotaExceeded, "the account has {max} consumers, the most that it can hold";
    303 NoConsumerToken { consumer: ConsumerRef, token: TokenId }: NotFound, "{consumer} has no token {token}";
    304 TooManyConsumerTokens { consumer: ConsumerRef, max: u32 }: QuotaExceeded,
        "{consumer} has {max} tokens, the most that it can have; revoke one";
    305 NoBinding { consumer: ConsumerRef, binding: BindingName }: NotFound, "{consumer} has nothing bound to {binding}";
    306 BindingExists { consumer: ConsumerRef, binding: BindingName }: AlreadyExists,
        "{consumer} has {binding} bound to something else; unbind it first, or replace it";
    307 TooManyBindings { consumer: ConsumerRef, max: u32 }: QuotaExceeded,
        "{consumer} has {max} bindings, the most that it can have; unbind some";
    308 BindingShadows { consumer: ConsumerRef, binding: BindingName }: Denied,
        "{consumer} gets {binding} from a store in which this token may not bind; choose another name";
    309 BindingNamesTwoStores: InvalidArgument, "the binding names two stores";
    310 ScopeMissing { secret: SecretName, scope: Scope, consumer: ConsumerRef }: Denied,
        "{consumer} may not read {secret} yet: the secret lacks the scope {scope}";

    // Operators' tokens and members.
    400 NoToken { token: TokenId }: NotFound, "no token {token}";
    401 TokenExists { token: TokenId }: AlreadyExists, "the token {token} exists already";
    402 ExpiryInPast: InvalidArgument, "the token would have expired before it is made";
    403 TooManyTokens { max: u32 }: QuotaExceeded, "there are {max} operators' tokens, the most that there can be; revoke some";
    404 TokenRoleCount { count: usize, max: usize }: InvalidArgument, "the token has {count} roles; it needs from 1 to {max}";
    405 ReachTooLong { count: usize, max: usize }: InvalidArgument,
        "the token's reach names {count} accounts or stores; at most {max} are allowed";
    406 GraceNeedsNewId: InvalidArgument,
        "a token that keeps its id replaces the old one at once: leave out the grace period, or let it have a new id";
    407 LastAdministratorToken: Precondition, "this is the last token of a Super Administrator of the cluster; make another one first";
    408 NoAdministratorLeft: Precondition, "no token of a Super Administrator of the cluster would be left; make another one first";
    409 NoMember { member: PrincipalName }: NotFound, "no member {member}; make it first";
    410 MemberExists { member: PrincipalName }: AlreadyExists, "a member {member} exists already";
    411 TooManyMembers { max: u32 }: QuotaExceeded, "there are {max} members, the most that there can be; delete some";
    412 TooManyMemberTokens { member: MemberRef, max: usize }: QuotaExceeded,
        "{member} has {max} tokens, the most that a member can have; revoke one";
    413 TooManyRoles { member: MemberRef, max: usize }: QuotaExceeded, "{member} has {max} roles, the most that a member can have";
    414 RoleNotHeld { member: MemberRef, role: &'static str }: NotFound, "{member} does not have the role {role} there";
    415 ClusterBeyondHome { member: MemberRef }: InvalidArgument,
        "the member {member} can have roles and tokens only in its own account, and not for the whole cluster";
    416 AccountBeyondHome { member: MemberRef, account: AccountId }: InvalidArgument,
        "the member {member} can have roles and tokens only in its own account, and not for account {account}";
    417 StoreBeyondHome { member: MemberRef, store: StoreId }: InvalidArgument,
        "the member {member} can have roles and tokens only in its own account, and not for store {store}";
    418 SessionNeedsToken: Denied, "only the holder of an operator's token can sign in to the dashboard";
    419 SignInCodeInvalid: Unauthenticated, "the sign-in link is not valid: it works only once, and only for a minute";

    // The cluster, its nodes and its signers.
    500 ClusterExists: AlreadyExists, "the cluster is set up already";
    501 FoundersShareKey: InvalidArgument, "two of the first nodes have the same public key";
    502 RecoveryKeyLength: InvalidArgument, "the recovery key's key for envelopes is empty or too long";
    503 SettingsOfOtherCluster: InvalidArgument, "the settings of the new cluster name another cluster";
    504 SettingsWithoutLevel: InvalidArgument, "the settings of the new cluster have no feature level";
    505 SettingsValueTooLarge: InvalidArgument, "the settings of the new cluster allow longer values than there can be";
    506 SettingsWithoutKeyUses: InvalidArgument, "the settings of the new cluster let no data key be used";
    507 SettingsNotInitial: InvalidArgument, "the settings of the new cluster do not begin at era 0 and signer set 1";
    508 LevelNotNext { level: FeatureLevel, to: FeatureLevel }: Precondition,
        "the cluster is at feature level {level}, and levels rise one at a time, so it cannot go to {to}";
    509 NodeBelowLevel { node: NodeName, level: FeatureLevel, to: FeatureLevel }: Level,
        "control node {node} has reported feature level {level}, not {to}: update and start it first";
    510 LevelUnknown { max: FeatureLevel, to: FeatureLevel }: Level,
        "this build knows feature levels up to {max}, not {to}; update all nodes first";
    511 NoNode { node: NodeId }: NotFound, "no node {node}";
    512 NodeIdTaken { node: NodeId }: AlreadyExists, "node {node} is registered already; ids are never given again";
    513 NodeKeyTaken { node: NodeName }: AlreadyExists,
        "the public key is that of node {node}, registered before; a node needs a key of its own";
    514 NodeNameTaken { node: NodeName }: AlreadyExists, "a node named {node} is registered already";
    515 TooManyNodes { max: u32 }: QuotaExceeded, "the registry has {max} nodes, the most that it can hold";
    516 NodeKeyLength { node: NodeId }: InvalidArgument, "a key of node {node} is empty or too long";
    517 TooManyLabels { max: usize, max_bytes: usize }: InvalidArgument,
        "a node has at most {max} labels, and each name and each value at most {max_bytes} bytes";
    518 AddressNeedsControlNode: InvalidArgument, "only control nodes have an address in the registry";
    519 AddressLength: InvalidArgument, "the node's address is empty or too long";
    520 MembershipNoteTooLarge: InvalidArgument, "a note of a membership change has an address or a reason that is too long";
    521 NodeRevoked { node: NodeId }: Precondition, "node {node} is revoked";
    522 NodeRevokedAlready { node: NodeId }: Precondition, "node {node} is revoked already";
    523 LastControlNode { node: NodeId }: Precondition, "node {node} is the last control node; without one the cluster cannot go on";
    524 RevocationRepeatsDomain: InvalidArgument, "a revocation brings one new epoch for each key domain";
    525 EnvelopeForRevokedNode { node: NodeId }: InvalidArgument, "the new epoch has an envelope for node {node}, which is being revoked";
    526 RevocationNeedsEpoch { node: NodeId, domain: KeyDomain }: InvalidArgument,
        "node {node} can open the active epoch of the key domain {domain}; its revocation must bring a new one";
    527 RevocationNeedsSigners { node: NodeId }: InvalidArgument,
        "node {node} is a signer; its revocation must bring the signer set without it";
    528 SignerSetNotNext { version: u32, current: u32 }: Precondition,
        "signer set {version} does not follow set {current}, which is in force";
    529 SignerSetNotSigned { version: u32, count: usize, current: u32, needed: u32 }: InvalidArgument,
        "signer set {version} has {count} proper signatures by members of set {current}, which asks for {needed}, each once";
    530 SignerSetMalformed { max: usize }: InvalidArgument,
        "a signer set needs 1 to {max} members by rising node id, and a threshold from 1 to their number";
    531 SignerNoControlNode { node: NodeId }: InvalidArgument, "signer {node} is revoked, or is not a control node";
    540 ControlNodeCannotLeave { node: NodeName }: Precondition, "{node} is a control node, and those can only be revoked";

    // Issuers, rules, logins and admissions.
    548 LoginMakesNoRule: Denied, "a login cannot add or replace issuers and rules, because their tokens would outlive it: use an ordinary token";
    549 LoginAdmitsNoControlNode: Denied, "a login cannot let a control node join, because that can make tokens: use an ordinary token";
    550 NoIssuer { issuer: IssuerName }: NotFound, "no issuer {issuer}";
    551 IssuerExists { issuer: IssuerName }: AlreadyExists, "the issuer {issuer} exists already";
    552 IssuerDiffers { issuer: IssuerName }: Precondition,
        "the issuer {issuer} must keep its URL and its preset, and cannot gain or lose a client id";
    553 IssuerChanged { issuer: IssuerName }: Precondition, "the issuer {issuer} was changed while its keys were being fetched";
    554 TooManyIssuers { max: usize }: QuotaExceeded, "the cluster has {max} issuers, the most that it can have";
    555 NoRule { rule: RuleRef }: NotFound, "no rule {rule}";
    556 RuleExists { rule: RuleRef }: AlreadyExists, "the rule {rule} exists already";
    557 TooManyRules { max: usize }: QuotaExceeded, "the cluster has {max} rules, the most that it can have";
    558 RuleTooWide { claims: List }: InvalidArgument, "this rule could let strangers in: it needs one of the claims {claims}";
    559 ClaimsMalformed { max: usize, max_bytes: usize }: InvalidArgument,
        "a rule has at most {max} claims, with names and exact values of 1 to {max_bytes} bytes; there are no wildcards";
    560 LoginTermsInvalid { max_hours: u64, max: u32 }: InvalidArgument,
        "a login lasts from a second to {max_hours} hours, and a rule allows 1 to {max} logins, at once and in a minute";
    561 AdmissionNeedsKubernetes: InvalidArgument, "only an issuer with the preset kubernetes admits edges";
    562 TooManyLogins { rule: RuleRef, max: u32 }: QuotaExceeded, "the rule {rule} allows {max} logins at once: wait until one has expired";
    563 LoginsTooFast { rule: RuleRef, max: u32 }: QuotaExceeded, "the rule {rule} allows {max} logins in a minute: wait, and try again";
    564 LoginMakesNoToken: Denied, "a login cannot create or roll operators' tokens, because they could outlive it: use an ordinary token";
    565 TokenOutlivesLogin { seconds: u64 }: Denied,
        "the new token would outlive this login, which ends in {seconds} s: let it expire sooner, or use an ordinary token";
    566 MachineRevoked { node: NodeId }: Denied, "the edge of this machine, node {node}, was revoked: only a new Kubernetes node can join";
    567 PodTokenSpent: Unauthenticated, "the pod's token has expired, or has admitted an edge already: the next one will work";
    568 LoginCannotBeRolled: Precondition, "this token is a login, and cannot be rolled: revoke it, or let it expire";
    569 IssuerHasTwin { issuer: IssuerName }: AlreadyExists, "the issuer {issuer} has the same URL and keys";

    // Rollouts.
    570 TooManyStages { max: usize }: InvalidArgument, "a plan has at most {max} stages";
    571 SharesNotRising: InvalidArgument, "each share must lie between 1% and 100%, and be larger than the one before it";
    572 StageLabelLength { max_bytes: usize }: InvalidArgument,
        "the label of a stage needs a key; key and value have at most {max_bytes} bytes each";
    573 SoakOutOfRange { max_days: u64 }: InvalidArgument, "the soak time must be above zero, and at most {max_days} days";
    574 NoEdgeWithLabel { label: String, domain: KeyDomain }: Precondition, "no edge of the key domain {domain} has the label {label}";
    575 RolloutNotRunning { rollout: Position }: Precondition, "the rollout {rollout} is not running";
    576 RolloutNotDue { rollout: Position }: Precondition, "the rollout {rollout} has no step to take now";
    577 TooManyTrials { count: usize, max: usize }: InvalidArgument, "{count} reports in one command; at most {max} are allowed";
    578 TooManyStaged { count: usize, max: usize }: QuotaExceeded,
        "{count} secrets of this store would be in rollouts; at most {max} are allowed: end some rollouts, or write without a plan";
    579 StagedVersionNotExpected { staged: Version, secret: SecretName, expected: Version }: Precondition,
        "version {staged} of {secret} is being rolled out, and this write expects version {expected}: somebody may have changed it";

    // Key replacement.
    590 NodeKeysChanged { node: NodeId }: Precondition, "node {node} has registered other keys in the meantime";

    // Joining, and the certificate authority.
    600 JoinTokenNeedsOperator: Denied, "join tokens are made by people";
    601 NoJoinToken { token: TokenId }: NotFound, "no join token {token}";
    602 JoinTokenExists { token: TokenId }: AlreadyExists, "the join token {token} exists already";
    603 TooManyJoinTokens { max: usize }: QuotaExceeded,
        "there are {max} join tokens, the most that there can be; those that have expired go after a day";
    604 JoinTokenLifetime { max_hours: u64 }: InvalidArgument, "a join token must expire in the future, and within {max_hours} hours";
    605 JoinTokenUses { max: u32, count: u32 }: InvalidArgument, "a join token admits from 1 to {max} nodes, not {count}";
    606 NamedJoinTokenUses: InvalidArgument, "a join token that names its node admits only that one node";
    607 JoinTokenInvalid: Unauthenticated, "the join token is not valid: it may be used up, expired or revoked";
    608 JoiningIdTaken { node: NodeId }: Precondition, "node {node} is registered already; the next free id is another";
    609 NodeDiffersFromToken: InvalidArgument, "the node's role, name or labels differ from those of its join token";
    610 RelayWithEnvelope: InvalidArgument, "a relay holds no key epoch and gets no envelope";
    611 ControlNodeNotSigner: InvalidArgument, "a control node signs; the next signer set must have it as a member";
    612 KeysDoNotFitRole: InvalidArgument, "a control node, and no other, gets the authority's key and a place in the signer set";
    613 AuthorityMalformed { max_bytes: usize }: InvalidArgument,
        "the certificate authority needs a certificate, and one envelope for each recipient, of up to {max_bytes} bytes";
    614 AuthorityNotExposed: Denied, "a node replaces the certificate authority only after one that had its key was revoked";
    615 AuthorityNotNext { authority: u32, current: u32 }: Precondition,
        "certificate authority {authority} does not follow authority {current}, which issues now";
    616 AuthorityNotCrossSigned: InvalidArgument, "the new certificate authority comes without a certificate by the one before";
    617 AuthorityForStranger { recipient: String }: Precondition,
        "the new certificate authority's key is sealed for {recipient}, which must not have it";
    618 AuthorityLacksRecipient { recipient: String }: Precondition,
        "the new certificate authority's key is not sealed for {recipient}, which had the one before";
    619 AuthorityChanged { current: u32, authority: u32 }: Precondition, "certificate authority {current} issues now, not {authority}";
    620 NoFormerAuthority: Precondition, "no former certificate authority is trusted any more; there is nothing to finish";
    621 NodesLackCertificate { count: usize, nodes: List, more: Optional<usize> }: Precondition,
        "{count} nodes have no certificate by the new authority yet: {nodes}[ and {more} more]. Wait for them, or use force: they can then connect only to renew their certificate";
    622 FormerAuthorityNotDue: Precondition, "no former certificate authority's time is over yet";
    623 NoAuthority { authority: u32 }: InvalidArgument, "there is no certificate authority {authority}";
    624 KeyOfOtherAuthority { authority: u32, current: u32 }: Precondition,
        "the key handed over is of certificate authority {authority}; authority {current} issues now";

    // Data keys and key epochs.
    700 DataKeyNotCurrent: Reseal, "the value is sealed under a data key that is not current";
    701 DataKeyExposed: Reseal, "the value is sealed under a data key from before a revocation, a new KEK or a reseal";
    702 DataKeyUsedUp: Reseal, "the value's data key has been used as often as it may";
    703 DataKeyOfOtherDomain { domain: KeyDomain }: InvalidArgument, "the value's data key is not wrapped for the key domain {domain}";
    704 DataKeyReplaced: Precondition, "another data key became current meanwhile";
    705 NoDataKey { key: DekId }: NotFound, "no data key {key}";
    706 DataKeyIdTaken { key: DekId }: AlreadyExists, "the data key id {key} is taken";
    707 DataKeyCount { count: usize, max: usize }: InvalidArgument, "{count} data keys in one command; 1 to {max} are allowed";
    708 WrapCount { max: usize }: InvalidArgument, "a data key needs one wrap for each of 1 to {max} key domains";
    709 WrapLength { bytes: usize, max: usize }: InvalidArgument, "a wrapped data key of {bytes} bytes; 1 to {max} are allowed";
    710 EpochNotActive { active: KekEpoch, domain: KeyDomain, epoch: KekEpoch }: Precondition,
        "epoch {active} of the key domain {domain} is active, not {epoch}";
    711 NoActiveEpoch { domain: KeyDomain }: InvalidArgument, "the key domain {domain} has no active epoch";
    712 NoEpoch { domain: KeyDomain, epoch: KekEpoch }: NotFound, "the key domain {domain} has no epoch {epoch}";
    713 EpochNotNext { epoch: KekEpoch, domain: KeyDomain, newest: String }: Precondition,
        "epoch {epoch} does not follow the newest of the key domain {domain}, {newest}";
    714 EpochAnnounced { epoch: KekEpoch, domain: KeyDomain }: Precondition,
        "epoch {epoch} of the key domain {domain} is announced already; activate or retire it first";
    715 TooManyEpochs { max: usize }: Precondition,
        "{max} key epochs are open, the most that nodes can hold. An unlocked leader removes old ones: try again in a minute";
    716 EpochInUse { epoch: KekEpoch, domain: KeyDomain, count: u64 }: Precondition,
        "epoch {epoch} of the key domain {domain} still wraps {count} data keys; rewrap them first";
    717 EpochInOtherState { epoch: KekEpoch, domain: KeyDomain, state: String }: Precondition,
        "epoch {epoch} of the key domain {domain} is {state}, which does not allow this";
    718 TooManyEnvelopes { count: usize, max: usize }: TooLarge, "{count} envelopes; at most {max} are allowed";
    719 EnvelopeLength { bytes: usize, max: usize }: InvalidArgument, "an envelope of {bytes} bytes; 1 to {max} are allowed";
    720 NodeMayHoldNoKey { node: NodeId }: Precondition, "node {node} may hold no key epoch: it is unknown, revoked or a relay";
    721 NoDomain { domain: KeyDomain }: NotFound, "no key domain {domain}";
    722 DomainExists { domain: KeyDomain }: AlreadyExists, "a key domain named {domain} exists already";
    723 TooManyDomains { max: usize }: QuotaExceeded, "the cluster has {max} key domains, the most that it can hold";
    724 ValueOfOtherDomain { sealed_in: KeyDomain, domain: KeyDomain }: Reseal,
        "the value is sealed in the key domain {sealed_in}, but its store belongs to {domain}";
    725 NodeOutsideDomain { node: NodeId, domain: KeyDomain }: InvalidArgument,
        "node {node} does not hold the key domain {domain}, so it may have none of its epochs";
    726 DomainsNeedEdge: InvalidArgument, "only a join token for edges names key domains: control nodes hold all, and relays none";
    727 NoDomainNamed: InvalidArgument, "an edge must hold at least one key domain";
    736 KekInterval { min_days: u64, max_days: u64 }: InvalidArgument, "a KEK can last from {min_days} to {max_days} days, or for ever";
    737 NoKekRotation: Precondition, "no rotation of KEKs is in progress";
    738 KekRotationUnfinished { domain: KeyDomain }: Precondition, "a KEK of the key domain {domain} that is to be replaced is still in use";
    739 ResealMovedOn: Precondition, "the reseal has moved on, ended or started over since this step was made";
    740 ResealChangesValue { secret: SecretId }: InvalidArgument, "a value of the secret {secret} was sealed again with another length";
    741 EpochOvertaken { epoch: KekEpoch, domain: KeyDomain }: Precondition,
        "epoch {epoch} of the key domain {domain} cannot become active, because a newer one is";
    751 EpochNotSealedForRecovery { epoch: KekEpoch, domain: KeyDomain }: Precondition,
        "epoch {epoch} of the key domain {domain} is not sealed for a recovery key";
    752 EpochNotSealedForNode { epoch: KekEpoch, domain: KeyDomain, node: NodeId }: Precondition,
        "epoch {epoch} of the key domain {domain} is not sealed for control node {node} yet";

    // Workers.
    800 NoWorker { worker: WorkerName }: NotFound, "no worker {worker}";
    801 NoWorkerVersion { worker: WorkerName, version: WorkerVersionId }: NotFound, "the worker {worker} has no version {version}";
    802 DeployNeedsOperator: Denied, "only an operator deploys workers";
    803 TooManyWorkers { max: usize }: QuotaExceeded, "the account has {max} workers, the most that it can have; delete some";
    804 TooManyTags { max: usize }: TooLarge, "a worker has at most {max} tags";
    805 TooManyRoutes { max: usize }: TooLarge, "a worker has at most {max} routes";
    806 RouteTaken { route: String, worker: WorkerName }: AlreadyExists,
        "the route {route} belongs to the worker {worker}; deploy that one without it first";
    807 VersionLimitTooLarge { max: u64 }: InvalidArgument, "a version can have {max} bytes at the most";
    808 KeptVersionCount { max: u32 }: InvalidArgument, "2 to {max} versions of a worker can be kept";
    809 ScriptTooLarge { bytes: u64, max: u64 }: TooLarge, "the script has {bytes} bytes; the account allows {max}";
    810 TooManyModules { count: usize, max: usize }: TooLarge, "the script has {count} modules; at most {max} are allowed";
    811 TooManyWorkerBindings { count: usize, max: usize }: TooLarge, "the script has {count} bindings; at most {max} are allowed";
    812 MainModuleMissing: InvalidArgument, "the main module is not among the modules";
    813 BindingNameEmpty: InvalidArgument, "a binding has no name";
    814 BindingNameTooLong { binding: String, bytes: usize, max: usize }: InvalidArgument,
        "the binding {binding}: a binding name has {bytes} bytes, at most {max} are allowed";
    815 BindingNameInvalid { binding: String, character: String, place: usize }: InvalidArgument,
        "the binding {binding}: a binding name has {character} at place {place}; allowed are letters, digits (not first), '_' and '$'";
    816 ShareCount { max: usize }: InvalidArgument, "a deployment has one to {max} versions";
    817 SharesNotWhole: InvalidArgument, "the shares of the versions do not add up to 100 %";
    818 VersionNamedTwice: InvalidArgument, "the deployment names a version twice";
    819 SecretsChanged { secrets: List }: Precondition, "this version would undo later changes of the worker's secrets: {secrets}";
    820 BoundSecretDeleted { binding: String, secret: SecretName }: Precondition,
        "the binding {binding}: the secret {secret} was deleted; deploy with one that exists";
    821 OwnValueDeleted { binding: String }: Precondition, "the binding {binding}: its value was deleted; set it again, or delete it";
    822 ScriptQuotaReached { bytes: u64, max: u64 }: QuotaExceeded,
        "the scripts of the account's workers would take {bytes} bytes, and {max} are allowed: delete workers, or keep fewer versions";
    823 OwnSecretQuotaReached { bytes: u64, max: u64 }: QuotaExceeded,
        "the own secrets of the account's workers would take {bytes} bytes, and {max} are allowed: delete workers, or keep fewer versions";
    824 SecretOfOtherWorker { secret: SecretName, worker: WorkerName, binding: String }: AlreadyExists,
        "the secret {secret} belongs to the worker {worker}: choose another name than {binding}";
    825 OwnSecretChanged: Reseal, "the own secret was created or deleted while its value was being sealed";
    826 OwnStoreChanged: Reseal, "the store of own secrets was created or deleted while a value was being sealed";
    827 TooManyOwnSecrets { count: usize, max: usize }: QuotaExceeded,
        "the worker would have {count} secrets of its own, and {max} are allowed: move some to a store";
    828 TooManyKeptSecrets { max: usize }: QuotaExceeded,
        "the worker's kept versions name more than {max} own secrets: keep fewer versions";
    829 NothingToBuildOn: NotFound, "the worker has no version to build on";
    830 BindingNamedTwice { binding: String }: AlreadyExists, "Binding '{binding}' already exists: give each binding a name of its own";
    831 BindingNoOwnSecret { binding: String }: AlreadyExists,
        "Binding '{binding}' already exists, and is no secret of the worker: remove it and deploy first";
    832 NothingToInherit { bindings: List }: InvalidArgument, "the newest version lacks bindings that the upload inherits: {bindings}";
    833 NoOwnSecret { binding: String }: NotFound, "the worker has no secret of its own named '{binding}'";
    834 CompatibilityDateTooOld { earliest: &'static str }: InvalidArgument,
        "compatibility_date must be {earliest} or later, because the script reads secrets with `get()`";
    835 NewestNotDeployed: Precondition, "the newest version of this worker does not serve all traffic, and a new secret would deploy it";
    836 OwnSecretPinned { secret: SecretName, worker: WorkerName, binding: String }: Precondition,
        "{secret} is the own secret {binding} of the worker {worker}, which would keep its old value: change it through the worker";
    837 OwnSecretsNotStaged: Precondition,
        "own secrets change with a deployment of their worker, so their store cannot have a rollout plan";
}
