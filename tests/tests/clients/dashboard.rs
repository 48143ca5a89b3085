//! People's work in Chromium. The steps are in `tests/browser/walks.mjs`. These tests give them values, and read those
//! back at an edge.

use std::fs;

use tests::{
    canary::{Needle, Search, letters, places},
    clients::{Daemon, Programs, Provider, make_certificate},
    process::{CONSUMER, Extra, Fleet, Ports, consumer_ref},
    support::dashboard::{WORKER, fetch_newest, start},
};
use wire::v1;

const PEM: &[u8] = b"-----BEGIN CERTIFICATE-----\nTm90IGEgcmVhbCBvbmUs\nIGFuZCBzaG9ydC4=\n-----END CERTIFICATE-----\n";
const CRLF: &[u8] = b"user=shop\r\npassword= blanks stay \r\n\r\n";

fn prepare(fleet: &Fleet) -> Programs {
    Programs::new(&fleet.dir().join("browser"), "")
}

async fn walk(fleet: &Fleet, programs: &Programs, name: &str) {
    let link = fleet.cli.ok(&["dashboard"]).await.stdout;
    let run = programs.browser("walks.mjs", &[name, link.trim()]).await;
    assert_eq!(run.code, 0, "{name}:\n{}{}", run.stdout, run.stderr);
}

/// Reads a binding at the edge, once the edge has every change.
async fn read(fleet: &Fleet, consumer: &str, binding: &str) -> Vec<u8> {
    let operator = fleet.operator();
    operator.live(operator.client.status(v1::ShowStatusRequest {}).await.unwrap().position.unwrap().into()).await;
    let reader = fleet.reader("edge-1");
    let consumer = Some(consumer_ref(Fleet::ACCOUNT, v1::ConsumerKind::Worker, consumer));
    reader.client.get(v1::GetRequest { consumer, ..reader.request(binding) }).await.unwrap().value.clone()
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_browser_walks_the_guide_by_mouse_and_by_keyboard_and_the_edge_has_every_byte() {
    let fleet = start(1, 1, None).await;
    let programs = prepare(&fleet);
    fs::write(programs.home().join("PEM"), PEM).unwrap();
    fs::write(programs.home().join("CRLF"), CRLF).unwrap();
    walk(&fleet, &programs, "guide").await;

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
async fn browser_sends_any_value_and_leaves_it_nowhere() {
    let fleet = start(1, 1, None).await;
    let marker = letters(40);
    let programs = prepare(&fleet).with(&[("MARKER", &marker)]);
    // A browser sends each line break of a text as two bytes, so this one is longer than any value when it arrives.
    let binary = Vec::from_iter(0..=u8::MAX);
    let longest = "123456\u{df}\n".repeat(7281) + "1234567";
    assert_eq!(longest.len(), 65_536);
    fs::write(programs.home().join("BINARY"), &binary).unwrap();
    fs::write(programs.home().join("LONGEST"), &longest).unwrap();
    walk(&fleet, &programs, "values").await;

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
    // The directory has the logs and the data of the nodes, the browser's profile, and a record of all addresses and
    // answers.
    assert!(fs::read_to_string(programs.home().join("answers.txt")).unwrap().contains("MARKED"));
    let (_, found) = Search::new(&[&Needle::of("the marker", marker.as_bytes())]).dir(fleet.dir(), &[]);
    assert!(found.is_empty(), "{}", places(&found));
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_browser_adds_an_issuer_and_signs_in_there() {
    let fleet = start(1, 0, None).await;
    let provider = Provider::start(&fleet.dir().join("provider")).await;
    fleet.cli.ok(&["role", "grant", "operations", "reporter"]).await;
    walk(&fleet, &prepare(&fleet).with(&[("PROVIDER", &provider.url)]), "provider").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_browser_behind_nginx_brings_35_variables_to_three_environments() {
    let home = tempfile::tempdir().unwrap();
    let mut ports = Ports::default();
    let marker = letters(40);
    let [cert, key] = make_certificate(home.path());
    let front = ports.claim().unwrap();
    let back = ports.claim().unwrap();
    let control = format!(
        "\n[dashboard]\nlisten = '{back}'\nurl = 'https://localhost:{}'\ncert = '{cert}'\nkey = '{key}'\n",
        front.port()
    );
    let fleet = Fleet::start_with(1, 1, Extra { control, direct: true, ..Default::default() }).await;
    fleet.cli.ok(&["quota", "set", "--secrets", "110"]).await;
    let manual = include_str!("../../../docs/guides/dashboard.md")
        .split("```")
        .find_map(|block| block.strip_prefix("nginx"))
        .unwrap();
    let own = [
        ("control-1.example.com:7443", &*back.to_string()),
        ("listen 443", &format!("listen {front}")),
        ("secrets.example.com", "localhost"),
        ("/etc/nginx/secrets.pem", &cert),
        ("/etc/nginx/secrets.key", &key),
        ("/etc/ssl/certs/ca-certificates.crt", &cert),
    ];
    let site = own.iter().fold(manual.to_owned(), |text, (example, own)| text.replace(example, own));
    let paths =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {kind};")).concat();
    let config =
        format!("daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {paths} {site} }}");
    let _nginx = Daemon::start_proxy("nginx", &["-p", ".", "-e", "stderr"], &config, front, home.path()).await;

    let pictures = concat!(env!("CARGO_TARGET_TMPDIR"), "/pictures");
    walk(&fleet, &prepare(&fleet).with(&[("MARKER", &marker), ("PICTURES", pictures)]), "environments").await;
    for app in ["shop-dev", "shop-staging", "shop-prod"] {
        let token = fleet.cli.ok(&["--format", "json", "consumer", "token", "create", app, "--wait"]).await.json();
        let file = home.path().join("token");
        let socket = fleet.socket("edge-1");
        fs::write(&file, token["token"].as_str().unwrap()).unwrap();
        let seen = fleet
            .cli
            .ok(&["exec", app, "--edge", socket.to_str().unwrap(), "--token-file", file.to_str().unwrap(), "--", "env"])
            .await
            .stdout;
        assert_eq!(
            (seen.matches(&marker).count(), seen.contains("PORT=8080\n"), seen.contains(&format!("NAME={app}\n"))),
            (33, true, true)
        );
    }
}
