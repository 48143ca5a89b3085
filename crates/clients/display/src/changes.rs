//! Describes the rows of a plan, and the changes in an app's history.

use types::escape_invisible;
use wire::v1::{self, ChangeAction, ChangeCause};

use crate::{format_position, format_scopes};

/// Explains the actions for which a plan has not compared the values.
pub const REWRITE_NOTE: &str = "a value that you may not read is not compared: it is rewritten even if it is equal, and \
                                its readers see a change";

pub const fn name_action(action: ChangeAction) -> &'static str {
    match action {
        ChangeAction::Added => "added",
        ChangeAction::Changed => "changed",
        ChangeAction::Removed => "removed",
        ChangeAction::Unchanged => "unchanged",
        ChangeAction::Rewritten => "rewritten",
        ChangeAction::Set => "set",
        ChangeAction::Unspecified => "unknown",
    }
}

pub fn name_secret(row: &v1::SecretChange) -> &str {
    if row.name.is_empty() { "(destroyed)" } else { &row.name }
}

/// Counts the rows that do something.
pub fn count_changes(plan: &v1::ChangePlan) -> usize {
    plan.changes.iter().filter(|row| row.action() != ChangeAction::Unchanged).count()
}

/// Describes a row before and after: a plain value in quotes, or else its version. A side is `None` if there is no
/// secret. Long values begin shortly before their first difference.
pub fn describe_sides(row: &v1::SecretChange, characters_max: usize) -> [Option<String>; 2] {
    let [old, new] = [&row.old_value, &row.new_value].map(|value| value.as_deref().map(String::from_utf8_lossy));
    let common = match (&old, &new) {
        (Some(old), Some(new)) if old != new => {
            old.chars().zip(new.chars()).take_while(|(old, new)| old == new).count()
        }
        _ => 0,
    };
    let skipped = if common < characters_max { 0 } else { common - characters_max / 2 };

    [(row.old_version, old), (row.new_version, new)].map(|(version, text)| {
        let Some(text) = text else { return (version > 0).then(|| format!("v{version}")) };
        let shown: String = text.chars().skip(skipped).take(characters_max).collect();
        let [start, end] =
            [skipped > 0, text.chars().count() > skipped + characters_max].map(|is_cut| if is_cut { "…" } else { "" });
        Some(format!("\"{start}{}{end}\"", escape_invisible(&shown)))
    })
}

/// Lists what a row's versions and values do not show.
pub fn list_remarks(row: &v1::SecretChange) -> Vec<String> {
    let mut remarks = Vec::new();
    if let (Some(old), Some(new)) = (&row.old_scopes, &row.new_scopes) {
        remarks.push(format!("scopes {} -> {}", format_scopes(&old.scopes, false), format_scopes(&new.scopes, false)));
    }
    if row.shared {
        let is_unchanged = row.action() == ChangeAction::Unchanged;
        remarks.push(if is_unchanged { "shared" } else { "overrides a shared value" }.to_owned());
    }
    if row.staged {
        remarks.push("by a rollout".to_owned());
    }
    remarks
}

/// Names who has made a change, and who has approved it.
pub fn describe_author(change: &v1::AppChange) -> String {
    let author = if change.author.is_empty() { "the cluster" } else { name_person(&change.author) };
    match &change.approved_by[..] {
        [] => author.to_owned(),
        approvers => format!("{author}, approved by {}", name_people(approvers)),
    }
}

/// Shortens the name of a login to its label, such as an e-mail address.
pub fn name_person(principal: &str) -> &str {
    types::PrincipalName::split_label(principal).map_or(principal, |(label, _)| label)
}

pub fn name_people(principals: &[String]) -> String {
    Vec::from_iter(principals.iter().map(|principal| name_person(principal))).join(", ")
}

pub fn name_proposal_state(proposal: &v1::Proposal) -> String {
    if proposal.outdated {
        return "outdated".to_owned();
    }
    proposal.state().as_str_name().trim_start_matches("PROPOSAL_STATE_").to_ascii_lowercase()
}

/// Says whose approval a proposal still needs. Empty if it waits for nobody.
pub fn name_awaited(proposal: &v1::Proposal) -> String {
    match &proposal.waiting_for[..] {
        _ if proposal.outdated => String::new(),
        [first, second] if proposal.needs_several => format!("{first} and {second}"),
        all @ [_, _, ..] if proposal.needs_several => format!("at least two of {}", all.join(", ")),
        all => all.join(" or "),
    }
}

/// Says what kind of change it is, and where. Empty for an ordinary write to the app's own store.
pub fn describe_cause(change: &v1::AppChange) -> String {
    let cause = match change.cause() {
        ChangeCause::Write | ChangeCause::Unspecified => String::new(),
        ChangeCause::Rotation => "rotation".to_owned(),
        ChangeCause::Rollout => "rollout stopped".to_owned(),
        ChangeCause::Rollback => format!("reverts {}", format_position(change.reverted)),
        ChangeCause::Promotion if change.promoted_from.is_empty() => "promoted".to_owned(),
        ChangeCause::Promotion => format!("promoted from {}", change.promoted_from),
    };
    if change.shared_store.is_empty() {
        return cause;
    }
    format!("{cause} in the store {}", change.shared_store).trim_start().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_show_their_first_difference() {
        let [old_value, new_value] = ["0123456789A", "0123456789BCDEF"].map(|value| Some(value.into()));
        let row = v1::SecretChange { old_value, new_value, ..Default::default() };
        assert_eq!(describe_sides(&row, 4).map(Option::unwrap), ["\"…89A\"", "\"…89BC…\""]);
    }
}
