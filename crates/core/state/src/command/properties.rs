//! The columns of the table of commands.
//!
//! `apply` reads all but `name`, `found_by` and `restore`. **Never change those for a released command:** two builds
//! would apply the same log differently.

use types::FeatureLevel;

use crate::{CommandKind, Right};

pub struct Properties {
    /// The action in the audit log.
    pub name: &'static str,
    /// The feature level that must be in effect before the command may be used.
    pub level: FeatureLevel,
    /// Checked by `apply`, and beforehand by the proposer.
    pub right: Right,
    pub right_on: RightOn,
    pub audit: AuditType,
    /// An audit search for one of these actions also finds this command, because it does the same.
    pub found_by: &'static [CommandKind],
    pub retry: Retry,
    pub issues: Issues,
    pub backup: Backup,
    pub restore: Restore,
}

/// Where the caller needs the command's right.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RightOn {
    Cluster,
    /// The whole account that contains the target.
    Account,
    Target,
    /// No role is needed. The command checks its caller in another way.
    Nothing,
}

/// The type of the action, as in Cloudflare's audit logs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditType {
    Create,
    Update,
    Delete,
    /// Bookkeeping that changes nothing that operators manage. Only its rejection is audited.
    Routine,
}

/// What is stored to respond to a retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retry {
    Reply,
    /// The reply, and the ids and versions of the target. Choose this if the response describes the target.
    Outcome,
}

/// The credential that a command creates. A login must not create one that outlives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Issues {
    Nothing,
    OperatorToken,
    /// An issuer or rule, which leads to further logins.
    LoginRule,
    /// A credential whose expiry the caller chooses.
    Expiring,
    /// One that expires with the caller's own, or that only a node requests.
    Derived,
}

/// What the command means for earlier backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backup {
    /// They stay valid, unless the records that the command writes say otherwise: see `apply/backups.rs`.
    Valid,
    /// Restoring one would bring back revoked access, deleted values or replaced keys.
    Outdated,
}

/// What a restore does about the command's audit entry, if that is newer than the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restore {
    /// Losing the change widens no access, or every restore makes up for it. For example, a restore revokes all logins
    /// and join tokens, and stops the rollouts that any entry has stopped.
    Ignore,
    Replay(Replay),
    Report(Report),
}

/// A change that decides which access a restore withdraws again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replay {
    AppEdit,
    AppUndeletion,
    Binding,
    ConsumerDeletion,
    ConsumerTokenRevocation,
    ConsumerTokenRoll,
    Environment,
    Rename,
    IssuerDeletion,
    MemberDeletion,
    NewConsumerToken,
    NodeKeys,
    NodeRemoval,
    NodeRevocation,
    ReadGrantRevocation,
    RoleGrant,
    RoleRevocation,
    Rule,
    TokenRevocation,
    TokenRoll,
}

/// A change that a restore cannot repeat, and lists for the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Report {
    Authority,
    DefaultPlan,
    Deletion,
    Deployment,
    Destruction,
    Edit,
    Issuer,
    KeyDomain,
    /// Objects may have moved from one access file to another.
    Listing,
    NewNode,
    Rotator,
    Settings,
    Value,
    VersionLimit,
    /// New values, deletions or both.
    Write,
}
