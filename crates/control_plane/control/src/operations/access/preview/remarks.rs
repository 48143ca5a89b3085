//! Adds to each step what only the whole plan shows: a later step may remove what an earlier one leaves behind.

use std::collections::{BTreeMap, btree_map::Entry};

use state::{
    CommandBody,
    review::{AccessEntry, RuleOverlaps},
};
use types::IssuerName;
use wire::v1;

use super::{TriedStep, outcome::Outcome, usage};
use crate::{
    cluster::{holders::Use, issuers::overlaps::describe_overlap},
    error::ApiError,
    operations::access::left_behind::Removed,
};

/// Beyond this, a warning is replaced by a short one, so that the reply stays within the size that clients accept.
const WARNINGS_BYTES_MAX: usize = 256 << 10;

pub(super) fn complete_previews(
    outcome: &Outcome<'_>,
    steps: Vec<TriedStep>,
) -> Result<Vec<v1::StepPreview>, ApiError> {
    let mut warner = Warner { outcome, access: None, overlaps: BTreeMap::new() };
    let mut bytes = 0;
    let mut previews = Vec::new();

    for TriedStep { mut preview, command } in steps {
        if let Some(CommandBody::DeleteConsumer { consumer }) = &command
            && consumer.account == outcome.account
        {
            preview.in_use = match usage::judge_use(outcome, consumer)? {
                Use::Used(reason) | Use::Unknown(reason) => reason,
                Use::Unused => String::new(),
            };
        }
        if let Some(command) = &command
            && let Some(warning) = warner.find_warning(command)?
        {
            bytes += warning.len();
            preview.warnings.push(if bytes > WARNINGS_BYTES_MAX {
                "a warning did not fit".to_owned()
            } else {
                warning
            });
        }
        previews.push(preview);
    }
    Ok(previews)
}

/// Reads what several steps need only once.
struct Warner<'a> {
    outcome: &'a Outcome<'a>,
    access: Option<Vec<AccessEntry>>,
    overlaps: BTreeMap<IssuerName, RuleOverlaps>,
}

impl Warner<'_> {
    fn find_warning(&mut self, command: &CommandBody) -> Result<Option<String>, ApiError> {
        let Outcome { before, after, caller, now, .. } = *self.outcome;
        if let CommandBody::CreateRule { rule, .. } = command {
            let overlaps = match self.overlaps.entry(rule.issuer.clone()) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(vacant) => vacant.insert(RuleOverlaps::read(after, &rule.issuer)?),
            };
            return Ok(describe_overlap(overlaps, rule));
        }

        let Some(removed) = Removed::find(before, command)? else { return Ok(None) };
        let access = match &mut self.access {
            Some(known) => known,
            unknown => unknown.insert(after.list_access(now)?),
        };
        removed.describe_remains(after, access, caller, now)
    }
}
