//! Dashboard workflows in Chromium. The steps are in `tests/browser/walks.mjs`. These tests supply the values, and read
//! them back from an edge.

mod attempts;

use std::fs;

use tests::{
    canary::{Needle, Search, format_leaks, random_alphanumeric},
    clients::{Daemon, Programs, Provider, create_certificate},
    process::{CONSUMER, Fleet, FleetOptions, Ports, binary, consumer_ref},
    support::{
        apps::AppCluster,
        dashboard::{WORKER, fetch_newest, start},
        manual::find_block,
    },
};
use wire::v1;

const PEM: &[u8] = b"-----BEGIN CERTIFICATE-----\nTm90IGEgcmVhbCBvbmUs\nIGFuZCBzaG9ydC4=\n-----END CERTIFICATE-----\n";
const CRLF: &[u8] = b"user=shop\r\npassword= blanks stay \r\n\r\n";

fn browser_programs(fleet: &Fleet) -> Programs {
    Programs::new(&fleet.dir().join("browser"), "")
}

async fn run_walkthrough(fleet: &Fleet, programs: &Programs, name: &str) {
    let link = fleet.cli.ok(&["dashboard"]).await.stdout;
    let run = programs.browser("walks.mjs", &[name, link.trim()]).await;
    assert_eq!(run.code, 0, "{name}:\n{}{}", run.stdout, run.stderr);
}

/// Reads a binding at the edge, once the edge has every change.
async fn read(fleet: &Fleet, consumer: &str, binding: &str) -> Vec<u8> {
    let operator = fleet.operator();
    operator.until_live(operator.client.status(v1::ShowStatusRequest {}).await.unwrap().position.unwrap().into()).await;

    let reader = fleet.reader("edge-1");
    let consumer = Some(consumer_ref(Fleet::ACCOUNT, v1::ConsumerKind::Worker, consumer));
    reader.client.get(v1::GetRequest { consumer, ..reader.request(binding) }).await.unwrap().value.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_dashboard_guide_works_by_mouse_and_keyboard() {
    let fleet = start(1, 1, None).await;
    let programs = browser_programs(&fleet);
    fs::write(programs.home().join("PEM"), PEM).unwrap();
    fs::write(programs.home().join("CRLF"), CRLF).unwrap();
    run_walkthrough(&fleet, &programs, "guide").await;

    let (newest, is_deployed) = fetch_newest(&fleet).await;
    assert!(is_deployed && newest.number == 5, "{newest:?}");
    let identity = format!("{WORKER}.{}", newest.id);
    for (binding, value) in [
        ("TYPED_ONE", &b" two\nlines "[..]),
        ("TYPED_TWO", "gr\u{fc}n".as_bytes()),
        ("CERTIFICATE", PEM),
        ("LOGIN", CRLF),
    ] {
        assert_eq!(read(&fleet, &identity, binding).await, value, "{binding}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn browser_submits_any_value_without_leaking_it() {
    let fleet = start(1, 1, None).await;
    let marker = random_alphanumeric(40);
    let programs = browser_programs(&fleet).with(&[("MARKER", &marker)]);

    let binary = Vec::from_iter(0..=u8::MAX);
    // A browser sends each line break as two bytes, so this text exceeds the value size limit on the wire.
    let longest = "123456\u{df}\n".repeat(7281) + "1234567";
    assert_eq!(longest.len(), 65_536);
    fs::write(programs.home().join("BINARY"), &binary).unwrap();
    fs::write(programs.home().join("LONGEST"), &longest).unwrap();
    run_walkthrough(&fleet, &programs, "values").await;

    let values = [
        ("BINARY", &binary[..]),
        ("LONGEST", longest.as_bytes()),
        ("MARKED", marker.as_bytes()),
        ("IMPORTED", marker.as_bytes()),
    ];
    for (name, value) in values.into_iter().chain([("TAKEN", &b"taken"[..])]) {
        fleet.operator().bind(&format!("READ_{name}"), name).await;
        assert!(read(&fleet, CONSUMER, &format!("READ_{name}")).await == value, "{name}");
    }

    // The directory holds the nodes' logs and data, the browser profile, and a record of all URLs and responses.
    assert!(fs::read_to_string(programs.home().join("answers.txt")).unwrap().contains("MARKED"));
    let (_, found) = Search::new(&[&Needle::of("the marker", marker.as_bytes())]).dir(fleet.dir(), &[]);
    assert!(found.is_empty(), "{}", format_leaks(&found));
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_dashboard_sso_login_works_in_browser() {
    let fleet = start(1, 0, None).await;
    let provider = Provider::start(&fleet.dir().join("provider")).await;
    fleet.cli.ok(&["role", "grant", "operations", "reporter"]).await;
    run_walkthrough(&fleet, &browser_programs(&fleet).with(&[("PROVIDER", &provider.url)]), "provider").await;

    let tokens = fleet.cli.ok(&["token", "list"]).await.stdout;
    assert!(!tokens.contains("operations"), "the login outlives its sign-out:\n{tokens}");
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_dashboard_works_behind_nginx() {
    let home = tempfile::tempdir().unwrap();
    let mut ports = Ports::default();
    let marker = random_alphanumeric(40);
    let [cert, key] = create_certificate(home.path());
    let proxy_address = ports.claim().unwrap();
    let dashboard_address = ports.claim().unwrap();

    let control = format!(
        "\n[dashboard]\nlisten = '{dashboard_address}'\nurl = 'https://localhost:{}'\ncert = '{cert}'\nkey = '{key}'\n",
        proxy_address.port()
    );
    let fleet = Fleet::start_with(1, 1, FleetOptions { control, direct: true, ..Default::default() }).await;
    fleet.cli.ok(&["account", "quota", "set", "--secrets", "110"]).await;
    for name in ["dev", "staging", "prod", "test"] {
        fleet.cli.ok(&["environment", "set", name, "--add-edge", "edge-1"]).await;
    }

    // Start nginx with the configuration from the guide.
    let manual = &find_block(include_str!("../../../docs/guides/dashboard.md"), "nginx");
    let replacements = [
        ("control-1.example.com:7443", &*dashboard_address.to_string()),
        ("listen 443", &format!("listen {proxy_address}")),
        ("secrets.example.com", "localhost"),
        ("/etc/nginx/secrets.pem", &cert),
        ("/etc/nginx/secrets.key", &key),
        ("/etc/ssl/certs/ca-certificates.crt", &cert),
    ];
    let site = replacements.iter().fold(manual.to_owned(), |text, (example, actual)| text.replace(example, actual));

    let paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {kind};")).concat();
    let config =
        format!("daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths} {site} }}");
    let _nginx = Daemon::start_proxy("nginx", &["-p", ".", "-e", "stderr"], &config, proxy_address, home.path()).await;

    let pictures = concat!(env!("CARGO_TARGET_TMPDIR"), "/pictures");
    run_walkthrough(
        &fleet,
        &browser_programs(&fleet).with(&[("MARKER", &marker), ("PICTURES", pictures)]),
        "environments",
    )
    .await;

    // The walkthrough has edited the port of staging in place.
    for (app, port) in [("shop-dev", 8080), ("shop-staging", 9090), ("shop-prod", 8080)] {
        let token = fleet.cli.ok(&["--format", "json", "consumer", "token", "create", app, "--wait"]).await.json();
        let file = home.path().join("token");
        let socket = fleet.socket("edge-1");
        fs::write(&file, token["token"].as_str().unwrap()).unwrap();

        let environment = fleet
            .cli
            .ok(&["exec", app, "--edge", socket.to_str().unwrap(), "--token-file", file.to_str().unwrap(), "--", "env"])
            .await
            .stdout;
        assert_eq!(
            (
                environment.matches(&marker).count(),
                environment.contains(&format!("PORT={port}\n")),
                environment.contains(&format!("NAME={app}\n"))
            ),
            (33, true, true)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_dashboard_and_cli_edit_one_app_and_neither_loses_a_change() {
    let cluster = AppCluster::start().await;
    let marker = random_alphanumeric(24);
    let few = format!("DB={marker}\nHOST=db1.internal\nOLD={marker}\n");
    let many: String = (0..300).map(|number| format!("Token_{number}={marker}\n")).collect();
    cluster.add_environments(&["dev", "prod"]).await;
    cluster.create_app("shop-dev", &few, "--project shop --environment dev --plain HOST").await;
    cluster.create_app("shop-prod", &many, "--project shop --environment prod").await;
    let colleague = cluster.add_person("ben", &["admin"]).await;

    let programs = browser_programs(&cluster.fleet).with(&[
        ("MARKER", &marker),
        ("PICTURES", concat!(env!("CARGO_TARGET_TMPDIR"), "/pictures")),
        ("CINNABAR_BINARY", binary().to_str().unwrap()),
        ("CINNABAR_CONFIG", colleague.config.to_str().unwrap()),
    ]);
    let export = cluster.pipe("", &format!("app export shop-dev {}", cluster.as_reader("shop-dev"))).await.stdout;
    fs::write(programs.home().join("export.env"), export).unwrap();
    run_walkthrough(&cluster.fleet, &programs, "editor").await;

    // This waits for the edge.
    cluster.create_token("shop-dev").await;
    let printed = cluster.print_variables("shop-dev", "", "DB OTHER HOST FLAG OLD").await.stdout;
    assert_eq!(printed, "from-cli\nfrom-cli\ndb2.internal\non\n");
    assert_eq!(cluster.print_variables("shop-prod", "", "Token_299").await.stdout, "edited\n");
}
