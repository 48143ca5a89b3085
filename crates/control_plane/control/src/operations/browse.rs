//! Lists for people who page through secrets: sorted by name, with numbered pages and a total.
//!
//! An unfiltered page reads only its own entries. A search of an account reads [cached texts](crate::caches::search). Any
//! other filter reads every secret. Both run on a blocking thread, like the other [scans](lists::run_scan).

use std::{collections::BTreeSet, sync::Arc};

use state::{RecordError, Right, State, limits::PAGE_MAX, record::SecretRecord};
use types::{SecretId, SecretName, StoreId, UnixMillis};
use wire::{
    parse::{AccountTarget, FieldError, StoreTarget},
    v1,
};

use super::{
    lists::{self, CountedPage, Window},
    show,
};
use crate::{
    caches::sorted::Search,
    core::Core,
    error::ApiError,
    operations::{
        operation::{Need, Operation},
        unused::UnusedSince,
    },
    request::{
        call::Call,
        resolve::{self, parse_required},
    },
};

pub(super) fn parse_window(skip: u64, take: u32) -> Result<Window, FieldError> {
    if take as usize > PAGE_MAX {
        return Err(FieldError::too_large("take", format_args!("is {take}; a page has at most {PAGE_MAX} entries")));
    }
    Ok(Window { skip, take: take.into(), ..Window::default() })
}

pub(super) fn read_by_name(
    state: &State,
    store: StoreId,
) -> impl Iterator<Item = Result<(SecretId, SecretRecord), RecordError>> {
    state::read_all_pages(move |after| state.secrets(store, after, PAGE_MAX))
}

/// The conditions that a secret must all meet to be listed.
struct Conditions {
    search: Search,
    unused: Option<UnusedSince>,
    due_by: Option<UnixMillis>,
    names: Option<BTreeSet<SecretName>>,
}

impl Conditions {
    fn parse(core: &Core, state: &State, message: v1::BrowseSecretsRequest) -> Result<Self, ApiError> {
        let v1::SecretFilter { search, unused_for_ms } = message.filter.unwrap_or_default();
        if message.deleted && (unused_for_ms.is_some() || message.due_within_ms.is_some()) {
            return Err(
                FieldError::new("deleted", "cannot be combined with due_within_ms or filter.unused_for_ms").into()
            );
        }
        if message.names.len() > PAGE_MAX {
            return Err(FieldError::too_large("names", format_args!("has more than {PAGE_MAX} entries")).into());
        }

        Ok(Self {
            search: Search::new(&search),
            unused: unused_for_ms.map(|ms| UnusedSince::new(core, state, ms)).transpose()?,
            due_by: message.due_within_ms.map(|ms| UnixMillis::new(core.now().get().saturating_add(ms))),
            // A malformed name is not an error here. It simply matches no secret.
            names: if message.names.is_empty() {
                None
            } else {
                Some(message.names.iter().filter_map(|name| name.parse().ok()).collect())
            },
        })
    }

    fn describe_unknown(&self) -> Option<v1::UnknownUse> {
        self.unused.as_ref()?.describe_unknown()
    }

    fn matches_all(&self) -> bool {
        self.search.matches_all() && self.has_only_search()
    }

    const fn has_only_search(&self) -> bool {
        self.unused.is_none() && self.due_by.is_none() && self.names.is_none()
    }

    fn matches_text(&self, record: &SecretRecord) -> bool {
        self.search.matches(record) && self.names.as_ref().is_none_or(|names| names.contains(&record.name))
    }

    fn matches_secret(&self, state: &State, id: SecretId, record: &SecretRecord) -> Result<bool, RecordError> {
        let is_due = |by| {
            state
                .reminder(record.store, id)
                .map(|reminder| reminder.and_then(|it| it.due()).is_some_and(|due| due <= by))
        };
        Ok(self.matches_text(record)
            && self.due_by.map_or(Ok(true), is_due)?
            && self.unused.as_ref().map_or(Ok(true), |unused| unused.matches(state, id, record))?)
    }
}

pub(crate) static BROWSE: Operation<v1::BrowseSecretsRequest, v1::BrowseSecretsReply> =
    Operation::read("secrets.browse", Need::Of(Right::ReadMetadata), &browse);

async fn browse(
    core: Arc<Core>,
    call: Call,
    mut message: v1::BrowseSecretsRequest,
) -> Result<v1::BrowseSecretsReply, ApiError> {
    // Without a store name, search the whole account.
    if let Some(whole) = message.store.take_if(|named| named.store.is_empty() && !message.deleted) {
        return search_account(core, &call, AccountTarget::parse_optional("store.account", whole.account)?, message)
            .await;
    }

    let target: StoreTarget = parse_required("store", message.store.take())?;
    let window = parse_window(message.skip, message.take)?;
    let deleted = message.deleted;

    let (state, store) =
        core.read(&call, |state, caller| Ok((state.clone(), resolve::store(state, caller, &target)?.id))).await?;
    let conditions = Arc::new(Conditions::parse(&core, &state, message)?);
    core.refresh_receipts(state.position()).await;
    let readers_since_ms = state.readers_since()?.map_or(0, UnixMillis::get);

    let page = if deleted {
        let conditions = conditions.clone();
        lists::run_scan(move || select_deleted(&state, store, &conditions, &window)).await?
    } else if conditions.matches_all() {
        lists::select_by_name(&core, &state, store, &window)?
    } else if conditions.names.is_some() {
        select_matching(&core, &state, store, &conditions, &window)?
    } else {
        let conditions = conditions.clone();
        lists::run_scan(move || select_matching(&core, &state, store, &conditions, &window)).await?
    };
    let unknown_use = conditions.describe_unknown();
    Ok(v1::BrowseSecretsReply { secrets: page.items, total: page.total, readers_since_ms, unknown_use })
}

async fn search_account(
    core: Arc<Core>,
    call: &Call,
    account: Option<AccountTarget>,
    message: v1::BrowseSecretsRequest,
) -> Result<v1::BrowseSecretsReply, ApiError> {
    let window = parse_window(message.skip, message.take)?;
    let (caller, state) = core.identify_on_newest(call).await?;
    let account = resolve::account(&state, &caller, account.as_ref())?;
    let conditions = Conditions::parse(&core, &state, message)?;
    core.refresh_receipts(state.position()).await;
    core.recent.catch_up(state.position()).await;

    lists::run_scan(move || {
        let mut reply = v1::BrowseSecretsReply {
            readers_since_ms: state.readers_since()?.map_or(0, UnixMillis::get),
            ..Default::default()
        };

        for text in core.searched.read(&core.recent, &state, account)?.iter() {
            let found = text.find(&conditions.search);
            if found.is_empty() || !caller.sees_store(account, text.store) {
                continue;
            }

            let remaining = Window {
                skip: window.skip.saturating_sub(reply.total),
                take: window.take - reply.secrets.len() as u64,
                ..Window::default()
            };
            let page = if conditions.has_only_search() {
                select_found(&core, &state, text.store, &found, &remaining)?
            } else {
                select_matching(&core, &state, text.store, &conditions, &remaining)?
            };
            reply.secrets.extend(page.items);
            reply.total += page.total;
        }
        Ok(v1::BrowseSecretsReply { unknown_use: conditions.describe_unknown(), ..reply })
    })
    .await
}

fn select_found(
    core: &Core,
    state: &State,
    store: StoreId,
    found: &[SecretId],
    window: &Window,
) -> Result<CountedPage<v1::Secret>, ApiError> {
    let mut records = Vec::new();
    for &id in found.iter().skip(lists::to_usize(window.skip)).take(lists::to_usize(window.take)) {
        records.extend(state.secret(store, id)?.map(|record| (id, record)));
    }
    let items = if records.is_empty() { Vec::new() } else { lists::show_secrets(core, state, &records)? };
    Ok(CountedPage { items, total: found.len() as u64 })
}

fn select_matching(
    core: &Core,
    state: &State,
    store: StoreId,
    conditions: &Conditions,
    window: &Window,
) -> Result<CountedPage<v1::Secret>, ApiError> {
    let keep = |found: Result<(SecretId, SecretRecord), RecordError>| {
        found
            .and_then(|(id, record)| Ok(conditions.matches_secret(state, id, &record)?.then_some((id, record))))
            .transpose()
    };

    let page = match &conditions.names {
        Some(names) => window.select(
            names.iter().filter_map(|name| state.secret_by_name(store, name).transpose()).filter_map(keep),
            Ok,
        )?,
        None => window.select(read_by_name(state, store).filter_map(keep), Ok)?,
    };
    Ok(CountedPage { items: lists::show_secrets(core, state, &page.items)?, total: page.total })
}

/// Selects a page of deleted secrets, sorted by name and then newest first. They are stored by id, so all must be read
/// and sorted. Quotas keep their number small.
fn select_deleted(
    state: &State,
    store: StoreId,
    conditions: &Conditions,
    window: &Window,
) -> Result<CountedPage<v1::Secret>, ApiError> {
    let all = state::read_all_pages(|after| {
        state.deleted_secrets(store, after, PAGE_MAX, |found| conditions.matches_text(&found.secret))
    });
    let mut all = all.collect::<Result<Vec<_>, _>>()?;
    all.sort_by(|(_, one), (_, other)| one.secret.name.cmp(&other.secret.name).then(other.deleted.cmp(&one.deleted)));
    window.select(all.into_iter().map(Ok), |(id, record)| show::deleted(state, id, &record))
}
