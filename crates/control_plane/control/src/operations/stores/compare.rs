//! Compares the names in several stores. A store does not lack a name that its app gets from another store.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::{RecordError, Right, State, record::SecretRecord};
use types::{SecretId, StoreId, variables::name_variable};
use wire::{
    parse::{AccountTarget, FieldError, IdOrName, StoreTarget},
    v1,
};

use crate::{
    core::Core,
    error::ApiError,
    operations::{
        browse::{parse_window, read_by_name},
        lists,
        operation::{Need, Operation},
    },
    request::{call::Call, caller::Caller, resolve},
};

pub(crate) static COMPARE_MANY: Operation<v1::CompareManyStoresRequest, v1::CompareManyStoresReply> =
    Operation::read("stores.compare_many", Need::Of(Right::ReadMetadata), &compare_many);

async fn compare_many(
    core: Arc<Core>,
    call: Call,
    message: v1::CompareManyStoresRequest,
) -> Result<v1::CompareManyStoresReply, ApiError> {
    if !(1..=8).contains(&message.stores.len()) {
        return Err(FieldError::new("stores", "must have one to eight entries").into());
    }
    let account = AccountTarget::parse_optional("account", message.account)?;
    let window = parse_window(message.skip, message.take)?;

    let (caller, state) = core.identify_on_newest(&call).await?;
    let find = |store| {
        let target = StoreTarget { account: account.clone(), store: IdOrName::parse("stores", store)? };
        Ok(resolve::store(&state, &caller, &target)?.id)
    };
    let stores = message.stores.into_iter().map(find).collect::<Result<_, ApiError>>()?;

    lists::run_scan(move || {
        let rows = join_by_name(&state, &caller, stores)?
            .filter(|row| !message.only_missing || row.iter().all(v1::NameInStores::is_missing_somewhere));
        window.select(rows, Ok).map(|page| v1::CompareManyStoresReply { names: page.items, total: page.total })
    })
    .await
}

/// The variables that a store's app gets from other stores, each with whether the caller may see that store.
type SharedNames = BTreeMap<String, bool>;

fn list_shared(state: &State, caller: &Caller, store: StoreId) -> Result<SharedNames, RecordError> {
    let Some(app) = state.find_app_of_store(store)? else { return Ok(SharedNames::new()) };

    let mut shared = SharedNames::new();
    for variable in state.variables(&app)? {
        let Some(source) = variable.passed_source().map(|source| source.secret.record.store) else { continue };
        if source != store {
            shared.insert(variable.name, caller.sees_store(app.account, source));
        }
    }
    Ok(shared)
}

/// Merge-joins the stores by secret name. Each is already sorted, so none has to be held in memory. A name that no store
/// has is listed too, if only some of their apps get it.
fn join_by_name<'a>(
    state: &'a State,
    caller: &Caller,
    stores: Vec<StoreId>,
) -> Result<impl Iterator<Item = Result<v1::NameInStores, RecordError>> + use<'a>, RecordError> {
    let shared = stores.iter().map(|store| list_shared(state, caller, *store)).collect::<Result<Vec<_>, _>>()?;
    let is_partial = |name: &String| shared.iter().any(|names| !names.contains_key(name));
    let partial = shared.iter().flatten().filter(|(name, is_visible)| **is_visible && is_partial(name));
    let mut partial = BTreeSet::from_iter(partial.map(|(name, _)| Some(name.clone()))).into_iter().peekable();

    let mut stores: Vec<_> = stores.into_iter().map(|store| read_by_name(state, store).peekable()).collect();
    // An error has no name, so it sorts first.
    let name_of = |found: &Result<(SecretId, SecretRecord), RecordError>| {
        found.as_ref().ok().map(|(_, record)| record.name.to_string())
    };

    Ok(std::iter::from_fn(move || {
        let next_names = stores.iter_mut().filter_map(|store| store.peek().map(name_of));
        let name = next_names.chain(partial.peek().cloned()).min()?;
        partial.next_if_eq(&name);

        let found = stores.iter_mut().map(|store| store.next_if(|found| name_of(found) == name));
        let versions: Result<Vec<_>, _> =
            found.map(|found| found.map_or(Ok(0), |found| found.map(|(_, record)| record.current.get()))).collect();

        let name = name.unwrap_or_default();
        let variable = name_variable(&name);
        Some(versions.map(|versions| {
            let is_shared = |(version, names): (&u64, &SharedNames)| *version == 0 && names.contains_key(&variable);
            v1::NameInStores { shared: versions.iter().zip(&shared).map(is_shared).collect(), name, versions }
        }))
    }))
}
