//! `key rotate recovery`. The thief has the old key, and a disk image and backups from before.

use std::fs;

use backup::{BackupError, Origin};
use keeper::{KeeperError, KeyName, KeyStore};
use runtime::config::{self, ControlConfig};
use seal::{NodeKeyPair, RecoveryKey};
use state::{EnvelopeHolder, limits::PAGE_MAX, record::KekState};
use tests::process::{Server, until};

use super::Fixture;

const ROTATE: &str = "key rotate recovery --recovery-key-file ~/old.key --out ~/recovery.key --yes";
const RESUME: &str = "key rotate recovery --resume --recovery-key-file ~/recovery.key";

impl Fixture {
    async fn with_keeper_and_app() -> Self {
        let mut fixture = Self::new();
        fixture.set_up(0, "one", "init --advertise 127.0.0.1 --keeper file,path=~/keeper.key").await;
        fixture.start("one");
        fixture.run(0, "app create shop --from ~/.env --user $USER").await;
        fixture
    }

    async fn join_reader(&mut self, machine: &str) {
        self.join(machine, "edge", "").await;
        self.run(0, &format!("app allow shop --user $USER --dir ~/{machine}")).await;
        self.until_reads(machine, "one").await;
    }

    /// The new key will take the place of the old one.
    fn put_key_aside(&self) {
        fs::rename(self.at("recovery.key"), self.at("old.key")).unwrap();
    }

    fn read_key(&self, file: &str) -> RecoveryKey {
        RecoveryKey::parse(&self.read(file)).unwrap()
    }

    /// Opens the keys in a control node's data directory without its keeper.
    async fn unlock(&self, data: &str, key: &str) -> Result<NodeKeyPair, KeeperError> {
        let mut config: ControlConfig = config::load(&self.at("one/control.toml")).unwrap();
        config.node.data_dir = self.at(data);
        let keys = KeyStore::control(&config).with_recovery_key(Some(self.read_key(key))).read().await?;
        Ok(NodeKeyPair::from_file_bytes(keys.get(KeyName::Envelope).unwrap().expose()).unwrap())
    }

    fn open_backup(&self, file: &str, key: &NodeKeyPair) -> Result<state::State, BackupError> {
        backup::open(fs::File::open(self.at(file)).unwrap(), key, Origin::Unproven).map(|opened| opened.state)
    }

    fn use_token(&self, token: &str) {
        let path = self.at("contexts.toml");
        let mut contexts = cli_core::Contexts::load(&path).unwrap();
        token.trim().clone_into(&mut contexts.contexts.get_mut("default").unwrap().token);
        contexts.save(&path).unwrap();
    }

    /// Starts a cluster at feature level 11, in which a thief has a token. Returns that, and leaves a backup in `~/before`.
    async fn upgrade_with_a_thief(&mut self) -> String {
        let pinned = [("CINNABAR_LEVEL_MAX", "11")];
        self.cli.set_environment(&pinned);
        self.set_up(0, "one", "init --advertise 127.0.0.1").await;
        self.cli.set_environment(&[]);
        self.start("one");
        self.run(0, "app create shop --from ~/.env --user $USER").await;

        let token = self.recover_token("recovery.key").await;
        self.run(0, "backup save ~/before").await;
        self.until_runs(0, "cluster level raise --yes", "12").await;
        self.run(0, "secret set shop/DB --wait").await;
        token
    }

    async fn recover_token(&self, key: &str) -> String {
        let run = self.try_run(&format!("--format json token recover --recovery-key-file ~/{key}")).await;
        run.json()["token"].as_str().unwrap().to_owned()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn old_key_with_an_image_and_a_backup_opens_nothing_new() {
    let mut fixture = Fixture::with_keeper_and_app().await;
    fixture.join_reader("web").await;
    fixture.until_saved("one/backups").await;
    fixture.run(0, "backup save ~/before").await;
    fixture.copy("one/control/identity", "identity");
    fs::create_dir(fixture.at("image")).unwrap();
    fs::rename(fixture.at("identity"), fixture.at("image/identity")).unwrap();
    fixture.put_key_aside();

    let report = fixture.run(0, ROTATE).await;
    assert!(report.contains("opens nothing written after"), "{report}");
    let new = fixture.read("recovery.key");
    fixture.run(0, ROTATE).await;
    assert_eq!(fixture.read("recovery.key"), new, "a repeat has made another key");

    assert!(fixture.run(0, "node exposure recovery-key").await.contains("yes"));
    fixture.run_all(&["secret set shop/DB --wait", "backup save ~/after"]).await;
    assert!(!fixture.run(0, "node exposure recovery-key").await.contains("yes"));

    // The thief's keys open the past only.
    let old = fixture.read_key("old.key");
    let stolen = fixture.unlock("image", "old.key").await.unwrap();
    let before = fixture.open_backup("before", &stolen).unwrap();
    for key in [&stolen, old.opening()] {
        assert!(matches!(fixture.open_backup("after", key), Err(BackupError::NotForThisKey { .. })));
    }
    assert!(matches!(fixture.unlock("one/control", "old.key").await, Err(KeeperError::OtherRecoveryKey { .. })));
    fixture.unlock("one/control", "recovery.key").await.unwrap();

    // Even with the later state, which a relay or an edge's disk would give, no key leads to a value.
    let after = fixture.open_backup("after", fixture.read_key("recovery.key").opening()).unwrap();
    let cluster = after.settings().unwrap().unwrap().cluster;
    let node = before.control_nodes().unwrap()[0].0;
    let known = |state: &state::State| {
        Vec::from_iter(state.records().map(|(key, _)| key).filter(|key| key.keyspace() == Some(state::Keyspace::Dek)))
    };
    assert!(!known(&after).is_empty() && known(&after).iter().all(|dek| !known(&before).contains(dek)));
    for epoch in state::read_all_pages(|page| after.all_kek_epochs(page, PAGE_MAX)).map(Result::unwrap) {
        let name = seal::KekName { cluster, domain: &epoch.domain, epoch: epoch.n };
        let envelope = |holder| after.envelope(&epoch.domain, epoch.n, holder).unwrap().unwrap().bytes;
        let recipient = seal::Recipient::Recovery;
        assert!(seal::open_envelope(&name, recipient, old.opening(), &envelope(EnvelopeHolder::Recovery)).is_err());
        let opens = seal::open_envelope(&name, node, &stolen, &envelope(EnvelopeHolder::Node(node))).is_ok();
        assert!(!opens || epoch.state != KekState::Active && after.epoch_uses(&epoch.domain, epoch.n) == Ok(0));
    }
    let former_ca = before.authority().unwrap().unwrap().certificate;
    assert!(after.trust().unwrap().unwrap().certificates().all(|trusted| trusted != former_ca));

    assert!(fixture.run(4, "token recover --recovery-key-file ~/old.key").await.contains("replaced"));
    fixture.run(4, "key rotate recovery --recovery-key-file ~/old.key --out ~/thief.key --yes").await;
    fixture.until_runs(1, "backup verify ~/one/backups --recovery-key-file ~/old.key", "has been replaced").await;

    // A restore by the old key stops no node, and moves no edge.
    fixture.stop("one");
    let port = fixture.ports.claim_consecutive(2).unwrap();
    let health = port.port() + 1;
    let listen = format!("[listen]\ngrpc = '{port}'\nhealth = '127.0.0.1:{health}'\n[backups]\nevery = 'never'");
    let data = fixture.at("thief/control");
    fs::create_dir(fixture.at("thief")).unwrap();
    fs::write(fixture.at("thief/control.toml"), format!("[node]\nname = 'thief'\ndata_dir = {data:?}\n{listen}\n"))
        .unwrap();
    let as_thief = "--config ~/thief/control.toml --recovery-key-file ~/old.key";
    fixture.run(0, &format!("backup restore ~/before {as_thief}")).await;
    fixture.start("thief");
    fixture.until_runs(0, &format!("cluster take-over {as_thief} --yes --without-edges --confirm-access"), "").await;

    let original = fixture.read("web/edge.toml");
    let misled = original.replace(&fixture.addresses["one"].to_string(), &port.to_string());
    fs::write(fixture.at("web/edge.toml"), misled).unwrap();
    fixture.start("web");
    until("the edge to turn the thief's node down", async || {
        let log = fixture.read("web.edge");
        let is_rejection = |line: &str| line.contains(&port.to_string()) && line.contains("certificate");
        if log.lines().any(is_rejection) { Ok(()) } else { Err(log) }
    })
    .await;
    fixture.until_reads("web", "two").await;

    fixture.start("one");
    fixture.until_runs(0, "--format json cluster status", "voter").await;
    let thief_token = fixture.read("thief/control/operator.token");
    let doctor = "--format json doctor --all --context thief";
    let mut contexts = cli_core::Contexts::load(&fixture.at("contexts.toml")).unwrap();
    let control = port.to_string();
    let thief = cli_core::Context { control, token: thief_token.trim().to_owned(), ..Default::default() };
    contexts.contexts.insert("thief".to_owned(), thief);
    until("the thief's attempt to stop the node", async || {
        contexts.contexts.get_mut("thief").unwrap().ca = fixture.read("thief/control/identity/ca.pem");
        contexts.save(&fixture.at("contexts.toml")).unwrap();
        let report = fixture.try_run(doctor).await;
        if report.stdout.contains("has not stopped") { Ok(()) } else { Err(format!("{report:?}")) }
    })
    .await;
    fixture.run(0, "secret create shop/OTHER").await;

    // Nor does the thief's backup pass for the newest one.
    fixture.run(0, "--context thief backup save ~/one/backups/planted.cbsnap").await;
    let verify = "backup verify ~/one/backups --recovery-key-file ~/recovery.key";
    fixture.until_runs(1, verify, "only a former recovery key").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_key_restores_an_earlier_backup_for_edges_that_know_either_key() {
    let mut fixture = Fixture::with_keeper_and_app().await;
    fixture.join_reader("web").await;
    fixture.join_reader("late").await;

    // The old key has signed the generation in which it is replaced.
    fixture.until_saved("one/backups").await;
    fixture.restore_on_hold("~/one/backups").await;
    fixture.take_over("--keep one-edge --confirm-access").await;
    fixture.run_all(&["secret create shop/OTHER --wait", "backup save ~/before"]).await;
    fixture.stop("late");
    fixture.put_key_aside();

    let report = fixture.run(7, &format!("{ROTATE} --timeout 10s")).await;
    assert!(report.contains("follows a restore by the old one") && report.contains("late"), "{report}");
    fixture.until_runs(0, "--format json key status", "\"replaced\": \"").await;
    fixture.run(0, "secret set shop/DB").await;
    fixture.until_reads("web", "two").await;
    fixture.start("web");
    fixture.until_reads("web", "two").await;

    // The first word alone is enough for a later backup.
    runtime::write_secret_file(
        &fixture.at("word.key"),
        fixture.read("recovery.key").split(' ').next().unwrap().as_bytes(),
    )
    .unwrap();
    fixture.run_all(&["backup save ~/after", "backup verify ~/after --recovery-key-file ~/word.key"]).await;

    fixture.restore_on_hold("~/before").await;
    let plan = fixture.take_over("--keep one-edge --confirm-access").await;
    assert!(plan.contains("continued"), "{plan}");
    fixture.start("late");
    for machine in ["one", "web", "late"] {
        fixture.until_reads(machine, "two").await;
    }
    fixture.until_runs(0, "secret delete shop/OTHER --yes --wait", "").await;
    fixture.run(4, "token recover --recovery-key-file ~/old.key").await;
    fixture.until_runs(0, &format!("{RESUME} --confirm-access"), "opens nothing").await;
    assert!(fixture.run(0, "node exposure recovery-key").await.contains("shop/DB"));
    fixture.run_all(&["backup save ~/last", "backup verify ~/last --recovery-key-file ~/word.key"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn replacement_outlasts_crashes_and_waits_for_the_keys_of_a_voter_that_is_down() {
    let mut fixture = Fixture::with_keeper_and_app().await;
    for machine in ["two", "three"] {
        fixture.join(machine, "control", "--keeper file,path=~/keeper.key").await;
        fixture.until_readiness_contains(machine, "[+] voter").await;
    }
    fixture.stop("three");
    fixture.put_key_aside();

    // A run that was interrupted before it reached the cluster has left its key.
    let new = fixture.read_key("old.key").generate_successor(&runtime::OsEntropy).unwrap();
    runtime::write_secret_file(&fixture.at("recovery.key"), new.text().expose().as_bytes()).unwrap();
    let environment = [("CINNABAR_CONFIG", fixture.at("contexts.toml").display().to_string())];
    let line = ROTATE.replace('~', fixture.root.path().to_str().unwrap());
    let words: Vec<_> = line.split(' ').collect();

    for step in ["replacing the keys", "rotating the KEKs", "re-encrypting the values"] {
        let environment = [(environment[0].0, environment[0].1.as_str())];
        let log = fixture.at(&format!("{step}.log"));
        let command = Server::start("rotate", &words, &environment, &log, None);
        until(step, async || {
            let log = command.log();
            if log.contains(step) || log.contains("saving") || log.contains("waiting") { Ok(()) } else { Err(log) }
        })
        .await;
        command.kill();
        ["one", "two"].into_iter().for_each(|machine| fixture.start(machine));
        fixture.until_runs(0, "backup verify ~/one/backups --recovery-key-file ~/recovery.key", "").await;
    }
    assert_eq!(fixture.read("recovery.key"), new.text().expose());

    let waiting = format!("{RESUME} --timeout 3s");
    fixture.until_runs(7, &waiting, "until every node has a new certificate").await;
    assert!(fixture.run(7, &waiting).await.contains("three has not replaced its keys"));
    fixture.run_all(&["secret set shop/DB --wait", "backup save ~/meanwhile"]).await;
    let stolen = fixture.unlock("three/control", "old.key").await.unwrap();
    assert!(fixture.open_backup("meanwhile", &stolen).is_err());

    fixture.start("three");
    fixture.until_runs(0, RESUME, "opens nothing").await;
    assert!(fixture.unlock("three/control", "old.key").await.is_err());
    fixture.until_reads("one", "two").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn thief_of_the_key_alone_cannot_replace_it() {
    let mut fixture = Fixture::with_keeper_and_app().await;
    fixture.put_key_aside();

    // The thief takes the place of every administrator, and adds a control node.
    let recovered = fixture.recover_token("old.key").await;
    fixture.use_token(&recovered);
    assert!(fixture.run(4, ROTATE).await.contains("--config"));
    let lasting = fixture.try_run("--format json token create ops --grant super-administrator").await.json();
    fixture.use_token(lasting["token"].as_str().unwrap());
    fixture.run(4, ROTATE).await;
    let rolled = fixture.try_run("--format json token roll first-operator").await.json();
    fixture.use_token(rolled["token"].as_str().unwrap());
    fixture.run(4, ROTATE).await;
    assert!(!fixture.at("recovery.key").exists());

    fixture.join("two", "control", "").await;
    fixture.until_readiness_contains("two", "[+] voter").await;
    let rejected =
        fixture.run(4, &format!("{} --config ~/two/control.toml", ROTATE.replace("~/recovery", "~/thief"))).await;
    assert!(rejected.contains("from before"), "{rejected}");

    // The owner has a machine from before.
    let owners = fixture.recover_token("old.key").await;
    fixture.use_token(&owners);
    let report = fixture.run(7, &format!("{ROTATE} --config ~/one/control.toml")).await;
    assert!(report.contains("--confirm-access"), "{report}");
    fixture.run(0, &format!("{RESUME} --confirm-access")).await;
    fixture.run(4, "key rotate recovery --resume --recovery-key-file ~/thief.key --yes").await;

    fixture.use_token(&recovered);
    fixture.run(4, "status").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn init_without_a_terminal_needs_a_place_for_the_key() {
    let mut fixture = Fixture::new();
    assert!(fixture.run(2, "init --advertise 127.0.0.1 --dir ~/one").await.contains("--recovery-key-file"));
    assert!(!fixture.at("one/control.toml").exists());

    let report = fixture.set_up(0, "one", "init --advertise 127.0.0.1 --keeper none").await;
    assert!(report.contains("no keeper protects") && report.contains("Without a keeper"), "{report}");
    let key = fixture.read("recovery.key");
    let found = std::process::Command::new("grep").args(["-rqF", key.trim()]).arg(fixture.at("one")).status();
    assert_eq!(found.unwrap().code(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn key_that_never_reached_the_cluster_is_installed_or_replaced_as_asked() {
    let mut fixture = Fixture::new();
    fixture.set_up(0, "one", "init --advertise 127.0.0.1").await;
    fs::remove_file(fixture.at("one/edge.toml")).unwrap();
    fixture.start("one");
    fixture.run(0, "node remove one-edge --yes").await;
    let store_successor = |of: &str, file: &str| {
        let key = fixture.read_key(of).generate_successor(&runtime::OsEntropy).unwrap();
        runtime::write_secret_file(&fixture.at(file), key.text().expose().as_bytes()).unwrap();
    };

    store_successor("recovery.key", "stored.key");
    fixture.run(0, "key rotate recovery --resume --recovery-key-file ~/stored.key --yes").await;
    fixture.run(4, "token recover --recovery-key-file ~/recovery.key").await;

    store_successor("stored.key", "leaked.key");
    fixture.run(0, "key rotate recovery --recovery-key-file ~/leaked.key --out ~/fresh.key --yes").await;
    fixture.run(4, "token recover --recovery-key-file ~/leaked.key").await;
    fixture.until_runs(0, "backup verify ~/one/backups --recovery-key-file ~/fresh.key", "").await;

    // A repeated pipeline would erase the only key.
    let key = fixture.at("fresh.key").display().to_string();
    let words = ["key", "rotate", "recovery", "--recovery-key-file", &key, "--out", "-", "--yes"];
    let mut command =
        tests::process::command(&words, &[("CINNABAR_CONFIG", fixture.at("contexts.toml").to_str().unwrap())]);
    assert_eq!(
        command.stdout(fs::File::create(fixture.at("redirected")).unwrap()).output().unwrap().status.code(),
        Some(2)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn token_from_before_the_upgrade_cannot_replace_the_key_after_a_restore() {
    let mut fixture = Fixture::new();
    let thiefs = fixture.upgrade_with_a_thief().await;
    fixture.restore_on_hold("~/before").await;
    assert!(fixture.take_over("--keep one-edge --confirm-access").await.contains("continued"));

    fixture.put_key_aside();
    fixture.use_token(&thiefs);
    assert!(fixture.run(4, ROTATE).await.contains("--config"));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_key_restores_a_backup_from_before_the_upgrade() {
    let mut fixture = Fixture::new();
    fixture.upgrade_with_a_thief().await;
    fixture.put_key_aside();
    fixture.run(0, &format!("{ROTATE} --config ~/one/control.toml --confirm-access")).await;

    fixture.restore_on_hold("~/before").await;
    let plan = fixture.take_over("--keep one-edge --confirm-access --history backup").await;
    assert!(plan.contains("raises the feature level"), "{plan}");
    fixture.until_reads("one", "one").await;
    fixture.until_runs(7, RESUME, "--confirm-access").await;
    fixture.until_runs(0, &format!("{RESUME} --confirm-access"), "opens nothing").await;
}
