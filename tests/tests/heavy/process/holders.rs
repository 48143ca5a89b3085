//! A machine with as many services as anyone runs on one.

use tests::support::holders::check_secrets_of_running_services;

#[tokio::test(flavor = "multi_thread")]
async fn heavy_secrets_of_500_services_on_one_edge_are_never_unused() {
    check_secrets_of_running_services(500).await;
}
