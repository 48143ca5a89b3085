//! Builds the audit entry of a command.
//!
//! Every command gets its target and its [`effects`]. The other details belong to released formats, and a new command
//! needs none of them.

use types::{AccountId, ConsumerRef, PrincipalName, ROLLOUT_EVENTS_MAX};

use super::{Halt, Identity, View, access::operators, effects, identity_entry};
use crate::{
    AccountEdit, AuditChange, AuditDetail, AuditEntry, AuditOutcome, AuditPrincipal, AuditRights, AuditTarget, Command,
    CommandBody, CommandKind, CopySources, EncodedAuditEntry, Feature, Grant, GrantScope, MemberRef, Modifier,
    NewEpoch, NodePublicKeys, Origin, Permission, Principal, Rejection, Reply, ReplyBody, RotatorStep, TokenHolder,
    key,
    limits::{AUDITED_DOMAINS_MAX, GRANTS_MAX, REACH_MAX},
    properties::AuditType,
    record::{AuditHeadRecord, BindingTarget, BoundTo, OperatorTokenRecord},
    state::{member_of, own_account},
    target::{SecretEffect, Target, WorkerEffect},
};

/// Each string in an [`Origin`] is truncated to this length.
const TEXT_BYTES_MAX: usize = 128;

/// Builds the audit entry and advances the head of the audit chain. Returns `None` for a successful housekeeping
/// command, such as a tick, which is not audited.
pub(crate) fn append_audit_entry(
    view: &mut View<'_>,
    identity: Option<&Identity>,
    command: &Command,
    result: &Result<Reply, Rejection>,
    changes: Vec<AuditChange>,
) -> Result<Option<(AuditEntry, EncodedAuditEntry)>, Halt> {
    // A rotator's survey is routine, unless it requests a repair.
    let requests_repair = command.body.kind() == CommandKind::StepRotator && !changes.is_empty();
    // The proposer of `AbandonRequest` notes the rejection of the request itself.
    let is_expected = result.is_ok() || command.body.kind() == CommandKind::AbandonRequest;
    if is_expected && is_housekeeping(&command.body) && !requests_repair {
        return Ok(None);
    }

    let head: AuditHeadRecord = view.read(key::AuditHead)?.unwrap_or_default();
    let mut target = describe_target(command.body.target());
    let mut detail = describe_detail(&command.body);
    if view.supports(Feature::AuditedRoles)?
        && let Some(affected) = find_affected_rights(view, &command.body)?
    {
        target.account = target.account.or(affected.account);
        let known = detail.unwrap_or_default();
        detail = Some(AuditDetail { member: known.member.or(affected.member), rights: Some(affected.rights), ..known });
    }

    let detail = complete_detail(view, command, result, detail)?;
    if let Ok(reply) = result {
        add_affected_secrets(view, &command.body, reply, &mut target)?;
    }

    // Attribute sign-ins and sign-outs to the token's account, so that the account's auditors see them.
    if let Target::Caller = command.body.target()
        && let Some(Identity::Operator(caller)) = identity
    {
        target.token = Some(caller.token.token_id);
        target.account = own_account(&caller.token.grants, caller.member());
    }

    let mut entry = AuditEntry {
        sequence: head.sequence + 1,
        previous: head.hash,
        index: view.index,
        time: view.time,
        principal: describe_caller(view, identity, command)?,
        action: describe_action(command),
        target: AuditTarget {
            value_modified: result.as_ref().is_ok_and(|reply| modifies_value(&target, reply)),
            ..target
        },
        outcome: match result {
            Ok(reply) if let CommandBody::NoteCalls(notes) = &command.body => {
                AuditOutcome::Noted { position: reply.position, notes: notes.clone() }
            }
            Ok(reply) => AuditOutcome::Done { position: reply.position },
            Err(rejection) => AuditOutcome::Rejected(rejection.clone()),
        },
        request: command.request.map(|request| request.id),
        origin: Origin { peer: truncate_text(&command.origin.peer), request: truncate_text(&command.origin.request) },
        detail,
        context: None,
    };
    if view.supports(Feature::AuditedEffects)? {
        entry.context = Some(Box::new(effects::build_context(view, &entry, changes)?));
    }

    let encoded = EncodedAuditEntry::from(&entry);
    view.put(key::AuditHead, &AuditHeadRecord { sequence: entry.sequence, hash: AuditEntry::hash_of(&encoded.bytes) });
    Ok(Some((entry, encoded)))
}

/// Whether the command is internal bookkeeping, such as a tick, that changes nothing that operators manage.
fn is_housekeeping(body: &CommandBody) -> bool {
    if let CommandBody::StepRotator { step, .. } = body {
        return matches!(
            step,
            RotatorStep::Survey(_)
                | RotatorStep::Watch(..)
                | RotatorStep::ReportCheck { .. }
                | RotatorStep::ReportUnwatched { .. }
                | RotatorStep::ReportWarnings { .. }
        );
    }
    body.kind().properties().audit == AuditType::Routine
}

/// Adds the details that depend on the feature level, the modifiers or the command's outcome.
fn complete_detail(
    view: &View<'_>,
    command: &Command,
    result: &Result<Reply, Rejection>,
    mut detail: Option<AuditDetail>,
) -> Result<Option<AuditDetail>, Halt> {
    if let CommandBody::RollConsumerToken { replaces, .. } = &command.body
        && view.supports(Feature::AuditedConsumerTokenRolls)?
    {
        detail = Some(AuditDetail { replaced: Some(*replaces), ..AuditDetail::default() });
    }

    if let CommandBody::ReplaceNodeKeys { public_key, envelope_key, .. } = &command.body
        && result.is_ok()
    {
        let keys = NodePublicKeys { public_key: public_key.clone(), envelope_key: envelope_key.clone() };
        detail = Some(AuditDetail { node_keys: Some(Box::new(keys)), ..AuditDetail::default() });
    }

    if let Some(identity) = detail.as_mut().and_then(|detail| detail.identity.as_mut()) {
        identity.claims.extend(command.modifiers.iter().flat_map(identity_entry::describe_modifier));
    }

    if !view.rollout_events.is_empty() {
        let rollouts = copy_at_most(&view.rollout_events, ROLLOUT_EVENTS_MAX);
        detail = Some(AuditDetail { rollouts, ..detail.unwrap_or_default() });
    }
    Ok(detail)
}

/// If the command succeeded on a rollout, a binding or a rotation group, lists all of the affected secrets in the audit
/// target.
fn add_affected_secrets(
    view: &View<'_>,
    body: &CommandBody,
    reply: &Reply,
    target: &mut AuditTarget,
) -> Result<(), Halt> {
    if let Target::Rollout(account, _, rollout) = body.target()
        && let Some(record) = view.state.rollout(account, rollout)?
    {
        target.store = Some(record.store);
        target.secrets = record.secrets.iter().map(|(secret, _)| *secret).collect();
    }

    match *body {
        CommandBody::Unbind { ref consumer, ref name } if view.supports(Feature::AuditedEffects)? => {
            let removed = view.state.binding(consumer, name)?.map(|binding| binding.target);
            target.store = removed.as_ref().map(BindingTarget::store);
            if let Some(BindingTarget::Secret { secret, .. }) = removed {
                target.secrets = vec![secret];
            }
        }
        CommandBody::ChangeApp { ref consumer, .. }
        | CommandBody::RenameApp { ref consumer, .. }
        | CommandBody::DeleteApp { ref consumer } => {
            target.store = view.state.app(consumer)?.map(|app| app.store);
        }
        CommandBody::UndeleteApp { ref consumer } => {
            target.store = view.read(key::App { consumer: consumer.clone() })?.map(|app| app.store);
        }
        CommandBody::RetryRollout { .. } if let ReplyBody::RolloutStarted { values, .. } = &reply.body => {
            target.secrets = values.iter().map(|(secret, _)| *secret).collect();
        }
        CommandBody::ChangeRotator { store, secret, .. }
        | CommandBody::StepRotator { store, secret, .. }
        | CommandBody::MovePointer { store, secret, .. } => {
            let first = view.read(key::Rotated { secret })?.unwrap_or(secret);
            let group = view.read(key::Rotator { store, secret: first })?.or(view.state.rotator(store, secret)?);
            if let Some(group) = group {
                target.secrets = group.secrets;
            }
        }
        _ => {}
    }
    Ok(())
}

fn describe_action(command: &Command) -> CommandKind {
    match command.body.kind() {
        // These keep the actions of the commands that they replace, which programs that read the log expect.
        CommandKind::ChangeStore => CommandKind::EditStore,
        CommandKind::DecideRollout => CommandKind::StepRollout,
        CommandKind::CreateStoreInPlace => CommandKind::CreateStore,
        kind @ (CommandKind::CreateApp | CommandKind::WriteSecrets) => kind,
        _ if command.modifiers.iter().any(|modifier| matches!(modifier, Modifier::Plain(_))) => {
            CommandKind::SetVariables
        }
        kind => kind,
    }
}

/// Identifies the caller for the audit entry, even if authentication failed: an expired token still has a known owner.
fn describe_caller(view: &View<'_>, identity: Option<&Identity>, command: &Command) -> Result<AuditPrincipal, Halt> {
    if matches!(command.body, CommandBody::RecoverAccess { .. }) {
        return Ok(AuditPrincipal::RecoveryKey);
    }
    if let CommandBody::LogIn(login) = &command.body {
        return Ok(AuditPrincipal::Operator { token: login.token, name: login.name.clone() });
    }

    let operator =
        |token: &OperatorTokenRecord| AuditPrincipal::Operator { token: token.token_id, name: token.name.clone() };
    Ok(match (identity, command.principal) {
        (Some(Identity::Operator(known)), _) => operator(&known.token),
        (Some(Identity::Node(node)), _) => AuditPrincipal::Node { node: *node },
        (None, Principal::Node { node }) => AuditPrincipal::Node { node },
        (Some(Identity::System), _) | (None, Principal::System) => AuditPrincipal::System,
        (None, Principal::Operator { token } | Principal::Proposer { token }) => {
            view.state.operator_by_token(token)?.as_ref().map_or(AuditPrincipal::Unknown, operator)
        }
    })
}

/// A write that repeats the current value modifies nothing, which only its reply says.
fn modifies_value(target: &AuditTarget, reply: &Reply) -> bool {
    if let ReplyBody::ValuesSet { modified, .. }
    | ReplyBody::RolloutStarted { modified, .. }
    | ReplyBody::SecretsWritten { modified, .. } = reply.body
    {
        return modified;
    }
    target.value_modified
}

/// Builds the audit entry's extra fields, such as a member or a role. Only commands added in feature level 3 or later
/// have them.
pub(super) fn describe_detail(body: &CommandBody) -> Option<AuditDetail> {
    let none = AuditDetail::default();
    match body {
        CommandBody::CreateMember { member, grants } => {
            // `grant` holds only one role. Several roles are recorded in the detail's `rights` field instead.
            let grant = if grants.len() == 1 { grants.first().cloned() } else { None };
            Some(AuditDetail { member: Some(member.clone()), grant, ..none })
        }
        CommandBody::CreateReadGrant { member, .. }
        | CommandBody::RevokeReadGrant { member, .. }
        | CommandBody::DeleteMember { member }
        | CommandBody::CreateToken { holder: TokenHolder::Member(member), .. } => {
            Some(AuditDetail { member: Some(member.clone()), ..none })
        }
        CommandBody::GrantRole { member, grant }
        | CommandBody::GrantRoleUntil { member, grant, .. }
        | CommandBody::RevokeRole { member, grant } => {
            Some(AuditDetail { member: Some(member.clone()), grant: Some(grant.clone()), ..none })
        }
        CommandBody::Destroy { version: Some(version), .. } => Some(AuditDetail { version: Some(*version), ..none }),
        CommandBody::RollOperatorToken { replaces, .. } | CommandBody::TakeOverToken { replaces, .. } => {
            Some(AuditDetail { replaced: Some(*replaces), ..none })
        }
        CommandBody::CreateDomain { epoch: NewEpoch { domain, .. } }
        | CommandBody::CreateStoreInDomain { domain, .. }
        | CommandBody::MoveStore { domain, .. } => Some(AuditDetail { domains: vec![domain.clone()], ..none }),
        CommandBody::CreateJoinTokenForDomains { domains, .. } => {
            Some(AuditDetail { domains: domains.iter().take(AUDITED_DOMAINS_MAX).cloned().collect(), ..none })
        }
        CommandBody::RotateKek { domains, .. } if !domains.is_empty() => {
            Some(AuditDetail { domains: copy_at_most(domains, AUDITED_DOMAINS_MAX), ..none })
        }
        CommandBody::ChangeAccount { edits, .. } => edits.iter().rev().find_map(|edit| match edit {
            AccountEdit::DefaultDomain(domain) => {
                Some(AuditDetail { domains: vec![domain.clone()], ..AuditDetail::default() })
            }
            _ => None,
        }),
        CommandBody::CopySecrets { from, items, .. } => {
            let secrets = items.iter().map(|item| item.source).collect();
            Some(AuditDetail { copied_from: Some(CopySources { store: *from, secrets }), ..none })
        }
        CommandBody::ChangeRotator { change, .. } => Some(AuditDetail { rotation: Some(change.describe()), ..none }),
        CommandBody::StepRotator { step, .. } => Some(AuditDetail { rotation: Some(step.describe()), ..none }),
        CommandBody::RevokeLogins { user } => Some(AuditDetail {
            rights: Some(AuditRights { name: Some(user.clone()), ..AuditRights::default() }),
            ..none
        }),
        _ => identity_entry::describe_detail(body),
    }
}

/// The permissions that a command grants or revokes.
struct AffectedRights {
    /// Set if the permissions are confined to one account.
    account: Option<AccountId>,
    member: Option<MemberRef>,
    rights: AuditRights,
}

impl AffectedRights {
    fn from_member(member: &MemberRef, grants: &[Grant]) -> Self {
        let rights = AuditRights { grants: copy_at_most(grants, GRANTS_MAX), ..AuditRights::default() };
        Self { account: member.account.or_else(|| own_account(grants, None)), member: Some(member.clone()), rights }
    }

    /// Describes a token's permissions. `grants` holds the token's own roles, or its member's roles.
    fn from_token(
        name: &PrincipalName,
        grants: &[Grant],
        member: Option<&MemberRef>,
        permission: Permission,
        reach: &[GrantScope],
    ) -> Self {
        let grants_kept = copy_at_most(grants, GRANTS_MAX);
        let reach = copy_at_most(reach, REACH_MAX);
        let rights = AuditRights { name: Some(name.clone()), grants: grants_kept, permission: Some(permission), reach };
        Self { account: own_account(grants, member), member: member.cloned(), rights }
    }
}

/// Copies the first `max` items. A rejected command may exceed the limits, and its audit entry must stay small.
fn copy_at_most<T: Clone>(all: &[T], max: usize) -> Vec<T> {
    all.iter().take(max).cloned().collect()
}

/// Finds the permissions that a command grants or revokes. Reads the state as it was before the command.
fn find_affected_rights(view: &View<'_>, body: &CommandBody) -> Result<Option<AffectedRights>, Halt> {
    let state = view.state;
    let roles =
        |member: &MemberRef| state.member(member).map(|record| record.map(|record| record.grants).unwrap_or_default());

    Ok(Some(match body {
        CommandBody::CreateMember { member, grants } => AffectedRights::from_member(member, grants),
        CommandBody::DeleteMember { member } => AffectedRights::from_member(member, &roles(member)?),
        CommandBody::CreateOperatorToken { name, grants, .. } => {
            AffectedRights::from_token(name, grants, None, Permission::Edit, &[])
        }
        CommandBody::RecoverAccess { .. } => AffectedRights::from_token(
            &operators::recovery_name()?,
            &[operators::RECOVERY_GRANT],
            None,
            Permission::Edit,
            &[],
        ),
        CommandBody::CreateToken { holder: TokenHolder::Own { name, grants }, permission, reach, .. } => {
            AffectedRights::from_token(name, grants, None, *permission, reach)
        }
        CommandBody::CreateToken { holder: TokenHolder::Member(member), permission, reach, .. } => {
            AffectedRights::from_token(&member.name, &roles(member)?, Some(member), *permission, reach)
        }
        CommandBody::RevokeOperatorToken { token }
        | CommandBody::RollOperatorToken { replaces: token, .. }
        | CommandBody::TakeOverToken { replaces: token, .. } => {
            let Some(record) = state.operator_by_id(*token)? else { return Ok(None) };
            let terms = state.token_terms(*token)?;
            let (permission, reach) =
                terms.as_ref().map_or((Permission::Edit, &[][..]), |terms| (terms.permission, &terms.reach));
            match member_of(terms.as_ref()) {
                Some(member) => {
                    AffectedRights::from_token(&record.name, &roles(member)?, Some(member), permission, reach)
                }
                None => AffectedRights::from_token(&record.name, &record.grants, None, permission, reach),
            }
        }
        _ => return Ok(None),
    }))
}

fn truncate_text(text: &str) -> String {
    text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()
}

#[deny(clippy::wildcard_enum_match_arm)]
fn describe_target(target: Target<'_>) -> AuditTarget {
    let base = AuditTarget { account: target.account(), ..AuditTarget::default() };
    match target {
        Target::Cluster | Target::Caller | Target::Account(_) | Target::Member(_) => base,
        Target::Store(_, store, _) => AuditTarget { store: Some(store), ..base },
        Target::Rollout(_, store, _) | Target::Reseal(store) => AuditTarget { store, ..base },
        Target::Secrets(secrets) => AuditTarget {
            store: Some(secrets.store),
            secrets: secrets.list_ids(),
            duplicated_from: secrets.duplicated,
            value_modified: matches!(secrets.effect, SecretEffect::Write | SecretEffect::Rotate),
            ..base
        },
        Target::NewApp(new) => AuditTarget {
            store: Some(new.store),
            secrets: new.target_secrets().list_ids(),
            value_modified: !new.secrets.is_empty(),
            consumer: Some(new.consumer.clone()),
            ..base
        },
        Target::App(consumer) | Target::Consumer(consumer) => AuditTarget { consumer: Some(consumer.clone()), ..base },
        Target::ConsumerToken(consumer, token) => {
            AuditTarget { consumer: Some(consumer.clone()), token: Some(token), ..base }
        }
        Target::Binding(consumer, name, to) => AuditTarget {
            store: to.map(|(store, _)| store),
            secrets: if let Some((_, BoundTo::Secret(secret))) = to { vec![secret] } else { Vec::new() },
            consumer: Some(consumer.clone()),
            binding: Some(name.clone()),
            ..base
        },
        Target::Worker(account, worker, WorkerEffect::Change(upload)) => AuditTarget {
            store: upload.written_secrets().next().map(|(store, _)| store),
            secrets: upload.written_secrets().map(|(_, secret)| secret).collect(),
            value_modified: upload.written_secrets().next().is_some(),
            consumer: Some(ConsumerRef::worker(account, worker)),
            ..base
        },
        Target::Worker(account, worker, _) => {
            AuditTarget { consumer: Some(ConsumerRef::worker(account, worker)), ..base }
        }
        Target::Token(token, _) => AuditTarget { token: Some(token), ..base },
        Target::Login(login) => AuditTarget { token: Some(login.token), ..base },
        Target::Node(node) => AuditTarget { node: Some(node), ..base },
        Target::Membership(note) => {
            AuditTarget { node: note.node, member: Some((note.change.clone(), note.phase.clone())), ..base }
        }
    }
}
