//! Forms, their fields, and the dialogs that hold small forms.

use std::sync::atomic::{AtomicU32, Ordering};

use maud::{Html, ToHtml, html};
use runtime::OsEntropy;

use super::command_template::{ACCOUNT, expand_required};
use crate::request::PageRequest;

/// Returns an id that no other element of the page has.
pub(crate) fn make_id() -> String {
    static NEXT_ID: AtomicU32 = AtomicU32::new(0);
    format!("e{}", NEXT_ID.fetch_add(1, Ordering::Relaxed))
}

/// A POST form, with an idempotency key and its equivalent CLI command.
pub(crate) struct Form {
    action: String,
    command: String,
    is_template: bool,
    hidden: Vec<(&'static str, String)>,
}

impl Form {
    /// `command` is the form's CLI equivalent.
    pub(crate) fn new(action: String, command: impl Into<String>) -> Self {
        Self {
            action,
            command: command.into(),
            is_template: false,
            hidden: vec![("request_id", types::to_hex(&OsEntropy::bytes::<16>()))],
        }
    }

    /// Creates a form whose command updates as its fields change. See [`super::command_template`].
    pub(crate) fn from_template(action: String, template: impl Into<String>) -> Self {
        Self { is_template: true, ..Self::new(action, template) }
    }

    /// Like [`Self::from_template`], for a command in the current account. `arguments` follow `cinnabar`.
    pub(crate) fn in_account(request: &PageRequest, action: String, arguments: &str) -> Self {
        Self::from_template(action, format!("cinnabar {arguments}{ACCOUNT}"))
            .with("account_name", request.account_name())
    }

    pub(crate) fn with(mut self, name: &'static str, value: impl ToString) -> Self {
        self.hidden.push((name, value.to_string()));
        self
    }

    pub(crate) fn wrap(&self, body: &Html) -> Html {
        // Without `autocomplete="off"`, Chromium writes what was typed into its session files.
        html! {
            form method="post" action=(self.action) enctype="multipart/form-data" autocomplete="off"
                data-command=[self.is_template.then_some(&self.command)]
            {
                @for (name, value) in &self.hidden { input type="hidden" name=(name) value=(value); }
                (body)
            }
        }
    }

    /// Renders a form that is only a button.
    pub(crate) fn bare(&self, button: Html) -> Html {
        self.wrap(&html! { (button) div.outcome {} })
    }

    pub(crate) fn render(&self, fields: Html, buttons: Html) -> Html {
        let command =
            if self.is_template { expand_required(&self.command, &self.hidden) } else { self.command.clone() };
        self.wrap(&html! {
            div.fields { (fields) div.outcome {} }
            footer { div.actions { (buttons) } @if !command.is_empty() { (super::command(&command)) } }
        })
    }

    /// Renders a form that fills its page. Enter presses the first of `buttons`.
    pub(crate) fn card(&self, fields: Html, buttons: Html, cancel: &str) -> Html {
        let buttons = html! { (buttons) a.button.quiet href=(cancel) { "Cancel" } };
        html! { div.card.sheet { (self.render(fields, buttons)) } }
    }

    /// Renders a button with this label and these classes, which opens the form in a dialog.
    pub(crate) fn dialog(&self, label: &str, class: &str, title: &str, fields: Html, buttons: Html) -> Html {
        let id = make_id();
        let buttons = html! { (buttons) button.quiet type="button" commandfor=(id) command="close" { "Close" } };
        html! {
            button class=(class) type="button" commandfor=(id) command="show-modal" { (label) }
            dialog id=(id) aria-label=(title) { h2 { (title) } (self.render(fields, buttons)) }
        }
    }

    /// Renders a row button that opens a confirmation dialog for a destructive action.
    pub(crate) fn confirm(&self, label: &str, title: &str, consequence: impl ToHtml) -> Html {
        self.dialog(label, "small quiet", title, html! { p { (consequence) } }, html! { button.danger { (label) } })
    }
}

pub(crate) fn submit(label: &str) -> Html {
    html! { button.primary { (label) } }
}

/// A labelled single-line field.
pub(crate) struct Input<'a> {
    label: &'a str,
    name: &'a str,
    kind: &'a str,
    value: String,
    hint: &'a str,
    placeholder: Option<&'a str>,
    is_required: bool,
    has_autofocus: bool,
}

pub(crate) const fn input<'a>(label: &'a str, name: &'a str) -> Input<'a> {
    Input {
        label,
        name,
        kind: "text",
        value: String::new(),
        hint: "",
        placeholder: None,
        is_required: false,
        has_autofocus: false,
    }
}

impl<'a> Input<'a> {
    pub(crate) fn kind(self, kind: &'a str) -> Self {
        Self { kind, ..self }
    }

    pub(crate) fn value(self, value: impl ToString) -> Self {
        Self { value: value.to_string(), ..self }
    }

    pub(crate) fn hint(self, hint: &'a str) -> Self {
        Self { hint, ..self }
    }

    pub(crate) fn placeholder(self, placeholder: &'a str) -> Self {
        Self { placeholder: Some(placeholder), ..self }
    }

    pub(crate) fn required(self) -> Self {
        Self { is_required: true, ..self }
    }

    pub(crate) fn autofocus(self) -> Self {
        Self { has_autofocus: true, ..self }
    }
}

impl ToHtml for Input<'_> {
    fn append_html_to(&self, output: &mut maud::Output) {
        let id = make_id();
        let hint = (!self.hint.is_empty()).then(|| format!("{id}-hint"));
        output.push(html! {
            div.field {
                label for=(id) { (self.label) }
                input id=(id) type=(self.kind) name=(self.name) value=(self.value) placeholder=[self.placeholder]
                    aria-describedby=[&hint] required[self.is_required] autofocus[self.has_autofocus]
                    spellcheck="false" autocapitalize="off" data-1p-ignore;
                @if let Some(id) = &hint { p.hint id=(id) { (self.hint) } }
            }
        });
    }
}

/// A multi-line field for text that is not secret.
pub(crate) fn text_area(label: &str, name: &str, hint: &str) -> Html {
    let id = make_id();
    html! {
        div.field {
            label for=(id) { (label) }
            textarea id=(id) name=(name) rows="3" aria-describedby={ (id) "-hint" } spellcheck="false"
                autocapitalize="off" {}
            p.hint id={ (id) "-hint" } { (hint) }
        }
    }
}

/// Renders a drop-down list. Each option is `(value, label)`.
pub(crate) fn select<V: AsRef<str>, L: ToHtml>(
    label: &str,
    name: &str,
    options: impl IntoIterator<Item = (V, L)>,
    chosen: &str,
) -> Html {
    let id = make_id();
    html! {
        div.field {
            label for=(id) { (label) }
            select id=(id) name=(name) {
                @for (value, label) in options {
                    option value=(value.as_ref()) selected[value.as_ref() == chosen] { (label) }
                }
            }
        }
    }
}

pub(crate) fn checkbox(label: impl ToHtml, name: &str, value: impl ToHtml, is_checked: bool) -> Html {
    html! { label.check { input type="checkbox" name=(name) value=(value) checked[is_checked]; span { (label) } } }
}

/// Renders radio buttons as tabs, and shows only the selected tab's fields. Each tab is `(value, label, fields)`.
pub(crate) fn switch(legend: &str, name: &str, chosen: &str, tabs: &[(&str, &str, Html)]) -> Html {
    html! {
        fieldset.switch {
            legend { (legend) }
            div.ways {
                @for (value, label, _) in tabs {
                    label { input type="radio" name=(name) value=(value) checked[*value == chosen]; (label) }
                }
            }
            @for (.., fields) in tabs { div.way { (fields) } }
        }
    }
}

/// Shows a new token. The script removes it when the user leaves.
pub(crate) fn show_token(token: &str) -> Html {
    if token.is_empty() {
        let text = "This form was already submitted, and a token is shown only once. If you do not have it, revoke it \
             and create another.";
        return html! { div data-once { (super::callout(super::Tone::Warn, html! { p { (text) } })) } };
    }

    html! {
        div data-once role="status" {
            (super::callout(super::Tone::Good, html! { p { "Copy the token now. It will not be shown again." } }))
            div.command.token { code { (token) } (super::copy_button("the token")) }
        }
    }
}
