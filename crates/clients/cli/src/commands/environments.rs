//! Runs `environment`, and follows the moves of other commands between environments.

use cli_core::{EnvironmentCommand, EnvironmentProtect, EnvironmentSet, Failure, Session};
use client::{Client, ClientError};
use display::or_dash;
use serde::Serialize;
use types::join_first;
use wire::{reason, v1};

use super::{apps::wait_briefly, fetch, keys::rotation};

const EDGES_SHOWN: usize = 10;
const MOVE_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(100);

#[derive(Serialize)]
struct EnvironmentRow {
    name: String,
    label: bool,
    stores: u64,
    edge_count: u64,
    edges: Vec<String>,
    approvers: Vec<String>,
    rotators: Vec<String>,
    pipelines: Vec<String>,
}

impl From<v1::Environment> for EnvironmentRow {
    fn from(environment: v1::Environment) -> Self {
        let v1::Environment { name, label, stores, edge_count, edges, approvers, rotators, pipelines } = environment;
        Self { name, label, stores, edge_count, edges, approvers, rotators, pipelines }
    }
}

impl EnvironmentRow {
    fn list_protection(&self) -> Vec<(&'static str, String)> {
        let lists = [("approvers", &self.approvers), ("rotators", &self.rotators), ("pipelines", &self.pipelines)];
        lists.into_iter().filter(|(_, names)| !names.is_empty()).map(|(role, names)| (role, names.join(", "))).collect()
    }

    fn describe_note(&self) -> String {
        if self.label {
            return "only a label: it keeps no edge out".to_owned();
        }
        Vec::from_iter(self.list_protection().iter().map(|(role, names)| format!("{role}: {names}"))).join("; ")
    }

    fn describe_edges(&self) -> String {
        let more = self.edge_count.saturating_sub(EDGES_SHOWN as u64);
        match &self.edges[..self.edges.len().min(EDGES_SHOWN)] {
            [] => self.edge_count.to_string(),
            shown if more == 0 => shown.join(","),
            shown => format!("{} and {more} more", shown.join(",")),
        }
    }
}

#[derive(Serialize)]
struct ChangeJson {
    #[serde(flatten)]
    environment: EnvironmentRow,
    created: bool,
    stores_moved: u64,
    edges_losing: Vec<String>,
    readers_cut_off: Vec<String>,
}

pub(super) async fn run(session: &Session, command: EnvironmentCommand) -> Result<(), Failure> {
    let client = session.control()?;
    let account = session.account()?;

    match command {
        EnvironmentCommand::Set(arguments) => set(session, &client, arguments).await,
        EnvironmentCommand::Protect(arguments) => protect(session, &client, arguments).await,
        EnvironmentCommand::List => {
            let listed = client.list_environments(v1::ListEnvironmentsRequest { account }).await?.environments;
            let rows = Vec::from_iter(listed.into_iter().map(EnvironmentRow::from));
            session.out.rows(&["environment", "stores", "edges", "note"], &rows, |row| {
                vec![row.name.clone(), row.stores.to_string(), row.describe_edges(), or_dash(&row.describe_note())]
            })
        }
        EnvironmentCommand::Delete { name } => {
            let request = v1::DeleteEnvironmentRequest { account, name: name.clone(), ..Default::default() };
            client.delete_environment(request).await?;
            session.out.say(&format!("deleted the environment {name} and its keys"));
            Ok(())
        }
    }
}

async fn protect(session: &Session, client: &Client, arguments: EnvironmentProtect) -> Result<(), Failure> {
    let EnvironmentProtect { name, approvers, rotators, pipelines, off } = arguments;
    let account = session.account()?;
    let request =
        v1::ProtectEnvironmentRequest { account, name, approvers, rotators, pipelines, off, ..Default::default() };
    let environment = EnvironmentRow::from(client.protect_environment(request).await?.environment.unwrap_or_default());

    let fields = [vec![("environment", environment.name.clone())], environment.list_protection()].concat();
    session.out.record(&environment, &fields)?;
    session.out.say(if off {
        "it is not protected"
    } else {
        "each change to it now needs --propose, and a second person"
    });
    Ok(())
}

async fn set(session: &Session, client: &Client, arguments: EnvironmentSet) -> Result<(), Failure> {
    let EnvironmentSet { name, add_edges, remove_edges, dry_run, yes } = arguments;
    let removes_edges = !remove_edges.is_empty();
    let account = session.account()?;
    let request =
        v1::SetEnvironmentRequest { account, name: name.clone(), add_edges, remove_edges, ..Default::default() };

    let rehearsal = v1::SetEnvironmentRequest { dry_run: true, ..request.clone() };
    let plan = session.control_without_warnings()?.set_environment(rehearsal).await?;
    let has_losses = print_losses(session, &plan);
    if dry_run {
        session.out.say(&format!("nothing was changed. Stores that would move into {name}: {}", plan.stores_moved));
        return print_change(session, plan);
    }
    if has_losses {
        session.prompt_to_continue(&format!("this changes which edges can decrypt {name}"), yes)?;
    }

    // A reader that has appeared since the plan was not confirmed.
    let force = yes || !plan.readers_cut_off.is_empty();
    let reply = client.set_environment(v1::SetEnvironmentRequest { force, ..request }).await?;
    if removes_edges || reply.stores_moved > 0 {
        rotation::wait_for_reseal(session, None).await?;
        session.out.say("all values are re-encrypted");
    }
    wait_briefly(session, client, &name, reply.receipt).await;

    if let Some(edge) = reply.edges_losing.first() {
        session.out.say(&format!(
            "those edges could decrypt the present values, so replace them: `cinnabar node exposure {edge}` lists them"
        ));
    }
    if reply.environment.as_ref().is_some_and(|environment| environment.edge_count == 0) {
        session.out.say(&format!(
            "no edge serves {name} yet. Add one with --add-edge, or `cinnabar node token create edge --environment {name}`"
        ));
    }
    print_change(session, reply)
}

/// Returns false if the change takes nothing from anyone.
fn print_losses(session: &Session, plan: &v1::SetEnvironmentReply) -> bool {
    let out = session.out;
    if !plan.stores_leaving_domains.is_empty() {
        let stores = plan.stores_leaving_domains.join(", ");
        out.warn(&format!("these stores leave their key domains, and reach all edges of the environment: {stores}"));
    }
    if !plan.edges_losing.is_empty() {
        out.warn(&format!("these edges stop serving its values: {}", join_first(&plan.edges_losing, EDGES_SHOWN)));
        out.warn(match plan.readers_cut_off.len() {
            0 => "no reader is known there",
            _ => "these readers are cut off:",
        });
        plan.readers_cut_off.iter().for_each(|reader| out.warn(&format!("  {reader}")));
    }
    !plan.stores_leaving_domains.is_empty() || !plan.edges_losing.is_empty()
}

fn print_change(session: &Session, reply: v1::SetEnvironmentReply) -> Result<(), Failure> {
    let v1::SetEnvironmentReply { environment, created, stores_moved, edges_losing, readers_cut_off, .. } = reply;
    let environment = EnvironmentRow::from(environment.unwrap_or_default());
    let fields = [
        ("environment", environment.name.clone()),
        ("stores", environment.stores.to_string()),
        ("edges", environment.describe_edges()),
    ];
    session.out.record(&ChangeJson { environment, created, stores_moved, edges_losing, readers_cut_off }, &fields)
}

/// What the user has agreed to.
#[derive(Clone, Copy, Default)]
pub(super) struct Consent {
    pub(super) leave_environment: bool,
    pub(super) force: bool,
}

/// Sends a move. If it would take values out of their environment, or cut off readers, asks the user and sends it again.
pub(super) async fn confirm_move<T>(
    session: &Session,
    yes: bool,
    send: impl AsyncFn(Consent) -> Result<T, ClientError>,
) -> Result<T, Failure> {
    let mut consent = Consent::default();
    loop {
        let error = match send(consent).await {
            Ok(reply) => return Ok(reply),
            Err(error) => error,
        };
        match error.error.reason.as_str() {
            "values_leave_environment" if !consent.leave_environment => consent.leave_environment = true,
            reason::READERS_CUT_OFF if !consent.force => consent.force = true,
            _ => return Err(error.into()),
        }
        session.prompt_to_continue(&error.error.message, yes)?;
        if yes {
            session.out.warn(&format!("warning: {}", error.error.message));
        }
    }
}

/// Waits until the values of a moved store are re-encrypted. A team may not see the progress of that job.
pub(super) async fn wait_for_move(
    session: &Session,
    client: &Client,
    before: &v1::Store,
) -> Result<v1::Store, Failure> {
    let store = session.store(&before.id)?;
    let waiting = async {
        loop {
            let shown = fetch::store(client, store.clone()).await?;
            if !shown.moving {
                return Ok::<_, Failure>(shown);
            }
            tokio::time::sleep_until(tokio::time::Instant::now() + MOVE_POLL_INTERVAL).await;
        }
    };
    let message = "the store has moved, but its values are still being re-encrypted: run this again to wait longer";
    let moved =
        tokio::time::timeout(session.global.timeout, waiting).await.map_err(|_| Failure::deadline(message))??;

    let v1::Store { name, environment, domain, .. } = &moved;
    if *domain != before.domain && environment.is_empty() {
        session.out.say(&format!("{name} is now for all environments"));
    } else if *domain != before.domain {
        session.out.say(&format!(
            "{name} is now in {environment}. The edges that served it before could decrypt its present values, so \
             replace them"
        ));
    }
    Ok(moved)
}
