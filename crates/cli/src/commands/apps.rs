//! Runs `app`. `app create` checks what it can before the first write, and then creates only what is missing.

mod local_edge;

use cli_core::{AppCommand, AppCreate, Failure, ImportArgs, Session, misused};
use import_file::{Entry, ReadOptions};
use runtime::config::ConsumerPattern;
use types::StoreName;
use wire::{ErrorKind, v1};

use self::local_edge::LocalEdge;
use super::{fetch, imports};
use crate::import;

pub(super) async fn run(session: &Session, command: AppCommand) -> Result<(), Failure> {
    match command {
        AppCommand::Create(arguments) => create(session, &arguments).await,
        AppCommand::Allow(access) => {
            let edge = LocalEdge::find(session, &access)?
                .ok_or_else(|| Failure::usage("specify --user USER or --unit UNIT"))?;
            edge.allow(edge.find_account_of_app().await?, types::Position::default()).await
        }
    }
}

async fn create(session: &Session, arguments: &AppCreate) -> Result<(), Failure> {
    let AppCreate { access, from, form, skip_empty, plain, yes } = arguments;
    let ConsumerPattern::One(kind, name) = access.app.parse().map_err(misused)? else {
        return Err(Failure::usage("specify one app, such as shop"));
    };
    let name = name.as_str().parse::<StoreName>().map_err(misused)?.to_string();

    // Read and validate the file to import.
    let read_options = ReadOptions { form: form.map(Into::into), skip_empty: *skip_empty };
    let import = ImportArgs { store: name.clone(), yes: *yes, plain: plain.clone(), ..Default::default() };
    let entries = match from.as_deref() {
        Some(file) => import::read(file, read_options, session.global.timeout)?,
        None => Vec::new(),
    };
    imports::review_file(session, &import, &entries)?;

    // Check that the local edge can be configured.
    let edge = LocalEdge::find(session, access)?;
    let client = session.control()?;
    let account = client
        .show_account(v1::ShowAccountRequest { account: session.account()? })
        .await?
        .id
        .parse()
        .map_err(misused)?;
    if let Some(edge) = &edge {
        edge.check_can_allow(account).await?;
    }

    // A dry run reports what already exists.
    let request = v1::CreateAppRequest {
        consumer: Some(session.consumer(&format!("{kind}/{name}"))?),
        dry_run: true,
        reuse: false,
    };
    let store = session.store(&name)?;
    let app =
        client.create_app(request.clone()).await.map_err(|error| fetch::explain_old_node(error, "create apps"))?;

    // Only missing secrets are imported, and they must fit the quota.
    let secrets = if app.has_store { fetch::secrets(&client, &store).await? } else { Vec::new() };
    let (existing, new): (Vec<Entry>, Vec<_>) =
        entries.into_iter().partition(|entry| secrets.iter().any(|known| known.name == entry.name));
    let max_value_len = new.iter().map(|entry| entry.value.len()).max().unwrap_or(0);
    imports::check_quota(&client, &store.account, new.len(), max_value_len).await?;

    session.prompt_to_continue(
        &format!("a store or consumer named {name} is already in use, and the app would share its secrets"),
        *yes || !app.name_in_use,
    )?;

    // All checks have passed, so start writing.
    let mut receipt = None;
    if !access.dry_run {
        receipt = client
            .create_app(v1::CreateAppRequest { dry_run: false, reuse: app.name_in_use, ..request })
            .await?
            .receipt;
    }

    let verb = if access.dry_run { "would be" } else { "is" };
    session.out.say(&format!("store {name} {verb} bound to {kind}/{name}; secrets to import: {}", new.len()));

    if !access.dry_run && !new.is_empty() {
        receipt = imports::import_entries(session, &client, &import, new).await.map_err(explain_import_race)?;
    } else if session.out.is_json() {
        session.out.line("[]")?;
    }

    if !existing.is_empty() {
        warn_about_existing(session, &name, &existing, &secrets, plain);
    }

    let Some(edge) = edge else {
        session.out.say(&format!("on each machine that runs it: `cinnabar app allow {} --user USER`", access.app));
        return Ok(());
    };
    edge.allow(account, receipt.and_then(|receipt| receipt.position).map(Into::into).unwrap_or_default()).await
}

fn explain_import_race(failure: Failure) -> Failure {
    if failure.kind() == Some(ErrorKind::AlreadyExists) {
        Failure::with_kind(ErrorKind::AlreadyExists, "another command created some of these secrets: run this again")
    } else {
        failure
    }
}

/// Warns about the entries that were skipped because `store` already has secrets with those names.
fn warn_about_existing(session: &Session, store: &str, skipped: &[Entry], secrets: &[v1::Secret], plain: &[String]) {
    let variables: Vec<_> = secrets.iter().filter(|known| known.plain).map(|known| known.name.as_str()).collect();
    let skipped_variables: Vec<_> =
        skipped.iter().map(|entry| entry.name.as_str()).filter(|name| variables.contains(name)).collect();

    if let Some(entry) =
        skipped.iter().find(|entry| plain.contains(&entry.name) && !variables.contains(&entry.name.as_str()))
    {
        session.out.warn(&format!("{} exists as a secret, and --plain cannot change that", entry.name));
    }

    let option =
        if skipped_variables.is_empty() { String::new() } else { format!(" --plain {}", skipped_variables.join(",")) };
    session.out.warn(&format!(
        "existing secrets left unchanged: {}. To overwrite them: `cinnabar secret import {store} FILE \
         --update{option}`",
        skipped.len()
    ));
}
