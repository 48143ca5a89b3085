//! `exec --on-change restart` stops whole process trees, and is transparent to signals and terminals.

use std::{
    fs,
    io::Write,
    os::unix::process::{CommandExt, ExitStatusExt},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tests::process::{CONSUMER, Cluster, binary, until};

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

/// On SIGTERM, this server lets its worker finish, and logs the worker's exit code.
const SERVER: &str = r#"
mkfifo jobs; exec 8<>jobs
head -n 1 <&8 >/dev/null & worker=$!
trap 'sleep 0.5; echo last >&8; wait $worker; echo "worker $?" >>log; rm jobs; exit' TERM
echo "$KEY" >>log
wait
"#;

/// A cluster with the secret KEY, and a directory in which a command runs.
struct Fixture {
    cluster: Cluster,
    dir: tempfile::TempDir,
    running: Option<Child>,
}

impl Fixture {
    async fn start() -> Self {
        let cluster = Cluster::start(1).await;
        let dir = tempfile::tempdir().unwrap();
        let operator = cluster.operator();
        operator.create_defaults().await;
        operator.until_live(operator.create_bound("KEY", b"one").await).await;

        fs::write(dir.path().join("program.py"), PROGRAM).unwrap();
        fs::write(dir.path().join("tree.sh"), TREE).unwrap();
        Self { cluster, dir, running: None }
    }

    /// Returns a shell command line that runs `command` under the supervisor.
    fn supervise(&self, command: &str) -> String {
        let socket = self.cluster.edge_config(1).listen.unix.path;
        format!("\"$CINNABAR\" exec worker/{CONSUMER} --edge {socket:?} --on-change restart --spread 0s -- {command}")
    }

    /// Runs a script in a process group of its own, and returns its id.
    fn run(&mut self, script: &str) -> Pid {
        fs::write(self.dir.path().join("log"), "").unwrap();
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).env_clear().env("PATH", std::env::var("PATH").unwrap()).env("CINNABAR", binary());
        shell.current_dir(self.dir.path()).process_group(0).stdin(Stdio::piped());
        Pid::from_child(self.running.insert(shell.spawn().unwrap()))
    }

    fn type_keys(&mut self, keys: &str) {
        self.running.as_mut().unwrap().stdin.as_mut().unwrap().write_all(keys.as_bytes()).unwrap();
    }

    fn read(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(name))
            .unwrap_or_default()
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ")
    }

    async fn until_logged(&self, expected: &str) {
        self.until_file(expected, "log", |log| log == expected).await;
    }

    /// Waits until the content of a file satisfies `condition`.
    async fn until_file(&self, description: &str, name: &str, condition: impl Fn(&str) -> bool) {
        until(description, async || {
            let content = self.read(name);
            if condition(&content) { Ok(()) } else { Err(content) }
        })
        .await;
    }

    /// Returns the PIDs of the supervisor and the command.
    async fn read_ids(&self) -> (Pid, Pid) {
        let parse = |id: &str| Pid::from_raw(id.parse().unwrap()).unwrap();
        until("the ids", async || {
            self.read("ids").split_once(' ').map(|(a, b)| (parse(a), parse(b))).ok_or_else(String::new)
        })
        .await
    }

    /// Returns the exit code, or the negated number of the fatal signal.
    async fn until_exit(&mut self) -> i32 {
        let status =
            until("the exit", async || self.running.as_mut().unwrap().try_wait().unwrap().ok_or_else(String::new))
                .await;
        status.code().unwrap_or_else(|| -status.signal().unwrap())
    }

    fn is_tree_gone(&self) -> bool {
        fs::File::open(self.dir.path().join("lock")).unwrap().try_lock().is_ok()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        if let Some(running) = &mut self.running {
            let _ = running.kill();
            let _ = running.wait();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_stops_process_tree_on_restart_and_exit() {
    let mut fixture = Fixture::start().await;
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
async fn server_behind_wrapper_script_shuts_down_gracefully() {
    let mut fixture = Fixture::start().await;
    fs::write(fixture.dir.path().join("server.sh"), SERVER).unwrap();
    let front = fixture.run(&format!("exec {}", fixture.supervise("sh -c 'sh server.sh; true'")));
    fixture.until_logged("one").await;

    fixture.cluster.operator().set("KEY", b"two").await;
    fixture.until_logged("one worker 0 two").await;

    kill_process(front, Signal::TERM).unwrap();
    assert_eq!((fixture.until_exit().await, fixture.read("log").as_str()), (-15, "one worker 0 two worker 0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn supervised_command_receives_each_signal_exactly_once() {
    let mut fixture = Fixture::start().await;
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
    let mut fixture = Fixture::start().await;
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

/// Also checks that the supervisor reaps orphaned processes.
#[tokio::test(flavor = "multi_thread")]
async fn supervisor_postpones_restart_while_executable_is_missing() {
    let mut fixture = Fixture::start().await;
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
async fn supervisor_forwards_systemd_notifications_and_exit_signal() {
    let mut fixture = Fixture::start().await;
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
