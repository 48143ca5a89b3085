//! Permissions: roles, grants, and the table of rights.
//!
//! A grant gives a role within a reach, which is the cluster, one account or one store. A caller has a right on a
//! target if one of its grants has a role with this right and reaches the target. In addition, the caller's token must
//! have the permission that the right needs.
//!
//! [`CommandKind::right`](crate::CommandKind::right) says which right a command needs. `apply` decides by that and by
//! this table. Control nodes ask the same two earlier, to save work, and a test generates
//! `docs/reference/permissions.md` from them.

use std::fmt;

use serde::{Deserialize, Serialize};
use types::{
    AccountId, FeatureLevel, IssuerName, PrincipalName, RuleName, StoreId,
    mutation::{self, Mutation},
};

use crate::Feature;

/// A role. Roles are stored by their place, so new ones come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Role {
    /// It may do everything.
    SuperAdministrator,
    /// It manages stores and secrets, but may not bind them.
    Admin,
    /// It sees metadata, binds secrets, and manages consumers.
    Deployer,
    /// It sees metadata.
    Reporter,
    /// It saves backups, which it cannot open. Since feature level 8.
    Backup,
    /// It sees metadata, and rotates the secrets that an Admin has enabled for that. Since feature level 9.
    Rotator,
}

impl Role {
    pub const ALL: [Self; 6] =
        [Self::SuperAdministrator, Self::Admin, Self::Deployer, Self::Reporter, Self::Backup, Self::Rotator];

    /// Nodes below this feature level cannot decode the role, so no command may have it before the level is in force.
    pub const fn level(self) -> FeatureLevel {
        match self {
            Self::Backup => Feature::BackupRole.level(),
            Self::Rotator => Feature::Rotators.level(),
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
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }
}

/// The places that a grant is valid for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum GrantScope {
    Cluster,
    Account(AccountId),
    Store(AccountId, StoreId),
}

impl GrantScope {
    /// Returns whether everything that `other` reaches is within this reach.
    pub fn covers(self, other: Self) -> bool {
        match (self, other) {
            (Self::Cluster, _) => true,
            (Self::Account(mine), Self::Account(theirs) | Self::Store(theirs, _)) => mine == theirs,
            (Self::Store(..), Self::Store(..)) => self == other,
            _ => false,
        }
    }

    /// The part that both reach; `None` if they have nothing in common.
    pub fn intersect(self, other: Self) -> Option<Self> {
        match (self.covers(other), other.covers(self)) {
            (true, _) => Some(other),
            (_, true) => Some(self),
            _ => None,
        }
    }

    /// The reach of a whole account. `None` stands for the cluster.
    pub fn whole(account: Option<AccountId>) -> Self {
        account.map_or(Self::Cluster, Self::Account)
    }

    /// The account; `None` for the cluster.
    pub const fn account(self) -> Option<AccountId> {
        match self {
            Self::Cluster => None,
            Self::Account(account) | Self::Store(account, _) => Some(account),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Grant {
    pub role: Role,
    pub scope: GrantScope,
}

impl Grant {
    /// The grants of an API token with the permission Read.
    pub fn read(account: AccountId) -> Vec<Self> {
        vec![Self { role: Role::Reporter, scope: GrantScope::Account(account) }]
    }

    /// Returns whether the role has `right` and the reach covers `target`.
    pub fn allows(&self, right: Right, target: GrantScope) -> bool {
        right.roles().contains(self.role) && (self.scope.covers(target) || mutation::is_on(Mutation::ReachIgnored))
    }
}

/// The permission of a token. It limits what the token's roles may do. Permissions are stored by their place, so new
/// ones come last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Permission {
    /// The token may only read.
    Read,
    /// The token may read and change.
    Edit,
}

impl Permission {
    /// All permissions, the weaker first.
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

/// A person or pipeline that holds roles. Its name, such as an e-mail address, belongs to one account or to the
/// cluster, which is its home. All its roles lie within its home, and the administrators of the home manage it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct MemberRef {
    /// The account that the member belongs to. `None` stands for the cluster.
    pub account: Option<AccountId>,
    /// The name, unique in the home.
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

/// Names a rule for the tokens of an issuer.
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

/// The rights of a credential: its permission and its grants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rights {
    permission: Permission,
    grants: Vec<Grant>,
}

impl Rights {
    /// Restricts `grants` to the parts that lie within `reach`. An empty `reach` restricts nothing.
    pub fn new(permission: Permission, grants: Vec<Grant>, reach: &[GrantScope]) -> Self {
        if reach.is_empty() {
            return Self { permission, grants };
        }
        let within = |grant: &Grant| {
            let Grant { role, scope } = *grant;
            reach
                .iter()
                .filter_map(move |reach| scope.intersect(*reach))
                .map(move |scope| Grant { role, scope })
                .collect::<Vec<_>>()
        };
        let mut grants: Vec<Grant> = grants.iter().flat_map(within).collect();
        grants.sort_unstable();
        grants.dedup();
        Self { permission, grants }
    }

    /// Returns whether permission, role and reach allow `right` on `target`.
    pub fn allows(&self, right: Right, target: GrantScope) -> bool {
        self.permits(right) && self.has_role(right, target)
    }

    /// Returns whether the permission allows `right`. This does not look at the roles.
    pub fn permits(&self, right: Right) -> bool {
        self.permission >= right.permission() || mutation::is_on(Mutation::ReadPermissionIgnored)
    }

    /// Returns whether a role allows `right` on `target`. This does not look at the permission.
    pub fn has_role(&self, right: Right, target: GrantScope) -> bool {
        self.grants.iter().any(|grant| grant.allows(right, target))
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
pub struct RoleSet(u8);

impl RoleSet {
    const fn new(roles: &[Role]) -> Self {
        let mut bits = 0;
        let mut place = 0;
        while place < roles.len() {
            bits |= 1 << roles[place] as u8;
            place += 1;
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

/// The things that callers may be allowed to do. Each command and each read of metadata needs one of these.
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
    /// Bind and unbind.
    Bind,
    /// Create and delete consumers and their tokens. A consumer's token can read every value that is bound to the
    /// consumer. So Admin may not do this, just as it may not bind.
    ManageConsumers,
    /// Create, roll and revoke operators' tokens; create members, and grant and revoke their roles.
    /// In the whole cluster, this right also manages issuers and their rules.
    ManageTokens,
    /// Change an account's quota.
    SetQuota,
    /// Mint and rewrap data keys.
    ManageDataKeys,
    /// Move KEK epochs through their life.
    ManageKekEpochs,
    /// Register nodes and set signers.
    ManageNodes,
    /// Revoke a node.
    RevokeNode,
    /// Raise the feature level.
    RaiseLevel,
    /// Move log time and run steps of background jobs.
    Housekeep,
    /// Create and revoke join tokens.
    ManageJoinTokens,
    /// Enrol a node that presents a join token.
    EnrolNodes,
    /// Save the whole state as a backup.
    SaveSnapshots,
    /// Decide which control nodes vote, and which one leads.
    ManageMembership,
    /// Replace the certificate authority, and end the trust in former ones.
    ManageAuthority,
    /// List operators' tokens and members.
    ReadTokens,
    /// Read the audit log. It shows who works with what, and from where, so not even Reporter may read it. Give a
    /// reviewer a Super Administrator's token with the permission Read.
    ReadAudit,
    /// See nodes, join tokens and members of the cluster.
    ReadCluster,
    /// Upload and deploy workers. A worker that reads secrets also needs [`Right::Bind`] in their stores.
    DeployWorkers,
    /// Create key domains, and choose the domain of a store. This decides which edges can open a value, so it counts
    /// only for the whole cluster.
    ManageDomains,
    /// Publish and retire the credentials of secrets with automatic rotation.
    RunRotator,
}

struct RightRule {
    /// The right's number is its place in the table. A test checks this.
    right: Right,
    name: &'static str,
    roles: RoleSet,
    permission: Permission,
    /// True if a control node may do this on its own.
    nodes: bool,
}

const SUPER: RoleSet = RoleSet::new(&[Role::SuperAdministrator]);
const ADMIN: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Admin]);
const DEPLOY: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Deployer]);
const LOOK: RoleSet =
    RoleSet::new(&[Role::SuperAdministrator, Role::Admin, Role::Deployer, Role::Reporter, Role::Rotator]);
const ROTATE: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Rotator]);
const SAVE: RoleSet = RoleSet::new(&[Role::SuperAdministrator, Role::Backup]);
const NONE: RoleSet = RoleSet::new(&[]);
const READ: Permission = Permission::Read;
const EDIT: Permission = Permission::Edit;

/// Keeps the rows of the table short.
const fn row(right: Right, name: &'static str, roles: RoleSet, permission: Permission, nodes: bool) -> RightRule {
    RightRule { right, name, roles, permission, nodes }
}

/// The table of rights. Each row has the right, its name, the roles that have it, the permission that it needs, and
/// whether a control node may do it on its own.
const TABLE: [RightRule; 25] = [
    row(Right::ReadMetadata, "read metadata", LOOK, READ, true),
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
    row(Right::SaveSnapshots, "save snapshots", SAVE, EDIT, false),
    row(Right::ManageMembership, "manage the cluster's members", SUPER, EDIT, false),
    row(Right::ManageAuthority, "replace the certificate authority", SUPER, EDIT, true),
    row(Right::ReadTokens, "list tokens and members", SUPER, READ, false),
    row(Right::ReadAudit, "read the audit log", SUPER, READ, false),
    row(Right::ReadCluster, "see nodes and members of the cluster", SUPER, READ, false),
    row(Right::DeployWorkers, "deploy workers", DEPLOY, EDIT, false),
    row(Right::ManageDomains, "manage key domains", SUPER, EDIT, false),
    row(Right::RunRotator, "run a rotator", ROTATE, EDIT, false),
];

impl Right {
    pub const ALL: [Self; TABLE.len()] = {
        let mut all = [Self::ReadMetadata; TABLE.len()];
        let mut place = 0;
        while place < TABLE.len() {
            all[place] = TABLE[place].right;
            place += 1;
        }
        all
    };

    fn row(self) -> &'static RightRule {
        &TABLE[self as usize]
    }

    /// The right's name in rejections. The audit chain hashes it, so it never changes.
    pub fn name(self) -> &'static str {
        self.row().name
    }

    pub fn roles(self) -> RoleSet {
        self.row().roles
    }

    pub fn permission(self) -> Permission {
        self.row().permission
    }

    /// Returns whether a control node in good standing may do this on its own.
    pub fn open_to_nodes(self) -> bool {
        self.row().nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: AccountId = AccountId::from_bytes([1; 16]);
    const B: AccountId = AccountId::from_bytes([2; 16]);
    const S: StoreId = StoreId::from_bytes([3; 16]);
    const T: StoreId = StoreId::from_bytes([4; 16]);

    #[test]
    fn table_rows_stand_at_their_rights() {
        for (place, row) in TABLE.iter().enumerate() {
            assert_eq!(row.right as usize, place, "{}", row.name);
        }
    }

    #[test]
    fn roles_have_what_the_seeds_say() {
        let target = GrantScope::Store(A, S);
        let cases = [
            (Role::SuperAdministrator, [true, true, true, true, true]),
            (Role::Admin, [true, true, true, false, false]),
            (Role::Deployer, [true, false, false, true, true]),
            (Role::Reporter, [true, false, false, false, false]),
            (Role::Backup, [false; 5]),
            (Role::Rotator, [true, false, false, false, false]),
        ];
        let rights =
            [Right::ReadMetadata, Right::ManageStores, Right::ManageSecrets, Right::Bind, Right::ManageConsumers];
        for (role, allowed) in cases {
            let grant = Grant { role, scope: GrantScope::Account(A) };
            assert_eq!(rights.map(|right| grant.allows(right, target)), allowed, "{}", role.name());
            assert_eq!(Role::from_name(role.name()), Some(role));
        }
        for role in Role::ALL {
            assert!(!Right::Housekeep.roles().contains(role));
        }
    }

    #[test]
    fn permission_read_allows_what_only_looks() {
        let everything = vec![Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster }];
        let read = Rights::new(Permission::Read, everything.clone(), &[]);
        let edit = Rights::new(Permission::Edit, everything, &[]);
        for right in Right::ALL {
            let looks = [Right::ReadMetadata, Right::ReadTokens, Right::ReadAudit, Right::ReadCluster].contains(&right);
            assert_eq!(read.allows(right, GrantScope::Store(A, S)), looks, "{}", right.name());
            assert_eq!(edit.allows(right, GrantScope::Store(A, S)), !right.roles().is_empty(), "{}", right.name());
        }
    }

    #[test]
    fn rights_within_a_reach_are_what_grants_and_reach_have_in_common() {
        let grant = |role, scope| Grant { role, scope };
        let grants = vec![grant(Role::Admin, GrantScope::Account(A)), grant(Role::Deployer, GrantScope::Cluster)];
        let within = |reach: &[GrantScope]| Rights::new(Permission::Edit, grants.clone(), reach).grants().to_vec();
        assert_eq!(within(&[]), grants);
        assert_eq!(within(&[GrantScope::Cluster]), grants);
        let store = GrantScope::Store(A, S);
        assert_eq!(within(&[store]), vec![grant(Role::Admin, store), grant(Role::Deployer, store)]);
        assert_eq!(within(&[GrantScope::Account(B)]), vec![grant(Role::Deployer, GrantScope::Account(B))]);
        assert_eq!(within(&[store, store]).len(), 2);
    }

    #[test]
    fn reach_covers_what_lies_within_it_only() {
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
        for (one, row) in reaches.into_iter().zip(expected) {
            assert_eq!(reaches.map(|other| one.covers(other)), row, "{one:?}");
        }
    }
}
