//! Runs `access`, which reviews access and offboards people.

use cli_core::{AccessCommand, AccessTarget, Failure, Output, Session};
use client::Client;
use display::{
    access::{PROVIDER_NOTE, RELATIONS, describe_entry, describe_incomplete, list_review_notes, sort_entries},
    non_empty, or_dash, time_or_none,
};
use serde::Serialize;
use types::escape_invisible;
use wire::{
    ErrorKind,
    v1::{self, list_access_request::Target},
};

use super::ownership::OwnershipColumns;

#[derive(Serialize)]
struct EntryJson {
    kind: String,
    name: Option<String>,
    token_id: Option<String>,
    account: Option<String>,
    reads: bool,
    changes: bool,
    paths: Vec<String>,
    expires: Option<String>,
    #[serde(flatten)]
    ownership: OwnershipColumns,
    relation: Option<String>,
}

impl From<v1::AccessEntry> for EntryJson {
    fn from(entry: v1::AccessEntry) -> Self {
        Self {
            kind: entry.kind,
            name: non_empty(entry.name),
            token_id: non_empty(entry.token_id),
            account: non_empty(entry.account),
            reads: entry.reads,
            changes: entry.changes,
            paths: entry.paths,
            expires: time_or_none(entry.expires_ms),
            ownership: OwnershipColumns(entry.ownership),
            relation: non_empty(entry.relation),
        }
    }
}

#[derive(Serialize)]
pub(super) struct ReviewJson {
    entries: Vec<EntryJson>,
    hidden: u32,
    nodes: u32,
    stores: Vec<String>,
    former_stores: Vec<String>,
    unknown_creators: u32,
}

impl From<v1::ListAccessReply> for ReviewJson {
    fn from(review: v1::ListAccessReply) -> Self {
        let v1::ListAccessReply { entries, hidden, nodes, stores, former_stores, unknown_creators, .. } = review;
        Self {
            entries: entries.into_iter().map(EntryJson::from).collect(),
            hidden,
            nodes,
            stores,
            former_stores,
            unknown_creators,
        }
    }
}

#[derive(Serialize)]
struct OffboardingJson {
    before: ReviewJson,
    after: ReviewJson,
}

pub(super) async fn run(session: &Session, command: AccessCommand) -> Result<(), Failure> {
    let client = session.control()?;
    match command {
        AccessCommand::List(target) => list(session, &client, target).await,
        AccessCommand::Offboard { person, revoke_created, yes, wait } => {
            let reply = offboard(session, &client, v1::OffboardRequest { person, revoke_created }, yes, wait).await?;
            session.wait_if(wait, &client, reply.receipt).await?;

            describe_incomplete(&reply).map_or(Ok(()), |problem| Err(Failure::failed(problem)))
        }
    }
}

async fn list(session: &Session, client: &Client, target: AccessTarget) -> Result<(), Failure> {
    let target = match target {
        AccessTarget { store: Some(store), .. } => Target::Store(session.store(&store)?),
        AccessTarget { consumer: Some(consumer), .. } => Target::Consumer(session.consumer(&consumer)?),
        AccessTarget { person, .. } => Target::Person(person.unwrap_or_default()),
    };
    let review = fetch_review(client, target.clone()).await?;

    let out = session.out;
    if out.is_json() {
        return out.json(&ReviewJson::from(review));
    }

    if matches!(target, Target::Person(_)) {
        if review.entries.is_empty() {
            out.say("none");
        }
        print_by_relation(out, &review.entries)?;
        print_stores(out, "Stores whose values they can read", &review.stores)?;
        if let Some(former) = display::access::describe_former_stores(&review) {
            out.line(&escape_invisible(&former))?;
        }
    } else {
        print_table(out, &review.entries)?;
        out.line("")?;
        print_stores(out, "Other consumers may read the same values, so also review", &review.stores)?;
    }
    print_notes(out, &review)
}

async fn offboard(
    session: &Session,
    client: &Client,
    request: v1::OffboardRequest,
    yes: bool,
    wait: bool,
) -> Result<v1::OffboardReply, Failure> {
    if session.global.account.is_some() {
        return Err(Failure::usage(
            "offboarding covers every account that you manage: remove --account, and unset CINNABAR_ACCOUNT",
        ));
    }

    // A misspelt name must not look like a completed offboarding.
    let target = Target::Person(request.person.clone());
    let before = fetch_review(client, target.clone()).await?;
    if before.entries.is_empty() && before.hidden == 0 {
        // An earlier run may have removed everything, and then timed out while it waited for an edge.
        if wait {
            session.wait_if(wait, client, client.offboard(request).await?.receipt).await?;
        }
        return Err(Failure::with_kind(
            ErrorKind::NotFound,
            "nothing belongs to this name: it is misspelt, or already offboarded",
        ));
    }

    let out = session.out;
    let preview = if out.is_json() { out.text_on_stderr() } else { out };
    if !(out.is_json() && yes) {
        print_by_relation(preview, &before.entries)?;
        print_stores(preview, "Stores whose values they can read", &before.stores)?;
    }
    let scope = if request.revoke_created { " and the credentials that they created" } else { "" };
    session.confirm(&format!("removing their own access{scope}"), yes)?;

    let reply = client.offboard(request).await?;
    let after = fetch_review(client, target).await?;
    if out.is_json() {
        out.json(&OffboardingJson { before: before.into(), after: after.into() })?;
    } else {
        print_outcome(out, &before, &after)?;
    }
    Ok(reply)
}

fn print_outcome(out: Output, before: &v1::ListAccessReply, after: &v1::ListAccessReply) -> Result<(), Failure> {
    let removed = before.entries.len().saturating_sub(after.entries.len());
    let rest = if after.entries.is_empty() { "" } else { " What remains:" };
    out.line(&format!("\nEntries removed: {removed}.{rest}\n"))?;
    print_by_relation(out, &after.entries)?;

    if after.entries.iter().any(|entry| entry.relation == "created") {
        out.line(
            "The credentials that they created were kept. Roll those that are needed, then repeat with \
             --revoke-created.",
        )?;
    }
    print_stores(out, "Rotate the values that they could read, in", &before.stores)?;
    out.line(PROVIDER_NOTE)?;
    print_notes(out, after)
}

pub(super) async fn fetch_review(client: &Client, target: Target) -> Result<v1::ListAccessReply, client::ClientError> {
    let mut review = v1::ListAccessReply::default();
    loop {
        let page = v1::Page { size: wire::PAGE_MAX as u32, token: review.next_page };
        let mut reply =
            client.list_access(v1::ListAccessRequest { target: Some(target.clone()), page: Some(page) }).await?;
        reply.entries.append(&mut review.entries);
        review = reply;

        if review.next_page.is_empty() {
            sort_entries(&mut review.entries);
            return Ok(review);
        }
    }
}

fn print_by_relation(out: Output, entries: &[v1::AccessEntry]) -> Result<(), Failure> {
    for (relation, heading) in RELATIONS {
        let related: Vec<_> = entries.iter().filter(|entry| entry.relation == relation).cloned().collect();
        if !related.is_empty() {
            out.line(&format!("{heading}:"))?;
            print_table(out, &related)?;
            out.line("")?;
        }
    }
    Ok(())
}

pub(super) fn print_table(out: Output, entries: &[v1::AccessEntry]) -> Result<(), Failure> {
    let rows: Vec<_> = entries.iter().map(format_row).collect();
    out.rows(&["kind", "name", "can", "through", "created by", "last used", "token id"], &rows, Vec::clone)
}

fn format_row(entry: &v1::AccessEntry) -> Vec<String> {
    let cells = describe_entry(entry);
    vec![
        entry.kind.clone(),
        cells.name,
        cells.ability.to_owned(),
        or_dash(&entry.paths.join(", ")),
        cells.creator,
        cells.last_use,
        or_dash(&entry.token_id),
    ]
}

fn print_stores(out: Output, label: &str, stores: &[String]) -> Result<(), Failure> {
    if stores.is_empty() {
        return Ok(());
    }
    out.line(&format!("{label}: {}", escape_invisible(&stores.join(", "))))
}

fn print_notes(out: Output, review: &v1::ListAccessReply) -> Result<(), Failure> {
    list_review_notes(review).iter().try_for_each(|note| out.line(note))
}
