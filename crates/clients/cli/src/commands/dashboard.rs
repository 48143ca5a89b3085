//! Runs `dashboard`.

use std::time::Duration;

use cli_core::{Failure, Session};
use display::format_time;
use serde::Serialize;
use wire::{ErrorKind, v1};

/// If the first control node serves no dashboard, the others are tried. This is the timeout for each of those calls.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Serialize)]
struct LinkRow {
    url: String,
    expires: String,
}

pub(super) async fn print_link(session: &Session) -> Result<(), Failure> {
    let code = find_link(session).await?;
    if session.out.is_json() {
        return session.out.json(&LinkRow { url: code.url, expires: format_time(code.expires_ms) });
    }

    session.out.line(&code.url)?;
    session.out.say("open this single-use link within a minute to sign in");
    Ok(())
}

/// Tries each control node in turn, because not all of them may serve the dashboard.
async fn find_link(session: &Session) -> Result<v1::SignInCode, Failure> {
    let first = session.control()?.create_sign_in_code(v1::CreateSignInCodeRequest {}).await?;
    if !first.url.is_empty() {
        return Ok(first);
    }

    let nodes = session.each_control(RESPONSE_TIMEOUT)?;
    let mut unresponsive = Vec::new();
    if nodes.len() > 1 {
        for (address, client) in &nodes {
            match client.create_sign_in_code(v1::CreateSignInCodeRequest {}).await {
                Ok(code) if !code.url.is_empty() => return Ok(code),
                Ok(_) => {}
                Err(_) => unresponsive.push(address.as_str()),
            }
        }
    }

    let except = if unresponsive.is_empty() {
        String::new()
    } else {
        format!(" (no response from {})", unresponsive.join(", "))
    };
    let message = format!(
        "no control node in this context serves the dashboard{except}. To enable it, add [dashboard] with \
         `listen`, `url`, `cert` and `key` to a control node's configuration (see the sample control.toml) and \
         restart the node"
    );
    Err(Failure::with_kind(ErrorKind::Precondition, message))
}
