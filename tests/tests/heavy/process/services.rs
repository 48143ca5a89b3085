//! Faults of the cluster, tried on every program that runs for months.

use std::time::Duration;

use tests::{
    process::{until, until_within},
    support::{
        remote::expect_text,
        services::{PROGRAMS, Program, Services},
    },
};

const CONTROL_CLIENTS: [Program; 2] = [Program::Export, Program::Rotator];

#[tokio::test(flavor = "multi_thread")]
async fn heavy_services_outlive_every_voter_and_the_ca() {
    let mut services = Services::prepare().await;
    services.start_all(true).await;

    for (old, new) in [("control-1", "control-2"), ("control-2", "control-3")] {
        services.cluster.fleet.add_voter(new).await;
        services.until_working(&PROGRAMS).await;
        services.cluster.operate(&format!("cluster remove {old} --yes")).await;
        services.cluster.fleet.kill(old);
        services.until_working(&PROGRAMS).await;

        // That rotates the CA.
        services.cluster.operate(&format!("node revoke {old} --yes")).await;
        until("the old CA to be dropped", async || {
            let shown = services.cluster.operate("cluster ca show").await;
            if shown["authorities"].as_array().unwrap().len() == 1 { Ok(()) } else { Err(shown.to_string()) }
        })
        .await;
        services.until_working(&PROGRAMS).await;
    }

    // Their own files name only a node and a CA that are gone.
    for program in CONTROL_CLIENTS {
        services.send(program, rustix::process::Signal::TERM);
        services.until_exit(program).await;
        services.start(program, "", true);
    }
    services.until_working(&PROGRAMS).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_services_leave_a_frozen_voter() {
    let mut services = Services::prepare().await;
    services.start_all(true).await;
    for name in ["control-2", "control-3"] {
        services.cluster.fleet.add_voter(name).await;
    }
    services.until_working(&PROGRAMS).await;

    for name in ["control-1", "control-2", "control-3"] {
        services.cluster.fleet.freeze(name);
        services.until_working(&PROGRAMS).await;
        services.cluster.fleet.thaw(name);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_control_plane_clients_exit_after_a_long_outage() {
    let mut services = Services::prepare().await;
    for program in CONTROL_CLIENTS {
        services.start(program, "--timeout 1s", true);
    }
    services.until_working(&CONTROL_CLIENTS).await;

    services.cluster.fleet.kill("control-1");
    for program in CONTROL_CLIENTS {
        services.until_logged(program, "Connection refused").await;
        services.until_logged(program, "gave up after").await;
        assert_eq!(services.until_exit(program).await.code(), Some(7));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_slow_stop_is_reported_and_never_cut_short() {
    let mut services = Services::prepare().await;
    let job = "trap 'sh -c \"until [ -e ~/done ]; do sleep 0.1; done\"; echo job ended with $? >&2; exit' TERM";
    services.cluster.write("service", &format!("{job}; echo $DB | tee ~/exec.out >&2; while :; do sleep 0.1; done"));
    services.start(Program::Exec, "", true);
    services.until_logged(Program::Exec, "one").await;

    let skipped = services.write_value().await;
    until_within(Duration::from_secs(120), "doctor to report the wait", async || {
        expect_text(
            services.cluster.fleet.cli.try_run(&["doctor"]).await.stdout,
            "cannot restart, and keeps its old values",
        )
    })
    .await;
    services.until_logged(Program::Exec, "has not stopped after").await;

    // The restart gets the value that is current by then.
    services.cluster.pipe("newest", "secret set shop/DB --wait").await;
    services.cluster.write("done", "");
    services.until_logged(Program::Exec, "job ended with 0\nnewest").await;
    assert!(!services.log(Program::Exec).contains(&skipped));
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_leftover_that_ignores_sigterm_is_killed() {
    let mut services = Services::prepare().await;
    services.cluster.write("service", "(trap '' TERM; echo $DB >~/exec.out; exec sleep 90) & exec sleep 90");
    services.start(Program::Exec, "", true);
    until("the first start", async || expect_text(services.read("exec.out"), "one")).await;

    services.until_working(&[Program::Exec]).await;
    services.until_logged(Program::Exec, "killing them").await;
    services.send(Program::Exec, rustix::process::Signal::TERM);
    services.until_exit(Program::Exec).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_hung_service_is_stopped_when_someone_else_ends_its_rollout() {
    let services = Services::prepare().await;
    services.cluster.write("service", "[ $DB = one ] || trap '' TERM; echo $DB >~/exec.out; exec sleep 90");
    services.cluster.write("check", "echo $DB >>~/checked; [ $DB = one ]");
    let socket = services.cluster.fleet.socket("edge-1").display().to_string();
    std::fs::set_permissions(services.path("check"), std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
    let exec = format!("exec shop --edge {socket} --only DB --on-change restart --spread 0s --check ~/check");
    let running = services.cluster.spawn(&format!("{exec} /bin/sh ~/service"), "");
    until("the first check", async || expect_text(services.read("checked"), "one")).await;

    services.cluster.pipe("bad", "secret set shop/DB --stages 50% --soak 1h").await;
    until("two failed checks", async || expect_text(services.read("checked"), "bad\nbad")).await;
    services.cluster.operate("rollout abort shop/DB").await;
    until("the old value", async || expect_text(services.read("exec.out"), "one")).await;
    running.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_worker_that_ignores_sigterm_while_it_drains_is_not_killed() {
    let mut services = Services::prepare().await;
    let drain =
        "trap 'trap \"\" TERM; touch ~/draining; until [ -e ~/done ]; do sleep 0.1; done; echo drained; exit' TERM";
    services.cluster.write("worker", &format!("{drain}; echo $DB >~/exec.out; while :; do sleep 0.1; done"));
    let wrapper = "sh ~/worker & trap 'kill $!; until [ -e ~/draining ]; do sleep 0.1; done; exit' TERM; wait";
    services.cluster.write("service", wrapper);
    services.start(Program::Exec, "", true);
    until("the first start", async || expect_text(services.read("exec.out"), "one")).await;

    services.write_value().await;
    services.until_logged(Program::Exec, "its processes still run").await;
    services.cluster.write("done", "");
    services.until_logged(Program::Exec, "drained").await;
    assert!(!services.log(Program::Exec).contains("did not exit"));
}
