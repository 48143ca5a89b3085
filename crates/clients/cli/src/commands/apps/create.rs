//! Runs `app create`. It checks what it can before the first write, and then creates only what is missing.

use std::{collections::BTreeMap, time::Duration};

use cli_core::{AppCreate, Failure, ImportArgs, PlaceArgs, Session, misused};
use client::{Client, ClientError};
use import_file::Entry;
use runtime::config::ConsumerPattern;
use types::{
    Position, Scope, StoreName,
    variables::{NameRisk, name_variable},
};
use wire::{ErrorKind, v1};

use super::{LocalEdge, like::Model};
use crate::{
    commands::{environments, fetch, imports},
    import,
};

/// How long a command waits for the edges, so that the next command finds its change. An edge that is down must not
/// make the command slow, or fail it.
const REPLICATION_WAIT: Duration = Duration::from_secs(2);

const NAMES_SHOWN: usize = 20;

/// An `app create` that has passed its checks.
struct Creation<'a> {
    session: &'a Session,
    client: &'a Client,
    arguments: &'a AppCreate,
    place: PlaceArgs,
    consumer: v1::ConsumerRef,
    import: &'a ImportArgs,
    app_exists: bool,
}

pub(super) async fn run(session: &Session, arguments: &AppCreate) -> Result<(), Failure> {
    let AppCreate { access, from, reading, plain, yes, .. } = arguments;
    let ConsumerPattern::One(kind, name) = access.app.parse().map_err(misused)? else {
        return Err(Failure::usage("specify one app, such as shop"));
    };
    let name = name.as_str().parse::<StoreName>().map_err(misused)?.to_string();
    check_options(arguments)?;
    if access.names_local_reader() {
        session.forbid_proposal(super::LOCAL_RULE)?;
    }
    if arguments.like.is_some() {
        session.forbid_proposal("--like makes several: create the app, and then use `cinnabar app promote`")?;
    }

    // Read and validate the file to import.
    let import =
        ImportArgs { store: name.clone(), yes: *yes, plain: plain.clone(), reading: *reading, ..Default::default() };
    let entries = match from.as_deref() {
        Some(file) => import::read(file, (*reading).into(), session.global.timeout)?.entries,
        None => Vec::new(),
    };
    imports::review_file(session, &import, &entries)?;

    // Check that the local edge can be configured.
    let edge = if access.names_local_reader() { Some(LocalEdge::find(session, access)?) } else { None };
    let client = session.control()?;
    let account = client.show_account(v1::ShowAccountRequest { account: session.account()? }).await?;
    let account = account.id.parse().map_err(misused)?;
    if let Some(edge) = &edge {
        edge.check_can_allow(account).await?;
    }

    // Find out what already exists.
    let consumer = session.consumer(&format!("{kind}/{name}"))?;
    let store = session.store(&name)?;
    let mut app_exists = false;
    let mut secrets = BTreeMap::new();
    // The name may be a former one of another store.
    let found = unless_not_found(fetch::store(&client, store.clone()).await)?;
    let found = found.filter(|found| found.name == name || found.id == name);
    if let Some(found) = &found {
        app_exists = is_own_store(&client, &consumer, found).await?;
        if app_exists {
            check_scope(found, Scope::of_kind(kind))?;
        }
        secrets.extend(fetch::secrets(&client, &store).await?.into_iter().map(|secret| (secret.name.clone(), secret)));
    }
    let model = match &arguments.like {
        Some(app) => Some(Model::fetch(session, &client, app, found.as_ref(), secrets.len(), arguments).await?),
        None => None,
    };
    let place = model.as_ref().map_or(&arguments.place, |model| &model.place).clone();
    let creation = Creation { session, client: &client, arguments, place, consumer, import: &import, app_exists };

    // Only missing secrets are imported, and they must fit the quota.
    let (existing, new): (Vec<Entry>, Vec<_>) =
        entries.into_iter().partition(|entry| secrets.contains_key(&entry.name));
    check_existing_are_equal(session, &import, &existing, &secrets).await?;
    let max_value_len = new.iter().map(|entry| entry.value.len()).max().unwrap_or(0);
    let size = display::ImportSize::new(new.iter().map(import_file::Entry::measure), max_value_len);
    imports::check_quota(&client, &store.account, size).await?;

    let verb = if access.dry_run { "would be" } else { "is" };
    let summary = format!("store {name} {verb} bound to {kind}/{name}; secrets to import: {}", new.len());
    let is_importing = !access.dry_run && !new.is_empty();
    let mut receipt = if access.dry_run { creation.rehearse(&new).await? } else { creation.write(new).await? };

    match model {
        Some(model) => {
            let explain = |failure: Failure| failure.prefixed(&format!("{name} is not a complete copy yet: "));
            receipt = model.copy_to(&creation.consumer, &secrets, access.dry_run).await.map_err(explain)?.or(receipt);
        }
        None => session.out.say(&summary),
    }
    if !is_importing && session.out.is_json() {
        session.out.line("[]")?;
    }
    if !existing.is_empty() {
        session.out.say(&format!("secrets that existed already: {}", existing.len()));
    }

    let Some(edge) = edge else {
        wait_briefly(session, &client, &access.app, receipt).await;
        session.out.say(&format!("on each machine that runs it: `cinnabar app allow {} --user USER`", access.app));
        return Ok(());
    };
    edge.allow(account, receipt.and_then(|receipt| receipt.position).map(Into::into).unwrap_or_default()).await
}

fn unless_not_found<T>(reply: Result<T, ClientError>) -> Result<Option<T>, ClientError> {
    match reply {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        reply => reply.map(Some),
    }
}

/// Whether `consumer` is an app, and `store` is its own store.
async fn is_own_store(client: &Client, consumer: &v1::ConsumerRef, store: &v1::Store) -> Result<bool, ClientError> {
    let shown = unless_not_found(client.show_app(v1::ShowAppRequest { consumer: Some(consumer.clone()) }).await)?;
    Ok(shown.and_then(|shown| shown.app).is_some_and(|app| app.store_id == store.id))
}

/// Fails if an existing app could not read the secrets that are imported into its store.
fn check_scope(store: &v1::Store, scope: Scope) -> Result<(), Failure> {
    if store.scopes.contains(&scope.to_string()) {
        return Ok(());
    }
    let name = &store.name;
    let message = format!("the store {name} exists without the scope {scope}: add it with `cinnabar store edit`");
    Err(Failure::with_kind(ErrorKind::AlreadyExists, message))
}

/// The lines of existing secrets are not written, so each must be known to hold already. An empty one asks for nothing.
async fn check_existing_are_equal(
    session: &Session,
    import: &ImportArgs,
    existing: &[Entry],
    secrets: &BTreeMap<String, v1::Secret>,
) -> Result<(), Failure> {
    let filled = existing.iter().filter(|entry| !entry.value.is_empty());
    let make_put = |entry: &Entry| v1::SecretPut {
        name: entry.name.clone(),
        etag: secrets[&entry.name].etag.clone(),
        value: entry.value.to_vec(),
        plain: secrets[&entry.name].plain || import.plain.contains(&entry.name),
        ..Default::default()
    };
    let client = session.control_without_warnings()?;
    let store = session.store(&import.store)?;
    let equal = imports::find_unchanged(&client, &store, filled.clone().map(make_put).collect()).await?;

    let names: Vec<_> = filled.map(|entry| entry.name.clone()).filter(|name| !equal.contains(name)).collect();
    if names.is_empty() {
        return Ok(());
    }
    let plain: Vec<_> = existing.iter().map(|entry| entry.name.as_str()).filter(|name| secrets[*name].plain).collect();
    let option = if plain.is_empty() { String::new() } else { format!(" --plain {}", plain.join(",")) };
    let message = format!(
        "nothing was changed, because these exist with other values, or with values that you may not read: {}\n  To \
         overwrite them: `cinnabar secret import {} FILE --update{option}`",
        types::join_first(&names, NAMES_SHOWN),
        import.store
    );
    Err(Failure::with_kind(ErrorKind::AlreadyExists, message))
}

/// Checks the names that the cluster would reject, so that a dry run reports them too.
fn check_options(arguments: &AppCreate) -> Result<(), Failure> {
    arguments.place.project.as_deref().map(types::ProjectName::new).transpose().map_err(misused)?;
    let environment = arguments.place.environment.as_deref().filter(|name| *name != types::ALL_ENVIRONMENTS);
    environment.map(types::EnvironmentName::new).transpose().map_err(misused)?;
    Ok(())
}

impl Creation<'_> {
    fn has_settings(&self) -> bool {
        !self.arguments.place.is_empty() || !self.arguments.access.variable.is_empty()
    }

    /// Lists the names to allow. A name whose secret already exists is not among them, because someone else has chosen
    /// that value.
    fn list_names_to_allow(&self, new: &[Entry]) -> Vec<String> {
        let mut names = self.arguments.access.variable.clone();
        if !self.app_exists {
            let imported = new.iter().map(|entry| name_variable(&entry.name));
            names.extend(imported.filter(|name| NameRisk::of(name).is_some_and(NameRisk::is_allowed_by_import)));
        }
        names
    }

    /// Checks that the app can be created, and says which names would be allowed or withheld. Nothing is written, so
    /// there is no receipt.
    async fn rehearse(&self, new: &[Entry]) -> Result<Option<v1::Receipt>, Failure> {
        if !self.app_exists {
            self.send(v1::CreateAppWithValuesRequest { dry_run: true, ..self.build_request() }).await?;
        }

        if let Some(to) = self.arguments.place.environment().filter(|_| self.app_exists) {
            let store = fetch::store(self.client, self.session.store(&self.import.store)?).await?;
            if !store.environment.is_empty() && store.environment != to {
                self.session
                    .out
                    .warn(&format!("would move {} and its values out of {}", store.name, store.environment));
            }
        }

        let allowed = self.list_names_to_allow(new);
        if !allowed.is_empty() {
            self.session
                .out
                .say(&format!("would allow these names, which change how programs run: {}", allowed.join(", ")));
        }
        self.warn_of_withheld(new, &allowed);

        // The cluster gives this warning for a write, but a dry run sends it no values.
        let plain = &self.arguments.plain;
        for entry in new.iter().filter(|entry| plain.contains(&entry.name)) {
            for part in entry.built_from.iter().filter(|part| !plain.contains(part)) {
                self.session
                    .out
                    .warn(&format!("warning: the plain variable {} would contain the secret {part}", entry.name));
            }
        }
        Ok(None)
    }

    fn warn_of_withheld(&self, new: &[Entry], allowed: &[String]) {
        let names = new.iter().map(|entry| name_variable(&entry.name));
        let withheld: Vec<_> = names.filter(|name| NameRisk::of(name).is_some() && !allowed.contains(name)).collect();
        if !withheld.is_empty() {
            self.session.out.warn(&format!(
                "warning: `exec` withholds these names unless the app allows them with --variable, or `exec --map` \
                 passes them: {}",
                withheld.join(", ")
            ));
        }
    }

    async fn write(&self, new: Vec<Entry>) -> Result<Option<v1::Receipt>, Failure> {
        if !self.app_exists {
            return self.create_with_values(new).await;
        }

        if self.has_settings() && !new.is_empty() {
            self.session
                .forbid_proposal("the app exists: use `cinnabar secret import`, and change its settings apart")?;
        }
        let receipt = if self.has_settings() { self.change_settings().await? } else { None };
        if new.is_empty() {
            return Ok(receipt);
        }
        imports::import_entries(self.session, self.client, self.import, new, None).await.map_err(explain_race)
    }

    async fn change_settings(&self) -> Result<Option<v1::Receipt>, Failure> {
        let Self { session, client, arguments, .. } = *self;
        let before = fetch::store(client, session.store(&self.import.store)?).await?;
        let request = v1::ChangeAppRequest {
            consumer: Some(self.consumer.clone()),
            project: arguments.place.project.clone(),
            environment: arguments.place.environment(),
            allow: arguments.access.variable.clone(),
            ..Default::default()
        };
        let send = async |environments::Consent { leave_environment, force }| {
            client.change_app(v1::ChangeAppRequest { force, leave_environment, ..request.clone() }).await
        };
        let reply = environments::confirm_move(session, arguments.yes, send).await?;

        if request.environment.is_some() {
            environments::wait_for_move(session, client, &before).await?;
        }
        Ok(reply.receipt)
    }

    /// Builds the request for the app without values.
    fn build_request(&self) -> v1::CreateAppWithValuesRequest {
        let AppCreate { access, yes, .. } = self.arguments;
        v1::CreateAppWithValuesRequest {
            consumer: Some(self.consumer.clone()),
            reuse: *yes,
            project: self.place.project.clone().unwrap_or_default(),
            environment: self.place.environment().unwrap_or_default(),
            allow: access.variable.clone(),
            ..Default::default()
        }
    }

    /// Sends the request. If the name is in use, asks the user before it shares the name.
    async fn send(&self, request: v1::CreateAppWithValuesRequest) -> Result<v1::CreateAppWithValuesReply, Failure> {
        let mut reply = self.client.create_app_with_values(request.clone()).await;
        if let Err(error) = &reply
            && error.error.reason == "app_name_in_use"
        {
            // Ask only if sharing the name would work.
            let dry_run = v1::CreateAppWithValuesRequest { reuse: true, dry_run: true, ..self.build_request() };
            self.client.create_app_with_values(dry_run).await?;

            let question = format!("{}, and the app would share its secrets", error.error.message);
            self.session.prompt_to_continue(&question, false)?;
            let request = v1::CreateAppWithValuesRequest { reuse: true, ..request.clone() };
            reply = self.client.create_app_with_values(request).await;
        }

        match reply {
            Err(error) if error.error.reason == "app_exists" => {
                // Another run has just created the app. That is no failure if this one has nothing to add.
                let adds_nothing = request.secrets.is_empty() && !self.has_settings();
                if adds_nothing { Ok(Default::default()) } else { Err(explain_race(error.into())) }
            }
            Err(error) if error.error.reason == "secret_exists" => Err(explain_race(error.into())),
            reply => Ok(reply?),
        }
    }

    /// Creates the app and its values in one change. Of a very large file, the rest follows as an ordinary import.
    async fn create_with_values(&self, mut new: Vec<Entry>) -> Result<Option<v1::Receipt>, Failure> {
        let AppCreate { plain, reading, .. } = self.arguments;
        let rest = new.split_off(imports::count_first_call(&new));
        if !rest.is_empty() {
            self.session.forbid_proposal(imports::TOO_LARGE_FOR_PROPOSAL)?;
        }
        // The server allows the names of the values that it gets.
        let allow = self.list_names_to_allow(&rest);

        let request = v1::CreateAppWithValuesRequest {
            plain: new.iter().map(|entry| entry.name.clone()).filter(|name| plain.contains(name)).collect(),
            secrets: new.into_iter().map(|entry| imports::new_secret(entry, self.import)).collect(),
            allow,
            protect_shared: !reading.force_empty,
            ..self.build_request()
        };
        let reply = self.send(request).await?;
        if !rest.is_empty() {
            self.session
                .out
                .warn("warning: the file is too large for one change, so services may see a partial import");
        }

        let out = if rest.is_empty() { self.session.out } else { self.session.out.text_on_stderr() };
        if !reply.secrets.is_empty() {
            imports::print_created(out, reply.secrets)?;
        }
        if !reply.allowed.is_empty() {
            self.session.out.say(&format!(
                "allowed these names, which change how programs run: {}. Changing their values also needs the role \
                 deployer",
                reply.allowed.join(", ")
            ));
        }

        if rest.is_empty() {
            return Ok(reply.receipt);
        }
        imports::import_entries(self.session, self.client, self.import, rest, None).await.map_err(explain_race)
    }
}

/// Gives the edges a moment to receive a change to an app, and says so if some have not.
pub(crate) async fn wait_briefly(session: &Session, client: &Client, app: &str, receipt: Option<v1::Receipt>) {
    let Some(position) = receipt.and_then(|receipt| receipt.position).map(Position::from) else { return };
    match client.wait_live(position, REPLICATION_WAIT).await {
        Ok(_) => {}
        Err(error) if error.error.argument("edges_known") == Some("0") => {}
        Err(error) if error.error.kind == ErrorKind::NotLive => {
            session.out.say(&format!("the change to {app} was {}: see `cinnabar status`", error.error.message));
        }
        Err(error) => session.out.say(&format!("cannot tell which edges have the change to {app}: {error}")),
    }
}

fn explain_race(failure: Failure) -> Failure {
    if failure.kind() == Some(ErrorKind::AlreadyExists) {
        Failure::with_kind(ErrorKind::AlreadyExists, "another command created a part of this app: run this again")
    } else {
        failure
    }
}
