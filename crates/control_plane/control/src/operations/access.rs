//! Access reviews. [`state::review`] finds the entries, and this module shows the caller those that it may list. The
//! others are only counted.

mod files;
pub(super) mod left_behind;
mod offboard;
mod person;
mod preview;
mod show;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use seal::{ConsumerToken, JoinToken, OperatorToken};
use state::{
    AccessItem, GrantScope, Key, Reason, RecordError, Right, State,
    review::{AccessEntry, AccessPath, Reviewer, ValueAccess},
};
use types::{ConsumerRef, UnixMillis};
use wire::{
    ErrorKind, parse,
    v1::{self, list_access_request::Target},
};

pub(crate) use files::{LIST_FILES, RECORD_FILE};
pub(crate) use offboard::OFFBOARD;
pub(crate) use preview::PREVIEW;

use super::{page_token, parse_page};
use crate::{
    core::Core,
    error::{ApiError, from_rejection, internal},
    keys,
    operations::operation::{Need, Operation},
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, parse_required},
    },
};

/// A person's review before it is split into pages.
#[derive(Default)]
struct Review {
    entries: BTreeMap<Key, v1::AccessEntry>,
    summary: v1::ListAccessReply,
}

pub(crate) static LIST: Operation<v1::ListAccessRequest, v1::ListAccessReply> =
    Operation::read("access.list", Need::Of(Right::ReadMetadata), &list);

async fn list(core: Arc<Core>, call: Call, message: v1::ListAccessRequest) -> Result<v1::ListAccessReply, ApiError> {
    let target = parse::required("target", message.target)?;
    let (after, size) = parse_page(message.page)?;
    let wanted = Wanted { after, size };

    let creators = core.creators.clone();
    let review = scan_newest_state(&core, &call, move |state, caller, now| match target {
        Target::Store(store) => review_store(state, caller, now, store, &wanted),
        Target::Consumer(consumer) => review_consumer(state, caller, now, consumer, &wanted),
        Target::Person(name) => {
            let Review { entries, summary } = person::review(&creators, state, caller, now, &name)?;
            wanted.show(entries, summary, Ok)
        }
    });
    review.await
}

/// Runs `scan` on a blocking thread, because a review reads every operator token in the cluster.
async fn scan_newest_state<T: Send + 'static>(
    core: &Core,
    call: &Call,
    scan: impl FnOnce(&State, &Caller, UnixMillis) -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let permit = core.reviews.clone().acquire_owned().await;
    let (caller, state) = core.identify_on_newest(call).await?;
    let now = keys::now(core, &state);

    let span = tracing::Span::current();
    let work = tokio::task::spawn_blocking(move || {
        let _entered = span.enter();
        let _permit = permit;
        scan(&state, &caller, now)
    });
    work.await.map_err(|error| internal("the access review did not finish", &error))?
}

fn review_store(
    state: &State,
    caller: &Caller,
    now: UnixMillis,
    store: v1::StoreRef,
    wanted: &Wanted,
) -> Result<v1::ListAccessReply, ApiError> {
    let store = resolve::store(state, caller, &parse_required("store", Some(store))?)?;
    caller.require(store.reach())?;

    let mut reviewer = Reviewer::new(state);
    let consumers = Vec::from_iter(state.list_consumers_of_store(store.id));
    list_entries(state, caller, now, &consumers, wanted, |path| reviewer.access_to_store(path, store.account, store.id))
}

fn review_consumer(
    state: &State,
    caller: &Caller,
    now: UnixMillis,
    consumer: v1::ConsumerRef,
    wanted: &Wanted,
) -> Result<v1::ListAccessReply, ApiError> {
    let consumer = resolve::consumer(state, caller, &parse_required("consumer", Some(consumer))?)?;
    caller.require(resolve::reach_of_consumer(state, caller, &consumer)?)?;
    let consumers = state.list_with_worker_versions(&consumer)?;
    if consumers.is_empty() {
        return Err(from_rejection(Reason::NoConsumer { consumer }.into()));
    }

    let mut reviewer = Reviewer::new(state);
    let mut review = list_entries(state, caller, now, &consumers, wanted, |path| {
        let mut access = ValueAccess::default();
        for consumer in &consumers {
            access |= reviewer.access_to_consumer(path, consumer)?;
        }
        Ok(access)
    })?;

    let mut stores = BTreeSet::new();
    for consumer in &consumers {
        for store in
            reviewer.stores_read_by(consumer)?.iter().filter(|store| caller.sees_store(consumer.account, **store))
        {
            stores.insert(state.name_scope(GrantScope::Store(consumer.account, *store))?);
        }
    }
    review.stores = Vec::from_iter(stores);
    Ok(review)
}

/// The entries that a request asks for.
struct Wanted {
    after: Option<Key>,
    size: usize,
}

impl Wanted {
    /// Shows the entries of the page, and no others.
    fn show<T>(
        &self,
        entries: BTreeMap<Key, T>,
        summary: v1::ListAccessReply,
        show: impl Fn(T) -> Result<v1::AccessEntry, ApiError>,
    ) -> Result<v1::ListAccessReply, ApiError> {
        let mut remaining = entries.into_iter().filter(|(key, _)| Some(key) > self.after.as_ref());
        let (mut keys, entries): (Vec<_>, Vec<_>) = remaining.by_ref().take(self.size).unzip();
        let next_page = page_token(remaining.next().and(keys.pop()));
        Ok(v1::ListAccessReply {
            entries: entries.into_iter().map(show).collect::<Result<_, _>>()?,
            next_page,
            ..summary
        })
    }
}

/// Lists the unexpired entries to which `evaluate` gives any access, each with only the paths that do so. No other
/// consumers than `consumers` may give any.
fn list_entries(
    state: &State,
    caller: &Caller,
    now: UnixMillis,
    consumers: &[ConsumerRef],
    wanted: &Wanted,
    mut evaluate: impl FnMut(&AccessPath) -> Result<ValueAccess, RecordError>,
) -> Result<v1::ListAccessReply, ApiError> {
    let mut entries = BTreeMap::new();
    let mut summary = v1::ListAccessReply::default();
    // An SSO user may have left their groups since they last signed in. The groups' rules stand for them.
    for mut entry in state.list_access_through(consumers, now)? {
        if entry.expires.is_some_and(|expires| expires <= now) {
            continue;
        }

        let mut access = ValueAccess::default();
        let mut reader_roles = Vec::new();
        for path in std::mem::take(&mut entry.paths) {
            let allowed = evaluate(&path)?;
            if allowed != ValueAccess::default() {
                access |= allowed;
                entry.paths.push(path);
            } else if let AccessPath::Role(grant) = path
                && grant.role == state::Role::Reader
            {
                reader_roles.push(grant);
            }
        }

        // The role `reader` gives access only through apps, but it is what a reviewer would have to revoke.
        for grant in reader_roles {
            let read = entry.paths.iter().filter_map(|path| match path {
                AccessPath::Consumer(consumer) => Some(consumer.clone()),
                _ => None,
            });
            if !state.list_apps_read_by_role(std::slice::from_ref(&grant), &state.find_own_stores(read)?).is_empty() {
                entry.paths.push(AccessPath::Role(grant));
            }
        }

        if entry.paths.is_empty() {
            continue;
        }
        if matches!(entry.item, AccessItem::Node(_)) {
            summary.nodes += 1;
        } else if may_list_entry(state, caller, &entry)? {
            entries.insert(entry.item.key(), (Box::new(entry), access));
        } else {
            summary.hidden += 1;
        }
    }
    wanted.show(entries, summary, |(entry, access)| show::entry(state, caller, &entry, access))
}

fn may_list_entry(state: &State, caller: &Caller, entry: &AccessEntry) -> Result<bool, ApiError> {
    // An SSO user is as visible as their logins were.
    if let AccessItem::SsoUser(_) = entry.item {
        return Ok(entry.members.first().is_some_and(|member| caller.may(Right::ReadTokens, member.home())));
    }
    may_list(state, caller, &entry.item)
}

/// Whether the item's own list operation would show it to the caller.
fn may_list(state: &State, caller: &Caller, item: &AccessItem) -> Result<bool, ApiError> {
    let reads_tokens = |scope| caller.may(Right::ReadTokens, scope);
    let reads_account = |account| caller.may(Right::ReadMetadata, GrantScope::Account(account));

    Ok(match item {
        AccessItem::Member(member) => reads_tokens(member.home()),
        AccessItem::OperatorToken(id) => {
            state.operator_with_id(*id)?.is_some_and(|token| token.is_managed_by(reads_tokens))
        }
        AccessItem::ConsumerToken(consumer, _) | AccessItem::ReadGrant(consumer, _) => {
            caller.may(Right::ReadMetadata, resolve::reach_of_consumer(state, caller, consumer)?)
        }
        AccessItem::WorkerVersion(account, ..) => reads_account(*account),
        // A consumer appears only for its bindings, which anyone with a role in the bound store can list.
        AccessItem::Consumer(consumer) => caller.sees_account(consumer.account),
        AccessItem::Rule(_) | AccessItem::Issuer(_) | AccessItem::SsoUser(_) => reads_tokens(GrantScope::Cluster),
        AccessItem::JoinToken(_) | AccessItem::Node(_) => caller.may(Right::ReadCluster, GrantScope::Cluster),
    })
}

pub(crate) static FIND_TOKEN: Operation<v1::FindTokenRequest, v1::FindTokenReply> =
    Operation::read("access.find_token", Need::Known, &find_token);

async fn find_token(
    core: Arc<Core>,
    call: Call,
    message: v1::FindTokenRequest,
) -> Result<v1::FindTokenReply, ApiError> {
    let text = zeroize::Zeroizing::new(message.token);
    let (caller, state) = &core.identify_on_newest(&call).await?;

    match find_by_text(state, text.trim())? {
        Some(item) if may_list(state, caller, &item)? => Ok(show::found_token(&item)),
        _ => Err(ApiError::new(ErrorKind::NotFound, "this token is unknown or already revoked, or you may not see it")),
    }
}

fn find_by_text(state: &State, text: &str) -> Result<Option<AccessItem>, ApiError> {
    if let Ok(token) = OperatorToken::parse(text) {
        return Ok(state.operator_by_token(token.hash())?.map(|record| AccessItem::OperatorToken(record.token_id)));
    }
    if let Ok(token) = JoinToken::parse(text) {
        return Ok(state.join_token(token.hash())?.map(|record| AccessItem::JoinToken(record.token_id)));
    }

    let malformed = |_| parse::FieldError::new("token", "is not a complete operator, consumer or join token");
    let hash = ConsumerToken::parse(text).map_err(malformed)?.hash();
    Ok(match state.consumer_by_token(hash)? {
        Some(record) => Some(AccessItem::ConsumerToken(record.consumer, record.token_id)),
        None => state.read_token(hash)?.map(|record| AccessItem::OperatorToken(record.token.token_id)),
    })
}
