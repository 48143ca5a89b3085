//! Finds what an app has in a backup, but lost when it was deleted and undeleted afterwards.
//!
//! Credentials never come back. The undeletion's audit entry lists the bindings and allowed names that did.

use anyhow::Result;
use state::{
    AppEdit, AuditChange, AuditEntry, AuditField, AuditValue, CommandBody, GrantScope, State,
    limits::PAGE_MAX,
    record::{BoundTo, RuleResult},
};
use types::ConsumerRef;

pub(crate) fn list_withdrawals(state: &State, consumer: &ConsumerRef, undo: &AuditEntry) -> Result<Vec<CommandBody>> {
    let restored = undo.context.as_ref().map_or(&[][..], |context| &context.changes);

    let mut commands = revoke_credentials(state, consumer)?;
    commands.extend(unbind_lost(state, consumer, restored)?);
    commands.extend(deny_lost(state, consumer, restored)?);
    Ok(commands)
}

fn revoke_credentials(state: &State, consumer: &ConsumerRef) -> Result<Vec<CommandBody>> {
    let mut commands = Vec::new();
    for token in state.consumer_tokens(consumer)? {
        commands.push(CommandBody::RevokeConsumerToken { consumer: consumer.clone(), token: token.token_id });
    }
    for (consumer, member) in state.list_read_grants(Some(consumer)) {
        commands.push(CommandBody::RevokeReadGrant { consumer, member });
    }
    for found in state::read_all_pages(|after| state.rules(None, after, PAGE_MAX)) {
        let (rule, record) = found?;
        if matches!(&record.result, RuleResult::Consumer(given) if given == consumer) {
            commands.push(CommandBody::DeleteRule { rule });
        }
    }
    Ok(commands)
}

fn unbind_lost(state: &State, consumer: &ConsumerRef, restored: &[AuditChange]) -> Result<Vec<CommandBody>> {
    let mut commands = Vec::new();
    for (name, target) in state.list_binding_targets(consumer)? {
        let is_target = |change: &AuditChange| match target.bound_to() {
            BoundTo::Secret(secret) => change.secret == Some(secret),
            BoundTo::Store(store) => {
                change.secret.is_none() && change.scope == GrantScope::Store(consumer.account, store)
            }
        };

        if !restored.iter().any(|change| change.is_of_binding(consumer, &name) && is_target(change)) {
            commands.push(CommandBody::Unbind { consumer: consumer.clone(), name });
        }
    }
    Ok(commands)
}

fn deny_lost(state: &State, consumer: &ConsumerRef, restored: &[AuditChange]) -> Result<Option<CommandBody>> {
    let mut lost = state.app(consumer)?.map(|app| app.allowed).unwrap_or_default();
    for change in restored.iter().filter(|change| change.is_of(AuditField::ALLOWED_VARIABLE)) {
        if let Some(AuditValue::Text(name)) = &change.after {
            lost.remove(name);
        }
    }

    if lost.is_empty() {
        return Ok(None);
    }
    Ok(Some(CommandBody::ChangeApp {
        consumer: consumer.clone(),
        edits: lost.into_iter().map(AppEdit::Deny).collect(),
    }))
}
