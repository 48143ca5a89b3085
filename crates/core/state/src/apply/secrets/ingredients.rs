//! Records which versions of other secrets a value contains, as its writer has declared with [`Modifier::BuiltFrom`]:
//!
//! ```text
//! shop/DATABASE_URL v3    shop/PW v1, shop/HOST v2
//! ```
//!
//! Nothing follows these references. If values did, whoever may write one could send a password to a host of their
//! choice. They only let the cluster say that a replaced version is still in use.

use std::collections::{BTreeMap, BTreeSet};

use types::{SecretId, StoreId};

use super::history;
use crate::{
    CommandBody, Feature, List, Modifier, NewIngredient, Prefix, Reason,
    apply::{Halt, Verdict, View, reject},
    key,
    limits::{INGREDIENTS_KEPT, INGREDIENTS_MAX, STORE_INGREDIENTS_MAX},
    record::{IngredientsRecord, VersionRef},
    target::{SecretEffect, Target},
};

type Declared = BTreeMap<VersionRef, BTreeSet<VersionRef>>;

/// Stores the declarations of a command that has written its values.
pub(crate) fn record(view: &mut View<'_>, body: &CommandBody) -> Verdict<()> {
    for modifier in view.modifiers {
        if let Modifier::BuiltFrom(built) = modifier
            && let Target::Secrets(secrets) = body.target()
        {
            let declared = resolve_versions(view, secrets.store, built)?;
            let written = || declared.keys().map(|value| value.secret);
            let before = count_links(view, secrets.store, written())?;
            for value in declared.keys() {
                let all = collect_indirect(view, &declared, *value)?;
                put_version(view, *value, all)?;
            }

            // A write that adds no link always passes, because it may replace a leaked value.
            if count_links(view, secrets.store, written())? > before {
                let prefix = Prefix::ingredients(secrets.store);
                let stored = view.state.keys_of::<key::Ingredients>(&prefix).map(|key| key.secret);
                let all: BTreeSet<_> = stored.chain(written()).collect();
                if count_links(view, secrets.store, all.into_iter())? > STORE_INGREDIENTS_MAX {
                    return reject(Reason::TooManyReferences { max: STORE_INGREDIENTS_MAX });
                }
            }
        }
    }
    Ok(())
}

/// Rejects a write that replaces an ingredient of another value in its store, and leaves that value out.
///
/// Nothing may keep someone from replacing a leaked value. So the values of other stores never block a write, because
/// the writer may be unable to change them. Neither is a rollback, a recovery or a rotator ever blocked.
pub(crate) fn check_none_left_outdated(view: &View<'_>, body: &CommandBody) -> Verdict<()> {
    let Target::Secrets(target) = body.target() else { return Ok(()) };
    let is_excused = |modifier: &Modifier| matches!(modifier, Modifier::LeaveOutdated | Modifier::RecoveredFrom(..));
    if target.effect != SecretEffect::Write || view.modifiers.iter().any(is_excused) {
        return Ok(());
    }

    for written in view.list_written_secrets()? {
        let Some((before, after)) = written.before.as_ref().zip(written.after.as_ref()) else { continue };
        if before.newest == after.newest {
            continue;
        }

        let mut outdated = Vec::new();
        for (store, secret) in view.state.list_dependants(written.secret) {
            if store != target.store || target.existing().any(|included| included == secret) {
                continue;
            }
            let Some(built) = view.live_secret(store, secret)? else { continue };
            let served = history::read_served(view, secret, &built)?.version;
            let ingredients = view.read(key::Ingredients { store, secret })?.unwrap_or_default();
            if ingredients.list_for(served).any(|part| part.secret == written.secret && part.version != after.newest) {
                outdated.push(built.name);
            }
        }

        if !outdated.is_empty() && view.supports(Feature::BuiltValueGuard)? {
            outdated.sort();
            let (secrets, more) = List::fit_names(&outdated);
            return reject(Reason::BuiltValueOutdated { secrets, more, ingredient: after.name.clone() });
        }
    }
    Ok(())
}

/// Counts the ingredients of each secret's newest value that has any.
fn count_links(view: &View<'_>, store: StoreId, secrets: impl Iterator<Item = SecretId>) -> Result<usize, Halt> {
    let mut count = 0;
    for secret in secrets {
        let record = view.read(key::Ingredients { store, secret })?.unwrap_or_default();
        count += record.versions.values().next_back().map_or(0, BTreeSet::len);
    }
    Ok(count)
}

fn resolve_versions(
    view: &View<'_>,
    store: StoreId,
    built: &BTreeMap<SecretId, BTreeSet<NewIngredient>>,
) -> Result<Declared, Halt> {
    let mut declared = Declared::new();
    for (secret, ingredients) in built {
        let Some(value) = find_written_version(view, store, *secret)? else { continue };
        let direct = declared.entry(value).or_default();

        for &NewIngredient { store, secret, version } in ingredients {
            direct.extend(match version {
                Some(version) => Some(VersionRef { store, secret, version }),
                None => find_written_version(view, store, secret)?,
            });
        }
    }
    Ok(declared)
}

/// Returns the version that this command has added, or else the one that is served.
fn find_written_version(view: &View<'_>, store: StoreId, secret: SecretId) -> Result<Option<VersionRef>, Halt> {
    let Some(record) = view.live_secret(store, secret)? else { return Ok(None) };
    let is_new = view.state.secret(store, secret)?.is_none_or(|before| before.newest < record.newest);
    let version = if is_new { record.newest } else { history::read_served(view, secret, &record)?.version };
    Ok(Some(VersionRef { store, secret, version }))
}

/// Lists the ingredients of a value, their ingredients, and so on. It stops early above the limit.
fn collect_indirect(view: &View<'_>, declared: &Declared, value: VersionRef) -> Result<BTreeSet<VersionRef>, Halt> {
    let mut all = BTreeSet::new();
    let mut open = vec![value];
    while let Some(next) = open.pop()
        && all.len() <= INGREDIENTS_MAX
    {
        let direct: Vec<_> = match declared.get(&next) {
            Some(direct) => direct.iter().copied().collect(),
            None => view.state.ingredients(next.store, next.secret)?.list_for(next.version).collect(),
        };
        open.extend(direct.into_iter().filter(|found| found.secret != value.secret && all.insert(*found)));
    }
    Ok(all)
}

fn put_version(view: &mut View<'_>, value: VersionRef, ingredients: BTreeSet<VersionRef>) -> Verdict<()> {
    let VersionRef { store, secret, version } = value;
    let Some(owner) = view.live_secret(store, secret)? else { return Ok(()) };
    if ingredients.len() > INGREDIENTS_MAX {
        return reject(Reason::TooManyIngredients { secret: owner.name, max: INGREDIENTS_MAX });
    }

    let mut record = take(view, store, secret)?;
    record.versions.insert(version, ingredients);
    record
        .versions
        .retain(|version, ingredients| view.has_version(secret, &owner, *version) && !ingredients.is_empty());

    // Forget the oldest versions if there is no room, but none that is or was just served.
    let is_needed = |version| [Some(owner.current), owner.previous, owner.candidate].contains(&Some(version));
    let mut count: usize = record.versions.values().map(BTreeSet::len).sum();
    record.versions.retain(|version, ingredients| {
        let is_dropped = count > INGREDIENTS_KEPT && !is_needed(*version);
        count -= if is_dropped { ingredients.len() } else { 0 };
        !is_dropped
    });

    for ingredient in record.versions.values().flatten() {
        view.put(key::Dependant { ingredient: ingredient.secret, store, secret }, &());
    }
    if !record.versions.is_empty() {
        view.put(key::Ingredients { store, secret }, &record);
    }
    Ok(())
}

/// Deletes a secret's record and its index entries, and returns the record.
pub(super) fn take(view: &mut View<'_>, store: StoreId, secret: SecretId) -> Result<IngredientsRecord, Halt> {
    let Some(record) = view.read(key::Ingredients { store, secret })? else { return Ok(IngredientsRecord::default()) };
    for ingredient in record.versions.values().flatten() {
        view.delete(key::Dependant { ingredient: ingredient.secret, store, secret });
    }
    view.delete(key::Ingredients { store, secret });
    Ok(record)
}
