//! Runs `context list|use|add|ca|remove`.

use std::path::Path;

use cli_core::{Context, ContextCommand, Contexts, Failure, Global, Session, make_quick_client, value};
use display::or_dash;
use serde::Serialize;

use super::{
    connection_line::{self, NewTrust, TrustSource, share_authority},
    environment, login,
};

const DISCOVERY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(2);

#[derive(Serialize)]
struct ContextRow {
    name: String,
    current: bool,
    control: String,
    account: String,
    edges: Vec<String>,
}

pub(super) async fn run(session: &Session, command: ContextCommand) -> Result<(), Failure> {
    let path = Contexts::path()?;

    match command {
        ContextCommand::List => list(session),
        ContextCommand::Use { name } => {
            Contexts::change(&path, |contexts| {
                contexts.choose(Some(&name))?;
                contexts.current = Some(name.clone());
                Ok::<_, Failure>(())
            })?;

            session.out.say(&format!("{name} is now the current context"));
            Ok(())
        }
        ContextCommand::Add {
            name,
            control,
            ca,
            ca_fingerprint,
            no_token,
            edge: edge_urls,
            consumer_token_file,
            yes,
        } => {
            edge_urls.iter().try_for_each(|url| client::parse_edge_urls(url).map(drop)).map_err(Failure::usage)?;
            let consumer_token_file =
                consumer_token_file.map(std::path::absolute).transpose().map_err(cli_core::misused)?;
            let trust = match ca_fingerprint {
                Some(fingerprint) => {
                    Box::pin(connection_line::fetch_trust(session, &name, &control, fingerprint)).await?
                }
                None => {
                    let ca = value::read_text("CA certificate", &ca.unwrap_or_default(), session.global.timeout)?;
                    NewTrust { ca: ca.to_string(), source: TrustSource::File }
                }
            };
            let token = if no_token {
                String::new()
            } else {
                value::read_token(false, "operator token", session.global.timeout)?.to_string()
            };

            let account = session.global.account.clone();
            let mut addresses = control.into_iter();
            let control = addresses.next().unwrap_or_default();
            let members = addresses.collect();
            let proxy = session.global.proxy.clone();
            let context = Context {
                control,
                ca: trust.ca,
                token,
                account,
                members,
                edge_urls,
                consumer_token_file,
                proxy,
                ..Context::default()
            };
            if !no_token && !yes {
                confirm_replacement(session, &name, &context).await?;
            }
            add(session, &path, name, context, trust.source, no_token).await
        }
        ContextCommand::Ca { name, ca } => {
            let ca = value::read_text("CA certificate", &ca, session.global.timeout)?.to_string();
            Contexts::change(&path, |contexts| {
                let context = contexts.choose_mut(Some(&name))?;
                context.ca = ca;
                // Building a client does not connect, but it detects a file without a certificate.
                make_quick_client(context, context.addresses()).map(drop)
            })?;

            session.out.say(&format!("{name} now trusts this CA"));
            Ok(())
        }
        ContextCommand::Remove { name } => {
            let was_current = Contexts::change(&path, |contexts| {
                contexts.choose(Some(&name))?;
                contexts.contexts.remove(&name);
                Ok::<_, Failure>(contexts.current.take_if(|current| *current == name).is_some())
            })?;

            let note = if was_current { "; no context is selected now: `cinnabar context use NAME`" } else { "" };
            session.out.say(&format!("removed {name} and its token{note}"));
            Ok(())
        }
        ContextCommand::Env => environment::print(session).await,
        ContextCommand::Exec { command } => environment::exec(session, command).await,
    }
}

fn list(session: &Session) -> Result<(), Failure> {
    let contexts = session.contexts()?;
    let current = contexts.current.clone();
    let row = |(name, context): (String, Context)| ContextRow {
        current: current.as_deref() == Some(name.as_str()),
        name,
        control: context.control,
        account: context.account.unwrap_or_default(),
        edges: context.edge_urls.into_iter().chain(context.edges.into_iter().map(|edge| edge.name)).collect(),
    };
    let rows: Vec<ContextRow> = contexts.contexts.into_iter().map(row).collect();

    session.out.rows(&["", "name", "control", "account", "edges"], &rows, |row| {
        let mark = if row.current { "*" } else { "" };
        vec![mark.into(), row.name.clone(), row.control.clone(), or_dash(&row.account), or_dash(&row.edges.join(","))]
    })
}

/// A token that its cluster rejects has no rights to lose. One that cannot be checked may have all of them.
async fn confirm_replacement(session: &Session, name: &str, new: &Context) -> Result<(), Failure> {
    let is_at_risk = |saved: &Context| !saved.token.is_empty() && !saved.oidc && saved.token != new.token;
    let Some(saved) = session.contexts()?.contexts.remove(name).filter(is_at_risk) else { return Ok(()) };

    let identify = async |context: &Context| {
        let client = make_quick_client(context, context.addresses()).ok()?;
        Some(client.impatient().who_am_i(wire::v1::WhoAmIRequest {}).await)
    };
    let new = identify(new).await.and_then(Result::ok).unwrap_or_default();
    match identify(&saved).await {
        Some(Ok(saved)) => login::confirm_loss_of_administrator(session, name, &saved, &new),
        Some(Err(error)) if !cli_core::rejects_caller(error.kind()) && !login::administers_cluster(&new) => {
            let what = format!(
                "this replaces the token in context {name}, which cannot be checked while its cluster is unreachable"
            );
            session.prompt_to_continue(&what, false)
        }
        _ => Ok(()),
    }
}

/// Saves `context`, replacing any context of the same name.
async fn add(
    session: &Session,
    path: &Path,
    name: String,
    mut context: Context,
    source: TrustSource,
    no_token: bool,
) -> Result<(), Failure> {
    make_quick_client(&context, context.addresses())?;

    let (verb, is_current) = Contexts::change(path, |contexts| {
        let replaced = contexts.contexts.remove(&name);
        let verb = if replaced.is_some() { "replaced" } else { "added" };
        if let Some(replaced) = replaced {
            inherit_settings(&mut context, replaced, &name, source, no_token)?;
        }
        contexts.contexts.insert(name.clone(), context.clone());
        Ok::<_, Failure>((verb, *contexts.current.get_or_insert(name.clone()) == name))
    })?;
    let (context_flag, note) = if is_current { (String::new(), ", now current") } else { (format!("-c {name} "), "") };

    // If the cluster is already running, any response saves its other control nodes.
    if !no_token {
        let added = Session::new(&Global { context: Some(name.clone()), ..session.global.clone() });
        let _ = added.control()?.impatient().timeout(DISCOVERY_TIMEOUT).who_am_i(wire::v1::WhoAmIRequest {}).await;
    }

    let (purpose, next) = if context.token.is_empty() { ("get a token", "login") } else { ("test it", "whoami") };
    session.out.say(&format!("{verb} {name}{note}; to {purpose}, run `cinnabar {context_flag}{next}`"));
    Ok(())
}

/// Copies settings from `replaced`, the old context called `name`, to the new `context`.
fn inherit_settings(
    context: &mut Context,
    replaced: Context,
    name: &str,
    source: TrustSource,
    keep_token: bool,
) -> Result<(), Failure> {
    let is_same_cluster = match source {
        TrustSource::File => share_authority(&replaced.ca, &context.ca),
        TrustSource::KnownCluster => true,
        TrustSource::NewCluster => false,
    };

    // Keep the old token, because it may be the only copy. Fail if it would then be sent to another cluster.
    if keep_token && !replaced.token.is_empty() {
        if !is_same_cluster {
            return Err(Failure::usage(format!(
                "context {name} already has a token and a different CA. Choose another name, or \
                 run `cinnabar context remove {name}` first, which deletes that token"
            )));
        }
        context.token = replaced.token;
        context.oidc = replaced.oidc;
    }

    // A published line does not have this machine's own settings.
    if source == TrustSource::KnownCluster {
        context.proxy = context.proxy.take().or(replaced.proxy);
        context.account = context.account.take().or(replaced.account.clone());
        context.consumer_token_file = context.consumer_token_file.take().or(replaced.consumer_token_file);
        if context.edge_urls.is_empty() {
            context.edge_urls = replaced.edge_urls;
        }
    }

    // Keep the list of edges, because users edit it by hand. Keep the account only if the cluster is the same.
    context.edges = replaced.edges;
    if context.account.is_none() && replaced.ca == context.ca {
        context.account = replaced.account;
    }
    Ok(())
}
