//! Renewal: a node replaces its certificate at two thirds of its lifetime, or immediately if it is not yet valid.
//!
//! Each node runs one loop, which reads the certificate file at least twice a minute and requests a new certificate
//! from its [`Source`] when one is due. The first certificate is also due if it lacks a configured name. Whenever the
//! file changes, for any reason, all users of the certificate reload it. Failures are retried with backoff, and logged
//! as errors once less than a sixth of the lifetime is left.
//!
//! New certificates are used from memory at once, and saved in the background. A node that restarts before then has its
//! previous certificate, which is enough to renew: peers recognise its key.
//!
//! **Concurrency**: the loop can be cancelled at any point. The certificate file is replaced atomically, so it always
//! holds a complete certificate.

mod authorities;
mod saver;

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
    health::{Check, Readiness},
    tls::{
        CertifiedRole, Endorsements, PeerCertificate, TlsError, TlsIdentity, certificates_pem, serving_certificate_path,
    },
};
use seams::{Clock, Entropy, sleep_aligned};
use tokio_util::sync::CancellationToken;
use types::{Backoff, NodeName, UnixMillis};

use self::{authorities::AuthoritiesState, saver::Saver};
use crate::{
    EnrolError, KeyReplacement, Layout, NodeKey, Peers, Trust, attempt::jittered, join::check_clock,
    replacement::ReplacementStep,
};

/// Read the certificate file this often, and before each renewal.
const POLL_INTERVAL: Duration = Duration::from_secs(30);
/// How often to read the trusted certificate authorities (CAs) from the state.
const TRUST_INTERVAL: Duration = Duration::from_secs(1);
/// The initial retry delay after a failed renewal. The delay doubles with each retry.
const RETRY_MIN: Duration = Duration::from_secs(1);
/// The maximum retry delay after a failed renewal. The delay is also limited to a twentieth of the certificate's
/// lifetime.
const RETRY_MAX: Duration = Duration::from_secs(600);
/// The longest wait after a failure while the certificate is not yet valid. Short, because renewal can succeed as soon
/// as the wrong clocks are corrected.
const EARLY_RETRY_MAX: Duration = Duration::from_secs(10);

/// A new certificate, with the current control nodes and CAs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Renewed {
    /// The certificate and the chain up to the CA, each as DER.
    pub certificates: Vec<Vec<u8>>,
    /// The certificate for the listeners of an edge or relay.
    pub serving: Vec<u8>,
    /// The control nodes, if the source provides them.
    pub peers: Option<Peers>,
    /// The trusted CAs. `None` if the CA was never rotated, or if the source does not provide them.
    pub trust: Option<Trust>,
    /// Whether a signer has proved that `trust` is current. After a restore, its version may be lower than the node's.
    pub is_proven: bool,
}

/// Provides new certificates.
pub trait Source: Send + Sync {
    /// Exchanges a request for a certificate. The request is PKCS#10 in DER, signed with the node's key.
    fn renew(&self, request: Vec<u8>, endorsements: Endorsements) -> BoxFuture<'_, Result<Renewed, EnrolError>>;

    /// Registers the node's new public keys with the cluster: the key in its current certificate, and `envelope_key`.
    /// Does nothing if they are already registered.
    fn register_keys(&self, envelope_key: Vec<u8>) -> BoxFuture<'_, Result<(), EnrolError>>;

    /// Returns the current time according to the certificate issuer. `None` means that the node should use its own
    /// clock.
    fn agreed_time(&self) -> Option<UnixMillis> {
        None
    }
}

/// A callback that loads the renewed TLS files, such as [`runtime::tls::ServerTls::reload`].
pub type Reload = Box<dyn Fn(&TlsIdentity) -> Result<(), TlsError> + Send + Sync>;

/// Returns the trusted CAs in the node's state, or `None` if the CA was never rotated.
pub type TrustReader = Box<dyn Fn() -> Option<Trust> + Send + Sync>;

/// Renews the certificate of one node.
pub struct Renewal {
    pub layout: Layout,
    /// The files of `layout`, with the node's key.
    pub identity: TlsIdentity,
    /// The node's name, for the log and metrics.
    pub name: NodeName,
    /// The names requested for the certificate.
    pub names: Vec<String>,
    /// Used to report in `/readyz` any of `names` that the certificate lacks.
    pub readiness: Readiness,
    pub clock: Arc<dyn Clock>,
    /// Randomness for jitter.
    pub entropy: Arc<dyn Entropy>,
    pub source: Arc<dyn Source>,
    /// A reload callback for each TLS server or client that uses the certificate.
    pub users: Vec<Reload>,
    /// Reads the trusted CAs from the state. `None` if this node does not follow CA rotations.
    pub trust: Option<TrustReader>,
    /// Set this when a connection shows that the certificate or the CA list is outdated, as after a long time offline.
    /// It triggers a renewal, at most every 30 seconds.
    pub doubted: Arc<AtomicBool>,
    pub replacement: Option<KeyReplacement>,
    /// Runs work that may block on the disk.
    pub offload: fn(Box<dyn FnOnce() + Send>),
}

/// The state that the renewal loop keeps between rounds.
#[derive(Default)]
struct LoopState {
    /// The certificate that the TLS servers and clients have loaded.
    held: Option<PeerCertificate>,
    /// The time on the monotonic clock when the certificate file was last read.
    read_at: Option<Duration>,
    /// The time of the next renewal. Its random jitter is chosen once for each certificate.
    due: UnixMillis,
    /// The number of failures since the last success.
    failures: u32,
    /// Do not try again before this time on the monotonic clock.
    retry_at: Duration,
    authorities: AuthoritiesState,
    saver: Saver,
    /// The time on the monotonic clock when the node last acted on [`Renewal::doubted`].
    rejection_handled_at: Option<Duration>,
    /// The readiness check for configured names, created when a certificate first lacks one. A missing name triggers
    /// only one early renewal, because the control plane may never grant it.
    names_check: Option<Check>,
    /// The readiness check for the validity period, created when a certificate is first found expired or not yet valid.
    validity: Option<Check>,
    was_early: bool,
    has_checked_serving: bool,

    replacement_failures: u32,
    /// No step of a key replacement is tried before this time on the monotonic clock.
    replace_at: Duration,
}

impl Renewal {
    /// Runs until it is cancelled.
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut progress = LoopState::default();
            let rounds = async {
                loop {
                    let wait = self.renew_when_due(&mut progress).await;
                    self.save_in_background(&mut progress.saver);

                    let polls_trust = self.trust.is_some() && wait >= 2 * TRUST_INTERVAL;
                    let pause =
                        if polls_trust { sleep_aligned(&*self.clock, TRUST_INTERVAL) } else { self.clock.sleep(wait) };
                    pause.await;
                }
            };
            cancel.run_until_cancelled(rounds).await;
        })
    }

    fn now(&self) -> UnixMillis {
        self.source.agreed_time().unwrap_or_else(|| self.clock.wall())
    }

    fn reload_users(&self) -> Result<(), TlsError> {
        self.users.iter().try_for_each(|reload| reload(&self.identity))
    }

    /// Runs one round, and returns how long to wait until the next one.
    async fn renew_when_due(&self, progress: &mut LoopState) -> Duration {
        let now = self.clock.monotonic();
        let is_attempt_due = progress.held.is_some() && self.now() >= progress.due && now >= progress.retry_at;
        if is_attempt_due || progress.read_at.is_none_or(|at| now >= at + POLL_INTERVAL) {
            self.read_certificate(progress);
        }

        // Each of the following checks can make the renewal due earlier.
        self.update_authorities(progress);
        self.handle_rejection(progress);
        self.require_serving_certificate(progress);

        self.replace_keys_when_due(progress).await;

        let Some(held) = progress.held.clone() else { return POLL_INTERVAL };
        let now = self.now();
        let lifetime = held.not_after.since(held.not_before);
        self.report_validity(progress, &held, now);

        // Reset the backoff when the certificate starts or stops being future-dated.
        let is_early = now < held.not_before;
        if std::mem::replace(&mut progress.was_early, is_early) != is_early {
            progress.failures = 0;
            progress.retry_at = Duration::ZERO;
        }

        if now < progress.due && !is_early {
            return progress.due.since(now).min(POLL_INTERVAL);
        }
        if self.clock.monotonic() < progress.retry_at {
            return (progress.retry_at - self.clock.monotonic()).min(POLL_INTERVAL);
        }

        match self.renew(&held, &mut progress.authorities).await {
            Ok(until) => {
                tracing::info!(node = %self.name, until_ms = until.get(), "renewed this node's certificate");
                progress.failures = 0;
                self.read_certificate(progress);

                progress.due.since(self.now()).clamp(RETRY_MIN, POLL_INTERVAL)
            }
            Err(error) => {
                progress.failures = progress.failures.saturating_add(1);
                let backoff_max = (lifetime / 20).clamp(RETRY_MIN, if is_early { EARLY_RETRY_MAX } else { RETRY_MAX });
                let wait = jittered(
                    &*self.entropy,
                    Backoff::new(RETRY_MIN, backoff_max).pause_after(progress.failures.min(12) - 1),
                );
                progress.retry_at = self.clock.monotonic() + wait;
                self.log_failure(&held, &error, wait);
                wait.min(POLL_INTERVAL)
            }
        }
    }

    /// Renews early, once, if an edge or relay has no certificate for its listeners.
    fn require_serving_certificate(&self, progress: &mut LoopState) {
        let (Some(held), Some(replacement)) = (&progress.held, &self.replacement) else { return };
        if progress.has_checked_serving || replacement.holder.read_state().is_none() {
            return;
        }

        progress.has_checked_serving = true;
        if matches!(held.role, Some(CertifiedRole::Edge | CertifiedRole::Relay))
            && self.identity.read_serving_certificate(held).is_none()
        {
            progress.due = progress.due.min(self.now());
        }
    }

    async fn replace_keys_when_due(&self, progress: &mut LoopState) {
        let Some(replacement) = &self.replacement else { return };
        if self.clock.monotonic() < progress.replace_at {
            return;
        }

        for step in [ReplacementStep::MakeKeys, ReplacementStep::Certify, ReplacementStep::Register] {
            let Some(held) = progress.held.clone() else { return };
            if replacement.find_step(&held) != Some(step) {
                continue;
            }

            // Once the new key is registered, a restart with the old certificate would lock the node out.
            if step == ReplacementStep::Register && !self.identity.unsaved.is_empty() {
                return;
            }

            let result = self.run_step(replacement, step, &held, &mut progress.authorities).await;
            // Pause after a success too, because the step's result takes a moment to reach this node's state.
            let pause = Backoff::new(RETRY_MIN, POLL_INTERVAL).pause_after(progress.replacement_failures.min(12));
            progress.replace_at = self.clock.monotonic() + jittered(&*self.entropy, pause);

            if let Err(error) = result {
                progress.replacement_failures = progress.replacement_failures.saturating_add(1);
                if progress.replacement_failures.is_power_of_two() {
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
            progress.replacement_failures = 0;
            self.read_certificate(progress);
        }
    }

    async fn run_step(
        &self,
        replacement: &KeyReplacement,
        step: ReplacementStep,
        held: &PeerCertificate,
        authorities: &mut AuthoritiesState,
    ) -> Result<(), EnrolError> {
        match step {
            ReplacementStep::MakeKeys => Box::pin(replacement.make_keys(&self.identity, &*self.entropy)).await,
            ReplacementStep::Certify => self.renew(held, authorities).await.map(drop),
            ReplacementStep::Register => {
                let envelope_key = replacement.read_envelope_key()?.public().encode();
                self.source.register_keys(envelope_key).await
            }
        }
    }

    /// Reports an expired or future-dated certificate in `/readyz`. The node stays ready, because lookups on its UNIX
    /// socket need no certificate.
    fn report_validity(&self, progress: &mut LoopState, held: &PeerCertificate, now: UnixMillis) {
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
            if let Some(check) = &progress.validity {
                check.ready();
            }
            return;
        };

        progress.validity.get_or_insert_with(|| self.readiness.check("node certificate")).ready_with_limits(problem);
    }

    /// Reads the certificate file, runs the reload callbacks if the certificate has changed, and updates the expiry
    /// metric.
    fn read_certificate(&self, progress: &mut LoopState) {
        progress.read_at = Some(self.clock.monotonic());
        match self.identity.read_certificate() {
            Ok(found) if progress.held.as_ref() != Some(&found) => {
                // Skip the reload in the first round, because the file was just loaded at startup.
                let reloaded = if progress.held.is_some() { self.reload_users() } else { Ok(()) };
                match reloaded {
                    Ok(()) => {
                        progress.due = draw_renewal_time(&found, &*self.entropy);
                        self.compare_names(progress, &found);
                        progress.held = Some(found);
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
            Err(error) => {
                tracing::error!(node = %self.name, error = types::with_causes(&error), "this node's certificate cannot be read")
            }
        }

        if let Some(held) = &progress.held {
            let expires = held.not_after.get() as f64;
            let now = self.now().get() as f64;
            metrics::gauge!("cinnabar_certificate_expiry_seconds", "node" => self.name.to_string())
                .set((expires - now) / 1e3);
            metrics::gauge!("cinnabar_cluster_info", "cluster_id" => held.identity.cluster().to_string()).set(1.0);
        }
    }

    /// Checks for configured names that the certificate lacks. Clients that use such a name reject the certificate.
    fn compare_names(&self, progress: &mut LoopState, found: &PeerCertificate) {
        let lacking: Vec<&str> = self.names.iter().map(String::as_str).filter(|name| !has_name(found, name)).collect();
        match &progress.names_check {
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
                progress.names_check = Some(check);
                progress.due = progress.due.min(self.now());
            }
            Some(check) => {
                tracing::warn!(
                    node = %self.name,
                    ?lacking,
                    "the new certificate also lacks these names: edge certificates cannot include control node \
                     names or wildcards"
                );
                check.ready_with_limits(format!(
                    "the control plane rejected {}: they may be control node names",
                    lacking.join(", ")
                ));
            }
        }
    }

    fn handle_rejection(&self, progress: &mut LoopState) {
        let now = self.clock.monotonic();
        if progress.rejection_handled_at.is_some_and(|at| now < at + POLL_INTERVAL)
            || !self.doubted.swap(false, Ordering::Relaxed)
        {
            return;
        }

        progress.rejection_handled_at = Some(now);

        // The rejection shows that a control node is reachable again, so reset the backoff.
        progress.failures = 0;
        progress.retry_at = Duration::ZERO;
        progress.due = progress.due.min(self.now());
        tracing::info!(
            node = %self.name,
            "this node's certificate or CA list is outdated; requesting a new certificate"
        );
    }

    /// Makes one renewal attempt. Checks the new certificate before replacing the old one.
    async fn renew(
        &self,
        held: &PeerCertificate,
        authorities: &mut AuthoritiesState,
    ) -> Result<UnixMillis, EnrolError> {
        let key = NodeKey::parse(&self.identity.files.key, &self.identity.expose_key()?)?;
        let renewed = self
            .source
            .renew(key.request(&self.names)?, Endorsements::sign(&self.identity, &key.public_key())?)
            .await?;

        let invalid =
            |detail: &str| EnrolError::Reply { endpoint: "the control plane".to_owned(), detail: detail.to_owned() };
        let leaf =
            PeerCertificate::read(renewed.certificates.first().ok_or_else(|| invalid("it contains no certificate"))?)?;
        if leaf.identity != held.identity || leaf.public_key != key.public_key() {
            return Err(invalid("the certificate is for another node or key"));
        }
        check_clock(self.now(), &leaf, &"the control plane")?;

        let files = &self.identity.unsaved;
        // Only update an existing `peers` file. A node that never joined has none, and needs none.
        if let Some(peers) = renewed.peers
            && !peers.0.is_empty()
            && self.layout.peers.exists()
        {
            files.put(&self.layout.peers, peers.encode(&self.layout.peers)?);
        }
        if let Some(trust) = renewed.trust
            && (renewed.is_proven || trust.supersedes(&self.read_authorities()))
        {
            authorities.is_proven = renewed.is_proven;
            files.put(&self.layout.tls.ca, trust.pem().into());
        }
        if !renewed.serving.is_empty() {
            files.put(&serving_certificate_path(&self.layout.tls), certificates_pem([&renewed.serving[..]]).into());
        }
        files.put(&self.layout.tls.cert, certificates_pem(renewed.certificates.iter().map(Vec::as_slice)).into());
        Ok(leaf.not_after)
    }

    fn log_failure(&self, held: &PeerCertificate, error: &EnrolError, again_in: Duration) {
        let now = self.now();
        let lifetime = held.not_after.since(held.not_before);
        let left = held.not_after.since(now);
        let error = types::with_causes(error);

        if held.is_expired(now) {
            tracing::error!(
                node = %self.name,
                error,
                ?again_in,
                "this node's certificate has EXPIRED and cannot be renewed: other nodes reject it until it is renewed"
            );
        } else if left < lifetime / 6 {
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
    let lifetime = certificate.not_after.since(certificate.not_before);
    let twentieth = lifetime / 20;
    let share = u32::try_from(entropy.number() % 2001).unwrap_or_default();
    certificate.not_before.plus(lifetime * 2 / 3 - twentieth + twentieth * share / 1000)
}
