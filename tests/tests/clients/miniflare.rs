//! Runs the recipe for KV and D1 in `docs/reference/workers.md`.

use tests::{
    clients::{Programs, installed},
    process::{Fleet, Ports},
};

const WORKER: &str = r#"export default { async fetch(request, env) {
    const key = await crypto.subtle.importKey(
        "raw", new TextEncoder().encode(await env.ENCRYPTION_KEY.get()), "AES-GCM", false, ["encrypt"]);
    const iv = crypto.getRandomValues(new Uint8Array(12));
    await env.CACHE.put(iv.join(), await crypto.subtle.encrypt({ name: "AES-GCM", iv }, key, iv));
    const user = await env.DB.prepare("select ? as name")
        .bind(JSON.parse(await env.DB_CREDENTIALS.get()).username).first("name");
    return new Response(`${user} has ${(await env.CACHE.list()).keys.length} entries`);
} }"#;

#[tokio::test(flavor = "multi_thread")]
async fn documented_kv_and_d1_recipe_works() {
    let fleet = Fleet::start(1, 1).await;
    let mut ports = Ports::default();
    let programs = Programs::new(&fleet.dir().join("project"), &fleet.credentials().0).with(&[
        ("EDGE_SOCKET", fleet.socket("edge-1").to_str().unwrap()),
        ("PORT", &ports.claim().unwrap().port().to_string()),
    ]);
    std::os::unix::fs::symlink(installed("wrangler-4.86.0").join("node_modules"), programs.home().join("node_modules"))
        .unwrap();
    std::fs::write(programs.home().join("worker.js"), WORKER).unwrap();
    let request = "console.log(await (await fetch(await miniflare.ready)).text()); await miniflare.dispose();";

    let operator = fleet.operator();
    for name in ["ENCRYPTION_KEY", "DB_CREDENTIALS"] {
        operator.create_bound(name, &[b'k'; 32]).await;
    }

    for (user, entries) in [("ana", 1), ("bob", 2)] {
        operator
            .until_live(operator.set("DB_CREDENTIALS", format!(r#"{{"username":"{user}"}}"#).as_bytes()).await.1)
            .await;
        let run = programs.node(&[include_str!("../../../docs/examples/miniflare.mjs"), request].concat()).await;
        assert!(run.stdout.contains(&format!("{user} has {entries} entries")), "{run:?}");
    }
}
