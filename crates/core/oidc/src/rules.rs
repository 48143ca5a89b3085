//! Compares the claims of a token with a rule. A value is exact, or a prefix that ends in `*`.

use serde_json::Value;
use state::{
    RuleRef,
    record::{RuleRecord, RuleResult, claim_display_name},
};

use crate::token::{Purpose, SignedToken, ValidToken, sanitize};

const EVENT: &str = "/event_name";
/// The GitHub Actions event that runs for untrusted pull requests but carries the base branch's claims. A token from
/// this event matches a rule only if the rule names the event explicitly.
const UNTRUSTED_EVENT: &str = "pull_request_target";

/// The first reason why a rule does not match. It reveals what the rule requires, so only administrators may see it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("the rule requires the audience for {}", .0.name())]
    Purpose(Purpose),
    #[error("the token has no claim {name}")]
    Missing { name: String },
    #[error("{name} is {got}, but the rule requires \"{wanted}\"")]
    Differs { name: String, got: String, wanted: String },
    #[error("event_name is \"pull_request_target\", which a rule must allow explicitly")]
    UntrustedEvent,
}

impl SignedToken {
    /// Compares the token with one of its issuer's rules. `purpose` is `None` if the token's audience is not for this
    /// cluster.
    pub fn find_mismatch(&self, purpose: Option<Purpose>, rule: &RuleRecord) -> Option<Mismatch> {
        let needed = match rule.result {
            RuleResult::Login(_) => Purpose::Login,
            RuleResult::Consumer(_) => Purpose::Lookup,
            RuleResult::Edge(_) => Purpose::Admission,
        };
        if purpose != Some(needed) {
            return Some(Mismatch::Purpose(needed));
        }

        for (pointer, wanted) in &rule.claims {
            let name = || claim_display_name(pointer).to_owned();
            match self.claims.pointer(pointer) {
                None => return Some(Mismatch::Missing { name: name() }),
                Some(Value::Array(all)) if all.iter().any(|item| claim_matches(item, wanted)) => {}
                Some(got) if claim_matches(got, wanted) => {}
                Some(got) => {
                    return Some(Mismatch::Differs {
                        name: name(),
                        got: sanitize(&got.to_string()),
                        wanted: sanitize(wanted),
                    });
                }
            }
        }

        let is_untrusted = self.claims.pointer(EVENT).is_some_and(|event| claim_matches(event, UNTRUSTED_EVENT));
        if is_untrusted && rule.claims.get(EVENT).is_none_or(|event| event != UNTRUSTED_EVENT) {
            return Some(Mismatch::UntrustedEvent);
        }
        None
    }
}

impl ValidToken {
    /// Keeps the rules that the token matches.
    pub fn select_rules(&self, mut rules: Vec<(RuleRef, RuleRecord)>) -> Vec<(RuleRef, RuleRecord)> {
        rules.retain(|(rule, record)| {
            rule.issuer == self.issuer && self.find_mismatch(Some(self.purpose), record).is_none()
        });
        rules
    }
}

/// Numbers and booleans are compared as text, because issuers differ in how they send ids and flags.
fn claim_matches(got: &Value, wanted: &str) -> bool {
    match got {
        Value::String(text) => wanted.strip_suffix('*').map_or(text == wanted, |prefix| text.starts_with(prefix)),
        Value::Number(number) => number.to_string().as_str() == wanted,
        Value::Bool(flag) => wanted.parse::<bool>() == Ok(*flag),
        Value::Null | Value::Array(_) | Value::Object(_) => false,
    }
}
