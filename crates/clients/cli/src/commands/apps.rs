//! Runs `app`, except `app export`, which reads from an edge and belongs to the agent.

pub(super) mod changes;
mod create;
mod delete;
mod like;
mod local_edge;
mod promote;
mod show;

use cli_core::{AppAccess, AppCommand, Failure, Session};
use types::Position;
use wire::v1;

use self::local_edge::LocalEdge;
pub(super) use self::{create::wait_briefly, local_edge::list_wide_rules};

const LOCAL_RULE: &str = "a rule for a user or a unit is in this machine's configuration, and needs no approval";

pub(super) async fn run(session: &Session, command: AppCommand) -> Result<(), Failure> {
    let names = list_named_apps(&command);
    match dispatch(session, command).await {
        Err(failure) => Err(session.suggest_app(&Vec::from_iter(names.iter().map(String::as_str)), failure).await),
        done => done,
    }
}

/// Lists the apps that must exist for a command.
fn list_named_apps(command: &AppCommand) -> Vec<String> {
    match command {
        AppCommand::Show { app } | AppCommand::History { app } | AppCommand::Rename { app, .. } => vec![app.clone()],
        AppCommand::Rollback(arguments) => vec![arguments.app.clone()],
        AppCommand::Promote(arguments) => vec![arguments.source.clone(), arguments.target.clone()],
        AppCommand::Allow(access) | AppCommand::Deny(access) => vec![access.app.clone()],
        AppCommand::Delete(arguments) => vec![arguments.app.clone()],
        AppCommand::Create(_) | AppCommand::List { .. } | AppCommand::Export(_) => Vec::new(),
    }
}

async fn dispatch(session: &Session, command: AppCommand) -> Result<(), Failure> {
    match command {
        AppCommand::History { app } => changes::list(session, &app).await,
        AppCommand::Rollback(arguments) => changes::roll_back(session, &arguments).await,
        AppCommand::Promote(arguments) => promote::run(session, &arguments).await,
        AppCommand::Create(arguments) => create::run(session, &arguments).await,
        AppCommand::List { deleted, project, environment } => {
            let request = v1::ListAppsRequest {
                account: session.account()?,
                page: None,
                deleted,
                project: project.unwrap_or_default(),
                environment: environment.unwrap_or_default(),
            };
            show::list(session, request).await
        }
        AppCommand::Rename { app, name } => rename(session, &app, name).await,
        AppCommand::Show { app } => show::show(session, &app).await,
        AppCommand::Allow(access) => allow(session, &access).await,
        AppCommand::Deny(access) => deny(session, &access).await,
        AppCommand::Delete(arguments) if arguments.undo => delete::undo(session, &arguments).await,
        AppCommand::Delete(arguments) => delete::run(session, &arguments).await,
        AppCommand::Export(_) => Err(Failure::failed("this is not an operator command")),
    }
}

async fn rename(session: &Session, app: &str, name: String) -> Result<(), Failure> {
    let client = session.control()?;
    let request =
        v1::RenameAppRequest { consumer: Some(session.consumer(app)?), name: name.clone(), ..Default::default() };
    let reply = client.rename_app(request).await?;

    session.out.say(&format!("renamed {app} to {name}. Programs and the machines' rules can use either name"));
    wait_briefly(session, &client, &name, reply.receipt).await;
    Ok(())
}

async fn allow(session: &Session, access: &AppAccess) -> Result<(), Failure> {
    if !access.names_local_reader() && access.variable.is_empty() {
        return Err(Failure::usage("specify --user USER, --unit UNIT or --variable NAME"));
    }
    forbid_proposal_of_local_rule(session, access)?;
    let edge = if access.names_local_reader() { Some(LocalEdge::find(session, access)?) } else { None };

    if !access.variable.is_empty() {
        let request = v1::ChangeAppRequest { allow: access.variable.clone(), ..Default::default() };
        change_variables(session, access, request, "allowed").await?;
    }
    match edge {
        Some(edge) => edge.allow(edge.find_account_of_app().await?, Position::default()).await,
        None => Ok(()),
    }
}

async fn deny(session: &Session, access: &AppAccess) -> Result<(), Failure> {
    forbid_proposal_of_local_rule(session, access)?;
    if !access.variable.is_empty() {
        let request = v1::ChangeAppRequest { deny: access.variable.clone(), ..Default::default() };
        change_variables(session, access, request, "withheld").await?;
    }
    if access.names_local_reader() || access.variable.is_empty() {
        LocalEdge::find_to_deny(session, access)?.deny().await?;
    }
    Ok(())
}

fn forbid_proposal_of_local_rule(session: &Session, access: &AppAccess) -> Result<(), Failure> {
    if access.names_local_reader() || access.variable.is_empty() {
        session.forbid_proposal(LOCAL_RULE)?;
    }
    Ok(())
}

/// Sends a request that allows or denies the names in `--variable`. `outcome` is what they are afterwards.
async fn change_variables(
    session: &Session,
    access: &AppAccess,
    request: v1::ChangeAppRequest,
    outcome: &str,
) -> Result<(), Failure> {
    let client = session.control()?;
    let consumer = Some(session.consumer(&access.app)?);
    let names = access.variable.join(", ");

    if access.dry_run {
        client.show_app(v1::ShowAppRequest { consumer }).await?;
        session.out.say(&format!("would be {outcome} in {}: {names}", access.app));
        return Ok(());
    }

    let reply = client.change_app(v1::ChangeAppRequest { consumer, ..request }).await?;
    session.out.say(&format!("{outcome} in the own store of {}, from its next start: {names}", access.app));
    create::wait_briefly(session, &client, &access.app, reply.receipt).await;
    Ok(())
}
