//! Rejects a command whose effect differs from the preview that a person has confirmed.

use std::collections::BTreeSet;

use types::{ScopeSet, SecretId, StoreId};

use super::{SecretRef, find_secret};
use crate::{
    CommandBody, Modifier, Prefix, Reason, State,
    apply::{Verdict, View, reject},
    digest::hash_parts,
    key,
    record::{BoundTo, SecretRecord},
};

pub(crate) fn check(view: &View<'_>, body: &CommandBody) -> Verdict<()> {
    view.modifiers.iter().try_for_each(|modifier| check_modifier(view, modifier, body))
}

fn check_modifier(view: &View<'_>, modifier: &Modifier, body: &CommandBody) -> Verdict<()> {
    match (modifier, body) {
        (Modifier::ExpectLostAccess(tag), &CommandBody::DeleteSecrets { account, store, ref secrets, .. }) => {
            let mut removed = Vec::new();
            for &secret in secrets {
                let record = find_secret(view, SecretRef { account, store, secret })?;
                removed.push((secret, view.scopes_of(&record)?));
            }
            check_lost_access(view, store, &removed, *tag)
        }
        (Modifier::ExpectLostAccess(tag), &CommandBody::ChangeSecret { account, store, secret, ref edits }) => {
            let before = find_secret(view, SecretRef { account, store, secret })?;
            let after = SecretRecord {
                scopes: view.state.scopes_after(secret, &before, edits)?.or_else(reject)?,
                ..before.clone()
            };
            let removed = view.scopes_of(&before)?.without(view.scopes_of(&after)?);
            check_lost_access(view, store, &[(secret, removed)], *tag)
        }
        (Modifier::OnlyNewBindings, CommandBody::ChangeWorker { account, worker, upload }) => {
            let Some((_, newest)) = view.state.newest_worker_version(*account, worker)? else { return Ok(()) };
            for existing in newest.content.bindings {
                if upload.bindings.iter().any(|new| new.name == existing.name) {
                    return reject(Reason::BindingNamedTwice { binding: existing.name });
                }
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

fn check_lost_access(view: &View<'_>, store: StoreId, removed: &[(SecretId, ScopeSet)], expected: u64) -> Verdict<()> {
    let actual = view.state.tag_lost_access(store, removed);
    if actual == 0 || actual == expected { Ok(()) } else { reject(Reason::LostAccessNotExpected) }
}

impl State {
    /// Hashes the set of consumers that would lose access if the scopes in `removed` were taken from their secrets.
    /// Returns 0 if no consumer would lose access.
    pub fn tag_lost_access(&self, store: StoreId, removed: &[(SecretId, ScopeSet)]) -> u64 {
        let all_removed = removed.iter().fold(ScopeSet::default(), |all, (_, scopes)| all.with(*scopes));
        let secrets = removed.iter().map(|(secret, scopes)| (BoundTo::Secret(*secret), *scopes));

        let mut lost = BTreeSet::new();
        for (target, scopes) in secrets.chain([(BoundTo::Store(store), all_removed)]) {
            let bound = Prefix::bound_by(target);
            lost.extend(
                self.keys_of::<key::BoundBy>(&bound)
                    .map(|key| key.consumer)
                    .filter(|consumer| scopes.admits(consumer.kind)),
            );
        }

        lost.iter().fold(0, |tag: u64, consumer| {
            let hash = hash_parts("cinnabar lost access v1", &[&tag.to_be_bytes(), consumer.to_string().as_bytes()]);
            u64::from_be_bytes(hash.as_bytes().first_chunk().copied().unwrap_or_default())
        })
    }
}
