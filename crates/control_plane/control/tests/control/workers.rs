//! Worker deploys over REST: concurrent, retried, rejected, and below feature level 8. Also the script files on control
//! nodes. `tests/tests/clients` deploys with the real wrangler.

use hyper::Method;
use serde_json::{Value, json};
use wire::{
    ErrorKind,
    internal::{RunnerReport, RunnerVersion, runners_client::RunnersClient},
    v1::{self, WorkerRunState},
};

use crate::{
    harness::{ACCOUNT, Cluster, Fixture, create, delete, item, rejected, store, until, update, with_store, write_one},
    http::{HttpResponse, Rest},
};

/// Uploads a script and deploys it, in one request with this `Idempotency-Key`.
async fn deploy(rest: &Rest, worker: &str, key: &str, script: &str) -> HttpResponse {
    let metadata = json!({"main_module": "index.js", "compatibility_date": "2025-09-01"});
    send_upload(rest, worker, &metadata, script, &[("idempotency-key", key)]).await
}

async fn send_upload(
    rest: &Rest,
    worker: &str,
    metadata: &Value,
    script: &str,
    headers: &[(&str, &str)],
) -> HttpResponse {
    let body = format!(
        "--part\r\nContent-Disposition: form-data; name=\"metadata\"\r\n\r\n{metadata}\r\n\
         --part\r\nContent-Disposition: form-data; name=\"index.js\"; filename=\"index.js\"\r\n\
         Content-Type: application/javascript+module\r\n\r\n{script}\r\n--part--\r\n"
    );
    rest.send(
        Method::PUT,
        worker,
        &[&[("content-type", "multipart/form-data; boundary=part")], headers].concat(),
        &body,
    )
    .await
}

#[tokio::test]
async fn retried_deploy_does_not_undo_later_deploy() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let worker = format!("/accounts/{}/workers/scripts/web", with_store(&node.operator()).await.account_id);
    let rest = Rest::operator(&fixture, &node);
    let secret = json!({"name": "KEY", "text": "s3cret"}).to_string();
    let put_secret =
        async || rest.send(Method::PUT, &format!("{worker}/secrets"), &[("idempotency-key", "second")], &secret).await;
    let deployments = async || rest.get(&format!("{worker}/deployments")).await.result()["deployments"].clone();

    let first = deploy(&rest, &worker, "first", "export default 1").await.result().clone();
    put_secret().await.result();
    deploy(&rest, &worker, "third", "export default 3").await.result();
    let before = deployments().await;
    assert_eq!(before.as_array().unwrap().len(), 3);

    assert_eq!(deploy(&rest, &worker, "first", "export default 1").await.result(), &first);
    put_secret().await.result();
    assert_eq!(
        deploy(&rest, &worker, "first", "export default 4").await.error().0,
        409,
        "the key was used for something else"
    );
    assert_eq!(deployments().await, before);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_script_is_fetched_while_cluster_is_idle() {
    let cluster = Cluster::new(3).await;
    let nodes = cluster.start_three_voters().await;
    let worker = format!("/accounts/{}/workers/scripts/web", with_store(&cluster.client(&[1, 2, 3])).await.account_id);
    let script = "export default {}";
    deploy(&Rest::operator(cluster.fixture(1), &nodes[0]), &worker, "key", script).await.result();

    let file =
        cluster.fixture(1).data().join("scripts").join(storage::scripts::hash_of_script(script.as_bytes()).to_string());
    // Run twice, because the first fetch might be triggered by the deploy rather than by an idle node.
    for _ in 0..2 {
        std::fs::remove_file(&file).unwrap();
        assert_eq!(until("the script to come back", async || std::fs::read_to_string(&file).ok()).await, script);
    }
}

/// Uploads a script with this metadata, and deploys it.
async fn upload(rest: &Rest, worker: &str, mut metadata: Value, script: &str) -> HttpResponse {
    metadata["main_module"] = "index.js".into();
    metadata["compatibility_date"] = "2025-09-01".into();
    send_upload(rest, worker, &metadata, script, &[]).await
}

async fn put_secret(rest: &Rest, worker: &str, name: &str, text: &str) -> HttpResponse {
    rest.send(Method::PUT, &format!("{worker}/secrets"), &[], &json!({"name": name, "text": text}).to_string()).await
}

async fn list_secrets(rest: &Rest, worker: &str) -> Vec<String> {
    let listed = rest.get(&format!("{worker}/secrets")).await;
    listed.result().as_array().unwrap().iter().map(|secret| secret["name"].as_str().unwrap().to_owned()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_worker_secret_writes_are_all_deployed() {
    let cluster = Cluster::new(3).await;
    let nodes = cluster.start_three_voters().await;
    let worker = format!("/accounts/{}/workers/scripts/web", with_store(&cluster.client(&[1, 2, 3])).await.account_id);
    let rests: Vec<_> = nodes.iter().map(|node| Rest::operator(cluster.fixture(1), node)).collect();
    upload(&rests[0], &worker, json!({}), "export default {}").await.result();

    // The first secrets also race for the store and the data key, and each name is set twice.
    let names = ["A", "B", "C", "D", "E", "F"];
    let puts = names
        .iter()
        .chain(names.iter().rev())
        .zip(rests.iter().cycle())
        .map(|(name, rest)| put_secret(rest, &worker, name, "v"));
    for response in futures::future::join_all(puts).await {
        response.result();
    }

    assert_eq!(list_secrets(&rests[1], &worker).await, names);
    let versions = rests[2].get(&format!("{worker}/versions")).await.result()["items"].clone();
    let deployments = rests[2].get(&format!("{worker}/deployments")).await.result()["deployments"].clone();
    assert_eq!(deployments[0]["versions"][0]["version_id"], versions[0]["id"]);

    put_secret(&rests[0], &worker, "A", "v").await.result();
    assert_eq!(
        rests[0].get(&format!("{worker}/versions")).await.result()["items"],
        versions,
        "the same value adds no version"
    );

    let page = rests[0].get(&format!("{worker}/versions?page=2&per_page=1")).await;
    assert_eq!(page.result()["items"], json!([versions[1]]));
    assert_eq!(rests[0].get(&format!("{worker}/versions?page=2")).await.result()["items"], json!([]));
}

#[tokio::test]
async fn rejected_worker_requests_return_wrangler_error_codes() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let account = format!("/accounts/{}", with_store(&node.operator()).await.account_id);
    let rest = Rest::operator(&fixture, &node);
    let worker = format!("{account}/workers/scripts/web");

    let text = json!({"name": "MODE", "type": "plain_text", "text": "on"});
    upload(&rest, &worker, json!({"bindings": [text]}), "first").await.result();
    let first = rest.get(&format!("{worker}/versions")).await.result()["items"][0]["id"].clone();
    put_secret(&rest, &worker, "KEY", "leaked").await.result();
    put_secret(&rest, &worker, "KEY", "fresh").await.result();

    assert_eq!(put_secret(&rest, &worker, "MODE", "v").await.error().1, 10053);
    assert_eq!(rest.delete(&format!("{worker}/secrets/MODE")).await.error().1, 10056);

    let inherited = ["X", "Y"].map(|name| json!({"name": name, "type": "inherit"}));
    let errors = upload(&rest, &worker, json!({"bindings": inherited}), "refused").await.body["errors"].clone();
    assert!(
        errors[1]["code"] == 10057
            && errors[1]["message"].as_str().unwrap().starts_with("inherit binding 'Y' is invalid"),
        "{errors}"
    );

    let own = json!({"name": "NEW", "type": "secret_text", "text": "v"});
    for (other, expected) in [
        (json!({"name": "KV", "type": "kv_namespace"}), "cinnabar worker config"),
        (json!({"name": "S", "type": "service", "service": "api", "environment": "staging"}), "`environment`"),
        (json!({"name": "S", "type": "secrets_store_secret", "store_id": "none", "secret_name": "X"}), "the binding S"),
    ] {
        let rejected = upload(&rest, &worker, json!({"bindings": [own, other]}), "refused").await;
        assert!(rejected.error().2.contains(expected), "{rejected:?}");
    }

    let limits = v1::EditWorkerLimitsRequest { account: ACCOUNT.into(), version_bytes: Some(5), ..Default::default() };
    node.operator().edit_worker_limits(limits).await.unwrap();
    assert_eq!(upload(&rest, &worker, json!({"bindings": [own]}), "too long").await.error().0, 413);
    assert_eq!(upload(&rest, &worker, json!({"unknown": "x".repeat(1 << 20)}), "short").await.error().0, 413);
    assert_eq!(std::fs::read_dir(fixture.data().join("scripts")).unwrap().count(), 1);
    assert_eq!(
        rest.get(&format!("{account}/secrets_store/stores/worker-secrets/secrets"))
            .await
            .result()
            .as_array()
            .unwrap()
            .len(),
        1
    );

    let deployments = format!("{worker}/deployments");
    let rollback = json!({"versions": [{"version_id": first, "percentage": 100}]});
    let changed = rest.post(&deployments, &rollback).await;
    assert!(
        changed.error().1 == 10220 && changed.error().2.ends_with("The following secrets have changed: KEY"),
        "{changed:?}"
    );
    rest.post(&format!("{deployments}?force=true"), &rollback).await.result();
    assert_eq!(put_secret(&rest, &worker, "KEY", "v").await.error().1, 10215);

    let secret =
        Some(v1::SecretRef { account: ACCOUNT.into(), store: "worker-secrets".into(), secret: "web--KEY".into() });
    let destroy = v1::DestroySecretRequest { secret, version: 1, ..Default::default() };
    rejected(node.operator().destroy_secret(destroy.clone()).await, ErrorKind::Precondition);
    node.operator().destroy_secret(v1::DestroySecretRequest { force: true, ..destroy }).await.unwrap();

    let route = rest.send(Method::PUT, &format!("{worker}/routes"), &[], r#"[{"pattern": "a.*.com/x*y"}]"#).await;
    assert!(route.error().2.contains("not a route pattern"), "{route:?}");
    for (path, feature) in [
        ("d1/database", "D1"),
        ("storage/kv/namespaces", "KV"),
        ("workers/scripts/web/assets-upload-session", "assets"),
    ] {
        assert!(rest.post(&format!("{account}/{path}"), &json!({})).await.error().2.contains(feature), "{path}");
    }
    let crons = rest.send(Method::PUT, &format!("{worker}/schedules"), &[], r#"[{"cron": "* * * * *"}]"#).await;
    assert!(crons.error().2.contains("code is deployed and live"), "{crons:?}");

    let binding = json!({"name": "WEB", "type": "service", "service": "web"});
    upload(&rest, &format!("{account}/workers/scripts/front"), json!({"bindings": [binding]}), "f").await.result();
    assert_eq!(rest.get(&format!("{worker}/references")).await.result()["services"]["incoming"][0]["service"], "front");
    assert!(rest.delete(&worker).await.error().2.contains("is called by front"));
    rest.delete(&format!("{worker}?force=true")).await.result();
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn direct_write_to_per_worker_secret_is_rejected() {
    let cluster = Cluster::new(1).await;
    let node = cluster.start(1).await;
    let client = node.operator();
    let rest = Rest::operator(cluster.fixture(1), &node);
    let worker = format!("/accounts/{}/workers/scripts/web", with_store(&client).await.account_id);
    upload(&rest, &worker, json!({}), "code").await.result();
    put_secret(&rest, &worker, "KEY", "first").await.result();
    put_secret(&rest, &worker, "KEY", "second").await.result();

    let own = "web--KEY";
    let store = || store("worker-secrets");
    let secret = |name: &str| {
        Some(v1::SecretRef { account: ACCOUNT.into(), store: "worker-secrets".into(), secret: name.into() })
    };
    let write = |put| v1::WriteSecretsRequest { store: store(), ..write_one(put) };
    let set = |name| write(update(name, "new"));
    let create = |name| write(item(name, "v"));
    let plan = || Some(v1::RolloutPlan { stages: vec!["50%".into()], soak_ms: 1000, ..Default::default() });
    client.write_secrets(create("ordinary")).await.unwrap();
    client.write_secrets(set("ordinary")).await.unwrap();

    let mut batch = write(v1::SecretPut { name: own.into(), value: b"new".into(), ..Default::default() });
    batch.put.push(item("other", "v"));
    let revert =
        v1::MovePointerRequest { secret: secret(own), r#move: v1::PointerMove::Revert.into(), ..Default::default() };
    let mut errors = vec![
        client.write_secrets(set(own)).await.unwrap_err(),
        client.write_secrets(write(v1::SecretPut { candidate: true, ..update(own, "new") })).await.unwrap_err(),
        client.write_secrets(v1::WriteSecretsRequest { plan: plan(), ..set(own) }).await.unwrap_err(),
        client.write_secrets(batch).await.unwrap_err(),
        client.move_pointer(revert).await.unwrap_err(),
    ];

    let delete = v1::WriteSecretsRequest { store: store(), ..crate::harness::delete(&[own], true) };
    client.write_secrets(delete).await.unwrap();
    errors.push(client.write_secrets(create(own)).await.unwrap_err());
    let copy = v1::DuplicateSecretRequest { source: secret("ordinary"), name: own.into(), ..Default::default() };
    errors.push(client.duplicate_secret(copy).await.unwrap_err());

    for client::ClientError { error, .. } in errors {
        assert_eq!(
            (&*error.reason, error.argument("worker"), error.argument("binding")),
            ("own_secret_pinned", Some("web"), Some("KEY"))
        );
    }

    let staged =
        client.set_default_plan(v1::SetDefaultPlanRequest { store: store(), plan: plan(), ..Default::default() }).await;
    assert_eq!(staged.unwrap_err().error.reason, "own_secrets_not_staged");
    put_secret(&rest, &worker, "KEY", "third").await.result();
}

/// A value is exposed if a revoked node could decrypt it. It is in use as long as a Worker version uses it.
#[tokio::test(flavor = "multi_thread")]
async fn exposed_worker_secret_is_reported_while_in_use() {
    let cluster = Cluster::new(1).await;
    cluster.register_edges(&[8, 9]).await;
    let node = cluster.start(1).await;
    let client = node.operator();
    let rest = Rest::operator(cluster.fixture(1), &node);
    let account = with_store(&client).await.account_id;
    let worker = format!("/accounts/{account}/workers/scripts/web");

    let deploy =
        async |code| upload(&rest, &worker, json!({}), code).await.result()["etag"].as_str().unwrap().to_owned();
    let report = async |states: &[(&str, WorkerRunState)]| {
        let rows = states.iter().map(|&(id, state)| RunnerVersion {
            version_id: id.into(),
            state: state.into(),
            reason: String::new(),
        });
        let report = RunnerReport { accounts: vec![account.clone()], versions: rows.collect(), ..Default::default() };
        RunnersClient::new(cluster.channel(8, 1)).report(report).await.unwrap();
    };

    let expect = async |is_exposed: bool, findings: &[&str]| {
        let exposed =
            client.node_exposure(v1::ExposureRequest { node: "edge-9".into(), page: None }).await.unwrap().secrets;
        assert_eq!(exposed[0].current, is_exposed);
        let names = client.diagnose(Default::default()).await.unwrap().findings.into_iter().map(|finding| finding.name);
        assert_eq!(
            names.filter(|name| name.starts_with("worker_") || name == "secrets_exposed").collect::<Vec<_>>(),
            findings
        );
    };

    deploy("first").await;
    put_secret(&rest, &worker, "KEY", "stolen").await.result();
    let old = deploy("good").await;
    client.revoke_node(v1::RevokeNodeRequest { node: "edge-9".into(), ..Default::default() }).await.unwrap();
    // Let the clock advance, because a value written in the same millisecond as the revocation counts as exposed.
    crate::harness::pause().await;

    let change = json!({"env": {"KEY": {"text": "fresh"}}}).to_string();
    rest.send(Method::PATCH, &format!("/accounts/{account}/workers/workers/web/versions/latest"), &[], &change)
        .await
        .result();
    expect(true, &["secrets_exposed", "worker_secret_outdated"]).await;

    report(&[(&old, WorkerRunState::Running), (&deploy("broken").await, WorkerRunState::Failed)]).await;
    expect(true, &["worker_not_starting", "secrets_exposed"]).await;
    assert!(put_secret(&rest, &worker, "KEY", "other").await.error().2.contains("wrangler deploy"));
    assert!(
        rest.send(Method::DELETE, &format!("{worker}/secrets/KEY"), &[], "")
            .await
            .error()
            .2
            .contains("wrangler deploy")
    );

    report(&[(&deploy("fixed").await, WorkerRunState::Running)]).await;
    expect(false, &[]).await;
    put_secret(&rest, &worker, "KEY", "other").await.result();
}

#[tokio::test(flavor = "multi_thread")]
async fn worker_secret_may_start_empty_but_is_never_blanked() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let worker = format!("/accounts/{}/workers/scripts/web", with_store(&node.operator()).await.account_id);
    let rest = Rest::operator(&fixture, &node);
    upload(&rest, &worker, json!({}), "export default {}").await.result();

    for value in ["", "", "one"] {
        put_secret(&rest, &worker, "KEY", value).await.result();
    }
    assert_eq!(put_secret(&rest, &worker, "KEY", "").await.error().0, 400);
}

#[tokio::test(flavor = "multi_thread")]
async fn access_review_finds_a_worker_by_its_name() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let worker = format!("/accounts/{}/workers/scripts/web", with_store(&node.operator()).await.account_id);
    let rest = Rest::operator(&fixture, &node);
    upload(&rest, &worker, json!({}), "export default {}").await.result();
    put_secret(&rest, &worker, "KEY", "one").await.result();

    let consumer =
        v1::ConsumerRef { account: ACCOUNT.into(), kind: v1::ConsumerKind::Worker.into(), name: "web".into() };
    let request =
        v1::ListAccessRequest { target: Some(v1::list_access_request::Target::Consumer(consumer)), page: None };
    assert_eq!(node.operator().list_access(request).await.unwrap().stores, [format!("{ACCOUNT}/worker-secrets")]);
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_binding_blocks_new_code_but_no_other_change() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let store = with_store(&client).await;
    client.write_secrets(create(vec![item("A", "a"), item("B", "b")])).await.unwrap();

    let worker = format!("/accounts/{}/workers/scripts/web", store.account_id);
    let rest = Rest::operator(&fixture, &node);
    let bind = |name| json!({"type": "secrets_store_secret", "name": name, "store_id": store.id, "secret_name": name});
    upload(&rest, &worker, json!({"bindings": [bind("A"), bind("B")]}), "export default {}").await.result();
    client.write_secrets(delete(&["A", "B"], true)).await.unwrap();

    put_secret(&rest, &worker, "LEAKED", "replaced").await.result();
    let inherit = json!({"bindings": [{"type": "inherit", "name": "A"}]});
    assert_eq!(upload(&rest, &worker, inherit, "export default { }").await.body["success"], false);

    for name in ["A", "B"] {
        let request = v1::UploadWorkerRequest {
            worker: Some(v1::WorkerRef { account: ACCOUNT.into(), name: "web".into() }),
            script: Some(v1::WorkerScript::default()),
            patch: true,
            removed_bindings: vec![name.into()],
            deploy: true,
            ..Default::default()
        };
        client.upload_worker(request).await.unwrap();
    }
    let settings = rest.get(&format!("{worker}/settings")).await;
    assert_eq!(settings.result()["bindings"].as_array().unwrap().len(), 1);
}
