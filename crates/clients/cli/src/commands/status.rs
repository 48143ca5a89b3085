//! Runs `status` and `whoami`.

use cli_core::{Failure, Session};
use display::{format_position, or_dash, some_or_dash, time_or_none};
use serde::Serialize;
use wire::{ErrorKind, v1};

use super::{
    backups::BackupsReport,
    fleet::{self, FleetRow},
    keys::keepers::KeepersReport,
    roles,
};

#[derive(Serialize)]
struct StatusReport {
    cluster: String,
    node: String,
    leader: String,
    position: String,
    applied_index: u64,
    unlocked: bool,
    feature_level: u32,
    software: String,
    edges: Vec<EdgeRow>,
    /// `None` if the token may not list them.
    nodes: Option<Vec<FleetRow>>,
    keepers: Option<KeepersReport>,
    archives: Option<BackupsReport>,
}

#[derive(Serialize)]
struct EdgeRow {
    node: String,
    node_id: u64,
    connected: bool,
    watermark: String,
    lag_revisions: Option<u64>,
    seen: Option<String>,
}

impl From<v1::EdgeStatus> for EdgeRow {
    fn from(edge: v1::EdgeStatus) -> Self {
        Self {
            watermark: format_position(edge.watermark),
            node: edge.node_name,
            node_id: edge.node_id,
            connected: edge.connected,
            lag_revisions: edge.lag_revisions,
            seen: time_or_none(edge.seen_ms),
        }
    }
}

pub(super) async fn status(session: &Session) -> Result<(), Failure> {
    let client = session.control()?;
    let status = client.status(v1::ShowStatusRequest {}).await?;
    let nodes = match fleet::fetch_rows(session, &client).await {
        Err(failure) if failure.kind() == Some(ErrorKind::Denied) => None,
        rows => Some(rows?),
    };

    let report = StatusReport {
        nodes,
        position: format_position(status.position),
        cluster: status.cluster_id,
        node: status.node_name,
        leader: status.leader,
        applied_index: status.applied_index,
        unlocked: status.unlocked,
        feature_level: status.feature_level,
        software: status.software,
        edges: status.edges.into_iter().map(EdgeRow::from).collect(),
        keepers: status.keepers.map(KeepersReport::from),
        archives: status.archives.map(BackupsReport::from),
    };
    if session.out.is_json() {
        return session.out.json(&report);
    }

    let mut fields = vec![
        ("context", session.context_name()?),
        ("cluster", report.cluster.clone()),
        ("control node", format!("{} ({})", report.node, if report.unlocked { "unlocked" } else { "locked" })),
        ("leader", or_dash(&report.leader)),
        ("position", format!("{} at log index {}", report.position, report.applied_index)),
        ("feature level", report.feature_level.to_string()),
    ];
    fields.extend(report.archives.as_ref().map(|backups| ("last backup", backups.describe())));
    session.out.record(&report, &fields)?;
    if let Some(keepers) = &report.keepers {
        keepers.print_problems(session.out)?;
    }

    let Some(nodes) = &report.nodes else {
        session.out.say("this token cannot list edges: that requires a cluster-wide role");
        return Ok(());
    };
    session.out.line("")?;
    fleet::print_rows(session, nodes)?;

    if report.edges.is_empty() {
        session.out.say("no edge has joined: create a join token with `cinnabar node token create edge`");
    }
    Ok(())
}

#[derive(Serialize)]
struct CallerRow {
    name: String,
    token_id: Option<String>,
    all_accounts: bool,
    accounts: Vec<String>,
    roles: Vec<String>,
    grants: Vec<String>,
    permission: String,
    expires: Option<String>,
}

pub(super) async fn whoami(session: &Session) -> Result<(), Failure> {
    print_caller(session, session.control()?.who_am_i(v1::WhoAmIRequest {}).await?)
}

/// Prints a token's identity and permissions, as reported by the server.
pub(super) fn print_caller(session: &Session, reply: v1::WhoAmIReply) -> Result<(), Failure> {
    let caller = CallerRow {
        name: reply.name,
        token_id: display::non_empty(reply.token_id),
        all_accounts: reply.all_accounts,
        accounts: reply.account_ids,
        roles: reply.roles,
        grants: reply.grants.iter().map(|grant| roles::describe_grant(session.out, grant)).collect(),
        permission: reply.permission,
        expires: time_or_none(reply.expires_ms),
    };

    let mut names = Vec::new();
    for id in &caller.accounts {
        let grant = reply.grants.iter().find(|grant| grant.account == *id);
        names.push(session.out.name_or_id(grant.map_or("", |grant| &grant.account_name), id));
    }
    let accounts = if caller.all_accounts { "all".to_owned() } else { or_dash(&names.join(", ")) };
    let expires = some_or_dash(caller.expires.as_ref());
    let fields = [
        ("name", caller.name.clone()),
        ("roles", or_dash(&if caller.grants.is_empty() { &caller.roles } else { &caller.grants }.join(", "))),
        ("permission", or_dash(&caller.permission)),
        ("accounts", accounts),
        ("expires", expires),
        ("token id", some_or_dash(caller.token_id.as_ref())),
    ];
    session.out.record(&caller, &fields)
}
