//! Runs `get` and `get --watch`, which read secrets from an edge as a consumer does.

use std::{io::IsTerminal, time::Duration};

use cli_core::{Failure, LookupArgs, Session, rejects_caller};
use client::Watch;
use import_file::fields::Fields;
use serde::Serialize;
use types::{Position, to_millis};
use wire::{ErrorKind, PublicError, ReaderKind, v1};
use zeroize::Zeroizing;

use crate::{edge_reader::EdgeReader, in_use::new_instance_name, variables};

#[derive(Serialize)]
struct ValueRow<'a> {
    value: &'a str,
    version: u64,
    position: String,
    tag: String,
    age_ms: Option<u64>,
    edge: &'a str,
}

pub(crate) async fn get(session: &Session, arguments: LookupArgs) -> Result<(), Failure> {
    let edge = connect(session, &arguments, String::new()).await?;
    let request = build_request(session, &arguments)?;
    let found = match edge.call(async |client| client.get(request.clone()).await).await {
        Ok(found) => found,
        Err(failure) => return Err(suggest_variable(&edge, &arguments, failure).await),
    };
    let found = select_field(found, arguments.field.as_deref())?;
    edge.mask([&found])?;
    print_value(session, found, arguments.raw)
}

/// Adds the similar names that the consumer has, if it lacks the requested one.
async fn suggest_variable(edge: &EdgeReader, arguments: &LookupArgs, failure: Failure) -> Failure {
    if !matches!(failure.kind(), Some(ErrorKind::NotFound | ErrorKind::NotBound)) {
        return failure;
    }

    // Suggestions are optional, so ignore a failure to list the names.
    let bound = edge.list_bound().await.unwrap_or_default().bound;
    let names = bound.into_iter().map(|found| if found.secret.is_empty() { found.binding } else { found.secret });
    let wanted = arguments.secret.as_deref().or(arguments.binding.rsplit('/').next()).unwrap_or_default();
    failure.with_near_names(wanted, names)
}

pub(crate) async fn watch(session: &Session, arguments: LookupArgs) -> Result<(), Failure> {
    tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => Ok(()),
        failed = print_new_values(session, &arguments) => failed,
    }
}

async fn print_new_values(session: &Session, arguments: &LookupArgs) -> Result<(), Failure> {
    let edge = connect(session, arguments, new_instance_name()).await?;
    let mut request = build_request(session, arguments)?;
    // Exit if the first request is rejected, because that indicates a user error.
    let mut first = open_watch(&edge, &request).await?.1.ok();

    let mut following = edge.follow(session, Duration::ZERO);
    let mut open = None;
    let mut shown = None;
    loop {
        let found = match first.take() {
            Some(found) => found,
            None => following.next(async || receive_value(&edge, &request, &mut open).await).await,
        };

        // A reopened watch sends the current value again. Make sure that it cannot send an older one.
        request.freshness.get_or_insert_default().min_position = found.position;
        if shown.replace((found.version, found.tag)) != Some((found.version, found.tag)) {
            let found = select_field(found, arguments.field.as_deref())?;
            edge.mask([&found])?;
            print_value(session, found, arguments.raw)?;
        }
    }
}

/// Waits for the next response of the watch in `open`. Opens a new watch if there is none, or if it has closed.
async fn receive_value(
    edge: &EdgeReader,
    request: &v1::GetRequest,
    open: &mut Option<Watch>,
) -> Result<v1::Found, Failure> {
    let explain = |error: PublicError| Failure::for_watch(&error);
    if let Some(watch) = open {
        match watch.next().await {
            Ok(Ok(found)) => return Ok(found),
            // Reopen the watch, so that it can fail over to another edge or reread the token.
            Ok(Err(error))
                if edge.is_remote && error.kind.retryable() || error.reason == wire::reason::SIGNING_KEY_UNKNOWN =>
            {
                *open = None
            }
            Ok(Err(error)) if !rejects_caller(error.kind) => return Err(explain(error)),
            _ => *open = None,
        }
    }

    let (watch, first) = open_watch(edge, request).await?;
    *open = Some(watch);
    first.map_err(explain)
}

/// Returns a new watch and its first response.
async fn open_watch(
    edge: &EdgeReader,
    request: &v1::GetRequest,
) -> Result<(Watch, Result<v1::Found, PublicError>), Failure> {
    edge.call(async |client| {
        let mut watch = client.watch(request.clone());
        let first = watch.next().await?;
        Ok((watch, first))
    })
    .await
}

async fn connect(session: &Session, arguments: &LookupArgs, instance: String) -> Result<EdgeReader, Failure> {
    // Only output to a terminal is reported as a person inspecting the value. A pipe or file may feed a script.
    let kind = if std::io::stdout().is_terminal() { ReaderKind::Inspection } else { ReaderKind::Unmarked };
    let consumer = session.consumer_at_edge(&arguments.consumer)?;
    EdgeReader::new(session, consumer, &arguments.source, kind, instance).await
}

fn build_request(session: &Session, arguments: &LookupArgs) -> Result<v1::GetRequest, Failure> {
    let min_position = arguments
        .min_position
        .as_deref()
        .map(str::parse::<Position>)
        .transpose()
        .map_err(|error| Failure::usage(error.to_string()))?;
    let freshness =
        v1::Freshness { min_position: min_position.map(Into::into), max_age_ms: arguments.max_age.map(to_millis) };

    let which = match (arguments.previous, arguments.exact) {
        (true, _) => Some(v1::wanted::Which::Pointer(v1::Pointer::Previous.into())),
        (false, Some(version)) => Some(v1::wanted::Which::Version(version)),
        (false, None) => None,
    };
    let wanted = match &arguments.secret {
        Some(secret) => v1::Wanted { binding: arguments.binding.clone(), secret: secret.clone(), which },
        None => v1::Wanted { which, ..variables::parse_path(&arguments.binding) },
    };

    Ok(v1::GetRequest {
        consumer: Some(session.consumer_at_edge(&arguments.consumer)?),
        wanted: Some(wanted),
        freshness: Some(freshness),
    })
}

/// Replaces the value with one of its fields, if `field` is set.
fn select_field(mut found: v1::Found, field: Option<&str>) -> Result<v1::Found, Failure> {
    let Some(field) = field else { return Ok(found) };
    let whole = Zeroizing::new(std::mem::take(&mut found.value));
    let version = found.version;

    let fields = Fields::parse(&whole)
        .map_err(|problem| Failure::failed(format!("version {version} is not a JSON object: the value {problem}")))?;
    let text = fields.read(field).ok_or_else(|| {
        Failure::with_kind(ErrorKind::Absent, format!("version {version} has no field with this name"))
    })?;
    Ok(v1::Found { value: text.as_bytes().to_vec(), ..found })
}

fn print_value(session: &Session, found: v1::Found, raw: bool) -> Result<(), Failure> {
    let position = found.position.map(Position::from).unwrap_or_default().to_string();
    let value = Zeroizing::new(found.value);

    if session.out.is_json() {
        let text = std::str::from_utf8(&value).map_err(|_| {
            Failure::failed("the value is not text and cannot be printed as JSON: use --raw without --format json")
        })?;
        let tag = format!("{:016x}", found.tag);
        return session.out.json(&ValueRow {
            value: text,
            version: found.version,
            position,
            tag,
            age_ms: found.age_ms,
            edge: &found.edge,
        });
    }

    session.out.value(&value, !raw)?;
    let age = found.age_ms.map_or_else(|| "unknown".to_owned(), |age| format!("{age} ms"));
    session.out.say(&format!("version {} at position {position}, age {age}, from {}", found.version, found.edge));
    Ok(())
}
