//! Runs `cinnabar apply`.

use std::{path::Path, time::Duration};

use cli_core::{ApplyArgs, Failure, Session, value};
use client::Client;
use futures::future::LocalBoxFuture;
use types::{Position, Revision, escape_invisible};
use wire::{ErrorKind, PublicError, reason, v1};

use crate::{
    breakage::list_breakages,
    cluster::{Cluster, Sight},
    export,
    model::AccessFile,
    names::Patterns,
    plan::{Plan, Removals},
    problem::{Problem, report_problems},
    report::Report,
    run::run_steps,
};

/// The exit code when the account differs from the file. Terraform's 2 is taken by usage errors.
const DIFFERS_EXIT_CODE: u8 = 8;

pub fn run(session: &Session, arguments: ApplyArgs) -> LocalBoxFuture<'_, Result<(), Failure>> {
    Box::pin(async move {
        let Some(path) = &arguments.file else { return export(session, arguments.export.unwrap_or_default()).await };
        let file = read_file(session, path)?;
        let client = session.control()?;
        let removals = if arguments.prune { Removals::Prune } else { Removals::ListOnly };

        let plan = if arguments.dry_run {
            Plan::compute_for_display(&client, &file, removals, &arguments.take_from).await?
        } else {
            Plan::compute(&client, &file, removals, &arguments.take_from).await?
        };
        check_account_option(session, &file, &plan.cluster.account)?;
        Report::new(&file, &plan).print(session.out)?;

        let breakages = list_breakages(&file, &plan);
        if !breakages.is_empty() {
            return Err(report_problems(&file.name, ErrorKind::Precondition.exit_code(), breakages));
        }

        let denials = list_denials(&plan);
        if arguments.dry_run {
            if !denials.is_empty() {
                session.out.say("the credential that you are using could not apply this plan:");
                denials.iter().for_each(|denial| session.out.say(&denial.locate(&file.name)));
            }
            return if arguments.exit_code { check_no_drift(&plan) } else { Ok(()) };
        }
        if !denials.is_empty() {
            return Err(report_problems(&file.name, ErrorKind::Denied.exit_code(), denials));
        }

        let start =
            if arguments.wait { Some(find_newest_position(&client, &plan.cluster.account).await?) } else { None };
        plan.record_existing(&client).await.map_err(|error| Failure::from(error).prefixed("no step has run: "))?;
        let outcome = run_steps(session, &client, &plan.steps).await;
        let recorded = plan.record_created(&client).await;
        outcome?;
        recorded.map_err(|error| Failure::from(error).prefixed("cannot record the new objects as this file's: "))?;

        if let Some(start) = start {
            wait_for_edges(session, &client, start, find_newest_position(&client, &plan.cluster.account).await?)
                .await?;
        }
        check_nothing_waits(&file, &plan)?;
        if arguments.prune { check_nothing_stays(&plan) } else { Ok(()) }
    })
}

fn read_file(session: &Session, path: &Path) -> Result<AccessFile, Failure> {
    let bytes = value::read_whole_file("access file", path, session.global.timeout)?;
    let name = if path == Path::new("-") { "stdin".into() } else { path.to_string_lossy() };
    let name = escape_invisible(&name);

    AccessFile::parse(&name, &bytes)
        .map_err(|problems| report_problems(&name, ErrorKind::InvalidArgument.exit_code(), problems))
}

/// The file chooses the account, whatever the context's default is. An explicit option must agree with it.
fn check_account_option(session: &Session, file: &AccessFile, account: &v1::Account) -> Result<(), Failure> {
    match &session.global.account {
        Some(chosen) if *chosen != account.id && *chosen != account.name => {
            let problem = Problem::new(file.account.line, "`-a` or CINNABAR_ACCOUNT names another account: remove it");
            Err(report_problems(&file.name, ErrorKind::InvalidArgument.exit_code(), vec![problem]))
        }
        _ => Ok(()),
    }
}

/// An account's own administrator cannot see rules, so only unseen members make the check fail.
fn check_no_drift(plan: &Plan) -> Result<(), Failure> {
    if plan.has_differences() {
        return Err(Failure::with_code(DIFFERS_EXIT_CODE, "the account differs from the file"));
    }
    if plan.cluster.sight == Sight::NoMembers {
        let message = "cannot rule out a difference in roles: --exit-code needs the role reviewer";
        return Err(Failure::with_kind(ErrorKind::Denied, message));
    }
    Ok(())
}

/// Somebody who has removed a person from the file must not take the run's success for their removal.
fn check_nothing_stays(plan: &Plan) -> Result<(), Failure> {
    const NAMED_MAX: usize = 10;

    let mut problems = Vec::new();
    let strays = Vec::from_iter(plan.ownership.strays.iter().map(|stray| stray.object.to_string()));
    if !strays.is_empty() {
        problems.push(format!(
            "--prune has kept these, because this file has never listed them: {}\n  To remove them, list them for one \
             run, or delete them by hand. To keep them, list them, or narrow `owns`",
            types::join_first(&strays, NAMED_MAX)
        ));
    }
    for kept in &plan.kept {
        problems
            .push(format!("--prune has kept the {}, because {}: list it, or delete it", kept.step.subject, kept.cause));
    }

    if problems.is_empty() { Ok(()) } else { Err(Failure::with_code(DIFFERS_EXIT_CODE, problems.join("\n"))) }
}

/// Says which steps the caller cannot take, and who could.
fn list_denials(plan: &Plan) -> Vec<Problem> {
    let mut denials = Vec::new();
    for step in &plan.steps {
        let Some(denial) = step.preview.denial.clone().map(PublicError::from_detail) else { continue };
        let fix = if denial.reason == reason::OWN_ACCESS {
            format!("{}. Another administrator must apply it", denial.message)
        } else if denial.reason == "approval_needed" {
            format!(
                "{}. Run `apply` in a pipeline that the protection lists, or propose this change by hand",
                denial.message
            )
        } else {
            format!("this needs {}", step.name_needed_credential())
        };
        denials.push(Problem::new(step.line, format!("cannot {}\n  {fix}", step.describe())));
    }
    denials
}

async fn find_newest_position(client: &Client, account: &v1::Account) -> Result<Position, Failure> {
    // Unlike a node's status, this list is read with a quorum.
    let newest = client.list_rotators(v1::ListRotatorsRequest { account: account.id.clone(), secret: None }).await?;
    Ok(newest.receipt.and_then(|receipt| receipt.position).unwrap_or_default().into())
}

/// Waits for the cluster's newest position, which also covers an earlier run that has timed out here. An edge that is
/// away matters if any change since `start` has withdrawn something.
async fn wait_for_edges(session: &Session, client: &Client, start: Position, newest: Position) -> Result<(), Failure> {
    match session.wait_live(client, None, Some(newest.into())).await {
        // This run has changed nothing, so the withdrawal is not its own.
        Err(failure) if start == newest && failure.reason() == Some(reason::COMMITTED_EDGE_AWAY) => return Ok(()),
        result => result?,
    }

    if client.wait_live(newest, Duration::ZERO).await?.edges_away > 0 {
        for revision in start.revision.get() + 1..newest.revision.get() {
            client.wait_live(Position::new(newest.generation, Revision::new(revision)), session.global.timeout).await?;
        }
    }
    Ok(())
}

/// Fails if the cluster does not have everything in the file yet.
fn check_nothing_waits(file: &AccessFile, plan: &Plan) -> Result<(), Failure> {
    let Some(first) = plan.waiting.first() else { return Ok(()) };
    let message = format!(
        "steps that wait for a secret: {}. Create it with `cinnabar secret create STORE/NAME`, and apply again",
        plan.waiting.len()
    );
    Err(Failure::with_kind(ErrorKind::NotFound, Problem::new(first.line, message).locate(&file.name)))
}

async fn export(session: &Session, mut patterns: Vec<String>) -> Result<(), Failure> {
    if session.out.is_json() {
        return Err(Failure::usage("--export writes TOML: remove --format json"));
    }
    patterns.iter().try_for_each(|pattern| Patterns::check(pattern)).map_err(Failure::usage)?;
    if patterns.is_empty() {
        patterns.push("*".to_owned());
    }
    let owns = Patterns(patterns);

    let client = session.control()?;
    let account = client.show_account(v1::ShowAccountRequest { account: session.account()? }).await?;

    // Several accounts can have one name.
    let selector = match client.show_account(v1::ShowAccountRequest { account: account.name.clone() }).await {
        Ok(found) if found.id == account.id => account.name.clone(),
        Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
        _ => account.id.clone(),
    };

    let cluster = Cluster::fetch(&client, account, &owns).await?;
    if let Some(limit) = cluster.sight.describe_limit() {
        session.out.warn(&format!("warning: not exported: {limit}"));
    }
    if let Some(files) = export::name_other_files(&cluster, &owns) {
        session.out.warn(&format!("warning: the export has objects that belong to these files: {files}"));
    }
    session.out.line(&export::write_file(&cluster, &selector, &owns))
}
