//! Runs `app history` and `app rollback`, and shows a plan for review.

use cli_core::{AppRollback, Failure, Output, ReviewArgs, Session};
use client::Client;
use display::{
    changes::{
        REWRITE_NOTE, count_changes, describe_author, describe_cause, describe_sides, list_remarks, name_action,
        name_secret,
    },
    format_position, format_time, non_empty,
};
use serde::Serialize;
use types::{Position, escape_invisible};
use wire::v1::{self, ChangeAction, ChangeCause};

use crate::commands::deletion;

/// Two such values fit one row of a table.
const CHARACTERS_SHOWN: usize = 24;

#[derive(Serialize)]
struct ChangeJson {
    change: String,
    time: String,
    author: Option<String>,
    approved_by: Vec<String>,
    cause: &'static str,
    reverts: Option<String>,
    promoted_from: Option<String>,
    shared_store: Option<String>,
    variables: Vec<VariableJson>,
}

#[derive(Serialize)]
pub(crate) struct VariableJson {
    name: Option<String>,
    action: &'static str,
    old_version: Option<u64>,
    new_version: Option<u64>,
    plain: bool,
    old_value: Option<String>,
    new_value: Option<String>,
    values_cut: bool,
    remarks: Vec<String>,
}

#[derive(Serialize)]
struct PlanJson {
    /// The id of the new change, unless nothing was changed.
    change: Option<String>,
    variables: Vec<VariableJson>,
}

impl From<&v1::SecretChange> for VariableJson {
    fn from(row: &v1::SecretChange) -> Self {
        let to_text = |value: &Option<Vec<u8>>| value.as_ref().map(|value| String::from_utf8_lossy(value).into_owned());
        let present = |version: u64| (version > 0).then_some(version);
        Self {
            name: non_empty(row.name.clone()),
            action: name_action(row.action()),
            old_version: present(row.old_version),
            new_version: present(row.new_version),
            plain: row.plain,
            old_value: to_text(&row.old_value),
            new_value: to_text(&row.new_value),
            values_cut: row.values_cut,
            remarks: list_remarks(row),
        }
    }
}

impl From<&v1::AppChange> for ChangeJson {
    fn from(change: &v1::AppChange) -> Self {
        let cause = match change.cause() {
            ChangeCause::Write => "write",
            ChangeCause::Rotation => "rotation",
            ChangeCause::Rollout => "rollout",
            ChangeCause::Rollback => "rollback",
            ChangeCause::Promotion => "promotion",
            ChangeCause::Unspecified => "unknown",
        };
        Self {
            change: format_position(change.id),
            time: format_time(change.time_ms),
            author: non_empty(change.author.clone()),
            approved_by: change.approved_by.clone(),
            cause,
            reverts: change.reverted.map(|reverted| Position::from(reverted).to_string()),
            promoted_from: non_empty(change.promoted_from.clone()),
            shared_store: non_empty(change.shared_store.clone()),
            variables: change.variables.iter().map(Into::into).collect(),
        }
    }
}

pub(super) async fn list(session: &Session, app: &str) -> Result<(), Failure> {
    let client = session.control()?;
    let mut request = v1::ListAppHistoryRequest { consumer: Some(session.consumer(app)?), before: None };

    let mut changes = Vec::new();
    let is_incomplete = loop {
        let page = client.list_app_history(request.clone()).await?;
        changes.extend(page.changes);
        request.before = changes.last().and_then(|change| change.id);
        if !page.more {
            break page.incomplete;
        }
    };

    let out = session.out;
    if out.is_json() {
        out.json(&Vec::from_iter(changes.iter().map(ChangeJson::from)))?;
    } else if changes.is_empty() {
        out.say(&format!("no change to {app} is recorded"));
    } else {
        changes.iter().try_for_each(|change| print_change(out, change))?;
    }
    if is_incomplete {
        out.say("older changes were dropped: the audit log may still have them");
    }
    Ok(())
}

fn describe_heading(change: &v1::AppChange) -> String {
    let author = escape_invisible(&describe_author(change)).into_owned();
    let heading = format!(
        "{}  {}  {author}  {}",
        format_position(change.id),
        format_time(change.time_ms),
        describe_cause(change)
    );
    heading.trim_end().to_owned()
}

fn print_change(out: Output, change: &v1::AppChange) -> Result<(), Failure> {
    out.line(&describe_heading(change))?;
    print_variables(out, &change.variables)?;
    out.line("")
}

pub(crate) fn print_variables(out: Output, rows: &[v1::SecretChange]) -> Result<(), Failure> {
    let width = rows.iter().map(|row| name_secret(row).len()).max().unwrap_or_default();
    for row in rows {
        let mut sides = Vec::from_iter(describe_sides(row, CHARACTERS_SHOWN).into_iter().flatten());
        if row.old_version == row.new_version {
            sides.truncate(1);
        }

        let details = [vec![sides.join(" -> ")], list_remarks(row)].concat();
        let details = Vec::from_iter(details.into_iter().filter(|detail| !detail.is_empty())).join(", ");
        out.line(format!("  {:9}  {:width$}  {details}", name_action(row.action()), name_secret(row)).trim_end())?;
    }
    Ok(())
}

/// Shows a plan, and returns whether to carry it out. In a terminal, the user confirms that.
pub(super) async fn review_plan(
    session: &Session,
    client: &Client,
    review: &ReviewArgs,
    plan: &v1::ChangePlan,
    app: &str,
) -> Result<bool, Failure> {
    let out = session.out;
    if !out.is_json() {
        print_variables(out, &plan.changes)?;
    }
    if plan.changes.iter().any(|row| row.action() == ChangeAction::Rewritten) {
        out.say(REWRITE_NOTE);
    }

    let count = count_changes(plan);
    if review.dry_run || count == 0 {
        out.say(if count == 0 { "there is nothing to change" } else { "nothing was changed: this was a dry run" });

        // An earlier run may have made the change, and failed in its wait.
        let needs_receipt = review.wait && !review.dry_run;
        if !needs_receipt {
            print_outcome(out, plan, None)?;
        }
        return Ok(needs_receipt);
    }

    let what = format!("this changes {count} of the variables of {app}");
    let removed = plan.changes.iter().filter(|row| row.action() == ChangeAction::Removed);
    let removed: Vec<_> = removed.map(|row| row.name.clone()).collect();
    if removed.is_empty() {
        session.prompt_in_terminal(&what, review.yes)?;
    } else {
        let store = find_store(session, client, app).await?;
        deletion::confirm_within_change(session, client, &store, removed, &what, review.yes).await?;
    }
    Ok(true)
}

pub(super) fn print_outcome(out: Output, plan: &v1::ChangePlan, receipt: Option<v1::Receipt>) -> Result<(), Failure> {
    let change = receipt.filter(|_| count_changes(plan) > 0).map(|receipt| format_position(receipt.position));
    if out.is_json() {
        return out.json(&PlanJson { change, variables: plan.changes.iter().map(Into::into).collect() });
    }

    if let Some(change) = change {
        out.say(&format!("saved as the change {change}"));
    }
    Ok(())
}

pub(super) async fn roll_back(session: &Session, arguments: &AppRollback) -> Result<(), Failure> {
    let AppRollback { app, change, review } = arguments;
    let change = change.as_deref().map(str::parse::<Position>).transpose();
    let change = change.map_err(|_| Failure::usage("specify a change from `cinnabar app history`, such as 1.42"))?;

    let client = session.control()?;
    let consumer = Some(session.consumer(app)?);
    let request = v1::RollBackAppRequest { consumer, change: change.map(Into::into), ..Default::default() };
    let planned = client.roll_back_app(v1::RollBackAppRequest { dry_run: true, ..request.clone() }).await?;

    let reverted = planned.reverted.unwrap_or_default();
    let plan = planned.plan.unwrap_or_default();
    session.out.say(&format!("reverting {}", describe_heading(&reverted)));
    if !review_plan(session, &client, review, &plan, app).await? {
        return Ok(());
    }

    let request = v1::RollBackAppRequest { change: reverted.id, base: plan.base.clone(), ..request };
    let receipt = client.roll_back_app(request).await?.receipt;
    print_outcome(session.out, &plan, receipt)?;
    if review.wait {
        session.wait_for_store_if(true, &client, Some(find_store(session, &client, app).await?), receipt).await?;
    }
    Ok(())
}

pub(super) async fn find_store(session: &Session, client: &Client, app: &str) -> Result<v1::StoreRef, Failure> {
    let shown = client.show_app(v1::ShowAppRequest { consumer: Some(session.consumer(app)?) }).await?;
    session.store(&shown.app.unwrap_or_default().store_id)
}
