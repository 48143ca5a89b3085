//! The objects in REST responses. None of them has a field for a secret's value.

use serde::Serialize;
use utoipa::{
    PartialSchema, ToSchema,
    openapi::{
        RefOr,
        schema::{ObjectBuilder, Schema, Type},
    },
};
use wire::v1;

/// A store.
#[derive(Serialize, ToSchema)]
pub(super) struct Store {
    /// 32 hex digits.
    id: String,
    name: String,
    account_id: String,
    /// RFC 3339, UTC.
    created: String,
    /// RFC 3339, UTC.
    modified: String,
}

impl From<v1::Store> for Store {
    fn from(store: v1::Store) -> Self {
        let created = time(store.created_ms);
        let modified = time(store.modified_ms);
        Self { id: store.id, name: store.name, account_id: store.account_id, created, modified }
    }
}

/// A secret's metadata. Responses never include the value.
#[derive(Serialize, ToSchema)]
pub(super) struct Secret {
    /// 32 hex digits.
    id: String,
    store_id: String,
    name: String,
    /// `pending` until every edge has the latest change, then `active`. `deleted` while it is being removed or is still
    /// recoverable.
    #[schema(value_type = String)]
    status: &'static str,
    /// Omitted if there is no comment.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    comment: String,
    /// Sorted.
    #[schema(value_type = Vec<ScopeName>)]
    scopes: Vec<String>,
    /// RFC 3339, UTC.
    created: String,
    /// RFC 3339, UTC.
    modified: String,
    /// The current version number. This field and those below are not in Cloudflare's API.
    version: u64,
    /// The version being rolled out, if any. Only some edges serve it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    staged_version: Option<u64>,
    /// `running`, `paused` or `stuck` during a rollout, and `dropped` if the newest value was rolled back.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    rollout: Option<String>,
    /// Identifies the value even after a restore, when version numbers can be reused.
    tag: String,
    /// Send this as `If-Match`, with its quotes, to change the secret only if nobody else has.
    #[serde(skip_serializing_if = "String::is_empty")]
    #[schema(required = false)]
    etag: String,
    /// When the value expires, if set. This is only a reminder.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    expires: Option<String>,
    /// The rotation interval, if set. This is only a reminder.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    rotate_every_ms: Option<u64>,
    /// When the secret next expires or is due for rotation.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    due: Option<String>,
    /// True if `due` has passed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    overdue: Option<bool>,
    /// A deleted secret is recoverable until this time.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    undelete_until: Option<String>,
}

impl Secret {
    pub(super) const READ_ONLY_FIELDS: [&str; 13] = [
        "id",
        "store_id",
        "status",
        "created",
        "modified",
        "version",
        "staged_version",
        "rollout",
        "tag",
        "etag",
        "due",
        "overdue",
        "undelete_until",
    ];
}

impl From<v1::Secret> for Secret {
    fn from(secret: v1::Secret) -> Self {
        let status = match secret.status() {
            v1::SecretStatus::Active => "active",
            v1::SecretStatus::Deleted => "deleted",
            v1::SecretStatus::Pending | v1::SecretStatus::Unspecified => "pending",
        };

        let mut scopes = secret.scopes;
        scopes.sort_unstable();
        let time_if_set = |ms: u64| (ms > 0).then(|| time(ms));
        let due = time_if_set(secret.due_ms);

        Self {
            status,
            id: secret.id,
            store_id: secret.store_id,
            name: secret.name,
            comment: secret.comment,
            scopes,
            created: time(secret.created_ms),
            modified: time(secret.modified_ms),
            version: secret.current_version,
            staged_version: (secret.staged_version > 0).then_some(secret.staged_version),
            rollout: Some(secret.rollout).filter(|state| !state.is_empty()),
            tag: format!("{:016x}", secret.tag),
            etag: secret.etag,
            expires: time_if_set(secret.expires_ms),
            rotate_every_ms: (secret.rotate_every_ms > 0).then_some(secret.rotate_every_ms),
            overdue: due.is_some().then_some(secret.overdue),
            due,
            undelete_until: time_if_set(secret.undelete_until_ms),
        }
    }
}

/// The OpenAPI schema of a scope name.
pub(super) enum ScopeName {}

impl PartialSchema for ScopeName {
    fn schema() -> RefOr<Schema> {
        // Also accept the hyphenated spelling `ai-gateway`, which guides use.
        let names = types::Scope::all().map(types::Scope::name).chain(["ai-gateway"]);
        ObjectBuilder::new()
            .schema_type(Type::String)
            .description(Some("Where a secret may be used."))
            .enum_values(Some(names))
            .into()
    }
}

impl ToSchema for ScopeName {}

/// Writes a time as RFC 3339 in UTC, with milliseconds.
pub(super) fn time(ms: u64) -> String {
    runtime::date_in_millis(ms)
}
