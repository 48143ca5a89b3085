//! Reviews a draft of changes to an app's variables, and saves it as one atomic write.
//!
//! The browser sends only the rows that were edited, and sends them again to save, so the node keeps no draft.
//!
//! | field | content |
//! |---|---|
//! | `secret:ETAG:NAME`, `plain:ETAG:NAME` | a new value. The etag is empty for the override of a shared value. |
//! | `delete:ETAG:NAME` | deletes the app's own secret |
//! | `name:N`, `value:N`, `is_plain:N` | an added row |
//! | `now` | skips the default rollout plan |
//! | `base` | the base of the plan that the user has confirmed |

use std::collections::BTreeMap;

use maud::{Html, html};
use types::{escape_invisible, variables::name_variable};
use wire::v1::{self, ChangeAction, VariableOrigin};

use super::{make_url, review};
use crate::{
    fields::Fields,
    pages::{consumers, rollouts},
    problem::{LEAVE_OUTDATED, Problem},
    request::{PageRequest, PageResult, finish_write},
    ui::{
        self,
        value::{check_is_filled, check_is_readable},
    },
};

/// Drops the quotes, which a browser would escape in a field's name.
pub(super) fn shorten_etag(source: &v1::VariableSource) -> &str {
    source.etag.trim_matches('"')
}

struct Draft {
    write: v1::WriteSecretsRequest,
    /// The etag that each edited variable had when the page was opened. It is empty if the store lacked the name.
    seen: BTreeMap<String, String>,
}

impl Draft {
    fn read(request: &PageRequest) -> Result<Self, Problem> {
        let form = &request.form;
        let store = Some(request.store_named(&form.text("store")));
        let leave_outdated = form.has(LEAVE_OUTDATED);
        let write = v1::WriteSecretsRequest {
            store,
            skip_unchanged: true,
            leave_outdated,
            plan: rollouts::read_skip(form),
            ..Default::default()
        };
        let mut draft = Self { write, seen: BTreeMap::new() };

        for field in form.names() {
            match field.split(':').collect::<Vec<_>>()[..] {
                ["secret", etag, name] if form.has(field) => draft.put(form, field, etag, name, false)?,
                ["plain", etag, name] => draft.put(form, field, etag, name, true)?,
                ["delete", etag, name] => {
                    draft.note_seen(name, etag)?;
                    draft.write.delete.push(v1::SecretDeletion { name: name.to_owned(), ..Default::default() });
                }
                _ => {}
            }
        }
        for (field, row) in form.names().filter_map(|field| Some((field, field.strip_prefix("name:")?))) {
            draft.add(form, field, row)?;
        }

        if draft.seen.is_empty() {
            return Err(Problem::invalid("", "No value was changed."));
        }
        Ok(draft)
    }

    fn add(&mut self, form: &Fields, field: &str, row: &str) -> Result<(), Problem> {
        // An invalid name is not quoted, because it may be a pasted line with its value.
        let name = form.text(field);
        if types::SecretName::new(name.as_str()).is_err() {
            return Err(Problem::invalid(field, "A new variable needs a name of letters, digits, _ and -."));
        }

        let value_field = format!("value:{row}");
        let is_plain = form.has(&format!("is_plain:{row}"));
        if !is_plain {
            check_is_filled(form, form.bytes(&value_field)).map_err(|problem| problem.after(&format!("{name}:")))?;
        }

        // To delete a name and add it again is to replace its value.
        let deleted =
            self.write.delete.extract_if(.., |deletion| name_variable(&deletion.name) == name_variable(&name));
        let etag = if deleted.count() > 0 { self.seen.remove(&name_variable(&name)) } else { None };
        self.put(form, &value_field, &etag.unwrap_or_default(), &name, is_plain)
            .map_err(|problem| problem.or_at_field(field))
    }

    fn put(&mut self, form: &Fields, field: &str, etag: &str, name: &str, plain: bool) -> Result<(), Problem> {
        self.note_seen(name, etag)?;
        let value = form.lines(field);
        check_is_readable(form, &value).map_err(|problem| problem.after(&format!("{}:", escape_invisible(name))))?;
        let put = v1::SecretPut { name: name.to_owned(), value, plain, allow_empty: true, ..Default::default() };
        self.write.put.push(put);
        Ok(())
    }

    fn note_seen(&mut self, name: &str, etag: &str) -> Result<(), Problem> {
        match self.seen.insert(name_variable(name), etag.to_owned()) {
            None => Ok(()),
            Some(_) => Err(Problem::invalid("", format!("The draft has {} twice.", escape_invisible(name)))),
        }
    }

    async fn review(&self, request: &PageRequest) -> Result<Html, Problem> {
        let planned = request.call(v1::WriteSecretsRequest { dry_run: true, ..self.write.clone() }).await?;
        let plan = planned.plan.unwrap_or_default();

        // The app is read after the plan, so that any change is either seen here or invalidates the plan's base.
        let app = request.call(v1::ShowAppRequest { consumer: consumers::consumer_ref(request)? }).await?;
        let sources = app.variables.iter().flat_map(|variable| variable.sources.iter().chain(&variable.hidden));
        let own = sources.filter(|source| source.origin() == VariableOrigin::OwnStore);
        let current: BTreeMap<_, _> = own.map(|source| (&source.secret_name, source)).collect();

        let conflicts = plan.changes.iter().filter_map(|row| self.find_conflict(row, current.get(&row.name).copied()));
        Ok(review::render(request, &plan, &Vec::from_iter(conflicts), "Save"))
    }

    /// Describes the change that a row would overwrite, if the user has not seen it.
    fn find_conflict(&self, row: &v1::SecretChange, current: Option<&v1::VariableSource>) -> Option<Html> {
        if row.action() == ChangeAction::Unchanged {
            return None;
        }
        let seen = self.seen.get(&name_variable(&row.name))?;
        let what = match (row.action(), current) {
            // A variable that only a running rollout has is added again.
            (_, Some(current)) if shorten_etag(current) == seen => return None,
            (ChangeAction::Added, None) if seen.is_empty() => return None,
            (ChangeAction::Added, None) => html! { "was deleted after you opened this page." },
            (_, Some(current)) => html! {
                @if seen.is_empty() { "exists already." } @else { "has changed since you opened this page." }
                (describe_writer(current))
            },
            (_, None) => html! { "exists in the app's store, but the app does not get it." },
        };
        Some(html! { code { (row.name) } " " (what) })
    }
}

fn describe_writer(source: &v1::VariableSource) -> Html {
    html! {
        " Its value was written " (ui::when(source.written_ms))
        @if !source.author.is_empty() { " by " (ui::principal(&source.author)) } "."
    }
}

pub(crate) async fn send(request: &PageRequest) -> PageResult {
    let draft = Draft::read(request)?;
    let Some(base) = review::read_confirmed_base(request) else {
        return review::show(request, draft.review(request).await?);
    };

    let write = v1::WriteSecretsRequest { base, request_id: request.form.request_id(), ..draft.write.clone() };
    let written = request.call(write).await;
    review::conclude(request, written, draft.review(request), |reply| {
        finish_write(&make_url(request, ""), "saved", &reply)
    })
    .await
}
