//! A cluster whose wall clocks all jump together.

use tempfile::TempDir;

use crate::process::{Fleet, FleetOptions, Tier, WallClock};

pub const DAY: i64 = 86_400;

/// Starts control nodes, a relay and an edge behind it. All nodes and the CLI share one clock.
pub async fn start(voters: &[String]) -> (TempDir, WallClock, Fleet) {
    let dir = TempDir::new().unwrap();
    let clock = WallClock::new(dir.path(), "all");
    let variables = clock.environment();
    let environment = variables.each_ref().map(|(name, value)| (*name, value.as_str()));

    let mut fleet = Fleet::bootstrapped(FleetOptions { direct: true, ..FleetOptions::default() }, &environment).await;
    fleet.cli.set_environment(&environment);
    fleet.add_all(voters, &[]).await;

    fleet.operator().create_defaults().await;
    fleet.operator().create_bound("DB", b"one").await;

    fleet.add_to_tree("relay-1", Tier::Relay, &[]).await;
    fleet.add_to_tree("edge-1", Tier::Edge, &["relay-1"]).await;
    (dir, clock, fleet)
}
