//! Lists apps: by name for the API, and by project for the dashboard. Variables are counted only for the apps shown.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::{
    GrantScope, RecordError, Right, State, VariableSurvey,
    record::{AppRecord, DeletedAppRecord, Place},
};
use types::{AccountId, ConsumerRef, StoreId};
use wire::{
    internal::{self, find_apps_request::By},
    parse::{self, AccountTarget},
    v1,
};

use crate::caches::projects::{ListedApp, find_project, name_environment, rank_environment};
use crate::{
    core::Core,
    error::ApiError,
    operations::{
        browse::parse_window,
        lists::run_scan,
        operation::{Need, Operation},
        page_token, parse_page,
    },
    request::{
        call::Call,
        caller::Caller,
        resolve::{self, parse_required},
    },
};

pub(crate) static LIST: Operation<v1::ListAppsRequest, v1::ListAppsReply> =
    Operation::read("apps.list", Need::Of(Right::ReadMetadata), &list);
pub(crate) static LIST_PROJECTS: Operation<internal::ListProjectsRequest, internal::ListProjectsReply> =
    LIST.variant(&list_projects);
pub(crate) static FIND: Operation<internal::FindAppsRequest, internal::FindAppsReply> = LIST.variant(&find);

async fn open_account(core: &Core, call: &Call, account: String) -> Result<(Caller, State, AccountId), ApiError> {
    let account = AccountTarget::parse_optional("account", account)?;
    let (caller, state) = core.identify_on_newest(call).await?;
    let account = resolve::account(&state, &caller, account.as_ref())?;
    Ok((caller, state, account))
}

async fn list(core: Arc<Core>, call: Call, message: v1::ListAppsRequest) -> Result<v1::ListAppsReply, ApiError> {
    let (after, size) = parse_page(message.page)?;
    let (caller, state, account) = open_account(&core, &call, message.account).await?;
    let now = core.now();
    let wanted = Place {
        project: parse::optional_name("project", message.project)?,
        environment: parse::optional_name("environment", message.environment)?,
    };

    let list = move || {
        let is_visible = |app: &AppRecord| wanted.includes(&app.place()) && caller.sees_store(account, app.store);
        if message.deleted {
            let found = state.deleted_apps(account, now, after.as_ref(), size, is_visible)?;
            let mut apps = Vec::new();
            for (consumer, deleted) in &found.items {
                if can_come_back(&state, deleted)? {
                    let may_undelete = super::may_undelete(&state, caller.principal(), consumer, now)?;
                    apps.push(v1::App { may_undelete, ..show_deleted(&state, consumer, deleted)? });
                }
            }
            return Ok(v1::ListAppsReply { apps, next_page: page_token(found.next) });
        }

        let found = state.apps(account, after.as_ref(), size, is_visible)?;
        let mut survey = VariableSurvey::new(&state);
        let apps = found.items.iter().map(|(consumer, app)| show_counted(&state, &mut survey, consumer, app));
        Ok(v1::ListAppsReply { apps: apps.collect::<Result<_, _>>()?, next_page: page_token(found.next) })
    };
    run_scan(list).await
}

async fn list_projects(
    core: Arc<Core>,
    call: Call,
    message: internal::ListProjectsRequest,
) -> Result<internal::ListProjectsReply, ApiError> {
    let window = parse_window(message.skip, message.take)?;
    let (caller, state, account) = open_account(&core, &call, message.account).await?;

    let list = move || {
        let projects = core.projects.read(&core.recent, &state, account)?;
        let search = message.search.to_lowercase();
        let is_visible = |app: &&ListedApp| caller.sees_store(account, app.record.store);
        let lists_all = search.is_empty() && caller.may(Right::ReadMetadata, GrantScope::Account(account));
        let is_listed =
            |apps: &&Vec<ListedApp>| lists_all || apps.iter().filter(is_visible).any(|app| app.matches(&search));
        let listed = projects.iter().filter(is_listed);

        let total = if lists_all { projects.len() } else { listed.clone().count() } as u64;
        let mut reply = internal::ListProjectsReply { total, ..Default::default() };
        let mut survey = VariableSurvey::new(&state);
        for apps in listed.skip(window.skip as usize).take(window.take as usize) {
            let visible = apps.iter().filter(is_visible);
            let total = visible.clone().count() as u64;
            // If the apps do not all fit, show those that were searched for.
            let is_shown = |app: &&ListedApp| total <= window.take || app.matches(&search);
            let shown = Vec::from_iter(visible.filter(is_shown).take(window.take as usize));

            let missing = count_missing(&mut survey, &shown, |store| caller.sees_store(account, store))?;
            let apps = shown.iter().map(|app| show_counted(&state, &mut survey, &app.consumer, &app.record));
            reply.projects.push(internal::Project { apps: apps.collect::<Result<_, _>>()?, total, missing });
        }

        let apps = reply.projects.iter().flat_map(|project| &project.apps);
        reply.environments.extend(BTreeSet::from_iter(apps.map(|app| app.environment.clone())));
        reply.environments.retain(|name| !name.is_empty());
        reply.environments.sort_by_cached_key(|name| rank_environment(name));
        Ok(reply)
    };
    run_scan(list).await
}

/// Compares each app with the same program in the project's other environments. If an environment has several apps, those
/// are one program whose names differ only by their environments, such as `api-dev` and `api-prod`.
fn count_missing(
    survey: &mut VariableSurvey<'_>,
    apps: &[&ListedApp],
    is_visible: impl Fn(StoreId) -> bool,
) -> Result<Vec<u32>, RecordError> {
    let is_one_program = BTreeSet::from_iter(apps.iter().map(|app| &app.record.environment)).len() == apps.len();
    let mut programs = BTreeMap::<String, Vec<usize>>::new();
    for (index, app) in apps.iter().enumerate().filter(|(_, app)| app.record.environment.is_some()) {
        let stem = app.consumer.name.as_str().replace(name_environment(&app.record), "");
        let stem = if is_one_program { "" } else { stem.trim_matches(['-', '_']) };
        programs.entry(stem.to_owned()).or_default().push(index);
    }

    let mut missing = vec![0; apps.len()];
    for indexes in programs.into_values().filter(|indexes| indexes.len() > 1) {
        let compared = Vec::from_iter(indexes.iter().map(|&index| (&apps[index].consumer, &apps[index].record)));
        for (index, count) in indexes.into_iter().zip(survey.count_missing(&compared, &is_visible)?) {
            missing[index] = count as u32;
        }
    }
    Ok(missing)
}

async fn find(
    core: Arc<Core>,
    call: Call,
    message: internal::FindAppsRequest,
) -> Result<internal::FindAppsReply, ApiError> {
    let by = parse::required("by", message.by)?;
    let (caller, state, account) = open_account(&core, &call, message.account).await?;

    let find = move || {
        let read_app = |consumer| Ok::<_, RecordError>(state.app(&consumer)?.map(|record| (consumer, record)));
        let found: Vec<_> = match by {
            By::Project(name) => {
                let projects = core.projects.read(&core.recent, &state, account)?;
                find_project(&projects, &name).iter().map(|app| (app.consumer.clone(), app.record.clone())).collect()
            }
            By::Store(store) => {
                let target = parse_required("store", Some(v1::StoreRef { account: account.to_string(), store }))?;
                let owner = state.find_app_of_store(resolve::store(&state, &caller, &target)?.id)?;
                Vec::from_iter(owner.map(read_app).transpose()?.flatten())
            }
            By::Consumer(consumer) => {
                let consumer = resolve::consumer(&state, &caller, &parse_required("consumer", Some(consumer))?)?;
                Vec::from_iter(read_app(consumer)?)
            }
        };

        let visible =
            found.iter().filter(|(consumer, app)| consumer.account == account && caller.sees_store(account, app.store));
        let apps = visible.map(|(consumer, app)| show_uncounted(&state, consumer, app));
        Ok(internal::FindAppsReply { apps: apps.collect::<Result<_, _>>()? })
    };
    run_scan(find).await
}

fn show_counted(
    state: &State,
    survey: &mut VariableSurvey<'_>,
    consumer: &ConsumerRef,
    app: &AppRecord,
) -> Result<v1::App, RecordError> {
    let summary = survey.summarise(consumer, app)?;
    let uncounted = show_uncounted(state, consumer, app)?;
    Ok(v1::App { passed: summary.passed as u32, not_passed: summary.not_passed as u32, ..uncounted })
}

/// An app needs its store. Only one that was empty is created again.
fn can_come_back(state: &State, deleted: &DeletedAppRecord) -> Result<bool, RecordError> {
    let store = deleted.app.store;
    let was_empty = deleted.store.as_ref().is_some_and(|store| store.secrets == 0);
    Ok(was_empty || state.store(store)?.is_some() || state.deleted_store(store)?.is_some())
}

fn show_deleted(state: &State, consumer: &ConsumerRef, deleted: &DeletedAppRecord) -> Result<v1::App, RecordError> {
    let deleted_ms = deleted.deleted.get();
    let undelete_until_ms = deleted_ms.saturating_add(state.limits(consumer.account)?.undelete_window_ms);
    Ok(v1::App { deleted_ms, undelete_until_ms, ..show_uncounted(state, consumer, &deleted.app)? })
}

pub(super) fn show_uncounted(state: &State, consumer: &ConsumerRef, app: &AppRecord) -> Result<v1::App, RecordError> {
    Ok(v1::App {
        consumer: Some(consumer.clone().into()),
        store_id: app.store.to_string(),
        store_name: state.store(app.store)?.map(|store| store.name.into()).unwrap_or_default(),
        project: app.project.clone().map(String::from).unwrap_or_default(),
        environment: app.environment.clone().map(String::from).unwrap_or_default(),
        allowed: app.allowed.iter().cloned().collect(),
        ..v1::App::default()
    })
}
