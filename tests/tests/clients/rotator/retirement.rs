//! Locks, and the ways to undo them.

use wire::v1::{self, change_rotator_request::Change};

use super::*;

const ENABLE: &str = "cinnabar rotator enable shop/DATABASE_URL --every 30d --overlap 1s --quiet-period 3s";

/// Rotates once with a running rotator, and retires the original login.
async fn start_rotated() -> (Fixture, Process) {
    let fixture = Fixture::start("postgres", 1, 1).await;
    let rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ENABLE}; {ROTATE} --wait; {}", guide_step("retire"))).await;
    fixture.assert_only_login().await;
    (fixture, rotator)
}

#[tokio::test(flavor = "multi_thread")]
async fn user_of_a_rare_job_is_locked_and_can_be_unlocked() {
    let (fixture, _rotator) = start_rotated().await;
    let job = r#"psql "$(<job.url)" -c ''"#;
    fixture.run(&format!("{FETCH} >job.url; {ROTATE} --wait; {FETCH} >service.url")).await;
    let service = fixture.spawn("service", r#"psql "$(<service.url)""#);
    let old = text(&fixture.wait_for_users("current locked", &["one more interval"]).await["users"][1], "name");
    assert!(fixture.expect(2, job).await.contains("not permitted to log in"));
    assert!(!fixture.run("cinnabar doctor --all --format json || true").await.contains("old_user_waiting"));

    // Each command returns only when the user can log in.
    drop(service);
    fixture.run(&format!("cinnabar secret rollback shop/DATABASE_URL 2; {job}")).await;
    let service = fixture.spawn("service", r#"psql "$(<job.url)""#);
    let newer = text(&fixture.wait_for_users("locked current", &[]).await["users"][0], "name");
    drop(service);
    fixture.run(&format!("cinnabar rotator keep shop/DATABASE_URL {newer}")).await;
    let can_log_in = format!("admin psql -Atc \"SELECT rolcanlogin FROM pg_roles WHERE rolname = '{newer}'\"");
    assert_eq!(fixture.run(&can_log_in).await, "t\n");

    // A leak also drops the locked users.
    fixture.run(&format!("{ROTATE} --wait; psql \"$({FETCH})\" -c 'SELECT pg_sleep(2)'")).await;
    fixture.wait_for_users("current old locked", &[]).await;
    fixture.run(&format!("{ROTATE} --leaked --wait")).await;
    fixture.assert_only_login().await;
    assert!(!fixture.run("admin psql -Atc 'SELECT rolname FROM pg_roles'").await.contains(&old));
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_to_a_locked_user_waits_for_a_rotator() {
    let (fixture, rotator) = start_rotated().await;
    fixture.run(&format!("{ROTATE} --wait")).await;
    fixture.wait_for_users("current locked", &[]).await;
    drop(rotator);

    let rollback = "cinnabar secret rollback shop/DATABASE_URL 2 --timeout 3s";
    assert!(fixture.expect(5, rollback).await.contains("no rotator has unlocked it"));
    fixture.run(&format!("{RUN} --once; {rollback}; psql \"$({FETCH})\" -c ''")).await;

    // From now on, a lock is an administrator's, and stays.
    let current = text(&fixture.fetch_group().await["users"][1], "name");
    let problem = fixture.expect(1, &format!("admin psql -c 'ALTER ROLE {current} NOLOGIN'; {RUN} --once")).await;
    assert!(problem.contains("database lacks"), "{problem}");
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_unlock_does_not_delay_a_leak_response() {
    let (fixture, rotator) = start_rotated().await;
    fixture.run(&format!("{ROTATE} --wait")).await;
    let users = fixture.wait_for_users("current locked", &[]).await["users"].take();
    drop(rotator);

    let locked = text(&users[1], "name");
    fixture.expect(7, &format!("cinnabar rotator keep shop/DATABASE_URL {locked} --timeout 1s")).await;
    fixture.run(&format!("admin psql -c 'DROP ROLE {locked}'; {ROTATE} --leaked; {RUN} --once")).await;
    assert_ne!(fixture.assert_only_login().await, text(&users[0], "name"));
}

#[tokio::test(flavor = "multi_thread")]
async fn user_is_kept_until_its_successor_is_in_use() {
    let (fixture, _rotator) = start_rotated().await;
    let connect = format!("psql \"$({FETCH})\" -c 'SELECT pg_sleep(2)'");
    fixture.run(&format!("{connect}; {ROTATE} --wait")).await;
    fixture.wait_for_users("current old", &[r#"["a session of the new user"]"#]).await;

    fixture.run(&format!("cinnabar rotator pause shop/DATABASE_URL; {connect}")).await;
    fixture.wait_for_users("current old", &[r#"["`rotator resume`"]"#]).await;
    fixture.run("cinnabar rotator resume shop/DATABASE_URL").await;
    fixture.wait_for_users("current locked", &[]).await;
}

/// The recipe has the four verbs of version 0.2, and takes any other for `revoke`.
#[tokio::test(flavor = "multi_thread")]
async fn heavy_recipe_without_lock_revokes_one_interval_later() {
    let fixture = Fixture::start("none", 1, 1).await;
    let recipe = "case $0 in create) touch keys/$1 ;; test) ;; list) ls keys ;; *) rm -f keys/$1 ;; esac";
    fixture.set_recipe(&["sh", "-c", recipe]);
    fixture.run(&format!("mkdir keys; {ENABLE}")).await;

    let _rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ROTATE} --wait; {ROTATE} --wait")).await;
    fixture.wait_for_users("current unused unused", &[]).await;
    let old = text(&fixture.fetch_group().await["users"][1], "name");
    fixture.run(&format!("test -e keys/{old}")).await;

    fixture.run("cinnabar rotator enable shop/DATABASE_URL --overlap 1s --every 1m").await;
    until_within(STEP_TIMEOUT, "the old key to be revoked", async || {
        if fixture.home_path("keys").join(&old).exists() { Err(fixture.read("rotator.log")) } else { Ok(()) }
    })
    .await;
}

/// A client of version 0.2 sends no quiet period, so its schedule is like one from before an upgrade.
#[tokio::test(flavor = "multi_thread")]
async fn uncertain_holder_keeps_a_user_only_under_a_released_schedule() {
    let fixture = Fixture::start("none", 1, 1).await;
    let recipe = "case $0 in create) touch keys/$1 ;; list) ls keys | sed 's/$/ 0/'; cat sessions ;; esac";
    fixture.set_recipe(&["sh", "-c", recipe]);
    fixture.run("mkdir keys; touch sessions; cinnabar rotator disable shop/DATABASE_URL").await;

    let secret = v1::SecretRef { account: "shop".into(), store: "shop".into(), secret: "DATABASE_URL".into() };
    let schedule = v1::RotatorSchedule { every_ms: 3_600_000, overlap_ms: 1000, ..Default::default() };
    let enable = Change::Enable(v1::EnableRotator { others: Vec::new(), schedule: Some(schedule) });
    let request = v1::ChangeRotatorRequest { secret: Some(secret), change: Some(enable), ..Default::default() };
    fixture.fleet.operator().client.change_rotator(request).await.unwrap();

    let _rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ROTATE} --wait; cinnabar rotator retire shop/DATABASE_URL original-value --yes")).await;
    fixture.run(&format!("{FETCH}; {ROTATE} --wait")).await;
    fixture.wait_for_users("current old", &["the quiet period", "may still hold it"]).await;

    // The value was read, so silence counts only once the database has shown a session.
    fixture.run(ENABLE).await;
    let group = fixture.wait_for_users("current old", &["a first session of any user"]).await;
    fixture.write("sessions", &format!("{} 1\n", text(&group["users"][0], "name")));
    fixture.wait_for_users("current unused", &[]).await;
}

/// The reader's version is from before the first rotation, so only the original value's user stands for it.
#[tokio::test(flavor = "multi_thread")]
async fn holder_of_an_evicted_version_keeps_its_user() {
    let fixture = Fixture::start("none", 1, 1).await;
    let recipe = "case $0 in create) touch keys/$1 ;; list) ls keys ;; revoke) rm -f keys/$1 ;; esac";
    fixture.set_recipe(&["sh", "-c", recipe]);
    fixture.run("mkdir keys; cinnabar rotator disable shop/DATABASE_URL; cinnabar store edit shop --versions 2").await;
    fixture
        .run(&format!("{FETCH}; for value in second third; do cinnabar secret set shop/DATABASE_URL <<<$value; done"))
        .await;
    fixture.expect(3, "cinnabar secret rollback shop/DATABASE_URL 1").await;

    let _rotator = fixture.spawn("rotator", RUN);
    fixture.run(&format!("{ENABLE}; {ROTATE} --wait; {ROTATE} --wait")).await;
    fixture.wait_for_users("current unused old", &["may still hold it"]).await;

    // Retiring a later user destroys its version, and leaves the secret with room to spare.
    let unused = text(&fixture.fetch_group().await["users"][1], "name");
    fixture.run("cinnabar store edit shop --versions 64").await;
    fixture.run(&format!("cinnabar rotator retire shop/DATABASE_URL {unused} --yes; {ROTATE} --wait")).await;
    fixture.wait_for_users("current unused old", &["may still hold it"]).await;
}
