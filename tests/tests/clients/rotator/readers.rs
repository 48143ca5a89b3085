//! Runs every documented way to read a secret through rotations and rollouts. `readers.sh` has the services.
//!
//! Each row has its own app and database users, so that one service's sessions cannot protect another's user. In
//! PostgreSQL, an administrator who is no superuser creates them.

use std::{collections::BTreeMap, os::unix::process::CommandExt};

use rustix::process::{Pid, Signal, kill_process_group};

use super::*;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/readers.sh");
const OPTIONS: &str = "?options=-cshop.region%3Deu";
const SCHEDULE: &str = "--overlap 1s --quiet-period 15s";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Switch {
    Itself,
    /// The service keeps its value until the test restarts it.
    OnRestart,
    Never,
}

/// A reader and a kind of connection, as `readers.sh` names them.
type Row = (&'static str, &'static str, Switch);

const ALL_READERS: &[Row] = &[
    ("exec", "pool", Switch::OnRestart),
    ("supervised", "request", Switch::Itself),
    ("supervised", "transaction", Switch::Itself),
    ("forking", "request", Switch::OnRestart),
    ("render", "request", Switch::OnRestart),
    ("render", "pool", Switch::OnRestart),
    ("render-reload", "session", Switch::Itself),
    ("credential", "request", Switch::OnRestart),
    ("get", "session", Switch::OnRestart),
    ("get", "cron", Switch::OnRestart),
    ("curl", "transaction", Switch::OnRestart),
    ("vault", "pool", Switch::OnRestart),
    ("replicas", "request", Switch::OnRestart),
    ("get", "standby", Switch::OnRestart),
    ("supervised", "options", Switch::Itself),
    ("get", "request", Switch::Never),
];

const CENTRAL_READERS: &[Row] = &[
    ("supervised", "request", Switch::Itself),
    ("exec", "pool", Switch::OnRestart),
    ("render", "request", Switch::OnRestart),
    ("get", "cron", Switch::OnRestart),
    ("get", "request", Switch::Never),
];

/// A service and everything that it has started.
struct Service(Child);

impl Drop for Service {
    fn drop(&mut self) {
        // After SIGTERM, a loop in the script could start another process.
        let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
        let _ = self.0.wait();
    }
}

struct App {
    name: String,
    reader: &'static str,
    connection: &'static str,
    service: Option<Service>,
}

impl App {
    fn new(number: usize, reader: &'static str, connection: &'static str) -> Self {
        // These connections need a URL of their own, which `adapt_url` chooses by the app's name.
        let label = if ["standby", "options"].contains(&connection) { connection } else { reader };
        Self { name: format!("{}{number}", label.replace('-', "")), reader, connection, service: None }
    }

    fn restart(&mut self, fixture: &Fixture) {
        self.service = None;
        let Self { name, reader, connection, .. } = &*self;
        let script = format!("exec bash {SCRIPT:?} {reader} {connection} {name} >>{name}.log 2>&1");
        let mut command = fixture.programs.command(Path::new("bash"));
        self.service =
            Some(Service(command.args(["-c", &script]).stdin(Stdio::null()).process_group(0).spawn().unwrap()));
    }
}

/// Turns the primary's plain URL into the one that this app uses.
fn adapt_url(fixture: &Fixture, app: &str, url: &str) -> String {
    if app.starts_with("standby") {
        format!("{}:{}/shop", url.rsplit_once(':').unwrap().0, fixture.standby_port)
    } else if app.starts_with("options") {
        format!("{url}{OPTIONS}")
    } else {
        url.to_owned()
    }
}

/// Starts a database and two edges, of which `edge-1` has every listener. Each app gets a database user and a token.
async fn start_fleet(kind: &str, apps: &[&str]) -> Fixture {
    let mut fixture = Fixture::start(if kind == "postgres" { "postgres-17" } else { kind }, 1, 2).await;
    fixture.run("cinnabar rotator disable shop/DATABASE_URL; cinnabar account quota set --stores 30").await;

    if apps.iter().any(|app| app.starts_with("standby")) {
        fixture.start_standby("postgres-17").await;
    }

    for app in apps {
        let (add_user, url) = match kind {
            "postgres" => (
                format!(
                    "dba psql -c \"CREATE ROLE {app} LOGIN PASSWORD 'initial'; GRANT {app} TO rotator WITH ADMIN OPTION\""
                ),
                adapt_url(&fixture, app, &format!("postgres://{app}:initial@127.0.0.1:$PORT/shop")),
            ),
            "redis" => (
                format!(
                    "for port in $PORT $SECOND; do \
                     redis-cli -p $port --user rotator ACL SETUSER {app} on '>initial' '~shop:*' +@list +select; done"
                ),
                format!("redis://{app}:initial@127.0.0.1:$PORT/1"),
            ),
            _ => (
                format!(
                    "env -u MYSQL_PWD -u MYSQL_HOST mysql --no-defaults -S socket -u root -e \"CREATE USER {app} IDENTIFIED \
                     BY 'initial'; GRANT ALL ON shop.* TO {app}\""
                ),
                format!("mysql://{app}:initial@127.0.0.1:$PORT/shop"),
            ),
        };
        fixture
            .run(&format!(
                "{add_user}; cinnabar app create {app} --from - <<<DATABASE_URL={url}
                 umask 077; cinnabar consumer token create {app} --wait --format json | jq -r .token >{app}.token"
            ))
            .await;
    }

    let vault = fixture.ports.claim().unwrap();
    let mut config: toml::Table = fs::read_to_string(fixture.fleet.config("edge-1")).unwrap().parse().unwrap();
    let socket = fixture.home_path("credentials.sock").display().to_string();
    let listen = config["listen"].as_table_mut().unwrap();
    listen.insert("vault".into(), vault.to_string().into());
    listen.insert("credentials".into(), toml::Table::from_iter([("path".into(), socket.into())]).into());
    let account = fixture.run(r#"cinnabar account list --format json | jq '.[] | select(.name == "shop").id'"#).await;
    let units: String = apps
        .iter()
        .map(|app| format!("[[unit]]\nname = '{app}.service'\naccount = {account}consumer = 'worker/{app}'\n"))
        .collect();

    fixture.fleet.stop("edge-1").await;
    fs::write(fixture.fleet.config("edge-1"), format!("{config}\n{units}")).unwrap();
    fixture.fleet.start_node("edge-1").await;

    fixture.programs = fixture.programs.with(&[
        ("KIND", kind),
        ("EDGE_URL", &format!("https://{}", fixture.fleet.address("edge-1"))),
        ("VAULT_ADDR", &format!("https://{vault}")),
        ("PYTHONPATH", &installed("python-hvac").display().to_string()),
    ]);
    fixture
}

/// Gives each app a copy of the guide's group, and enables its rotation.
async fn enable_rotations(fixture: &Fixture, kind: &str, apps: &[&str]) {
    let mut config: toml::Table = fixture.read("rotator.toml").parse().unwrap();
    let guide = config["rotate"][0].clone();
    let url = guide["values"]["DATABASE_URL"].as_str().unwrap();

    let groups = apps.iter().map(|app| {
        let (url, command) = match kind {
            "postgres" => (adapt_url(fixture, app, url), vec![format!("{RECIPES}/postgres"), (*app).to_owned()]),
            "redis" => (url.replace("postgres", "redis").replace("/shop", "/1"), vec![format!("{RECIPES}/redis")]),
            _ => (url.replace("postgres", "mysql"), vec![format!("{RECIPES}/mysql"), "sh'o`p".to_owned()]),
        };

        let mut group = guide.as_table().unwrap().clone();
        group.extend(["store", "prefix", "original_user"].map(|key| (key.to_owned(), (*app).into())));
        group["values"]["DATABASE_URL"] = url.into();
        group["command"] = command.into();
        if !app.starts_with("standby") {
            group["env"].as_table_mut().unwrap().insert("IGNORED_REPLICAS".into(), "walreceiver".into());
        }
        group
    });
    config["rotate"] = groups.collect::<Vec<_>>().into();
    config["check_every"] = "5s".into();
    fixture.write("rotator.toml", &config.to_string());

    fixture.run("rm rotator.token; cinnabar token create all --grant rotator@shop --out rotator.token").await;
    run_for_each(fixture, apps, &format!("cinnabar rotator enable $app/DATABASE_URL --every 30d {SCHEDULE}")).await;
}

async fn run_for_each(fixture: &Fixture, apps: &[&str], command: &str) {
    fixture.run(&format!("for app in {}; do {command}; done", apps.join(" "))).await;
}

/// Waits until `expect` accepts every app's group.
async fn wait_for_states(fixture: &Fixture, what: &str, expect: impl Fn(&str, &Value) -> bool) {
    until_within(STEP_TIMEOUT, what, async || {
        fixture.assert_no_failed_connection();

        let groups = fixture.fleet.cli.ok(&["--format", "json", "rotator", "list"]).await.json();
        match groups.as_array().unwrap().iter().find(|group| !expect(&text(group, "store"), group)) {
            Some(group) => Err(format!("{group}\n{}", fixture.read("rotator.log"))),
            None => Ok(()),
        }
    })
    .await;
}

/// Returns the findings on which `CinnabarRotationUnfinished` fires.
async fn list_alerts(fixture: &Fixture) -> String {
    let select = r#".. | objects | select(.kind == "rotator_failed" or .kind == "old_user_waiting")"#;
    fixture.run(&format!("(cinnabar doctor --all --format json || true) | jq -c '{select}'")).await
}

fn count_state(group: &Value, state: &str) -> usize {
    join_states(group).split(' ').filter(|found| *found == state).count()
}

async fn rotate_three_times(kind: &str, rows: &[Row]) {
    let mut apps: Vec<_> = rows.iter().enumerate().map(|(number, row)| App::new(number, row.0, row.1)).collect();
    let switches: BTreeMap<_, _> = apps.iter().zip(rows).map(|(app, row)| (app.name.clone(), row.2)).collect();
    let mut names: Vec<_> = switches.keys().map(String::as_str).collect();
    // An app without a service shows when a user that nobody uses is locked.
    names.push("idle");
    let switch_of = |app: &str| switches.get(app).copied().unwrap_or(Switch::Itself);
    let stubborn = *names.iter().find(|app| switch_of(app) == Switch::Never).unwrap();
    let switching: Vec<_> = names.iter().copied().filter(|app| *app != stubborn).collect();

    let mut fixture = start_fleet(kind, &names).await;
    enable_rotations(&fixture, kind, &names).await;
    fixture.fleet.kill("edge-2");
    let _rotator = fixture.spawn("rotator", RUN);
    for app in &mut apps {
        app.restart(&fixture);
    }

    for round in 1..=3 {
        for app in &apps {
            fixture.wait_for_connection(&app.name).await;
        }
        run_for_each(&fixture, &switching, "cinnabar secret rotate $app/DATABASE_URL").await;
        if round == 1 {
            fixture.run(&format!("cinnabar secret rotate {stubborn}/DATABASE_URL")).await;
        }

        // Only the users of services that have switched become unused.
        let unused = |group: &Value| count_state(group, "locked") + count_state(group, "unused");
        let expected_unused = if round == 1 { 1 } else { round - 1 };
        wait_for_states(&fixture, "the users of switched services to be locked", |app, group| match switch_of(app) {
            Switch::Itself => unused(group) == expected_unused,
            Switch::OnRestart | Switch::Never => count_state(group, "old") == 1,
        })
        .await;

        if round == 2 {
            fixture.fleet.kill("edge-1");
            fixture.fleet.start_node("edge-1").await;
        }
        if round > 1 {
            assert_eq!(list_alerts(&fixture).await, "");
        }

        for app in apps.iter_mut().filter(|app| switch_of(&app.name) == Switch::OnRestart) {
            fixture.wait_for_connection(&app.name).await;
            app.restart(&fixture);
        }
        wait_for_states(&fixture, "the other users to be locked", |app, group| {
            app == stubborn || unused(group) == expected_unused
        })
        .await;

        // The guide's last step.
        if round == 1 {
            run_for_each(&fixture, &switching, "cinnabar rotator retire $app/DATABASE_URL $app --yes").await;
            wait_for_states(&fixture, "the original logins to go", |app, group| {
                app == stubborn || join_states(group) == "current"
            })
            .await;
        }
        assert_eq!(list_alerts(&fixture).await, "");
    }

    // Let the shortest interval pass. The closed window prevents further rotations.
    let schedule = format!(r#"--every 1m {SCHEDULE} --window "$(date -ud '+3 days' +%a) 00:00-01:00""#);
    run_for_each(&fixture, &names, &format!("cinnabar rotator enable $app/DATABASE_URL {schedule}")).await;
    wait_for_states(&fixture, "the old users to go", |app, group| app == stubborn || join_states(group) == "current")
        .await;

    let alerts = until("the alert", async || {
        let alerts = list_alerts(&fixture).await;
        if alerts.is_empty() { Err(String::new()) } else { Ok(alerts) }
    })
    .await;
    assert!(alerts.contains(stubborn) && switching.iter().all(|app| !alerts.contains(app)), "{alerts}");

    // Of all values that a service has used, only its last one still works.
    for app in &apps {
        fixture.wait_for_connection(&app.name).await;
        let App { name, .. } = app;
        let count_working = format!(
            "grep -E '//{name}[_:]' urls | sort -u | while read -r url; do \
             if DATABASE_URL=$url bash {SCRIPT:?} try request {name} 2>/dev/null; then echo works; else echo gone; fi; done | sort"
        );
        let expected = if name == stubborn { "works\n" } else { "gone\ngone\ngone\nworks\n" };
        assert_eq!(fixture.run(&count_working).await, expected, "{name}");
        println!("{name}, {}: {} connections", app.connection, fixture.read(&format!("{name}.ok")).len());
    }
    fixture.assert_no_failed_connection();
    fixture.assert_no_password_is_stored().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: an edge gives credentials only to root, as which systemd runs"]
async fn heavy_postgres_rotation_fails_no_connection_of_any_reader() {
    rotate_three_times("postgres", ALL_READERS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_redis_rotation_fails_no_connection() {
    rotate_three_times("redis", CENTRAL_READERS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_mysql_rotation_fails_no_connection() {
    rotate_three_times("mysql", CENTRAL_READERS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_mariadb_rotation_fails_no_connection() {
    rotate_three_times("mariadb", CENTRAL_READERS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_template_that_loses_an_option_is_reported_and_keeps_the_old_user() {
    let fixture = Fixture::start("postgres", 1, 1).await;
    fixture.set_original_value(&format!("postgres://shop:initial@127.0.0.1:$PORT/shop{OPTIONS}")).await;
    fixture.write("check", r#"psql "$DATABASE_URL" -qc 'SHOW shop.region' -c 'SELECT pg_sleep(0.2)' -v ON_ERROR_STOP=1 && echo >>check.ok"#);
    let _rotator = fixture.spawn("rotator", RUN);
    let _service = fixture.spawn(
        "service",
        "cinnabar exec shop --edge ../edge-1.sock --token-file token --on-change restart --spread 0s --check 'sh check' \
         -- sleep 600",
    );
    until("the check to pass", async || {
        fs::metadata(fixture.home_path("check.ok")).map_err(|_| fixture.read("service.log"))
    })
    .await;

    // Only a person who may read the secret learns what differs.
    fixture
        .run(
            "cinnabar role grant ana@example.com admin@shop; cinnabar consumer grant create shop ana@example.com
             cinnabar token create --member ana@example.com --use-read-grants --expires-in 1d --out ana.token",
        )
        .await;
    let log_in = format!(
        "export CINNABAR_CONFIG=$PWD/ana.toml CINNABAR_EDGE=../edge-1.sock
         cinnabar context add ana --control {} --ca ca.pem <ana.token",
        fixture.fleet.address("control-1")
    );
    let printed = fixture.run(&format!("{log_in}; {ROTATE} --wait 2>&1")).await;
    assert!(printed.contains("differs in: the option options") && printed.contains("secret rollback"), "{printed}");

    let select = r#".. | objects | select(.kind == "reader_failing")"#;
    until_within(STEP_TIMEOUT, "doctor to name the service", async || {
        let findings = fixture.run(&format!("(cinnabar doctor --all --format json || true) | jq -c '{select}'")).await;
        if findings.contains("shop") { Ok(()) } else { Err(fixture.read("service.log")) }
    })
    .await;

    // The check has failed for longer than the overlap and the quiet period.
    fixture.wait_for_users("current old unmanaged", &["health check"]).await;
}

/// The state and a part of the reason that a rollout reaches.
type Outcome = (&'static str, &'static str);

const HEALTHY: Outcome = ("promoted", "all stages were healthy");
const UNTRIED: Outcome = ("promoted", "untried by");
const EXITS_EARLY: Outcome = ("failed", "exited early");
const FAILS_CHECK: Outcome = ("failed", "the health check keeps failing");
const NO_EVIDENCE: Outcome = ("waiting", "too soon to give evidence");

/// A reader, the plan's options, how the reader switches, and the outcomes for a good and a bad value.
const ROLLOUTS: &[(&str, &str, Switch, Outcome, Outcome)] = &[
    ("exec", "", Switch::OnRestart, HEALTHY, EXITS_EARLY),
    ("supervised", "--strict", Switch::Itself, HEALTHY, ("failed", "exited with code 1")),
    ("probed", "", Switch::Itself, HEALTHY, EXITS_EARLY),
    ("checked", "", Switch::Itself, HEALTHY, FAILS_CHECK),
    ("forking", "", Switch::OnRestart, NO_EVIDENCE, NO_EVIDENCE),
    ("replicas", "", Switch::OnRestart, NO_EVIDENCE, NO_EVIDENCE),
    ("render", "", Switch::Itself, UNTRIED, UNTRIED),
    ("render", "--strict", Switch::Itself, ("waiting", "only written"), ("waiting", "only written")),
    ("render-reload", "--strict", Switch::Itself, HEALTHY, ("failed", "bash failed")),
    ("render-check", "--strict", Switch::Itself, HEALTHY, FAILS_CHECK),
    // These readers are unmarked, so a read is their evidence unless they report a failure.
    ("credential", "", Switch::OnRestart, HEALTHY, HEALTHY),
    ("get", "", Switch::OnRestart, HEALTHY, HEALTHY),
    ("curl", "", Switch::OnRestart, HEALTHY, HEALTHY),
    ("vault", "", Switch::OnRestart, HEALTHY, HEALTHY),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root: an edge gives credentials only to root, as which systemd runs"]
async fn heavy_rollout_claims_only_what_each_reader_shows() {
    let mut apps: Vec<_> =
        ROLLOUTS.iter().enumerate().map(|(number, row)| App::new(number, row.0, "request")).collect();
    let names: Vec<_> = apps.iter().map(|app| app.name.clone()).collect();
    let fixture = start_fleet("postgres", &names.iter().map(String::as_str).collect::<Vec<_>>()).await;
    fixture.run("cinnabar node label edge-1 canary=true").await;
    for app in &mut apps {
        app.restart(&fixture);
    }

    for is_good in [true, false] {
        // The services must have run for longer than the soak time.
        let clock = &apps[0].name;
        for _ in 0..5 {
            fixture.wait_for_connection(clock).await;
        }

        for (app, (_, options, switch, ..)) in apps.iter_mut().zip(ROLLOUTS) {
            let name = &app.name;
            let url = format!(
                "postgres://{name}:{}@127.0.0.1:$PORT/shop?application_name=new",
                if is_good { "initial" } else { "typo" }
            );
            fixture
                .run(&format!(
                    "cinnabar rollout default {name} --stages canary=true --soak 8s {options}
                     printf %s {url} | cinnabar secret set {name}/DATABASE_URL
                     cinnabar secret create default/SYNC_{name}_{is_good} --wait <<<value"
                ))
                .await;
            if *switch == Switch::OnRestart {
                app.restart(&fixture);
            }
        }

        for (app, (.., good, bad)) in apps.iter().zip(ROLLOUTS) {
            let (state, reason) = if is_good { good } else { bad };
            until(&format!("the rollout of {} to be {state}: {reason}", app.name), async || {
                let shown =
                    fixture.run(&format!("cinnabar rollout show {}/DATABASE_URL --format json", app.name)).await;
                let rollout: Value = serde_json::from_str(&shown).unwrap();
                let matches = rollout["state"] == *state && text(&rollout, "reason").contains(reason);
                if matches { Ok(()) } else { Err(format!("{rollout}\n{}", fixture.read(&format!("{}.log", app.name)))) }
            })
            .await;
        }
        if is_good {
            fixture.assert_no_failed_connection();
        }
    }
}
