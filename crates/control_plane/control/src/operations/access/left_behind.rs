//! Says what still gives access after a member, a token or a person's logins were removed. Every such removal and its
//! preview get their warning from [`Removed::describe_remains`], so all front ends show the same.

use state::{
    AccessItem, CommandBody, RecordError, State,
    review::{AccessEntry, Person, Relation},
};
use types::{PrincipalName, TokenId, UnixMillis, join_first};
use wire::{reason, v1::Warning};

use super::{may_list_entry, person::concerns_caller, show};
use crate::{core::Core, error::ApiError, keys, request::caller::Caller};

const NAMED_MAX: usize = 5;

pub(crate) enum Removed {
    Person(PrincipalName),
    /// The id under which a token appears among the creators of others.
    Token(TokenId),
}

impl Removed {
    /// `before` is the state before the command.
    pub(crate) fn find(before: &State, body: &CommandBody) -> Result<Option<Self>, RecordError> {
        Ok(match body {
            CommandBody::DeleteMember { member } => Some(Self::Person(member.name.clone())),
            CommandBody::RevokeLogins { user } => Some(Self::Person(user.clone())),
            CommandBody::RevokeOperatorToken { token } => {
                let chain =
                    before.operator_with_id(*token)?.map(|removed| before.chain_of_creators(&removed)).transpose()?;
                Some(Self::Token(chain.and_then(|chain| Some(chain.first()?.token)).unwrap_or(*token)))
            }
            _ => None,
        })
    }

    /// `entries` is the access in `after`.
    pub(super) fn describe_remains(
        &self,
        after: &State,
        entries: &[AccessEntry],
        caller: &Caller,
        now: UnixMillis,
    ) -> Result<Option<String>, ApiError> {
        let (name, lead) = match self {
            Self::Person(name) => (name.to_string(), "this person has more access, or has created some that stays"),
            Self::Token(id) => (id.to_string(), "access that may have come from this token stays"),
        };
        let person = Person::find(after, entries, &name)?;

        let mut visible = Vec::new();
        let mut hidden = 0;
        for entry in entries.iter().filter(|entry| entry.expires.is_none_or(|expires| now < expires)) {
            let remains = match person.relation_to(entry) {
                Some(Relation::Created | Relation::Added) => true,
                Some(Relation::Own | Relation::Linked | Relation::Provider) => matches!(self, Self::Person(_)),
                None => false,
            };
            if remains && may_list_entry(after, caller, entry)? {
                visible.push(name_entry(entry));
            } else if remains && entry.paths.iter().any(|path| concerns_caller(caller, path)) {
                hidden += 1;
            }
        }

        let mut parts = Vec::new();
        if !visible.is_empty() {
            parts.push(join_first(&visible, NAMED_MAX));
        }
        if hidden > 0 {
            parts.push(format!("{hidden} that you may not list"));
        }
        if parts.is_empty() {
            return Ok(None);
        }

        // The name goes into a command that the reader may paste.
        let is_plain = name.chars().all(|character| character.is_ascii_alphanumeric() || "@._-".contains(character));
        let name = if is_plain && !name.starts_with('-') { &name } else { "NAME" };
        Ok(Some(format!("{lead}: {}. Review it with `cinnabar access list --person {name}`", parts.join(", and "))))
    }
}

fn name_entry(entry: &AccessEntry) -> String {
    let kind = show::name_kind(&entry.item);
    let name = match &entry.item {
        AccessItem::ConsumerToken(consumer, id) => format!("{id} of {consumer}"),
        AccessItem::JoinToken(id) => id.to_string(),
        AccessItem::ReadGrant(consumer, member) => format!("on {consumer} for {}", member.name),
        _ => entry.name.clone(),
    };
    format!("{kind} {}", types::escape_invisible(&name))
}

pub(crate) async fn warn(core: &Core, caller: Caller, removed: Removed, after: State) -> Option<Warning> {
    let now = keys::now(core, &after);
    let permit = core.reviews.clone().acquire_owned().await;
    let work = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        removed.describe_remains(&after, &after.list_access(now)?, &caller, now)
    });

    match work.await {
        Ok(Ok(remains)) => Some(Warning::new(reason::ACCESS_REMAINS, remains?)),
        _ => {
            let message = "cannot list the access that stays: see `cinnabar access list --person`";
            Some(Warning::new(reason::REPLY_INCOMPLETE, message))
        }
    }
}
