//! A cluster for rollouts. The canary `edge-1` reaches the control plane only through a relay.

use wire::v1::{self, RolloutState};

use crate::process::{Fleet, FleetOptions, Tier, until};

pub async fn start(controls: usize) -> Fleet {
    let mut fleet = Fleet::start_with(controls, 0, FleetOptions { direct: true, ..FleetOptions::default() }).await;
    fleet.add_to_tree("relay", Tier::Relay, &[]).await;
    fleet.add_to_tree("edge-1", Tier::Edge, &["relay"]).await;
    fleet.cli.ok(&["node", "label", "edge-1", "canary=true"]).await;

    fleet.operator().create_bound("DB", b"old").await;
    until_read(&fleet, "edge-1", "old").await;
    fleet
}

pub async fn roll_out(fleet: &Fleet, value: &str, stages: &str, soak: &str) {
    let run =
        fleet.cli.pipe(value.as_bytes(), &["secret", "set", "default/DB", "--stages", stages, "--soak", soak]).await;
    assert_eq!(run.code, 0, "{run:?}");
}

pub async fn until_read(fleet: &Fleet, edge: &str, value: &str) {
    until(&format!("{edge} to serve {value}"), async || match fleet.reader(edge).get("DB").await {
        Ok(found) if found.value == value.as_bytes() => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

pub async fn until_rollout(fleet: &Fleet, state: RolloutState, stage: u32, reason: &str) {
    let operator = fleet.operator();
    let request = v1::ShowRolloutRequest { secret: Some(operator.secret("DB")), id: None };

    until(&format!("the rollout to be {state:?} at stage {stage}: {reason}"), async || {
        match operator.client.show_rollout(request.clone()).await {
            Ok(rollout) if (rollout.state(), rollout.stage) == (state, stage) && rollout.reason.contains(reason) => {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        }
    })
    .await;
}
