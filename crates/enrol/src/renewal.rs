//! Renewal: a node replaces each certificate at two thirds of its life, and at once if it is dated in the future.
//!
//! Each node runs one loop, which reads the certificate file at least twice a minute. When the certificate is due, the
//! loop asks its [`Source`] for a new one. The first certificate is also due if it lacks a name that the configuration
//! asks for now. When the file has changed, whoever changed it, everyone who uses the certificate loads the new one.
//! After a failure, the loop tries again, with growing pauses. Once less than a sixth of the life is left, each failure
//! is an error in the log.
//!
//! **Concurrency**: the loop can be cancelled at any point. The file then holds the old certificate or the new one, but
//! never a part.

use std::{
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use runtime::{
    config::HostPort,
    health::{Check, Readiness},
    tls::{CertifiedRole, ClientTls, Endorsements, PeerCertificate, TlsError, TlsIdentity},
};
use seams::{Clock, Entropy, sleep_to_beat};
use tokio_util::sync::CancellationToken;
use tonic::{Response, Status, transport::Channel};
use types::{Backoff, FeatureLevel, NodeName, UnixMillis};
use wire::internal::{RegisterKeysRequest, RenewRequest, enrol_client::EnrolClient};

use crate::{
    EnrolError, KeyReplacement, Layout, NodeKey, Peers, Trust,
    attempt::{AttemptError, await_response, jittered},
    join::{check_clock, to_peer, write_certificates},
    replacement::ReplacementStep,
};

/// Read the certificate file this often, and before each renewal.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// Ask this often which certificate authorities (CAs) the state names.
const TRUST_INTERVAL: Duration = Duration::from_secs(1);
/// A control node may send a list of CAs that the replicated state does not name yet. Such a list is believed for this
/// long. With it, a node that was off can reach the others, and learns the newer state from them. It must not count for
/// longer: an attacker with a control node could name a CA of their own, and would be believed even after that node's
/// revocation.
const TOLD_FOR: Duration = Duration::from_secs(600);
/// When the CA was replaced, the nodes spread their renewals over this time.
const REPLACED_SPREAD: Duration = Duration::from_secs(3);
/// The first wait after a failure. It doubles each time.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// The longest wait after a failure. For short-lived certificates, it is a twentieth of their life.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// A future-dated certificate can be replaced as soon as the last wrong clock is corrected.
const EARLY_RETRY_MAX: Duration = Duration::from_secs(10);

/// A new certificate, and the control nodes and CAs of that moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renewed {
    /// The certificate and the chain up to the CA, each as DER.
    pub certificates: Vec<Vec<u8>>,
    /// The certificate for the listeners of an edge or relay. Control nodes of older releases leave it empty.
    pub serving: Vec<u8>,
    /// The control nodes. This is none if the source does not name them.
    pub peers: Option<Peers>,
    /// The CAs that are believed. This is none if the first CA was never replaced, or if the source does not name them.
    pub trust: Option<Trust>,
}

/// Provides new certificates.
pub trait Source: Send + Sync {
    /// Trades a request for a certificate. The request is PKCS#10 in DER, signed with the node's key.
    fn renew(&self, request: Vec<u8>, endorsements: Endorsements) -> BoxFuture<'_, Result<Renewed, EnrolError>>;

    /// Registers the key of the node's current certificate and this envelope key, unless the registry has them.
    fn register_keys(&self, envelope_key: Vec<u8>) -> BoxFuture<'_, Result<(), EnrolError>>;

    /// Returns the time by which certificates are dated, if the source knows it better than this node's clock.
    fn agreed_time(&self) -> Option<UnixMillis> {
        None
    }
}

/// Asks control nodes for certificates. The node identifies itself with its current certificate, even if that has
/// expired.
pub struct Remote {
    channels: Box<dyn Fn() -> Vec<(String, Channel)> + Send + Sync>,
    clock: Arc<dyn Clock>,
    on_revoked: Box<dyn Fn() + Send + Sync>,
}

impl Remote {
    /// Asks these endpoints in turn. `tls` shows the node's own certificate, and decides which servers are believed.
    pub fn new(
        endpoints: impl Fn() -> Vec<HostPort> + Send + Sync + 'static,
        tls: ClientTls,
        clock: Arc<dyn Clock>,
    ) -> Self {
        let dial =
            move || endpoints().into_iter().map(|endpoint| (endpoint.to_string(), tls.channel(&endpoint))).collect();
        Self::over(dial, clock)
    }

    /// Asks over these channels in turn. Each comes with the name of its endpoint.
    pub fn over(channels: impl Fn() -> Vec<(String, Channel)> + Send + Sync + 'static, clock: Arc<dyn Clock>) -> Self {
        Self { channels: Box::new(channels), clock, on_revoked: Box::new(|| {}) }
    }

    /// Calls `on_revoked` whenever a control node answers that this node was revoked or removed.
    #[must_use]
    pub fn notifying(self, on_revoked: impl Fn() + Send + Sync + 'static) -> Self {
        Self { on_revoked: Box::new(on_revoked), ..self }
    }

    async fn ask_each_endpoint<T, F>(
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
            };
            let reply = self
                .ask_each_endpoint("renewing the certificate", |mut client| async move {
                    client.renew(request.clone()).await
                })
                .await?;
            Ok(Renewed {
                certificates: reply.certificates.iter().map(|der| der.to_vec()).collect(),
                serving: reply.serving_certificate.to_vec(),
                peers: (!reply.control_nodes.is_empty())
                    .then(|| Peers(reply.control_nodes.iter().map(to_peer).collect())),
                trust: Trust::from_reply(reply.trust_version, reply.authorities.iter().map(|der| der.to_vec())),
            })
        })
    }

    fn register_keys(&self, envelope_key: Vec<u8>) -> BoxFuture<'_, Result<(), EnrolError>> {
        Box::pin(async move {
            let request = &RegisterKeysRequest { envelope_key: envelope_key.into() };
            let call = |mut client: EnrolClient<Channel>| async move { client.register_keys(request.clone()).await };
            self.ask_each_endpoint("registering the new keys", call).await.map(drop)
        })
    }
}

/// Loads renewed files, such as [`runtime::tls::ServerTls::reload`].
pub type Reload = Box<dyn Fn(&TlsIdentity) -> Result<(), TlsError> + Send + Sync>;

/// Returns the CAs that the node's state names. This is none if the first CA was never replaced.
pub type Believed = Box<dyn Fn() -> Option<Trust> + Send + Sync>;

/// Renews the certificate of one node.
pub struct Renewal {
    pub layout: Layout,
    /// The files of `layout`, with the node's key.
    pub identity: TlsIdentity,
    /// The node's name, for the log and metrics.
    pub name: NodeName,
    /// The names that the node would like to have in its certificate.
    pub names: Vec<String>,
    /// Gets a line if the certificate lacks some of these names.
    pub readiness: Readiness,
    pub clock: Arc<dyn Clock>,
    /// Randomness for jitter.
    pub entropy: Arc<dyn Entropy>,
    pub source: Arc<dyn Source>,
    /// Everyone who uses the files and has to load new ones.
    pub users: Vec<Reload>,
    /// Returns the CAs that the node's state names. This is none if nothing ever replaces the CA.
    pub trust: Option<Believed>,
    /// Set this if a control node says that this node's certificate no longer counts, although its own clock and state
    /// say otherwise. That happens if the node was off while its CA was replaced and dropped. The certificate is then
    /// renewed, at most once in half a minute.
    pub doubted: Arc<AtomicBool>,
    pub replacement: Option<KeyReplacement>,
}

/// The loop keeps this between two rounds.
#[derive(Default)]
struct Memory {
    /// The certificate that its users have loaded.
    held: Option<PeerCertificate>,
    /// The time on the monotonic clock when the certificate file was last read.
    looked_at: Option<Duration>,
    /// The time of the next renewal. It is drawn once for each certificate.
    due: UnixMillis,
    /// The number of failures since the last success.
    failures: u32,
    /// Do not try again before this time on the monotonic clock.
    retry_at: Duration,
    /// The text of the CA file when its users last loaded it.
    trusted: Option<String>,
    /// The version of the CA list that made the certificate due early. A flag would miss a rotation that directly
    /// follows a renewal.
    hurried_for: Option<u32>,
    /// Since this time on the monotonic clock, the file has named other CAs than the state, and claims to be newer.
    stray_since: Option<Duration>,
    /// The time on the monotonic clock when the node last acted on [`Renewal::doubted`].
    doubted_at: Option<Duration>,
    /// Set once a certificate lacked a name. The node asks for the names only once by itself, because the control plane
    /// may reject them.
    lacking: Option<Check>,
    /// Set once a certificate was expired or not yet valid.
    validity: Option<Check>,
    was_early: bool,
    /// The cluster's feature level when this node last requested a missing serving certificate.
    serving_requested_at: Option<FeatureLevel>,

    replacement_failures: u32,
    /// No step of a key replacement is tried before this time on the monotonic clock.
    replace_at: Duration,
}

impl Renewal {
    /// Runs until it is cancelled.
    pub async fn run(self, cancel: CancellationToken) {
        let mut memory = Memory::default();
        let rounds = async {
            loop {
                let wait = self.renew_when_due(&mut memory).await;
                let looks_earlier = self.trust.is_some() && wait >= 2 * TRUST_INTERVAL;
                let pause =
                    if looks_earlier { sleep_to_beat(&*self.clock, TRUST_INTERVAL) } else { self.clock.sleep(wait) };
                pause.await;
            }
        };
        cancel.run_until_cancelled(rounds).await;
    }

    fn now(&self) -> UnixMillis {
        self.source.agreed_time().unwrap_or_else(|| self.clock.wall())
    }

    fn reload_users(&self) -> Result<(), TlsError> {
        self.users.iter().try_for_each(|reload| reload(&self.identity))
    }

    /// Runs one round, and returns how long to wait until the next one.
    async fn renew_when_due(&self, memory: &mut Memory) -> Duration {
        let now = self.clock.monotonic();
        let tries_now = memory.held.is_some() && self.now() >= memory.due && now >= memory.retry_at;
        if tries_now || memory.looked_at.is_none_or(|at| now >= at + POLL_INTERVAL) {
            self.read_certificate(memory);
        }
        self.update_authorities(memory);
        self.heed_doubt(memory);
        self.require_serving_certificate(memory);
        self.replace_keys_when_due(memory).await;
        let Some(held) = memory.held.clone() else { return POLL_INTERVAL };
        let now = self.now();
        let life = held.not_after.since(held.not_before);
        self.report_validity(memory, &held, now);
        let is_early = now < held.not_before;
        if std::mem::replace(&mut memory.was_early, is_early) != is_early {
            (memory.failures, memory.retry_at) = (0, Duration::ZERO);
        }
        if now < memory.due && !is_early {
            return memory.due.since(now).min(POLL_INTERVAL);
        }
        if self.clock.monotonic() < memory.retry_at {
            return (memory.retry_at - self.clock.monotonic()).min(POLL_INTERVAL);
        }
        match self.renew(&held).await {
            Ok(until) => {
                tracing::info!(node = %self.name, until_ms = until.get(), "renewed this node's certificate");
                memory.failures = 0;
                self.read_certificate(memory);

                memory.due.since(self.now()).clamp(RETRY_MIN, POLL_INTERVAL)
            }
            Err(error) => {
                memory.failures = memory.failures.saturating_add(1);
                let most = (life / 20).clamp(RETRY_MIN, if is_early { EARLY_RETRY_MAX } else { RETRY_MAX });
                let wait =
                    jittered(&*self.entropy, Backoff::new(RETRY_MIN, most).pause_after(memory.failures.min(12) - 1));
                memory.retry_at = self.clock.monotonic() + wait;
                self.log_failure(&held, &error, wait);
                wait.min(POLL_INTERVAL)
            }
        }
    }

    /// An edge that was upgraded has no serving certificate, and gets none until the control nodes are upgraded, too.
    fn require_serving_certificate(&self, memory: &mut Memory) {
        let (Some(held), Some(replacement)) = (&memory.held, &self.replacement) else { return };
        let Some(settings) = replacement.holder.read_state().and_then(|state| state.settings().ok()?) else { return };
        if memory.serving_requested_at.replace(settings.feature_level) != Some(settings.feature_level)
            && matches!(held.role, Some(CertifiedRole::Edge | CertifiedRole::Relay))
            && self.layout.tls.read_serving_certificate(held).is_none()
        {
            memory.due = memory.due.min(self.now());
        }
    }

    async fn replace_keys_when_due(&self, memory: &mut Memory) {
        let Some(replacement) = self.replacement.as_ref().filter(|_| self.clock.monotonic() >= memory.replace_at)
        else {
            return;
        };
        for step in [ReplacementStep::MakeKeys, ReplacementStep::Certify, ReplacementStep::Register] {
            let Some(held) = memory.held.clone() else { return };
            if replacement.find_step(&held) != Some(step) {
                continue;
            }
            let result = self.take_step(replacement, step, &held).await;
            // Pause after a success, too: the state needs a moment to show it.
            let pause = Backoff::new(RETRY_MIN, POLL_INTERVAL).pause_after(memory.replacement_failures.min(12));
            memory.replace_at = self.clock.monotonic() + jittered(&*self.entropy, pause);
            if let Err(error) = result {
                memory.replacement_failures = memory.replacement_failures.saturating_add(1);
                if memory.replacement_failures.is_power_of_two() {
                    tracing::warn!(
                        node = %self.name,
                        ?step,
                        error = types::with_causes(&error),
                        "key replacement failed; retrying"
                    );
                }
                return;
            }
            tracing::info!(node = %self.name, ?step, "completed a step of this node's key replacement");
            memory.replacement_failures = 0;
            self.read_certificate(memory);
        }
    }

    async fn take_step(
        &self,
        replacement: &KeyReplacement,
        step: ReplacementStep,
        held: &PeerCertificate,
    ) -> Result<(), EnrolError> {
        match step {
            ReplacementStep::MakeKeys => Box::pin(replacement.make_keys(&self.identity, &*self.entropy)).await,
            ReplacementStep::Certify => self.renew(held).await.map(drop),
            ReplacementStep::Register => {
                let envelope_key = replacement.read_envelope_key()?.public().encode();
                self.source.register_keys(envelope_key).await
            }
        }
    }

    /// The node stays ready, because lookups on its socket need no certificate.
    fn report_validity(&self, memory: &mut Memory, held: &PeerCertificate, now: UnixMillis) {
        let problem = if now < held.not_before {
            format!(
                "not valid until {}, so clients reject it: check the clocks. Renewal is automatic",
                runtime::date(held.not_before.get())
            )
        } else if held.is_expired(now) {
            format!(
                "expired at {}; it will be renewed when the control plane is reachable",
                runtime::date(held.not_after.get())
            )
        } else {
            return memory.validity.iter().for_each(Check::ready);
        };
        memory.validity.get_or_insert_with(|| self.readiness.check("node certificate")).ready_with_limits(problem);
    }

    /// Reads the certificate file. If it has another certificate, its users load that one. The metric shows how long it
    /// lasts.
    fn read_certificate(&self, memory: &mut Memory) {
        memory.looked_at = Some(self.clock.monotonic());
        match self.layout.certificate() {
            Ok(found) if memory.held.as_ref() != Some(&found) => {
                // In the first round, the users have only just loaded the file.
                match if memory.held.is_some() { self.reload_users() } else { Ok(()) } {
                    Ok(()) => {
                        memory.due = draw_renewal_time(&found, &*self.entropy);
                        self.compare_names(memory, &found);
                        memory.held = Some(found);
                    }
                    Err(error) => {
                        tracing::error!(
                            node = %self.name,
                            error = types::with_causes(&error),
                            "the renewed certificate cannot be used; the old one stays in use"
                        )
                    }
                }
            }
            Ok(_) => {}
            Err(error) => tracing::error!(node = %self.name, %error, "this node's certificate cannot be read"),
        }
        if let Some(held) = &memory.held {
            let end = held.not_after.get() as f64;
            let now = self.now().get() as f64;
            metrics::gauge!("cinnabar_certificate_expiry_seconds", "node" => self.name.to_string())
                .set((end - now) / 1e3);
        }
    }

    /// Looks for names that the node should have, but that its certificate lacks. Clients that use such a name reject
    /// the certificate.
    fn compare_names(&self, memory: &mut Memory, found: &PeerCertificate) {
        let lacking: Vec<&str> = self.names.iter().map(String::as_str).filter(|name| !has_name(found, name)).collect();
        match &memory.lacking {
            None if lacking.is_empty() => {}
            Some(check) if lacking.is_empty() => check.ready(),
            None => {
                tracing::info!(
                    node = %self.name,
                    ?lacking,
                    "the certificate lacks some configured names; requesting a new one"
                );
                let check = self.readiness.check("names in the certificate");
                check.ready_with_limits(format!("the certificate lacks {}; requesting a new one", lacking.join(", ")));
                memory.lacking = Some(check);
                memory.due = memory.due.min(self.now());
            }
            Some(check) => {
                tracing::warn!(node = %self.name, ?lacking, "the new certificate also lacks these names: edge certificates cannot include control node \
                     names or wildcards");
                check.ready_with_limits(format!(
                    "the control plane rejected {}: they may be control node names",
                    lacking.join(", ")
                ));
            }
        }
    }

    /// Writes the CAs that the state names into the file, if the state is newer. If this node's certificate comes from
    /// a former CA, it is renewed soon, because former CAs are believed only for a while.
    fn update_authorities(&self, memory: &mut Memory) {
        let Some(trust) = self.trust.as_ref().and_then(|trust| trust()) else { return };
        let path = &self.layout.tls.ca;
        let held = memory.trusted.get_or_insert_with(|| std::fs::read_to_string(path).unwrap_or_default());
        if trust.supersedes(held) {
            let kept = trust.write_if_newer(path).map_err(|error| error.to_string());
            match kept.and_then(|_| self.reload_users().map_err(|error| error.to_string())) {
                Ok(()) => {
                    tracing::info!(
                        node = %self.name,
                        version = trust.version,
                        authorities = trust.certificates.len(),
                        "updated the trusted CA certificates"
                    );
                    memory.trusted = Some(trust.pem());
                }
                Err(error) => {
                    tracing::error!(node = %self.name, error, "cannot load the new trusted CA certificates; retrying");
                    return;
                }
            }
        }
        self.end_stray(memory, &trust);
        let by_another =
            self.trust_version_is_ours(&trust) && trust.has_issued(&self.layout.tls.cert).is_ok_and(|issued| !issued);
        if by_another && memory.hurried_for.replace(trust.version) != Some(trust.version) {
            memory.due = memory.due.min(self.now().plus(jittered(&*self.entropy, REPLACED_SPREAD)));
            tracing::info!(node = %self.name, "the CA was rotated; requesting a new certificate");
        } else if !by_another {
            memory.hurried_for = None;
        }
    }

    /// Replaces a list of CAs in the file that the state has not confirmed in time. If the list has the state's version
    /// but other content, it never came from the cluster, and is replaced at once.
    fn end_stray(&self, memory: &mut Memory, trust: &Trust) {
        let path = &self.layout.tls.ca;
        let Ok(text) = std::fs::read_to_string(path) else { return };
        let told = runtime::tls::trust_version(&text);
        let forged = told == trust.version && !text.ends_with(&trust.pem());
        if told <= trust.version && !forged {
            memory.stray_since = None;
            return;
        }
        let now = self.clock.monotonic();
        let since = *memory.stray_since.get_or_insert(now);
        if !forged && now.saturating_sub(since) < TOLD_FOR {
            return;
        }
        let written = runtime::write_checked_file(path, trust.pem().as_bytes()).map_err(|error| error.to_string());
        match written.and_then(|()| self.reload_users().map_err(|error| error.to_string())) {
            Ok(()) => {
                tracing::error!(node = %self.name, told, version = trust.version, "a control node sent CA certificates that are not registered in the cluster. They are no \
                     longer trusted. Check whether a control node is compromised");
                memory.trusted = Some(trust.pem());
                memory.stray_since = None;
            }
            Err(error) => {
                tracing::error!(node = %self.name, error, "cannot load the new trusted CA certificates; retrying");
            }
        }
    }

    fn heed_doubt(&self, memory: &mut Memory) {
        let now = self.clock.monotonic();
        if memory.doubted_at.is_some_and(|at| now < at + POLL_INTERVAL) || !self.doubted.swap(false, Ordering::Relaxed)
        {
            return;
        }
        memory.doubted_at = Some(now);
        // The rejection shows that an outage is over, so its backoff no longer applies.
        (memory.failures, memory.retry_at) = (0, Duration::ZERO);
        memory.due = memory.due.min(self.now());
        tracing::info!(
            node = %self.name,
            "a control node no longer accepts this node's certificate; requesting a new one"
        );
    }

    /// Returns true if the state's list of CAs is at least as new as the file. An older list says nothing about the
    /// certificate.
    fn trust_version_is_ours(&self, trust: &Trust) -> bool {
        trust.version >= Trust::version_in(&self.layout.tls.ca)
    }

    /// Makes one attempt. It checks the new certificate before it replaces the old one.
    async fn renew(&self, held: &PeerCertificate) -> Result<UnixMillis, EnrolError> {
        let key = NodeKey::parse(&self.identity.files.key, &self.identity.expose_key()?)?;
        let renewed = self
            .source
            .renew(key.request(&self.names)?, Endorsements::sign(&self.identity, &key.public_key())?)
            .await?;
        let wrong =
            |detail: &str| EnrolError::Reply { endpoint: "the control plane".to_owned(), detail: detail.to_owned() };
        let leaf =
            PeerCertificate::read(renewed.certificates.first().ok_or_else(|| wrong("it contains no certificate"))?)?;
        if leaf.identity != held.identity || leaf.public_key != key.public_key() {
            return Err(wrong("the certificate is for another node or key"));
        }
        check_clock(self.now(), &leaf, &"the control plane")?;
        // A node that never joined has no file of control nodes, and needs none.
        if let Some(peers) = renewed.peers.filter(|peers| !peers.0.is_empty() && self.layout.peers.exists()) {
            peers.write(&self.layout.peers)?;
        }
        if let Some(trust) = renewed.trust {
            trust.write_if_newer(&self.layout.tls.ca)?;
        }
        write_certificates(&self.layout, &renewed.certificates, &renewed.serving)?;
        Ok(leaf.not_after)
    }

    fn log_failure(&self, held: &PeerCertificate, error: &EnrolError, again_in: Duration) {
        let now = self.now();
        let life = held.not_after.since(held.not_before);
        let left = held.not_after.since(now);
        let error = types::with_causes(error);
        if held.is_expired(now) {
            tracing::error!(node = %self.name, error, ?again_in, "this node's certificate has EXPIRED and cannot be renewed: other nodes reject it until it is \
                 renewed");
        } else if left < life / 6 {
            tracing::error!(
                node = %self.name,
                error,
                ?again_in,
                ?left,
                "this node's certificate expires soon and cannot be renewed"
            );
        } else {
            tracing::warn!(
                node = %self.name,
                error,
                ?again_in,
                ?left,
                "cannot renew this node's certificate; retrying"
            );
        }
    }
}

/// Returns true if the certificate has this DNS name or address, in any spelling.
fn has_name(certificate: &PeerCertificate, name: &str) -> bool {
    match name.parse::<IpAddr>() {
        Ok(address) => certificate.names.iter().any(|held| held.parse() == Ok(address)),
        Err(_) => certificate.names.iter().any(|held| held.eq_ignore_ascii_case(name)),
    }
}

/// Returns the time of the next renewal: two thirds of the certificate's life, plus or minus a twentieth. So nodes that
/// joined together do not renew together.
fn draw_renewal_time(certificate: &PeerCertificate, entropy: &dyn Entropy) -> UnixMillis {
    let life = certificate.not_after.since(certificate.not_before);
    let twentieth = life / 20;
    let share = u32::try_from(entropy.number() % 2001).unwrap_or_default();
    certificate.not_before.plus(life * 2 / 3 - twentieth + twentieth * share / 1000)
}
