//! Runs `consumer bind`, `unbind` and `bindings`.

use std::collections::BTreeSet;

use cli_core::{BindArgs, Failure, Session};
use client::Client;
use display::{describe_exclusion, format_consumer, format_time, or_dash};
use serde::Serialize;
use types::name_store_binding;
use wire::v1;

use super::{consumers::warn_if_missing, fetch, readers};

/// The store used when a binding names none.
const DEFAULT_STORE: &str = "default";

#[derive(Serialize)]
struct BindingRow {
    consumer: String,
    name: String,
    target: String,
    target_id: String,
    dangling: bool,
    excluded_secrets: u64,
    #[serde(skip)]
    advice: Option<String>,
    created: String,
}

impl From<v1::Binding> for BindingRow {
    fn from(binding: v1::Binding) -> Self {
        let is_store = binding.secret_id.is_empty();
        let target = if is_store {
            format!("{}/*", binding.store_name)
        } else {
            format!("{}/{}", binding.store_name, binding.secret_name)
        };

        let advice = match binding.missing_scope.as_str() {
            "" => binding.exclusion.as_ref().map(describe_exclusion),
            scope => Some(format!(
                "{target} lacks the scope {scope}, so it is denied. To allow it: `cinnabar secret edit {target} --add-scope {scope}`"
            )),
        };

        Self {
            consumer: format_consumer(binding.consumer_kind, &binding.consumer_name),
            name: binding.name,
            target,
            target_id: if is_store { binding.store_id } else { binding.secret_id },
            dangling: binding.target_deleted,
            advice,
            excluded_secrets: binding.exclusion.map_or(0, |exclusion| exclusion.inheriting + exclusion.own),
            created: format_time(binding.created_ms),
        }
    }
}

/// Returns the name of a new binding, and its target.
fn parse_target(
    session: &Session,
    binding: Option<String>,
    store: Option<String>,
) -> Result<(String, v1::bind_request::Target), Failure> {
    Ok(match (binding, store) {
        (None, Some(store)) => {
            let name = name_store_binding(&store);
            (name, v1::bind_request::Target::Store(session.store(&store)?))
        }
        (Some(binding), _) => {
            let (name, secret) = parse_binding(session, binding)?;
            (name, v1::bind_request::Target::Secret(secret))
        }
        (None, None) => return Err(Failure::usage("specify what to bind: VAR=STORE/NAME, or --store STORE")),
    })
}

/// Parses `VAR`, `STORE/VAR` or `VAR=STORE/NAME`.
pub(super) fn parse_binding(session: &Session, binding: String) -> Result<(String, v1::SecretRef), Failure> {
    let (name, secret) = match binding.split_once('=') {
        Some((name, secret)) => (name.to_owned(), secret.to_owned()),
        None if binding.contains('/') => (binding.rsplit('/').next().unwrap_or_default().to_owned(), binding),
        None => (binding.clone(), format!("{DEFAULT_STORE}/{binding}")),
    };
    Ok((name, session.secret(&secret)?))
}

pub(super) async fn bind(session: &Session, arguments: BindArgs) -> Result<(), Failure> {
    let BindArgs { consumer, binding, store, name, replace, wait } = arguments;
    let (default_name, target) = parse_target(session, binding, store)?;
    let name = name.unwrap_or(default_name);

    let client = session.control()?;
    let consumer = Some(session.consumer(&consumer)?);
    let request = v1::BindRequest { consumer, name, target: Some(target), replace, ..Default::default() };
    let reply = client.bind(request).await?;
    let binding = reply.binding.unwrap_or_default();

    // Normally, wait only for the edges of the store's key domain. When replacing a binding, wait for all edges,
    // because the old target may be in another key domain.
    let store = if replace || binding.store_id.is_empty() {
        None
    } else {
        Some(v1::StoreRef { account: binding.account_id.clone(), store: binding.store_id.clone() })
    };

    let row = BindingRow::from(binding);
    session.out.record(&row, &[("bound", format!("{} reads {} as {}", row.consumer, row.target, row.name))])?;
    if let Some(advice) = &row.advice {
        session.out.warn(advice);
    }

    session.wait_for_store_if(wait, &client, store, reply.receipt).await
}

pub(super) async fn unbind(session: &Session, consumer: &str, name: Option<String>, wait: bool) -> Result<(), Failure> {
    let client = session.control()?;
    let name = name_store_binding(&name.ok_or_else(|| Failure::usage("specify a binding: VAR, or --store STORE"))?);
    let reference = session.consumer(consumer)?;
    let (last_read, other_binding) = find_read_and_other_binding(&client, &reference, &name).await.unwrap_or_default();

    let request = v1::UnbindRequest { consumer: Some(reference), name: name.clone(), ..Default::default() };
    let reply = client.unbind(request).await?;

    let last_read = last_read.map(|day| format!(" (last read on {day})")).unwrap_or_default();
    session.out.say(&match other_binding {
        Some(store) => format!("removed binding {name}, but {consumer} can still read the secret through {store}"),
        None => format!("{consumer} no longer reads {name}{last_read}"),
    });
    if let Some(missing) = readers::describe_disconnected_edges(&client).await {
        session.out.say(&missing);
    }

    session.wait_if(wait, &client, reply.receipt).await
}

/// Returns two optional facts about the secret that this binding points to: the day on which the consumer last read it,
/// and the name of another of the consumer's bindings that points to it.
async fn find_read_and_other_binding(
    client: &Client,
    consumer: &v1::ConsumerRef,
    name: &str,
) -> Option<(Option<String>, Option<String>)> {
    let bindings = fetch::bindings(client, &consumer.account, Some(consumer)).await.ok()?;
    let binding = bindings.iter().find(|binding| binding.name == name)?.clone();

    let reads_same_secret = |other: &&v1::Binding| {
        let is_same =
            other.secret_id == binding.secret_id || other.secret_id.is_empty() && !binding.secret_id.is_empty();
        other.name != name && other.store_id == binding.store_id && is_same
    };
    let other_binding = bindings.iter().find(reads_same_secret).map(|other| other.name.clone());

    let secret =
        v1::SecretRef { account: consumer.account.clone(), store: binding.store_id, secret: binding.secret_id };
    let reads = readers::fetch_reads(client, &secret).await.readers;
    let read = reads.iter().find(|read| (read.consumer_kind, &read.consumer_name) == (consumer.kind, &consumer.name));

    Some((read.map(|read| readers::format_day(read.last_read_ms)), other_binding))
}

pub(super) async fn list(session: &Session, consumer: Option<String>) -> Result<(), Failure> {
    let client = session.control()?;
    let consumer = consumer.map(|consumer| session.consumer(&consumer)).transpose()?;
    let rows: Vec<BindingRow> = fetch::bindings(&client, &session.account()?, consumer.as_ref())
        .await?
        .into_iter()
        .map(BindingRow::from)
        .collect();
    if rows.is_empty()
        && let Some(consumer) = &consumer
    {
        warn_if_missing(session, &client, consumer).await;
    }

    session.out.rows(&["consumer", "name", "reads", "created", "note"], &rows, |row| {
        let note = match row.excluded_secrets {
            0 => or_dash(if row.dangling { "target deleted" } else { "" }),
            count => format!("scopes exclude {count}"),
        };
        vec![row.consumer.clone(), row.name.clone(), row.target.clone(), row.created.clone(), note]
    })?;

    let advice: BTreeSet<_> = rows.iter().filter_map(|row| row.advice.as_ref()).collect();
    for advice in advice {
        session.out.say(advice);
    }
    Ok(())
}
