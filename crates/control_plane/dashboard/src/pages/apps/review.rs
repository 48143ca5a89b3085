//! Shows the plan of a change in a dialog, and handles its confirmation.

use display::changes::{REWRITE_NOTE, count_changes, describe_sides, list_remarks, name_action, name_secret};
use maud::{Html, html};
use wire::v1::{self, ChangeAction};

use crate::{
    problem::{PROPOSE, Problem, keep_answers, render_warnings},
    request::{Allowed, PageRequest, PageResult},
    ui::{
        self, Tone,
        form::{Form, make_id},
        frame::show_outcome,
    },
};

const CHARACTERS_SHOWN: usize = 200;

/// What the user may do with an app's variables.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Editing {
    Nothing,
    Write,
    Propose,
}

impl Editing {
    pub(super) fn choose(allowed: &Allowed, is_protected: bool) -> Self {
        match is_protected {
            true if allowed.may::<v1::DecideProposalRequest>() => Self::Propose,
            false if allowed.may::<v1::WriteSecretsRequest>() => Self::Write,
            _ => Self::Nothing,
        }
    }

    pub(super) fn make_form(self, action: String) -> Form {
        let form = Form::new(action, "");
        if self == Self::Propose { form.with(PROPOSE, "yes") } else { form }
    }
}

/// Renders the dialog in which a form's outcome appears.
pub(super) fn render_dialog(title: &str, fields: Html) -> Html {
    let id = make_id();
    html! {
        dialog.review id=(id) aria-label=(title) {
            header { h2 { (title) } button.quiet type="button" commandfor=(id) command="close" { "Back" } }
            div.fields {
                (fields)
                div.outcome {}
                div.again { button.primary { "Review again" } }
            }
        }
    }
}

/// Renders a plan, the warnings of its dry run, and the button that carries it out.
pub(super) fn render(request: &PageRequest, plan: &v1::ChangePlan, conflicts: &[Html], verb: &str) -> Html {
    let count = count_changes(plan);
    let is_rewriting = plan.changes.iter().any(|row| row.action() == ChangeAction::Rewritten);
    html! {
        div.preview data-preview {
            @if !conflicts.is_empty() {
                (ui::callout(Tone::Bad, html! {
                    p { "Saving would overwrite another change:" }
                    ul { @for conflict in conflicts { li { (conflict) } } }
                }))
            }
            (render_warnings(&request.api.take_warnings()))
            div.inset { (render_rows(&plan.changes)) }
            (keep_answers(request))
            @if is_rewriting { p.hint { (ui::capitalise(REWRITE_NOTE)) "." } }
            @if count == 0 {
                p { "Nothing would change." }
            } @else if request.api.is_proposing() {
                (render_confirm(&plan.base, "primary", &format!("Propose {}", ui::count(count as u64, "change"))))
            } @else if conflicts.is_empty() {
                (render_confirm(&plan.base, "primary", &format!("{verb} {}", ui::count(count as u64, "change"))))
            } @else {
                (render_confirm(&plan.base, "danger", "Overwrite and save"))
            }
        }
    }
}

fn render_confirm(base: &str, class: &str, label: &str) -> Html {
    html! { div.confirm { button class=(class) type="button" data-confirm name="base" value=(base) { (label) } } }
}

pub(crate) fn render_rows(rows: &[v1::SecretChange]) -> Html {
    let rows = html! {
        @for row in rows {
            tr {
                td.main.top { span.name.mono { (name_secret(row)) } }
                td { (render_action(row.action())) }
                td.main { (render_sides(row)) }
            }
        }
    };
    html! { div.changes { (ui::table(&["Variable", "Change", "Value"], rows)) } }
}

fn render_action(action: ChangeAction) -> Html {
    let tone = match action {
        ChangeAction::Added => Tone::Good,
        ChangeAction::Removed => Tone::Bad,
        ChangeAction::Changed | ChangeAction::Rewritten | ChangeAction::Set => Tone::Warn,
        ChangeAction::Unchanged | ChangeAction::Unspecified => Tone::Plain,
    };
    ui::badge(tone, ui::capitalise(name_action(action)))
}

fn render_sides(row: &v1::SecretChange) -> Html {
    let [old, new] = describe_sides(row, CHARACTERS_SHOWN);
    let old = if row.old_version == row.new_version { None } else { old };
    let remarks = list_remarks(row);
    html! {
        @if let Some(old) = &old { del { code { (old) } } }
        @if old.is_some() && new.is_some() { span.faint { " → " } }
        @if let Some(new) = &new { code { (new) } }
        @if !remarks.is_empty() { small { (ui::capitalise(&remarks.join(", "))) } }
    }
}

/// Returns `None` if the form asks for a review.
pub(super) fn read_confirmed_base(request: &PageRequest) -> Option<String> {
    display::non_empty(request.form.text("base"))
}

pub(super) fn show(request: &PageRequest, outcome: Html) -> PageResult {
    show_outcome(request, "Review", outcome)
}

/// Responds to a confirmed plan. If its base has moved, the response has a new review.
pub(super) async fn conclude<R>(
    request: &PageRequest,
    result: Result<R, Problem>,
    review_again: impl Future<Output = Result<Html, Problem>>,
    on_success: impl FnOnce(R) -> PageResult,
) -> PageResult {
    match result {
        Err(problem) if problem.reason() == "plan_outdated" => {
            let message = "Nothing was saved, because a variable has changed during your review. Review it again.";
            show(request, html! { (Problem::new(problem.kind, message).render()) (review_again.await?) })
        }
        result => on_success(result?),
    }
}
