//! Reads all of an app's variables from an edge's `/v1/variables`.

use std::{collections::BTreeMap, fmt};

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{StatusCode, header};
use http_body_util::BodyExt;
use serde::Deserialize;
use tonic::{Status, body::Body, transport::Channel};
use tower::ServiceExt;
use types::Position;
use wire::{ErrorKind, PublicError};
use zeroize::Zeroizing;

use crate::{Client, ClientError, client::CallPolicy};

/// An app's variables at one moment. They never change, and `Debug` shows only their names.
pub struct Variables {
    pub(crate) all: BTreeMap<String, Zeroizing<Vec<u8>>>,
    pub(crate) candidates: Vec<String>,
    pub(crate) skipped: BTreeMap<String, String>,
    pub(crate) etag: String,
}

impl Variables {
    /// Returns `None` if the app has no such variable, or if its value is not UTF-8.
    pub fn get(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.get_bytes(name)?).ok()
    }

    /// Returns `None` if the app has no such variable.
    pub fn get_bytes(&self, name: &str) -> Option<&[u8]> {
        self.all.get(name).map(|value| value.as_slice())
    }

    /// Iterates over the names and values.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.all.iter().map(|(name, value)| (name.as_str(), value.as_slice()))
    }

    /// A name that gains a second source is skipped, and must not vanish from a running program.
    pub(crate) fn keep_skipped(&mut self, old: &Self) {
        let kept = self.skipped.keys().filter_map(|name| old.all.get_key_value(name));
        self.all.extend(kept.map(|(name, value)| (name.clone(), value.clone())));
    }

    fn parse(json: &[u8], etag: String) -> Option<Self> {
        #[derive(Deserialize)]
        struct Fields {
            variables: BTreeMap<String, String>,
            base64: BTreeMap<String, String>,
            candidates: Vec<String>,
            skipped: BTreeMap<String, String>,
        }

        let Fields { variables, base64, candidates, skipped } = serde_json::from_slice(json).ok()?;
        let mut all = BTreeMap::from_iter(variables.into_iter().map(|(name, text)| (name, text.into_bytes().into())));
        for (name, encoded) in base64 {
            all.insert(name, BASE64_STANDARD.decode(Zeroizing::new(encoded)).ok()?.into());
        }
        Some(Self { all, candidates, skipped, etag })
    }
}

impl fmt::Debug for Variables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Variables").field(&self.all.keys()).finish()
    }
}

pub(crate) struct Polled {
    pub(crate) position: Position,
    /// `None` if nothing has changed.
    pub(crate) variables: Option<Variables>,
}

impl Client {
    /// `target` is a path with its query. With the ETag of the `received` variables, the edge may hold the request.
    pub(crate) async fn poll_variables(&self, target: &str, received: Option<&str>) -> Result<Polled, ClientError> {
        let policy = if received.is_some() { CallPolicy::slow() } else { CallPolicy::lookup() };
        self.call("lookup.variables", policy, (), |channel, request| send(channel, request, target, received)).await
    }
}

/// gRPC's connections are HTTP/2, which an edge accepts for plain requests too.
async fn send(
    channel: Channel,
    request: tonic::Request<()>,
    target: &str,
    received: Option<&str>,
) -> Result<tonic::Response<Polled>, Status> {
    let builder =
        received.iter().fold(http::Request::get(target), |get, etag| get.header(header::IF_NONE_MATCH, *etag));
    let mut get = builder.body(Body::empty()).map_err(|_| Status::invalid_argument("the app's name is invalid"))?;
    get.headers_mut().extend(request.into_parts().0.into_headers());
    // The edge would halve the wait.
    get.headers_mut().remove("grpc-timeout");

    let (head, body) = channel.oneshot(get).await.map_err(|error| Status::from_error(error.into()))?.into_parts();
    let body = body.collect().await?.to_bytes();
    let read_header = |name| head.headers.get(name)?.to_str().ok();
    let parse = || {
        let variables = match head.status {
            StatusCode::OK => Some(Variables::parse(&body, read_header("etag")?.to_owned())?),
            StatusCode::NOT_MODIFIED => None,
            _ => return None,
        };
        Some(Polled { position: read_header("cinnabar-position")?.parse().ok()?, variables })
    };
    parse().map(tonic::Response::new).ok_or_else(|| parse_error(head.status, &body).into())
}

fn parse_error(status: StatusCode, body: &[u8]) -> PublicError {
    let json: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let read = |field| json["error"][field].as_str().unwrap_or_default();
    match ErrorKind::all().find(|kind| kind.name() == read("kind")) {
        Some(kind) => PublicError::new(kind, read("message")).with_reason(read("reason")),
        None => {
            let kind = if status.is_server_error() { ErrorKind::Unavailable } else { ErrorKind::Unsupported };
            PublicError::new(
                kind,
                format!("status {}: it is the wrong kind of server, or older than 0.5", status.as_u16()),
            )
        }
    }
}
