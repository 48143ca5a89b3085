//! Cloudflare's SDKs. Their calls must work, including the automatic retries after a lost response.

use serde_json::{Value, json};
use tests::{
    clients::{Programs, RecordedRequest, RecordingProxy, Wrangler, installed},
    process::Run,
    support::{
        api::{TestCluster, assert_wrangler_fails, text},
        manual::find_block,
    },
};

use crate::workers::project;

/// The current Python SDK, and the last release of the previous year.
const PYTHON: &str = "5.12.0";
const PYTHON_OLD: &str = "4.3.1";

/// Creates one secret and prints its id. The SDK retries automatically when it gets no response.
const CREATE_PYTHON: &str = r#"
import os
from cloudflare import Cloudflare
secrets = Cloudflare().secrets_store.stores.secrets
body = [{"name": os.environ["NAME"], "value": "v", "scopes": ["workers"]}]
[made] = secrets.create(os.environ["STORE"], account_id=os.environ["ACCOUNT"], body=body)
print(made.id)
"#;
const CREATE_NODE: &str = r#"
import Cloudflare from "cloudflare";
const { ACCOUNT: account_id, STORE, NAME: name } = process.env;
const body = [{ name, value: "v", scopes: ["workers"] }];
for await (const made of new Cloudflare().secretsStore.stores.secrets.create(STORE, { account_id, body }))
  console.log(made.id);
"#;
const NEWER_ROUTES_NODE: &str = r#"
import assert from "node:assert/strict";
import Cloudflare from "cloudflare";
const { accounts, workers } = new Cloudflare();
const account_id = process.env.ACCOUNT;
assert.equal((await accounts.tokens.verify({ account_id })).status, "active");
await assert.rejects(accounts.tokens.verify({ account_id: "0".repeat(32) }), Cloudflare.PermissionDeniedError);
await assert.rejects(new Cloudflare({ apiToken: "cbo_no" }).accounts.tokens.verify({ account_id }), /Invalid API Token/);
await assert.rejects(workers.beta.workers.create({ account_id, name: "shop" }), /cloudflare_workers_script/);
await assert.rejects(workers.beta.workers.versions.create("shop", { account_id }), /cloudflare_workers_script/);
"#;

fn assert_success(run: &Run) {
    assert_eq!(run.code, 0, "{}\n{}", run.stdout, run.stderr);
}

/// Creates an SDK user with a separate account. The environment holds a read-write token and a read-only token.
async fn sdk_user(cluster: &TestCluster, name: &str) -> (Programs, String) {
    let account = cluster.account(name).await;
    let token = cluster.token(name, &[format!("super-administrator@{account}")]).await;
    let viewer = cluster.token(&format!("{name}-viewer"), &[format!("reporter@{account}")]).await;
    let user = cluster.user(name, &token, None);
    let base = cluster.base("control-1");
    (user.with(&[("CLOUDFLARE_BASE_URL", &base), ("ACCOUNT", &account), ("VIEWER", &viewer)]), account)
}

#[tokio::test(flavor = "multi_thread")]
async fn cloudflare_sdks_work_and_retries_are_idempotent() {
    let cluster = TestCluster::new(0).await;

    let (python, _) = sdk_user(&cluster, "python").await;
    assert_success(&python.python(PYTHON, include_str!("sdk.py")).await);
    let (old, _) = sdk_user(&cluster, "old").await;
    assert_success(&old.python(PYTHON_OLD, include_str!("sdk_old.py")).await);
    let (node, _) = sdk_user(&cluster, "node").await;
    assert_success(&node.node(include_str!("sdk.mjs")).await);

    check_lost_responses(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn terraform_replaces_a_bound_secret_in_one_apply() {
    let cluster = TestCluster::new(0).await;
    let (user, _) = sdk_user(&cluster, "terraform").await;
    assert_success(&user.python(PYTHON, include_str!("terraform_replay.py")).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn cloudflare_example_of_the_guide_creates_and_then_updates() {
    let cluster = TestCluster::new(1).await;
    let guide = include_str!("../../../docs/guides/write-from-a-program.md");
    let program = cluster.fleet.dir().join("put.py");
    std::fs::write(&program, find_block(guide, "put")).unwrap();

    let library = format!("PYTHONPATH={}", installed(&format!("python-{PYTHON}")).display());
    let path = format!("PATH={}", std::env::var("PATH").unwrap());
    for (value, version) in [("one", 1), ("two", 2), ("two", 2)] {
        let value = format!("VALUE={value}");
        let command = ["/usr/bin/env", &library, &path, &value, "python3", program.to_str().unwrap(), "default", "KEY"];
        cluster.fleet.cli.ok(&[&["context", "exec", "--"][..], &command].concat()).await;
        let shown = cluster.fleet.cli.ok(&["--format", "json", "secret", "show", "default/KEY"]).await.json();
        assert_eq!(shown["version"], version);
    }

    let position = cluster.fleet.operator().bind("KEY", "KEY").await;
    assert_eq!(cluster.fleet.reader("edge-1").get_at("KEY", position).await.unwrap().value, b"two");
}

#[tokio::test(flavor = "multi_thread")]
async fn unsupported_worker_features_name_what_works() {
    let cluster = TestCluster::new(0).await;
    let (user, account) = sdk_user(&cluster, "preview").await;
    let user = user.with(&[("CLOUDFLARE_ACCOUNT_ID", &account)]);
    assert_success(&user.node(NEWER_ROUTES_NODE).await);

    let config = "name = 'shop'\nmain = 'index.js'\ncompatibility_date = '2025-09-01'\n";
    let files = [("index.js", "export default { fetch: () => new Response('hi') };")];
    project(&user, &format!("{config}[previews]\n"), &files);
    let preview = ["preview", "--name", "try"];
    assert_wrangler_fails(Wrangler::New, &user, "", &preview, &["does not support `wrangler preview`", "--env"]).await;

    project(
        &user,
        &format!(
            "{config}[[federated_credentials]]\nbinding = 'CLOUD'\nprovider = 'gcp'\nworkload_identity_provider = 'p'\n"
        ),
        &files,
    );
    assert_wrangler_fails(Wrangler::New, &user, "", &["deploy"], &["`federated_credentials`", "secrets_store_secrets"])
        .await;
}

/// When the SDK retries after a lost response, it must get the original response. A conflict is not retried.
async fn check_lost_responses(cluster: &TestCluster) {
    let (user, account) = sdk_user(cluster, "lossy").await;
    let mut rest = cluster.rest("control-1");
    let stores = format!("/client/v4/accounts/{account}/secrets_store/stores");
    let store = text(&rest.request("POST", &stores, &json!({ "name": "lossy" })).await.result(), "id");

    let proxy = RecordingProxy::open(&rest).await;
    let user = user.with(&[("CLOUDFLARE_BASE_URL", &proxy.base()), ("STORE", &store)]);
    let create = async |library: &str, user: &Programs| match library {
        "node" => user.node(CREATE_NODE).await,
        version => user.python(version, CREATE_PYTHON).await,
    };

    let mut user = user;
    let libraries = [PYTHON, "node"];
    for library in libraries {
        let name = format!("LOST_{}", library.replace('.', "_"));
        user = user.with(&[("NAME", &name)]);
        proxy.drop_responses(2);
        let run = create(library, &user).await;
        assert_success(&run);

        let seen = proxy.take_requests();
        let attempts: Vec<_> = seen.iter().map(|seen| (seen.status, retry_count(seen))).collect();
        assert_eq!(attempts, [(200, 0), (200, 1), (200, 2)], "{library}: every attempt gets the same response");
        let shown = rest.get(&format!("{stores}/{store}/secrets?search={name}")).await.result();
        assert_eq!(shown.as_array().map(Vec::len), Some(1), "{shown}");
        assert_eq!(text(&shown[0], "id"), run.stdout.trim(), "{library}: the original response");

        // Sent as a new request, the same creation is a conflict. The SDK must not retry it.
        let run = create(library, &user).await;
        assert_ne!(run.code, 0, "{library}: {run:?}");
        let seen = proxy.take_requests();
        let attempts: Vec<_> = seen.iter().map(|seen| (seen.status, retry_count(seen))).collect();
        assert_eq!(attempts, [(409, 0)], "{library}");
    }

    let quota: Value = rest.get(&format!("/client/v4/accounts/{account}/secrets_store/quota")).await.result();
    assert_eq!(quota["secrets"]["usage"], libraries.len());
}

fn retry_count(seen: &RecordedRequest) -> usize {
    seen.header("x-stainless-retry-count").map_or(0, |count| count.parse().unwrap())
}
