//! Runs `proposal`, and reports the proposal that `--propose` has saved.

use cli_core::{Failure, Global, ProposalCommand, Session};
use client::Client;
use display::{
    changes::{name_awaited, name_people, name_person, name_proposal_state},
    format_position, format_time, non_empty, or_dash,
};
use serde::Serialize;
use types::escape_invisible;
use wire::{
    ErrorKind,
    v1::{self, ProposalState},
};

use super::{
    apps::changes::{VariableJson, print_variables},
    fetch, rollouts,
};

#[derive(Serialize)]
struct ProposalJson {
    id: String,
    state: String,
    proposer: String,
    note: Option<String>,
    created: String,
    expires: String,
    environments: Vec<String>,
    store: Option<String>,
    summary: Vec<String>,
    changes: u32,
    approved_by: Vec<String>,
    rejected_by: Option<String>,
    waiting_for: Vec<String>,
}

impl From<&v1::Proposal> for ProposalJson {
    fn from(proposal: &v1::Proposal) -> Self {
        Self {
            id: proposal.id.clone(),
            state: name_proposal_state(proposal),
            proposer: proposal.proposer.clone(),
            note: non_empty(proposal.note.clone()),
            created: format_time(proposal.created_ms),
            expires: format_time(proposal.expires_ms),
            environments: proposal.environments.clone(),
            store: non_empty(proposal.store.clone()),
            summary: proposal.summary.clone(),
            changes: proposal.changes,
            approved_by: proposal.approved_by.clone(),
            rejected_by: non_empty(proposal.rejected_by.clone()),
            waiting_for: proposal.waiting_for.clone(),
        }
    }
}

#[derive(Serialize)]
struct PlanJson {
    #[serde(flatten)]
    proposal: ProposalJson,
    variables: Vec<VariableJson>,
    obstacle: Option<String>,
}

pub(super) async fn run(session: &Session, command: ProposalCommand) -> Result<(), Failure> {
    let client = session.control()?;
    match command {
        ProposalCommand::Show { id: None, all } => list(session, &client, all).await,
        ProposalCommand::Show { id: Some(id), .. } => {
            print_plan(session, &client.show_proposal(v1::ShowProposalRequest { id }).await?)
        }
        ProposalCommand::Approve { id, yes, wait } => approve(session, &client, id, yes, wait).await,
        ProposalCommand::Reject { id } => {
            let reply = client.decide_proposal(v1::DecideProposalRequest { id, ..Default::default() }).await?;
            print_decision(session, &reply.proposal.unwrap_or_default(), "is rejected")
        }
    }
}

async fn list(session: &Session, client: &Client, all: bool) -> Result<(), Failure> {
    // An approver must not miss a proposal because the context has a default account.
    let account = session.global.account.clone().unwrap_or_default();
    let mut proposals = client.list_proposals(v1::ListProposalsRequest { account }).await?.proposals;
    proposals.retain(|proposal| all || matches!(proposal.state(), ProposalState::Pending | ProposalState::Approved));

    let rows = Vec::from_iter(proposals.iter().map(ProposalJson::from));
    session.out.rows(&["id", "state", "environment", "proposer", "created", "change", "note"], &rows, |row| {
        let more = if row.changes > 1 { format!(" (and {} more)", row.changes - 1) } else { String::new() };
        vec![
            row.id.clone(),
            row.state.clone(),
            row.environments.join(","),
            name_person(&row.proposer).to_owned(),
            row.created.clone(),
            row.summary.first().cloned().unwrap_or_default() + &more,
            or_dash(row.note.as_deref().unwrap_or_default()),
        ]
    })
}

fn print_plan(session: &Session, shown: &v1::ShowProposalReply) -> Result<(), Failure> {
    let out = session.out;
    let proposal = shown.proposal.clone().unwrap_or_default();
    let json = PlanJson {
        proposal: ProposalJson::from(&proposal),
        variables: shown.changes.iter().map(Into::into).collect(),
        obstacle: non_empty(shown.obstacle.clone()),
    };
    let is_open = matches!(proposal.state(), ProposalState::Pending | ProposalState::Approved);

    let mut fields = vec![
        ("proposal", proposal.id.clone()),
        ("state", json.proposal.state.clone()),
        ("environment", proposal.environments.join(", ")),
        ("proposer", name_person(&proposal.proposer).to_owned()),
        ("note", proposal.note.clone()),
        ("created", json.proposal.created.clone()),
        ("expires", if is_open { json.proposal.expires.clone() } else { String::new() }),
        ("approved by", name_people(&proposal.approved_by)),
        ("rejected by", name_person(&proposal.rejected_by).to_owned()),
        ("waits for", name_awaited(&proposal)),
        ("obstacle", shown.obstacle.clone()),
    ];
    fields.retain(|(_, text)| !text.is_empty());
    out.record(&json, &fields)?;
    if out.is_json() {
        return Ok(());
    }

    out.line("\nNeeds approval:")?;
    for line in &proposal.summary {
        out.line(&format!("  {}", escape_invisible(line)))?;
    }
    match (proposal.changes as usize).saturating_sub(proposal.summary.len()) {
        0 => {}
        more => out.line(&format!("  and {more} more"))?,
    }
    if !shown.changes.is_empty() {
        out.line("Variables:")?;
        print_variables(out, &shown.changes)?;
    }
    Ok(())
}

pub(super) async fn report_saved(session: &Session, id: &str) -> Result<(), Failure> {
    let shown = session.control()?.show_proposal(v1::ShowProposalRequest { id: id.to_owned() }).await;
    let prefix = format!("the proposal {id} was saved, but cannot be shown: ");
    let shown = shown.map_err(|error| Failure::from(error).prefixed(&prefix))?;
    print_plan(session, &shown)?;

    session.out.say(&format!("nothing has changed yet. An approver runs `cinnabar proposal approve {id}`"));
    if shown.proposal.is_some_and(|proposal| proposal.for_token) {
        session.out.say("then repeat this command without --propose, to get the token");
    }
    Ok(())
}

async fn approve(session: &Session, client: &Client, id: String, yes: bool, wait: bool) -> Result<(), Failure> {
    let shown = client.show_proposal(v1::ShowProposalRequest { id: id.clone() }).await?;
    if !session.out.is_json() {
        print_plan(session, &shown)?;
    }

    // If the approval must fail, the cluster says why.
    if shown.obstacle.is_empty() && shown.proposal.as_ref().is_some_and(|proposal| proposal.may_approve) {
        session.prompt_to_continue(&format!("this approves the proposal {id}"), yes)?;
    } else if !shown.obstacle.is_empty() && !yes {
        return Err(Failure::with_kind(ErrorKind::Precondition, shown.obstacle));
    }
    let reply = client.decide_proposal(v1::DecideProposalRequest { id, approve: true, ..Default::default() }).await?;
    let proposal = reply.proposal.or(shown.proposal).unwrap_or_default();

    let outcome = match reply.receipt {
        Some(receipt) => format!("is applied, as the change {}", format_position(receipt.position)),
        None if proposal.state() == ProposalState::Approved => {
            "is approved: the proposer can now get the token".to_owned()
        }
        None => format!("also needs the approval of {}", name_awaited(&proposal)),
    };
    print_decision(session, &proposal, &outcome)?;
    if reply.receipt.is_none() {
        let message = "nothing has changed yet, so there is nothing to wait for";
        return if wait && !proposal.for_token { Err(Failure::deadline(message)) } else { Ok(()) };
    }

    let session = &Session::new(&Global { account: Some(proposal.account_id), ..session.global.clone() });
    let staged = shown.changes.into_iter().find(|row| row.staged);
    if let Some((rollout, staged)) = reply.rollout.zip(staged) {
        let secret = fetch::secret(client, session.secret(&format!("{}/{}", proposal.store, staged.name))?).await?;
        return rollouts::report_or_follow(session, client, rollout, &secret, wait).await;
    }
    session.wait_if(wait, client, reply.receipt).await
}

fn print_decision(session: &Session, proposal: &v1::Proposal, outcome: &str) -> Result<(), Failure> {
    if session.out.is_json() {
        session.out.json(&ProposalJson::from(proposal))?;
    }
    session.out.say(&escape_invisible(&format!("the proposal {} {outcome}", proposal.id)));
    Ok(())
}
