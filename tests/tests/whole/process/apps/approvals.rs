//! Protected environments, through the command line, the API and the dashboard.

use client::Token;
use serde_json::json;
use tests::{
    clients::Signer,
    process::{Fleet, FleetOptions, new_value},
    support::{
        apps::{AppCluster, Person, assert_contains},
        holders::configure_rotator,
        restores::restore_node,
    },
};
use wire::v1;

use super::dashboard::{find_base, find_field};

/// Two approvers, a developer who only sees the app, and the cluster's first administrator.
pub(super) struct Team {
    pub(super) cluster: AppCluster,
    pub(super) ana: Person,
    pub(super) ben: Person,
    dev: Person,
}

impl Team {
    pub(super) async fn start(voters: usize) -> Self {
        let options = FleetOptions { dashboard: true, direct: true, ..Default::default() };
        let cluster = AppCluster::from_fleet(Fleet::start_with(voters, 1, options).await).await;
        cluster.add_environments(&["staging", "prod"]).await;
        cluster.create_app("shop", "DB=db-first\nPORT=80\n", "--project shop --environment prod --plain PORT").await;
        cluster.create_app("stage", "FLAG=flag-staged\n", "--project shop --environment staging").await;

        let ana = cluster.add_person("ana", &["admin", "deployer"]).await;
        let ben = cluster.add_person("ben", &["admin", "deployer"]).await;
        let dev = cluster.add_person("dev", &["reporter/shop"]).await;
        cluster.ok("environment protect prod --approver ana,ben").await;
        Self { cluster, ana, ben, dev }
    }

    async fn read(&self, names: &str) -> String {
        self.cluster.print_variables("shop", "", names).await.stdout
    }

    async fn approve_twice(&self, id: &str) {
        assert_contains(
            &self.ana.ok(&format!("proposal approve {id} --yes")).await,
            &["also needs the approval of ben"],
        );
        self.ben.ok(&format!("proposal approve {id} --yes --wait")).await;
    }
}

fn find_id(printed: &str) -> String {
    printed.split_once("cinnabar proposal approve ").unwrap_or_else(|| panic!("{printed}")).1[..10].to_owned()
}

pub(super) async fn propose(person: &Person, stdin: &str, line: &str) -> String {
    find_id(&person.expect(0, stdin, &format!("{line} --propose")).await)
}

#[tokio::test(flavor = "multi_thread")]
async fn change_waits_for_a_second_person() {
    let team = Team::start(1).await;
    let Team { cluster, ana, ben, dev } = &team;
    assert_contains(&ana.expect(4, "db-second", "secret set shop/DB").await, &["prod is protected", "--propose"]);
    assert_contains(&ana.expect(5, "x", "secret set stage/FLAG --propose").await, &["without --propose"]);

    let id = propose(ana, "db-second", "secret set shop/DB").await;
    let rival = propose(ben, "db-rival", "secret set shop/DB").await;
    assert_eq!(team.read("DB").await, "db-first\n");
    assert_contains(&ana.expect(4, "", &format!("proposal approve {id} --yes")).await, &["is your own"]);
    assert_contains(&cluster.expect(4, "", &format!("proposal approve {id} --yes")).await, &["not an approver"]);
    assert_contains(&ben.expect(2, "", &format!("proposal approve {id}")).await, &["secret shop/DB", "--yes"]);

    ben.ok(&format!("proposal approve {id} --yes --wait")).await;
    assert_eq!(team.read("DB").await, "db-second\n");
    assert_contains(&ana.expect(5, "", &format!("proposal approve {rival} --yes")).await, &["has changed"]);
    ben.ok(&format!("proposal reject {rival}")).await;
    assert_contains(&dev.ok("app history shop").await, &["ana, approved by ben"]);
    assert_contains(&cluster.json("audit list --limit 20").await.to_string(), &["proposed_by", "approved_by"]);

    // An approver could hold the token of somebody who is not listed, so that proposer does not count.
    let id = propose(dev, "DB=db-third\nPORT=8080\n", "secret import shop - --update --plain PORT").await;
    assert_contains(&ana.ok(&format!("proposal show {id}")).await, &["\"80\" -> \"8080\""]);
    team.approve_twice(&id).await;
    assert_eq!(team.read("DB PORT").await, "db-third\n8080\n");

    team.approve_twice(&propose(dev, "", "app rollback shop").await).await;
    assert_eq!(team.read("DB PORT").await, "db-second\n80\n");

    dev.expect(5, "db-again", "secret create shop/DB --propose").await;
    dev.expect(3, "", "app promote stage shop FLAG --propose").await;
    let id = propose(ana, "", "app promote stage shop FLAG").await;
    assert_contains(&ben.ok(&format!("proposal show {id}")).await, &["secret stage/FLAG: copy"]);
    ben.ok(&format!("proposal approve {id} --yes --wait")).await;
    assert_eq!(team.read("FLAG").await, "flag-staged\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_ways_to_read_wait_and_withdrawals_do_not() {
    let team = Team::start(1).await;
    let Team { cluster, ana, ben, .. } = &team;
    cluster.ok("consumer create spy").await;
    for line in [
        "consumer token create shop",
        "consumer bind spy shop/DB",
        "consumer grant create shop dev",
        "secret copy shop/DB stage/DB",
        "store move shop --environment staging --yes",
        "token create --member ana",
        "node token create edge --environment prod",
        "environment protect prod --off",
        "app delete shop --yes",
        "account quota set --undelete-window 0s",
    ] {
        assert_contains(&cluster.expect(4, "", line).await, &["second person"]);
    }

    cluster.create_token("spy").await;
    assert_contains(&ana.ok("consumer bind spy shop/DB --propose").await, &["let its existing token"]);

    // An approval is good for one token.
    let id = propose(ana, "", "consumer token create shop --expires-in 1h").await;
    ben.ok(&format!("proposal approve {id} --yes")).await;
    ana.expect(4, "", "consumer token create shop").await;
    let token = ana.run("--format json consumer token create shop --expires-in 1h").await.json();
    ana.expect(4, "", "consumer token create shop --expires-in 1h").await;

    ana.expect(4, "", &format!("consumer token roll shop {} --expires-in 9d", token["token_id"].as_str().unwrap()))
        .await;

    // Whoever rolls a token sees the new one, so only the person who has seen the old one needs no approval.
    let roll = |token: &serde_json::Value| format!("consumer token roll shop {}", token["token_id"].as_str().unwrap());
    ben.expect(4, "", &roll(&token)).await;
    cluster.expect(4, "", &roll(&token)).await;
    let token = ana.run(&format!("--format json {}", roll(&token))).await.json();
    let id = propose(ben, "", &roll(&token)).await;
    ana.ok(&format!("proposal approve {id} --yes")).await;
    let rolled = ben.run(&format!("--format json {}", roll(&token))).await.json();
    ana.expect(4, "", &roll(&rolled)).await;
    cluster.ok(&format!("consumer token revoke shop {}", rolled["token_id"].as_str().unwrap())).await;
    cluster.ok(&format!("role revoke dev reporter@{}/shop", cluster.account)).await;

    let recovered =
        cluster.json(&format!("token recover --recovery-key-file {}", cluster.fleet.recovery_key().display())).await;
    let client =
        cluster.fleet.operator().client.token(Token::new(recovered["token"].as_str().unwrap().to_owned()).unwrap());
    let account = cluster.account.clone();
    client
        .protect_environment(v1::ProtectEnvironmentRequest {
            account,
            name: "prod".into(),
            off: true,
            ..Default::default()
        })
        .await
        .unwrap();
    ana.expect(0, "db-alone", "secret set shop/DB").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_proposal_brings_back_all_that_was_lost() {
    let team = Team::start(1).await;
    let Team { cluster, ana, ben, .. } = &team;
    let make = async |stdin: &str, line: &str| {
        cluster.expect(4, stdin, line).await;
        let id = find_id(&cluster.expect(0, stdin, &format!("{line} --propose")).await);
        team.approve_twice(&id).await;
    };

    let backup = cluster.dir.join("control-1.cbsnap").display().to_string();
    cluster.ok(&format!("backup save {backup}")).await;
    let name = "cinnabar-20200101T000000Z-1.1.cbsnap";
    std::fs::copy(&backup, cluster.fleet.data("control-1").join("backups").join(name)).unwrap();
    make("db-bad", "secret set shop/DB").await;
    make("", &format!("backup recover shop {name} --yes")).await;
    assert_eq!(team.read("DB").await, "db-first\n");

    make("", "store delete shop --force --yes").await;
    make("", "store undelete shop --secrets").await;
    assert_eq!(team.read("DB PORT").await, "db-first\n80\n");

    make("", "app delete shop --yes").await;
    make("", "app delete shop --undo").await;
    assert_eq!(cluster.json("app show shop").await["passed"], 2);

    ben.ok(&format!("proposal approve {} --yes", propose(ana, "", "secret delete shop/PORT --force --yes").await))
        .await;
    assert_contains(&ana.expect(4, "", "secret destroy shop/PORT --yes").await, &["second person"]);

    let id = propose(ben, "db-last", "secret set shop/DB").await;
    cluster.fleet.cli.ok(&["access", "offboard", "ben", "--yes"]).await;
    assert_contains(&ana.ok(&format!("proposal show {id}")).await, &["rejected by"]);
    assert_contains(&cluster.pipe("", "doctor").await.stdout, &["ben can no longer approve for prod"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn approved_token_goes_only_to_the_credential_that_asked() {
    let team = Team::start(1).await;
    let cluster = &team.cluster;
    let joe = cluster.add_person("joe", &["deployer"]).await;
    let create = "consumer token create shop";
    let id = propose(&joe, "", create).await;
    for approver in [&team.ana, &team.ben] {
        approver.ok(&format!("proposal approve {id} --yes")).await;
    }

    // An administrator can issue tokens in the name of anybody who is not listed.
    let second = cluster.json("token create --member joe").await;
    cluster.connect("namesake", second["token"].as_str().unwrap()).await.expect(4, "", create).await;
    joe.ok(create).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn deployer_cannot_test_guesses_of_a_protected_value() {
    let Team { ana, .. } = &Team::start(1).await;
    for guess in ["DB=db-first", "DB=wrong"] {
        let plan = ana.expect(0, guess, "secret import shop - --update --dry-run --propose").await;
        assert_contains(&plan, &["rewrit"]);
    }
    assert_contains(
        &ana.expect(0, "FLAG=flag-staged", "secret import stage - --update --dry-run").await,
        &["unchanged"],
    );
}

/// Logs in with an issuer's JWT.
pub(super) async fn log_in(cluster: &AppCluster, signer: &Signer, name: &str, claims: serde_json::Value) -> Person {
    let person = cluster.connect(name, "").await;
    let audiences = cluster.json("issuer audiences").await;
    let jwt = cluster.dir.join("jwt");
    std::fs::write(&jwt, signer.sign(audiences["login"].as_str().unwrap(), &claims)).unwrap();
    person.ok(&format!("login --oidc --id-token-file {}", jwt.display())).await;
    person
}

#[tokio::test(flavor = "multi_thread")]
async fn listed_pipeline_and_rotator_do_not_wait() {
    let team = Team::start(1).await;
    let Team { cluster, ana, ben, .. } = &team;
    let approve = async |id: String| ben.ok(&format!("proposal approve {id} --yes")).await;
    let signer = Signer::register(&cluster.fleet.cli, "generic").await;
    cluster.fleet.cli.ok(&["role", "grant", "ci", "super-administrator"]).await;
    for rule in ["deploy", "tests"] {
        let line = format!("issuer rule create generic/{rule} --claim sub={rule} --member ci");
        cluster.fleet.cli.ok(&Vec::from_iter(line.split(' '))).await;
    }
    let listed = log_in(cluster, &signer, "listed", json!({ "sub": "deploy" })).await;
    let other = log_in(cluster, &signer, "other", json!({ "sub": "tests" })).await;
    listed.expect(4, "db-piped", "secret set shop/DB").await;

    let rotator = cluster.json(&format!("token create rotator --grant rotator@{}/shop", cluster.account)).await;
    let config = configure_rotator(cluster, &["shop/DB"], "{password}");
    std::fs::write(cluster.dir.join("rotator.token"), rotator["token"].as_str().unwrap()).unwrap();
    let protect = "environment protect prod --approver ana,ben --pipeline generic/deploy --rotator rotator --propose";
    team.approve_twice(&find_id(&cluster.ok(protect).await)).await;

    other.expect(4, "db-piped", "secret set shop/DB").await;
    listed.expect(0, "db-piped", "secret set shop/DB --wait").await;
    assert_eq!(team.read("DB").await, "db-piped\n");
    assert_contains(&listed.expect(4, "", "environment protect prod --off").await, &["second person"]);
    let widened = cluster.fleet.cli.try_run(&["role", "grant", "ci", "auditor"]).await;
    assert!(widened.code == 4 && widened.stderr.contains("second person"), "{widened:?}");

    let id = propose(ana, "", "rotator enable shop/DB --every 30d --overlap 90m").await;
    assert_contains(&approve(id).await, &["every 30 days, with an overlap of 90 min"]);
    ana.ok("secret rotate shop/DB").await;
    cluster.ok(&format!("rotator run --once --config {}", config.display())).await;
    assert_ne!(team.read("DB").await, "db-piped\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_approvals_applies() {
    let team = Team::start(1).await;
    let Team { cluster, ana, ben, .. } = &team;
    let cleo = cluster.add_person("cleo", &["reporter"]).await;
    let id = find_id(&cluster.ok("environment protect prod --approver ana,ben,cleo --propose").await);
    team.approve_twice(&id).await;

    let clients =
        [ben, &cleo].map(|person| cluster.fleet.operator().client.token(Token::new(person.token.clone()).unwrap()));
    for round in 0..5 {
        let id = propose(ana, &format!("db-{round}"), "secret set shop/DB").await;
        let request = |number: u8| v1::DecideProposalRequest {
            id: id.clone(),
            approve: true,
            request_id: format!("{:032x}", 10 * round + number),
        };
        let (one, other) = tokio::join!(clients[0].decide_proposal(request(1)), clients[1].decide_proposal(request(2)));

        let (winner, applied, lost) = if one.is_ok() { (0, one, other) } else { (1, other, one) };
        assert_eq!(lost.unwrap_err().error.reason, "proposal_ended");
        let retried = clients[winner].decide_proposal(request(winner as u8 + 1)).await;
        assert_eq!(retried.unwrap().receipt, applied.unwrap().receipt);
        assert_eq!(cluster.json("secret show shop/DB").await["version"], 2 + round);
    }

    let store = Some(v1::StoreRef { account: cluster.account.clone(), store: "shop".into() });
    let write = v1::WriteSecretsRequest { store, put: vec![new_value("DB", b"db-direct")], ..Default::default() };
    assert_eq!(clients[0].write_secrets(write).await.unwrap_err().error.reason, "approval_needed");
}

#[tokio::test(flavor = "multi_thread")]
async fn proposal_survives_a_failover() {
    let mut team = Team::start(3).await;
    let id = propose(&team.ana, "db-second", "secret set shop/DB").await;
    team.ben.ok("proposal show").await;

    let leader = team.cluster.fleet.leader().await;
    team.cluster.fleet.kill(&leader);
    team.ben.ok(&format!("proposal approve {id} --yes --wait")).await;
    assert_eq!(team.read("DB").await, "db-second\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn proposal_survives_a_key_rotation_and_a_restore() {
    let mut team = Team::start(1).await;
    let rotated = propose(&team.ana, "db-second", "secret set shop/DB").await;
    let restored = propose(&team.ana, "8080", "secret set shop/PORT --plain").await;

    team.cluster.ok("key rotate kek --reseal").await;
    team.ben.ok(&format!("proposal approve {rotated} --yes --wait")).await;
    assert_eq!(team.read("DB").await, "db-second\n");

    let backup = team.cluster.dir.join("saved.cbsnap").display().to_string();
    team.cluster.ok(&format!("backup save {backup}")).await;
    restore_node(&mut team.cluster.fleet, "control-1", &[&backup]).await;
    team.ana.expect(4, "db-alone", "secret set shop/DB").await;
    team.ben.ok(&format!("proposal approve {restored} --yes --wait")).await;
    assert_eq!(team.read("DB PORT").await, "db-second\n8080\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_to_an_earlier_time_keeps_later_approvers_and_withdrawals() {
    let mut team = Team::start(1).await;
    let directory = team.cluster.dir.join("saved").display().to_string();
    std::fs::create_dir(&directory).unwrap();
    let [earlier, later] = [1, 2].map(|number| format!("{directory}/{number}.cbsnap"));
    team.cluster.add_person("cleo", &["reporter"]).await;
    team.cluster.ok(&format!("backup save {earlier}")).await;
    let at = runtime::date_in_millis(runtime::RealClock::wall_millis());

    team.approve_twice(&find_id(&team.cluster.ok("environment protect prod --approver ana,ben,cleo --propose").await))
        .await;
    team.approve_twice(&propose(&team.dev, "", "secret edit shop/DB --scope none").await).await;
    team.cluster.ok(&format!("backup save {later}")).await;

    restore_node(&mut team.cluster.fleet, "control-1", &[&directory, "--at", &at]).await;
    assert_contains(&team.ana.ok("environment list").await, &["ana, ben, cleo"]);
    assert_eq!(team.cluster.json("app show shop").await["passed"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn editor_proposes_and_the_dashboard_approves() {
    let team = Team::start(1).await;
    let Team { cluster, ana, ben, dev } = &team;
    let pages = cluster.sign_in_with(&dev.token).await;
    let path = format!("/accounts/{}/apps/worker/shop", cluster.account);
    let page = pages.get(&path).await.text();
    assert_contains(&page, &["Changes need approval", "name=\"propose\""]);

    let field = find_field(&page, "DB");
    let submit = async |base: &str| {
        let form = [
            (field.as_str(), "db-edited"),
            ("store", "shop"),
            ("propose", "yes"),
            ("note", "<b>né</b>"),
            ("base", base),
        ];
        pages.post(&format!("{path}/values"), &form).await
    };
    let review = submit("").await.text();
    assert_contains(&review, &["Propose 1 change"]);
    let saved = submit(&find_base(&review)).await;
    let id = &saved.header("location").unwrap().split_once("?id=").unwrap().1[..10];
    let plan = format!("/proposals?id={id}");
    assert!(!pages.get(&plan).await.text().contains("Approve the proposal"));

    for (approver, notice) in [(ana, "proposal-approved"), (ben, "proposal-applied")] {
        let pages = cluster.sign_in_with(&approver.token).await;
        assert_contains(&pages.get("/proposals").await.text(), &[&plan, "Pending"]);
        let shown = pages.get(&plan).await.text();
        assert_contains(&shown, &["Approve the proposal", "secret shop/DB", "&lt;b&gt;né"]);
        assert!(!shown.contains("db-edited"));
        let decided = pages.post("/proposals", &[("id", id), ("decision", "approve")]).await;
        assert_contains(decided.header("location").unwrap(), &[notice]);
    }
    assert_contains(&pages.get(&format!("{path}?view=history")).await.text(), &["dev, approved by ana, ben"]);
}
