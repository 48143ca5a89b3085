//! Finds the withdrawals of access that later backups show, which needs no audit log.

use anyhow::Result;
use state::{CommandBody, Keyspace, State, TypedKey, Write, limits::PAGE_MAX};

use super::{CA_ROTATED, Withdrawals, describe_join, review};
use crate::directory::Revoked;

impl Withdrawals {
    /// `later` must descend from `state` within one generation, so that whatever it lacks was withdrawn.
    pub(super) fn add_later_backup(&mut self, state: &State, later: &State) -> Result<()> {
        self.add_later_records(state, later)?;

        for key in review::list_keys(state, Keyspace::OperatorToken) {
            let TypedKey::OperatorToken { hash } = key else { continue };
            let Some(own) = state.operator_by_token(hash)? else { continue };
            // A rolled token stays valid for a while, with an earlier expiry.
            let expires_sooner = |later| own.expires.is_none_or(|own| later < own);
            if later.operator_by_token(hash)?.is_none_or(|later| later.expires.is_some_and(expires_sooner)) {
                self.commands.push(CommandBody::RevokeOperatorToken { token: own.token_id });
            }
        }

        for found in state::read_all_pages(|after| state.rules(None, after, PAGE_MAX)) {
            let (rule, record) = found?;
            if later.rule(&rule)?.is_none_or(|later| later.made != record.made) {
                self.commands.push(CommandBody::DeleteRule { rule });
            }
        }

        for (consumer, member) in state.list_read_grants(None) {
            let own = state.read_grant(&consumer, &member)?.and_then(|grant| grant.expires);
            let expires_sooner = |later| own.is_none_or(|own| later < own);
            let later_name = super::renames::find_later_name(state, later, &consumer)?;
            if later.read_grant(&later_name, &member)?.is_none_or(|later| later.expires.is_some_and(expires_sooner)) {
                self.commands.push(CommandBody::RevokeReadGrant { consumer, member });
            }
        }
        self.compare_members(state, later)
    }

    fn compare_members(&mut self, state: &State, later: &State) -> Result<()> {
        for key in review::list_keys(state, Keyspace::Member) {
            let TypedKey::Member { member } = key else { continue };
            let Some(later) = later.member(&member)? else {
                self.commands.push(CommandBody::DeleteMember { member });
                continue;
            };

            let Some(own) = state.member(&member)? else { continue };
            for grant in &own.grants {
                let expires_sooner = |later| own.expiry_of(grant).is_none_or(|own| later < own);
                if !later.grants.contains(grant) || later.expiry_of(grant).is_some_and(expires_sooner) {
                    self.commands.push(CommandBody::RevokeRole { member: member.clone(), grant: grant.clone() });
                }
            }
        }
        Ok(())
    }

    /// Adds what any file of a directory has withdrawn, on whichever history.
    pub(crate) fn add_revoked(&mut self, state: &State, revoked: &Revoked) -> Result<()> {
        for node in &revoked.nodes {
            self.add_revoked_node(state, *node)?;
        }
        for node in &revoked.removed_nodes {
            self.add_node(state, *node)?;
        }
        self.add_other_histories(state, revoked)?;

        for operator in review::list_operators(state)? {
            if revoked.tokens.contains(&operator.token.token_id) {
                self.commands.push(CommandBody::RevokeOperatorToken { token: operator.token.token_id });
            }
        }
        for token in review::list_consumer_tokens(state)? {
            if revoked.tokens.contains(&token.token_id) {
                self.commands
                    .push(CommandBody::RevokeConsumerToken { consumer: token.consumer, token: token.token_id });
            }
        }
        Ok(())
    }

    /// Registers the edges that only `newest` has. Call this first, so that they can be revoked like the others.
    pub(crate) fn add_joined_edges(&mut self, state: &State, newest: &State) -> Result<()> {
        self.add_later_edges(state, newest)?;

        for (key, value) in newest.records().filter(|(key, _)| !key.is_propagated()) {
            let is_needed = match key.decode()? {
                TypedKey::NodeMachine { node } | TypedKey::AutoRemoval { node } => self.has_joined(node),
                TypedKey::BarredMachine { .. } => true,
                _ => false,
            };
            if is_needed {
                self.joined_records.push(Write { key, value: Some(value) });
            }
        }
        Ok(())
    }

    /// Drops the notes on the joins and CA rotations that the restore takes from `newest`.
    pub(crate) fn drop_covered_notes(&mut self, newest: &State) -> Result<()> {
        for node in newest.each_node() {
            self.to_check.remove(&describe_join(node?.0));
        }
        if self.ca_rotated_at <= newest.position() {
            self.to_check.remove(CA_ROTATED);
        }
        Ok(())
    }
}
