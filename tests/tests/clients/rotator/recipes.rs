//! What the bundled recipes check before they publish a user, and keep true afterwards.

use super::*;

impl Fixture {
    fn set_template(&self, template: &str) {
        let mut config: toml::Table = self.read("rotator.toml").parse().unwrap();
        let port = config["rotate"][0]["env"]["PGPORT"].as_str().unwrap().to_owned();
        config["rotate"][0]["values"]["DATABASE_URL"] = template.replace("PORT", &port).into();
        config.insert("recipe_timeout".into(), "6s".into());
        self.write("rotator.toml", &config.to_string());
    }

    /// Rotates with each template, and expects this exit code and text.
    async fn try_templates(&self, cases: &[(&str, i32, &str)]) {
        for (template, code, message) in cases {
            self.set_template(template);
            let redirect = if *code == 0 { "2>&1" } else { "" };
            let printed = self.expect(*code, &format!("{ROTATE} >/dev/null; {RUN} --once {redirect}")).await;
            assert!(printed.contains(message), "{template}: {printed}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_postgres_tests_the_exact_value() {
    let fixture = Fixture::start("postgres", 1, 1).await;
    fixture
        .try_templates(&[
            ("postgres://{user}:{password}@127.0.0.1:PORT/shop?sslmode=require", 1, "does not support SSL"),
            ("postgres://{user}:{password}@127.0.0.1:PORT/shop?options=-cno_such=1", 1, "no_such"),
            ("jdbc:postgresql://127.0.0.1:PORT/shpo?user={user}&password={password}", 1, "shpo"),
            ("host=127.0.0.1 port=PORT user={user} password={password}x dbname=shop", 1, "authentication failed"),
            ("host=127.0.0.1 port=PORT user={user} password={password} dbname=shop TimeZone=UTC", 0, "TimeZone is not"),
            ("postgresql+psycopg://{user}:{password}@127.0.0.1:PORT/shop?schema=public", 0, "schema is not tested"),
            ("Host=127.0.0.1;Port=PORT;Username={user};Password={password}", 0, "only the login is tested"),
        ])
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_postgres_that_forgets_the_role_is_not_rotated() {
    let fixture = Fixture::start("postgres-16.4", 1, 1).await;
    let url = "postgres://{user}:{password}@127.0.0.1:PORT/shop";
    fixture.try_templates(&[(url, 1, "install PostgreSQL 14.15, 15.10, 16.6")]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_postgres_users_follow_their_owner() {
    let fixture = Fixture::start("postgres-17", 1, 1).await;
    let as_service = "cinnabar -q secret create default/SYNC$RANDOM --wait <<<value >&2
        psql \"$(cinnabar get shop DATABASE_URL --edge ../edge-1.sock --token-file token --raw -q)\" -qAt";
    fixture.run(&format!("{ROTATE}; {RUN} --once")).await;

    // Settings.
    fixture.run(&format!("{as_service} -c \"ALTER ROLE current_user SET statement_timeout = 5000\"")).await;
    fixture.run("admin psql -c 'ALTER ROLE shop IN DATABASE shop RESET search_path'").await;
    let shown =
        fixture.run(&format!("{RUN} --once >&2; {as_service} -c 'SHOW statement_timeout' -c 'SHOW search_path'")).await;
    assert_eq!(shown, "5s\n\"$user\", public\n");

    let count_changes = "grep -c 'statement: ALTER ROLE' database.log";
    assert_eq!(fixture.run(count_changes).await, fixture.run(&format!("{RUN} --once >&2; {count_changes}")).await);

    // Ownership.
    fixture.run(&format!("{as_service} -c 'SET ROLE NONE; CREATE TABLE orders ()'")).await;
    let problem = fixture.expect(1, &format!("{ROTATE}; {RUN} --once")).await;
    let repair = problem.trim().rsplit_once("in database shop, run ").unwrap().1;
    fixture.run(&format!("dba psql -c '{repair}'; {ROTATE}; {RUN} --once")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_postgres_app_moves_off_the_initial_user() {
    let fixture = Fixture::start("postgres-17", 1, 1).await;
    fixture.run("admin psql shop -c 'REASSIGN OWNED BY shop TO dba' -c 'DROP ROLE rotator, shop'").await;
    fixture.run("dba psql -c 'CREATE TABLE orders (id serial)'").await;
    fixture.set_original_value("postgres://dba:admin@127.0.0.1:$PORT/shop").await;

    fixture.run(&format!("dba psql -v ON_ERROR_STOP=1 <<'END'\n{}END", find_block(GUIDE, "owner"))).await;
    fixture.prepare_postgres().await;
    let _rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ROTATE} --wait; psql \"$({FETCH})\" -c 'ALTER TABLE orders ADD total int'")).await;

    fixture.run("cinnabar rotator retire shop/DATABASE_URL original-value --yes").await;
    fixture.assert_only_login().await;
    fixture.run("dba psql -c 'INSERT INTO orders DEFAULT VALUES'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_postgres_sample_outlasts_the_timeouts() {
    let fixture = Fixture::start("postgres-17", 1, 1).await;
    for name in ["statement_timeout", "transaction_timeout"] {
        fixture.run(&format!("dba psql -c 'ALTER ROLE rotator SET {name} = 400'")).await;
    }

    let environment = "PGHOST=127.0.0.1 PGPORT=$PORT PGUSER=rotator ROTATOR_PREFIX=shop ROTATOR_WATCH=2";
    assert!(fixture.run(&format!("{environment} {RECIPES:?}/postgres shop list")).await.ends_with("shop 0\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_postgres_problems_stop_rotation_but_not_a_leak_response() {
    let fixture = Fixture::start("postgres", 1, 1).await;
    let rotate = format!("{ROTATE}; {RUN} --once");
    fixture.run("admin psql -c 'CREATE ROLE tables ROLE shop' -c 'ALTER ROLE shop SET role = tables'").await;
    assert!(fixture.expect(1, &rotate).await.contains("shop acts as the role tables"));

    fixture.run(&format!("admin psql -c 'ALTER ROLE shop RESET role'; {rotate}")).await;
    let leaked = text(&fixture.fetch_group().await["users"][0], "name");
    fixture.run("admin psql -c 'ALTER ROLE shop SET log_min_duration_statement = 1000'").await;
    assert!(fixture.expect(1, &format!("{ROTATE} --leaked; {RUN} --once")).await.contains("GRANT SET"));
    assert!(!fixture.run("admin psql -Atc 'SELECT rolname FROM pg_roles'").await.contains(&leaked));

    // The original value is gone now, but its login's sessions are still shown.
    let _session = fixture.spawn("session", "psql postgres://shop:initial@127.0.0.1:$PORT/shop");
    let _rotator = fixture.spawn("rotator", RUN);
    fixture.wait_for_users("current unmanaged", &["last session"]).await;
    assert!(fixture.run(&format!("{} 2>&1", guide_step("retire"))).await.contains("last known session"));
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_retired_postgres_owner_loses_only_its_password() {
    let fixture = Fixture::start("postgres", 1, 1).await;
    let log_in = "psql postgres://shop:initial@127.0.0.1:$PORT/shop -c ''";
    let restore = "admin psql -c \"ALTER ROLE shop PASSWORD 'initial' VALID UNTIL 'infinity'\"";

    let warning = fixture.run(&format!("{ROTATE}; {RUN} --once; {} 2>&1; {RUN} --once", guide_step("retire"))).await;
    assert!(warning.contains("original-value is waiting for"), "{warning}");
    fixture.expect(2, log_in).await;
    assert_eq!(fixture.run("admin psql -Atc \"SELECT rolcanlogin FROM pg_roles WHERE rolname = 'shop'\"").await, "t\n");

    fixture.expect(2, &format!("{restore}; {RUN} --once; {log_in}")).await;
    fixture.run(&format!("cinnabar rotator keep shop/DATABASE_URL shop; {restore}; {RUN} --once; {log_in}")).await;
    fixture.wait_for_users("current kept", &[]).await;
    assert!(!fixture.run("cinnabar doctor --all --format json || true").await.contains("old_user_waiting"));
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_redis_tests_the_database_and_needs_a_file() {
    let mut fixture = Fixture::start("redis", 1, 1).await;
    fixture.set_recipe(&[&format!("{RECIPES}/redis"), "~shop:* +@read +@write"]);
    fixture
        .try_templates(&[
            ("redis://{user}:{password}@127.0.0.1:PORT/1", 1, "cannot select database 1"),
            ("rediss://{user}:{password}@127.0.0.1:PORT/0", 1, "test"),
            ("redis://{user}:{password}@127.0.0.1:PORT/0", 0, "published"),
        ])
        .await;

    let port = fixture.ports.claim().unwrap().port();
    let server = installed("databases").join("bin/redis-server");
    let _server =
        fixture.spawn("bare", &format!("{server:?} --bind 127.0.0.1 --port {port} --user rotator on '>admin' +@all"));
    until("Redis", async || if fixture.read("bare.log").contains("Ready") { Ok(()) } else { Err(String::new()) }).await;

    fixture.set_template(&format!("redis://{{user}}:{{password}}@127.0.0.1:{port}/0"));
    let reset = "cinnabar rotator disable shop/DATABASE_URL; cinnabar rotator enable shop/DATABASE_URL --every 30d";
    let rotate = format!("{reset}; {ROTATE}; REDIS_NODES=127.0.0.1:{port} {RUN} --once");
    assert!(fixture.expect(1, &rotate).await.contains("start it with a configuration file"));
    fixture.wait_for_users("current", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_mariadb_with_definers_stops_before_the_first_rotation() {
    let fixture = Fixture::start("mariadb", 1, 1).await;
    fixture.set_recipe(&[&format!("{RECIPES}/mysql"), "sh'o`p"]);
    fixture.run("MYSQL_PWD=initial mysql --no-defaults -u shop shop -e 'CREATE VIEW totals AS SELECT 1'").await;

    for change in ["", "sed -i '/^prefix/a original_user = \"shop\"' rotator.toml"] {
        let problem = fixture.expect(1, &format!("{change}\n{ROTATE}; {RUN} --once")).await;
        assert!(problem.contains("DEFINER=CURRENT_ROLE: totals"), "{problem}");
    }

    fixture.run("MYSQL_PWD=initial mysql --no-defaults -u shop shop -e 'DROP VIEW totals'").await;
    fixture
        .try_templates(&[
            ("mysql://{user}:{password}@127.0.0.1:PORT/shop?ssl-mode=REQUIRED", 1, "requires TLS"),
            ("mysql://{user}:{password}@127.0.0.1:PORT/shop?charset=utf8mb4", 0, "published"),
        ])
        .await;
}
