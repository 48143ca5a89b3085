//! `exec --on-change restart` ends whole trees of processes, and treats signals and terminals as if it were not there.

use std::{
    fs,
    io::Write,
    os::unix::process::{CommandExt, ExitStatusExt},
    process::{Child, Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tests::process::{CONSUMER, Cluster, binary, until};

/// Notes its start, each signal, and each line of input in the file `log`. SIGTERM ends it with code 9.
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

/// Starts two processes that outlive their parents, one in a session of its own. They hold a lock, so a start notices
/// earlier survivors.
const TREE: &str = r#"
exec 9>lock
flock -n 9 || KEY=overlap
(setsid sh -c 'trap "sleep 0.3; exit" TERM; echo "$KEY" >>log; while :; do sleep 1; done' &)
sleep 1000 &
echo $PPID $$ >ids
wait
"#;

/// At SIGTERM, this server lets its worker finish, and notes the worker's exit code.
const SERVER: &str = r#"
mkfifo jobs; exec 8<>jobs
head -n 1 <&8 >/dev/null & worker=$!
trap 'sleep 0.5; echo last >&8; wait $worker; echo "worker $?" >>log; rm jobs; exit' TERM
echo "$KEY" >>log
wait
"#;

/// A cluster with the secret KEY, and a directory in which a command runs.
struct Bench {
    cluster: Cluster,
    dir: tempfile::TempDir,
    running: Option<Child>,
}

impl Bench {
    async fn start() -> Self {
        let cluster = Cluster::start(1).await;
        let dir = tempfile::tempdir().unwrap();
        let operator = cluster.operator();
        operator.found().await;
        operator.live(operator.create_bound("KEY", b"one").await).await;
        fs::write(dir.path().join("program.py"), PROGRAM).unwrap();
        fs::write(dir.path().join("tree.sh"), TREE).unwrap();
        Self { cluster, dir, running: None }
    }

    /// Returns the line for a shell that supervises `command`.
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
        until(expected, async || Some(self.read("log")).filter(|log| log != expected).map_or(Ok(()), Err)).await;
    }

    /// Returns the ids of the supervisor and the command.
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

impl Drop for Bench {
    fn drop(&mut self) {
        if let Some(running) = &mut self.running {
            let _ = running.kill();
            let _ = running.wait();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_ends_every_process_of_the_command_at_a_restart_and_at_its_own_end() {
    let mut bench = Bench::start().await;
    // The program is removed after its start, as by an upgrade.
    let front = bench.run(&format!("cp \"$CINNABAR\" copy; CINNABAR=./copy; exec {}", bench.supervise("sh tree.sh")));
    bench.until_logged("one").await;
    fs::remove_file(bench.dir.path().join("copy")).unwrap();
    bench.cluster.operator().set("KEY", b"two").await;
    bench.until_logged("one two").await;
    kill_process(front, Signal::TERM).unwrap();
    assert_eq!(bench.until_exit().await, -15);
    assert!(bench.is_tree_gone());

    for victim in 0..3 {
        fs::remove_file(bench.dir.path().join("ids")).unwrap();
        let front = bench.run(&format!("exec {}", bench.supervise("sh tree.sh")));
        bench.until_logged("two").await;
        let (supervisor, command) = bench.read_ids().await;
        kill_process([front, supervisor, command][victim], Signal::KILL).unwrap();
        assert_eq!(bench.until_exit().await, -9);
        until("the tree to end", async || bench.is_tree_gone().then_some(()).ok_or_else(|| format!("victim {victim}")))
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_may_let_its_workers_finish_also_below_a_script() {
    let mut bench = Bench::start().await;
    fs::write(bench.dir.path().join("server.sh"), SERVER).unwrap();
    let front = bench.run(&format!("exec {}", bench.supervise("sh -c 'sh server.sh; true'")));
    bench.until_logged("one").await;
    bench.cluster.operator().set("KEY", b"two").await;
    bench.until_logged("one worker 0 two").await;
    kill_process(front, Signal::TERM).unwrap();
    assert_eq!((bench.until_exit().await, bench.read("log").as_str()), (-15, "one worker 0 two worker 0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn command_gets_each_signal_once_and_ignores_what_was_ignored() {
    let mut bench = Bench::start().await;
    let front = bench.run(&format!("trap '' HUP; exec {}", bench.supervise("python3 program.py")));
    let mut expected = "one".to_owned();
    bench.until_logged(&expected).await;
    let (supervisor, _) = bench.read_ids().await;
    kill_process(front, Signal::HUP).unwrap();
    let to_front = |signal| kill_process(front, signal);
    let to_group = |signal| kill_process_group(front, signal);
    for (signal, name) in [(Signal::INT, "SIGINT"), (Signal::QUIT, "SIGQUIT"), (Signal::ALARM, "SIGALRM")] {
        for send in [&to_front as &dyn Fn(_) -> _, &to_group] {
            send(signal).unwrap();
            expected = format!("{expected} {name}");
            bench.until_logged(&expected).await;
        }
    }
    assert!(
        Command::new("bash").args(["-c", &format!("kill -RTMIN {}", front.as_raw_pid())]).status().unwrap().success()
    );
    bench.until_logged(&format!("{expected} SIGRTMIN")).await;
    // A signal to the supervisor takes the slowest way, so a second copy of an earlier one would come before it.
    kill_process(supervisor, Signal::TERM).unwrap();
    assert_eq!((bench.until_exit().await, bench.read("log")), (9, format!("{expected} SIGRTMIN SIGTERM")));
}

#[tokio::test(flavor = "multi_thread")]
async fn command_at_a_terminal_gets_keys_and_is_suspended_and_resumed() {
    let mut bench = Bench::start().await;
    bench.run(r#"exec python3 -c 'import pty; pty.spawn(["bash", "--norc", "-i"])'"#);
    bench.type_keys(&format!("unset HISTFILE; {}\n", bench.supervise("python3 program.py")));
    bench.until_logged("one").await;
    bench.cluster.operator().set("KEY", b"two").await;
    let mut expected = "one SIGTERM two".to_owned();
    bench.until_logged(&expected).await;
    for (keys, logged) in [("typed\n", "typed"), ("\x03", "SIGINT"), ("\x1c", "SIGQUIT")] {
        bench.type_keys(keys);
        expected = format!("{expected} {logged}");
        bench.until_logged(&expected).await;
    }
    let (supervisor, command) = bench.read_ids().await;
    bench.type_keys("\x1a");
    let status = format!("/proc/{}/status", command.as_raw_pid());
    until("the command to stop", async || {
        Some(bench.read(&status)).filter(|text| !text.contains("State: T")).map_or(Ok(()), Err)
    })
    .await;
    bench.type_keys("echo shell $? >>log; fg; echo $? >>log; exit\n");
    bench.until_logged(&format!("{expected} shell 148")).await;
    bench.type_keys("again\n");
    bench.until_logged(&format!("{expected} shell 148 again")).await;
    kill_process(supervisor, Signal::TERM).unwrap();
    bench.until_logged(&format!("{expected} shell 148 again SIGTERM 9")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_waits_for_orphans_and_keeps_a_command_that_could_not_start_again() {
    let mut bench = Bench::start().await;
    let script = "#!/bin/sh\n(true & echo $! >orphan); echo $KEY >>log; exec sleep 1000\n";
    fs::write(bench.dir.path().join("start"), script).unwrap();
    bench.run(&format!("chmod +x start; exec {} 2>said", bench.supervise("./start")));
    bench.until_logged("one").await;
    let status = format!("/proc/{}/status", bench.read("orphan"));
    until("the orphan to go", async || Some(bench.read(&status)).filter(|text| !text.is_empty()).map_or(Ok(()), Err))
        .await;

    let start = bench.dir.path().join("start");
    let away = bench.dir.path().join("away");
    fs::rename(&start, &away).unwrap();
    bench.cluster.operator().set("KEY", b"two").await;
    until("the reason", async || {
        Some(bench.read("said")).filter(|said| !said.contains("cannot run ./start")).map_or(Ok(()), Err)
    })
    .await;
    assert_eq!(bench.read("log"), "one");
    fs::rename(&away, &start).unwrap();
    bench.until_logged("one two").await;

    // A value that is taken back before the restart causes none.
    let until_said = async |text: &str, times: usize| {
        until(text, async || {
            Some(bench.read("said")).filter(|said| said.matches(text).count() < times).map_or(Ok(()), Err)
        })
        .await;
    };
    fs::rename(&start, &away).unwrap();
    bench.cluster.operator().set("KEY", b"three").await;
    until_said("continues with the old ones", 2).await;
    bench.cluster.cli().await.ok(&["secret", "rollback", "default/KEY", "2", "--wait"]).await;
    fs::rename(&away, &start).unwrap();
    until_said("restart cancelled", 1).await;
    assert_eq!(bench.read("log"), "one two");
}

#[tokio::test(flavor = "multi_thread")]
async fn supervisor_forwards_notifications_readdresses_sockets_and_dies_by_the_signal_of_its_command() {
    let mut bench = Bench::start().await;
    let program = r#"
import os, signal, socket
assert os.environ["LISTEN_PID"] == str(os.getpid()) and os.environ["WATCHDOG_PID"] == "1"
socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(b"MAINPID=2\nREADY=1", os.environ["NOTIFY_SOCKET"])
signal.pause()
"#;
    fs::write(bench.dir.path().join("program.py"), program).unwrap();
    let systemd = tokio::net::UnixDatagram::bind(bench.dir.path().join("notify")).unwrap();
    let front = bench.run(&format!(
        "export LISTEN_PID=$$ WATCHDOG_PID=1 NOTIFY_SOCKET=$PWD/notify; exec {}",
        bench.supervise("python3 program.py")
    ));
    let mut message = [0; 64];
    let length = until("a notification", async || Ok(systemd.recv(&mut message).await.unwrap())).await;
    assert_eq!(&message[..length], b"READY=1");
    kill_process(front, Signal::TERM).unwrap();
    assert_eq!(bench.until_exit().await, -15);
}
