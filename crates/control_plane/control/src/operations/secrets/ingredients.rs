//! Values that were built from other secrets, such as a URL with a password. Warns their writers, and describes those
//! that still contain a replaced version.

use std::collections::BTreeSet;

use state::{
    Command, Modifier, RecordError, State,
    record::{SecretRecord, VersionRef},
    target::{SecretEffect, Target},
};
use types::{SecretId, StoreId};
use wire::{reason, v1::Warning};

use crate::request::{
    caller::Caller,
    names::{name_secret, show_outdated},
};

/// The warnings are kept for a retry, so they count against the cache of requests.
const WARNINGS_MAX: usize = 20;

/// Lists the ingredients of the value that a secret serves. If they cannot be read, a new value just has no links.
pub(super) fn list_present(state: &State, id: SecretId, record: &SecretRecord) -> Vec<VersionRef> {
    let ingredients = state.ingredients(record.store, id).unwrap_or_default();
    if ingredients.versions.is_empty() {
        return Vec::new();
    }
    ingredients.list_for(state.served_version(id, record).unwrap_or(record.current)).collect()
}

/// Only text is built from other values.
pub(super) fn contains(value: &[u8], part: &[u8]) -> bool {
    match (str::from_utf8(value), str::from_utf8(part)) {
        (Ok(value), Ok(part)) => !part.is_empty() && value.contains(part),
        _ => false,
    }
}

/// The secrets of a command that are built from others, or that others are built from.
pub(crate) struct LinkedSecrets {
    store: StoreId,
    secrets: BTreeSet<SecretId>,
    /// The links of these secrets before the command, in both directions.
    links: BTreeSet<Link>,
}

/// A served value contains another secret.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Link {
    value: (StoreId, SecretId),
    ingredient: (StoreId, SecretId),
}

/// Lists the links from a value to the secrets that exist. Settings in plain variables are left out.
fn list_links(state: &State, store: StoreId, secret: SecretId) -> Vec<Link> {
    let Ok(Some(record)) = state.secret(store, secret) else { return Vec::new() };
    let is_secret = |part: &VersionRef| {
        !state.is_plain(part.secret) && state.secret(part.store, part.secret).is_ok_and(|found| found.is_some())
    };
    let parts = list_present(state, secret, &record).into_iter().filter(is_secret);
    parts.map(|part| Link { value: (store, secret), ingredient: (part.store, part.secret) }).collect()
}

impl LinkedSecrets {
    /// Returns `None` if there are none, as for most commands.
    pub(crate) fn find(state: &State, command: &Command) -> Option<Self> {
        let target = match command.body.target() {
            Target::Secrets(secrets) if secrets.effect != SecretEffect::Maintain => secrets,
            Target::NewApp(new) => new.target_secrets(),
            _ => return None,
        };

        let store = target.store;
        let is_linked = |secret: &SecretId| {
            !state.list_dependants(*secret).is_empty()
                || state.ingredients(store, *secret).is_ok_and(|record| !record.versions.is_empty())
        };
        let mut secrets: BTreeSet<_> = target.existing().filter(is_linked).collect();
        for modifier in &command.modifiers {
            if let Modifier::BuiltFrom(built) = modifier {
                secrets.extend(built.keys());
            }
        }
        if secrets.is_empty() {
            return None;
        }

        let dependants = secrets.iter().flat_map(|secret| state.list_dependants(*secret));
        let values: BTreeSet<_> = secrets.iter().map(|secret| (store, *secret)).chain(dependants).collect();
        let links = values.into_iter().flat_map(|(store, secret)| list_links(state, store, secret)).collect();
        Some(Self { store, secrets, links })
    }

    pub(crate) fn warn(&self, caller: &Caller, after: &State) -> Result<Vec<Warning>, RecordError> {
        let mut outdated = BTreeSet::new();
        for &secret in &self.secrets {
            outdated.extend(after.list_outdated_by(secret)?);
            outdated.extend(after.list_outdated_in(self.store, secret)?);
        }

        let mut warnings = Vec::new();
        for found in outdated {
            let shown = show_outdated(after, Some(caller), found)?;
            let message = format!("{}: write it again too", shown.describe());
            warnings.push(Warning { secret: shown.secret, ..Warning::new(reason::BUILT_VALUE_LEFT, message) });
        }
        for &secret in &self.secrets {
            let messages = self.describe_exposure(after, caller, secret)?.into_iter();
            warnings.extend(messages.map(|message| Warning::new(reason::VALUE_CONTAINS_SECRET, message)));
        }
        for link in &self.links {
            let message = Self::describe_lost_link(after, caller, link)?;
            warnings.extend(message.map(|message| Warning::new(reason::BUILT_VALUE_UNLINKED, message)));
        }

        if warnings.len() > WARNINGS_MAX {
            let more = warnings.drain(WARNINGS_MAX - 1..).count();
            let message = format!("{more} more warnings about values that contain others: see `cinnabar app show`");
            warnings.push(Warning::new(reason::REPLY_INCOMPLETE, message));
        }
        Ok(warnings)
    }

    /// Without its link, nobody is told that a value has an old password.
    fn describe_lost_link(state: &State, caller: &Caller, link: &Link) -> Result<Option<String>, RecordError> {
        let (store, secret) = link.value;
        if state.secret(store, secret)?.is_none() || list_links(state, store, secret).contains(link) {
            return Ok(None);
        }

        let name = |(store, secret)| {
            let name = name_secret(state, Some(caller), store, secret)?;
            Ok::<_, RecordError>(name.unwrap_or_else(|| "another secret".to_owned()))
        };
        Ok(Some(format!(
            "{} was built from {}, and that link has ended. If it still has such a password, import both with \
             `--references expand`, so that a change is reported",
            name(link.value)?,
            name(link.ingredient)?
        )))
    }

    /// Names the secrets that a value reveals to more people: in a plain variable, or in a copy to another store.
    fn describe_exposure(&self, state: &State, caller: &Caller, secret: SecretId) -> Result<Vec<String>, RecordError> {
        let Some(record) = state.secret(self.store, secret)? else { return Ok(Vec::new()) };
        let name = |store, secret| {
            let name = name_secret(state, Some(caller), store, secret)?;
            Ok::<_, RecordError>(name.unwrap_or_else(|| "from another store".to_owned()))
        };

        let value = name(self.store, secret)?;
        let mut warnings = Vec::new();
        for part in list_present(state, secret, &record).into_iter().filter(|part| !state.is_plain(part.secret)) {
            let part_name = name(part.store, part.secret)?;
            if state.is_plain(secret) {
                warnings.push(format!(
                    "the plain variable {value} contains the secret {part_name}, so anyone with a role in its store \
                     can read that"
                ));
            } else if part.store != self.store {
                warnings.push(format!("{value} contains the secret {part_name}"));
            }
        }
        Ok(warnings)
    }
}
