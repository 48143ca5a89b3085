//! Lists the right that each call of the public API needs. `docs/permissions.md` is made from this table, and
//! `tests/tests/clients/matrix.rs` tries every call and route as every role. The node does not judge calls by this table: each operation
//! checks the rights itself, and `apply` checks them again for changes.

use state::Operation;

/// A call needs one of these rights. If the caller may not know about an account, the answer is always "not found".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// The caller needs the right to this operation within reach of what is touched.
    Of(Operation),
    /// The caller needs the right to this operation in the whole cluster.
    Everywhere(Operation),
    /// The caller needs the right to this operation somewhere, and sees only what lies there. Without it, the node does not even look for
    /// what the call names.
    Somewhere(Operation),
    /// Only callers with the first right find the target. They need the second right to change it.
    OfSeen(Operation, Operation),
    /// The caller needs a valid token, and sees what lies within its reach.
    Known,
}

impl Need {
    /// Returns the operation that the caller must have a right to, if there is one.
    pub const fn operation(self) -> Option<Operation> {
        match self {
            Self::Of(operation) | Self::Everywhere(operation) | Self::Somewhere(operation) | Self::OfSeen(_, operation) => Some(operation),
            Self::Known => None,
        }
    }
}

/// Returns what a call needs, by its name.
pub fn need_of(call: &str) -> Option<Need> {
    RPCS.iter().find(|(name, _)| *name == call).map(|(_, need)| *need)
}

/// Returns what an operation needs, by its name in metrics and the audit log. For `Stores.ListDeleted` that is `stores.list_deleted`.
pub(crate) fn need_of_operation(operation: &str) -> Option<Need> {
    let name = operation.replace('_', "");
    RPCS.iter().find(|(call, _)| call.eq_ignore_ascii_case(&name)).map(|(_, need)| *need)
}

/// The calls that control nodes serve, as `Service.Method`, and what each needs.
pub const RPCS: &[(&str, Need)] = &[
    ("Accounts.Create", Need::Everywhere(Operation::ManageAccounts)),
    ("Accounts.List", Need::Known),
    ("Accounts.Show", Need::Known),
    ("Accounts.ShowQuota", Need::Of(Operation::ReadMetadata)),
    ("Accounts.SetQuota", Need::Everywhere(Operation::SetQuota)),
    ("Audit.List", Need::Somewhere(Operation::ReadAudit)),
    ("Audit.Export", Need::Somewhere(Operation::ReadAudit)),
    ("Bindings.Bind", Need::Of(Operation::Bind)),
    ("Bindings.Unbind", Need::Of(Operation::Bind)),
    ("Bindings.List", Need::Of(Operation::ReadMetadata)),
    ("Cluster.Members", Need::Everywhere(Operation::ReadCluster)),
    ("Cluster.Status", Need::Everywhere(Operation::ReadCluster)),
    ("Cluster.Add", Need::Everywhere(Operation::ManageMembership)),
    ("Cluster.Promote", Need::Everywhere(Operation::ManageMembership)),
    ("Cluster.Remove", Need::Everywhere(Operation::ManageMembership)),
    ("Cluster.Transfer", Need::Everywhere(Operation::ManageMembership)),
    ("Cluster.ShowAuthority", Need::Known),
    ("Cluster.RotateAuthority", Need::Everywhere(Operation::ManageAuthority)),
    ("Cluster.FinishAuthority", Need::Everywhere(Operation::ManageAuthority)),
    ("Consumers.Create", Need::Of(Operation::ManageConsumers)),
    ("Consumers.List", Need::Of(Operation::ReadMetadata)),
    ("Consumers.Delete", Need::Of(Operation::ManageConsumers)),
    ("Consumers.CreateToken", Need::Of(Operation::ManageConsumers)),
    ("Consumers.RollToken", Need::Of(Operation::ManageConsumers)),
    ("Consumers.RevokeToken", Need::Of(Operation::ManageConsumers)),
    ("Consumers.ListTokens", Need::Of(Operation::ReadMetadata)),
    ("Fleet.List", Need::Everywhere(Operation::ReadMetadata)),
    ("Levels.Show", Need::Everywhere(Operation::ReadMetadata)),
    ("Levels.Raise", Need::Everywhere(Operation::RaiseLevel)),
    ("Members.Create", Need::Of(Operation::ManageTokens)),
    ("Members.List", Need::Somewhere(Operation::ReadTokens)),
    ("Members.Show", Need::Of(Operation::ReadTokens)),
    ("Members.Grant", Need::Of(Operation::ManageTokens)),
    ("Members.Revoke", Need::Of(Operation::ManageTokens)),
    ("Members.Delete", Need::Of(Operation::ManageTokens)),
    ("Nodes.List", Need::Everywhere(Operation::ReadCluster)),
    ("Nodes.CreateJoinToken", Need::Everywhere(Operation::ManageJoinTokens)),
    ("Nodes.ListJoinTokens", Need::Everywhere(Operation::ReadCluster)),
    ("Nodes.RevokeJoinToken", Need::Everywhere(Operation::ManageJoinTokens)),
    ("Nodes.Revoke", Need::Everywhere(Operation::RevokeNode)),
    ("Nodes.Exposure", Need::Everywhere(Operation::ReadCluster)),
    ("Receipts.WaitLive", Need::Known),
    ("Secrets.Create", Need::Of(Operation::ManageSecrets)),
    ("Secrets.SetValue", Need::Of(Operation::ManageSecrets)),
    ("Secrets.Edit", Need::Of(Operation::ManageSecrets)),
    ("Secrets.List", Need::Of(Operation::ReadMetadata)),
    ("Secrets.Show", Need::Of(Operation::ReadMetadata)),
    ("Secrets.Versions", Need::Of(Operation::ReadMetadata)),
    ("Secrets.Readers", Need::Of(Operation::ReadMetadata)),
    ("Secrets.Delete", Need::Of(Operation::ManageSecrets)),
    ("Secrets.ListDeleted", Need::Of(Operation::ReadMetadata)),
    ("Secrets.Undelete", Need::Of(Operation::ManageSecrets)),
    ("Secrets.Destroy", Need::Of(Operation::ManageSecrets)),
    ("Secrets.Duplicate", Need::Of(Operation::ManageSecrets)),
    ("Secrets.MovePointer", Need::Of(Operation::ManageSecrets)),
    ("Snapshots.Save", Need::Everywhere(Operation::SaveSnapshots)),
    ("Status.Show", Need::Known),
    ("Status.WhoAmI", Need::Known),
    ("Stores.Create", Need::Of(Operation::ManageStores)),
    ("Stores.List", Need::Of(Operation::ReadMetadata)),
    ("Stores.Show", Need::Of(Operation::ReadMetadata)),
    ("Stores.Edit", Need::Of(Operation::ManageStores)),
    ("Stores.Delete", Need::Of(Operation::ManageStores)),
    ("Stores.ListDeleted", Need::Of(Operation::ReadMetadata)),
    ("Stores.PreviewDelete", Need::Of(Operation::ReadMetadata)),
    ("Stores.Undelete", Need::Of(Operation::ManageStores)),
    ("Tokens.Create", Need::Of(Operation::ManageTokens)),
    ("Tokens.List", Need::Somewhere(Operation::ReadTokens)),
    ("Tokens.Roll", Need::OfSeen(Operation::ReadTokens, Operation::ManageTokens)),
    ("Tokens.Revoke", Need::OfSeen(Operation::ReadTokens, Operation::ManageTokens)),
    ("Workers.List", Need::Of(Operation::ReadMetadata)),
    ("Workers.Show", Need::Of(Operation::ReadMetadata)),
    ("Workers.Versions", Need::Of(Operation::ReadMetadata)),
    ("Workers.Upload", Need::Of(Operation::DeployWorkers)),
    ("Workers.Deploy", Need::Of(Operation::DeployWorkers)),
    ("Workers.Edit", Need::Of(Operation::DeployWorkers)),
    ("Workers.Delete", Need::Of(Operation::DeployWorkers)),
    ("Workers.EditLimits", Need::Everywhere(Operation::SetQuota)),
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
    ("PUT", "/accounts/{account_id}/workers/scripts/{worker}", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/settings", "Workers.Show"),
    ("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/settings", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/script-settings", "Workers.Show"),
    ("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/script-settings", "Workers.Edit"),
    // The content of a script is for those who may replace it.
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/content/v2", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/versions", "Workers.Versions"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/versions", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/versions/{version}", "Workers.Versions"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/deployments", "Workers.Show"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/deployments", "Workers.Deploy"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/secrets", "Workers.Versions"),
    // A worker's own secrets also need `Secrets.Create` and `Secrets.SetValue`.
    ("PUT", "/accounts/{account_id}/workers/scripts/{worker}/secrets", "Workers.Upload"),
    ("DELETE", "/accounts/{account_id}/workers/scripts/{worker}/secrets/{name}", "Workers.Upload"),
    ("PATCH", "/accounts/{account_id}/workers/scripts/{worker}/secrets-bulk", "Workers.Upload"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", "Workers.Show"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/subdomain", "Workers.Show"),
    ("PUT", "/accounts/{account_id}/workers/scripts/{worker}/routes", "Workers.Edit"),
    ("PUT", "/accounts/{account_id}/workers/scripts/{worker}/domains/records", "Workers.Edit"),
    ("GET", "/zones/{account_id}/workers/routes", "Workers.List"),
    ("GET", "/zones", "Status.WhoAmI"),
    // These answer the same for each account.
    ("GET", "/accounts/{account_id}/workers/subdomain", "Accounts.Show"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/domains/changeset", "Accounts.Show"),
    ("GET", "/accounts/{account_id}/workers/scripts/{worker}/references", "Accounts.Show"),
    ("POST", "/accounts/{account_id}/workers/scripts/{worker}/tails", "Accounts.Show"),
    ("GET", "/accounts/{account_id}/workers/tails/by-consumer/{worker}", "Accounts.Show"),
    ("GET", "/accounts/{account_id}/workers/durable_objects/namespaces", "Accounts.Show"),
    ("GET", "/accounts/{account_id}/storage/kv/namespaces", "Accounts.Show"),
];
