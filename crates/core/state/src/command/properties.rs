//! The columns of the table of commands.
//!
//! `apply` reads all but `name` and `found_by`. **Never change those for a released command:** two builds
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
