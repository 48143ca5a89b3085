//! Repeats the withdrawals of histories that the restored one does not continue, such as one that an earlier restore
//! has lost. Access that the restored history has granted since then only has the same name, and stays.

use anyhow::Result;
use state::{
    AuditEntry, AuditIdentity, AuditOutcome, CommandBody, CommandKind, NodePublicKeys, Principal, RuleRef, State,
    limits::PAGE_MAX,
    properties::{Replay, Restore},
};
use types::{NodeId, UnixMillis};

use super::{Withdrawals, deny_again, drop_denials};
use crate::{directory::Revoked, later::LaterHistory, own_log::OwnLog};

impl Withdrawals {
    pub(crate) fn add_diverged_exports(&mut self, state: &State, later: &LaterHistory, own: &OwnLog) -> Result<()> {
        if let Some(last) = later.uncompared {
            self.to_check.insert(format!(
                "an export that ends at audit entry {last} is not used, because the restored log lacks that entry: if \
                 a rollback lost the time that it records, repeat its revocations"
            ));
        }

        let Some((first, is_exact)) = later.divergence else { return Ok(()) };
        self.to_check.insert(if is_exact {
            format!("an export leaves the restored history at audit entry {first}: its revocations are reapplied")
        } else {
            format!(
                "an export leaves the restored history before audit entry {first}: earlier revocations are not \
                 reapplied, and later ones may remove roles, names, scopes and issuers that were granted again"
            )
        });

        let Some(since) = later.diverged.values().map(|entry| entry.time).min() else { return Ok(()) };
        let grants = own.grants.iter().filter(|grant| grant.time > since).cloned().collect();
        let mut revoked = Revoked { grants, ..Revoked::default() };
        let mut commands = std::mem::take(&mut self.commands);
        for (key, entry) in &later.diverged {
            if is_about_another_node(state, entry)? {
                continue;
            }

            let keys = entry.detail.as_ref().and_then(|detail| detail.node_keys.as_deref());
            if let Some((node, keys)) = entry.target.node.zip(keys) {
                self.keep_newer_keys(state, node, keys.clone())?;
            } else if let Restore::Report(change) = entry.action.properties().restore {
                self.note_for_operator(state, entry, change)?;
            }
            self.add_rollout_stops(state, entry, Some(entry.time))?;
            revoked.entries.insert(*key, entry.clone());
        }
        commands.append(&mut self.commands);
        self.commands = commands;

        self.add_other_histories(state, &revoked)?;
        self.note_deleted_apps(state)
    }

    /// Either history may have the newer keys. The state rejects keys that it has already replaced.
    pub(super) fn keep_newer_keys(&mut self, state: &State, node: NodeId, keys: NodePublicKeys) -> Result<()> {
        let Some(((control, _), own)) = state.control_nodes()?.pop().zip(state.node(node)?) else { return Ok(()) };
        let NodePublicKeys { public_key, envelope_key } = keys.clone();
        let body =
            CommandBody::ReplaceNodeKeys { node, replaces: own.public_key, public_key, envelope_key, signer_set: None };

        if state.dry_run_body(Principal::Node { node: control }, &body, state.last_time())?.is_ok() {
            self.keys.insert(node, keys);
        }
        Ok(())
    }

    /// A grant on another history cancels none of this history's withdrawals.
    pub(super) fn add_other_histories(&mut self, state: &State, revoked: &Revoked) -> Result<()> {
        let mut own = std::mem::take(&mut self.commands);
        let sequences = || revoked.entries.keys().map(|(sequence, _)| sequence);
        self.is_forked = sequences().zip(sequences().skip(1)).any(|(one, next)| one == next);

        for entry in revoked.entries.values() {
            let Restore::Replay(change) = entry.action.properties().restore else { continue };
            if change == Replay::NodeKeys || find_creation(state, entry, change)? > Some(entry.time) {
                continue;
            }

            let mut later = revoked.grants.iter().filter(|grant| grant.time > entry.time);
            if change == Replay::AppEdit {
                let mut denial = Vec::from_iter(entry.target.consumer.clone().and_then(|app| deny_again(app, entry)));
                later.for_each(|grant| drop_denials(&mut denial, grant));
                if !self.is_forked {
                    drop_denials(&mut self.commands, entry);
                }
                self.commands.extend(denial);
            } else if change == Replay::AppUndeletion {
                let lost = self.keep_app(state, entry)?;
                self.commands.extend(spare_newer(state, lost, entry.time, later)?);
            } else if !later.any(|grant| is_granted_again(entry, change, grant)) {
                self.add_withdrawal(state, entry, change)?;
            } else if change == Replay::IssuerDeletion {
                self.delete_older_rules(state, entry)?;
            }
        }
        own.append(&mut self.commands);
        self.commands = own;
        self.scopes.add_other_histories(state, revoked, self.is_forked)
    }

    /// An issuer that was set up again stays, but the rules that its deletion removed do not.
    fn delete_older_rules(&mut self, state: &State, deletion: &AuditEntry) -> Result<()> {
        let Some(identity) = deletion.detail.as_ref().and_then(|detail| detail.identity.as_ref()) else {
            return Ok(());
        };
        for found in state::read_all_pages(|after| state.rules(Some(&identity.issuer), after, PAGE_MAX)) {
            let (rule, record) = found?;
            if record.created <= deletion.time {
                self.commands.push(CommandBody::DeleteRule { rule });
            }
        }
        Ok(())
    }
}

/// Leaves out the withdrawals of what the restored history has created after `time`, or granted again in `later`.
fn spare_newer<'a>(
    state: &State,
    withdrawals: Vec<CommandBody>,
    time: UnixMillis,
    later: impl Iterator<Item = &'a AuditEntry>,
) -> Result<Vec<CommandBody>> {
    let mut kept = Vec::new();
    for body in withdrawals {
        let created = match &body {
            CommandBody::RevokeConsumerToken { consumer, token } => {
                state.consumer_tokens(consumer)?.iter().find(|own| own.token_id == *token).map(|own| own.created)
            }
            CommandBody::RevokeReadGrant { consumer, member } => {
                state.read_grant(consumer, member)?.map(|grant| grant.created)
            }
            CommandBody::Unbind { consumer, name } => state.binding(consumer, name)?.map(|binding| binding.created),
            CommandBody::DeleteRule { rule } => state.rule(rule)?.map(|rule| rule.created),
            _ => None,
        };
        if created <= Some(time) {
            kept.push(body);
        }
    }

    for grant in later {
        drop_denials(&mut kept, grant);
        if grant.action == CommandKind::Bind
            && let Some((consumer, name)) = grant.target.consumer.clone().zip(grant.target.binding.clone())
        {
            let unbind = CommandBody::Unbind { consumer, name };
            kept.retain(|body| *body != unbind);
        }
    }
    Ok(kept)
}

/// After a rollback, both histories of one generation may have given the same id to a node.
fn is_about_another_node(state: &State, entry: &AuditEntry) -> Result<bool> {
    let (Some(node), AuditOutcome::Done { position }) = (entry.target.node, &entry.outcome) else { return Ok(false) };
    Ok(position.generation == state.generation() && state.node(node)?.is_some_and(|node| node.created > entry.time))
}

/// When the object that an entry withdraws was created in `state`, if its record has that time.
pub(super) fn find_creation(state: &State, entry: &AuditEntry, change: Replay) -> Result<Option<UnixMillis>> {
    let detail = entry.detail.clone().unwrap_or_default();
    if let Some(AuditIdentity { issuer, rule: Some(name), .. }) = detail.identity {
        return Ok(state.rule(&RuleRef { issuer, name })?.map(|rule| rule.created));
    }

    Ok(match (change, &entry.target.consumer, &entry.target.binding, &detail.member) {
        (Replay::MemberDeletion | Replay::RoleRevocation, _, _, Some(member)) => {
            state.member(member)?.map(|member| member.created)
        }
        (Replay::ReadGrantRevocation, Some(consumer), _, Some(member)) => {
            state.read_grant(consumer, member)?.map(|grant| grant.created)
        }
        (_, Some(consumer), Some(name), _) => state.binding(consumer, name)?.map(|binding| binding.created),
        (_, Some(consumer), None, _) => state.consumer(consumer)?.map(|consumer| consumer.created),
        (_, None, _, _) => None,
    })
}

fn is_granted_again(withdrawal: &AuditEntry, change: Replay, grant: &AuditEntry) -> bool {
    if (change, grant.action) == (Replay::Binding, CommandKind::Bind) {
        return withdrawal.target.consumer == grant.target.consumer
            && withdrawal.target.binding == grant.target.binding;
    }

    let Some((withdrawn, granted)) = withdrawal.detail.as_ref().zip(grant.detail.as_ref()) else { return false };
    match (change, grant.action) {
        (Replay::RoleRevocation, CommandKind::GrantRole) => {
            withdrawn.member == granted.member && withdrawn.grant == granted.grant
        }
        (Replay::IssuerDeletion, CommandKind::PutIssuer) => withdrawn
            .identity
            .as_ref()
            .zip(granted.identity.as_ref())
            .is_some_and(|(old, new)| old.issuer == new.issuer),
        _ => false,
    }
}
