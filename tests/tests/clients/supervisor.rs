//! `exec --on-change restart` stops whole process trees, and is transparent to signals and terminals.

use std::{fs, process::Command};

use rustix::process::{Signal, kill_process, kill_process_group};
use tests::{process::until, support::supervisor::Fixture};

/// Records its start, each signal and each input line in the file `log`. Exits with code 9 on SIGTERM.
const PROGRAM: &str = r#"
import os, signal, sys

def note(text: str) -> None:
    with open("log", "a") as log:
        log.write(text + "\n")

def handle(number: int, _frame: object) -> None:
    note(signal.Signals(number).name)
    if number == signal.SIGTERM:
        sys.exit(9)

for name in ["SIGINT", "SIGQUIT", "SIGALRM", "SIGRTMIN", "SIGTERM"]:
    signal.signal(getattr(signal, name), handle)
with open("ids", "w") as ids:
    ids.write(f"{os.getppid()} {os.getpid()}")
note(os.environ["KEY"])
for line in sys.stdin:
    note(line.strip())
"#;

/// Starts two processes that outlive their parents, one in its own session. They hold a lock, so the next start detects
/// survivors.
const TREE: &str = r#"
exec 9>lock
flock -n 9 || KEY=overlap
(setsid sh -c 'trap "sleep 0.3; exit" TERM; echo "$KEY" >>log; while :; do sleep 1; done' &)
sleep 1000 &
echo $PPID $$ >ids
wait
"#;

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_stops_process_tree_on_restart_and_exit() {
    let mut fixture = Fixture::start(&[("tree.sh", TREE)]).await;
    // The binary is deleted after it starts, as in an upgrade.
    let front =
        fixture.run(&format!("cp \"$CINNABAR\" copy; CINNABAR=./copy; exec {}", fixture.supervise("sh tree.sh")));
    fixture.until_logged("one").await;
    fs::remove_file(fixture.dir.path().join("copy")).unwrap();
    fixture.cluster.operator().set("KEY", b"two").await;
    fixture.until_logged("one two").await;

    kill_process(front, Signal::TERM).unwrap();
    assert_eq!(fixture.until_exit().await, -15);
    assert!(fixture.is_tree_gone());

    // The tree also stops when any of the three processes gets SIGKILL.
    for victim in 0..3 {
        fs::remove_file(fixture.dir.path().join("ids")).unwrap();
        let front = fixture.run(&format!("exec {}", fixture.supervise("sh tree.sh")));
        fixture.until_logged("two").await;

        let (supervisor, command) = fixture.read_ids().await;
        kill_process([front, supervisor, command][victim], Signal::KILL).unwrap();
        assert_eq!(fixture.until_exit().await, -9);
        until(
            "the tree to exit",
            async || if fixture.is_tree_gone() { Ok(()) } else { Err(format!("victim {victim}")) },
        )
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn supervised_command_receives_each_signal_exactly_once() {
    let mut fixture = Fixture::start(&[("program.py", PROGRAM)]).await;
    let front = fixture.run(&format!("trap '' HUP; exec {}", fixture.supervise("python3 program.py")));
    let mut expected = "one".to_owned();
    fixture.until_logged(&expected).await;
    let (supervisor, _) = fixture.read_ids().await;

    kill_process(front, Signal::HUP).unwrap();
    let to_front = |signal| kill_process(front, signal);
    let to_group = |signal| kill_process_group(front, signal);
    for (signal, name) in [(Signal::INT, "SIGINT"), (Signal::QUIT, "SIGQUIT"), (Signal::ALARM, "SIGALRM")] {
        for send in [&to_front as &dyn Fn(_) -> _, &to_group] {
            send(signal).unwrap();
            expected = format!("{expected} {name}");
            fixture.until_logged(&expected).await;
        }
    }

    assert!(
        Command::new("bash").args(["-c", &format!("kill -RTMIN {}", front.as_raw_pid())]).status().unwrap().success()
    );
    fixture.until_logged(&format!("{expected} SIGRTMIN")).await;

    // SIGTERM to the supervisor takes the slowest path, so any duplicate of an earlier signal would be logged before
    // it.
    kill_process(supervisor, Signal::TERM).unwrap();
    assert_eq!((fixture.until_exit().await, fixture.read("log")), (9, format!("{expected} SIGRTMIN SIGTERM")));
}

#[tokio::test(flavor = "multi_thread")]
async fn terminal_input_and_job_control_reach_command() {
    let mut fixture = Fixture::start(&[("program.py", PROGRAM)]).await;
    fixture.run(r#"exec python3 -c 'import pty; pty.spawn(["bash", "--norc", "-i"])'"#);
    fixture.type_keys(&format!("unset HISTFILE; {}\n", fixture.supervise("python3 program.py")));
    fixture.until_logged("one").await;

    fixture.cluster.operator().set("KEY", b"two").await;
    let mut expected = "one SIGTERM two".to_owned();
    fixture.until_logged(&expected).await;

    for (keys, logged) in [("typed\n", "typed"), ("\x03", "SIGINT"), ("\x1c", "SIGQUIT")] {
        fixture.type_keys(keys);
        expected = format!("{expected} {logged}");
        fixture.until_logged(&expected).await;
    }

    // Suspend with Ctrl-Z, and resume with `fg`.
    let (supervisor, command) = fixture.read_ids().await;
    fixture.type_keys("\x1a");
    let status = format!("/proc/{}/status", command.as_raw_pid());
    fixture.until_file("the command to stop", &status, |text| text.contains("State: T")).await;
    fixture.type_keys("echo shell $? >>log; fg; echo $? >>log; exit\n");
    fixture.until_logged(&format!("{expected} shell 148")).await;
    fixture.type_keys("again\n");
    fixture.until_logged(&format!("{expected} shell 148 again")).await;

    kill_process(supervisor, Signal::TERM).unwrap();
    fixture.until_logged(&format!("{expected} shell 148 again SIGTERM 9")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_forwards_systemd_notifications_and_exit_signal() {
    let mut fixture = Fixture::start(&[]).await;
    let program = r#"
import os, signal, socket
assert os.environ["LISTEN_PID"] == str(os.getpid()) and os.environ["WATCHDOG_PID"] == "1"
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"MAINPID=2\nREADY=1", os.environ["NOTIFY_SOCKET"])
signal.pause()
"#;
    fs::write(fixture.dir.path().join("program.py"), program).unwrap();
    let systemd = tokio::net::UnixDatagram::bind(fixture.dir.path().join("notify")).unwrap();

    let front = fixture.run(&format!(
        "export LISTEN_PID=$$ WATCHDOG_PID=1 NOTIFY_SOCKET=$PWD/notify; exec {}",
        fixture.supervise("python3 program.py")
    ));
    let mut message = [0; 64];
    let length = until("a notification", async || Ok(systemd.recv(&mut message).await.unwrap())).await;
    assert_eq!(&message[..length], b"READY=1");

    kill_process(front, Signal::TERM).unwrap();
    assert_eq!(fixture.until_exit().await, -15);
}
