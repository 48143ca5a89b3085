//! Keeps revoked access revoked across a restore.
//!
//! A backup has no record of what was revoked after it was saved. The operator lists those edges and tokens, or
//! supplies the audit log since then. Each *withdrawal* of access becomes an ordinary command, which is applied before
//! the restored state is written to disk. The revoked access therefore never works again, even briefly, and the audit
//! log shows each withdrawal.
//!
//! An audit entry has no values, so changes to them are listed for the operator to repeat. So are deletions of secrets,
//! because a restore should not destroy data by itself.

mod environments;
mod later_backups;
mod lost_history;
mod moves;
mod other_histories;
mod reach;
mod renames;
pub(crate) mod scopes;

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use state::{
    AppEdit, AuditEntry, AuditField, AuditIdentity, AuditOutcome, AuditValue, Command, CommandBody, CommandKind,
    FEATURE_LEVEL_MIN, NodePublicKeys, Origin, Principal, RejectionKind, RolloutAction, RuleRef, State, StoreEdit,
    TypedKey, Write,
    properties::{Replay, Report, Restore},
    record::{BoundTo, NodeRole, RolloutEvent},
};
use types::{ConsumerRef, FeatureLevel, LogIndex, NodeId, Position, TokenId, UnixMillis};

use self::other_histories::find_creation;
use crate::{
    later::{LaterHistory, split_by_generation},
    review,
    review::Names,
    undeleted_apps,
};

/// The peer in the audit entries of a restore's own commands.
const OFFLINE: &str = "offline";
const OBJECTS_MOVED: &str = "objects may have moved between access files after the backup: repeat `cinnabar apply \
     --take-from` before their former file prunes them";
const CA_ROTATED: &str = "the CA was rotated after the backup: clients need the restored one";

#[derive(Default)]
pub(crate) struct Withdrawals {
    /// The edges and relays that must get no new key.
    pub(crate) nodes: BTreeSet<NodeId>,
    /// The nodes that were revoked, as opposed to those that left or were removed.
    revoked: BTreeSet<NodeId>,
    /// The nodes to withdraw that the state lacks, in case an edge's replica registers them again.
    unknown_nodes: BTreeSet<NodeId>,
    /// The current public keys of each node that rotated its keys after the backup.
    pub(crate) keys: BTreeMap<NodeId, NodePublicKeys>,
    /// The edges and relays whose join the control plane has lost. They must follow it to receive revocations.
    pub(crate) joined: Vec<lost_history::JoinedEdge>,
    /// What only control nodes record about those, and the banned machines.
    pub(crate) joined_records: Vec<Write>,
    ca_rotated_at: Position,
    /// The commands that withdraw access, such as token revocations, in order. Node revocations are kept in `nodes`
    /// instead.
    commands: Vec<CommandBody>,
    scopes: scopes::RemovedScopes,
    moves: moves::Moves,
    /// The changes that the operator has to repeat or check, one sentence each.
    pub(crate) to_check: BTreeSet<String>,
    /// Like `to_check`, for what a summary must not leave out.
    pub(crate) to_check_first: Vec<String>,
    /// Like `to_check`, for individual secrets. There may be many, so they are listed last.
    pub(crate) secrets_to_check: BTreeSet<String>,
    /// The consumers that got a token after the backup.
    with_new_tokens: BTreeSet<ConsumerRef>,
    /// The names that apps got after the backup, each with the name that the backup has.
    saved_names: BTreeMap<ConsumerRef, ConsumerRef>,
    /// The same from a later state, for the renames that the audit log lacks.
    later_names: BTreeMap<ConsumerRef, ConsumerRef>,
    /// The names that apps have left, up to the current audit entry.
    left_names: BTreeSet<ConsumerRef>,
    /// The edges that joined with a Kubernetes pod's token after the backup. The restored state has no record of their
    /// machines.
    admitted_later: BTreeSet<NodeId>,
    /// Whether processing has reached the entry at which the audit exports diverge. From there on, consecutive entries
    /// may belong to different histories.
    is_forked: bool,
}

impl Withdrawals {
    /// Adds the nodes given with `--revoke`. It is not an error to name a node that the restore would revoke anyway.
    pub(crate) fn add_nodes(&mut self, state: &State, names: &[String]) -> Result<()> {
        let saved = state.each_node().map(|found| found.map(|(node, record)| (node, record.name)));
        let mut registry: Vec<_> = saved.collect::<Result<_, _>>()?;
        registry.extend(self.joined.iter().map(|edge| (edge.node.id, edge.node.name.clone())));
        for name in names {
            let mut matching =
                registry.iter().filter(|(node, own)| own.as_str() == name || node.to_string() == *name).peekable();
            if matching.peek().is_none() {
                bail!(
                    "--revoke: the backup has no node {name}. Nodes that joined after the backup are rejected \
                     anyway. List the edges with --dry-run"
                );
            }

            for (node, _) in matching {
                self.add_revoked_node(state, *node)?;
            }
        }
        Ok(())
    }

    /// Adds the nodes that are revoked, removed or have new keys in a later state. An audit export takes precedence,
    /// because it distinguishes a revocation from a removal.
    pub(crate) fn add_later_state(&mut self, state: &State, later: &State) -> Result<()> {
        for node in state.each_node() {
            let (node, record) = node?;
            if let Some(later) = later.node(node)?.filter(|later| later.public_key != record.public_key) {
                self.keys
                    .entry(node)
                    .or_insert(NodePublicKeys { public_key: later.public_key, envelope_key: later.envelope_key });
            }

            let is_revoked = later.node_even_former(node)?.is_some_and(|later| later.revoked.is_some());
            if later.has_left(node)? {
                self.add_node(state, node)?;
            } else if is_revoked && record.revoked.is_none() && !self.nodes.contains(&node) {
                self.add_revoked_node(state, node)?;
            }
        }
        Ok(())
    }

    fn add_node(&mut self, state: &State, node: NodeId) -> Result<()> {
        let is_saved =
            state.node(node)?.is_some_and(|record| record.role != NodeRole::Control && record.revoked.is_none());
        if is_saved || self.has_joined(node) {
            self.nodes.insert(node);
        } else {
            self.unknown_nodes.insert(node);
        }
        Ok(())
    }

    fn has_joined(&self, node: NodeId) -> bool {
        self.joined.iter().any(|edge| edge.node.id == node)
    }

    fn add_revoked_node(&mut self, state: &State, node: NodeId) -> Result<()> {
        self.revoked.insert(node);
        self.add_node(state, node)
    }

    /// Deletes the machine records of edges that left or were removed without being revoked. The restore revokes those
    /// edges too, which would otherwise ban their machines from rejoining.
    pub(crate) fn forget_machines(&self) -> impl Iterator<Item = Write> {
        self.nodes
            .difference(&self.revoked)
            .map(|node| Write { key: TypedKey::NodeMachine { node: *node }.encode(), value: None })
    }

    /// Adds the tokens that `--revoke-token` names. An error does not repeat the argument, which may be the token
    /// itself.
    pub(crate) fn add_tokens(&mut self, state: &State, names: &[String]) -> Result<()> {
        if names.is_empty() {
            return Ok(());
        }

        let operators = review::list_operators(state)?;
        let consumers = review::list_consumer_tokens(state)?;
        for (index, name) in names.iter().enumerate() {
            let id = name.parse::<TokenId>().ok();
            let before = self.commands.len();

            for operator in operators
                .iter()
                .filter(|operator| Some(operator.token.token_id) == id || operator.token.name.as_str() == name)
            {
                self.commands.push(CommandBody::RevokeOperatorToken { token: operator.token.token_id });
            }
            for token in consumers.iter().filter(|token| Some(token.token_id) == id) {
                self.commands
                    .push(CommandBody::RevokeConsumerToken { consumer: token.consumer.clone(), token: token.token_id });
            }

            if self.commands.len() == before {
                bail!(
                    "--revoke-token number {}: the backup has no token with this id or name. List the tokens with \
                     --dry-run",
                    index + 1
                );
            }
        }
        Ok(())
    }

    /// Adds the withdrawals of access that the audit log records after the backup, and those that `later_backup` shows.
    /// Only an entry that is newer than that backup can cancel one of its withdrawals. `newest` is the newest known
    /// state.
    pub(crate) fn add_history(
        &mut self,
        state: &State,
        later: &LaterHistory,
        mut later_backup: Option<&State>,
        newest: &State,
    ) -> Result<()> {
        self.add_later_names(state, newest)?;
        for gap in &later.gaps {
            self.to_check.insert(format!(
                "audit entries {} to {} are missing from the exports: any revocations among them are not reapplied",
                gap.start(),
                gap.end()
            ));
        }
        let fork = later.find_fork();
        if let Some(fork) = fork {
            self.to_check.insert(format!(
                "the exports diverge at audit entry {fork}: revocations from every history are reapplied"
            ));
        }

        for (generation, entries) in split_by_generation(later.done.values()) {
            if generation > state.generation() {
                later_backup.take().map_or(Ok(()), |backup| self.add_later_backup(state, backup))?;
                let newest = Some(newest).filter(|newest| newest.generation() == generation);
                self.scopes.begin_generation(state, &entries, newest)?;
            }

            for entry in entries {
                let AuditOutcome::Done { position } = entry.outcome else { continue };
                if let Some(backup) = later_backup.take_if(|backup| backup.position() < position) {
                    self.add_later_backup(state, backup)?;
                }

                self.is_forked = fork.is_some_and(|fork| entry.sequence >= fork);
                self.add_entry(state, entry, later.restored.get(&generation).copied())?;
            }
        }

        if let Some(backup) = later_backup {
            self.add_later_backup(state, backup)?;
        }
        self.note_deleted_apps(state)
    }

    /// If a restore began the entry's generation, its backup had nothing that was created after `restored`.
    fn add_entry(&mut self, state: &State, entry: &AuditEntry, restored: Option<UnixMillis>) -> Result<()> {
        // An earlier restore that went further back withdrew only what its own backup had.
        let known_until = restored.filter(|_| entry.origin.peer == OFFLINE);
        match entry.action.properties().restore {
            Restore::Ignore => {}
            Restore::Replay(change) if known_until.is_some() && find_creation(state, entry, change)? > known_until => {}
            Restore::Replay(change) => self.add_withdrawal(state, entry, change)?,
            Restore::Report(change) => self.note_for_operator(state, entry, change)?,
        }
        self.scopes.add_entry(state, entry, self.is_forked)?;
        self.add_environment_changes(state, entry)?;
        self.add_rollout_stops(state, entry, None)
    }

    fn add_withdrawal(&mut self, state: &State, entry: &AuditEntry, change: Replay) -> Result<()> {
        let target = &entry.target;
        let detail = entry.detail.clone().unwrap_or_default();
        let consumer = target.consumer.as_ref().and_then(|named| self.find_saved_name(named));
        let role = detail.member.clone().zip(detail.grant);

        let body = match change {
            Replay::NodeRevocation => {
                self.note_node_removal(entry);
                return target.node.map_or(Ok(()), |node| self.add_revoked_node(state, node));
            }
            Replay::NodeRemoval => {
                self.note_node_removal(entry);
                return target.node.map_or(Ok(()), |node| self.add_node(state, node));
            }
            Replay::NodeKeys => {
                self.keys.extend(target.node.zip(detail.node_keys.map(|keys| *keys)));
                None
            }
            // Other commands can change environments too, so that is read from the changes of every entry.
            Replay::Environment => None,
            Replay::Rename => return self.add_rename(state, entry),
            Replay::TokenRevocation => target.token.map(|token| CommandBody::RevokeOperatorToken { token }),
            Replay::TokenRoll => detail.replaced.map(|token| CommandBody::RevokeOperatorToken { token }),
            Replay::MemberDeletion => detail.member.map(|member| CommandBody::DeleteMember { member }),
            Replay::RoleRevocation => role.map(|(member, grant)| CommandBody::RevokeRole { member, grant }),
            Replay::RoleGrant => {
                self.cancel(role.map(|(member, grant)| CommandBody::RevokeRole { member, grant }).as_ref());
                None
            }
            Replay::IssuerDeletion => {
                detail.identity.map(|identity| CommandBody::DeleteIssuer { issuer: identity.issuer })
            }
            // If the backup has a rule of the same name as a new one, that rule was deleted or replaced.
            Replay::Rule => {
                self.note_rule_change(entry);
                let Some(AuditIdentity { issuer, rule: Some(name), .. }) = detail.identity else { return Ok(()) };
                let rule = RuleRef { issuer, name };
                state.rule(&rule)?.map(|_| CommandBody::DeleteRule { rule })
            }
            Replay::ReadGrantRevocation => {
                consumer.zip(detail.member).map(|(consumer, member)| CommandBody::RevokeReadGrant { consumer, member })
            }
            Replay::ConsumerDeletion => consumer.map(|consumer| CommandBody::DeleteConsumer { consumer }),
            Replay::AppUndeletion => {
                let lost = self.keep_app(state, entry)?;
                self.commands.extend(lost);
                None
            }
            Replay::ConsumerTokenRevocation => {
                consumer.zip(target.token).map(|(consumer, token)| CommandBody::RevokeConsumerToken { consumer, token })
            }
            Replay::AppEdit => {
                if !self.is_forked {
                    drop_denials(&mut self.commands, entry);
                }
                consumer.and_then(|consumer| deny_again(consumer, entry))
            }
            Replay::NewConsumerToken => {
                self.with_new_tokens.extend(consumer);
                None
            }
            Replay::ConsumerTokenRoll => {
                let Some(consumer) = consumer else { return Ok(()) };
                let revoke = match detail.replaced {
                    Some(token) => Some(CommandBody::RevokeConsumerToken { consumer: consumer.clone(), token }),
                    None => self.find_replaced_token(state, consumer.clone())?,
                };
                self.with_new_tokens.insert(consumer);
                revoke
            }
            Replay::Binding => {
                let Some((consumer, name)) = consumer.zip(target.binding.clone()) else { return Ok(()) };
                let Some(saved) = state.binding(&consumer, &name)? else { return Ok(()) };
                let bound =
                    target.secrets.first().map(|secret| BoundTo::Secret(*secret)).or(target.store.map(BoundTo::Store));

                let unbind = Some(CommandBody::Unbind { consumer, name });
                if entry.action == CommandKind::Bind && bound == Some(saved.target.bound_to()) {
                    self.cancel(unbind.as_ref());
                    return Ok(());
                }
                unbind
            }
        };

        self.commands.extend(body);
        Ok(())
    }

    /// Cancels an app's deletion, which `undo` has undone. Returns the withdrawals of what did not come back.
    fn keep_app(&mut self, state: &State, undo: &AuditEntry) -> Result<Vec<CommandBody>> {
        let Some(consumer) = &undo.target.consumer.as_ref().and_then(|named| self.find_saved_name(named)) else {
            return Ok(Vec::new());
        };
        let name = Names(state).consumer(consumer)?;
        self.to_check.insert(format!("{name} was undeleted after the backup: check it with `cinnabar app show`"));

        self.cancel(Some(&CommandBody::DeleteConsumer { consumer: consumer.clone() }));
        // A backup from the time between the two has none of the app's bindings. But an undeletion after a restore may
        // list bindings that this restore had brought back.
        if matches!(undo.outcome, AuditOutcome::Done { position } if position.generation == state.generation()) {
            for (name, _) in state.list_binding_targets(consumer)? {
                self.cancel(Some(&CommandBody::Unbind { consumer: consumer.clone(), name }));
            }
        }
        undeleted_apps::list_withdrawals(state, consumer, undo)
    }

    fn note_deleted_apps(&mut self, state: &State) -> Result<()> {
        for body in &self.commands {
            if let CommandBody::DeleteConsumer { consumer } = body
                && let Some(app) = state.app(consumer)?
                && let Some(store) = Names(state).secret_or_store(app.store, None)?
            {
                self.to_check
                    .insert(format!("{store} is restored, but its app was deleted after the backup and stays deleted"));
            }
        }
        Ok(())
    }

    fn note_denials(&mut self, state: &State) -> Result<()> {
        for body in &self.commands {
            let CommandBody::ChangeApp { consumer, edits } = body else { continue };
            let Some(app) = state.stored_app(consumer)? else { continue };
            for edit in edits {
                if let AppEdit::Deny(variable) = edit
                    && app.allowed.contains(variable)
                {
                    let name = Names(state).consumer(consumer)?;
                    self.to_check.insert(format!("{name} was denied {variable} after the backup, and still is"));
                }
            }
        }
        Ok(())
    }

    /// Stops the backup's rollouts that were later rolled back or paused. Otherwise they would continue and promote
    /// their values. A rollout's id is a position, which two histories may both have used. So this spares those that
    /// began after `known_until`.
    fn add_rollout_stops(&mut self, state: &State, entry: &AuditEntry, known_until: Option<UnixMillis>) -> Result<()> {
        let Some(account) = entry.target.account else { return Ok(()) };
        for event in entry.detail.iter().flat_map(|detail| &detail.rollouts) {
            let (rollout, action, is_stopped) = match event {
                RolloutEvent::Ended { rollout, end } if !end.is_promotion() => (*rollout, RolloutAction::Abort, true),
                RolloutEvent::Paused { rollout, .. } => (*rollout, RolloutAction::Pause, true),
                RolloutEvent::Resumed { rollout, .. } | RolloutEvent::Ended { rollout, .. } => {
                    (*rollout, RolloutAction::Pause, false)
                }
                _ => continue,
            };

            let Some(record) = state.rollout(account, rollout)? else { continue };
            if known_until.is_some_and(|until| record.began > until) {
                continue;
            }

            let note = "repeated by a restore".to_owned();
            let stop = CommandBody::SteerRollout { account, store: record.store, rollout, action, note };
            if is_stopped {
                self.commands.push(stop);
            } else {
                self.cancel(Some(&stop));
            }
        }
        Ok(())
    }

    /// Lists the restored state's running rollouts for the operator to check, because any of them may have been stopped
    /// at a time that no audit export covers.
    fn note_running_rollouts(&mut self, state: &State) -> Result<()> {
        for (account, rollout) in state.list_running_rollouts() {
            let Some(record) = state.rollout(account, rollout)? else { continue };
            let first_secret = record.secrets.first().map(|(secret, _)| *secret);
            if let Some(name) = Names(state).secret_or_store(record.store, first_secret)? {
                self.to_check
                    .insert(format!("{name} is in a rollout: abort it if its value was rolled back after the backup"));
            }
        }
        Ok(())
    }

    /// Drops a queued withdrawal, because the audit log shows that the access was granted again. Does nothing once the
    /// audit exports have diverged, because the grant and the withdrawal may come from different histories.
    fn cancel(&mut self, withdrawal: Option<&CommandBody>) {
        if !self.is_forked {
            self.commands.retain(|body| Some(body) != withdrawal);
        }
    }

    /// Returns the command that revokes a consumer token that was rolled. Below feature level 8, the audit entry
    /// records only the new token. The old token can then be identified only if it was the consumer's only one.
    fn find_replaced_token(&mut self, state: &State, consumer: ConsumerRef) -> Result<Option<CommandBody>> {
        let revoke = |token| CommandBody::RevokeConsumerToken { consumer: consumer.clone(), token };
        let mut held: Vec<_> = state.consumer_tokens(&consumer)?.iter().map(|token| revoke(token.token_id)).collect();
        held.retain(|body| !self.commands.contains(body));
        if held.len() <= 1 && !self.is_forked && !self.with_new_tokens.contains(&consumer) {
            return Ok(held.pop());
        }

        if !held.is_empty() {
            let name = Names(state).consumer(&consumer)?;
            self.to_check.insert(format!(
                "a token of {name} was rolled, but the audit log does not record which: specify it with --revoke-token"
            ));
        }
        Ok(None)
    }

    /// Adds an operation to the operator's checklist if it may have withdrawn access but cannot be replayed from its
    /// audit entry.
    fn note_for_operator(&mut self, state: &State, entry: &AuditEntry, change: Report) -> Result<()> {
        let target = &entry.target;
        let names = Names(state);

        let change = match change {
            Report::Edit => &format!("was edited: check its {}", name_edited_options(entry)),
            Report::Value => "changed: check its value and scopes",
            Report::Write => "was changed or deleted after the backup, and is restored as it was",
            Report::DefaultPlan => "had its default rollout plan changed: set it again before you write to it",
            Report::Deletion => "was deleted after the backup and is restored",
            Report::VersionLimit => "had its version limit changed: set it again, as removed versions are back",
            Report::Rotator => "had its rotation changed: check `cinnabar rotator list`",
            Report::Settings => {
                let action = entry.action;
                self.to_check
                    .insert(format!("settings changed after the backup: repeat the export's {action} entries"));
                return Ok(());
            }
            Report::Destruction => "or one of its versions was destroyed after the backup and is restored",
            Report::KeyDomain => "was moved to another key domain: move it again before you write to it",
            Report::Deployment => {
                let workers =
                    target.consumer.iter().map(|worker| names.consumer(worker)).collect::<Result<Vec<_>>>()?;
                self.to_check.extend(workers.iter().map(|worker| {
                    format!("{worker} was deployed or deleted after the backup and has its previous bindings")
                }));
                return Ok(());
            }
            Report::Issuer => {
                let issuer =
                    entry.detail.iter().filter_map(|detail| detail.identity.as_ref()).map(|identity| &identity.issuer);
                self.to_check.extend(issuer.map(|issuer| {
                    format!("the issuer {issuer} was added or replaced: check its keys, client secret and options")
                }));
                return Ok(());
            }
            Report::Listing => {
                let is_cut = entry.context.as_ref().is_some_and(|context| context.changes_left_out > 0);
                if is_cut || entry.changes().iter().any(|change| change.before.is_some()) {
                    self.to_check.insert(OBJECTS_MOVED.to_owned());
                }
                return Ok(());
            }
            Report::NewNode => {
                self.to_check.extend(target.node.map(describe_join));
                if entry.action == CommandKind::AdmitEdge {
                    self.admitted_later.extend(target.node);
                }
                return Ok(());
            }
            Report::Authority => {
                if let AuditOutcome::Done { position } = entry.outcome {
                    self.ca_rotated_at = self.ca_rotated_at.max(position);
                }
                self.to_check.insert(CA_ROTATED.to_owned());
                return Ok(());
            }
        };

        let Some(store) = target.store else { return Ok(()) };
        let secrets: Vec<_> =
            if target.secrets.is_empty() { vec![None] } else { target.secrets.iter().copied().map(Some).collect() };
        for secret in secrets {
            let to_check = if secret.is_some() { &mut self.secrets_to_check } else { &mut self.to_check };
            to_check.extend(names.secret_or_store(store, secret)?.map(|name| format!("{name} {change}")));
        }
        Ok(())
    }

    fn note_rule_change(&mut self, entry: &AuditEntry) {
        let Some(identity) = entry.detail.as_ref().and_then(|detail| detail.identity.as_ref()) else { return };
        let Some(rule) = &identity.rule else { return };
        let issuer = &identity.issuer;

        let note = format!("the rule {issuer}/{rule} was created after the backup: create it again");
        if entry.action == CommandKind::CreateRule {
            self.to_check.insert(note);
        } else {
            self.to_check.remove(&note);
        }
    }

    fn note_node_removal(&mut self, entry: &AuditEntry) {
        let Some(node) = entry.target.node else { return };
        self.to_check.remove(&describe_join(node));

        if entry.action == CommandKind::RevokeNode && self.admitted_later.contains(&node) {
            self.to_check.insert(format!(
                "node {node} joined after the backup and was revoked, but its machine can join again: \
                 delete its node in Kubernetes"
            ));
        }
    }

    fn add_key_replacements(&mut self, state: &State) -> Result<()> {
        for (node, NodePublicKeys { public_key, envelope_key }) in std::mem::take(&mut self.keys) {
            let Some(record) =
                state.node(node)?.filter(|record| record.revoked.is_none() && !self.nodes.contains(&node))
            else {
                continue;
            };

            if record.public_key != public_key {
                self.commands.push(CommandBody::ReplaceNodeKeys {
                    node,
                    replaces: record.public_key,
                    public_key,
                    envelope_key,
                    signer_set: None,
                });
            }
        }
        Ok(())
    }

    /// Applies the withdrawals to the restored state, acting as `control_node` or as the operator whose token hash is
    /// `token`. Raises a state from an older release to the minimum feature level. Returns the audit entries.
    pub(crate) fn apply(
        &mut self,
        state: &mut State,
        control_node: NodeId,
        token: [u8; 32],
        now: UnixMillis,
    ) -> Result<Vec<AuditEntry>> {
        self.add_key_replacements(state)?;
        self.add_scope_edits(state)?;
        self.add_last_moves(state)?;
        self.note_denials(state)?;

        // The nodes to revoke have no envelope of an active key epoch, so revoking them needs no new epoch.
        let nodes =
            self.nodes.iter().map(|node| CommandBody::RevokeNode { node: *node, epochs: Vec::new(), signer_set: None });
        let mut bodies: Vec<_> = nodes.chain(self.commands.drain(..)).collect();
        // These come last, because a binding that is withdrawn anyway could be in their way.
        bodies.sort_by_key(changes_environments);

        let level = state.feature_level()?;
        if level < FEATURE_LEVEL_MIN {
            self.to_check.insert(format!(
                "the backup has feature level {level}, and the restore raises it to {FEATURE_LEVEL_MIN}: follow the \
                 changelog's steps for each level"
            ));
        }

        let mut entries = Vec::new();
        let mut lifted = Vec::new();
        for mut body in bodies {
            // Raise as late as possible, so that a withdrawal meets the rules under which it was made.
            if body.level() > state.feature_level()? {
                entries.extend(raise_level(state, body.level().max(FEATURE_LEVEL_MIN), control_node, now)?);
            }
            if let CommandBody::SetEnvironment(change) = &mut body {
                environments::add_keys(state, control_node, change)?;
            }

            let principal = if body.kind() == CommandKind::ReplaceNodeKeys {
                Principal::Node { node: control_node }
            } else {
                Principal::Operator { token }
            };

            let mut outcome = state.dry_run_body(principal, &body, now)?;
            while let Err(rejection) = &outcome
                && let Some((unbind, bind)) = moves::list_obstacles(state, &body, rejection)?.pop()
                && state.dry_run_body(principal, &unbind, now)?.is_ok()
            {
                entries.extend(apply_offline(state, principal, unbind, now)?);
                lifted.push(bind);
                outcome = state.dry_run_body(principal, &body, now)?;
            }

            match outcome {
                Ok(()) => {}
                // The target was created after the backup, or an earlier withdrawal already removed it.
                Err(rejection) if rejection.kind == RejectionKind::NotFound => continue,
                // The rollout was already stopped by an entry from a divergent audit export.
                Err(rejection)
                    if rejection.kind == RejectionKind::Precondition && body.kind() == CommandKind::SteerRollout =>
                {
                    continue;
                }
                Err(rejection) if changes_environments(&body) => {
                    let what = match &body {
                        CommandBody::ChangeStore { store, .. } => Names(state).secret_or_store(*store, None)?,
                        CommandBody::SetEnvironment(change) => Some(change.name.to_string()),
                        _ => None,
                    };
                    let what = what.unwrap_or_default();
                    self.to_check
                        .insert(format!("repeat the later move or change of {what} before you write: {rejection}"));
                    continue;
                }
                Err(rejection) => bail!("cannot reapply {}: {rejection}", body.kind()),
            }

            entries.extend(apply_offline(state, principal, body, now)?);
        }
        for bind in lifted {
            match state.dry_run_body(Principal::Operator { token }, &bind, now)? {
                Ok(()) => entries.extend(apply_offline(state, Principal::Operator { token }, bind, now)?),
                Err(rejection) => {
                    let CommandBody::Bind { name, store, target, .. } = bind else { continue };
                    let secret = if let BoundTo::Secret(secret) = target { Some(secret) } else { None };
                    let target = Names(state).secret_or_store(store, secret)?.unwrap_or_default();
                    self.to_check.insert(format!("add the binding {name} to {target} again: {rejection}"));
                }
            }
        }
        entries.extend(raise_level(state, FEATURE_LEVEL_MIN, control_node, now)?);

        self.note_held_stores(state)?;
        self.note_running_rollouts(state)?;
        Ok(entries)
    }
}

fn changes_environments(body: &CommandBody) -> bool {
    let moves = |edit: &StoreEdit| matches!(edit, StoreEdit::SetEnvironment(_) | StoreEdit::SetProject(_));
    match body {
        CommandBody::ChangeStore { edits, .. } => edits.iter().any(moves),
        body => body.kind() == CommandKind::SetEnvironment,
    }
}

fn raise_level(state: &mut State, level: FeatureLevel, node: NodeId, now: UnixMillis) -> Result<Vec<AuditEntry>> {
    let mut entries = Vec::new();
    while let Some(to) = state.feature_level()?.next().filter(|next| *next <= level) {
        entries.extend(apply_offline(state, Principal::Node { node }, CommandBody::RaiseFeatureLevel { to }, now)?);
    }
    Ok(entries)
}

fn apply_offline(
    state: &mut State,
    principal: Principal,
    body: CommandBody,
    now: UnixMillis,
) -> Result<Option<AuditEntry>> {
    let origin = Origin { peer: OFFLINE.to_owned(), request: String::new() };
    let level = state.feature_level()?;
    let command = Command { level, principal, stamp: now, request: None, origin, modifiers: Vec::new(), body };

    let applied = state.apply(LogIndex::new(state.applied_index().get() + 1), &command)?;
    if let Err(rejection) = applied.result {
        bail!("cannot apply {}: {rejection}", command.body.kind());
    }
    Ok(applied.audit)
}

/// Returns the command that denies the variable names which this entry has denied, if any.
fn deny_again(consumer: ConsumerRef, entry: &AuditEntry) -> Option<CommandBody> {
    let changes = entry.context.iter().flat_map(|context| &context.changes);
    let denied =
        changes.filter(|change| change.is_of(AuditField::ALLOWED_VARIABLE)).filter_map(|change| match &change.before {
            Some(AuditValue::Text(name)) => Some(AppEdit::Deny(name.clone())),
            _ => None,
        });

    let edits: Vec<_> = denied.collect();
    if edits.is_empty() { None } else { Some(CommandBody::ChangeApp { consumer, edits }) }
}

/// Removes from `commands` the denials of the variable names that `entry` has allowed.
fn drop_denials(commands: &mut Vec<CommandBody>, entry: &AuditEntry) {
    for change in entry.changes().iter().filter(|change| change.is_of(AuditField::ALLOWED_VARIABLE)) {
        let Some(AuditValue::Text(name)) = &change.after else { continue };
        commands.retain_mut(|body| match body {
            CommandBody::ChangeApp { consumer, edits } if entry.target.consumer.as_ref() == Some(consumer) => {
                edits.retain(|edit| *edit != AppEdit::Deny(name.clone()));
                !edits.is_empty()
            }
            _ => true,
        });
    }
}

/// Names the options of a store that an entry has changed. Otherwise the scopes are what matters for access.
fn name_edited_options(entry: &AuditEntry) -> String {
    let options: Vec<_> =
        entry.changes().iter().filter(|change| change.is_of_store()).map(|change| change.field.as_str()).collect();
    if options.is_empty() { "scopes".to_owned() } else { options.join(" and ") }
}

fn describe_join(node: NodeId) -> String {
    format!("node {node} joined after the backup: if it is an edge, it serves pre-restore data until it rejoins")
}
