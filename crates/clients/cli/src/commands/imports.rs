//! Runs `secret import`, which writes many secrets with one command.

mod update;
mod vault;
mod write;

use std::{collections::BTreeMap, path::Path};

use cli_core::{Context, Contexts, Failure, ImportArgs, Output, Session, value};
use client::Client;
use display::{ImportSize, format_scopes, non_empty, or_dash, some_or_dash};
use import_file::{Entry, fields::Fields, locked};
use serde::Serialize;
use wire::{ErrorKind, parse::SCOPES_NONE, v1};
use zeroize::Zeroizing;

pub(super) use self::write::{TOO_LARGE_FOR_PROPOSAL, count_first_call, find_unchanged};
use super::{fetch, secret_writes::list_scopes, usage};
use crate::import::{
    self,
    api::{self, Api, RemoteSecret},
};

/// Cloudflare API clients read their token from this variable.
const API_TOKEN: &str = "CLOUDFLARE_API_TOKEN";

const SCOPE_NOTE: &str =
    "--scope applies only to new secrets. Existing secrets keep their scopes unless the file sets others";

/// The name of the permission that allows no changes.
const READ_ONLY: &str = "read";

#[derive(Serialize)]
struct ImportRow {
    name: String,
    action: Action,
    scopes: Vec<String>,
    comment: String,
    id: Option<String>,
    version: Option<u64>,
    /// Whether the secret gets a new value, scopes or comment. `None` if the values were not compared.
    changed: Option<bool>,
    /// What the table shows instead of the action.
    #[serde(skip)]
    label: Option<&'static str>,
}

/// The action for a secret, done or planned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Create,
    Set,
    /// The secret exists, and `--update` was not given. Or the app already gets the value from a shared store.
    Exists,
    Delete,
}

impl Action {
    fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Set => "set",
            Self::Exists => "exists",
            Self::Delete => "delete",
        }
    }
}

pub(super) async fn run(session: &Session, client: &Client, arguments: ImportArgs) -> Result<(), Failure> {
    if let Some(directory) = &arguments.from_vault {
        session.forbid_proposal("an import from Vault makes several: import into another environment, and promote")?;
        return vault::import_mount(session, client, &arguments, directory).await;
    }

    if !arguments.from_file.is_empty() {
        let entries =
            import::read_value_files(&arguments.from_file, session.global.timeout, |message| session.out.say(message))?;
        check_import(&arguments, &entries)?;
        return import_entries(session, client, &arguments, entries, None).await.map(drop);
    }

    let source = match &arguments.from_api {
        Some(url) => Some(list_remote_secrets(session, &arguments, url).await?),
        None => None,
    };
    let read_options = arguments.reading.into();
    let file =
        arguments.file.as_deref().map(|file| import::read(file, read_options, session.global.timeout)).transpose()?;
    let (entries, bytes) = file.map(|file| (file.entries, file.bytes)).unzip();

    let entries = match (source, entries) {
        (Some(source), None) => return show_names(session, source),
        (Some(source), Some(values)) => match_values(session, source, values)?,
        (None, Some(entries)) => entries,
        (None, None) => return Err(Failure::usage("specify a file, or - for stdin")),
    };

    review_file(session, &arguments, &entries)?;
    import_entries(session, client, &arguments, entries, bytes.as_deref().map(Vec::as_slice)).await.map(drop)
}

/// Rejects, prompts or warns about entries that the user probably did not mean to store.
pub(super) fn review_file(session: &Session, arguments: &ImportArgs, entries: &[Entry]) -> Result<(), Failure> {
    check_import(arguments, entries)?;

    for Entry { name, value, .. } in entries {
        if let Some(warning) = value::find_hidden_part(value) {
            session.out.say(&format!("{name}: {warning}. The value is stored unchanged"));
        }
    }

    let empty: Vec<_> = entries.iter().filter(|entry| entry.value.is_empty()).map(|entry| entry.name.clone()).collect();
    if !empty.is_empty() {
        session.out.say(&format!(
            "these have no value, and become empty variables if they are new: {}. --skip-empty leaves them out",
            types::join_first(&empty, NAMES_SHOWN)
        ));
    }

    if !arguments.plain.is_empty() {
        session.out.say(&format!(
            "marked as plain, for anyone with a role in the store to read: {}",
            arguments.plain.join(", ")
        ));
    }

    if import_file::is_one_credential(entries) {
        let prompt = format!(
            "this file looks like a single credential; to store it whole, use `cinnabar secret create STORE/NAME \
             --file FILE`. Importing it splits it into {} secrets",
            entries.len()
        );
        if arguments.dry_run { session.out.say(&prompt) } else { session.prompt_to_continue(&prompt, arguments.yes)? }
    }
    Ok(())
}

/// Validates `--scope`, `--comment`, and each entry's value and scopes locally, so that a dry run reports these errors
/// too.
fn check_import(arguments: &ImportArgs, entries: &[Entry]) -> Result<(), Failure> {
    if !arguments.yes
        && let Some(cause) = locked::explain_locked_values(entries)
    {
        return Err(Failure::usage(format!(
            "nothing was done, because {cause}. To store these values literally, add --yes"
        )));
    }

    if let Some(index) = arguments.plain.iter().position(|name| entries.iter().all(|entry| entry.name != *name)) {
        return Err(Failure::usage(format!(
            "--plain: name number {} has no value in the file, so nothing was done",
            index + 1
        )));
    }

    wire::parse::new_scopes("scopes", &arguments.scopes)
        .map_err(|error| Failure::usage(format!("--scope: {}", error.reason)))?;
    types::Comment::new(arguments.comment.as_str()).map_err(|error| Failure::usage(format!("--comment: {error}")))?;

    for entry in entries {
        let scopes = entry.scopes.clone().map(to_request_scopes).unwrap_or_default();
        wire::parse::new_scopes("scopes", &scopes).map_err(|error| {
            Failure::usage(format!(
                "{}: {}. Change its scopes in the file, or omit this secret",
                entry.name, error.reason
            ))
        })?;
    }
    Ok(())
}

/// Lists the secrets of a store behind an API.
async fn list_remote_secrets(
    session: &Session,
    arguments: &ImportArgs,
    url: &str,
) -> Result<Vec<RemoteSecret>, Failure> {
    let token = read_api_token(session, arguments, url)?;
    let api = Api::new(url, arguments.ca.as_deref(), token)?;

    let text = |part: &Option<String>| part.clone().unwrap_or_default();
    let remote =
        api.secrets(&text(&arguments.from_account), &text(&arguments.from_store), session.global.timeout).await?;
    if remote.is_empty() {
        return Err(Failure::failed("the source store has no secrets: nothing was done"));
    }
    Ok(remote)
}

/// Reads the API's token from a file, the environment or a prompt, never from an argument.
fn read_api_token(session: &Session, arguments: &ImportArgs, url: &str) -> Result<Zeroizing<String>, Failure> {
    let stdin = Path::new("-");
    let token_file = arguments.api_token_file.as_deref();
    let values_from_stdin = arguments.file.as_deref() == Some(stdin);

    if token_file.is_none()
        && let Some(token) = runtime::text_variable(API_TOKEN)
    {
        let token = Zeroizing::new(token.trim().to_owned());
        if is_for_another_server(&token, &session.contexts()?, url) {
            return Err(Failure::usage(format!(
                "{API_TOKEN} contains a Cinnabar token, which is never sent to another server: pass the source \
                 API's token with --api-token-file FILE"
            )));
        }
        return Ok(token);
    }

    if values_from_stdin && token_file.is_none_or(|token_file| token_file == stdin) {
        return Err(Failure::usage(format!(
            "stdin is already used for the values: pass the API token in a file (--api-token-file FILE) or in \
             {API_TOKEN}"
        )));
    }

    let bytes = value::read(token_file, "API token", session.global.timeout)?;
    let text = std::str::from_utf8(&bytes).map_err(|_| Failure::usage("the API token is not text"))?;
    Ok(Zeroizing::new(text.trim().to_owned()))
}

/// Whether `token` is an operator token that no context holds for the server at `url`. Such a token must not be sent.
/// It can end up in `CLOUDFLARE_API_TOKEN` because `context env` exports it there.
fn is_for_another_server(token: &str, contexts: &Contexts, url: &str) -> bool {
    let server = api::host_and_port(url);
    let matches_server = |context: &Context| {
        context.token == token && context.addresses().iter().any(|one| Some(one) == server.as_ref())
    };
    token.starts_with(types::prefixes::OPERATOR_TOKEN) && !contexts.contexts.values().any(matches_server)
}

/// Pairs the source store's secrets with the values from a file. Fails if any secret has no value.
fn match_values(session: &Session, source: Vec<RemoteSecret>, values: Vec<Entry>) -> Result<Vec<Entry>, Failure> {
    let mut values: BTreeMap<String, Entry> = values.into_iter().map(|entry| (entry.name.clone(), entry)).collect();
    values.retain(|_, entry| !entry.value.is_empty());
    let missing: Vec<_> =
        source.iter().map(|remote| remote.name.as_str()).filter(|name| !values.contains_key(*name)).collect();
    if !missing.is_empty() {
        return Err(Failure::usage(format!("the file has no value for {}: nothing was done", missing.join(", "))));
    }

    let with_value = |remote: RemoteSecret| {
        let mut entry = values.remove(&remote.name)?;
        entry.scopes = entry.scopes.or(remote.scopes);
        entry.comment = entry.comment.or(remote.comment);
        Some(entry)
    };
    let mut entries: Vec<Entry> = source.into_iter().filter_map(with_value).collect();
    for entry in &mut entries {
        entry.built_from.retain(|name| !values.contains_key(name));
    }

    if !values.is_empty() {
        let names: Vec<_> = values.into_keys().collect();
        session.out.say(&format!("skipped (not in the source store): {}", names.join(", ")));
    }
    Ok(entries)
}

/// A secret without its value. As JSON, a list of these is an import file that a person can fill in.
#[derive(Serialize)]
struct BlankSecret {
    name: String,
    value: &'static str,
    /// `None` inherits the store's scopes.
    scopes: Option<Vec<String>>,
    comment: String,
}

fn show_names(session: &Session, source: Vec<RemoteSecret>) -> Result<(), Failure> {
    let blank = |remote: RemoteSecret| BlankSecret {
        name: remote.name,
        value: "",
        scopes: remote.scopes,
        comment: remote.comment.unwrap_or_default(),
    };
    let rows: Vec<_> = source.into_iter().map(blank).collect();

    session.out.rows(&["name", "scopes", "comment"], &rows, |row| {
        let scopes =
            row.scopes.as_ref().map_or_else(|| "(inherited)".to_owned(), |scopes| format_scopes(scopes, false));
        vec![row.name.clone(), scopes, or_dash(&row.comment)]
    })?;

    session.out.say(
        "nothing was written because the API does not return values. Put the values in a file and pass it after \
         the store name. Use --format json to print a template for that file",
    );
    Ok(())
}

/// `file` is the text that the entries came from, which may be an export.
pub(super) async fn import_entries(
    session: &Session,
    client: &Client,
    arguments: &ImportArgs,
    entries: Vec<Entry>,
    file: Option<&[u8]>,
) -> Result<Option<v1::Receipt>, Failure> {
    let store = session.store(&arguments.store)?;
    let names: Vec<_> = entries.iter().map(|entry| entry.name.clone()).collect();
    let stored = fetch::named_secrets(client, &store, &names).await?;
    let stored: BTreeMap<_, _> = stored.into_iter().map(|secret| (secret.name.clone(), secret)).collect();

    let quiet = &session.control_without_warnings()?;
    let import = update::Import { session, client, quiet, arguments, store: &store, stored: &stored };
    if arguments.update {
        if let Some(outcome) = import.update(&entries, file).await? {
            return Ok(outcome.receipt);
        }
    } else if arguments.dry_run && stored.is_empty() {
        import.rehearse_creation(&entries).await?;
    }

    let max_value_len = entries.iter().map(|entry| entry.value.len()).max().unwrap_or_default();
    let (mut existing, new_secrets): (Vec<_>, Vec<_>) =
        entries.into_iter().partition(|entry| stored.contains_key(&entry.name));
    let total = existing.len() + new_secrets.len();
    let size = ImportSize::new(new_secrets.iter().map(Entry::measure), max_value_len);
    if arguments.update && !arguments.reading.force_empty {
        keep_values_of_empty(session, &mut existing);
    }

    let puts = new_secrets.iter().chain(&existing).map(|entry| guard_put(entry, arguments, stored.get(&entry.name)));
    let calls = write::split_into_calls(&store, puts.collect(), arguments)?;

    if arguments.dry_run || calls.len() > 1 {
        check_quota(client, &store.account, size).await?;
    }

    if arguments.update {
        check_types(arguments, &stored, &existing)?;
        warn_of_side_effects(session, client, arguments, &store, &stored, &existing).await?;
    }

    if arguments.dry_run {
        if client.who_am_i(v1::WhoAmIRequest {}).await.is_ok_and(|me| me.permission == READ_ONLY) {
            session.out.say("this token is read-only; the actual import needs a token with edit permission");
        }
        write::warn_if_split(session, &calls)?;
        let store_scopes = fetch::store(client, store).await?.scopes;
        show_plan(session, arguments, &stored, &store_scopes, &existing, &new_secrets)?;
        return Ok(None);
    }

    if !arguments.update && !existing.is_empty() {
        let message = format!(
            "{}, so nothing was written. Use --update to overwrite them or to resume an interrupted import",
            describe_existing(&existing, total)
        );
        return Err(Failure::with_kind(ErrorKind::AlreadyExists, message));
    }
    if !existing.is_empty() && !arguments.scopes.is_empty() {
        session.out.say(SCOPE_NOTE);
    }

    write::warn_if_split(session, &calls)?;
    let receipt = write::send_calls(session, client, &store, calls, arguments.wait).await?;
    session.wait_for_store_if(arguments.wait && receipt.is_some(), client, Some(store), receipt).await?;
    Ok(receipt)
}

/// Removes the updates that would blank a value. In a file that people share, `NAME=` usually means "not filled in".
fn keep_values_of_empty(session: &Session, updates: &mut Vec<Entry>) {
    let kept: Vec<_> = updates.extract_if(.., |entry| entry.value.is_empty()).map(|entry| entry.name).collect();
    if !kept.is_empty() {
        session.out.warn(&format!(
            "these are empty in the file, and keep their existing values: {}. --force-empty blanks them",
            types::join_first(&kept, NAMES_SHOWN)
        ));
    }
}

/// Checks the secrets that `--update` would overwrite.
fn check_types(
    arguments: &ImportArgs,
    stored: &BTreeMap<String, v1::Secret>,
    existing: &[Entry],
) -> Result<(), Failure> {
    // An import cannot turn a secret into a plain variable, or the reverse.
    if let Some(Entry { name, .. }) =
        existing.iter().find(|entry| stored[&entry.name].plain != arguments.plain.contains(&entry.name))
    {
        return Err(reject_type(name, stored[name].plain));
    }

    // The server checks this too, but not in a dry run, and not before the first part of a large import.
    for Entry { name, value, .. } in existing.iter().filter(|entry| stored[&entry.name].json_object) {
        if let Err(problem) = Fields::parse(value) {
            return Err(Failure::usage(format!(
                "nothing was written, because {name} is marked as a JSON object, but its new value {problem}"
            )));
        }
    }
    Ok(())
}

fn reject_type(name: &str, is_plain: bool) -> Failure {
    let advice =
        if is_plain { "a plain variable: if its value is not secret, add it to" } else { "a secret: remove it from" };
    Failure::with_kind(ErrorKind::Precondition, format!("nothing was written, because {name} is {advice} --plain"))
}

/// Warns about the rollouts that overwriting `existing` would end, and the consumers that would lose access.
async fn warn_of_side_effects(
    session: &Session,
    client: &Client,
    arguments: &ImportArgs,
    store: &v1::StoreRef,
    stored: &BTreeMap<String, v1::Secret>,
    existing: &[Entry],
) -> Result<(), Failure> {
    let in_rollout: Vec<&str> = existing
        .iter()
        .filter(|entry| stored[&entry.name].staged_version != 0)
        .map(|entry| entry.name.as_str())
        .collect();
    if !in_rollout.is_empty() {
        super::rollouts::warn_of_cancellations(session, client, &store.store, Some(&in_rollout)).await;
    }

    warn_of_lost_scopes(session, client, arguments, store, stored, existing).await
}

/// Warns about consumers that would lose access to existing secrets under the file's scopes.
async fn warn_of_lost_scopes(
    session: &Session,
    client: &Client,
    arguments: &ImportArgs,
    store: &v1::StoreRef,
    stored: &BTreeMap<String, v1::Secret>,
    existing: &[Entry],
) -> Result<(), Failure> {
    let mut warnings = Vec::new();
    for entry in existing {
        let current = &stored[&entry.name];
        let Some(scopes) = entry.scopes.clone().filter(|new| current.scopes.iter().any(|old| !new.contains(old)))
        else {
            continue;
        };

        let secret =
            v1::SecretRef { account: store.account.clone(), store: store.store.clone(), secret: current.id.clone() };
        warnings.extend(
            usage::describe_import_loss(client, secret, v1::ScopeList { scopes: to_request_scopes(scopes) }).await,
        );
    }

    if warnings.is_empty() {
        Ok(())
    } else {
        usage::confirm_loss(session, &warnings.join(". "), arguments.yes || arguments.dry_run)
    }
}

/// Checks an import against the account's quota before anything is written. Skips the check if the caller lacks
/// permission to read the quota. The server enforces the quota either way.
pub(super) async fn check_quota(client: &Client, account: &str, size: ImportSize) -> Result<(), Failure> {
    let Ok(quota) = client.show_quota(v1::ShowQuotaRequest { account: account.to_owned() }).await else {
        return Ok(());
    };
    match display::describe_excess(&quota, size) {
        Some(excess) => Err(Failure::with_kind(ErrorKind::QuotaExceeded, excess)),
        None => Ok(()),
    }
}

/// The maximum number of secret names in a message.
const NAMES_SHOWN: usize = 10;

fn describe_existing(existing: &[Entry], total: usize) -> String {
    let names: Vec<_> = existing.iter().take(NAMES_SHOWN).map(|entry| entry.name.as_str()).collect();
    let more = if existing.len() > names.len() { ", …" } else { "" };
    format!("{} of {total} already exist ({}{more})", existing.len(), names.join(", "))
}

/// Converts an import file's scopes for a request. An empty list becomes `SCOPES_NONE`, because in a request an empty
/// list means "inherit the store's scopes".
fn to_request_scopes(scopes: Vec<String>) -> Vec<String> {
    if scopes.is_empty() { vec![SCOPES_NONE.to_owned()] } else { scopes }
}

pub(super) fn new_secret(entry: Entry, arguments: &ImportArgs) -> v1::NewSecret {
    v1::NewSecret {
        name: entry.name,
        value: entry.value.to_vec(),
        scopes: entry.scopes.map_or_else(|| arguments.scopes.clone(), to_request_scopes),
        comment: entry.comment.unwrap_or_else(|| arguments.comment.clone()),
        allow_empty: entry.value.is_empty(),
        built_from: entry.built_from,
        ..Default::default()
    }
}

/// `--scope` and `--comment` apply only to new secrets.
fn make_put(entry: &Entry, arguments: &ImportArgs, is_new: bool) -> v1::SecretPut {
    let mut put = v1::SecretPut {
        name: entry.name.clone(),
        value: entry.value.to_vec(),
        // A new value gets the scopes that the file gives it. With the old ones, more consumers could read it than the
        // file allows.
        scopes: entry.scopes.clone().map(to_request_scopes).and_then(list_scopes),
        comment: entry.comment.clone(),
        allow_empty: entry.value.is_empty(),
        plain: arguments.plain.contains(&entry.name),
        built_from: entry.built_from.clone(),
        defaults_for: entry.defaults_for.clone(),
        ..Default::default()
    };
    if is_new {
        put.scopes = put.scopes.or_else(|| list_scopes(arguments.scopes.clone()));
        put.comment = put.comment.or_else(|| non_empty(arguments.comment.clone()));
    }
    put
}

/// Builds a put that is conditional on what was read earlier, so that a concurrent write is not overwritten.
fn guard_put(entry: &Entry, arguments: &ImportArgs, stored: Option<&v1::Secret>) -> v1::SecretPut {
    match stored {
        Some(stored) => v1::SecretPut { etag: stored.etag.clone(), ..make_put(entry, arguments, false) },
        None => v1::SecretPut { must_not_exist: true, ..make_put(entry, arguments, true) },
    }
}

fn make_row(secret: v1::Secret, action: Action) -> ImportRow {
    // During a rollout, show the candidate's version number.
    let version = Some(secret.version_to_replace()).filter(|version| *version != 0);
    ImportRow {
        name: secret.name,
        action,
        scopes: secret.scopes,
        comment: secret.comment,
        id: non_empty(secret.id),
        version,
        changed: (action != Action::Set).then_some(action != Action::Exists),
        label: None,
    }
}

/// Returns the scopes that a secret gets from those of a request.
fn show_scopes(scopes: Vec<String>, store_scopes: &[String]) -> Vec<String> {
    match scopes.as_slice() {
        [] => store_scopes.to_vec(),
        [none] if none == SCOPES_NONE => Vec::new(),
        _ => scopes,
    }
}

fn show_plan(
    session: &Session,
    arguments: &ImportArgs,
    stored: &BTreeMap<String, v1::Secret>,
    store_scopes: &[String],
    existing: &[Entry],
    new_secrets: &[Entry],
) -> Result<(), Failure> {
    let action = if arguments.update { Action::Set } else { Action::Exists };
    let planned = new_secrets.iter().map(|entry| make_put(entry, arguments, true)).map(|new| ImportRow {
        name: new.name,
        action: Action::Create,
        scopes: show_scopes(new.scopes.unwrap_or_default().scopes, store_scopes),
        comment: new.comment.unwrap_or_default(),
        id: None,
        version: None,
        changed: Some(true),
        label: None,
    });

    let updated = existing.iter().filter_map(|entry| {
        let mut row = make_row(stored.get(&entry.name)?.clone(), action);
        if arguments.update {
            row.scopes =
                entry.scopes.clone().map_or(row.scopes, |scopes| show_scopes(to_request_scopes(scopes), store_scopes));
            row.comment = entry.comment.clone().unwrap_or(row.comment);
        }
        Some(row)
    });

    let rows: Vec<ImportRow> = planned.chain(updated).collect();
    print_rows(session.out, &rows)?;
    session.out.say("nothing was written: this was a dry run");

    if existing.is_empty() || arguments.update {
        return Ok(());
    }
    Err(Failure::with_kind(
        ErrorKind::AlreadyExists,
        format!(
            "{}, so nothing would be written. Use --update to overwrite them",
            describe_existing(existing, rows.len())
        ),
    ))
}

pub(super) fn print_created(out: Output, secrets: Vec<v1::Secret>) -> Result<(), Failure> {
    print_rows(out, &Vec::from_iter(secrets.into_iter().map(|secret| make_row(secret, Action::Create))))
}

fn print_rows(out: Output, rows: &[ImportRow]) -> Result<(), Failure> {
    out.rows(&["name", "action", "version", "scopes", "comment"], rows, |row| {
        vec![
            row.name.clone(),
            row.label.unwrap_or(row.action.name()).to_owned(),
            some_or_dash(row.version),
            or_dash(&row.scopes.join(",")),
            or_dash(&row.comment),
        ]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operator_token_is_sent_only_to_its_cluster() {
        let context =
            |control: &str, token: &str| Context { control: control.into(), token: token.into(), ..Context::default() };
        let contexts =
            [("one".to_owned(), context("one:443", "cbo_1")), ("two".to_owned(), context("[::1]:7400", "cbo_2"))];
        let mut all = Contexts::default();
        all.contexts.extend(contexts);
        let contexts = all;

        for (token, url, is_rejected) in [
            ("cbo_1", "https://api.cloudflare.com/client/v4", true),
            ("cbo_replaced", "https://api.cloudflare.com/client/v4", true),
            ("cbo_1", "https://[::1]:7400/client/v4", true),
            ("cbo_1", "https://one/client/v4", false),
            ("cbo_2", "https://[::1]:7400/client/v4", false),
            ("of-cloudflare", "https://api.cloudflare.com/client/v4", false),
        ] {
            assert_eq!(is_for_another_server(token, &contexts, url), is_rejected, "{token} {url}");
        }
    }
}
