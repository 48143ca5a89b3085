//! Prints secrets: one with all its fields, or many in a table.

use cli_core::{Failure, Session};
use client::Client;
use display::{format_duration, format_scopes, format_time, or_dash, some_or_dash, time_or_none};
use serde::Serialize;
use wire::v1;

use super::{fetch, readers};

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
    etag: String,
    candidate: Option<u64>,
    rollout: Option<String>,
    plan_exempt: bool,
    plain: bool,
    json_object: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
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
            etag: secret.etag.trim_matches('"').to_owned(),
            candidate: (secret.candidate_version != 0).then_some(secret.candidate_version),
            rollout: display::non_empty(secret.rollout),
            plan_exempt: secret.plan_exempt,
            plain: secret.plain,
            json_object: secret.json_object,
            value: None,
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
            ("etag", self.etag.clone()),
            ("status", self.status.to_owned()),
            ("scopes", format_scopes(&self.scopes, self.scopes_of_store)),
            ("comment", or_dash(&self.comment)),
            ("created", self.created.clone()),
            ("modified", self.modified.clone()),
        ];

        // Few secrets have these fields, so omit them when unset.
        fields.extend(self.plain.then(|| ("type", "plain variable".to_owned())));
        fields.extend(self.json_object.then(|| ("type", "JSON object".to_owned())));
        fields.extend(self.value.clone().map(|value| ("value", value)));
        fields.extend(
            self.candidate
                .map(|version| ("candidate", format!("version {version}, which is not current everywhere yet"))),
        );
        fields.extend(self.rollout.clone().map(|state| ("rollout", state)));
        fields.extend(self.plan_exempt.then(|| ("default plan", "exempt".to_owned())));
        fields.extend(self.last_read.clone().map(|day| ("last read", day)));
        fields.extend(self.expires.clone().map(|expires| ("expires", expires)));
        fields.extend(self.rotate_every_ms.map(|every| ("rotate every", format_duration(every))));
        fields.extend(self.due.is_some().then(|| ("due", self.due())));
        fields.extend(self.deleted.clone().map(|deleted| ("deleted", deleted)));
        fields.extend(self.undelete_until.clone().map(|until| ("undelete until", until)));

        session.out.record(self, &fields)
    }

    /// Formats the time at which the secret's next reminder is due.
    fn due(&self) -> String {
        match &self.due {
            Some(due) if self.overdue => format!("{due} (overdue)"),
            due => some_or_dash(due.as_ref()),
        }
    }
}

/// Lists the secrets of one store or of all stores. With `deleted`, lists the recoverable deleted secrets instead.
pub(super) async fn list(
    session: &Session,
    client: &Client,
    store: Option<&str>,
    filter: v1::SecretFilter,
    deleted: bool,
    plain: bool,
) -> Result<(), Failure> {
    let mut rows = Vec::new();
    let stores = if let Some(store) = store {
        vec![session.store(store)?]
    } else if !deleted && let Some(found) = search_account(session, client, &filter).await {
        rows.extend(found.into_iter().map(SecretRow::from));
        Vec::new()
    } else {
        fetch_store_refs(session, client).await?
    };
    let mut unknown = v1::UnknownUse::default();
    for store in stores {
        let secrets = fetch_matching(client, &store, &filter, deleted, &mut unknown).await?;
        rows.extend(secrets.into_iter().map(SecretRow::from));
    }
    if !unknown.caveat.is_empty() {
        session.out.warn(&format!("warning: {}", unknown.caveat));
    }
    if unknown.count > 0 {
        session.out.warn(&format!("warning: {}", display::holders::describe_unknown_use(&unknown)));
    }

    if filter.unused_for_ms.is_some() {
        session.out.say(
            "secrets with a holder are not listed. `exec` without --only reads every variable, so one that the \
             program never uses is not listed either",
        );
    }

    let name = |row: &SecretRow| if store.is_some() { row.name.clone() } else { format!("{}/{}", row.store, row.name) };
    if plain {
        rows.retain(|row| row.plain);
        add_values(session, client, &mut rows).await?;
        return session.out.rows(&["name", "version", "value"], &rows, |row| {
            vec![name(row), row.version.to_string(), some_or_dash(row.value.as_ref())]
        });
    }

    if deleted {
        return session.out.rows(&["name", "id", "deleted", "undelete until", "comment"], &rows, |row| {
            let deleted = some_or_dash(row.deleted.as_ref());
            let until = some_or_dash(row.undelete_until.as_ref());
            vec![name(row), row.id.clone(), deleted, until, or_dash(&row.comment)]
        });
    }

    session.out.rows(&["name", "version", "status", "scopes", "modified", "due", "comment"], &rows, |row| {
        let scopes = or_dash(&row.scopes.join(","));
        let version = row.version.to_string();
        // The status stays one word, for scripts that split the columns.
        let status = row
            .rollout
            .as_ref()
            .map_or_else(|| row.status.to_owned(), |state| format!("{},rollout-{state}", row.status));
        let status = if row.plain { status + ",plain" } else { status };
        vec![name(row), version, status, scopes, row.modified.clone(), row.due(), or_dash(&row.comment)]
    })
}

/// Fills in the values of plain variables.
pub(super) async fn add_values(session: &Session, client: &Client, rows: &mut [SecretRow]) -> Result<(), Failure> {
    let batches = rows.chunk_by_mut(|one, next| one.store_id == next.store_id).flat_map(|rows| rows.chunks_mut(50));
    for batch in batches.filter(|batch| batch.iter().any(|row| row.plain)).collect::<Vec<_>>() {
        let store = Some(session.store(&batch[0].store_id)?);
        let variables = batch.iter().map(|row| row.id.clone()).collect();
        for variable in client.read_variables(v1::ReadVariablesRequest { store, variables }).await?.variables {
            let Some(row) = batch.iter_mut().find(|row| row.id == variable.id) else { continue };
            row.value = Some(String::from_utf8_lossy(&variable.value).into_owned());
            row.version = variable.version;
        }
    }
    Ok(())
}

/// Searches all stores in one call. Returns `None` if they must be listed one by one: for other filters, or for more
/// than one page of results.
async fn search_account(session: &Session, client: &Client, filter: &v1::SecretFilter) -> Option<Vec<v1::Secret>> {
    if filter.search.is_empty() || filter.unused_for_ms.is_some() {
        return None;
    }

    let request = v1::BrowseSecretsRequest {
        store: Some(v1::StoreRef { account: session.account().ok()?, store: String::new() }),
        take: 1000,
        filter: Some(filter.clone()),
        ..Default::default()
    };
    let v1::BrowseSecretsReply { mut secrets, total, .. } = client.browse_secrets(request).await.ok()?;
    secrets.sort_by(|a, b| (&a.store_name, &a.name).cmp(&(&b.store_name, &b.name)));
    (secrets.len() as u64 == total).then_some(secrets)
}

async fn fetch_store_refs(session: &Session, client: &Client) -> Result<Vec<v1::StoreRef>, Failure> {
    let account = session.account()?;
    let mut stores = fetch::stores(client, &account).await?;
    stores.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(stores.into_iter().map(|store| v1::StoreRef { account: account.clone(), store: store.id }).collect())
}

async fn fetch_matching(
    client: &Client,
    store: &v1::StoreRef,
    filter: &v1::SecretFilter,
    deleted: bool,
    unknown: &mut v1::UnknownUse,
) -> Result<Vec<v1::Secret>, Failure> {
    let mut secrets = Vec::new();
    let mut token = String::new();

    loop {
        let store = Some(store.clone());
        let page = Some(v1::Page { size: 0, token });
        let sent = Some(filter.clone());
        let reply = match deleted {
            true => client.list_deleted_secrets(v1::ListDeletedSecretsRequest { store, page, filter: sent }).await?,
            false => client.list_secrets(v1::ListSecretsRequest { store, page, filter: sent }).await?,
        };

        secrets.extend(reply.secrets);
        if let Some(more) = reply.unknown_use {
            add_unknown(unknown, more);
        }
        if reply.next_page.is_empty() {
            return Ok(secrets);
        }
        token = reply.next_page;
    }
}

fn add_unknown(all: &mut v1::UnknownUse, more: v1::UnknownUse) {
    all.count += more.count;
    all.caveat = more.caveat;
    all.secrets.extend(more.secrets);

    // One reason for each node is enough. The time in it changes from page to page.
    for reason in more.reasons {
        if all.reasons.iter().all(|known| known.split(':').next() != reason.split(':').next()) {
            all.reasons.push(reason);
        }
    }
}
