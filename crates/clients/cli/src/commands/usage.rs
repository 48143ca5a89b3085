//! Runs `secret usage`, which lists the consumers that read a secret. Also formats the cluster's previews of which
//! consumers would lose access through a change.

pub(super) mod holders;

use std::io::IsTerminal;

use cli_core::{Failure, Session, UsageArgs, fetch_all_pages};
use client::{Client, ClientError};
use display::{format_consumer, or_dash, some_or_dash};
use serde::Serialize;
use wire::v1::{self, secret_edit::Edit};

use super::readers::{describe_disconnected_edges, format_day};

#[derive(Serialize)]
struct UsageRow {
    consumer: String,
    binding: String,
    /// The secret's name. A lookup through a store binding needs it in addition to the binding's name.
    secret: Option<String>,
    via: &'static str,
    allowed: bool,
    missing_scope: Option<String>,
    /// The last day on which the consumer read the secret, in UTC.
    last_read: Option<String>,
    /// The secret has more readers than are recorded, and this consumer may be one of them.
    last_read_unknown: bool,
    /// Up to three of the edges at which the consumer read the secret.
    edges: Vec<String>,
    edges_incomplete: bool,
    /// The app gets the variable from another secret.
    hidden: bool,
}

impl From<v1::SecretUse> for UsageRow {
    fn from(used: v1::SecretUse) -> Self {
        Self {
            consumer: format_consumer(used.consumer_kind, &used.consumer_name),
            binding: used.binding,
            secret: used.via_store.then_some(used.secret_name),
            via: if used.via_store { "store binding" } else { "binding" },
            allowed: used.allowed,
            missing_scope: (!used.allowed).then_some(used.scope),
            last_read: (used.last_read_ms > 0).then(|| format_day(used.last_read_ms)),
            last_read_unknown: used.last_read_unknown,
            edges: used.nodes,
            edges_incomplete: used.nodes_incomplete,
            hidden: used.hidden,
        }
    }
}

pub(super) async fn run(session: &Session, client: &Client, arguments: &UsageArgs) -> Result<(), Failure> {
    let shows_bindings = !arguments.holders && !arguments.denied && arguments.exact.is_none();
    if shows_bindings {
        print_bindings(session, client, &arguments.secret).await?;
    }
    if !shows_bindings || !session.out.is_json() {
        holders::print(session, client, arguments, shows_bindings).await?;
    }

    if let Some(missing) = describe_disconnected_edges(client).await {
        session.out.say(&missing);
    }
    Ok(())
}

async fn print_bindings(session: &Session, client: &Client, secret: &str) -> Result<(), Failure> {
    let reference = session.secret(secret)?;
    let uses = fetch_all_pages(|page| {
        let request = v1::ListUsageRequest { secret: Some(reference.clone()), page: Some(page) };
        async { client.list_usage(request).await.map(|reply| (reply.uses, reply.next_page)) }
    });
    let rows: Vec<UsageRow> = uses.await?.into_iter().map(UsageRow::from).collect();

    if rows.is_empty() && !session.out.is_json() {
        session.out.say(&format!(
            "{secret} has no bindings: create one with `cinnabar consumer bind KIND/NAME VAR=STORE/NAME`"
        ));
        return Ok(());
    }

    session.out.rows(&["consumer", "reads it as", "by", "last read", "at", "note"], &rows, |row| {
        let reads = match &row.secret {
            Some(secret) => format!("{}/{secret}", row.binding),
            None => row.binding.clone(),
        };
        let note = row.missing_scope.as_ref().map(|scope| format!("denied: missing scope {scope}"));
        let note = note.or_else(|| row.hidden.then(|| "overridden".to_owned()));
        vec![
            row.consumer.clone(),
            reads,
            row.via.to_owned(),
            if row.last_read_unknown { "unknown".to_owned() } else { some_or_dash(row.last_read.as_ref()) },
            or_dash(&display::holders::join_reading_nodes(&row.edges, row.edges_incomplete)),
            some_or_dash(note.as_ref()),
        ]
    })
}

/// Names the consumers that would lose access through a deletion. Returns `None` if there are none, or if they are not
/// known.
pub(super) fn name_dependents(preview: Option<&v1::PreviewDeleteReply>) -> Option<String> {
    const NAMES_SHOWN_MAX: usize = 3;

    let v1::Dependents { count, first, .. } = preview?.dependents.as_ref()?;

    let named: Vec<_> =
        first.iter().take(NAMES_SHOWN_MAX).map(|consumer| format_consumer(consumer.kind, &consumer.name)).collect();
    match count.saturating_sub(named.len() as u64) {
        0 if named.is_empty() => None,
        0 => Some(format!("{} can read it", named.join(", "))),
        more => Some(format!("{} and {more} more consumers can read it", named.join(", "))),
    }
}

/// Warns if a secret's new scopes would deny access to a consumer that can read it now.
pub(super) async fn warn_of_secret(
    session: &Session,
    client: &Client,
    secret: &v1::SecretRef,
    scopes: &[String],
) -> Result<(), Failure> {
    warn_of_edits(
        session,
        client,
        Some(secret.clone()),
        vec![Edit::Scopes(v1::ScopeList { scopes: scopes.to_vec() }).into()],
    )
    .await
}

pub(super) async fn warn_of_edits(
    session: &Session,
    client: &Client,
    secret: Option<v1::SecretRef>,
    edits: Vec<v1::SecretEdit>,
) -> Result<(), Failure> {
    warn_or_prompt(
        session,
        client,
        client.preview_secret_change(v1::PreviewSecretChangeRequest { secret, edits }).await,
    )
    .await
}

/// Warns if a store's new scopes would deny access to a consumer.
pub(super) async fn warn_of_store(
    session: &Session,
    client: &Client,
    store: &v1::StoreRef,
    scopes: &[String],
) -> Result<(), Failure> {
    let request = v1::PreviewStoreEditRequest { store: Some(store.clone()), scopes: scopes.to_vec() };
    warn_or_prompt(session, client, client.preview_store_edit(request).await).await
}

/// Describes the consumers that would lose access if an import replaced a secret's scopes.
pub(super) async fn describe_import_loss(
    client: &Client,
    secret: v1::SecretRef,
    scopes: v1::ScopeList,
) -> Option<String> {
    let request = v1::PreviewSecretChangeRequest { secret: Some(secret), edits: vec![Edit::Scopes(scopes).into()] };
    describe_loss(client, client.preview_secret_change(request).await).await
}

async fn warn_or_prompt(
    session: &Session,
    client: &Client,
    preview: Result<v1::LostAccess, ClientError>,
) -> Result<(), Failure> {
    match describe_loss(client, preview).await {
        Some(warning) => confirm_loss(session, &warning, false),
        None => Ok(()),
    }
}

/// Prompts for confirmation on a terminal, unless already confirmed. Otherwise prints a warning.
pub(super) fn confirm_loss(session: &Session, warning: &str, is_confirmed: bool) -> Result<(), Failure> {
    if std::io::stdin().is_terminal() && !is_confirmed {
        return session.prompt_to_continue(warning, false);
    }
    session.out.say(&format!("warning: {warning}"));
    Ok(())
}

/// Names the first consumer that would lose access, with its secret, and counts the others.
async fn describe_loss(client: &Client, preview: Result<v1::LostAccess, ClientError>) -> Option<String> {
    // Ignore a rejected preview, because the write itself will then be rejected and report the reason.
    let v1::LostAccess { count, first, .. } = preview.unwrap_or_default();
    let first = first.first()?;

    let consumer = format_consumer(first.consumer_kind, &first.consumer_name);
    let others = if count > 1 { format!(" (and {} more such bindings)", count - 1) } else { String::new() };
    let last =
        if first.last_read_ms > 0 { format!(", last on {}", format_day(first.last_read_ms)) } else { String::new() };
    let missing = describe_disconnected_edges(client).await.map(|missing| format!(". {missing}")).unwrap_or_default();
    Some(format!(
        "{consumer} reads {}{others}{last}, and will be denied without the scope {}{missing}",
        first.secret_name, first.scope
    ))
}
