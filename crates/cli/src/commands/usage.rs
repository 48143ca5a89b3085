//! Runs `secret usage`, which lists the consumers that read a secret. It also warns before a change of scopes that would cut one of them
//! off.

use std::{collections::BTreeSet, io::IsTerminal};

use client::Client;
use serde::Serialize;
use types::{Scope, SecretScopes};
use wire::v1;

use super::{
    Session, fetch,
    readers::{describe_absent_edges, format_day},
};
use crate::{
    Failure,
    words::{format_consumer, or_dash, some_or_dash},
};

#[derive(Serialize)]
struct UsageRow {
    consumer: String,
    binding: String,
    /// If the binding is to the whole store, a lookup also needs this name.
    secret: Option<String>,
    via: &'static str,
    allowed: bool,
    missing_scope: Option<&'static str>,
    /// The last day on which the consumer read the secret, in UTC.
    last_read: Option<String>,
    /// The edges where it read the secret, at most three.
    edges: Vec<String>,
    #[serde(skip)]
    needs: &'static str,
}

pub(super) async fn run(session: &Session, client: &Client, secret: &str) -> Result<(), Failure> {
    let secret = fetch::secret(client, session.secret(secret)?).await?;
    // Fail if the reads are unknown. Otherwise every consumer would look as if it had never read the secret.
    let reads = client.list_readers(v1::ListReadersRequest { secret: Some(session.secret_by_id(&secret)?) }).await?;
    let rows = list_readers(session, client, &secret, &reads.readers).await?;
    if rows.is_empty() && !session.out.is_json() {
        session.out.say(&format!(
            "no binding points to {}/{}: `cinnabar bind KIND/NAME VAR=STORE/NAME` makes one",
            secret.store_name, secret.name
        ));
        return Ok(());
    }
    session.out.rows(&["consumer", "reads it as", "by", "last read", "at", "note"], &rows, |row| {
        let reads = match &row.secret {
            Some(secret) => format!("{} with --secret {secret}", row.binding),
            None => row.binding.clone(),
        };
        let note = row.missing_scope.map(|scope| format!("refused: the secret has no scope {scope}"));
        vec![
            row.consumer.clone(),
            reads,
            row.via.to_owned(),
            some_or_dash(row.last_read.as_ref()),
            or_dash(&row.edges.join(", ")),
            some_or_dash(note.as_ref()),
        ]
    })?;
    if let Some(missing) = describe_absent_edges(client).await {
        session.out.say(&missing);
    }
    Ok(())
}

async fn list_readers(
    session: &Session,
    client: &Client,
    secret: &v1::Secret,
    reads: &[v1::SecretReader],
) -> Result<Vec<UsageRow>, Failure> {
    let mut rows: Vec<UsageRow> = list_bindings(session, client).await?.iter().filter_map(|binding| make_row(secret, binding)).collect();
    for row in &mut rows {
        if let Some(read) = reads.iter().find(|read| format_consumer(read.consumer_kind, &read.consumer_name) == row.consumer) {
            row.last_read = Some(format_day(read.last_read_ms));
            row.edges.clone_from(&read.nodes);
        }
    }
    Ok(rows)
}

async fn list_bindings(session: &Session, client: &Client) -> Result<Vec<v1::Binding>, Failure> {
    fetch::bindings(client, &session.account()?, None).await
}

/// The consumers that a deletion would cut off.
pub(super) struct CutOff {
    /// A sentence that names them.
    pub(super) who: String,
    /// One of them is bound to the secret itself, so the deletion needs `--force`.
    pub(super) is_bound: bool,
}

/// Finds the consumers that may read a secret. Returns `None` if there are none, or if the caller may not list bindings.
pub(super) async fn find_cut_off(session: &Session, client: &Client, secret: &v1::Secret) -> Option<CutOff> {
    let bindings = list_bindings(session, client).await.ok()?;
    let rows: Vec<UsageRow> = bindings.iter().filter_map(|binding| make_row(secret, binding)).collect();
    let is_bound = rows.iter().any(|row| row.secret.is_none());
    Some(CutOff {
        who: name_readers(rows.into_iter().filter(|row| row.allowed || row.secret.is_none()).map(|row| row.consumer))?,
        is_bound,
    })
}

/// Names the consumers that are bound to a store or to a secret in it.
pub(super) async fn name_store_readers(session: &Session, client: &Client, store: &v1::StoreRef) -> Option<String> {
    let store = fetch::store(client, store.clone()).await.ok()?;
    let bindings = list_bindings(session, client).await.ok()?;
    let bound = bindings.iter().filter(|binding| binding.store_id == store.id && !binding.target_deleted);
    name_readers(bound.map(|binding| format_consumer(binding.consumer_kind, &binding.consumer_name)))
}

fn name_readers(consumers: impl Iterator<Item = String>) -> Option<String> {
    const NAMED_MAX: usize = 3;
    let all: BTreeSet<String> = consumers.collect();
    let named = all.iter().take(NAMED_MAX).cloned().collect::<Vec<_>>().join(", ");
    match all.len() {
        0 => None,
        1..=NAMED_MAX => Some(format!("{named} can read it")),
        more => Some(format!("{named} and {} more consumers can read it", more - NAMED_MAX)),
    }
}

/// Warns before a secret gets other scopes, if a consumer that reads it now would be refused. A person at a terminal is asked.
pub(super) async fn warn_of_secret(session: &Session, client: &Client, secret: &v1::SecretRef, scopes: &[String]) -> Result<(), Failure> {
    // If anything is unknown, there is no warning. The server refuses unknown scopes itself, and a caller may change scopes without the
    // right to list bindings.
    let Ok(wanted) = wire::parse::scopes("scopes", scopes) else { return Ok(()) };
    let Ok(secret) = fetch::secret(client, secret.clone()).await else { return Ok(()) };
    let reads = super::readers::fetch_reads(client, &session.secret_by_id(&secret)?).await.readers;
    let Ok(rows) = list_readers(session, client, &secret, &reads).await else { return Ok(()) };
    let left = match wanted {
        SecretScopes::Own(_) => v1::ScopeList::from(wanted).scopes,
        SecretScopes::OfStore => {
            let store = v1::StoreRef { account: session.account()?, store: secret.store_id.clone() };
            let Ok(store) = fetch::store(client, store).await else { return Ok(()) };
            store.scopes
        }
    };
    let lost = rows.into_iter().filter(|row| row.is_cut_off_by(&left)).map(|row| (row, secret.name.clone())).collect();
    warn_or_ask(session, client, lost).await
}

/// Warns before a store gets other scopes. Secrets without scopes of their own follow the store.
pub(super) async fn warn_of_store(session: &Session, client: &Client, store: &v1::StoreRef, scopes: &[String]) -> Result<(), Failure> {
    let Ok(wanted) = wire::parse::scopes("scopes", scopes) else { return Ok(()) };
    let left = v1::ScopeList::from(wanted).scopes;
    let secrets = fetch::secrets(client, store);
    let (Ok(secrets), Ok(bindings)) = (secrets.await, list_bindings(session, client).await) else { return Ok(()) };
    let mut lost = Vec::new();
    for secret in secrets.iter().filter(|secret| secret.scopes_of_store) {
        let rows = bindings.iter().filter_map(|binding| make_row(secret, binding)).filter(|row| row.is_cut_off_by(&left));
        lost.extend(rows.map(|row| (row, secret.name.clone())));
    }
    warn_or_ask(session, client, lost).await
}

/// Names the first consumer that would be cut off, with its secret, and
/// counts the others. A person at a terminal is asked whether to go on.
async fn warn_or_ask(session: &Session, client: &Client, lost: Vec<(UsageRow, String)>) -> Result<(), Failure> {
    let Some((first, secret)) = lost.first() else { return Ok(()) };
    let others = if lost.len() > 1 { format!(" (and {} more such bindings)", lost.len() - 1) } else { String::new() };
    let last = first.last_read.as_ref().map(|day| format!(", last on {day}")).unwrap_or_default();
    let warning = format!("{} reads {secret}{others}{last}, and is refused without the scope {}", first.consumer, first.needs);
    let missing = describe_absent_edges(client).await.map(|missing| format!(". {missing}")).unwrap_or_default();
    let warning = warning + &missing;
    if std::io::stdin().is_terminal() {
        return session.ask(&warning, false);
    }
    session.out.say(&format!("warning: {warning}"));
    Ok(())
}

impl UsageRow {
    /// Returns whether this consumer is allowed now, but would not be with these scopes.
    fn is_cut_off_by(&self, scopes: &[String]) -> bool {
        self.allowed && !scopes.iter().any(|scope| scope == self.needs)
    }
}

/// Makes a row if the binding leads to the secret. Bindings refer to ids, so a binding to a deleted secret of the same name does not count.
fn make_row(secret: &v1::Secret, binding: &v1::Binding) -> Option<UsageRow> {
    let whole_store = binding.secret_id.is_empty();
    let leads = if whole_store { binding.store_id == secret.store_id } else { binding.secret_id == secret.id };
    if !leads || binding.target_deleted {
        return None;
    }
    let kind = wire::parse::consumer_kind("kind", binding.consumer_kind).ok();
    let needs = kind.map(|kind| Scope::of_kind(kind).name());
    let missing_scope = needs.filter(|needs| !secret.scopes.iter().any(|scope| scope == needs));
    Some(UsageRow {
        consumer: format_consumer(binding.consumer_kind, &binding.consumer_name),
        binding: binding.name.clone(),
        secret: whole_store.then(|| secret.name.clone()),
        via: if whole_store { "store binding" } else { "binding" },
        allowed: missing_scope.is_none(),
        missing_scope,
        last_read: None,
        edges: Vec::new(),
        needs: needs.unwrap_or_default(),
    })
}
