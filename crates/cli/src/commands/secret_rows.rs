//! Prints secrets: one with all its fields, or many in a table.

use std::time::Duration;

use client::Client;
use runtime::RealClock;
use serde::Serialize;
use types::to_millis;
use wire::{ErrorKind, v1};

use super::{Session, fetch, readers};
use crate::{
    Failure,
    words::{format_duration, format_scopes, format_time, or_dash, some_or_dash, time_or_none},
};

#[derive(Serialize)]
pub(super) struct SecretRow {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) store: String,
    pub(super) store_id: String,
    pub(super) scopes: Vec<String>,
    pub(super) scopes_of_store: bool,
    pub(super) comment: String,
    pub(super) status: &'static str,
    pub(super) version: u64,
    pub(super) tag: String,
    pub(super) created: String,
    pub(super) modified: String,
    pub(super) expires: Option<String>,
    pub(super) rotate_every_ms: Option<u64>,
    pub(super) due: Option<String>,
    pub(super) overdue: bool,
    /// The last day on which somebody read the secret, in UTC.
    pub(super) last_read: Option<String>,
    pub(super) deleted: Option<String>,
    pub(super) undelete_until: Option<String>,
}

impl From<v1::Secret> for SecretRow {
    fn from(secret: v1::Secret) -> Self {
        let status = match secret.status() {
            v1::SecretStatus::Pending => "pending",
            v1::SecretStatus::Active => "active",
            v1::SecretStatus::Deleted => "deleted",
            v1::SecretStatus::Unspecified => "unknown",
        };
        Self {
            name: secret.name,
            id: secret.id,
            store: secret.store_name,
            store_id: secret.store_id,
            scopes: secret.scopes,
            scopes_of_store: secret.scopes_of_store,
            comment: secret.comment,
            status,
            version: secret.current_version,
            tag: format!("{:016x}", secret.tag),
            created: format_time(secret.created_ms),
            modified: format_time(secret.modified_ms),
            expires: time_or_none(secret.expires_ms),
            rotate_every_ms: (secret.rotate_every_ms != 0).then_some(secret.rotate_every_ms),
            due: time_or_none(secret.due_ms),
            overdue: secret.overdue,
            last_read: (secret.last_read_ms > 0).then(|| readers::format_day(secret.last_read_ms)),
            deleted: time_or_none(secret.deleted_ms),
            undelete_until: time_or_none(secret.undelete_until_ms),
        }
    }
}

impl SecretRow {
    pub(super) fn print(&self, session: &Session) -> Result<(), Failure> {
        let mut fields = vec![
            ("secret", format!("{}/{}", self.store, self.name)),
            ("id", self.id.clone()),
            ("version", self.version.to_string()),
            ("status", self.status.to_owned()),
            ("scopes", format_scopes(&self.scopes, self.scopes_of_store)),
            ("comment", or_dash(&self.comment)),
            ("created", self.created.clone()),
            ("modified", self.modified.clone()),
        ];
        // Few secrets have these fields, so the others get no empty lines for them.
        fields.extend(self.last_read.clone().map(|day| ("last read", day)));
        fields.extend(self.expires.clone().map(|expires| ("expires", expires)));
        fields.extend(self.rotate_every_ms.map(|every| ("rotate every", format_duration(every))));
        fields.extend(self.due.is_some().then(|| ("due", self.due())));
        fields.extend(self.deleted.clone().map(|deleted| ("deleted", deleted)));
        fields.extend(self.undelete_until.clone().map(|until| ("undelete until", until)));
        session.out.record(self, &fields)
    }

    /// Formats the time of the next reminder.
    fn due(&self) -> String {
        match &self.due {
            Some(due) if self.overdue => format!("{due} (overdue)"),
            due => some_or_dash(due.as_ref()),
        }
    }
}

const DAY_MS: u64 = 86_400_000;

/// A secret is listed if it meets all these conditions.
pub(super) struct SecretFilter {
    /// Its name or its comment holds this text.
    pub(super) search: Option<String>,
    /// Nobody has read or changed it for this long.
    pub(super) unused_for: Option<Duration>,
    /// It is deleted and can be brought back.
    pub(super) deleted: bool,
}

/// Lists the secrets of one store or of all.
pub(super) async fn list(session: &Session, client: &Client, store: Option<&str>, filter: &SecretFilter) -> Result<(), Failure> {
    let deleted = filter.deleted;
    let stores = match store {
        Some(store) => vec![session.store(store)?],
        None => fetch_store_refs(session, client).await?,
    };
    let mut rows = Vec::new();
    for store in stores {
        let unused_before = match filter.unused_for {
            Some(unused_for) => Some(check_unused(client, &store, unused_for).await?),
            None => None,
        };
        let mut secrets = if deleted { fetch_deleted(client, store).await? } else { fetch::secrets(client, &store).await? };
        if let Some(before) = unused_before {
            // The cluster knows only the day of a read, so the read counts until that day is over.
            secrets.retain(|secret| secret.modified_ms < before && secret.last_read_ms.saturating_add(DAY_MS) < before);
        }
        rows.extend(secrets.into_iter().map(SecretRow::from));
    }
    if let Some(text) = filter.search.as_ref().map(|text| text.to_lowercase()) {
        rows.retain(|row| row.name.to_lowercase().contains(&text) || row.comment.to_lowercase().contains(&text));
    }
    let name = |row: &SecretRow| if store.is_some() { row.name.clone() } else { format!("{}/{}", row.store, row.name) };
    if deleted {
        return session.out.rows(&["name", "id", "deleted", "undelete until", "comment"], &rows, |row| {
            let (deleted, until) = (some_or_dash(row.deleted.as_ref()), some_or_dash(row.undelete_until.as_ref()));
            vec![name(row), row.id.clone(), deleted, until, or_dash(&row.comment)]
        });
    }
    session.out.rows(&["name", "id", "version", "status", "scopes", "modified", "due", "comment"], &rows, |row| {
        let scopes = or_dash(&row.scopes.join(","));
        let version = row.version.to_string();
        vec![name(row), row.id.clone(), version, row.status.into(), scopes, row.modified.clone(), row.due(), or_dash(&row.comment)]
    })
}

/// Returns the time since which a secret must be unused. Refuses if the cluster has not recorded reads for that long, because somebody may
/// delete secrets by this list.
async fn check_unused(client: &Client, store: &v1::StoreRef, unused_for: Duration) -> Result<u64, Failure> {
    let refuse = |message: String| Err(Failure::with_kind(ErrorKind::Precondition, message));
    let before = RealClock::wall_millis().saturating_sub(to_millis(unused_for));
    let request = v1::ListSecretsRequest { store: Some(store.clone()), page: Some(v1::Page { size: 1, ..Default::default() }) };
    match client.list_secrets(request).await?.readers_since_ms {
        0 => {
            refuse("this cluster does not record who reads secrets. It will from feature level 6 on: `cinnabar cluster level raise`".into())
        }
        since if since > before => refuse(format!(
            "this cluster has recorded reads only since {}, so it cannot tell yet: ask for a shorter time",
            format_time(since)
        )),
        _ => Ok(before),
    }
}

async fn fetch_store_refs(session: &Session, client: &Client) -> Result<Vec<v1::StoreRef>, Failure> {
    let account = session.account()?;
    let mut stores = fetch::stores(client, &account).await?;
    stores.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(stores.into_iter().map(|store| v1::StoreRef { account: account.clone(), store: store.id }).collect())
}

async fn fetch_deleted(client: &Client, store: v1::StoreRef) -> Result<Vec<v1::Secret>, Failure> {
    fetch::all_pages(|page| {
        let request = v1::ListDeletedSecretsRequest { store: Some(store.clone()), page: Some(page) };
        async { client.list_deleted_secrets(request).await.map(|reply| (reply.secrets, reply.next_page)) }
    })
    .await
}
