//! Prevents ordinary commands from pointing a rotated secret at a revoked user, or from combining one user's name with
//! another's password.

use types::{SecretId, Version};

use super::Group;
use crate::{
    CommandBody, PointerMove, Prefix, Reason, ReplyBody,
    apply::{
        Verdict, View, reject,
        secrets::{self, SecretRef, find_secret},
    },
    key,
    record::SecretRecord,
};

/// Rejects writing, copying or deleting an automatically rotated secret. A copy, including the one kept for undelete,
/// would still hold the password after it is revoked. A write could bring back an old password.
pub(crate) fn reject_direct_write(view: &View<'_>, body: &CommandBody) -> Verdict<()> {
    use CommandBody::*;

    let is_rotated = |secret: &SecretId| view.has(key::Rotated { secret: *secret });
    let (&account, &store, rotated) = match body {
        SetValue { account, store, secret, .. }
        | Destroy { account, store, secret, .. }
        | DuplicateSecret { account, store, source: secret, .. } => (account, store, Some(*secret).filter(is_rotated)),
        SetValues { account, store, values, .. } | SetValuesByPlan { account, store, values, .. } => {
            (account, store, values.iter().map(|new| new.secret).find(is_rotated))
        }
        CopySecrets { account, from, items, .. } => {
            (account, from, items.iter().map(|item| item.source).find(is_rotated))
        }
        DeleteSecrets { account, store, secrets, .. } => (account, store, secrets.iter().copied().find(is_rotated)),
        DeleteStore { account, store, .. } => {
            (account, store, view.state.keys_of::<key::Rotator>(&Prefix::rotators(*store)).next().map(|key| key.secret))
        }
        _ => return Ok(()),
    };

    let Some(secret) = rotated else { return Ok(()) };
    reject(Reason::SecretIsRotated { secret: find_secret(view, SecretRef { account, store, secret })?.name })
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

    confirm_served_users(view, at)?;
    Ok(reply)
}

/// Checks that a rotation group's current versions belong to one valid database user, and likewise its candidates.
/// Resets those users' overlap period, which is the minimum time for which a replaced user is kept.
pub(crate) fn confirm_served_users(view: &mut View<'_>, at: SecretRef) -> Verdict<()> {
    if !view.has(key::Rotated { secret: at.secret }) {
        return Ok(());
    }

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
        match group.record.users.iter_mut().find(|user| user.versions == *versions) {
            Some(user) if !user.is_missing && user.generation == view.state.generation() => {
                user.old_since = None;
                user.has_sessions = false;
            }
            _ => return reject(Reason::VersionHasNoUser),
        }
    }

    group.save(view);
    Ok(())
}
