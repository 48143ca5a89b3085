//! A corrupt voter in a cluster of two.

use tests::support::repair::recover_from_the_only_intact_voter;

#[tokio::test(flavor = "multi_thread")]
async fn heavy_one_corrupt_voter_of_two_waits_for_the_operator() {
    recover_from_the_only_intact_voter(2).await;
}
