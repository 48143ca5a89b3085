//! Rotates the passwords of real databases, starting from `docs/guides/rotate-database-passwords.md`.
#![allow(clippy::print_stdout, reason = "the number of connections is part of the result")]

mod readers;
mod recipes;
mod replicas;
mod retirement;

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Child, Stdio},
    time::Duration,
};

use serde_json::Value;
use tests::{
    clients::{Programs, Wrangler, installed},
    process::{Fleet, FleetOptions, Ports, binary, until, until_within},
    support::{
        api::text,
        manual::{find_block, find_commands},
        restores::{restore_node, restore_on_hold},
    },
};

const GUIDE: &str = include_str!("../../../docs/guides/rotate-database-passwords.md");
const RECIPES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/rotators");
const DATABASES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/clients/databases.sh");
const RUN: &str = "cinnabar rotator run --config rotator.toml";
const ROTATE: &str = "cinnabar secret rotate shop/DATABASE_URL";
const FETCH: &str = "cinnabar -q secret create default/SYNC$RANDOM --wait <<<value >&2; cinnabar get shop DATABASE_URL \
     --edge ../edge-1.sock --token-file token --raw -q";
const STEP_TIMEOUT: Duration = Duration::from_secs(180);
/// Repeatedly connects to the port in `$2` and alters a table. While the file `only` exists, it rejects every other
/// URL.
const SERVICE: &str = r#"echo "$DATABASE_URL" | tee -a urls >"$1.url"
[ ! -e only ] || cmp -s only "$1.url" || exit 1
while sleep 0.2; do
    psql "$DATABASE_URL?port=$2" \
        -qc "CREATE TABLE IF NOT EXISTS $1 (a int); ALTER TABLE $1 ALTER a DROP DEFAULT" 2>>errors
    case $? in 0) echo >>"$1.ok" ;; 1 | 2) echo "$1" >>failed ;; esac
done"#;
/// A recipe that kills the rotator before or after a step such as `create`, if the file `before-STEP` or `after-STEP`
/// exists.
const CRASHING_RECIPE: &str = r#"if rm "before-$3" 2>/dev/null; then kill -9 $PPID; exit 1; fi
"$@" || exit
if rm "after-$3" 2>/dev/null; then kill -9 $PPID; fi"#;

/// A child that gets SIGTERM on drop, so that it stops its own children.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ =
                rustix::process::kill_process(rustix::process::Pid::from_child(&self.0), rustix::process::Signal::TERM);
        }
        let _ = self.0.wait();
    }
}

struct Fixture {
    databases: Vec<Process>,
    /// The port at which `start_standby` listens, which scripts have as `$STANDBY`.
    standby_port: String,
    fleet: Fleet,
    programs: Programs,
    ports: Ports,
}

fn guide_step(label: &str) -> String {
    find_commands(GUIDE, label).join("\n").replace("@default", "@shop")
}

impl Fixture {
    /// Follows the guide up to the first rotation.
    async fn start(kind: &str, controls: usize, edges: usize) -> Self {
        let fleet = Fleet::start_with(controls, edges, FleetOptions { direct: true, ..Default::default() }).await;
        let mut ports = Ports::default();
        let [port, second, standby_port] = [(); 3].map(|()| ports.claim().unwrap().port().to_string());
        let home = fleet.dir().join("db");
        let postgres = installed("postgres");

        let path = format!(
            "{}/bin:{}:{}:{}/bin",
            home.display(),
            binary().parent().unwrap().display(),
            std::env::var("PATH").unwrap(),
            postgres.display()
        );
        let programs = Programs::new(&home, &fleet.credentials().0).without("CI").with(&[
            ("PATH", &path),
            ("OWN_PATH", &path),
            ("PORT", &port),
            ("SECOND", &second),
            ("STANDBY", &standby_port),
            ("CINNABAR_ACCOUNT", "shop"),
            ("PGPASSWORD", "admin"),
            ("POOLERS", &format!("127.0.0.1:{second}")),
            ("MYSQL_HOST", "127.0.0.1"),
            ("MYSQL_TCP_PORT", &port),
            ("MYSQL_PWD", "admin"),
            ("REDIS_NODES", &format!("127.0.0.1:{port} 127.0.0.1:{second}")),
            ("REDIS_USER", "rotator"),
            ("REDISCLI_AUTH", "admin"),
        ]);
        let mut fixture = Self { databases: Vec::new(), standby_port, fleet, programs, ports };

        fixture.start_database(".", &format!("{kind} $PORT $SECOND")).await;
        if kind.starts_with("postgres") {
            fixture.prepare_postgres().await;
        }

        // Adapt the guide's configuration to this cluster.
        let controls: Vec<_> =
            (1..=controls).map(|number| fixture.fleet.address(&format!("control-{number}")).to_string()).collect();
        let config = find_block(GUIDE, "toml")
            .replace("5432", &port)
            .replace("db.example.com", "127.0.0.1")
            .replace("secrets.example.com:7400", &controls.join("\", \""))
            .replace("/usr/share/cinnabar/rotators", RECIPES);
        fixture.write("rotator.toml", &format!("check_every = '1s'\n{config}"));
        fixture.write("service", SERVICE);

        // Create the app, and run the guide's first commands.
        fixture
            .run(&format!(
                "cinnabar context add test --control {} --ca ca.pem <<<{}",
                controls.join(","),
                fixture.fleet.credentials().1
            ))
            .await;
        fixture
            .run(
                "cp ca.pem rotator-ca.pem; cinnabar app create shop --from - \
                 <<<DATABASE_URL=postgres://shop:initial@127.0.0.1:$PORT/shop",
            )
            .await;
        fixture.run("umask 077; cinnabar consumer token create shop --wait --format json | jq -r .token >token").await;
        fixture.run(&guide_step("enable")).await;
        fixture
    }

    /// Runs `databases.sh` with these arguments.
    async fn start_database(&mut self, directory: &str, arguments: &str) {
        let postgres = installed("postgres");
        let clients = postgres.parent().unwrap();
        let log = format!("{directory}/database");
        fs::create_dir_all(self.home_path(directory)).unwrap();
        self.databases
            .push(self.spawn(&log, &format!("env -C {directory} bash {DATABASES:?} {clients:?} {arguments}")));

        let ready = self.home_path(directory).join("ready");
        until_within(STEP_TIMEOUT, "the database", async || {
            fs::metadata(&ready).map_err(|_| self.read(&format!("{log}.log")))
        })
        .await;
    }

    async fn start_standby(&mut self, kind: &str) {
        self.start_database("standby", &format!("{kind} $STANDBY $PORT standby")).await;
    }

    /// Takes the guide's first step, as an administrator who is no superuser.
    async fn prepare_postgres(&self) {
        let statements = find_block(GUIDE, "prepare");
        self.run(&format!("setsid -w dba psql -v ON_ERROR_STOP=1 <<'END'\n{statements}admin\nadmin\nEND")).await;
    }

    /// Replaces the value from before the first rotation.
    async fn set_original_value(&self, url: &str) {
        let enable = "cinnabar rotator enable shop/DATABASE_URL --every 30d --overlap 1s --quiet-period 2s";
        self.run(&format!(
            "cinnabar rotator disable shop/DATABASE_URL; printf %s {url} | cinnabar secret set shop/DATABASE_URL --wait
             {enable}"
        ))
        .await;
    }

    fn home_path(&self, name: &str) -> PathBuf {
        self.programs.home().join(name)
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.home_path(name)).unwrap_or_default()
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.home_path(name), content).unwrap();
    }

    fn set_recipe(&self, command: &[&str]) {
        let mut config: toml::Table = self.read("rotator.toml").parse().unwrap();
        config["rotate"][0]["command"] = command.to_vec().into();
        self.write("rotator.toml", &config.to_string());
    }

    fn spawn(&self, name: &str, command: &str) -> Process {
        Process(
            self.programs
                .command(Path::new("bash"))
                .args(["-c", &format!("exec {command} >>{name}.log 2>&1")])
                .stdin(Stdio::piped())
                .spawn()
                .unwrap(),
        )
    }

    async fn expect(&self, code: i32, script: &str) -> String {
        let run = self.programs.shell(&Wrangler::Old.call(), b"", &format!("PATH=$OWN_PATH\n{script}")).await;
        assert_eq!(run.code, code, "{script}: {run:?}\n{}", self.read("rotator.log"));
        if code == 0 { run.stdout } else { run.stderr }
    }

    async fn run(&self, script: &str) -> String {
        self.expect(0, script).await
    }

    async fn shorten_overlap(&self) {
        self.run("cinnabar rotator enable shop/DATABASE_URL --every 30d --overlap 1s --quiet-period 2s").await;
    }

    /// Waits until all old users are unused. Then retires them, instead of waiting for an interval.
    async fn retire_old_users(&self) {
        let group = until("the old users to be unused", async || {
            let group = self.fetch_group().await;
            let is_done = join_states(&group).split(' ').all(|state| state != "old");
            if is_done { Ok(group) } else { Err(format!("{group}\n{}", self.read("rotator.log"))) }
        })
        .await;

        for user in group["users"].as_array().unwrap() {
            if user["state"] == "locked" || user["state"] == "unused" {
                self.run(&format!("cinnabar rotator retire shop/DATABASE_URL {} --yes", user["name"])).await;
            }
        }
    }

    async fn start_service(&self, name: &str, edge: &str, options: &str, port: &str) -> Process {
        let service = self.spawn(
            name,
            &format!(
                "cinnabar exec shop --edge ../{edge}.sock --token-file token {options} -- sh service {name} {port}"
            ),
        );
        self.wait_for_connection(name).await;
        service
    }

    async fn wait_for_connection(&self, name: &str) {
        let count = || self.read(&format!("{name}.ok")).len();
        let describe = || self.read(&format!("{name}.log")) + &self.read("errors");
        let before = count();
        until("a connection", async || if count() > before + 1 { Ok(()) } else { Err(describe()) }).await;
    }

    async fn fetch_group(&self) -> Value {
        self.fleet.cli.ok(&["--format", "json", "rotator", "list"]).await.json()[0].take()
    }

    /// Waits until the users have these states, newest first, and the list mentions all of `reasons`.
    async fn wait_for_users(&self, states: &str, reasons: &[&str]) -> Value {
        until(states, async || {
            let group = self.fetch_group().await;
            let matches =
                join_states(&group) == states && reasons.iter().all(|reason| group.to_string().contains(reason));
            if matches { Ok(group) } else { Err(format!("{group}\n{}", self.read("rotator.log"))) }
        })
        .await
    }

    /// Asserts that only the current user can log in to the database, and returns its name.
    async fn assert_only_login(&self) -> String {
        let current = text(&self.wait_for_users("current", &[]).await["users"][0], "name");
        assert_eq!(
            self.run(r#"admin psql -Atc "SELECT rolname FROM pg_roles WHERE rolcanlogin AND rolvaliduntil IS NULL AND rolname ~ '^shop'""#)
                .await
                .trim(),
            current
        );
        current
    }

    fn assert_no_failed_connection(&self) {
        assert_eq!(self.read("failed"), "", "{}", self.read("errors").replace("already exists, skipping", ""));
    }

    /// Searches the files and logs of the database, the rotator and all nodes.
    async fn assert_no_password_is_stored(&self) {
        let search =
            "grep -oE '[0-9a-f]{40}' urls >found; grep -rlFf found -D skip .. --exclude={found,urls,'*.url'} || true";
        assert_eq!(self.run(search).await, "");
    }
}

fn join_states(group: &Value) -> String {
    group["users"].as_array().unwrap().iter().map(|user| text(user, "state")).collect::<Vec<_>>().join(" ")
}

#[tokio::test(flavor = "multi_thread")]
async fn rotator_keeps_database_users_still_in_use() {
    let mut fixture = Fixture::start("postgres", 1, 2).await;
    fixture.run(&guide_step("pause")).await;
    let _rotator = fixture.spawn("rotator", RUN);
    fixture.run(&guide_step("rotate")).await;
    // The overlap begins at the rotator's next check.
    until("the overlap", async || {
        let listed = fixture.run("cinnabar rotator list").await;
        if listed.contains("the overlap") { Ok(()) } else { Err(listed) }
    })
    .await;
    fixture.run(&guide_step("resume")).await;

    for command in [
        "secret set shop/DATABASE_URL <<<old",
        "secret copy shop/DATABASE_URL default/COPY",
        "secret copy shop/DATABASE_URL shop/COPY",
    ] {
        assert!(fixture.expect(5, &format!("cinnabar {command}")).await.contains("rotated automatically"));
    }

    fixture.run(&format!("{} && cinnabar secret create default/SYNC --wait <<<value", guide_step("retire"))).await;
    fixture.shorten_overlap().await;
    let old = fixture.assert_only_login().await;

    // A service under a plain `exec` and one on a frozen edge both still use the old password.
    let plain = fixture.start_service("plain", "edge-1", "", "$PORT").await;
    let behind = fixture.start_service("behind", "edge-2", "--on-change restart", "$PORT").await;
    fixture.fleet.freeze("edge-2");
    fixture.run(ROTATE).await;
    fixture.wait_for_users("current old", &["worker/shop on edge-1 (running)", "last session"]).await;
    assert!(!fixture.run("cinnabar doctor --all || true").await.contains(&old), "the services have time to switch");
    for name in ["plain", "behind"] {
        fixture.wait_for_connection(name).await;
    }

    fixture.fleet.thaw("edge-2");
    drop(plain);
    fixture.retire_old_users().await;
    let leaked = fixture.assert_only_login().await;

    fixture.expect(3, "cinnabar secret rollback shop/DATABASE_URL 2").await;
    fixture.wait_for_connection("behind").await;
    fixture.assert_no_failed_connection();
    assert_eq!(fixture.run(r#"psql "$(<behind.url)" -Atc 'SHOW search_path'"#).await.trim(), r#""a b", public"#);
    drop(behind);

    fixture.run(&guide_step("leaked")).await;
    assert_ne!(fixture.assert_only_login().await, leaked);
    assert!(fixture.run("cinnabar audit list --format json").await.contains(&format!("revoked {leaked}")));
    fixture.assert_no_password_is_stored().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn failed_recipe_leaves_the_secret_unchanged() {
    let fixture = Fixture::start("none", 1, 1).await;
    let once = format!("{ROTATE}; {RUN} --once");
    let get = "cinnabar -q secret set default/SYNC --wait <<<$RANDOM >&2; cinnabar exec shop --edge ../edge-1.sock \
         --token-file token -- printenv DATABASE_URL";
    fixture.run("mkdir keys; cinnabar secret create default/SYNC <<<value").await;

    // A failing recipe publishes nothing.
    fixture.set_recipe(&["sh", "-c", r#"[ $0 != create ] || { echo "bad $(cat) $PGPASSWORD" >&2; exit 1; }"#]);
    assert!(fixture.expect(1, &once).await.contains("bad *** admin") && fixture.run(get).await.contains("initial"));
    assert_eq!(fixture.fetch_group().await["problem"], "create failed (exit status: 1): see the rotator's log");
    assert!(fixture.run("cinnabar doctor --format json || true").await.contains("rotator_failed"));

    // A recipe can return its own value, such as an API key.
    fixture.set_recipe(&[
        "sh",
        "-c",
        "case $0 in create) echo key-$1 | tee keys/$1 ;; test) cmp - keys/$1 ;; list) ls keys ;; esac",
    ]);
    assert!(fixture.run(&format!("{once}; {get}")).await.contains(":key-shop_"));

    // A leak is reported during a rotation.
    let leak = format!("[ -e leaked ] || {{ touch leaked; {ROTATE} --leaked >&2; }}; ls keys");
    let verbs =
        format!(r#"create) [ "$ROTATOR_URGENT" ] && touch keys/$1 ;; list) {leak} ;; revoke) rm -f keys/$1 ;;"#);
    fixture.set_recipe(&["sh", "-c", &format!("case $0 in {verbs} esac")]);
    fixture.run(&once).await;

    // Without a recipe, the value is random.
    fixture.set_recipe(&[]);
    fixture.run("sed -i 's|postgres://.*/shop|{password}|' rotator.toml").await;
    assert_eq!(fixture.run(&format!("{once}; {get}")).await.trim().len(), 64);
    fixture.run("cinnabar rotator disable shop/DATABASE_URL; cinnabar secret set shop/DATABASE_URL <<<manual").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rotator_waits_for_holders_on_unreachable_edges() {
    let mut fixture = Fixture::start("none", 1, 1).await;
    fixture.set_recipe(&[]);
    fixture
        .run("sed -i 's|postgres://.*/shop|{password}|' rotator.toml; cinnabar rotator disable shop/DATABASE_URL")
        .await;

    let _service = fixture.spawn(
        "service",
        "cinnabar exec shop --edge ../edge-1.sock --token-file token -- sh -c 'echo up; exec sleep 600'",
    );
    until("the service", async || if fixture.read("service.log").contains("up") { Ok(()) } else { Err(String::new()) })
        .await;

    let enable = "cinnabar rotator enable shop/DATABASE_URL --every 30d --overlap 1s";
    fixture
        .run(&format!(
            "cinnabar secret set shop/DATABASE_URL <<<same-login; {enable} --deadline 15s; {ROTATE}; {RUN} --once"
        ))
        .await;
    fixture.wait_for_users("current old", &["worker/shop on edge-1 (running)"]).await;

    // The edge's last report takes more than 15 s to expire, so this also shows that the old user is kept beyond
    // `--deadline`.
    fixture.fleet.stop("edge-1").await;
    fixture.wait_for_users("current old", &["edge-1: no report for"]).await;

    fixture.run(&format!("{enable}; cinnabar node remove edge-1 --yes; {RUN} --once")).await;
    fixture.wait_for_users("current old", &[r#"["readers of the former node edge-1 (may still hold it)"]"#]).await;

    let _rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{enable} --deadline 1s")).await;
    fixture.wait_for_users("current", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_password_rotation_causes_no_failed_connections() {
    let mut fixture = Fixture::start("postgres", 3, 2).await;
    fixture.shorten_overlap().await;
    fixture.write("crash", CRASHING_RECIPE);
    fixture.set_recipe(&["sh", "crash", &format!("{RECIPES}/postgres"), "shop"]);
    fixture
        .run("cinnabar node label edge-1 canary=true; cinnabar rollout default shop --stages canary=true --soak 2s")
        .await;

    let _direct = fixture.start_service("direct", "edge-1", "--on-change restart", "$PORT").await;
    let _pooled = fixture.start_service("pooled", "edge-2", "--on-change restart", "$SECOND").await;
    let mut rotators = [(); 2].map(|()| fixture.spawn("rotator", RUN));
    let mut crashes = 0;

    let crash_points: Vec<_> = ["create", "test", "list", "lock", "revoke"]
        .into_iter()
        .flat_map(|verb| [format!("before-{verb}"), format!("after-{verb}")])
        .collect();
    for round in 0..20 {
        // The canary rejects the new user.
        if round == 14 {
            fixture.run("cp direct.url only").await;
            assert!(fixture.expect(1, &format!("{ROTATE} --wait")).await.contains("rolled back"));
            fixture.run("rm only").await;
        }

        if let Some(point) = crash_points.get(round) {
            fixture.write(point, "");
        }
        let group = fixture.fetch_group().await;
        if let Some(user) = group["users"].as_array().unwrap().iter().find(|user| user["state"] == "locked") {
            fixture.run(&format!("cinnabar rotator retire shop/DATABASE_URL {} --yes", user["name"])).await;
        }
        let before = group.to_string();
        fixture.run(ROTATE).await;

        // The leader fails during the rotation.
        if round == 11 {
            let leader = fixture.fleet.leader().await;
            fixture.fleet.kill(&leader);
            fixture.fleet.leader().await;
            fixture.fleet.start_node(&leader).await;
        }

        until("the rotation", async || {
            for rotator in &mut rotators {
                if rotator.0.try_wait().unwrap().is_some() {
                    // Avoid waiting the ten minutes after which a crashed attempt is replaced.
                    if join_states(&fixture.fetch_group().await).contains("pending") {
                        fixture.run(ROTATE).await;
                    }
                    *rotator = fixture.spawn("rotator", RUN);
                    crashes += 1;
                }
            }

            let group = fixture.fetch_group().await;
            let is_done =
                join_states(&group).starts_with("current") && !before.contains(&text(&group["users"][0], "name"));
            if is_done { Ok(()) } else { Err(format!("round {round}: {group}\n{}", fixture.read("rotator.log"))) }
        })
        .await;
    }

    assert_eq!(crashes, crash_points.len());
    fixture.retire_old_users().await;
    fixture.wait_for_users("current unmanaged", &[]).await;
    fixture.run(&guide_step("retire")).await;
    fixture.assert_only_login().await;

    for name in ["direct", "pooled"] {
        fixture.wait_for_connection(name).await;
        println!("{name}: {} connections", fixture.read(&format!("{name}.ok")).len());
    }
    fixture.assert_no_failed_connection();
    fixture.assert_no_password_is_stored().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_rotator_ignores_a_rehearsal_at_its_first_address() {
    let mut fixture = Fixture::start("postgres", 3, 1).await;
    fixture.shorten_overlap().await;
    let rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ROTATE} --wait; {}; cinnabar backup save backup", guide_step("retire"))).await;
    fixture.run(&format!("{ROTATE} --wait")).await;
    drop(rotator);

    // The held node knows only an earlier user, so a rotator that believed it would not retire the present one.
    let backup = fixture.home_path("backup").display().to_string();
    restore_on_hold(&mut fixture.fleet, "control-1", &[&backup]).await;
    let _rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ROTATE} --wait")).await;
    fixture.retire_old_users().await;
    fixture.assert_only_login().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_rotator_recovers_after_backups_are_restored() {
    let mut fixture = Fixture::start("postgres", 1, 1).await;
    fixture.shorten_overlap().await;
    let rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ROTATE} --wait; {}", guide_step("retire"))).await;
    fixture.assert_only_login().await;

    let service = fixture.start_service("web", "edge-1", "--on-change restart", "$PORT").await;
    fixture
        .run(&format!("cinnabar backup save backup; admin pg_dumpall --roles-only >roles.sql; {ROTATE} --wait"))
        .await;
    fixture.retire_old_users().await;
    let lost = fixture.assert_only_login().await;
    drop(rotator);

    // Restore a backup from before the last rotation. The edge has the password, but not the name of its user.
    let backup = fixture.home_path("backup").display().to_string();
    let plan = restore_node(&mut fixture.fleet, "control-1", &[&backup]).await.json();
    assert!(plan["to_check"].to_string().contains("is paused"), "{plan}");
    let ca = fixture.fleet.data("control-1").join("identity/ca.pem");
    fixture.run(&format!("cinnabar whoami; cp {ca:?} rotator-ca.pem; {}", guide_step("resume"))).await;

    let rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ROTATE} --wait")).await;
    fixture.retire_old_users().await;
    fixture.wait_for_users("current unmanaged", &[&lost]).await;
    until("the service to switch", async || {
        if fixture.read("web.url").contains(&lost) { Err(fixture.read("web.log")) } else { Ok(()) }
    })
    .await;

    fixture.run(&format!("cinnabar rotator retire shop/DATABASE_URL {lost} --yes")).await;
    let current = fixture.assert_only_login().await;
    fixture.wait_for_connection("web").await;
    fixture.assert_no_failed_connection();

    // Restore the database's roles. To the rotator, this is indistinguishable from a wrong database.
    drop(rotator);
    assert!(
        fixture
            .expect(1, &format!("admin psql -c 'DROP ROLE {current}' -f roles.sql; {RUN} --once"))
            .await
            .contains("--repair")
    );
    fixture.wait_for_users("current", &["database lacks"]).await;

    fixture.run(&format!("{RUN} --once --repair")).await;
    let _rotator = fixture.spawn("rotator", RUN);
    fixture.retire_old_users().await;
    assert_ne!(fixture.assert_only_login().await, current);
    fixture.wait_for_connection("web").await;
    drop(service);
}

/// Covers the database sessions of MySQL and Redis.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_rotator_closes_sessions_only_after_a_leak() {
    let mysql =
        ("mysql", "sh'o`p", r#"MYSQL_PWD=$password exec mysql --no-defaults -u "$user" shop -e "DO SLEEP($1)""#);
    let redis = (
        "redis",
        "~shop:* +@list",
        r#"REDISCLI_AUTH=$password exec redis-cli -e -p "$SECOND" --user "$user" BLPOP shop:a "$1""#,
    );

    for (kind, (recipe, role, connect)) in [("mysql", mysql), ("mariadb", mysql), ("redis", redis)] {
        let mut fixture = Fixture::start(kind, 1, 1).await;
        fixture.shorten_overlap().await;
        fixture.set_recipe(&[&format!("{RECIPES}/{recipe}"), role]);
        if kind == "redis" {
            fixture.run("sed -i 's|/shop\"|/0\"|' rotator.toml").await;
        }
        fixture.write("connect", &format!("IFS=:/@ read -r _ _ _ user password _ <urls\n{connect}"));

        let rotator = fixture.spawn("rotator", RUN);
        fixture
            .run(&format!(
                "{ROTATE} --wait; cinnabar exec shop --edge ../edge-1.sock --token-file token -- printenv \
                 DATABASE_URL >urls"
            ))
            .await;
        assert_eq!(fixture.run("bash connect 0.01 2>&1").await.trim(), "");

        let mut session = fixture.spawn("session", "bash connect 300");
        fixture.run(&format!("{ROTATE} --wait")).await;
        until("the session to be seen", async || {
            let group = fixture.fetch_group().await;
            let old_user = group["users"][1].to_string();
            if old_user.contains("open database sessions") { Ok(()) } else { Err(group.to_string()) }
        })
        .await;

        fixture.run(&format!("{ROTATE} --leaked --wait")).await;
        until("the session to close", async || session.0.try_wait().unwrap().ok_or_else(|| kind.to_owned())).await;
        fixture.run("(bash connect 0.01 2>&1 || true) | grep -E 'is locked|Access denied|WRONGPASS'").await;
        fixture.assert_no_password_is_stored().await;

        fixture.run("cinnabar exec shop --edge ../edge-1.sock --token-file token -- printenv DATABASE_URL >urls").await;
        if kind == "mariadb" {
            fixture
                .run(
                    "bash connect '0); CREATE TABLE t (a int); CREATE TRIGGER stamp BEFORE INSERT ON t FOR EACH \
                     ROW SET NEW.a = (1'",
                )
                .await;
            assert!(fixture.expect(1, &format!("{ROTATE} --wait")).await.contains("DEFINER=CURRENT_ROLE: stamp"));
        } else if kind == "redis" {
            drop(rotator);
            let stopped = fixture.ports.claim().unwrap();
            fixture.expect(1, &format!("{ROTATE} --leaked; REDIS_NODES=\"{stopped} $REDIS_NODES\" {RUN} --once")).await;
            fixture.run("(bash connect 0.01 2>&1 || true) | grep WRONGPASS").await;

            let _rotator = fixture.spawn("rotator", RUN);
            fixture.wait_for_users("current", &[]).await;
            fixture.run("cinnabar -q secret create default/SYNC --wait <<<value").await;
            fixture
                .run("cinnabar exec shop --edge ../edge-1.sock --token-file token -- printenv DATABASE_URL >urls")
                .await;

            fixture
                .run(r#"redis-cli -p "$SECOND" --user rotator ACL DELUSER "$(grep -oE 'shop_[0-9a-f]+' urls)""#)
                .await;
            fixture.wait_for_users("current", &["database lacks"]).await;
            assert!(
                fixture.run(&format!("ROTATOR_PREFIX=shop {RECIPES:?}/redis - list")).await.ends_with(" 0 partial\n")
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_rotator_reports_misconfiguration_and_outages() {
    let mut fixture = Fixture::start("postgres", 1, 1).await;
    fixture.expect(7, &format!("{ROTATE} --wait --timeout 2s")).await;

    // The URL names the wrong database.
    fixture.write(
        "typo.toml",
        &format!("recipe_timeout = '5s'\n{}", fixture.read("rotator.toml").replace("/shop\"", "/shpo\"")),
    );
    assert!(fixture.expect(1, "cinnabar rotator run --config typo.toml --once").await.contains("shpo"));

    assert!(
        fixture
            .expect(1, &format!("admin psql -c 'ALTER ROLE shop REPLICATION'; {ROTATE}; {RUN} --once"))
            .await
            .contains("REPLICATION")
    );

    fixture.run("admin psql -c 'ALTER ROLE shop NOREPLICATION'").await;
    fixture.run(&format!("{ROTATE}; {RUN} --once; {}; {RUN} --once", guide_step("retire"))).await;
    let leaked = fixture.assert_only_login().await;

    // A database replica is down.
    let stopped = fixture.ports.claim().unwrap();
    fixture.expect(1, &format!("{ROTATE} --leaked; REPLICAS={stopped} {RUN} --once")).await;
    assert_eq!(
        fixture.run(&format!("admin psql -Atc \"SELECT rolcanlogin FROM pg_roles WHERE rolname = '{leaked}'\"")).await,
        "f\n"
    );
    fixture.run(&format!("{RUN} --once")).await;

    // The rotator crashes during `--repair`.
    fixture
        .run(&format!("admin psql -c \"ALTER ROLE {} VALID UNTIL '2020-01-01'\"", fixture.assert_only_login().await))
        .await;
    fixture.write("crash", CRASHING_RECIPE);
    fixture.set_recipe(&["sh", "crash", &format!("{RECIPES}/postgres"), "shop"]);
    assert!(
        fixture
            .expect(1, &format!("touch before-create; {RUN} --once --repair || {RUN} --once"))
            .await
            .contains("still served")
    );

    // The store moves to another key domain while an edge is frozen.
    fixture.fleet.freeze("edge-1");
    fixture.run("cinnabar rotator enable shop/DATABASE_URL --every 30d --deadline 8d").await;
    fixture.run(&format!("{ROTATE}; {RUN} --once; cinnabar key domain create pay")).await;
    fixture.expect(7, "cinnabar store move shop --domain pay --yes --wait --timeout 10s").await;
    fixture.wait_for_users("current old", &["edge-1: no report"]).await;
}
