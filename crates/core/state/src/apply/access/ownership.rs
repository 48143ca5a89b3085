//! Records who created each credential, and the day of its last use. Offboarding follows these records to find what a
//! person has left behind.
//!
//! The records are derived from a command's writes, so no handler can forget one. They also cover the objects that
//! outlast a credential and still give access: rules, issuers, nodes and Worker versions.
//!
//! **Invariants**
//! 1. An ownership record is deleted with its item.
//! 2. The use of a credential changes its record at most once a day.

use types::{PrincipalName, UnixMillis};

use crate::{
    AccessItem, CommandBody, Feature, Key, Keyspace, Modifier, Operator, Reason, RecordError, ReplyBody, State,
    TypedKey,
    apply::{Halt, Verdict, View, reject},
    digest::hash_parts,
    key,
    limits::{CREATORS_MAX, READS_NOTED_MAX},
    record::{Actor, OwnershipRecord},
};

const DAY_MS: u64 = 86_400_000;

const OWNED_KEYSPACES: [Keyspace; 8] = [
    Keyspace::OperatorTokenId,
    Keyspace::ConsumerTokenId,
    Keyspace::JoinTokenId,
    Keyspace::ReadGrant,
    Keyspace::Rule,
    Keyspace::Issuer,
    Keyspace::Node,
    Keyspace::WorkerVersion,
];

impl State {
    /// Returns an empty record for an item from before feature level 10.
    pub fn ownership(&self, item: &AccessItem) -> Result<OwnershipRecord, RecordError> {
        Ok(self.read_control(make_key(&item.key()))?.unwrap_or_default())
    }

    /// The creators that an item gets if `operator` creates it.
    pub fn chain_of_creators(&self, operator: &Operator) -> Result<Vec<Actor>, RecordError> {
        let earlier = self.ownership(&AccessItem::OperatorToken(operator.token.token_id))?.creators;
        Ok(prepend_creator(self.actor(operator)?, earlier))
    }

    /// Whether recording a use of this credential would change the state.
    pub fn is_new_use(&self, credential: &AccessItem) -> Result<bool, RecordError> {
        let exists = self.stored(&credential.key()).is_some();
        Ok(exists && self.ownership(credential)?.last_used != Some(start_of_day(self.time)))
    }
}

impl AccessItem {
    /// The key of the item's ownership record, for code that deletes the item without a command.
    pub fn ownership_key(&self) -> Key {
        TypedKey::from(make_key(&self.key())).encode()
    }
}

fn make_key(item: &Key) -> key::Ownership {
    key::Ownership { item: *hash_parts("cinnabar owned item v1", &[item.as_bytes()]).as_bytes() }
}

pub(crate) fn read_name(view: &View<'_>, item: &AccessItem) -> Result<Option<PrincipalName>, Halt> {
    Ok(view.read(make_key(&item.key()))?.and_then(|record| record.name))
}

/// Keeps the creators of an item that gets another key.
pub(crate) fn hand_over(view: &mut View<'_>, from: &AccessItem, to: &AccessItem) -> Result<(), Halt> {
    view.move_record(make_key(&from.key()), make_key(&to.key()))
}

fn start_of_day(time: UnixMillis) -> UnixMillis {
    UnixMillis::new(time.get() - time.get() % DAY_MS)
}

/// Records the caller as the creator of the items that a successful command has created or replaced.
pub(crate) fn record_creator(view: &mut View<'_>, caller: Option<&Operator>, body: &CommandBody) -> Result<(), Halt> {
    // These commands can put a new credential under an existing key. Other changes, such as a new label, keep the
    // creator.
    let replaces = matches!(
        body,
        CommandBody::RollOperatorToken { .. } | CommandBody::CreateReadGrant { .. } | CommandBody::PutIssuer { .. }
    );
    if matches!(body, CommandBody::RenameApp { .. }) {
        return Ok(());
    }
    let mut created = view.list_changed_keys(&OWNED_KEYSPACES);
    created.retain(|item| view.stored(item).is_some() && (replaces || view.state.stored(item).is_none()));
    created.extend(find_edited_item(view, body)?);
    if created.is_empty() || !view.supports(Feature::CredentialOwners)? {
        return Ok(());
    }

    let creators = match (find_admitting_credential(view.state, body)?, caller) {
        (Some(credential), _) => {
            record_use(view, &credential)?;
            view.state.ownership(&credential)?.creators
        }
        (None, Some(operator)) if let CommandBody::TakeOverToken { token, .. } = *body => {
            vec![Actor { token, ..view.state.actor(operator)? }]
        }
        (None, Some(operator)) => view.state.chain_of_creators(operator)?,
        (None, None) => return Ok(()),
    };
    let name = match (body, view.modifiers) {
        (_, [Modifier::NameToken(name), ..]) => Some(name.clone()),
        (CommandBody::RollConsumerToken { consumer, replaces, .. }, _) => {
            view.state.ownership(&AccessItem::ConsumerToken(consumer.clone(), *replaces))?.name
        }
        _ => None,
    };

    let record = OwnershipRecord { name, creators, last_used: None };
    for item in created {
        view.put(make_key(&item), &record);
    }
    Ok(())
}

/// Finds the rule or issuer that the command has changed. Whoever decides whom it admits answers for it.
fn find_edited_item(view: &View<'_>, body: &CommandBody) -> Result<Option<Key>, Halt> {
    let item = match body {
        CommandBody::CreateRule { rule, .. } if view.has_changed(key::Rule { rule: rule.clone() }) => {
            AccessItem::Rule(rule.clone())
        }
        CommandBody::EditIssuer { issuer, .. }
            if view.has_changed(key::Issuer { issuer: issuer.clone() })
                || view.has_changed(key::IssuerOptions { issuer: issuer.clone() }) =>
        {
            AccessItem::Issuer(issuer.clone())
        }
        _ => return Ok(None),
    };
    Ok(view.supports(Feature::LastEditors)?.then(|| item.key()))
}

/// Finds the join token or rule that admits a new node or login, which inherits its creators.
fn find_admitting_credential(state: &State, body: &CommandBody) -> Result<Option<AccessItem>, RecordError> {
    Ok(match body {
        CommandBody::EnrolNode(enrol) => {
            state.join_token(enrol.token)?.map(|token| AccessItem::JoinToken(token.token_id))
        }
        CommandBody::LogIn(login) => Some(AccessItem::Rule(login.matched.rule.clone())),
        CommandBody::AdmitEdge { admission, .. } => Some(AccessItem::Rule(admission.matched.rule.clone())),
        _ => None,
    })
}

fn prepend_creator(creator: Actor, mut chain: Vec<Actor>) -> Vec<Actor> {
    // A token that has rolled itself remains one link, with its first id.
    let is_same_holder = |earlier: &Actor| earlier.name == creator.name && earlier.member == creator.member;
    if chain.first().is_some_and(is_same_holder) {
        return chain;
    }
    chain.retain(|earlier| !is_same_holder(earlier));

    // Drop a recent link, preferably a token without a member. If the oldest were dropped, a person could erase their
    // own name by creating a long chain of tokens.
    if chain.len() >= CREATORS_MAX {
        let recent = &chain[..CREATORS_MAX / 2];
        chain.remove(recent.iter().position(|earlier| earlier.member.is_none()).unwrap_or(0));
    }

    chain.insert(0, creator);
    chain
}

/// Deletes the ownership records of the items that this command has deleted or swept.
pub(crate) fn remove_orphans(view: &mut View<'_>) {
    for item in view.list_changed_keys(&OWNED_KEYSPACES) {
        if view.stored(&item).is_none() && view.has(make_key(&item)) {
            view.delete(make_key(&item));
        }
    }
}

pub(crate) fn record_uses(view: &mut View<'_>, credentials: &[AccessItem]) -> Verdict<ReplyBody> {
    if credentials.len() > READS_NOTED_MAX {
        return reject(Reason::TooManyReads { count: credentials.len(), max: READS_NOTED_MAX });
    }

    for credential in credentials {
        record_use(view, credential)?;
    }
    Ok(ReplyBody::ReadsNoted)
}

/// Records that a credential was used today. Does nothing if it has been revoked since.
pub(crate) fn record_use(view: &mut View<'_>, credential: &AccessItem) -> Result<(), Halt> {
    let item = credential.key();
    if view.stored(&item).is_none() || !view.supports(Feature::CredentialOwners)? {
        return Ok(());
    }

    let today = start_of_day(view.time);
    view.update(make_key(&item), |record| record.last_used = Some(today))
}
