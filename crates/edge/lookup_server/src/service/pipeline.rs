//! The pipelined stream receives lookups and sends each outcome as soon as it is ready, in any order.

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use lookup::{Authorized, Caller, CandidateResult, LookupError, ProvenPeer, Query, RawTarget};
use runtime::listen::WaitPermit;
use tonic::{Status, Streaming};
use types::Position;
use wire::{
    ErrorKind, ReaderKind,
    frames::BorrowedRequest,
    parse::{ConsumerTarget, GetTarget, VersionChoice},
    v1,
};

use super::{Service, credential::Credential, permits::Permit};

pub(super) struct Pipeline {
    pub(super) lookups: StreamLookups,
    pub(super) requests: Streaming<v1::StreamRequest>,
    /// The caller has sent its last request.
    pub(super) ended: bool,
    pub(super) _permit: Permit,
    pub(super) _waiting: WaitPermit,
}

/// The lookups of one stream. Both gRPC and frames use this.
pub(super) struct StreamLookups {
    pub(super) service: Service,
    callers: CallerCache,
    /// The requests that wait for a position or for the disk.
    pub(super) waiting: FuturesUnordered<BoxFuture<'static, Finished>>,
}

pub(super) enum Finished {
    Lookup(TaggedOutcome),
    Report(Box<v1::StreamReply>),
}

/// A request's tag, and the outcome of its authorization.
pub(super) struct TaggedOutcome {
    pub(super) tag: u64,
    pub(super) outcome: Result<Authorized, LookupError>,
}

pub(super) fn is_lookup(request: &v1::StreamRequest) -> bool {
    request.identify.is_none() && request.failure.is_none() && request.result() == v1::UseResult::Unspecified
}

impl Pipeline {
    /// The step function for `stream::unfold`.
    pub(super) async fn step(mut self) -> Option<(Result<v1::StreamReply, Status>, Self)> {
        while !(self.ended && self.lookups.waiting.is_empty()) {
            let reading = self.lookups.has_room() && !self.ended;
            let TaggedOutcome { tag, outcome } = tokio::select! {
                biased;
                () = self.lookups.service.stop.cancelled() => {
                    return self.end_with(LookupError::Stopping.public().into());
                }
                Some(finished) = self.lookups.waiting.next() => match finished {
                    Finished::Lookup(decided) => decided,
                    Finished::Report(reply) => return Some((Ok(*reply), self)),
                },
                request = self.requests.message(), if reading => match request {
                    Ok(Some(request)) if !is_lookup(&request) => {
                        let Some(reply) = self.lookups.handle_non_lookup(request) else { continue };
                        return Some((Ok(reply), self));
                    }
                    Ok(Some(request)) => match self.lookups.begin(request, None) {
                        Some(decided) => decided,
                        None => continue,
                    },
                    Ok(None) => {
                        self.ended = true;
                        continue;
                    }
                    Err(status) => return self.end_with(status),
                },
            };

            let service = &self.lookups.service;
            let outcome = outcome.and_then(|authorized| service.lookup.decrypt(&authorized));
            let reply = v1::StreamReply { tag, outcome: Some(service.encode_outcome(outcome)), identity: None };
            return Some((Ok(reply), self));
        }
        None
    }

    /// Sends `status` as the last item of the stream.
    fn end_with(mut self, status: Status) -> Option<(Result<v1::StreamReply, Status>, Self)> {
        self.ended = true;
        self.lookups.waiting.clear();
        Some((Err(status), self))
    }
}

impl StreamLookups {
    pub(super) fn new(service: Service, credential: Credential) -> Self {
        Self { service, callers: CallerCache { credential, last: None }, waiting: FuturesUnordered::new() }
    }

    /// Whether another lookup may be added to `waiting`.
    pub(super) fn has_room(&self) -> bool {
        self.waiting.len() < self.service.options.stream_waiting_max
    }

    /// Authorizes a lookup immediately if possible. If it needs a later position or the disk, adds it to `waiting` and
    /// returns `None`. `consumer` is the request's encoded consumer field, if available.
    pub(super) fn begin(&mut self, request: v1::StreamRequest, consumer: Option<&[u8]>) -> Option<TaggedOutcome> {
        let tag = request.tag;
        let parsed = GetTarget::try_from(request.get.unwrap_or_default()).map_err(LookupError::from);
        let Self { service, callers, waiting } = self;
        let parsed = parsed.and_then(|get| {
            let caller = callers.caller(service, get.consumer, consumer)?;
            service.check_not_lost(get.freshness)?;
            Ok((caller, get.wanted, get.freshness))
        });
        let (caller, wanted, freshness) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => return Some(TaggedOutcome { tag, outcome: Err(service.reject(&callers.credential, error)) }),
        };

        let lookup = &service.lookup;
        if let Some(outcome) = lookup.try_authorize(&Query { caller, wanted: &wanted, freshness }) {
            return Some(TaggedOutcome { tag, outcome });
        }

        let service = service.clone();
        let caller = caller.clone();
        let wait = async move {
            service.wait_for_position(&caller, freshness, service.options.position_timeout).await?;
            service.check_not_lost(freshness)?;
            service.lookup.authorize(&Query { caller: &caller, wanted: &wanted, freshness }).await
        };
        waiting.push(wait.map(move |outcome| Finished::Lookup(TaggedOutcome { tag, outcome })).boxed());
        None
    }

    /// Handles an identity request, or a report about a candidate. Returns `None` if it was added to `waiting`.
    pub(super) fn handle_non_lookup(&mut self, request: v1::StreamRequest) -> Option<v1::StreamReply> {
        let result = request.result();
        let v1::StreamRequest { tag, get, identify, failure, reader, .. } = request;
        if !reader.is_empty() {
            self.callers.credential.kind = ReaderKind::from_name(reader.as_bytes());
            self.callers.last = None;
        }

        if let Some(request) = identify {
            let wanted = get.and_then(|get| get.freshness?.min_position).map(Into::into);
            return Some(self.handle_identify(tag, request, wanted));
        }

        let Self { service, callers, .. } = self;
        let get = GetTarget::try_from(get.unwrap_or_default()).map_err(LookupError::from);
        let parsed = get.and_then(|get| Ok((callers.caller(service, get.consumer, None)?.clone(), get.wanted)));
        let service = service.clone();
        let mut report = Box::pin(async move {
            let result = match (result, failure.as_deref()) {
                (v1::UseResult::Suspect, reason) => CandidateResult::Suspect(reason.unwrap_or_default()),
                (_, Some(reason)) => CandidateResult::Failure(reason),
                (v1::UseResult::Success, None) => CandidateResult::Success,
                (_, None) => CandidateResult::Error,
            };
            let reported = match parsed {
                Ok((caller, wanted)) => service.lookup.report(&caller, &wanted, result).await,
                Err(error) => Err(error),
            };
            let outcome = reported.err().map(|error| service.encode_outcome(Err(error)));
            v1::StreamReply { tag, outcome, identity: None }
        });

        let reply = (&mut report).now_or_never();
        if reply.is_none() {
            self.waiting.push(report.map(|reply| Finished::Report(Box::new(reply))).boxed());
        }
        reply
    }

    /// Identifies the owner of a token that a client has presented to a proxy.
    fn handle_identify(&mut self, tag: u64, request: v1::IdentifyRequest, wanted: Option<Position>) -> v1::StreamReply {
        match self.identify(request, wanted) {
            Ok(identity) => v1::StreamReply { tag, outcome: None, identity: Some(identity) },
            Err(error) => {
                let outcome = self.service.encode_outcome(Err(self.service.reject(&self.callers.credential, error)));
                v1::StreamReply { tag, outcome: Some(outcome), identity: None }
            }
        }
    }

    /// Finds the consumer that owns a token. An invalid token yields a normal response instead of an error, because the
    /// requesting proxy did nothing wrong.
    fn identify(
        &mut self,
        request: v1::IdentifyRequest,
        wanted: Option<Position>,
    ) -> Result<v1::Identity, LookupError> {
        let Self { service, callers, .. } = self;
        if let Some(position) = service.lookup.serving().position()
            && let Some(wanted) = wanted
            && position < wanted
        {
            return Err(LookupError::BehindPosition { position, wanted });
        }

        let named = request.consumer.map(ConsumerTarget::try_from).transpose()?;
        let requester = service.lookup.identify_if_serving(callers.caller(service, named, None)?)?;
        let owner = match request.token.as_str() {
            "" => Ok(requester),
            token => {
                let bearer = service.authenticator.verify_caller(&ProvenPeer::default(), Some(token), None);
                bearer.and_then(|bearer| service.lookup.identify_if_serving(&bearer))
            }
        };

        let (consumer, rejection) = match owner {
            Ok(owner) => (Some(owner.into()), String::new()),
            Err(LookupError::UnknownSigningKey { .. }) => {
                return Err(LookupError::UnknownSigningKey { is_callers: false });
            }
            // Omit the default advice, which is about lookups: the token's owner is calling a proxy, not making a
            // lookup.
            Err(LookupError::Revoked { what, .. }) => (None, what),
            Err(error) if matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::Revoked) => {
                (None, error.to_string())
            }
            Err(error) => return Err(error),
        };
        Ok(v1::Identity { consumer, refusal: rejection, position: service.lookup.serving().position().map(Into::into) })
    }

    /// Authorizes a repeated request from the cache, without decoding it. If this returns `None`, use
    /// [`StreamLookups::begin`].
    pub(super) fn authorize_cached(&self, request: BorrowedRequest<'_>) -> Option<TaggedOutcome> {
        let edition = self.service.authenticator.edition();
        let last = self.callers.last.as_ref()?;
        if last.edition != edition || last.encoded.as_deref() != Some(request.consumer) {
            return None;
        }

        let target = RawTarget { binding: request.binding, secret: request.secret, which: VersionChoice::Current };
        let authorized = self.service.lookup.authorize_cached(&last.caller, target)?;
        Some(TaggedOutcome { tag: request.tag, outcome: Ok(authorized) })
    }
}

/// Caches the last verified caller, because nearly all requests on a stream name the same consumer.
struct CallerCache {
    credential: Credential,
    last: Option<LastCaller>,
}

struct LastCaller {
    /// The consumer that the request named.
    named: Option<ConsumerTarget>,
    /// `named` in its wire encoding.
    encoded: Option<Box<[u8]>>,
    caller: Caller,
    /// The version of the `[[peer]]` rules against which the caller was verified.
    edition: u64,
}

impl CallerCache {
    fn caller(
        &mut self,
        service: &Service,
        named: Option<ConsumerTarget>,
        encoded: Option<&[u8]>,
    ) -> Result<&Caller, LookupError> {
        let edition = service.authenticator.edition();
        let mut last = match self.last.take().filter(|last| last.edition == edition && last.named == named) {
            Some(last) => last,
            None => {
                let caller = self.credential.verify_caller(&service.authenticator, named.clone())?;
                LastCaller { named, encoded: None, caller, edition }
            }
        };

        if encoded.is_some() && last.encoded.as_deref() != encoded {
            last.encoded = encoded.map(Into::into);
        }
        Ok(&self.last.insert(last).caller)
    }
}
