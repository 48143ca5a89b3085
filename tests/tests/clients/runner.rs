//! `cinnabar worker run` keeps serving through bad versions, bursts of deploys, crashes and hangs. These tests run a
//! real `workerd`.

mod fixture;

use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::join_all;
use serde_json::{Value, json};
use tests::{
    clients::workerd,
    process::{Fleet, Runner, until},
    support::api::TestCluster,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};
use wire::v1;

use self::fixture::{Fixture, own_secret, version, worker};

const OVERRIDES: &str = "Cloudflare-Workers-Version-Overrides";
const FORWARD: &str = "return env.API.fetch(request)";

fn version_returning(id: &str, text: &str) -> Value {
    version(id, &format!("return new Response('{text}')"), &[])
}

/// Binds the worker `api` as `API`.
fn api_binding(entrypoint: Option<&str>) -> Value {
    json!({
        "type": "worker",
        "name": "API",
        "worker": "api",
        "entrypoint": entrypoint,
        "props": r#"{"role":"reader"}"#
    })
}

async fn assert_responds(runner: &Runner, worker: &str, text: &str) {
    assert_eq!(runner.get(&format!("{worker}.localhost"), "/").await, (200, text.to_owned()), "{worker}");
}

/// Reads up to and including `text`.
async fn read_until(stream: &mut TcpStream, text: &str) {
    let mut read = Vec::new();
    while !read.ends_with(text.as_bytes()) {
        read.push(
            stream.read_u8().await.unwrap_or_else(|error| panic!("{error} after {:?}", String::from_utf8_lossy(&read))),
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn last_working_version_serves_until_replacement_starts() {
    let fixture = Fixture::new("").await;
    let good = version_returning("1", "good");
    let web = worker("web", &[&version("1", FORWARD, &[api_binding(None)])]);
    fixture.deploy(&[&worker("api", &[&good]), &web]);
    fixture.until_reported(&["api.1 running", "web.1 running"]).await;

    // Replace the good versions with bad ones. One has a wrong entrypoint, and one throws an error that contains its
    // secret.
    let throws = version(
        "3",
        "} }; import { env } from 'cloudflare:workers'; throw Error(env.KEY); { {",
        &[own_secret(Some("hunter2"), false)],
    );
    let typo = version("2", FORWARD, &[api_binding(Some("Typo"))]);
    let missing_secret =
        worker("pay", &[&version("2", "", &[own_secret(None, false)]), &version_returning("1", "without its key")]);
    fixture.deploy(&[
        &worker("api", &[&throws, &version("2", "broken (", &[])]),
        &missing_secret,
        &worker("web", &[&typo]),
    ]);

    let reasons = fixture
        .until_reported(&["api.1 running", "api.3 failed", "pay.2 failed", "web.1 running", "web.2 failed"])
        .await;
    assert!(
        reasons.contains("Error: ***") && reasons.contains("its secret KEY") && reasons.contains("Typo"),
        "{reasons}"
    );
    assert!(!fixture.runner.log().contains("hunter2"));
    assert_eq!(fixture.runner.get("pay.localhost", "/").await.0, 503);
    assert_responds(&fixture.runner, "web", "good").await;

    fixture.runner.kill_workerds();
    for name in ["api.localhost", "web.localhost"] {
        fixture.runner.until_responds(name, "/", "good").await;
    }

    // This version has a compatibility date that no `workerd` supports. It still runs.
    let mut fixed = version("4", "return Response.json(ctx.props)", &[]);
    fixed["compatibility_date"] = "2999-01-01".into();
    fixture.deploy(&[&worker("api", &[&fixed, &good]), &web]);
    fixture.until_reported(&["api.4 running", "web.1 running"]).await;
    fixture.runner.until_logs("does not support the compatibility date 2999-01-01").await;
    assert_responds(&fixture.runner, "web", r#"{"role":"reader"}"#).await;

    // A caller may request any deployed version, even one with 0% of the traffic. A request for a replaced version gets
    // the current one.
    let mut api = worker("api", &[&fixed, &version_returning("0a", "next"), &good]);
    api["shares"].as_array_mut().unwrap().push(json!({ "version": "0a", "basis_points": 0 }));
    fixture.deploy(&[&api]);
    fixture.until_reported(&["api.0a running", "api.4 running"]).await;
    let mut visitor = fixture.runner.connect("api.localhost").await;
    assert_eq!(visitor.request("/", &[(OVERRIDES, "api=\"0-a\"")], "").await.version, "0a");
    assert_eq!(visitor.request("/", &[(OVERRIDES, "api=\"1\"")], "").await.version, "4");
}

/// A Worker loses access when its secret is deleted, or when its edge is revoked or stale.
#[tokio::test(flavor = "multi_thread")]
async fn worker_stops_after_losing_access_to_secrets() {
    let fixture = Fixture::new("").await;
    let api = |withdrawn| {
        worker("api", &[&version("1", "return new Response(env.KEY)", &[own_secret(Some("one"), withdrawn)])])
    };
    let web = worker("web", &[&version("1", FORWARD, &[api_binding(None)])]);
    fixture.deploy(&[&api(false), &web]);
    fixture.runner.until_responds("web.localhost", "/", "one").await;

    fixture.reject("unavailable");
    fixture.runner.until_logs("cannot fetch deployments").await;
    assert_responds(&fixture.runner, "api", "one").await;

    for kind in ["revoked", "too_stale"] {
        fixture.reject(kind);
        until("each workerd to exit", async || {
            fixture.runner.list_workerds().first().map_or(Ok(()), |pid| Err(format!("{pid:?}")))
        })
        .await;
        assert_eq!((fixture.runner.readiness().0, fixture.runner.get("api.localhost", "/").await.0), (503, 503));
        fixture.deploy(&[&api(false), &web]);
        fixture.runner.until_responds("web.localhost", "/", "one").await;
    }
    assert_eq!(fixture.runner.log().matches("stopping all Workers").count(), 2);

    fixture.deploy(&[&api(true), &web]);
    fixture.until_reported(&["api.1 failed", "web.1 running"]).await;
    assert_eq!(fixture.runner.get("api.localhost", "/").await.0, 503);
    until("the caller's instance of api to stop", async || {
        if fixture.runner.get("web.localhost", "/").await.0 == 503 { Ok(()) } else { Err(String::new()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn looping_worker_is_restarted_without_blocking_others() {
    let fixture = Fixture::new("[limits]\nbusy_max = \"2s\"\n").await;
    let spin = version("1", "while (request.url.endsWith('/spin')) {} return new Response('rested')", &[]);
    fixture.deploy(&[&worker("calm", &[&version_returning("1", "calm")]), &worker("spin", &[&spin])]);
    fixture.until_reported(&["calm.1 running", "spin.1 running"]).await;

    let (spun, ()) = tokio::join!(fixture.runner.get("spin.localhost", "/spin"), async {
        until("the hang to be seen", async || match fixture.runner.readiness() {
            (200, body) if body.contains("busy or restarting: spin") => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        assert_responds(&fixture.runner, "calm", "calm").await;
    });

    assert_eq!(spun.0, 502);
    fixture.runner.until_responds("spin.localhost", "/", "rested").await;
    assert!(fixture.runner.log().lines().any(|line| line.contains("limits.busy_max") && line.contains("\"spin\"")));
}

#[tokio::test(flavor = "multi_thread")]
async fn websocket_survives_deploy_of_bound_worker() {
    let fixture = Fixture::new("").await;
    let echo = "if (!request.headers.has('upgrade')) return env.API.fetch(request);
        const [client, server] = Object.values(new WebSocketPair());
        server.accept();
        server.addEventListener('message', ({ data }) => server.send(`echo ${data}`));
        return new Response(null, { status: 101, webSocket: client })";
    let chat = worker("chat", &[&version("1", echo, &[api_binding(None)])]);
    fixture.deploy(&[&worker("api", &[&version_returning("1", "one")]), &chat]);
    fixture.runner.until_responds("chat.localhost", "/", "one").await;

    let mut socket = TcpStream::connect(fixture.runner.http).await.unwrap();
    let head = "GET / HTTP/1.1\r\nHost: chat.localhost\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\n";
    socket.write_all(format!("{head}Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n").as_bytes()).await.unwrap();
    read_until(&mut socket, "\r\n\r\n").await;

    fixture.deploy(&[&worker("api", &[&version_returning("2", "two")]), &chat]);
    fixture.runner.until_responds("chat.localhost", "/", "two").await;
    // The old `api` process is unused and exits. The old `chat` process keeps running beside the two new ones.
    until(
        "a process to exit",
        async || {
            if fixture.runner.list_workerds().len() <= 3 { Ok(()) } else { Err(String::new()) }
        },
    )
    .await;

    // This is a text frame with a mask of zeros.
    socket.write_all(b"\x81\x82\0\0\0\0hi").await.unwrap();
    read_until(&mut socket, "echo hi").await;
}

/// Also checks that the Cache API and logging work inside the sandbox.
#[tokio::test(flavor = "multi_thread")]
async fn worker_sandbox_blocks_loopback_connections() {
    let fixture = Fixture::new("network = [\"private\"]\n").await;
    let script = "if (request.method == 'POST') return new Response('denied', { status: 401 });
        const url = new URL(request.url);
        if (url.pathname == '/long') console.log('x'.repeat(3e6));
        else console.log('at', { path: url.pathname });
        await caches.default.put(request, new Response('kept'));
        const fetched = await fetch(`http://127.0.0.1:${env.PORT}`).then(() => 'reached', () => 'refused');
        return Response.json([url.pathname, await caches.default.match(request) ?? 'miss', request.cf, fetched])";
    let own_port = json!({ "type": "text", "name": "PORT", "text": fixture.runner.http.port().to_string() });
    fixture.deploy(&[&worker("all", &[&version("1", script, &[own_port])])]);
    fixture.runner.until_responds("ALL.localhost.", "/a/../%62", r#"["/b","miss",{},"refused"]"#).await;

    fixture.runner.get("all.localhost", "/long").await;
    fixture.runner.until_logs("skipped a log line").await;
    fixture.runner.get("all.localhost", "/after").await;
    fixture.runner.until_logs(r#"at {\"path\":\"/after\"}"#).await;

    // The Worker responds without reading the body. The client must still be able to send all of it, and reuse the
    // connection.
    let mut stream = TcpStream::connect(fixture.runner.http).await.unwrap();
    for bytes in [5 << 20, 100 << 10, 10].repeat(5) {
        let head = format!("POST / HTTP/1.1\r\nHost: all.localhost\r\nContent-Length: {bytes}\r\n\r\n");
        stream.write_all(&[head.into_bytes(), vec![0; bytes]].concat()).await.unwrap();
        read_until(&mut stream, "\r\n\r\n").await;
        let mut body = [0; 6];
        stream.read_exact(&mut body).await.unwrap();
        assert_eq!(&body, b"denied", "{bytes}");
    }
}

/// Uploads and deploys a version with this handler body, keeping the per-Worker secrets.
async fn deploy(fleet: &Fleet, name: &str, body: &str, binding: v1::worker_binding::Target) {
    let client = fleet.operator().client;
    let worker = Some(v1::WorkerRef { account: Fleet::ACCOUNT.into(), name: name.into() });
    let content = format!("export default {{ async fetch(request, env) {{ {body} }} }}").into();
    let script = v1::WorkerScript {
        main_module: "index.js".into(),
        modules: vec![v1::WorkerModule { name: "index.js".into(), kind: "esm".into(), content, ..Default::default() }],
        compatibility_date: "2025-09-01".into(),
        bindings: vec![v1::WorkerBinding { name: "API".into(), target: Some(binding) }],
        ..Default::default()
    };

    let upload = v1::UploadWorkerRequest {
        worker: worker.clone(),
        script: Some(script),
        keep_own_secrets: true,
        ..Default::default()
    };
    let version_id = client.upload_worker(upload).await.unwrap().version.unwrap().id;

    let shares = vec![v1::WorkerShare { version_id, basis_points: 10_000 }];
    client.deploy_worker(v1::DeployWorkerRequest { worker, shares, ..Default::default() }).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_succeed_during_consecutive_deploys() {
    deploy_in_a_row(10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_requests_succeed_during_many_consecutive_deploys() {
    deploy_in_a_row(tests::drill_parameter("CINNABAR_DRILL_DEPLOYS", 50)).await;
}

async fn deploy_in_a_row(changes: u32) {
    let rounds = changes.div_ceil(2);
    let cluster = TestCluster::new(1).await;
    let fleet = &cluster.fleet;
    fleet.operator().try_create("STORED", b"stored").await.unwrap();

    let deploy_api = async |round: u32| {
        let body =
            format!("await scheduler.wait(5); return new Response(`{round} ${{env.KEY}} ${{await env.API.get()}}`)");
        deploy(fleet, "api", &body, v1::worker_binding::Target::Secret(fleet.operator().secret("STORED"))).await;
    };
    deploy_api(0).await;
    deploy(
        fleet,
        "web",
        FORWARD,
        v1::worker_binding::Target::Worker(v1::WorkerTarget { name: "api".into(), ..Default::default() }),
    )
    .await;

    let runner = Runner::start(fleet, "edge-1", &workerd(), "").await;
    runner.until_responds("web.localhost", "/", "0 undefined stored").await;

    let is_done = AtomicBool::new(false);
    let callers = join_all(["api.localhost", "web.localhost"].repeat(4).into_iter().map(async |host| {
        let mut visitor = runner.connect(host).await;
        let mut versions = Vec::new();
        while !is_done.load(Ordering::Relaxed) {
            let response = visitor.request("/", &[], ["", "a body"][versions.len() % 2]).await;
            assert_eq!(response.status, 200, "{host}: {response:?}");
            versions.push(response.body);
        }
        versions
    }));

    let changes = async {
        let mut rest = cluster.rest("control-1");
        let secrets = format!("/client/v4/accounts/{}/workers/scripts/api/secrets", Fleet::ACCOUNT);
        for round in 1..=rounds {
            deploy_api(round).await;
            rest.request(
                "PUT",
                &secrets,
                &json!({ "name": "KEY", "text": format!("key-{round}"), "type": "secret_text" }),
            )
            .await
            .result();

            // Most deploys are superseded before their process starts. Wait for some to take effect, so that requests
            // also arrive while one process replaces another.
            if round % 3 == 0 || round == rounds {
                runner.until_responds("web.localhost", "/", &format!("{round} key-{round} stored")).await;
            }
        }
        is_done.store(true, Ordering::Relaxed);
    };

    let mut responses = tokio::join!(callers, changes).0.concat();
    let requests = responses.len();
    responses.sort_unstable();
    responses.dedup();
    println!("{} changes, {requests} requests, served by {} versions", 2 * rounds, responses.len());
}
