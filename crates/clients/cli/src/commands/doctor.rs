//! Runs `doctor`. A control node produces the findings, and this module adds the commands that fix them.
//!
//! All control nodes of the context are queried concurrently, because any one of them may be partitioned. If none
//! returns a diagnosis, their errors and timeouts become the findings. For example, a node that has been without a
//! quorum for too long rejects all tokens.

use std::{collections::BTreeMap, fmt, time::Duration};

use cli_core::{Failure, Session};
use client::ClientError;
use display::non_empty;
use display::remedies::{self, find_remedy};
use futures::{StreamExt, stream::FuturesUnordered};
use serde::Serialize;
use types::{escape_invisible, join_first, roughly};
use wire::{ErrorKind, reason, v1};

/// How long to wait for a control node's diagnosis. A node needs up to 3 s to detect that it has no quorum.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(8);
/// The maximum number of occurrences listed for each finding, unless `--all` is given.
const CASES_SHOWN: usize = 3;
const COLUMNS: usize = 100;
const APPS_NAMED: usize = 20;

#[derive(Serialize)]
struct Diagnosis {
    safe: bool,
    /// The control node that produced the diagnosis. If `None`, there is no summary either.
    node: Option<String>,
    summary: Option<Summary>,
    findings: Vec<FindingRow>,
}

#[derive(Serialize)]
struct Summary {
    leader: Option<String>,
    voters: u32,
    voters_up_to_date: u32,
    voters_to_spare: u32,
    edges: u32,
    edges_up_to_date: u32,
    versions: BTreeMap<String, u32>,
    feature_level: u32,
    clock_error_ms: Option<u64>,
    least_disk_free_bytes: Option<u64>,
    first_certificate_ends_in_ms: Option<u64>,
    nodes_with_keeper: u32,
    archive_age_ms: Option<u64>,
}

#[derive(Serialize)]
pub(super) struct FindingRow {
    kind: String,
    fault: bool,
    count: u32,
    pub(super) cases: Vec<CaseRow>,
    causes: String,
    remedy: String,
}

#[derive(Serialize)]
pub(super) struct CaseRow {
    node: Option<String>,
    seen: String,
}

impl From<v1::Finding> for FindingRow {
    fn from(finding: v1::Finding) -> Self {
        let only_node = if let [case] = &finding.cases[..] { case.node.as_str() } else { "NODE" };
        let remedy = find_remedy(finding.kind()).replace("NODE", only_node);
        let cases =
            finding.cases.into_iter().map(|case| CaseRow { node: non_empty(case.node), seen: case.seen }).collect();
        Self { kind: finding.name, fault: finding.fault, count: finding.count, cases, causes: finding.causes, remedy }
    }
}

impl fmt::Display for CaseRow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.node.as_ref().map_or_else(|| self.seen.clone(), |node| format!("{node} {}", self.seen));
        write!(f, "{}", escape_invisible(&text))
    }
}

impl From<v1::DiagnoseReply> for Diagnosis {
    fn from(reply: v1::DiagnoseReply) -> Self {
        let summary = reply.summary.map(|summary| Summary {
            leader: non_empty(summary.leader),
            voters: summary.voters,
            voters_up_to_date: summary.voters_up_to_date,
            voters_to_spare: summary.voters_to_spare,
            edges: summary.edges,
            edges_up_to_date: summary.edges_up_to_date,
            versions: summary.versions.into_iter().collect(),
            feature_level: summary.feature_level,
            clock_error_ms: summary.clock_error_ms,
            least_disk_free_bytes: summary.least_disk_free_bytes,
            first_certificate_ends_in_ms: summary.first_certificate_ends_in_ms,
            nodes_with_keeper: summary.nodes_with_keeper,
            archive_age_ms: summary.archive_age_ms,
        });

        let findings: Vec<_> = reply.findings.into_iter().map(FindingRow::from).collect();
        Self { safe: findings.iter().all(|finding| !finding.fault), node: Some(reply.node), summary, findings }
    }
}

pub(super) async fn run(session: &Session, all: bool) -> Result<(), Failure> {
    let mut diagnosis = fetch_diagnosis(session).await?;
    if diagnosis.summary.as_ref().is_some_and(|summary| summary.leader.is_some()) {
        diagnosis.findings.extend(find_wide_rules(session).await?);
    }
    if session.out.is_json() {
        session.out.json(&diagnosis)?;
    } else {
        session.out.line(&describe(&diagnosis, all).join("\n"))?;
    }

    // The output already describes the problem, so the failure needs no message.
    if diagnosis.safe { Ok(()) } else { Err(Failure::failed("")) }
}

/// Names the apps that a `worker/*` rule opens. Only the machine itself knows its rules.
async fn find_wide_rules(session: &Session) -> Result<Option<FindingRow>, Failure> {
    let mut cases = Vec::new();
    for (account, rule) in super::apps::list_wide_rules(session) {
        let request = v1::ListAppsRequest { account: account.to_string(), ..Default::default() };
        let apps = match session.control()?.list_apps(request).await {
            // The machine's edge belongs to another cluster, or to an account that is hidden from the caller.
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Denied) => continue,
            listed => listed?.apps,
        };
        let workers =
            apps.into_iter().filter_map(|app| app.consumer).filter(|app| app.kind() == v1::ConsumerKind::Worker);
        let names = Vec::from_iter(workers.map(|app| app.name));
        if !names.is_empty() {
            cases.push(CaseRow { node: None, seen: format!("{rule} also opens {}", join_first(&names, APPS_NAMED)) });
        }
    }

    let (kind, causes, remedy) = remedies::RULE_OPENS_APPS;
    let finding = FindingRow {
        kind: kind.into(),
        fault: false,
        count: cases.len() as u32,
        cases,
        causes: causes.into(),
        remedy: remedy.into(),
    };
    Ok(Some(finding).filter(|finding| finding.count > 0))
}

/// Requests a diagnosis from every control node, and returns one of them. A node that has a leader is the first choice.
/// A node that is still a cluster member is the second.
async fn fetch_diagnosis(session: &Session) -> Result<Diagnosis, Failure> {
    let diagnose =
        async |(address, client): (String, client::Client)| (address, client.diagnose(v1::DiagnoseRequest {}).await);
    let mut responses: FuturesUnordered<_> =
        session.each_control(RESPONSE_TIMEOUT)?.into_iter().map(diagnose).collect();

    let mut leaderless = Vec::new();
    let mut errors = BTreeMap::new();
    let is_removed =
        |reply: &v1::DiagnoseReply| reply.findings.iter().any(|finding| finding.kind() == v1::FindingKind::Removed);
    while let Some((address, response)) = responses.next().await {
        match response {
            Ok(reply) => {
                if let Some(summary) = &reply.summary
                    && !summary.leader.is_empty()
                    && !is_removed(&reply)
                {
                    return Ok(reply.into());
                }
                leaderless.push(reply);
            }
            Err(error) => {
                errors.insert(address, error);
            }
        }
    }

    match leaderless.into_iter().min_by_key(is_removed) {
        Some(reply) => Ok(reply.into()),
        None => diagnose_from_errors(errors),
    }
}

/// Turns failed calls into findings. A client-side problem, such as an invalid token, is returned as an error instead,
/// because it reveals nothing about the cluster.
fn diagnose_from_errors(errors: BTreeMap<String, ClientError>) -> Result<Diagnosis, Failure> {
    let mut rejecting = Vec::new();
    let mut unreachable = Vec::new();
    for (address, error) in errors {
        let public = &error.error;
        let case = |seen: String| CaseRow { node: Some(address), seen };
        match public.kind {
            ErrorKind::Unavailable
                if [reason::CERTIFICATE_INVALID, reason::ISSUER_UNKNOWN].contains(&public.reason.as_str()) =>
            {
                return Err(error.into());
            }
            ErrorKind::Unavailable
                if [reason::CONNECTION_FAILED, reason::CONNECTION_FORBIDDEN].contains(&public.reason.as_str()) =>
            {
                unreachable
                    .push(case(format!("is unreachable: {}", public.argument("cause").unwrap_or(&public.message))));
            }
            ErrorKind::DeadlineExceeded => unreachable.push(case("did not respond in time".to_owned())),
            ErrorKind::Unavailable => rejecting.push(case(format!("is running but returned: {}", public.message))),
            _ => return Err(error.into()),
        }
    }

    let mut findings = Vec::new();
    for (cases, (kind, causes, remedy)) in [(rejecting, remedies::NOT_SERVING), (unreachable, remedies::UNREACHABLE)] {
        if !cases.is_empty() {
            findings.push(FindingRow {
                kind: kind.to_owned(),
                fault: true,
                count: cases.len() as u32,
                cases,
                causes: causes.to_owned(),
                remedy: remedy.to_owned(),
            });
        }
    }
    Ok(Diagnosis { safe: false, node: None, summary: None, findings })
}

/// Returns the human-readable report. If there are faults, warnings are collapsed into one line so that the faults stay
/// on screen.
fn describe(diagnosis: &Diagnosis, all: bool) -> Vec<String> {
    let (faults, warnings): (Vec<_>, Vec<_>) = diagnosis.findings.iter().partition(|finding| finding.fault);
    let mut lines = diagnosis.summary.as_ref().map(describe_summary).unwrap_or_default();

    let are_warnings_shown = all || faults.is_empty();
    let shown_warnings: &[&FindingRow] = if are_warnings_shown { &warnings } else { &[] };
    for finding in faults.iter().chain(shown_warnings) {
        if !lines.is_empty() {
            lines.push(String::new());
        }
        describe_finding(finding, all, &mut lines);
    }
    lines.push(String::new());

    if !are_warnings_shown && !warnings.is_empty() {
        let kinds: Vec<_> = warnings.iter().map(|finding| finding.kind.as_str()).collect();
        wrap("warnings ", &format!("{}. Use --all for details.", kinds.join(", ")), &mut lines);
    }

    let verdict = if diagnosis.safe { "The cluster has no faults" } else { "The cluster is NOT SAFE" };
    lines.push(match &diagnosis.node {
        Some(node) => format!("{verdict}, according to {node}."),
        None => format!("{verdict}, as seen from this machine: no control node returned a diagnosis."),
    });
    lines
}

fn describe_summary(summary: &Summary) -> Vec<String> {
    let Summary {
        voters,
        voters_up_to_date,
        voters_to_spare,
        edges,
        edges_up_to_date,
        feature_level,
        nodes_with_keeper,
        ..
    } = summary;

    let time = |ms: Option<u64>| ms.map(|ms| roughly(Duration::from_millis(ms)));
    let leader = summary.leader.as_ref().map_or_else(|| "no leader".to_owned(), |leader| format!("leader {leader}"));
    let versions: Vec<_> =
        summary.versions.iter().map(|(version, nodes)| format!("{} on {nodes}", escape_invisible(version))).collect();
    let machines = [
        time(summary.clock_error_ms).map(|error| format!("clocks within {error}")),
        summary
            .least_disk_free_bytes
            .map(|bytes| format!("at least {:.1} GiB free", bytes as f64 / f64::from(1 << 30))),
        time(summary.first_certificate_ends_in_ms).map(|left| format!("certificates valid for {left}")),
        Some(format!("nodes with keepers: {nodes_with_keeper}")),
    ];

    vec![
        format!(
            "voters   {voters_up_to_date} of {voters} up to date; {leader}; the cluster can lose {voters_to_spare}"
        ),
        format!("edges    {edges_up_to_date} of {edges} up to date"),
        format!("versions {}; feature level {feature_level}", join_first(&versions, CASES_SHOWN)),
        format!("nodes    {}", machines.into_iter().flatten().collect::<Vec<_>>().join("; ")),
        format!(
            "backup   {}",
            time(summary.archive_age_ms).map_or_else(|| "none recorded".to_owned(), |age| format!("saved {age} ago"))
        ),
    ]
}

fn describe_finding(finding: &FindingRow, all: bool, lines: &mut Vec<String>) {
    let shown = &finding.cases[..if all { finding.cases.len() } else { finding.cases.len().min(CASES_SHOWN) }];
    let mut cases: Vec<String> = shown.iter().map(CaseRow::to_string).collect();
    let rest = (finding.count as usize).saturating_sub(shown.len());
    if rest > 0 {
        cases.push(format!("and {rest} more"));
    }

    let label = if finding.fault { "FAULT    " } else { "warning  " };
    wrap(label, &format!("{}: {}", finding.kind, cases.join("; ")), lines);
    // Print a warning's causes only with `--all`, because they are usually obvious.
    if finding.fault || all {
        wrap("  cause  ", &finding.causes, lines);
    }
    wrap("  fix    ", &finding.remedy, lines);
}

/// Adds `text` after `label`, in lines that fit the screen. A command between backticks is never split, so that it can
/// be copied.
fn wrap(label: &str, text: &str, lines: &mut Vec<String>) {
    let mut is_in_command = false;
    let words = text.split(|character| {
        is_in_command ^= character == '`';
        character == ' ' && !is_in_command
    });

    let mut line = label.to_owned();
    for word in words {
        if line.len() > label.len() && line.len() + word.len() > COLUMNS {
            lines.push(std::mem::replace(&mut line, " ".repeat(label.len())).trim_end().to_owned());
        }
        line.push_str(word);
        line.push(' ');
    }
    lines.push(line.trim_end().to_owned());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_for_large_fleet_fits_one_screen() {
        let make_finding = |kind: v1::FindingKind, fault| v1::Finding {
            kind: kind.into(),
            name: "some_kind".into(),
            fault,
            count: 1000,
            cases: (0..1000)
                .map(|n| v1::FindingCase { node: format!("edge-{n}"), seen: "has been silent for 5 min".into() })
                .collect(),
            causes: "It may have one of several causes. ".repeat(4),
        };
        let findings =
            vec![make_finding(v1::FindingKind::EdgeSilent, true), make_finding(v1::FindingKind::KeysInTheClear, false)];
        let diagnosis = Diagnosis::from(v1::DiagnoseReply {
            node: "control-1".into(),
            summary: Some(Default::default()),
            findings,
            ..Default::default()
        });

        let lines = describe(&diagnosis, false);
        assert!(lines.len() <= 24 && lines.iter().all(|line| line.len() <= COLUMNS), "{lines:#?}");
        assert!(
            !diagnosis.safe && lines.concat().contains("997") && lines.concat().contains("`cinnabar node remove NODE`"),
            "{lines:#?}"
        );
        assert!(describe(&diagnosis, true).concat().contains("edge-999"));
    }
}
