//! A stolen disk opens nothing, and a dead keeper loses nothing. The control nodes here have real PKCS#11 tokens, and
//! the edge has a TPM.

use std::{
    fs,
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
};

use keeper::{KeyName, KeyStore};
use runtime::config::{self, ControlConfig, EdgeConfig};
use tests::{
    clients::{SoftHsm, SoftTpm},
    process::{Extra, Fleet, Role, Server, http, until},
    support::fleet::{configured, log, text, until_all_unreachable},
};

const CONTROLS: [&str; 3] = ["control-1", "control-2", "control-3"];
const KEY_FILES: [&str; 5] = ["node.key", "envelope.key", "signing.key", "root.key", "founding"];

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

/// Lists a node's files that have the name of a private key, or contain one of `keys`.
fn clear_keys(fleet: &Fleet, node: &str, keys: &[Vec<u8>]) -> Vec<PathBuf> {
    let is_named =
        |file: &Path| KEY_FILES.iter().any(|name| file.file_name().unwrap().to_str().unwrap().starts_with(name));
    // The reserve has only zeros, and is too large to search quickly.
    let has_key = |file: &Path| {
        let bytes = if file.ends_with("reserve") { Vec::new() } else { fs::read(file).unwrap_or_default() };
        let content = String::from_utf8_lossy(&bytes);
        content.contains("PRIVATE KEY") || keys.iter().any(|key| content.contains(&*String::from_utf8_lossy(key)))
    };
    files_below(&fleet.data(node)).into_iter().filter(|file| is_named(file) || has_key(file)).collect()
}

/// Returns the private keys of a node, as only the owner of its keeper or of the recovery key can get them.
async fn open_keys(fleet: &Fleet, node: &str) -> Vec<Vec<u8>> {
    let recovery = seal::RecoveryKey::parse(fs::read_to_string(fleet.recovery_key()).unwrap().trim()).unwrap();
    let store = match fleet.role(node) {
        Role::Control => KeyStore::control(&config::load::<ControlConfig>(&fleet.config(node)).unwrap())
            .with_recovery_key(Some(recovery)),
        Role::Edge => KeyStore::edge(&config::load::<EdgeConfig>(&fleet.config(node)).unwrap()),
    };
    let keys = store.read().await.unwrap();
    assert!(keys.get(KeyName::Bootstrap).is_none(), "{node} still has the CA's key");
    [KeyName::Identity, KeyName::Envelope, KeyName::Signing]
        .iter()
        .filter_map(|name| Some(keys.get(*name)?.expose().to_vec()))
        .collect()
}

/// Replaces the keepers at the end of a node's configuration.
fn set_keepers(fleet: &Fleet, node: &str, keepers: &str) {
    let before = fs::read_to_string(fleet.config(node)).unwrap();
    fs::write(fleet.config(node), format!("{}{keepers}", before.split("\n[[keeper]]").next().unwrap())).unwrap();
}

/// Starts a node that cannot open its keys, and waits until it gives this reason.
async fn starts_waiting(fleet: &mut Fleet, node: &str, reason: &str) {
    fleet.launch(node);
    let server = fleet.server(node);
    until(&format!("{node} to say {reason}"), async || match server.health("/readyz") {
        Ok((503, page)) if page.contains(reason) && server.log().contains("waiting for the keeper") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert!(std::net::TcpStream::connect(fleet.address(node)).is_err(), "{node} neither votes nor answers");
}

/// Starts a node that must end at once, and returns its last words.
async fn fails_to_start(fleet: &mut Fleet, node: &str) -> String {
    fleet.launch(node);
    assert_eq!(fleet.server(node).ended().await.code(), Some(1));
    fleet.kill(node);
    log(fleet, node).lines().last().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn stolen_directories_open_nothing_and_a_lost_root_leaves_the_recovery_key() {
    let devices = tempfile::tempdir().unwrap();
    let at = |name: &str| devices.path().join(name);
    let hsms = CONTROLS.map(|node| SoftHsm::new(&at(node)));
    let tpm = SoftTpm::start(&at("tpm")).await;
    let extra = Extra {
        control: SoftHsm::section(&at("{node}"), "root-1"),
        edge: SoftTpm::section(&at("tpm")),
        ..Extra::default()
    };
    let mut fleet = Fleet::start_with(3, 1, extra).await;
    let position = fleet.operator().create_bound("DB", b"kept").await;
    fleet.operator().live(position).await;
    assert!(log(&fleet, "edge-1").contains("its join token is still on disk"));

    // The root cannot be read from its token. A key that can is rejected, and so is a label that two keys have.
    hsms[0].make_key("open", "--extractable");
    assert_eq!((hsms[0].read_key("root-1"), hsms[0].read_key("open").map(|key| key.len())), (None, Some(32)));
    (0..2).for_each(|_| hsms[0].make_key("twice", "--sensitive"));
    for (key, reason) in
        [("open", "is extractable"), ("twice", "2 AES keys have the label"), ("typo", "no AES key has the label")]
    {
        let file = format!(
            "[node]\nname = 'new'\ndata_dir = '{}'\n{}",
            text(&at("new")),
            SoftHsm::section(&at("control-1"), key)
        );
        fs::write(at("new.toml"), file).unwrap();
        let init = [
            "cluster",
            "init",
            "--config",
            &text(&at("new.toml")),
            "-c",
            "new",
            "--recovery-key-file",
            &text(&at("new.key")),
        ];
        let rejected = fleet.cli.expect(1, &init).await;
        assert!(rejected.stderr.contains(reason) && !at("new").exists(), "{rejected:?}");
    }

    // A keeper opens a backup.
    let backup = text(&fleet.dir().join("all.cbsnap"));
    fleet.cli.ok(&["snapshot", "save", &backup]).await;
    let verified = fleet
        .cli
        .ok(&["--format", "json", "snapshot", "verify", &backup, "--config", &text(&fleet.config("control-2"))])
        .await;
    assert_eq!(verified.json()["contents"]["key_epochs_opened"], 1);

    // A thief has each directory as a power cut left it, and devices of the same kind with the same labels and PIN.
    let nodes = [&CONTROLS[..], &["edge-1"]].concat();
    nodes.iter().for_each(|node| fleet.kill(node));
    let _thiefs_hsm = SoftHsm::new(&at("thief"));
    let _thiefs_tpm = SoftTpm::start(&at("tpm2")).await;
    for node in nodes {
        assert_eq!(clear_keys(&fleet, node, &open_keys(&fleet, node).await), Vec::<PathBuf>::new());
        let own = fs::read(fleet.config(node)).unwrap();
        set_keepers(&fleet, node, "");
        assert!(fails_to_start(&mut fleet, node).await.contains("has no [[keeper]]"));
        let thiefs =
            if node == "edge-1" { SoftTpm::section(&at("tpm2")) } else { SoftHsm::section(&at("thief"), "root-1") };
        set_keepers(&fleet, node, &thiefs);
        starts_waiting(&mut fleet, node, "no keeper can decrypt").await;
        assert!(fleet.reader("edge-1").get("DB").await.is_err());
        fleet.stop(node).await;
        fs::write(fleet.config(node), own).unwrap();
    }

    // The edge waits for its own TPM, and then starts without any control node.
    drop(tpm);
    starts_waiting(&mut fleet, "edge-1", "keeper tpm: unwrap failed").await;
    let _tpm = SoftTpm::start(&at("tpm")).await;
    let reader = fleet.reader("edge-1");
    assert_eq!(
        until("the edge to serve", async || reader.get("DB").await.map_err(|error| format!("{error:?}"))).await.value,
        b"kept"
    );

    // A node waits for the right PIN. Another has lost its root, and the recovery key opens it. Together they are a
    // quorum.
    hsms[0].write_pin(Some("000000"));
    starts_waiting(&mut fleet, "control-1", "not retrying until the PIN file changes").await;
    until_all_unreachable(&fleet).await;
    hsms[0].write_pin(None);
    hsms[1].delete_key("root-1");
    starts_waiting(&mut fleet, "control-2", "no AES key has the label").await;
    fleet.stop("control-2").await;
    let config = text(&fleet.config("control-2"));
    let health = configured(&fleet, "control-2", "health").parse().unwrap();
    assert!(
        fleet.cli.expect(1, &["keeper", "test", "--config", &config]).await.stderr.contains("next startup would block")
    );
    hsms[1].make_key("root-2", "--sensitive");
    set_keepers(&fleet, "control-2", &SoftHsm::section(&at("control-2"), "root-2"));
    let arguments = ["control", "--config", &config, "--recovery-key-file", &text(&fleet.recovery_key())];
    let recovered = Server::start("control-2", &arguments, &[], &fleet.logs().join("control-2.log"), Some(health));
    until("control-2 to be ready", async || {
        http(health, "/readyz").ok().filter(|(status, _)| *status == 200).ok_or_else(String::new)
    })
    .await;
    let (_, position) = fleet.operator_at(&["control-2"]).set("DB", b"written after the recovery").await;
    assert_eq!(reader.get_at("DB", position).await.unwrap().value, b"written after the recovery");
    recovered.kill();
    fleet.start_node("control-2").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_cluster_takes_keepers_through_kills_and_is_restored_and_unlocked() {
    let mut fleet = Fleet::start(1, 1).await;
    let position = fleet.operator().create_bound("DB", b"kept").await;
    fleet.operator().live(position).await;

    // An edge that has joined makes no new key in place of a lost one.
    fleet.kill("edge-1");
    let key = fleet.data("edge-1").join("identity/envelope.key");
    let aside = fleet.dir().join("aside");
    fs::rename(&key, &aside).unwrap();
    assert!(fails_to_start(&mut fleet, "edge-1").await.contains("envelope.key is missing") && !key.exists());
    fs::rename(&aside, &key).unwrap();

    // This keeper hides nothing. It kills its node at the call that a file names.
    let script = fleet.dir().join("keeper.sh");
    let deadly = fleet.dir().join("deadly");
    let lines = format!(
        "[ $1 != \"$(cat {})\" ] || kill -9 $PPID\nif [ $1 = wrap ]; then base64; else base64 -d; fi\n",
        text(&deadly)
    );
    fs::write(&script, lines).unwrap();
    let keeper =
        format!("\n[[keeper]]\nname = 'script'\nkind = 'command'\ncommand = ['/bin/sh', '{}']\n", text(&script));
    for node in ["control-1", "edge-1"] {
        fleet.kill(node);
        set_keepers(&fleet, node, &keeper);
        for call in ["wrap", "unwrap"] {
            fs::write(&deadly, call).unwrap();
            fleet.launch(node);
            assert_eq!(fleet.server(node).ended().await.signal(), Some(9));
        }
        fs::write(&deadly, "").unwrap();
        fleet.start_node(node).await;
        fleet.cli.ok(&["keeper", "test", "--config", &text(&fleet.config(node))]).await;
    }
    assert_eq!(fleet.reader("edge-1").get("DB").await.unwrap().value, b"kept");
    assert_eq!(
        clear_keys(&fleet, "control-1", &open_keys(&fleet, "control-1").await),
        [fleet.data("control-1").join("identity/root.key")]
    );
    assert!(log(&fleet, "control-1").contains("the root key file can decrypt values"));

    // A restore writes only locked keys. It replaces the CA, so both nodes renew their certificates with keys from
    // memory.
    let backup = text(&fleet.dir().join("all.cbsnap"));
    let config = text(&fleet.config("control-1"));
    fleet.cli.ok(&["snapshot", "save", &backup]).await;
    fleet.kill("control-1");
    fleet.lose_disk("control-1");
    fleet
        .cli
        .ok(&["snapshot", "restore", &backup, "--config", &config, "--recovery-key-file", &text(&fleet.recovery_key())])
        .await;
    fleet.start_node("control-1").await;
    until("another authority to issue, to all nodes", async || {
        let shown = fleet.cli.ok(&["--format", "json", "cluster", "ca", "show"]).await.json();
        if shown["authorities"][0]["number"] == 2 && shown["behind"] == serde_json::json!([]) {
            Ok(())
        } else {
            Err(shown.to_string())
        }
    })
    .await;
    for node in ["control-1", "edge-1"] {
        assert_eq!(clear_keys(&fleet, node, &open_keys(&fleet, node).await), Vec::<PathBuf>::new());
        let unlock = ["keeper", "unlock", "--config", &text(&fleet.config(node))];
        assert!(fleet.cli.expect(1, &unlock).await.stderr.contains("in use by another process"));
        fleet.stop(node).await;
        fleet.cli.ok(&unlock).await;
        set_keepers(&fleet, node, "");
        fleet.start_node(node).await;
    }
    let (_, position) = fleet.operator().set("DB", b"now stored unencrypted").await;
    assert_eq!(fleet.reader("edge-1").get_at("DB", position).await.unwrap().value, b"now stored unencrypted");
}
