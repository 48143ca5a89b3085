//! Converts audit entries to messages of the public API.

use bytes::Bytes;
use state::{
    AuditChange, AuditContext, AuditDetail, AuditEntry, AuditOutcome, AuditPrincipal, AuditTarget, AuditValue, CallRow,
    ChangePhase, Grant, GrantScope, MemberChange, Permission, RejectionKind, State,
};
use types::SecretId;
use wire::v1;

use super::filter::row_principal;
use crate::cluster::rollouts::wording::describe_event;

fn text<T: ToString>(value: Option<T>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Decodes a stored entry into its export format.
pub fn exported(stored: &Bytes) -> Result<v1::AuditEntry, state::FormatError> {
    AuditEntry::decode(stored).map(|decoded| entry(&decoded, stored, true))
}

/// Converts an entry. If `with_stored` is set, the message also carries the stored bytes that the hash covers.
pub(crate) fn entry(entry: &AuditEntry, stored: &Bytes, with_stored: bool) -> v1::AuditEntry {
    let mut shown = v1::AuditEntry {
        sequence: entry.sequence,
        hash: AuditEntry::hash_of(stored).to_string(),
        previous: entry.previous.to_string(),
        index: entry.index.get(),
        time_ms: entry.time.get(),
        principal: Some(principal(&entry.principal)),
        action: entry.action.name().to_owned(),
        target: Some(target(&entry.target, entry.detail.as_ref())),
        request_id: text(entry.request),
        peer: entry.origin.peer.clone(),
        label: entry.origin.request.clone(),
        stored: if with_stored { stored.clone() } else { Bytes::new() },
        ..Default::default()
    };

    if let Some(context) = &entry.context {
        add_context(&mut shown, context);
    }

    match &entry.outcome {
        AuditOutcome::Done { position } => {
            shown.outcome = "done".to_owned();
            shown.position = Some((*position).into());
        }
        AuditOutcome::Rejected(rejection) => {
            shown.outcome = "refused".to_owned();
            shown.refusal = rejection.kind.name().to_owned();
            shown.message = rejection.to_string();
            if let Some((reason, arguments)) = rejection.reason() {
                shown.reason = reason;
                shown.arguments = arguments.clone();
            }
        }
        AuditOutcome::Noted { position, notes } => {
            shown.outcome = "noted".to_owned();
            shown.position = Some((*position).into());
            shown.calls = notes.rows.iter().map(call).collect();
            shown.calls_left_out = notes.left_out;
            shown.note_number = notes.number;
            shown.note_previous = notes.previous.to_string();
        }
    }
    shown
}

fn add_context(shown: &mut v1::AuditEntry, context: &AuditContext) {
    let target = shown.target.get_or_insert_default();
    target.account_name.clone_from(&context.account_name);
    target.store_name.clone_from(&context.store_name);
    target.secret_names.clone_from(&context.secret_names);
    target.source_store_name.clone_from(&context.source_store_name);

    shown.changes = context.changes.iter().map(change).collect();
    shown.changes_left_out = context.changes_left_out;
}

pub(crate) fn change(change: &AuditChange) -> v1::AuditChange {
    let show = |value: &Option<AuditValue>| match value {
        Some(AuditValue::Text(text)) => text.clone(),
        Some(AuditValue::Time(time)) => runtime::date(time.get()),
        None => String::new(),
    };
    v1::AuditChange {
        object: change.object.clone(),
        field: change.field.clone(),
        before: show(&change.before),
        after: show(&change.after),
    }
}

fn principal(principal: &AuditPrincipal) -> v1::AuditPrincipal {
    let kind = |kind: &str| v1::AuditPrincipal { kind: kind.to_owned(), ..Default::default() };
    match principal {
        AuditPrincipal::Operator { token, name } => {
            v1::AuditPrincipal { name: name.to_string(), token_id: token.to_string(), ..kind("operator") }
        }
        AuditPrincipal::Node { node } => v1::AuditPrincipal { node_id: node.get(), ..kind("node") },
        AuditPrincipal::System => kind("system"),
        AuditPrincipal::Unknown => kind("unknown"),
        AuditPrincipal::RecoveryKey => kind("recovery-key"),
    }
}

fn target(target: &AuditTarget, detail: Option<&AuditDetail>) -> v1::AuditTarget {
    let rights = detail.and_then(|detail| detail.rights.as_ref());
    let identity = detail.and_then(|detail| detail.identity.as_ref());
    let sources = detail.and_then(|detail| detail.copied_from.as_ref());

    v1::AuditTarget {
        rotation: text(detail.and_then(|detail| detail.rotation.as_ref())),
        source_store_id: text(sources.map(|sources| &sources.store)),
        source_secret_ids: sources.iter().flat_map(|sources| &sources.secrets).map(ToString::to_string).collect(),
        account_id: text(target.account),
        store_id: text(target.store),
        secret_ids: target.secrets.iter().map(ToString::to_string).collect(),
        duplicated_from_id: text(target.duplicated_from),
        value_modified: target.value_modified,
        consumer: target
            .consumer
            .as_ref()
            .map(|consumer| format!("{}/{}", consumer.kind, consumer.name))
            .unwrap_or_default(),
        binding: text(target.binding.as_ref()),
        node_id: target.node.map_or(0, |node| node.get()),
        token_id: text(target.token),
        membership: target.member.as_ref().map(membership).unwrap_or_default(),
        member: text(detail.and_then(|detail| detail.member.as_ref())),
        grant: detail.and_then(|detail| detail.grant.clone()).map(grant).unwrap_or_default(),
        replaced_token_id: text(detail.and_then(|detail| detail.replaced)),
        version: detail.and_then(|detail| detail.version).map_or(0, |version| version.get()),
        grants: rights.iter().flat_map(|rights| &rights.grants).cloned().map(grant).collect(),
        token_name: text(rights.and_then(|rights| rights.name.as_ref())),
        permission: text(rights.and_then(|rights| rights.permission).map(Permission::name)),
        reach: rights.iter().flat_map(|rights| &rights.reach).cloned().map(scope).collect(),
        domains: detail.iter().flat_map(|detail| &detail.domains).map(ToString::to_string).collect(),
        issuer: text(identity.map(|identity| &identity.issuer)),
        rule: text(identity.and_then(|identity| identity.rule.as_ref())),
        claims: identity
            .iter()
            .flat_map(|identity| &identity.claims)
            .map(|(name, value)| format!("{name}={value}"))
            .collect(),
        rollouts: detail.iter().flat_map(|detail| &detail.rollouts).map(describe_event).collect(),
        ..Default::default()
    }
}

/// Adds the current names of an entry's targets, if the entry is too old to have recorded them. A name that cannot be
/// read is omitted; the entry still has the id.
pub(crate) fn with_names(state: &State, entry: &AuditEntry, mut shown: v1::AuditEntry) -> v1::AuditEntry {
    let target = &entry.target;
    let (None, Some(named)) = (&entry.context, &mut shown.target) else { return shown };
    named.account_name = text(target.account.and_then(|id| state.account(id).ok()?).map(|account| account.name));
    named.source_store_name =
        text(named.source_store_id.parse().ok().and_then(|id| state.store(id).ok()?).map(|store| store.name));

    if let Some(store) = target.store {
        let deleted = || {
            target
                .account
                .and_then(|account| state.deleted_store_record(account, store).ok()?)
                .map(|deleted| deleted.store.name)
        };
        named.store_name = text(state.store(store).ok().flatten().map(|record| record.name).or_else(deleted));

        let name = |id: &SecretId| {
            let deleted = || state.deleted_secret(store, *id).ok().flatten().map(|deleted| deleted.secret.name);
            text(state.secret(store, *id).ok().flatten().map(|record| record.name).or_else(deleted))
        };
        named.secret_names = target.secrets.iter().map(name).collect();
    }
    shown
}

fn membership((change, phase): &(MemberChange, ChangePhase)) -> String {
    let change = match change {
        MemberChange::Add { address } => format!("add at {address}"),
        other => format!("{other:?}").to_lowercase(),
    };
    match phase {
        ChangePhase::Failed { reason } => format!("{change}: failed, {reason}"),
        other => format!("{change}: {}", format!("{other:?}").to_lowercase()),
    }
}

fn grant(grant: Grant) -> String {
    format!("{} of {}", grant.role.name(), scope(grant.scope))
}

fn scope(scope: GrantScope) -> String {
    match scope {
        GrantScope::Cluster => "the cluster".to_owned(),
        GrantScope::Account(account) => format!("account {account}"),
        GrantScope::Store(_, store) => format!("store {store}"),
        GrantScope::Place(account, place) => format!("{place} in account {account}"),
    }
}

fn call(row: &CallRow) -> v1::AuditCall {
    v1::AuditCall {
        principal: Some(principal(&row_principal(row))),
        call: row.call.clone(),
        account_id: text(row.account),
        store_id: text(row.store),
        refusal: row.rejected.map(RejectionKind::name).unwrap_or_default().to_owned(),
        count: row.count,
        first_ms: row.first_call.get(),
        last_ms: row.last_call.get(),
        peer: row.peer.clone(),
        label: row.request.clone(),
    }
}
