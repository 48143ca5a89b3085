//! Keeps a copy of a consumer's values, or of a store's metadata, up to date, and follows events.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::{Instant, timeout_at};
use tonic::Streaming;
use wire::{
    ErrorKind, PublicError,
    v1::{self, lookup_client::LookupClient},
};

use crate::{Client, ClientError, calls::start_stream, connect::Route, error::to_public_error, retry};

/// A healthy stream has a message every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(30);

impl Client {
    /// Watches everything that the caller may read. [`WatchAll::next`] connects on first use.
    pub fn watch_all(&self, mut request: v1::WatchAllRequest) -> WatchAll {
        self.raise_freshness(&mut request.freshness);
        // The watch starts without values.
        request.resume_token.clear();
        WatchAll { link: Link::new(self, "lookup.watch_all"), request, values: Values::default() }
    }

    /// Watches the metadata of a store's secrets. [`StoreWatch::next`] connects on first use.
    pub fn watch_secrets(&self, request: v1::WatchSecretsRequest) -> StoreWatch {
        StoreWatch { link: Link::new(self, "secrets.watch"), request }
    }

    /// Follows what happens to the apps that the caller may see. [`EventWatch::next`] connects on first use.
    pub fn watch_events(&self, request: v1::WatchEventsRequest) -> EventWatch {
        EventWatch { link: Link::new(self, "events.watch"), request }
    }
}

/// Everything that a consumer could read at one position.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Values {
    /// By `BINDING`, or `BINDING/SECRET`.
    pub by_name: BTreeMap<String, v1::WatchedValue>,
    /// The names that are bound but cannot be read, each with the reason.
    pub unreadable: BTreeMap<String, String>,
    /// False if the last update has only confirmed the values.
    pub has_changed: bool,
    /// The position of the last update.
    pub position: types::Position,
    /// The replica's age at the last update, if it is known.
    pub age: Option<Duration>,
}

impl Values {
    /// Lists the values that `exec` would pass, by the name of their variable.
    pub fn variables(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let passed = self.by_name.values().filter(|value| !value.variable.is_empty());
        passed.map(|value| (value.variable.as_str(), value.value.as_slice()))
    }

    fn apply(&mut self, part: v1::WatchAllReply) {
        if part.from_scratch {
            *self = Self::default();
        }
        self.has_changed |= part.from_scratch || !part.changed.is_empty() || !part.removed.is_empty();

        for name in part.removed.iter().chain(part.changed.iter().map(|value| &value.name)) {
            self.by_name.remove(name);
            self.unreadable.remove(name);
        }
        self.by_name.extend(part.changed.into_iter().map(|value| (value.name.clone(), value)));
        self.unreadable.extend(part.unreadable.into_iter().map(|name| (name.binding, name.reason)));
        self.position = part.position.unwrap_or_default().into();
        self.age = part.age_ms.map(Duration::from_millis);
    }
}

/// A watch on all of a consumer's values. It reconnects by itself, and never goes back to older values.
pub struct WatchAll {
    link: Link<v1::WatchAllReply>,
    request: v1::WatchAllRequest,
    values: Values,
}

impl WatchAll {
    /// Waits for the next update, and returns all values. There is one every five seconds, even without a change.
    /// Cancel-safe.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the error is permanent, or [`Retries`](crate::Retries) allows no further attempt. The
    /// next call tries again.
    pub async fn next(&mut self) -> Result<&Values, ClientError> {
        let open = |channel, request| async move { LookupClient::new(channel).watch_all(request).await };
        let parts = self.link.receive_update(&self.request, open, |part| part.complete).await?;

        self.values.has_changed = false;
        for part in parts {
            self.request.resume_token = part.resume_token.clone();
            self.link.client.require_position(part.position);
            self.values.apply(part);
        }
        Ok(&self.values)
    }
}

/// A watch on a store's metadata. It reconnects by itself, at any control node.
pub struct StoreWatch {
    link: Link<v1::WatchSecretsReply>,
    request: v1::WatchSecretsRequest,
}

impl StoreWatch {
    /// Returns the parts of the next update, in order. Cancel-safe.
    ///
    /// # Errors
    /// See [`WatchAll::next`].
    pub async fn next(&mut self) -> Result<Vec<v1::WatchSecretsReply>, ClientError> {
        let parts = self.link.receive_update(&self.request, start_stream, |part| part.complete).await?;
        self.request.after = parts.last().and_then(|last| last.position);
        self.request.history = parts.last().map_or(0, |last| last.history);
        Ok(parts)
    }
}

/// A watch on events. It reconnects by itself, at any control node, and misses none.
pub struct EventWatch {
    link: Link<v1::WatchEventsReply>,
    request: v1::WatchEventsRequest,
}

impl EventWatch {
    /// Returns the events of the next change, and the cursor after them. While nothing happens, there is a part without
    /// events every five seconds. Cancel-safe.
    ///
    /// # Errors
    /// See [`WatchAll::next`].
    pub async fn next(&mut self) -> Result<v1::WatchEventsReply, ClientError> {
        let part = self.link.receive_update(&self.request, start_stream, |_| true).await?.pop().unwrap_or_default();
        self.request.cursor.clone_from(&part.cursor);
        Ok(part)
    }
}

/// A stream that is opened again when it fails.
struct Link<Part> {
    client: Client,
    call: &'static str,
    open: Option<OpenStream<Part>>,
    /// The number of failures since the last update.
    failures: u32,
}

struct OpenStream<Part> {
    stream: Streaming<Part>,
    route: Route,
    parts: Vec<Part>,
    silent_at: Instant,
}

impl<Part> Link<Part> {
    fn new(client: &Client, call: &'static str) -> Self {
        Self { client: client.clone(), call, open: None, failures: 0 }
    }

    async fn receive_update<Q: Clone, F>(
        &mut self,
        request: &Q,
        send: impl Fn(tonic::transport::Channel, tonic::Request<Q>) -> F,
        is_last: fn(&Part) -> bool,
    ) -> Result<Vec<Part>, ClientError>
    where
        F: Future<Output = Result<tonic::Response<Streaming<Part>>, tonic::Status>>,
    {
        loop {
            let Some(open) = &mut self.open else {
                match self.client.open(self.call, request.clone(), &send).await {
                    Ok((stream, route)) => {
                        let silent_at = Instant::now() + SILENCE_MAX;
                        self.open = Some(OpenStream { stream, route, parts: Vec::new(), silent_at });
                    }
                    Err(error) => self.pause_after(error).await?,
                }
                continue;
            };

            let error = match open.read_parts(is_last).await {
                Ok(parts) => {
                    self.failures = 0;
                    return Ok(parts);
                }
                Err(error) => ClientError::new(self.call, &open.route.server, error),
            };
            self.open = None;
            if error.kind() == ErrorKind::DeadlineExceeded {
                self.client.fail_over();
            }
            self.pause_after(error).await?;
        }
    }

    async fn pause_after(&mut self, error: ClientError) -> Result<(), ClientError> {
        self.failures += 1;
        let Some(pause) = self.client.pause_after(&error, self.failures, Duration::MAX) else {
            self.failures = 0;
            return Err(error);
        };
        retry::wait(pause).await;
        Ok(())
    }
}

impl<Part> OpenStream<Part> {
    async fn read_parts(&mut self, is_last: fn(&Part) -> bool) -> Result<Vec<Part>, PublicError> {
        while !self.parts.last().is_some_and(is_last) {
            let received = timeout_at(self.silent_at, self.stream.message()).await;
            let received = received.map_err(|_| crate::error::deadline_exceeded(SILENCE_MAX))?;
            let part = received.map_err(|status| to_public_error(&status))?;

            self.parts
                .push(part.ok_or_else(|| PublicError::new(ErrorKind::Unavailable, "the server closed the watch"))?);
            self.silent_at = Instant::now() + SILENCE_MAX;
        }
        Ok(std::mem::take(&mut self.parts))
    }
}
