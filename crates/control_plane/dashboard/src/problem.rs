//! A [`Problem`] is an error as shown to the user, or a question that stands between them and a change.

mod wording;

use http::StatusCode;
use maud::{Html, html};
use wire::{ErrorKind, PublicError, reason};

use crate::{
    request::PageRequest,
    ui::{
        self, Tone,
        form::{checkbox, input},
    },
};

/// The form field with which the user accepts that a write leaves a built value outdated.
pub(crate) const LEAVE_OUTDATED: &str = "leave_outdated";
/// The form fields that have the warnings which the user has seen, each on a line.
pub(crate) const ACCEPTED: &str = "accepted";
/// A form with this field saves its change as a proposal.
pub(crate) const PROPOSE: &str = "propose";

pub(crate) struct Problem {
    pub(crate) kind: ErrorKind,
    message: String,
    /// The form field that the script highlights.
    field: String,
    /// Extra HTML that offers a way forward, such as a checkbox that overrides the error on retry. It is rendered
    /// inside the form, after the message.
    offer: Html,
    cause: Option<Box<PublicError>>,
}

impl Problem {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), field: String::new(), offer: Html::default(), cause: None }
    }

    pub(crate) fn invalid(field: &str, message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidArgument, message).at_field(field)
    }

    pub(crate) fn at_field(self, field: &str) -> Self {
        Self { field: field.to_owned(), ..self }
    }

    pub(crate) fn or_at_field(self, field: &str) -> Self {
        if self.field.is_empty() { self.at_field(field) } else { self }
    }

    pub(crate) fn after(self, sentence: &str) -> Self {
        Self { message: format!("{sentence} {}", self.message), ..self }
    }

    pub(crate) fn with_offer(self, offer: Html) -> Self {
        Self { offer: html! { (self.offer) (offer) }, ..self }
    }

    pub(crate) fn reason(&self) -> &str {
        self.cause.as_ref().map_or("", |cause| &cause.reason)
    }

    pub(crate) fn argument(&self, name: &str) -> &str {
        self.cause.as_ref().and_then(|cause| cause.argument(name)).unwrap_or_default()
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    pub(crate) fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.kind.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    pub(crate) fn title(&self) -> &'static str {
        match self.kind {
            _ if self.reason() == reason::WARNINGS_NOT_ACCEPTED => "Not saved yet",
            ErrorKind::NotFound => "Not found",
            ErrorKind::Denied => "Not allowed",
            ErrorKind::Unavailable | ErrorKind::NotLeader | ErrorKind::DeadlineExceeded => "The cluster is unavailable",
            _ => "Request failed",
        }
    }

    /// After a timeout or a similar error, the write may still have been applied. `script.js` then reuses the form's
    /// request id, so that a retry cannot apply the write twice.
    pub(crate) fn is_undecided(&self) -> bool {
        self.kind.retryable() || matches!(self.kind, ErrorKind::DeadlineExceeded | ErrorKind::Internal)
    }

    pub(crate) fn render(&self) -> Html {
        if self.reason() == reason::WARNINGS_NOT_ACCEPTED {
            return self.render_question();
        }
        let is_undecided = self.is_undecided();
        let request_id = self.cause.as_ref().map_or("", |cause| &cause.request_id);
        html! {
            div.callout.bad role="alert" data-field=(self.field) data-refused[!is_undecided] {
                (ui::icon("warning"))
                div {
                    p { (ui::with_code(&self.message)) @if is_undecided { " It is safe to try again." } }
                    (self.offer)
                    @if is_undecided && !request_id.is_empty() {
                        p.faint { "Request ID in the node's log: " (request_id) "." }
                    }
                }
            }
        }
    }

    /// Only the button accepts the warnings, so that a double click on the form's own button does not.
    fn render_question(&self) -> Html {
        let warnings = self.argument("warnings");
        html! {
            div.callout.warn role="alert" tabindex="-1" data-question {
                (ui::icon("warning"))
                div {
                    p { "Nothing is saved yet. If you go ahead:" }
                    ul { @for warning in warnings.lines() { li { (ui::with_code(warning)) "." } } }
                    div { button.danger type="button" data-again name=(ACCEPTED) value=(warnings) { "Go ahead" } }
                }
            }
        }
    }
}

impl From<PublicError> for Problem {
    fn from(error: PublicError) -> Self {
        let (message, field) = wording::translate(&error);
        let offer = html! {
            @match error.reason.as_str() {
                "built_value_outdated" => {
                    (checkbox("Leave them outdated: I will write them next", LEAVE_OUTDATED, "yes", false))
                }
                "approval_needed" => {
                    (render_note_field(""))
                    div { button.primary type="button" data-again name=(PROPOSE) value="yes" { "Propose it" } }
                }
                _ => {}
            }
        };
        Self { kind: error.kind, message, field, offer, cause: Some(Box::new(error)) }
    }
}

fn render_note_field(note: &str) -> Html {
    html! { (input("Note for the approvers", "note").value(note).hint("Optional. Never put a secret here.")) }
}

/// Renders the warnings of a dry run or a proposal, for a form that accepts them.
pub(crate) fn render_warnings(warnings: &[String]) -> Html {
    html! {
        @for warning in warnings {
            (ui::callout(Tone::Warn, html! { p { (ui::with_code(warning)) "." } }))
            input type="hidden" name=(ACCEPTED) value=(warning);
        }
    }
}

/// Carries the user's answers from a preview to its confirmation.
pub(crate) fn keep_answers(request: &PageRequest) -> Html {
    html! {
        @if request.form.has(LEAVE_OUTDATED) { input type="hidden" name=(LEAVE_OUTDATED) value="yes"; }
        @if request.api.is_proposing() {
            input type="hidden" name=(PROPOSE) value="yes";
            (render_note_field(&request.form.text("note")))
        }
    }
}
