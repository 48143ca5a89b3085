//! A revocation reaches every edge that has a path (P7). Each row is a fault that outlasts a certificate. The columns
//! are a direct edge, an edge behind a relay, and two such edges that were off.

use std::time::Duration;

use client::{Client, Config, Retries, Token};
use runtime::{RealClock, tls::PeerCertificate};
use seams::Clock;
use tests::{
    process::{Disks, Fleet, FleetOptions, Reader, Tier, until, until_within},
    support::{
        fleet::{restore_disk_image, save_disk_image, text, until_diagnosed, until_not_ready},
        restores::{drop_former_authorities, restore_from_data, restore_node, restore_on_hold, take_over},
        stalls::HUNG,
    },
};
use wire::ErrorKind;

const CONTROL: &str = "control-1";
const RUNNING: [&str; 3] = ["relay", "direct", "relayed"];
const OFF: [&str; 2] = ["off-direct", "off-relayed"];
const EDGES: [&str; 4] = ["direct", "relayed", "off-direct", "off-relayed"];
const LIFETIME: Duration = Duration::from_secs(8);

macro_rules! rows {
    ($($(#[$attribute:meta])* $name:ident: $voters:literal voters, $fault:ident;)*) => {$(
        $(#[$attribute])*
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            let mut row = Row::start($voters).await;
            Box::pin($fault(&mut row)).await;
            row.check_columns().await;
        }
    )*};
}

rows! {
    revocation_arrives_after_missed_rotations_and_restores: 1 voters, rotate_and_restore;
    revocation_arrives_after_a_rollback: 1 voters, roll_back;
    revocation_arrives_while_disks_hang: 1 voters, hang_disks;
    #[ignore = "needs root: it mounts small disks"]
    revocation_arrives_while_disks_are_full: 1 voters, fill_disks;
    heavy_revocation_arrives_after_a_restore_from_before_the_ca: 1 voters, restore_older_authority;
    heavy_revocation_arrives_although_the_former_cluster_returns: 3 voters, replace_cluster;
    heavy_revocation_arrives_after_a_relay_outage: 1 voters, stop_relay;
}

#[tokio::test(flavor = "multi_thread")]
async fn edge_learns_of_its_own_revocation_after_its_ca_was_dropped() {
    let mut row = Row::start_with(1, String::new()).await;
    for edge in OFF {
        row.fleet.cli.ok(&["node", "revoke", edge, "--yes"]).await;
    }
    for number in [2, 3] {
        row.fleet.cli.ok(&["cluster", "ca", "rotate", "--yes"]).await;
        drop_former_authorities(&row.fleet, CONTROL, number).await;
    }

    for edge in OFF {
        row.fleet.launch(edge);
    }
    row.until_revoked(OFF).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_edges_stop_when_a_restore_revokes_them() {
    let mut row = Row::start_with(1, String::new()).await;
    let backup = row.save_backup().await;
    restore_on_hold(&mut row.fleet, CONTROL, &[&backup]).await;
    take_over(&mut row.fleet, CONTROL, &["--revoke", "direct", "--revoke", "relayed"]).await;
    row.until_revoked(["direct", "relayed"]).await;
}

struct Row {
    fleet: Fleet,
    /// The first token stays valid. The others are for revoking.
    tokens: Vec<ConsumerToken>,
}

struct ConsumerToken {
    id: String,
    text: String,
    is_revoked: bool,
}

impl Row {
    async fn start(voters: usize) -> Self {
        Self::start_with(voters, format!("[certificates]\nlifetime = \"{}s\"\n", LIFETIME.as_secs())).await
    }

    async fn start_with(voters: usize, control: String) -> Self {
        let options = FleetOptions { control, disks: Disks::Delayable, direct: true, ..FleetOptions::default() };
        let mut fleet = Fleet::start_with(voters, 0, options).await;
        fleet.operator().create_bound("DB", b"one").await;

        let mut tokens = Vec::new();
        for _ in 0..3 {
            let (id, text) = fleet.operator().consumer_token().await;
            tokens.push(ConsumerToken { id, text, is_revoked: false });
        }

        fleet.add_to_tree("relay", Tier::Relay, &[]).await;
        fleet.add_all(&[], &["direct", "off-direct"].map(String::from)).await;
        fleet.add_to_tree("relayed", Tier::Edge, &["relay"]).await;
        fleet.add_to_tree("off-relayed", Tier::Edge, &["relay"]).await;

        let mut row = Self { fleet, tokens };
        row.check_edges(&EDGES).await;
        for edge in OFF {
            row.fleet.stop(edge).await;
        }
        row
    }

    async fn revoke_next_token(&mut self) {
        let token = self.tokens.iter_mut().skip(1).find(|token| !token.is_revoked).unwrap();
        self.fleet.cli.ok(&["consumer", "token", "revoke", "worker/web", &token.id]).await;
        token.is_revoked = true;
    }

    /// Waits until the control node has a certificate that was issued after all of today's had expired.
    async fn outlast_certificates(&self) {
        let wanted = RealClock::new().wall().plus(2 * LIFETIME);
        until("a later certificate", async || {
            let held = PeerCertificate::read_pem(&self.fleet.data(CONTROL).join("identity/node.pem")).unwrap();
            if held.not_after > wanted { Ok(()) } else { Err(format!("{:?}", held.not_after)) }
        })
        .await;
    }

    async fn save_backup(&self) -> String {
        let file = text(&self.fleet.dir().join("a.cbsnap"));
        self.fleet.cli.ok(&["backup", "save", &file, "--force"]).await;
        file
    }

    async fn check_columns(mut self) {
        self.revoke_next_token().await;
        for edge in OFF {
            self.fleet.launch(edge);
        }
        self.check_edges(&EDGES).await;
    }

    async fn until_revoked(&self, edges: [&str; 2]) {
        for edge in edges {
            let client = Client::new(Config::unix(self.fleet.socket(edge)).retries(Retries::NONE)).unwrap();
            let reader = Reader::new(client, Fleet::ACCOUNT);
            until(&format!("{edge} to stop serving"), async || match reader.get("DB").await {
                Err(error) if error.error.message.contains("this edge has been revoked") => Ok(()),
                other => Err(format!("{:?}", other.err())),
            })
            .await;
        }
    }

    /// The last revocation is checked first, so that the earlier ones are checked on the state that has it.
    async fn check_edges(&self, edges: &[&str]) {
        for edge in edges {
            for token in self.tokens.iter().rev() {
                let config = Config::unix(self.fleet.socket(edge)).retries(Retries::NONE);
                let client = Client::new(config.token(Token::new(token.text.clone()).unwrap())).unwrap();
                let reader = Reader::new(client, Fleet::ACCOUNT);

                let wanted = token.is_revoked.then_some(ErrorKind::Revoked);
                until(&format!("{wanted:?} at {edge}"), async || {
                    let error = reader.get("DB").await.err();
                    if error.as_ref().map(client::ClientError::kind) == wanted {
                        Ok(())
                    } else {
                        Err(format!("{error:?}"))
                    }
                })
                .await;
            }
        }
    }
}

/// Only the relay and the direct edge are restarted, to give them the new address.
async fn rotate_and_restore(row: &mut Row) {
    for number in [2, 4] {
        let backup = row.save_backup().await;
        row.fleet.kill(CONTROL);
        row.fleet.change_address(CONTROL).await;
        restore_on_hold(&mut row.fleet, CONTROL, &[&backup]).await;
        take_over(&mut row.fleet, CONTROL, &["--without-edges", "--confirm-access"]).await;
        drop_former_authorities(&row.fleet, CONTROL, number).await;

        row.fleet.cli.ok(&["cluster", "ca", "rotate", "--yes"]).await;
        drop_former_authorities(&row.fleet, CONTROL, number + 1).await;
    }
    row.outlast_certificates().await;

    for node in ["relay", "direct"] {
        row.fleet.stop(node).await;
        row.fleet.launch(node);
    }
}

async fn restore_older_authority(row: &mut Row) {
    let backup = row.save_backup().await;
    for number in 2..=4 {
        row.fleet.cli.ok(&["cluster", "ca", "rotate", "--yes"]).await;
        drop_former_authorities(&row.fleet, CONTROL, number).await;
    }
    row.outlast_certificates().await;

    restore_node(&mut row.fleet, CONTROL, &[&backup]).await;
    drop_former_authorities(&row.fleet, CONTROL, 2).await;
}

/// The relay is rolled back too, as if it shared the machine. So the proof comes from behind it.
async fn roll_back(row: &mut Row) {
    for node in [CONTROL, "relay"] {
        row.fleet.stop(node).await;
        save_disk_image(&row.fleet, node);
        row.fleet.start_node(node).await;
    }
    row.revoke_next_token().await;
    row.check_edges(&["direct", "relayed"]).await;

    row.fleet.freeze("direct");
    for node in [CONTROL, "relay"] {
        restore_disk_image(&mut row.fleet, node);
    }
    row.fleet.launch(CONTROL);
    row.fleet.launch("relay");
    until_not_ready(&mut row.fleet, CONTROL, "has lost").await;
    row.fleet.thaw("direct");
    row.outlast_certificates().await;

    restore_from_data(&mut row.fleet, CONTROL).await;
    drop_former_authorities(&row.fleet, CONTROL, 2).await;
}

async fn replace_cluster(row: &mut Row) {
    let former = ["control-2", "control-3"];
    let backup = row.save_backup().await;
    for node in former {
        row.fleet.kill(node);
    }
    restore_node(&mut row.fleet, CONTROL, &[&backup]).await;
    drop_former_authorities(&row.fleet, CONTROL, 2).await;
    row.outlast_certificates().await;

    for node in former {
        row.fleet.launch(node);
    }
    for node in former {
        assert_eq!(row.fleet.server(node).until_exit().await.code(), Some(1));
    }
}

async fn hang_disks(row: &mut Row) {
    for node in RUNNING {
        row.fleet.delay_syncs(node, HUNG);
    }
    row.fleet.operator().set("DB", b"two").await;
    until_diagnosed(&row.fleet, &RUNNING.map(|node| ("disk_stalled", node))).await;
    row.outlast_certificates().await;
    until_renewed(row).await;
}

async fn fill_disks(row: &mut Row) {
    for node in RUNNING {
        row.fleet.stop(node).await;
        row.fleet.attach_disk(node, 128 << 20, false);
        row.fleet.start_node(node).await;
        row.fleet.fill_disk(node);
    }
    row.outlast_certificates().await;
    until_renewed(row).await;

    // The renewed certificate is lost with the process.
    row.fleet.kill("direct");
    row.fleet.launch("direct");
    until_renewed(row).await;
}

/// Waits until the running nodes report certificates that were issued after this call began.
async fn until_renewed(row: &Row) {
    let wanted = RealClock::new().wall().plus(LIFETIME).get();
    let client = row.fleet.operator().client;
    until("renewed certificates", async || {
        let status = client.list_fleet(Default::default()).await.map_err(|error| error.to_string())?;
        let mut running = status.nodes.iter().filter(|row| RUNNING.contains(&row.node_name.as_str()));
        if running.all(|node| node.certificate_ends_ms > wanted) { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

/// A direct edge that vanishes after the relay shows when the edge behind the relay would have been removed.
async fn stop_relay(row: &mut Row) {
    let options = ["--remove-after", "1m"];
    row.fleet.add_to_tree_with("cut-off", Tier::Edge, &["relay"], &options).await;
    row.fleet.add_to_tree_with("vanished", Tier::Edge, &[], &options).await;
    row.fleet.stop("relay").await;
    row.fleet.stop("vanished").await;

    until_within(Duration::from_secs(180), "a removal", async || {
        let log = tests::support::fleet::log(&row.fleet, CONTROL);
        if log.contains("removed an edge") { Ok(()) } else { Err(log) }
    })
    .await;
    row.fleet.start_node("relay").await;
    row.revoke_next_token().await;
    row.check_edges(&["cut-off"]).await;
}
