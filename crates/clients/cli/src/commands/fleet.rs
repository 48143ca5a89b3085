//! Lists the nodes with their replication lag, for `status`.

mod tree;

use cli_core::{Failure, Session, fetch_all_pages};
use client::Client;
use display::{format_position, format_time, non_empty, role_name, some_or_dash, time_or_none};
use serde::Serialize;
use wire::v1;

use super::domains::{self, Boundaries, BoundaryColumns};

/// The "last seen" text for a node that has not been seen since the control nodes started.
const NEVER: &str = "never";

#[derive(Default, Serialize)]
pub(super) struct FleetRow {
    node: String,
    node_id: u64,
    role: &'static str,
    connected_to: Option<String>,
    upstream_id: Option<u64>,
    leader: bool,
    cloned: bool,
    durable: String,
    lag_revisions: Option<u64>,
    seen: Option<String>,
    feature_level: Option<u32>,
    certificate_ends: Option<String>,
    environments: Vec<String>,
    domains: Vec<String>,
    version: Option<String>,
    /// Set only for unregistered nodes.
    address: Option<String>,
}

impl From<v1::FleetNode> for FleetRow {
    fn from(node: v1::FleetNode) -> Self {
        let control = node.role() == v1::NodeRole::Control;
        Self {
            role: role_name(node.role()),
            leader: control && !node.connected_to.is_empty(),
            connected_to: (!control && !node.connected_to.is_empty()).then_some(node.connected_to),
            upstream_id: (node.upstream_id != 0).then_some(node.upstream_id),
            cloned: node.cloned,
            node: node.node_name,
            node_id: node.node_id,
            durable: format_position(node.durable),
            lag_revisions: node.lag_revisions,
            seen: time_or_none(node.seen_ms),
            feature_level: (node.feature_level != 0).then_some(node.feature_level),
            certificate_ends: time_or_none(node.certificate_ends_ms),
            environments: node.environments,
            domains: node.domains,
            version: non_empty(node.version),
            address: None,
        }
    }
}

impl From<v1::UnregisteredNode> for FleetRow {
    fn from(node: v1::UnregisteredNode) -> Self {
        let seen = time_or_none(node.seen_ms);
        let durable = format_position(None);
        Self {
            role: "unregistered",
            node_id: node.node_id,
            durable,
            seen,
            address: Some(node.address),
            ..Self::default()
        }
    }
}

/// A row in the JSON output of `status --tree`.
#[derive(Serialize)]
struct TreeRow {
    #[serde(flatten)]
    row: FleetRow,
    depth: usize,
    nodes_below: u64,
}

/// Fetches all nodes, and warns of those that are not registered.
async fn fetch_nodes(
    session: &Session,
    client: &Client,
) -> Result<(Vec<v1::FleetNode>, Vec<v1::UnregisteredNode>), Failure> {
    let pages = fetch_all_pages(|page| async {
        let reply = client.list_fleet(v1::ListFleetRequest { page: Some(page) }).await?;
        Ok((vec![(reply.nodes, reply.unregistered)], reply.next_page))
    });
    let (nodes, unregistered): (Vec<_>, Vec<_>) = pages.await?.into_iter().unzip();

    let unregistered = unregistered.concat();
    for node in &unregistered {
        warn_of_unregistered(session, node);
    }

    let nodes = nodes.concat();
    for node in nodes.iter().filter(|node| node.cloned) {
        session.out.warn(&format!(
            "{} runs on several machines, so it confirms no write. Run `cinnabar doctor` for a fix",
            node.node_name
        ));
    }
    Ok((nodes, unregistered))
}

pub(super) async fn run_tree(session: &Session, all: bool) -> Result<(), Failure> {
    let (nodes, _) = fetch_nodes(session, &session.control()?).await?;
    let branches = display::tree::arrange(&nodes);

    if session.out.is_json() {
        let rows = branches.iter().map(|branch| TreeRow {
            row: branch.node.clone().into(),
            depth: branch.depth,
            nodes_below: branch.below.nodes,
        });
        return session.out.json(&rows.collect::<Vec<_>>());
    }

    session.out.rows(&tree::HEADERS, &tree::draw(&branches, all), |line| line.to_vec())
}

pub(super) async fn fetch_rows(session: &Session, client: &Client) -> Result<Vec<FleetRow>, Failure> {
    let (nodes, unregistered) = fetch_nodes(session, client).await?;
    let mut rows: Vec<FleetRow> = nodes.into_iter().map(FleetRow::from).collect();
    // Unregistered nodes get a row only in JSON. For the table, the warning is enough.
    if session.out.is_json() {
        rows.extend(unregistered.into_iter().map(FleetRow::from));
    }
    Ok(rows)
}

pub(super) fn print_rows(session: &Session, rows: &[FleetRow]) -> Result<(), Failure> {
    let headers = ["node", "id", "role", "connected to", "holds", "behind", "seen", "version", "level", "cert expires"];
    let column = BoundaryColumns::<FleetRow> {
        headers: ["environments", "domains"],
        read: |row| Boundaries { environments: &row.environments, domains: &row.domains },
    };
    domains::print_rows(session, column, &headers, rows, |row| {
        vec![
            row.node.clone(),
            row.node_id.to_string(),
            if row.leader { format!("{} (leader)", row.role) } else { row.role.to_owned() },
            some_or_dash(row.connected_to.as_ref()),
            if row.cloned { "cloned".to_owned() } else { row.durable.clone() },
            some_or_dash(row.lag_revisions),
            row.seen.clone().unwrap_or_else(|| NEVER.to_owned()),
            some_or_dash(row.version.as_ref()),
            some_or_dash(row.feature_level),
            some_or_dash(row.certificate_ends.as_ref()),
        ]
    })
}

fn warn_of_unregistered(session: &Session, node: &v1::UnregisteredNode) {
    let number = node.node_id;
    let address = &node.address;
    let seen = format_time(node.seen_ms);
    session.out.warn(&format!(
        "node {number} at {address} is not registered, but connected at {seen}. It may be serving values from \
         before a restore: empty its data directory and rejoin it"
    ));
}
