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

/// Describes one side of a change: a plain value in quotes, or else its version. Returns `None` if there is no secret.
pub fn describe_side(version: u64, value: Option<&[u8]>, characters_max: usize) -> Option<String> {
    let Some(value) = value else { return (version > 0).then(|| format!("v{version}")) };
    let text = String::from_utf8_lossy(value);
    let shown: String = text.chars().take(characters_max).collect();
    let more = if shown.len() < text.len() { "…" } else { "" };
    Some(format!("\"{}{more}\"", escape_invisible(&shown)))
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

pub fn describe_author(change: &v1::AppChange) -> &str {
    if change.author.is_empty() {
        return "the cluster";
    }
    types::PrincipalName::split_label(&change.author).map_or(&change.author, |(label, _)| label)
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
