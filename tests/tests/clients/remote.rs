//! A gateway on another machine, called with curl.

use tests::{
    process::{Fleet, FleetOptions, Ports, Tier, until},
    support::{
        api::text,
        remote::{Fixture, expect_text, serve, until_logged},
    },
};

#[tokio::test(flavor = "multi_thread")]
async fn remote_gateway_never_fails_over_to_a_stale_edge() {
    let mut fixture = Fixture::start(2, FleetOptions::default()).await;
    let mut ports = Ports::default();
    fixture.fleet.add_to_tree("relay", Tier::Relay, &[]).await;
    fixture.fleet.add_to_tree("stale", Tier::Edge, &["relay"]).await;

    fixture.pipe("KEY=api-key", "app create gateway/main --from -").await;
    let created = fixture.operate("consumer token create shop").await;
    let client_token = text(&created, "token");
    fixture.issue_token("gateway/main").await;

    let upstream = serve(|key| format!("valid: {}", key == "api-key")).await;
    let [listen, health] = [(); 2].map(|()| ports.claim().unwrap());
    let settings = format!("account = '{}'\nstore = 'main'\nlisten = '{listen}'\nhealth = '{health}'", Fleet::ACCOUNT);
    let rules = "callers = ['worker/shop']\nallow = ['GET /*']\nheaders.authorization = '{KEY}'";
    fixture
        .write("gateway.toml", &format!("{settings}\n[[upstream]]\nname = 'api'\nurl = 'http://{upstream}'\n{rules}"));
    let gateway = fixture.spawn(
        "server gateway --config ~/gateway.toml",
        &["edge-1", "edge-2", "stale"].map(|edge| fixture.url(edge)).join(","),
    );
    until_logged(&gateway, "is serving").await;

    let call = |token: &str| {
        format!(
            "curl -s -w ' %{{http_code}}' -H 'authorization: Bearer {token}' {listen}/v1/{}/main/api/x",
            Fleet::ACCOUNT
        )
    };
    assert_eq!(fixture.run(0, &[], &call(&client_token)).await.stdout, "valid: true 200");
    assert!(fixture.run(0, &[], &call("wrong")).await.stdout.ends_with(" 401"));

    fixture.fleet.kill("edge-1");
    assert_eq!(fixture.run(0, &[], &call(&client_token)).await.stdout, "valid: true 200");

    // The edge `stale` misses the revocation, so the gateway must not fall back to it.
    fixture.fleet.kill("relay");
    fixture.operate(&format!("consumer token revoke shop {}", text(&created, "token_id"))).await;
    until("the revocation", async || expect_text(fixture.run(0, &[], &call(&client_token)).await.stdout, " 401")).await;
    fixture.fleet.kill("edge-2");
    expect_text(fixture.run(0, &[], &call(&client_token)).await.stdout, " 503").unwrap();
}
