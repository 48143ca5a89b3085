//! A developer connects with the line that an administrator has published.

use tests::{
    process::FleetOptions,
    support::{api::text, remote::Fixture},
};

const SIGN_IN_AND_READ: &str = "cinnabar login <~/ana >&2 && cinnabar exec shop -- printenv DB";

async fn start_cluster() -> Fixture {
    let control = "\n[lookups]\ngrpc = '127.0.0.1:0'\n".to_owned();
    let fixture = Fixture::start(1, FleetOptions { control, ..FleetOptions::default() }).await;
    fixture.operate("role grant ana reporter@shop").await;
    fixture.operate("consumer grant create shop ana").await;
    fixture.operate("token create --member ana --use-read-grants --expires-in 30d --out ~/ana").await;
    fixture
}

async fn export_line(fixture: &Fixture) -> String {
    fixture.fleet.cli.ok(&["cluster", "ca", "export", "--command"]).await.stdout
}

#[tokio::test(flavor = "multi_thread")]
async fn line_connects_without_a_credential_while_a_node_is_down() {
    let fixture = start_cluster().await;
    let line = export_line(&fixture).await;
    assert!(line.lines().count() == 1 && !line.contains(types::prefixes::OPERATOR_TOKEN), "{line}");

    let hung = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let hung = hung.local_addr().unwrap();
    fixture.run(0, &[], &format!("cinnabar context add other --control {hung} --ca ~/ca.pem --no-token")).await;
    fixture.run(0, &[], &line.replace("--control ", &format!("--control {hung},"))).await;
    fixture.run(4, &[], "cinnabar exec shop -- true").await;
    assert_eq!(fixture.run(0, &[], SIGN_IN_AND_READ).await.stdout, "one\n");

    // Pasting it again keeps the token.
    fixture.run(0, &[], &line).await;
    fixture.run(0, &[], "cinnabar whoami").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn line_saves_nothing_unless_a_control_node_proves_the_fingerprint() {
    let fixture = start_cluster().await;
    let line = export_line(&fixture).await;
    let fingerprint = text(&fixture.operate("cluster ca show").await["authorities"][0], "fingerprint");
    let [control, edge] = ["control-1", "edge-1"].map(|node| fixture.fleet.address(node).to_string());

    for (wrong, code, message) in [
        (line.replace(&fingerprint, &"0".repeat(64)), 1, "no CA with this fingerprint"),
        (line.replace(&fingerprint, &fingerprint[1..]), 2, "64 hex digits"),
        (line.replace(&control, &edge), 6, "edge or relay"),
    ] {
        let run = fixture.run(code, &[], &wrong).await;
        assert!(run.stderr.contains(message), "{run:?}");
    }
    assert!(!fixture.fleet.dir().join("own.toml").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn line_works_until_its_ca_is_dropped() {
    let fixture = start_cluster().await;
    let old = export_line(&fixture).await;
    fixture.operate("cluster ca rotate --yes").await;
    assert_ne!(export_line(&fixture).await, old);
    fixture.run(0, &[], &old).await;

    fixture.until_output("cluster ca show", r#""behind":[]"#).await;
    fixture.operate("cluster ca finish --yes").await;
    let until_rejected = format!("for _ in $(seq 100); do {} || exit; sleep 0.2; done", old.trim());
    assert!(fixture.run(1, &[], &until_rejected).await.stderr.contains("prints a new line"));
    assert_eq!(fixture.run(0, &[], SIGN_IN_AND_READ).await.stdout, "one\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_line_after_a_ca_rotation_keeps_token_and_settings() {
    let fixture = start_cluster().await;
    let old = export_line(&fixture).await;
    let edge = fixture.url("edge-1");
    fixture.run(0, &[], &old.replace("--no-token", &format!("--edge {edge} <~/ana"))).await;

    fixture.operate("cluster ca rotate --yes").await;
    let new = export_line(&fixture).await;
    fixture.until_output("cluster ca show", r#""behind":[]"#).await;
    fixture.operate("cluster ca finish --yes").await;

    fixture.run(0, &[], &new).await;
    fixture.run(0, &[], "cinnabar whoami").await;
    assert!(fixture.run(0, &[], "cinnabar context list").await.stdout.contains(&edge));
}

#[tokio::test(flavor = "multi_thread")]
async fn line_of_another_cluster_never_gets_the_token() {
    let ours = start_cluster().await;
    let other = Fixture::start(0, FleetOptions::default()).await;
    ours.run(0, &[], &export_line(&ours).await.replace("--no-token", "<~/ana")).await;

    let both = format!("--control {},", ours.fleet.address("control-1"));
    let run = ours.run(2, &[], &export_line(&other).await.replace("--control ", &both)).await;
    assert!(run.stderr.contains("a different CA"), "{run:?}");
}
