//! Runs `secrets-store`, which has wrangler's commands and makes the same calls as `store` and `secret`.
//!
//! Without `--remote`, a command goes only to the `cinnabar dev` cluster on this machine, so a local test never reaches
//! production.

use std::{net::SocketAddr, time::Duration};

use cli_core::{
    AliasSecretCommand, AliasStoreCommand, Failure, Global, PageArgs, QuotaCommand, RemoteArgs, SecretArgs,
    SecretsStoreCommand, Session, ValueArgs, value,
};
use client::ClientError;
use wire::{ErrorKind, v1, v1::secret_edit::Edit};
use zeroize::Zeroizing;

use super::{
    fetch, quotas,
    secret_rows::SecretRow,
    secret_writes::{self, list_scopes},
    stores, usage,
};

/// `cinnabar dev` writes this context.
const DEV_CONTEXT: &str = "dev";
/// A cluster on this machine must accept a connection within this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) async fn run(session: &Session, command: SecretsStoreCommand) -> Result<(), Failure> {
    match command {
        SecretsStoreCommand::Quota { place } => {
            quotas::run(&open_session(session, place).await?, QuotaCommand::Show).await
        }
        SecretsStoreCommand::Store(command) => run_store(session, command).await,
        SecretsStoreCommand::Secret(command) => run_secret(session, command).await,
    }
}

/// Returns a session for the selected cluster. Fails if that cluster is `cinnabar dev` and it is not running.
async fn open_session(session: &Session, target: RemoteArgs) -> Result<Session, Failure> {
    if target.remote {
        let mut selected = Session::new(&session.global);
        selected.token_expires_in_ms = session.token_expires_in_ms.clone();
        if let (Ok(name), Ok(context)) = (selected.context_name(), selected.context()) {
            selected.out.say(&format!("context {name}, {}", context.control));
        }
        return Ok(selected);
    }

    if let Some(other) = session.global.context.as_deref().filter(|name| *name != DEV_CONTEXT) {
        let message = format!(
            "without --remote, this command uses only `cinnabar dev` on this machine. To use context {other:?}, \
             add --remote"
        );
        return Err(Failure::usage(message));
    }

    let selected = Session::new(&Global { context: Some(DEV_CONTEXT.into()), ..session.global.clone() });
    let has_others = selected.contexts().is_ok_and(|contexts| contexts.contexts.keys().any(|name| name != DEV_CONTEXT));
    let remote = if has_others { ", or add --remote" } else { "" };
    let reject = |why: &str| {
        let message =
            format!("without --remote, this command uses `cinnabar dev` on this machine, but {why}: start it{remote}");
        Failure::with_kind(ErrorKind::Unavailable, message)
    };

    let Ok(context) = selected.context() else { return Err(reject("it was never started here")) };
    let Some(address) = context.control.parse::<SocketAddr>().ok().filter(|address| address.ip().is_loopback()) else {
        return Err(Failure::usage(format!(
            "context {DEV_CONTEXT:?} is at {}, which is not this machine: add --remote",
            context.control
        )));
    };

    match tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(address)).await {
        Ok(Ok(_)) => Ok(selected),
        _ => Err(reject("it is not running")),
    }
}

async fn run_store(session: &Session, command: AliasStoreCommand) -> Result<(), Failure> {
    match command {
        AliasStoreCommand::Create { name, belongs, place } => {
            let session = open_session(session, place).await?;
            let request = stores::plan_store(&session, name, &belongs)?;
            let created = session.control()?.create_store(request).await?.store.unwrap_or_default();

            print_line(&session, &format!("✅ Created store! (Name: {}, ID: {})", created.name, created.id))?;
            if session.out.is_json() { session.out.json(&stores::StoreRow::from(created)) } else { Ok(()) }
        }
        AliasStoreCommand::List { page, place } => {
            let session = open_session(session, place).await?;
            let stores = fetch::stores(&session.control()?, &session.account()?).await?;
            let mut rows: Vec<_> = stores.into_iter().map(stores::StoreRow::from).collect();
            rows.sort_by(|a, b| a.name.cmp(&b.name));

            session.out.rows(&["name", "id", "accountid", "created", "modified"], select_page(&rows, page), |row| {
                vec![
                    row.name.clone(),
                    row.id.clone(),
                    row.account_id.clone(),
                    row.created.clone(),
                    row.modified.clone(),
                ]
            })
        }
        AliasStoreCommand::Delete { store, place } => {
            let session = open_session(session, place).await?;
            let request = v1::DeleteStoreRequest { store: Some(session.store(&store)?), ..Default::default() };
            let deleted = session.control()?.delete_store(request).await;
            deleted.map_err(|error| explain_rejected_delete(&session, error, &format!("store delete {store}")))?;
            print_line(&session, &format!("✅ Deleted store! (ID: {store})"))
        }
    }
}

async fn run_secret(session: &Session, command: AliasSecretCommand) -> Result<(), Failure> {
    match command {
        AliasSecretCommand::Create { store, name, scopes, comment, value, place } => {
            let session = open_session(session, place).await?;
            let value = read_value(&session, &value, &name)?;
            let put = v1::SecretPut {
                name,
                value: value.to_vec(),
                scopes: list_scopes(trim_scopes(scopes)),
                comment: display::non_empty(comment),
                ..Default::default()
            };

            let written = secret_writes::create(&session.control()?, session.store(&store)?, put).await?;
            print_written(&session, "Created", written.secret)
        }
        AliasSecretCommand::List { store, page, place } => {
            let session = open_session(session, place).await?;
            let client = session.control()?;
            let store = session.store(&store)?;
            let mut rows: Vec<_> = fetch::secrets(&client, &store).await?.into_iter().map(SecretRow::from).collect();
            rows.sort_by(|a, b| a.name.cmp(&b.name));

            session.out.rows(
                &["name", "id", "comment", "scopes", "status", "created", "modified"],
                select_page(&rows, page),
                |row| cells(row, false),
            )
        }
        AliasSecretCommand::Get { store, which, place } => {
            let session = open_session(session, place).await?;
            print_secret(
                &session,
                fetch::secret(&session.control()?, make_secret_ref(&session, &store, &which)?).await?,
            )
        }
        AliasSecretCommand::Update { store, which, scopes, comment, value, place } => {
            let session = open_session(session, place).await?;
            let reference = make_secret_ref(&session, &store, &which)?;
            let scopes = trim_scopes(scopes);
            if !scopes.is_empty() {
                usage::warn_of_secret(&session, &session.control()?, &reference, &scopes).await?;
            }

            let changed = update(&session, reference, scopes, comment, &value).await?;
            print_written(&session, "Updated", changed)
        }
        AliasSecretCommand::Delete { store, which, place } => {
            let session = open_session(session, place).await?;
            let reference = make_secret_ref(&session, &store, &which)?;
            let client = session.control()?;

            let found = fetch::secret(&client, reference).await?;
            let store = session.store(&found.store_id)?;
            let id = found.id.clone();
            let command = format!("secret delete {}/{}", found.store_name, found.name);

            let deleted = secret_writes::delete(&session, &client, store, found, String::new(), false).await;
            deleted.map_err(|error| explain_rejected_delete(&session, error, &command))?;
            print_line(&session, &format!("✅ Deleted secret! (ID: {id})"))
        }
        AliasSecretCommand::Duplicate { store, secret_id, name, new_name, scopes, comment, place } => {
            let (which, name) = parse_copy_names(secret_id, name, new_name)?;
            let session = open_session(session, place).await?;
            let source = Some(make_secret_ref(&session, &store, &which)?);
            let request =
                v1::DuplicateSecretRequest { source, name, scopes: trim_scopes(scopes), comment, ..Default::default() };
            let reply = session.control()?.duplicate_secret(request).await?;
            print_written(&session, "Duplicated", reply.secret.unwrap_or_default())
        }
    }
}

/// Explains a rejected deletion. `secrets-store` has no `--force`, so the message suggests the equivalent native
/// command, which has.
fn explain_rejected_delete(session: &Session, error: ClientError, command: &str) -> Failure {
    if error.kind() != ErrorKind::Precondition {
        return error.into();
    }

    let option =
        |flag: &str, value: &Option<String>| value.as_ref().map(|value| format!(" {flag} {value}")).unwrap_or_default();
    let context = option("-c", &session.global.context);
    let account = option("-a", &session.global.account);
    Failure::with_advice(&error, &format!("To delete it anyway: `cinnabar {command} --force{context}{account}`"))
}

/// Returns the source of a copy, and the copy's name. wrangler has `--secret-id ID --name NEW`, and
/// `--name OLD --new-name NEW` works too.
fn parse_copy_names(
    secret_id: Option<String>,
    name: Option<String>,
    new_name: Option<String>,
) -> Result<(SecretArgs, String), Failure> {
    match (secret_id, name, new_name) {
        (Some(id), Some(new), None) | (Some(id), None, Some(new)) => {
            Ok((SecretArgs { secret_id: Some(id), name: None }, new))
        }
        (None, Some(old), Some(new)) => Ok((SecretArgs { secret_id: None, name: Some(old) }, new)),
        _ => Err(Failure::usage(
            "specify the source and the new name: `--secret-id ID --name NEW`, or `--name OLD --new-name NEW`",
        )),
    }
}

/// Updates whichever of the value, scopes and comment are given, in one call.
async fn update(
    session: &Session,
    reference: v1::SecretRef,
    scopes: Vec<String>,
    comment: Option<String>,
    value: &ValueArgs,
) -> Result<v1::Secret, Failure> {
    let client = session.control()?;
    let keeps_value = value.value.is_none() && value.file.is_none() && (!scopes.is_empty() || comment.is_some());
    let scopes = list_scopes(scopes);

    if keeps_value {
        let edits = [scopes.map(Edit::Scopes), comment.map(Edit::Comment)];
        let edits = edits.into_iter().flatten().map(Into::into).collect();
        let request = v1::ChangeSecretRequest { secret: Some(reference), edits, ..Default::default() };
        return Ok(client.change_secret(request).await?.secret.unwrap_or_default());
    }

    let value = read_value(session, value, &reference.secret)?.to_vec();
    let found = fetch::secret(&client, reference).await?;
    let put = v1::SecretPut { value, scopes, comment, ..Default::default() };
    let request = v1::WriteSecretsRequest { put: vec![put], ..Default::default() };
    Ok(secret_writes::update(session, &client, found, request).await?.secret)
}

/// Reads a value from the argument (with a warning), a file, stdin or a prompt. Like wrangler, trims trailing
/// whitespace from text unless it comes from the argument.
fn read_value(session: &Session, arguments: &ValueArgs, name: &str) -> Result<Zeroizing<Vec<u8>>, Failure> {
    let warn_of_mistake = |value: &[u8]| {
        if let Some(warning) = value::find_hidden_part(value).or_else(|| import_file::locked::describe_locked(value)) {
            session.out.say(&format!("{warning}. The value is stored unchanged"));
        }
    };

    if let Some(value) = &arguments.value {
        session.out.say(
            "warning: the value is visible in the shell history and the process list; pipe it in instead: `printf \
             %s \"$VALUE\" | cinnabar secrets-store …`",
        );
        if value.is_empty() {
            return Err(Failure::usage("the value is empty"));
        }
        warn_of_mistake(value.as_bytes());
        return Ok(Zeroizing::new(value.clone().into_bytes()));
    }

    let mut value = value::read(arguments.file.as_deref(), &format!("value of {name}"), session.global.timeout)?;
    if let Ok(text) = std::str::from_utf8(&value) {
        let length = text.trim_end().len();
        if length < value.len() {
            session.out.say("removed trailing spaces and line breaks, as wrangler does");
            value.truncate(length);
        }
    }

    warn_of_mistake(&value);
    if value.is_empty() {
        Err(Failure::usage("the value is empty: the input had only spaces and line breaks"))
    } else {
        Ok(value)
    }
}

fn make_secret_ref(session: &Session, store: &str, which: &SecretArgs) -> Result<v1::SecretRef, Failure> {
    let secret = which.secret_id.clone().or_else(|| which.name.clone()).unwrap_or_default();
    Ok(v1::SecretRef { account: session.account()?, store: store.to_owned(), secret })
}

/// Trims whitespace around scopes, so that `a, b` works like `a,b`.
fn trim_scopes(scopes: Vec<String>) -> Vec<String> {
    scopes.into_iter().map(|scope| scope.trim().to_owned()).collect()
}

fn select_page<T>(rows: &[T], page: PageArgs) -> &[T] {
    let size = page.per_page.map_or(rows.len(), |size| size as usize).max(1);
    rows.chunks(size).nth(page.page as usize - 1).unwrap_or_default()
}

/// Prints the closing message that wrangler would print. JSON output omits it.
fn print_line(session: &Session, line: &str) -> Result<(), Failure> {
    if session.out.is_json() { Ok(()) } else { session.out.line(line) }
}

fn print_written(session: &Session, verb: &str, secret: v1::Secret) -> Result<(), Failure> {
    print_line(session, &format!("✅ {verb} secret! (ID: {})", secret.id))?;
    print_secret(session, secret)
}

fn print_secret(session: &Session, secret: v1::Secret) -> Result<(), Failure> {
    let row = SecretRow::from(secret);
    if session.out.is_json() {
        return session.out.json(&row);
    }

    session.out.rows(&["name", "id", "storeid", "comment", "scopes", "status", "created", "modified"], &[row], |row| {
        cells(row, true)
    })
}

fn cells(row: &SecretRow, with_store: bool) -> Vec<String> {
    let mut cells = vec![row.name.clone(), row.id.clone()];
    if with_store {
        cells.push(row.store_id.clone());
    }
    cells.extend([
        row.comment.clone(),
        row.scopes.join(", "),
        row.status.into(),
        row.created.clone(),
        row.modified.clone(),
    ]);
    cells
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_to_duplicate_is_selected_by_id_or_name() {
        let some = |text: &str| Some(text.to_owned());

        let (which, name) = parse_copy_names(some("id"), some("NEW"), None).unwrap();
        assert_eq!((which.secret_id.as_deref(), name.as_str()), (Some("id"), "NEW"));

        let (which, name) = parse_copy_names(None, some("OLD"), some("NEW")).unwrap();
        assert_eq!((which.name.as_deref(), name.as_str()), (Some("OLD"), "NEW"));

        let (which, name) = parse_copy_names(some("id"), None, some("NEW")).unwrap();
        assert_eq!((which.secret_id.as_deref(), name.as_str()), (Some("id"), "NEW"));

        for (id, name, new) in [
            (some("id"), None, None),
            (None, some("A"), None),
            (None, None, some("A")),
            (some("i"), some("A"), some("B")),
        ] {
            assert!(parse_copy_names(id, name, new).is_err());
        }
    }

    #[test]
    fn page_past_the_end_is_empty() {
        let rows = [1, 2, 3];
        let page = |page, per_page| PageArgs { page, per_page };

        assert_eq!(select_page(&rows, page(1, None)), [1, 2, 3]);
        assert_eq!(select_page(&rows, page(2, None)), [0; 0]);
        assert_eq!(select_page(&rows, page(2, Some(2))), [3]);
        assert_eq!(select_page(&rows[..0], page(1, Some(10))), [0; 0]);
    }
}
