//! Imports a file by the plan of an atomic write, which knows about shared and unchanged values.

use std::collections::BTreeMap;

use display::changes::REWRITE_NOTE;
use import_file::{Entry, ExportMark};
use maud::{Html, html};
use types::{join_first, variables::name_variable};
use wire::{
    ErrorKind,
    v1::{self, ChangeAction},
};

use super::{make_confirmed_request, read_previewed, to_request_scopes};
use crate::{
    pages::rollouts,
    problem::{LEAVE_OUTDATED, Problem, render_warnings},
    request::PageRequest,
    ui::{self, value::read_text_or_file},
};

const NAMES_SHOWN: usize = 20;

pub(super) struct ImportPlan {
    base: String,
    /// By the names of variables, which may differ from their secrets'.
    rows: BTreeMap<String, v1::SecretChange>,
    is_rewriting: bool,
    warnings: Vec<String>,
}

impl ImportPlan {
    /// Returns `None` if there is nothing to write.
    pub(super) async fn fetch<'a>(
        request: &PageRequest,
        entries: impl Iterator<Item = &'a Entry>,
        existing: &BTreeMap<String, v1::Secret>,
    ) -> Result<Option<Self>, Problem> {
        // An export also has shared values, and may spell a name otherwise. Only an update recognises those.
        let mark = find_export_mark(request).await?;
        if mark.is_some() && !request.form.has("update") {
            let message = "This is an export of this app. To import your edits, tick \"Overwrite existing secrets\".";
            return Err(Problem::invalid("update", message));
        }

        let is_plain = |name: &String| existing.get(name).is_some_and(|secret| secret.plain);
        let mut message = v1::WriteSecretsRequest { dry_run: true, ..make_request(request, entries, is_plain) };
        if mark.is_some() {
            add_conditions(&mut message, |name| Some(existing.get(name)?.etag.clone()));
        }
        if message.put.is_empty() {
            return Ok(None);
        }
        let plan = request.call(message).await?.plan.unwrap_or_default();

        let is_overtaken = |row: &&v1::SecretChange| {
            row.action() != ChangeAction::Unchanged
                && mark.as_ref().is_some_and(|mark| !mark.had_value(&name_variable(&row.name), row.old_tag))
        };
        let overtaken: Vec<_> = plan.changes.iter().filter(is_overtaken).map(|row| row.name.clone()).collect();
        if !overtaken.is_empty() {
            let message = format!(
                "These have changed since the file was exported, and the import would undo that: {}. Export the app \
                 again, or remove those lines.",
                join_first(&overtaken, NAMES_SHOWN)
            );
            return Err(Problem::new(ErrorKind::Precondition, message));
        }

        Ok(Some(Self {
            is_rewriting: plan.changes.iter().any(|row| row.action() == ChangeAction::Rewritten),
            rows: plan.changes.into_iter().map(|row| (name_variable(&row.name), row)).collect(),
            warnings: request.api.take_warnings(),
            base: plan.base,
        }))
    }

    pub(super) fn is_unchanged(&self, name: &str) -> bool {
        self.rows.get(&name_variable(name)).is_some_and(|row| row.action() == ChangeAction::Unchanged)
    }

    /// Says what the plan does with a line, unless it adds a secret.
    pub(super) fn describe_replacement(&self, name: &str) -> Option<String> {
        let row = self.rows.get(&name_variable(name))?;
        let other_name = if row.name == name { String::new() } else { format!("{} ", row.name) };
        (row.action() != ChangeAction::Added).then(|| format!("Replaces {other_name}v{}", row.old_version))
    }

    pub(super) fn render_notes(&self) -> Html {
        html! {
            (render_warnings(&self.warnings))
            @if self.is_rewriting { p.hint { (ui::capitalise(REWRITE_NOTE)) "." } }
            input type="hidden" name="base" value=(self.base);
        }
    }
}

pub(super) fn make_request<'a>(
    request: &PageRequest,
    entries: impl Iterator<Item = &'a Entry>,
    is_plain: impl Fn(&String) -> bool,
) -> v1::WriteSecretsRequest {
    let make_put = |entry: &Entry| v1::SecretPut {
        name: entry.name.clone(),
        value: entry.value.to_vec(),
        comment: entry.comment.clone(),
        scopes: entry.scopes.clone().map(|scopes| v1::ScopeList { scopes: to_request_scopes(scopes) }),
        allow_empty: entry.value.is_empty(),
        plain: is_plain(&entry.name),
        built_from: entry.built_from.clone(),
        defaults_for: entry.defaults_for.clone(),
        ..Default::default()
    };
    v1::WriteSecretsRequest {
        store: Some(request.store()),
        put: entries.map(make_put).collect(),
        skip_unchanged: request.form.has("update"),
        plan: rollouts::read_skip(&request.form),
        leave_outdated: request.form.has(LEAVE_OUTDATED),
        protect_shared: !request.form.has("force_empty"),
        ..Default::default()
    }
}

/// Makes the changes that the preview has listed, or none.
pub(super) async fn write(request: &PageRequest, entries: &[Entry]) -> Result<v1::WriteSecretsReply, Problem> {
    let base = display::non_empty(request.form.text("base"))
        .ok_or_else(|| Problem::invalid("", "Preview the import first."))?;
    let mut message = v1::WriteSecretsRequest { base, ..make_confirmed_request(request, entries) };
    if find_export_mark(request).await?.is_some() {
        let mut etags = read_previewed(request);
        add_conditions(&mut message, |name| etags.remove(name));
    }
    request.call(message).await
}

async fn find_export_mark(request: &PageRequest) -> Result<Option<ExportMark>, Problem> {
    let store = request.call(v1::ShowStoreRequest { store: Some(request.store()) }).await?;
    Ok(import_file::find_export_mark(&read_text_or_file(&request.form)?, &store.id))
}

/// An export's own comment shows whether it is outdated. Conditions tell the server that its edits are deliberate.
fn add_conditions(message: &mut v1::WriteSecretsRequest, mut find_etag: impl FnMut(&str) -> Option<String>) {
    for put in &mut message.put {
        put.etag = find_etag(&put.name).unwrap_or_default();
    }
}
