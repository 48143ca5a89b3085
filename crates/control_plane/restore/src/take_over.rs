//! Plans the take-over of a held node, and commits it once the recovery key has signed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use seal::{FileRoot, KekName, NodeKeyPair};
use state::{
    CommandBody, EnvelopeHolder, HoldStatement, Keyspace, NewNode, Propagated, ReplacementStatement, State,
    Statement as _, TypedKey, Write,
    limits::PAGE_MAX,
    record::{EnvelopeRecord, NodeRecord, NodeRole, OperatorTokenRecord, TrustRecord},
};
use types::{Hash, KekEpoch, KeyDomain, NodeId, Position, UnixMillis};

use crate::{
    Witnessed,
    additions::{list_additions, list_deletions},
    evidence::{self, LOG_LAG_MAX, is_revoked},
    generation::{self, Inputs, Unsigned, find_cluster},
    hold::{FormerNode, Hold, Next, Voucher},
    names::{Names, list_keys},
    recovery_key::InstalledKey,
    withdrawals::{ALWAYS, Withdrawals},
};

/// After the take-over, the restore's token lasts long enough to create a permanent one.
const TOKEN_LIFETIME: Duration = Duration::from_secs(86_400);
/// The value of `--history` that prefers the restored state to every replica.
pub const BACKUP_HISTORY: &str = "backup";

/// What the operator has decided. Each field is the option of `cluster take-over` with the same name.
#[derive(Clone, Default, PartialEq)]
pub struct Choices {
    pub keep: Vec<String>,
    pub revoke: Vec<String>,
    pub history: String,
    pub without_edges: bool,
    pub confirm_access: bool,
}

/// What a node has last said about itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// It hears from another control plane.
    Following,
    /// Its replica is needed, and has not arrived.
    Sending,
    Waiting,
}

/// What the held node knows.
pub struct Situation<'a> {
    pub hold: &'a Hold,
    /// The state that the node runs on, with the operator's revocations.
    pub held: &'a State,
    pub node: NodeId,
    pub replicas: &'a [Witnessed],
    pub reports: &'a BTreeMap<NodeId, Standing>,
    /// The scripts that the node has.
    pub scripts: &'a BTreeSet<Hash>,
    pub now: UnixMillis,
}

/// The plan, as the operator sees it. A take-over needs `blockers` to be empty.
#[derive(Clone, Default, PartialEq)]
pub struct Report {
    pub restored: Position,
    pub restored_time: UnixMillis,
    /// The node whose replica fills the gap, with its position.
    pub source: Option<(String, Position)>,
    pub gained: Vec<String>,
    pub withdrawn: Vec<String>,
    pub lost: Vec<String>,
    pub key_holders: Vec<String>,
    pub silent: Vec<String>,
    pub notes: Vec<String>,
    pub blockers: Vec<String>,
    pub suspends_access: bool,
}

pub struct Plan {
    pub report: Report,
    /// The control nodes that the take-over stops, each with the statement for its generation.
    pub former_nodes: Vec<(FormerNode, ReplacementStatement)>,
    /// The nodes whose replicas were ignored because of who has sent them.
    pub distrusted: BTreeSet<NodeId>,
    state: State,
    withdrawals: Withdrawals,
    highest: Position,
    trust_version: u32,
}

fn is_beside_control_node(state: &Propagated, node: NodeId) -> bool {
    state
        .node(node)
        .is_ok_and(|own| own.is_some_and(|own| own.role != NodeRole::Control && state.is_on_control_machine(&own)))
}

/// The replicas that count, oldest first.
struct Replicas<'a> {
    continuing: Vec<&'a Witnessed>,
    /// Those of the histories that the operator has given up.
    forked: Vec<&'a Witnessed>,
}

struct Planner<'a> {
    situation: &'a Situation<'a>,
    choices: &'a Choices,
    state: State,
    withdrawals: Withdrawals,
    distrusted: BTreeSet<NodeId>,
    report: Report,
}

pub fn plan(situation: &Situation<'_>, choices: &Choices) -> Result<Plan> {
    let Hold { restored, later, terms, .. } = situation.hold;
    let report = Report { restored: restored.position(), restored_time: restored.last_time(), ..Report::default() };
    let mut planner = Planner {
        situation,
        choices,
        state: restored.clone(),
        withdrawals: Withdrawals::default(),
        distrusted: BTreeSet::new(),
        report,
    };

    // What the backups and the operator have withdrawn.
    planner.withdrawals.compare_state(restored, situation.held)?;
    planner.add_audited_revocations()?;
    if let Some(later) = later {
        planner.withdrawals.compare_state(restored, later)?;
        planner.withdrawals.narrow_reach_to_state(&mut planner.state, later)?;
        planner.discard_later_changes(later)?;
    }

    // What the edges have.
    let Replicas { continuing, forked } = planner.choose_replicas()?;
    if let Some(newest) = continuing.last() {
        planner.use_replica(newest)?;
    }
    for other in &forked {
        planner.give_up_history(other.state(), other.seen_until()?)?;
    }
    let replicas = [forked, continuing].concat();

    planner.add_audited_revocations()?;
    planner.decide_nodes()?;
    planner.decide_access(&replicas)?;
    planner.stop_rollouts()?;
    planner.check_scripts()?;
    let level = InstalledKey::read(situation.held, restored).and_then(|key| key.find_level(&planner.state))?;
    if level > planner.state.feature_level()?.max(state::FEATURE_LEVEL_MIN) {
        planner.report.notes.push(format!(
            "this recovery key raises the feature level to {level}: upgrade any edge that runs an older release"
        ));
    }
    planner.report.notes.extend(terms.notes.iter().cloned());
    planner.finish(&replicas)
}

impl<'a> Planner<'a> {
    /// Call this again after a replica has added nodes and tokens.
    fn add_audited_revocations(&mut self) -> Result<()> {
        let terms = &self.situation.hold.terms;
        let restored = &self.state;
        for node in &terms.revoked_nodes {
            self.withdrawals.revoke_node(restored, *node)?;
        }
        for &token in &terms.revoked_tokens {
            if let Some(own) = restored.operator_by_id(token)? {
                self.withdrawals
                    .add(format!("operator token {} ({token})", own.name), CommandBody::RevokeOperatorToken { token });
            }
        }
        for found in state::read_all_pages(|after| restored.all_consumer_tokens(after, PAGE_MAX)) {
            let own = found?;
            if terms.revoked_tokens.contains(&own.token_id) {
                let description = format!("token {} of {}", own.token_id, Names(restored).consumer(&own.consumer)?);
                self.withdrawals
                    .add(description, CommandBody::RevokeConsumerToken { consumer: own.consumer, token: own.token_id });
            }
        }
        Ok(())
    }

    fn is_named(list: &[String], state: &Propagated, node: NodeId) -> bool {
        let name = Names(state).node(node).unwrap_or_default();
        list.iter().any(|given| *given == name || *given == node.to_string())
    }

    /// Whether a node may have been lost with a control node's machine.
    fn is_suspect(&self, state: &Propagated, node: NodeId) -> bool {
        (is_beside_control_node(state, node) || is_beside_control_node(&self.situation.hold.restored, node))
            && !Self::is_named(&self.choices.keep, state, node)
    }

    fn choose_replicas(&mut self) -> Result<Replicas<'a>> {
        let Situation { hold, replicas, .. } = self.situation;
        let history = std::slice::from_ref(&self.choices.history);
        let is_trusted = |one: &&Witnessed| {
            !self.withdrawals.nodes.contains(&one.sender)
                && !Self::is_named(&self.choices.revoke, one.state(), one.sender)
                && !self.is_suspect(one.state(), one.sender)
        };
        let (trusted, distrusted): (Vec<_>, Vec<_>) = replicas.iter().partition(is_trusted);
        let judgement = evidence::judge(hold.newest(), &trusted)?;

        let is_revoked_anywhere = |one: &&Witnessed| trusted.iter().any(|other| is_revoked(other.state(), one.sender));
        self.distrusted = replicas.iter().filter(is_revoked_anywhere).chain(distrusted).map(|one| one.sender).collect();

        if self.choices.history == BACKUP_HISTORY {
            let mut forked = judgement.credible;
            let continuing = Vec::from_iter(forked.pop());
            forked.retain(|one| judgement.conflicts.iter().any(|(older, ..)| *older == one.sender));
            return Ok(Replicas { continuing, forked });
        }
        if !self.choices.history.is_empty() {
            let is_chosen = |one: &&&Witnessed| {
                Self::is_named(history, one.state(), one.sender) && !one.is_discredited_by(hold.newest())
            };
            let chosen = *trusted.iter().find(is_chosen).with_context(|| {
                let names = judgement.credible.iter().flat_map(|one| Names(one.state()).node(one.sender));
                let names: Vec<_> = names.chain([BACKUP_HISTORY.to_owned()]).collect();
                format!("--history: choose one of {}, which stand for all histories", names.join(", "))
            })?;
            let mut forked = trusted;
            forked.retain(|one| !one.is_discredited_by(hold.newest()) && !one.is_discredited_by(chosen.state()));
            forked.retain(|one| {
                let is_pair = |pair: [NodeId; 2]| pair.contains(&one.sender) && pair.contains(&chosen.sender);
                let conflicts = judgement.conflicts.iter().any(|&(older, newer, _)| is_pair([older, newer]));
                one.sender != chosen.sender && (conflicts || one.state().position() > chosen.state().position())
            });
            return Ok(Replicas { continuing: vec![chosen], forked });
        }

        for (one, other, conflict) in judgement.conflicts {
            let name = |node| trusted.iter().find(|own| own.sender == node).map(|own| Names(own.state()).node(node));
            let (Some(one), Some(other)) = (name(one).transpose()?, name(other).transpose()?) else { continue };
            self.report.blockers.push(format!(
                "the replicas of {one} and {other} conflict, because {conflict}: choose one with --history NODE"
            ));
        }
        Ok(Replicas { continuing: judgement.credible, forked: Vec::new() })
    }

    /// Fills the gap from the replica if possible. Otherwise takes only its withdrawals.
    fn use_replica(&mut self, witnessed: &Witnessed) -> Result<()> {
        let hold = self.situation.hold;
        let known = hold.newest();
        let replica = witnessed.state();
        let name = Names(replica).node(witnessed.sender)?;
        let is_ahead = replica.position() > known.position();
        let fork = if is_ahead {
            replica.find_fork(known, Some(known.last_time()))?
        } else {
            known.find_fork(replica, witnessed.time())?
        };
        if !is_ahead && fork.is_none() {
            return Ok(());
        }

        let takes_values = hold.later.is_none() && self.choices.history != BACKUP_HISTORY;
        if takes_values
            && self.choices.history.is_empty()
            && let Some(fork) = fork
        {
            self.report.blockers.push(format!(
                "the replica of {name} and the restored state conflict, because {fork}: choose one with \
                 `--history {name}` or `--history {BACKUP_HISTORY}`"
            ));
        } else if takes_values && self.fill_gap(witnessed)? {
            self.report.source = Some((name, replica.position()));
            if fork.is_some() {
                self.give_up_history(known, hold.find_fork_time(replica)?)?;
            }
            return Ok(());
        }

        // A replica that is ahead has seen everything in the restored state. One on another history has not.
        let known_until = if fork.is_some() { witnessed.seen_until()? } else { ALWAYS };
        self.withdrawals.compare_replica(&hold.restored, replica, known_until)?;
        self.withdrawals.compare_keys(&hold.restored, replica)?;
        self.withdrawals.narrow_reach(&mut self.state, replica, known)?;
        self.discard_later_changes(replica)
    }

    /// Repeats the withdrawals of another history, which had everything that was created up to `known_until`.
    fn give_up_history(&mut self, other: &Propagated, known_until: UnixMillis) -> Result<()> {
        let known = self.situation.hold.newest();
        self.report.lost.extend(list_additions(&self.state, other)?);
        self.withdrawals.compare_replica(&self.state, other, known_until)?;
        self.withdrawals.find_dropped_rollouts(&self.state, other, known_until)?;
        self.withdrawals.narrow_reach(&mut self.state, other, known)?;
        self.withdrawals.revoke_later_nodes(&self.state, other)?;

        let deleted = list_deletions(&self.state, other, known_until)?;
        self.report.notes.extend(deleted.iter().map(|name| describe_return(name)));
        Ok(())
    }

    /// An operator may have paused or aborted any rollout in the missing time.
    fn stop_rollouts(&mut self) -> Result<()> {
        for rollout in self.withdrawals.stop_rollouts(&self.state)? {
            self.report.notes.push(format!("the rollout {rollout} is paused: promote or abort it"));
        }
        Ok(())
    }

    /// Names what a later state has changed and the restored one will undo.
    fn discard_later_changes(&mut self, later: &Propagated) -> Result<()> {
        let restored = &self.situation.hold.restored;
        self.report.lost = list_additions(restored, later)?;
        self.report.lost.push(format!(
            "every other change after {} that withdrew no access, such as settings, limits, approvers and new roles",
            runtime::date(restored.last_time().get())
        ));
        self.withdrawals.revoke_later_nodes(restored, later)?;
        self.withdrawals.find_dropped_rollouts(restored, later, ALWAYS)?;

        let mut notes =
            Vec::from_iter(list_deletions(restored, later, ALWAYS)?.iter().map(|name| describe_return(name)));
        for (store, secret) in restored.list_rotators() {
            let read = |state: &Propagated| state.secret(store, secret).map(|found| found.map(|own| own.current));
            if read(restored)? != read(later)? {
                notes.push(format!(
                    "{} was rotated later, so its restored password may be revoked: rotate it again at once",
                    Names(restored).secret(store, secret)?
                ));
            }
        }
        self.report.notes.extend(notes);
        Ok(())
    }

    /// Returns false if the replica has a KEK that the recovery key cannot open.
    fn fill_gap(&mut self, witnessed: &Witnessed) -> Result<bool> {
        let restored = &self.situation.hold.restored;
        let filled = restored.fill_gap(witnessed.state(), witnessed.time().unwrap_or_default())?;
        for epoch in generation::list_open_epochs(&filled.state)? {
            if filled.state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Recovery)?.is_none() {
                self.report.blockers.push(format!(
                    "the edges have a KEK that was made after the backup and below feature level 12, so their values \
                     cannot be taken over: read the lost values at an edge first, and then add `--history {BACKUP_HISTORY}`"
                ));
                return Ok(false);
            }
        }

        self.state = filled.state;
        for store in filled.unplaced_stores {
            let project = self.state.place_of_store(store)?.project;
            self.withdrawals.hold_store(&mut self.state, store, project)?;
        }

        let Self { state, report, withdrawals, .. } = self;
        let names = Names(state);
        report.gained = list_additions(restored, state)?;
        report.gained.extend(
            list_deletions(restored, state, ALWAYS)?.iter().map(|name| format!("deletion of the secret {name}")),
        );

        // The replica has applied these already. The operator should still see them.
        let mut applied = Withdrawals::default();
        applied.compare_replica(restored, state, ALWAYS)?;
        withdrawals.descriptions.extend(applied.descriptions);
        for command in &mut withdrawals.commands {
            follow_rename(restored, state, command)?;
        }

        report.lost.push(format!(
            "changes after {} that edges do not hold: operator tokens, roles, read grants, login and join rules, \
             settings, audit entries, the undelete of secrets, and the destruction of deleted ones",
            runtime::date(restored.last_time().get())
        ));
        for (store, secret) in filled.paused_rotators {
            report.notes.push(format!("the rotation of {} is paused: resume it", names.secret(store, secret)?));
        }
        report.lost.extend(
            filled.lost_client_secrets.iter().map(|issuer| format!("the client secret of the issuer {issuer}")),
        );
        Ok(true)
    }

    /// Decides which edges and relays stay.
    fn decide_nodes(&mut self) -> Result<()> {
        let state = self.state.clone();
        let Choices { keep, revoke, without_edges, .. } = self.choices;
        let mut members = state.each_node().collect::<Result<Vec<_>, _>>()?;
        members.retain(|(_, record)| record.role != NodeRole::Control && record.revoked.is_none());
        for given in keep.iter().chain(revoke) {
            let name = std::slice::from_ref(given);
            let is_known = members.iter().any(|(node, _)| Self::is_named(name, &state, *node))
                || self.withdrawals.later_nodes.values().any(|record| record.name.as_str() == given)
                || self.situation.replicas.iter().any(|one| Self::is_named(name, one.state(), one.sender));
            ensure!(is_known, "the cluster has no edge or relay named {given}");
        }

        let mut reporting = 0;
        for (node, NodeRecord { name, role, .. }) in members {
            let standing = self.situation.reports.get(&node);
            let is_suspect = self.is_suspect(&state, node);
            if Self::is_named(revoke, &state, node) || is_suspect && standing.is_none() {
                self.withdrawals.revoke_node(&state, node)?;
            }
            if self.withdrawals.nodes.contains(&node) {
                continue;
            }

            let blocker = match standing {
                Some(Standing::Following) => {
                    Some(format!("{name} still hears from the former cluster: stop that first"))
                }
                Some(_) if is_suspect => Some(format!(
                    "{name} is on the machine of a former control node: add `--keep {name}` if nobody else can have \
                     that disk, or `--revoke {name}`"
                )),
                Some(Standing::Sending) => Some(format!(
                    "{name} is still sending its replica: try again. If that lasts, the recovery key may have been replaced"
                )),
                Some(Standing::Waiting) | None => None,
            };
            self.report.blockers.extend(blocker);
            reporting += usize::from(standing.is_some());
            self.report.silent.extend(standing.is_none().then(|| name.to_string()));
            self.report.key_holders.extend((role == NodeRole::Edge).then(|| name.to_string()));
        }

        if reporting == 0 && !self.report.silent.is_empty() && !without_edges {
            self.report.blockers.push(
                "no edge has reached this node, so changes after the backup would be lost: add its address to the \
                 edges' `control.endpoints`, or add --without-edges"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Operator access stays valid only if the edges show that the log is complete.
    fn decide_access(&mut self, replicas: &[&Witnessed]) -> Result<()> {
        let hold = self.situation.hold;
        let known = hold.newest();
        let agrees = |one: &&Witnessed| {
            // A stolen key can forge the end of the log, and leave out its own revocation.
            let has_lost_signer =
                known.control_nodes().is_ok_and(|nodes| nodes.iter().any(|(node, _)| is_revoked(one.state(), *node)));
            let has_later_withdrawal = one.state().position() > known.position()
                && one.state().last_operator_withdrawal().ok() != known.last_operator_withdrawal().ok();
            !has_lost_signer
                && !has_later_withdrawal
                && one.time().is_some_and(|time| time.since(known.last_time()) <= LOG_LAG_MAX)
        };
        // An edge that was off before the log ended knows nothing about the time after it.
        let sees_end =
            replicas.iter().filter_map(|one| one.time()).any(|time| known.last_time().since(time) <= LOG_LAG_MAX);
        let is_complete = !hold.terms.is_incomplete
            && known.has_recovery_copies()?
            && !known.has_suspended_access()?
            && sees_end
            && replicas.iter().all(agrees)
            && self.report.silent.is_empty()
            && self.choices.history.is_empty();

        if !sees_end && self.report.source.is_none() {
            let time = runtime::date(known.last_time().get());
            self.report.lost.push(format!("every change after {time}, including revocations"));
        }
        if is_complete || self.choices.confirm_access {
            return Ok(());
        }

        self.report.suspends_access = true;
        if !self.state.has_recovery_copies()? {
            self.report.blockers.push(format!(
                "operator tokens, roles, rules and read grants may have been revoked after {}, and cannot be \
                 suspended below feature level 12: revoke them on this node, and then add --confirm-access",
                runtime::date(known.last_time().get())
            ));
        }
        Ok(())
    }

    fn check_scripts(&mut self) -> Result<()> {
        for key in list_keys(&self.state, Keyspace::Worker) {
            let TypedKey::Worker { account, worker } = key else { continue };
            let versions = self.state.worker_versions(account, &worker)?;
            let mut modules = versions.iter().flat_map(|(_, version)| &version.content.modules);
            if modules.any(|module| !self.situation.scripts.contains(&module.hash)) {
                self.report.lost.push(format!("scripts of the Worker {worker}: deploy it again"));
            }
        }
        Ok(())
    }

    fn finish(self, replicas: &[&Witnessed]) -> Result<Plan> {
        let Self { situation, state, withdrawals, distrusted, mut report, .. } = self;
        report.withdrawn = withdrawals.descriptions.iter().cloned().collect();
        for lines in [&mut report.lost, &mut report.notes] {
            let mut seen = BTreeSet::new();
            lines.retain(|line| seen.insert(line.clone()));
        }

        // An edge follows only a generation above its own. Only the recovery key can have raised that number.
        let known = [&situation.hold.restored, situation.hold.newest()].map(State::propagated);
        let all = || known.into_iter().chain(situation.replicas.iter().map(Witnessed::state));
        let credible = || known.into_iter().chain(replicas.iter().map(|one| one.state()));
        let generation = all().map(Propagated::generation).max().unwrap_or_default();
        let starts = all().flat_map(Propagated::list_generations).map(|signed| signed.statement.begins);
        let revision = credible().map(Propagated::position).chain(starts).map(|position| position.revision).max();

        let authority = situation.held.authority()?.context("the node has no CA")?;
        let mut trust_version = 0;
        let mut former_nodes = Vec::new();
        for source in credible() {
            trust_version = trust_version.max(source.trust()?.map_or(0, |trust| trust.version));
            let statement = ReplacementStatement::naming(source)?.context("a replica is empty")?;
            for (_, record) in source.each_node().flatten().filter(|(_, record)| record.is_active_control()) {
                let Some(address) = record.address else { continue };
                let former = (FormerNode { name: record.name.to_string(), address, signature: None }, statement);
                if !former_nodes.contains(&former) {
                    former_nodes.push(former);
                }
            }
        }

        if let Some(newest) =
            replicas.last().filter(|newest| newest.state().position() > situation.hold.newest().position())
            && newest.state().trust()?.is_some_and(|trust| trust.certificate != authority.certificate)
        {
            report.lost.push(
                "the CA that replaced the backup's: clients that trust only that one need the CA file again".to_owned(),
            );
        }

        let highest = Position::new(generation, revision.unwrap_or_default());
        Ok(Plan { report, former_nodes, distrusted, state, withdrawals, highest, trust_version })
    }
}

fn describe_return(secret: &str) -> String {
    format!("the secret {secret} was deleted later, and is back")
}

/// The operator has revoked under the backup's names.
fn follow_rename(restored: &State, state: &State, command: &mut CommandBody) -> Result<()> {
    if let CommandBody::RevokeConsumerToken { consumer, .. }
    | CommandBody::Unbind { consumer, .. }
    | CommandBody::RevokeReadGrant { consumer, .. } = command
        && let Some(successor) = restored.find_same_consumer(consumer, state)?
    {
        *consumer = successor;
    }
    Ok(())
}

/// The KEKs that the recovery key has wrapped for the node.
pub type Envelopes = BTreeMap<(KeyDomain, KekEpoch), Vec<u8>>;

/// The node's secret keys.
pub struct NodeKeys<'a> {
    pub envelope: &'a NodeKeyPair,
    pub root: Option<&'a FileRoot>,
    pub rewrapped: &'a Envelopes,
}

/// A take-over that waits for the recovery key's signatures.
pub struct Prepared {
    pub report: Report,
    /// The bytes to sign: the generation, the node's voucher, and then the statement for each former node.
    pub statements: Vec<Vec<u8>>,
    unsigned: Unsigned,
    node: NewNode,
    former_nodes: Vec<FormerNode>,
    recovery_key: [u8; 32],
}

impl Plan {
    /// The state that the new generation continues, before the withdrawals.
    pub const fn state(&self) -> &State {
        &self.state
    }

    fn find_envelope(
        situation: &Situation<'_>,
        rewrapped: &Envelopes,
        epoch: &state::record::KekEpochRecord,
    ) -> Result<Option<Vec<u8>>> {
        let is_same =
            situation.held.kek_epoch(&epoch.domain, epoch.n)?.is_some_and(|own| own.commitment == epoch.commitment);
        let own =
            situation.held.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Node(situation.node))?.filter(|_| is_same);
        Ok(own.map(|record| record.bytes).or_else(|| rewrapped.get(&(epoch.domain.clone(), epoch.n)).cloned()))
    }

    /// Returns the recovery key's envelopes of the KEKs that the node cannot open.
    pub fn list_locked_keys(&self, situation: &Situation<'_>, rewrapped: &Envelopes) -> Result<Envelopes> {
        let mut locked = Envelopes::new();
        for epoch in generation::list_open_epochs(&self.state)? {
            if Self::find_envelope(situation, rewrapped, &epoch)?.is_none()
                && let Some(EnvelopeRecord { bytes }) =
                    self.state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Recovery)?
            {
                locked.insert((epoch.domain, epoch.n), bytes);
            }
        }
        Ok(locked)
    }

    pub fn prepare(self, situation: &Situation<'_>, keys: &NodeKeys<'_>) -> Result<Prepared> {
        let Situation { hold, held, node: id, .. } = *situation;
        let cluster = find_cluster(held)?;
        let now = situation.now.max(self.state.last_time().plus(Duration::from_millis(1)));

        let node = generation::describe_node(id, held.node(id)?.context("the node is not registered")?);
        let signing_key =
            *held.signer_set()?.as_ref().and_then(|set| set.key_of(id)).context("the node is no signer")?;
        let token = held.operator_by_token(hold.token())?.context("the restore's token was revoked")?;
        let token = OperatorTokenRecord { created: now, expires: Some(now.plus(TOKEN_LIFETIME)), ..token };

        let mut writes = self.list_authority_writes(held, now)?;
        writes.push(Write { key: TypedKey::AuditHead.encode(), value: Some(hold.newest().audit_head()?.encode()) });
        if self.report.suspends_access {
            writes.extend(self.state.write_of_suspension(now)?);
        } else {
            writes.push(Write { key: TypedKey::Suspension.encode(), value: None });
        }

        let open_kek = |epoch: &state::record::KekEpochRecord| {
            let envelope =
                Self::find_envelope(situation, keys.rewrapped, epoch)?.context("it is not wrapped for this node")?;
            let name = KekName { cluster, domain: &epoch.domain, epoch: epoch.n };
            Ok(seal::open_envelope(&name, id, keys.envelope, &envelope)?)
        };
        let recovery = InstalledKey::read(held, &hold.restored)?;
        let recovery_key = recovery.key.signing_key;
        let inputs = Inputs {
            node: node.clone(),
            signing_key,
            root: keys.root,
            recovery,
            is_held: false,
            token: (hold.token(), token),
            highest: self.highest,
            keeps_edges: true,
            now,
            writes,
            open_kek: &open_kek,
        };
        let unsigned = Unsigned::new(self.state, inputs, &self.withdrawals)?;

        let generation = unsigned.begin(|_| [0; 64])?.signed.statement;
        let voucher = HoldStatement::new(cluster, &node.public_key, UnixMillis::new(u64::MAX));
        let mut statements = vec![generation.signing_bytes(), voucher.signing_bytes()];
        statements.extend(self.former_nodes.iter().map(|(_, statement)| statement.signing_bytes()));
        let former_nodes = self.former_nodes.into_iter().map(|(node, _)| node).collect();
        Ok(Prepared { report: self.report, statements, unsigned, node, former_nodes, recovery_key })
    }

    /// Marks the CA as exposed, because each former control node could decrypt its key. The node then replaces it.
    fn list_authority_writes(&self, held: &State, now: UnixMillis) -> Result<Vec<Write>> {
        let authority = held.authority()?.context("the node has no CA")?;
        let trust = held.trust()?.unwrap_or_else(|| TrustRecord::first(authority.certificate.clone()));
        let trust = TrustRecord { version: self.trust_version.saturating_add(1), exposed: Some(now), ..trust };
        Ok(vec![
            Write { key: TypedKey::Authority.encode(), value: Some(authority.encode()) },
            Write { key: TypedKey::Trust.encode(), value: Some(trust.encode()) },
        ])
    }
}

impl Prepared {
    /// Returns the first position of the new generation, and the hash of its signer set.
    pub fn commit(&self, hold: &Hold, signatures: &[[u8; 64]]) -> Result<(Position, Hash)> {
        let is_valid =
            |(bytes, signature): (&Vec<u8>, &[u8; 64])| feed::is_valid_signature(&self.recovery_key, bytes, signature);
        let (true, [generation, voucher, replacements @ ..]) = (
            signatures.len() == self.statements.len() && self.statements.iter().zip(signatures).all(is_valid),
            signatures,
        ) else {
            anyhow::bail!("the recovery key of the restore has not signed this plan");
        };

        let begun = self.unsigned.begin(|_| *generation)?;
        let sign = |(node, signature): (&FormerNode, &[u8; 64])| FormerNode {
            signature: Some(signature.to_vec()),
            ..node.clone()
        };
        hold.commit(&Next {
            node: self.node.id,
            address: self.node.address.as_deref().unwrap_or_default(),
            state: &begun.state,
            audit: &begun.audit,
            former_nodes: self.former_nodes.iter().zip(replacements).map(sign).collect(),
            voucher: Voucher {
                public_key: self.node.public_key.clone(),
                expires: UnixMillis::new(u64::MAX),
                signature: voucher.to_vec(),
            },
        })?;
        Ok((begun.signed.statement.begins, begun.signed.statement.signer_set_hash))
    }
}
