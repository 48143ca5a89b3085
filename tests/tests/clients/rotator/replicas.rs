//! Servers besides the rotator's own: those that a template names, and those that only the database knows.

use super::*;

/// Holds a session at the standby, with the URL in the file `urls`.
const SESSION: &str = r#"IFS=:/@ read -r _ _ _ user password _ <urls
case $1 in
    postgres) exec psql "$(<urls)" -c 'SELECT pg_sleep(300)' ;;
    redis) REDISCLI_AUTH=$password exec redis-cli -e -p "$STANDBY" --user "$user" -r 300 -i 1 LLEN shop:a ;;
    *) MYSQL_PWD=$password exec mysql --no-defaults -P "$STANDBY" -u "$user" shop -e 'DO SLEEP(300)' ;;
esac"#;

/// Rotates once, retires the original login, and then starts a standby of which the rotator is not told.
async fn start_with_standby(kind: &str) -> (Fixture, Process) {
    let mut fixture = Fixture::start(kind, 1, 1).await;
    fixture.shorten_overlap().await;
    fixture.run(r#"sed -i '/^prefix/a original_user = "shop"' rotator.toml"#).await;
    match kind {
        "postgres" => {}
        "redis" => {
            fixture.run("sed -i 's|/shop\"|/0\"|' rotator.toml").await;
            fixture.set_recipe(&[&format!("{RECIPES}/redis")]);
        }
        _ => {
            // MariaDB cannot replicate the usual role, whose name has a quote.
            fixture
                .run("root 'CREATE ROLE app; GRANT ALL ON shop.* TO app; GRANT app TO rotator WITH ADMIN OPTION'")
                .await;
            fixture.set_recipe(&[&format!("{RECIPES}/mysql"), "app"]);
        }
    }

    let rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ROTATE} --wait; {}", guide_step("retire"))).await;
    fixture.wait_for_users("current", &[]).await;
    fixture.start_standby(kind).await;
    (fixture, rotator)
}

/// `name` is what the primary calls the standby.
async fn rotate_with_standby(kind: &str, name: &str) {
    let (fixture, rotator) = start_with_standby(kind).await;
    let leak = guide_step("leaked");

    // An unseen standby stops locks, and keeps a leak response unfinished.
    fixture.wait_for_users("current", &["no user is locked", name]).await;
    assert!(fixture.run(&format!("{ROTATE} --wait 2>&1")).await.contains("IGNORED_REPLICAS"));
    fixture.wait_for_users("current old", &["a view of all servers"]).await;
    assert!(fixture.run("cinnabar doctor --format json || true").await.contains("rotator_failed"));
    let problem = fixture.expect(1, &leak).await;
    assert!(problem.contains("may still have sessions") && problem.contains(name), "{problem}");

    // Excluding it resolves both.
    drop(rotator);
    let rotator = fixture.spawn("rotator", &format!("env IGNORED_REPLICAS={name} {RUN}"));
    fixture.wait_for_users("current", &[r#""problem":null"#]).await;
    fixture.run(&format!("{ROTATE} --wait")).await;
    fixture.wait_for_users("current locked", &[]).await;

    // A standby that only the template names is watched.
    drop(rotator);
    fixture.run(r#"sed -i "/DATABASE_URL/s/:$PORT/:$STANDBY/" rotator.toml"#).await;
    let _rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{leak}; {FETCH} >urls")).await;
    fixture.write("session", SESSION);
    let mut session = fixture.spawn("session", &format!("bash session {kind}"));
    fixture.run(&format!("{ROTATE} --wait")).await;
    fixture.wait_for_users("current old", &["open database sessions", r#""problem":null"#]).await;

    // After a leak, its sessions are closed.
    assert!(session.0.try_wait().unwrap().is_none(), "{}", fixture.read("session.log"));
    fixture.run(&leak).await;
    until("the session to close", async || session.0.try_wait().unwrap().ok_or_else(String::new)).await;
    fixture.assert_no_password_is_stored().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_postgres_standby_is_watched_or_named() {
    rotate_with_standby("postgres", "walreceiver").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_mysql_replica_is_watched_or_named() {
    rotate_with_standby("mysql", "standby@127.0.0.1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_mariadb_replica_is_watched_or_named() {
    rotate_with_standby("mariadb", "standby@127.0.0.1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_redis_replica_is_watched_or_named() {
    rotate_with_standby("redis", "127.0.0.1").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_unseen_standby_fails_no_single_run_and_keeps_no_unpublished_user() {
    let (fixture, rotator) = start_with_standby("postgres").await;
    drop(rotator);
    let once = format!("{ROTATE}; {RUN} --once");
    assert!(fixture.run(&format!("{once} 2>&1")).await.contains("no user is locked"));

    // The new user fails its test, because the template names no database.
    fixture.run("sed -i 's|/shop\"|/missing\"|' rotator.toml").await;
    fixture.expect(1, &once).await;
    assert_eq!(join_states(&fixture.fetch_group().await), "current old");
}

/// Returns a command that runs the PostgreSQL recipe with these variables.
fn call_recipe(variables: &str, arguments: &str) -> String {
    format!(
        "PGHOST=127.0.0.1 PGPORT=$PORT PGUSER=rotator POOLERS= ROTATOR_PREFIX=shop {variables} {RECIPES:?}/postgres shop \
         {arguments}"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_postgres_names_each_server_that_it_does_not_watch() {
    let mut fixture = Fixture::start("postgres", 1, 1).await;
    let [cascade, stopped] = [(); 2].map(|()| fixture.ports.claim().unwrap());
    fixture.start_standby("postgres").await;
    fixture
        .start_database("cascade", &format!("postgres {} $STANDBY standby -c cluster_name=far", cascade.port()))
        .await;
    // A slot that nothing has ever used is no standby.
    fixture.run("admin psql -c \"SELECT pg_create_physical_replication_slot('unused')\"").await;

    let both = format!("REPLICAS='127.0.0.1:{} {cascade}'", fixture.standby_port);
    let cases = [
        (String::new(), "the standby walreceiver"),
        ("ROTATOR_SERVERS=127.0.0.1:$STANDBY".to_owned(), "the standby far"),
        ("REPLICAS=\"127.0.0.1:$STANDBY localhost:$STANDBY\"".to_owned(), "the standby far"),
        ("ROTATOR_SERVERS=127.0.0.1:$STANDBY IGNORED_REPLICAS=f*".to_owned(), ""),
        (format!("{both} ROTATOR_SERVERS=\"localhost:$PORT 127.0.0.1:$SECOND\""), ""),
        (format!("{both} ROTATOR_SERVERS={stopped}"), "cannot list the clients"),
        (format!("{both} ROTATOR_SERVERS={stopped} IGNORED_REPLICAS={stopped}"), ""),
        (format!("ROTATOR_SERVERS={stopped} ROTATOR_URGENT=1"), ""),
    ];
    for (variables, reason) in cases {
        until(&variables, async || {
            let printed = fixture.run(&call_recipe(&variables, "list 2>&1")).await;
            let reasons: Vec<_> = printed.lines().filter(|line| line.starts_with("unwatched: ")).collect();
            let matches = reasons.len() == usize::from(!reason.is_empty()) && printed.contains(reason);
            if matches { Ok(()) } else { Err(printed) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_postgres_revoke_passes_a_stopped_server_and_spares_another_database() {
    let mut fixture = Fixture::start("postgres", 1, 1).await;
    let [other, pooler, stopped] = [(); 3].map(|()| fixture.ports.claim().unwrap());
    fixture.start_standby("postgres").await;
    fixture.start_database("other", &format!("postgres {} {}", other.port(), pooler.port())).await;
    let role = "CREATE ROLE rotator LOGIN PASSWORD 'admin' IN ROLE pg_signal_backend";
    fixture.run(&format!("admin psql -p {} -c \"{role}\"", other.port())).await;

    let ports = [fixture.standby_port.clone(), other.port().to_string()];
    let _sessions = ports
        .each_ref()
        .map(|port| fixture.spawn("session", &format!("psql postgres://shop:initial@127.0.0.1:{port}/shop")));
    let count_sessions = format!(
        "for port in {}; do admin psql -p $port -Atc \"SELECT count(*) FROM pg_stat_activity WHERE usename = 'shop'\"; done",
        ports.join(" ")
    );
    until("the sessions", async || {
        let counts = fixture.run(&count_sessions).await;
        if counts == "1\n1\n" { Ok(()) } else { Err(counts) }
    })
    .await;

    let variables = format!("REPLICAS={stopped} ROTATOR_SERVERS=\"{other} 127.0.0.1:$STANDBY\"");
    let problem = fixture.expect(1, &call_recipe(&variables, "revoke shop")).await;
    assert!(problem.contains(&format!("{stopped} cannot be reached; {other} is in a value, but is not")), "{problem}");
    assert_eq!(fixture.run(&count_sessions).await, "0\n1\n");
}
