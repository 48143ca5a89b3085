//! Lists for REST: numbered pages with a total count, in an order that the caller chooses. Other interfaces use page
//! tokens instead.
//!
//! The state keeps secrets sorted by name. A page in that order reads only its own entries, because the state skips
//! earlier ones leaf by leaf (`state::counted`). Any other order, a search or a filter scans the whole store. Scans run
//! on blocking threads, two at a time per process ([`SCANS_MAX`]), and return only the first [`DEPTH_MAX`] entries.
//! From the second page on, the node caches the order ([`Sorter`]), so reading all pages costs two scans, whatever is
//! written meanwhile.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use state::{
    CommandBody, CommandKind, GrantScope, State,
    limits::PAGE_MAX,
    record::{SecretRecord, StoreRecord},
};
use tokio::sync::Semaphore;
use types::{AccountId, DEFAULT_STORE, Position, Scope, SecretId, StoreId, StoreName};
use wire::{
    ErrorKind,
    parse::{AccountTarget, ConsumerTarget, FieldError, StoreTarget},
    v1,
};

use super::bindings::BindingOwner;
use crate::{
    caches::sorted::{DEPTH_MAX, Filter, Order, Search, SortQuery, Sorter},
    cluster::live::find_counted_domain,
    core::Core,
    error::{ApiError, IntoApi, shutting_down},
    operations::{show, write},
    request::{
        call::Call,
        caller::Caller,
        limits::acquire_permit,
        resolve::{self, parse_required},
    },
};

/// The limit on concurrent scans per process.
const SCANS_MAX: usize = 2;
/// The limit on queued scans. Further ones are rejected as busy.
const WAITING_MAX: usize = 64;

/// Selects a part of a list, and its order.
#[derive(Clone, Debug, Default)]
pub(crate) struct Window {
    pub(crate) skip: u64,
    pub(crate) take: u64,
    /// The field to sort by. If it is empty, the list is sorted by name.
    pub(crate) order: String,
    pub(crate) descending: bool,
}

impl Window {
    /// Counts all entries of a sorted list, and returns those on the requested page.
    pub(super) fn select<E, T>(
        &self,
        entries: impl Iterator<Item = Result<E, state::RecordError>>,
        show: impl Fn(E) -> Result<T, ApiError>,
    ) -> Result<CountedPage<T>, ApiError> {
        let mut list = CountedPage { items: Vec::new(), total: 0 };
        for entry in entries {
            let entry = entry?;
            if (self.skip..self.skip.saturating_add(self.take)).contains(&list.total) {
                list.items.push(show(entry)?);
            }
            list.total += 1;
        }
        Ok(list)
    }
}

pub(crate) struct CountedPage<T> {
    pub(crate) items: Vec<T>,
    /// The number of entries in the whole list.
    pub(crate) total: u64,
}

pub(crate) struct StoresQuery {
    pub(crate) account: String,
    pub(crate) window: Window,
}

/// Lists the stores that the caller may see.
pub(super) async fn stores(
    core: Arc<Core>,
    call: Call,
    query: StoresQuery,
) -> Result<CountedPage<v1::Store>, ApiError> {
    let target = AccountTarget::parse_optional("account", query.account)?;
    let order: fn(&StoreRecord) -> types::UnixMillis = match query.window.order.as_str() {
        "" | "name" => |_| types::UnixMillis::default(),
        "created" => |record| record.created,
        "modified" => |record| record.modified,
        _ => return Err(FieldError::new("order", "must be name, created or modified").into()),
    };

    let mut all = list_with_default_store(&core, &call, target.as_ref(), all_stores).await?;
    // Ties stay in name order, because the stores arrive sorted by name and the sort is stable.
    all.sort_by_key(|(_, record)| order(record));
    if query.window.descending {
        all.reverse();
    }

    query.window.select(all.into_iter().map(Ok), |(id, record)| Ok(show::store(id, &record)))
}

fn all_stores(state: &State, caller: &Caller, account: AccountId) -> Result<Vec<(StoreId, StoreRecord)>, ApiError> {
    let is_visible = |id| caller.sees_store(account, id);
    state::read_all_pages(|after| state.stores(account, after, PAGE_MAX, is_visible))
        .collect::<Result<_, _>>()
        .into_api()
}

/// Lists an account's stores, for both gRPC and REST. If the account has no store yet, the default store is created
/// first, provided that the account's quota allows a store and the caller may create one. Dashboard requests never
/// create it, and neither does an account with environments get one.
pub(crate) async fn list_with_default_store<T: Send>(
    core: &Core,
    call: &Call,
    target: Option<&AccountTarget>,
    list: impl Fn(&State, &Caller, AccountId) -> Result<T, ApiError> + Sync,
) -> Result<T, ApiError> {
    let read = |state: &State, caller: &Caller| {
        let account = resolve::account(state, caller, target)?;
        let lacks_store = state.usage(account)?.stores == 0 && state.quota(account)?.stores > 0;
        let should_create = lacks_store
            && !state.has_environments(account)
            && call.session().is_none()
            && caller.may(CommandKind::CreateStore.right(), GrantScope::Account(account));
        Ok((list(state, caller, account)?, should_create.then_some(account)))
    };

    match core.read(call, read).await? {
        (_, Some(account)) => {
            create_default_store(core, call, account).await?;
            Ok(core.read(call, read).await?.0)
        }
        (items, None) => Ok(items),
    }
}

async fn create_default_store(core: &Core, call: &Call, account: AccountId) -> Result<(), ApiError> {
    // This write counts against the caller's rate limit, even though the request was only a read.
    call.count_change(core)?;

    let name: StoreName = DEFAULT_STORE.parse().map_err(|error| FieldError::malformed("name", error))?;
    let store = StoreId::from_bytes(core.entropy.id());
    let plan = |_: &State, _: &Caller| Ok(CommandBody::CreateStore { account, store, name: name.clone() });

    match write::commit_command(core, call, plan).await {
        // Not an error: a concurrent request has created the default store, or used up the quota.
        Err(error) if matches!(error.kind, ErrorKind::AlreadyExists | ErrorKind::QuotaExceeded) => Ok(()),
        result => result.map(drop),
    }
}

pub(crate) struct SecretsQuery {
    pub(crate) store: v1::StoreRef,
    pub(crate) window: Window,
    /// Selects secrets whose name or comment contains this text, ignoring case. An empty text matches everything.
    pub(crate) search: String,
    /// Selects secrets with at least one of these scopes. An empty list matches everything.
    pub(crate) scopes: Vec<String>,
}

pub(super) async fn secrets(
    core: Arc<Core>,
    call: Call,
    query: SecretsQuery,
) -> Result<CountedPage<v1::Secret>, ApiError> {
    let target: StoreTarget = parse_required("store", Some(query.store))?;
    let order = match query.window.order.as_str() {
        "" | "name" => Order::Name,
        "comment" => Order::Comment,
        "created" => Order::Created,
        "modified" => Order::Modified,
        "status" => Order::Status,
        _ => return Err(FieldError::new("order", "must be name, comment, created, modified or status").into()),
    };

    let scope = |(index, name): (usize, &String)| {
        name.parse::<Scope>().map_err(|error| FieldError::malformed(format!("scopes[{index}]"), error))
    };
    let scopes = query.scopes.iter().enumerate().map(scope).collect::<Result<Vec<_>, _>>()?;
    // Unless the caller specifies an order, an exact name match comes first.
    let exact =
        if query.window.order.is_empty() && !query.search.is_empty() { Some(query.search.clone()) } else { None };
    let filter = Filter { search: Search::new(&query.search), scopes };
    let window = query.window;

    let (state, store) =
        core.read(&call, |state, caller| Ok((state.clone(), resolve::store(state, caller, &target)?.id))).await?;
    core.refresh_receipts(state.position()).await;
    if order == Order::Name && filter.matches_all() {
        return select_by_name(&core, &state, store, &window);
    }

    core.recent.catch_up(state.position()).await;
    run_scan(move || {
        let live = if order == Order::Status {
            core.live_everywhere(&state, find_counted_domain(&state, store).as_ref())
        } else {
            None
        };
        let query = SortQuery { store, order, descending: window.descending, exact, filter };
        let is_active = |id| show::is_active(&core, &state, id, live, Position::default());
        let sorter =
            Sorter { cache: &core.sorted, recent: &core.recent, state: &state, query, live, is_active: &is_active };
        select_by_scan(&core, &sorter, &window)
    })
    .await
}

/// Runs an expensive read on a blocking thread, once a scan permit is available.
pub(super) async fn run_scan<T: Send + 'static>(
    list: impl FnOnce() -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    static ADMITTED: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(SCANS_MAX + WAITING_MAX)));
    static SCANS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(SCANS_MAX)));

    let busy = "this node is busy with other searches and sorted lists: try again in a moment, or list by name without \
         a search";

    let queue_permit = acquire_permit(&ADMITTED, busy, Duration::from_secs(1))?;
    let scan_permit = SCANS.clone().acquire_owned().await.map_err(|_| shutting_down())?;

    let list = move || {
        let _permits = (queue_permit, scan_permit);
        list()
    };
    tokio::task::spawn_blocking(list).await.map_err(|_| shutting_down())?
}

pub(crate) struct DeletedQuery {
    pub(crate) store: v1::StoreRef,
    /// The page to return. Its sort order is ignored, because this list is always sorted by id.
    pub(crate) window: Window,
}

/// Lists a store's restorable deleted secrets. Counting them reads them all, but quotas keep their number small.
pub(super) async fn deleted(
    core: Arc<Core>,
    call: Call,
    query: DeletedQuery,
) -> Result<CountedPage<v1::Secret>, ApiError> {
    let target: StoreTarget = parse_required("store", Some(query.store))?;
    let window = query.window;
    let (state, store) =
        core.read(&call, |state, caller| Ok((state.clone(), resolve::store(state, caller, &target)?.id))).await?;

    run_scan(move || {
        let all = state::read_all_pages(|after| state.deleted_secrets(store, after, PAGE_MAX, |_| true));
        window.select(all, |(id, record)| show::deleted(&state, id, &record))
    })
    .await
}

/// Selects the bindings of an account, or of one of its consumers.
pub(crate) struct BindingsQuery {
    pub(crate) account: String,
    pub(crate) consumer: Option<v1::ConsumerRef>,
    /// The page to return. Its sort order is ignored, because this list is always sorted by consumer and name.
    pub(crate) window: Window,
}

/// Lists the bindings to stores that the caller may see. If some of the account's stores are hidden from the caller,
/// computing the total requires reading all bindings.
pub(super) async fn bindings(
    core: Arc<Core>,
    call: Call,
    query: BindingsQuery,
) -> Result<CountedPage<v1::Binding>, ApiError> {
    let account = AccountTarget::parse_optional("account", query.account)?;
    let consumer =
        query.consumer.map(|consumer| parse_required::<ConsumerTarget, _>("consumer", Some(consumer))).transpose()?;

    let (caller, state) = core.identify_on_newest(&call).await?;
    let owner = BindingOwner::resolve(&state, &caller, account.as_ref(), consumer.as_ref())?;

    let snapshot = state.clone();
    let list = move || select_bindings(&snapshot, &caller, &owner, &query.window);
    // One consumer has few bindings, so listing them needs no blocking thread.
    let mut page = if consumer.is_some() { list() } else { run_scan(list).await }?;
    super::exclusions::add_exclusions(&state, &mut page.items).await?;
    Ok(page)
}

fn select_bindings(
    state: &State,
    caller: &Caller,
    owner: &BindingOwner,
    window: &Window,
) -> Result<CountedPage<v1::Binding>, ApiError> {
    if let BindingOwner::Account(account) = owner
        && caller.may_call(GrantScope::Account(*account))
    {
        // The caller may see every binding, so earlier pages can be skipped without reading them.
        let found = state.bindings_from(*account, to_usize(window.skip), to_usize(window.take))?;
        let items = found
            .iter()
            .map(|(consumer, name, record)| show::binding(state, consumer, name, record))
            .collect::<Result<_, _>>()?;
        return Ok(CountedPage { items, total: state.count_bindings(*account) as u64 });
    }

    let all = state::read_all_pages(|after| owner.read_page(state, caller, after, PAGE_MAX));
    window.select(all, |(consumer, name, record)| show::binding(state, &consumer, &name, &record))
}

pub(super) fn select_by_name(
    core: &Core,
    state: &State,
    store: StoreId,
    window: &Window,
) -> Result<CountedPage<v1::Secret>, ApiError> {
    let total = state.count_secrets(store)?;
    let skip = to_usize(window.skip).min(total);
    let take = to_usize(window.take);
    let (skip, take) =
        if window.descending { ((total - skip).saturating_sub(take), take.min(total - skip)) } else { (skip, take) };

    let mut found = if take == 0 { Vec::new() } else { state.secrets_from(store, skip, take)? };
    if window.descending {
        found.reverse();
    }
    Ok(CountedPage { items: show_secrets(core, state, &found)?, total: total as u64 })
}

/// Converts secrets of one store to API messages.
pub(super) fn show_secrets(
    core: &Core,
    state: &State,
    found: &[(SecretId, SecretRecord)],
) -> Result<Vec<v1::Secret>, ApiError> {
    let domain = found.first().and_then(|(_, record)| find_counted_domain(state, record.store));
    let live = core.live_everywhere(state, domain.as_ref());
    found.iter().map(|(id, record)| show::secret(core, state, *id, record, live, Position::default())).collect()
}

fn select_by_scan(core: &Core, sorter: &Sorter<'_>, window: &Window) -> Result<CountedPage<v1::Secret>, ApiError> {
    let (skip, take) = (to_usize(window.skip), to_usize(window.take));
    let ids = sorter.list(skip, take)?;

    // A page beyond `DEPTH_MAX` is an error, unless it starts after the last entry and so is empty.
    if skip.saturating_add(take) > DEPTH_MAX && ids.total > window.skip {
        let message =
            format!("is beyond the first {DEPTH_MAX} entries. To page further, use `order=name` without a search");
        return Err(FieldError::new("page", message).into());
    }

    let mut found = Vec::new();
    for id in ids.first.iter().skip(skip).take(take) {
        if let Some(record) = sorter.state.secret(sorter.query.store, *id)? {
            found.push((*id, record));
        }
    }
    Ok(CountedPage { items: show_secrets(core, sorter.state, &found)?, total: ids.total })
}

/// Converts a number of entries to `usize`. A number that is too large becomes the maximum.
pub(super) fn to_usize(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
