//! Streaming lookups: a watch on one value, and many pipelined lookups on one stream.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};
use wire::{ErrorKind, PublicError, v1, v1::lookup_client::LookupClient};

use crate::{Client, ClientError, client::CallPolicy, connect::Route, error::to_public_error, retry};

impl Client {
    /// Watches one value. [`Watch::next`] connects on first use, and returns the current value followed by each new
    /// one.
    pub fn watch(&self, mut request: v1::GetRequest) -> Watch {
        self.raise_freshness(&mut request.freshness);
        Watch { client: self.clone(), request, open: None, failures: 0 }
    }

    /// Opens a stream for pipelined lookups. Up to `ahead` requests (1 to 65,536) can be queued for sending.
    ///
    /// # Errors
    /// Returns [`ClientError`] if no stream can be opened.
    pub async fn stream(&self, ahead: usize) -> Result<(Requests, Replies), ClientError> {
        let opened = self.open("lookup.stream", (), |channel, request| async move {
            let (sender, receiver) = mpsc::channel(ahead.clamp(1, 65_536));
            let response = LookupClient::new(channel).stream(request.map(|()| ReceiverStream::new(receiver))).await?;
            Ok(response.map(|stream| (sender, stream)))
        });
        let ((sender, stream), route) = opened.await?;
        Ok((Requests { sender, server: route.server.to_string() }, Replies { stream, route }))
    }

    /// Looks up a token's owner, for a proxy that authenticates its clients. An inner error means that this token
    /// cannot be checked now.
    ///
    /// # Errors
    /// Returns [`ClientError`] if no edge responds, or if the edge rejects the proxy itself.
    pub async fn identify(
        &self,
        request: v1::IdentifyRequest,
    ) -> Result<Result<v1::Identity, PublicError>, ClientError> {
        let mut get = v1::GetRequest::default();
        self.raise_freshness(&mut get.freshness);
        let request = v1::StreamRequest { tag: 1, identify: Some(request), get: Some(get), ..Default::default() };

        let outcome = self.call("lookup.identify", CallPolicy::lookup(), request, send_identify).await?;
        Ok(outcome.inspect(|identity| self.require_position(identity.position)))
    }

    /// Reports a failed rollout candidate to the edge. `reason` is written to the audit log, so it must not contain a
    /// secret value.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the edge has not served this consumer a candidate under that name, or the rollout is
    /// over.
    pub async fn report_failure(&self, get: v1::GetRequest, reason: &str) -> Result<(), ClientError> {
        self.report_result(get, v1::UseResult::Unspecified, Some(reason)).await
    }

    /// Reports the result of using a rollout candidate.
    ///
    /// # Errors
    /// See [`Client::report_failure`].
    pub async fn report_result(
        &self,
        get: v1::GetRequest,
        result: v1::UseResult,
        failure: Option<&str>,
    ) -> Result<(), ClientError> {
        const CALL: &str = "lookup.report_failure";
        let result = result.into();
        let failure = failure.map(str::to_owned);
        let request = v1::StreamRequest { tag: 1, get: Some(get), result, failure, ..Default::default() };

        let opened = self.open(CALL, request, |channel, request| async move {
            let mut replies = LookupClient::new(channel).stream(request.map(tokio_stream::once)).await?.into_inner();
            replies.message().await.map(tonic::Response::new)
        });
        let (reply, route) = opened.await?;

        let rejection = match reply {
            Some(reply) => reply.outcome.and_then(|outcome| outcome.into_result().err()),
            None => Some(PublicError::new(ErrorKind::Unavailable, "the edge closed the stream")),
        };
        rejection.map_or(Ok(()), |error| Err(ClientError::new(CALL, &route.server, error)))
    }
}

/// The sending half of a lookup stream. Drop it to close the stream. Requests already sent still receive replies.
pub struct Requests {
    sender: mpsc::Sender<v1::StreamRequest>,
    server: String,
}

impl Requests {
    /// Sends a lookup. The reply carries the same `tag`. Waits while the send queue is full.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the stream has ended. [`Replies::next`] returns the reason.
    pub async fn send(&self, tag: u64, get: v1::GetRequest) -> Result<(), ClientError> {
        let sent = self.sender.send(v1::StreamRequest { tag, get: Some(get), ..Default::default() }).await;
        let ended = || PublicError::new(ErrorKind::Unavailable, "the stream is closed: open a new one");
        sent.map_err(|_| ClientError::new("lookup.stream", &self.server, ended()))
    }
}

/// The receiving half of a lookup stream.
pub struct Replies {
    stream: Streaming<v1::StreamReply>,
    route: Route,
}

impl Replies {
    /// Returns the next reply and its tag. Replies may arrive in any order. Returns `None` once [`Requests`] is dropped
    /// and all replies have arrived. Cancel-safe.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the stream broke. The requests without a reply may be sent again on another stream.
    pub async fn next(&mut self) -> Result<Option<(u64, Result<v1::Found, PublicError>)>, ClientError> {
        match self.stream.message().await {
            Ok(Some(reply)) => Ok(Some((reply.tag, reply.outcome.unwrap_or_default().into_result()))),
            Ok(None) => Ok(None),
            Err(status) => Err(ClientError::new("lookup.stream", &self.route.server, to_public_error(&status))),
        }
    }
}

/// A watch on one value. It reconnects automatically, and requires the edge to have reached the last position seen, so
/// it never returns an older value. The first value after a reconnection may be a duplicate.
pub struct Watch {
    client: Client,
    request: v1::GetRequest,
    open: Option<WatchStream>,
    /// The number of failures since the last value.
    failures: u32,
}

struct WatchStream {
    stream: Streaming<v1::WatchReply>,
    route: Route,
}

impl Watch {
    /// Returns the current value, then each new one. An inner error explains why no value is currently available.
    /// Cancel-safe, but cancelling restarts any reconnection delay.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the edge returns a permanent error, or is unreachable within the number of attempts
    /// that [`Retries`](crate::Retries) allows. The next call tries again.
    pub async fn next(&mut self) -> Result<Result<v1::Found, PublicError>, ClientError> {
        loop {
            match self.receive().await {
                Ok(outcome) => {
                    self.failures = 0;
                    if let Ok(v1::Found { position: Some(position), .. }) = &outcome {
                        self.raise_min_position(*position);
                        self.client.require_position(Some(*position));
                    }
                    return Ok(outcome);
                }
                Err(error) => {
                    self.open = None;
                    self.failures += 1;
                    let Some(pause) = self.client.pause_after(&error, self.failures, Duration::MAX) else {
                        self.failures = 0;
                        return Err(error);
                    };
                    retry::wait(pause).await;
                }
            }
        }
    }

    /// Requires at least this position from now on.
    fn raise_min_position(&mut self, position: v1::Position) {
        let wanted = &mut self.request.freshness.get_or_insert_default().min_position;
        let order = |position: &v1::Position| types::Position::from(*position);
        if wanted.as_ref().is_none_or(|wanted| order(wanted) < order(&position)) {
            *wanted = Some(position);
        }
    }

    async fn receive(&mut self) -> Result<Result<v1::Found, PublicError>, ClientError> {
        let WatchStream { stream, route } = match &mut self.open {
            Some(open) => open,
            none => {
                let request = self.request.clone();
                let opened = self.client.open("lookup.watch", request, |channel, request| async move {
                    LookupClient::new(channel).watch(request).await
                });
                let (stream, route) = opened.await?;
                none.insert(WatchStream { stream, route })
            }
        };

        let failed = |error| Err(ClientError::new("lookup.watch", &route.server, error));
        match stream.message().await {
            Ok(Some(reply)) => Ok(reply.outcome.unwrap_or_default().into_result()),
            Ok(None) => failed(PublicError::new(ErrorKind::Unavailable, "the edge closed the watch")),
            Err(status) => failed(to_public_error(&status)),
        }
    }
}

/// Makes one attempt of [`Client::identify`], on a stream with a single request.
async fn send_identify(
    channel: Channel,
    request: tonic::Request<v1::StreamRequest>,
) -> Result<tonic::Response<Result<v1::Identity, PublicError>>, tonic::Status> {
    let reply =
        LookupClient::new(channel).stream(request.map(tokio_stream::once)).await?.into_inner().message().await?;
    let v1::StreamReply { identity, outcome, .. } =
        reply.ok_or_else(|| tonic::Status::unavailable("the edge closed the stream"))?;

    match outcome.and_then(|outcome| outcome.into_result().err()) {
        Some(error) if error.kind != ErrorKind::Unavailable => Err(error.into()),
        Some(error) => Ok(tonic::Response::new(Err(error))),
        None => Ok(tonic::Response::new(Ok(identity.unwrap_or_default()))),
    }
}
