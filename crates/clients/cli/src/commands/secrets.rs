//! Runs `secret`.

use std::io::IsTerminal;

use cli_core::{Failure, FieldArgs, RollbackTarget, SecretCommand, Session, option_values, value};
use client::Client;
use display::{format_time, or_dash, some_or_dash};
use runtime::RealClock;
use serde::Serialize;
use types::to_millis;
use wire::{v1, v1::secret_edit::Edit};
use zeroize::Zeroizing;

use super::{
    deletion, fetch, imports, readers, rollouts,
    secret_rows::{self, SecretRow},
    secret_writes::{self, Written, list_scopes},
    usage,
};

#[derive(Serialize)]
struct VersionRow {
    version: u64,
    tag: String,
    created: String,
    pointers: Vec<&'static str>,
    author: Option<String>,
}

pub(super) async fn run(session: &Session, command: SecretCommand) -> Result<(), Failure> {
    let client = session.control()?;
    let wanted = match &command {
        SecretCommand::Show { secret }
        | SecretCommand::Versions { secret }
        | SecretCommand::Edit { secret, .. }
        | SecretCommand::Rollback { secret, .. }
        | SecretCommand::Delete { secret, .. }
        | SecretCommand::Rotate { secret, .. } => session.secret(secret).ok(),
        _ => None,
    };

    match (Box::pin(dispatch(session, client.clone(), command)).await, wanted) {
        (Err(failure), Some(v1::SecretRef { account, store, secret })) if failure.reason() == Some("no_secret") => {
            let known = fetch::secrets(&client, &v1::StoreRef { account, store }).await.unwrap_or_default();
            Err(failure.with_near_names(&secret, known.into_iter().map(|known| known.name)))
        }
        (result, _) => result,
    }
}

async fn dispatch(session: &Session, client: Client, command: SecretCommand) -> Result<(), Failure> {
    match command {
        SecretCommand::Rotate { secret, condition, leaked, wait } => {
            super::rotators::rotate(session, &client, &secret, condition.into_etag(), leaked, wait).await
        }
        SecretCommand::Create { secret, scopes, comment, expires, rotate_every, plain, json_object, value, wait } => {
            let v1::SecretRef { account, store, secret: name } = session.secret(&secret)?;
            if store.is_empty() {
                return Err(Failure::usage("a new secret needs a store and a name: STORE/NAME"));
            }

            let reminder = parse_reminder(session, expires.as_deref(), rotate_every.as_deref())?;
            let value =
                value::read_or_generate(&value, &format!("value of {secret}"), session.global.timeout, |message| {
                    session.out.say(message)
                })?;
            let put = v1::SecretPut {
                name,
                value: value.to_vec(),
                scopes: list_scopes(scopes),
                comment: display::non_empty(comment),
                plain,
                json_object,
                reminder,
                ..Default::default()
            };
            let written = secret_writes::create(&client, v1::StoreRef { account, store }, put).await?;
            print_when_live(session, &client, written.secret, wait, written.receipt).await
        }
        SecretCommand::Set {
            secret,
            condition,
            leave_outdated,
            scopes,
            comment,
            plain,
            field,
            value,
            staging,
            wait,
        } => {
            let remove_field = field.remove_field.is_some();
            let field = choose_field(field)?;
            let reference = session.secret(&secret)?;
            if !scopes.is_empty() {
                usage::warn_of_secret(session, &client, &reference, &scopes).await?;
            }

            // Report a misspelt name before a person types the value.
            if std::io::stdin().is_terminal() {
                find_secret_to_set(&client, &reference).await?;
            }

            let value = if remove_field {
                Zeroizing::default()
            } else {
                let part = field.as_ref().map(|field| format!("{field} in ")).unwrap_or_default();
                let prompt = format!("new value of {part}{secret}");
                value::read_or_generate(&value, &prompt, session.global.timeout, |message| session.out.say(message))?
            };

            // Without `--cas`, the server rejects a field write that would end the rollout of other secrets.
            let found = find_secret_to_set(&client, &reference).await?;
            if condition.cas.is_some() || field.is_none() {
                rollouts::warn_of_siblings(session, &client, &reference).await;
            }

            let put = v1::SecretPut {
                value: value.to_vec(),
                // The server takes this as the confirmation that a field write may end a rollout.
                expect_version: (field.is_some() && condition.cas.as_ref() == Some(&found.etag))
                    .then(|| found.version_to_replace()),
                etag: condition.into_etag(),
                scopes: list_scopes(scopes),
                comment,
                plain,
                field,
                remove_field,
                ..Default::default()
            };
            let plan = rollouts::choose_plan(&staging);
            let request = v1::WriteSecretsRequest { put: vec![put], plan, leave_outdated, ..Default::default() };
            let written = secret_writes::update(session, &client, found, request).await?;
            print_new_value(session, &client, written, wait).await
        }
        SecretCommand::Edit {
            secret,
            condition,
            scopes,
            add_scopes,
            remove_scopes,
            comment,
            expires,
            rotate_every,
            json_object,
            wait,
        } => {
            let list = |scopes: Vec<String>| (!scopes.is_empty()).then_some(v1::ScopeList { scopes });
            let expires_ms = expires
                .as_deref()
                .map(|text| if text == NEVER { Ok(0) } else { parse_expiry(session, text) })
                .transpose()?;
            let rotate_every_ms = rotate_every
                .as_deref()
                .map(|text| if text == NEVER { Ok(0) } else { parse_rotation(text) })
                .transpose()?;

            let edits = [
                list(scopes).map(Edit::Scopes),
                comment.map(Edit::Comment),
                expires_ms.map(Edit::ExpiresMs),
                rotate_every_ms.map(Edit::RotateEveryMs),
                list(remove_scopes).map(Edit::RemoveScopes),
                list(add_scopes).map(Edit::AddScopes),
                json_object.map(Edit::JsonObject),
            ];
            let edits = edits.into_iter().flatten().collect();
            let reply = edit_secret(session, &client, session.secret(&secret)?, condition.into_etag(), edits).await?;
            print_when_live(session, &client, reply.secret.unwrap_or_default(), wait, reply.receipt).await
        }
        SecretCommand::List { store, search, unused_for, deleted, plain } => {
            let filter =
                v1::SecretFilter { search: search.unwrap_or_default(), unused_for_ms: unused_for.map(to_millis) };
            secret_rows::list(session, &client, store.as_deref(), filter, deleted, plain).await
        }
        SecretCommand::Show { secret } => {
            let mut rows = [SecretRow::from(fetch::secret(&client, session.secret(&secret)?).await?)];
            secret_rows::add_values(session, &client, &mut rows).await?;
            rows[0].print(session)
        }
        SecretCommand::Versions { secret } => list_versions(session, &client, &secret).await,
        SecretCommand::Usage(arguments) => usage::run(session, &client, &arguments).await,
        SecretCommand::Import(arguments) => imports::run(session, &client, *arguments).await,
        SecretCommand::Copy { source, target, scopes, wait } => {
            copy_secret(session, &client, &source, &target, scopes, wait).await
        }
        SecretCommand::Rollback { secret, condition, to, wait } => {
            roll_back(session, &client, &secret, condition.into_etag(), to, wait).await
        }
        SecretCommand::Delete { secret, condition, force, yes, wait } => {
            delete_secret(session, &client, &secret, condition.into_etag(), force, yes, wait).await
        }
        SecretCommand::Undelete { secret, condition, wait } => {
            let secret = Some(session.secret(&secret)?);
            let request = v1::UndeleteSecretRequest { secret, etag: condition.into_etag(), ..Default::default() };
            let reply = client.undelete_secret(request).await?;
            print_when_live(session, &client, reply.secret.unwrap_or_default(), wait, reply.receipt).await
        }
        SecretCommand::Destroy { secret, condition, exact, force, yes, wait } => {
            let version = exact.unwrap_or(0);
            let request =
                v1::DestroySecretRequest { version, force, etag: condition.into_etag(), ..Default::default() };
            destroy_secret(session, &client, &secret, request, yes, wait).await
        }
    }
}

fn parse_reminder(
    session: &Session,
    expires: Option<&str>,
    rotate_every: Option<&str>,
) -> Result<Option<v1::Reminder>, Failure> {
    let expires_ms = expires.map(|text| parse_expiry(session, text)).transpose()?.unwrap_or(0);
    let rotate_every_ms = rotate_every.map(parse_rotation).transpose()?.unwrap_or(0);
    let reminder = v1::Reminder { expires_ms, rotate_every_ms };
    Ok((reminder != v1::Reminder::default()).then_some(reminder))
}

/// Returns the field that `secret set` changes or removes, if any.
fn choose_field(arguments: FieldArgs) -> Result<Option<String>, Failure> {
    // This is the syntax of `vault kv patch`. It would add a field with the value in its name.
    if arguments.field.as_ref().is_some_and(|field| field.contains('=')) {
        return Err(Failure::usage("--field takes only a name: pipe the value in, or use --file or --generate"));
    }
    Ok(arguments.field.or(arguments.remove_field))
}

/// Prints a secret with a new value, and reports on its rollout if the write has started one.
async fn print_new_value(session: &Session, client: &Client, written: Written, wait: bool) -> Result<(), Failure> {
    let Written { secret, receipt, rollout } = written;
    let Some(rollout) = rollout else {
        return print_when_live(session, client, secret, wait, receipt).await;
    };

    let rollout_result = rollouts::report_or_follow(session, client, rollout, &secret, wait).await;
    let latest =
        if wait { fetch::secret(client, session.secret_by_id(&secret)?).await.unwrap_or(secret) } else { secret };
    SecretRow::from(latest).print(session)?;
    rollout_result
}

/// If the secret does not exist, the error suggests similar names in its store, and the command that creates it.
async fn find_secret_to_set(client: &Client, wanted: &v1::SecretRef) -> Result<v1::Secret, Failure> {
    let v1::SecretRef { account, store, secret: name } = wanted;
    let error = match fetch::secret(client, wanted.clone()).await {
        Err(error) if error.error.reason == "no_secret" && !store.is_empty() => error,
        result => return Ok(result?),
    };

    // Suggestions are optional, so ignore a failure to list the store.
    let known = fetch::secrets(client, &v1::StoreRef { account: account.clone(), store: store.clone() }).await;
    let guess = cli_core::suggest_near_names(name, known.into_iter().flatten().map(|known| known.name));
    let guess = guess.map(|question| question + " ").unwrap_or_default();
    let advice = format!("{guess}To add a new secret, use `cinnabar secret create {store}/{name}`.");
    Err(Failure::with_advice(&error, &advice))
}

async fn list_versions(session: &Session, client: &Client, secret: &str) -> Result<(), Failure> {
    let request = v1::ListVersionsRequest { secret: Some(session.secret(secret)?) };
    let versions = client.list_versions(request).await?.versions;

    let rows: Vec<VersionRow> = versions.iter().map(version_row).collect();
    session.out.rows(&["version", "created", "pointers", "author"], &rows, |row| {
        vec![
            row.version.to_string(),
            row.created.clone(),
            or_dash(&row.pointers.join(", ")),
            some_or_dash(row.author.as_ref()),
        ]
    })
}

async fn roll_back(
    session: &Session,
    client: &Client,
    secret: &str,
    etag: String,
    to: RollbackTarget,
    wait: bool,
) -> Result<(), Failure> {
    // Going to the staged version promotes its rollout.
    let staged = fetch::secret(client, session.secret(secret)?).await.map_or(0, |found| found.staged_version);
    if staged != 0 && !matches!(to, RollbackTarget::Version(version) if version == staged) {
        rollouts::warn_of_siblings(session, client, &session.secret(secret)?).await;
    }

    let (pointer_move, version) = match to {
        RollbackTarget::Version(version) => (v1::PointerMove::Rollback, version),
        RollbackTarget::Previous => (v1::PointerMove::Revert, 0),
    };
    let request = v1::MovePointerRequest {
        secret: Some(session.secret(secret)?),
        r#move: pointer_move.into(),
        version,
        etag,
        ..Default::default()
    };
    let reply = client.move_pointer(request).await?;
    print_when_live(session, client, reply.secret.unwrap_or_default(), wait, reply.receipt).await
}

async fn destroy_secret(
    session: &Session,
    client: &Client,
    secret: &str,
    request: v1::DestroySecretRequest,
    yes: bool,
    wait: bool,
) -> Result<(), Failure> {
    let version = Some(request.version).filter(|version| *version > 0);
    let description = match version {
        Some(version) => format!("version {version} of {secret}"),
        None => format!("the deleted secret {secret}"),
    };

    if version.is_some()
        && fetch::secret(client, session.secret(secret)?).await.is_ok_and(|found| version == Some(found.staged_version))
    {
        rollouts::warn_of_siblings(session, client, &session.secret(secret)?).await;
    }
    session.confirm(&format!("destroying {description}"), yes)?;

    let secret = session.secret(secret)?;
    let store = if secret.store.is_empty() {
        None
    } else {
        Some(v1::StoreRef { account: secret.account.clone(), store: secret.store.clone() })
    };
    let reply = client.destroy_secret(v1::DestroySecretRequest { secret: Some(secret), ..request }).await?;

    session.out.say(&format!("destroyed {description}"));
    super::backups::explain_retention(session, client).await;
    session.wait_for_store_if(wait, client, store, reply.receipt).await
}

async fn copy_secret(
    session: &Session,
    client: &Client,
    source: &str,
    target: &str,
    scopes: Vec<String>,
    wait: bool,
) -> Result<(), Failure> {
    let source = session.secret(source)?;
    let target = session.secret(target)?;
    if target.store.is_empty() {
        return Err(Failure::usage("a copy needs a store and a name: STORE/NEW-NAME"));
    }

    if target.store != source.store {
        // Fetch the source secret to learn whether the target is in another store. Comparing the arguments is not
        // enough, because each may be a name or an id.
        let found = fetch::secret(client, source.clone()).await?;
        if target.store != found.store_id && target.store != found.store_name {
            let request = v1::CopySecretsRequest {
                source: Some(session.store(&found.store_id)?),
                target: target.store,
                secrets: vec![found.id],
                name: target.secret,
                scopes: list_scopes(scopes),
                ..Default::default()
            };
            let mut reply = client.copy_secrets(request).await?;
            return print_when_live(session, client, reply.secrets.pop().unwrap_or_default(), wait, reply.receipt)
                .await;
        }
    }

    let request =
        v1::DuplicateSecretRequest { source: Some(source), name: target.secret, scopes, ..Default::default() };
    let reply = client.duplicate_secret(request).await?;
    print_when_live(session, client, reply.secret.unwrap_or_default(), wait, reply.receipt).await
}

/// The option value that removes a reminder.
const NEVER: &str = "never";

/// Parses a date, a timestamp, or a duration from now.
fn parse_expiry(session: &Session, text: &str) -> Result<u64, Failure> {
    if let Ok(after) = humantime::parse_duration(text).map(to_millis)
        && after > 0
    {
        return Ok(RealClock::wall_millis().saturating_add(after));
    }

    let time = runtime::parse_time(text).map_err(|error| {
        Failure::usage(format!("--expires {error}. It also accepts a duration from now, such as 90d"))
    })?;
    if time.get() <= RealClock::wall_millis() {
        session.out.say("warning: --expires is in the past, so the secret is already overdue");
    }

    // Return at least 1, because 0 in a request means "no reminder".
    Ok(time.get().max(1))
}

fn parse_rotation(text: &str) -> Result<u64, Failure> {
    match option_values::parse_duration(text).map(to_millis) {
        Ok(0) => {
            Err(Failure::usage("--rotate-every is 0: specify an interval such as 90d, or `never` with `secret edit`"))
        }
        every => every.map_err(|error| Failure::usage(format!("--rotate-every is {error}"))),
    }
}

async fn edit_secret(
    session: &Session,
    client: &Client,
    secret: v1::SecretRef,
    etag: String,
    edits: Vec<Edit>,
) -> Result<v1::EditSecretReply, Failure> {
    let edits_scopes =
        edits.iter().any(|edit| matches!(edit, Edit::Scopes(_) | Edit::AddScopes(_) | Edit::RemoveScopes(_)));
    let edits = edits.into_iter().map(Into::into).collect();
    let request = v1::ChangeSecretRequest { secret: Some(secret), edits, etag, ..Default::default() };

    if edits_scopes {
        usage::warn_of_edits(session, client, request.secret.clone(), request.edits.clone()).await?;
    }
    Ok(client.change_secret(request).await?)
}

/// Prints a secret after a write. With `wait`, it first waits until the change is live at every edge, so that the
/// printed status is up to date. If the time runs out, it still prints the secret, because the write has succeeded.
async fn print_when_live(
    session: &Session,
    client: &Client,
    written: v1::Secret,
    wait: bool,
    receipt: Option<v1::Receipt>,
) -> Result<(), Failure> {
    if !wait {
        return SecretRow::from(written).print(session);
    }

    let store = Some(v1::StoreRef { account: session.account()?, store: written.store_id.clone() });
    let waited = session.wait_live(client, store.filter(|store| !store.store.is_empty()), receipt).await;
    let latest = fetch::secret(client, session.secret_by_id(&written)?).await.unwrap_or(written);
    SecretRow::from(latest).print(session)?;
    waited
}

fn version_row(version: &v1::SecretVersion) -> VersionRow {
    let pointers = [
        (version.current, "current"),
        (version.previous, "previous"),
        (version.candidate, "candidate"),
        (version.dropped_until_ms > 0, "dropped"),
    ];
    let pointers = pointers.into_iter().filter_map(|(is_set, name)| is_set.then_some(name)).collect();

    VersionRow {
        version: version.version,
        tag: format!("{:016x}", version.tag),
        created: format_time(version.created_ms),
        pointers,
        author: display::non_empty(version.author.clone()),
    }
}

async fn delete_secret(
    session: &Session,
    client: &Client,
    secret: &str,
    etag: String,
    force: bool,
    yes: bool,
    wait: bool,
) -> Result<(), Failure> {
    let found = fetch::secret(client, session.secret(secret)?).await?;
    let store = v1::StoreRef { account: session.account()?, store: found.store_id.clone() };
    let preview = deletion::preview(client, &store, vec![found.id.clone()]).await;

    // Describe who still uses the secret.
    let last_read = readers::describe_last_read(&readers::fetch_reads(client, &session.secret_by_id(&found)?).await);
    let missing = if last_read.is_some() { readers::describe_disconnected_edges(client).await } else { None };
    let consumers = usage::name_dependents(preview.as_ref());
    let is_bound =
        preview.as_ref().and_then(|preview| preview.dependents.as_ref()).is_some_and(|dependents| dependents.bound);
    let running = usage::holders::describe_running(client, session.secret_by_id(&found)?).await;
    let readers = [consumers, running, last_read, missing].into_iter().flatten().collect::<Vec<_>>().join(". ");

    if yes && !readers.is_empty() {
        session.out.say(&readers);
    }
    if !yes && is_bound && !force {
        // The cluster would reject the deletion, so do not prompt for confirmation.
        return Err(deletion::reject_without_force(&readers));
    }

    if found.staged_version != 0 {
        rollouts::warn_of_siblings(session, client, &session.secret_by_id(&found)?).await;
    }
    let description = deletion::describe_secret(secret, preview.as_ref());
    session
        .prompt_to_continue(&if readers.is_empty() { description } else { format!("{description}. {readers}") }, yes)?;

    let receipt = secret_writes::delete(session, client, store.clone(), found, etag, force).await?;

    session.out.say(&match &preview {
        Some(preview) if preview.kept == 0 => format!("permanently deleted {secret}"),
        _ => format!(
            "deleted {secret}; recover it with `cinnabar secret undelete {secret}` within the retention period \
             (see `cinnabar account quota show`)"
        ),
    });
    if let Some(losses) = preview.as_ref().and_then(deletion::describe_unreported_losses) {
        session.out.say(&losses);
    }

    session.wait_for_store_if(wait, client, Some(store), receipt).await
}
