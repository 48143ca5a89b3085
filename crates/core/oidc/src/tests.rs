//! Tests for the classic JWT validation mistakes. `state` tests mistakes in writing rules, and `control` tests sign-in.

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::{Value, json};
use state::{
    MemberRef,
    record::{IssuerKeys, IssuerRecord, IssuerSettings, LoginTerms, Preset, RuleRecord, RuleResult},
};
use types::{ClusterId, LogIndex, UnixMillis};

use crate::{
    Discovery, DocumentError, LocalIssuer, Mismatch, Purpose, SignedToken, TokenError, ValidToken, check_url, read_keys,
};

const CLUSTER: &crate::ClusterNames = &crate::ClusterNames { id: ClusterId::from_bytes([1; 16]), name: None };
const URL: &str = "https://issuer.example";
const SECONDS: u64 = 1_800_000_000;
const NOW: UnixMillis = UnixMillis::new(SECONDS * 1000);

fn register(name: &str, signer: &LocalIssuer, client_id: Option<&str>) -> state::TrustedIssuer {
    let client_id = client_id.map(str::to_owned);
    let settings = IssuerSettings {
        url: URL.into(),
        preset: Preset::Generic,
        fetches_keys: false,
        ca_pem: None,
        client_id,
        scopes: vec![],
    };
    let published = IssuerKeys { keys: read_keys(signer.keys_json().as_bytes()).unwrap(), endpoints: None };
    let record = IssuerRecord { settings, published, modified: NOW };
    state::TrustedIssuer { name: name.parse().unwrap(), record, other_urls: Vec::new() }
}

/// Builds the claims of a valid login token, with some changes. `null` removes a claim.
fn claims_with(changes: &Value) -> Value {
    let mut claims = json!({
        "iss": URL,
        "sub": "job",
        "aud": Purpose::Login.audience(CLUSTER.id),
        "iat": SECONDS,
        "exp": SECONDS + 300
    });

    let all = claims.as_object_mut().unwrap();
    all.extend(changes.as_object().unwrap().clone());
    all.retain(|_, value| !value.is_null());
    claims
}

fn accept(purpose: Purpose, changes: &Value) -> Result<ValidToken, TokenError> {
    let signer = LocalIssuer::es256("one").unwrap();
    SignedToken::verify(&signer.sign(&claims_with(changes)).unwrap(), &[register("ci", &signer, None)])?
        .accept_for(purpose, CLUSTER, NOW)
}

fn compare(token: &Value, rule: &[(&str, &str)]) -> Option<Mismatch> {
    let member = MemberRef { account: None, name: "deploy".parse().unwrap() };
    let result = RuleResult::Login(LoginTerms { member, lifetime_ms: 1000, logins_max: 1, logins_per_minute: 1 });
    let claims = rule.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let rule = RuleRecord { claims, result, made: LogIndex::new(1), created: NOW };
    accept(Purpose::Login, token).unwrap().find_mismatch(Some(Purpose::Login), &rule)
}

#[test]
fn wrong_or_additional_audience_is_rejected() {
    let [login, lookup, _] = Purpose::ALL.map(|purpose| purpose.audience(CLUSTER.id));
    assert!(accept(Purpose::Login, &json!({"aud": [login]})).is_ok());

    let elsewhere = Purpose::Login.audience(ClusterId::from_bytes([2; 16]));
    for audience in [json!(lookup), json!(elsewhere), json!(URL), json!([login, lookup]), json!([]), json!(7)] {
        assert!(
            matches!(accept(Purpose::Login, &json!({"aud": audience})), Err(TokenError::Audience { .. })),
            "{audience}"
        );
    }
}

#[test]
fn missing_or_mistyped_claim_is_rejected() {
    for name in ["iss", "sub", "aud", "exp"] {
        assert_eq!(accept(Purpose::Login, &json!({name: null})).err(), Some(TokenError::Claim { name }));
    }

    for (name, value) in [
        ("iss", json!([URL])),
        ("sub", json!(7)),
        ("exp", json!("never")),
        ("nbf", json!("99999999999")),
        ("iat", json!([])),
    ] {
        assert_eq!(accept(Purpose::Login, &json!({name: value})).err(), Some(TokenError::Claim { name }));
    }
}

#[test]
fn validity_period_and_pod_lifetime_limit_are_enforced() {
    assert_eq!(accept(Purpose::Login, &json!({"exp": SECONDS})).err(), Some(TokenError::Expired));
    assert_eq!(accept(Purpose::Login, &json!({"nbf": SECONDS + 61})).err(), Some(TokenError::NotYetValid));

    let for_pod = |mut changes: Value| {
        changes["aud"] = json!(Purpose::Lookup.audience(CLUSTER.id));
        accept(Purpose::Lookup, &changes).map(|token| token.expires)
    };
    assert_eq!(for_pod(json!({"exp": SECONDS + 3600})), Ok(UnixMillis::new((SECONDS + 3600) * 1000)));
    assert!(matches!(for_pod(json!({"exp": SECONDS + 3601})), Err(TokenError::LastsTooLong { .. })));
    assert_eq!(for_pod(json!({"iat": null})), Err(TokenError::Claim { name: "iat" }));
}

#[test]
fn token_cannot_choose_its_algorithm_or_key() {
    let signer = LocalIssuer::rs256("one").unwrap();
    let attacker = LocalIssuer::es256("one").unwrap();
    let issuers = [register("ci", &signer, None)];
    let claims = claims_with(&json!({}));
    let rejection = |text: &str| SignedToken::verify(text, &issuers).err();
    let good = signer.sign(&claims).unwrap();
    assert_eq!(rejection(&good), None);

    let encode = |part: &Value| URL_SAFE_NO_PAD.encode(part.to_string());
    assert_eq!(
        rejection(&format!("{}.{}.", encode(&json!({"alg": "none"})), encode(&claims))),
        Some(TokenError::Malformed)
    );

    let public_as_secret = EncodingKey::from_secret(signer.keys_json().as_bytes()).unwrap();
    let with_hmac = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims, &public_as_secret).unwrap();
    assert_eq!(rejection(&with_hmac), Some(TokenError::Malformed));

    let own_key = serde_json::from_str::<Value>(&attacker.keys_json()).unwrap()["keys"][0].clone();
    let with_own_key =
        attacker.sign_with_header(&json!({"alg": "ES256", "kid": "one", "jwk": own_key}), &claims).unwrap();
    assert_eq!(rejection(&with_own_key), Some(TokenError::Signature));

    let altered = good.replace(&encode(&claims), &encode(&claims_with(&json!({"sub": "other"}))));
    assert_eq!(rejection(&altered), Some(TokenError::Signature));
}

#[test]
fn two_issuers_can_share_a_url() {
    let east = LocalIssuer::es256("east").unwrap();
    let west = LocalIssuer::es256("west").unwrap();
    let issuers =
        [register("east", &east, None), register("people", &west, Some("app")), register("west", &west, None)];
    let verify = |changes: Value| SignedToken::verify(&west.sign(&claims_with(&changes)).unwrap(), &issuers).unwrap();
    assert_eq!(verify(json!({})).issuer.as_str(), "west");

    let sso_token = || verify(json!({"aud": "app", "nonce": "mine"}));
    assert!(sso_token().accept_sign_in("mine", CLUSTER, NOW).is_ok());
    assert_eq!(sso_token().accept_sign_in("other", CLUSTER, NOW).err(), Some(TokenError::Nonce));
    assert_eq!(sso_token().accept_for(Purpose::Login, CLUSTER, NOW).err(), Some(TokenError::OnlyForSignIn));
}

#[test]
fn sso_token_can_have_extra_audiences() {
    let signer = LocalIssuer::es256("one").unwrap();
    let sign_in = |audiences: &[&str], party: Option<&str>| {
        let text = signer.sign(&claims_with(&json!({"aud": audiences, "azp": party, "nonce": "mine"}))).unwrap();
        SignedToken::verify(&text, &[register("people", &signer, Some("app"))])
            .unwrap()
            .accept_sign_in("mine", CLUSTER, NOW)
            .is_ok()
    };

    assert!(sign_in(&["project", "app"], Some("app")) && sign_in(&["project", "app"], None));
    assert!(!sign_in(&["project", "app"], Some("other")) && !sign_in(&["project", "other"], Some("app")));
}

#[test]
fn reusing_a_repository_name_grants_no_access() {
    let rule = [("/repository_id", "42"), ("/repository", "acme/shop")];
    assert_eq!(compare(&json!({"repository": "acme/shop", "repository_id": 42}), &rule), None);

    let mismatch = compare(&json!({"repository": "acme/shop", "repository_id": "421"}), &rule).unwrap();
    assert_eq!(mismatch.to_string(), r#"repository_id is "421", but the rule requires "42""#);
    assert_eq!(
        compare(&json!({"repository": "acme/shop"}), &rule),
        Some(Mismatch::Missing { name: "repository_id".into() })
    );
}

#[test]
fn pull_request_target_requires_explicit_rule() {
    let token = json!({"repository_id": "42", "event_name": "pull_request_target"});
    assert!(matches!(compare(&token, &[("/repository_id", "42")]), Some(Mismatch::UntrustedEvent { .. })));
    assert_eq!(compare(&token, &[("/repository_id", "42"), ("/event_name", "pull_request_target")]), None);
}

#[test]
fn gitlab_rule_for_a_branch_admits_no_merge_request_pipeline() {
    let main = ("/ref_path", "refs/heads/main");
    for (source, protected, rule, is_admitted) in [
        ("push", "true", &[main][..], true),
        ("parent_pipeline", "true", &[main], true),
        ("merge_request_event", "false", &[main], false),
        ("merge_request_event", "true", &[main], false),
        ("external_pull_request_event", "false", &[], false),
        ("merge_request_event", "false", &[main, ("/pipeline_source", "merge*")], false),
        ("merge_request_event", "false", &[main, ("/pipeline_source", "merge_request_event")], true),
        ("parent_pipeline", "false", &[main], false),
        ("push", "false", &[main, ("/ref_protected", "false")], true),
        ("push", "false", &[], true),
    ] {
        let token = json!({"ref_path": main.1, "pipeline_source": source, "ref_protected": protected});
        assert_eq!(compare(&token, rule).is_none(), is_admitted, "{source} {protected} {rule:?}");
    }

    // GitHub has these claims too, but gives a pull request a ref of its own.
    let github = json!({"ref": "refs/heads/main", "ref_protected": "false", "event_name": "push"});
    assert_eq!(compare(&github, &[("/ref", "refs/heads/main")]), None);
}

/// Also checks that group names must match exactly.
#[test]
fn subject_claim_identifies_the_user() {
    let token = json!({"sub": "u7", "email": "boss@example.com", "groups": ["dev", "ops-interns"]});
    assert_eq!(accept(Purpose::Login, &token).unwrap().describe_holder(), "u7");
    assert_eq!(compare(&token, &[("/groups", "dev")]), None);
    assert!(compare(&token, &[("/groups", "ops")]).is_some());
}

#[test]
fn insecure_urls_and_weak_keys_are_rejected() {
    for url in [URL, "http://127.0.0.1:9000/a", "http://[::1]:9000", "http://localhost:9000"] {
        assert_eq!(check_url("url", url), Ok(()), "{url}");
    }
    for url in [
        "",
        "https://",
        "http://issuer.example",
        "http://127.0.0.1.example",
        "http://localhost:1@issuer.example",
        "javascript://a",
    ] {
        assert!(check_url("url", url).is_err(), "{url}");
    }

    let read = |issuer: &str, keys: &str| {
        Discovery::read(URL, json!({"issuer": issuer, "jwks_uri": keys}).to_string().as_bytes()).err()
    };
    assert_eq!(read(URL, "http://127.0.0.1/keys"), Some(DocumentError::Url { name: "jwks_uri" }));
    assert!(matches!(read("https://other.example", URL), Some(DocumentError::OtherIssuer { .. })));

    let short = URL_SAFE_NO_PAD.encode([0xff; 128]);
    let weak = json!({"keys": [{"kty": "RSA", "n": short, "e": "AQAB"}, {"kty": "oct", "k": short}]});
    assert_eq!(read_keys(weak.to_string().as_bytes()), Err(DocumentError::KeyCount { count: 0 }));
}

#[test]
fn cluster_name_stands_in_for_the_id_for_one_purpose() {
    let named = crate::ClusterNames { name: Some("prod".parse().unwrap()), ..CLUSTER.clone() };
    let signer = LocalIssuer::es256("one").unwrap();
    let find_purpose = |cluster, audience: &str| {
        let text = signer.sign(&claims_with(&json!({"aud": audience}))).unwrap();
        SignedToken::verify(&text, &[register("ci", &signer, None)]).unwrap().purpose(cluster)
    };

    for purpose in Purpose::ALL {
        assert_eq!(find_purpose(&named, &purpose.audience("prod")), Some(purpose));
        assert_eq!(find_purpose(&named, &purpose.audience(CLUSTER.id)), Some(purpose));
        assert_eq!(find_purpose(&named, &purpose.audience("staging")), None);
        assert_eq!(find_purpose(CLUSTER, &purpose.audience("prod")), None);
    }
    assert!(CLUSTER.id.to_string().parse::<types::ClusterName>().is_err(), "a name is never a cluster's id");
}
