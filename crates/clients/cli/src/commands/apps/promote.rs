//! Runs `app promote`, which compares two apps and copies the chosen variables.

use cli_core::{AppPromote, Failure, Session};
use client::Client;
use display::{apps::name_origin, some_or_dash};
use serde::Serialize;
use wire::v1::{self, VariableOrigin, VariableRelation};

use super::changes::{find_store, print_outcome, review_plan};
use crate::commands::{fetch, rollouts};

#[derive(Serialize)]
struct ComparedRow {
    name: String,
    relation: &'static str,
    source: Option<SideRow>,
    target: Option<SideRow>,
}

#[derive(Serialize)]
struct SideRow {
    origin: &'static str,
    secret: Option<String>,
    plain: bool,
    #[serde(skip)]
    cell: String,
}

impl From<v1::VariableSource> for SideRow {
    fn from(source: v1::VariableSource) -> Self {
        let secret = if source.secret_name.is_empty() { None } else { Some(source.describe()) };
        let cell = match (source.origin(), source.plain) {
            (VariableOrigin::OwnStore, true) => "plain".to_owned(),
            (VariableOrigin::OwnStore, false) => "secret".to_owned(),
            _ => source.describe(),
        };
        Self { origin: name_origin(source.origin()), secret, plain: source.plain, cell }
    }
}

pub(super) async fn run(session: &Session, arguments: &AppPromote) -> Result<(), Failure> {
    let AppPromote { source, target, variables, leave_outdated, review } = arguments;
    let client = session.control()?;
    if variables.is_empty() {
        return compare(session, &client, source, target).await;
    }
    if variables.iter().any(|name| name.contains('=')) {
        return Err(Failure::usage(
            "specify only the names of the variables, because their values come from the source",
        ));
    }

    let request = v1::PromoteAppRequest {
        source: Some(session.consumer(source)?),
        target: Some(session.consumer(target)?),
        variables: variables.clone(),
        leave_outdated: *leave_outdated,
        ..Default::default()
    };
    let plan = match client.promote_app(v1::PromoteAppRequest { dry_run: true, ..request.clone() }).await {
        Ok(planned) => planned.plan.unwrap_or_default(),
        Err(error) => return Err(explain_failure(&client, &request, error).await),
    };
    if !review_plan(session, &client, review, &plan, target).await? {
        return Ok(());
    }

    let reply = client.promote_app(v1::PromoteAppRequest { base: plan.base.clone(), ..request }).await?;
    print_outcome(session.out, &plan, reply.receipt)?;
    if reply.rollout.is_none() && !review.wait {
        return Ok(());
    }

    let store = find_store(session, &client, target).await?;
    let (Some(rollout), Some(staged)) = (reply.rollout, plan.changes.iter().find(|row| row.staged)) else {
        rollouts::report_or_follow_unchanged(session, &client, &store, &plan, review.wait).await?;
        return session.wait_for_store_if(review.wait, &client, Some(store), reply.receipt).await;
    };
    let secret = v1::SecretRef { account: store.account, store: store.store, secret: staged.name.clone() };
    rollouts::report_or_follow(session, &client, rollout, &fetch::secret(&client, secret).await?, review.wait).await
}

/// Suggests similar names if the source lacks a variable.
async fn explain_failure(client: &Client, request: &v1::PromoteAppRequest, error: client::ClientError) -> Failure {
    let missing = error.error.argument("secret").map(str::to_owned);
    let failure = Failure::from(error);
    let (Some(name), Some(wire::ErrorKind::NotFound)) = (missing, failure.kind()) else { return failure };

    let shown = client.show_app(v1::ShowAppRequest { consumer: request.source.clone() }).await.unwrap_or_default();
    failure.with_near_names(&name, shown.variables.into_iter().map(|variable| variable.name))
}

async fn compare(session: &Session, client: &Client, source: &str, target: &str) -> Result<(), Failure> {
    let request =
        v1::CompareAppsRequest { source: Some(session.consumer(source)?), target: Some(session.consumer(target)?) };
    let reply = client.compare_apps(request).await?;

    let make_row = |variable: v1::ComparedVariable| ComparedRow {
        relation: name_relation(variable.relation()),
        name: variable.name,
        source: variable.source.map(Into::into),
        target: variable.target.map(Into::into),
    };
    let rows: Vec<_> = reply.variables.into_iter().map(make_row).collect();
    session.out.rows(&["variable", "source", "target", "values"], &rows, |row| {
        let cell = |side: &Option<SideRow>| some_or_dash(side.as_ref().map(|side| &side.cell));
        vec![row.name.clone(), cell(&row.source), cell(&row.target), row.relation.replace('_', " ")]
    })?;

    if reply.left_out > 0 {
        session.out.warn(&format!(
            "variables that are not shown, such as from stores that you may not see: {}",
            reply.left_out
        ));
    }
    session.out.say(&format!("nothing was changed. To copy variables: `cinnabar app promote {source} {target} NAME…`"));
    Ok(())
}

const fn name_relation(relation: VariableRelation) -> &'static str {
    match relation {
        VariableRelation::OnlyInSource => "only_in_source",
        VariableRelation::OnlyInTarget => "only_in_target",
        VariableRelation::SameSecret => "same_secret",
        VariableRelation::Equal => "equal",
        VariableRelation::Different => "different",
        VariableRelation::NotCompared | VariableRelation::Unspecified => "not_compared",
    }
}
