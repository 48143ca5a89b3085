//! Readers on other machines: services, CI jobs and developers. `scripts/system/try-helm` covers pods.

use std::{fs, net::SocketAddr, os::unix::fs::PermissionsExt, sync::Arc};

use oidc::LocalIssuer;
use parking_lot::Mutex;
use serde_json::json;
use tests::{
    clients::Signer,
    process::{FleetOptions, Tier, until},
    support::{
        api::text,
        remote::{Fixture, expect_text, serve, until_logged},
    },
};
use tokio::net::{TcpListener, TcpStream};

/// Forwards connections round-robin. Returns the balancer's URL and its connection counter.
async fn start_load_balancer(servers: [SocketAddr; 2]) -> (String, Arc<Mutex<usize>>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let count = Arc::new(Mutex::new(0));
    let result = (format!("https://{}", listener.local_addr().unwrap()), count.clone());

    tokio::spawn(async move {
        for server in servers.into_iter().cycle() {
            let mut client = listener.accept().await.unwrap().0;
            *count.lock() += 1;
            tokio::spawn(async move {
                tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(server).await?).await
            });
        }
    });
    result
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_readers_survive_failover_and_credential_rotation() {
    let mut fixture = Fixture::start(2, FleetOptions::default()).await;
    let first = fixture.issue_token("shop").await;
    let edges = [fixture.url("edge-1"), fixture.url("edge-2")].join(",");
    fixture.write("render.toml", "consumer = 'shop'\n[[file]]\npath = '~/db'\nsecret = 'shop/DB'\n");
    let service = fixture.spawn_service(&edges);
    let watch = fixture.spawn("get --watch shop shop/DB", &edges);
    let _render = fixture.spawn("render ~/render.toml --watch", &edges);
    let change = async |fixture: &Fixture, version: u32| {
        let value = format!("value{version}");
        fixture.pipe(&value, "secret set shop/DB").await;
        until_logged(&service, &value).await;
        until_logged(&watch, &format!("version {version} ")).await;
        until(&value, async || expect_text(fs::read_to_string(fixture.expand("~/db")).unwrap_or_default(), &value))
            .await;
    };

    until_logged(&service, "started with one").await;
    change(&fixture, 2).await;

    fixture.issue_token("shop").await;
    fixture.operate(&format!("consumer token revoke shop {first} --wait")).await;
    change(&fixture, 3).await;

    assert!(!watch.log().contains("from edge-2"), "{}", watch.log());
    fixture.fleet.kill("edge-1");
    change(&fixture, 4).await;

    fixture.fleet.start_node("edge-1").await;
    // Rotate the CA twice. After one rotation, clients that trust only the original CA can still connect, because the
    // edge presents a certificate chain that the original CA cross-signed.
    for _ in 0..2 {
        fixture.operate("cluster ca rotate --yes").await;
        fixture.until_output("cluster ca show", "\"behind\":[]").await;
        fixture.operate("cluster ca finish --yes").await;
    }

    let get = format!(
        "cinnabar --timeout 2s get shop shop/DB --edge {} --ca ~/ca.pem --token-file ~/token || :",
        fixture.url("edge-1")
    );
    until("the old CA to be useless", async || {
        expect_text(fixture.run(0, &[], &get).await.stderr, "CA certificate is current")
    })
    .await;

    fixture.write("ca.pem", &fixture.fleet.credentials().0);
    fixture.fleet.kill("edge-2");
    change(&fixture, 5).await;
    assert_eq!(service.log().matches("started with").count(), 5, "{}", service.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn remote_exec_behind_load_balancer_sticks_to_its_edge() {
    let mut fixture = Fixture::start(
        1,
        FleetOptions { edge: "\n[connections]\nconnection_age_max = '1s'\n".into(), ..FleetOptions::default() },
    )
    .await;
    fixture.fleet.add_to_tree("relay", Tier::Relay, &[]).await;
    fixture.fleet.add_to_tree("edge-2", Tier::Edge, &["relay"]).await;
    fixture.issue_token("shop").await;
    fixture.operate("node label edge-1 canary=true").await;
    let (url, connections) = start_load_balancer(["edge-1", "edge-2"].map(|edge| fixture.fleet.address(edge))).await;
    let service = fixture.spawn_service(&url);
    until_logged(&service, "started with one").await;

    // Only `edge-1` serves the candidate. Reconnections must not switch the service between versions.
    fixture.pipe("good", "secret set shop/DB --stages canary=true --soak 1h").await;
    until_logged(&service, "started with good").await;
    let before = *connections.lock();
    until("reconnections", async || (*connections.lock() > before + 4).then_some(()).ok_or_else(String::new)).await;
    assert_eq!(service.log().matches("new values").count(), 1, "{}", service.log());

    fixture.pipe("bad", "secret set shop/DB --stages canary=true --soak 1h").await;
    fixture.until_output("rollout show shop/DB", "exited with code 3").await;

    // Without its relay, `edge-2` is stale. The service must not accept its older value.
    fixture.fleet.kill("relay");
    fixture.pipe("newest", "secret set shop/DB").await;
    until_logged(&service, "started with newest").await;
    fixture.fleet.kill("edge-1");
    let before = *connections.lock();
    let starts = service.log().matches("started with").count();
    until("attempts at the stale edge", async || {
        (*connections.lock() > before + 12).then_some(()).ok_or_else(String::new)
    })
    .await;

    fixture.pipe("last", "secret set shop/DB").await;
    fixture.fleet.start_node("edge-1").await;
    until_logged(&service, "started with last").await;
    assert_eq!(service.log().matches("started with").count(), starts + 1, "{}", service.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_shot_remote_exec_does_not_advance_rollout() {
    let fixture = Fixture::start(1, FleetOptions::default()).await;
    fixture.issue_token("shop").await;
    fixture.operate("node label edge-1 canary=true").await;
    fixture.pipe("bad", "secret set shop/DB --stages canary=true --soak 1s").await;

    let exec = format!(
        "cinnabar exec shop --edge {} --ca ~/ca.pem --token-file ~/token -- printenv DB",
        fixture.url("edge-1")
    );
    until("the candidate", async || expect_text(fixture.run(0, &[], &exec).await.stdout, "bad")).await;
    fixture.until_output("rollout show shop/DB", "worker/shop on edge-1").await;
    fixture.until_output("rollout show shop/DB", "waiting").await;

    let _service = fixture.spawn("exec shop --on-change restart -- /bin/sleep 600", &fixture.url("edge-1"));
    fixture.until_output("rollout show shop/DB", "promoted").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn developer_reads_require_grant_and_are_logged() {
    let control = "\n[lookups]\ngrpc = '127.0.0.1:0'\n".to_owned();
    let fixture = Fixture::start(1, FleetOptions { control, ..FleetOptions::default() }).await;
    let company = Signer::register(&fixture.fleet.cli, "generic").await;
    let audience = text(&fixture.operate("issuer audiences").await, "login");
    fixture.operate("role grant developers super-administrator").await;
    fixture.operate("issuer rule create generic/dev --claim groups=dev --member developers").await;

    fixture.write("id.jwt", &company.sign(&audience, &json!({ "sub": "ann", "groups": ["dev"] })));
    let add =
        format!("cinnabar context add work --control {} --ca ~/ca.pem --no-token", fixture.fleet.address("control-1"));
    fixture.run(0, &[], &format!("{add}; cinnabar login --oidc --id-token-file ~/id.jwt")).await;

    let exec = "cinnabar -c work exec shop -- printenv DB";
    assert!(fixture.run(4, &[], exec).await.stderr.contains("consumer grant create worker/shop developers"));

    fixture.operate("consumer grant create shop developers").await;
    fixture.operate("role revoke developers super-administrator").await;

    // Without a role in the account, the grant still works, but only if the account is named.
    fixture.run(4, &[], exec).await;
    assert_eq!(fixture.run(0, &[("CINNABAR_ACCOUNT", "shop")], exec).await.stdout, "one\n");
    fixture.operate("role grant developers reporter@shop").await;
    assert_eq!(fixture.run(0, &[], exec).await.stdout, "one\n");
    fixture.run(4, &[], &exec.replace("shop", "web")).await;

    fixture.run(0, &[], &format!("{add} --edge {}", fixture.url("edge-1"))).await;
    let service = fixture.spawn_service("");
    until_logged(&service, "started with one").await;
    fixture.until_output("secret usage shop/DB --holders", "login:developers/ann").await;

    fixture.operate("consumer grant revoke shop developers --wait").await;
    fixture.pipe("two", "secret set shop/DB --wait").await;
    until_logged(&service, "no active grant").await;
    fixture.run(4, &[], exec).await;
    assert!(!service.log().contains("started with two"));

    let audit = fixture.operate("audit list").await.to_string();
    assert!(
        ["create-read-grant", "create-read-token", "revoke-read-grant"].iter().all(|action| audit.contains(action)),
        "{audit}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn control_plane_credentials_are_never_sent_to_edges() {
    let fixture = Fixture::start(1, FleetOptions::default()).await;
    let (url, connections) = start_load_balancer([fixture.fleet.address("edge-1"); 2]).await;
    let login = Signer::register(&fixture.fleet.cli, "gitlab")
        .await
        .sign(&text(&fixture.operate("issuer audiences").await, "login"), &json!({}));

    for (token, code) in [(fixture.fleet.credentials().1, 4), (login, 2)] {
        fixture
            .run(
                code,
                &[("CINNABAR_CONSUMER_TOKEN", &token)],
                &format!("cinnabar get shop shop/DB --edge {url} --ca ~/ca.pem"),
            )
            .await;
    }
    fixture.fleet.cli.expect(4, &["get", "shop", "shop/DB", "--edge", &url]).await;

    assert_eq!(*connections.lock(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_read_recipes_work_without_control_plane() {
    let mut fixture = Fixture::start(1, FleetOptions::default()).await;
    fixture.pipe(r#"{"DB": "100%\nsecond"}"#, "app create shop-ci --from -").await;
    fixture.write("npm", "#!/bin/sh\necho ${#DB}$CINNABAR_CONSUMER_TOKEN");
    fs::set_permissions(fixture.expand("~/npm"), fs::Permissions::from_mode(0o700)).unwrap();

    let prepare = async |preset: &str, recipe: &str, commands: &str| {
        let signer = Signer::register(&fixture.fleet.cli, preset).await;
        let rule = recipe.lines().find_map(|line| line.strip_prefix("#   cinnabar issuer rule ")).unwrap();
        fixture.operate(&format!("issuer rule {}", rule.replace("=ID", "=7").replace("OWNER/NAME", "acme/shop"))).await;
        (signer, recipe.rsplit_once(commands).unwrap().1.trim().to_owned())
    };
    let (github, step) = prepare("github", include_str!("../../../../deploy/ci/github-read.yml"), "run: |").await;
    let (gitlab, script) = prepare("gitlab", include_str!("../../../../deploy/ci/gitlab-read.yml"), "  - ").await;
    let audience = text(&fixture.operate("issuer audiences").await, "lookup");
    let edge = fixture.url("edge-1");
    fixture.fleet.kill("control-1");

    let workflow = "acme/shop/.github/workflows/github-read.yml@refs/heads/main";
    let claims = json!({ "sub": "s", "repository_id": "7", "workflow_ref": workflow, "event_name": "push" });
    let service = github.serve_as_github(claims).await;
    let url = format!("http://{service}/token?api-version=2.0");
    let ca = fixture.fleet.credentials().0;
    let temporary = fixture.expand("~");
    let job = [
        ("RUNNER_TEMP", &*temporary),
        ("CINNABAR_EDGE", &edge),
        ("CINNABAR_CA", &ca),
        ("ACTIONS_ID_TOKEN_REQUEST_URL", &url),
        ("ACTIONS_ID_TOKEN_REQUEST_TOKEN", Signer::RUNNER_TOKEN),
    ];

    // The outer shell plays the GitHub Actions runner, which reads the step's output from a pipe and does not share its
    // environment.
    let run_step = async |code, job: &[(&str, &str)], step: &str| {
        fixture.write("step", step);
        fixture
            .run(
                code,
                job,
                "set -o pipefail; { { printf Runner.Worker >/proc/self/comm; GITHUB_ACTIONS=true bash -e ~/step; \
                 exit; } 2>&1 >&3 | cat >&2; } 3>&1",
            )
            .await
    };

    // The command that masks a secret in the job log must reach only the CI runner, wherever the step redirects its
    // output.
    let orphaned = format!("({step} >~/late 2>&1 &); until [ -s ~/late ]; do sleep 0.1; done; cat ~/late");
    for step in [
        step.clone(),
        orphaned,
        format!("{step} 2>&1 | cat"),
        step.replace(" -- ", " --on-change restart -- ") + " >~/log 2>&1; cat ~/log",
    ] {
        let run = run_step(0, &job, &step).await;
        assert_eq!((&*run.stdout, &*run.stderr), ("11\n", "\n::add-mask::100%25%0Asecond\n"), "{step}");
    }
    assert!(run_step(4, &job[..3], &step).await.stderr.contains("id-token: write"));

    // Masking can be turned off, and a parent other than the runner gets no value.
    assert_eq!(run_step(0, &job, &format!("export CINNABAR_GITHUB_MASK=off\n{step}")).await.stderr, "");
    fixture.write("step", &step);
    let elsewhere = fixture.run(0, &job, "{ GITHUB_ACTIONS=true bash -e ~/step; exit; } 2>&1 | cat").await.stdout;
    assert!(elsewhere.contains("not masked") && !elsewhere.contains("add-mask"), "{elsewhere}");

    let now = runtime::RealClock::wall_millis() / 1000;
    let ca = fixture.expand("~/ca.pem");
    for (seconds, id, code, expected) in
        [(3600, "7", 0, "11\n"), (7200, "7", 4, "`timeout` in GitLab"), (3600, "8", 4, "project_id=8 ref_path=")]
    {
        let claims =
            json!({ "sub": "s", "project_id": id, "ref_path": "refs/heads/main", "iat": now, "exp": now + seconds });
        let job = [
            ("CINNABAR_EDGE", &*edge),
            ("CINNABAR_CA_FILE", &ca),
            ("CINNABAR_CONSUMER_TOKEN", &gitlab.sign(&audience, &claims)),
        ];
        let run = fixture.run(code, &job, &script).await;
        expect_text(run.stdout + &run.stderr, expected).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: creates a PID namespace"]
async fn service_container_gets_no_mask_commands() {
    let fixture = Fixture::start(1, FleetOptions::default()).await;
    fixture.issue_token("shop").await;
    let reader =
        format!("cinnabar exec shop --edge {} --ca ~/ca.pem --token-file ~/token -- true", fixture.url("edge-1"));

    // A service container has no step variables. Compose can pass them in, but its output still goes to a log.
    for variables in ["", "RUNNER_TEMP=~ GITHUB_OUTPUT=~/ca.pem"] {
        let script =
            format!("unshare --pid --fork --mount-proc env GITHUB_ACTIONS=true {variables} {reader} 2>&1 | cat");
        let log = fixture.run(0, &[], &script).await.stdout;
        assert!(log.contains("not masked") && !log.contains("add-mask"), "{log}");
    }
}

/// The state of a mock JWKS endpoint.
struct PublishedKeys {
    json: String,
    fetches: u64,
}

/// Also checks that the refreshes are rate-limited.
#[tokio::test(flavor = "multi_thread")]
async fn unknown_jwt_key_triggers_a_jwks_refresh() {
    let [old, new, unpublished] = ["old", "new", "unpublished"].map(|id| LocalIssuer::es256(id).unwrap());
    let published = Arc::new(Mutex::new(PublishedKeys { json: old.keys_json(), fetches: 0 }));
    let bearer = tempfile::NamedTempFile::new().unwrap();
    fs::write(&bearer, "own-token\n").unwrap();
    let served = published.clone();
    let api = serve(move |bearer| {
        assert_eq!(bearer, "Bearer own-token");
        served.lock().fetches += 1;
        served.lock().json.clone()
    });
    let control = format!(
        "\n[[key_source]]\nissuer = 'kubernetes'\nurl = 'http://{}'\ntoken_file = {:?}\n",
        api.await,
        bearer.path()
    );

    let fixture = Fixture::start(1, FleetOptions { control, ..FleetOptions::default() }).await;
    fixture.operate("issuer create kubernetes --url https://localhost:1").await;
    fixture.operate("issuer rule create kubernetes/shop --claim sub=shop --consumer shop --wait").await;
    let audience = text(&fixture.operate("issuer audiences").await, "lookup");
    let now = runtime::RealClock::wall_millis() / 1000;
    let read = async |key: &LocalIssuer, expires: u64, timeout: &str| {
        let claims =
            json!({ "iss": "https://localhost:1", "sub": "shop", "aud": audience, "iat": now, "exp": expires });
        fixture.write("token", &key.sign(&claims).unwrap());
        let socket = fixture.fleet.socket("edge-1");
        let get = format!("cinnabar --timeout {timeout} get shop shop/DB --edge {socket:?} --token-file ~/token || :");
        fixture.run(0, &[], &get).await
    };

    published.lock().json = new.keys_json();
    assert_eq!(read(&new, now + 600, "30s").await.stdout, "one\n");
    expect_text(read(&unpublished, now + 600, "3s").await.stderr, "[not_synced").unwrap();
    expect_text(read(&old, now - 1, "30s").await.stderr, "[revoked").unwrap();

    let seconds = runtime::RealClock::wall_millis() / 1000 - now;
    assert!(published.lock().fetches <= 3 + seconds / 8);
}
