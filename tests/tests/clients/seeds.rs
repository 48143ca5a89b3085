//! Cloudflare's guides tell users to type these commands and requests for Secrets Store. Each shell block runs in real
//! wrangler and in our own commands, and each request is sent as printed.
//! `docs/internals/testing.md#cloudflare-examples` lists what is not replayed.

use std::path::PathBuf;

use Outcome::{Done, Gone, Rejected};
use serde_json::{Value, json};
use tests::{
    clients::{Programs, Rest, Wrangler},
    process::{Run, binary},
    support::api::{TestCluster, text},
};

/// The result of a block.
#[derive(Clone, Copy, Debug)]
enum Outcome {
    /// It succeeds, and afterwards the store has these secrets.
    Done(&'static [&'static str]),
    /// It succeeds, and the store is gone.
    Gone,
    /// It fails with these words, from the program itself or from the server.
    Rejected(&'static str),
}

/// A block of shell from a guide. `<store-id>` stands for a store that has the secrets `with`.
struct Block {
    shell: &'static str,
    with: &'static [&'static str],
    wrangler: Outcome,
    ours: Outcome,
}

const fn block(shell: &'static str, with: &'static [&'static str], wrangler: Outcome, ours: Outcome) -> Block {
    Block { shell, with, wrangler, ours }
}

/// wrangler finds a secret only by its id, and has no command for the quota. The guide says otherwise, and our commands
/// follow the guide.
const NO_SUCH_OPTION: Outcome = Rejected("secret-id");

const BLOCKS: [Block; 15] = [
    // Managing stores. Without `--remote` nothing is sent: wrangler rejects, and our command asks for `cinnabar dev`.
    block("wrangler secrets-store store list", &[], Rejected("--remote"), Rejected("cinnabar dev")),
    block("wrangler secrets-store store create my-store --remote", &["ONE"], Done(&["ONE"]), Done(&["ONE"])),
    block("wrangler secrets-store store delete <store-id> --remote", &[], Gone, Gone),
    // Managing secrets. The guide's user types the value. Here it comes through a pipe.
    block(
        "wrangler secrets-store secret create <store-id> \\\n  --name MY_SECRET \\\n  --scopes workers \\\n  --remote",
        &[],
        Done(&["MY_SECRET"]),
        Done(&["MY_SECRET"]),
    ),
    block(
        "cat secret.txt | wrangler secrets-store secret create <store-id> \\\n  --name MY_SECRET \\\n  --scopes \
         workers \\\n  --remote",
        &[],
        Done(&["MY_SECRET"]),
        Done(&["MY_SECRET"]),
    ),
    block(
        "wrangler secrets-store secret list <store-id> --remote",
        &["MY_SECRET"],
        Done(&["MY_SECRET"]),
        Done(&["MY_SECRET"]),
    ),
    block(
        "wrangler secrets-store secret get <store-id> --name MY_SECRET --remote",
        &["MY_SECRET"],
        NO_SUCH_OPTION,
        Done(&["MY_SECRET"]),
    ),
    block(
        "wrangler secrets-store secret update <store-id> \\\n  --name MY_SECRET \\\n  --new-value \"new value\" \
         \\\n  --remote",
        &["MY_SECRET"],
        NO_SUCH_OPTION,
        Done(&["MY_SECRET"]),
    ),
    block(
        "wrangler secrets-store secret delete <store-id> --name MY_SECRET --remote",
        &["MY_SECRET"],
        NO_SUCH_OPTION,
        Done(&[]),
    ),
    block(
        "wrangler secrets-store secret duplicate <store-id> \\\n  --name ORIGINAL_SECRET \\\n  --new-name \
         COPIED_SECRET \\\n  --remote",
        &["ORIGINAL_SECRET"],
        NO_SUCH_OPTION,
        Done(&["COPIED_SECRET", "ORIGINAL_SECRET"]),
    ),
    // Troubleshooting.
    block("wrangler secrets-store quota --remote", &[], Rejected("quota"), Done(&[])),
    // Pipelines of GitHub and GitLab.
    block(
        "echo \"${API_KEY_VALUE}\" | \\\nnpx wrangler secrets-store secret create ${STORE_ID} \\\n  --name \
         API_KEY \\\n  --scopes workers \\\n  --remote",
        &[],
        Done(&["API_KEY"]),
        Done(&["API_KEY"]),
    ),
    block(
        "echo \"$API_KEY_VALUE\" | \\\n  npx wrangler secrets-store secret create $STORE_ID \\\n    --name \
         API_KEY \\\n    --scopes workers \\\n    --remote",
        &["OTHER"],
        Done(&["API_KEY", "OTHER"]),
        Done(&["API_KEY", "OTHER"]),
    ),
    // From the announcement. At that time there was no `--remote`, and wrangler asked for every argument that was left
    // out.
    block("wrangler secrets-store store create <name>", &[], Rejected("--remote"), Rejected("cinnabar dev")),
    block("wrangler secrets-store secret create <store-id>", &[], Rejected("name"), Rejected("name")),
];

/// Runs blocks as the user `who`, with `call` in place of `wrangler`.
async fn replay(
    cluster: &TestCluster,
    who: &str,
    call: (PathBuf, Vec<String>),
    blocks: &[&Block],
    outcome: impl Fn(&Block) -> Outcome,
) {
    let account = cluster.account(who).await;
    let token = cluster.token(who, &[format!("super-administrator@{account}")]).await;
    let user = cluster.user(who, &token, Some(&account));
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
        let store = text(&rest.ask("POST", &stores, &json!({ "name": "guide" })).await.result(), "id");
        let secrets = format!("{stores}/{store}/secrets");
        for name in block.with {
            let new = json!([{ "name": name, "value": "v", "scopes": ["workers"] }]);
            rest.ask("POST", &secrets, &new).await.result();
        }
        user = user.with(&[("STORE_ID", &store)]);
        let script = block.shell.replace("<store-id>", &store).replace("<name>", "named");
        let run = user.shell(&call, b"typed\n", &script).await;
        let said = format!("{}{}", run.stdout, run.stderr);
        match outcome(block) {
            Done(names) => {
                assert_eq!(run.code, 0, "{who}: {script}: {said}");
                assert_eq!(names_in(&mut rest, &secrets).await, names, "{who}: {script}: {said}");
            }
            Gone => {
                assert_eq!(run.code, 0, "{who}: {script}: {said}");
                assert_eq!(rest.get(&secrets).await.rejection().2, "store_not_found", "{who}: {script}");
            }
            Rejected(words) => {
                assert_ne!(run.code, 0, "{who}: {script}: {said}");
                assert!(said.contains(words), "{who}: {script} does not say {words}: {said}");
                assert_eq!(names_in(&mut rest, &secrets).await, block.with, "{who}: {script}: {said}");
            }
        }
        // The next block needs an empty account.
        for store in rest.get(&stores).await.result().as_array().unwrap() {
            rest.ask("DELETE", &format!("{stores}/{}?force=true", text(store, "id")), &Value::Null).await.result();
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

async fn names_in(rest: &mut Rest, secrets: &str) -> Vec<String> {
    let found = rest.get(&format!("{secrets}?order=name")).await.result();
    found.as_array().unwrap().iter().map(|secret| text(secret, "name")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn guides_do_as_printed_in_pipelines_in_our_commands_in_curl_and_by_request() {
    let cluster = TestCluster::new(0).await;
    let pipelines: Vec<_> = BLOCKS.iter().filter(|block| block.shell.contains("npx")).collect();
    replay(&cluster, "theirs", Wrangler::New.call(), &pipelines, |block| block.wrangler).await;
    let ours: Vec<_> = BLOCKS.iter().collect();
    replay(&cluster, "ours", (binary(), Vec::new()), &ours, |block| block.ours).await;
    curl_shows_credentials_in_two_ways(&cluster).await;
    requests_are_answered_as_printed(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_guides_do_as_printed_in_wrangler() {
    let cluster = TestCluster::new(0).await;
    let blocks = BLOCKS.iter().collect::<Vec<_>>();
    replay(&cluster, "theirs", Wrangler::New.call(), &blocks, |block| block.wrangler).await;
}

async fn curl_shows_credentials_in_two_ways(cluster: &TestCluster) {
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
async fn requests_are_answered_as_printed(cluster: &TestCluster) {
    let account = cluster.account("requests").await;
    let mut rest = cluster.rest("control-1");
    let stores = format!("/client/v4/accounts/{account}/secrets_store/stores");
    let quota = format!("/client/v4/accounts/{account}/secrets_store/quota");

    assert!(rest.get(&stores).await.result().is_array());
    let store = rest.ask("POST", &stores, &json!({ "name": "my-store" })).await.result();
    assert_eq!(store["name"], "my-store");
    let store = format!("{stores}/{}", text(&store, "id"));
    let secrets = format!("{store}/secrets");
    assert_eq!(rest.get(&secrets).await.result(), json!([]));

    // A single secret is answered with one object, and a list with a list. The guide writes one of the scopes as
    // `ai-gateway`.
    let one = json!({
        "name": "my_secret",
        "value": "secret_value",
        "scopes": ["workers"],
        "comment": "Optional description"
    });
    let made = rest.ask("POST", &secrets, &one).await.result();
    for (field, value) in
        [("name", json!("my_secret")), ("scopes", json!(["workers"])), ("comment", json!("Optional description"))]
    {
        assert_eq!(made[field], value, "{made}");
    }
    for field in ["created", "modified"] {
        assert!(text(&made, field).ends_with('Z'), "{made}");
    }
    let id = text(&made, "id");
    let two = json!([
        { "name": "secret_one", "value": "value1", "scopes": ["workers"] },
        { "name": "secret_two", "value": "value2", "scopes": ["workers", "ai-gateway"] },
    ]);
    let both = rest.ask("POST", &secrets, &two).await.result();
    assert_eq!(both[1]["scopes"], json!(["ai_gateway", "workers"]));

    let got = rest.get(&format!("{secrets}/{id}")).await.result();
    assert_eq!((got["id"].clone(), got.get("value")), (json!(id), None));
    let patch = json!({ "value": "new_value", "comment": "Updated value" });
    assert_eq!(rest.ask("PATCH", &format!("{secrets}/{id}"), &patch).await.result()["comment"], "Updated value");
    let copy =
        rest.ask("POST", &format!("{secrets}/{id}/duplicate"), &json!({ "name": "new_secret_name" })).await.result();
    assert_eq!(copy["scopes"], json!(["workers"]), "the source's, where none are named");
    assert_eq!(rest.get(&quota).await.result()["secrets"]["usage"], 4);

    // The guide shows another error code and other words (see `docs/reference/compatibility.md`).
    let rejected = rest.ask("POST", &secrets, &one).await;
    assert_eq!(rejected.rejection().0, 409);
    assert!(rejected.rejection().2.starts_with("secret_name_already_exists"), "{rejected:?}");

    rest.ask("DELETE", &format!("{secrets}/{id}"), &Value::Null).await.result();
    let ids = json!({ "secret_ids": [both[0]["id"], both[1]["id"]] });
    assert_eq!(rest.ask("DELETE", &secrets, &ids).await.status, 202);
    rest.ask("DELETE", &format!("{secrets}/{}", text(&copy, "id")), &Value::Null).await.result();
    rest.ask("DELETE", &store, &Value::Null).await.result();
    assert_eq!(rest.get(&quota).await.result()["secrets"]["usage"], 0);
}
