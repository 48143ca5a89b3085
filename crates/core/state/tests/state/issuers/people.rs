//! The options of issuers, and the claims that make a rule safe.

use state::{IssuerEdit, record::IssuerOptions};

use super::*;

impl Fixture {
    fn put_issuer(&mut self, name: &str, preset: Preset, client_id: Option<&str>) -> String {
        let url = format!("https://{name}.example");
        let client_id = client_id.map(str::to_owned);
        let settings =
            Box::new(IssuerSettings { url, preset, fetches_keys: false, ca_pem: None, client_id, scopes: Vec::new() });
        let published = IssuerKeys { keys: Vec::new(), endpoints: None };
        self.attempt(
            operator("root"),
            CommandBody::PutIssuer { issuer: name.parse().unwrap(), settings, published, replace: true },
        )
    }

    fn try_claims(&mut self, issuer: &str, claims: &str) -> String {
        let rule = RuleRef { issuer: issuer.parse().unwrap(), name: format!("r{}", self.log.len()).parse().unwrap() };
        let claims = claims
            .split(' ')
            .filter_map(|claim| claim.split_once('='))
            .map(|(name, value)| (format!("/{name}"), value.to_owned()))
            .collect();
        self.attempt(operator("root"), CommandBody::CreateRule { rule, claims, result: login_result(9, 9) })
    }
}

#[test]
fn new_default_options_do_not_affect_existing_issuers() {
    let mut fixture = Fixture::bootstrapped_at(8);
    fixture.put_issuer("old", Preset::Generic, Some("app"));
    assert_eq!(
        [fixture.try_claims("old", "memberOf=ops"), fixture.try_claims("old", "sub=1 ref=v*")],
        ["rule_too_wide", "claims_malformed"]
    );

    for node in [1, 2].map(NodeId::new) {
        fixture
            .apply_as_node(CommandBody::UpdateNode { node, address: None, feature_level: FEATURE_LEVEL_MAX })
            .result
            .unwrap();
    }
    fixture.root(CommandBody::RaiseFeatureLevel { to: types::FeatureLevel::new(9) }).result.unwrap();

    for (name, is_new) in [("old", false), ("new", true)] {
        assert_eq!(fixture.put_issuer(name, Preset::Generic, Some("app")), "done");
        assert_eq!(
            fixture.state.issuer_options(&name.parse().unwrap()),
            Ok(IssuerOptions { all_rules: is_new, userinfo: is_new, ..Default::default() })
        );
    }
}

#[test]
fn rules_that_outsiders_could_match_are_rejected() {
    let mut fixture = Fixture::with_issuers();
    fixture.put_issuer("people", Preset::Generic, Some("app"));
    fixture.put_issuer("buildkite", Preset::Generic, None);
    let edits = vec![IssuerEdit::IdentifyingClaims(vec!["/pipeline_id".to_owned()])];
    fixture.root(CommandBody::EditIssuer { issuer: "buildkite".parse().unwrap(), edits }).result.unwrap();

    for (issuer, claims, expected) in [
        ("generic", "project_id=20 ref_path=main", "rule_needs_preset"),
        ("generic", "sub=project_path:acme/shop", "rule_needs_preset"),
        ("generic", "sub=repo:acme/shop", "rule_needs_preset"),
        ("people", "oid=1 tid=2", "done"),
        ("people", "tid=2", "rule_too_wide"),
        ("people", "hd=acme.example email=ana@acme.example", "email_not_verified"),
        ("people", "hd=acme.example email=ana@acme.example email_verified=true", "done"),
        ("people", "email=ana@acme.example email_verified=true", "rule_too_wide"),
        ("people", "memberOf=ops", "done"),
        ("people", "Groups=ops", "done"),
        ("people", "groups=o*", "rule_too_wide"),
        ("buildkite", "pipeline_id=1", "done"),
        ("buildkite", "sub=1", "rule_too_wide"),
        ("github", "repository_id=1 ref=refs/tags/v*", "done"),
        ("github", "repository_id=1*", "rule_too_wide"),
        ("github", "repository_id=1 ref=*", "claims_malformed"),
    ] {
        assert_eq!(fixture.try_claims(issuer, claims), expected, "{issuer}: {claims}");
    }

    let replaced = ["generic", "buildkite", "github"].map(|name| fixture.put_issuer(name, Preset::Gitlab, None));
    assert_eq!(replaced, ["done", "rule_lacks_preset_claim", "issuer_differs"]);

    let rule = RuleRef { issuer: "people".parse().unwrap(), ..rule_ref(Preset::Generic) };
    let claims = [("/sub".to_owned(), "1".to_owned())].into();
    assert_eq!(
        fixture
            .attempt(operator("root"), CommandBody::CreateRule { rule, claims, result: RuleResult::Consumer(shop()) }),
        "rule_needs_member"
    );
}
