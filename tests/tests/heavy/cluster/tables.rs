//! An edge is killed while it writes its log, its snapshot files and its table in sled.

use std::time::Duration;

use runtime::RealClock;
use seams::{Clock, Entropy, sim::SimEntropy};
use tests::{
    process::{Fleet, FleetOptions},
    support::fleet::{log, metric},
};

const KILLS: usize = 200;
const SECRETS: usize = 40;
/// With these limits, each MiB of changes causes spills, a fold and a snapshot file.
const LIMITS: &str = "\n[limits]\nindex_bytes_max = \"1MiB\"\nlog_segment_bytes = \"1MiB\"\nlog_bytes_max = \"1MiB\"\n";

/// Every second secret is large.
fn make_value(secret: usize, version: u64) -> Vec<u8> {
    format!("{secret:04}{version:06}").repeat(if secret.is_multiple_of(2) { 6000 } else { 150 }).into_bytes()
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_edge_serves_its_last_position_after_200_kills() {
    let mut fleet =
        Fleet::start_with(1, 1, FleetOptions { edge: LIMITS.into(), direct: true, ..Default::default() }).await;
    let operator = fleet.operator();
    fleet.cli.ok(&["store", "edit", tests::process::STORE, "--versions", "3", "--yes"]).await;
    for secret in 0..SECRETS {
        operator.create_bound(&format!("S{secret}"), &make_value(secret, 1)).await;
    }

    let entropy = SimEntropy::new(1);
    let mut versions = [1; SECRETS];
    let mut write = async || {
        let secret = entropy.number() as usize % SECRETS;
        versions[secret] += 1;
        (operator.set(&format!("S{secret}"), &make_value(secret, versions[secret])).await.1, versions)
    };

    let mut interrupted_folds = 0;
    for _ in 0..KILLS {
        let (acknowledged, oldest) = write().await;
        operator.until_live(acknowledged).await;
        for _ in 0..entropy.number() % 20 {
            write().await;
        }
        RealClock::new().sleep(Duration::from_micros(entropy.number() % 3000)).await;
        fleet.kill("edge-1");
        interrupted_folds += usize::from(fleet.data("edge-1").join("table").read_dir().unwrap().count() > 2);

        fleet.freeze("control-1");
        fleet.start_node("edge-1").await;
        let reader = fleet.reader("edge-1");
        for (secret, oldest) in oldest.into_iter().enumerate() {
            let found = reader.get(&format!("S{secret}")).await.unwrap();
            assert!(found.position.map(Into::into) >= Some(acknowledged) && found.version >= oldest);
            assert!(found.value == make_value(secret, found.version));
        }
        assert_eq!(metric(&fleet, "edge-1", "cinnabar_feed_table_rebuilds_total"), Some(0.0));
        fleet.thaw("control-1");
    }

    assert!(interrupted_folds >= 10, "only {interrupted_folds} kills met a fold");
    assert!(!log(&fleet, "edge-1").contains("damaged"));
}
