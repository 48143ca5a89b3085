//! Signing in and out. A link has its code after `#`, which browsers do not send, so a program that previews links cannot spend it.

use std::sync::Arc;

use axum::{
    extract::{Request, State},
    response::{Html, IntoResponse, Redirect, Response},
};
use maud::html;
use runtime::RealClock;
use wire::{ErrorKind, v1};

use crate::{
    fields::Fields,
    problem::Problem,
    site::{SESSION_COOKIE, Site},
    ui::{
        self,
        form::{Form, input},
        frame,
    },
    visit::{Answer, Visit},
};

/// Strangers may send this form, so it is small.
const FORM_BYTES_MAX: usize = 4 << 10;

pub(crate) async fn show() -> Html<String> {
    let form = || Form::new("/sign-in".to_owned(), "");
    let token = input("Or paste a token", "token").kind("password").example("cbo_…").required();
    let body = html! {
        div data-link hidden {
            p { "This link works once. Your session will have the rights of the token that made it." }
            (form().with("code", "").bare(html! { button.primary { "Sign in" } }))
        }
        div data-no-link {
            p { "This command prints a link that signs you in." }
            (ui::command("cinnabar dashboard"))
            (form().bare(html! { (token) button { "Sign in with the token" } }))
        }
    };
    frame::show_to_stranger("Sign in", &body)
}

pub(crate) async fn start(State(site): State<Arc<Site>>, request: Request) -> Response {
    start_session(&site, request).await.unwrap_or_else(|problem| frame::refuse_stranger(&problem))
}

async fn start_session(site: &Site, request: Request) -> Answer {
    let (head, body) = request.into_parts();
    let form = Fields::from_body(&head.headers, body, FORM_BYTES_MAX).await?;
    let api = site.open_api(&head.extensions);
    let code = if form.has("token") {
        let made = api.with_credential(&form.text("token")).call(v1::CreateSignInCodeRequest {}).await;
        made.map_err(|error| Problem::from(error).at_field("token"))?.code
    } else {
        form.text("code")
    };
    let started = api.call(v1::StartSessionRequest { code }).await.map_err(|error| match error.kind {
        ErrorKind::Unauthenticated => Problem::new(error.kind, "This link was used, or is older than a minute.").with_offer(html! {
            p { (ui::with_code("`cinnabar dashboard` prints a new one. You can also ")) a href="/sign-in" { "sign in with a token" } "." }
        }),
        _ => error.into(),
    })?;
    let (base, seconds) = (site.choose_base(), started.expires_ms.saturating_sub(RealClock::wall_millis()) / 1000);
    let mut response = Redirect::to(&format!("{base}/")).into_response();
    site.set_cookie(&mut response, &base, SESSION_COOKIE, &started.session, Some(seconds));
    Ok(response)
}

pub(crate) async fn end(visit: &Visit) -> Answer {
    let mut response = match visit.call(v1::EndSessionRequest {}).await {
        Ok(_) => Redirect::to("/sign-in").into_response(),
        Err(problem) => {
            let message =
                "This browser is signed out, but the cluster could not end the session. Roll the token if its cookie may have leaked.";
            frame::refuse_stranger(&Problem::new(ErrorKind::Precondition, message).after(problem.message()))
        }
    };
    visit.site.set_cookie(&mut response, &visit.base, SESSION_COOKIE, "", Some(0));
    Ok(response)
}
