//! Finds the consumers that may concern a person, so that the review of one person does not read every app.
//!
//! The state keeps an item's creators under a hash of its key, and so cannot say what somebody has created. This index is
//! built by the first review. Later ones add the records that have changed since.
//!
//! **Invariant**: each clue lists at least the consumers that have it. Outdated entries only cost reads.

use std::collections::{BTreeMap, BTreeSet};

use types::{ConsumerRef, UnixMillis};

use super::{AccessEntry, AccessPath, Person};
use crate::{AccessItem, Key, Keyspace, RecordError, Role, State, TypedKey, map::Records, record::Actor};

const INDEXED: [Keyspace; 3] = [Keyspace::Consumer, Keyspace::ConsumerTokenId, Keyspace::Ownership];

/// What may link a consumer, or one of its tokens, to a person.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Clue {
    Creator(Actor),
    /// In lower case.
    TokenName(String),
    /// A token from before feature level 10. A review counts these.
    UnknownCreator,
}

#[derive(Default)]
pub struct CreatorIndex {
    /// The records of [`INDEXED`] that were seen last.
    seen: [Records; 3],
    clues: BTreeMap<Clue, BTreeSet<ConsumerRef>>,
    /// The consumer that each ownership record belongs to.
    owners: BTreeMap<Key, ConsumerRef>,
}

impl CreatorIndex {
    /// Returns a person, and a part of [`State::list_access`]. It has every entry that is related to the person, and
    /// every token whose creator is unknown.
    pub fn find_person(
        &mut self,
        state: &State,
        now: UnixMillis,
        name: &str,
    ) -> Result<(Person, Vec<AccessEntry>), RecordError> {
        self.catch_up(state)?;

        // The logins among the creators tell which subjects are the person's, and those may have created more.
        let named = Person::named(name);
        let of_logins =
            self.select(state, |clue| matches!(clue, Clue::Creator(actor) if named.has_name_of(actor, name)))?;
        let person = Person::find(state, &state.list_access_with(&of_logins, now)?, name)?;

        let consumers = self.select(state, |clue| match clue {
            Clue::Creator(actor) => person.holds(actor),
            Clue::TokenName(token) => person.is_named(token),
            Clue::UnknownCreator => true,
        })?;
        let entries = state.list_access_with(&consumers, now)?;
        let entries = if reads_by_role(&person, &entries) { state.list_access(now)? } else { entries };
        Ok((person, entries))
    }

    fn select(&self, state: &State, is_wanted: impl Fn(&Clue) -> bool) -> Result<Vec<ConsumerRef>, RecordError> {
        let listed = self.clues.iter().filter(|(clue, _)| is_wanted(clue)).flat_map(|(_, consumers)| consumers);
        let mut found = Vec::new();
        for consumer in BTreeSet::from_iter(listed) {
            found.extend(state.consumer(consumer)?.map(|_| consumer.clone()));
        }
        Ok(found)
    }

    fn catch_up(&mut self, state: &State) -> Result<(), RecordError> {
        let present = INDEXED.map(|keyspace| {
            let map = if keyspace.is_propagated() { &state.propagated.records } else { &state.control };
            map.tree_for(&[keyspace.number()]).clone()
        });
        let [consumers, tokens, _] = &present;
        if self.owners.len() > 2 * (consumers.len() + tokens.len()) {
            // Most of the index is about items that are gone.
            *self = Self::default();
        }

        let mut changed = BTreeSet::new();
        for (seen, present) in self.seen.iter().zip(&present) {
            for key in seen.list_differences(present, usize::MAX).unwrap_or_default() {
                changed.extend(match key.decode() {
                    Ok(TypedKey::Consumer { consumer } | TypedKey::ConsumerTokenId { consumer, .. }) => Some(consumer),
                    _ => self.owners.get(&key).cloned(),
                });
            }
        }
        changed.iter().try_for_each(|consumer| self.add(state, consumer))?;
        self.seen = present;
        Ok(())
    }

    fn add(&mut self, state: &State, consumer: &ConsumerRef) -> Result<(), RecordError> {
        let tokens = state.consumer_tokens(consumer)?.into_iter();
        let tokens = tokens.map(|token| AccessItem::ConsumerToken(token.consumer, token.token_id));

        for item in tokens.chain([AccessItem::Consumer(consumer.clone())]) {
            let ownership = state.ownership(&item)?;
            let mut clues = Vec::from_iter(ownership.creators.into_iter().map(Clue::Creator));
            if matches!(item, AccessItem::ConsumerToken(..)) {
                clues.extend(clues.is_empty().then_some(Clue::UnknownCreator));
                clues.extend(ownership.name.map(|name| Clue::TokenName(name.as_str().to_lowercase())));
            }

            for clue in clues {
                self.clues.entry(clue).or_default().insert(consumer.clone());
            }
            self.owners.insert(item.ownership_key(), consumer.clone());
        }
        Ok(())
    }
}

/// Whether one of the person's entries has the role `reader`, whose paths lead to apps that they have not created.
fn reads_by_role(person: &Person, entries: &[AccessEntry]) -> bool {
    let is_reader = |path: &AccessPath| matches!(path, AccessPath::Role(grant) if grant.role == Role::Reader);
    let readers = entries.iter().filter(|entry| entry.paths.iter().any(is_reader));
    let readers = BTreeSet::from_iter(readers.flat_map(|entry| &entry.members));

    let related = entries.iter().filter(|entry| person.relation_to(entry).is_some());
    related.flat_map(|entry| &entry.members).any(|member| readers.contains(member))
}
