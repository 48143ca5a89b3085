//! Runs the migration and rotation procedures of Cloudflare's guide end to end, under continuous requests.

use std::cell::Cell;

use tests::{
    clients::{Wrangler, workerd},
    process::{Fleet, Runner, until},
    support::api::{TestCluster, rows, run_wrangler},
};

use super::workers::project;

const HOST: &str = "shop.localhost";
const DIRECT: &str = "export default { fetch: (request, env) => new Response(env.API_KEY) };";
const FROM_STORE: &str =
    "export default { fetch: async (request, env) => new Response(await (env.NEXT ?? env.API_KEY).get()) };";

fn config(store: &str, bindings: &[(&str, &str)]) -> String {
    let table = |(binding, secret): &(&str, &str)| {
        format!(
            "[[secrets_store_secrets]]\nbinding = \"{binding}\"\nstore_id = \"{store}\"\nsecret_name = \"{secret}\"\n"
        )
    };
    format!(
        "name = \"shop\"\nmain = \"index.js\"\ncompatibility_date = \"2025-09-01\"\n{}",
        String::from_iter(bindings.iter().map(table))
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_requests_succeed_during_secret_migration_and_rotation() {
    let cluster = TestCluster::new(1).await;
    let token = cluster.token("team", &[format!("super-administrator@{}", Fleet::ACCOUNT)]).await;
    let user = cluster.user("team", &token, Some(Fleet::ACCOUNT));
    let cli = &cluster.fleet.cli;

    let run = async |stdin: &str, arguments: &[&str]| run_wrangler(Wrangler::Old, &user, stdin, arguments).await;
    let store = cluster.store_id().await;
    let create = async |name: &str, value: &str| {
        let arguments =
            ["secrets-store", "secret", "create", &store, "--name", name, "--scopes", "workers", "--remote"];
        let created = run(value, &arguments).await;
        rows(&created)[0][1].clone()
    };
    let deploy = async |bindings: &[(&str, &str)], script: &str| {
        project(&user, &config(&store, bindings), &[("index.js", script)]);
        run("", &["deploy"]).await;
    };

    deploy(&[], DIRECT).await;
    run("own", &["secret", "put", "API_KEY"]).await;
    let runner = Runner::start(&cluster.fleet, "edge-1", &workerd(), "").await;
    runner.until_responds(HOST, "/", "own").await;

    let is_done = Cell::new(false);
    let steps = async {
        // Migrate from a per-Worker secret to the store.
        let first = create("api_key", "first").await;
        deploy(&[("API_KEY", "api_key")], FROM_STORE).await;
        runner.until_responds(HOST, "/", "first").await;
        run("", &["secret", "delete", "API_KEY"]).await;

        // Rotate to a second secret.
        create("api_key_v2", "second").await;
        deploy(&[("API_KEY", "api_key"), ("NEXT", "api_key_v2")], FROM_STORE).await;
        runner.until_responds(HOST, "/", "second").await;
        deploy(&[("API_KEY", "api_key_v2")], FROM_STORE).await;
        let waited = cli.ok(&["worker", "wait", "shop"]).await;
        assert!(waited.stderr.contains("running on 1/1 runners"), "{}", waited.stderr);
        until("the replaced versions to be retired", async || {
            let listed = cli.ok(&["consumer", "list"]).await.stdout;
            if listed.matches("worker/shop.").count() == 1 { Ok(()) } else { Err(listed) }
        })
        .await;
        run("", &["secrets-store", "secret", "delete", &store, "--secret-id", &first, "--remote"]).await;

        // A broken deploy is reported, and the previous version keeps serving.
        deploy(&[("API_KEY", "api_key_v2")], &format!("throw new Error('out of order'); {FROM_STORE}")).await;
        let failed = cli.expect(1, &["worker", "wait", "shop"]).await;
        assert!(failed.stderr.contains("out of order"), "{}", failed.stderr);
        let versions = cli.ok(&["--format", "json", "worker", "versions", "shop"]).await.json();
        assert_eq!(
            (&versions[0]["state"], &versions[1]["state"]),
            (&"does not start".into(), &"stands in".into()),
            "{versions}"
        );
        is_done.set(true);
    };

    let load = async {
        while !is_done.get() {
            let (status, body) = runner.get(HOST, "/").await;
            assert!(status == 200 && ["own", "first", "second"].contains(&body.as_str()), "{status} {body}");
            seams::Clock::sleep(&runtime::RealClock::new(), std::time::Duration::from_millis(50)).await;
        }
    };
    tokio::join!(steps, load);
}
