//! Secret delivery to a Worker, end to end. The real wrangler writes the secret and deploys the Worker, and a real
//! `workerd` runs it at each edge.

use std::{fs, path::Path};

use serde_json::Value;
use tests::{
    clients::{Programs, Wrangler, workerd},
    process::{Fleet, Role, Runner, until},
    support::api::{TestCluster, assert_wrangler_fails, run_wrangler, text},
};
use wire::v1;

/// A Worker that responds with its version's greeting and the secret.
const SHOP: &str = r#"
export default {
  async fetch(request, env) {
    if (request.url.endsWith("/noted")) console.log("somebody came");
    return new Response(`${env.GREETING} ${await env.API_KEY.get()}`);
  },
};
"#;
/// The configuration of a worker without any binding.
const PLAIN: &str = "name = \"shop\"\nmain = \"index.js\"\ncompatibility_date = \"2025-09-01\"\n";
const HOST: &str = "shop.example.com";

/// Writes a wrangler project into a user's directory.
pub(super) fn project(user: &Programs, config: &str, files: &[(&str, &str)]) {
    fs::write(user.home().join("wrangler.toml"), config).unwrap();
    for (name, content) in files {
        let file = user.home().join(name);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, content).unwrap();
    }
}

fn shop_config(greeting: &str) -> String {
    format!(
        r#"
name = "shop"
main = "index.js"
compatibility_date = "2025-09-01"
routes = [{{ pattern = "{HOST}/*", zone_name = "example.com" }}]
secrets_store_secrets = [{{ binding = "API_KEY", store_id = "default", secret_name = "API_KEY" }}]
vars = {{ GREETING = "{greeting}" }}
"#
    )
}

/// The ids of all versions, oldest first.
async fn versions(wrangler: Wrangler, user: &Programs) -> Vec<String> {
    let listed: Value =
        serde_json::from_str(&run_wrangler(wrangler, user, "", &["versions", "list", "--json"]).await.stdout).unwrap();
    listed.as_array().unwrap().iter().map(|version| text(version, "id")).collect()
}

/// Starts a runner at each of the two edges.
async fn start_runners(fleet: &Fleet, workerd: &Path) -> [Runner; 2] {
    [Runner::start(fleet, "edge-1", workerd, "").await, Runner::start(fleet, "edge-2", workerd, "").await]
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_worker_receives_new_values_without_redeploy() {
    const NEW: Wrangler = Wrangler::New;
    let mut cluster = TestCluster::new(2).await;
    let token = cluster.token("team", &[format!("super-administrator@{}", Fleet::ACCOUNT)]).await;
    let user = cluster.user("team", &token, Some(Fleet::ACCOUNT));
    let store = cluster.store_id().await;
    let create = ["secrets-store", "secret", "create", &store, "--name", "API_KEY", "--scopes", "workers", "--remote"];
    run_wrangler(NEW, &user, "first", &create).await;

    project(&user, &shop_config("one"), &[("index.js", SHOP)]);
    run_wrangler(NEW, &user, "", &["deploy"]).await;
    let workerd = workerd();
    let edges = start_runners(&cluster.fleet, &workerd).await;
    for edge in &edges {
        edge.until_responds(HOST, "/", "one first").await;
        assert_eq!(edge.get("other.example.com", "/").await.0, 404);
    }

    edges[0].get(HOST, "/noted").await;
    until("the worker's line in the log", async || {
        let log = edges[0].log();
        if log.contains("somebody came") && log.contains("\"worker\":\"shop\"") { Ok(()) } else { Err(log) }
    })
    .await;

    // A new value must arrive without a deployment or a restart.
    cluster.fleet.operator().set("API_KEY", b"second").await;
    for edge in &edges {
        edge.until_responds(HOST, "/", "one second").await;
    }

    // Traffic is split between two versions in the chosen ratio. A caller that sends a version key always gets the same
    // version.
    project(&user, &shop_config("two"), &[]);
    run_wrangler(NEW, &user, "", &["versions", "upload"]).await;
    let [old, new] = versions(NEW, &user).await.try_into().unwrap();
    run_wrangler(NEW, &user, "", &["versions", "deploy", &format!("{old}@10%"), &format!("{new}@90%"), "--yes"]).await;
    for edge in &edges {
        edge.until_responds(HOST, "/", "two second").await;
        let mut visitor = edge.connect(HOST).await;
        let mut old_hits = 0;
        for _ in 0..500 {
            old_hits += u32::from(visitor.request("/", &[], "").await.body.starts_with("one"));
        }
        assert!((40..=60).contains(&old_hits), "{old_hits} of 500 requests went to the version with 10 %");

        let key = [("Cloudflare-Workers-Version-Key", "user-17")];
        let first = visitor.request("/", &key, "").await.version;
        for _ in 0..20 {
            assert_eq!(visitor.request("/", &key, "").await.version, first);
        }
    }

    run_wrangler(NEW, &user, "", &["rollback", &old, "--yes", "--message", "back"]).await;
    for edge in &edges {
        edge.until_responds(HOST, "/", "one second").await;
        let mut visitor = edge.connect(HOST).await;
        for _ in 0..20 {
            assert_eq!(visitor.request("/", &[], "").await.body, "one second");
        }
    }

    // Serving does not need the control plane, even across a restart of the edges.
    for name in cluster.fleet.names(Role::Control) {
        cluster.fleet.kill(&name);
    }
    assert_eq!(edges[0].get(HOST, "/").await, (200, "one second".to_owned()));

    drop(edges);
    for edge in ["edge-1", "edge-2"] {
        cluster.fleet.kill(edge);
        cluster.fleet.launch(edge);
    }
    for edge in &start_runners(&cluster.fleet, &workerd).await {
        edge.until_responds(HOST, "/", "one second").await;
    }
}

/// Runs every wrangler command for Workers.
async fn check_worker_commands(wrangler: Wrangler, cluster: &TestCluster) {
    let account = cluster.account("team").await;
    let token = cluster.token("team", &[format!("super-administrator@{account}")]).await;
    let user = cluster.user("team", &token, Some(&account));
    let run = async |stdin: &str, arguments: &[&str]| run_wrangler(wrangler, &user, stdin, arguments).await;
    project(&user, PLAIN, &[("index.js", "export default { fetch: () => new Response('hello') };")]);

    // Deploying the same script again changes nothing.
    run("", &["deploy"]).await;
    run("", &["deploy"]).await;
    let [first] = versions(wrangler, &user).await.try_into().unwrap();
    assert!(run("", &["deployments", "status"]).await.stdout.contains(&first));
    run("", &["triggers", "deploy"]).await;

    // Each change to a per-Worker secret creates a new version.
    run("of its own", &["secret", "put", "OWN"]).await;
    fs::write(user.home().join("more.json"), r#"{"A":"1","B":"2"}"#).unwrap();
    run("", &["secret", "bulk", "more.json"]).await;
    run("", &["secret", "delete", "A"]).await;
    let names = async || {
        let listed: Value =
            serde_json::from_str(&run("", &["secret", "list", "--format", "json"]).await.stdout).unwrap();
        listed.as_array().unwrap().iter().map(|secret| text(secret, "name")).collect::<Vec<_>>()
    };

    project(
        &user,
        &format!("{PLAIN}workers_dev = false\n"),
        &[("index.js", "export default { fetch: () => new Response('again') };")],
    );
    run("", &["deploy"]).await;
    assert_eq!(names().await, ["B", "OWN"]);
    let listed = cluster.fleet.cli.ok(&["-a", &account, "--format", "json", "worker", "list"]).await.json();
    assert_eq!(listed[0]["reached_by_name"], false);

    let before = versions(wrangler, &user).await.len();
    run("later", &["versions", "secret", "put", "LATER"]).await;
    run("", &["versions", "secret", "bulk", "more.json"]).await;
    run("", &["versions", "secret", "delete", "LATER"]).await;
    let after = versions(wrangler, &user).await;
    assert_eq!(after.len(), before + 3, "each of them made a version, and deployed none");
    assert!(!run("", &["deployments", "status"]).await.stdout.contains(after.last().unwrap()));

    let shown = run("", &["versions", "view", after.last().unwrap()]).await.stdout;
    let named = |name: &str| shown.lines().any(|line| line.trim_end().ends_with(&format!("Secret Name:  {name}")));
    assert!(named("OWN") && !named("LATER") && !shown.contains("of its own"), "{shown}");
    assert!(run("", &["deployments", "list"]).await.stdout.contains(&first));

    assert_wrangler_fails(wrangler, &user, "", &["tail"], &["cinnabar worker run", "10021"]).await;
    run("", &["delete", "--force"]).await;
    assert_wrangler_fails(wrangler, &user, "", &["versions", "list"], &["no Worker shop", "10007"]).await;
}

/// Deploys and changes secrets, which the two versions of wrangler do with different requests.
async fn deploy_and_change_secrets(wrangler: Wrangler) {
    let cluster = TestCluster::new(0).await;

    let token = cluster.token("team", &[format!("super-administrator@{}", Fleet::ACCOUNT)]).await;
    let user = cluster.user("team", &token, Some(Fleet::ACCOUNT));
    project(
        &user,
        PLAIN,
        &[("index.js", "export default { fetch: () => new Response('hello') };"), ("more.json", r#"{"A":"1"}"#)],
    );

    let deploy_again = ["deploy", "--var", "V:1"];
    for arguments in
        [&["deploy"][..], &["secret", "bulk", "more.json"], &deploy_again, &["versions", "secret", "delete", "A"]]
    {
        run_wrangler(wrangler, &user, "", arguments).await;
    }

    let worker = Some(v1::WorkerRef { account: Fleet::ACCOUNT.into(), name: "shop".into() });
    let shown =
        cluster.fleet.operator().client.list_worker_versions(v1::ListWorkerVersionsRequest { worker }).await.unwrap();
    let names = |version: v1::WorkerVersion| {
        version.script.unwrap().bindings.into_iter().map(|binding| binding.name).collect::<Vec<_>>()
    };
    let versions: Vec<_> = shown.versions.into_iter().map(names).collect();
    assert_eq!(versions, [&["V"][..], &["A", "V"], &["A"], &[]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_latest_wrangler_deploys_and_changes_secrets() {
    deploy_and_change_secrets(Wrangler::New).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_node_20_wrangler_deploys_and_changes_secrets() {
    deploy_and_change_secrets(Wrangler::Old).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_latest_wrangler_runs_every_worker_command() {
    check_worker_commands(Wrangler::New, &TestCluster::new(0).await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_node_20_wrangler_runs_every_worker_command() {
    check_worker_commands(Wrangler::Old, &TestCluster::new(0).await).await;
}
