//! Logins, with a provider on a loopback port that changes its keys, fails and stalls.

mod vendors;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use axum::{
    Router,
    http::StatusCode,
    routing::{get, post},
};
use client::{Client, ClientError};
use oidc::{LocalIssuer, Purpose};
use parking_lot::Mutex;
use runtime::{RealClock, config::TlsFiles};
use rustls::{
    ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
};
use serde_json::{Value, json};
use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::TlsAcceptor;
use wire::{ErrorKind, v1};

use crate::harness::{ACCOUNT, CLUSTER, Cluster, EDGE, Fixture, create, item, rejected, set, until, with_store};

#[derive(Clone, Default)]
enum Keys {
    Served(String),
    #[default]
    Failing,
    Stalled,
}

#[derive(Default)]
struct Provider {
    url: String,
    keys: Mutex<Keys>,
    fetches: AtomicUsize,
    /// The ID token that the provider returns for the authorization code `good` with the PKCE verifier `mine`.
    id_token: Mutex<String>,
}

impl Provider {
    /// Starts the fake provider, which runs until the test's runtime shuts down.
    async fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        Self::serve(listener, url)
    }

    async fn start_behind_tls(files: &TlsFiles) -> Arc<Self> {
        let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let back = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", front.local_addr().unwrap());
        let plain = back.local_addr().unwrap();

        let chain = vec![CertificateDer::from_pem_file(&files.cert).unwrap()];
        let key = PrivateKeyDer::from_pem_file(&files.key).unwrap();
        let config = ServerConfig::builder_with_provider(runtime::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(config.with_no_client_auth().with_single_cert(chain, key).unwrap()));

        tokio::spawn(async move {
            while let Ok((stream, _)) = front.accept().await {
                let Ok(mut outer) = acceptor.accept(stream).await else { continue };
                let mut inner = TcpStream::connect(plain).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut outer, &mut inner).await });
            }
        });
        Self::serve(back, url)
    }

    fn serve(listener: TcpListener, url: String) -> Arc<Self> {
        let at = |path: &str| format!("{url}/{path}");
        let discovery = json!({
            "issuer": url,
            "jwks_uri": at("keys"),
            "authorization_endpoint": at("ask"),
            "token_endpoint": at("token")
        });

        let provider = Arc::new(Self { url, ..Self::default() });
        let for_keys = provider.clone();
        let for_codes = provider.clone();
        let routes = Router::new()
            .route("/.well-known/openid-configuration", get(move || async move { discovery.to_string() }))
            .route("/keys", get(move |headers| for_keys.serve_keys(headers)))
            .route("/token", post(move |form: String| async move { for_codes.redeem_code(&form) }));

        tokio::spawn(async move { axum::serve(listener, routes).await });
        provider
    }

    async fn serve_keys(self: Arc<Self>, headers: axum::http::HeaderMap) -> Result<String, StatusCode> {
        // Kubernetes requires this media type.
        if !headers["accept"].to_str().unwrap().contains("application/jwk-set+json") {
            return Err(StatusCode::NOT_ACCEPTABLE);
        }

        let keys = self.keys.lock().clone();
        self.fetches.fetch_add(1, Ordering::SeqCst);
        match keys {
            Keys::Served(keys) => Ok(keys),
            Keys::Failing => Err(StatusCode::SERVICE_UNAVAILABLE),
            Keys::Stalled => std::future::pending().await,
        }
    }

    fn redeem_code(&self, form: &str) -> String {
        let is_valid = form.contains("&code=good&code_verifier=mine&");
        let response = if is_valid {
            json!({"id_token": self.id_token.lock().clone()})
        } else {
            json!({"error": "invalid_grant"})
        };
        response.to_string()
    }

    fn change_key(&self, id: &str) -> LocalIssuer {
        let signer = LocalIssuer::es256(id).unwrap();
        *self.keys.lock() = Keys::Served(signer.keys_json());
        signer
    }

    fn count_fetches(&self) -> usize {
        self.fetches.load(Ordering::SeqCst)
    }

    fn sign(&self, signer: &LocalIssuer, mut claims: Value) -> String {
        claims["iss"] = json!(self.url);
        claims["exp"] = json!(RealClock::wall_millis() / 1000 + 3600);
        signer.sign(&claims).unwrap()
    }

    fn sign_job(&self, signer: &LocalIssuer, repository_id: &str) -> String {
        let claims = json!({
            "sub": "job", "aud": Purpose::Login.audience(CLUSTER),
            "repository": "acme/shop", "repository_id": repository_id, "ref": "refs/heads/main", "run_id": "7",
        });
        self.sign(signer, claims)
    }

    /// Adds this provider as the issuer `idp`, with a rule that logs in as the member `ci` if `claim` is `42`.
    async fn register(&self, operator: &Client, issuer: v1::CreateIssuerRequest, claim: &str) {
        with_store(operator).await;
        let member = Some(v1::MemberRef { account: ACCOUNT.into(), name: "ci".into() });
        let roles = vec![v1::TokenGrant { role: "admin".into(), ..Default::default() }];
        operator
            .create_member(v1::CreateMemberRequest { member: member.clone(), roles, ..Default::default() })
            .await
            .unwrap();

        operator
            .create_issuer(v1::CreateIssuerRequest { name: "idp".into(), url: self.url.clone(), ..issuer })
            .await
            .unwrap();

        let gives = Some(v1::rule::Gives::Login(v1::LoginRule { member, ..Default::default() }));
        let claims = vec![v1::Claim { name: claim.into(), value: "42".into() }];
        let rule = Some(v1::Rule { issuer: "idp".into(), name: "main".into(), claims, gives, ..Default::default() });
        operator.create_rule(v1::CreateRuleRequest { rule, ..Default::default() }).await.unwrap();
    }
}

fn like_github() -> v1::CreateIssuerRequest {
    v1::CreateIssuerRequest { preset: "github".into(), ..Default::default() }
}

async fn log_in(client: &Client, token: String) -> Result<v1::LoginReply, ClientError> {
    client.login(v1::LoginRequest { token, ..Default::default() }).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipeline_login_works_after_issuer_rotates_keys() {
    let fixture = Fixture::new();
    let provider = Provider::start().await;
    let node = fixture.start().await;
    let old = provider.change_key("old");
    let operator = node.operator();
    let anonymous = node.client("nobody");
    provider.register(&operator, like_github(), "repository_id").await;

    let login = log_in(&anonymous, provider.sign_job(&old, "42")).await.unwrap();
    assert_eq!(
        node.client(&login.token).who_am_i(v1::WhoAmIRequest {}).await.unwrap().name,
        "ci/acme/shop@refs/heads/main#7"
    );

    let filter = Some(v1::AuditFilter { actions: vec!["login".into()], ..Default::default() });
    let entry =
        operator.list_audit(v1::ListAuditRequest { filter, ..Default::default() }).await.unwrap().entries.remove(0);
    assert_eq!(login.expires_ms - entry.time_ms, 15 * 60 * 1000);
    assert_eq!(entry.target.unwrap().claims, ["ref=refs/heads/main", "repository=acme/shop", "run_id=7", "sub=job"]);

    let foreign = provider.sign_job(&old, "9");
    let message = rejected(log_in(&anonymous, foreign.clone()).await, ErrorKind::Unauthenticated);
    assert!(!message.contains("repository_id"), "{message}");
    let tested = operator.test_token(v1::TestTokenRequest { token: foreign }).await.unwrap();
    assert_eq!(tested.rules[0].mismatch, r#"repository_id is "9", but the rule requires "42""#);

    let new = provider.change_key("new");
    log_in(&anonymous, provider.sign_job(&new, "42")).await.unwrap();
    rejected(log_in(&anonymous, provider.sign_job(&old, "42")).await, ErrorKind::Unauthenticated);
    assert_eq!(provider.count_fetches(), 2, "a second unknown key within a minute fetches nothing");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipeline_rerun_with_unchanged_value_adds_no_version() {
    let fixture = Fixture::new();
    let provider = Provider::start().await;
    let node = fixture.start().await;
    let signer = provider.change_key("only");
    let operator = node.operator();
    let anonymous = node.client("nobody");
    provider.register(&operator, like_github(), "repository_id").await;
    operator.write_secrets(create(vec![item("A", "same")])).await.unwrap();

    for _ in 0..2 {
        let login = log_in(&anonymous, provider.sign_job(&signer, "42")).await.unwrap();
        assert_eq!(node.client(&login.token).write_secrets(set("A", "same")).await.unwrap().secrets[0].version, 2);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issuer_keys_stay_valid_during_provider_outage() {
    let fixture = Fixture::new();
    let provider = Provider::start().await;
    let node = fixture.start().await;
    let known = provider.change_key("known");
    let operator = node.operator();
    let anonymous = node.client("nobody");
    provider.register(&operator, like_github(), "repository_id").await;

    *provider.keys.lock() = Keys::Failing;
    let again =
        v1::CreateIssuerRequest { name: "idp".into(), url: provider.url.clone(), replace: true, ..like_github() };
    assert!(rejected(operator.create_issuer(again).await, ErrorKind::Precondition).contains("503"));

    *provider.keys.lock() = Keys::Stalled;
    let with_unknown_key = log_in(&anonymous, provider.sign_job(&LocalIssuer::es256("unknown").unwrap(), "42"));
    let meanwhile = async {
        until("the fetch has begun", async || (provider.count_fetches() == 3).then_some(())).await;
        log_in(&anonymous, provider.sign_job(&known, "42")).await
    };
    let (rejection, login) = tokio::join!(with_unknown_key, meanwhile);
    rejected(rejection, ErrorKind::Unauthenticated);
    login.unwrap();
    log_in(&anonymous, provider.sign_job(&known, "42")).await.unwrap();
    node.stop().await;
}

/// Also checks that the doctor reports a failed refresh.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issuer_keys_are_refreshed_in_the_background() {
    let cluster = Cluster::new(1).await;
    let provider = Provider::start().await;
    let node = cluster.start(1).await;
    node.ready().await;
    let operator = node.operator();
    provider.change_key("old");
    provider.register(&operator, like_github(), "repository_id").await;

    provider.change_key("new");
    cluster.advance_time(1, Duration::from_secs(60));
    let has_new_key = async || {
        (operator.list_issuers(v1::ListIssuersRequest {}).await.ok()?.issuers[0].key_ids == ["new"]).then_some(())
    };
    until("the new key is stored", has_new_key).await;

    let find_failure = async || {
        let findings = operator.diagnose(v1::DiagnoseRequest {}).await.ok()?.findings;
        findings.into_iter().find(|finding| finding.kind() == v1::FindingKind::IssuerFails)
    };
    *provider.keys.lock() = Keys::Failing;

    // Advance the clock repeatedly. A single jump could come before the refresh job has scheduled its next run.
    let skip_to_next_fetch = async || {
        cluster.advance_time(1, Duration::from_secs(60));
        tokio::time::timeout(Duration::from_secs(10), until("the doctor warns", &find_failure)).await.ok()
    };
    assert!(until("a fetch fails", skip_to_next_fetch).await.cases[0].seen.contains("503"));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sign_in_requires_matching_verifier_and_nonce() {
    let fixture = Fixture::new();
    let provider = Provider::start().await;
    let node = fixture.start().await;
    let signer = provider.change_key("one");
    let anonymous = node.client("nobody");
    provider
        .register(&node.operator(), v1::CreateIssuerRequest { client_id: "app".into(), ..Default::default() }, "groups")
        .await;

    let id_token = provider.sign(&signer, json!({"sub": "ana", "aud": "app", "groups": ["7", "42"], "nonce": "mine"}));
    provider.id_token.lock().clone_from(&id_token);
    let callback = |verifier: &str, nonce: &str| v1::LoginRequest {
        issuer: "idp".into(),
        code: "good".into(),
        code_verifier: verifier.into(),
        redirect_uri: "http://127.0.0.1/callback".into(),
        nonce: nonce.into(),
        ..Default::default()
    };

    rejected(anonymous.login(callback("other", "mine")).await, ErrorKind::Unauthenticated);
    rejected(anonymous.login(callback("mine", "other")).await, ErrorKind::Unauthenticated);
    rejected(log_in(&anonymous, id_token).await, ErrorKind::Unauthenticated);
    assert_eq!(anonymous.login(callback("mine", "mine")).await.unwrap().name, "ci/ana");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn provider_certificate_must_match_the_configured_ca() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let provider = Provider::start_behind_tls(&fixture.pki.node(EDGE).unwrap()).await;
    let operator = node.operator();
    let signer = provider.change_key("one");

    let without_authority = v1::CreateIssuerRequest { name: "idp".into(), url: provider.url.clone(), ..like_github() };
    rejected(operator.create_issuer(without_authority).await, ErrorKind::Precondition);
    assert_eq!(provider.count_fetches(), 0);

    let ca_pem = std::fs::read_to_string(fixture.pki.ca()).unwrap();
    provider.register(&operator, v1::CreateIssuerRequest { ca_pem, ..like_github() }, "repository_id").await;
    log_in(&node.client("nobody"), provider.sign_job(&signer, "42")).await.unwrap();
    node.stop().await;
}

/// A key that the provider no longer publishes is revoked, even if the provider's new key set is unusable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn withdrawn_issuer_key_is_always_revoked() {
    let cluster = Cluster::new(1).await;
    let provider = Provider::start().await;
    let node = cluster.start(1).await;
    node.ready().await;
    let operator = node.operator();
    let old = provider.change_key("old");
    provider.register(&operator, like_github(), "repository_id").await;

    *provider.keys.lock() = Keys::Served(json!({"keys": [{"kty": "EC", "crv": "P-384", "kid": "new"}]}).to_string());
    cluster.advance_time(1, Duration::from_secs(60));
    until("the doctor warns", async || {
        let findings = operator.diagnose(v1::DiagnoseRequest {}).await.ok()?.findings;
        findings.into_iter().find(|finding| finding.kind() == v1::FindingKind::IssuerFails)
    })
    .await;

    rejected(log_in(&node.client("nobody"), provider.sign_job(&old, "42")).await, ErrorKind::Unauthenticated);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issuer_keeps_its_rules_at_a_new_url() {
    let fixture = Fixture::new();
    let old = Provider::start().await;
    let new = Provider::start().await;
    let node = fixture.start().await;
    let signer = old.change_key("same");
    let operator = node.operator();
    let anonymous = node.client("nobody");
    old.register(&operator, like_github(), "repository_id").await;
    let set_urls = async |urls: &[&str]| {
        let urls = urls.iter().map(|url| (*url).to_owned()).collect();
        operator.edit_issuer(v1::EditIssuerRequest { name: "idp".into(), urls, ..Default::default() }).await
    };

    *new.keys.lock() = Keys::Failing;
    rejected(set_urls(&[&new.url]).await, ErrorKind::Precondition);
    rejected(set_urls(&[&old.url, "https://token.actions.githubusercontent.com"]).await, ErrorKind::InvalidArgument);

    *new.keys.lock() = Keys::Served(signer.keys_json());
    set_urls(&[&new.url, &old.url]).await.unwrap();
    log_in(&anonymous, old.sign_job(&signer, "42")).await.unwrap();
    log_in(&anonymous, new.sign_job(&signer, "42")).await.unwrap();

    set_urls(&[&new.url]).await.unwrap();
    rejected(log_in(&anonymous, old.sign_job(&signer, "42")).await, ErrorKind::Unauthenticated);
    node.stop().await;
}
