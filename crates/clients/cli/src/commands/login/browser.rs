//! Sends the user to their identity provider, and waits on loopback for the redirect with the authorization code.
//!
//! The code reaches only the machine that started the sign-in, so an attacker gains nothing by sending someone their
//! own sign-in link. Other programs and web pages can connect to the port, but cannot end the wait, and receive only
//! fixed plain-text responses.

use std::{future::ready, io, io::IsTerminal, net::Ipv4Addr, process::Stdio, time::Duration};

use cli_core::{Failure, LoginArgs, Output, failed};
use futures::{StreamExt, future::OptionFuture, stream::FuturesUnordered};
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    header::{CACHE_CONTROL, CONTENT_TYPE},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pkce::{SECONDS_MAX, SignIn, SignInError};
use tokio::{
    net::{TcpListener, TcpStream},
    time::timeout,
};
use wire::{ErrorKind, v1};

const DEFAULT_REDIRECT_URI: &str = "http://127.0.0.1/callback";
/// The maximum number of concurrent connections to the loopback port. Serving only one would not be enough, because
/// browsers open speculative connections that they may never use.
const CONNECTIONS_MAX: usize = 32;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

type SignInResult = Result<v1::LoginRequest, SignInError>;

pub(super) async fn sign_in(
    out: Output,
    providers: &[v1::LoginProvider],
    arguments: &LoginArgs,
) -> Result<v1::LoginRequest, Failure> {
    let provider = choose_provider(providers, arguments.issuer.as_deref())?;
    let registered = if provider.redirect_uri.is_empty() { DEFAULT_REDIRECT_URI } else { &provider.redirect_uri };
    let (host, port, path) = wire::parse::redirect_uri(registered).map_err(failed)?;

    let port = arguments.port.unwrap_or(port);
    let listener = match TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await {
        Err(_) if arguments.no_browser => None,
        Err(error) => {
            return Err(Failure::failed(format!(
                "cannot listen for the browser's callback on 127.0.0.1:{port}: {error}. Use --no-browser"
            )));
        }
        Ok(listener) => Some(listener),
    };
    let port = listener.iter().flat_map(TcpListener::local_addr).next().map_or(port, |bound| bound.port());

    let attempt = SignIn::begin();
    let redirect_uri = format!("http://{host}:{port}{path}");
    open_page(out, &attempt.make_url(provider, &redirect_uri), arguments.no_browser)?;

    let read_response = |query: &str| attempt.read_response(provider, &redirect_uri, query);
    // Read stdin only with `--no-browser` or in a terminal's foreground. A script's stdin is not meant for this
    // command, and reading the terminal would suspend a background job.
    let reads_stdin = arguments.no_browser || rustix::termios::tcgetpgrp(io::stdin()) == Ok(rustix::process::getpgrp());
    let response = async {
        let callback = OptionFuture::from(listener.as_ref().map(|listener| await_callback(listener, read_response)));
        tokio::select! {
            Some(response) = callback => response,
            Some(response) = await_pasted(out, read_response), if reads_stdin => response.map_err(deny),
            else => Err(Failure::usage("stdin was closed before an address was pasted")),
        }
    };

    let timed_out = |_| Failure::deadline(format!("sign-in timed out after {} minutes", SECONDS_MAX / 60));
    timeout(Duration::from_secs(SECONDS_MAX), response).await.map_err(timed_out)?
}

fn deny(error: SignInError) -> Failure {
    Failure::with_kind(ErrorKind::Unauthenticated, error.to_string())
}

async fn await_pasted(out: Output, read_response: impl Fn(&str) -> SignInResult) -> Option<SignInResult> {
    out.warn(
        "If the browser is on another machine, it ends on a page that does not load. Paste that page's address here.",
    );

    let (sender, mut lines) = tokio::sync::mpsc::channel(1);
    // Use a plain thread, because the runtime would wait for a blocking task at exit.
    std::thread::spawn(move || {
        io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.blocking_send(line))
    });

    loop {
        match read_response(lines.recv().await?.trim().split(['?', '#']).nth(1).unwrap_or_default()) {
            Err(SignInError::NotOurs) => out.warn("that is not the final address of this sign-in: try again"),
            response => {
                cli_core::discard_pending_input();
                return Some(response);
            }
        }
    }
}

fn choose_provider<'a>(
    providers: &'a [v1::LoginProvider],
    wanted: Option<&str>,
) -> Result<&'a v1::LoginProvider, Failure> {
    let mut matching = providers.iter().filter(|provider| wanted.is_none_or(|name| provider.issuer == name));
    match (matching.next(), matching.next()) {
        (Some(only), None) => Ok(only),
        _ if providers.is_empty() => Err(Failure::with_kind(
            ErrorKind::Precondition,
            "this cluster has no SSO issuer. An administrator can add one with `cinnabar issuer create NAME --url \
             URL --client-id ID`",
        )),
        _ => {
            let names: Vec<_> = providers.iter().map(|provider| provider.issuer.as_str()).collect();
            Err(Failure::usage(format!("choose one of these with --issuer: {}", names.join(", "))))
        }
    }
}

/// Prints the URL, and opens it with the program in `BROWSER` or with the desktop's default browser.
fn open_page(out: Output, url: &str, no_browser: bool) -> Result<(), Failure> {
    // Allow only web URLs, because the opener would also open files and programs.
    if !(url.starts_with("https://") || url.starts_with("http://")) || !url.bytes().all(|byte| byte.is_ascii_graphic())
    {
        return Err(Failure::failed("the identity provider's sign-in URL is invalid"));
    }

    out.warn(&format!("to sign in, open this URL in a browser:\n\n  {url}\n"));
    let opener = if io::stderr().is_terminal() { runtime::platform::find_browser_opener() } else { None };
    let browser = runtime::variable("BROWSER").or(opener.map(Into::into));
    // If this fails, the user can still open the printed URL.
    if !no_browser
        && let Some(program) = browser
        && let Ok(mut command) = runtime::child::prepare_plain(program, runtime::child::Role::Hook)
    {
        let _ = command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    }
    Ok(())
}

async fn await_callback(
    listener: &TcpListener,
    read_response: impl Fn(&str) -> SignInResult,
) -> Result<v1::LoginRequest, Failure> {
    let mut serving = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if serving.len() < CONNECTIONS_MAX => {
                serving.push(serve_request(accepted.map_err(failed)?.0, &read_response));
            }
            Some(response) = serving.next() => {
                if response != Err(SignInError::NotOurs) {
                    return response.map_err(deny);
                }
            }
        }
    }
}

/// Serves a connection's single request, and returns the sign-in result from its query string.
async fn serve_request(stream: TcpStream, read_response: impl Fn(&str) -> SignInResult) -> SignInResult {
    let result = Mutex::new(Err(SignInError::NotOurs));
    let respond = |request: Request<Incoming>| {
        let response = read_response(request.uri().query().unwrap_or_default());
        let page = build_page(&response);
        *result.lock() = response;
        ready(page)
    };

    let serving = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service_fn(respond));
    // The sign-in proceeds even if the page cannot be delivered.
    let _ = timeout(REQUEST_TIMEOUT, serving).await;
    result.into_inner()
}

fn build_page(result: &SignInResult) -> hyper::http::Result<Response<String>> {
    let (status, text) = match result {
        Err(SignInError::NotOurs) => (StatusCode::BAD_REQUEST, "This sign-in was not started from this terminal."),
        _ => (StatusCode::OK, "You can close this page. Your terminal shows the result."),
    };

    Response::builder()
        .status(status)
        .header(CONTENT_TYPE, "text/plain; charset=utf-8")
        .header(CACHE_CONTROL, "no-store")
        .body(text.to_owned())
}
