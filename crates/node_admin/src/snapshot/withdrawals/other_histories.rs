//! Repeats the withdrawals of histories that the restored one does not continue, such as one that an earlier restore
//! has lost. Access that the restored history has granted since then only has the same name, and stays.

use anyhow::Result;
use state::{
    AuditEntry, AuditIdentity, CommandBody, CommandKind, RuleRef, State,
    limits::PAGE_MAX,
    properties::{Replay, Restore},
};
use types::UnixMillis;

use super::{Withdrawals, deny_again, drop_denials};
use crate::snapshot::directory::Revoked;

impl Withdrawals {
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
