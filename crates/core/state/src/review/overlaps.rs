//! Finds the rules of an issuer that one JWT can match. Its holder can ask for any of them, and otherwise gets the first
//! by name. So a new rule can change what the jobs of an old one get.

use types::IssuerName;

use crate::{
    RecordError, RuleRef, State,
    apply::is_groups_claim,
    record::{Claims, RuleRecord, RuleResult},
};

pub struct RuleOverlaps {
    /// In the order in which a login chooses among them.
    rules: Vec<(RuleRef, RuleRecord)>,
}

impl RuleOverlaps {
    pub fn read(state: &State, issuer: &IssuerName) -> Result<Self, RecordError> {
        let mut rules = state.rules_of(issuer)?;
        // With `all_rules`, logins are meant to add up.
        if state.issuer_options(issuer)?.all_rules {
            rules.retain(|(_, rule)| !matches!(rule.result, RuleResult::Login(_)));
        }
        Ok(Self { rules })
    }

    pub fn rules(&self) -> &[(RuleRef, RuleRecord)] {
        &self.rules
    }

    /// Lists the rules that give something else than `rule` to some JWT that it matches.
    pub fn list_rivals<'a>(&'a self, rule: &'a RuleRecord) -> impl Iterator<Item = &'a (RuleRef, RuleRecord)> {
        let is_rival =
            |other: &RuleRecord| compete(&rule.result, &other.result) && can_both_match(&rule.claims, &other.claims);
        self.rules.iter().filter(move |(_, other)| is_rival(other))
    }
}

/// A JWT has one purpose, so only results of the same kind compete.
fn compete(one: &RuleResult, other: &RuleResult) -> bool {
    match (one, other) {
        (RuleResult::Login(one), RuleResult::Login(other)) => one.member != other.member,
        (RuleResult::Consumer(_), RuleResult::Consumer(_)) | (RuleResult::Edge(_), RuleResult::Edge(_)) => one != other,
        _ => false,
    }
}

/// Only a claim that both rules require can tell them apart, and not even that if a JWT can have several values.
fn can_both_match(one: &Claims, other: &Claims) -> bool {
    let covers = |pattern: &str, value: &str| pattern.strip_suffix('*').is_some_and(|prefix| value.starts_with(prefix));
    let agrees = |value: &String, rival: &String| value == rival || covers(value, rival) || covers(rival, value);
    one.iter()
        .all(|(name, value)| is_groups_claim(name, true) || other.get(name).is_none_or(|rival| agrees(value, rival)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_overlap_unless_a_common_claim_differs() {
        let parse = |text: &str| -> Claims {
            text.split(' ')
                .filter_map(|claim| claim.split_once('='))
                .map(|(name, value)| (name.into(), value.into()))
                .collect()
        };
        for (one, other, overlap) in [
            ("id=1 ref=main", "id=1 event=push", true),
            ("id=1", "owner=2", true),
            ("id=1 ref=main", "id=2 ref=main", false),
            ("ref=release/*", "ref=release/1", true),
            ("ref=release/*", "ref=rel*", true),
            ("ref=release/*", "ref=release", false),
            ("ref=release/*", "ref=tags/*", false),
            ("/groups=ci", "/groups=ops", true),
        ] {
            assert_eq!(can_both_match(&parse(one), &parse(other)), overlap, "{one} and {other}");
            assert_eq!(can_both_match(&parse(other), &parse(one)), overlap, "{other} and {one}");
        }
    }
}
