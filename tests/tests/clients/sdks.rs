//! Cloudflare's client libraries. Their calls must work, and so must the repetitions that they make by themselves when
//! a response is lost.

use serde_json::{Value, json};
use tests::{
    clients::{Gate, Programs, Seen},
    process::Run,
    support::api::{TestCluster, text},
};

/// The current library for Python, and the last one of the year before.
const PYTHON: &str = "5.11.0";
const PYTHON_OLD: &str = "4.3.1";

/// Creates one secret and prints its id. The library repeats a request by itself when it gets no response.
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
for await (const made of new Cloudflare().secretsStore.stores.secrets.create(STORE, { account_id, body })) console.log(made.id);
"#;

fn good(run: &Run) {
    assert_eq!(run.code, 0, "{}\n{}", run.stdout, run.stderr);
}

/// A user of a library with an account of their own. The environment holds two tokens for it: one for changes and one
/// for reading.
async fn library_user(cluster: &TestCluster, name: &str) -> (Programs, String) {
    let account = cluster.account(name).await;
    let token = cluster.token(name, &[format!("super-administrator@{account}")]).await;
    let viewer = cluster.token(&format!("{name}-viewer"), &[format!("reporter@{account}")]).await;
    let user = cluster.user(name, &token, None);
    let base = cluster.base("control-1");
    (user.with(&[("CLOUDFLARE_BASE_URL", &base), ("ACCOUNT", &account), ("VIEWER", &viewer)]), account)
}

#[tokio::test(flavor = "multi_thread")]
async fn libraries_do_all_that_they_offer_and_get_the_first_answer_when_it_was_lost() {
    let cluster = TestCluster::new(0).await;
    let (python, _) = library_user(&cluster, "python").await;
    good(&python.python(PYTHON, include_str!("sdk.py")).await);
    let (old, _) = library_user(&cluster, "old").await;
    good(&old.python(PYTHON_OLD, include_str!("sdk_old.py")).await);
    let (node, _) = library_user(&cluster, "node").await;
    good(&node.node(include_str!("sdk.mjs")).await);
    lost_responses(&cluster).await;
}

/// The library repeats a request that got no response, and must then get the first answer. A conflict is not repeated.
async fn lost_responses(cluster: &TestCluster) {
    let (user, account) = library_user(cluster, "lossy").await;
    let mut rest = cluster.rest("control-1");
    let stores = format!("/client/v4/accounts/{account}/secrets_store/stores");
    let store = text(&rest.ask("POST", &stores, &json!({ "name": "lossy" })).await.result(), "id");
    let gate = Gate::open(&rest).await;
    let user = user.with(&[("CLOUDFLARE_BASE_URL", &gate.base()), ("STORE", &store)]);
    let create = async |library: &str, user: &Programs| match library {
        "node" => user.node(CREATE_NODE).await,
        version => user.python(version, CREATE_PYTHON).await,
    };
    let mut user = user;
    let libraries = [PYTHON, "node"];
    for library in libraries {
        let name = format!("LOST_{}", library.replace('.', "_"));
        user = user.with(&[("NAME", &name)]);
        gate.lose(2);
        let run = create(library, &user).await;
        good(&run);
        let seen = gate.seen();
        let told: Vec<_> = seen.iter().map(|seen| (seen.status, retry_count(seen))).collect();
        assert_eq!(told, [(200, 0), (200, 1), (200, 2)], "{library}: every time the same answer");
        let shown = rest.get(&format!("{stores}/{store}/secrets?search={name}")).await.result();
        assert_eq!(shown.as_array().map(Vec::len), Some(1), "{shown}");
        assert_eq!(text(&shown[0], "id"), run.stdout.trim(), "{library}: the first answer");
        // The same request from a user who lost nothing is a conflict. The library must not repeat it.
        let run = create(library, &user).await;
        assert_ne!(run.code, 0, "{library}: {run:?}");
        let seen = gate.seen();
        let told: Vec<_> = seen.iter().map(|seen| (seen.status, retry_count(seen))).collect();
        assert_eq!(told, [(409, 0)], "{library}");
    }
    let quota: Value = rest.get(&format!("/client/v4/accounts/{account}/secrets_store/quota")).await.result();
    assert_eq!(quota["secrets"]["usage"], libraries.len());
}

fn retry_count(seen: &Seen) -> usize {
    seen.header("x-stainless-retry-count").map_or(0, |count| count.parse().unwrap())
}
