//! The official OpenAI and Anthropic SDKs, and a Worker, call a mock of both providers through
//! `cinnabar server gateway`. The mock, `tests/gateway/provider.py`, responds with the suffix of the key it received,
//! and rejects requests that carry a Cinnabar token.

use std::{fs, net::SocketAddr};

use tests::{
    clients::{Programs, Wrangler, workerd},
    process::{Fleet, FleetOptions, Ports, Runner, Server, http, until},
    support::api::{TestCluster, run_wrangler, text},
};
use tokio::process::{Child, Command};

use super::workers::project;

pub(super) const PROVIDER: &str = include_str!("../../gateway/provider.py");
/// The mock rejects this key, and echoes it in the error.
const WRONG_KEY: &str = "withdrawn-7c1f09b2e4d6a835";

/// A cluster, a gateway and the mock provider. `container/shop` may call both providers.
struct Fixture {
    _gateway: Server,
    _provider: Child,
    provider: SocketAddr,
    /// The gateway's URL, up to the name of the upstream.
    base: String,
    token: String,
    _ports: Ports,
    cluster: TestCluster,
}

impl Fixture {
    async fn new() -> Self {
        let uid = rustix::process::getuid().as_raw();
        let account = Fleet::ACCOUNT;
        let edge = format!("\n[[peer]]\nuid = {uid}\naccount = \"{account}\"\nconsumers = [\"gateway/main\"]\n");
        let cluster =
            TestCluster { fleet: Fleet::start_with(1, 1, FleetOptions { edge, ..FleetOptions::default() }).await };
        let fleet = &cluster.fleet;

        let mut ports = Ports::default();
        let provider = ports.claim().unwrap();
        let listen = ports.claim().unwrap();
        let health = ports.claim().unwrap();
        let child = Command::new("python3")
            .args(["-c", PROVIDER, &provider.port().to_string()])
            .kill_on_drop(true)
            .spawn()
            .unwrap();

        let mut config = format!("account = \"{account}\"\nlisten = \"{listen}\"\nhealth = \"{health}\"\n");
        for (name, prefix, key) in [("openai", "/v1", "sk-of-openai-111"), ("anthropic", "", "sk-of-anthropic-222")] {
            config += &format!("[[upstream]]\nname = \"{name}\"\nurl = \"http://{provider}{prefix}\"\n");
            config += "callers = [\"container/shop\"]\naliases = [\"missing\", \"wrong\"]\n";
            create_secret(fleet, &format!("main_{name}_default"), key, "ai_gateway").await;
            create_secret(fleet, &format!("main_{name}_wrong"), WRONG_KEY, "ai_gateway").await;
        }

        fleet.cli.ok(&["consumer", "create", "gateway/main"]).await;
        fleet.cli.ok(&["consumer", "bind", "gateway/main", "--store", "default"]).await;
        let token = create_application(fleet, "container/shop").await;

        let file = fleet.dir().join("gateway.toml");
        let socket = fleet.socket("edge-1");
        fs::write(&file, config).unwrap();
        let arguments = ["server", "gateway", "--config", file.to_str().unwrap(), "--edge", socket.to_str().unwrap()];
        let gateway = Server::start("gateway", &arguments, &[], &fleet.logs().join("gateway.log"), Some(health));
        until_http_ok(provider, "/headers").await;
        until_http_ok(health, "/readyz").await;

        Self {
            _gateway: gateway,
            _provider: child,
            provider,
            base: format!("http://{listen}/v1/{account}/main"),
            token,
            _ports: ports,
            cluster,
        }
    }
}

pub(super) async fn until_http_ok(address: SocketAddr, path: &str) {
    until(&format!("{address}{path} to respond"), async || match http(address, path) {
        Ok((200, _)) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

async fn create_secret(fleet: &Fleet, name: &str, value: &str, scope: &str) {
    let run =
        fleet.cli.pipe(value.as_bytes(), &["secret", "create", &format!("default/{name}"), "--scope", scope]).await;
    assert_eq!(run.code, 0, "{run:?}");
}

/// Creates a consumer, and returns its token.
async fn create_application(fleet: &Fleet, consumer: &str) -> String {
    fleet.cli.ok(&["consumer", "create", consumer]).await;
    text(&fleet.cli.ok(&["--format", "json", "consumer", "token", "create", consumer, "--wait"]).await.json(), "token")
}

/// Checks the lines that `sdks.py` and `sdks.mjs` print.
fn check_report(report: &str) {
    for (library, key_suffix) in [("openai", "111"), ("anthropic", "222")] {
        let greeting = format!("Hello! Your key ends in {key_suffix}.");
        let secret = format!("main_{library}_missing");
        for (case, words) in [
            ("whole", &[greeting.as_str()][..]),
            ("stream", &[&greeting]),
            ("cut", &["an error after more"]),
            ("stranger", &["403", "container/stranger may not call"]),
            ("missing", &["424", &secret]),
            ("wrong", &["401", "the upstream rejected the stored key"]),
        ] {
            let line = report.lines().find(|line| line.starts_with(&format!("{library} {case}:"))).unwrap_or_default();
            assert!(words.iter().all(|word| line.contains(word)), "{library} {case} does not say {words:?}:\n{report}");
        }
    }

    assert!(!report.contains(WRONG_KEY), "{report}");
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_provider_sdks_work_through_the_gateway() {
    let fixture = Fixture::new().await;
    let fleet = &fixture.cluster.fleet;
    let user = Programs::new(&fleet.dir().join("application"), "").without("SSL_CERT_FILE").with(&[
        ("OPENAI_BASE_URL", &format!("{}/openai", fixture.base)),
        ("OPENAI_API_KEY", &fixture.token),
        ("ANTHROPIC_BASE_URL", &format!("{}/anthropic", fixture.base)),
        ("ANTHROPIC_API_KEY", &fixture.token),
        ("STRANGER", &create_application(fleet, "container/stranger").await),
        ("PROVIDER", &format!("http://{}", fixture.provider)),
    ]);

    for run in [
        user.python("ai", include_str!("../../gateway/sdks.py")).await,
        user.node_with("ai", include_str!("../../gateway/sdks.mjs")).await,
    ] {
        assert_eq!(run.code, 0, "{}{}", run.stdout, run.stderr);
        check_report(&run.stdout);
    }
}

/// A Worker that sends the example request from Cloudflare's announcement, with a `cf-aig-authorization` header added.
/// When called at `/own`, it also sends its own API key.
const WORKER: &str = r#"
export default {
  async fetch(request, env) {
    const headers = { "Content-Type": "application/json", "cf-aig-authorization": `Bearer ${await env.TOKEN.get()}` };
    if (request.url.endsWith("/own")) headers.Authorization = `Bearer ${await env.open_AI_key.get()}`;
    const question =
      { model: "gpt-3.5-turbo", messages: [{ role: "user", content: "A pun, please" }],
        temperature: 0.8, max_tokens: 100 };
    const answer = await fetch(`${env.GATEWAY}/openai/chat/completions`,
      { method: "POST", headers, body: JSON.stringify(question) });
    const said = await answer.json();
    return new Response(said.choices?.[0].message.content ?? JSON.stringify(said));
  },
};
"#;

#[tokio::test(flavor = "multi_thread")]
async fn worker_calls_a_provider_through_the_gateway() {
    let fixture = Fixture::new().await;
    let cluster = &fixture.cluster;
    let base = &fixture.base;
    create_secret(&cluster.fleet, "OWN_KEY", "sk-of-the-worker-333", "workers").await;
    create_secret(&cluster.fleet, "TOKEN", &fixture.token, "workers").await;

    let user = cluster.user("team", &cluster.fleet.credentials().1, Some(Fleet::ACCOUNT));
    let config = format!(
        r#"
name = "pun"
main = "index.js"
compatibility_date = "2025-09-01"
vars = {{ GATEWAY = "{base}" }}
secrets_store_secrets = [
  {{ binding = "open_AI_key", store_id = "default", secret_name = "OWN_KEY" }},
  {{ binding = "TOKEN", store_id = "default", secret_name = "TOKEN" }},
]
"#
    );
    project(&user, &config, &[("index.js", WORKER)]);
    run_wrangler(Wrangler::New, &user, "", &["deploy"]).await;

    let runner = Runner::start(&cluster.fleet, "edge-1", &workerd(), "network = [\"local\"]\n").await;
    runner.until_responds("pun.localhost", "/own", "Hello! Your key ends in 333.").await;
    assert_eq!(runner.get("pun.localhost", "/").await, (200, "Hello! Your key ends in 111.".to_owned()));
}
