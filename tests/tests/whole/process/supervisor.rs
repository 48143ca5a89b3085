//! `exec --on-change restart` with commands that are shell scripts.

use std::fs;

use rustix::process::{Signal, kill_process};
use tests::support::supervisor::Fixture;

/// On SIGTERM, this server lets its worker finish, and logs the worker's exit code.
const SERVER: &str = r#"
mkfifo jobs; exec 8<>jobs
head -n 1 <&8 >/dev/null & worker=$!
trap 'sleep 0.5; echo last >&8; wait $worker; echo "worker $?" >>log; rm jobs; exit' TERM
echo "$KEY" >>log
wait
"#;

#[tokio::test(flavor = "multi_thread")]
async fn server_behind_wrapper_script_shuts_down_gracefully() {
    let mut fixture = Fixture::start(&[("server.sh", SERVER)]).await;
    let front = fixture.run(&format!("exec {}", fixture.supervise("sh -c 'sh server.sh; true'")));
    fixture.until_logged("one").await;

    fixture.cluster.operator().set("KEY", b"two").await;
    fixture.until_logged("one worker 0 two").await;

    kill_process(front, Signal::TERM).unwrap();
    assert_eq!((fixture.until_exit().await, fixture.read("log").as_str()), (-15, "one worker 0 two worker 0"));
}

/// Also checks that the supervisor reaps orphaned processes.
#[tokio::test(flavor = "multi_thread")]
async fn supervisor_postpones_restart_while_executable_is_missing() {
    let mut fixture = Fixture::start(&[]).await;
    let script = "#!/bin/sh\n(true & echo $! >orphan); echo $KEY >>log; exec sleep 1000\n";
    fs::write(fixture.dir.path().join("start"), script).unwrap();
    fixture.run(&format!("chmod +x start; exec {} 2>said", fixture.supervise("./start")));
    fixture.until_logged("one").await;

    let status = format!("/proc/{}/status", fixture.read("orphan"));
    fixture.until_file("the orphan to be reaped", &status, str::is_empty).await;

    let start = fixture.dir.path().join("start");
    let moved = fixture.dir.path().join("away");
    fs::rename(&start, &moved).unwrap();
    fixture.cluster.operator().set("KEY", b"two").await;
    fixture.until_file("the reason", "said", |stderr| stderr.contains("cannot run ./start")).await;
    assert_eq!(fixture.read("log"), "one");

    fs::rename(&moved, &start).unwrap();
    fixture.until_logged("one two").await;

    // Rolling back the value cancels a pending restart.
    let until_stderr_has = async |text: &str, times: usize| {
        fixture.until_file(text, "said", |stderr| stderr.matches(text).count() >= times).await;
    };
    fs::rename(&start, &moved).unwrap();
    fixture.cluster.operator().set("KEY", b"three").await;
    until_stderr_has("continues with the old ones", 2).await;

    fixture.cluster.cli().await.ok(&["secret", "rollback", "default/KEY", "2", "--wait"]).await;
    fs::rename(&moved, &start).unwrap();
    until_stderr_has("restart cancelled", 1).await;
    assert_eq!(fixture.read("log"), "one two");
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_signal_comes_first_and_the_deadline_then_stops_every_process() {
    // The shell runs its traps only once its child has exited.
    let script = "trap 'echo usr1 >>log' USR1; trap 'echo term >>log' TERM; echo $KEY >>log; sleep 1000; true";
    let mut fixture = Fixture::start(&[("server.sh", script)]).await;
    let line = fixture.supervise("sh server.sh").replace(" -- ", " --stop-signal usr1 --stop-timeout 1s -- ");
    let front = fixture.run(&format!("exec {line} 2>said"));
    fixture.until_logged("one").await;

    fixture.cluster.operator().set("KEY", b"two").await;
    fixture.until_logged("one usr1 term two").await;
    assert!(fixture.read("said").contains("did not exit in time"), "{}", fixture.read("said"));

    kill_process(front, Signal::TERM).unwrap();
    assert_eq!(fixture.until_exit().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn helper_that_ignores_the_stop_signal_does_not_block_a_restart() {
    let script = "(trap '' USR1; exec sleep 1000) & trap 'echo quit >>log; exit' USR1; echo $KEY >>log; wait";
    let mut fixture = Fixture::start(&[("server.sh", script)]).await;
    let front =
        fixture.run(&format!("exec {}", fixture.supervise("sh server.sh").replace(" -- ", " --stop-signal USR1 -- ")));
    fixture.until_logged("one").await;

    fixture.cluster.operator().set("KEY", b"two").await;
    fixture.until_logged("one quit two").await;
    kill_process(front, Signal::TERM).unwrap();
    assert_eq!(fixture.until_exit().await, -15);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_stderr_pipe_does_not_block_a_restart() {
    let script = "head -c 1000000 /dev/zero >&2 & echo $KEY >>log; wait";
    let mut fixture = Fixture::start(&[("server.sh", script)]).await;
    let front = fixture.run(&format!("mkfifo unread; exec {} 2<>unread", fixture.supervise("sh server.sh")));
    fixture.until_logged("one").await;

    fixture.cluster.operator().set("KEY", b"two").await;
    fixture.until_logged("one two").await;
    kill_process(front, Signal::TERM).unwrap();
    assert_eq!(fixture.until_exit().await, -15);
}
