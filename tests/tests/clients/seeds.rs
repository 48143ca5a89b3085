//! Replays the Secrets Store commands and requests from Cloudflare's guides. Each shell block runs with the real
//! wrangler and with Cinnabar's CLI, and each request is sent as printed.
//! `docs/internals/testing.md#cloudflare-examples` lists what is not replayed.

use std::path::PathBuf;

use Outcome::{DeletesStore, Rejected, Succeeds};
use serde_json::{Value, json};
use tests::{
    clients::{Programs, Rest, Wrangler},
    process::{Run, binary},
    support::api::{TestCluster, text},
};

/// The expected result of a block.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    /// The block succeeds, and leaves these secrets in the store.
    Succeeds(&'static [&'static str]),
    /// The block succeeds, and the store no longer exists.
    DeletesStore,
    /// The block fails with this message, from the program or from the server.
    Rejected(&'static str),
}

/// A shell block from a guide. `<store-id>` is replaced by a store that holds the `existing` secrets.
struct Block {
    shell: &'static str,
    existing: &'static [&'static str],
    wrangler: Outcome,
    ours: Outcome,
}

const fn block(shell: &'static str, existing: &'static [&'static str], wrangler: Outcome, ours: Outcome) -> Block {
    Block { shell, existing, wrangler, ours }
}

/// wrangler's error when the guide selects a secret by name. Contrary to the guide, wrangler accepts only ids, and has
/// no quota command. Cinnabar's CLI follows the guide.
const NO_SUCH_OPTION: Outcome = Rejected("secret-id");

const BLOCKS: [Block; 15] = [
    // Managing stores. Without `--remote` nothing is sent: wrangler fails, and our command suggests `cinnabar dev`.
    block("wrangler secrets-store store list", &[], Rejected("--remote"), Rejected("cinnabar dev")),
    block("wrangler secrets-store store create my-store --remote", &["ONE"], Succeeds(&["ONE"]), Succeeds(&["ONE"])),
    block("wrangler secrets-store store delete <store-id> --remote", &[], DeletesStore, DeletesStore),
    // Managing secrets. The guide's user types the value. Here it comes through a pipe.
    block(
        "wrangler secrets-store secret create <store-id> \\\n  --name MY_SECRET \\\n  --scopes workers \\\n  --remote",
        &[],
        Succeeds(&["MY_SECRET"]),
        Succeeds(&["MY_SECRET"]),
    ),
    block(
        "cat secret.txt | wrangler secrets-store secret create <store-id> \\\n  --name MY_SECRET \\\n  --scopes \
         workers \\\n  --remote",
        &[],
        Succeeds(&["MY_SECRET"]),
        Succeeds(&["MY_SECRET"]),
    ),
    block(
        "wrangler secrets-store secret list <store-id> --remote",
        &["MY_SECRET"],
        Succeeds(&["MY_SECRET"]),
        Succeeds(&["MY_SECRET"]),
    ),
    block(
        "wrangler secrets-store secret get <store-id> --name MY_SECRET --remote",
        &["MY_SECRET"],
        NO_SUCH_OPTION,
        Succeeds(&["MY_SECRET"]),
    ),
    block(
        "wrangler secrets-store secret update <store-id> \\\n  --name MY_SECRET \\\n  --new-value \"new value\" \
         \\\n  --remote",
        &["MY_SECRET"],
        NO_SUCH_OPTION,
        Succeeds(&["MY_SECRET"]),
    ),
    block(
        "wrangler secrets-store secret delete <store-id> --name MY_SECRET --remote",
        &["MY_SECRET"],
        NO_SUCH_OPTION,
        Succeeds(&[]),
    ),
    block(
        "wrangler secrets-store secret duplicate <store-id> \\\n  --name ORIGINAL_SECRET \\\n  --new-name \
         COPIED_SECRET \\\n  --remote",
        &["ORIGINAL_SECRET"],
        NO_SUCH_OPTION,
        Succeeds(&["COPIED_SECRET", "ORIGINAL_SECRET"]),
    ),
    // Troubleshooting.
    block("wrangler secrets-store quota --remote", &[], Rejected("quota"), Succeeds(&[])),
    // Pipelines of GitHub and GitLab.
    block(
        "echo \"${API_KEY_VALUE}\" | \\\nnpx wrangler secrets-store secret create ${STORE_ID} \\\n  --name \
         API_KEY \\\n  --scopes workers \\\n  --remote",
        &[],
        Succeeds(&["API_KEY"]),
        Succeeds(&["API_KEY"]),
    ),
    block(
        "echo \"$API_KEY_VALUE\" | \\\n  npx wrangler secrets-store secret create $STORE_ID \\\n    --name \
         API_KEY \\\n    --scopes workers \\\n    --remote",
        &["OTHER"],
        Succeeds(&["API_KEY", "OTHER"]),
        Succeeds(&["API_KEY", "OTHER"]),
    ),
    // Commands from Cloudflare's announcement. At that time there was no `--remote`, and wrangler prompted for omitted
    // arguments.
    block("wrangler secrets-store store create <name>", &[], Rejected("--remote"), Rejected("cinnabar dev")),
    block("wrangler secrets-store secret create <store-id>", &[], Rejected("name"), Rejected("name")),
];

/// Runs blocks as `user_name`, with `call` in place of `wrangler`.
async fn replay(
    cluster: &TestCluster,
    user_name: &str,
    call: (PathBuf, Vec<String>),
    blocks: &[&Block],
    outcome: impl Fn(&Block) -> Outcome,
) {
    let account = cluster.account(user_name).await;
    let token = cluster.token(user_name, &[format!("super-administrator@{account}")]).await;
    let user = cluster.user(user_name, &token, Some(&account));
    std::fs::write(user.home().join("secret.txt"), "from a file\n").unwrap();

    // Our commands find the cluster through a context file of their own.
    let contexts = user.home().join("contexts.toml").display().to_string();
    let mut user = user.with(&[
        ("CINNABAR_CONFIG", &contexts),
        ("CINNABAR_ACCOUNT", &account),
        ("API_KEY_VALUE", "of the pipeline"),
    ]);
    add_context(cluster, &user, &token).await;

    let mut rest = cluster.rest("control-1");
    let stores = format!("/client/v4/accounts/{account}/secrets_store/stores");
    for block in blocks {
        let store = text(&rest.request("POST", &stores, &json!({ "name": "guide" })).await.result(), "id");
        let secrets = format!("{stores}/{store}/secrets");
        for name in block.existing {
            let new = json!([{ "name": name, "value": "v", "scopes": ["workers"] }]);
            rest.request("POST", &secrets, &new).await.result();
        }

        user = user.with(&[("STORE_ID", &store)]);
        let script = block.shell.replace("<store-id>", &store).replace("<name>", "named");
        let run = user.shell(&call, b"typed\n", &script).await;
        let output = format!("{}{}", run.stdout, run.stderr);

        match outcome(block) {
            Succeeds(names) => {
                assert_eq!(run.code, 0, "{user_name}: {script}: {output}");
                assert_eq!(list_names(&mut rest, &secrets).await, names, "{user_name}: {script}: {output}");
            }
            DeletesStore => {
                assert_eq!(run.code, 0, "{user_name}: {script}: {output}");
                assert_eq!(rest.get(&secrets).await.rejection().2, "store_not_found", "{user_name}: {script}");
            }
            Rejected(message) => {
                assert_ne!(run.code, 0, "{user_name}: {script}: {output}");
                assert!(output.contains(message), "{user_name}: {script} does not say {message}: {output}");
                assert_eq!(list_names(&mut rest, &secrets).await, block.existing, "{user_name}: {script}: {output}");
            }
        }

        // The next block needs an empty account.
        for store in rest.get(&stores).await.result().as_array().unwrap() {
            rest.request("DELETE", &format!("{stores}/{}?force=true", text(store, "id")), &Value::Null).await.result();
        }
    }
}

async fn add_context(cluster: &TestCluster, user: &Programs, token: &str) {
    let address = cluster.fleet.address("control-1").to_string();
    let call =
        (binary(), ["context", "add", "guide", "--control", &address, "--ca", "ca.pem"].map(str::to_owned).to_vec());
    let run: Run = user.shell(&call, token.as_bytes(), "wrangler").await;
    assert_eq!(run.code, 0, "{run:?}");
}

async fn list_names(rest: &mut Rest, secrets: &str) -> Vec<String> {
    let found = rest.get(&format!("{secrets}?order=name")).await.result();
    found.as_array().unwrap().iter().map(|secret| text(secret, "name")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn cloudflare_guide_examples_work_as_printed() {
    let cluster = TestCluster::new(0).await;
    let pipelines: Vec<_> = BLOCKS.iter().filter(|block| block.shell.contains("npx")).collect();
    replay(&cluster, "theirs", Wrangler::New.call(), &pipelines, |block| block.wrangler).await;

    let ours: Vec<_> = BLOCKS.iter().collect();
    replay(&cluster, "ours", (binary(), Vec::new()), &ours, |block| block.ours).await;

    check_curl_auth_headers(&cluster).await;
    check_documented_requests(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_cloudflare_guide_commands_work_in_wrangler() {
    let cluster = TestCluster::new(0).await;
    let blocks = BLOCKS.iter().collect::<Vec<_>>();
    replay(&cluster, "theirs", Wrangler::New.call(), &blocks, |block| block.wrangler).await;
}

async fn check_curl_auth_headers(cluster: &TestCluster) {
    let account = cluster.account("mine").await;
    let token = cluster.token("mine", &[format!("super-administrator@{account}")]).await;
    let user = cluster.user("mine", &token, None);
    let user =
        user.with(&[("ACCOUNT_ID", &account), ("CLOUDFLARE_EMAIL", "me@example.com"), ("CLOUDFLARE_API_KEY", &token)]);
    let base = cluster.base("control-1");

    for script in [
        "curl https://api.cloudflare.com/client/v4/accounts/$ACCOUNT_ID/secrets_store/stores \\\n  -H \
         \"Authorization: Bearer $CLOUDFLARE_API_TOKEN\"",
        "curl https://api.cloudflare.com/client/v4/accounts/$ACCOUNT_ID/secrets_store/stores \\\n  -H \
         \"X-Auth-Email: $CLOUDFLARE_EMAIL\" \\\n  -H \"X-Auth-Key: $CLOUDFLARE_API_KEY\"",
    ] {
        let script = script.replace("https://api.cloudflare.com/client/v4", &base);
        let run = user.shell(&(binary(), Vec::new()), b"", &script).await;
        assert_eq!(run.code, 0, "{run:?}");
        let response: Value = serde_json::from_str(&run.stdout).unwrap_or_else(|error| panic!("{error}: {run:?}"));
        assert_eq!(response["success"], true, "{response}");
        assert!(response["result"].is_array(), "{response}");
    }
}

/// Sends each request of the guide, with the guide's own spelling of scopes and ids.
async fn check_documented_requests(cluster: &TestCluster) {
    let account = cluster.account("requests").await;
    let mut rest = cluster.rest("control-1");
    let stores = format!("/client/v4/accounts/{account}/secrets_store/stores");
    let quota = format!("/client/v4/accounts/{account}/secrets_store/quota");

    assert!(rest.get(&stores).await.result().is_array());
    let store = rest.request("POST", &stores, &json!({ "name": "my-store" })).await.result();
    assert_eq!(store["name"], "my-store");
    let store = format!("{stores}/{}", text(&store, "id"));
    let secrets = format!("{store}/secrets");
    assert_eq!(rest.get(&secrets).await.result(), json!([]));

    // Posting a single secret returns an object, and posting a list returns a list. The guide spells one scope
    // `ai-gateway`.
    let one = json!({
        "name": "my_secret",
        "value": "secret_value",
        "scopes": ["workers"],
        "comment": "Optional description"
    });
    let created = rest.request("POST", &secrets, &one).await.result();
    for (field, value) in
        [("name", json!("my_secret")), ("scopes", json!(["workers"])), ("comment", json!("Optional description"))]
    {
        assert_eq!(created[field], value, "{created}");
    }
    for field in ["created", "modified"] {
        assert!(text(&created, field).ends_with('Z'), "{created}");
    }
    let id = text(&created, "id");

    let two = json!([
        { "name": "secret_one", "value": "value1", "scopes": ["workers"] },
        { "name": "secret_two", "value": "value2", "scopes": ["workers", "ai-gateway"] },
    ]);
    let both = rest.request("POST", &secrets, &two).await.result();
    assert_eq!(both[1]["scopes"], json!(["ai_gateway", "workers"]));

    let got = rest.get(&format!("{secrets}/{id}")).await.result();
    assert_eq!((got["id"].clone(), got.get("value")), (json!(id), None));
    let patch = json!({ "value": "new_value", "comment": "Updated value" });
    assert_eq!(rest.request("PATCH", &format!("{secrets}/{id}"), &patch).await.result()["comment"], "Updated value");
    let copy = rest
        .request("POST", &format!("{secrets}/{id}/duplicate"), &json!({ "name": "new_secret_name" }))
        .await
        .result();
    assert_eq!(copy["scopes"], json!(["workers"]), "scopes default to the source's");
    assert_eq!(rest.get(&quota).await.result()["secrets"]["usage"], 4);

    // The guide shows a different error code and message (see `docs/reference/compatibility.md`).
    let rejected = rest.request("POST", &secrets, &one).await;
    assert_eq!(rejected.rejection().0, 409);
    assert!(rejected.rejection().2.starts_with("secret_name_already_exists"), "{rejected:?}");

    rest.request("DELETE", &format!("{secrets}/{id}"), &Value::Null).await.result();
    let ids = json!({ "secret_ids": [both[0]["id"], both[1]["id"]] });
    assert_eq!(rest.request("DELETE", &secrets, &ids).await.status, 202);
    rest.request("DELETE", &format!("{secrets}/{}", text(&copy, "id")), &Value::Null).await.result();
    rest.request("DELETE", &store, &Value::Null).await.result();
    assert_eq!(rest.get(&quota).await.result()["secrets"]["usage"], 0);
}
