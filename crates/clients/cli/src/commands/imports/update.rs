//! Imports a file by the plan of an atomic write: it asks for the plan, checks it, and sends the write with its base.
//!
//! A file from `app export` says which values it had. Importing it applies only the edits since then, so `--prune`
//! deletes only the lines that were removed from it. For other files, the server rejects an older value.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use cli_core::{Failure, FileForm, ImportArgs, Session};
use client::{Client, ClientError};
use display::{ImportSize, changes::REWRITE_NOTE};
use import_file::{Entry, ExportMark};
use types::{join_first, variables::name_variable};
use wire::{
    ErrorKind,
    rpc::Rpc,
    v1::{self, ChangeAction},
};

use super::{
    Action, ImportRow, NAMES_SHOWN, check_quota, count_first_call, keep_values_of_empty, make_put, make_row,
    print_rows, reject_type, warn_of_side_effects, write,
};
use crate::commands::{deletion, fetch, rollouts};

/// How long an import waits for an edge at which it could compare the values itself.
const EDGE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Import<'a> {
    pub(super) session: &'a Session,
    pub(super) client: &'a Client,
    /// A client that prints no warnings.
    pub(super) quiet: &'a Client,
    pub(super) arguments: &'a ImportArgs,
    pub(super) store: &'a v1::StoreRef,
    /// The store's secrets that have the name of an entry.
    pub(super) stored: &'a BTreeMap<String, v1::Secret>,
}

pub(super) struct Outcome {
    pub(super) receipt: Option<v1::Receipt>,
}

/// What to write, and what is known to need no write.
struct Draft {
    entries: Vec<Entry>,
    deletions: Vec<String>,
    unchanged: Vec<String>,
    /// The etags of the secrets that still have their exported values. An edit to those is deliberate.
    etags: BTreeMap<String, String>,
}

impl Draft {
    fn new(entries: &[Entry]) -> Self {
        Self { entries: entries.to_vec(), deletions: Vec::new(), unchanged: Vec::new(), etags: BTreeMap::new() }
    }

    fn is_too_large(&self) -> bool {
        count_first_call(&self.entries) < self.entries.len()
            || self.entries.len() + self.deletions.len() > write::CALL_SECRETS_MAX
    }
}

impl Import<'_> {
    /// Gives a file with only new secrets the warnings and denials that its write would have.
    pub(super) async fn rehearse_creation(&self, entries: &[Entry]) -> Result<(), Failure> {
        if count_first_call(entries) < entries.len() {
            return Ok(());
        }

        let draft = Draft::new(entries);
        match self.fetch_plan(&draft).await {
            Err(error) if !self.cannot_plan(&error).await => Err(self.explain_rejection(error, entries).await),
            _ => Ok(()),
        }
    }

    /// Returns `None` if the import has no plan: the file is too large, or the caller may not write.
    pub(super) async fn update(&self, entries: &[Entry], file: Option<&[u8]>) -> Result<Option<Outcome>, Failure> {
        let store = fetch::store(self.client, self.store.clone()).await?;
        let mark = file.and_then(|file| import_file::find_export_mark(file, &store.id));
        let mut draft = self.make_draft(entries, mark.as_ref()).await?;
        if let Some(mark) = &mark
            && draft.is_too_large()
        {
            self.drop_unedited(&mut draft, &store.name, mark).await;
        }
        if draft.is_too_large()
            && let Err(error) = self.drop_unchanged(&mut draft).await
        {
            if !is_unchecked(&error) {
                return Err(self.explain_rejection(error, &draft.entries).await);
            }
            self.confirm_unchecked(&mut draft, &error).await?;
            self.drop_unchanged(&mut draft).await?;
        }
        if draft.is_too_large() {
            self.confirm_split(&draft, &store)?;
            return self.give_up_plan(mark.as_ref(), "the file is too large for one change");
        }

        if let Some(mark) = &mark {
            // This plan may have lines that nobody has edited, so its warnings would mislead.
            let tentative = Import { client: self.quiet, ..*self }.fetch_plan(&draft).await;
            if tentative.ok().is_none_or(|plan| may_rewrite_unedited(&plan, mark)) {
                self.drop_unedited(&mut draft, &store.name, mark).await;
            }
            self.report_later_changes(&draft, mark);
        }

        let mut plan = self.fetch_plan(&draft).await;
        if let Some(error) = plan.as_ref().err().filter(|error| is_unchecked(error)) {
            self.confirm_unchecked(&mut draft, error).await?;
            plan = self.fetch_plan(&draft).await;
        }
        if mark.is_none() && plan.as_ref().is_ok_and(|plan| self.keep_unlistable(&mut draft, plan)) {
            plan = self.fetch_plan(&draft).await;
        }
        let plan = match plan {
            Ok(plan) => plan,
            Err(error) if self.cannot_plan(&error).await => return self.give_up_plan(None, &error.error.message),
            Err(error) => return Err(self.explain_rejection(error, &draft.entries).await),
        };

        self.review(entries, &draft, &plan, mark.as_ref()).await?;
        if self.arguments.dry_run {
            print_rows(self.session.out, &self.list_rows(&draft, &plan, self.stored, &store.scopes))?;
            self.session.out.say("nothing was written: this was a dry run");
            return Ok(Some(Outcome { receipt: None }));
        }
        self.carry_out(&draft, plan, &store.scopes).await.map(Some)
    }

    /// Compares a large file part by part, because what it changes may still fit into one write.
    async fn drop_unchanged(&self, draft: &mut Draft) -> Result<(), ClientError> {
        let mut unchanged = self.find_unchanged(draft).await?;
        // One stays, so that there is a write to wait for.
        if draft.entries.len() + draft.deletions.len() - unchanged.len() < write::CALL_SECRETS_MAX {
            unchanged.pop_first();
        }

        // The write may end the rollout of a staged value, and must then have it. A built value's links may be new.
        let is_needed = |entry: &Entry| self.stored[&entry.name].staged_version != 0 || !entry.built_from.is_empty();
        let is_unchanged = |entry: &mut Entry| unchanged.contains(&entry.name) && !is_needed(entry);
        draft.unchanged.extend(draft.entries.extract_if(.., is_unchanged).map(|entry| entry.name));
        Ok(())
    }

    async fn find_unchanged(&self, draft: &Draft) -> Result<BTreeSet<String>, ClientError> {
        let existing = draft.entries.iter().filter(|entry| self.stored.contains_key(&entry.name));
        let puts = existing.map(|entry| self.make_guarded_put(draft, entry)).collect();
        write::find_unchanged(self.quiet, self.store, puts).await
    }

    /// The server cannot compare a value with a destroyed one. A condition tells it that the user means the change.
    async fn confirm_unchecked(&self, draft: &mut Draft, error: &ClientError) -> Result<(), Failure> {
        let what = format!("{}. Check that the file is up to date", error.error.message);
        if self.arguments.dry_run {
            self.session.out.warn(&format!("warning: {what}"));
        } else {
            self.session.prompt_to_continue(&what, self.arguments.yes)?;
        }

        let etags = self.stored.iter().map(|(name, secret)| (name.clone(), secret.etag.clone()));
        let etags_before = std::mem::replace(&mut draft.etags, etags.collect());
        let unchanged = self.find_unchanged(draft).await?;
        draft.etags.retain(|name, _| !unchanged.contains(name) || etags_before.contains_key(name));
        Ok(())
    }

    /// Services would get old and new values side by side.
    fn confirm_split(&self, draft: &Draft, store: &v1::Store) -> Result<(), Failure> {
        let ImportArgs { yes, dry_run, prune, .. } = *self.arguments;
        let replaces_values = draft.entries.iter().any(|entry| self.stored.contains_key(&entry.name));
        let plan = rollouts::choose_plan(&self.arguments.staging).or_else(|| store.default_plan.clone());
        if replaces_values && rollouts::has_stages(plan.as_ref()) {
            return Err(Failure::usage(write::TOO_LARGE_FOR_ROLLOUT));
        }

        let what = "this import is too large for one change, so services may see old and new values side by side";
        self.session.prompt_to_continue(what, yes || dry_run || prune || !replaces_values)
    }

    /// Without a plan, an import can neither delete nor tell what has changed since an export.
    fn give_up_plan(&self, mark: Option<&ExportMark>, cause: &str) -> Result<Option<Outcome>, Failure> {
        if self.arguments.prune {
            return Err(Failure::failed(format!(
                "nothing was written, because --prune is not possible: {cause}. Import without it, and then run `cinnabar secret delete`"
            )));
        }
        if mark.is_some() {
            self.session
                .prompt_to_continue(&format!("{cause}, so it may undo changes since its export"), self.arguments.yes)?;
        }
        Ok(None)
    }

    async fn make_draft(&self, entries: &[Entry], mark: Option<&ExportMark>) -> Result<Draft, Failure> {
        let mut draft = Draft::new(entries);
        if !self.arguments.reading.force_empty {
            draft.entries.retain(|entry| !self.keeps_value(entry));
        }
        for (name, secret) in self.stored {
            if mark.is_some_and(|mark| mark.had_value(&name_variable(name), secret.tag)) {
                draft.etags.insert(name.clone(), secret.etag.clone());
            }
        }
        if !self.arguments.prune {
            return Ok(draft);
        }

        let listed: BTreeSet<_> = entries.iter().map(|entry| name_variable(&entry.name)).collect();
        for secret in fetch::secrets(self.client, self.store).await? {
            let variable = name_variable(&secret.name);
            if !listed.contains(&variable) && mark.is_none_or(|mark| mark.has_variable(&variable)) {
                draft.deletions.push(secret.name);
            }
        }
        Ok(draft)
    }

    fn keeps_value(&self, entry: &Entry) -> bool {
        entry.value.is_empty() && self.stored.contains_key(&entry.name)
    }

    /// A secret is missing from a file on purpose only if the file could have had it. Returns whether any is kept.
    fn keep_unlistable(&self, draft: &mut Draft, plan: &v1::ChangePlan) -> bool {
        let names_scopes =
            !self.arguments.scopes.is_empty() || draft.entries.iter().any(|entry| entry.scopes.is_some());
        let is_unlistable = |row: &&v1::SecretChange| match row.unlistable() {
            v1::Unlistable::NotText => true,
            v1::Unlistable::OutOfScope => !names_scopes,
            v1::Unlistable::SeveralLines => self.arguments.reading.form == Some(FileForm::Docker),
            v1::Unlistable::Unspecified => false,
        };
        let kept: Vec<_> = plan.changes.iter().filter(is_unlistable).map(|row| row.name.clone()).collect();
        if kept.is_empty() {
            return false;
        }

        draft.deletions.retain(|name| !kept.contains(name));
        self.session.out.say(&format!(
            "--prune keeps these, because this file could not list them or the app does not get them: {}",
            join_first(&kept, NAMES_SHOWN)
        ));
        true
    }

    /// Whoever made an export can ask the same edge for its values again. The cluster cannot do that: it compares only
    /// with the newest values, and only for those whom it knows as readers.
    async fn drop_unedited(&self, draft: &mut Draft, app: &str, mark: &ExportMark) {
        let Ok(consumer) = self.session.consumer(app) else { return };
        let is_exported = |name: &str, tag| mark.had_value(name, tag);
        let shown = self.client.show_app(v1::ShowAppRequest { consumer: Some(consumer.clone()) }).await;
        let variables = shown.unwrap_or_default().variables;
        let find_version = async |name: &str| {
            let variable = variables.iter().find(|variable| variable.name == name)?;
            let source = variable.sources.first().filter(|_| mark.list_variables().any(|listed| listed == name))?;
            let secret = v1::SecretRef {
                account: self.store.account.clone(),
                store: source.store_name.clone(),
                secret: source.secret_id.clone(),
            };
            let versions = self.client.list_versions(v1::ListVersionsRequest { secret: Some(secret) }).await.ok()?;
            versions.versions.iter().find(|version| is_exported(name, version.tag)).map(|version| version.version)
        };
        let read = Box::pin(agent::read_exported(self.session, consumer, is_exported, find_version));
        let Ok(Ok(exported)) = tokio::time::timeout(EDGE_TIMEOUT, read).await else { return };

        let is_unedited =
            |entry: &mut Entry| entry.built_from.is_empty() && exported.get(&entry.name) == Some(&entry.value);
        draft.unchanged.extend(draft.entries.extract_if(.., is_unedited).map(|entry| entry.name));
    }

    /// The app differs from the file in these names, which "unchanged" alone would hide.
    fn report_later_changes(&self, draft: &Draft, mark: &ExportMark) {
        let is_kept = |(name, secret): &(&String, &v1::Secret)| {
            let variable = name_variable(name);
            let is_later = !mark.had_value(&variable, secret.tag);
            let is_listed = draft.entries.iter().any(|entry| name_variable(&entry.name) == variable);
            is_later && !is_listed && (self.arguments.prune || draft.unchanged.contains(&variable))
        };
        let kept: Vec<_> = self.stored.iter().filter(is_kept).map(|(name, _)| name.clone()).collect();
        if !kept.is_empty() {
            self.session.out.warn(&format!(
                "these stay as they are now, because they are newer than the export or were not in it: {}. To change \
                 them, export again",
                join_first(&kept, NAMES_SHOWN)
            ));
        }
    }

    fn make_request(&self, draft: &Draft) -> v1::WriteSecretsRequest {
        let delete = draft.deletions.iter().map(|name| v1::SecretDeletion { name: name.clone(), ..Default::default() });
        v1::WriteSecretsRequest {
            store: Some(self.store.clone()),
            put: draft.entries.iter().map(|entry| self.make_guarded_put(draft, entry)).collect(),
            leave_outdated: self.arguments.leave_outdated,
            delete: delete.collect(),
            plan: rollouts::choose_plan(&self.arguments.staging),
            skip_unchanged: self.arguments.update,
            protect_shared: !self.arguments.reading.force_empty,
            ..Default::default()
        }
    }

    fn make_put(&self, entry: &Entry) -> v1::SecretPut {
        make_put(entry, self.arguments, !self.stored.contains_key(&entry.name))
    }

    fn make_guarded_put(&self, draft: &Draft, entry: &Entry) -> v1::SecretPut {
        v1::SecretPut { etag: draft.etags.get(&entry.name).cloned().unwrap_or_default(), ..self.make_put(entry) }
    }

    async fn fetch_plan(&self, draft: &Draft) -> Result<v1::ChangePlan, ClientError> {
        if draft.entries.is_empty() && draft.deletions.is_empty() {
            return Ok(v1::ChangePlan::default());
        }
        let request = v1::WriteSecretsRequest { dry_run: true, ..self.make_request(draft) };
        Ok(self.client.write_secrets(request).await?.plan.unwrap_or_default())
    }

    async fn cannot_plan(&self, error: &ClientError) -> bool {
        error.kind() == ErrorKind::Denied && self.arguments.dry_run && self.may_only_preview().await
    }

    /// A check on a pull request has a token that can list the names, but not write.
    async fn may_only_preview(&self) -> bool {
        let v1::StoreRef { account, store } = self.store.clone();
        let Ok(allowed) = self.client.list_allowed(v1::ListAllowedRequest { account, store }).await else {
            return false;
        };
        let may_write = allowed.operations.iter().any(|operation| operation == v1::WriteSecretsRequest::OPERATION);
        if !may_write {
            self.session.out.say("your token may not write to this store, so this dry run checks only the names");
        }
        !may_write
    }

    async fn explain_rejection(&self, error: ClientError, entries: &[Entry]) -> Failure {
        let name = error.error.argument("secret").unwrap_or_default();
        match error.error.reason.as_str() {
            "variable_needs_plain" => return reject_type(name, true),
            "secret_not_plain" => return reject_type(name, false),
            "deletion_beside_rollout" => {
                return Failure::with_advice(&error, "Import without --prune first, or add --now to skip the rollout.");
            }
            "secret_in_rollout" => {
                return Failure::with_advice(
                    &error,
                    "Finish its rollout first. If the secret is in this store, --stages or --now replaces that rollout.",
                );
            }
            "secret_in_use" => return Failure::with_advice(&error, "Keep its line, or remove those bindings first."),
            _ => {}
        }

        // The quota says by how much the file exceeds it.
        let new = entries.iter().filter(|entry| !self.stored.contains_key(&entry.name)).map(Entry::measure);
        let size = ImportSize::new(new, entries.iter().map(|entry| entry.value.len()).max().unwrap_or_default());
        if matches!(error.kind(), ErrorKind::QuotaExceeded | ErrorKind::TooLarge)
            && let Err(excess) = check_quota(self.client, &self.store.account, size).await
        {
            return Failure::with_code(excess.code(), format!("{excess}\n  nothing was written"));
        }
        write::explain_failure(error, 0, 0)
    }

    /// Warns about what the plan does besides the obvious, and stops before it undoes somebody's change.
    async fn review(
        &self,
        all: &[Entry],
        draft: &Draft,
        plan: &v1::ChangePlan,
        mark: Option<&ExportMark>,
    ) -> Result<(), Failure> {
        let Self { session, client, arguments, store, stored, .. } = *self;
        let changing: Vec<_> = plan.changes.iter().filter(|row| row.action() != ChangeAction::Unchanged).collect();
        if let Some(mark) = mark {
            self.check_export_is_current(mark, draft, &changing)?;
            self.warn_of_removed_lines(mark, all, draft);
        }

        if !arguments.reading.force_empty {
            keep_values_of_empty(session, &mut all.iter().filter(|entry| self.keeps_value(entry)).cloned().collect());
        }
        if !arguments.scopes.is_empty() && !stored.is_empty() {
            session.out.say(super::SCOPE_NOTE);
        }
        if changing.iter().any(|row| row.action() == ChangeAction::Rewritten) {
            session.out.say(REWRITE_NOTE);
        }

        let is_replaced =
            |entry: &&Entry| stored.contains_key(&entry.name) && changing.iter().any(|row| row.name == entry.name);
        let replaced: Vec<_> = draft.entries.iter().filter(is_replaced).cloned().collect();
        warn_of_side_effects(session, client, arguments, store, stored, &replaced).await?;

        let shared = plan.changes.iter().filter(|row| row.shared && row.action() == ChangeAction::Unchanged);
        if mark.is_none() && shared.count() > 0 {
            session.out.say("the app already gets the shared values. To give it its own, import them without --update");
        }

        if !draft.deletions.is_empty() && !arguments.dry_run {
            let what = format!("this deletes {}", join_first(&draft.deletions, NAMES_SHOWN));
            deletion::confirm_within_change(session, client, store, draft.deletions.clone(), &what, arguments.yes)
                .await?;
        }
        Ok(())
    }

    fn check_export_is_current(
        &self,
        mark: &ExportMark,
        draft: &Draft,
        changing: &[&v1::SecretChange],
    ) -> Result<(), Failure> {
        let requested = draft.entries.iter().map(|entry| &entry.name).chain(&draft.deletions);
        let requested: BTreeSet<_> = requested.map(|name| name_variable(name)).collect();
        let is_overtaken = |row: &&&v1::SecretChange| {
            let variable = name_variable(&row.name);
            requested.contains(&variable) && !mark.had_value(&variable, row.old_tag)
        };

        let overtaken: Vec<_> = changing.iter().filter(is_overtaken).map(|row| row.name.clone()).collect();
        if overtaken.is_empty() {
            return Ok(());
        }
        Err(Failure::with_kind(
            ErrorKind::Precondition,
            format!(
                "nothing was written, because these have changed since the file was exported: {}\n  See `cinnabar app \
                 history {}`. Export again after any rollout, and repeat your edits",
                join_first(&overtaken, NAMES_SHOWN),
                self.arguments.store
            ),
        ))
    }

    fn warn_of_removed_lines(&self, mark: &ExportMark, all: &[Entry], draft: &Draft) {
        let handled = all.iter().map(|entry| &entry.name).chain(&draft.deletions);
        let handled: BTreeSet<_> = handled.map(|name| name_variable(name)).collect();
        let removed: Vec<_> =
            mark.list_variables().filter(|name| !handled.contains(*name)).map(str::to_owned).collect();
        if removed.is_empty() {
            return;
        }

        let advice = if self.arguments.prune { "The app's own store lacks them" } else { "--prune deletes them" };
        self.session.out.warn(&format!(
            "warning: these were removed from the export, and are left alone: {}. {advice}",
            join_first(&removed, NAMES_SHOWN)
        ));
    }

    async fn carry_out(
        &self,
        draft: &Draft,
        mut plan: v1::ChangePlan,
        store_scopes: &[String],
    ) -> Result<Outcome, Failure> {
        let Self { session, client, arguments, store, .. } = *self;
        let mut reply = v1::WriteSecretsReply::default();
        if !plan.base.is_empty() {
            let request = v1::WriteSecretsRequest { base: plan.base.clone(), ..self.make_request(draft) };
            reply = client.write_secrets(request).await.map_err(|error| write::explain_failure(error, 0, 0))?;
        }

        // Only the write tells whether a value that the caller wrote has kept its version.
        for written in &reply.secrets {
            let Some(row) = plan.changes.iter_mut().find(|row| row.name == written.name) else { continue };
            if row.action() == ChangeAction::Set {
                row.set_action(if written.version == row.old_version {
                    ChangeAction::Unchanged
                } else {
                    ChangeAction::Changed
                });
            }
            row.new_version = written.version;
        }

        let names: Vec<_> = plan.changes.iter().map(|row| row.name.clone()).chain(draft.unchanged.clone()).collect();
        let after = fetch::named_secrets(client, store, &names).await.unwrap_or_default();
        let after: BTreeMap<_, _> = after.into_iter().map(|secret| (secret.name.clone(), secret)).collect();
        print_rows(session.out, &self.list_rows(draft, &plan, &after, store_scopes))?;

        let staged = reply.secrets.iter().find(|written| written.staged).and_then(|written| after.get(&written.name));
        if let (Some(rollout), Some(secret)) = (reply.rollout, staged) {
            rollouts::report_or_follow(session, client, rollout, secret, arguments.wait).await?;
            return Ok(Outcome { receipt: None });
        }
        rollouts::report_or_follow_unchanged(session, client, store, &plan, arguments.wait).await?;
        session
            .wait_for_store_if(arguments.wait && reply.receipt.is_some(), client, Some(store.clone()), reply.receipt)
            .await?;
        Ok(Outcome { receipt: reply.receipt })
    }

    /// Lists the new secrets in the file's order, then the file's other names, then the rest.
    fn list_rows(
        &self,
        draft: &Draft,
        plan: &v1::ChangePlan,
        secrets: &BTreeMap<String, v1::Secret>,
        store_scopes: &[String],
    ) -> Vec<ImportRow> {
        let unchanged = draft.unchanged.iter().map(|name| v1::SecretChange {
            name: name.clone(),
            action: ChangeAction::Unchanged.into(),
            ..Default::default()
        });
        let mut changes: Vec<_> = plan.changes.iter().cloned().chain(unchanged).collect();
        let places: BTreeMap<_, _> =
            draft.entries.iter().enumerate().map(|(place, entry)| (&entry.name, place)).collect();
        changes.sort_by_key(|row| {
            (row.action() != ChangeAction::Added, places.get(&row.name).copied().unwrap_or(usize::MAX))
        });

        let make = |change: v1::SecretChange| {
            let unknown =
                || v1::Secret { name: change.name.clone(), scopes: store_scopes.to_vec(), ..Default::default() };
            let mut row = describe_change(&change, secrets.get(&change.name).cloned().unwrap_or_else(unknown));
            if self.arguments.dry_run
                && let Some(place) = places.get(&change.name)
            {
                let put = self.make_put(&Entry { value: Default::default(), ..draft.entries[*place].clone() });
                row.scopes = put.scopes.map_or(row.scopes, |list| super::show_scopes(list.scopes, store_scopes));
                row.comment = put.comment.unwrap_or(row.comment);
            }
            row
        };
        changes.into_iter().map(make).collect()
    }
}

fn is_unchecked(error: &ClientError) -> bool {
    error.error.reason == "import_may_undo_change"
}

/// Whether a plan could be writing lines that nobody has edited.
fn may_rewrite_unedited(plan: &v1::ChangePlan, mark: &ExportMark) -> bool {
    plan.changes.iter().any(|row| match row.action() {
        ChangeAction::Rewritten | ChangeAction::Set => true,
        ChangeAction::Added => row.shared,
        ChangeAction::Changed => {
            row.new_version < row.old_version || !mark.had_value(&name_variable(&row.name), row.old_tag)
        }
        ChangeAction::Removed | ChangeAction::Unchanged | ChangeAction::Unspecified => false,
    })
}

fn describe_change(change: &v1::SecretChange, secret: v1::Secret) -> ImportRow {
    match change.action() {
        ChangeAction::Added => make_row(secret, Action::Create),
        ChangeAction::Removed => ImportRow { scopes: Vec::new(), ..make_row(secret, Action::Delete) },
        ChangeAction::Unchanged if change.shared => {
            ImportRow { scopes: Vec::new(), label: Some("shared"), ..make_row(secret, Action::Exists) }
        }
        ChangeAction::Unchanged => {
            ImportRow { changed: Some(false), label: Some("unchanged"), ..make_row(secret, Action::Set) }
        }
        ChangeAction::Changed => ImportRow { changed: Some(true), ..make_row(secret, Action::Set) },
        ChangeAction::Rewritten => ImportRow { label: Some("rewrite"), ..make_row(secret, Action::Set) },
        ChangeAction::Set | ChangeAction::Unspecified => make_row(secret, Action::Set),
    }
}
