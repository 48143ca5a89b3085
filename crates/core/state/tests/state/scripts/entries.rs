//! Shows entries of the audit log in the output of scripts.

use state::{AuditEntry, AuditOutcome, AuditRights, AuditTarget, Grant};

/// Shows an audit entry on one line, and leaves out empty fields.
pub(super) fn format_entry(entry: &AuditEntry) -> String {
    let detail = entry.detail.clone().unwrap_or_default();
    let AuditTarget {
        account,
        store,
        secrets,
        duplicated_from,
        value_modified,
        consumer,
        binding,
        node,
        token,
        member,
    } = &entry.target;

    let mut text = format!(
        "#{} after {} {} by {:?}",
        entry.sequence,
        &entry.previous.to_string()[..8],
        entry.action,
        entry.principal
    );

    let parts = [
        ("account", account.map(|id| id.to_string())),
        ("store", store.map(|id| id.to_string())),
        ("secrets", (!secrets.is_empty()).then(|| format!("{secrets:?}"))),
        ("from", duplicated_from.map(|id| id.to_string())),
        ("value", value_modified.then(|| "modified".to_owned())),
        ("consumer", consumer.as_ref().map(ToString::to_string)),
        ("binding", binding.as_ref().map(ToString::to_string)),
        ("node", node.map(|id| id.to_string())),
        ("token", token.map(|id| id.to_string())),
        ("member", member.as_ref().map(|(change, phase)| format!("{change:?} {phase:?}"))),
        ("request", entry.request.map(|id| id.to_string())),
        ("of", detail.member.map(|member| member.to_string())),
        ("role", detail.grant.map(|grant| format!("{}/{:?}", grant.role.name(), grant.scope))),
        ("replaces", detail.replaced.map(|id| id.to_string())),
        ("version", detail.version.map(|version| version.to_string())),
        ("rights", detail.rights.as_ref().map(format_permissions)),
        ("domains", (!detail.domains.is_empty()).then(|| format!("{:?}", detail.domains))),
    ];
    for (name, part) in parts {
        if let Some(part) = part {
            text += &format!(" {name}={part}");
        }
    }

    let outcome = match &entry.outcome {
        AuditOutcome::Done { position } => format!("done at {position}"),
        AuditOutcome::Noted { position, .. } => format!("noted at {position}"),
        AuditOutcome::Rejected(rejection) => format!("refused, {}", rejection.kind),
    };
    format!("{text}: {outcome}, from {}", entry.origin.peer)
}

fn format_permissions(rights: &AuditRights) -> String {
    let grant = |grant: &Grant| format!("{}/{:?}", grant.role.name(), grant.scope);
    let mut parts: Vec<_> = rights.grants.iter().map(grant).collect();
    parts.extend(rights.permission.map(|permission| format!("to {}", permission.name())));
    parts.extend((!rights.reach.is_empty()).then(|| format!("within {:?}", rights.reach)));
    parts.extend(rights.name.as_ref().map(|name| format!("as {name}")));
    format!("[{}]", parts.join(", "))
}
