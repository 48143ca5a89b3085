//! Requests certificates from control nodes.
//!
//! An edge that was offline may know neither today's control nodes nor their CA. It then sends its request, which holds
//! nothing secret, without verifying the server. It accepts only a response whose signature leads back to the signers
//! or the recovery key that it trusts. A retired CA's key cannot make one, and a random challenge prevents replays.

use std::sync::Arc;

use futures::future::BoxFuture;
use runtime::{
    config::HostPort,
    tls::{ClientTls, Endorsements, certificates_pem, trust_pem},
};
use seams::{Clock, Entropy};
use state::RenewalStatement;
use tonic::{Response, Status, transport::Channel};
use types::Hash;
use wire::internal::{RegisterKeysRequest, RenewReply, RenewRequest, SignerProof, enrol_client::EnrolClient};

use crate::{
    EnrolError, Peers, Renewed, Source, Trust,
    attempt::{AttemptError, await_response},
    join::to_peer,
};

/// Requests certificates from control nodes. The node authenticates with its current certificate, even an expired one.
pub struct Remote {
    channels: Box<dyn Fn() -> Vec<(String, Channel)> + Send + Sync>,
    clock: Arc<dyn Clock>,
    on_revoked: Box<dyn Fn() + Send + Sync>,
    fallback: Option<Box<UnverifiedRemote>>,
}

impl Remote {
    /// Tries these endpoints in order. `tls` presents the node's certificate and verifies the servers.
    pub fn new(
        endpoints: impl Fn() -> Vec<HostPort> + Send + Sync + 'static,
        tls: ClientTls,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let dial =
            move || endpoints().into_iter().map(|endpoint| (endpoint.to_string(), tls.channel(&endpoint))).collect();
        Self::over(dial, clock)
    }

    /// Tries these channels in order. Each is paired with the name of its endpoint.
    pub fn over(channels: impl Fn() -> Vec<(String, Channel)> + Send + Sync + 'static, clock: Arc<dyn Clock>) -> Self {
        Self { channels: Box::new(channels), clock, on_revoked: Box::new(|| {}), fallback: None }
    }

    /// Calls `on_revoked` whenever a control node responds that this node was revoked or removed.
    #[must_use]
    pub fn notifying(self, on_revoked: impl Fn() + Send + Sync + 'static) -> Self {
        Self { on_revoked: Box::new(on_revoked), ..self }
    }

    /// Uses `fallback` if no verified server responds.
    #[must_use]
    pub fn falling_back_to(self, fallback: UnverifiedRemote) -> Self {
        Self { fallback: Some(Box::new(fallback)), ..self }
    }

    async fn try_each_endpoint<T, F>(
        &self,
        what: &'static str,
        call: impl Fn(EnrolClient<Channel>) -> F,
    ) -> Result<T, EnrolError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut attempts = Vec::new();
        for (endpoint, channel) in (self.channels)() {
            match await_response(&*self.clock, call(EnrolClient::new(channel))).await {
                Ok(reply) => return Ok(reply),
                Err(AttemptError::Rejected(kind, message)) => {
                    if kind == wire::ErrorKind::Revoked {
                        (self.on_revoked)();
                    }
                    return Err(EnrolError::Rejected { endpoint, message });
                }
                Err(failed) => attempts.push(failed.describe(&endpoint)),
            }
        }
        Err(EnrolError::Nowhere { what, attempts: attempts.join("; ") })
    }
}

impl Source for Remote {
    fn renew(&self, request: Vec<u8>, endorsements: Endorsements) -> BoxFuture<'_, Result<Renewed, EnrolError>> {
        Box::pin(async move {
            let request = &RenewRequest {
                certificate_request: request.into(),
                feature_level: crate::feature_level().get(),
                software: env!("CARGO_PKG_VERSION").to_owned(),
                endorsements: endorsements.signatures().iter().map(|signature| signature.clone().into()).collect(),
                ..RenewRequest::default()
            };
            let call = |mut client: EnrolClient<Channel>| async move { client.renew(request.clone()).await };
            match (self.try_each_endpoint("renewing the certificate", call).await, &self.fallback) {
                (Err(error @ EnrolError::Nowhere { .. }), Some(fallback)) => fallback.renew(request).await.ok_or(error),
                (result, _) => result.map(|reply| read_reply(&reply)),
            }
        })
    }

    fn register_keys(&self, envelope_key: Vec<u8>) -> BoxFuture<'_, Result<(), EnrolError>> {
        Box::pin(async move {
            let request = &RegisterKeysRequest { envelope_key: envelope_key.into() };
            let call = |mut client: EnrolClient<Channel>| async move { client.register_keys(request.clone()).await };
            self.try_each_endpoint("registering the new keys", call).await.map(drop)
        })
    }
}

fn read_reply(reply: &RenewReply) -> Renewed {
    let peers = Peers(reply.control_nodes.iter().map(to_peer).collect());
    Renewed {
        certificates: reply.certificates.iter().map(|der| der.to_vec()).collect(),
        serving: reply.serving_certificate.to_vec(),
        peers: if peers.0.is_empty() { None } else { Some(peers) },
        trust: Trust::from_reply(reply.trust_version, reply.authorities.iter().map(|der| der.to_vec())),
        is_proven: false,
    }
}

/// Returns the digest for a [`RenewalStatement`]. It covers the challenge and all certificates of the response.
pub fn hash_renewal(challenge: &[u8], reply: &RenewReply) -> Hash {
    let own = certificates_pem(reply.certificates.iter().chain([&reply.serving_certificate]).map(AsRef::as_ref));
    let authorities = trust_pem(reply.trust_version, reply.authorities.iter().map(AsRef::as_ref));
    runtime::sha256(format!("{}\n{own}{authorities}", runtime::sha256(challenge)).as_bytes())
}

/// Returns the statement if the proof's signer is trusted.
pub type VerifyProof = Box<dyn Fn(&SignerProof) -> Option<RenewalStatement> + Send + Sync>;

/// Renews at control nodes whose certificates this node cannot verify.
pub struct UnverifiedRemote {
    /// Its connections accept any server.
    pub remote: Remote,
    pub entropy: Arc<dyn Entropy>,
    pub verify: VerifyProof,
}

impl UnverifiedRemote {
    /// Nothing without a proof is believed, not even a rejection.
    async fn renew(&self, request: &RenewRequest) -> Option<Renewed> {
        let request = RenewRequest { challenge: self.entropy.id().to_vec().into(), ..request.clone() };
        for (endpoint, channel) in (self.remote.channels)() {
            let mut client = EnrolClient::new(channel);
            let Ok(reply) = await_response(&*self.remote.clock, client.renew(request.clone())).await else { continue };

            if self.is_proven(&request.challenge, &reply) {
                tracing::info!(endpoint, "a trusted signer has proved the control plane's new CA");
                return Some(Renewed { peers: None, is_proven: true, ..read_reply(&reply) });
            }
            tracing::warn!(endpoint, "ignored a certificate from a server that no trusted signer vouches for");
        }
        None
    }

    fn is_proven(&self, challenge: &[u8], reply: &RenewReply) -> bool {
        let statement = reply.proof.as_ref().and_then(&self.verify);
        statement.is_some_and(|statement| statement.digest == hash_renewal(challenge, reply))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digest_covers_the_challenge_and_every_certificate() {
        let reply = RenewReply::default();
        let digest = hash_renewal(b"challenge", &reply);
        assert_ne!(hash_renewal(b"replayed", &reply), digest);

        for altered in [
            RenewReply { certificates: vec!["x".into()], ..reply.clone() },
            RenewReply { authorities: vec!["x".into()], ..reply.clone() },
            RenewReply { serving_certificate: "x".into(), ..reply.clone() },
            RenewReply { trust_version: 1, ..reply },
        ] {
            assert_ne!(hash_renewal(b"challenge", &altered), digest);
        }
    }
}
