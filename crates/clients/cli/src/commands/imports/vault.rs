//! Runs `secret import --from-vault`. It reads and checks everything, and then writes one store at a time.
//!
//! Writing an unchanged value creates no new version. `--update` can therefore resume an import, or verify a finished
//! one without reading any value back.

mod mount;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, UNIX_EPOCH},
};

use cli_core::{Failure, ImportArgs, Session};
use client::{Client, ClientError};
use display::{format_time, some_or_dash};
use import_file::{Entry, vault::Mount};
use serde::Serialize;
use types::{Comment, Position, SecretName, UnixMillis, VALUE_BYTES_MAX, vault_path, vault_path::strip_directory};
use wire::{ErrorKind, v1, v1::secret_edit::Edit};

use self::mount::MountPlan;
use super::{NAMES_SHOWN, check_import, guard_put, write};
use crate::{
    commands::{
        fetch, rollouts,
        secret_writes::{describe_written, list_scopes},
    },
    import::vault::{Selection, Vault, VaultSecret},
};

#[derive(Default)]
struct StorePlan {
    existing: Option<v1::Store>,
    stored: BTreeMap<String, v1::Secret>,
    entries: Vec<Entry>,
    /// By the entry's name.
    metadata: BTreeMap<String, VaultMetadata>,
}

struct VaultMetadata {
    /// `None` in KV version 1.
    version: Option<u64>,
    expires: Option<UnixMillis>,
}

/// What all stores of an import share.
struct Import<'a> {
    session: &'a Session,
    client: &'a Client,
    arguments: &'a ImportArgs,
    account: &'a str,
}

#[derive(Serialize)]
struct StoreRow {
    store: String,
    path: String,
    new: usize,
    existing: usize,
    /// How many existing secrets got a new version. `None` in a dry run.
    changed: Option<usize>,
}

pub(super) async fn import_mount(
    session: &Session,
    client: &Client,
    arguments: &ImportArgs,
    path: &str,
) -> Result<(), Failure> {
    check_import(arguments, &[])?;
    let selection =
        Selection { path: path.trim_matches('/'), is_directory: path.ends_with('/'), exclude: &arguments.exclude };
    if !vault_path::is_valid(selection.path) {
        return Err(Failure::usage("--from-vault takes a mount, a directory or a secret, such as secret/shop"));
    }
    let vault = Vault::from_environment(session.global.timeout)?;

    let account = session.account()?;
    let account = client.show_account(v1::ShowAccountRequest { account }).await?;
    check_permissions(client, &account.id).await?;
    check_node_release(client).await?;

    let mount = vault.find_mount(selection.path).await?;
    let progress = session.out.show_spinner("listing the secrets in Vault".to_owned());
    let secrets =
        vault.read_all(&mount, &selection, &progress, |message| progress.suspend(|| session.out.warn(message))).await;
    progress.finish_and_clear();

    let mut plans = group_by_store(session, &mount, arguments.depth.unwrap_or(1), secrets?)?;
    compare_with_cluster(session, client, &account.id, &selection, &mut plans).await?;
    let is_repeated = plans.values().any(|plan| !plan.stored.is_empty());
    let mount_plan = MountPlan::check(session, client, arguments, &account, &mount, is_repeated).await?;
    warn_of_extra_steps(session, arguments, &plans);

    let mut rows: Vec<_> = plans.iter().map(|(store, plan)| plan.summarize(store)).collect();
    if arguments.dry_run {
        print_stores(session, &rows)?;
    }
    let quota = client.show_quota(v1::ShowQuotaRequest { account: account.id.clone() }).await?;
    check_plans(&quota, arguments, &plans, &rows)?;

    let mut last_writes = BTreeMap::new();
    if arguments.dry_run {
        session.out.say("nothing was written: this was a dry run");
    } else {
        // Record the mount first, so that no edge ever serves its secrets with another KV version.
        mount_plan.record(client).await?;

        let import = Import { session, client, arguments, account: &account.id };
        let total = rows.len();
        for (index, (plan, row)) in plans.into_values().zip(&mut rows).enumerate() {
            session.out.say(&format!("writing store {} of {total}: {}", index + 1, row.store));
            let domain = plan.existing.as_ref().map(|store| store.domain.clone());
            let receipt = import.write_store(plan, row).await.map_err(add_resume_hint)?;
            last_writes.insert(domain, (session.store(&row.store)?, receipt));
        }
        print_stores(session, &rows)?;
    }

    suggest_next_steps(session, &mount, &rows);
    // Waiting for a write covers only the edges of that store's key domain, so wait for the last write in each domain.
    for (store, receipt) in last_writes.into_values() {
        session.wait_for_store_if(arguments.wait, client, Some(store), receipt).await?;
    }
    Ok(())
}

async fn check_permissions(client: &Client, account: &str) -> Result<(), Failure> {
    let request = v1::ListAllowedRequest { account: account.to_owned(), ..Default::default() };
    let allowed = client.list_allowed(request).await?.operations;

    let is_allowed = |required: &str| allowed.iter().any(|operation| operation == required);
    if !is_allowed("stores.create") || !is_allowed("secrets.write") {
        return Err(Failure::with_kind(
            ErrorKind::Denied,
            "this import needs a token that may create stores and secrets in the whole account",
        ));
    }
    Ok(())
}

/// Fails if no node can mark secrets as JSON objects. The first write would say so too, but only after the import has
/// recorded the mount and created a store.
async fn check_node_release(client: &Client) -> Result<(), Failure> {
    // A node that understands this request rejects it for its missing store.
    let put = vec![v1::SecretPut { json_object: true, ..Default::default() }];
    match client.write_secrets(v1::WriteSecretsRequest { put, dry_run: true, ..Default::default() }).await {
        Err(error) if error.error.reason == wire::reason::NODE_TOO_OLD => Err(error.into()),
        _ => Ok(()),
    }
}

fn add_resume_hint(failure: Failure) -> Failure {
    Failure::with_code(failure.code(), format!("{failure}\n  Run the same command with --update to continue"))
}

impl StorePlan {
    fn list_new(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().filter(|entry| !self.stored.contains_key(&entry.name))
    }

    fn list_existing(&self) -> impl Iterator<Item = &v1::Secret> {
        self.entries.iter().filter_map(|entry| self.stored.get(&entry.name))
    }

    /// Removes the entries whose Vault version is current here under the same number, and returns their secrets. The
    /// comment identifies that version, even if the secret was deleted in Vault and created again.
    fn take_up_to_date(&mut self) -> Vec<v1::Secret> {
        let is_up_to_date = |entry: &mut Entry| {
            self.stored.get(&entry.name).is_some_and(|stored| {
                self.metadata[&entry.name].version == Some(stored.current_version)
                    && stored.staged_version == 0
                    && entry.comment.as_ref() == Some(&stored.comment)
            })
        };
        let taken: Vec<_> = self.entries.extract_if(.., is_up_to_date).collect();
        taken.iter().map(|entry| self.stored[&entry.name].clone()).collect()
    }

    fn summarize(&self, store: &str) -> StoreRow {
        let existing = self.list_existing().count();
        StoreRow {
            store: store.to_owned(),
            path: vault_path::from_name(store),
            new: self.entries.len() - existing,
            existing,
            changed: None,
        }
    }
}

fn group_by_store(
    session: &Session,
    mount: &Mount,
    depth: u8,
    secrets: Vec<VaultSecret>,
) -> Result<BTreeMap<String, StorePlan>, Failure> {
    let mut plans = BTreeMap::<_, StorePlan>::new();
    let mut problems = Vec::new();
    for VaultSecret { path, value, version, written, expires } in secrets {
        let Some(value) = value else {
            session.out.warn(&format!("skipped {path:?}: its current version is deleted"));
            continue;
        };

        // The mount and the next `depth` segments name the store. At least one segment remains for the secret.
        let segments: Vec<_> = path.split('/').collect();
        let (store, name) =
            segments.split_at((mount.path.split('/').count() + usize::from(depth)).min(segments.len() - 1));
        let [store, name] = [store, name].map(|segments| vault_path::to_name(&segments.join("/")));

        if store.len().max(name.len()) > SecretName::BYTES_MAX {
            problems.push(format!(
                "{path:?} needs a name of more than {} bytes: shorten it, change --depth, or add --exclude {path:?}",
                SecretName::BYTES_MAX
            ));
        }
        if value.len() > VALUE_BYTES_MAX {
            problems.push(format!(
                "{path:?} has {} bytes (limit {VALUE_BYTES_MAX}): split it, or add --exclude {path:?}",
                value.len()
            ));
        }

        let mut comment = format!("from Vault: {path}");
        comment.extend(version.map(|version| format!(", version {version}")));
        comment.extend(written.map(|time| format!(", written {}", format_exact_time(time))));
        let comment = Some(comment).filter(|comment| Comment::new(comment.as_str()).is_ok());

        if let Some(expires) = expires {
            session.out.warn(&format!(
                "Vault deletes {path:?} at {}. Cinnabar sets an expiry reminder, and serves the value until you \
                 delete it",
                format_time(expires.get())
            ));
        }

        let plan = plans.entry(store).or_default();
        plan.metadata.insert(name.clone(), VaultMetadata { version, expires });
        plan.entries.push(Entry { name, value, comment, ..Entry::default() });
    }

    if plans.is_empty() {
        problems.push(
            "Vault has no secrets at or below this path, or all are deleted or excluded. A path has no data/ or \
             metadata/"
                .to_owned(),
        );
    }
    reject_problems(ErrorKind::InvalidArgument, &problems).map(|()| plans)
}

fn format_exact_time(time: UnixMillis) -> impl std::fmt::Display {
    // `humantime` cannot format a year after 9999.
    const LAST_MILLIS: u64 = 253_402_300_799_999;
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(time.get().min(LAST_MILLIS)))
}

/// Adds the existing stores and secrets to the plans, and warns about secrets that are not in Vault.
async fn compare_with_cluster(
    session: &Session,
    client: &Client,
    account: &str,
    selection: &Selection<'_>,
    plans: &mut BTreeMap<String, StorePlan>,
) -> Result<(), Failure> {
    let is_selected = |path: &str| {
        strip_directory(path, selection.path).is_some_and(|rest| !rest.is_empty())
            && selection.list_exclusions(path).next().is_none()
    };
    let join = |store: &str, name: &str| format!("{}/{}", vault_path::from_name(store), vault_path::from_name(name));
    let planned: BTreeMap<_, _> = plans
        .iter()
        .flat_map(|(store, plan)| plan.entries.iter().map(|entry| (join(store, &entry.name), store.clone())))
        .collect();

    let mut problems = BTreeSet::new();
    for store in fetch::stores(client, account).await? {
        if !vault_path::overlap(&vault_path::from_name(&store.name), selection.path) {
            continue;
        }

        let secrets =
            fetch::secrets(client, &v1::StoreRef { account: account.to_owned(), store: store.id.clone() }).await?;
        for v1::Secret { name, plain, .. } in &secrets {
            let path = join(&store.name, name);
            let store = &store.name;
            match planned.get(&path) {
                Some(other) if other != store => problems.extend([format!(
                    "the store {store} has some of these paths: use the same --depth as before, or delete it"
                )]),
                Some(_) if *plain => problems
                    .extend([format!("{store}/{name} is a plain variable, and would reveal the secret: delete it")]),
                None if is_selected(&path) => session.out.warn(&format!("kept {store}/{name}, which is not in Vault")),
                _ => {}
            }
        }

        if let Some(plan) = plans.get_mut(&store.name) {
            plan.existing = Some(store);
            plan.stored = secrets.into_iter().map(|secret| (secret.name.clone(), secret)).collect();
        }
    }

    reject_problems(ErrorKind::Precondition, &Vec::from_iter(problems))
}

/// Warns about secrets that `consumer bind --store` alone would not make readable.
fn warn_of_extra_steps(session: &Session, arguments: &ImportArgs, plans: &BTreeMap<String, StorePlan>) {
    let mut bindings = BTreeMap::new();
    for (store, plan) in plans {
        for Entry { name, .. } in
            plan.entries.iter().filter(|entry| plans.contains_key(&format!("{store}--{}", entry.name)))
        {
            session.out.warn(&format!(
                "the secret {store}/{name} is not in the store {store}--{name}, so bind it too: `cinnabar consumer \
                 bind KIND/NAME {}={store}/{name}`",
                types::name_store_binding(name)
            ));
        }

        if let Some(other) = bindings.insert(types::name_store_binding(store), store) {
            session.out.warn(&format!("to bind both {other} and {store} to one consumer, add `--as NAME`"));
        }

        if plan.list_existing().any(|secret| arguments.scopes.iter().any(|scope| !secret.scopes.contains(scope))) {
            session
                .out
                .warn(&format!("existing secrets in {store} keep their scopes: see `cinnabar store edit --help`"));
        }

        let missing =
            plan.existing.iter().flat_map(|store| &store.scopes).find(|scope| !arguments.scopes.contains(scope));
        let has_new = plan.list_existing().count() < plan.entries.len();
        if let Some(scope) = missing
            && has_new
            && !plan.stored.is_empty()
            && arguments.scopes != ["store"]
        {
            session.out.warn(&format!(
                "new secrets in {store} lack its scope {scope}. To inherit the store's scopes, use `--scope store`"
            ));
        }
    }
}

fn check_plans(
    quota: &v1::Quota,
    arguments: &ImportArgs,
    plans: &BTreeMap<String, StorePlan>,
    rows: &[StoreRow],
) -> Result<(), Failure> {
    let existing: Vec<_> = plans.values().filter_map(|plan| plan.existing.as_ref()).collect();
    if !arguments.update
        && let Some(store) = existing.first()
    {
        let problem = format!(
            "the store {} exists, and may be bound already. Use --update to write into it, or to resume an import",
            store.name
        );
        return reject_problems(ErrorKind::AlreadyExists, &[problem]);
    }

    if let Some(secret) = plans
        .values()
        .flat_map(StorePlan::list_existing)
        .find(|secret| secret.staged_version != 0 && !arguments.staging.now)
    {
        let problem =
            format!("{}/{} is being rolled out. Wait for that, or end it with --now", secret.store_name, secret.name);
        return reject_problems(ErrorKind::Precondition, &[problem]);
    }

    let longest = plans.values().flat_map(|plan| &plan.entries).map(|entry| entry.value.len()).max().unwrap_or(0);
    let mut needs = vec![
        ("stores", quota.stores, plans.len() - existing.len(), quota.stores_max),
        ("secrets", quota.secrets, rows.iter().map(|row| row.new).sum(), quota.secrets_max),
        ("value-bytes", 0, longest, quota.value_bytes_max),
    ];
    if let Some(storage) = quota.storage {
        let added = display::ImportSize::new(plans.values().flat_map(StorePlan::list_new).map(Entry::measure), longest);
        needs.push(("bytes", storage.bytes, added.account_bytes as usize, storage.bytes_max));
        needs.push(("cluster-bytes", storage.cluster_bytes, added.cluster_bytes as usize, storage.cluster_bytes_max));
    }

    let exceeded = needs.into_iter().filter(|&(_, used, added, limit)| added > 0 && used + added as u64 > limit);
    let options: Vec<_> =
        exceeded.map(|(option, used, added, _)| format!("--{option} {}", used + added as u64)).collect();
    let problem =
        format!("the account's quota is too small. Raise it with `cinnabar account quota set {}`", options.join(" "));
    if options.is_empty() { Ok(()) } else { reject_problems(ErrorKind::QuotaExceeded, &[problem]) }
}

fn reject_problems(kind: ErrorKind, problems: &[String]) -> Result<(), Failure> {
    if problems.is_empty() {
        Ok(())
    } else {
        Err(Failure::with_kind(kind, format!("nothing was written:\n  {}", problems.join("\n  "))))
    }
}

impl Import<'_> {
    async fn write_store(&self, mut plan: StorePlan, row: &mut StoreRow) -> Result<Option<v1::Receipt>, Failure> {
        let Self { session, client, arguments, .. } = *self;
        let create = crate::commands::stores::plan_store(session, row.store.clone(), &arguments.place)?;
        let (store, inherits) = prepare_store(client, self.account, create, &plan, &arguments.scopes).await?;
        let scopes = if inherits { Vec::new() } else { arguments.scopes.clone() };

        // Skip what is up to date. The server compares values only for their writer, so another token's write would
        // add a version, and the numbers would no longer be Vault's.
        let mut receipt = None;
        row.changed = Some(0);
        for secret in plan.take_up_to_date() {
            self.copy_metadata(&store, &secret, &plan).await?;
            let position = receipt.and_then(|receipt: v1::Receipt| receipt.position).into_iter().chain(secret.changed);
            receipt = Some(v1::Receipt { position: position.max_by_key(|position| Position::from(*position)) });
        }
        if plan.entries.is_empty() {
            return Ok(receipt);
        }

        let calls = write::split_into_calls(&store, self.take_puts(&mut plan, &scopes), arguments)?;
        write::warn_if_split(session, &calls)?;

        let is_changed = |secret: &&v1::Secret| {
            plan.stored.get(&secret.name).is_some_and(|old| old.version_to_replace() != secret.version_to_replace())
        };
        for call in calls {
            let reply = client.write_secrets(call).await?;
            let secrets = describe_written(client, &store, &reply.secrets).await?;

            for secret in secrets.iter().filter(is_changed) {
                session.out.say(&format!("  changed {}", secret.name));
                warn_of_leftovers(session, secret, &plan);
            }
            *row.changed.get_or_insert(0) += secrets.iter().filter(is_changed).count();

            for secret in &secrets {
                self.copy_metadata(&store, secret, &plan).await?;
            }
            self.warn_of_other_numbers(&secrets, &plan);

            if let Some(rollout) = reply.rollout
                && let Some(secret) = secrets.iter().max_by_key(|secret| secret.staged_version)
            {
                rollouts::report_or_follow(session, client, rollout, secret, arguments.wait).await?;
            }
            receipt = reply.receipt;
        }
        Ok(receipt)
    }

    /// Takes the entries out of the plan, and returns their puts. Those of new secrets come first.
    fn take_puts(&self, plan: &mut StorePlan, scopes: &[String]) -> Vec<v1::SecretPut> {
        let mut puts = Vec::new();
        for entry in std::mem::take(&mut plan.entries) {
            let version = plan.metadata[&entry.name].version.and_then(|version| u32::try_from(version).ok());
            let version = version.unwrap_or(0);
            let stored = plan.stored.get(&entry.name);
            let put = guard_put(&entry, self.arguments, stored);

            puts.push(match stored {
                // An unmarked secret may be from a release that numbered versions itself. Renumbering it would count as
                // a change, and start a rollout.
                Some(stored) if !stored.json_object && !self.arguments.json_object => put,
                Some(_) => v1::SecretPut { version, ..put },
                None => v1::SecretPut { scopes: list_scopes(scopes.to_vec()), json_object: true, version, ..put },
            });
        }
        puts.sort_by_key(|put| !put.must_not_exist);
        puts
    }

    /// Sets a secret's expiry reminder, and marks it if that was requested.
    async fn copy_metadata(&self, store: &v1::StoreRef, secret: &v1::Secret, plan: &StorePlan) -> Result<(), Failure> {
        let mut edits = Vec::new();
        if let Some(VaultMetadata { expires: Some(expires), .. }) = plan.metadata.get(&secret.name)
            && expires.get() != secret.expires_ms
        {
            edits.push(Edit::ExpiresMs(expires.get()).into());
        }
        if self.arguments.json_object && !secret.json_object {
            edits.push(Edit::JsonObject(true).into());
        }

        if !edits.is_empty() {
            let v1::StoreRef { account, store } = store.clone();
            let secret = Some(v1::SecretRef { account, store, secret: secret.id.clone() });
            self.client.change_secret(v1::ChangeSecretRequest { secret, edits, ..Default::default() }).await?;
        }
        Ok(())
    }

    fn warn_of_other_numbers(&self, written: &[v1::Secret], plan: &StorePlan) {
        let differs = |secret: &&v1::Secret| {
            let in_vault = plan.metadata.get(&secret.name).and_then(|metadata| metadata.version);
            in_vault.is_some_and(|version| version != secret.version_to_replace())
        };
        let names: Vec<_> = written.iter().filter(differs).map(|secret| secret.name.clone()).collect();
        if !names.is_empty() {
            self.session.out.warn(&format!(
                "  these have other version numbers than in Vault, so clients must not pin them: {}",
                types::join_first(&names, NAMES_SHOWN)
            ));
        }
    }
}

/// Warns about what a changed secret keeps from earlier imports, although Vault does not have it.
fn warn_of_leftovers(session: &Session, secret: &v1::Secret, plan: &StorePlan) {
    let name = format!("{}/{}", secret.store_name, secret.name);
    let (Some(before), Some(metadata)) = (plan.stored.get(&secret.name), plan.metadata.get(&secret.name)) else {
        return;
    };

    if secret.expires_ms != 0 && metadata.expires.is_none() {
        session.out.warn(&format!(
            "  {name} keeps its expiry reminder, but this version does not expire in Vault. To remove it: `cinnabar \
             secret edit {name} --expires never`"
        ));
    }

    if !before.json_object && metadata.version == Some(secret.version_to_replace()) {
        session.out.warn(&format!(
            "  up to version {}, {name} may have other numbers than in Vault. So that no pin gets another value, \
             remove each of those versions: `cinnabar secret destroy {name} --exact N`",
            before.version_to_replace()
        ));
    }
}

/// Creates the store if needed, and sets its scopes to `scopes` if it has no secrets. Also returns whether new secrets
/// can inherit `scopes` from the store.
async fn prepare_store(
    client: &Client,
    account: &str,
    create: v1::CreateStoreRequest,
    plan: &StorePlan,
    scopes: &[String],
) -> Result<(v1::StoreRef, bool), ClientError> {
    let found = match plan.existing.clone() {
        Some(store) => store,
        None => client.create_store(create).await?.store.unwrap_or_default(),
    };
    let store = v1::StoreRef { account: account.to_owned(), store: found.id };

    let has_scopes = BTreeSet::from_iter(&found.scopes) == BTreeSet::from_iter(scopes) || scopes == ["store"];
    if !has_scopes && plan.stored.is_empty() {
        client
            .edit_store(v1::EditStoreRequest {
                store: Some(store.clone()),
                scopes: scopes.to_vec(),
                ..Default::default()
            })
            .await?;
    }
    Ok((store, has_scopes || plan.stored.is_empty()))
}

fn print_stores(session: &Session, rows: &[StoreRow]) -> Result<(), Failure> {
    session.out.rows(&["store", "path", "new", "existing", "changed"], rows, |row| {
        vec![
            row.store.clone(),
            row.path.clone(),
            row.new.to_string(),
            row.existing.to_string(),
            some_or_dash(row.changed),
        ]
    })
}

fn suggest_next_steps(session: &Session, mount: &Mount, rows: &[StoreRow]) {
    if mount.is_versioned {
        session.out.say("older versions and custom_metadata are not copied, so clients cannot pin an older version");
    }

    if let Some(row) = rows.iter().rfind(|row| row.existing == 0) {
        session
            .out
            .say(&format!("to let a consumer read a store: `cinnabar consumer bind KIND/NAME --store {}`", row.store));
    }
}
