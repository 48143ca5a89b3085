//! Runs three nodes of Vault as its guides for production recommend: integrated storage with the fastest Raft timing
//! (`performance_multiplier = 1`), TLS everywhere, and a token with a narrow policy.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use launcher::Ports;
use serde_json::{Value, json};

use crate::{
    plan::key,
    process::{Peer, command, wait_until},
};

const NODES: usize = 3;
/// Stops the AWS library in Vault from querying instance metadata.
const NO_METADATA: &str = "AWS_EC2_METADATA_DISABLED";
/// The mount of the KV engine, in version 2.
pub(crate) const MOUNT: &str = "secret";

pub(crate) struct Vault {
    nodes: Vec<Peer>,
    program: PathBuf,
    dir: PathBuf,
    /// The API address of the active node, which serves all requests.
    pub(crate) address: SocketAddr,
    root_token: String,
    /// The benchmark's token, which may read and write in the KV mount.
    pub(crate) token: String,
    _ports: Ports,
}

impl Vault {
    /// Starts the nodes with their data below `dir`, and waits until all are voters. Then stores `value` as the
    /// benchmark's first secret.
    pub(crate) async fn start(program: &Path, dir: &Path, value: &str) -> Self {
        let mut ports = Ports::default();
        let addresses: Vec<_> = (0..NODES).map(|_| [(); 2].map(|()| ports.claim().expect("a port"))).collect();

        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
        let write = |name: &str, text: String| {
            std::fs::write(dir.join(name), text).expect("a file");
            dir.join(name).display().to_string()
        };
        let certificate = write("vault.pem", identity.cert.pem());
        let private_key = write("vault.key", identity.signing_key.serialize_pem());

        let nodes = addresses.iter().enumerate().map(|(number, [api, cluster])| {
            let data = dir.join(number.to_string());
            std::fs::create_dir(&data).expect("a directory");
            let configuration = json!({
                "disable_mlock": true,
                "api_addr": format!("https://{api}"),
                "cluster_addr": format!("https://{cluster}"),
                "log_level": "warn",
                "storage": {"raft": {"path": data, "node_id": number.to_string(), "performance_multiplier": "1"}},
                "listener": {"tcp": {
                    "address": api,
                    "cluster_address": cluster,
                    "tls_cert_file": certificate,
                    "tls_key_file": private_key,
                }},
            });

            let arguments = [
                "server".to_owned(),
                format!("-config={}", write(&format!("{number}.json"), configuration.to_string())),
            ];
            Peer::run(
                command(program).current_dir(dir).env(NO_METADATA, "true").args(arguments),
                &dir.join(format!("{number}.log")),
            )
        });
        let nodes = nodes.collect();

        let address = addresses[0][0];
        let mut vault = Self {
            nodes,
            program: program.to_owned(),
            dir: dir.to_owned(),
            address,
            root_token: String::new(),
            token: String::new(),
            _ports: ports,
        };

        // Initialise and unseal the first node.
        let keys = vault.call(address, "operator init -key-shares=1 -key-threshold=1").await;
        let unseal = format!("operator unseal {}", keys["unseal_keys_hex"][0].as_str().expect("a key"));
        vault.root_token = keys["root_token"].as_str().expect("a token").to_owned();
        vault.call(address, &unseal).await;
        vault.call(address, &format!("secrets enable -path={MOUNT} kv-v2")).await;

        // Join the other nodes, and wait until all are voters.
        for &[other, _] in &addresses[1..] {
            vault.call(other, &format!("operator raft join -leader-ca-cert=@vault.pem https://{address}")).await;
            vault.call(other, &unseal).await;
        }
        wait_until("Vault's nodes to vote", async || {
            let peers = vault.try_call(address, "operator raft list-peers")?;
            let voters = peers["data"]["config"]["servers"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|server| server["voter"] == true);
            if voters.count() == NODES { Ok(()) } else { Err(peers.to_string()) }
        })
        .await;

        // Create the policy, the first secret and the benchmark's token.
        write("policy.hcl", format!("path \"{MOUNT}/data/*\" {{ capabilities = [\"read\", \"create\", \"update\"] }}"));
        vault.call(address, "policy write bench policy.hcl").await;
        vault.call(address, &format!("kv put {MOUNT}/bench/{} value={value}", key(0))).await;
        vault.token = vault.call(address, "token create -policy=bench").await["auth"]["client_token"]
            .as_str()
            .expect("a token")
            .to_owned();
        vault
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.nodes.iter().map(Peer::pid).collect()
    }

    /// Waits for Vault's leader, and returns its address. Measuring a standby node would be unfair, because a standby
    /// forwards each request to the leader.
    pub(crate) async fn find_active(&mut self) -> SocketAddr {
        self.address = wait_until("an active node of Vault", async || {
            let status = self.try_call(self.address, "status")?;
            status["leader_address"]
                .as_str()
                .and_then(|url| url.strip_prefix("https://")?.parse().ok())
                .ok_or_else(|| status.to_string())
        })
        .await;
        self.address
    }

    /// Turns the audit device on or off. Its file is removed afterwards, because it grows by megabytes each second.
    pub(crate) async fn set_audit(&mut self, is_on: bool) {
        let file = self.dir.join("audit.log");
        self.call(self.address, if is_on { "audit enable file file_path=audit.log" } else { "audit disable file" })
            .await;
        if !is_on {
            std::fs::remove_file(file).expect("the audit device has written");
        }
    }

    /// Runs a command of `vault` until it succeeds. Returns its output, if that is JSON.
    async fn call(&mut self, address: SocketAddr, arguments: &str) -> Value {
        wait_until("a command of Vault", async || self.try_call(address, arguments)).await
    }

    fn try_call(&mut self, address: SocketAddr, arguments: &str) -> Result<Value, String> {
        for node in &mut self.nodes {
            node.assert_running();
        }

        let url = format!("https://{address}");
        let variables = [
            ("VAULT_ADDR", url.as_str()),
            ("VAULT_TOKEN", &self.root_token),
            ("VAULT_CACERT", "vault.pem"),
            ("VAULT_FORMAT", "json"),
        ];
        let mut vault = command(&self.program);
        vault
            .current_dir(&self.dir)
            .env("HOME", &self.dir)
            .env(NO_METADATA, "true")
            .envs(variables)
            .args(arguments.split(' '));

        let output = vault.output().expect("vault starts");
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).into_owned());
        }
        Ok(serde_json::from_slice(&output.stdout).unwrap_or_default())
    }
}
