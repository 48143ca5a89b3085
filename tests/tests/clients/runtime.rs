//! `cinnabar worker run` with working and broken scripts of all kinds. A standalone `workerd` must also be able to read
//! secrets.

use std::fs;

use tests::{
    clients::{Wrangler, workerd},
    process::{Fleet, Ports, Runner, http, until},
    support::api::{TestCluster, assert_wrangler_fails, run_wrangler},
};

use super::workers::project;

/// Uses a module of each kind. The numbers come from WebAssembly and from the length of the data.
const KINDS: &str = r#"
import note from "./note.txt";
import data from "./data.bin";
import adder from "./two.wasm";
export default {
  async fetch(_, env) {
    const { two } = (await WebAssembly.instantiate(adder)).exports;
    const { id, timestamp } = env.VERSION;
    return Response.json(
      [note, data.byteLength, two(), env.STAGE, id.length, new Date(timestamp).getFullYear() > 2000]);
  },
};
"#;
/// A WebAssembly module with one function, `two`, which returns 2.
const TWO: &str =
    "\0asm\x01\0\0\0\x01\x05\x01\x60\0\x01\x7f\x03\x02\x01\0\x07\x07\x01\x03two\0\0\x0a\x06\x01\x04\0\x41\x02\x0b";

fn worker_config(name: &str) -> String {
    format!("name = \"{name}\"\nmain = \"index.js\"\ncompatibility_date = \"2025-09-01\"\n")
}

/// Also checks that a broken Worker does not affect other Workers.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_runner_supports_every_module_kind() {
    const NEW: Wrangler = Wrangler::New;
    let cluster = TestCluster::new(1).await;
    let token = cluster.token("team", &[format!("super-administrator@{}", Fleet::ACCOUNT)]).await;
    let user = cluster.user("team", &token, Some(Fleet::ACCOUNT));

    let config = worker_config("kinds")
        + "vars = { STAGE = \"live\" }\nversion_metadata = { binding = \"VERSION\" }\n[env.staging]\n";
    let config = config + "vars = { STAGE = \"staging\" }\nversion_metadata = { binding = \"VERSION\" }\n";
    project(&user, &config, &[("index.js", KINDS), ("note.txt", "a note"), ("data.bin", "12345"), ("two.wasm", TWO)]);
    run_wrangler(NEW, &user, "", &["deploy", "--env="]).await;
    run_wrangler(NEW, &user, "", &["deploy", "--env", "staging"]).await;

    let runner = Runner::start(&cluster.fleet, "edge-1", &workerd(), "").await;
    runner.until_responds("kinds.localhost", "/", r#"["a note",5,2,"live",36,true]"#).await;
    runner.until_responds("kinds-staging.localhost", "/", r#"["a note",5,2,"staging",36,true]"#).await;

    project(
        &user,
        &(worker_config("kv") + "kv_namespaces = [{ binding = \"CACHE\", id = \"0123\" }]\n"),
        &[("index.js", "export default {}")],
    );
    assert_wrangler_fails(NEW, &user, "", &["deploy"], &["CACHE", "KV", "10021"]).await;

    // One Worker throws during startup, and another hangs.
    project(&user, &worker_config("fails"), &[("index.js", "throw new Error('no'); export default { fetch() {} };")]);
    run_wrangler(NEW, &user, "", &["deploy"]).await;
    project(&user, &worker_config("hangs"), &[("index.js", "while (true) {} export default { fetch() {} };")]);
    run_wrangler(NEW, &user, "", &["deploy"]).await;
    project(&user, &worker_config("good"), &[("index.js", "export default { fetch: () => new Response('good') };")]);
    run_wrangler(NEW, &user, "", &["deploy"]).await;

    runner.until_responds("good.localhost", "/", "good").await;
    runner.until_responds("kinds.localhost", "/", r#"["a note",5,2,"live",36,true]"#).await;
    for name in ["fails", "hangs"] {
        let (status, body) = runner.get(&format!("{name}.localhost"), "/").await;
        assert!(status == 503 && body.contains("failed to start"), "{status} {body}");
    }
    let (status, body) = runner.readiness();
    assert!(status == 200 && body.contains("a version that failed to start: fails, hangs"), "{body}");

    runner.kill_workerds();
    runner.until_responds("good.localhost", "/", "good").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn standalone_workerd_reads_bound_secrets() {
    let cluster = TestCluster::new(1).await;
    let operator = cluster.fleet.operator();
    operator.consumer_token().await;
    operator.until_live(operator.create_bound("DB", b"hunter2").await).await;
    let socket = cluster.fleet.socket("edge-1").display().to_string();
    let printed = cluster.fleet.cli.ok(&["worker", "config", "worker/web", "--edge", &socket]).await.stdout;

    let dir = cluster.fleet.dir().join("own");
    let mut ports = Ports::default();
    let address = ports.claim().unwrap();
    fs::create_dir(&dir).unwrap();
    fs::write(dir.join("web.capnp"), printed.replace("127.0.0.1:8080", &address.to_string())).unwrap();
    fs::write(dir.join("worker.js"), "export default { fetch: async (_, env) => new Response(await env.DB.get()) };")
        .unwrap();

    let mut command = tokio::process::Command::new(workerd());
    let _workerd = command.args(["serve", "web.capnp"]).current_dir(&dir).kill_on_drop(true).spawn().unwrap();
    until("workerd to respond with the secret", async || match http(address, "/") {
        Ok((200, body)) if body.contains("hunter2") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}
