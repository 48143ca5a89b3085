//! Compares the claims of a token with a rule. A value is exact, or a prefix that ends in `*`.

use serde_json::Value;
use state::{
    RuleRef,
    record::{RuleRecord, RuleResult, claim_display_name},
};

use crate::token::{Purpose, SignedToken, ValidToken, sanitize};

/// Claims with values that mean "this job may run code from a pull request", although its other claims name a trusted
/// branch. Such a token matches only a rule that requires exactly that value.
const UNTRUSTED_EVENTS: [(&str, &str); 3] = [
    ("/event_name", "pull_request_target"),
    (PIPELINE_SOURCE, "merge_request_event"),
    (PIPELINE_SOURCE, "external_pull_request_event"),
];
/// Only GitLab's tokens have this claim.
const PIPELINE_SOURCE: &str = "/pipeline_source";
const REF_PROTECTED: &str = "/ref_protected";
/// GitLab's claims that can name a branch or tag.
const REF_CLAIMS: [&str; 4] = ["/ref", "/ref_path", "/sub", "/ci_config_ref_uri"];

/// The first reason why a rule does not match. It reveals what the rule requires, so only administrators may see it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("the rule requires the audience for {}", .0.name())]
    Purpose(Purpose),
    #[error("the token has no claim {name}")]
    Missing { name: String },
    #[error("{name} is {got}, but the rule requires \"{wanted}\"")]
    Differs { name: String, got: String, wanted: String },
    #[error("{name} is \"{event}\", which a rule must allow explicitly")]
    UntrustedEvent { name: String, event: &'static str },
    #[error("the job's ref is not protected: protect it in GitLab, or require ref_protected=false in the rule")]
    UnprotectedRef,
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

        self.find_untrusted_code(rule)
    }

    fn find_untrusted_code(&self, rule: &RuleRecord) -> Option<Mismatch> {
        let has = |pointer, value| self.claims.pointer(pointer).is_some_and(|got| claim_matches(got, value));
        if let Some((pointer, event)) = UNTRUSTED_EVENTS.into_iter().find(|(pointer, event)| has(pointer, event)) {
            let is_allowed = rule.claims.get(pointer).is_some_and(|wanted| wanted == event);
            return (!is_allowed)
                .then(|| Mismatch::UntrustedEvent { name: claim_display_name(pointer).to_owned(), event });
        }

        // A child of a merge request pipeline has the source `parent_pipeline` and its parent's ref. Only the missing
        // protection tells it from a pipeline of that branch.
        let is_gitlab = self.claims.pointer(PIPELINE_SOURCE).is_some();
        let trusts_ref = REF_CLAIMS.iter().any(|pointer| rule.claims.contains_key(*pointer));
        if is_gitlab && trusts_ref && !rule.claims.contains_key(REF_PROTECTED) && !has(REF_PROTECTED, "true") {
            return Some(Mismatch::UnprotectedRef);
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
