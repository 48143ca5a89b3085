//! Runs `cluster level`.

use cli_core::{Failure, LevelArgs, LevelCommand, Session};
use display::{non_empty, role_name, some_or_dash, yes_or_no};
use serde::Serialize;
use wire::v1;

#[derive(Serialize)]
struct LevelRow {
    node: String,
    id: u64,
    role: &'static str,
    feature_level: u32,
    counts: bool,
    version: Option<String>,
}

/// The JSON output of `cluster level`.
#[derive(Serialize)]
struct LevelReport {
    in_force: u32,
    nodes: Vec<LevelRow>,
    blockers: Vec<String>,
}

pub(super) async fn run(session: &Session, arguments: LevelArgs) -> Result<(), Failure> {
    match arguments.command {
        None => show(session).await,
        Some(LevelCommand::Raise { to, yes }) => raise(session, to, yes).await,
    }
}

async fn show(session: &Session) -> Result<(), Failure> {
    let reply = session.control()?.show_level(v1::ShowLevelRequest {}).await?;

    let report = LevelReport {
        in_force: reply.in_force,
        nodes: reply.nodes.into_iter().map(LevelRow::new).collect(),
        blockers: reply.blockers,
    };
    if session.out.is_json() {
        return session.out.json(&report);
    }

    session.out.line(&match report.blockers.as_slice() {
        [] => format!("feature level {} is active; it can be raised", report.in_force),
        _ if report.nodes.iter().all(|node| node.feature_level <= report.in_force) => {
            format!("feature level {} is active; no node supports a higher one", report.in_force)
        }
        blockers => {
            format!("feature level {} is active. It cannot be raised yet: {}", report.in_force, blockers.join("; "))
        }
    })?;

    session.out.rows(&["node", "id", "role", "supports", "counts", "version"], &report.nodes, LevelRow::cells)
}

impl LevelRow {
    fn new(node: v1::NodeFeatureLevel) -> Self {
        Self {
            role: role_name(node.role()),
            node: node.node_name,
            id: node.node_id,
            feature_level: node.feature_level,
            counts: node.counts,
            version: non_empty(node.version),
        }
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.node.clone(),
            self.id.to_string(),
            self.role.into(),
            self.feature_level.to_string(),
            yes_or_no(self.counts),
            some_or_dash(self.version.as_ref()),
        ]
    }
}

async fn raise(session: &Session, to: Option<u32>, yes: bool) -> Result<(), Failure> {
    let client = session.control()?;
    let nodes = client.show_level(v1::ShowLevelRequest {}).await?.nodes;
    let reachable = nodes.iter().filter(|node| node.counts).map(|node| node.feature_level).min();
    let target = to.or(reachable).unwrap_or_default();
    let outdated: Vec<_> = nodes.iter().filter(|node| !node.counts && node.feature_level < target).collect();
    let names: Vec<_> = outdated.iter().map(|node| node.node_name.as_str()).collect();

    let mut what = "raising the cluster's feature level".to_owned();
    if !names.is_empty() {
        what += &format!(", although these stopped nodes get no changes until they are upgraded: {}", names.join(", "));
    }
    session.confirm(&what, yes)?;

    let reply = client.raise_level(v1::RaiseLevelRequest { to, request_id: String::new() }).await?;
    if session.out.is_json() {
        return session.out.json(&serde_json::json!({ "in_force": reply.in_force }));
    }
    session.out.line(&format!("feature level {} is active", reply.in_force))
}
