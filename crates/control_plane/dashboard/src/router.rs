//! The HTTP router. It checks each request's host and origin, looks up its session, and adds security headers to
//! every response.

use std::sync::Arc;

use axum::{
    Router,
    extract::{RawPathParams, Request, State},
    middleware,
    middleware::Next,
    response::{IntoResponse, Redirect, Response},
    routing::{MethodFilter, get, on},
};
use http::{HeaderName, HeaderValue, Method, StatusCode, header, request::Parts};
use wire::ErrorKind;

use crate::{
    fields::Fields,
    pages::{proposals, sign_in},
    problem::{ACCEPTED, PROPOSE, Problem},
    request::{PageRequest, add_query, finish},
    routes::{Route, routes},
    site::{ACCOUNT_COOKIE, OWN_LOGIN_MARK, SESSION_COOKIE, Site},
    ui::frame,
};

const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
    connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

const SECURITY_HEADERS: [(&str, &str); 6] = [
    ("cache-control", "no-store"),
    ("content-security-policy", CONTENT_SECURITY_POLICY),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    // Not `no-referrer`, because browsers would then send `Origin: null`, which fails the origin check.
    ("referrer-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];

const ASSETS: [(&str, &str, &str); 4] = [
    ("/assets/style.css", "text/css; charset=utf-8", include_str!("../assets/style.css")),
    ("/assets/script.js", "text/javascript; charset=utf-8", include_str!("../assets/script.js")),
    ("/assets/editor.js", "text/javascript; charset=utf-8", include_str!("../assets/editor.js")),
    ("/assets/icon.svg", "image/svg+xml", include_str!("../assets/icon.svg")),
];

/// The header that marks requests from `script.js`. A redirect for such a request has status 204 instead of 303. The
/// browser would follow a 303 by itself, and the target page would be loaded twice.
const FROM_SCRIPT: &str = "x-cinnabar-script";

/// Serves the dashboard at `origin`, such as `https://secrets.example.com`. `operations` has the gRPC services of a
/// control node.
pub fn router(origin: &str, operations: Router) -> Router {
    let site = Arc::new(Site::new(origin, operations));

    // Public routes.
    let mut router = Router::new()
        .route("/sign-in", get(sign_in::show).post(sign_in::start))
        .route("/sign-in/provider", get(sign_in::leave_for_provider))
        .route(sign_in::CALLBACK, get(sign_in::return_from_provider));
    for (path, kind, content) in ASSETS {
        router = router.route(path, get(move || async move { ([(header::CONTENT_TYPE, kind)], content) }));
    }

    // Routes that require a session.
    let base = if site.is_secure { "" } else { "/s/{scope}" };
    for route in routes() {
        let method = if route.method == Method::POST { MethodFilter::POST } else { MethodFilter::GET };
        let handler = move |State(site), params, http_request| Box::pin(serve_page(site, route, params, http_request));
        router = router.route(&format!("{base}{}", route.path), on(method, handler));
    }
    if !site.is_secure {
        router = router.route("/", get(|| async { Redirect::to("/sign-in") }));
    }

    let unknown = || async {
        frame::reject_unauthenticated(&Problem::new(ErrorKind::NotFound, "There is no page at this address."))
    };
    router.fallback(unknown).layer(middleware::from_fn_with_state(site.clone(), guard)).with_state(site)
}

async fn guard(State(site): State<Arc<Site>>, http_request: Request, next: Next) -> Response {
    let is_from_script = http_request.headers().contains_key(FROM_SCRIPT);
    let mut response = match site.check_host_and_origin(&http_request) {
        Ok(()) => next.run(http_request).await,
        Err(problem) => frame::reject_unauthenticated(&problem),
    };

    if is_from_script && response.status() == StatusCode::SEE_OTHER {
        *response.status_mut() = StatusCode::NO_CONTENT;
    }
    response
        .headers_mut()
        .extend(SECURITY_HEADERS.map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value))));
    response
}

async fn serve_page(site: Arc<Site>, route: &'static Route, params: RawPathParams, http_request: Request) -> Response {
    let (head, body) = http_request.into_parts();
    let params = Fields::from_pairs(params.iter());
    let base =
        if site.is_secure { String::new() } else { format!("/s/{}", crate::request::encode(&params.text("scope"))) };

    // Authenticate the session.
    let Some(session) = site.read_cookie(&head.headers, SESSION_COOKIE) else {
        return require_sign_in(&site, &head, &base);
    };
    let (session, owns_login) =
        session.strip_suffix(OWN_LOGIN_MARK).map_or((session, false), |session| (session, true));
    let api = site.open_api(&head.extensions).with_credential(session);
    let last_account = site.read_cookie(&head.headers, ACCOUNT_COOKIE).unwrap_or_default();
    let mut request = match PageRequest::begin(site.clone(), api, base.clone(), &head.uri, params, last_account).await {
        Ok(request) => request,
        Err(error) if matches!(error.kind, ErrorKind::Unauthenticated | ErrorKind::Revoked) => {
            return require_sign_in(&site, &head, &base);
        }
        Err(error) => return frame::reject_unauthenticated(&error.into()),
    };

    request.owns_login = owns_login;

    // Authorize the request before reading its form, then run the page's handler.
    let handling = async {
        request.authorize(route.needs).await?;
        if head.method == Method::POST {
            request.form = Fields::from_body(&head.headers, body, route.bytes_max).await?;
        }
        if request.form.has(PROPOSE) {
            request.api = request.api.proposing(request.form.text("note"));
        }
        let accepted = request.form.all(ACCEPTED);
        request.api = request.api.accepting(accepted.iter().flat_map(|text| text.lines()).map(str::to_owned).collect());

        match (route.page)(&request).await {
            Err(saved) if saved.reason() == wire::reason::PROPOSED => {
                finish(&proposals::make_url(&request, saved.argument("proposal")), "proposed", None)
            }
            response => frame::add_warnings(&request, response?),
        }
    };
    let mut response = handling.await.unwrap_or_else(|problem| frame::reject(&request, &problem));

    if let Some(account) = &request.account
        && account.id != last_account
    {
        site.set_cookie(&mut response, &request.base, ACCOUNT_COOKIE, &account.id, None);
    }
    response
}

/// Responds to a request that has no valid session.
fn require_sign_in(site: &Site, head: &Parts, base: &str) -> Response {
    // Do not navigate away from a form, which would lose the user's input.
    if head.method == Method::POST || head.headers.contains_key(FROM_SCRIPT) {
        // On loopback, the new session will have a different URL prefix, so the old form cannot be resubmitted.
        let then = if site.is_secure { "send this form again" } else { "copy what you typed into the form there" };
        let offer =
            maud::html! { p { a href="/sign-in" target="_blank" { "Sign in in a new tab" } ", and " (then) "." } };
        let problem = Problem::new(ErrorKind::Unauthenticated, "Your session is no longer valid.").with_offer(offer);
        return frame::reject_unauthenticated(&problem);
    }

    let next = head.uri.path_and_query().and_then(|path| path.as_str().strip_prefix(base)).filter(|next| *next != "/");
    Redirect::to(&add_query("/sign-in", &[("next", next.unwrap_or_default())])).into_response()
}
