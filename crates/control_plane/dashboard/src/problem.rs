//! A [`Problem`] is an error as shown to the user.

use http::StatusCode;
use maud::{Html, html};
use wire::{ErrorKind, PublicError};

use crate::{
    fields::Fields,
    ui::{self, form::checkbox},
};

/// The form field with which the user accepts that a write leaves a built value outdated.
pub(crate) const LEAVE_OUTDATED: &str = "leave_outdated";

pub(crate) struct Problem {
    pub(crate) kind: ErrorKind,
    message: String,
    /// The form field that the script highlights.
    field: String,
    request_id: String,
    /// Extra HTML that offers a way forward, such as a checkbox that overrides the error on retry. It is rendered
    /// inside the form, after the message.
    offer: Html,
}

impl Problem {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, message: message.into(), field: String::new(), request_id: String::new(), offer: Html::default() }
    }

    pub(crate) fn invalid(field: &str, message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidArgument, message).at_field(field)
    }

    pub(crate) fn at_field(self, field: &str) -> Self {
        Self { field: field.to_owned(), ..self }
    }

    pub(crate) fn after(self, sentence: &str) -> Self {
        Self { message: format!("{sentence} {}", self.message), ..self }
    }

    pub(crate) fn with_offer(self, offer: Html) -> Self {
        Self { offer: html! { (self.offer) (offer) }, ..self }
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    pub(crate) fn status(&self) -> StatusCode {
        StatusCode::from_u16(self.kind.http_status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    pub(crate) const fn title(&self) -> &'static str {
        match self.kind {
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
        let is_undecided = self.is_undecided();
        html! {
            div.callout.bad role="alert" data-field=(self.field) data-refused[!is_undecided] {
                (ui::icon("warning"))
                div {
                    p { (self.message) @if is_undecided { " It is safe to try again." } }
                    (self.offer)
                    @if is_undecided && !self.request_id.is_empty() {
                        p.faint { "Request ID in the node's log: " (self.request_id) "." }
                    }
                }
            }
        }
    }
}

impl From<PublicError> for Problem {
    fn from(error: PublicError) -> Self {
        // Reduce a protobuf field path such as `secrets[0].name` to the form field that the user sees.
        let field = error.argument("field").and_then(|path| path.rsplit('.').next()).unwrap_or_default();
        let message = match (error.kind, error.argument("problem")) {
            (ErrorKind::RequestReused, _) => {
                "This form was already submitted. Check whether the change was applied before you retry".to_owned()
            }
            (_, Some(problem)) if !field.is_empty() => {
                format!("{}: {problem}", ui::capitalise(&field.replace('_', " ")))
            }
            // Capitalise only known words: the message may begin with a case-sensitive name.
            _ => match error.message.split_once(' ') {
                Some(("a" | "an" | "the" | "this" | "no" | "there" | "only", _)) => ui::capitalise(&error.message),
                _ => error.message.clone(),
            },
        };

        let message = format!("{}.", types::escape_invisible(message.trim_end_matches('.')));
        let offer = html! {
            @if error.reason == "built_value_outdated" {
                (checkbox("Leave them outdated: I will write them next", LEAVE_OUTDATED, "yes", false))
            } @else if error.reason == "approval_needed" {
                p { (ui::with_code("Propose it in the app's editor, or add `--propose` to the command.")) }
            } @else if error.reason == "import_may_undo_change" {
                p { "If the values are new, save them on their own pages first." }
            }
        };
        Self { field: field.to_owned(), request_id: error.request_id.clone(), offer, ..Self::new(error.kind, message) }
    }
}

/// Carries the user's choice from a review to its confirmation.
pub(crate) fn keep_leave_outdated(form: &Fields) -> Html {
    html! { @if form.has(LEAVE_OUTDATED) { input type="hidden" name=(LEAVE_OUTDATED) value="yes"; } }
}
