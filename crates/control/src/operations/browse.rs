//! Lists for people who page through secrets: sorted by name, with numbered pages and a total.
//!
//! A page of a whole store costs only what is on it. Any condition, and a comparison, reads every secret, and so runs off the async
//! threads like the other [scans](lists::run_aside).

use std::{cmp::Ordering, collections::BTreeSet, sync::Arc};

use state::{RecordError, Right, State, limits::PAGE_MAX, record::SecretRecord};
use types::{SecretId, SecretName, StoreId, UnixMillis};
use wire::{
    PublicError,
    parse::{FieldError, StoreTarget},
    v1,
};

use super::{
    lists::{self, CountedPage, Window},
    resolve::{self, parse_required},
    search::{Search, UnusedSince},
    show,
};
use crate::{
    api::{
        call::Call,
        operation::{Need, Operation},
    },
    core::Core,
    error::damaged,
};

fn parse_window(skip: u64, take: u32) -> Result<Window, FieldError> {
    if take as usize > PAGE_MAX {
        return Err(FieldError::too_large("take", format_args!("is {take}; a page has at most {PAGE_MAX} entries")));
    }
    Ok(Window { skip, take: take.into(), ..Window::default() })
}

fn read_by_name(state: &State, store: StoreId) -> impl Iterator<Item = Result<(SecretId, SecretRecord), RecordError>> {
    state::read_all_pages(move |after| state.secrets(store, after, PAGE_MAX))
}

/// A secret is listed if it meets all of these.
struct Conditions {
    search: Search,
    unused: Option<UnusedSince>,
    due_by: Option<UnixMillis>,
    names: Option<BTreeSet<SecretName>>,
}

impl Conditions {
    fn parse(core: &Core, state: &State, message: v1::BrowseSecretsRequest) -> Result<Self, PublicError> {
        let v1::SecretFilter { search, unused_for_ms } = message.filter.unwrap_or_default();
        if message.deleted && (unused_for_ms.is_some() || message.due_within_ms.is_some()) {
            return Err(FieldError::new("deleted", "cannot be combined with due_within_ms or filter.unused_for_ms").into());
        }
        if message.names.len() > PAGE_MAX {
            return Err(FieldError::too_large("names", format_args!("has more than {PAGE_MAX} entries")).into());
        }
        Ok(Self {
            search: Search::new(&search),
            unused: unused_for_ms.map(|ms| UnusedSince::new(state, core.now(), ms)).transpose()?,
            due_by: message.due_within_ms.map(|ms| UnixMillis::new(core.now().get().saturating_add(ms))),
            // No secret has a malformed name, so such a name finds nothing.
            names: (!message.names.is_empty()).then(|| message.names.iter().filter_map(|name| name.parse().ok()).collect()),
        })
    }

    fn match_all(&self) -> bool {
        self.search.matches_all() && self.unused.is_none() && self.due_by.is_none() && self.names.is_none()
    }

    fn match_text(&self, record: &SecretRecord) -> bool {
        self.search.matches(record) && self.names.as_ref().is_none_or(|names| names.contains(&record.name))
    }

    fn match_secret(&self, state: &State, id: SecretId, record: &SecretRecord) -> Result<bool, RecordError> {
        let is_due = |by| Ok(state.reminder(record.store, id)?.and_then(|reminder| reminder.due()).is_some_and(|due| due <= by));
        Ok(self.match_text(record)
            && self.due_by.map_or(Ok(true), is_due)?
            && self.unused.map_or(Ok(true), |unused| unused.matches(state, id, record))?)
    }
}

pub(crate) static BROWSE: Operation<v1::BrowseSecretsRequest, v1::BrowseSecretsReply> =
    Operation::read("secrets.browse", Need::Of(Right::ReadMetadata), &browse);

async fn browse(core: Arc<Core>, call: Call, mut message: v1::BrowseSecretsRequest) -> Result<v1::BrowseSecretsReply, PublicError> {
    let target: StoreTarget = parse_required("store", message.store.take())?;
    let (window, deleted) = (parse_window(message.skip, message.take)?, message.deleted);
    let (state, store) = core.read(&call, |state, caller| Ok((state.clone(), resolve::store(state, caller, &target)?.id))).await?;
    let conditions = Conditions::parse(&core, &state, message)?;
    core.refresh_receipts(state.position()).await;
    let readers_since_ms = state.readers_since().map_err(damaged)?.map_or(0, UnixMillis::get);
    let page = if deleted {
        lists::run_aside(move || select_deleted(&state, store, &conditions, &window)).await?
    } else if conditions.match_all() {
        lists::select_by_name(&core, &state, store, &window)?
    } else if conditions.names.is_some() {
        select_matching(&core, &state, store, &conditions, &window)?
    } else {
        lists::run_aside(move || select_matching(&core, &state, store, &conditions, &window)).await?
    };
    Ok(v1::BrowseSecretsReply { secrets: page.items, total: page.total, readers_since_ms })
}

fn select_matching(
    core: &Core,
    state: &State,
    store: StoreId,
    conditions: &Conditions,
    window: &Window,
) -> Result<CountedPage<v1::Secret>, PublicError> {
    let keep = |found: Result<(SecretId, SecretRecord), RecordError>| {
        found.and_then(|(id, record)| Ok(conditions.match_secret(state, id, &record)?.then_some((id, record)))).transpose()
    };
    let page = match &conditions.names {
        Some(names) => window.select(names.iter().filter_map(|name| state.secret_by_name(store, name).transpose()).filter_map(keep), Ok)?,
        None => window.select(read_by_name(state, store).filter_map(keep), Ok)?,
    };
    Ok(CountedPage { items: lists::show_secrets(core, state, &page.items)?, total: page.total })
}

/// Deleted secrets are stored by id, so all are read and sorted. Quotas keep their number small. Of equal names, the newest comes first.
fn select_deleted(state: &State, store: StoreId, conditions: &Conditions, window: &Window) -> Result<CountedPage<v1::Secret>, PublicError> {
    let all = state::read_all_pages(|after| state.deleted_secrets(store, after, PAGE_MAX, |found| conditions.match_text(&found.secret)));
    let mut all = all.collect::<Result<Vec<_>, _>>().map_err(damaged)?;
    all.sort_by(|(_, one), (_, other)| one.secret.name.cmp(&other.secret.name).then(other.deleted.cmp(&one.deleted)));
    window.select(all.into_iter().map(Ok), |(id, record)| show::deleted(state, id, &record))
}

pub(crate) static COMPARE: Operation<v1::CompareStoresRequest, v1::CompareStoresReply> =
    Operation::read("stores.compare", Need::Of(Right::ReadMetadata), &compare);

async fn compare(core: Arc<Core>, call: Call, message: v1::CompareStoresRequest) -> Result<v1::CompareStoresReply, PublicError> {
    let left: StoreTarget = parse_required("left", message.left)?;
    let right: StoreTarget = parse_required("right", message.right)?;
    let window = parse_window(message.skip, message.take)?;
    let (caller, state) = core.identify_on_newest(&call).await?;
    let (left, right) = (resolve::store(&state, &caller, &left)?.id, resolve::store(&state, &caller, &right)?.id);
    lists::run_aside(move || {
        let mut reply = v1::CompareStoresReply::default();
        let count = |pair: &v1::ComparedName, reply: &mut v1::CompareStoresReply| match (pair.left_version, pair.right_version) {
            (_, 0) => reply.only_left += 1,
            (0, _) => reply.only_right += 1,
            _ => reply.both += 1,
        };
        let is_in_both = |pair: &v1::ComparedName| pair.left_version > 0 && pair.right_version > 0;
        let pairs = pair_by_name(&state, left, right).inspect(|pair| pair.iter().for_each(|pair| count(pair, &mut reply)));
        let page = window.select(pairs.filter(|pair| !(message.only_missing && pair.as_ref().is_ok_and(is_in_both))), Ok)?;
        Ok(v1::CompareStoresReply { names: page.items, total: page.total, ..reply })
    })
    .await
}

/// Walks both stores side by side. Each is sorted by name, so neither has to be held in memory.
fn pair_by_name(state: &State, left: StoreId, right: StoreId) -> impl Iterator<Item = Result<v1::ComparedName, RecordError>> {
    let (mut left, mut right) = (read_by_name(state, left).peekable(), read_by_name(state, right).peekable());
    std::iter::from_fn(move || {
        let order = match (left.peek(), right.peek()) {
            (None, None) => return None,
            (Some(Ok((_, one))), Some(Ok((_, other)))) => one.name.cmp(&other.name),
            (Some(Err(_)), _) | (_, None) => Ordering::Less,
            _ => Ordering::Greater,
        };
        let (one, other) = (left.next_if(|_| order.is_le()).transpose(), right.next_if(|_| order.is_ge()).transpose());
        let version = |found: &Option<(SecretId, SecretRecord)>| found.as_ref().map_or(0, |(_, record)| record.current.get());
        Some(one.and_then(|one| {
            let other = other?;
            let name = one.as_ref().or(other.as_ref()).map(|(_, record)| record.name.to_string()).unwrap_or_default();
            Ok(v1::ComparedName { name, left_version: version(&one), right_version: version(&other) })
        }))
    })
}
