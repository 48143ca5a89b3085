//! The proposals that the user may see. With `?id=`, the page has the plan of one, and the buttons that decide it.

use display::changes::{name_awaited, name_people, name_proposal_state};
use maud::{Html, html};
use wire::v1::{self, ProposalState};

use super::apps::review::render_rows;
use crate::{
    listing::{self, Listing},
    problem::{ACCEPTED, render_warnings},
    request::{PageRequest, PageResult, add_query, finish},
    ui::{
        self, Tone,
        form::{Form, submit},
        frame::{Page, Section},
    },
};

pub(crate) fn make_url(request: &PageRequest, id: &str) -> String {
    add_query(&request.url("/proposals"), &[("id", id)])
}

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    if request.query.has("id") {
        return show_plan(request).await;
    }
    let mut proposals = request.call(v1::ListProposalsRequest::default()).await?.proposals;
    proposals.sort_by_key(|proposal| !is_open(proposal));
    let listing = Listing::select(request, proposals, |proposal| {
        let v1::Proposal { id, proposer, note, summary, environments, .. } = proposal;
        format!("{id} {proposer} {note} {} {}", summary.join(" "), environments.join(" "))
    });
    let rows = html! {
        @for proposal in &listing.items {
            tr {
                td.main {
                    a href=(make_url(request, &proposal.id)) { (ui::user_text(proposal.summary.first().unwrap_or(&proposal.id))) }
                    @if proposal.changes > 1 { small { "and " (proposal.changes - 1) " more" } }
                }
                td { (render_state(proposal)) }
                td.wide { (ui::chips(&proposal.environments, "")) }
                td.wide { (ui::principal(&proposal.proposer)) }
                td.wide { (ui::when(proposal.created_ms)) }
            }
        }
    };

    let advice = ui::with_code(
        "After `cinnabar environment protect`, each change to that environment waits here for a second person.",
    );
    let headings = ["Change", "State", "~Environment", "~Proposer", "~Proposed"];
    Page::new(request, Section::Proposals, "Proposals")
        .actions(listing::render_search(request, "Search proposals"))
        .command("cinnabar proposal show --all".to_owned())
        .show(html! { div.card { (listing.render(&headings, rows, ui::empty("No proposals", advice, html! {}))) } })
}

async fn show_plan(request: &PageRequest) -> PageResult {
    let shown = request.call(v1::ShowProposalRequest { id: request.query.text("id") }).await?;
    let proposal = shown.proposal.unwrap_or_default();
    let warnings = request.api.take_warnings();

    let people = [
        ("Note", proposal.note.clone()),
        ("Approved by", name_people(&proposal.approved_by)),
        ("Rejected by", display::changes::name_person(&proposal.rejected_by).to_owned()),
        ("Waits for", name_awaited(&proposal)),
    ];
    let mut facts = vec![
        ("State", render_state(&proposal)),
        ("Environment", ui::chips(&proposal.environments, "")),
        ("Proposed", html! { (ui::when(proposal.created_ms)) " by " (ui::principal(&proposal.proposer)) }),
    ];
    facts.extend(people.iter().filter(|(_, text)| !text.is_empty()).map(|(label, text)| (*label, ui::user_text(text))));
    facts.extend(is_open(&proposal).then(|| ("Expires", ui::when(proposal.expires_ms))));

    let summary = html! {
        @for line in &proposal.summary { tr { td.main { (ui::user_text(line)) } } }
        @if let more @ 1.. = (proposal.changes as usize).saturating_sub(proposal.summary.len()) {
            tr { td.main { "and " (more) " more" } }
        }
    };
    Page::new(request, Section::Proposals, format!("Proposal {}", proposal.id))
        .breadcrumb("Proposals", request.url("/proposals"))
        .actions(render_decisions(request, &proposal, shown.obstacle.is_empty(), &warnings))
        .command(format!("cinnabar proposal show {}", proposal.id))
        .show(html! {
            @if !shown.obstacle.is_empty() {
                (ui::callout(Tone::Bad, html! { p { (ui::user_text(&ui::capitalise(&shown.obstacle))) "." } }))
            }
            (render_warnings(&warnings))
            @if proposal.state() == ProposalState::Approved {
                (ui::callout(Tone::Plain, html! { p { "The proposer can now request this token again, and gets it." } }))
            }
            div.card { (ui::facts(&facts)) }
            div.card { (ui::table(&["Needs approval"], summary)) }
            @if !shown.changes.is_empty() { div.card { (render_rows(&shown.changes)) } }
        })
}

fn render_decisions(request: &PageRequest, proposal: &v1::Proposal, can_apply: bool, warnings: &[String]) -> Html {
    let form = |verb: &str| {
        let command = format!("cinnabar proposal {verb} {}", proposal.id);
        Form::new(request.url("/proposals"), command).with("id", &proposal.id).with("decision", verb)
    };
    let consequence = html! { p { "The change on this page takes effect with the last approval that it needs." } };

    html! {
        @if proposal.may_reject {
            (form("reject").confirm("Reject", "Reject the proposal", "Its values are deleted. It can be proposed again."))
        }
        @if proposal.may_approve && can_apply {
            (form("approve").with(ACCEPTED, warnings.join("\n")).dialog("Approve", "primary", "Approve the proposal", consequence, submit("Approve")))
        }
    }
}

pub(crate) async fn decide(request: &PageRequest) -> PageResult {
    let id = request.form.text("id");
    let approve = request.form.text("decision") == "approve";
    let reply = request
        .call(v1::DecideProposalRequest { id: id.clone(), approve, request_id: request.form.request_id() })
        .await?;

    let notice = match reply.receipt {
        Some(_) if reply.rollout.is_some() => "proposal-staged",
        Some(_) => "proposal-applied",
        None if approve => "proposal-approved",
        None => "proposal-rejected",
    };
    finish(&make_url(request, &id), notice, reply.receipt.filter(|_| reply.rollout.is_none()))
}

fn is_open(proposal: &v1::Proposal) -> bool {
    matches!(proposal.state(), ProposalState::Pending | ProposalState::Approved)
}

fn render_state(proposal: &v1::Proposal) -> Html {
    let tone = match proposal.state() {
        ProposalState::Pending if !proposal.outdated => Tone::Warn,
        ProposalState::Approved | ProposalState::Applied => Tone::Good,
        _ => Tone::Plain,
    };
    ui::badge(tone, ui::capitalise(&name_proposal_state(proposal)))
}
