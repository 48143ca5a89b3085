//! Compares the claims of a token with a rule. A value is exact, or a prefix that ends in `*`.

use serde_json::Value;
use state::{
    RuleRef,
    record::{RuleRecord, RuleResult, name_claim},
};

use crate::token::{Purpose, SignedToken, ValidToken, show};

const EVENT: &str = "/event_name";
/// GitHub runs this event for a stranger's pull request, with the claims of the base branch.
const STRANGERS_EVENT: &str = "pull_request_target";

/// The first reason why a rule does not match. It tells what the rule asks for, so only administrators may see it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("the rule requires the audience for {}", .0.name())]
    Purpose(Purpose),
    #[error("the token has no claim {name}")]
    Missing { name: String },
    #[error("{name} is {got}, but the rule requires \"{wanted}\"")]
    Differs { name: String, got: String, wanted: String },
    #[error("event_name is \"pull_request_target\", which a rule must allow explicitly")]
    StrangersEvent,
}

impl SignedToken {
    /// Compares a rule of the token's issuer. `purpose` is none if the token is for no purpose of this cluster.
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
            let name = || name_claim(pointer).to_owned();
            match self.claims.pointer(pointer) {
                None => return Some(Mismatch::Missing { name: name() }),
                Some(Value::Array(all)) if all.iter().any(|one| is_equal(one, wanted)) => {}
                Some(got) if is_equal(got, wanted) => {}
                Some(got) => {
                    return Some(Mismatch::Differs { name: name(), got: show(&got.to_string()), wanted: show(wanted) });
                }
            }
        }
        let is_strangers = self.claims.pointer(EVENT).is_some_and(|event| is_equal(event, STRANGERS_EVENT));
        (is_strangers && rule.claims.get(EVENT).is_none_or(|event| event != STRANGERS_EVENT))
            .then_some(Mismatch::StrangersEvent)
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

/// Numbers and booleans count as their text, because issuers differ in how they send ids and flags.
fn is_equal(got: &Value, wanted: &str) -> bool {
    match got {
        Value::String(text) => wanted.strip_suffix('*').map_or(text == wanted, |prefix| text.starts_with(prefix)),
        Value::Number(number) => number.to_string().as_str() == wanted,
        Value::Bool(flag) => wanted.parse::<bool>() == Ok(*flag),
        Value::Null | Value::Array(_) | Value::Object(_) => false,
    }
}
