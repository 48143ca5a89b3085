//! People's work in Chromium. The steps are in `tests/browser/walks.mjs`. These tests give them values, and read those back at an edge.

use std::fs;

use tests::{
    canary::{Needle, Search, letters, places},
    clients::{Programs, Provider},
    process::{CONSUMER, Fleet, consumer_ref},
};
use wire::v1;

use super::{WORKER, fetch_newest, start};

const PEM: &[u8] = b"-----BEGIN CERTIFICATE-----\nTm90IGEgcmVhbCBvbmUs\nIGFuZCBzaG9ydC4=\n-----END CERTIFICATE-----\n";
const CRLF: &[u8] = b"user=shop\r\npassword= blanks stay \r\n\r\n";

fn prepare(fleet: &Fleet) -> Programs {
    Programs::new(&fleet.folder().join("browser"), "")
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
    for (binding, value) in
        [("TYPED_ONE", &b" two\nlines "[..]), ("TYPED_TWO", "gr\u{fc}n".as_bytes()), ("CERTIFICATE", PEM), ("LOGIN", CRLF)]
    {
        assert_eq!(read(&fleet, &identity, binding).await, value, "{binding}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn browser_sends_any_value_and_leaves_it_nowhere() {
    let (fleet, marker) = (start(1, 1, None).await, letters(40));
    let programs = prepare(&fleet).with(&[("MARKER", &marker)]);
    // A browser sends each line break of a text as two bytes, so this one is longer than any value when it arrives.
    let (binary, longest) = (Vec::from_iter(0..=u8::MAX), "123456\u{df}\n".repeat(7281) + "1234567");
    assert_eq!(longest.len(), 65_536);
    fs::write(programs.home().join("BINARY"), &binary).unwrap();
    fs::write(programs.home().join("LONGEST"), &longest).unwrap();
    walk(&fleet, &programs, "values").await;

    let values = [("BINARY", &binary[..]), ("LONGEST", longest.as_bytes()), ("MARKED", marker.as_bytes()), ("IMPORTED", marker.as_bytes())];
    for (name, value) in values.into_iter().chain([("TAKEN", &b"taken"[..])]) {
        fleet.operator().bind(&format!("READ_{name}"), name).await;
        assert!(read(&fleet, CONSUMER, &format!("READ_{name}")).await == value, "{name}");
    }
    // The folder has the logs and the data of the nodes, the browser's profile, and a record of all addresses and answers.
    assert!(fs::read_to_string(programs.home().join("answers.txt")).unwrap().contains("MARKED"));
    let (_, found) = Search::new(&[&Needle::of("the marker", marker.as_bytes())]).folder(fleet.folder(), &[]);
    assert!(found.is_empty(), "{}", places(&found));
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_browser_adds_an_issuer_and_signs_in_there() {
    let fleet = start(1, 0, None).await;
    let provider = Provider::start(&fleet.folder().join("provider")).await;
    fleet.cli.ok(&["role", "grant", "operations", "reporter"]).await;
    walk(&fleet, &prepare(&fleet).with(&[("PROVIDER", &provider.url)]), "provider").await;
}
