//! Runs `cluster status|add|promote|remove|transfer`, which show and change Raft membership and leadership.

use std::time::{Duration, Instant};

use cli_core::{ClusterCommand, Failure, Session};
use client::{Client, ClientError};
use display::{format_time, or_dash, some_or_dash};
use serde::Serialize;
use wire::{ErrorKind, v1};

use super::{authority, doctor::FindingRow, levels};

/// How often to check whether a learner has caught up.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Serialize)]
struct MemberRow {
    node: String,
    node_id: u64,
    role: &'static str,
    leader: bool,
    address: String,
}

impl From<v1::Member> for MemberRow {
    fn from(member: v1::Member) -> Self {
        let role = match member.role() {
            v1::MemberRole::Voter => "voter",
            v1::MemberRole::Learner => "learner",
            v1::MemberRole::Unspecified => "none",
        };
        Self { role, leader: member.leader, node: member.name, node_id: member.node_id, address: member.address }
    }
}

impl MemberRow {
    fn cells(&self) -> Vec<String> {
        let role = if self.leader { format!("{} (leader)", self.role) } else { self.role.to_owned() };
        vec![or_dash(&self.node), self.node_id.to_string(), role, or_dash(&self.address)]
    }
}

/// A member in the output of `cluster status`, with its progress.
#[derive(Serialize)]
struct StatusRow {
    #[serde(flatten)]
    member: MemberRow,
    matched_index: Option<u64>,
    behind_entries: Option<u64>,
    heard_ms_ago: Option<u64>,
    clock_ahead_ms: Option<i64>,
}

impl StatusRow {
    fn new(status: v1::MemberStatus, last_index: u64) -> Self {
        let progress = status.progress.unwrap_or_default();
        Self {
            member: status.member.unwrap_or_default().into(),
            matched_index: progress.matched_index,
            behind_entries: progress.matched_index.map(|matched| last_index.saturating_sub(matched)),
            heard_ms_ago: progress.contact_ms,
            clock_ahead_ms: status.clock_ahead_ms,
        }
    }

    fn cells(&self, is_leaderless: bool) -> Vec<String> {
        let behind = match self.behind_entries {
            _ if is_leaderless => "-".to_owned(),
            Some(entries) => entries.to_string(),
            None => "unknown".to_owned(),
        };
        let last_contact = match self.heard_ms_ago {
            _ if self.member.leader || is_leaderless => "-".to_owned(),
            Some(ms) => format!("{ms} ms ago"),
            None => "never".to_owned(),
        };
        let clock = some_or_dash(self.clock_ahead_ms.map(format_clock_offset));

        let mut cells = self.member.cells();
        cells.extend([behind, last_contact, clock]);
        cells
    }
}

/// The JSON output of `cluster status`.
#[derive(Serialize)]
struct StatusReport {
    leader: Option<String>,
    no_leader_ms: Option<u64>,
    term: u64,
    last_index: u64,
    members: Vec<StatusRow>,
    change_unfinished: bool,
    findings: Vec<FindingRow>,
}

const UNFINISHED: &str = "a membership change is in progress or was interrupted; the next change completes it";

pub(super) async fn run(session: &Session, command: ClusterCommand) -> Result<(), Failure> {
    match command {
        ClusterCommand::Status => return print_status(session).await,
        ClusterCommand::Transfer { node } => return transfer(session, node).await,
        ClusterCommand::Add { node, address } => add(session, node, address).await?,
        ClusterCommand::Promote { node } => promote(session, node).await?,
        ClusterCommand::Remove { node, force, yes } => remove(session, node, force, yes).await?,
        ClusterCommand::ResetTime => return reset_time(session).await,
        ClusterCommand::Ca(command) => return authority::run(session, command).await,
        ClusterCommand::Level(arguments) => return levels::run(session, arguments).await,
        ClusterCommand::Init(_) | ClusterCommand::TakeOver(_) => {
            return Err(Failure::failed("this is not an operator command"));
        }
    }

    // The response to any further call saves the new members. Ignore a failure, because the change has succeeded.
    let _ = session.control()?.who_am_i(v1::WhoAmIRequest {}).await;
    Ok(())
}

#[derive(Serialize)]
struct TimeResetReport {
    from: String,
    to: String,
    moved_ms: u64,
}

async fn reset_time(session: &Session) -> Result<(), Failure> {
    let v1::ResetTimeReply { from_ms, to_ms } = session.control()?.reset_time(v1::ResetTimeRequest::default()).await?;
    let report =
        TimeResetReport { from: format_time(from_ms), to: format_time(to_ms), moved_ms: from_ms.saturating_sub(to_ms) };

    match report.moved_ms {
        _ if session.out.is_json() => session.out.json(&report),
        0 => session
            .out
            .line(&format!("nothing changed: cluster time ({}) is not ahead of the control nodes' clocks", report.to)),
        _ => session.out.line(&format!("moved cluster time back from {} to {}", report.from, report.to)),
    }
}

async fn print_status(session: &Session) -> Result<(), Failure> {
    let reply = session.control()?.cluster_status(v1::ClusterStatusRequest {}).await?;

    let members: Vec<StatusRow> =
        reply.members.into_iter().map(|status| StatusRow::new(status, reply.last_index)).collect();
    let report = StatusReport {
        leader: members.iter().find(|row| row.member.leader).map(|row| row.member.node.clone()),
        no_leader_ms: reply.leaderless_ms,
        term: reply.term,
        last_index: reply.last_index,
        members,
        change_unfinished: reply.joint,
        findings: reply.findings.into_iter().map(FindingRow::from).collect(),
    };

    if session.out.is_json() {
        return session.out.json(&report);
    }

    if let Some(ms) = report.no_leader_ms {
        session.out.line(&format!(
            "this node has had no leader for {} s. If the other nodes have none either, writes are unavailable \
             until quorum is restored",
            ms / 1000
        ))?;
    }
    session.out.line(&format!("term {}, last entry {}", report.term, report.last_index))?;
    if report.change_unfinished {
        session.out.line(UNFINISHED)?;
    }

    session.out.rows(&["node", "id", "role", "address", "behind", "heard", "clock"], &report.members, |row| {
        row.cells(report.no_leader_ms.is_some())
    })?;

    for case in report.findings.iter().flat_map(|finding| &finding.cases) {
        session.out.say(&format!("warning: {case}. Run `cinnabar doctor` for a fix"));
    }
    Ok(())
}

/// Formats how far a clock is ahead, to a tenth of a second.
fn format_clock_offset(ahead_ms: i64) -> String {
    let tenths = (ahead_ms as f64 / 100.0).round() as i64;
    format!("{:+.1} s", tenths as f64 / 10.0)
}

/// Prints the member affected by a change.
fn print_member(session: &Session, reply: v1::ClusterChangeReply) -> Result<(), Failure> {
    let row = MemberRow::from(reply.member.unwrap_or_default());
    let fields = [
        ("node", or_dash(&row.node)),
        ("id", row.node_id.to_string()),
        ("role", row.role.to_owned()),
        ("address", or_dash(&row.address)),
    ];
    session.out.record(&row, &fields)
}

async fn add(session: &Session, node: String, address: Option<String>) -> Result<(), Failure> {
    let request = v1::ClusterAddRequest { node: node.clone(), address: address.unwrap_or_default() };
    let reply = session.control()?.cluster_add(request).await?;

    if reply.member.as_ref().is_some_and(|member| member.role() == v1::MemberRole::Learner) {
        session
            .out
            .say(&format!("{node} is now replicating the log; make it a voter with `cinnabar cluster promote {node}`"));
    }
    print_member(session, reply)
}

/// Retries until the learner has caught up or `--timeout` expires.
#[expect(clippy::disallowed_methods, reason = "operator commands wait in real time")]
async fn promote(session: &Session, node: String) -> Result<(), Failure> {
    let client = session.control()?;
    let deadline = Instant::now() + session.global.timeout;

    loop {
        match client.cluster_promote(v1::ClusterPromoteRequest { node: node.clone() }).await {
            Ok(reply) => return print_member(session, reply),
            Err(error) if error.kind() == ErrorKind::Unavailable && Instant::now() + POLL_INTERVAL < deadline => {
                report_progress(session, &client, &node, &error).await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(error) => return Err(error.into()),
        }
    }
}

async fn report_progress(session: &Session, client: &Client, node: &str, error: &ClientError) {
    let status = client.cluster_status(v1::ClusterStatusRequest {}).await.ok();
    match status.and_then(|status| find_progress(status, node)) {
        Some((matched, last)) => session.out.say(&format!("{node} has entry {matched} of {last}; waiting")),
        None => session.out.say(&format!("waiting: {}", error.error.message)),
    }
}

/// Returns the last Raft log index that `node` has replicated, and the last index of the whole log.
fn find_progress(status: v1::ClusterStatusReply, node: &str) -> Option<(u64, u64)> {
    let is_node = |member: &v1::Member| member.name == node || member.node_id.to_string() == node;
    let row = status.members.into_iter().find(|row| row.member.as_ref().is_some_and(is_node))?;
    Some((row.progress?.matched_index?, status.last_index))
}

async fn remove(session: &Session, node: String, force: bool, yes: bool) -> Result<(), Failure> {
    let prompt =
        format!("this removes {node} from the cluster's membership; undo it with `cluster add` and `cluster promote`");
    session.prompt_to_continue(&prompt, yes)?;

    let reply = session.control()?.cluster_remove(v1::ClusterRemoveRequest { node, force }).await?;
    session.out.say(
        "the node is no longer a member and should be stopped. To prevent it from rejoining, run `cinnabar node \
         revoke`",
    );
    print_member(session, reply)
}

async fn transfer(session: &Session, node: Option<String>) -> Result<(), Failure> {
    let request = v1::ClusterTransferRequest { node: node.unwrap_or_default() };
    print_member(session, session.control()?.cluster_transfer(request).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_offset_is_signed_and_rounded() {
        let shown = [0, 49, -49, 50, -1_449, 3_600_000].map(format_clock_offset);
        assert_eq!(shown, ["+0.0 s", "+0.0 s", "+0.0 s", "+0.1 s", "-1.4 s", "+3600.0 s"]);
    }
}
