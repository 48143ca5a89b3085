//! Deploys that are sent again, and the files of scripts at control nodes. `tests/tests/clients` deploys with the real wrangler.

use hyper::Method;
use serde_json::json;

use crate::{
    harness::{Cluster, Ground, until, with_store},
    http::{Answer, Rest},
};

/// Uploads a script and deploys it, in one request with this `Idempotency-Key`.
async fn deploy(rest: &Rest, worker: &str, key: &str, script: &str) -> Answer {
    let metadata = json!({"main_module": "index.js", "compatibility_date": "2025-09-01"});
    let body = format!(
        "--part\r\nContent-Disposition: form-data; name=\"metadata\"\r\n\r\n{metadata}\r\n\
         --part\r\nContent-Disposition: form-data; name=\"index.js\"; filename=\"index.js\"\r\n\
         Content-Type: application/javascript+module\r\n\r\n{script}\r\n--part--\r\n"
    );
    rest.send(Method::PUT, worker, &[("content-type", "multipart/form-data; boundary=part"), ("idempotency-key", key)], &body).await
}

#[tokio::test]
async fn deploy_with_an_idempotency_key_is_made_once_and_never_undoes_a_later_one() {
    let ground = Ground::new();
    let node = ground.start().await;
    let worker = format!("/accounts/{}/workers/scripts/web", with_store(&node.operator()).await.account_id);
    let rest = Rest::operator(&ground, &node);
    let secret = json!({"name": "KEY", "text": "s3cret"}).to_string();
    let put_secret = async || rest.send(Method::PUT, &format!("{worker}/secrets"), &[("idempotency-key", "second")], &secret).await;
    let deployments = async || rest.get(&format!("{worker}/deployments")).await.result()["deployments"].clone();

    let first = deploy(&rest, &worker, "first", "export default 1").await.result().clone();
    put_secret().await.result();
    deploy(&rest, &worker, "third", "export default 3").await.result();
    let before = deployments().await;
    assert_eq!(before.as_array().unwrap().len(), 3);

    assert_eq!(deploy(&rest, &worker, "first", "export default 1").await.result(), &first);
    put_secret().await.result();
    assert_eq!(deploy(&rest, &worker, "first", "export default 4").await.error().0, 409, "the key was used for something else");
    assert_eq!(deployments().await, before);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn script_that_a_node_lacks_is_fetched_also_while_nothing_is_written() {
    let cluster = Cluster::new(3).await;
    let nodes = cluster.three().await;
    let worker = format!("/accounts/{}/workers/scripts/web", with_store(&cluster.client(&[1, 2, 3])).await.account_id);
    let script = "export default {}";
    deploy(&Rest::operator(cluster.ground(1), &nodes[0]), &worker, "key", script).await.result();

    let file = cluster.ground(1).data().join("scripts").join(store::scripts::hash_of_script(script.as_bytes()).to_string());
    // The first round could pass only because the deploy has just changed the state.
    for _ in 0..2 {
        std::fs::remove_file(&file).unwrap();
        assert_eq!(until("the script to come back", async || std::fs::read_to_string(&file).ok()).await, script);
    }
}
