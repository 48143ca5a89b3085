//! The permission matrix for every caller. See [`tests::support::matrix`].

use tests::support::matrix::{check_calls, check_routes};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_rpc_permission_matrix_holds_for_every_caller() {
    check_calls(|_, _| true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_route_permission_matrix_holds_for_every_caller() {
    check_routes(|_, _| true).await;
}
