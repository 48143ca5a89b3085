//! `cinnabar apply`, against a real control node.

mod breakage;
mod callers;
mod files;
mod guides;
mod places;
mod properties;
mod races;
mod review;

use std::fs;

use access_file::{AccessFile, Plan, Removals};
use client::Client;
use runtime::RealClock;
use serde_json::{Value, json};
use tests::{
    clients::Signer,
    process::{Cli, Fleet, FleetOptions, Run},
    support::{fleet::text, restores::restore_node},
};

/// A cluster with the issuer `github` and the empty account `acme`.
struct Fixture {
    fleet: Fleet,
    client: Client,
    github: Signer,
}

impl Fixture {
    async fn start() -> Self {
        Self::start_with(0, FleetOptions::default()).await
    }

    async fn start_with(edges: usize, options: FleetOptions) -> Self {
        let fleet = Fleet::start_with(1, edges, options).await;
        let github = Signer::register(&fleet.cli, "github").await;
        fleet.cli.ok(&["account", "create", "acme"]).await;
        Self { client: fleet.operator().client, fleet, github }
    }

    /// Runs commands as the first operator, one for each line. Stdin holds a secret value.
    async fn operate(&self, commands: &str) -> String {
        let mut output = String::new();
        for command in commands.lines() {
            let run = self.fleet.cli.pipe(b"value", &Vec::from_iter(command.split_whitespace())).await;
            assert_eq!(run.code, 0, "{command}: {run:?}");
            output = run.stdout;
        }
        output
    }

    async fn apply(&self, code: i32, options: &str, file: &str) -> Run {
        apply_as(&self.fleet.cli, code, options, file).await
    }

    async fn export(&self) -> String {
        self.operate("-a acme apply --export").await
    }

    /// Returns a time for [`Self::restore_to`].
    async fn save_backup(&self) -> String {
        let dir = self.fleet.dir().join("saved");
        fs::create_dir(&dir).unwrap();
        self.operate(&format!("backup save {}/first.cbsnap", dir.display())).await;
        runtime::date_in_millis(RealClock::wall_millis())
    }

    /// Restores the saved backup with the withdrawals since then, and returns the take-over's plan.
    async fn restore_to(&mut self, time: &str) -> String {
        let dir = text(&self.fleet.dir().join("saved"));
        self.operate(&format!("backup save {dir}/last.cbsnap")).await;
        restore_node(&mut self.fleet, "control-1", &[&dir, "--at", time]).await.stdout
    }

    async fn plan(&self, file: &str) -> Plan {
        let file = AccessFile::parse("access.toml", file.as_bytes()).unwrap();
        Plan::compute(&self.client, &file, Removals::Prune, &[]).await.unwrap()
    }

    /// Returns a CLI with its own context, which has no token yet.
    async fn connect(&self, name: &str) -> Cli {
        let cli = Cli::new(self.fleet.dir(), &self.fleet.dir().join(format!("{name}.toml")));
        let address = self.fleet.address("control-1").to_string();
        let arguments = ["context", "add", name, "--control", &address, "--ca", "-", "--no-token"];
        let run = cli.pipe(self.fleet.credentials().0.as_bytes(), &arguments).await;
        assert_eq!(run.code, 0, "{run:?}");
        cli
    }

    /// Signs in with a new token. `options` are those of `token create`.
    async fn with_token(&self, name: &str, options: &str) -> Cli {
        let created: Value = self.operate(&format!("--format json token create {options}")).await.parse().unwrap();
        let cli = self.connect(name).await;
        assert_eq!(cli.pipe(created["token"].as_str().unwrap().as_bytes(), &["login"]).await.code, 0);
        cli
    }

    /// Signs in as a GitHub job of this repository.
    async fn log_in(&self, repository: &str) -> Cli {
        let audiences: Value = self.operate("--format json issuer audiences").await.parse().unwrap();
        let claims = json!({ "sub": "repo:acme/shop", "repository_id": repository });
        let token = self.github.sign(audiences["login"].as_str().unwrap(), &claims);

        let cli = self.connect(&format!("job-{repository}")).await;
        let run = cli.pipe(token.as_bytes(), &["login", "--oidc", "--id-token-file", "-"]).await;
        assert_eq!(run.code, 0, "{run:?}");
        cli
    }
}

async fn apply_as(cli: &Cli, code: i32, options: &str, file: &str) -> Run {
    let arguments = Vec::from_iter(["apply", "-f", "-"].into_iter().chain(options.split_whitespace()));
    let run = cli.pipe(file.as_bytes(), &arguments).await;
    assert_eq!(run.code, code, "{file}\n{}\n{}", run.stdout, run.stderr);
    run
}

/// Completes a file for `acme`. The body begins in line 3.
fn file_owning(pattern: &str, body: &str) -> String {
    format!("account = \"acme\"\nowns = [\"{pattern}\"]\n{body}\n[end]\n")
}

fn file(body: &str) -> String {
    file_owning("*", body)
}

#[track_caller]
fn assert_has(output: &str, expected: &[&str]) {
    for text in expected {
        assert!(output.contains(text), "no {text:?} in:\n{output}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dry_run_and_export_leave_an_empty_account_empty() {
    let fixture = Fixture::start().await;
    fixture.apply(8, "--dry-run --exit-code", &file("[apps.shop]")).await;
    assert_eq!(fixture.export().await, file(""));

    let quota: Value = fixture.operate("--format json -a acme account quota show").await.parse().unwrap();
    assert_eq!(quota["stores"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn app_can_read_what_the_file_binds_until_it_is_pruned() {
    let fixture = Fixture::start_with(1, FleetOptions::default()).await;
    let bound = file("[stores.shared]\n[apps.shop]\nbindings.DB = \"shared/DB\"\nneeds = [\"DB\"]");

    let first = fixture.apply(3, "", &bound).await;
    assert_has(&first.stdout, &["Waiting for a secret:\n  + binding DB of shop: shared/DB", "shop needs DB"]);
    fixture.operate("-a acme secret create shared/DB").await;
    let second = fixture.apply(0, "--wait", &bound).await;
    assert_has(&second.stdout, &["consumer shop will be able to read shared/DB"]);
    fixture.apply(0, "--dry-run --exit-code", &bound).await;

    let token = fixture.fleet.dir().join("shop.token").display().to_string();
    fixture.operate(&format!("-a acme consumer token create shop --out {token} --wait")).await;
    let socket = fixture.fleet.socket("edge-1").display().to_string();
    let get = ["get", "-a", "acme", "shop", "DB", "--raw", "--edge", &socket, "--token-file", &token];
    let unbound = file("[stores.shared]\n[apps.shop]");

    fixture.apply(0, "--wait", &unbound).await;
    assert_eq!(fixture.fleet.cli.ok(&get).await.stdout, "value");
    fixture.apply(0, "--wait --prune", &unbound).await;
    assert_ne!(fixture.fleet.cli.try_run(&get).await.code, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn problem_in_the_last_step_stops_the_first() {
    let fixture = Fixture::start().await;
    let before = fixture.export().await;
    let too_many = String::from_iter((0..11).map(|app| format!("[apps.shop-{app:02}]\n")));

    for (code, body, message) in [
        (5, &*too_many, "stdin:13: cannot add app shop-10"),
        (
            2,
            "[apps.a]\n[rules.\"github/a\"]\nconsumer = \"a\"\nclaims.ref = \"x\"",
            "stdin:4: cannot add rule github/a",
        ),
        (2, "[members.ana]\n[apps.a]\nreaders = [\"anna\"]", "stdin:5: there is no member anna: did you mean \"ana\"?"),
        (2, "[stores.shared]\n[apps.a]\nstores = [\"shard\"]", "stdin:5: this binding's store does not exist: did you"),
        (2, "[apps.a]\nscopes = []", "stdin:3: the new app a could not read its store"),
    ] {
        assert_has(&fixture.apply(code, "", &file(body)).await.stderr, &[message]);
        assert_eq!(fixture.export().await, before);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_ends_credentials_but_keeps_secrets() {
    let fixture = Fixture::start().await;
    let body = "[members.ana]\n[apps.empty]\nreaders = [\"ana\"]\n[apps.shop]\nroles.ana = \"admin\"\n\
         [rules.\"github/empty\"]\nconsumer = \"empty\"\nclaims.repository_id = 7";
    fixture.apply(0, "", &file(body)).await;
    fixture.operate("-a acme secret create shop/DB\n-a acme consumer token create empty").await;
    let before = fixture.export().await;

    let rest = file("[members.ana]");
    assert_has(&fixture.apply(0, "", &rest).await.stdout, &["Not in the file", "  app shop\n"]);
    assert_eq!(fixture.export().await, before);

    let plan = fixture.apply(8, "--prune", &rest).await.stdout;
    let ends = "- app empty\n      also ends: 1 token, 1 rule, 1 read grant\n";
    assert_has(
        &plan,
        &[ends, "- store empty", "the store shop is not in the file, but stays because it holds secrets"],
    );
    assert_eq!(fixture.export().await, file("\n[members.ana]\n\n[stores.shop]\n"));
    fixture.operate("-a acme secret show shop/DB").await;
    fixture.apply(8, "--prune --dry-run --exit-code", &rest).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_keeps_stores_with_rotated_or_deleted_secrets() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file("[apps.rotated]\n[apps.deleted]")).await;
    fixture
        .operate(
            "-a acme secret create rotated/USER
             -a acme rotator enable rotated/USER --every 30d
             -a acme secret create deleted/DB
             -a acme secret delete deleted/DB --force --yes",
        )
        .await;

    assert_has(&fixture.apply(8, "--prune", &file("")).await.stdout, &["- app rotated", "store rotated is not in"]);
    fixture.operate("-a acme secret undelete deleted/DB").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn app_listed_as_a_consumer_loses_its_settings() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file("[apps.shop]\nallow = [\"NODE_OPTIONS\"]")).await;

    let plain = file("[stores.shop]\n[consumers.shop]\nstores = [\"shop\"]");
    assert_has(&fixture.apply(0, "--prune", &plain).await.stdout, &["- allowed name NODE_OPTIONS of shop"]);
    fixture.apply(0, "--prune --dry-run --exit-code", &plain).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn store_id_is_not_taken_for_a_name() {
    let fixture = Fixture::start().await;
    let created: Value = fixture.operate("--format json -a acme store create prod").await.parse().unwrap();
    let id = created["id"].as_str().unwrap();

    let run = fixture.apply(2, "", &file_owning(id, &format!("[stores.{id}]\nscopes = []"))).await;
    assert_has(&run.stderr, &["this is the id of a store"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_binding_holds_back_only_its_consumers_removals() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file("[stores.shared]\n[apps.shop]\nstores = [\"shared\"]")).await;
    let before = fixture.export().await;
    fixture.apply(0, "", &file("[members.leaver]")).await;

    fixture.apply(3, "--prune", &file("[stores.shared]\n[apps.shop]\nbindings.DB = \"shared/TYPO\"")).await;
    assert_eq!(fixture.export().await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn file_prunes_only_what_it_owns() {
    let fixture = Fixture::start().await;
    let billing = "[members.billing-ops]\n[apps.billing]\nroles.billing-ops = \"admin\"\n\
         [rules.\"github/billing\"]\nconsumer = \"billing\"\nclaims.repository_id = 8";
    let billing = file_owning("billing*", billing);
    fixture.apply(0, "--prune", &billing).await;

    let shop = "[apps.shop]\nstores = [\"billing\"]\nroles.billing-ops = \"reporter\"";
    fixture.apply(0, "--prune", &file_owning("shop*", shop)).await;
    fixture.apply(0, "--prune --dry-run --exit-code", &billing).await;

    let stolen = "[apps.shop]\n[rules.\"github/billing\"]\nconsumer = \"shop\"\nclaims.repository_id = 8";
    assert_has(&fixture.apply(2, "", &file_owning("shop*", stolen)).await.stderr, &["does not own"]);

    fixture.apply(0, "--prune", &file_owning("shop*", "")).await;
    fixture.apply(0, "--prune --dry-run --exit-code", &billing).await;
    assert!(!fixture.export().await.contains("shop"));
}

#[tokio::test(flavor = "multi_thread")]
async fn prune_leaves_other_accounts_alone() {
    let fixture = Fixture::start().await;
    let ours: Value = fixture.operate("--format json account show acme").await.parse().unwrap();
    let twin: Value = fixture.operate("--format json account create other").await.parse().unwrap();
    let [ours, twin] = [&ours, &twin].map(|account| account["id"].as_str().unwrap());
    fixture
        .operate(&format!(
            "-a {twin} app create shop
             -a {twin} issuer rule create github/twin --claim repository_id=7 --consumer shop
             role grant both reporter@{twin}
             role grant both admin@{ours}
             issuer rule create github/both --claim repository_id=8 --member both
             role grant reads reporter@{twin}
             -a {twin} consumer grant create shop reads
             role grant reads admin@{ours}
             role revoke reads reporter@{twin}
             role grant only admin@{ours}"
        ))
        .await;

    let adopting = "[members.\"cluster:only\"]\n[members.\"cluster:both\"]\n[members.\"cluster:reads\"]";
    fixture.apply(0, "", &file(adopting).replace("acme", ours)).await;
    fixture.apply(0, "--prune", &file("[apps.shop]").replace("acme", ours)).await;
    assert_has(&fixture.operate("role list both").await, &["reporter"]);
    assert_has(&fixture.operate("issuer rule list").await, &["github/twin", "github/both"]);
    assert_has(&fixture.operate("role list reads").await, &["other/worker/shop"]);
    assert!(!fixture.operate("role list").await.contains("only"));
    assert!(!fixture.operate("role list both").await.contains("admin"));
}

#[tokio::test(flavor = "multi_thread")]
async fn export_adopts_an_account_that_was_built_by_hand() {
    let fixture = Fixture::start().await;
    fixture
        .operate(
            "key domain create eu
             -a acme store create 9-lives --domain eu
             -a acme app create shop --project shop
             -a acme app create container/shop --yes
             -a acme store create closed
             -a acme store edit closed --scope none
             -a acme secret create shop/USER
             -a acme secret create shop/GONE
             -a acme rotator enable shop/USER --every 45d --overlap 90m --window 22:00-02:00
             -a acme rollout default shop --stages 10%,50% --soak 90s --failures 2 --strict
             -a acme consumer create gateway/a.b
             -a acme consumer bind gateway/a.b --store 9-lives
             -a acme consumer bind shop --store shop --as $again
             -a acme consumer bind shop OLD=shop/GONE
             -a acme secret delete shop/GONE --force --yes
             -a acme role grant cluster:ana admin@acme/shop
             -a acme role grant o'\"neil\\ reporter@acme
             role grant ana deployer@acme/shop
             -a acme consumer grant create shop ana
             -a acme consumer grant create shop cluster:ana --expires-in 1h
             issuer rule create github/ana --claim repository_id=7 --claim /a.b/c=x* --member ana --logins-max 3",
        )
        .await;

    let exported = fixture.export().await;
    assert_has(&exported, &["domain = \"eu\"", "scopes = []", "\"account:cluster:ana\"", "\"cluster:ana\"", "$again"]);
    let plan = fixture.apply(0, "--prune --dry-run --exit-code", &exported).await;
    assert_has(&plan.stdout, &["has a temporary read grant on shop"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn other_spelling_of_the_same_setting_is_no_difference() {
    let fixture = Fixture::start().await;
    fixture.operate("-a acme store create db\n-a acme secret create db/USER").await;
    let spelled = file(
        "[stores.db]\nrollout.stages = [\"010%\"]\n\
         rotations = [{ secrets = [\"USER\"], every = \"720h\", window = \"mon,tue 2:00-04:00\" }]\n\
         [members.ci]\n[rules.\"github/ci\"]\nmember = \"ci\"\nclaims = { \"/repository_id\" = 7 }",
    );

    fixture.apply(0, "", &spelled).await;
    fixture.apply(0, "--prune --dry-run --exit-code", &spelled).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_cluster_member_can_be_a_reader() {
    let fixture = Fixture::start().await;
    let wanted = file("[members.\"cluster:ana\"]\nroles = \"reporter\"\n[apps.shop]\nreaders = [\"cluster:ana\"]");
    fixture.apply(0, "", &wanted).await;
    fixture.apply(0, "--prune --dry-run --exit-code", &wanted).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listed_reader_gets_a_lasting_grant_in_place_of_a_temporary_one() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file("[members.ana]\n[apps.shop]")).await;
    fixture.operate("-a acme consumer grant create shop ana --expires-in 1h").await;

    let plan = fixture.apply(0, "", &file("[members.ana]\n[apps.shop]\nreaders = [\"ana\"]")).await.stdout;
    assert_has(&plan, &["~ read grant on shop for ana\n      was: until", "member ana will be able to read shop"]);
    assert_has(&fixture.export().await, &["readers = [\"ana\"]"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_rule_ends_its_logins_and_does_not_return_with_a_restore() {
    let mut fixture = Fixture::start().await;
    let with_rule =
        |id| file(&format!("[members.ci]\n[rules.\"github/ci\"]\nmember = \"ci\"\nclaims.repository_id = {id}"));
    fixture.apply(0, "", &with_rule(7)).await;
    let saved = fixture.save_backup().await;
    let job = fixture.log_in("7").await;

    assert_has(&fixture.apply(0, "", &with_rule(8)).await.stdout, &["~ rule github/ci", "also ends: 1 login"]);
    job.expect(4, &["whoami"]).await;
    fixture.log_in("8").await;

    fixture.restore_to(&saved).await;
    assert_eq!(fixture.export().await, file("\n[members.ci]\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_keeps_an_undeleted_app_without_its_credentials() {
    let mut fixture = Fixture::start().await;
    let apps = "[members.ana]\n[stores.shared]\n[apps.gone]\n[apps.blog]\nreaders = [\"ana\"]";
    let rule = "[rules.\"github/blog\"]\nconsumer = \"blog\"\nclaims.repository_id = 7";
    fixture.apply(0, "", &file(&format!("{apps}\n{rule}"))).await;
    fixture.operate("-a acme consumer bind blog --store shared\n-a acme consumer token create blog").await;
    let saved = fixture.save_backup().await;

    fixture
        .operate("-a acme app delete blog --yes\n-a acme app delete blog --undo\n-a acme app delete gone --yes")
        .await;
    let report = fixture.restore_to(&saved).await;

    assert_has(&report, &["of worker/blog in acme", "rule github/blog", "read grant of ana", "of worker/gone in acme"]);
    assert_eq!(fixture.operate("--format json -a acme consumer token list blog").await.trim(), "[]");
    assert_has(&fixture.operate("-a acme consumer bindings blog").await, &["blog/*", "shared/*"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_gives_an_undeleted_app_only_the_bindings_that_came_back() {
    let in_acme = |commands: &str| format!("-a acme {}", commands.replace("; ", "\n-a acme "));
    let mut fixture = Fixture::start().await;
    let before = "store create prod; secret create prod/KEPT; secret create prod/LOST; \
        app create blog; app allow blog --variable NODE_OPTIONS; consumer bind blog prod/KEPT; \
        consumer bind blog prod/LOST; \
        app create shop; app delete shop --yes; consumer create shop; consumer bind shop prod/KEPT";
    fixture.operate(&in_acme(before)).await;
    let saved = fixture.save_backup().await;

    fixture.operate(&in_acme("app delete blog --yes; secret delete prod/LOST --yes")).await;
    let undone = fixture.fleet.cli.expect(1, &["-a", "acme", "app", "delete", "blog", "--undo"]).await;
    assert_has(&undone.stderr, &["blog is incomplete", "LOST"]);
    fixture.operate(&in_acme("consumer delete shop --yes; app delete shop --undo")).await;
    assert_has(&fixture.restore_to(&saved).await, &["binding LOST of worker/blog", "binding KEPT of worker/shop"]);

    let bindings = fixture.operate("-a acme consumer bindings").await;
    assert!(bindings.contains("prod/KEPT") && !bindings.contains("LOST") && !bindings.contains("shop"), "{bindings}");
    assert_has(&fixture.operate("-a acme --format json app show blog").await, &["NODE_OPTIONS"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn member_of_an_account_is_found_by_following_the_advice() {
    let fixture = Fixture::start().await;
    fixture.apply(0, "", &file("[members.ana]\nroles = \"reporter\"")).await;

    for line in ["token create --member ana", "role list ana", "role revoke ana reporter@acme"] {
        assert_has(&fixture.fleet.cli.expect(3, &Vec::from_iter(line.split(' '))).await.stderr, &["-a ACCOUNT"]);
        fixture.operate(&format!("-a acme {line}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_the_file() {
    let fixture = Fixture::start().await;
    let path = fixture.fleet.dir().join("empty.toml");
    fs::write(&path, "# nothing\n").unwrap();

    let run = fixture.fleet.cli.expect(2, &["apply", "--prune", "-f", path.to_str().unwrap()]).await;
    assert_has(&run.stderr, &["empty.toml: the file is empty"]);
    let run = fixture.apply(2, &format!("-a {}", Fleet::ACCOUNT), &file("")).await;
    assert_has(&run.stderr, &["stdin:1:", "names another account"]);
}
