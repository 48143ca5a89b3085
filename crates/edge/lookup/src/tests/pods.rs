use std::time::Duration;

use oidc::{LocalIssuer, Purpose};
use serde_json::json;
use state::{
    RuleRef, TypedKey,
    record::{IssuerKeys, IssuerRecord, IssuerSettings, IssuersEdition, Preset, RuleRecord, RuleResult},
};
use types::LogIndex;
use wire::ErrorKind;

use crate::{Authenticator, ProvenPeer, fixture::*};

const URL: &str = "https://kubernetes.example";

fn name_rule(name: &str) -> TypedKey {
    TypedKey::LookupRule { rule: RuleRef { issuer: "cluster".parse().unwrap(), name: name.parse().unwrap() } }
}

fn sign(signer: &LocalIssuer, subject: &str, purpose: Purpose) -> String {
    let seconds = START.get() / 1000;
    signer
        .sign(&json!({
            "iss": URL,
            "sub": subject,
            "aud": [purpose.audience(CLUSTER)],
            "iat": seconds,
            "exp": seconds + 600
        }))
        .unwrap()
}

impl Fixture {
    /// Trusts a new key in place of the former one.
    fn trust_new_key(&mut self, edition: u64) -> LocalIssuer {
        let signer = LocalIssuer::es256(&edition.to_string()).unwrap();
        let settings = IssuerSettings {
            url: URL.into(),
            preset: Preset::Kubernetes,
            fetches_keys: false,
            ca_pem: None,
            client_id: None,
            scopes: vec![],
        };
        let published = IssuerKeys { keys: oidc::read_keys(signer.keys_json().as_bytes()).unwrap(), endpoints: None };

        self.put(
            TypedKey::Issuer { issuer: "cluster".parse().unwrap() },
            IssuerRecord { settings, published, modified: START }.encode(),
        );
        self.publish_edition(edition);
        signer
    }

    fn map_web_pods_to(&mut self, rule: &str, given: &str) {
        let claims = [("/sub".to_owned(), "web".to_owned())].into();
        let result = RuleResult::Consumer(consumer(given));
        self.put(name_rule(rule), RuleRecord { claims, result, made: LogIndex::new(1), created: START }.encode());
    }

    fn publish_edition(&mut self, edition: u64) {
        self.put(TypedKey::IssuersEdition, IssuersEdition { index: LogIndex::new(edition), time: START }.encode());
        self.publish();
    }

    /// Looks up three times, to exercise both token verification and the cached path.
    fn read_as_pod(&self, token: &str, named: Option<&str>) -> Result<(), ErrorKind> {
        let caller =
            Authenticator::default().verify_caller(&ProvenPeer::default(), Some(token), named.map(target)).unwrap();
        let outcomes = [(); 3].map(|()| {
            self.lookup.get(&caller, &wanted("API_KEY"), unbounded()).map(drop).map_err(|error| error.kind())
        });

        assert_eq!(outcomes, [outcomes[0]; 3]);
        assert_eq!(self.lookup.authorize_cached(&caller, (&wanted("API_KEY")).into()).is_some(), outcomes[0].is_ok());
        outcomes[0]
    }
}

/// A token becomes invalid when its rule is removed, when the issuer's key is rotated, or when it expires.
#[test]
fn cached_pod_token_is_rejected_once_invalid() {
    let mut fixture = Fixture::new();
    fixture.map_web_pods_to("web", "worker/web");
    let token = sign(&fixture.trust_new_key(1), "web", Purpose::Lookup);
    assert_eq!(fixture.read_as_pod(&token, None), Ok(()));

    fixture.remove(name_rule("web"));
    fixture.publish_edition(2);
    assert_eq!(fixture.read_as_pod(&token, None), Err(ErrorKind::Revoked));
    fixture.map_web_pods_to("web", "worker/web");
    fixture.publish_edition(3);
    assert_eq!(fixture.read_as_pod(&token, None), Ok(()));

    let renewed = sign(&fixture.trust_new_key(4), "web", Purpose::Lookup);
    assert_eq!(fixture.read_as_pod(&token, None), Err(ErrorKind::Revoked));
    assert_eq!(fixture.read_as_pod(&renewed, None), Ok(()));

    fixture.clock.advance(Duration::from_secs(600));
    assert_eq!(fixture.read_as_pod(&renewed, None), Err(ErrorKind::Revoked));
}

#[test]
fn pod_access_is_limited_to_its_signed_claims() {
    let mut fixture = Fixture::new();
    fixture.consumer("worker/other");
    fixture.map_web_pods_to("first", "worker/other");
    fixture.map_web_pods_to("second", "worker/web");
    let signer = fixture.trust_new_key(1);
    let web = sign(&signer, "web", Purpose::Lookup);
    let shop = sign(&signer, "shop", Purpose::Lookup);

    assert_eq!(fixture.read_as_pod(&web, Some("worker/web")), Ok(()));
    assert_eq!(fixture.read_as_pod(&web, None), Err(ErrorKind::NotBound));
    assert_eq!(fixture.read_as_pod(&web, Some("worker/third")), Err(ErrorKind::Denied));
    assert_eq!(fixture.read_as_pod(&shop, Some("worker/web")), Err(ErrorKind::Revoked));
    assert_eq!(
        fixture.read_as_pod(&sign(&signer, "web", Purpose::Admission), Some("worker/web")),
        Err(ErrorKind::Unauthenticated)
    );

    // This forged token reuses the accepted token's signature, so both have the same cache key.
    let mixed = format!("{}.{}", shop.rsplit_once('.').unwrap().0, web.rsplit_once('.').unwrap().1);
    assert_eq!(fixture.read_as_pod(&mixed, Some("worker/web")), Err(ErrorKind::Unauthenticated));
}
