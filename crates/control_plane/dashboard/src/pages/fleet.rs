//! The fleet pages: replication topology, node lag, doctor findings and key status. The node page refreshes itself
//! while it is visible.

use std::collections::BTreeMap;

use display::{
    remedies::find_remedy,
    tree::{self, Branch},
};
use maud::{Html, html};
use runtime::RealClock;
use wire::v1::{self, NodeRole};

use crate::{
    problem::Problem,
    request::{PageRequest, PageResult, ROWS},
    ui::{
        self, Tone,
        frame::{Page, Section},
    },
};

/// The maximum number of edges that the page shows as tiles. Unhealthy edges are shown first.
const TILES_MAX: usize = 1000;
/// Tiles are labelled with edge names only if there are at most this many edges.
const NAMED_MAX: usize = 30;
/// Limits on the rows and the indentation depth of the replication tree.
const FEEDERS_MAX: usize = 200;
const INDENT_MAX: usize = 8;
const CASES_SHOWN: usize = 5;
/// The page reports a control node as silent after this long without contact. The timeout is many heartbeats long.
const SILENCE_TIMEOUT_MS: u64 = 10_000;

fn tabbed_page(request: &PageRequest, is_keys: bool) -> (Page<'_>, Html) {
    let views = [("Nodes", request.url("/fleet"), !is_keys), ("Keys", request.url("/fleet/keys"), is_keys)];
    let tabs = if request.may::<v1::KeyStatusRequest>() { ui::tabs("Fleet", &views) } else { Html::default() };
    (Page::new(request, Section::Fleet, "Fleet"), tabs)
}

async fn fetch_nodes(request: &PageRequest) -> Result<(Vec<v1::FleetNode>, Option<v1::Position>), Problem> {
    let mut nodes = Vec::new();
    let mut newest = None;
    let mut page = Some(v1::Page { size: wire::PAGE_MAX as u32, token: String::new() });
    while let Some(v1::Page { size, .. }) = page {
        let reply = request.call(v1::ListFleetRequest { page }).await?;
        nodes.extend(reply.nodes);
        newest = reply.position;
        page = display::non_empty(reply.next_page).map(|token| v1::Page { size, token });
    }
    Ok((nodes, newest))
}

fn node_status(node: &v1::FleetNode) -> (Tone, &'static str) {
    let is_silent = match node.role() {
        NodeRole::Control => RealClock::wall_millis().saturating_sub(node.seen_ms) > SILENCE_TIMEOUT_MS,
        _ => node.connected_to.is_empty(),
    };

    match node.lag_revisions {
        _ if is_silent => (Tone::Bad, "Silent"),
        Some(0) => (Tone::Good, "Up to date"),
        _ => (Tone::Warn, "Behind"),
    }
}

pub(crate) async fn show(request: &PageRequest) -> PageResult {
    let diagnosis = async {
        if request.may::<v1::DiagnoseRequest>() {
            request.call(v1::DiagnoseRequest {}).await.map(Some)
        } else {
            Ok(None)
        }
    };
    let ((mut nodes, newest), diagnosis) = futures::try_join!(fetch_nodes(request), diagnosis)?;

    let search = request.query.text("search").to_lowercase();
    nodes.sort_by_cached_key(|node| {
        (
            node.role() != NodeRole::Control,
            node_status(node).0 != Tone::Bad,
            node.node_name.len(),
            node.node_name.clone(),
        )
    });
    let branches = tree::arrange(&nodes);
    let upstreams: BTreeMap<u64, &str> = branches
        .iter()
        .filter_map(|branch| Some((branch.node.node_id, branches[branch.parent?].node.node_name.as_str())))
        .collect();

    // Filter by name and by upstream.
    let follows = Some(request.query.text("follows"))
        .filter(|name| nodes.iter().any(|node| node.node_name == *name))
        .unwrap_or_default();
    let is_below = |node: &v1::FleetNode| follows.is_empty() || upstreams.get(&node.node_id) == Some(&follows.as_str());
    let matching: Vec<_> = nodes.iter().filter(|node| node.node_name.contains(&search) && is_below(node)).collect();

    let rows = html! {
        @for node in matching.iter().skip(request.row_offset() as usize).take(ROWS as usize) {
            @let (tone, state) = node_status(node);
            tr {
                td {
                    span.name { (node.node_name) }
                    @if node.role() == NodeRole::Edge { " " (ui::chips(&node.environments, "")) }
                }
                td.wide {
                    (display::role_name(node.role()))
                    @if node.role() == NodeRole::Control && !node.connected_to.is_empty() { ", leads" }
                }
                td.wide {
                    @match upstreams.get(&node.node_id) {
                        Some(last) if node.connected_to.is_empty() => { span.faint { "last: " (last) } }
                        _ => { @if node.role() != NodeRole::Control { (node.connected_to) } }
                    }
                }
                td.wide { (display::format_position(node.durable)) }
                td { (display::some_or_dash(node.lag_revisions.map(ui::number))) }
                td.wide { (ui::user_text(&display::or_dash(&node.version))) }
                td.wide { (ui::when(node.seen_ms)) }
                td { (ui::badge(tone, state)) }
            }
        }
    };

    let (page, tabs) = tabbed_page(request, false);
    let title = if follows.is_empty() { "Nodes".to_owned() } else { format!("Nodes downstream of {follows}") };
    let find = html! {
        @if !follows.is_empty() { a href=(request.url_with(&[("follows", ""), ("page", "")])) { "Show all nodes" } }
        form.search role="search" action=(request.path) {
            input type="search" name="search" value=(search) placeholder="Search nodes" aria-label="Search nodes";
        }
    };

    let list = html! {
        div #nodes data-renewed {
            @if matching.is_empty() {
                (ui::empty("No node matches", "Try a shorter part of its name.", html! {}))
            } @else {
                (ui::table(&["Node", "~Role", "~Follows", "~Position", "Lag", "~Version", "~Seen", "Status"], rows))
            }
            (ui::pager::by_number(request, matching.len() as u64))
        }
    };

    page.command("cinnabar status".to_owned()).show(html! {
        (tabs)
        div #summary data-renewed {
            @if !nodes.iter().any(|node| node.role() == NodeRole::Control && !node.connected_to.is_empty()) {
                @let text = "This control node cannot reach a leader. It rejects writes, and its data may be stale.";
                (ui::callout(Tone::Bad, html! { p { (text) } }))
            }
            @if let Some(diagnosis) = &diagnosis { (render_summary(diagnosis)) }
            (render_wall(&nodes, newest))
        }
        @if let Some(diagnosis) = &diagnosis { div #findings data-renewed { (render_findings(diagnosis)) } }
        div #tree data-renewed { (render_tree(request, &branches)) }
        (ui::card(&title, find, list))
    })
}

fn render_summary(diagnosis: &v1::DiagnoseReply) -> Html {
    let summary = diagnosis.summary.clone().unwrap_or_default();
    let faults = diagnosis.findings.iter().filter(|finding| finding.fault).count() as u64;
    let warnings = ui::count(diagnosis.findings.len() as u64 - faults, "warning");

    let tile = |name, figure: String, tone: Tone, note: String| {
        html! {
            div.card.(tone.class()) { p.faint { (name) } p.figure { (figure) } p.faint { (note) } }
        }
    };
    let short_of = |have, want| if have < want { Tone::Bad } else { Tone::Plain };
    let leader = if summary.leader.is_empty() { "No leader".to_owned() } else { format!("Leader: {}", summary.leader) };
    let v1::ClusterSummary { voters, voters_up_to_date, voters_to_spare, feature_level, .. } = summary;
    let backup = summary
        .archive_age_ms
        .map_or_else(|| "None".to_owned(), |age| format!("{} ago", ui::approximate_duration(age)));

    html! {
        div.tiles {
            @if faults == 0 {
                (tile("Health", "No faults".to_owned(), Tone::Good, warnings))
            } @else {
                (tile("Health", ui::count(faults, "fault"), Tone::Bad, warnings))
            }
            (tile(
                "Voters",
                format!("{voters_up_to_date} of {voters}"),
                short_of(voters_up_to_date, voters),
                format!("{leader}; can lose {voters_to_spare}"),
            ))
            (tile(
                "Versions in use",
                summary.versions.len().to_string(),
                Tone::Plain,
                format!("Feature level {feature_level}"),
            ))
            (tile(
                "Last backup",
                backup,
                Tone::Plain,
                format!("Keepers on {}", ui::count(summary.nodes_with_keeper.into(), "node")),
            ))
        }
    }
}

/// Shows one tile for each edge, which turns green when the newest change reaches it.
fn render_wall(nodes: &[v1::FleetNode], newest: Option<v1::Position>) -> Html {
    let edges: Vec<_> = nodes.iter().filter(|node| node.role() == NodeRole::Edge).collect();
    if edges.is_empty() {
        let advice = ui::with_code(
            "Services read secrets from edges. To add one, create a join token with `cinnabar node token create edge`.",
        );
        return html! { div.card { (ui::empty("No edges yet", advice, html! {})) } };
    }

    let live = edges.iter().filter(|edge| node_status(edge).0 == Tone::Good).count() as u64;
    let all = edges.len() as u64;
    let relays: Vec<_> = nodes.iter().filter(|node| node.role() == NodeRole::Relay).collect();
    let live_relays = relays.iter().filter(|relay| node_status(relay).0 == Tone::Good).count() as u64;
    let silent = edges.iter().filter(|edge| node_status(edge).0 == Tone::Bad).count() as u64;

    html! {
        div.card {
            div.hero {
                p.figure { "Change " (display::format_position(newest)) }
                div.live.(if live == all { Tone::Good } else { Tone::Warn }.class()) {
                    progress value=(live) max=(all) aria-label="Edges that have the newest change" {}
                    span {
                        (ui::number(live)) " of " (ui::count(all, "edge")) " up to date"
                        @if silent > 0 { "; " strong { (ui::number(silent)) " silent" } }
                        @if !relays.is_empty() {
                            "; " (ui::number(live_relays)) " of " (ui::count(relays.len() as u64, "relay"))
                            " up to date"
                        }
                    }
                }
            }
            div.wall aria-hidden="true" {
                @for edge in edges.iter().take(TILES_MAX) {
                    @let tone = node_status(edge).0;
                    @if edges.len() <= NAMED_MAX {
                        (ui::badge(tone, &edge.node_name))
                    } @else {
                        i class=(tone.class()) title=(edge.node_name) {}
                    }
                }
            }
        }
    }
}

/// Renders the upstream nodes as a tree, each linked to the list of its downstream nodes. Renders nothing if the fleet
/// has no relays.
fn render_tree(request: &PageRequest, branches: &[Branch<'_>]) -> Html {
    let feeders: Vec<_> = branches.iter().filter(|branch| branch.feeds()).collect();
    if feeders.iter().all(|branch| branch.node.role() == NodeRole::Control) {
        return html! {};
    }

    let rows = html! {
        @for Branch { node, depth, below, .. } in feeders.iter().take(FEEDERS_MAX).copied() {
            @let (tone, state) = node_status(node);
            tr {
                td {
                    @if *depth > 0 {
                        span.indent aria-hidden="true" { ("   ".repeat((*depth - 1).min(INDENT_MAX))) "└─ " }
                    }
                    a.name href=(request.url_with(&[("follows", &node.node_name), ("search", ""), ("page", "")])) {
                        (node.node_name)
                    }
                }
                td.wide { (display::role_name(node.role())) }
                td.wide { (display::some_or_dash(node.lag_revisions.map(ui::number))) }
                td { (tree::describe_below(*below)) }
                td.wide { (display::some_or_dash(below.lag_revisions_max.map(ui::number))) }
                td { (ui::badge(tone, state)) }
            }
        }
    };

    let rest = feeders.len().saturating_sub(FEEDERS_MAX) as u64;
    let table = html! {
        (ui::table(&["Node", "~Role", "~Lag", "Downstream", "~Largest downstream lag", "Status"], rows))
        @if rest > 0 { p.pager { "and " (ui::count(rest, "more relay")) } }
    };
    ui::card("Tree", html! { span.faint { code { "cinnabar status --tree" } } }, table)
}

fn render_findings(diagnosis: &v1::DiagnoseReply) -> Html {
    let list = html! {
        @for finding in &diagnosis.findings {
            @let only_node = if let [case] = &finding.cases[..] { case.node.as_str() } else { "NODE" };
            @let nodes: Vec<_> =
                finding.cases.iter().filter_map(|case| display::non_empty(case.node.clone())).collect();
            details.finding id=(finding.name) open[finding.fault] {
                summary {
                    @if finding.fault { (ui::badge(Tone::Bad, "Fault")) } @else { (ui::badge(Tone::Warn, "Warning")) }
                    span.name { (ui::capitalise(&finding.name.replace('_', " "))) }
                    span.faint { (types::join_first(&nodes, 3)) }
                }
                ul {
                    @for case in finding.cases.iter().take(CASES_SHOWN) {
                        li { strong { (case.node) } " " (ui::user_text(&case.seen)) }
                    }
                    @if finding.count as usize > CASES_SHOWN {
                        li { "and " (ui::number(u64::from(finding.count) - CASES_SHOWN as u64)) " more" }
                    }
                }
                p.faint { (ui::with_code(&finding.causes)) }
                p { (ui::with_code(&find_remedy(finding.kind()).replace("NODE", only_node))) }
            }
        }
        @if diagnosis.findings.is_empty() { (ui::empty("No problems found", "All health checks passed.", html! {})) }
    };
    ui::card("Findings", html! { span.faint { code { "cinnabar doctor" } " at " (diagnosis.node) } }, list)
}

pub(crate) async fn show_keys(request: &PageRequest) -> PageResult {
    let status = request.call(v1::KeyStatusRequest::default()).await?;
    let rotation = status.rotation.unwrap_or_default();
    let root = status.root.unwrap_or_default();
    let keepers = status.keepers.unwrap_or_default();

    let epochs = html! {
        @for domain in &status.domains {
            @for epoch in &domain.epochs {
                tr {
                    td { span.name { (domain.name) } }
                    td { (epoch.epoch) }
                    td.wide { (ui::when(epoch.created_ms)) }
                    td.wide { (ui::number(epoch.data_keys)) }
                    td.wide { (ui::number(epoch.nodes.into())) }
                    td {
                        @match epoch.state() {
                            v1::EpochState::Active => (ui::badge(Tone::Good, "Active")),
                            v1::EpochState::Announced => (ui::badge(Tone::Warn, "Announced")),
                            _ => (ui::badge(Tone::Plain, "Retired")),
                        }
                    }
                }
            }
        }
    };

    let facts = ui::facts(&[
        ("Next KEK rotation", ui::when(rotation.next_rotation_ms)),
        ("Last root rotation", ui::when(root.rotation_ms)),
        (
            "Nodes with a keeper",
            html! { (keepers.total.saturating_sub(keepers.clear + keepers.unreported)) " of " (keepers.total) },
        ),
        ("Failing keepers", html! { (keepers.failing) }),
    ]);

    let (page, tabs) = tabbed_page(request, true);
    page.command("cinnabar key status".to_owned()).show(html! {
        (tabs)
        div.card {
            @if let Some(running) = &rotation.in_progress {
                (render_job_progress("KEK rotation", running.data_keys_done, running.data_keys, "data key"))
            }
            @for reseal in rotation.reseals.iter().filter(|reseal| reseal.ended_ms == 0) {
                (render_job_progress("Reseal", reseal.secrets_done, reseal.secrets, "secret"))
            }
            (facts)
        }
        (ui::card(
            "Key epochs",
            html! {},
            ui::table(&["Domain", "Epoch", "~Created", "~Data keys", "~Nodes", "State"], epochs),
        ))
        (ui::card("Keepers", html! {}, render_keepers(&keepers)))
    })
}

fn render_job_progress(what: &str, done: u64, all: u64, noun: &str) -> Html {
    html! {
        div.hero {
            p.name { (what) }
            div.live.warn {
                progress value=(done) max=(all.max(1)) aria-label=(what) {}
                span { (ui::number(done)) " of " (ui::count(all, noun)) }
            }
        }
    }
}

fn render_keepers(keepers: &v1::KeeperOverview) -> Html {
    let rows = html! {
        @for node in &keepers.nodes {
            tr {
                td.main {
                    span.name { (node.node_name) }
                    @if !node.problem.is_empty() { small { (ui::user_text(&node.problem)) } }
                }
                td.wide { (ui::chips(&node.keepers, "none")) }
                td { (render_keeper_status(node)) }
            }
        }
    };

    let rest = u64::from(keepers.total).saturating_sub(keepers.nodes.len() as u64);
    html! {
        (ui::table(&["Node", "~Keepers", "Status"], rows))
        @if rest > 0 { p.pager { "and " (ui::count(rest, "more edge")) } }
    }
}

fn render_keeper_status(node: &v1::NodeKeepers) -> Html {
    if !node.reported {
        ui::badge(Tone::Plain, "No report")
    } else if !node.problem.is_empty() {
        ui::badge(Tone::Bad, "Fails")
    } else if node.keepers.is_empty() {
        ui::badge(Tone::Warn, "Keys unencrypted")
    } else if node.lags {
        ui::badge(Tone::Warn, "On the old root")
    } else {
        ui::badge(Tone::Good, "Locked")
    }
}
