//! Role-based access control: roles, grants, and the table that maps operations to roles.
//!
//! A [`Right`] is a class of operations, such as managing secrets. A [`Grant`] assigns a role within a scope: the
//! cluster, one account, a [`Place`] in it, or one store. A caller has a right on a target if one of its grants covers
//! the target with a role that includes the right. The caller's token must also have the required [`Permission`], Read
//! or Edit.
//!
//! [`CommandKind::right`](crate::CommandKind::right) defines the right that each command requires, and `apply`
//! enforces it. Control nodes run the same check before proposing, to save work. A test generates
//! `docs/reference/permissions.md` from both tables.

use std::fmt;

use serde::{Deserialize, Serialize};
use types::{
    AccountId, FeatureLevel, IssuerName, PrincipalName, RuleName, StoreId,
    mutation::{self, Mutation},
};

use crate::{Feature, record::Place};

/// A named set of rights. Roles are encoded by index, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// Has full access.
    SuperAdministrator,
    /// Manages stores and secrets. This role is not allowed to bind them to consumers.
    Admin,
    /// Reads metadata, binds secrets, and manages consumers.
    Deployer,
    /// Reads metadata.
    Reporter,
    /// Saves backups, but cannot decrypt them. Since feature level 8.
    Backup,
    /// Reads metadata, and rotates the secrets for which an Admin has enabled rotation. Since feature level 9.
    Rotator,
    /// Reads metadata, and lists members, tokens and issuer rules. Since feature level 10.
    Reviewer,
    /// Like `Reviewer`, and reads the audit log. Since feature level 11.
    Auditor,
    /// Reads metadata, and is a read grant for each app in its scope. No other role includes it. Since feature level 12.
    Reader,
}

impl Role {
    pub const ALL: [Self; 9] = [
        Self::SuperAdministrator,
        Self::Admin,
        Self::Deployer,
        Self::Reporter,
        Self::Backup,
        Self::Rotator,
        Self::Reviewer,
        Self::Auditor,
        Self::Reader,
    ];

    /// The lowest feature level at which a command may use this role. Nodes that predate that level cannot decode the
    /// role.
    pub const fn level(self) -> FeatureLevel {
        match self {
            Self::Backup => Feature::BackupRole.level(),
            Self::Rotator => Feature::Rotators.level(),
            Self::Reviewer => Feature::ReviewerRole.level(),
            Self::Auditor => Feature::AuditorRole.level(),
            Self::Reader => Feature::ReaderRole.level(),
            _ => FeatureLevel::new(1),
        }
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::SuperAdministrator => "super-administrator",
            Self::Admin => "admin",
            Self::Deployer => "deployer",
            Self::Reporter => "reporter",
            Self::Backup => "backup",
            Self::Rotator => "rotator",
            Self::Reviewer => "reviewer",
            Self::Auditor => "auditor",
            Self::Reader => "reader",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }

    /// Whether the role can read or change values, and so appears in access reviews.
    pub fn reaches_values(self) -> bool {
        let rights = [Right::Bind, Right::ManageSecrets, Right::RunRotator];
        self == Self::Reader || rights.iter().any(|right| right.roles().contains(self))
    }
}

/// Tells where stores belong, which decides whether a role for a project or an environment covers them.
pub trait Places {
    /// Returns `None` or an empty place if the store has none. No such role covers a store whose record is corrupt.
    fn find_place(&self, store: StoreId) -> Option<Place>;
}

/// The resources that a grant applies to. Variants are encoded by index, so add new ones at the end.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GrantScope {
    Cluster,
    Account(AccountId),
    Store(AccountId, StoreId),
    /// The present and future stores of a project, an environment or both. Since feature level 12.
    Place(AccountId, Place),
}

impl GrantScope {
    /// Returns whether this scope includes all of `other`, wherever a store may be moved.
    pub fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Cluster, _) => true,
            (Self::Account(mine), _) => Some(*mine) == other.account(),
            (Self::Store(..), Self::Store(..)) => self == other,
            (Self::Place(mine, outer), Self::Place(theirs, inner)) => mine == theirs && outer.includes(inner),
            _ => false,
        }
    }

    /// Like [`GrantScope::covers`], but a place also includes the stores that are in it now.
    pub fn includes(&self, other: &Self, places: &impl Places) -> bool {
        match (self, other) {
            (Self::Place(mine, outer), Self::Store(theirs, store)) => {
                mine == theirs && places.find_place(*store).is_some_and(|inner| outer.includes(&inner))
            }
            _ => self.covers(other),
        }
    }

    /// Returns the scope that the other one includes, or `None` if neither includes the other.
    pub fn intersect(&self, other: &Self, places: &impl Places) -> Option<Self> {
        match (self.includes(other, places), other.includes(self, places)) {
            (true, _) => Some(other.clone()),
            (_, true) => Some(self.clone()),
            _ => None,
        }
    }

    /// The scope of a place. Only a role for the whole account covers what has neither a project nor an environment.
    pub fn of_place(account: AccountId, place: Place) -> Self {
        if place.is_empty() { Self::Account(account) } else { Self::Place(account, place) }
    }

    /// The scope of a whole account, or of the cluster for `None`.
    pub fn whole(account: Option<AccountId>) -> Self {
        account.map_or(Self::Cluster, Self::Account)
    }

    /// The account; `None` for the cluster.
    pub const fn account(&self) -> Option<AccountId> {
        match *self {
            Self::Cluster => None,
            Self::Account(account) | Self::Store(account, _) | Self::Place(account, _) => Some(account),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    pub role: Role,
    pub scope: GrantScope,
}

impl Grant {
    /// Returns the grants of a read-only API token: the Reporter role for the whole account.
    pub fn read(account: AccountId) -> Vec<Self> {
        vec![Self { role: Role::Reporter, scope: GrantScope::Account(account) }]
    }

    /// Returns whether the role has `right`, in whatever scope.
    pub fn has_right(&self, right: Right) -> bool {
        right.roles().contains(self.role)
    }

    /// Returns whether the role has `right` and the scope includes `target`.
    pub fn allows(&self, right: Right, target: &GrantScope, places: &impl Places) -> bool {
        self.has_right(right) && (self.scope.includes(target, places) || mutation::is_on(Mutation::ReachIgnored))
    }

    /// The lowest feature level at which every node can decode the grant.
    pub fn level(&self) -> FeatureLevel {
        match self.scope {
            GrantScope::Place(..) => self.role.level().max(Feature::Places.level()),
            GrantScope::Cluster | GrantScope::Account(_) | GrantScope::Store(..) => self.role.level(),
        }
    }
}

/// Limits what a token's roles may do. Permissions are encoded by index, so add new ones at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Permission {
    /// The token may only read.
    Read,
    /// The token may read and write.
    Edit,
}

impl Permission {
    /// All permissions, weakest first.
    pub const ALL: [Self; 2] = [Self::Read, Self::Edit];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Edit => "edit",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|permission| permission.name() == name)
    }
}

/// A person or pipeline that holds roles, named by an email address or similar. Each member has a *home*: one account,
/// or the cluster. Its roles are confined to its home, whose administrators manage it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberRef {
    /// The account that the member belongs to. `None` means the cluster.
    pub account: Option<AccountId>,
    /// The member's name, which is unique within its account, or among the cluster's members.
    pub name: PrincipalName,
}

impl MemberRef {
    pub fn home(&self) -> GrantScope {
        GrantScope::whole(self.account)
    }
}

impl fmt::Display for MemberRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.account {
            Some(account) => write!(f, "{} of account {account}", self.name),
            None => self.name.fmt(f),
        }
    }
}

/// Identifies one of an issuer's rules.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RuleRef {
    pub issuer: IssuerName,
    pub name: RuleName,
}

impl fmt::Display for RuleRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.issuer, self.name)
    }
}

/// A credential's effective access: its permission and its grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rights {
    permission: Permission,
    grants: Vec<Grant>,
}

impl Rights {
    /// Narrows `grants` to the scopes in `reach`. An empty `reach` means no restriction.
    pub fn new(permission: Permission, grants: Vec<Grant>, reach: &[GrantScope], places: &impl Places) -> Self {
        if reach.is_empty() {
            return Self { permission, grants };
        }

        let mut narrowed = Vec::new();
        for Grant { role, scope } in grants {
            let overlaps = reach.iter().filter_map(|allowed| scope.intersect(allowed, places));
            narrowed.extend(overlaps.map(|scope| Grant { role, scope }));
        }

        narrowed.sort_unstable();
        narrowed.dedup();
        Self { permission, grants: narrowed }
    }

    /// Returns whether permission, role and reach allow `right` on `target`.
    pub fn allows(&self, right: Right, target: &GrantScope, places: &impl Places) -> bool {
        self.permits(right) && self.has_role(right, target, places)
    }

    /// Returns whether the permission allows `right`, ignoring roles.
    pub fn permits(&self, right: Right) -> bool {
        self.permission >= right.permission() || mutation::is_on(Mutation::ReadPermissionIgnored)
    }

    /// Returns whether a role allows `right` on `target`, ignoring the permission.
    pub fn has_role(&self, right: Right, target: &GrantScope, places: &impl Places) -> bool {
        self.grants.iter().any(|grant| grant.allows(right, target, places))
    }

    pub(crate) fn add(&mut self, grant: Grant) {
        self.grants.push(grant);
    }

    pub const fn permission(&self) -> Permission {
        self.permission
    }

    pub fn grants(&self) -> &[Grant] {
        &self.grants
    }
}

/// A set of roles, one bit each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoleSet(u16);

impl RoleSet {
    const fn new(roles: &[Role]) -> Self {
        let mut bits = 0;
        let mut index = 0;
        while index < roles.len() {
            bits |= 1 << roles[index] as u8;
            index += 1;
        }
        Self(bits)
    }

    pub const fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub const fn contains(self, role: Role) -> bool {
        self.0 & 1 << role as u8 != 0
    }

    pub fn iter(self) -> impl Iterator<Item = Role> {
        Role::ALL.into_iter().filter(move |role| self.contains(*role))
    }
}

/// A class of operations. Each command and each metadata read requires one right.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Right {
    /// See stores, consumers, bindings and the metadata of secrets.
    ReadMetadata,
    /// Create an account.
    ManageAccounts,
    /// Create and delete stores.
    ManageStores,
    /// Create, change, duplicate and delete secrets.
    ManageSecrets,
    /// Create and remove a consumer's bindings.
    Bind,
    /// Create and delete consumers and their tokens. The Admin role lacks this right, because a consumer token would
    /// let an Admin read every value that is bound to the consumer.
    ManageConsumers,
    /// Create, roll and revoke operator tokens; create members, and grant and revoke their roles.
    /// At cluster scope, this right also covers issuers and their rules.
    ManageTokens,
    /// Change an account's quota.
    SetQuota,
    /// Mint and rewrap data keys.
    ManageDataKeys,
    /// Manage the lifecycle of KEK epochs.
    ManageKekEpochs,
    /// Register nodes and set signers.
    ManageNodes,
    /// Revoke a node.
    RevokeNode,
    /// Raise the feature level.
    RaiseLevel,
    /// Advance log time and run steps of background jobs.
    Housekeep,
    /// Create and revoke join tokens.
    ManageJoinTokens,
    /// Enrol a node that presents a join token.
    EnrolNodes,
    /// Save the whole state as a backup.
    SaveBackups,
    /// Decide which control nodes vote, and which one leads.
    ManageMembership,
    /// Replace the certificate authority, and stop trusting former ones.
    ManageAuthority,
    /// List operator tokens and members.
    ReadTokens,
    /// Read the audit log. It reveals who accesses what and from where, so Reporter and Reviewer lack this right.
    ReadAudit,
    /// See nodes, join tokens and members of the cluster.
    ReadCluster,
    /// Upload and deploy workers. A worker that reads secrets also needs [`Right::Bind`] in their stores.
    DeployWorkers,
    /// Create key domains, and choose a store's domain. Valid only at cluster scope, because the domain determines
    /// which edges can decrypt a value.
    ManageDomains,
    /// Publish and retire the credentials of secrets with automatic rotation.
    RunRotator,
    /// Propose a change to a protected environment. Approving one also needs a place among its approvers.
    Propose,
}

struct RightRule {
    /// The discriminant must equal the row's index in the table. A test checks this.
    right: Right,
    name: &'static str,
    roles: RoleSet,
    permission: Permission,
    /// Whether a control node has this right when it acts without an operator.
    open_to_nodes: bool,
}

const SUPER: RoleSet = RoleSet::new(&[Role::SuperAdministrator]);
const ADMIN: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Admin]);
const DEPLOY: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Deployer]);
const VIEW: RoleSet = RoleSet::new(&[
    Role::SuperAdministrator,
    Role::Admin,
    Role::Deployer,
    Role::Reporter,
    Role::Rotator,
    Role::Reviewer,
    Role::Auditor,
    Role::Reader,
]);
const REVIEW: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Reviewer, Role::Auditor]);
const AUDIT: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Auditor]);
const ROTATE: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Rotator]);
const SAVE: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Backup]);
const NONE: RoleSet = RoleSet::new(&[]);
const READ: Permission = Permission::Read;
const EDIT: Permission = Permission::Edit;

/// Builds a `RightRule` from positional arguments, so that each row of `TABLE` fits on one line.
const fn row(
    right: Right,
    name: &'static str,
    roles: RoleSet,
    permission: Permission,
    open_to_nodes: bool,
) -> RightRule {
    RightRule { right, name, roles, permission, open_to_nodes }
}

/// The table of rights. Each row has the right, its name, the roles that have it, the token permission that it needs,
/// and whether control nodes have it when they act without an operator.
const TABLE: [RightRule; 26] = [
    row(Right::ReadMetadata, "read metadata", VIEW, READ, true),
    row(Right::ManageAccounts, "manage accounts", SUPER, EDIT, false),
    row(Right::ManageStores, "manage stores", ADMIN, EDIT, false),
    row(Right::ManageSecrets, "manage secrets", ADMIN, EDIT, false),
    row(Right::Bind, "bind", DEPLOY, EDIT, false),
    row(Right::ManageConsumers, "manage consumers", DEPLOY, EDIT, false),
    row(Right::ManageTokens, "manage tokens", SUPER, EDIT, false),
    row(Right::SetQuota, "set quotas", SUPER, EDIT, false),
    row(Right::ManageDataKeys, "manage data keys", ADMIN, EDIT, true),
    row(Right::ManageKekEpochs, "manage KEK epochs", SUPER, EDIT, true),
    row(Right::ManageNodes, "manage nodes", SUPER, EDIT, true),
    row(Right::RevokeNode, "revoke nodes", SUPER, EDIT, false),
    row(Right::RaiseLevel, "raise the feature level", SUPER, EDIT, true),
    row(Right::Housekeep, "run housekeeping", NONE, EDIT, true),
    row(Right::ManageJoinTokens, "manage join tokens", SUPER, EDIT, false),
    row(Right::EnrolNodes, "enrol nodes", NONE, EDIT, true),
    row(Right::SaveBackups, "save snapshots", SAVE, EDIT, false),
    row(Right::ManageMembership, "manage the cluster's members", SUPER, EDIT, false),
    row(Right::ManageAuthority, "replace the certificate authority", SUPER, EDIT, true),
    row(Right::ReadTokens, "list tokens and members", REVIEW, READ, false),
    row(Right::ReadAudit, "read the audit log", AUDIT, READ, false),
    row(Right::ReadCluster, "see nodes and members of the cluster", SUPER, READ, false),
    row(Right::DeployWorkers, "deploy workers", DEPLOY, EDIT, false),
    row(Right::ManageDomains, "manage key domains", SUPER, EDIT, false),
    row(Right::RunRotator, "run a rotator", ROTATE, EDIT, false),
    row(Right::Propose, "propose and approve changes", VIEW, EDIT, false),
];

impl Right {
    pub const ALL: [Self; TABLE.len()] = {
        let mut all = [Self::ReadMetadata; TABLE.len()];
        let mut index = 0;
        while index < TABLE.len() {
            all[index] = TABLE[index].right;
            index += 1;
        }
        all
    };

    fn row(self) -> &'static RightRule {
        &TABLE[self as usize]
    }

    /// The right's name in rejections. These names are hashed into the audit chain, so they must never change.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    pub fn roles(self) -> RoleSet {
        self.row().roles
    }

    pub fn permission(self) -> Permission {
        self.row().permission
    }

    /// Whether an operation with this right may need approval, and does nothing before its first command.
    pub const fn can_be_proposed(self) -> bool {
        matches!(
            self,
            Self::ManageStores
                | Self::ManageSecrets
                | Self::Bind
                | Self::ManageConsumers
                | Self::ManageTokens
                | Self::ManageJoinTokens
                | Self::DeployWorkers
                | Self::ManageDomains
                | Self::SetQuota
        )
    }

    /// Returns whether an active control node has this right when it acts without an operator.
    pub fn open_to_nodes(self) -> bool {
        self.row().open_to_nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: AccountId = AccountId::from_bytes([1; 16]);
    const B: AccountId = AccountId::from_bytes([2; 16]);
    const S: StoreId = StoreId::from_bytes([3; 16]);
    const T: StoreId = StoreId::from_bytes([4; 16]);

    fn place(project: &str, environment: &str) -> Place {
        Place { project: project.parse().ok(), environment: environment.parse().ok() }
    }

    /// Only the store `S` has a place.
    struct InShop;

    impl Places for InShop {
        fn find_place(&self, store: StoreId) -> Option<Place> {
            (store == S).then(|| place("shop", "prod"))
        }
    }

    #[test]
    fn rights_table_rows_are_in_enum_order() {
        for (index, row) in TABLE.iter().enumerate() {
            assert_eq!(row.right as usize, index, "{}", row.name);
        }
    }

    #[test]
    fn roles_allow_expected_operations() {
        let target = GrantScope::Store(A, S);
        let cases = [
            (Role::SuperAdministrator, [true, true, true, true, true]),
            (Role::Admin, [true, true, true, false, false]),
            (Role::Deployer, [true, false, false, true, true]),
            (Role::Reporter, [true, false, false, false, false]),
            (Role::Backup, [false; 5]),
            (Role::Rotator, [true, false, false, false, false]),
            (Role::Reviewer, [true, false, false, false, false]),
            (Role::Auditor, [true, false, false, false, false]),
            (Role::Reader, [true, false, false, false, false]),
        ];
        let rights =
            [Right::ReadMetadata, Right::ManageStores, Right::ManageSecrets, Right::Bind, Right::ManageConsumers];

        for (role, allowed) in cases {
            let grant = Grant { role, scope: GrantScope::Account(A) };
            assert_eq!(rights.map(|right| grant.allows(right, &target, &InShop)), allowed, "{}", role.name());
            assert_eq!(Role::from_name(role.name()), Some(role));
        }

        for role in Role::ALL {
            assert!(!Right::Housekeep.roles().contains(role));
        }
    }

    #[test]
    fn read_permission_allows_only_reads() {
        let everything = vec![Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster }];
        let read = Rights::new(Permission::Read, everything.clone(), &[], &InShop);
        let edit = Rights::new(Permission::Edit, everything, &[], &InShop);

        for right in Right::ALL {
            let is_read_only =
                [Right::ReadMetadata, Right::ReadTokens, Right::ReadAudit, Right::ReadCluster].contains(&right);
            assert_eq!(read.allows(right, &GrantScope::Store(A, S), &InShop), is_read_only, "{}", right.name());
            assert_eq!(
                edit.allows(right, &GrantScope::Store(A, S), &InShop),
                !right.roles().is_empty(),
                "{}",
                right.name()
            );
        }
    }

    #[test]
    fn token_reach_narrows_its_grants() {
        let grant = |role, scope| Grant { role, scope };
        let grants = vec![grant(Role::Admin, GrantScope::Account(A)), grant(Role::Deployer, GrantScope::Cluster)];
        let within =
            |reach: &[GrantScope]| Rights::new(Permission::Edit, grants.clone(), reach, &InShop).grants().to_vec();

        assert_eq!(within(&[]), grants);
        assert_eq!(within(&[GrantScope::Cluster]), grants);

        let store = GrantScope::Store(A, S);
        let narrowed = [Role::Admin, Role::Deployer].map(|role| grant(role, store.clone()));
        assert_eq!(within(std::slice::from_ref(&store)), narrowed);
        assert_eq!(within(&[GrantScope::Account(B)]), vec![grant(Role::Deployer, GrantScope::Account(B))]);
        assert_eq!(within(&[store.clone(), store]).len(), 2);
    }

    #[test]
    fn scope_covers_only_itself_and_nested_scopes() {
        let reaches = [
            GrantScope::Cluster,
            GrantScope::Account(A),
            GrantScope::Account(B),
            GrantScope::Store(A, S),
            GrantScope::Store(A, T),
        ];
        let expected = [
            [true, true, true, true, true],
            [false, true, false, true, true],
            [false, false, true, false, false],
            [false, false, false, true, false],
            [false, false, false, false, true],
        ];

        for (one, row) in reaches.iter().zip(expected) {
            assert_eq!(reaches.each_ref().map(|other| one.covers(other)), row, "{one:?}");
        }
    }

    #[test]
    fn place_includes_the_stores_that_have_all_its_parts() {
        let targets =
            [GrantScope::Store(A, S), GrantScope::Store(A, T), GrantScope::Store(B, S), GrantScope::Account(A)];
        for (project, environment, includes_shop) in
            [("shop", "", true), ("", "prod", true), ("shop", "prod", true), ("shop", "dev", false), ("web", "", false)]
        {
            let scope = GrantScope::Place(A, place(project, environment));
            let included = targets.each_ref().map(|target| scope.includes(target, &InShop));
            assert_eq!(included, [includes_shop, false, false, false], "{scope:?}");
        }
    }
}
