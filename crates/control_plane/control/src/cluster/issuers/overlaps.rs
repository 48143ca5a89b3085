//! Describes rules that one JWT can match together: for whoever creates or plans one, and for `doctor`.

use state::{
    RecordError, RuleRef, State,
    record::{RuleRecord, RuleResult},
    review::RuleOverlaps,
};
use types::join_first;
use wire::v1::FindingKind;

const NAMED_MAX: usize = 3;

pub(crate) fn describe_overlap(overlaps: &RuleOverlaps, rule: &RuleRef) -> Option<String> {
    let (_, record) = overlaps.rules().iter().find(|(name, _)| name == rule)?;
    let rivals: Vec<_> = overlaps.list_rivals(record).collect();
    let (first_rival, _) = rivals.first()?;

    let names: Vec<_> = rivals.iter().map(|(name, record)| name_rule(name, record)).collect();
    Some(format!(
        "a job that matches {} can also match {}. It can then ask for either, and gets {} unless it names one. Give \
         each rule its own value of one claim",
        name_rule(rule, record),
        join_first(&names, NAMED_MAX),
        rule.min(first_rival)
    ))
}

/// Names each rule that an earlier one can take jobs from.
pub(crate) fn list_findings(state: &State) -> Result<Vec<(FindingKind, String)>, RecordError> {
    let mut cases = Vec::new();
    for (issuer, _) in state.issuers()? {
        let overlaps = RuleOverlaps::read(state, &issuer)?;
        for (rule, record) in overlaps.rules() {
            if let Some((first, rival)) = overlaps.list_rivals(record).next()
                && first < rule
            {
                let seen = format!("a job of {} can also match {}", name_rule(rule, record), name_rule(first, rival));
                cases.push((FindingKind::RulesOverlap, seen));
            }
        }
    }
    Ok(cases)
}

fn name_rule(rule: &RuleRef, record: &RuleRecord) -> String {
    match &record.result {
        // A header holds only ASCII.
        RuleResult::Login(terms) => format!("{rule} (member {})", terms.member.name.as_str().escape_default()),
        RuleResult::Consumer(consumer) => format!("{rule} (consumer {consumer})"),
        RuleResult::Edge(_) => rule.to_string(),
    }
}
