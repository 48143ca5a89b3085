//! An issuer's URLs, and what the state knows about the Kubernetes Nodes of edges.

use state::{
    Admission, CommandBody, EnrolNode, IssuerEdit, NewUrls, begin_generation,
    record::{AutoRemoval, NODE_NAME_CLAIM, NodeRole, Preset, RuleResult},
};
use types::{KeyDomain, NodeId, UnixMillis};

use super::support::{LEADER, match_rule, rule_ref, shop};
use crate::{
    fixture::{Fixture, hash, new_node, operator},
    generations::{generation_plan, signature},
};

#[test]
fn new_urls_reach_edges_and_keep_the_rules() {
    let mut fixture = Fixture::with_issuers();
    fixture.add_rule(Preset::Kubernetes, "/sub", RuleResult::Consumer(shop()));
    let issuer = rule_ref(Preset::Kubernetes).issuer;
    let set_urls = |fixture: &mut Fixture, others: &[&str]| {
        let others = others.iter().map(|url| (*url).to_owned()).collect();
        let edits = vec![IssuerEdit::Urls(NewUrls { url: "https://new".into(), others, published: None })];
        assert_eq!(
            fixture.attempt(operator("root"), CommandBody::EditIssuer { issuer: issuer.clone(), edits }),
            "done"
        );
    };
    let is_accepted =
        |fixture: &Fixture, url| fixture.follower.trusted_issuers().unwrap().iter().any(|one| one.has_url(url));

    set_urls(&mut fixture, &["https://old"]);
    assert!(is_accepted(&fixture, "https://new") && is_accepted(&fixture, "https://old"));

    let edition = fixture.follower.issuers_edition().unwrap();
    set_urls(&mut fixture, &[]);
    assert!(is_accepted(&fixture, "https://new") && !is_accepted(&fixture, "https://old"));
    assert_ne!(fixture.follower.issuers_edition().unwrap(), edition, "edges drop the tokens that they have cached");
    assert_eq!(fixture.follower.lookup_rules(&issuer).unwrap().len(), 1);
}

#[test]
fn kubernetes_node_is_known_until_the_edge_leaves_or_a_restore() {
    let mut fixture = Fixture::with_issuers();
    fixture.add_rule(Preset::Kubernetes, "/sub", RuleResult::Edge([KeyDomain::global()].into()));
    let mut matched = match_rule(&fixture.state, Preset::Kubernetes);
    matched.claims.insert(NODE_NAME_CLAIM.into(), "worker.1".into());
    let issuer = matched.rule.issuer.clone();

    let node = new_node(3, "worker-1", NodeRole::Edge);
    let enrol = Box::new(EnrolNode { token: hash("jti"), node, envelopes: vec![], authority: None, signer_set: None });
    let expires = UnixMillis::new(fixture.clock + 600_000);
    let admission = Box::new(Admission { matched, machine: hash("uid"), expires });
    assert_eq!(fixture.attempt(LEADER, CommandBody::AdmitEdge { admission, enrol }), "done");

    // Neither an edge without a machine nor one of another cluster can be claimed.
    let node = NodeId::new(3);
    let edges = [NodeId::new(2), node].map(|node| (node, "other".to_owned())).into();
    fixture.attempt(LEADER, CommandBody::NoteKubernetesNodes { issuer: "other".parse().unwrap(), edges });
    let removal = AutoRemoval::NodeDeleted { issuer, name: "worker.1".into() };
    assert_eq!(fixture.state.list_auto_removals().unwrap(), [(node, removal)]);

    let restored = begin_generation(&fixture.state, &generation_plan(), signature).unwrap().state;
    assert_eq!(restored.find_untracked_machine(node), Ok(Some(hash("uid"))));

    fixture.root(CommandBody::RemoveNode { node }).result.unwrap();
    assert_eq!(fixture.state.list_auto_removals().unwrap(), []);
}
