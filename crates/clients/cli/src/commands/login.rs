//! Runs `login`, which replaces the current context's token. With `--oidc`, the cluster issues the token in exchange
//! for an OIDC identity.

mod browser;

use std::{io::IsTerminal, time::Duration};

use cli_core::{Contexts, Failure, LoginArgs, Session, rejects_caller, value};
use client::{ClientError, Token, Zeroizing};
use runtime::RealClock;
use wire::{ErrorKind, v1};

use super::status;

/// The longest lifetime of a token from a login: one day, plus an hour for clock skew.
const LOGIN_MS_MAX: u64 = 25 * 60 * 60 * 1000;
/// The delay before a CI job retries a rate-limited login. All retries together take just over two minutes, well within
/// the five minutes for which a job's identity token is valid.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
const RETRIES_MAX: u32 = 13;

/// Stores the token only after the cluster has accepted it. If anything fails, the context stays as it was.
pub(super) async fn run(session: &Session, arguments: LoginArgs) -> Result<(), Failure> {
    let name = session.saved_context_name()?;
    let given = read_given_token(session, &arguments, &name).await?;
    let is_oidc = given.is_none();
    let text = match given {
        Some(token) => token.to_string(),
        None => {
            protect_long_lived_token(session, &name).await?;
            exchange_identity(session, &arguments).await?
        }
    };

    let token = Token::new(text.clone()).map_err(|error| Failure::usage(error.to_string()))?;
    let reply = session.control_as(Some(token))?.who_am_i(v1::WhoAmIRequest {}).await?;
    if !is_oidc
        && !arguments.yes
        && let Some(saved) = find_long_lived_token(session).await?
    {
        confirm_loss_of_administrator(session, &name, &saved, &reply)?;
    }

    Contexts::change(&Contexts::path()?, |contexts| {
        let context = contexts.choose_mut(Some(&name))?;
        context.token = text;
        context.oidc = is_oidc;
        Ok::<_, Failure>(())
    })?;

    session.out.say(&format!("saved the new token in context {name}"));
    status::print_caller(session, reply)
}

/// Returns `None` if the user wants to sign in with OIDC instead.
async fn read_given_token(
    session: &Session,
    arguments: &LoginArgs,
    context: &str,
) -> Result<Option<Zeroizing<String>>, Failure> {
    if arguments.oidc {
        return Ok(None);
    }

    let prompt = format!("token for context {context}");
    let timeout = session.global.timeout;
    if !arguments.token_stdin && std::io::stdin().is_terminal() && has_sso(session).await? {
        return value::prompt_for_optional_token(&format!("press Enter for SSO, or paste a {prompt}"), timeout);
    }
    value::read_token(arguments.token_stdin, &prompt, timeout).map(Some)
}

async fn has_sso(session: &Session) -> Result<bool, Failure> {
    let description = session.control_as(None)?.describe_login(v1::DescribeLoginRequest {}).await?;
    Ok(!description.providers.is_empty())
}

/// Runs `logout`. If the cluster cannot revoke the token, the token stays in the context, so that the user can retry.
pub(super) async fn log_out(session: &Session, user: Option<String>) -> Result<(), Failure> {
    if let Some(user) = user {
        let client = session.control()?;
        let count = client.revoke_logins(v1::RevokeLoginsRequest { user, ..Default::default() }).await?.count;
        session.out.say(&format!(
            "logins revoked: {count}. The person can sign in again unless they are disabled at the provider"
        ));
        return Ok(());
    }

    let name = session.saved_context_name()?;
    let token = session.context()?.token;
    if !token.is_empty()
        && let Err(error) = session.control()?.log_out(v1::LogOutRequest {}).await
        && !(rejects_caller(error.kind()) && session.context()?.oidc)
    {
        return Err(error.into());
    }

    Contexts::change(&Contexts::path()?, |contexts| {
        let context = contexts.choose_mut(Some(&name))?;
        if context.token == token {
            context.token = String::new();
            context.oidc = false;
        }
        Ok::<_, Failure>(())
    })?;

    session.out.say(&format!("signed out of context {name}"));
    Ok(())
}

/// Describes the context's token, if it is valid and too long-lived to have come from a login. It may be the only copy
/// of the cluster's bootstrap token.
async fn find_long_lived_token(session: &Session) -> Result<Option<v1::WhoAmIReply>, Failure> {
    // Creating a client fails if the context has no token.
    let Ok(client) = session.control() else { return Ok(None) };

    match client.who_am_i(v1::WhoAmIRequest {}).await {
        Ok(caller) if is_long_lived(&caller) => Ok(Some(caller)),
        Err(error) if !rejects_caller(error.kind()) => Err(error.into()),
        _ => Ok(None),
    }
}

fn is_long_lived(caller: &v1::WhoAmIReply) -> bool {
    caller.expires_ms == 0 || caller.expires_ms > RealClock::wall_millis() + LOGIN_MS_MAX
}

async fn protect_long_lived_token(session: &Session, name: &str) -> Result<(), Failure> {
    if find_long_lived_token(session).await?.is_none() {
        return Ok(());
    }
    let message = format!(
        "context {name} has a long-lived token, which signing in would overwrite. Add a separate context with \
         `cinnabar context add NAME --control HOST:PORT --ca FILE --no-token`, then run `cinnabar -c NAME login --oidc`"
    );
    Err(Failure::with_kind(ErrorKind::Precondition, message))
}

pub(super) fn administers_cluster(caller: &v1::WhoAmIReply) -> bool {
    let is_unlimited = |grant: &v1::TokenGrant| grant.role == "super-administrator" && grant.account.is_empty();
    caller.permission == "edit" && caller.grants.iter().any(is_unlimited)
}

/// Asks unless the new token could issue another like the saved one.
pub(super) fn confirm_loss_of_administrator(
    session: &Session,
    context: &str,
    saved: &v1::WhoAmIReply,
    new: &v1::WhoAmIReply,
) -> Result<(), Failure> {
    let lasts_as_long = new.expires_ms == 0 || saved.expires_ms != 0 && new.expires_ms >= saved.expires_ms;
    if !is_long_lived(saved) || !administers_cluster(saved) || administers_cluster(new) && lasts_as_long {
        return Ok(());
    }

    let what = format!(
        "this replaces the Super Administrator token {} in context {context}, which may be its only copy",
        saved.name
    );
    session.prompt_to_continue(&what, false)
}

/// Exchanges the identity of this CI job, or else of the user, for a cluster token.
async fn exchange_identity(session: &Session, arguments: &LoginArgs) -> Result<String, Failure> {
    // Connect without the context's token, which has often expired.
    let client = session.control_as(None)?;
    let description = client.describe_login(v1::DescribeLoginRequest {}).await?;

    let token = match &arguments.id_token_file {
        Some(file) => Some(value::read_signed_token(Some(file.as_path()), session.global.timeout)?),
        None if arguments.issuer.is_some() || arguments.port.is_some() || arguments.no_browser => None,
        None => cli_core::job_identity::fetch_token(&description.audience, session.global.timeout).await?,
    };
    let request = match token {
        Some(token) => v1::LoginRequest { token, ..Default::default() },
        None => browser::sign_in(session.out, &description.providers, arguments).await?,
    };
    let request = v1::LoginRequest { rule: arguments.rule.clone().unwrap_or_default(), ..request };

    // Disable the client's automatic retries when sending an authorization code. The server would count each attempt as
    // a failed login from this address.
    let client = if request.code.is_empty() { client } else { client.impatient() };
    let log_in = async || client.login(request.clone()).await;
    let announce = || session.out.say("the rule's login rate limit was reached; waiting for the next minute");
    // Do not retry a login with an authorization code, because the code is single-use.
    let login = if request.code.is_empty() {
        retry_while_rate_limited(RETRY_INTERVAL, announce, log_in).await
    } else {
        log_in().await
    }?;

    session.out.say(&format!("signed in with rule {}/{}", login.issuer, login.rule));
    if arguments.rule.is_none() && !login.other_rules.is_empty() {
        let others = if login.all_rules { "and with" } else { "other matching rules (select one with --rule)" };
        session.out.say(&format!("{others}: {}", login.other_rules.join(", ")));
    }
    if !login.warning.is_empty() {
        session.out.warn(&format!("warning: you may lack roles: {}", login.warning));
    }
    Ok(login.token)
}

/// Retries a login up to `RETRIES_MAX` times while the issuer rule's rate limit rejects it. A CI workflow can reach
/// that limit by starting hundreds of jobs simultaneously.
async fn retry_while_rate_limited<T>(
    interval: Duration,
    announce: impl Fn(),
    log_in: impl AsyncFn() -> Result<T, ClientError>,
) -> Result<T, ClientError> {
    for attempt in 0..RETRIES_MAX {
        match log_in().await {
            Err(failed) if failed.error.reason != "logins_too_fast" => return Err(failed),
            Err(_) if attempt == 0 => announce(),
            Err(_) => {}
            Ok(login) => return Ok(login),
        }

        #[expect(clippy::disallowed_methods, reason = "a command is never simulated")]
        tokio::time::sleep(interval).await;
    }

    log_in().await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use wire::PublicError;

    use super::*;

    #[tokio::test]
    async fn retries_of_rate_limited_login_are_bounded() {
        let count_calls = async |reason: &str, rejections: u32| {
            let calls = Cell::new(0);
            let log_in = async || {
                let error = PublicError::new(ErrorKind::QuotaExceeded, "no").with_reason(reason);
                let rejection =
                    ClientError { call: "logins.create", server: String::new(), error, attempts: 1, is_change: true };
                if calls.replace(calls.get() + 1) < rejections { Err(rejection) } else { Ok(()) }
            };
            (retry_while_rate_limited(Duration::ZERO, || {}, log_in).await.is_ok(), calls.get())
        };

        assert_eq!(count_calls("logins_too_fast", 2).await, (true, 3));
        assert_eq!(count_calls("logins_too_fast", 100).await, (false, RETRIES_MAX + 1));
        assert_eq!(count_calls("too_many_logins", 2).await, (false, 1));
    }
}
