//! Runs `app list` and `app show`.

use cli_core::{Failure, Output, Session, fetch_all_pages};
use client::Client;
use display::{
    apps::{self, name_app},
    format_consumer, format_time, non_empty, or_dash, some_or_dash,
};
use serde::Serialize;
use wire::{
    ErrorKind,
    v1::{self, list_access_request::Target},
};

use crate::commands::{access, usage::holders::OutdatedValueRow};

#[derive(Serialize)]
struct AppRow {
    name: String,
    consumer: String,
    former_names: Vec<String>,
    project: Option<String>,
    environment: Option<String>,
    store: Option<String>,
    allowed: Vec<String>,
    passed: u32,
    not_passed: u32,
    deleted: Option<String>,
    undelete_until: Option<String>,
}

impl From<v1::App> for AppRow {
    fn from(app: v1::App) -> Self {
        let consumer = app.consumer.unwrap_or_default();
        Self {
            name: name_app(&consumer),
            consumer: format_consumer(consumer.kind, &consumer.name),
            former_names: app.former_names,
            project: non_empty(app.project),
            environment: non_empty(app.environment),
            store: non_empty(app.store_name),
            allowed: app.allowed,
            passed: app.passed,
            not_passed: app.not_passed,
            deleted: display::time_or_none(app.deleted_ms),
            undelete_until: display::time_or_none(app.undelete_until_ms),
        }
    }
}

#[derive(Serialize)]
struct AppJson {
    #[serde(flatten)]
    app: AppRow,
    variables: Vec<VariableRow>,
    notes: Vec<String>,
    access: access::ReviewJson,
    outdated: Vec<OutdatedRow>,
    failing: Vec<FailingRow>,
    unreported: Vec<String>,
    instances_left_out: u32,
    outdated_values: Vec<OutdatedValueRow>,
}

#[derive(Serialize)]
struct FailingRow {
    problem: &'static str,
    node: String,
    last_seen: String,
    instance: Option<String>,
}

#[derive(Serialize)]
struct VariableRow {
    name: String,
    status: &'static str,
    sources: Vec<SourceRow>,
    hidden: Vec<SourceRow>,
}

#[derive(Serialize)]
struct SourceRow {
    origin: &'static str,
    binding: Option<String>,
    store: Option<String>,
    secret: Option<String>,
    plain: bool,
}

#[derive(Serialize)]
struct OutdatedRow {
    variable: String,
    holds: String,
    version: u64,
    certain: bool,
    restart_blocked: bool,
    node: String,
    last_seen: String,
    instance: Option<String>,
}

pub(super) async fn list(session: &Session, request: v1::ListAppsRequest) -> Result<(), Failure> {
    let client = session.control()?;
    let apps = fetch_all_pages(|page| {
        let request = v1::ListAppsRequest { page: Some(page), ..request.clone() };
        async { client.list_apps(request).await.map(|reply| (reply.apps, reply.next_page)) }
    });

    let mut rows: Vec<AppRow> = apps.await?.into_iter().map(AppRow::from).collect();
    rows.sort_by_key(|row| (row.project.is_none(), row.project.clone()));
    if request.deleted {
        return session.out.rows(&["app", "project", "environment", "deleted", "undelete until"], &rows, |row| {
            let details = [&row.project, &row.environment, &row.deleted, &row.undelete_until];
            [row.name.clone()].into_iter().chain(details.map(|detail| some_or_dash(detail.as_ref()))).collect()
        });
    }
    session.out.rows(&["app", "project", "environment", "variables", "note"], &rows, |row| {
        let note = match row.not_passed {
            _ if row.store.is_none() => "store deleted".to_owned(),
            0 => or_dash(""),
            count => format!("{count} not passed"),
        };
        let project = some_or_dash(row.project.as_ref());
        vec![row.name.clone(), project, some_or_dash(row.environment.as_ref()), row.passed.to_string(), note]
    })
}

pub(super) async fn show(session: &Session, app: &str) -> Result<(), Failure> {
    let client = session.control()?;
    let consumer = session.consumer(app)?;
    let reply = client.show_app(v1::ShowAppRequest { consumer: Some(consumer.clone()) }).await?;
    let app = reply.app.clone().unwrap_or_default();
    let review = fetch_readers(&client, consumer, &app).await?;

    let out = session.out;
    let app = AppRow::from(app);
    let outdated: Vec<_> = reply.outdated.iter().map(make_outdated_row).collect();
    let failing: Vec<_> = reply.failing.iter().map(make_failing_row).collect();
    if out.is_json() {
        let variables = reply.variables.iter().map(make_variable_row).collect();
        let notes = apps::list_notes(&reply);
        return out.json(&AppJson {
            app,
            variables,
            notes,
            access: review.into(),
            outdated,
            failing,
            unreported: reply.unreported,
            instances_left_out: reply.instances_left_out,
            outdated_values: reply.outdated_values.iter().map(Into::into).collect(),
        });
    }

    let mut fields = vec![
        ("app", app.consumer.clone()),
        ("project", some_or_dash(app.project.as_ref())),
        ("environment", some_or_dash(app.environment.as_ref())),
        ("store", app.store.clone().unwrap_or_else(|| "(deleted)".to_owned())),
        ("allowed names", or_dash(&app.allowed.join(", "))),
    ];
    fields.extend((!app.former_names.is_empty()).then(|| ("former names", app.former_names.join(", "))));
    out.record(&app, &fields)?;
    print_variables(out, &app.name, &reply)?;

    out.line("\nWho can read it, besides the users and units in each machine's rules:")?;
    access::print_table(out, &review.entries)?;
    if review.hidden > 0 {
        out.line(&format!("Entries that you may not list: {}", review.hidden))?;
    }

    print_failing(out, &failing)?;
    if !outdated.is_empty() || reply.outdated_values.is_empty() {
        print_outdated(out, &outdated)?;
    }
    apps::describe_unreported(&reply).map_or(Ok(()), |note| out.line(&note))
}

/// Reviews who can read the app's values. A caller with roles only in its store may review only that store.
async fn fetch_readers(
    client: &Client,
    consumer: v1::ConsumerRef,
    app: &v1::App,
) -> Result<v1::ListAccessReply, Failure> {
    let store = v1::StoreRef { account: consumer.account.clone(), store: app.store_id.clone() };
    let mut review = match access::fetch_review(client, Target::Consumer(consumer)).await {
        Err(failure) if failure.kind() == ErrorKind::Denied && app.store_name.is_empty() => Default::default(),
        Err(failure) if failure.kind() == ErrorKind::Denied => {
            access::fetch_review(client, Target::Store(store)).await?
        }
        review => review?,
    };

    review.entries.retain(|entry| entry.reads);
    Ok(review)
}

fn print_variables(out: Output, app: &str, reply: &v1::ShowAppReply) -> Result<(), Failure> {
    out.line("")?;
    if reply.variables.is_empty() {
        out.line(&format!(
            "No variables. Add one with `cinnabar secret create {}/NAME`",
            reply.app.clone().unwrap_or_default().store_name
        ))?;
    } else {
        let rows: Vec<_> = reply.variables.iter().map(make_variable_cells).collect();
        out.rows(&["variable", "status", "source", "hides"], &rows, Vec::clone)?;
    }

    let reasons = reply.variables.iter().filter_map(|variable| apps::explain_status(app, variable));
    reasons.chain(apps::list_notes(reply)).try_for_each(|note| out.line(&note))
}

fn make_variable_cells(variable: &v1::AppVariable) -> Vec<String> {
    let is_bound_singly = variable.sources.iter().all(|source| source.origin() == v1::VariableOrigin::Binding);
    vec![
        variable.name.clone(),
        apps::name_status(variable.status()).to_owned(),
        apps::join_sources(&variable.sources) + if is_bound_singly { " (binding)" } else { "" },
        or_dash(&apps::join_sources(&variable.hidden)),
    ]
}

fn print_failing(out: Output, failing: &[FailingRow]) -> Result<(), Failure> {
    if failing.is_empty() {
        return Ok(());
    }

    out.line("\nFailing instances, whose logs have the cause:")?;
    out.rows(&["problem", "node", "last seen", "instance"], failing, |row| {
        vec![row.problem.to_owned(), row.node.clone(), row.last_seen.clone(), some_or_dash(row.instance.as_ref())]
    })
}

fn print_outdated(out: Output, outdated: &[OutdatedRow]) -> Result<(), Failure> {
    if outdated.is_empty() {
        return out.line("\nNo instance is known to hold an old value.");
    }

    out.line("\nInstances with old values:")?;
    out.rows(&["variable", "holds", "node", "last seen", "instance"], outdated, |row| {
        let instance = some_or_dash(row.instance.as_ref());
        vec![row.variable.clone(), row.holds.clone(), row.node.clone(), row.last_seen.clone(), instance]
    })
}

fn make_variable_row(variable: &v1::AppVariable) -> VariableRow {
    let make_source_row = |source: &v1::VariableSource| SourceRow {
        origin: apps::name_origin(source.origin()),
        binding: non_empty(source.binding.clone()),
        store: non_empty(source.store_name.clone()),
        secret: non_empty(source.secret_name.clone()),
        plain: source.plain,
    };
    VariableRow {
        name: variable.name.clone(),
        status: apps::name_status(variable.status()),
        sources: variable.sources.iter().map(make_source_row).collect(),
        hidden: variable.hidden.iter().map(make_source_row).collect(),
    }
}

fn make_outdated_row(entry: &v1::OutdatedHolder) -> OutdatedRow {
    let holder = entry.holder.clone().unwrap_or_default();
    OutdatedRow {
        variable: entry.variable.clone(),
        holds: apps::describe_outdated(entry),
        version: holder.version,
        certain: holder.certain,
        restart_blocked: holder.is_restart_blocked(),
        node: holder.node,
        last_seen: format_time(holder.last_seen_ms),
        instance: non_empty(holder.instance),
    }
}

fn make_failing_row(holder: &v1::SecretHolder) -> FailingRow {
    FailingRow {
        problem: holder.describe_problem(),
        node: holder.node.clone(),
        last_seen: format_time(holder.last_seen_ms),
        instance: non_empty(holder.instance.clone()),
    }
}
