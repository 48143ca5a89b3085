//! The `[[peer]]` and `[[unit]]` rules of the configuration. A node replaces them while it serves.

use lookup::{Authenticator, LocalUserRule, PeerPattern};
use runtime::config::{ConsumerPattern, PeerRule, UnitRule};
use tokio::sync::watch;

/// The rules in force. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    authenticator: Authenticator,
    units: watch::Sender<Vec<UnitRule>>,
}

impl Rules {
    pub fn new(peers: &[PeerRule], units: &[UnitRule]) -> Self {
        Self { authenticator: Authenticator::new(convert_peers(peers)), units: watch::Sender::new(units.to_vec()) }
    }

    /// Puts other rules in force, also for connections and watches that are open.
    pub fn replace(&self, peers: &[PeerRule], units: &[UnitRule]) {
        self.authenticator.replace_rules(convert_peers(peers));
        self.units.send_replace(units.to_vec());
    }

    /// Returns an authenticator that accepts certificates, tokens, and uids by the rules in force.
    pub fn authenticator(&self) -> Authenticator {
        self.authenticator.clone()
    }

    pub(crate) fn find_unit(&self, unit: &str) -> Option<UnitRule> {
        self.units.borrow().iter().find(|rule| rule.is_for(unit)).cloned()
    }

    pub(crate) fn watch_units(&self) -> watch::Receiver<Vec<UnitRule>> {
        self.units.subscribe()
    }
}

fn convert_peers(peers: &[PeerRule]) -> Vec<LocalUserRule> {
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
    rules.collect()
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
            let rule = PeerRule { uid: 1000, account: own, consumers: patterns.iter().map(|text| text.parse().unwrap()).collect() };
            let ConsumerRef { kind, name, .. } = ConsumerRef::parse(account, consumer).unwrap();
            let wanted = ConsumerTarget { account: Some(IdOrName { id: Some(account), name: None }), kind, name };
            let caller = Rules::new(&[rule], &[]).authenticator().verify_caller(
                &ProvenPeer { uid: Some(uid), ..ProvenPeer::default() },
                None,
                Some(wanted),
            );
            assert_eq!(caller.is_ok(), allowed, "{patterns:?} {uid} {consumer}");
        }
    }
}
