//! Many restarts of an edge behind sockets that outlive it.

use tests::{drill_parameter, support::restarts::restart_under_lookups};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_edge_restarts_20_times_without_a_failed_lookup() {
    restart_under_lookups(
        drill_parameter("CINNABAR_DRILL_RESTARTS", 20),
        drill_parameter("CINNABAR_DRILL_LOOKUPS", 1000),
    )
    .await;
}
