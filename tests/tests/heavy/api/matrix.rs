//! The permission matrix for every caller. See [`tests::support::matrix`].

use tests::support::matrix::{check_calls, check_routes};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_matrix_of_calls_holds_for_every_caller_in_both_accounts() {
    check_calls(|_, _| true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_matrix_of_routes_holds_for_every_caller_in_both_accounts() {
    check_routes(|_, _| true).await;
}
