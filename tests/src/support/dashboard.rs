//! A cluster with a dashboard.

use wire::v1;

use crate::process::{Fleet, FleetOptions};

/// A worker that is deployed in every test.
pub const WORKER: &str = "shop";
/// A secret that exists in every test.
pub const TAKEN: &str = "TAKEN";

/// Starts a cluster with the dashboard enabled. With `url`, all control nodes share that address, as behind a proxy.
pub async fn start(controls: usize, edges: usize, url: Option<&str>) -> Fleet {
    let extra =
        FleetOptions { dashboard: true, dashboard_url: url.map(str::to_owned), direct: true, ..Default::default() };
    let fleet = Fleet::start_with(controls, edges, extra).await;
    let operator = fleet.operator();
    operator.create_bound(TAKEN, b"taken").await;

    let module = v1::WorkerModule {
        name: "index.js".into(),
        kind: "esm".into(),
        content: "export default {}".into(),
        ..Default::default()
    };
    let compatibility_date = "2025-09-01".to_owned();
    let script = Some(v1::WorkerScript {
        compatibility_date,
        main_module: module.name.clone(),
        modules: vec![module],
        ..Default::default()
    });

    operator
        .client
        .upload_worker(v1::UploadWorkerRequest { worker: worker(), script, deploy: true, ..Default::default() })
        .await
        .unwrap();
    fleet
}

fn worker() -> Option<v1::WorkerRef> {
    Some(v1::WorkerRef { account: Fleet::ACCOUNT.into(), name: WORKER.into() })
}

/// Returns the worker's newest version, and whether it receives all traffic.
pub async fn fetch_newest(fleet: &Fleet) -> (v1::WorkerVersion, bool) {
    let client = fleet.operator().client;
    let newest = client
        .list_worker_versions(v1::ListWorkerVersionsRequest { worker: worker() })
        .await
        .unwrap()
        .versions
        .remove(0);

    let shares =
        client.show_worker(v1::ShowWorkerRequest { worker: worker() }).await.unwrap().deployments.remove(0).shares;
    let is_deployed = shares.iter().all(|share| share.version_id == newest.id);
    (newest, is_deployed)
}
