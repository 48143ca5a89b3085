//! A stolen disk cannot be decrypted, and a failed keeper loses no data. The control nodes use real PKCS#11 tokens, and
//! the edge uses a TPM.

use std::{fs, os::unix::process::ExitStatusExt, path::PathBuf};

use tests::{
    clients::{SoftHsm, SoftTpm, installed},
    process::{Cli, Fleet, FleetOptions, Ports, Server, http, until},
    support::{
        fleet::{config_value, log, text, until_all_unreachable},
        private_keys::{decrypt_keys, find_plaintext_keys},
        restores::restore_node,
    },
};

const CONTROLS: [&str; 3] = ["control-1", "control-2", "control-3"];

/// Replaces the keepers at the end of a node's configuration.
fn set_keepers(fleet: &Fleet, node: &str, keepers: &str) {
    let before = fs::read_to_string(fleet.config(node)).unwrap();
    fs::write(fleet.config(node), format!("{}{keepers}", before.split("\n[[keeper]]").next().unwrap())).unwrap();
}

/// Starts a node that cannot decrypt its keys, and waits until it reports `reason`.
async fn expect_start_blocks(fleet: &mut Fleet, node: &str, reason: &str) {
    fleet.launch(node);
    let server = fleet.server(node);
    until(&format!("{node} to say {reason}"), async || match server.health("/readyz") {
        Ok((503, page)) if page.contains(reason) && server.log().contains("waiting for the keeper") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;

    assert!(std::net::TcpStream::connect(fleet.address(node)).is_err(), "{node} neither votes nor serves");
}

/// Starts a node that must exit immediately, and returns its last log line.
async fn expect_start_fails(fleet: &mut Fleet, node: &str) -> String {
    fleet.launch(node);
    assert_eq!(fleet.server(node).until_exit().await.code(), Some(1));
    fleet.kill(node);
    log(fleet, node).lines().last().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn stolen_disk_reveals_no_private_keys() {
    let devices = tempfile::tempdir().unwrap();
    let device_path = |name: &str| devices.path().join(name);
    let hsms = CONTROLS.map(|node| SoftHsm::new(&device_path(node)));
    let tpm = SoftTpm::start(&device_path("tpm")).await;
    let extra = FleetOptions {
        control: SoftHsm::section(&device_path("{node}"), "root-1"),
        edge: SoftTpm::section(&device_path("tpm")),
        ..FleetOptions::default()
    };

    let mut fleet = Fleet::start_with(3, 1, extra).await;
    let position = fleet.operator().create_bound("DB", b"kept").await;
    fleet.operator().until_live(position).await;
    assert!(log(&fleet, "edge-1").contains("its join token is still on disk"));

    // The root key cannot be extracted from the HSM. Extractable keys and ambiguous labels are rejected.
    hsms[0].create_key("open", "--extractable");
    assert_eq!((hsms[0].read_key("root-1"), hsms[0].read_key("open").map(|key| key.len())), (None, Some(32)));
    for _ in 0..2 {
        hsms[0].create_key("twice", "--sensitive");
    }

    for (key, reason) in
        [("open", "is extractable"), ("twice", "2 AES keys have the label"), ("typo", "no AES key has the label")]
    {
        let file = format!(
            "[node]\nname = 'new'\ndata_dir = '{}'\n{}",
            text(&device_path("new")),
            SoftHsm::section(&device_path("control-1"), key)
        );
        fs::write(device_path("new.toml"), file).unwrap();

        let init = [
            "cluster",
            "init",
            "--config",
            &text(&device_path("new.toml")),
            "-c",
            "new",
            "--recovery-key-file",
            &text(&device_path("new.key")),
        ];
        let rejected = fleet.cli.expect(1, &init).await;
        assert!(rejected.stderr.contains(reason) && !device_path("new").exists(), "{rejected:?}");
    }

    // A keeper can decrypt a backup.
    let backup = text(&fleet.dir().join("all.cbsnap"));
    fleet.cli.ok(&["backup", "save", &backup]).await;
    let verified = fleet
        .cli
        .ok(&["--format", "json", "backup", "verify", &backup, "--config", &text(&fleet.config("control-2"))])
        .await;
    assert_eq!(verified.json()["contents"]["key_epochs_opened"], 1);

    // Simulate a thief who has every data directory, as a power cut left it, and other HSMs and TPMs with the same
    // labels and PIN.
    let nodes = [&CONTROLS[..], &["edge-1"]].concat();
    for node in &nodes {
        fleet.kill(node);
    }
    let _thief_hsm = SoftHsm::new(&device_path("thief"));
    let _thief_tpm = SoftTpm::start(&device_path("tpm2")).await;
    for node in nodes {
        assert_eq!(find_plaintext_keys(&fleet, node, &decrypt_keys(&fleet, node).await), Vec::<PathBuf>::new());

        let original_config = fs::read(fleet.config(node)).unwrap();
        set_keepers(&fleet, node, "");
        assert!(expect_start_fails(&mut fleet, node).await.contains("has no [[keeper]]"));

        let thief_keeper = if node == "edge-1" {
            SoftTpm::section(&device_path("tpm2"))
        } else {
            SoftHsm::section(&device_path("thief"), "root-1")
        };
        set_keepers(&fleet, node, &thief_keeper);
        expect_start_blocks(&mut fleet, node, "no keeper can decrypt").await;
        assert!(fleet.reader("edge-1").get("DB").await.is_err());

        fleet.stop(node).await;
        fs::write(fleet.config(node), original_config).unwrap();
    }

    // The edge waits for its own TPM, and then starts without any control node.
    drop(tpm);
    expect_start_blocks(&mut fleet, "edge-1", "keeper tpm: unwrap failed").await;
    let _tpm = SoftTpm::start(&device_path("tpm")).await;
    let reader = fleet.reader("edge-1");
    assert_eq!(
        until("the edge to serve", async || reader.get("DB").await.map_err(|error| format!("{error:?}"))).await.value,
        b"kept"
    );

    // control-1 waits for the correct PIN.
    hsms[0].write_pin(Some("000000"));
    expect_start_blocks(&mut fleet, "control-1", "not retrying until the PIN file changes").await;
    until_all_unreachable(&fleet).await;
    hsms[0].write_pin(None);

    // control-2 has lost the root key in its HSM, so it starts with the recovery key. It then forms a quorum with
    // control-1.
    hsms[1].delete_key("root-1");
    expect_start_blocks(&mut fleet, "control-2", "no AES key has the label").await;
    fleet.stop("control-2").await;
    let config = text(&fleet.config("control-2"));
    let health = config_value(&fleet, "control-2", "health").parse().unwrap();
    assert!(
        fleet
            .cli
            .expect(1, &["server", "keeper", "test", "--config", &config])
            .await
            .stderr
            .contains("next startup would block")
    );

    hsms[1].create_key("root-2", "--sensitive");
    set_keepers(&fleet, "control-2", &SoftHsm::section(&device_path("control-2"), "root-2"));
    let arguments = ["server", "control", "--config", &config, "--recovery-key-file", &text(&fleet.recovery_key())];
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

/// The same path leads to another TPM on the thief's machine.
#[tokio::test(flavor = "multi_thread")]
async fn quick_start_seals_the_keys_to_the_tpm() {
    let root = tempfile::tempdir().unwrap();
    let at = |name: &str| text(&root.path().join(name));
    let path = format!("{}:/usr/bin:/bin", text(&installed("keepers").join("bin")));
    let tcti = format!("swtpm:path={}", at("tpm/s"));
    let mut cli = Cli::new(root.path(), &root.path().join("contexts.toml"));
    cli.set_environment(&[("PATH", &path), ("TPM2TOOLS_TCTI", &tcti)]);
    let mut ports = Ports::default();
    let mut init = async |name: &str, options: &[&str]| {
        let address = ports.claim_consecutive(6).unwrap().to_string();
        let [dir, key] = [at(name), at(&format!("{name}.key"))];
        let line = ["init", "--advertise", &address, "--dir", &dir, "--recovery-key-file", &key, "--context", name];
        let run = cli.ok(&[&line, options].concat()).await;
        run.stdout + &run.stderr
    };

    let report = init("broken", &[]).await;
    assert!(report.contains("TPM is not used") && report.contains("Without a keeper"), "{report}");
    let tpm = SoftTpm::start(&root.path().join("tpm")).await;
    assert!(init("declined", &["--keeper", "none"]).await.contains("Without a keeper"));
    assert!(init("one", &[]).await.contains("sealed to this machine's TPM"));

    let boot = |machine: &str, role: &str, options: &[&str]| {
        let config = at(&format!("{machine}/{role}.toml"));
        let arguments = [&["server", role, "--config", &config], options].concat();
        Server::start(role, &arguments, &[("PATH", &path)], &root.path().join(format!("{machine}.{role}.log")), None)
    };
    let until_reads = async || {
        until("the value", async || {
            let run = cli.try_run(&["exec", "shop", "--edge", &at("one/edge.sock"), "--", "printenv", "DB"]).await;
            if run.stdout.trim() == "s3cret-value" { Ok(()) } else { Err(format!("{run:?}")) }
        })
        .await;
    };
    let nodes = [boot("one", "control", &[]), boot("one", "edge", &[])];
    let user = String::from_utf8(std::process::Command::new("id").arg("-un").output().unwrap().stdout).unwrap();
    let create = ["app", "create", "shop", "--from", "-", "--user", user.trim(), "--dir", &at("one")];
    assert_eq!(cli.pipe(b"DB=s3cret-value\n", &create).await.code, 0);
    until_reads().await;

    cli.ok(&["node", "token", "create", "edge", "--out", &at("token")]).await;
    let port = ports.claim_consecutive(6).unwrap().port().to_string();
    let joined = cli.ok(&["join", &at("token"), "--dir", &at("web"), "--name", "web", "--port", &port]).await;
    assert!((joined.stdout + &joined.stderr).contains("sealed to this machine's TPM"));
    drop((nodes, tpm));

    // The disk has no key, and another TPM opens nothing.
    let key = fs::read_to_string(at("one.key")).unwrap();
    let search =
        ["-rlF", "-e", "PRIVATE KEY", "-e", "CBN-NODE", "-e", "s3cret-value", "-e", key.trim(), "--exclude=reserve"];
    let found = std::process::Command::new("grep").args(search).args([at("one"), at("web")]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&found.stdout), "");
    assert!(!root.path().join("one/control/identity/root.key").exists());
    fs::rename(at("tpm"), at("own-tpm")).unwrap();
    let other = SoftTpm::start(&root.path().join("tpm")).await;
    for config in ["one/control.toml", "one/edge.toml", "web/edge.toml"] {
        let rejected = cli.expect(1, &["server", "keeper", "test", "--config", &at(config)]).await;
        assert!((rejected.stdout + &rejected.stderr).contains("comes from another machine"), "{config}");
    }

    // After a reboot with its own TPM, the edge serves without a control node.
    drop(other);
    fs::remove_dir_all(at("tpm")).unwrap();
    fs::rename(at("own-tpm"), at("tpm")).unwrap();
    let tpm = SoftTpm::start(&root.path().join("tpm")).await;
    let _edge = boot("one", "edge", &[]);
    until_reads().await;

    // Without any TPM, the recovery key opens the control node.
    drop(tpm);
    let _control = boot("one", "control", &["--recovery-key-file", &at("one.key")]);
    cli.ok(&["secret", "list", "shop"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_node_keys_survive_interrupted_keeper_migration() {
    let mut fleet = Fleet::start(1, 1).await;
    let position = fleet.operator().create_bound("DB", b"kept").await;
    fleet.operator().until_live(position).await;

    // An edge that has joined does not regenerate a lost key.
    fleet.kill("edge-1");
    let key = fleet.data("edge-1").join("identity/envelope.key");
    let aside = fleet.dir().join("aside");
    fs::rename(&key, &aside).unwrap();
    assert!(expect_start_fails(&mut fleet, "edge-1").await.contains("envelope.key is missing") && !key.exists());
    fs::rename(&aside, &key).unwrap();

    // This mock keeper encodes instead of encrypting. It kills its node during the call named in `kill_trigger`.
    let script = fleet.dir().join("keeper.sh");
    let kill_trigger = fleet.dir().join("deadly");
    let lines = format!(
        "[ $1 != \"$(cat {})\" ] || kill -9 $PPID\nif [ $1 = wrap ]; then base64; else base64 -d; fi\n",
        text(&kill_trigger)
    );
    fs::write(&script, lines).unwrap();
    let keeper =
        format!("\n[[keeper]]\nname = 'script'\nkind = 'command'\ncommand = ['/bin/sh', '{}']\n", text(&script));

    for node in ["control-1", "edge-1"] {
        fleet.kill(node);
        set_keepers(&fleet, node, &keeper);
        for call in ["wrap", "unwrap"] {
            fs::write(&kill_trigger, call).unwrap();
            fleet.launch(node);
            assert_eq!(fleet.server(node).until_exit().await.signal(), Some(9));
        }

        fs::write(&kill_trigger, "").unwrap();
        fleet.start_node(node).await;
        fleet.cli.ok(&["server", "keeper", "test", "--config", &text(&fleet.config(node))]).await;
    }

    assert_eq!(fleet.reader("edge-1").get("DB").await.unwrap().value, b"kept");
    assert_eq!(
        find_plaintext_keys(&fleet, "control-1", &decrypt_keys(&fleet, "control-1").await),
        [fleet.data("control-1").join("identity/root.key")]
    );
    assert!(log(&fleet, "control-1").contains("the root key file can decrypt values"));

    // A restore writes only encrypted keys. It replaces the CA, so both nodes renew their certificates with in-memory
    // keys.
    let backup = text(&fleet.dir().join("all.cbsnap"));
    fleet.cli.ok(&["backup", "save", &backup]).await;
    restore_node(&mut fleet, "control-1", &[&backup]).await;
    until("the new CA to issue certificates to all nodes", async || {
        let shown = fleet.cli.ok(&["--format", "json", "cluster", "ca", "show"]).await.json();
        if shown["authorities"][0]["number"] == 2 && shown["behind"] == serde_json::json!([]) {
            Ok(())
        } else {
            Err(shown.to_string())
        }
    })
    .await;

    // Migrate back to unencrypted key files.
    for node in ["control-1", "edge-1"] {
        assert_eq!(find_plaintext_keys(&fleet, node, &decrypt_keys(&fleet, node).await), Vec::<PathBuf>::new());
        let unlock = ["server", "keeper", "unlock", "--config", &text(&fleet.config(node))];
        assert!(fleet.cli.expect(1, &unlock).await.stderr.contains("in use by another process"));

        fleet.stop(node).await;
        fleet.cli.ok(&unlock).await;
        set_keepers(&fleet, node, "");
        fleet.start_node(node).await;
    }

    let (_, position) = fleet.operator().set("DB", b"now stored unencrypted").await;
    assert_eq!(fleet.reader("edge-1").get_at("DB", position).await.unwrap().value, b"now stored unencrypted");
}
