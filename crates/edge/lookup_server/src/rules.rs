//! The `[[peer]]` and `[[unit]]` rules of the configuration. A node replaces them while it serves.

use std::{sync::Arc, time::Duration};

use lookup::{Authenticator, LocalUserRule, PeerPattern};
use parking_lot::Mutex;
use runtime::config::{ConsumerPattern, PeerRule, UnitRule};
use seams::Clock;
use tokio::sync::watch;
use types::UnixMillis;

/// The rules in force. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    authenticator: Authenticator,
    units: watch::Sender<Vec<UnitRule>>,
    /// The `[[peer]]` rules. A rule has no uid while its user name cannot be resolved.
    peers: Arc<Mutex<Vec<PeerRule>>>,
}

impl Rules {
    pub fn new(peers: &[PeerRule], units: &[UnitRule]) -> Self {
        let rules = Self::default();
        rules.replace(peers, units);
        rules
    }

    /// Replaces the rules, including for open connections and watches.
    pub fn replace(&self, peers: &[PeerRule], units: &[UnitRule]) {
        let resolved = resolve_users(peers);
        for rule in resolved.iter().filter(|rule| rule.uid.is_none()) {
            tracing::warn!(user = rule.user, "a [[peer]] rule names an unknown user; it applies once the user exists");
        }

        self.units.send_replace(units.to_vec());
        let mut peers = self.peers.lock();
        self.authenticator.replace_rules(convert_peers(&resolved));
        *peers = resolved;
    }

    /// Keeps trying to resolve unknown user names, because users from a directory service such as LDAP may appear only
    /// after the node has started.
    pub(crate) async fn retry_unknown_users(self, clock: Arc<dyn Clock>) {
        let mut reloads = self.authenticator.watch_rules();
        loop {
            let before = self.peers.lock().clone();
            if before.iter().all(|rule| rule.uid.is_some()) {
                let Ok(()) = reloads.changed().await else { return };
                continue;
            }

            clock.sleep(Duration::from_secs(2)).await;
            let Ok((after, before)) = tokio::task::spawn_blocking(move || (resolve_users(&before), before)).await
            else {
                return;
            };

            // Discard the result if a reload has replaced the rules meanwhile.
            let mut peers = self.peers.lock();
            if *peers == before && after != before {
                tracing::info!("found a user that a [[peer]] rule names");
                self.authenticator.replace_rules(convert_peers(&after));
                *peers = after;
            }
        }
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

fn resolve_users(peers: &[PeerRule]) -> Vec<PeerRule> {
    peers.iter().map(|rule| PeerRule { uid: rule.find_uid(), ..rule.clone() }).collect()
}

fn convert_peers(peers: &[PeerRule]) -> Vec<LocalUserRule> {
    let mut rules = Vec::new();
    for rule in peers {
        let Some(uid) = rule.uid else { continue };
        for pattern in &rule.consumers {
            let pattern = match pattern {
                ConsumerPattern::Any => PeerPattern::Any,
                ConsumerPattern::Kind(_) if rule.uploaded_only => PeerPattern::UploadedWorkers,
                ConsumerPattern::Kind(kind) => PeerPattern::Kind(*kind),
                ConsumerPattern::One(kind, name) => PeerPattern::One(*kind, name.clone()),
            };
            rules.push(LocalUserRule {
                uid,
                account: rule.account,
                pattern,
                created: rule.created.map(UnixMillis::new),
            });
        }
    }
    rules
}
