//! The gateway's edge client. It validates callers' tokens and reads the current keys, without caching either. It also
//! reports whether an upstream accepts a key that is a rollout candidate.

mod link;
pub(crate) mod remote;

use std::sync::Arc;

use futures::future::try_join_all;
use types::{ConsumerKind, ConsumerRef, SecretName};
use wire::{ErrorKind, PublicError, frames::TOKEN_BYTES_MAX, parse, v1};
use zeroize::Zeroizing;

use self::{link::Link, remote::RemoteLink};
use crate::{GatewayConfig, key::Key, response::RequestError};

/// The maximum number of attempts to read a request's API keys. An attempt is repeated if the edge's position changes
/// between two of the lookups. That is rare, because the lookups are sent together.
const READ_ATTEMPTS_MAX: usize = 16;

enum Transport {
    Socket(Link),
    Remote(Arc<RemoteLink>),
}

impl Transport {
    async fn call(&self, request: v1::StreamRequest) -> Result<v1::StreamReply, PublicError> {
        match self {
            Self::Socket(link) => link.call(request).await,
            Self::Remote(link) => Box::pin(link.call(request)).await,
        }
    }
}

pub(crate) struct Edge {
    link: Transport,
    /// The consumer identity with which the gateway reads API keys: `gateway/NAME`.
    consumer: v1::ConsumerRef,
    store: String,
    binding: String,
}

impl Edge {
    /// Connects lazily, on the first request.
    pub(crate) fn new(config: &GatewayConfig, remote: Option<Arc<RemoteLink>>) -> Self {
        let kind = v1::ConsumerKind::from(ConsumerKind::Gateway).into();
        let consumer = v1::ConsumerRef { account: config.account.to_string(), kind, name: config.name.clone() };
        let identify = Some(v1::IdentifyRequest { consumer: Some(consumer.clone()), token: String::new() });
        let greeting =
            v1::StreamRequest { identify, reader: wire::ReaderKind::Requests.name().to_owned(), ..Default::default() };

        let link = match remote {
            Some(remote) => Transport::Remote(remote),
            None => Transport::Socket(Link::start(&config.edge, config.token_file.clone(), greeting)),
        };
        Self { link, consumer, store: config.store.clone(), binding: config.binding() }
    }

    /// Checks that the edge responds, and that it allows this process to act as the gateway's consumer.
    pub(crate) async fn probe(&self) -> Result<(), PublicError> {
        self.request_identity("").await.map(drop)
    }

    /// Returns the owner of a token, who must belong to the gateway's account.
    pub(crate) async fn identify(&self, token: &str) -> Result<ConsumerRef, RequestError> {
        // Reject empty and oversized tokens here. For an empty token, the edge would return the gateway's own identity.
        // For an oversized one, it would close the connection that all callers share.
        if !(1..=TOKEN_BYTES_MAX).contains(&token.len()) {
            return Err(RequestError::NoToken);
        }

        let identity = self.request_identity(token).await.map_err(RequestError::from_edge)?;
        let owner = identity.consumer.ok_or(RequestError::BadToken { reason: identity.refusal })?;
        if owner.account != self.consumer.account {
            return Err(RequestError::BadToken { reason: "this token belongs to another account".to_owned() });
        }

        read_consumer(owner).ok_or_else(|| RequestError::from_edge(invalid_identity_error()))
    }

    /// Reads all keys at the same position, so that secrets that changed together are never a mix of old and new
    /// values.
    pub(crate) async fn read_keys(&self, secrets: &[SecretName]) -> Result<Vec<Key>, RequestError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let read = try_join_all(secrets.iter().map(|secret| self.read_key(secret))).await?;
            if read.iter().all(|(_, position)| *position == read[0].1) {
                return Ok(read.into_iter().map(|(key, _)| key).collect());
            }
        }

        Err(RequestError::EdgeUnavailable { message: "its state kept changing while the keys were read".to_owned() })
    }

    async fn read_key(&self, secret: &SecretName) -> Result<(Key, Option<v1::Position>), RequestError> {
        let select = |which| {
            let wanted = v1::Wanted { binding: self.binding.clone(), secret: secret.to_string(), which };
            v1::GetRequest { consumer: Some(self.consumer.clone()), wanted: Some(wanted), freshness: None }
        };
        let reply = self.link.call(v1::StreamRequest { get: Some(select(None)), ..Default::default() }).await;

        let secret = || format!("{}/{secret}", self.store);
        match reply.and_then(|reply| reply.outcome.unwrap_or_default().into_result()) {
            Ok(v1::Found { value, version, fallback_version, position, .. }) => {
                let candidate =
                    (fallback_version != 0).then(|| Box::new(select(Some(v1::wanted::Which::Version(version)))));
                let Some(mut key) = Key::new(&Zeroizing::new(value), version) else {
                    self.report_result(candidate.as_deref(), Err("the value cannot be sent as a key".to_owned())).await;
                    return Err(RequestError::KeyUnusable { secret: secret() });
                };

                key.candidate = candidate;
                Ok((key, position))
            }
            Err(error) if error.kind == ErrorKind::Absent => Err(RequestError::KeyMissing { secret: secret() }),
            Err(error) if error.kind == ErrorKind::NotBound => {
                Err(RequestError::StoreNotBound { gateway: self.consumer.name.clone(), store: self.store.clone() })
            }
            Err(error) => Err(RequestError::from_edge(error)),
        }
    }

    /// Reports to the edge whether a rollout candidate worked. Does nothing if `candidate` is `None`. A lost report is
    /// not retried, because the next request sends another.
    pub(crate) async fn report_result(
        &self,
        candidate: Option<&v1::GetRequest>,
        result: Result<v1::UseResult, String>,
    ) {
        let Some(get) = candidate else { return };
        let (result, failure) = match result {
            Ok(result) => (i32::from(result), None),
            Err(failure) => (0, Some(failure)),
        };

        let reply =
            self.link.call(v1::StreamRequest { get: Some(get.clone()), result, failure, ..Default::default() }).await;
        if let Err(error) = reply.and_then(|reply| reply.outcome.map(v1::Outcome::into_result).transpose())
            && error.kind != ErrorKind::Precondition
        {
            tracing::warn!(reason = error.message, "cannot report the result of a rollout candidate");
        }
    }

    async fn request_identity(&self, token: &str) -> Result<v1::Identity, PublicError> {
        let identify = v1::IdentifyRequest { consumer: Some(self.consumer.clone()), token: token.to_owned() };
        let reply = self.link.call(v1::StreamRequest { identify: Some(identify), ..Default::default() }).await?;
        reply.identity.ok_or_else(|| match reply.outcome.unwrap_or_default().into_result() {
            Err(error) => error,
            Ok(_) => invalid_identity_error(),
        })
    }
}

fn read_consumer(consumer: v1::ConsumerRef) -> Option<ConsumerRef> {
    let kind = parse::consumer_kind("kind", consumer.kind).ok()?;
    Some(ConsumerRef { account: consumer.account.parse().ok()?, kind, name: consumer.name.try_into().ok()? })
}

fn invalid_identity_error() -> PublicError {
    PublicError::new(ErrorKind::InvalidArgument, "the edge returned no valid identity for this token")
}
