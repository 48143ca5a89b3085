//! [`State::apply`] decides what a command does, given the state and the command's log index.
//!
//! A command passes these steps in order:
//! 1. Levels: can this build apply the command?
//! 2. Gate: is the caller known?
//! 3. Requests: is this a retry with a stored response?
//! 4. Permissions: may the caller do this?
//! 5. The handler for this kind of command reads and writes through a [`View`].
//!
//! The change set, the stored response and the audit entry are then built from the view.
//!
//! **Invariants**
//! 1. The outcome depends only on the arguments. The proposer does all work that needs a clock, randomness or keys,
//!    and puts the results into the command.
//! 2. A rejection discards everything that the handler wrote.
//! 3. Only an accepted `ResetTime` moves log time backwards.
//! 4. Since feature level 8, a rejection's message text is not part of the outcome, so it may be reworded. Below level
//!    8 the text is stored, and must not change. See [`Rejection`].
//!
//! **Failure**: A [`Rejection`] is an outcome like a [`Reply`]. A [`Halt`] stops the node before anything has changed.

mod access;
mod approval;
mod apps;
mod backups;
mod byte_limits;
mod deadlines;
mod effects;
mod entry;
mod gate;
mod identity_entry;
mod keys;
mod limits;
mod nodes;
mod places;
mod receipts;
mod recovery_copies;
mod rehearsal;
mod requests;
mod restoring;
mod rollouts;
mod rotators;
mod secrets;
mod time;
mod unknown_names;
mod verdict;
mod view;
mod workers;

use std::sync::Arc;

use types::{FeatureLevel, LogIndex, UnixMillis, debug_invariant, mutation, mutation::Mutation};

pub(crate) use access::rule_claims::is_groups_claim;
use access::{
    consumers, files, issuer_options, issuers, logins, logouts, members, operators, ownership, read_grants, sessions,
};
use gate::Identity;
use keys::{deks, domain_commands, environments, kek_rotation, keks, recovery_key, reseal, root};
use nodes::{admissions, authorities, departures, enrolment, node_keys};
pub use rehearsal::Rehearsal;
pub use restoring::FilledGap;
use rollouts::dropped;
pub use secrets::trash::{DeletionPreview, DestroyedSecret};
use secrets::{SecretRef, cascade, copies, deleted, preconditions, readers, stores, vault_mounts, version_limit};
pub use verdict::Halt;
use verdict::{Stop, Verdict, reject, split_rejection};
use view::View;
use workers::{WorkerRef, own_secrets};

use crate::{
    Applied, ChangeSet, Command, CommandBody, FEATURE_LEVEL_MAX, Feature, LimitsEdit, Modifier, Principal, Reason,
    Rejection, Reply, ReplyBody, SecretEdit, State, StoreEdit, key, properties::Backup, record::StoreOptions,
};

impl State {
    /// Decides what a command does, and changes the state accordingly.
    ///
    /// # Errors
    /// Returns [`Halt`] if this build cannot apply the command, or if the state is corrupt. The state is then
    /// unchanged, and the node must stop.
    pub fn apply(&mut self, index: LogIndex, command: &Command) -> Result<Applied, Halt> {
        self.apply_as(index, command, false)
    }

    /// Like [`State::apply`], for a copy of the state. It also accepts a [`Principal::Proposer`].
    pub fn try_out(&mut self, index: LogIndex, command: &Command) -> Result<Applied, Halt> {
        self.apply_as(index, command, true)
    }

    fn apply_as(&mut self, index: LogIndex, command: &Command, is_copy: bool) -> Result<Applied, Halt> {
        if index <= self.applied && !mutation::is_on(Mutation::AppliedTwice) {
            return Err(Halt::Order { index, applied: self.applied });
        }
        self.check_level(index, command, FEATURE_LEVEL_MAX)?;

        // Determine log time, which is the highest command timestamp so far. `ResetTime` is the exception: it corrects
        // a log time that is too far in the future. Every token may look expired at that wrong time, so the caller is
        // checked at the corrected time.
        let time = self.time.max(self.read_stamp(command.stamp)?);
        let reset_to = if let CommandBody::ResetTime { to } = command.body { Some(to.min(time)) } else { None };
        let mut view = View::new(self, index, reset_to.unwrap_or(time));
        view.modifiers = &command.modifiers;

        // Authenticate the caller, then run the command. All writes are buffered in the view.
        let identity = match command.principal {
            Principal::Proposer { .. } if !is_copy => Err(Reason::TokenUnknown.into()),
            _ => split_outcome(&view, gate::identify_caller(&view, command))?,
        };
        let proposer = match &identity {
            Ok(caller) => split_outcome(&view, approval::find_proposer(&view, caller, &command.body))?,
            Err(_) => Ok(None),
        };
        let Decision { result, change_set, is_retry } = match &identity {
            Ok(caller) => {
                let actor = proposer.as_ref().map(|proposer| proposer.as_ref().unwrap_or(caller));
                view.caller = caller.operator();
                view.author = actor.ok().and_then(Identity::operator).map(|operator| &operator.token.name);
                run_unless_retry(&mut view, caller, actor, command)?
            }
            Err(rejection) => Decision::rejected(rejection.clone()),
        };

        // Move log time back only for a `ResetTime` that succeeded and is not a retry.
        let time = match reset_to {
            Some(corrected) if result.is_ok() && !is_retry => corrected,
            _ => time,
        };
        view.time = time;
        debug_invariant!(
            (result.is_ok() && !is_retry) || view.list_propagated_writes().next().is_none(),
            "a rejection or a retry has left writes behind"
        );
        let mut changes = effects::list_changes(&view)?;
        changes.splice(..0, std::mem::take(&mut view.other_effects));

        // Remove some of the expired records. The number is bounded, so that no command takes long.
        requests::sweep(&mut view)?;
        deleted::sweep(&mut view)?;
        sessions::sweep(&mut view)?;
        logins::sweep(&mut view)?;
        admissions::sweep(&mut view);
        if let CommandBody::Tick = command.body {
            access::token_copies::sweep(&mut view);
        }
        ownership::remove_orphans(&mut view);

        // Audit the command. Skip a retry, because the first attempt was already audited.
        let audit = if is_retry {
            None
        } else {
            entry::append_audit_entry(&mut view, identity.as_ref().ok(), command, &result, changes)?
        };
        debug_invariant!(time >= self.time || reset_to.is_some(), "log time went backwards");

        // Commit. The state changes only from here on, where nothing can fail.
        let requests = std::mem::take(&mut view.requests);
        let mut writes = view.into_writes();
        self.requests.apply(requests);
        for (key, content) in writes.drain(writes.partition_point(|(key, _)| key.is_propagated())..) {
            match content {
                Some(content) => self.control.insert(content),
                None => drop(self.control.remove(&key)),
            }
        }
        if let Some(set) = &change_set {
            self.propagated.advance_with(set, writes.into_iter().filter_map(|(_, content)| content));
        }
        self.applied = index;
        self.time = time;

        let (audit, encoded_audit) = audit.unzip();
        Ok(Applied { result, change_set, audit, encoded_audit })
    }

    /// Checks that a node that supports feature levels up to `known` can apply `command` and continue after it. A node
    /// that is pinned below [`FEATURE_LEVEL_MAX`] must call this before [`State::apply`].
    pub fn check_level(&self, index: LogIndex, command: &Command, known: FeatureLevel) -> Result<(), Halt> {
        let new_level = match &command.body {
            CommandBody::InitCluster(init) => init.settings.feature_level,
            // The feature level can only be raised by one. `apply` rejects any other target, so the node does not need
            // to support such a target.
            CommandBody::RaiseFeatureLevel { to } if Some(*to) == self.feature_level()?.next() => *to,
            _ => FeatureLevel::default(),
        };

        let level = new_level.max(command.level).max(command.body.kind().level());
        if level > known { Err(Halt::Level { index, level, known }) } else { Ok(()) }
    }

    /// Runs the same permission checks as `apply`, and returns the same [`Rejection`]. Control nodes use this to reject
    /// a command before they do any work for it. `now` may be log time or wall-clock time: the later of `now` and log
    /// time is used.
    pub fn authorize_body(
        &self,
        principal: Principal,
        body: &CommandBody,
        now: UnixMillis,
    ) -> Result<Result<(), Rejection>, Halt> {
        if let CommandBody::RaiseFeatureLevel { to } = body
            && *to > FEATURE_LEVEL_MAX
        {
            // Reject a feature level that this build does not support. If the command reached the log, it would halt
            // every node that runs this build.
            return Ok(Err(Reason::LevelUnknown { max: FEATURE_LEVEL_MAX, to: *to }.into()));
        }

        let view = View::new(self, self.applied, now.max(self.time));
        split_rejection(
            gate::identify_actor(&view, principal, body).and_then(|identity| gate::permit_body(&view, &identity, body)),
        )
    }

    /// Dry-runs a command, and returns the [`Rejection`] that `apply` would return on this state. Control nodes call
    /// this before they write files for a command.
    pub fn dry_run_body(
        &self,
        principal: Principal,
        body: &CommandBody,
        now: UnixMillis,
    ) -> Result<Result<(), Rejection>, Halt> {
        self.dry_run_with_modifiers(principal, body, &[], now)
    }

    /// Like [`State::dry_run_body`], for a command with modifiers.
    pub fn dry_run_with_modifiers(
        &self,
        principal: Principal,
        body: &CommandBody,
        modifiers: &[Modifier],
        now: UnixMillis,
    ) -> Result<Result<(), Rejection>, Halt> {
        let mut view = View::new(self, self.applied, now.max(self.time));
        view.modifiers = modifiers;

        split_rejection(gate::identify_actor(&view, principal, body).and_then(|identity| {
            gate::permit_body(&view, &identity, body)?;
            call_handler(&mut view, &identity, body)?;
            byte_limits::charge(&mut view, body)?;
            view.change_set().map(drop)
        }))
    }
}

/// Like [`split_rejection`], but also converts a rejection to the form that every node stores at the current feature
/// level.
fn split_outcome<T>(view: &View<'_>, result: Verdict<T>) -> Result<Result<T, Rejection>, Halt> {
    Ok(match split_rejection(result)? {
        Err(rejection) => Err(rejection.for_level(view.state.feature_level()?)),
        done => done,
    })
}

/// The outcome of a command, before it is audited and committed.
struct Decision {
    result: Result<Reply, Rejection>,
    change_set: Option<Arc<ChangeSet>>,
    /// Whether `result` is the stored response to an earlier attempt.
    is_retry: bool,
}

impl Decision {
    fn rejected(rejection: Rejection) -> Self {
        Self { result: Err(rejection), change_set: None, is_retry: false }
    }
}

/// Runs a new command, or returns the stored response to a retried one. The actor is the caller, or the proposer of
/// what the caller approves.
fn run_unless_retry(
    view: &mut View<'_>,
    caller: &Identity,
    actor: Result<&Identity, &Rejection>,
    command: &Command,
) -> Result<Decision, Halt> {
    match (split_outcome(view, requests::recall_response(view, caller, command))?, actor) {
        (Ok(None), Ok(actor)) => run_command(view, caller, actor, command),
        (Ok(None), Err(not_approved)) => Ok(Decision::rejected(not_approved.clone())),
        (Ok(Some(first_response)), _) => Ok(Decision { result: first_response, change_set: None, is_retry: true }),
        (Err(id_reused), _) => Ok(Decision::rejected(id_reused)),
    }
}

/// Checks permissions, runs the handler, builds the change set and remembers the response.
fn run_command(
    view: &mut View<'_>,
    caller: &Identity,
    identity: &Identity,
    command: &Command,
) -> Result<Decision, Halt> {
    if let Err(rejection) = split_outcome(view, gate::permit_body(view, identity, &command.body))?
        && !mutation::is_on(Mutation::StaleGrantAccepted)
    {
        // Do not cache this rejection for retries: the same request may succeed once the caller is granted the role.
        return Ok(Decision::rejected(rejection));
    }

    // Run the handler. If it revokes access, the affected read tokens are deleted in the same change set.
    let mut revokes = command.body.kind().properties().backup == Backup::Outdated;
    let handled = call_handler(view, identity, &command.body).and_then(|body| {
        rehearsal::check_effects(view)?;
        byte_limits::charge(view, &command.body)?;
        revokes |= issuers::has_replaced_rule(view, &command.body)?;
        if revokes {
            read_grants::remove_revoked_tokens(view)?;
            recovery_copies::mark_operator_withdrawal(view)?;
        }
        ownership::record_creator(view, identity.operator(), &command.body)?;
        Ok((body, view.change_set()?))
    });

    // Build the reply, or discard the handler's writes.
    let (result, change_set) = match split_outcome(view, handled)? {
        Ok((body, change_set)) => {
            if revokes {
                backups::outdate(view)?;
            } else if identity.operator().is_some() {
                backups::outdate_after_removal(view)?;
            }
            let position = change_set.as_ref().map_or(view.state.position(), |set| set.position());
            secrets::history::record(view, &command.body, position)?;
            receipts::record_withdrawal(view, position)?;
            (Ok(Reply { position, time: view.time, body }), change_set)
        }
        Err(rejection) => {
            view.discard();
            (Err(rejection), None)
        }
    };

    requests::remember_response(view, caller, command, &result)?;
    Ok(Decision { result, change_set, is_retry: false })
}

/// Runs a command, and then the rules that concern its whole result.
fn call_handler(view: &mut View<'_>, identity: &Identity, body: &CommandBody) -> Verdict<ReplyBody> {
    let reply = run_step(view, identity, body)?;
    rollouts::provisional::settle(view)?;
    secrets::ingredients::check_none_left_outdated(view, body)?;
    apps::rewiring::record(view)?;
    apps::conflicts::check(view, body)?;
    places::check_new_bindings(view)?;
    apps::owners::check_new_names(view, identity)?;
    approval::enforce(view, identity, body)?;
    recovery_copies::update(view)?;
    Ok(reply)
}

/// Runs a command or one of its steps, with the checks that several kinds of command share.
fn run_step(view: &mut View<'_>, identity: &Identity, body: &CommandBody) -> Verdict<ReplyBody> {
    access::suspension::check(view, body)?;
    own_secrets::reject_direct_write(view, body)?;
    preconditions::check(view, body)?;
    rotators::guard::reject_direct_write(view, body)?;

    let reply = dispatch(view, identity, body)?;
    secrets::ingredients::record(view, body)?;
    apps::guard::check_allowed_values(view, identity)?;
    apps::store_orders::update(view)?;
    files::forget_deleted_objects(view);
    if let Some(needed) = view.level_of_fields {
        gate::check_level(view, body, needed)?;
    }
    Ok(reply)
}

fn dispatch(view: &mut View<'_>, identity: &Identity, body: &CommandBody) -> Verdict<ReplyBody> {
    let steps = apps::Steps { identity, handler: run_step };
    match body {
        CommandBody::InitCluster(init) => nodes::init(view, init),
        CommandBody::CreateAccount { account, name } => stores::create_account(view, *account, name),
        CommandBody::CreateStore { account, store, name } => {
            let reply = stores::create_store(view, *account, *store, name, StoreOptions::default())?;
            places::check_may_omit_environment(view, *account)?;
            Ok(reply)
        }
        CommandBody::CreateStoreInPlace { account, store, name, place } => {
            places::create_store(view, *account, *store, name, place)
        }
        CommandBody::SetEnvironment(change) => environments::set(view, change),
        CommandBody::DeleteEnvironment { account, name } => environments::delete(view, *account, name),
        CommandBody::DeleteStore { account, store, force } => cascade::delete_store(view, *account, *store, *force),
        CommandBody::CreateSecrets { account, store, items, new_dek } => {
            secrets::create(view, *account, *store, items, new_dek.as_ref())
        }
        CommandBody::SetValue { account, store, secret, value, expect, stage, scopes, comment, new_dek } => {
            deks::install_if_new(view, *account, new_dek.as_ref())?;
            let at = SecretRef { account: *account, store: *store, secret: *secret };
            let edits = SecretEdit::from_fields(*scopes, comment.as_ref());
            secrets::set_value_by_default_plan(view, at, value, *expect, *stage, &edits)
        }
        CommandBody::SetValues { account, store, values, create, new_dek } => {
            secrets::set_values(view, *account, *store, values, create, new_dek.as_ref(), None)
        }
        CommandBody::SetValuesByPlan { account, store, values, create, new_dek, plan } => {
            secrets::set_values(view, *account, *store, values, create, new_dek.as_ref(), Some(plan))
        }
        CommandBody::WriteSecrets(write) => secrets::store_write::write(view, identity, write),
        CommandBody::UndoChange { account, store, change, .. } => {
            secrets::undo::revert(view, *account, *store, *change)
        }
        CommandBody::SetDefaultPlan { account, store, plan } => rollouts::set_default(view, *account, *store, plan),
        CommandBody::SteerRollout { account, store, rollout, action, note } => {
            let at = key::Rollout { account: *account, rollout: *rollout };
            rotators::guard::steer_rollout(view, at, *store, *action, note)
        }
        CommandBody::StepRollout { account, rollout } => {
            rollouts::step(view, key::Rollout { account: *account, rollout: *rollout })
        }
        CommandBody::DecideRollout { account, rollout, stage, stage_began, failures, decision } => {
            let observed = rollouts::ObservedStage { stage: *stage, began: *stage_began, failed_edges: *failures };
            rollouts::decide(view, key::Rollout { account: *account, rollout: *rollout }, observed, decision)
        }
        CommandBody::RetryRollout { account, store, secret, version, plan } => {
            let at = SecretRef { account: *account, store: *store, secret: *secret };
            let reply = dropped::retry(view, at, *version, plan.as_ref())?;
            rotators::guard::confirm_served_users(view, at)?;
            Ok(reply)
        }
        CommandBody::PurgeCandidates => dropped::purge(view),
        CommandBody::RecordRolloutHealth { node, reports } => rollouts::record_rollout_health(view, *node, reports),
        CommandBody::LabelNode { node, set, remove } => nodes::label(view, *node, set, remove),
        CommandBody::EditSecret { account, store, secret, scopes, comment } => {
            let at = SecretRef { account: *account, store: *store, secret: *secret };
            secrets::edits::edit(view, at, &SecretEdit::from_fields(*scopes, comment.as_ref()))
        }
        CommandBody::ChangeSecret { account, store, secret, edits } => {
            secrets::edits::edit(view, SecretRef { account: *account, store: *store, secret: *secret }, edits)
        }
        CommandBody::DeleteSecrets { account, store, secrets, force } => {
            cascade::delete_secrets(view, *account, *store, secrets, *force)
        }
        CommandBody::DuplicateSecret { account, store, source, source_version, item, new_dek } => {
            let at = SecretRef { account: *account, store: *store, secret: *source };
            copies::duplicate(view, at, *source_version, item, new_dek.as_ref())
        }
        CommandBody::MovePointer { account, store, secret, to, expect } => {
            let at = SecretRef { account: *account, store: *store, secret: *secret };
            rotators::guard::move_pointer(view, at, *to, *expect)
        }
        CommandBody::ResealValue { account, store, secret, version, replaces, value } => {
            let at = SecretRef { account: *account, store: *store, secret: *secret };
            secrets::reseal(view, at, *version, *replaces, value)
        }
        CommandBody::CreateConsumer { consumer } => consumers::create(view, consumer),
        CommandBody::DeleteConsumer { consumer } => apps::deletion::delete_consumer(view, consumer),
        CommandBody::RecordFile { account, file, objects, take_from } => {
            files::record(view, *account, file, objects, take_from)
        }
        CommandBody::CreateConsumerToken { consumer, token, hash, expires } => {
            consumers::create_token(view, consumer, *token, *hash, *expires)
        }
        CommandBody::RollConsumerToken { consumer, replaces, token, hash, expires, old_until } => {
            consumers::retire_token(view, consumer, *replaces, *old_until)?;
            consumers::create_token(view, consumer, *token, *hash, *expires)
        }
        CommandBody::RevokeConsumerToken { consumer, token } => {
            consumers::retire_token(view, consumer, *token, None)?;
            Ok(ReplyBody::ConsumerTokenRevoked)
        }
        CommandBody::Bind { consumer, name, store, target, replace } => {
            // Deploying a Worker also binds, but is not subject to this check.
            if view.supports(Feature::ConsumerBindCheck)? {
                apps::guard::check_may_bind_to(view, identity, consumer)?;
                apps::guard::check_binding_ends_with_role(view, identity, consumer, *store)?;
            }
            consumers::bind(view, identity, consumer, name, *store, *target, *replace)
        }
        CommandBody::CreateApp(new) => apps::create(view, &steps, new),
        CommandBody::RenameApp { consumer, name } => apps::renaming::rename(view, identity, consumer, name),
        CommandBody::ChangeApp { consumer, edits } => apps::change(view, identity, consumer, edits),
        CommandBody::DeleteApp { consumer } => apps::deletion::delete(view, &steps, consumer),
        CommandBody::UndeleteApp { consumer } => apps::deletion::undelete(view, &steps, consumer),
        CommandBody::CreateReadGrant { consumer, member, expires } => {
            read_grants::create(view, consumer, member, *expires)
        }
        CommandBody::RevokeReadGrant { consumer, member } => read_grants::revoke(view, consumer, member),
        CommandBody::CreateReadToken { consumer, hash } => read_grants::create_token(view, identity, consumer, *hash),
        CommandBody::CopySecrets { account, from, store, items, new_dek } => {
            copies::copy_across(view, identity, *account, *from, *store, items, new_dek.as_ref())
        }
        CommandBody::EditIssuer { issuer, edits } => {
            issuers::change_urls(view, issuer, edits)?;
            let reply = issuer_options::edit(view, issuer, edits)?;
            logouts::revoke_joined(view, issuer)?;
            Ok(reply)
        }
        CommandBody::ResealClientSecret { issuer, replaces, secret } => {
            issuer_options::reseal(view, issuer, *replaces, secret)
        }
        CommandBody::RevokeLogins { user } => logouts::revoke_person(view, user),
        CommandBody::LogOut => logouts::revoke_own(view, identity),
        CommandBody::ChangeRotator { account, store, secret, change } => {
            rotators::change(view, SecretRef { account: *account, store: *store, secret: *secret }, change)
        }
        CommandBody::StepRotator { account, store, secret, step } => {
            rotators::step(view, SecretRef { account: *account, store: *store, secret: *secret }, step)
        }
        CommandBody::Unbind { consumer, name } => consumers::unbind(view, consumer, name),
        CommandBody::MintDek { account, dek, grace } => deks::mint(view, *account, dek, *grace),
        CommandBody::RewrapDeks { items } => deks::rewrap(view, items),
        CommandBody::KekEpoch { domain, epoch, step } => keks::step_epoch(view, domain, *epoch, step),
        CommandBody::ChangeKeySettings { edits } => kek_rotation::change_settings(view, edits),
        CommandBody::RotateKek { domains, reseal } => kek_rotation::request(view, domains, *reseal),
        CommandBody::FinishKekRotation => kek_rotation::finish(view),
        CommandBody::StartReseal => reseal::start(view),
        CommandBody::ResealValues(step) => reseal::step(view, step),
        CommandBody::FinishReseal(cursor) => reseal::finish(view, *cursor),
        CommandBody::DeleteUnusedDeks => reseal::delete_unused(view),
        CommandBody::RotateAuthority(new) => authorities::rotate(view, identity, new),
        CommandBody::FinishAuthority { number, force } => authorities::finish(view, identity, *number, *force),
        CommandBody::NoteCertificate { node, authority } => authorities::note_certificate(view, *node, *authority),
        CommandBody::NoteMembership(note) => nodes::note_membership(note),
        CommandBody::NoteCalls(notes) => nodes::note_calls(notes),
        CommandBody::RegisterNode { node } => nodes::register(view, node),
        CommandBody::RevokeNode { node, epochs, signer_set } => {
            nodes::revoke(view, *node, epochs, signer_set.as_ref(), nodes::NodeKeys::Exposed)
        }
        CommandBody::RevokeLostNode { node, epochs, signer_set } => {
            nodes::revoke(view, *node, epochs, signer_set.as_ref(), nodes::NodeKeys::Lost)
        }
        CommandBody::RemoveNode { node } | CommandBody::LeaveCluster { node } => departures::remove(view, *node),
        CommandBody::UnlistNodes { nodes } => departures::unlist(view, nodes),
        CommandBody::SetSignerSet { set } => nodes::set_signers(view, set),
        CommandBody::CreateOperatorToken { token, hash, name, grants, expires } => {
            let new = operators::NewToken { token: *token, hash: *hash, expires: *expires };
            operators::create(view, &new, name, grants)
        }
        CommandBody::RevokeOperatorToken { token } => operators::revoke(view, identity, *token),
        CommandBody::SetQuota { account, quota } => stores::set_quota(view, *account, *quota),
        CommandBody::RaiseFeatureLevel { to } => nodes::raise_level(view, *to),
        CommandBody::Tick => Ok(ReplyBody::Ticked),
        CommandBody::Step { job } => cascade::step_job(view, *job),
        CommandBody::EditQuota { account, stores, secrets, value_bytes } => stores::edit_quota(
            view,
            *account,
            &LimitsEdit { stores: *stores, secrets: *secrets, value_bytes: *value_bytes, ..LimitsEdit::default() },
        ),
        CommandBody::CreateJoinToken { token, hash } => enrolment::create_token(view, identity, token, *hash),
        CommandBody::RevokeJoinToken { token } => enrolment::revoke_token(view, *token),
        CommandBody::EnrolNode(enrol) => enrolment::enrol(view, enrol),
        CommandBody::CreateMember { member, grants } => members::create(view, member, grants),
        CommandBody::DeleteMember { member } => members::delete(view, member),
        CommandBody::GrantRole { member, grant } => members::grant(view, member, grant, None),
        CommandBody::GrantRoleUntil { member, grant, expires, creates_member } => {
            if *creates_member && !view.has(key::Member { member: member.clone() }) {
                members::create(view, member, &[])?;
            }
            members::grant(view, member, grant, Some(*expires))
        }
        CommandBody::RevokeRole { member, grant } => members::revoke(view, member, grant),
        CommandBody::CreateToken { token, hash, holder, permission, reach, expires } => {
            let new = operators::NewToken { token: *token, hash: *hash, expires: *expires };
            operators::create_with_terms(view, &new, holder, *permission, reach)
        }
        CommandBody::RollOperatorToken { replaces, token, hash, expires, old_until } => {
            let new = operators::NewToken { token: *token, hash: *hash, expires: *expires };
            operators::roll(view, *replaces, &new, *old_until)
        }
        CommandBody::TakeOverToken { replaces, token, hash, expires } => {
            let new = operators::NewToken { token: *token, hash: *hash, expires: *expires };
            operators::take_over(view, identity, *replaces, &new)
        }
        CommandBody::EditLimits { account, edit } => limits::edit(view, *account, edit),
        CommandBody::Undelete { account, store, secret } => {
            deleted::undelete(view, SecretRef { account: *account, store: *store, secret: *secret })
        }
        CommandBody::Destroy { account, store, secret, version } => {
            let at = SecretRef { account: *account, store: *store, secret: *secret };
            deleted::destroy_secret_or_version(view, at, *version)
        }
        CommandBody::CreateWithReminders { account, store, items, new_dek, reminders } => {
            secrets::create_with_reminders(view, *account, *store, items, new_dek.as_ref(), reminders)
        }
        CommandBody::EditWithReminder { account, store, secret, scopes, comment, reminder } => {
            let at = SecretRef { account: *account, store: *store, secret: *secret };
            let edits = [SecretEdit::from_fields(*scopes, comment.as_ref()), reminder.to_edits()].concat();
            secrets::edits::edit(view, at, &edits)
        }
        CommandBody::UndeleteStore { account, store, name } if view.modifiers.contains(&Modifier::UndeleteAll) => {
            let deletion = view.state.store_deletion(*store)?;
            let is_included = |kept: &_| deletion.is_some_and(|deletion| deletion.includes(kept));
            apps::deletion::undelete_all(view, &steps, (*account, *store), name.as_ref(), is_included)
        }
        CommandBody::UndeleteStore { account, store, name } => {
            deleted::undelete_store(view, *account, *store, name.as_ref())
        }
        CommandBody::UpdateNode { node, address, feature_level } => {
            nodes::update(view, *node, address.as_ref(), *feature_level)
        }
        CommandBody::EditStore { account, store, scopes } => {
            stores::edit(view, identity, *account, *store, &[StoreEdit::SetScopes(*scopes)])
        }
        CommandBody::ChangeStore { account, store, edits } => stores::edit(view, identity, *account, *store, edits),
        CommandBody::SetVersionLimit { account, store, versions } => {
            version_limit::set(view, *account, *store, *versions)
        }
        CommandBody::RequestNodeKeys { node } => node_keys::request(view, *node),
        CommandBody::ReplaceNodeKeys { node, replaces, public_key, envelope_key, signer_set } => {
            node_keys::replace(view, *node, replaces, public_key, envelope_key, signer_set.as_ref())
        }
        CommandBody::NoteOldNodeKey { node } => node_keys::note_old_key(view, *node),
        CommandBody::ResetTime { .. } => time::reset(view, identity),
        CommandBody::ContinueTimeReset => time::continue_reset(view),
        CommandBody::RotateRoot => root::rotate(view),
        CommandBody::RetireRootKey => root::retire_root_key(view),
        CommandBody::NoteBackup { index } => backups::note(view, *index),
        CommandBody::CreateSignInCode { code } => sessions::create_code(view, identity, *code),
        CommandBody::StartSession { code, session } => sessions::start(view, identity, *code, *session),
        CommandBody::EndSession { session } => sessions::end(view, identity, *session),
        CommandBody::PutIssuer { issuer, settings, published, replace } => {
            let reply = issuers::put(view, issuer, settings, published, *replace)?;
            logouts::revoke_joined(view, issuer)?;
            Ok(reply)
        }
        CommandBody::NoteIssuerKeys { issuer, published, modified } => {
            issuers::note_keys(view, issuer, published, *modified)
        }
        CommandBody::DeleteIssuer { issuer } => issuers::delete(view, issuer),
        CommandBody::CreateRule { rule, claims, result } => issuers::create_rule(view, rule, claims, result),
        CommandBody::DeleteRule { rule } => issuers::delete_rule(view, rule),
        CommandBody::LogIn(login) => logins::create(view, login),
        CommandBody::AdmitEdge { admission, enrol } => admissions::admit(view, admission, enrol),
        CommandBody::NoteKubernetesNodes { issuer, edges } => admissions::note_kubernetes_nodes(view, issuer, edges),
        CommandBody::NoteAbsences { edges } => receipts::note_absences(view, edges),
        CommandBody::NameCluster { name } => Ok(issuers::name_cluster(view, name.clone())),
        CommandBody::NoteCredentialUses { credentials } => ownership::record_uses(view, credentials),
        CommandBody::NoteReads { reads } => readers::note_reads(view, reads),
        CommandBody::UploadWorker { account, worker, version, content } => {
            workers::uploads::upload(view, identity, WorkerRef { account: *account, worker }, *version, content)
        }
        CommandBody::DeployWorker { account, worker, deployment } => {
            workers::deployments::deploy(view, identity, WorkerRef { account: *account, worker }, deployment)
        }
        CommandBody::DeleteWorker { account, worker } => workers::delete(view, WorkerRef { account: *account, worker }),
        CommandBody::EditWorker { account, worker, tags, routes } => {
            workers::edit(view, WorkerRef { account: *account, worker }, tags.as_ref(), routes.as_ref())
        }
        CommandBody::EditWorkerLimits { account, edit } => limits::change_account(view, *account, &edit.to_edits()),
        CommandBody::ChangeWorker { account, worker, upload } => {
            workers::uploads::change(view, identity, WorkerRef { account: *account, worker }, upload)
        }
        CommandBody::DeployKeepingSecrets { account, worker, deployment } => {
            let at = WorkerRef { account: *account, worker };
            workers::deployments::deploy_keeping_secrets(view, identity, at, deployment)
        }
        CommandBody::ConfigureWorker { account, worker, edit } => {
            workers::configure(view, WorkerRef { account: *account, worker }, edit)
        }
        CommandBody::RetireWorkerVersions { account, worker, retired, still_served } => {
            workers::deployments::retire(view, WorkerRef { account: *account, worker }, retired, still_served)
        }
        CommandBody::SetVaultMount { account, path, version, force } => {
            vault_mounts::set(view, *account, path, *version, *force)
        }
        CommandBody::ChangeAccount { account, edits } => limits::change_account(view, *account, edits),
        CommandBody::CreateDomain { epoch } => domain_commands::create(view, epoch),
        CommandBody::CreateStoreInDomain { account, store, name, domain, options } => {
            domain_commands::create_store(view, *account, *store, name, domain, options)
        }
        CommandBody::CreateJoinTokenForDomains { token, hash, domains } => {
            domain_commands::create_join_token(view, identity, token, *hash, domains)
        }
        CommandBody::MoveStore { account, store, domain } => {
            domain_commands::move_store(view, *account, *store, domain)
        }
        CommandBody::Protect { environment, protection } => approval::protect(view, environment, protection.as_ref()),
        CommandBody::Propose(new) => approval::proposals::create(view, identity, new),
        CommandBody::ApproveProposal { id } => approval::proposals::approve(view, identity, *id),
        CommandBody::RejectProposal { id } => approval::proposals::decline(view, identity, *id),
        CommandBody::ResealProposal { id, replaces, content } => {
            approval::proposals::reseal(view, *id, *replaces, content)
        }
        CommandBody::NoteDeadlines => deadlines::note(view),
        CommandBody::NoteOffboarding { person, stores } => access::offboarded::note(view, person, stores),
        CommandBody::AbandonRequest => reject(Reason::RequestAbandoned),
        CommandBody::ResumeAccess => Ok(access::suspension::resume(view)),
        CommandBody::ReplaceRecoveryKey(new) => recovery_key::replace(view, identity, new),
        CommandBody::StepRecoveryKey(envelopes) => recovery_key::step(view, envelopes),
        CommandBody::RecoverAccess { token, hash, expires } => {
            recovery_key::note_use(view)?;
            operators::recover(view, &operators::NewToken { token: *token, hash: *hash, expires: Some(*expires) })
        }
    }
}
