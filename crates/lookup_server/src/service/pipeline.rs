//! The pipelined stream receives lookups and sends each outcome as soon as it is ready, in any order.

use futures::{FutureExt, StreamExt, future::BoxFuture, stream::FuturesUnordered};
use lookup::{Allowed, Caller, CandidateResult, LookupError, ProvenPeer, Query, RawTarget};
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
}

/// The lookups of one stream. Both gRPC and frames use this.
pub(super) struct StreamLookups {
    pub(super) service: Service,
    callers: CallerCache,
    /// The lookups that wait for a position or for the disk.
    pub(super) waiting: FuturesUnordered<BoxFuture<'static, Decided>>,
}

/// The tag of a lookup, and its outcome before the value is opened.
pub(super) type Decided = (u64, Result<Allowed, LookupError>);

pub(super) fn is_lookup(request: &v1::StreamRequest) -> bool {
    request.identify.is_none() && request.failure.is_none() && request.result() == v1::UseResult::Unspecified
}

impl Pipeline {
    /// Returns the next reply, and the stream for the one after it.
    pub(super) async fn step(mut self) -> Option<(Result<v1::StreamReply, Status>, Self)> {
        while !(self.ended && self.lookups.waiting.is_empty()) {
            let reading = self.lookups.has_room() && !self.ended;
            let (tag, outcome) = tokio::select! {
                            biased;
                            () = self.lookups.service.stop.cancelled() => return self.end_with(LookupError::Stopping.public().into()),
                            Some(decided) = self.lookups.waiting.next() => decided,
                            request = self.requests.message(), if reading => match request {
                                Ok(Some(request)) if !is_lookup(&request) => return Some((Ok(self.lookups.answer_other(request)), self)),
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
            let outcome = outcome.and_then(|allowed| service.lookup.open(&allowed));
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

    /// Tells if one more lookup may wait.
    pub(super) fn has_room(&self) -> bool {
        self.waiting.len() < self.service.options.stream_waiting_max
    }

    /// Answers a lookup at once if possible. Otherwise the lookup waits for its position or for the disk, and this
    /// returns none. `consumer` is how the request had its consumer encoded, if that is known.
    pub(super) fn begin(&mut self, request: v1::StreamRequest, consumer: Option<&[u8]>) -> Option<Decided> {
        let tag = request.tag;
        let parsed = GetTarget::try_from(request.get.unwrap_or_default()).map_err(LookupError::from);
        let Self { service, callers, waiting } = self;
        let parsed =
            parsed.and_then(|get| Ok((callers.caller(service, get.consumer, consumer)?, get.wanted, get.freshness)));
        let (caller, wanted, freshness) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => return Some((tag, Err(service.reject(&callers.credential, error)))),
        };
        let lookup = &service.lookup;
        if let Some(outcome) = lookup.allow_at_once(&Query { caller, wanted: &wanted, freshness }) {
            return Some((tag, outcome));
        }
        let service = service.clone();
        let caller = caller.clone();
        let wait = async move {
            service.wait_for_position(&caller, freshness, service.options.patience).await?;
            service.lookup.allow(&Query { caller: &caller, wanted: &wanted, freshness }).await
        };
        waiting.push(wait.map(move |outcome| (tag, outcome)).boxed());
        None
    }

    /// Answers a request for an identity, or takes a report about a candidate.
    pub(super) fn answer_other(&mut self, request: v1::StreamRequest) -> v1::StreamReply {
        let result = request.result();
        let v1::StreamRequest { tag, get, identify, failure, reader, .. } = request;
        if !reader.is_empty() {
            (self.callers.credential.kind, self.callers.last) = (ReaderKind::from_name(reader.as_bytes()), None);
        }
        if let Some(request) = identify {
            return self.answer_identify(tag, request, get.and_then(|get| get.freshness?.min_position).map(Into::into));
        }
        let result = match (result, failure.as_deref()) {
            (v1::UseResult::Suspect, reason) => CandidateResult::Suspect(reason.unwrap_or_default()),
            (_, Some(reason)) => CandidateResult::Failure(reason),
            (v1::UseResult::Success, None) => CandidateResult::Success,
            (_, None) => CandidateResult::Error,
        };
        let Self { service, callers, .. } = self;
        let get = GetTarget::try_from(get.unwrap_or_default()).map_err(LookupError::from);
        let taken = get.and_then(|get| {
            service.lookup.report_result(callers.caller(service, get.consumer, None)?, &get.wanted, result)
        });
        v1::StreamReply { tag, outcome: taken.err().map(|error| service.encode_outcome(Err(error))), identity: None }
    }

    /// Says whose token a proxy was shown.
    fn answer_identify(&mut self, tag: u64, request: v1::IdentifyRequest, wanted: Option<Position>) -> v1::StreamReply {
        match self.identify(request, wanted) {
            Ok(identity) => v1::StreamReply { tag, outcome: None, identity: Some(identity) },
            Err(error) => {
                let outcome = self.service.encode_outcome(Err(self.service.reject(&self.callers.credential, error)));
                v1::StreamReply { tag, outcome: Some(outcome), identity: None }
            }
        }
    }

    /// A bad token is a response and no rejection, because it is not the fault of the proxy that asks.
    fn identify(
        &mut self,
        request: v1::IdentifyRequest,
        wanted: Option<Position>,
    ) -> Result<v1::Identity, LookupError> {
        let Self { service, callers, .. } = self;
        if let Some((position, wanted)) =
            service.lookup.serving().position().zip(wanted).filter(|(position, wanted)| position < wanted)
        {
            return Err(LookupError::BehindPosition { position, wanted });
        }
        let named = request.consumer.map(ConsumerTarget::try_from).transpose()?;
        let asker = service.lookup.vouch_for(callers.caller(service, named, None)?)?;
        let owner = match request.token.as_str() {
            "" => Ok(asker),
            token => {
                let bearer = service.authenticator.verify_caller(&ProvenPeer::default(), Some(token), None);
                bearer.and_then(|bearer| service.lookup.vouch_for(&bearer))
            }
        };
        let (consumer, rejection) = match owner {
            Ok(owner) => (Some(owner.into()), String::new()),
            Err(LookupError::UnknownSigningKey { .. }) => {
                return Err(LookupError::UnknownSigningKey { is_callers: false });
            }
            // The usual advice is about lookups, which the token's owner does not make.
            Err(LookupError::Revoked { what, .. }) => (None, what),
            Err(error) if matches!(error.kind(), ErrorKind::Unauthenticated | ErrorKind::Revoked) => {
                (None, error.to_string())
            }
            Err(error) => return Err(error),
        };
        Ok(v1::Identity { consumer, refusal: rejection, position: service.lookup.serving().position().map(Into::into) })
    }

    /// Answers a request that was answered before, without decoding it. Returns none if [`StreamLookups::begin`] has to
    /// look at it.
    pub(super) fn repeat(&self, request: BorrowedRequest<'_>) -> Option<Decided> {
        let edition = self.service.authenticator.edition();
        let known = self
            .callers
            .last
            .as_ref()
            .filter(|known| known.edition == edition && known.encoded.as_deref() == Some(request.consumer))?;
        let target = RawTarget { binding: request.binding, secret: request.secret, which: VersionChoice::Current };
        Some((request.tag, Ok(self.service.lookup.allow_again(&known.caller, target)?)))
    }
}

/// Remembers the last caller. Nearly all requests of a stream name the same consumer.
struct CallerCache {
    credential: Credential,
    last: Option<LastCaller>,
}

struct LastCaller {
    /// The consumer that the request named.
    named: Option<ConsumerTarget>,
    /// The same, as it was sent.
    encoded: Option<Box<[u8]>>,
    caller: Caller,
    /// The caller was verified under this edition of the rules.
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
