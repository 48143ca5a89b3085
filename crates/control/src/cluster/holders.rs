//! Combines the nodes' reports into a list of a secret's holders, and of the nodes whose reports may be incomplete.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use state::{
    RecordError, State,
    record::{NodeRecord, NodeRole, SecretRecord},
};
use types::{ConsumerRef, Position, SecretId, UnixMillis, roughly};
use wire::{PAGE_MAX, internal::HoldersReport, v1};

use super::usage_reports::Received;
use crate::core::Core;

/// Lists a secret's holders, and the nodes whose reports may be incomplete. If `domain` is set, the second list has
/// only nodes in that key domain.
pub(crate) fn collect_holders(
    core: &Core,
    state: &State,
    secret: SecretId,
    record: &SecretRecord,
    domain: Option<types::KeyDomain>,
    request: &v1::ListHoldersRequest,
) -> Result<v1::ListHoldersReply, RecordError> {
    let reports = core.usage.holders.list();
    let is_wanted = |holder: &v1::SecretHolder| {
        holder.error.is_empty() != request.denied && [0, holder.version].contains(&request.version)
    };

    let mut holders = Vec::new();
    let mut unreported = Vec::new();
    for found in state.each_node() {
        let (id, node) = found?;
        if !serves_lookups(&node) {
            continue;
        }

        let report = reports.get(&id).map(Arc::as_ref);
        let entries = report
            .iter()
            .flat_map(|report| &report.content.holders)
            .filter(|entry| entry.secret_id == secret.as_bytes()[..]);
        let entries = entries.filter_map(|entry| entry.holder.clone()).filter(is_wanted);

        // If the node's report has expired, mark its holders as uncertain, because they may have exited since.
        let is_fresh = report.is_some_and(|report| core.clock.monotonic() < report.expires);
        holders.extend(entries.map(|holder| v1::SecretHolder {
            node: node.name.to_string(),
            certain: holder.certain && is_fresh,
            ..holder
        }));

        let domains = state.domains_of_node(id)?;
        if let Some(reason) = explain_gap(core, secret, record, request.version, report)
            && domain.as_ref().is_none_or(|domain| domains.contains(domain))
        {
            unreported.push(v1::UnreportedNode { node: node.name.to_string(), reason });
        }
    }

    let current_version = record.current.get();
    for holder in &mut holders {
        holder.lost = is_lost(record, holder);
    }

    // List outdated holders first, so that they survive truncation.
    holders.sort_by_key(|holder| (holder.version == current_version && !holder.lost, holder.version, !holder.certain));
    let left_out = holders.drain(holders.len().min(PAGE_MAX)..).count() as u32;
    let unreported_left_out = unreported.drain(unreported.len().min(PAGE_MAX)..).count() as u32;
    Ok(v1::ListHoldersReply { holders, left_out, unreported, unreported_left_out, current_version })
}

/// Whether the held value was written after the backup from which the cluster was restored.
pub(crate) fn is_lost(record: &SecretRecord, holder: &v1::SecretHolder) -> bool {
    let version = types::Version::new(holder.version);
    record.version(version).map_or(version > record.newest, |entry| entry.value_id.tag() != holder.tag)
}

/// Everything that the instances of one consumer hold.
#[derive(Default)]
pub(crate) struct ConsumerHolders {
    pub(crate) held: Vec<(SecretId, v1::SecretHolder)>,
    /// The nodes without a complete, unexpired report.
    pub(crate) unreported: Vec<String>,
}

pub(crate) fn collect_consumer_holders(
    core: &Core,
    state: &State,
    consumer: &ConsumerRef,
) -> Result<ConsumerHolders, RecordError> {
    let reports = core.usage.holders.list();
    let consumer = consumer.to_string();

    let mut found = ConsumerHolders::default();
    for node in state.each_node() {
        let (id, node) = node?;
        if !serves_lookups(&node) {
            continue;
        }

        let report = reports.get(&id);
        let is_fresh = report.is_some_and(|report| core.clock.monotonic() < report.expires);
        if !is_fresh || report.is_some_and(|report| report.content.truncated) {
            found.unreported.push(node.name.to_string());
        }

        for (secret, holder) in report.iter().flat_map(|report| list_holdings(&report.content)) {
            if holder.consumer == consumer {
                let certain = holder.certain && is_fresh;
                found.held.push((secret, v1::SecretHolder { node: node.name.to_string(), certain, ..holder.clone() }));
            }
        }
    }

    found.unreported.truncate(PAGE_MAX);
    Ok(found)
}

/// Lists the secrets that have a holder, certain or not, on any node.
pub(crate) fn list_held_secrets(core: &Core) -> BTreeSet<SecretId> {
    let reports = core.usage.holders.list();
    reports.values().flat_map(|report| list_holdings(&report.content)).map(|(secret, _)| secret).collect()
}

/// Lists a report's entries without its denials.
fn list_holdings(report: &HoldersReport) -> impl Iterator<Item = (SecretId, &v1::SecretHolder)> {
    report.holders.iter().filter_map(|entry| {
        let secret = SecretId::from_bytes(entry.secret_id[..].try_into().ok()?);
        Some((secret, entry.holder.as_ref().filter(|holder| holder.error.is_empty())?))
    })
}

fn serves_lookups(node: &NodeRecord) -> bool {
    node.revoked.is_none() && matches!(node.role, NodeRole::Edge | NodeRole::Control)
}

/// Returns the names of the nodes that had joined by `joined_by` and have been silent for less than `time`. A node that
/// has never reported to this process counts as silent since the process started.
pub(crate) fn list_newly_silent(
    core: &Core,
    state: &State,
    joined_by: UnixMillis,
    time: Duration,
) -> Result<Vec<String>, RecordError> {
    let reports = core.usage.holders.list();
    let now = core.clock.monotonic();

    let mut names = Vec::new();
    for found in state.each_node() {
        let (id, node) = found?;
        let silent_since = reports.get(&id).map_or(Duration::ZERO, |report| report.expires);
        if serves_lookups(&node)
            && node.created <= joined_by
            && now.checked_sub(silent_since).is_some_and(|silence| silence < time)
        {
            names.push(node.name.to_string());
        }
    }
    Ok(names)
}

/// Explains why a node may have holders that are missing from its report.
fn explain_gap(
    core: &Core,
    secret: SecretId,
    record: &SecretRecord,
    version: u64,
    report: Option<&Received<HoldersReport>>,
) -> Option<String> {
    let Some(Received { content, at, expires, .. }) = report else {
        return Some("no report (down, not upgraded, or not heard from yet)".to_owned());
    };
    let position = Position::from(content.position?);
    let now = core.clock.monotonic();
    let created = record.version(types::Version::new(version)).map_or(record.created, |entry| entry.created);

    if now >= *expires {
        Some(format!("no report for {}", roughly(now.saturating_sub(*at))))
    } else if position < core.recent.changed_at(secret) {
        Some("no report since the secret last changed".to_owned())
    } else if content.truncated {
        Some("too many holders to report all".to_owned())
    } else if created.get() <= content.incomplete_until_ms {
        Some("earlier reads were lost in an upgrade, a crash or an overflow".to_owned())
    } else {
        None
    }
}
