//! Prints a secret's holders or its denied lookups, together with the nodes whose reports are missing.

use std::collections::BTreeSet;

use cli_core::{Failure, Session, UsageArgs};
use client::Client;
use display::{format_time, non_empty, or_dash};
use serde::Serialize;
use wire::v1;

const RUNNING_SHOWN: usize = 5;

#[derive(Serialize)]
struct HolderList {
    current_version: u64,
    holders: Vec<HolderRow>,
    unreported: Vec<UnreportedRow>,
    complete: bool,
    outdated_values: Vec<OutdatedValueRow>,
}

#[derive(Serialize)]
pub(crate) struct OutdatedValueRow {
    secret: Option<String>,
    contains: Option<String>,
    version: u64,
}

impl From<&v1::OutdatedValue> for OutdatedValueRow {
    fn from(value: &v1::OutdatedValue) -> Self {
        let secret = non_empty(value.secret.clone());
        Self { secret, contains: non_empty(value.ingredient.clone()), version: value.version }
    }
}

#[derive(Serialize)]
struct HolderRow {
    node: String,
    consumer: String,
    version: Option<u64>,
    tag: Option<String>,
    certain: bool,
    lost: bool,
    restart_blocked: bool,
    problem: Option<&'static str>,
    last_seen: String,
    instance: Option<String>,
    error: Option<String>,
    via: Option<String>,
}

#[derive(Serialize)]
struct UnreportedRow {
    node: String,
    reason: String,
}

/// Prints the secret's holders or denied lookups. `follows_bindings` means that the bindings table was printed just
/// before.
pub(super) async fn print(
    session: &Session,
    client: &Client,
    arguments: &UsageArgs,
    follows_bindings: bool,
) -> Result<(), Failure> {
    let secret = Some(session.secret(&arguments.secret)?);
    let version = arguments.exact.unwrap_or(0);
    let denied = arguments.denied;
    let reply = client.list_holders(v1::ListHoldersRequest { secret, version, denied }).await?;

    let gaps = display::holders::describe_missing_holders(&reply);
    let failing = reply.holders.iter().filter(|holder| holder.is_failing());
    let failing: BTreeSet<_> = failing.map(v1::SecretHolder::describe_failing).collect();
    let current_version = reply.current_version;
    let unreported = reply
        .unreported
        .into_iter()
        .map(|v1::UnreportedNode { node, reason }| UnreportedRow { node, reason })
        .collect();
    let list = HolderList {
        current_version,
        holders: reply.holders.into_iter().map(make_row).collect(),
        unreported,
        complete: gaps.is_empty(),
        outdated_values: reply.outdated_values.iter().map(Into::into).collect(),
    };
    if session.out.is_json() {
        return session.out.json(&list);
    }

    if list.holders.is_empty() {
        session.out.say(if denied { "no recent denials are known" } else { "no holders are known" });
    } else {
        if follows_bindings {
            session.out.line("")?;
        }
        session.out.rows(
            &[if denied { "error" } else { "holds" }, "consumer", "node", "last seen", "instance"],
            &list.holders,
            |row| {
                let holds = || {
                    let via = row.via.as_ref().map(|via| format!(" in {via}")).unwrap_or_default();
                    let version = row.version.unwrap_or(0);
                    display::holders::describe_holding(version, current_version, row.certain, row.lost) + &via
                };
                let instance = or_dash(row.instance.as_deref().unwrap_or_default());
                vec![
                    row.error.clone().unwrap_or_else(holds),
                    row.consumer.clone(),
                    row.node.clone(),
                    row.last_seen.clone(),
                    instance,
                ]
            },
        )?;
    }

    for value in &reply.outdated_values {
        session.out.warn(&format!("{}, so that is still in use: write it again", value.describe()));
    }
    for reader in failing {
        session.out.warn(&format!("{reader}: see its log"));
    }
    for gap in &gaps {
        session.out.warn(gap);
    }
    Ok(())
}

/// Describes the running instances that hold a secret which is about to be deleted, if there are any.
pub(crate) async fn describe_running(client: &Client, secret: v1::SecretRef) -> Option<String> {
    let reply =
        client.list_holders(v1::ListHoldersRequest { secret: Some(secret), ..Default::default() }).await.ok()?;
    let running = reply.holders.iter().filter(|holder| holder.certain);
    let running: BTreeSet<_> = running.map(|holder| format!("{} on {}", holder.consumer, holder.node)).collect();
    if running.is_empty() {
        return None;
    }

    Some(format!(
        "Running instances hold it: {}. Any that names it with `exec --only` or `--map` will stop restarting",
        types::join_first(&Vec::from_iter(running), RUNNING_SHOWN)
    ))
}

fn make_row(holder: v1::SecretHolder) -> HolderRow {
    let problem = holder.is_failing().then(|| holder.describe_problem());
    let restart_blocked = holder.is_restart_blocked();
    let v1::SecretHolder { node, consumer, version, tag, certain, lost, last_seen_ms, instance, error, via, .. } =
        holder;
    let (version, tag) = error.is_empty().then(|| (version, format!("{tag:016x}"))).unzip();

    HolderRow {
        node,
        consumer,
        version,
        tag,
        certain,
        lost,
        restart_blocked,
        problem,
        last_seen: format_time(last_seen_ms),
        instance: non_empty(instance),
        error: non_empty(error),
        via: non_empty(via),
    }
}
