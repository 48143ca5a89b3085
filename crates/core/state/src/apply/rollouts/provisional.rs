//! A write that starts a rollout stages its new secrets too, so that no edge gets a new user with the old password. Such
//! a secret is [provisional](SecretRecord::is_provisional) until its rollout is promoted. Since feature level 12.
//!
//! **Invariants**
//! 1. After each command, every provisional secret is in a running rollout. One whose rollout has stopped is deleted. Its
//!    copy for an undelete stays marked, so that a retry of the rollout can tell it from an ordinary deletion.
//! 2. No binding or rotator names a provisional secret, because it may vanish and is absent from most edges.

use types::{SecretId, StoreId};

use crate::{
    Keyspace, Reason, TypedKey,
    apply::{
        Halt, Verdict, View, reject,
        secrets::{self, SecretRef, cascade},
    },
    key,
    record::{BindingRecord, BindingTarget, SecretRecord},
};

/// Makes a secret provisional that this command has created or undeleted. The caller starts its rollout.
pub(crate) fn mark(view: &mut View<'_>, at: SecretRef) -> Verdict<()> {
    let mut record = secrets::find_secret(view, at)?;
    record.extras.provisional = Some(());
    record.candidate = Some(record.current);
    Ok(view.put_secret(at.secret, &mut record)?)
}

/// Establishes both invariants. It runs after the whole command, because a write that ends a rollout may go on to stage
/// the same secrets again.
pub(crate) fn settle(view: &mut View<'_>) -> Verdict<()> {
    check_not_named(view)?;

    let mut stopped = Vec::new();
    let mut place = None;
    for written in view.list_written_secrets()? {
        let was_staged = written.before.as_ref().is_some_and(|before| before.candidate == Some(before.current));
        if was_staged
            && !view.has(key::Staged { secret: written.secret })
            && let Some(record) = find(view, written.store, written.secret)?
        {
            place = Some((record.account, record.store));
            stopped.push(written.secret);
        }
    }

    // A command ends rollouts of only one store.
    let Some((account, store)) = place else { return Ok(()) };
    cascade::delete_more_secrets(view, account, store, &stopped)
}

fn find(view: &View<'_>, store: StoreId, secret: SecretId) -> Result<Option<SecretRecord>, Halt> {
    Ok(view.live_secret(store, secret)?.filter(SecretRecord::is_provisional))
}

fn check_not_named(view: &View<'_>) -> Verdict<()> {
    let mut named = Vec::new();
    for (key, _) in view.list_writes(Keyspace::Binding).chain(view.list_writes(Keyspace::Rotator)) {
        match key.decode() {
            Ok(TypedKey::Binding { consumer, name }) => {
                if let Some(BindingRecord { target: BindingTarget::Secret { store, secret, .. }, .. }) =
                    view.read(key::Binding { consumer, name })?
                {
                    named.push((store, secret));
                }
            }
            Ok(TypedKey::Rotator { store, secret }) => {
                let group = view.read(key::Rotator { store, secret })?.into_iter().flat_map(|group| group.secrets);
                named.extend(group.map(|secret| (store, secret)));
            }
            _ => {}
        }
    }

    for (store, secret) in named {
        if let Some(record) = find(view, store, secret)? {
            return reject(Reason::SecretInRollout { secret: record.name });
        }
    }
    Ok(())
}
