//! Tests certificate renewal on a manual clock.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

use std::{
    path::Path,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use enrol::{
    CertificateRequest, EnrolError, Issuer, Layout, Leaf, NodeKey, Renewal, Renewed, Source, Trust, Validity,
    certificates_pem,
};
use futures::future::BoxFuture;
use runtime::{
    config::TlsFiles,
    health::Readiness,
    tls::{Endorsements, PeerCertificate, PeerIdentity},
};
use seams::{
    Clock,
    sim::{ManualClock, SimEntropy},
};
use tokio_util::sync::CancellationToken;
use types::{ClusterId, NodeId, UnixMillis};

const START: UnixMillis = UnixMillis::new(1_800_000_000_000);
const LIFETIME: Duration = Duration::from_secs(20);
const IDENTITY: PeerIdentity = PeerIdentity::Node { cluster: ClusterId::from_bytes([1; 16]), node: NodeId::new(101) };

/// The control plane never puts this name into a certificate.
const REJECTED_NAME: &str = "control-1.example";

/// A control plane with one CA. A test can make it unreachable.
struct Authority {
    issuer: Issuer,
    clock: Arc<ManualClock>,
    is_down: AtomicBool,
    requests: AtomicUsize,
}

impl Source for Authority {
    fn register_keys(&self, _: Vec<u8>) -> BoxFuture<'_, Result<(), EnrolError>> {
        unreachable!("no keys are replaced")
    }

    fn renew(&self, request: Vec<u8>, _: Endorsements) -> BoxFuture<'_, Result<Renewed, EnrolError>> {
        self.requests.fetch_add(1, Ordering::SeqCst);
        Box::pin(async move {
            if self.is_down.load(Ordering::SeqCst) {
                return Err(EnrolError::Nowhere {
                    what: "renewing the certificate",
                    attempts: "x:1: unreachable".into(),
                });
            }
            let request = CertificateRequest::read(&request).unwrap();
            let names: Vec<String> = request.names.into_iter().filter(|name| name != REJECTED_NAME).collect();
            Ok(Renewed { certificates: self.issue_with(&request.public_key, &names), ..Renewed::default() })
        })
    }
}

impl Authority {
    fn issue(&self, public_key: &[u8]) -> Vec<Vec<u8>> {
        self.issue_with(public_key, &[])
    }

    fn issue_with(&self, public_key: &[u8], names: &[String]) -> Vec<Vec<u8>> {
        let leaf = Leaf {
            identity: &IDENTITY,
            role: None,
            public_key,
            names,
            validity: Validity::lease(self.clock.wall(), LIFETIME),
        };
        vec![self.issuer.issue(&leaf).unwrap(), self.issuer.certificate().to_vec()]
    }
}

struct Fixture {
    _dir: tempfile::TempDir,
    clock: Arc<ManualClock>,
    layout: Layout,
    authority: Arc<Authority>,
    /// The expiry of each certificate that was reloaded.
    loaded: Arc<Mutex<Vec<UnixMillis>>>,
    names: Vec<String>,
    readiness: Readiness,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let layout = Layout {
            tls: TlsFiles { cert: at("node.pem"), key: at("node.key"), ca: at("ca.pem") },
            envelope_key: at("envelope.key"),
            signing_key: None,
            signers: at("signers"),
            peers: at("peers"),
        };

        let clock = Arc::new(ManualClock::at(START));
        let (issuer, _) = Issuer::create("CA", Validity::lease(START, LIFETIME)).unwrap();
        let authority = Arc::new(Authority {
            issuer,
            clock: clock.clone(),
            is_down: AtomicBool::new(false),
            requests: AtomicUsize::new(0),
        });

        let key = NodeKey::read_or_create(&layout.tls.key).unwrap();
        write_chain(&layout.tls.cert, &authority.issue(&key.public_key()));
        Self {
            _dir: dir,
            clock,
            layout,
            authority,
            loaded: Arc::default(),
            names: Vec::new(),
            readiness: Readiness::new(),
        }
    }

    fn expiry(&self) -> UnixMillis {
        PeerCertificate::read_pem(&self.layout.tls.cert).unwrap().not_after
    }

    fn start(&self) -> CancellationToken {
        let cancel = CancellationToken::new();
        tokio::spawn(self.renewal().run(cancel.clone()));
        cancel
    }

    fn renewal(&self) -> Renewal {
        let loaded = self.loaded.clone();
        let reload = move |identity: &runtime::tls::TlsIdentity| {
            loaded.lock().unwrap().push(identity.read_certificate().unwrap().not_after);
            Ok(())
        };

        Renewal {
            layout: self.layout.clone(),
            identity: (&self.layout.tls).into(),
            name: "edge-1".parse().unwrap(),
            names: self.names.clone(),
            readiness: self.readiness.clone(),
            clock: self.clock.clone(),
            entropy: Arc::new(SimEntropy::new(1)),
            source: self.authority.clone(),
            users: vec![Box::new(reload)],
            trust: None,
            doubted: Arc::default(),
            replacement: None,
            offload: |work| work(),
        }
    }

    /// Advances the clock in 250 ms steps until `done`, and returns the elapsed time. Fails after `timeout`.
    async fn until(&self, timeout: Duration, done: impl Fn() -> bool) -> Duration {
        let started = self.clock.wall();
        while !done() {
            let passed = self.clock.wall().since(started);
            assert!(passed < timeout, "not within {timeout:?}");
            self.clock.advance(Duration::from_millis(250));
            // Give the loop time to wake, act and sleep again.
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
        }
        self.clock.wall().since(started)
    }
}

fn write_chain(path: &Path, certificates: &[Vec<u8>]) {
    runtime::write_secret_file(path, certificates_pem(certificates.iter().map(Vec::as_slice)).as_bytes()).unwrap();
}

#[tokio::test]
async fn certificate_is_renewed_at_two_thirds_of_each_lifetime() {
    let fixture = Fixture::new();
    fixture.start();
    let key = PeerCertificate::read_pem(&fixture.layout.tls.cert).unwrap().public_key;

    for round in 1..=5 {
        let before = fixture.expiry();
        let took = fixture
            .until(LIFETIME, || fixture.expiry() != before && fixture.loaded.lock().unwrap().len() == round)
            .await;
        assert!(took >= LIFETIME / 2 && took <= LIFETIME * 3 / 4, "round {round}: {took:?}");
    }

    assert_eq!(
        PeerCertificate::read_pem(&fixture.layout.tls.cert).unwrap().public_key,
        key,
        "renewal keeps the registered key"
    );
    assert_eq!(fixture.authority.requests.load(Ordering::SeqCst), 5);
    assert_eq!(fixture.loaded.lock().unwrap().last(), Some(&fixture.expiry()));
}

#[tokio::test]
async fn expired_certificate_is_renewed_after_outage() {
    let fixture = Fixture::new();
    fixture.authority.is_down.store(true, Ordering::SeqCst);
    fixture.start();
    let first = fixture.expiry();

    fixture.until(LIFETIME * 3, || fixture.clock.wall() > first.plus(LIFETIME)).await;
    assert_eq!(fixture.expiry(), first, "no renewal during the outage");
    let requests = fixture.authority.requests.load(Ordering::SeqCst);
    assert!((5..60).contains(&requests), "{requests} attempts");

    fixture.authority.is_down.store(false, Ordering::SeqCst);
    fixture
        .until(Duration::from_secs(5), || fixture.expiry() > first && fixture.loaded.lock().unwrap().len() == 1)
        .await;
}

#[tokio::test]
async fn expired_certificate_is_renewed_at_startup() {
    let fixture = Fixture::new();
    let first = fixture.expiry();
    fixture.clock.advance(Duration::from_secs(7 * 86_400));

    fixture.start();
    fixture
        .until(Duration::from_secs(2), || {
            fixture.expiry() > fixture.clock.wall() && !fixture.loaded.lock().unwrap().is_empty()
        })
        .await;
    assert_ne!(fixture.expiry(), first);
}

#[tokio::test]
async fn missing_configured_name_triggers_one_renewal() {
    let mut fixture = Fixture::new();
    fixture.names = ["localhost", "127.0.0.1", "Edge_1.example", "10.0.0.1"].map(str::to_owned).to_vec();

    let stop = fixture.start();
    fixture.until(Duration::from_secs(2), || fixture.loaded.lock().unwrap().len() == 1).await;
    let names = PeerCertificate::read_pem(&fixture.layout.tls.cert).unwrap().names;
    assert!(names.contains(&"Edge_1.example".to_owned()) && names.contains(&"10.0.0.1".to_owned()), "{names:?}");
    assert_eq!(fixture.readiness.report(), "[+] names in the certificate ready\n");
    stop.cancel();

    // The control plane rejects one name. The node must not keep requesting it.
    fixture.names.push(REJECTED_NAME.to_owned());
    // Advance the clock, because two certificates issued in the same second could not be told apart.
    fixture.clock.advance(Duration::from_secs(1));
    let requests = fixture.authority.requests.load(Ordering::SeqCst);

    fixture.start();
    let started = fixture.clock.wall();
    fixture.until(LIFETIME, || fixture.clock.wall() > started.plus(LIFETIME / 4)).await;

    assert_eq!(fixture.authority.requests.load(Ordering::SeqCst), requests + 1);
    let report = fixture.readiness.report();
    assert!(report.starts_with("[!]") && report.contains(REJECTED_NAME), "{report}");
}

#[tokio::test]
async fn externally_renewed_certificate_is_reloaded() {
    let fixture = Fixture::new();
    fixture.authority.is_down.store(true, Ordering::SeqCst);
    fixture.start();
    fixture.until(Duration::from_secs(15), || fixture.authority.requests.load(Ordering::SeqCst) > 0).await;

    let key = NodeKey::read(&fixture.layout.tls.key).unwrap();
    let certificates = fixture.authority.issue(&key.public_key());
    write_chain(&fixture.layout.tls.cert, &certificates);
    fixture.until(Duration::from_secs(40), || *fixture.loaded.lock().unwrap() == [fixture.expiry()]).await;
}

#[tokio::test]
async fn certificate_for_another_key_is_rejected() {
    struct WrongKeySource(Authority);
    impl Source for WrongKeySource {
        fn register_keys(&self, _: Vec<u8>) -> BoxFuture<'_, Result<(), EnrolError>> {
            unreachable!("no keys are replaced")
        }

        fn renew(&self, _request: Vec<u8>, _: Endorsements) -> BoxFuture<'_, Result<Renewed, EnrolError>> {
            self.0.requests.fetch_add(1, Ordering::SeqCst);
            let certificates = self.0.issue(&NodeKey::generate().unwrap().public_key());
            Box::pin(async { Ok(Renewed { certificates, ..Renewed::default() }) })
        }
    }

    let fixture = Fixture::new();
    let (issuer, _) = Issuer::create("CA", Validity::lease(START, LIFETIME)).unwrap();
    let wrong_key = Arc::new(WrongKeySource(Authority {
        issuer,
        clock: fixture.clock.clone(),
        is_down: AtomicBool::new(false),
        requests: AtomicUsize::new(0),
    }));
    let renewal = Renewal {
        layout: fixture.layout.clone(),
        identity: (&fixture.layout.tls).into(),
        name: "edge-1".parse().unwrap(),
        names: Vec::new(),
        readiness: Readiness::new(),
        clock: fixture.clock.clone(),
        entropy: Arc::new(SimEntropy::new(1)),
        source: wrong_key.clone(),
        users: Vec::new(),
        trust: None,
        doubted: Arc::default(),
        replacement: None,
        offload: |work| work(),
    };

    let first = fixture.expiry();
    tokio::spawn(renewal.run(CancellationToken::new()));
    fixture.until(LIFETIME * 2, || wrong_key.0.requests.load(Ordering::SeqCst) >= 3).await;
    assert_eq!(fixture.expiry(), first);
}

#[tokio::test]
async fn unconfirmed_ca_list_is_trusted_only_temporarily() {
    struct CompromisedSource(Arc<Authority>, Mutex<Option<Trust>>);
    impl Source for CompromisedSource {
        fn register_keys(&self, _: Vec<u8>) -> BoxFuture<'_, Result<(), EnrolError>> {
            unreachable!("no keys are replaced")
        }

        fn renew(&self, request: Vec<u8>, _: Endorsements) -> BoxFuture<'_, Result<Renewed, EnrolError>> {
            Box::pin(async move {
                let renewed = self.0.renew(request, Endorsements::default()).await?;
                Ok(Renewed { trust: self.1.lock().unwrap().take(), ..renewed })
            })
        }
    }

    let fixture = Fixture::new();
    let ca = fixture.layout.tls.ca.clone();
    let real = Trust { version: 2, certificates: vec![fixture.authority.issuer.certificate().to_vec()] };
    let (own, _) = Issuer::create("the thief's", Validity::lease(START, LIFETIME)).unwrap();
    let forged = |version| Trust { version, certificates: vec![own.certificate().to_vec()] };
    runtime::write_checked_file(&ca, real.pem().as_bytes()).unwrap();

    let compromised = Arc::new(CompromisedSource(fixture.authority.clone(), Mutex::new(Some(forged(u32::MAX)))));
    let in_state = real.clone();
    let loaded = Arc::new(AtomicUsize::new(0));
    let recorder = loaded.clone();
    let path = ca.clone();
    let renewal = Renewal {
        layout: fixture.layout.clone(),
        identity: (&fixture.layout.tls).into(),
        name: "edge-1".parse().unwrap(),
        names: Vec::new(),
        readiness: Readiness::new(),
        clock: fixture.clock.clone(),
        entropy: Arc::new(SimEntropy::new(1)),
        source: compromised.clone(),
        users: vec![Box::new(move |identity| {
            let pem = String::from_utf8(identity.unsaved.read(&path).unwrap()).unwrap();
            recorder.store(runtime::tls::trust_version(&pem) as usize, Ordering::SeqCst);
            Ok(())
        })],
        trust: Some(Box::new(move || Some(in_state.clone()))),
        doubted: Arc::default(),
        replacement: None,
        offload: |work| work(),
    };

    tokio::spawn(renewal.run(CancellationToken::new()));
    fixture.until(LIFETIME, || loaded.load(Ordering::SeqCst) == u32::MAX as usize).await;

    let took = fixture
        .until(Duration::from_secs(700), || runtime::tls::trust_version(&std::fs::read_to_string(&ca).unwrap()) == 2)
        .await;
    assert!(took >= Duration::from_secs(590), "a node that was down needs time to catch up: {took:?}");
    fixture.until(Duration::from_secs(2), || loaded.load(Ordering::SeqCst) == 2).await;
    assert!(std::fs::read_to_string(&ca).unwrap().ends_with(&real.pem()));

    // The forged file may also claim the same version as the state.
    std::fs::remove_file(&ca).unwrap();
    runtime::write_checked_file(&ca, forged(2).pem().as_bytes()).unwrap();
    fixture.until(Duration::from_secs(3), || std::fs::read_to_string(&ca).unwrap().ends_with(&real.pem())).await;
}

#[tokio::test]
async fn future_dated_certificate_is_renewed_immediately() {
    let fixture = Fixture::new();
    fixture.authority.is_down.store(true, Ordering::SeqCst);
    fixture.clock.set_wall(UnixMillis::new(START.get() - 2 * 86_400_000));

    fixture.start();
    fixture.until(LIFETIME, || fixture.readiness.report().contains("not valid until")).await;

    fixture.authority.is_down.store(false, Ordering::SeqCst);
    fixture
        .until(LIFETIME, || fixture.expiry() < START && !fixture.readiness.report().contains("not valid until"))
        .await;
}

#[tokio::test]
async fn consecutive_ca_rotations_each_trigger_a_renewal() {
    /// Rotates to the next CA, if there is one, as soon as it has issued a certificate.
    struct RotatingCa(Vec<Issuer>, AtomicUsize);
    impl RotatingCa {
        fn current_index(&self) -> usize {
            self.1.load(Ordering::SeqCst).min(self.0.len() - 1)
        }

        fn trust(&self) -> Trust {
            let index = self.current_index();
            Trust {
                version: u32::try_from(index).unwrap() + 1,
                certificates: vec![self.0[index].certificate().to_vec()],
            }
        }
    }
    impl Source for RotatingCa {
        fn register_keys(&self, _: Vec<u8>) -> BoxFuture<'_, Result<(), EnrolError>> {
            unreachable!("no keys are replaced")
        }

        fn renew(&self, request: Vec<u8>, _: Endorsements) -> BoxFuture<'_, Result<Renewed, EnrolError>> {
            let public_key = &CertificateRequest::read(&request).unwrap().public_key;
            // Each certificate has its own expiry, far beyond the end of the test.
            let validity = Validity::lease(START, LIFETIME * 1000 * self.trust().version);
            let leaf = Leaf { identity: &IDENTITY, role: None, public_key, names: &[], validity };
            let certificates = vec![self.0[self.current_index()].issue(&leaf).unwrap()];
            self.1.fetch_add(1, Ordering::SeqCst);
            Box::pin(async { Ok(Renewed { certificates, ..Renewed::default() }) })
        }
    }

    let fixture = Fixture::new();
    let issuers = ["second", "third"].map(|name| Issuer::create(name, Validity::lease(START, LIFETIME)).unwrap().0);
    let ca = Arc::new(RotatingCa(issuers.into(), AtomicUsize::new(0)));
    let state = ca.clone();
    let renewal =
        Renewal { source: ca.clone(), trust: Some(Box::new(move || Some(state.trust()))), ..fixture.renewal() };

    tokio::spawn(renewal.run(CancellationToken::new()));
    fixture.until(LIFETIME, || ca.trust().has_issued(&(&fixture.layout.tls).into()).unwrap()).await;
    assert_eq!(ca.1.load(Ordering::SeqCst), 2);
}
