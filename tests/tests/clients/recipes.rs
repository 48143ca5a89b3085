//! The recipes for CI systems in `deploy/ci`, as a project uses them.

use tests::{clients::Pipeline, process::Fleet, support::api::TestCluster};

#[tokio::test(flavor = "multi_thread")]
async fn heavy_ci_recipes_create_and_update_secrets() {
    let cluster = TestCluster::new(1).await;
    let fleet = &cluster.fleet;
    let (ca, _) = fleet.credentials();
    let control = fleet.address("control-1").to_string();
    let socket = fleet.socket("edge-1").display().to_string();
    let lookup_args = ["--edge", socket.as_str(), "-a", Fleet::ACCOUNT];
    let pipeline = Pipeline::new(&fleet.cli, &control, &ca, Fleet::ACCOUNT, &lookup_args).await;

    pipeline.github(&fleet.dir().join("github"), &["1", "2"]).await;
    pipeline.gitlab(&fleet.dir().join("gitlab"), &["3"]).await;

    let log = fleet.cli.ok(&["--format", "json", "audit", "list"]).await.stdout;
    assert!(log.contains("acme/shop@main#4712"), "the audit log names repository, ref and run: {log}");
}
