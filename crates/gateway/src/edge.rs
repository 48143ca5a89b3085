//! The gateway's two questions to its edge: whose token is this, and what is this key now? Nothing is cached. It also
//! tells the edge whether an upstream accepts a key that a rollout is trying.

mod link;
pub(crate) mod remote;

use std::sync::Arc;

use futures::future::try_join_all;
use types::{ConsumerKind, ConsumerRef, SecretName};
use wire::{ErrorKind, PublicError, frames::TOKEN_BYTES_MAX, parse, v1};
use zeroize::Zeroizing;

use self::{link::Link, remote::RemoteLink};
use crate::{GatewayConfig, key::Key, response::RequestError};

/// The lookups of a request are pipelined, so a change rarely falls between them twice in a row.
const READ_ATTEMPTS_MAX: usize = 16;

enum Transport {
    Socket(Link),
    Remote(Arc<RemoteLink>),
}

impl Transport {
    async fn ask(&self, request: v1::StreamRequest) -> Result<v1::StreamReply, PublicError> {
        match self {
            Self::Socket(link) => link.ask(request).await,
            Self::Remote(link) => Box::pin(link.ask(request)).await,
        }
    }
}

pub(crate) struct Edge {
    link: Transport,
    /// The gateway reads as this consumer.
    own: v1::ConsumerRef,
    store: String,
    binding: String,
}

impl Edge {
    /// The connection is made at the first question.
    pub(crate) fn new(config: &GatewayConfig, remote: Option<Arc<RemoteLink>>) -> Self {
        let kind = v1::ConsumerKind::from(ConsumerKind::Gateway).into();
        let own = v1::ConsumerRef { account: config.account.to_string(), kind, name: config.name.clone() };
        let identify = Some(v1::IdentifyRequest { consumer: Some(own.clone()), token: String::new() });
        let greeting =
            v1::StreamRequest { identify, reader: wire::ReaderKind::Requests.name().to_owned(), ..Default::default() };
        let connect_locally = || Transport::Socket(Link::start(&config.edge, config.token_file.clone(), greeting));
        Self {
            link: remote.map_or_else(connect_locally, Transport::Remote),
            own,
            store: config.store.clone(),
            binding: config.binding(),
        }
    }

    /// Checks that the edge answers, and that it lets this process be the gateway.
    pub(crate) async fn probe(&self) -> Result<(), PublicError> {
        self.ask_identity("").await.map(drop)
    }

    /// Returns the owner of a token, who must belong to the gateway's account.
    pub(crate) async fn identify(&self, token: &str) -> Result<ConsumerRef, RequestError> {
        // The edge would answer an empty token with the gateway's own name. At a frame that is too long, it would end
        // the connection of all callers.
        if !(1..=TOKEN_BYTES_MAX).contains(&token.len()) {
            return Err(RequestError::NoToken);
        }
        let identity = self.ask_identity(token).await.map_err(RequestError::from_edge)?;
        let owner = identity.consumer.ok_or(RequestError::BadToken { reason: identity.refusal })?;
        if owner.account != self.own.account {
            return Err(RequestError::BadToken { reason: "this token belongs to another account".to_owned() });
        }
        read_consumer(owner).ok_or_else(|| RequestError::from_edge(report_other_version()))
    }

    /// Reads all keys from one state of the edge, so that secrets that changed together are never mixed.
    pub(crate) async fn read_keys(&self, secrets: &[SecretName]) -> Result<Vec<Key>, RequestError> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let read = try_join_all(secrets.iter().map(|secret| self.read_key(secret))).await?;
            if read.iter().all(|(_, position)| *position == read[0].1) {
                return Ok(read.into_iter().map(|(key, _)| key).collect());
            }
        }
        Err(RequestError::EdgeAway { message: "its state kept changing while the keys were read".to_owned() })
    }

    async fn read_key(&self, secret: &SecretName) -> Result<(Key, Option<v1::Position>), RequestError> {
        let select = |which| {
            let wanted = v1::Wanted { binding: self.binding.clone(), secret: secret.to_string(), which };
            v1::GetRequest { consumer: Some(self.own.clone()), wanted: Some(wanted), freshness: None }
        };
        let reply = self.link.ask(v1::StreamRequest { get: Some(select(None)), ..Default::default() }).await;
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
                Err(RequestError::StoreNotBound { gateway: self.own.name.clone(), store: self.store.clone() })
            }
            Err(error) => Err(RequestError::from_edge(error)),
        }
    }

    /// Does nothing for an ordinary key. If a report is lost, the next request repeats it.
    pub(crate) async fn report_result(
        &self,
        candidate: Option<&v1::GetRequest>,
        result: Result<v1::UseResult, String>,
    ) {
        let Some(get) = candidate else { return };
        let (result, failure) = (result.as_ref().map_or(0, |result| (*result).into()), result.err());
        let reply =
            self.link.ask(v1::StreamRequest { get: Some(get.clone()), result, failure, ..Default::default() }).await;
        if let Err(error) = reply.and_then(|reply| reply.outcome.map(v1::Outcome::into_result).transpose())
            && error.kind != ErrorKind::Precondition
        {
            tracing::warn!(reason = error.message, "cannot report the result of a rollout candidate");
        }
    }

    async fn ask_identity(&self, token: &str) -> Result<v1::Identity, PublicError> {
        let identify = v1::IdentifyRequest { consumer: Some(self.own.clone()), token: token.to_owned() };
        let reply = self.link.ask(v1::StreamRequest { identify: Some(identify), ..Default::default() }).await?;
        reply.identity.ok_or_else(|| match reply.outcome.unwrap_or_default().into_result() {
            // An older edge takes the request for a lookup without a name.
            Err(error) if error.kind != ErrorKind::InvalidArgument => error,
            _ => report_other_version(),
        })
    }
}

fn read_consumer(consumer: v1::ConsumerRef) -> Option<ConsumerRef> {
    let kind = parse::consumer_kind("kind", consumer.kind).ok()?;
    Some(ConsumerRef { account: consumer.account.parse().ok()?, kind, name: consumer.name.try_into().ok()? })
}

fn report_other_version() -> PublicError {
    PublicError::new(
        ErrorKind::InvalidArgument,
        "the edge cannot identify this token: run the same version on the edge and the gateway",
    )
}
