//! Signing in and out. A sign-in link carries its code in the URL fragment, which is not sent to the server, so a link
//! previewer cannot consume it.
//!
//! During an SSO sign-in, all state is in a browser cookie. Any control node can therefore handle the provider's
//! callback.

use std::{sync::Arc, time::Duration};

use axum::{
    extract::{Request, State},
    response::{self, IntoResponse, Redirect, Response},
};
use http::request::Parts;
use maud::{Html, html};
use pkce::{SECONDS_MAX, SignIn, SignInError};
use runtime::RealClock;
use wire::{ErrorKind, v1};

use crate::{
    api::Api,
    fields::Fields,
    problem::Problem,
    request::{PageRequest, PageResult, add_query, encode},
    site::{OWN_LOGIN_MARK, SESSION_COOKIE, SIGN_IN_COOKIE, Site},
    ui,
    ui::{
        Tone,
        form::{Form, input},
        frame,
    },
};

/// The size limit of the sign-in form. It is small, because unauthenticated clients can submit the form.
const FORM_BYTES_MAX: usize = 4 << 10;
/// Providers send the browser back to this path.
pub(crate) const CALLBACK: &str = "/sign-in/callback";
/// If listing the SSO providers takes longer than this, the sign-in page offers only tokens.
const PROVIDERS_TIMEOUT: Duration = Duration::from_secs(3);

pub(crate) async fn show(State(site): State<Arc<Site>>, head: Parts) -> response::Html<String> {
    let api = site.open_api(&head.extensions);
    let described = tokio::time::timeout(PROVIDERS_TIMEOUT, api.call(v1::DescribeLoginRequest {})).await;
    let providers = described.ok().and_then(Result::ok).unwrap_or_default().providers;

    let next = read_query(&head).text("next");
    let form = || Form::new("/sign-in".to_owned(), "").with("next", sanitize_next(&next));
    let token = input("Or paste a token", "token").kind("password").placeholder("cbo_…").required();
    let body = html! {
        div data-link hidden {
            p { "This link works once. Your session will have the permissions of the token that created it." }
            (form().with("code", "").bare(html! { button.primary { "Sign in" } }))
        }
        div data-no-link {
            // These are links, because the Content Security Policy forbids forms that lead to another site.
            @for provider in &providers {
                @let url = add_query("/sign-in/provider", &[("issuer", provider.issuer.as_str()), ("next", &next)]);
                a.button.primary href=(url) { "Sign in with " (provider.issuer) }
            }
            p { "This command prints a link that signs you in." }
            (ui::command("cinnabar dashboard"))
            (form().bare(html! { (token) button { "Sign in with the token" } }))
        }
    };
    frame::render_public_page("Sign in", &body)
}

pub(crate) async fn start(State(site): State<Arc<Site>>, message: Request) -> Response {
    start_session(&site, message).await.unwrap_or_else(|problem| frame::reject_unauthenticated(&problem))
}

async fn start_session(site: &Site, message: Request) -> PageResult {
    let (head, body) = message.into_parts();
    let form = Fields::from_body(&head.headers, body, FORM_BYTES_MAX).await?;
    let api = site.open_api(&head.extensions);

    let code = if form.has("token") {
        let created = api.with_credential(&form.text("token")).call(v1::CreateSignInCodeRequest {}).await;
        created.map_err(|error| Problem::from(error).at_field("token"))?.code
    } else {
        form.text("code")
    };
    redeem_code(site, &api, code, &form.text("next"), "", None).await
}

fn read_query(head: &Parts) -> Fields {
    Fields::from_query(head.uri.query().unwrap_or_default().as_bytes())
}

/// Prevents open redirects: returns `next` if it is a local path that is safe to store in a cookie, and otherwise `/`.
fn sanitize_next(next: &str) -> &str {
    let is_plain = next.len() <= 800 && next.bytes().all(|byte| byte.is_ascii_graphic() && !b"\\;\",".contains(&byte));
    if is_plain && next.starts_with('/') && !next.starts_with("//") { next } else { "/" }
}

fn attempt_cookie_name(state: &str) -> String {
    format!("{SIGN_IN_COOKIE}-{}", ui::short_id(state))
}

pub(crate) async fn leave_for_provider(State(site): State<Arc<Site>>, head: Parts) -> Response {
    let query = read_query(&head);
    let provider = match find_provider(&site.open_api(&head.extensions), &query.text("issuer")).await {
        Ok(provider) => provider,
        Err(problem) => return frame::reject_unauthenticated(&problem),
    };

    let attempt = SignIn::begin();
    let mut response = Redirect::to(&attempt.make_url(&provider, &make_redirect_uri(&site))).into_response();
    let cookie = format!(
        "{}.{}.{}.{}",
        attempt.expose(),
        provider.issuer,
        encode(&query.text("rule")),
        sanitize_next(&query.text("next"))
    );
    set_attempt_cookie(&site, &mut response, &attempt, &cookie, SECONDS_MAX);
    response
}

pub(crate) async fn return_from_provider(State(site): State<Arc<Site>>, head: Parts) -> Response {
    Box::pin(complete_attempt(&site, &head)).await.unwrap_or_else(|problem| frame::reject_unauthenticated(&problem))
}

async fn complete_attempt(site: &Site, head: &Parts) -> PageResult {
    let reject = |error: SignInError| {
        Problem::new(ErrorKind::Unauthenticated, format!("{}.", ui::capitalise(&error.to_string())))
    };

    // The cookie holds `SECRET.ISSUER.RULE.NEXT`.
    let mut cookie = site
        .read_cookie(&head.headers, &attempt_cookie_name(&read_query(head).text("state")))
        .unwrap_or_default()
        .splitn(4, '.');
    let attempt = cookie.next().and_then(SignIn::resume).ok_or_else(|| reject(SignInError::NotOurs))?;
    let issuer = cookie.next().unwrap_or_default();
    let rule = cookie.next().unwrap_or_default().to_owned();

    // Exchange the authorization code for a login token.
    let api = site.open_api(&head.extensions);
    let provider = find_provider(&api, issuer).await?;
    let message = attempt
        .read_response(&provider, &make_redirect_uri(site), head.uri.query().unwrap_or_default())
        .map_err(reject)?;
    let login = api.call(v1::LoginRequest { rule: rule.clone(), ..message }).await?;

    // Exchange the token for a session, and delete the attempt's cookie.
    let code = api.with_credential(&login.token).call(v1::CreateSignInCodeRequest {}).await?.code;
    let next = cookie.next().unwrap_or_default();
    let mut response =
        redeem_code(site, &api, code, next, OWN_LOGIN_MARK, explain_missing_roles(&login, &rule, next)).await?;
    set_attempt_cookie(site, &mut response, &attempt, "", 0);
    Ok(response)
}

/// Renders a notice that explains why the user may have fewer roles than expected. The notice links to a new sign-in
/// with each issuer rule that was not applied.
fn explain_missing_roles(login: &v1::LoginReply, chosen_rule: &str, next: &str) -> Option<Html> {
    let unused = if login.all_rules || !chosen_rule.is_empty() { &[][..] } else { &login.other_rules };
    if login.warning.is_empty() && unused.is_empty() {
        return None;
    }

    Some(html! {
        p { "You are signed in with the rule " code { (login.rule) } "." }
        @if !login.warning.is_empty() {
            (ui::callout(Tone::Warn, html! { "You may lack roles: " (login.warning) "." }))
        }
        @for rule in unused {
            @let query = [("issuer", login.issuer.as_str()), ("rule", rule), ("next", next)];
            a.button href=(add_query("/sign-in/provider", &query)) { "Use the rule " (rule) " instead" }
        }
    })
}

async fn find_provider(api: &Api, issuer: &str) -> Result<v1::LoginProvider, Problem> {
    let providers = api.call(v1::DescribeLoginRequest {}).await?.providers;
    let found = providers.into_iter().find(|provider| provider.issuer == issuer);
    found.ok_or_else(|| Problem::new(ErrorKind::NotFound, "No SSO provider has this name."))
}

pub(super) fn make_redirect_uri(site: &Site) -> String {
    format!("{}{CALLBACK}", site.origin)
}

fn set_attempt_cookie(site: &Site, response: &mut Response, attempt: &SignIn, cookie: &str, seconds: u64) {
    // A `__Host-` cookie must have the path `/`.
    site.set_cookie(
        response,
        if site.is_secure { "" } else { "/sign-in" },
        &attempt_cookie_name(&attempt.state()),
        cookie,
        Some(seconds),
    );
}

/// Exchanges a sign-in code for a session, and sends the browser to `next`. If there is a `notice`, shows it first.
async fn redeem_code(site: &Site, api: &Api, code: String, next: &str, mark: &str, notice: Option<Html>) -> PageResult {
    let started = api.call(v1::StartSessionRequest { code }).await.map_err(|error| match error.kind {
        ErrorKind::Unauthenticated => {
            let advice = ui::with_code("`cinnabar dashboard` prints a new one. You can also ");
            let offer = html! { p { (advice) a href="/sign-in" { "sign in with a token" } "." } };
            Problem::new(error.kind, "This link has expired or was already used.").with_offer(offer)
        }
        _ => error.into(),
    })?;

    let base = site.choose_base();
    let seconds = started.expires_ms.saturating_sub(RealClock::wall_millis()) / 1000;
    let first_page = format!("{base}{}", sanitize_next(next));
    let mut response = match notice {
        None => Redirect::to(&first_page).into_response(),
        Some(notice) => frame::render_public_page(
            "Signed in",
            &html! { (notice) a.button.primary href=(first_page) { "Continue" } },
        )
        .into_response(),
    };

    site.set_cookie(&mut response, &base, SESSION_COOKIE, &(started.session + mark), Some(seconds));
    Ok(response)
}

pub(crate) async fn sign_out(request: &PageRequest) -> PageResult {
    // Revoking a login ends its sessions too.
    let ended = match request.owns_login {
        true => request.call(v1::LogOutRequest {}).await.map(drop),
        false => request.call(v1::EndSessionRequest {}).await.map(drop),
    };
    let mut response = match ended {
        Ok(()) => Redirect::to("/sign-in").into_response(),
        Err(problem) => {
            let message = "This browser is signed out, but the cluster could not revoke the session. \
                Roll the token if its cookie may have leaked.";
            frame::reject_unauthenticated(&Problem::new(ErrorKind::Precondition, message).after(problem.message()))
        }
    };

    request.site.set_cookie(&mut response, &request.base, SESSION_COOKIE, "", Some(0));
    Ok(response)
}
