//! Tests the rollout API and the leader's rollout job. The `state` crate tests the rollout rules. The edges here only
//! send reports, and never subscribe to the feed.

use client::Client;
use types::AccountId;
use wire::{
    ErrorKind,
    internal::{self, reads_client::ReadsClient, usage_client::UsageClient},
    v1::{self, RolloutAction, RolloutState},
};

use crate::harness::{
    ACCOUNT, Cluster, create, item, metadata, rejected, secret, set, show, store, until, update, with_store, write_one,
};

fn plan(stages: &[&str]) -> Option<v1::RolloutPlan> {
    Some(v1::RolloutPlan {
        stages: stages.iter().map(|stage| (*stage).to_owned()).collect(),
        soak_ms: 1,
        ..Default::default()
    })
}

async fn wait_for(client: &Client, stage: u32, state: RolloutState) -> v1::Rollout {
    until("the rollout gets there", async || {
        let shown = client.show_rollout(v1::ShowRolloutRequest { secret: secret("A"), id: None }).await.ok();
        shown.filter(|shown| !shown.gathering && (shown.stage, shown.state()) == (stage, state))
    })
    .await
}

/// Reports as an edge does. The control node may not have applied the stage yet, so this is repeated until the rollout
/// has moved on.
async fn report_until_applied(cluster: &Cluster, at: u64, edges: &[u64], health: internal::TrialReport) {
    let client = cluster.client(&[at]);
    let secret_id: types::SecretId = show(&client, "A").await.unwrap().id.parse().unwrap();
    let state = if health.healthy { state::ReaderState::Proven } else { state::ReaderState::Following } as u32;
    let readers = vec![internal::ReaderEvidence {
        secret_id: secret_id.as_bytes().to_vec().into(),
        consumer: "worker/web".into(),
        state,
    }];
    let rollouts = vec![internal::RolloutEvidence {
        short_lived: Vec::new(),
        rollout: health.rollout,
        stage: health.stage,
        soaked: true,
        partial: false,
        readers,
    }];
    let usage = internal::UsageReport { evidence: Some(internal::EvidenceReport { rollouts }), ..Default::default() };

    until("the reports take effect", async || {
        for edge in edges {
            UsageClient::new(cluster.channel(*edge, at)).report(usage.clone()).await.ok()?;
            let report = internal::TrialsReport { trials: vec![health.clone()] };
            ReadsClient::new(cluster.channel(*edge, at)).report_trials(report).await.ok()?;
        }

        let shown = client.show_rollout(v1::ShowRolloutRequest { secret: secret("A"), id: None }).await.ok()?;
        (shown.stage != health.stage || shown.ended_ms > 0).then_some(())
    })
    .await;
}

/// Healthy reports advance a rollout, even across a leader failover. A failure report rolls it back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edge_health_reports_drive_the_rollout() {
    let cluster = Cluster::new(3).await;
    cluster.register_edges(&[101, 102]).await;
    let mut nodes = cluster.start_three_voters().await;
    let client = cluster.client(&[2, 3]);
    let account: AccountId = with_store(&client).await.account_id.parse().unwrap();
    client.write_secrets(create(vec![item("A", "one")])).await.unwrap();

    let labels = [("canary".to_owned(), "true".to_owned())].into();
    client
        .label_node(v1::LabelNodeRequest { node: "edge-101".into(), set: labels, ..Default::default() })
        .await
        .unwrap();

    let health = |id: v1::Position, stage| internal::TrialReport {
        account_id: account.as_bytes().to_vec().into(),
        rollout: Some(types::Position::from(id).into()),
        stage,
        healthy: true,
        failure: None,
    };

    let staged = |stages: &[&str]| v1::WriteSecretsRequest { plan: plan(stages), ..set("A", "two") };
    rejected(client.write_secrets(staged(&["half"])).await, ErrorKind::InvalidArgument);
    let mut both = staged(&["50%"]);
    both.put[0].candidate = true;
    rejected(client.write_secrets(both).await, ErrorKind::InvalidArgument);

    let reply = client.write_secrets(staged(&["canary=true", "100%"])).await.unwrap();
    assert_eq!((reply.secrets[0].version, metadata(&reply)[0].current_version), (2, 1));
    assert!(wait_for(&client, 1, RolloutState::Waiting).await.reason.contains("edge-101"));
    report_until_applied(&cluster, 2, &[101], health(reply.rollout.unwrap(), 1)).await;

    nodes.remove(0).stop().await;
    report_until_applied(&cluster, 3, &[101, 102], health(reply.rollout.unwrap(), 2)).await;
    wait_for(&client, 2, RolloutState::Promoted).await;

    // Write without a rollout plan, as REST does.
    client
        .set_default_plan(v1::SetDefaultPlanRequest {
            store: store("default"),
            plan: plan(&["100%"]),
            ..Default::default()
        })
        .await
        .unwrap();
    let id = client.write_secrets(set("A", "wrong")).await.unwrap().rollout.unwrap();
    let failure =
        Some(internal::TrialFailure { consumer_kind: 0, consumer_name: "web".into(), reason: "exit code 3".into() });
    report_until_applied(&cluster, 2, &[102], internal::TrialReport { healthy: false, failure, ..health(id, 1) }).await;
    let reason = wait_for(&client, 1, RolloutState::Failed).await.reason;
    assert!(reason.ends_with("web failed at edge-102: exit code 3"), "{reason}");

    let filter = Some(v1::AuditFilter { actions: vec!["step-rollout".into()], ..Default::default() });
    until("the audit log has the reason", async || {
        let entries = client
            .list_audit(v1::ListAuditRequest { filter: filter.clone(), ..Default::default() })
            .await
            .ok()?
            .entries;
        entries.into_iter().flat_map(|entry| entry.target.unwrap().rollouts).find(|text| text.ends_with(&reason))
    })
    .await;

    let abort =
        || v1::SteerRolloutRequest { secret: secret("A"), action: RolloutAction::Abort.into(), ..Default::default() };
    rejected(client.steer_rollout(abort()).await, ErrorKind::Precondition);

    let first = client.write_secrets(set("A", "doubtful")).await.unwrap();
    let expecting = |version, value| write_one(v1::SecretPut { expect_version: Some(version), ..update("A", value) });
    rejected(client.write_secrets(expecting(2, "of a second writer")).await, ErrorKind::Precondition);
    let again =
        client.write_secrets(expecting(show(&client, "A").await.unwrap().staged_version, "doubtful")).await.unwrap();
    assert_eq!(
        (again.secrets[0].version, again.rollout),
        (first.secrets[0].version, first.rollout),
        "a repeated write leaves its rollout alone"
    );
    assert_eq!(client.steer_rollout(abort()).await.unwrap().rollout.unwrap().state(), RolloutState::Aborted);

    client.write_secrets(set("A", "doubtful")).await.unwrap();
    let same = client
        .write_secrets(v1::WriteSecretsRequest { plan: Some(v1::RolloutPlan::default()), ..set("A", "two") })
        .await
        .unwrap();
    assert_eq!(
        (same.secrets[0].version, show(&client, "A").await.unwrap().candidate_version),
        (2, 0),
        "the old value overtakes, too"
    );

    let listed = client
        .list_rollouts(v1::ListRolloutsRequest { account: ACCOUNT.into(), only_running: false })
        .await
        .unwrap()
        .rollouts;
    let states: Vec<_> = listed.iter().map(v1::Rollout::state).collect();
    assert_eq!(states, [RolloutState::Overtaken, RolloutState::Aborted, RolloutState::Failed, RolloutState::Promoted]);

    for node in nodes {
        node.stop().await;
    }
}
