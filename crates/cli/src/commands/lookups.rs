//! Runs `get` and `watch`, which read secrets from an edge as a consumer does.

use std::path::Path;

use client::{Client, Config, Token};
use serde::Serialize;
use types::{Position, to_millis};
use wire::{PublicError, v1};
use zeroize::Zeroizing;

use super::{Session, variables};
use crate::{Contexts, EdgeContext, Failure, LookupArgs, value};

#[derive(Serialize)]
struct ValueRow<'a> {
    value: &'a str,
    version: u64,
    position: String,
    tag: String,
    age_ms: Option<u64>,
    edge: &'a str,
}

pub(super) async fn get(session: &Session, arguments: LookupArgs) -> Result<(), Failure> {
    let client = make_edge_client(session, arguments.edge.as_deref(), arguments.token_file.as_deref())?;
    let found = client.get(build_request(session, &arguments)?).await?;
    print_value(session, found, arguments.raw)
}

pub(super) async fn watch(session: &Session, arguments: LookupArgs) -> Result<(), Failure> {
    let client = make_edge_client(session, arguments.edge.as_deref(), arguments.token_file.as_deref())?;
    let mut watch = client.watch(build_request(session, &arguments)?);
    // An edge that was restarted sends the present value again.
    let mut shown = None;
    loop {
        tokio::select! {
            biased;
            _ = tokio::signal::ctrl_c() => return Ok(()),
            next = watch.next() => match next? {
                Ok(found) if shown == Some((found.version, found.tag)) => {}
                Ok(found) => {
                    shown = Some((found.version, found.tag));
                    print_value(session, found, arguments.raw)?;
                }
                Err(error) => session.out.say(&format!("{} [{}]", error.message, error.kind.name())),
            },
        }
    }
}

/// An edge listens here unless its configuration says otherwise.
const USUAL_SOCKET: &str = "/run/cinnabar/edge.sock";
/// This variable names the file of a consumer's token, like `--token-file`.
const TOKEN_FILE_VARIABLE: &str = "CINNABAR_CONSUMER_TOKEN_FILE";

/// Reads the secrets of one consumer from an edge, for `exec` and `render`.
pub(super) struct EdgeReader {
    client: Client,
    consumer: v1::ConsumerRef,
}

impl EdgeReader {
    /// Waits until the edge answers this consumer, for up to `--timeout`. At boot a service may start before its edge.
    pub(super) async fn connect(
        session: &Session,
        consumer: v1::ConsumerRef,
        edge: Option<&str>,
        token_file: Option<&Path>,
    ) -> Result<Self, Failure> {
        let reader = Self { client: make_edge_client(session, edge, token_file)?, consumer };
        reader.list_bound().await?;
        Ok(reader)
    }

    /// Lists the secrets that the consumer may read. A new value has a new tag.
    pub(super) async fn list_bound(&self) -> Result<v1::ListBoundReply, Failure> {
        Ok(self.client.list_bound(v1::ListBoundRequest { consumer: Some(self.consumer.clone()), freshness: None }).await?)
    }

    /// Reads these secrets, all from one state.
    pub(super) async fn get_many(&self, wanted: Vec<v1::Wanted>) -> Result<Vec<Result<v1::Found, PublicError>>, Failure> {
        Ok(self.client.get_many(v1::GetManyRequest { consumer: Some(self.consumer.clone()), wanted, freshness: None }).await?)
    }
}

/// Makes a client of an edge. Without a token file, the edge identifies the caller by its user.
fn make_edge_client(session: &Session, edge: Option<&str>, token_file: Option<&Path>) -> Result<Client, Failure> {
    let chosen = choose_edge(session, edge)?;
    let mut config = session.add_patience(Config::unix(&chosen.socket), "the edge".to_owned());
    if let Some(path) = token_file {
        let is_from_variable = runtime::variable(TOKEN_FILE_VARIABLE).is_some_and(|named| Path::new(&named) == path);
        let origin = if is_from_variable { format!(" of {TOKEN_FILE_VARIABLE}") } else { String::new() };
        let text = value::read_text(&format!("consumer token{origin}"), path, session.global.timeout)?;
        config = config.token(Token::new(text).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?);
    }
    Client::new(config).map_err(|error| Failure::usage(format!("cannot reach edge {}: {error}", chosen.name)))
}

/// Chooses an edge by the path of its socket or by its name in the context. By default this is the first edge of the context. If the context
/// has none, it is the usual socket of this machine, unless the person has named the context: that may be another cluster.
fn choose_edge(session: &Session, wanted: Option<&str>) -> Result<EdgeContext, Failure> {
    if wanted.is_some_and(|wanted| wanted.contains("://")) {
        return Err(Failure::usage("--edge takes the name of an edge or the path of its socket, not an address"));
    }
    if let Some(path) = wanted.filter(|wanted| wanted.contains('/')) {
        return Ok(EdgeContext { name: path.to_owned(), socket: path.into() });
    }
    // A systemd service has no HOME, and so no place for a context file.
    let has_contexts = Contexts::path().is_ok() && !session.contexts()?.contexts.is_empty();
    let edges = if has_contexts || session.global.context.is_some() { session.context()?.edges } else { Vec::new() };
    let known = edges.iter().map(|edge| edge.name.as_str()).collect::<Vec<_>>().join(", ");
    let found = edges.into_iter().find(|edge| wanted.is_none_or(|name| edge.name == name));
    match (found, wanted) {
        (Some(edge), _) => Ok(edge),
        (None, Some(path)) if Path::new(path).exists() => Ok(EdgeContext { name: path.to_owned(), socket: path.into() }),
        (None, None) if session.global.context.is_none() => Ok(EdgeContext { name: USUAL_SOCKET.to_owned(), socket: USUAL_SOCKET.into() }),
        (None, _) => {
            let known = if known.is_empty() { "the context names no edge".to_owned() } else { format!("the context knows {known}") };
            Err(Failure::usage(format!(
                "no such edge: {known}. You can also give the path of an edge's socket, as in `--edge {USUAL_SOCKET}`"
            )))
        }
    }
}

fn build_request(session: &Session, arguments: &LookupArgs) -> Result<v1::GetRequest, Failure> {
    let min_position =
        arguments.min_position.as_deref().map(str::parse::<Position>).transpose().map_err(|error| Failure::usage(error.to_string()))?;
    let freshness = v1::Freshness { min_position: min_position.map(Into::into), max_age_ms: arguments.max_age.map(to_millis) };
    let which = match (arguments.previous, arguments.exact) {
        (true, _) => Some(v1::wanted::Which::Pointer(v1::Pointer::Previous.into())),
        (false, Some(version)) => Some(v1::wanted::Which::Version(version)),
        (false, None) => None,
    };
    let wanted = match &arguments.secret {
        Some(secret) => v1::Wanted { binding: arguments.binding.clone(), secret: secret.clone(), which },
        None => v1::Wanted { which, ..variables::parse_path(&arguments.binding) },
    };
    Ok(v1::GetRequest { consumer: Some(session.consumer_at_edge(&arguments.consumer)?), wanted: Some(wanted), freshness: Some(freshness) })
}

fn print_value(session: &Session, found: v1::Found, raw: bool) -> Result<(), Failure> {
    let position = found.position.map(Position::from).unwrap_or_default().to_string();
    let value = Zeroizing::new(found.value);
    if session.out.is_json() {
        let text = std::str::from_utf8(&value)
            .map_err(|_| Failure::failed("the value is not text, so JSON cannot hold it: use --raw without --format json"))?;
        let tag = format!("{:016x}", found.tag);
        return session.out.json(&ValueRow { value: text, version: found.version, position, tag, age_ms: found.age_ms, edge: &found.edge });
    }
    session.out.bytes(&value, !raw)?;
    let age = found.age_ms.map_or_else(|| "unknown".to_owned(), |age| format!("{age} ms"));
    session.out.say(&format!("version {} at position {position}, age {age}, from {}", found.version, found.edge));
    Ok(())
}
