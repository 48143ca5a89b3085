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
    view.modifiers.iter().try_for_each(|modifier| match (modifier, body) {
        (Modifier::ExpectLostAccess(tag), &CommandBody::DeleteSecrets { account, store, ref secrets, .. }) => {
            let lose_all =
                |&secret| Ok((secret, view.scopes_of(&find_secret(view, SecretRef { account, store, secret })?)?));
            check_lost_access(view, store, &secrets.iter().map(lose_all).collect::<Verdict<Vec<_>>>()?, *tag)
        }
        (Modifier::ExpectLostAccess(tag), &CommandBody::ChangeSecret { account, store, secret, ref edits }) => {
            let before = find_secret(view, SecretRef { account, store, secret })?;
            let after = SecretRecord {
                scopes: view.state.scopes_after(secret, &before, edits)?.or_else(reject)?,
                ..before.clone()
            };
            check_lost_access(view, store, &[(secret, view.scopes_of(&before)?.without(view.scopes_of(&after)?))], *tag)
        }
        (Modifier::OnlyNewBindings, CommandBody::ChangeWorker { account, worker, upload }) => {
            let mut known = view
                .state
                .newest_worker_version(*account, worker)?
                .into_iter()
                .flat_map(|(_, newest)| newest.content.bindings);
            let taken = known.find(|known| upload.bindings.iter().any(|new| new.name == known.name));
            taken.map_or(Ok(()), |taken| reject(Reason::BindingNamedTwice { binding: taken.name }))
        }
        _ => Ok(()),
    })
}

fn check_lost_access(view: &View<'_>, store: StoreId, removed: &[(SecretId, ScopeSet)], expected: u64) -> Verdict<()> {
    if [0, expected].contains(&view.state.tag_lost_access(store, removed)) {
        Ok(())
    } else {
        reject(Reason::LostAccessNotExpected)
    }
}

impl State {
    /// Hashes the set of consumers that are cut off if each secret loses these scopes. Returns 0 if there are none.
    pub fn tag_lost_access(&self, store: StoreId, removed: &[(SecretId, ScopeSet)]) -> u64 {
        let of_any = removed.iter().fold(ScopeSet::default(), |all, (_, scopes)| all.with(*scopes));
        let mut lost = BTreeSet::new();
        for (target, scopes) in removed
            .iter()
            .map(|(secret, scopes)| (BoundTo::Secret(*secret), *scopes))
            .chain([(BoundTo::Store(store), of_any)])
        {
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
