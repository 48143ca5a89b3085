//! The table of all reasons for which `apply` rejects a command.
//!
//! A row has the number, the name with the arguments, the kind, and the wording. To add a reason, take the next free
//! number of its group, and pass the variant to `reject`. Callers see the name in snake case.
//!
//! **Invariants**
//! 1. The number, name and kind of a released reason never change, and neither do the names and the text of its
//!    arguments.
//! 2. An argument is a name, an id or a number. It is never a sentence or a secret value.
//! 3. The wording may change at any time. It says what happened, and names no command or option, because each front end
//!    adds its own advice. It leaves out a part in square brackets if an argument in that part is empty.
//! 4. The CLI of feature level 7 matches on the text to choose its advice. For compatibility, keep the endings "or use
//!    force", "or replace it" and "unbind some", and ", the most that " for a limit that no quota raises.

use types::{
    AccountId, AccountName, BindingName, ConsumerRef, DekId, EnvironmentName, FeatureLevel, IssuerName, KekEpoch,
    KeyDomain, NodeId, NodeName, Position, PrincipalName, Scope, SecretId, SecretName, StoreId, StoreName, TokenId,
    ValueId, Version, WorkerName, WorkerVersionId,
};

use super::{Arguments, Declaration, List, Optional, Rejection, RejectionKind};
use crate::{JobId, MemberRef, RuleRef, record::ProposalId};

macro_rules! reasons {
    ($($number:literal $reason:ident $({ $($argument:ident: $type:ty),* })?: $kind:ident, $wording:literal;)*) => {
        /// The reason why a command is rejected. It converts to a [`Rejection`].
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
                kind: RejectionKind::$kind,
                arguments: &[$($(stringify!($argument)),*)?],
                wording: $wording,
            },)*];
        }

        impl From<Reason> for Rejection {
            fn from(reason: Reason) -> Self {
                match reason {
                    $(Reason::$reason $({ $($argument),* })? => {
                        let arguments = collect(&[$($((stringify!($argument), &$argument)),*)?]);
                        Self::new(RejectionKind::$kind, $number, arguments)
                    })*
                }
            }
        }
    };
}

/// Formats the arguments as text, omitting empty ones.
fn collect(arguments: &[(&str, &dyn ToString)]) -> Arguments {
    arguments
        .iter()
        .map(|(name, value)| ((*name).to_owned(), value.to_string()))
        .filter(|(_, value)| !value.is_empty())
        .collect()
}

reasons! {
    // Requests, permissions and command size.
    1 RequestIdReused: RequestReused, "the request id was already used for a different request; use a new id";
    2 CommandNeedsLevel { command: &'static str, needed: FeatureLevel, level: FeatureLevel }: Level,
        "the {command} command requires feature level {needed}, but the cluster is at level {level}";
    3 CallerNoControlNode { node: NodeId }: Denied, "node {node} is revoked, or is not a control node";
    4 CallerNotRegistered { node: NodeId }: Unauthenticated, "node {node} is not registered";
    5 TokenExpired { token: TokenId }: Unauthenticated, "the token {token} has expired";
    6 TokenUnknown: Unauthenticated, "the token is unknown; it may have been revoked";
    7 BootstrapOnlyFounds: Denied, "the bootstrap identity may only initialise an empty cluster";
    8 OnlyBootstrapFounds: Denied, "only the bootstrap identity may initialise a cluster";
    9 NotOpenToNodes { node: NodeId, operation: &'static str }: Denied,
        "node {node} may not {operation}; this requires an operator";
    10 OnlyForNodes { principal: PrincipalName, operation: &'static str }: Denied,
        "{principal} may not {operation}; control nodes do this automatically";
    11 TokenOnlyReads { principal: PrincipalName, operation: &'static str, permission: &'static str }: Denied,
        "the token for {principal} is read-only and may not {operation}; use a token with the {permission} permission";
    12 RoleMissing { principal: PrincipalName, operation: &'static str }: Denied,
        "{principal} may not {operation} here; a Super Administrator can grant it";
    13 ClusterNotFounded: Precondition, "the cluster is not initialised";
    14 RecordTooLarge { bytes: usize, max: usize }: TooLarge,
        "the resulting record is too large ({bytes} bytes, limit {max})";
    15 TooManyChanges { count: usize, max: usize }: TooLarge,
        "the request has too many changes ({count}, limit {max}); split it into smaller requests";
    16 ChangesTooLarge { bytes: usize, max: usize }: TooLarge,
        "the changes are too large ({bytes} bytes, limit {max}); split them into smaller requests";
    17 NoJob { job: JobId }: NotFound, "no job {job}; it may be finished";
    18 CallNotesTooLarge: InvalidArgument, "an audit note has too many calls, or a field that is too long";
    19 TooManyReads { count: usize, max: usize }: InvalidArgument,
        "{count} reads in one command; at most {max} are allowed";
    20 RequestAbandoned: Precondition,
        "another attempt of this request was rejected, so nothing was changed; to try again, use a new request id";

    // Accounts, stores and quotas.
    100 NoAccount { account: AccountId }: NotFound, "no account {account}";
    101 AccountExists { account: AccountId }: AlreadyExists, "account {account} already exists";
    102 TooManyAccounts { max: u32 }: QuotaExceeded,
        "the account limit has been reached ({max}, the most that a cluster supports)";
    103 NoStore { store: StoreId }: NotFound, "no store {store}";
    104 StoreIdTaken { store: StoreId }: AlreadyExists, "the store id {store} is taken";
    105 StoreExists { store: StoreName }: AlreadyExists, "a store named {store} already exists";
    106 StoreNotEmpty { store: StoreName }: Precondition,
        "the store {store} is not empty; delete its secrets first, or use force";
    107 StoreInUse {
        store: StoreName, bindings: List, more: Optional<usize>, draining: List, standing_in: List
    }: Precondition,
        "the store {store} is bound by {bindings}[ and {more} more]; unbind it first, or use force[. Replaced and \
         draining: {draining}][. Still serving because the new version fails to start: {standing_in}]";
    108 NoDeletedStore { store: StoreId }: NotFound, "no recoverable deleted store {store}";
    109 StoreBeingCleared { store: StoreName }: Precondition,
        "the store {store} is still being deleted; try again in a moment";
    110 DeletedStoreNameTaken { store: StoreName }: AlreadyExists,
        "a store named {store} already exists; undelete this one under a different name";
    111 StoreQuotaReached { count: u32, max: u32 }: QuotaExceeded,
        "the account has {count} of {max} stores; delete one, or raise the quota";
    112 SecretQuotaReached { count: u32, max: u32 }: QuotaExceeded,
        "the account has {count} of {max} secrets; delete some, or raise the quota";
    113 TokenQuotaReached { count: u32, max: u32 }: QuotaExceeded,
        "the account has {count} of {max} tokens; revoke some, or raise the quota";
    114 ValueQuotaTooLarge { bytes: u32, max: usize }: InvalidArgument,
        "the value size quota is too large ({bytes} bytes, limit {max})";
    115 NoQuotaNamed: InvalidArgument, "no limit was specified; specify at least one limit to change";
    116 NoLimitNamed: InvalidArgument, "no limit was specified";
    117 QuotaNeedsAccount: InvalidArgument,
        "the store, secret and value size limits are set per account; specify an account";
    118 UndeleteWindowTooLong { max_days: u64 }: InvalidArgument, "the undelete window cannot exceed {max_days} days";
    119 UndeleteLimitTooLarge { max_secrets: u32, max_bytes: u64 }: InvalidArgument,
        "the undelete limits cannot exceed {max_secrets} secrets and {max_bytes} bytes";
    120 VaultMountInUse { mount: String, store: StoreName }: Precondition,
        "changing how edges serve the mount {mount} would break Vault clients that read the bound store {store}";
    121 TooManyVaultMounts { max: usize }: QuotaExceeded,
        "the Vault mount limit has been reached ({max}, the most that an account supports)";
    122 InvalidVaultMount { max: usize }: InvalidArgument,
        "a mount must be a path of at most {max} bytes, without empty segments, and outside sys/ and auth/";
    123 ByteQuotaReached { bytes: u64, max: u64 }: QuotaExceeded,
        "the account would hold {bytes} of {max} bytes; delete secrets, old versions, consumers or Workers, or raise \
         the quota";
    124 ClusterFull { bytes: u64, max: u64 }: QuotaExceeded,
        "the cluster would hold {bytes} of {max} bytes; delete secrets or old versions, or raise its limit";
    125 VersionLimitInvalid { min: usize, max: usize }: InvalidArgument,
        "a store must keep from {min} to {max} versions";
    126 AccountNameTaken { account: AccountName }: AlreadyExists, "an account named {account} already exists";
    127 NoEnvironment { environment: EnvironmentName }: NotFound, "the account has no environment {environment}";
    128 EnvironmentMissing { environments: List, more: Optional<usize> }: InvalidArgument,
        "name an environment, or say that this is for all of them; the account has {environments}[ and {more} more]";
    129 EnvironmentsMixed { consumer: ConsumerRef, environment: EnvironmentName, other: EnvironmentName }: Precondition,
        "{consumer} would read from two environments, {environment} and {other}";
    130 MoveNeedsBothPlaces { place: String }: Denied,
        "changing a project or environment needs the roles admin and deployer in the old and the new place, and \
         this token lacks one for {place}";
    131 DomainOfEnvironment { domain: KeyDomain, environment: EnvironmentName }: Precondition,
        "the key domain {domain} has exactly the stores of the environment {environment}";
    132 EnvironmentHasStores { environment: EnvironmentName, count: usize }: Precondition,
        "the environment {environment} still has stores ({count}), counting deleted ones that can be undeleted";
    133 EnvironmentHasEdges { environment: EnvironmentName, holder: String }: Precondition,
        "the {holder} still has the environment {environment}";
    134 EnvironmentBusy: Precondition, "values are being re-encrypted, and may still need the environment's keys";
    135 EnvironmentChanged: Reseal, "the environment was changed while its keys were being encrypted";
    136 EnvironmentNeedsEdge { node: NodeName }: InvalidArgument,
        "{node} is not an active edge; control nodes hold all environments, and relays hold none";
    137 TooManyEdgesChanged { max: usize }: TooLarge, "one change can add or remove at most {max} edges";
    138 WorkerNeedsEnvironment { worker: WorkerName }: Precondition,
        "the Worker {worker} has no environment for its secrets: first create an app of its name, with an environment";
    139 OwnStoreElsewhere { store: String }: Precondition,
        "the store {store} is not in the environment that its name says, so it cannot take a Worker's secrets";
    140 ValuesLeaveEnvironment { store: StoreName, environment: EnvironmentName, to: String }: Precondition,
        "this moves the values of {store} out of {environment}, so the edges and roles of {to} could read them";
    141 CredentialOfOtherPlace { consumer: ConsumerRef, credential: String, creator: PrincipalName }: Precondition,
        "this would move the store, but {consumer} reads it with the {credential} from {creator}, who may not give \
         access in the new place";

    // Secrets.
    200 NoSecret { secret: SecretId }: NotFound, "no secret {secret} in this store";
    201 SecretExists { secret: SecretName }: AlreadyExists, "a secret named {secret} already exists in this store";
    202 SecretIdTaken { secret: SecretId }: AlreadyExists, "the secret id {secret} is taken";
    203 ValueIdTaken { value: ValueId }: AlreadyExists, "the value id {value} is taken; re-encrypt with a new id";
    204 ValueTooLarge { bytes: usize, max: usize }: TooLarge, "the value has {bytes} bytes; at most {max} are allowed";
    205 SecretNeedsScope: InvalidArgument, "a secret needs at least one scope";
    206 SecretCount { count: usize, max: usize }: InvalidArgument,
        "{count} secrets in one command; 1 to {max} are allowed";
    207 DeletionCount { count: usize, max: usize }: InvalidArgument,
        "{count} secrets in one command; 1 to {max} are allowed, without duplicates";
    208 SecretNamedTwice { secret: SecretName }: InvalidArgument,
        "{secret} is listed twice; give each secret one value";
    209 ReminderCount { reminders: usize, secrets: usize }: InvalidArgument,
        "{reminders} reminders for {secrets} secrets; give one for each";
    210 RotationOutOfRange: InvalidArgument, "the rotation interval must be between 1 minute and 100 years";
    211 VersionNotExpected { current: Version, secret: SecretName, expected: Version }: Precondition,
        "version {current} of {secret} is current, not {expected}; it may have been changed concurrently";
    212 NoVersion { secret: SecretName, version: Version }: NotFound, "{secret} has no version {version}";
    213 CopiedVersionGone { version: Version, secret: SecretName }: Precondition,
        "version {version} of {secret} was removed while it was being copied; try again";
    214 ResealedVersionGone { version: Version, secret: SecretName }: Precondition,
        "version {version} of {secret} has since been removed or re-encrypted";
    215 NothingToPromote { secret: SecretName }: Precondition, "{secret} has no candidate to promote";
    216 NothingToRevertTo { secret: SecretName }: Precondition, "{secret} has no previous version to revert to";
    217 NothingToDrop { secret: SecretName }: Precondition, "{secret} has no candidate to drop";
    218 SecretInUse {
        secret: SecretName, bindings: List, more: Optional<usize>, draining: List, standing_in: List
    }: Precondition,
        "{secret} is bound by {bindings}[ and {more} more]; unbind it first, or use force[. Replaced and \
         draining: {draining}][. Still serving because the new version fails to start: {standing_in}]";
    219 NoDeletedSecret { secret: SecretId }: NotFound,
        "no deleted secret {secret} in this store; it may have been destroyed";
    220 SecretBeingCleared { secret: SecretName }: Precondition,
        "{secret} is still being deleted; try again in a moment";
    221 DeletedSecretNameTaken { secret: SecretName }: AlreadyExists,
        "a secret named {secret} already exists in this store; copy it if you need it, then delete it";
    222 SecretNotDeleted { secret: SecretName }: Precondition, "{secret} is not deleted; delete it first";
    223 VersionIsCurrent { version: Version, secret: SecretName }: Precondition,
        "version {version} of {secret} is current, so it cannot be destroyed: first set a new value, or roll back";
    224 NoScopeToRemove { secret: SecretName, scope: Scope, scopes: List }: InvalidArgument,
        "{secret} has no scope {scope} to remove[; it has {scopes}]";
    225 LostAccessNotExpected: Precondition, "this change would cut off other consumers than its preview showed";
    226 VariableNeedsPlain { secret: SecretName }: Precondition,
        "{secret} is a plain variable that anyone with a role in its store can read, and this write is not marked \
         as plain";
    227 SecretNotPlain { secret: SecretName }: Precondition, "{secret} is a secret, and cannot become a plain variable";
    228 CopyNeedsScope { secret: SecretName }: Denied,
        "{secret} has no scopes, so it cannot be copied to another store";
    229 CopyChangesDomain { from: KeyDomain, to: KeyDomain }: Denied,
        "only a cluster Super Administrator may copy from the key domain {from} to {to}";
    230 CopyExposesKey { secret: SecretName }: Denied,
        "{secret} is only for gateways, so copying it also needs Admin in its own store";
    231 SecretIsRotated { secret: SecretName }: Precondition,
        "{secret} is rotated automatically, so it cannot be written, copied or deleted";
    232 SecretNotRotated { secret: SecretName }: Precondition, "{secret} is not rotated automatically";
    233 SecretNotRotatable { secret: SecretName, cause: &'static str }: Precondition,
        "{secret} cannot be rotated automatically: {cause}";
    234 RotationOvertaken: Precondition, "another rotator or an operator has changed this rotation";
    235 TooManyOldUsers { max: usize }: Precondition,
        "rotation has stopped, because {max} old users are waiting to be revoked";
    236 UserStillServed: Precondition, "this user may be in the current value or a candidate";
    237 NoRotatedUser: NotFound, "this rotation has no such user";
    238 VersionHasNoUser: Precondition,
        "that version's user may no longer exist, or does not match the other secrets of its group";
    239 UserOfOtherGroup: Precondition,
        "this user belongs to another rotation, or may be in its original value; rotate that first, with a prefix \
         of its own";
    240 UserLocked { user: String }: Precondition,
        "that version's user, {user}, is locked, and no rotator has unlocked it yet";
    241 ValueNotJsonObject { secret: SecretName, problem: String }: InvalidArgument,
        "{secret} is marked as a JSON object, but the new value {problem}";
    242 VersionNotJsonObject { secret: SecretName, version: Version }: Precondition,
        "version {version} of {secret} is not a JSON object, so it cannot be served while the secret is marked as one";
    243 SecretNotJsonObject { secret: SecretName }: Precondition,
        "{secret} is not marked as a JSON object, so it has no fields";
    244 SecretNotMarkable { secret: SecretName, cause: &'static str }: Precondition,
        "{secret} cannot be marked as a JSON object: {cause}";
    245 SecretChangedMeanwhile { secret: SecretName }: Reseal, "{secret} changed while this write was being prepared";
    246 FieldWriteEndsRollout { secret: SecretName, staged: Version }: Precondition,
        "version {staged} of {secret} is being rolled out, and this write would ship its changes in another way";
    247 FieldWriteBesideCandidate { secret: SecretName, candidate: Version, current: Version }: Precondition,
        "{secret} has the candidate version {candidate}, whose promotion would undo this change to version {current}";
    248 ConditionFailed { secrets: List, more: Optional<usize> }: Precondition,
        "the precondition failed for {secrets}[ and {more} more], so nothing was changed; read again, then decide";
    249 CandidateNotExpected { secret: SecretName, expected: Version }: Precondition,
        "version {expected} of {secret} is not its candidate";
    250 NamesChangedMeanwhile: Reseal, "a secret was created or deleted while this write was being prepared";
    251 DeletionBesideRollout { secrets: List, more: Optional<usize> }: Precondition,
        "a rollout plan applies to {secrets}[ and {more} more], but deletions take effect at once; send them \
         separately, or skip the plan";
    252 NothingToDelete { secrets: List, more: Optional<usize> }: NotFound,
        "cannot delete {secrets}[ and {more} more]: no such secret in this store";
    253 PlanOutdated: Precondition, "one of these names has changed since the plan was made, so nothing was changed";
    254 TooManyIngredients { secret: SecretName, max: usize }: TooLarge,
        "{secret} is built from more than {max} other secrets";
    255 NoChange { change: Position }: NotFound, "the app's own store has no change {change} in its history";
    256 UndoOvertaken { secrets: List, more: Optional<usize>, change: Position }: Precondition,
        "cannot revert {change}, because these have changed since: {secrets}[ and {more} more]. Nothing was changed";
    257 UndoVersionGone { secrets: List, more: Optional<usize>, change: Position }: Precondition,
        "cannot revert {change}, because the earlier values of these are gone: {secrets}[ and {more} more]. Nothing \
         was changed";
    258 UndoOfRotated { secrets: List, more: Optional<usize>, change: Position }: Precondition,
        "cannot revert {change}, because these belong to a rotator: {secrets}[ and {more} more]. Nothing was changed";
    259 NothingToUndo { change: Position }: Precondition, "the change {change} has already been reverted";
    260 SecretIntoVariable { secret: SecretName }: Precondition,
        "{secret} is a secret in the source and a plain variable in the target, so copying it would reveal it";
    261 TooManyReferences { max: usize }: TooLarge,
        "the store's values would have more than {max} references to other secrets, directly or not";
    262 ExemptBesideRollout { secrets: List, more: Optional<usize> }: Precondition,
        "the store's rollout plan applies to this write, but not to {secrets}[ and {more} more], which would change \
         at once; write them separately, or give the write a plan of its own or none";
    263 ScopesBesideRollout { secret: SecretName }: Precondition,
        "a rollout plan applies to this write, but the new scopes of {secret} would apply at once; change them \
         separately, or skip the plan";
    264 SecretInRollout { secret: SecretName }: Precondition,
        "{secret} is being rolled out, so it differs between edges; promote or abort its rollout first";
    265 BuiltValueOutdated { secrets: List, more: Optional<usize>, ingredient: SecretName }: Precondition,
        "{secrets}[ and {more} more] would still contain the old value of {ingredient}, so nothing was changed";

    // Consumers and bindings.
    300 NoConsumer { consumer: ConsumerRef }: NotFound, "no consumer {consumer}; create it first";
    301 ConsumerExists { consumer: ConsumerRef }: AlreadyExists, "the consumer {consumer} already exists";
    302 TooManyConsumers { max: u32 }: QuotaExceeded,
        "the consumer limit has been reached ({max}, the most that an account supports)";
    303 NoConsumerToken { consumer: ConsumerRef, token: TokenId }: NotFound, "{consumer} has no token {token}";
    304 TooManyConsumerTokens { consumer: ConsumerRef, max: u32 }: QuotaExceeded,
        "{consumer} has reached the token limit ({max}, the most that a consumer supports); revoke one";
    305 NoBinding { consumer: ConsumerRef, binding: BindingName }: NotFound,
        "{consumer} has no binding named {binding}";
    306 BindingExists { consumer: ConsumerRef, binding: BindingName }: AlreadyExists,
        "{consumer} already has a different binding named {binding}; unbind it first, or replace it";
    307 TooManyBindings { consumer: ConsumerRef, max: u32 }: QuotaExceeded,
        "{consumer} has reached the binding limit ({max}); unbind some";
    308 BindingShadows { consumer: ConsumerRef, binding: BindingName }: Denied,
        "{consumer} already reads {binding} from a store where this token lacks permission to bind; choose \
         another name";
    309 BindingNamesTwoStores: InvalidArgument, "the binding refers to two different stores";
    310 ScopeMissing { secret: SecretName, scope: Scope, consumer: ConsumerRef }: Denied,
        "{consumer} may not read {secret} yet: the secret lacks the scope {scope}";
    311 ConsumerReadsOtherStores { consumer: ConsumerRef }: Denied,
        "{consumer} reads stores in which this token may not bind, so it may not change what {consumer} gets";

    // Apps.
    320 NoApp { consumer: ConsumerRef }: NotFound, "there is no app {consumer}";
    321 AppExists { consumer: ConsumerRef }: AlreadyExists, "the app {consumer} already exists";
    322 AppNameInUse { name: StoreName }: AlreadyExists, "a store or consumer named {name} is already in use";
    323 AppNameInvalid: InvalidArgument, "an app's name must also be valid for a store and a binding";
    324 AppStoreLacksScope { store: StoreName, scope: Scope }: AlreadyExists,
        "the store {store} exists without the scope {scope}; choose another name, or edit the store's scopes";
    325 NameNotRisky: InvalidArgument, "only a variable name that is withheld by default can be allowed";
    326 NameReserved: InvalidArgument, "names that begin with CINNABAR cannot be allowed";
    327 TooManyAllowedNames { max: usize }: QuotaExceeded,
        "the limit of allowed names has been reached ({max}, the most that an app can have)";
    328 AllowedValueNeedsBind { secret: SecretName, consumer: ConsumerRef }: Denied,
        "{secret} changes how {consumer} runs, so changing it also needs the role deployer in every store that the app \
         reads";
    329 EmptyValueHidesShared { secrets: List, more: Optional<usize>, consumer: ConsumerRef }: Precondition,
        "empty values would hide shared values from {consumer}: {secrets}[ and {more} more]";
    330 NoDeletedApp { consumer: ConsumerRef }: NotFound, "there is no deleted app {consumer} that can be undeleted";
    331 AppStoreGone { consumer: ConsumerRef }: Precondition,
        "the store of {consumer} was deleted separately, or its secrets have been destroyed";
    332 TooManyContestedNames { max: usize }: Precondition,
        "an app would have to remember the original store of more than {max} names; unbind a store that it shares";
    333 VariableAmbiguous { variable: String, secrets: List }: Precondition,
        "several secrets would supply an app's variable {variable}, so the app could not get it: {secrets}";
    334 AppReadsOtherStores { consumer: ConsumerRef }: Denied,
        "this would give access to all that {consumer} reads, so it needs the role deployer in each of those stores";
    335 FormerName { name: String, app: ConsumerRef }: AlreadyExists,
        "{name} is a former name of {app}, and programs or the rules on their machines may still use it";
    336 TooManyFormerNames { max: usize }: QuotaExceeded, "an app can have at most {max} former names";
    337 NameReservedForStore { name: StoreName }: InvalidArgument, "Cinnabar itself manages the store {name}";
    338 NameOfOthers { consumer: ConsumerRef }: Denied,
        "{consumer} is a consumer, an uploaded Worker or a deleted app outside your apps, so this needs a role for \
         the whole account";

    // Operator tokens and members.
    400 NoToken { token: TokenId }: NotFound, "no token {token}";
    401 TokenExists { token: TokenId }: AlreadyExists, "the token {token} already exists";
    402 ExpiryInPast: InvalidArgument, "the token's expiry time is in the past";
    403 TooManyTokens { max: u32 }: QuotaExceeded,
        "the operator token limit has been reached ({max}, the most that a cluster supports); revoke unused tokens";
    404 TokenRoleCount { count: usize, max: usize }: InvalidArgument,
        "the token has {count} roles; it needs from 1 to {max}";
    405 ReachTooLong { count: usize, max: usize }: InvalidArgument,
        "the token is restricted to too many accounts or stores ({count}, limit {max})";
    406 GraceNeedsNewId: InvalidArgument,
        "a token that keeps its id replaces the old one immediately; omit the grace period, or use a new id";
    407 LastAdministratorToken: Precondition,
        "this is the cluster's last Super Administrator token; create another one first";
    408 NoAdministratorLeft: Precondition,
        "this would leave the cluster without a Super Administrator token; create another one first";
    409 NoMember { member: PrincipalName }: NotFound, "no member {member}; create it first";
    410 MemberExists { member: PrincipalName }: AlreadyExists, "the member {member} already exists";
    411 TooManyMembers { max: u32 }: QuotaExceeded,
        "the member limit has been reached ({max}, the most that a cluster supports); delete unused members";
    412 TooManyMemberTokens { member: MemberRef, max: usize }: QuotaExceeded,
        "{member} has reached the token limit ({max}, the most that a member can have); revoke one";
    413 TooManyRoles { member: MemberRef, max: usize }: QuotaExceeded,
        "{member} has reached the role limit ({max}, the most that a member can have)";
    414 RoleNotHeld { member: MemberRef, role: &'static str }: NotFound,
        "{member} does not have the {role} role on that resource";
    415 ClusterBeyondHome { member: MemberRef }: InvalidArgument,
        "the member {member} can have roles and tokens only in its own account, and not for the whole cluster";
    416 AccountBeyondHome { member: MemberRef, account: AccountId }: InvalidArgument,
        "the member {member} can have roles and tokens only in its own account, and not for account {account}";
    417 StoreBeyondHome { member: MemberRef, store: StoreId }: InvalidArgument,
        "the member {member} can have roles and tokens only in its own account, and not for store {store}";
    418 SessionNeedsToken: Denied, "only an operator token can be used to sign in to the dashboard";
    419 SignInCodeInvalid: Unauthenticated,
        "the sign-in link is not valid; links are single-use and expire after one minute";
    420 ReadBeyondReach { consumer: ConsumerRef }: Denied,
        "{consumer} reads secrets outside the reach of this token";
    421 EffectsNotExpected: Precondition, "someone else has changed this since the preview";
    422 TakeOverOfOtherToken: InvalidArgument, "you can take over only the token that you are using";
    423 OtherAdministratorsLeft { count: usize }: Precondition,
        "other Super Administrator tokens are valid ({count}); have one of them roll yours, or revoke them first";
    424 ListedByOtherFile { object: String, file: String }: Precondition, "the {object} belongs to the file {file}";
    425 FileMalformed { max: usize, max_bytes: usize }: InvalidArgument,
        "a file's name has 1 to {max_bytes} bytes, and one call records 1 to {max} objects of its account";
    426 RoleLastsLonger { member: MemberRef, role: &'static str }: Precondition,
        "{member} already has the role {role} there for longer; to shorten it, revoke it first";
    427 OutlivesCaller { left: String }: Denied,
        "this would outlive your own access, which expires in {left}; set a shorter lifetime";
    428 RoleOutlivesCaller { left: String }: Denied,
        "the role would outlive your own, which expires in {left}";
    429 NeedsLastingAccess { left: String }: Denied,
        "what this changes cannot expire, but your own access to it does in {left}";
    430 AccessSuspended: Denied,
        "a restore has suspended operator access, because some may have been revoked after its backup; review \
         and confirm it with the restore's token, which is in the restored node's data directory";

    // The cluster, its nodes and its signers.
    500 ClusterExists: AlreadyExists, "the cluster is already initialised";
    501 FoundersShareKey: InvalidArgument, "two of the initial nodes have the same public key";
    502 RecoveryKeyLength: InvalidArgument, "the recovery key's public encryption key is empty or too long";
    503 SettingsOfOtherCluster: InvalidArgument, "the initial settings have a different cluster id";
    504 SettingsWithoutLevel: InvalidArgument, "the initial settings have no feature level";
    505 SettingsValueTooLarge: InvalidArgument, "the initial settings exceed the maximum value size";
    506 SettingsWithoutKeyUses: InvalidArgument, "the initial settings allow zero uses per data key";
    507 SettingsNotInitial: InvalidArgument, "the initial settings must start at era 0 and signer set 1";
    508 LevelNotNext { level: FeatureLevel, to: FeatureLevel }: Precondition,
        "the feature level cannot change from {level} to {to}; raise it one level at a time";
    509 NodeBelowLevel { node: NodeName, level: FeatureLevel, to: FeatureLevel }: Level,
        "control node {node} reports feature level {level}, not {to}; upgrade and start it first";
    510 LevelUnknown { max: FeatureLevel, to: FeatureLevel }: Level,
        "this build supports feature levels up to {max}, not {to}; upgrade all nodes first";
    511 NoNode { node: NodeId }: NotFound, "no node {node}";
    512 NodeIdTaken { node: NodeId }: AlreadyExists, "node {node} is already registered; node ids are never reused";
    513 NodeKeyTaken { node: NodeName }: AlreadyExists,
        "the public key was already registered by node {node}; each node needs a unique key";
    514 NodeNameTaken { node: NodeName }: AlreadyExists, "a node named {node} is already registered";
    515 TooManyNodes { max: u32 }: QuotaExceeded,
        "the node limit has been reached ({max}, the most that a cluster supports)";
    516 NodeKeyLength { node: NodeId }: InvalidArgument, "node {node} has a key that is empty or too long";
    517 TooManyLabels { max: usize, max_bytes: usize }: InvalidArgument,
        "a node can have at most {max} labels, with names and values of up to {max_bytes} bytes each";
    518 AddressNeedsControlNode: InvalidArgument, "only control nodes have an address in the registry";
    519 AddressLength: InvalidArgument, "the node's address is empty or too long";
    520 MembershipNoteTooLarge: InvalidArgument,
        "the membership change's address or reason is too long for the audit log";
    521 NodeRevoked { node: NodeId }: Precondition, "node {node} is revoked";
    522 NodeRevokedAlready { node: NodeId }: Precondition, "node {node} is already revoked";
    523 LastControlNode { node: NodeId }: Precondition,
        "node {node} is the last control node; the cluster needs at least one";
    524 RevocationRepeatsDomain: InvalidArgument, "a revocation can include only one new epoch per key domain";
    525 EnvelopeForRevokedNode { node: NodeId }: InvalidArgument,
        "the new epoch includes a wrapped KEK for node {node}, which is being revoked";
    526 RevocationNeedsEpoch { node: NodeId, domain: KeyDomain }: InvalidArgument,
        "node {node} can decrypt the active KEK in key domain {domain}; its revocation must include a new epoch";
    527 RevocationNeedsSigners { node: NodeId }: InvalidArgument,
        "node {node} is a signer; its revocation must include a signer set without it";
    528 SignerSetNotNext { version: u32, current: u32 }: Precondition,
        "signer set {version} does not follow the current set, {current}";
    529 SignerSetNotSigned { version: u32, count: usize, current: u32, needed: u32 }: InvalidArgument,
        "signer set {version} has {count} valid signatures from set {current}; {needed} distinct signers are required";
    530 SignerSetMalformed { max: usize }: InvalidArgument,
        "a signer set needs 1 to {max} members in ascending node id order, and a threshold between 1 and the \
         member count";
    531 SignerNoControlNode { node: NodeId }: InvalidArgument, "signer {node} is revoked, or is not a control node";
    540 ControlNodeCannotLeave { node: NodeName }: Precondition, "{node} is a control node and can only be revoked";

    // Issuers, rules, logins and admissions.
    548 LoginMakesNoRule: Denied,
        "a login cannot add or replace issuers or rules, because their tokens would outlive it; use an ordinary token";
    549 LoginAdmitsNoControlNode: Denied,
        "a login cannot enrol a control node, because control nodes can create tokens; use an ordinary token";
    550 NoIssuer { issuer: IssuerName }: NotFound, "no issuer {issuer}";
    551 IssuerExists { issuer: IssuerName }: AlreadyExists, "the issuer {issuer} already exists";
    552 IssuerDiffers { issuer: IssuerName }: Precondition,
        "replacing the issuer {issuer} cannot change its URL, remove its preset, or add or remove a client id";
    553 IssuerChanged { issuer: IssuerName }: Precondition,
        "the issuer {issuer} was changed while its keys were being fetched";
    554 TooManyIssuers { max: usize }: QuotaExceeded,
        "the issuer limit has been reached ({max}, the most that a cluster supports)";
    555 NoRule { rule: RuleRef }: NotFound, "no rule {rule}";
    556 RuleExists { rule: RuleRef }: AlreadyExists, "the rule {rule} already exists";
    557 TooManyRules { max: usize }: QuotaExceeded,
        "the rule limit has been reached ({max}, the most that a cluster supports)";
    558 RuleTooWide { claims: List }: InvalidArgument,
        "this rule is too broad and could match untrusted identities; add one of these claims: {claims}";
    559 ClaimsMalformed { max: usize, max_bytes: usize }: InvalidArgument,
        "a rule can have at most {max} claims, with names and values of 1 to {max_bytes} bytes; `*` may only \
         follow a prefix";
    560 LoginTermsInvalid { max_hours: u64, max: u32 }: InvalidArgument,
        "the login lifetime must be between 1 second and {max_hours} hours, and the concurrent and per-minute \
         login limits between 1 and {max}";
    561 AdmissionNeedsKubernetes: InvalidArgument, "only an issuer with the kubernetes preset can admit edges";
    562 TooManyLogins { rule: RuleRef, max: u32 }: QuotaExceeded,
        "the rule {rule} allows {max} concurrent logins; wait for one to expire";
    563 LoginsTooFast { rule: RuleRef, max: u32 }: QuotaExceeded,
        "the rule {rule} allows {max} logins per minute; try again later";
    564 LoginMakesNoToken: Denied,
        "a login cannot create or roll operator tokens, because they could outlive it; use an ordinary token";
    565 TokenOutlivesLogin { seconds: u64 }: Denied,
        "the new token would outlive this login, which expires in {seconds} s; set a shorter lifetime, or use an \
         ordinary token";
    566 MachineRevoked { node: NodeId }: Denied,
        "this machine's edge (node {node}) was revoked; only a new Kubernetes node can join";
    567 PodTokenSpent: Unauthenticated,
        "the pod's token has expired or has already admitted an edge; retry after the token is refreshed";
    568 LoginCannotBeRolled: Precondition, "a login token cannot be rolled; revoke it, or let it expire";
    569 IssuerHasTwin { issuer: IssuerName }: AlreadyExists, "the issuer {issuer} has the same URL and keys";
    597 NewUrlNeedsClientSecret { issuer: IssuerName }: Precondition,
        "the client secret of the issuer {issuer} is not sent to a new URL: supply it again with the URL";

    // Rollouts.
    570 TooManyStages { max: usize }: InvalidArgument, "a plan can have at most {max} stages";
    571 SharesNotRising: InvalidArgument, "the stage percentages must be between 1% and 100%, and strictly increasing";
    572 StageLabelLength { max_bytes: usize }: InvalidArgument,
        "a stage label needs a key; the key and value are limited to {max_bytes} bytes each";
    573 SoakOutOfRange { max_days: u64 }: InvalidArgument,
        "the soak time must be above zero, and at most {max_days} days";
    574 NoEdgeWithLabel { label: String, domain: KeyDomain }: Precondition,
        "no edge in key domain {domain} has the label {label}";
    575 RolloutNotRunning { rollout: Position }: Precondition, "the rollout {rollout} is not running";
    576 RolloutNotDue { rollout: Position }: Precondition, "the rollout {rollout} is not ready to advance";
    577 TooManyTrials { count: usize, max: usize }: InvalidArgument,
        "{count} reports in one command; at most {max} are allowed";
    578 TooManyStaged { count: usize, max: usize }: QuotaExceeded,
        "this store would have too many secrets in rollouts ({count}, limit {max}); promote or abort some \
         rollouts, or write without a plan";
    579 StagedVersionNotExpected { staged: Version, secret: SecretName, expected: Version }: Precondition,
        "version {staged} of {secret} is being rolled out, but this write expects version {expected}; it may have \
         been changed concurrently";
    580 NothingToRetry { secret: SecretName, version: Version }: Precondition,
        "version {version} of {secret} is not a dropped candidate";
    581 RetryNeedsPlan { secret: SecretName }: InvalidArgument,
        "the dropped candidate of {secret} has no rollout plan: specify the stages";

    // Read grants, SSO options and node key replacement.
    582 NoReadGrant { consumer: ConsumerRef, member: PrincipalName }: NotFound, "{member} has no grant for {consumer}";
    583 ReadGrantExists { consumer: ConsumerRef, member: PrincipalName }: AlreadyExists,
        "{member} already has a grant for {consumer}; revoke it to change its expiry";
    584 TooManyReadGrants { consumer: ConsumerRef, max: usize }: QuotaExceeded,
        "grant limit reached for {consumer} ({max})";
    585 ReadNotGranted { consumer: String, member: PrincipalName }: Denied,
        "{member} has no active grant to read as {consumer}";
    586 ReadNeedsLogin: Denied,
        "only an OIDC login, or a member token that was created to use read grants, can read under a grant";
    587 GrantOutlivesLogin { seconds: u64 }: Denied,
        "a login cannot create a grant that outlives it; set an expiry within {seconds} seconds, or use an \
         ordinary token";
    588 IssuerNotForPeople { issuer: IssuerName }: InvalidArgument,
        "this option is for SSO, and the issuer {issuer} has no client id";
    589 PresetHasOwnClaims { preset: &'static str }: InvalidArgument,
        "the identifying claims of the preset {preset} cannot be changed";
    590 NodeKeysChanged { node: NodeId }: Precondition, "node {node} has since registered different keys";
    591 RuleNeedsMember { issuer: IssuerName }: InvalidArgument,
        "{issuer} is an SSO issuer, so its rules must map to a member";
    592 EmailNotVerified: InvalidArgument,
        "users may be able to choose their email address; also require email_verified=true";
    593 RuleLacksPresetClaim { rule: RuleRef, claims: List }: Precondition,
        "the rule {rule} has none of the new preset's claims ({claims})";
    594 NoLogins: NotFound, "nobody with this name or subject is signed in";
    595 TokenIsNoLogin: Precondition,
        "this token did not come from a sign-in, and may be the only copy, so it was kept";
    596 RuleNeedsPreset { preset: &'static str }: InvalidArgument,
        "these are claims of {preset}, where a released name can be taken by anyone; the issuer needs the preset \
         {preset}";

    // Joining, and the certificate authority.
    600 JoinTokenNeedsOperator: Denied, "only an operator can create join tokens";
    601 NoJoinToken { token: TokenId }: NotFound, "no join token {token}";
    602 JoinTokenExists { token: TokenId }: AlreadyExists, "the join token {token} already exists";
    603 TooManyJoinTokens { max: usize }: QuotaExceeded,
        "the join token limit has been reached ({max}, the most that a cluster supports); expired tokens are \
         removed after a day";
    604 JoinTokenLifetime { max_hours: u64 }: InvalidArgument,
        "a join token must expire in the future, and within {max_hours} hours";
    605 JoinTokenUses { max: u32, count: u32 }: InvalidArgument,
        "a join token admits from 1 to {max} nodes, not {count}";
    606 NamedJoinTokenUses: InvalidArgument, "a join token with a node name can be used only once";
    607 JoinTokenInvalid: Unauthenticated, "the join token is not valid: it may be used up, expired or revoked";
    608 JoiningIdTaken { node: NodeId }: Precondition, "node {node} is already registered; retry with the next free id";
    609 NodeDiffersFromToken: InvalidArgument, "the node's role, name or labels do not match its join token";
    610 RelayWithEnvelope: InvalidArgument, "a relay cannot be given a wrapped KEK";
    611 ControlNodeNotSigner: InvalidArgument, "a joining control node must be in the next signer set";
    612 KeysDoNotFitRole: InvalidArgument,
        "the CA key and signer set membership are required for control nodes, and not allowed for other roles";
    613 AuthorityMalformed { max_bytes: usize }: InvalidArgument,
        "the CA needs a certificate and one wrapped key per recipient, each up to {max_bytes} bytes";
    614 AuthorityNotExposed: Denied, "a node may rotate the CA only after a node that held the CA key is revoked";
    615 AuthorityNotNext { authority: u32, current: u32 }: Precondition,
        "CA {authority} does not follow the issuing CA, {current}";
    616 AuthorityNotCrossSigned: InvalidArgument, "the new CA is not cross-signed by the previous CA";
    617 AuthorityForStranger { recipient: String }: Precondition,
        "the new CA key is encrypted for {recipient}, which must not have it";
    618 AuthorityLacksRecipient { recipient: String }: Precondition,
        "the new CA key is not encrypted for {recipient}, which held the previous key";
    619 AuthorityChanged { current: u32, authority: u32 }: Precondition,
        "the issuing CA is now {current}, not {authority}";
    620 NoFormerAuthority: Precondition, "no previous CA is still trusted; there is nothing to finish";
    621 NodesLackCertificate { count: usize, nodes: List, more: Optional<usize> }: Precondition,
        "{count} nodes have no certificate from the new CA yet: {nodes}[ and {more} more]. Wait for them, or use \
         force: they can then connect only to renew their certificates";
    622 FormerAuthorityNotDue: Precondition, "no previous CA is due for removal";
    623 NoAuthority { authority: u32 }: InvalidArgument, "there is no CA {authority}";
    624 KeyOfOtherAuthority { authority: u32, current: u32 }: Precondition,
        "the supplied key belongs to CA {authority}, but the issuing CA is {current}";

    // Data keys and key epochs.
    700 DataKeyNotCurrent: Reseal, "the value is encrypted with an outdated data key";
    701 DataKeyExposed: Reseal, "the value's data key predates a revocation, KEK rotation or re-encryption";
    702 DataKeyUsedUp: Reseal, "the value's data key has reached its usage limit";
    703 DataKeyOfOtherDomain { domain: KeyDomain }: InvalidArgument,
        "the value's data key is not wrapped for the key domain {domain}";
    704 DataKeyReplaced: Precondition, "the data key was rotated concurrently";
    705 NoDataKey { key: DekId }: NotFound, "no data key {key}";
    706 DataKeyIdTaken { key: DekId }: AlreadyExists, "the data key id {key} is taken";
    707 DataKeyCount { count: usize, max: usize }: InvalidArgument,
        "{count} data keys in one command; 1 to {max} are allowed";
    708 WrapCount { max: usize }: InvalidArgument, "a data key must be wrapped for 1 to {max} key domains, once each";
    709 WrapLength { bytes: usize, max: usize }: InvalidArgument,
        "a wrapped data key has {bytes} bytes; 1 to {max} are allowed";
    710 EpochNotActive { active: KekEpoch, domain: KeyDomain, epoch: KekEpoch }: Precondition,
        "the active epoch in key domain {domain} is {active}, not {epoch}";
    711 NoActiveEpoch { domain: KeyDomain }: InvalidArgument, "the key domain {domain} has no active epoch";
    712 NoEpoch { domain: KeyDomain, epoch: KekEpoch }: NotFound, "the key domain {domain} has no epoch {epoch}";
    713 EpochNotNext { epoch: KekEpoch, domain: KeyDomain, newest: String }: Precondition,
        "epoch {epoch} does not follow the latest epoch in key domain {domain} ({newest})";
    714 EpochAnnounced { epoch: KekEpoch, domain: KeyDomain }: Precondition,
        "epoch {epoch} in key domain {domain} is already announced; activate or retire it first";
    715 TooManyEpochs { max: usize }: Precondition,
        "the key epoch limit has been reached ({max}); an unlocked leader removes old epochs, so try again in a minute";
    716 EpochInUse { epoch: KekEpoch, domain: KeyDomain, count: u64 }: Precondition,
        "epoch {epoch} in key domain {domain} still wraps {count} data keys; rewrap them first";
    717 EpochInOtherState { epoch: KekEpoch, domain: KeyDomain, state: String }: Precondition,
        "this operation is not allowed while epoch {epoch} in key domain {domain} is {state}";
    718 TooManyEnvelopes { count: usize, max: usize }: TooLarge,
        "there are too many wrapped KEKs ({count}, limit {max})";
    719 EnvelopeLength { bytes: usize, max: usize }: InvalidArgument,
        "a wrapped KEK has {bytes} bytes; 1 to {max} are allowed";
    720 NodeMayHoldNoKey { node: NodeId }: Precondition,
        "node {node} cannot hold a KEK: it is unknown, revoked or a relay";
    721 NoDomain { domain: KeyDomain }: NotFound, "no key domain {domain}";
    722 DomainExists { domain: KeyDomain }: AlreadyExists, "a key domain named {domain} already exists";
    723 TooManyDomains { max: usize }: QuotaExceeded,
        "the key domain limit has been reached ({max}, the most that a cluster supports)";
    724 ValueOfOtherDomain { sealed_in: KeyDomain, domain: KeyDomain }: Reseal,
        "the value is encrypted for key domain {sealed_in}, but its store belongs to {domain}";
    725 NodeOutsideDomain { node: NodeId, domain: KeyDomain }: InvalidArgument,
        "node {node} is not in key domain {domain} and cannot hold its KEKs";
    726 DomainsNeedEdge: InvalidArgument,
        "only edge join tokens can specify key domains; control nodes hold all domains, and relays hold none";
    727 NoDomainNamed: InvalidArgument, "an edge must hold at least one key domain";
    736 KekInterval { min_days: u64, max_days: u64 }: InvalidArgument,
        "the KEK rotation interval must be between {min_days} and {max_days} days, or never";
    737 NoKekRotation: Precondition, "no KEK rotation is in progress";
    738 KekRotationUnfinished { domain: KeyDomain }: Precondition, "an old KEK in key domain {domain} is still in use";
    739 ResealMovedOn: Precondition, "this re-encryption step is stale: the job has advanced, finished or restarted";
    740 ResealChangesValue { secret: SecretId }: InvalidArgument,
        "re-encryption changed the length of a value in secret {secret}";
    741 EpochOvertaken { epoch: KekEpoch, domain: KeyDomain }: Precondition,
        "epoch {epoch} in key domain {domain} cannot be activated because a newer epoch is active";
    751 EpochNotSealedForRecovery { epoch: KekEpoch, domain: KeyDomain }: Precondition,
        "epoch {epoch} in key domain {domain} is not wrapped for a recovery key";
    752 EpochNotSealedForNode { epoch: KekEpoch, domain: KeyDomain, node: NodeId }: Precondition,
        "epoch {epoch} in key domain {domain} is not yet wrapped for control node {node}";
    753 RecoveryKeyChanged: Precondition, "the cluster's recovery key has just been replaced";
    754 RecoveryKeyReused: InvalidArgument, "the cluster has had that recovery key before";
    755 RecoveryEnvelopesStale: Reseal, "the KEKs or the CA changed while they were being wrapped for the recovery key";
    756 RecoveryStepNotDue: Precondition, "the replacement of the recovery key has no step that is due";
    757 RecoveryKeyUsed: Denied,
        "the recovery key has issued a token, so only an administrator or a control node from before that can replace it";

    // Workers.
    800 NoWorker { worker: WorkerName }: NotFound, "no Worker {worker}";
    801 NoWorkerVersion { worker: WorkerName, version: WorkerVersionId }: NotFound,
        "the Worker {worker} has no version {version}";
    802 DeployNeedsOperator: Denied, "only an operator can deploy Workers";
    803 TooManyWorkers { max: usize }: QuotaExceeded,
        "the Worker limit has been reached ({max}, the most that an account supports); delete unused Workers";
    804 TooManyTags { max: usize }: TooLarge, "a Worker can have at most {max} tags";
    805 TooManyRoutes { max: usize }: TooLarge, "a Worker can have at most {max} routes";
    806 RouteTaken { route: String, worker: WorkerName }: AlreadyExists,
        "the route {route} belongs to the Worker {worker}; redeploy that Worker without the route first";
    807 VersionLimitTooLarge { max: u64 }: InvalidArgument, "the version size limit cannot exceed {max} bytes";
    808 KeptVersionCount { max: u32 }: InvalidArgument,
        "the number of retained Worker versions must be between 2 and {max}";
    809 ScriptTooLarge { bytes: u64, max: u64 }: TooLarge, "the script has {bytes} bytes; the account allows {max}";
    810 TooManyModules { count: usize, max: usize }: TooLarge,
        "the script has {count} modules; at most {max} are allowed";
    811 TooManyWorkerBindings { count: usize, max: usize }: TooLarge,
        "the script has {count} bindings; at most {max} are allowed";
    812 MainModuleMissing: InvalidArgument, "the main module is missing from the upload";
    813 BindingNameEmpty: InvalidArgument, "a binding has no name";
    814 BindingNameTooLong { binding: String, bytes: usize, max: usize }: InvalidArgument,
        "the binding {binding}: a binding name has {bytes} bytes, at most {max} are allowed";
    815 BindingNameInvalid { binding: String, character: String, place: usize }: InvalidArgument,
        "the binding {binding}: a binding name has {character} at position {place}; use only letters, digits (not \
         first), '_' and '$'";
    816 ShareCount { max: usize }: InvalidArgument, "a deployment must have 1 to {max} versions";
    817 SharesNotWhole: InvalidArgument, "the version percentages must add up to 100%";
    818 VersionNamedTwice: InvalidArgument, "the deployment lists a version twice";
    819 SecretsChanged { secrets: List }: Precondition,
        "this version would undo later changes to the Worker's secrets: {secrets}";
    820 BoundSecretDeleted { binding: String, secret: SecretName }: Precondition,
        "the binding {binding}: the secret {secret} was deleted; deploy with one that exists";
    821 OwnValueDeleted { binding: String }: Precondition,
        "the binding {binding}: its value was deleted; set it again, or delete it";
    822 ScriptQuotaReached { bytes: u64, max: u64 }: QuotaExceeded,
        "the account's Worker scripts would exceed the quota ({bytes} bytes, limit {max}); delete Workers, or \
         keep fewer versions";
    823 OwnSecretQuotaReached { bytes: u64, max: u64 }: QuotaExceeded,
        "the account's Worker secrets would exceed the quota ({bytes} bytes, limit {max}); delete Workers, or \
         keep fewer versions";
    824 SecretOfOtherWorker { secret: SecretName, worker: WorkerName, binding: String }: AlreadyExists,
        "the secret {secret} belongs to the Worker {worker}; choose a name other than {binding}";
    825 OwnSecretChanged: Reseal, "the Worker secret was created or deleted while its value was being encrypted";
    826 OwnStoreChanged: Reseal,
        "the store for Worker secrets was created or deleted while a value was being encrypted";
    827 TooManyOwnSecrets { count: usize, max: usize }: QuotaExceeded,
        "the Worker would have too many secrets ({count}, limit {max}); move some to a store";
    828 TooManyKeptSecrets { max: usize }: QuotaExceeded,
        "the Worker's retained versions refer to more than {max} Worker secrets; keep fewer versions";
    829 NothingToBuildOn: NotFound, "the Worker has no previous version to inherit from";
    830 BindingNamedTwice { binding: String }: AlreadyExists,
        "Binding '{binding}' already exists: give each binding a unique name";
    831 BindingNoOwnSecret { binding: String }: AlreadyExists,
        "Binding '{binding}' already exists, and is not a Worker secret: remove it and deploy first";
    832 NothingToInherit { bindings: List }: InvalidArgument,
        "the newest version lacks bindings that the upload inherits: {bindings}";
    833 NoOwnSecret { binding: String }: NotFound, "the Worker has no secret named '{binding}'";
    834 CompatibilityDateTooOld { earliest: &'static str }: InvalidArgument,
        "compatibility_date must be {earliest} or later, because the script reads secrets with `get()`";
    835 NewestNotDeployed: Precondition,
        "the newest version of this Worker does not serve all traffic, and a new secret would deploy it";
    836 OwnSecretPinned { secret: SecretName, worker: WorkerName, binding: String }: Precondition,
        "{secret} stores the secret {binding} for the Worker {worker}, which would keep the old value; change it \
         through the Worker";
    837 OwnSecretsNotStaged: Precondition,
        "the store for Worker secrets cannot have a rollout plan, because its secrets change with Worker deployments";

    // Protected environments and proposals.
    900 ApprovalNeeded { environment: EnvironmentName, object: String }: Denied,
        "the environment {environment} is protected, so a second person must approve this change to {object}";
    901 NothingToApprove: Precondition,
        "this request changes nothing that needs approval, so it cannot be proposed. Nothing was done";
    902 CannotBeProposed { command: &'static str }: Precondition,
        "{command} takes several requests, so it cannot be proposed; the protection can name a pipeline or a rotator for it";
    903 NoProposal { proposal: ProposalId }: NotFound, "no proposal {proposal}";
    904 ProposalEnded { proposal: ProposalId, state: &'static str }: Precondition, "the proposal {proposal} is already {state}";
    905 ProposalOutdated { proposal: ProposalId }: Precondition,
        "something that the proposal {proposal} depends on has changed, so it cannot be applied; it must be proposed again";
    906 ProposalChanged: Reseal, "the proposal has changed in the meantime";
    907 OwnProposal { proposal: ProposalId }: Denied, "the proposal {proposal} is your own, so somebody else must approve it";
    908 NotAnApprover { principal: PrincipalName, proposal: ProposalId }: Denied,
        "{principal} is not an approver for the proposal {proposal}";
    909 ProposerGone { proposal: ProposalId, proposer: PrincipalName }: Precondition,
        "the token with which {proposer} made the proposal {proposal} is no longer valid; it must be proposed again";
    910 ProposalNeedsOperator: Denied, "only an operator can make or decide a proposal";
    911 ProposalNoteTooLong { max: usize }: InvalidArgument, "a proposal's note can have at most {max} bytes";
    912 TooManyOwnProposals { max: usize }: QuotaExceeded, "you have {max} open proposals; reject one that is no longer needed";
    913 TooManyProposals { max: usize, max_mib: u64 }: QuotaExceeded,
        "the account's open proposals are limited to {max} with {max_mib} MiB together; approve or reject some";
    914 TooFewApprovers { min: usize }: InvalidArgument, "a protected environment needs at least {min} approvers";
    915 TooManyParties { max: usize }: InvalidArgument, "a protection can name at most {max} approvers, rotators and pipelines";
    916 ExemptRuleIsForPeople { rule: RuleRef }: InvalidArgument,
        "the rule {rule} signs people in, so it cannot stand for a pipeline or a rotator";
}
