//! Sign-in at fake providers with the documented behaviour of Google and Entra ID.

use axum::http::HeaderMap;
use base64::prelude::{BASE64_STANDARD, Engine};

use super::*;

/// The client secret. Like Entra ID's secrets, it contains characters that must be URL-encoded.
const SECRET: &str = "aB8Q~x+y/z";
const ENCODED: &str = "aB8Q%7Ex%2By%2Fz";

struct Vendor {
    operator: Client,
    provider: Arc<Provider>,
    signer: LocalIssuer,
    userinfo: Arc<Mutex<Option<Value>>>,
}

impl Vendor {
    /// Both vendors require a client secret despite PKCE, and have no `groups` scope. Each fake accepts the secret by
    /// only one of the methods that it advertises.
    async fn register(operator: Client, takes_basic: bool) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let signer = LocalIssuer::rs256("key").unwrap();
        let at = |path: &str| format!("{url}/{path}");
        let discovery = json!({
            "issuer": url, "jwks_uri": at("keys"), "authorization_endpoint": at("ask"), "token_endpoint": at("token"),
            "userinfo_endpoint": at("userinfo"), "scopes_supported": ["openid", "email", "profile"],
            "token_endpoint_auth_methods_supported": ["client_secret_post", "client_secret_basic"],
        });

        let vendor = Self {
            operator,
            provider: Arc::new(Provider { url: url.clone(), ..Default::default() }),
            signer,
            userinfo: Arc::default(),
        };

        let provider = vendor.provider.clone();
        let userinfo = vendor.userinfo.clone();
        let redeem = async move |headers: HeaderMap, form: String| {
            let basic = format!("Basic {}", BASE64_STANDARD.encode(format!("app:{ENCODED}")));
            let is_authenticated = match headers.get("authorization") {
                Some(sent) => takes_basic && *sent == basic && !form.contains("client_id"),
                None => !takes_basic && form.ends_with(ENCODED),
            };
            if is_authenticated {
                return (
                    StatusCode::OK,
                    json!({"id_token": *provider.id_token.lock(), "access_token": "access"}).to_string(),
                );
            }

            (
                StatusCode::UNAUTHORIZED,
                json!({
                    "error": "invalid_client",
                    "error_description": format!("{:?} {form}", headers.get("authorization"))
                })
                .to_string(),
            )
        };
        let describe = async move |headers: HeaderMap| match userinfo.lock().as_ref() {
            Some(claims) if headers["authorization"] == "Bearer access" => Ok(claims.to_string()),
            _ => Err(StatusCode::UNAUTHORIZED),
        };

        let routes = Router::new()
            .route("/.well-known/openid-configuration", get(discovery.to_string()))
            .route("/keys", get(vendor.signer.keys_json()))
            .route("/token", post(redeem))
            .route("/userinfo", get(describe));
        tokio::spawn(async move { axum::serve(listener, routes).await });

        let create = Some(v1::CreateIssuerRequest {
            url,
            client_id: "app".into(),
            scopes: vec!["groups".into()],
            ..Default::default()
        });
        let reply =
            vendor.edit(v1::EditIssuerRequest { create, client_secret: SECRET.into(), ..Default::default() }).await;
        assert_eq!(
            [reply.unlisted_scopes.join(" "), reply.issuer.unwrap().scopes.join(" ")],
            ["groups", "groups email"]
        );
        vendor
    }

    async fn edit(&self, request: v1::EditIssuerRequest) -> v1::IssuerReply {
        self.operator.edit_issuer(v1::EditIssuerRequest { name: "idp".into(), ..request }).await.unwrap()
    }

    /// Adds an issuer rule that grants `role` to tokens with these claims. The rule and its member are named after the
    /// role.
    async fn add_rule(&self, role: &str, claims: &[(&str, &str)]) {
        self.add_rule_in("", role, claims).await;
    }

    async fn add_rule_in(&self, account: &str, role: &str, claims: &[(&str, &str)]) {
        let member = Some(v1::MemberRef { account: account.into(), name: role.into() });
        let roles = vec![v1::TokenGrant { role: role.into(), account: account.into(), ..Default::default() }];
        self.operator
            .create_member(v1::CreateMemberRequest { member: member.clone(), roles, ..Default::default() })
            .await
            .unwrap();

        let claims = claims.iter().map(|&(name, value)| v1::Claim { name: name.into(), value: value.into() }).collect();
        let gives = Some(v1::rule::Gives::Login(v1::LoginRule { member, ..Default::default() }));
        let rule = Some(v1::Rule { issuer: "idp".into(), name: role.into(), claims, gives, ..Default::default() });
        self.operator.create_rule(v1::CreateRuleRequest { rule, ..Default::default() }).await.unwrap();
    }

    async fn sign_in(&self, mut claims: Value) -> Result<v1::LoginReply, String> {
        claims["aud"] = json!("app");
        claims["nonce"] = json!("mine");
        *self.provider.id_token.lock() = self.provider.sign(&self.signer, claims);

        let [issuer, code, code_verifier, redirect_uri, nonce] =
            ["idp", "good", "mine", "http://localhost:8250/callback", "mine"].map(String::from);
        self.operator
            .login(v1::LoginRequest { issuer, code, code_verifier, redirect_uri, nonce, ..Default::default() })
            .await
            .map_err(|failed| failed.error.message)
    }

    async fn list_roles(&self, login: &v1::LoginReply) -> String {
        let caller =
            self.operator.token(client::Token::new(login.token.clone()).unwrap()).who_am_i(v1::WhoAmIRequest {}).await;
        caller.map_or_else(|error| error.kind().name().to_owned(), |caller| caller.roles.join(" "))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn google_sign_in_matches_domain_and_verified_email() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let google = Vendor::register(node.operator(), true).await;
    google.add_rule("reporter", &[("hd", "acme.example")]).await;
    google.add_rule("admin", &[("hd", "acme.example"), ("email", "ana@*"), ("email_verified", "true")]).await;
    let sign_in = async |sub: &str, email: &str| {
        google.sign_in(json!({"sub": sub, "email": email, "email_verified": true, "hd": "acme.example"})).await.unwrap()
    };

    let ana = sign_in("1", "ana@acme.example").await;
    let renamed = sign_in("1", "a@acme.example").await;
    let bob = sign_in("2", "bob@acme.example").await;
    assert_eq!([&ana.name, &google.list_roles(&ana).await], ["ana@acme.example(admin/1)", "admin reporter"]);

    let revoked = google
        .operator
        .revoke_logins(v1::RevokeLoginsRequest { user: "Ana@acme.example".into(), ..Default::default() })
        .await;
    assert_eq!(revoked.unwrap().count, 2);
    assert_eq!([google.list_roles(&renamed).await, google.list_roles(&bob).await], ["unauthenticated", "reporter"]);

    let unverified = google
        .sign_in(json!({"sub": "4", "email": "cy@acme.example", "email_verified": false, "hd": "acme.example"}))
        .await;
    assert_eq!(unverified.unwrap().name, "unverified:cy@acme.example(reporter/4)");
    google
        .operator
        .revoke_logins(v1::RevokeLoginsRequest { user: "cy@acme.example".into(), ..Default::default() })
        .await
        .unwrap();

    *google.userinfo.lock() = Some(json!({"sub": "4", "email": "ana@acme.example"}));
    let mixed = google.sign_in(json!({"sub": "4", "email_verified": true, "hd": "acme.example"})).await.unwrap();
    assert_eq!(google.list_roles(&mixed).await, "reporter");

    // A private Google account can have a company's email address, but lacks the `hd` (hosted domain) claim, so it is
    // rejected.
    google.sign_in(json!({"sub": "3", "email": "ana@acme.example", "email_verified": true})).await.unwrap_err();
    for principal in ["ana@acme.example", "3"] {
        let filter = v1::AuditFilter { principal: principal.into(), outcome: "denied".into(), ..Default::default() };
        let request = v1::ListAuditRequest { filter: Some(filter), ..Default::default() };
        until("the denial is audited", async || google.operator.list_audit(request.clone()).await.ok()?.entries.pop())
            .await;
    }

    let joined = sign_in("1", "ana@acme.example").await;
    google.edit(v1::EditIssuerRequest { all_rules: Some(false), ..Default::default() }).await;
    assert_eq!(
        [google.list_roles(&joined).await, google.list_roles(&sign_in("1", "ana@acme.example").await).await],
        ["unauthenticated", "admin"]
    );

    google.edit(v1::EditIssuerRequest { client_secret: "mistyped".into(), ..Default::default() }).await;
    let error = google.sign_in(json!({"sub": "1"})).await.unwrap_err();
    assert!(error.contains("client id or secret") && !error.contains("mistyped"), "{error}");
    assert!(!error.contains(&BASE64_STANDARD.encode("app:mistyped")), "{error}");
    node.stop().await;
}

/// One login has roles in several accounts. An administrator of any one of them can revoke it, and does not see the
/// other accounts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn account_administrator_can_revoke_a_multi_account_login() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let vendor = Vendor::register(node.operator(), true).await;

    let mut administrators = Vec::new();
    for (name, role) in [("bank", Some("admin")), ("club", Some("reporter")), ("farm", None)] {
        vendor
            .operator
            .create_account(v1::CreateAccountRequest { name: name.into(), ..Default::default() })
            .await
            .unwrap();
        if let Some(role) = role {
            vendor.add_rule_in(name, role, &[("groups", "ops")]).await;
        }

        let grants =
            vec![v1::TokenGrant { role: "super-administrator".into(), account: name.into(), ..Default::default() }];
        let created = vendor
            .operator
            .create_token(v1::CreateTokenRequest { name: name.into(), grants, ..Default::default() })
            .await;
        administrators.push((role, vendor.operator.token(client::Token::new(created.unwrap().token).unwrap())));
    }

    for (role, administrator) in administrators {
        let login = vendor.sign_in(json!({"sub": "bob", "groups": ["ops"]})).await.unwrap();
        let tokens = administrator.list_tokens(Default::default()).await.unwrap().tokens;
        let seen = tokens.iter().find(|token| token.token_id == login.token_id);
        assert_eq!(
            seen.map(|token| (token.member.as_ref().unwrap().name.as_str(), token.grants.len())),
            role.map(|role| (role, 1))
        );
        assert_eq!(login.name, "several/bob");

        if role != Some("admin") {
            let rolled = administrator
                .roll_token(v1::RollTokenRequest { token_id: login.token_id.clone(), ..Default::default() })
                .await;
            assert_eq!(rolled.unwrap_err().error.message, format!("no token {}", login.token_id));
        }

        let revoked = administrator
            .revoke_token(v1::RevokeTokenRequest { token_id: login.token_id.clone(), ..Default::default() })
            .await;
        assert_eq!(
            [revoked.is_ok(), vendor.list_roles(&login).await == "unauthenticated"],
            [role.is_some(); 2],
            "{role:?}"
        );
    }

    let revoked =
        vendor.operator.revoke_logins(v1::RevokeLoginsRequest { user: "bob".into(), ..Default::default() }).await;
    assert_eq!(revoked.unwrap().count, 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entra_sign_in_handles_userinfo_failures_and_group_overage() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let entra = Vendor::register(node.operator(), false).await;
    entra.add_rule("admin", &[("oid", "7"), ("tid", "8")]).await;
    entra.add_rule("deployer", &[("groups", "ops")]).await;

    let ana = entra
        .sign_in(
            json!({"sub": "AAA", "oid": "7", "tid": "8", "groups": ["ops"], "preferred_username": "ana@acme.example"}),
        )
        .await
        .unwrap();
    assert!(
        ana.name.starts_with("ana@") && ana.warning.contains("401") && entra.list_roles(&ana).await == "admin deployer",
        "{ana:?}"
    );

    assert!(
        entra
            .sign_in(json!({"sub": "BBB", "_claim_names": {"groups": "src1"}}))
            .await
            .unwrap_err()
            .contains("app roles")
    );
    let groups: Vec<_> = (0..200).map(|group| format!("{group:036}")).collect();
    let error = entra.sign_in(json!({"sub": "BBB", "groups": groups, "roles": ["Reader"]})).await.unwrap_err();
    assert!(error.contains(&groups[30]) && error.contains("Reader"), "{error}");

    *entra.userinfo.lock() = Some(json!({"sub": "BBB", "groups": ["ops"]}));
    entra.sign_in(json!({"sub": "BBB"})).await.unwrap();
    entra.sign_in(json!({"sub": "BBB", "groups": []})).await.unwrap_err();
    assert!(entra.sign_in(json!({"sub": "CCC"})).await.unwrap_err().contains("another subject"));

    entra.edit(v1::EditIssuerRequest { userinfo: Some(false), ..Default::default() }).await;
    assert!(entra.sign_in(json!({"sub": "BBB"})).await.unwrap_err().contains("userinfo is turned off"));

    entra
        .operator
        .delete_rule(v1::DeleteRuleRequest { issuer: "idp".into(), name: "deployer".into(), ..Default::default() })
        .await
        .unwrap();
    assert_eq!(entra.list_roles(&ana).await, "unauthenticated");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offboarding_follows_the_subject_and_remembers_groups() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let google = Vendor::register(node.operator(), true).await;
    google.add_rule("deployer", &[("hd", "acme.example")]).await;
    let sign_in = async |sub: &str, email: &str| {
        google.sign_in(json!({"sub": sub, "email": email, "email_verified": true, "hd": "acme.example"})).await.unwrap()
    };
    let before_rename = sign_in("1", "a@acme.example").await;
    let ana = sign_in("1", "ana@acme.example").await;
    let bob = sign_in("2", "bob@acme.example").await;

    let person = "ANA@acme.example".to_owned();
    google.operator.offboard(v1::OffboardRequest { person: person.clone(), revoke_created: true }).await.unwrap();
    for (login, roles) in [(before_rename, "unauthenticated"), (ana, "unauthenticated"), (bob, "deployer")] {
        assert_eq!(google.list_roles(&login).await, roles);
    }

    let request = v1::ListAccessRequest { target: Some(v1::list_access_request::Target::Person(person)), page: None };
    let remaining = google.operator.list_access(request).await.unwrap().entries;
    assert_eq!(
        Vec::from_iter(remaining.iter().map(|entry| format!("{} {}", entry.kind, entry.paths.join(",")))),
        ["sso-user deployer"]
    );
}
