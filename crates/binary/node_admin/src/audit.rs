//! Runs `audit verify`, which checks offline that an exported audit log has not been altered.

pub mod export;
mod from_data;

use std::path::PathBuf;

use cli_core::{AuditExport, AuditVerify, Failure, Global, Output};
use serde::Serialize;

use self::export::{Checked, Checker, LogHead, check_file, parse_signer};
use crate::blocking::run_blocking;

/// The exporting node describes itself with these fields of the first line, and does not sign them.
const UNSIGNED_FIELDS: [&str; 3] = ["node_name", "held_from", "signers"];

/// Runs `audit verify`.
pub async fn run_verify(global: &Global, arguments: AuditVerify) -> Result<(), Failure> {
    let global = global.clone();
    run_blocking(move || verify(&global, &arguments)).await
}

/// Runs `audit export --from-data`.
pub async fn run_export(global: &Global, dir: PathBuf, arguments: AuditExport) -> Result<(), Failure> {
    let global = global.clone();
    run_blocking(move || from_data::export(&global, &dir, &arguments)).await
}

/// The output of `audit verify`.
#[derive(Serialize)]
struct Report {
    file: String,
    cluster: String,
    node: u64,
    entries: u64,
    first: u64,
    last: u64,
    head: String,
    cut: Option<u64>,
    signed_by: Option<String>,
    checked: Vec<String>,
    not_checked: Vec<String>,
    unsigned_fields: [&'static str; 3],
    faults: Vec<String>,
    faults_more: u64,
}

/// Parses `SEQUENCE:HASH`: an entry's sequence number and its expected hash.
fn parse_head(text: &str) -> Result<LogHead, Failure> {
    let parsed = text
        .split_once(':')
        .and_then(|(sequence, hash)| Some(LogHead { sequence: sequence.parse().ok()?, hash: hash.parse().ok()? }));
    parsed.ok_or_else(|| {
        Failure::usage(format!("--head {text:?}: expected SEQUENCE:HASH, such as 40:9f86…, with 64 hex digits"))
    })
}

fn verify(global: &Global, arguments: &AuditVerify) -> Result<(), Failure> {
    let expected_head = arguments.head.as_deref().map(parse_head).transpose()?;
    let pinned = arguments.signers.iter().map(|text| parse_signer("--signer", text)).collect::<Result<Vec<_>, _>>()?;

    let checked = check_file(&arguments.file, Checker::new(expected_head, pinned), drop)?;
    print(global, arguments.file.display().to_string(), checked)
}

fn print(global: &Global, file: String, checked: Checked) -> Result<(), Failure> {
    let out = Output::new(global);
    let Checked { begin, entries, first, last, signed_by, checked, not_checked, faults, faults_more } = checked;
    let total = faults.len() as u64 + faults_more;
    let (last, head) = match last {
        Some(LogHead { sequence, hash }) => (sequence, format!("{sequence}:{hash}")),
        None => (0, String::new()),
    };

    let report = Report {
        file,
        cluster: begin.cluster,
        node: begin.node,
        entries,
        first,
        last,
        head,
        cut: begin.cut.map(|cut| cut.sequence),
        signed_by,
        checked,
        not_checked,
        unsigned_fields: UNSIGNED_FIELDS,
        faults,
        faults_more,
    };

    out.record(
        &report,
        &[
            ("file", report.file.clone()),
            ("cluster", report.cluster.clone()),
            ("entries", format!("{}, from {} to {}", report.entries, report.first, report.last)),
            ("head", report.head.clone()),
            ("signed by", report.signed_by.clone().unwrap_or_else(|| "-".into())),
            ("checked", report.checked.join("; ")),
            ("not checked", if report.not_checked.is_empty() { "-".into() } else { report.not_checked.join("; ") }),
            ("unsigned fields", format!("{} in the first line", report.unsigned_fields.join(", "))),
            ("faults", total.to_string()),
        ],
    )?;

    if total == 0 {
        return Ok(());
    }
    let more = if report.faults_more > 0 { format!("\n  and {} more", report.faults_more) } else { String::new() };
    Err(Failure::failed(format!("the log was altered after it was written:\n  {}{more}", report.faults.join("\n  "))))
}
