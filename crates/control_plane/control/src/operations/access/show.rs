//! Converts the entries of an access review to API messages.

use state::{
    AccessItem, GrantScope, State,
    review::{AccessEntry, AccessPath, ValueAccess},
};
use types::UnixMillis;
use wire::v1;

use crate::{
    error::ApiError,
    operations::{ownership::show_ownership, tokens::find_role_expiry},
    request::caller::Caller,
};

pub(super) fn entry(
    state: &State,
    caller: &Caller,
    entry: &AccessEntry,
    access: ValueAccess,
) -> Result<v1::AccessEntry, ApiError> {
    let account = match &entry.item {
        AccessItem::Consumer(consumer)
        | AccessItem::ConsumerToken(consumer, _)
        | AccessItem::ReadGrant(consumer, _) => Some(consumer.account),
        AccessItem::WorkerVersion(account, ..) => Some(*account),
        _ => entry.members.iter().filter_map(|member| member.account).find(|account| caller.sees_account(*account)),
    };
    let is_login = matches!(entry.item, AccessItem::OperatorToken(_))
        && entry.actor.as_ref().is_some_and(|actor| actor.subject.is_some());
    let has_owner = !matches!(entry.item, AccessItem::Member(_) | AccessItem::Consumer(_));

    Ok(v1::AccessEntry {
        kind: if is_login { "login" } else { name_kind(&entry.item) }.to_owned(),
        name: entry.name.clone(),
        token_id: show_token_id(&entry.item),
        account: state.name_scope(GrantScope::whole(account))?,
        reads: access.reads,
        changes: access.changes,
        paths: entry.paths.iter().map(|path| describe_path(state, entry, path)).collect::<Result<_, _>>()?,
        expires_ms: entry.expires.map_or(0, UnixMillis::get),
        ownership: has_owner.then(|| show_ownership(&entry.ownership)),
        relation: String::new(),
    })
}

pub(super) fn found_token(item: &AccessItem) -> v1::FindTokenReply {
    let consumer = match item {
        AccessItem::ConsumerToken(consumer, _) => Some(v1::ConsumerRef {
            account: consumer.account.to_string(),
            kind: v1::ConsumerKind::from(consumer.kind).into(),
            name: consumer.name.to_string(),
        }),
        _ => None,
    };
    v1::FindTokenReply { kind: name_kind(item).to_owned(), token_id: show_token_id(item), consumer }
}

const KEYS_NAMED_MAX: usize = 8;

fn describe_path(state: &State, entry: &AccessEntry, path: &AccessPath) -> Result<String, ApiError> {
    Ok(match path {
        AccessPath::Role(grant) => match find_role_expiry(state, &entry.members, grant)? {
            Some(expires) => format!("{} (until {})", state.name_grant(grant)?, runtime::date(expires.get())),
            None => state.name_grant(grant)?,
        },
        AccessPath::ReadOnlyRole(grant) => format!("{} (read-only)", state.name_grant(grant)?),
        AccessPath::Consumer(_) if matches!(entry.item, AccessItem::Consumer(_)) => "binding".to_owned(),
        AccessPath::Consumer(consumer) => consumer.to_string(),
        AccessPath::Keys(domains) if domains.is_empty() => "no keys".to_owned(),
        AccessPath::Keys(domains) => {
            let shown = crate::operations::show::domains(state, domains.clone())?;
            format!("keys of {}", types::join_first(&[shown.environments, shown.domains].concat(), KEYS_NAMED_MAX))
        }
    })
}

fn show_token_id(item: &AccessItem) -> String {
    match item {
        AccessItem::OperatorToken(id) | AccessItem::ConsumerToken(_, id) | AccessItem::JoinToken(id) => id.to_string(),
        _ => String::new(),
    }
}

pub(super) const fn name_kind(item: &AccessItem) -> &'static str {
    match item {
        AccessItem::OperatorToken(_) => "token",
        AccessItem::ConsumerToken(..) => "consumer-token",
        AccessItem::JoinToken(_) => "join-token",
        AccessItem::ReadGrant(..) => "read-grant",
        AccessItem::Member(_) => "member",
        AccessItem::Consumer(_) => "consumer",
        AccessItem::Rule(_) => "rule",
        AccessItem::Issuer(_) => "issuer",
        AccessItem::Node(_) => "node",
        AccessItem::WorkerVersion(..) => "worker",
        AccessItem::SsoUser(_) => "sso-user",
    }
}
