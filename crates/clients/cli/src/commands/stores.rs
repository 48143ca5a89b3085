//! Runs `store`.

mod version_limit;

use cli_core::{Failure, PlaceArgs, Session, StoreCommand, fetch_all_pages};
use client::Client;
use display::{format_scopes, format_time, non_empty, some_or_dash, time_or_none};
use serde::Serialize;
use types::{KeyDomain, join_first};
use wire::v1;

use super::{
    deletion,
    domains::{self, Boundaries, BoundaryColumns},
    environments, fetch,
    keys::rotation,
    rollouts::PlanRow,
    usage,
};

/// The maximum number of edges named in a prompt.
const EDGES_SHOWN: usize = 5;
/// The largest page that a node returns.
const COMPARE_PAGE_SIZE: u32 = 1000;
const DOMAIN_COLUMN: BoundaryColumns<StoreRow> = BoundaryColumns {
    headers: ["environment", "domain"],
    read: |row| Boundaries { environments: row.environment.as_slice(), domains: row.domains() },
};

#[derive(Serialize)]
struct ComparedRow {
    name: String,
    left_version: Option<u64>,
    right_version: Option<u64>,
    left_shared: bool,
    right_shared: bool,
}

#[derive(Serialize)]
pub(super) struct StoreRow {
    pub(super) id: String,
    pub(super) name: String,
    pub(super) account_id: String,
    pub(super) scopes: Vec<String>,
    project: Option<String>,
    environment: Option<String>,
    pub(super) domain: String,
    default_plan: Option<PlanRow>,
    versions_max: u64,
    secrets: Option<u64>,
    pub(super) created: String,
    pub(super) modified: String,
    pub(super) deleted: Option<String>,
    pub(super) deleted_secrets: Option<u64>,
    pub(super) undelete_until: Option<String>,
}

impl From<v1::Store> for StoreRow {
    fn from(store: v1::Store) -> Self {
        Self {
            id: store.id,
            name: store.name,
            account_id: store.account_id,
            scopes: store.scopes,
            project: non_empty(store.project),
            environment: non_empty(store.environment),
            domain: store.domain,
            default_plan: store.default_plan.map(PlanRow::from),
            versions_max: store.versions_max,
            secrets: store.secrets,
            created: format_time(store.created_ms),
            modified: format_time(store.modified_ms),
            deleted: time_or_none(store.deleted_ms),
            deleted_secrets: (store.deleted_ms != 0).then_some(store.deleted_secrets),
            undelete_until: time_or_none(store.undelete_until_ms),
        }
    }
}

impl StoreRow {
    fn print(&self, session: &Session) -> Result<(), Failure> {
        let mut fields = vec![
            ("id", self.id.clone()),
            ("name", self.name.clone()),
            ("account", self.account_id.clone()),
            ("scopes", format_scopes(&self.scopes, false)),
            ("versions", format!("{} of each secret", self.versions_max)),
            ("created", self.created.clone()),
            ("modified", self.modified.clone()),
        ];
        fields.extend(self.project.clone().map(|project| ("project", project)));
        fields.extend(self.environment.clone().map(|environment| ("environment", environment)));
        if !domains::are_global(self.domains()) {
            fields.push(("domain", self.domain.clone()));
        }
        fields.extend(self.default_plan.as_ref().map(|plan| ("default plan", plan.text.clone())));

        session.out.record(self, &fields)
    }

    /// Leaves out the key domain of an environment, which users need not know.
    fn domains(&self) -> &[String] {
        let is_own = |environment: &String| KeyDomain::is_named_after(&self.domain, environment);
        if self.environment.as_ref().is_some_and(is_own) { &[] } else { std::slice::from_ref(&self.domain) }
    }
}

pub(super) async fn run(session: &Session, command: StoreCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        StoreCommand::Create { name, place, domain, versions } => {
            let request =
                v1::CreateStoreRequest { domain: domain.unwrap_or_default(), ..plan_store(session, name, &place)? };
            create_store(session, &client, request, versions).await
        }
        StoreCommand::Move { store, place, domain, yes, wait } => {
            match domain {
                Some(domain) => move_to_domain(session, &client, &store, domain, yes).await?,
                None => move_to_place(session, &client, &store, place, yes).await?,
            }
            if wait {
                let position = client.status(v1::ShowStatusRequest {}).await?.position;
                session.wait_live(&client, None, Some(v1::Receipt { position })).await?;
            }
            Ok(())
        }
        StoreCommand::List { deleted: true } => {
            let account = session.account()?;
            let stores = fetch_all_pages(|page| {
                let request = v1::ListDeletedStoresRequest { account: account.clone(), page: Some(page) };
                async { client.list_deleted_stores(request).await.map(|reply| (reply.stores, reply.next_page)) }
            });
            let rows: Vec<StoreRow> = stores.await?.into_iter().map(StoreRow::from).collect();

            let headers = ["name", "id", "deleted", "secrets", "undelete until"];
            domains::print_rows(session, DOMAIN_COLUMN, &headers, &rows, |row| {
                let secrets = row.deleted_secrets.unwrap_or_default().to_string();
                let deleted = some_or_dash(row.deleted.as_ref());
                let until = some_or_dash(row.undelete_until.as_ref());
                vec![row.name.clone(), row.id.clone(), deleted, secrets, until]
            })
        }
        StoreCommand::List { deleted: false } => {
            let rows: Vec<StoreRow> =
                fetch::stores(&client, &session.account()?).await?.into_iter().map(StoreRow::from).collect();
            domains::print_rows(session, DOMAIN_COLUMN, &["name", "secrets", "created", "modified"], &rows, |row| {
                vec![row.name.clone(), some_or_dash(row.secrets), row.created.clone(), row.modified.clone()]
            })
        }
        StoreCommand::Show { store } => {
            StoreRow::from(fetch::store(&client, session.store(&store)?).await?).print(session)
        }
        StoreCommand::Compare { left, right, more, missing } if !more.is_empty() => {
            compare_many(session, &client, [vec![left, right], more].concat(), missing).await
        }
        StoreCommand::Compare { left, right, missing, .. } => {
            compare_pair(session, &client, [left, right], missing).await
        }
        StoreCommand::Edit { store, versions: Some(versions), yes, wait, .. } => {
            version_limit::change(session, &client, &store, versions, yes, wait).await
        }
        StoreCommand::Edit { store, scopes, wait, .. } => {
            let store = session.store(&store)?;
            usage::warn_of_store(session, &client, &store, &scopes).await?;

            let request = v1::EditStoreRequest { store: Some(store.clone()), scopes, ..Default::default() };
            let reply = client.edit_store(request).await?;
            StoreRow::from(reply.store.unwrap_or_default()).print(session)?;
            session.wait_for_store_if(wait, &client, Some(store), reply.receipt).await
        }
        StoreCommand::Delete { store, force, yes, wait } => {
            delete_store(session, &client, &store, force, yes, wait).await
        }
        StoreCommand::Undelete { store, secrets, name, wait } => {
            let name = name.unwrap_or_default();
            let request =
                v1::UndeleteStoreRequest { store: Some(session.store(&store)?), name, secrets, ..Default::default() };
            let reply = client.undelete_store(request).await?;

            let restored = StoreRow::from(reply.store.unwrap_or_default());
            restored.print(session)?;
            session.wait_if(wait, &client, reply.receipt).await?;

            let name = &restored.name;
            match reply.secrets_lost {
                Some(0) => session.out.say("its secrets are back too"),
                Some(lost) => return Err(Failure::failed(deletion::describe_lost_secrets(name, lost))),
                None => session.out.say(&format!(
                    "its secrets are still deleted: `cinnabar secret list {name} --deleted`, `cinnabar secret \
                 undelete {name}/SECRET`"
                )),
            }
            Ok(())
        }
    }
}

fn build_comparison(
    session: &Session,
    stores: &[String],
    only_missing: bool,
) -> Result<v1::CompareManyStoresRequest, Failure> {
    let stores = stores.iter().map(|store| Ok(session.store(store)?.store)).collect::<Result<_, Failure>>()?;
    let account = session.account()?;
    Ok(v1::CompareManyStoresRequest { account, stores, only_missing, skip: 0, take: COMPARE_PAGE_SIZE })
}

async fn fetch_compared_names(
    client: &Client,
    mut request: v1::CompareManyStoresRequest,
) -> Result<Vec<v1::NameInStores>, Failure> {
    let mut names = Vec::new();
    loop {
        let page = client.compare_many_stores(request.clone()).await?;
        names.extend(page.names);
        request.skip = names.len() as u64;
        if request.skip >= page.total {
            return Ok(names);
        }
    }
}

impl From<v1::NameInStores> for ComparedRow {
    fn from(row: v1::NameInStores) -> Self {
        let version_in = |store: usize| row.versions.get(store).copied().filter(|version| *version > 0);
        Self {
            left_version: version_in(0),
            right_version: version_in(1),
            left_shared: row.is_shared_in(0),
            right_shared: row.is_shared_in(1),
            name: row.name,
        }
    }
}

async fn compare_pair(
    session: &Session,
    client: &Client,
    stores: [String; 2],
    only_missing: bool,
) -> Result<(), Failure> {
    let request = build_comparison(session, &stores, only_missing)?;
    let names = fetch_compared_names(client, request.clone()).await?;
    let rows: Vec<_> = names.into_iter().map(ComparedRow::from).collect();

    // The summary counts all names, even if the table leaves out those that both stores have.
    let mut total = rows.len();
    if only_missing {
        let count_all = v1::CompareManyStoresRequest { only_missing: false, take: 0, ..request };
        total = client.compare_many_stores(count_all).await?.total as usize;
    }
    let only_left = rows.iter().filter(|row| row.right_version.is_none() && !row.right_shared).count();
    let only_right = rows.iter().filter(|row| row.left_version.is_none() && !row.left_shared).count();
    let both = total.saturating_sub(only_left + only_right);

    let [left, right] = &stores;
    let cell = |version: Option<u64>, is_shared| match version {
        Some(version) => format!("v{version}"),
        None => name_absence(is_shared).to_owned(),
    };
    session.out.rows(&["name", left, right], &rows, |row| {
        vec![row.name.clone(), cell(row.left_version, row.left_shared), cell(row.right_version, row.right_shared)]
    })?;
    session.out.say(&format!("{both} in both, {only_left} only in {left}, {only_right} only in {right}"));
    Ok(())
}

const fn name_absence(is_shared: bool) -> &'static str {
    if is_shared { "shared" } else { "missing" }
}

async fn compare_many(
    session: &Session,
    client: &Client,
    stores: Vec<String>,
    only_missing: bool,
) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct PresenceRow {
        name: String,
        present: Vec<bool>,
        shared: Vec<bool>,
    }

    let names = fetch_compared_names(client, build_comparison(session, &stores, only_missing)?).await?;
    let to_row = |row: v1::NameInStores| PresenceRow {
        present: row.versions.iter().map(|version| *version > 0).collect(),
        shared: row.shared,
        name: row.name,
    };
    let rows: Vec<_> = names.into_iter().map(to_row).collect();

    let headers: Vec<_> = ["name"].into_iter().chain(stores.iter().map(String::as_str)).collect();
    session.out.rows(&headers, &rows, |row| {
        [row.name.as_str()]
            .into_iter()
            .chain(
                row.present
                    .iter()
                    .zip(&row.shared)
                    .map(|(is_set, is_shared)| if *is_set { "set" } else { name_absence(*is_shared) }),
            )
            .map(str::to_owned)
            .collect()
    })
}

pub(super) fn plan_store(
    session: &Session,
    name: String,
    place: &PlaceArgs,
) -> Result<v1::CreateStoreRequest, Failure> {
    Ok(v1::CreateStoreRequest {
        account: session.account()?,
        name,
        project: place.project.clone().unwrap_or_default(),
        environment: place.environment().unwrap_or_default(),
        ..Default::default()
    })
}

async fn create_store(
    session: &Session,
    client: &Client,
    request: v1::CreateStoreRequest,
    versions: Option<u64>,
) -> Result<(), Failure> {
    let mut store = client.create_store(request).await?.store.unwrap_or_default();
    if let Some(versions) = versions {
        store = version_limit::set_for_new_store(session, client, &store, versions).await?;
    }
    StoreRow::from(store).print(session)
}

async fn move_to_place(
    session: &Session,
    client: &Client,
    store: &str,
    place: PlaceArgs,
    yes: bool,
) -> Result<(), Failure> {
    let before = fetch::store(client, session.store(store)?).await?;
    let environment = place.environment().unwrap_or_default();
    if place.environment().is_some() && place.environment.unwrap_or_default() != before.environment {
        super::rollouts::warn_of_cancellations(session, client, &before.id, None).await;
    }

    let store = Some(session.store(&before.id)?);
    let request = v1::MoveStoreRequest { store, project: place.project, environment, ..Default::default() };
    let send = async |environments::Consent { leave_environment, force }| {
        client.move_store(v1::MoveStoreRequest { force, leave_environment, ..request.clone() }).await
    };
    environments::confirm_move(session, yes, send).await?;

    let moved = environments::wait_for_move(session, client, &before).await?;
    StoreRow::from(moved).print(session)
}

async fn move_to_domain(
    session: &Session,
    client: &Client,
    store: &str,
    domain: String,
    yes: bool,
) -> Result<(), Failure> {
    let before = StoreRow::from(fetch::store(client, session.store(store)?).await?);
    if before.domain != domain {
        super::rollouts::warn_of_cancellations(session, client, &before.id, None).await;
    }

    let losing = domains::list_losing_edges(client, &before.domain, &domain).await?;
    if !losing.is_empty() {
        let edges = join_first(&losing, EDGES_SHOWN);
        session.prompt_to_continue(
            &format!("edges outside key domain {domain} will stop serving {}: {edges}", before.name),
            yes,
        )?;
    }

    let request = v1::MoveStoreRequest { store: Some(session.store(&before.id)?), domain, ..Default::default() };
    let moved = StoreRow::from(client.move_store(request).await?.store.unwrap_or_default());
    rotation::wait_for_reseal(session, Some(&before.id)).await?;

    moved.print(session)?;
    if let Some(edge) = losing.first() {
        session.out.say(&format!(
            "the values remain exposed to edges in {} until you rotate them: `cinnabar node exposure {edge}` \
             lists them",
            before.domain
        ));
    }
    Ok(())
}

async fn delete_store(
    session: &Session,
    client: &Client,
    store: &str,
    force: bool,
    yes: bool,
    wait: bool,
) -> Result<(), Failure> {
    let reference = session.store(store)?;
    let preview = deletion::preview(client, &reference, Vec::new()).await;
    let dependents = usage::name_dependents(preview.as_ref());

    if !yes && !force && (dependents.is_some() || preview.as_ref().is_some_and(|preview| preview.secrets > 0)) {
        // The cluster would reject the deletion, so do not prompt for confirmation.
        let count = preview.as_ref().map_or(0, |preview| preview.secrets);
        return Err(deletion::reject_without_force(&format!(
            "{store} has {count} secrets{}",
            dependents.map(|dependents| format!(", and {dependents}")).unwrap_or_default()
        )));
    }

    if yes && let Some(dependents) = &dependents {
        session.out.say(dependents);
    }
    let description = deletion::describe_store(store, preview.as_ref());
    session.prompt_to_continue(
        &dependents.map_or_else(|| description.clone(), |dependents| format!("{description}. {dependents}")),
        yes,
    )?;

    let request = v1::DeleteStoreRequest { store: Some(reference), force, ..Default::default() };
    let reply = client.delete_store(request).await?;

    session.out.say(&match reply.kept {
        Some(kept) if preview.as_ref().is_some_and(|preview| preview.kept == 0 && preview.secrets > 0) => format!(
            "deleted {store} and permanently destroyed its secrets. `cinnabar store undelete {}` recovers the \
             store, but only secrets that were deleted earlier are recoverable",
            kept.id
        ),
        Some(kept) => {
            let until = format_time(kept.undelete_until_ms);
            let secrets = match preview.as_ref().map_or(0, |preview| preview.kept) {
                0 => String::new(),
                secrets => format!(", and with --secrets its {secrets} retained secrets"),
            };
            format!("deleted {store}. Until {until}, `cinnabar store undelete {}` recovers the store{secrets}", kept.id)
        }
        None => format!("permanently deleted {store}"),
    });
    if let Some(losses) = preview.as_ref().and_then(deletion::describe_unreported_losses) {
        session.out.say(&losses);
    }

    session.wait_if(wait, client, reply.receipt).await
}
