//! Rejects a command if the state is not what its caller has read, or has confirmed in a preview.

use std::collections::BTreeSet;

use types::{
    ScopeSet, SecretId, SecretName, StoreId,
    mutation::{self, Mutation},
};

use super::{SecretRef, find_secret};
use crate::{
    CommandBody, Etag, List, Modifier, Prefix, Reason, State,
    apply::{Verdict, View, reject},
    digest::hash_parts,
    key,
    record::{BoundTo, SecretRecord},
    target::Target,
};

pub(crate) fn check(view: &View<'_>, body: &CommandBody) -> Verdict<()> {
    if let CommandBody::WriteSecrets(write) = body {
        super::store_write::check_names_unchanged(view, write)?;
    }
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
        (Modifier::ExpectUnchanged(seen), _) => {
            for &(store, secret, stamp) in seen {
                if view.live_secret(store, secret)?.is_none_or(|record| record.stamp() != stamp) {
                    return reject(Reason::NamesChangedMeanwhile);
                }
            }
            Ok(())
        }
        (Modifier::ExpectEtags(etags), _) => check_etags(view, body.target(), etags),
        (&Modifier::ExpectCandidate(expected), &CommandBody::MovePointer { account, store, secret, .. }) => {
            let record = find_secret(view, SecretRef { account, store, secret })?;
            if record.candidate != Some(expected) {
                return reject(Reason::CandidateNotExpected { secret: record.name, expected });
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

fn check_etags(view: &View<'_>, target: Target<'_>, etags: &[Option<Etag>]) -> Verdict<()> {
    let mut failed = Vec::new();
    match target {
        Target::Secrets(secrets) => {
            for (secret, expected) in secrets.existing().zip(etags) {
                let Some(expected) = expected else { continue };
                let at = SecretRef { account: secrets.account, store: secrets.store, secret };
                failed.extend(find_mismatch(view, at, *expected)?);
            }
            if failed.is_empty() {
                return Ok(());
            }
        }
        Target::Rollout(account, Some(store), rollout) if let [Some(expected)] = etags => {
            let record = view.require(key::Rollout { account, rollout }, || Reason::RolloutNotRunning { rollout })?;
            for (secret, _) in record.secrets {
                let Some(name) = find_mismatch(view, SecretRef { account, store, secret }, *expected)? else {
                    return Ok(());
                };
                failed.push(name);
            }
        }
        // Nothing else has an etag.
        _ => {}
    }

    let (secrets, more) = List::fit_names(&failed);
    reject(Reason::ConditionFailed { secrets, more })
}

/// Returns the name of a live or deleted secret, unless it has this etag.
fn find_mismatch(view: &View<'_>, at: SecretRef, expected: Etag) -> Verdict<Option<SecretName>> {
    view.store(at.account, at.store)?;
    let record = match view.read(key::Deleted { store: at.store, secret: at.secret })? {
        Some(deleted) => deleted.secret,
        None => find_secret(view, at)?,
    };

    let is_match =
        view.state.compute_etag(at.secret, record.stamp()) == expected || mutation::is_on(Mutation::ExpectationIgnored);
    Ok((!is_match).then_some(record.name))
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
