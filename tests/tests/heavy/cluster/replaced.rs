//! Nodes lose their disks and are replaced one by one while clients write. Each revocation of a control node
//! rotates the CA, and long-running clients must follow each rotation.

use client::{Client, Config, Tls, Token};
use tests::{
    process::{Fleet, Readers, Role, until},
    support::fleet::{clients, config_value, context, until_silent, until_writes_resume, verify_workload},
};
use wire::v1;

async fn show_ca(fleet: &Fleet) -> serde_json::Value {
    fleet.cli.ok(&["--format", "json", "cluster", "ca", "show"]).await.json()
}

async fn who_am_i(client: &Client) -> Result<String, String> {
    client.who_am_i(v1::WhoAmIRequest {}).await.map(|who| who.name).map_err(|error| error.error.message)
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_clients_keep_working_after_all_voters_are_replaced() {
    let mut fleet = Fleet::start(3, 2).await;
    let first = context(&fleet);
    let file = fleet.dir().join("trust.pem");
    let addresses: Vec<_> = fleet.names(Role::Control).iter().map(|name| config_value(&fleet, name, "grpc")).collect();
    // The configuration of a program that knows only the original addresses, CA and token.
    let initial_config = || {
        let tls = Tls { ca_pem: first.ca.clone(), ..Tls::default() };
        Config::tls(addresses.clone(), tls).token(Token::new(first.token.clone()).unwrap())
    };
    let client = Client::new(initial_config().trust_file(&file)).unwrap();
    let (mut writers, readers) = clients(&fleet).await;
    readers.finish().await;

    let readers = Readers::start(vec![("edge-2".to_owned(), fleet.reader("edge-2"))]);
    fleet.kill("edge-1");
    fleet.lose_disk("edge-1");
    until_writes_resume(&mut writers, "edge-1 lost").await;
    until_silent(&fleet, "edge-1").await;
    fleet.replace_edge("edge-1", "edge-3").await;

    for (issuing, lost, new) in [(2, "control-1", "control-4"), (3, "control-2", "control-5")] {
        fleet.kill(lost);
        fleet.lose_disk(lost);
        until_writes_resume(&mut writers, &format!("{lost} lost")).await;
        until_silent(&fleet, lost).await;

        fleet.replace_voter(lost, new).await;
        fleet.cli.ok(&["node", "revoke", lost, "--yes"]).await;
        until("the next CA to be the only one, and the client to trust it", async || {
            who_am_i(&client).await.expect("no call fails meanwhile");
            let shown = show_ca(&fleet).await;
            let listed = &shown["authorities"];
            let is_only_ca = listed.as_array().unwrap().len() == 1 && listed[0]["number"] == issuing;
            let followed = shown["version"] == client.trust_held();
            if is_only_ca && followed { Ok(()) } else { Err(format!("{} {shown}", client.trust_held())) }
        })
        .await;
        until_writes_resume(&mut writers, &format!("{lost} replaced and revoked")).await;
    }

    // A new program that knows only the first CA cannot connect. With the trust file of the running client it can.
    let lost = who_am_i(&Client::new(initial_config()).unwrap()).await.unwrap_err();
    assert!(lost.contains("certificate"), "{lost}");
    who_am_i(&Client::new(initial_config().trust_file(&file)).unwrap()).await.unwrap();

    // The third voter's disk is known to be destroyed, so the CA key cannot leak from it. The CA is therefore not
    // rotated.
    let before = show_ca(&fleet).await;
    fleet.kill("control-3");
    fleet.lose_disk("control-3");
    fleet.replace_voter("control-3", "control-6").await;
    let revoked = fleet.cli.ok(&["node", "revoke", "control-3", "--keep-authority", "--yes"]).await;
    assert!(revoked.stderr.contains("the CA was not rotated"), "{revoked:?}");
    let after = show_ca(&fleet).await;
    assert_eq!(
        (&after["version"], &after["authorities"], &after["exposed"]),
        (&before["version"], &before["authorities"], &false.into())
    );

    let rejected = fleet.cli.pipe(b"", &["node", "revoke", "control-3", "--yes"]).await;
    assert!(rejected.code != 0 && rejected.stderr.contains("already revoked"), "{rejected:?}");
    who_am_i(&client).await.unwrap();
    verify_workload(&fleet, writers, readers).await;
}
