//! This module converts the `[[peer]]` rules of the configuration.

use lookup::{Authenticator, LocalUserRule, PeerPattern};
use runtime::config::{self, ConsumerPattern};

/// Creates an authenticator that accepts certificates, tokens, and uids by these rules.
pub fn authenticator(peers: &[config::PeerRule]) -> Authenticator {
    let rules = peers.iter().flat_map(|rule| {
        rule.consumers.iter().map(|pattern| {
            let pattern = match pattern {
                ConsumerPattern::Any => PeerPattern::Any,
                ConsumerPattern::Kind(kind) => PeerPattern::Kind(*kind),
                ConsumerPattern::One(kind, name) => PeerPattern::One(*kind, name.clone()),
            };
            LocalUserRule { uid: rule.uid, account: rule.account, pattern }
        })
    });
    Authenticator::new(rules.collect())
}

#[cfg(test)]
mod tests {
    use lookup::{ConsumerTarget, ProvenPeer};
    use types::{AccountId, ConsumerRef};
    use wire::parse::IdOrName;

    use super::*;

    #[test]
    fn peer_rule_needs_uid_account_and_a_pattern_that_fits() {
        let (own, other) = (AccountId::from_bytes([7; 16]), AccountId::from_bytes([8; 16]));
        let cases: [(&[&str], _, _, _, _); 8] = [
            (&["*"], 1000, own, "worker/web", true),
            (&["*"], 0, own, "worker/web", false),
            (&["*"], 1000, other, "worker/web", false),
            (&["worker/*"], 1000, own, "worker/web", true),
            (&["worker/*"], 1000, own, "gateway/web", false),
            (&["gateway/a", "worker/web"], 1000, own, "worker/web", true),
            (&["worker/web"], 1000, own, "worker/web2", false),
            (&[], 1000, own, "worker/web", false),
        ];
        for (patterns, uid, account, consumer, allowed) in cases {
            let rule = config::PeerRule { uid: 1000, account: own, consumers: patterns.iter().map(|text| text.parse().unwrap()).collect() };
            let ConsumerRef { kind, name, .. } = ConsumerRef::parse(account, consumer).unwrap();
            let wanted = ConsumerTarget { account: Some(IdOrName { id: Some(account), name: None }), kind, name };
            let caller = authenticator(&[rule]).verify_caller(&ProvenPeer { uid: Some(uid), ..ProvenPeer::default() }, None, Some(wanted));
            assert_eq!(caller.is_ok(), allowed, "{patterns:?} {uid} {consumer}");
        }
    }
}
