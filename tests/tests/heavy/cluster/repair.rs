//! A corrupt voter in a cluster of two.

use tests::support::repair::recover_from_the_only_intact_voter;

#[tokio::test(flavor = "multi_thread")]
async fn heavy_corruption_in_two_voter_cluster_requires_manual_repair() {
    recover_from_the_only_intact_voter(2).await;
}
