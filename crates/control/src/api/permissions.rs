//! This table says which right each call of the public API needs. `run.rs` gives a call its row, and the operation then says only where the
//! caller must have that right: `caller.require(store.reach())`. A call that makes a command takes the right from the kind of that command,
//! so it cannot differ from what `apply` demands.
//!
//! `docs/permissions.md` is made from the table, and `tests/tests/clients/matrix.rs` tries every call and route as every role.

use state::{CommandKind, Right};

/// A call needs one of these rights. If the caller may not know about an account, the answer is always "not found".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The caller needs the right to this operation within reach of what is touched.
    Of(Right),
    /// The caller needs the right to this operation in the whole cluster.
    Everywhere(Right),
    /// The caller needs the right to this operation somewhere, and sees only what lies there. Without it, the node does not even look for
    /// what the call names.
    Somewhere(Right),
    /// Only callers with the first right find the target. They need the second right to change it.
    OfSeen(Right, Right),
    /// The caller needs a valid token, and sees what lies within its reach.
    Known,
}

impl Need {
    /// Returns the operation that the caller must have a right to, if there is one.
    pub const fn right(self) -> Option<Right> {
        match self {
            Self::Of(right) | Self::Everywhere(right) | Self::Somewhere(right) | Self::OfSeen(_, right) => Some(right),
            Self::Known => None,
        }
    }
}

/// Returns what a call of gRPC needs. Its name is `Stores.ListDeleted`, or `stores.list_deleted` as in metrics and the audit log.
pub fn need_of(call: &str) -> Option<Need> {
    find_row(RPCS, call)
}

/// Like [`need_of`], but also knows the calls that are not in the public gRPC API.
pub(crate) fn need_of_any(call: &str) -> Option<Need> {
    need_of(call).or_else(|| find_row(OTHER_CALLS, call))
}

fn find_row(table: &[(&str, Need)], call: &str) -> Option<Need> {
    fn letters(name: &str) -> impl Iterator<Item = u8> {
        name.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase())
    }
    table.iter().find(|(name, _)| letters(name).eq(letters(call))).map(|(_, need)| *need)
}

/// The calls that control nodes serve, as `Service.Method`, and what each needs.
pub const RPCS: &[(&str, Need)] = &[
    ("Accounts.Create", Need::Everywhere(CommandKind::CreateAccount.right())),
    ("Accounts.List", Need::Known),
    ("Accounts.Show", Need::Known),
    ("Accounts.ShowQuota", Need::Of(Right::ReadMetadata)),
    ("Accounts.SetQuota", Need::Everywhere(CommandKind::EditLimits.right())),
    ("Audit.List", Need::Somewhere(Right::ReadAudit)),
    ("Audit.Export", Need::Somewhere(Right::ReadAudit)),
    ("Bindings.Bind", Need::Of(CommandKind::Bind.right())),
    ("Bindings.Unbind", Need::Of(CommandKind::Unbind.right())),
    ("Bindings.List", Need::Of(Right::ReadMetadata)),
    ("Cluster.Members", Need::Everywhere(Right::ReadCluster)),
    ("Cluster.Status", Need::Everywhere(Right::ReadCluster)),
    ("Cluster.Add", Need::Everywhere(CommandKind::NoteMembership.right())),
    ("Cluster.Promote", Need::Everywhere(CommandKind::NoteMembership.right())),
    ("Cluster.Remove", Need::Everywhere(CommandKind::NoteMembership.right())),
    ("Cluster.Transfer", Need::Everywhere(CommandKind::NoteMembership.right())),
    ("Cluster.ShowAuthority", Need::Known),
    ("Cluster.RotateAuthority", Need::Everywhere(CommandKind::RotateAuthority.right())),
    ("Cluster.FinishAuthority", Need::Everywhere(CommandKind::FinishAuthority.right())),
    ("Consumers.Create", Need::Of(CommandKind::CreateConsumer.right())),
    ("Consumers.List", Need::Of(Right::ReadMetadata)),
    ("Consumers.Delete", Need::Of(CommandKind::DeleteConsumer.right())),
    ("Consumers.CreateToken", Need::Of(CommandKind::CreateConsumerToken.right())),
    ("Consumers.RollToken", Need::Of(CommandKind::RollConsumerToken.right())),
    ("Consumers.RevokeToken", Need::Of(CommandKind::RevokeConsumerToken.right())),
    ("Consumers.ListTokens", Need::Of(Right::ReadMetadata)),
    ("Fleet.List", Need::Everywhere(Right::ReadMetadata)),
    ("Levels.Show", Need::Everywhere(Right::ReadMetadata)),
    ("Levels.Raise", Need::Everywhere(CommandKind::RaiseFeatureLevel.right())),
    ("Members.Create", Need::Of(CommandKind::CreateMember.right())),
    ("Members.List", Need::Somewhere(Right::ReadTokens)),
    ("Members.Show", Need::Of(Right::ReadTokens)),
    ("Members.Grant", Need::Of(CommandKind::GrantRole.right())),
    ("Members.Revoke", Need::Of(CommandKind::RevokeRole.right())),
    ("Members.Delete", Need::Of(CommandKind::DeleteMember.right())),
    ("Nodes.List", Need::Everywhere(Right::ReadCluster)),
    ("Nodes.CreateJoinToken", Need::Everywhere(CommandKind::CreateJoinToken.right())),
    ("Nodes.ListJoinTokens", Need::Everywhere(Right::ReadCluster)),
    ("Nodes.RevokeJoinToken", Need::Everywhere(CommandKind::RevokeJoinToken.right())),
    ("Nodes.Revoke", Need::Everywhere(CommandKind::RevokeNode.right())),
    ("Nodes.Exposure", Need::Everywhere(Right::ReadCluster)),
    ("Receipts.WaitLive", Need::Known),
    ("Secrets.Create", Need::Of(CommandKind::CreateSecrets.right())),
    ("Secrets.SetValue", Need::Of(CommandKind::SetValue.right())),
    ("Secrets.SetValues", Need::Of(CommandKind::SetValues.right())),
    ("Secrets.Edit", Need::Of(CommandKind::EditSecret.right())),
    ("Secrets.List", Need::Of(Right::ReadMetadata)),
    ("Secrets.Show", Need::Of(Right::ReadMetadata)),
    ("Secrets.Versions", Need::Of(Right::ReadMetadata)),
    ("Secrets.Readers", Need::Of(Right::ReadMetadata)),
    ("Secrets.Delete", Need::Of(CommandKind::DeleteSecrets.right())),
    ("Secrets.ListDeleted", Need::Of(Right::ReadMetadata)),
    ("Secrets.Undelete", Need::Of(CommandKind::Undelete.right())),
    ("Secrets.Destroy", Need::Of(CommandKind::Destroy.right())),
    ("Secrets.Duplicate", Need::Of(CommandKind::DuplicateSecret.right())),
    ("Secrets.MovePointer", Need::Of(CommandKind::MovePointer.right())),
    ("Snapshots.Save", Need::Everywhere(Right::SaveSnapshots)),
    ("Status.Show", Need::Known),
    ("Status.WhoAmI", Need::Known),
    ("Stores.Create", Need::Of(CommandKind::CreateStore.right())),
    ("Stores.List", Need::Of(Right::ReadMetadata)),
    ("Stores.Show", Need::Of(Right::ReadMetadata)),
    ("Stores.Edit", Need::Of(CommandKind::EditStore.right())),
    ("Stores.Delete", Need::Of(CommandKind::DeleteStore.right())),
    ("Stores.ListDeleted", Need::Of(Right::ReadMetadata)),
    ("Stores.PreviewDelete", Need::Of(Right::ReadMetadata)),
    ("Stores.Undelete", Need::Of(CommandKind::UndeleteStore.right())),
    ("Tokens.Create", Need::Of(CommandKind::CreateToken.right())),
    ("Tokens.List", Need::Somewhere(Right::ReadTokens)),
    ("Tokens.Roll", Need::OfSeen(Right::ReadTokens, CommandKind::RollOperatorToken.right())),
    ("Tokens.Revoke", Need::OfSeen(Right::ReadTokens, CommandKind::RevokeOperatorToken.right())),
    ("Workers.List", Need::Of(Right::ReadMetadata)),
    ("Workers.Show", Need::Of(Right::ReadMetadata)),
    ("Workers.Versions", Need::Of(Right::ReadMetadata)),
    ("Workers.Upload", Need::Of(CommandKind::UploadWorker.right())),
    ("Workers.Deploy", Need::Of(CommandKind::DeployWorker.right())),
    ("Workers.Edit", Need::Of(CommandKind::EditWorker.right())),
    ("Workers.Delete", Need::Of(CommandKind::DeleteWorker.right())),
    ("Workers.EditLimits", Need::Everywhere(CommandKind::EditWorkerLimits.right())),
];

/// REST makes these calls on the way to its answers.
const OTHER_CALLS: &[(&str, Need)] = &[
    ("identity.user", Need::Known),
    ("requests.find", Need::Known),
    ("tokens.verify", Need::Known),
    // Only those who may replace a script may read it, or send a large body.
    ("workers.content", Need::Of(CommandKind::UploadWorker.right())),
    ("workers.admit", Need::Of(CommandKind::UploadWorker.right())),
];

/// The routes of REST below `/client/v4`: method, path, and the call that does the same. A route needs what its call needs.
pub const ROUTES: &[(&str, &str, &str)] = &[
    ("GET", "/user", "Status.WhoAmI"),
    ("GET", "/user/tokens/verify", "Status.WhoAmI"),
    ("GET", "/accounts", "Accounts.List"),
    ("GET", "/memberships", "Accounts.List"),
    ("GET", "/accounts/{account_id}", "Accounts.Show"),
    ("GET", "/accounts/{account_id}/secrets_store/quota", "Accounts.ShowQuota"),
    ("GET", "/accounts/{account_id}/secrets_store/stores", "Stores.List"),
    ("POST", "/accounts/{account_id}/secrets_store/stores", "Stores.Create"),
    ("GET", "/accounts/{account_id}/secrets_store/stores/{store_id}", "Stores.Show"),
    ("DELETE", "/accounts/{account_id}/secrets_store/stores/{store_id}", "Stores.Delete"),
    ("GET", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets", "Secrets.List"),
    ("POST", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets", "Secrets.Create"),
    ("DELETE", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets", "Secrets.Delete"),
    ("GET", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}", "Secrets.Show"),
    // With a value this is `Secrets.SetValue`, which needs the same right.
    ("PATCH", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}", "Secrets.Edit"),
    ("DELETE", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}", "Secrets.Delete"),
    ("POST", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/duplicate", "Secrets.Duplicate"),
    ("GET", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/versions", "Secrets.Versions"),
    ("POST", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/rollback", "Secrets.MovePointer"),
    ("GET", "/accounts/{account_id}/secrets_store/stores/{store_id}/deleted_secrets", "Secrets.ListDeleted"),
    ("POST", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/undelete", "Secrets.Undelete"),
    ("POST", "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/destroy", "Secrets.Destroy"),
    ("GET", "/accounts/{account_id}/secrets_store/bindings", "Bindings.List"),
    ("POST", "/accounts/{account_id}/secrets_store/bindings", "Bindings.Bind"),
    ("DELETE", "/accounts/{account_id}/secrets_store/bindings/{kind}/{consumer}/{name}", "Bindings.Unbind"),
    ("GET", "/accounts/{account_id}/logs/audit", "Audit.List"),
    ("GET", "/accounts/{account_id}/logs/audit/{audit_log_id}/history", "Audit.List"),
    ("GET", "/accounts/{account_id}/logs/audit/product_categories", "Audit.List"),
    ("GET", "/accounts/{account_id}/audit_logs", "Audit.List"),
    ("GET", "/receipts/{position}", "Receipts.WaitLive"),
    ("GET", "/accounts/{account_id}/workers/services/{worker}", "Workers.Show"),
    ("DELETE", "/accounts/{account_id}/workers/services/{worker}", "Workers.Delete"),
    ("GET", "/accounts/{account_id}/workers/workers/{worker}", "Workers.Show"),
    ("PATCH", "/accounts/{account_id}/workers/workers/{worker}/versions/latest", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts", "Workers.List"),
    ("PUT", "/accounts/{account_id}/workers/scripts/{worker}", "Workers.Upload"),
    ("DELETE", "/accounts/{account_id}/workers/scripts/{worker}", "Workers.Delete"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/settings", "Workers.Show"),
    ("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/settings", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/script-settings", "Workers.Show"),
    ("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/script-settings", "Workers.Edit"),
    // The content of a script is for those who may replace it.
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/content/v2", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/versions", "Workers.Versions"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/versions", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/versions/{version}", "Workers.Versions"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/deployments", "Workers.Show"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/deployments", "Workers.Deploy"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/secrets", "Workers.Versions"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}", "Workers.Versions"),
    // A value for a worker's own secret also needs the right of `Secrets.SetValue`.
    ("PUT", "/accounts/{account_id}/workers/scripts/{worker}/secrets", "Workers.Upload"),
    ("DELETE", "/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}", "Workers.Upload"),
    ("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/secrets-bulk", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", "Workers.Show"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", "Workers.Edit"),
    ("DELETE", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", "Workers.Edit"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/schedules", "Workers.Show"),
    ("PUT", "/accounts/{account_id}/workers/scripts/{worker}/schedules", "Workers.Show"),
    ("PUT", "/accounts/{account_id}/workers/scripts/{worker}/routes", "Workers.Edit"),
    ("PUT", "/accounts/{account_id}/workers/scripts/{worker}/domains/records", "Workers.Edit"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/references", "Workers.Show"),
    ("GET", "/zones/{account_id}/workers/routes", "Workers.List"),
    ("GET", "/zones", "Status.WhoAmI"),
    // These answer the same for each account.
    ("GET", "/accounts/{account_id}/workers/subdomain", "Accounts.Show"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/domains/changeset", "Accounts.Show"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/tails", "Accounts.Show"),
    ("GET", "/accounts/{account_id}/workers/tails/by-consumer/{worker}", "Accounts.Show"),
    ("GET", "/accounts/{account_id}/workers/durable_objects/namespaces", "Accounts.Show"),
    ("GET", "/accounts/{account_id}/storage/kv/namespaces", "Accounts.Show"),
];
