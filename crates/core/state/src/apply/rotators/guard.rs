//! Prevents ordinary commands from pointing a rotated secret at a revoked user, or from combining one user's name with
//! another's password.

use types::{SecretId, StoreId, Version};

use super::Group;
use crate::{
    CommandBody, Feature, PointerMove, Prefix, Reason, ReplyBody, RolloutAction,
    apply::{
        Verdict, View, reject, rollouts,
        secrets::{self, SecretRef, find_secret},
    },
    key,
    record::{SecretRecord, UserActivity},
    target::{SecretEffect, Secrets, StoreEffect, Target},
};

/// Rejects writing, copying or deleting an automatically rotated secret. A copy, including the one kept for undelete,
/// would still hold the password after it is revoked. A write could bring back an old password.
pub(crate) fn reject_direct_write(view: &View<'_>, body: &CommandBody) -> Verdict<()> {
    let Some(at) = find_rotated_secret(view, body.target()) else { return Ok(()) };
    reject(Reason::SecretIsRotated { secret: find_secret(view, at)?.name })
}

fn find_rotated_secret(view: &View<'_>, target: Target<'_>) -> Option<SecretRef> {
    if let Target::Store(account, store, StoreEffect::Delete) = target {
        let secret = view.state.keys_of::<key::Rotator>(&Prefix::rotators(store)).next()?.secret;
        return Some(SecretRef { account, store, secret });
    }

    let Target::Secrets(secrets) = target else { return None };
    let Secrets { account, store, source_store, effect, .. } = secrets;
    let is_rotated = |secret: &SecretId| view.has(key::Rotated { secret: *secret });
    if let Some(secret) = secrets.sources().find(is_rotated) {
        return Some(SecretRef { account, store: source_store, secret });
    }

    match effect {
        SecretEffect::Write | SecretEffect::Delete | SecretEffect::Destroy => {
            Some(SecretRef { account, store, secret: secrets.existing().find(is_rotated)? })
        }
        SecretEffect::Rotate | SecretEffect::Repoint | SecretEffect::Edit | SecretEffect::Maintain => None,
    }
}

/// Changes which version of a secret is current, previous or the candidate. The other secrets of its rotation group, if
/// any, are changed to match.
pub(crate) fn move_pointer(
    view: &mut View<'_>,
    at: SecretRef,
    to: PointerMove,
    expect: Option<Version>,
) -> Verdict<ReplyBody> {
    let reply = secrets::move_pointer(view, at, to, expect)?;
    let Some(record) = view.state.rotator(at.store, at.secret)? else { return Ok(reply) };

    // Find the user that owns the new current version, and switch the whole group to that user's versions.
    let current = (&at.secret, &find_secret(view, at)?.current);
    let owner = record.users.iter().find(|user| record.secrets.iter().zip(&user.versions).any(|pair| pair == current));
    if let Some(owner) = owner {
        for (&secret, &to) in record.secrets.iter().zip(&owner.versions) {
            secrets::move_pointer(view, SecretRef { secret, ..at }, PointerMove::Rollback { to }, None)?;
        }
    }

    let mut group = check_served_users(view, at)?;
    // Give the operator time to look into a rollback before the rotation is retried.
    if group.record.requested.is_none() && view.supports(Feature::ReversibleRetirement)? {
        group.delay_next_attempt(view);
    }
    group.note_choice_of_person(view)?;
    group.save(view);
    Ok(reply)
}

/// Applies an operator's action to a rollout. Aborting that of a rotation counts as a rollback.
pub(crate) fn steer_rollout(
    view: &mut View<'_>,
    at: key::Rollout,
    store: StoreId,
    action: RolloutAction,
    note: &str,
) -> Verdict<ReplyBody> {
    let account = at.account;
    let first = view.read(at.clone())?.and_then(|rollout| rollout.secrets.first().map(|(secret, _)| *secret));
    let reply = rollouts::steer(view, at, store, action, note)?;

    if let Some(secret) = first
        && action == RolloutAction::Abort
        && view.has(key::Rotated { secret })
        && view.supports(Feature::RotatorNotes)?
    {
        Group::edit(view, SecretRef { account, store, secret }, |group, view| group.note_choice_of_person(view))?;
    }
    Ok(reply)
}

/// Applies [`check_served_users`] if the secret is rotated automatically.
pub(crate) fn confirm_served_users(view: &mut View<'_>, at: SecretRef) -> Verdict<()> {
    if view.has(key::Rotated { secret: at.secret }) {
        let mut group = check_served_users(view, at)?;
        group.note_choice_of_person(view)?;
        group.save(view);
    }
    Ok(())
}

/// Checks that a rotation group's current versions belong to one valid database user, and likewise its candidates.
/// Returns the group with those users' retirement cancelled.
fn check_served_users(view: &View<'_>, at: SecretRef) -> Verdict<Group> {
    let mut group = Group::load(view, at)?;
    let records: Vec<SecretRecord> = group
        .record
        .secrets
        .iter()
        .map(|&secret| find_secret(view, SecretRef { secret, ..at }))
        .collect::<Verdict<_>>()?;
    let served: [Vec<_>; 2] = [
        records.iter().map(|record| record.current).collect(),
        records.iter().filter_map(|record| record.candidate).collect(),
    ];

    for versions in served.iter().filter(|versions| !versions.is_empty()) {
        let Some(user) = group.record.users.iter().find(|user| user.versions == *versions).cloned() else {
            return reject(Reason::VersionHasNoUser);
        };
        if group.rules(&records[0]).may_be_locked(&user) {
            return reject(Reason::UserLocked { user: user.name });
        }
        if user.is_missing || user.generation != view.state.generation() {
            return reject(Reason::VersionHasNoUser);
        }

        if let Some(activity) = group.details.activity.get_mut(&user.name) {
            *activity = UserActivity { quiet_ms: 0, unused_since: None, kept_at: None, ..*activity };
        }
        let user = group.find_user(&user.name, user.state)?;
        user.old_since = None;
        user.has_sessions = false;
    }
    Ok(group)
}
