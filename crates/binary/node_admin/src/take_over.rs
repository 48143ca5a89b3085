//! Runs `cluster take-over`. The held node makes the plan. This command shows it, and signs it with the recovery key.

use std::{path::Path, time::Duration};

use cli_core::{Failure, Global, Output, Session, TakeOver, failed, misused, value};
use client::{Client, Config, Tls, Token};
use runtime::config::{self, ControlConfig};
use seal::RecoveryKey;
use serde::Serialize;
use state::{GenerationStatement, HoldStatement, ReplacementStatement, Statement};
use types::Position;
use wire::{ErrorKind, v1};

use crate::{backups::rewrap_keys, key_files::read_recovery_key};

/// A terminal shows this many items of each list. `--format json` has more.
const SHOWN_MAX: usize = 30;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Serialize)]
struct Report {
    restored: String,
    restored_time: String,
    source: Option<String>,
    source_position: Option<String>,
    gained: Vec<String>,
    withdrawn: Vec<String>,
    lost: Vec<String>,
    key_holders: Vec<String>,
    silent: Vec<String>,
    to_check: Vec<String>,
    suspends_access: bool,
    blockers: Vec<String>,
}

pub async fn run(global: &Global, arguments: &TakeOver) -> Result<(), Failure> {
    let session = Session::new(global);
    let out = session.out;
    let client = match &arguments.config {
        Some(path) => connect_to_node(&session, global, path)?,
        None => session.control()?,
    };
    let mut request = v1::TakeOverRequest {
        keep: arguments.keep.clone(),
        revoke: arguments.revoke.clone(),
        history: arguments.history.clone().unwrap_or_default(),
        without_edges: arguments.without_edges,
        ..Default::default()
    };

    // On a node that has taken over, the confirmation takes effect at once. So ask without it first.
    let mut reply = client.take_over(request.clone()).await?;
    request.confirm_access = arguments.confirm_access;
    if reply.plan.is_none() {
        return confirm_access(out, &client, request, arguments.dry_run).await;
    }
    if request.confirm_access {
        reply = client.take_over(request.clone()).await?;
    }

    let plan = reply.plan.clone().unwrap_or_default();
    print_plan(out, plan.clone())?;
    if !plan.blockers.is_empty() {
        return Err(Failure::with_kind(
            ErrorKind::Precondition,
            format!("cannot take over: {}", plan.blockers.join("; ")),
        ));
    }
    if arguments.dry_run {
        return Ok(());
    }

    session.confirm("taking over from the former control nodes", arguments.yes)?;
    let key = read_recovery_key(arguments.recovery_key_file.as_deref(), global)?;
    if let Some(locked) = reply.locked_keys.take() {
        request.keys = rewrap_keys(&key, locked).map_err(failed)?;
        reply = client.take_over(request.clone()).await?;
    }
    if reply.plan.as_ref() != Some(&plan) || reply.statements.is_empty() {
        return Err(Failure::failed("the plan has changed, so nothing was done: run the command again"));
    }

    request.signatures = reply.statements.iter().map(|statement| sign(&key, statement)).collect::<Result<_, _>>()?;
    client.take_over(request).await?;
    while client.take_over(v1::TakeOverRequest::default()).await?.plan.is_some() {
        seams::Clock::sleep(&runtime::RealClock::new(), POLL_INTERVAL).await;
    }

    out.say("the node has taken over, and the edges are switching to it. The restore's token lasts another day");
    if plan.suspends_access {
        out.say(
            "operator access is suspended. Revoke what was revoked in the missing time, protect the environments that were \
             protected in it, and then run `cinnabar cluster take-over --confirm-access`",
        );
    }
    Ok(())
}

async fn confirm_access(
    out: Output,
    client: &Client,
    request: v1::TakeOverRequest,
    is_dry_run: bool,
) -> Result<(), Failure> {
    if !request.confirm_access {
        return Err(Failure::with_kind(
            ErrorKind::Precondition,
            "this control node is not on hold: it has taken over already, or was never restored",
        ));
    }
    if !is_dry_run {
        client.take_over(request).await?;
        out.say("operator tokens, logins, join rules and read grants are valid");
    }
    Ok(())
}

fn connect_to_node(session: &Session, global: &Global, path: &Path) -> Result<Client, Failure> {
    let config: ControlConfig = config::load(path).map_err(misused)?;
    let ca = runtime::read_checked_file(&config.tls.ca)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", config.tls.ca.display())))?;
    let token =
        value::read_text("restore's token", &config.node.data_dir.join(enrol::OPERATOR_TOKEN_FILE), global.timeout)?;

    let tls = Tls { ca_pem: String::from_utf8(ca).map_err(failed)?, ..Tls::default() };
    let client =
        Config::tls([config.advertise().to_string()], tls).token(Token::new(token.trim().to_owned()).map_err(misused)?);
    Client::new(session.with_retries_until_timeout(client.control_only(), "the restored node".to_owned()))
        .map_err(misused)
}

/// The node chooses the bytes, so sign only the kinds of statement that a take-over needs.
fn sign(key: &RecoveryKey, statement: &[u8]) -> Result<bytes::Bytes, Failure> {
    let has_label =
        |label: &str| statement.starts_with(&[&(label.len() as u32).to_be_bytes(), label.as_bytes()].concat());
    if ![GenerationStatement::LABEL, HoldStatement::LABEL, ReplacementStatement::LABEL].into_iter().any(has_label) {
        return Err(Failure::failed("the node has asked for a signature that no take-over needs"));
    }
    Ok(key.sign(statement).to_vec().into())
}

fn print_plan(out: Output, plan: v1::TakeOverPlan) -> Result<(), Failure> {
    let format = |position: v1::Position| Position::from(position).to_string();
    let report = Report {
        restored: format(plan.restored.unwrap_or_default()),
        restored_time: runtime::date(plan.restored_ms),
        source: Some(plan.source).filter(|source| !source.is_empty()),
        source_position: plan.source_position.map(format),
        gained: plan.gained,
        withdrawn: plan.withdrawn,
        lost: plan.lost,
        key_holders: plan.key_holders,
        silent: plan.silent,
        to_check: plan.notes,
        suspends_access: plan.suspends_access,
        blockers: plan.blockers,
    };

    let mut fields = vec![("restored", format!("{}, as of {}", report.restored, report.restored_time))];
    if let Some((source, position)) = report.source.as_ref().zip(report.source_position.as_ref()) {
        fields.push(("continued", format!("up to {position}, from the replica of {source}")));
    }
    for (label, items) in [
        ("gained", &report.gained),
        ("withdrawn", &report.withdrawn),
        ("LOST", &report.lost),
        ("to check", &report.to_check),
    ] {
        fields.extend(items.iter().take(SHOWN_MAX).map(|item| (label, item.clone())));
        fields.extend((items.len() > SHOWN_MAX).then(|| (label, "and more: see --format json".to_owned())));
    }

    let join =
        |names: &[String]| if names.is_empty() { "none".to_owned() } else { types::join_first(names, SHOWN_MAX) };
    fields.push(("new keys for", join(&report.key_holders)));
    if !report.silent.is_empty() {
        fields.push((
            "silent",
            format!("{}; they may hold later changes, so start them and let them find this node", join(&report.silent)),
        ));
    }
    let access = if report.suspends_access { "suspended until you confirm it" } else { "stays valid" };
    fields.push(("operator access", access.to_owned()));
    out.record(&report, &fields)
}
