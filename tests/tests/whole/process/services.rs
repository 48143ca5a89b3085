//! Troubles on its own machine, tried on every program that runs for months. Faults of the cluster are in the heavy tier.

use std::{fs, os::unix::process::ExitStatusExt};

use rustix::process::{Resource, Rlimit, Signal, prlimit};
use tests::{
    process::{Fleet, until},
    support::{
        remote::expect_text,
        services::{PROGRAMS, Program, Services},
    },
};
use tokio::net::{TcpListener, TcpStream};

/// Each program's configuration, a valid addition to it, and what it logs after SIGHUP.
const RELOADS: [(Program, &str, &str, &str); 5] = [
    (Program::Render, "render.toml", "[[file]]\npath = 'added'\nsecret = 'DB'\n", "wrote ~/added"),
    (Program::Export, "own.toml", "# A comment\n", "reloaded the context"),
    (Program::Rotator, "rotator.toml", "env = { A = 'b' }\n", "reloaded the configuration"),
    (
        Program::Gateway,
        "gateway.toml",
        "[[upstream]]\nname = 'groq'\nurl = 'http://127.0.0.1:1'\ncallers = ['worker/b']\n",
        "reloaded the rules",
    ),
    (Program::Runner, "runner.toml", "[[route]]\npattern = 'a.example.com/*'\nworker = 'a'\n", "reloaded the rules"),
];

/// Waits until the command of `exec` has got its SIGHUP. A restarted one could get it before it has set its handler.
async fn until_forwarded(services: &Services) {
    until("the command to get SIGHUP", async || expect_text(services.read("hangup"), "reloading")).await;
}

async fn expect_clean_stop(services: &mut Services, program: Program) {
    services.send(program, Signal::TERM);
    let status = services.until_exit(program).await;
    // `exec` ends as its command does.
    let expected = if program == Program::Exec { (None, Some(15)) } else { (Some(0), None) };
    assert_eq!((status.code(), status.signal()), expected, "{program:?}: {}", services.log(program));
}

#[tokio::test(flavor = "multi_thread")]
async fn sighup_reloads_every_service_and_sigterm_stops_it() {
    let mut services = Services::prepare().await;
    services.start_all(true).await;
    services.send(Program::Exec, Signal::HUP);
    until_forwarded(&services).await;

    // An invalid file is reported, and changes nothing.
    let originals = RELOADS.map(|(_, file, ..)| services.read(file));
    for (program, file, ..) in RELOADS {
        services.cluster.write(file, "not TOML");
        services.send(program, Signal::HUP);
        services.send(program, Signal::USR1);
    }
    for (program, ..) in RELOADS {
        services.until_logged(program, "cannot reload").await;
    }
    services.until_working(&PROGRAMS).await;

    // So is a token that the cluster rejects.
    let token = services.read("rotator.token");
    services.cluster.write("rotator.toml", &originals[2]);
    services.cluster.write("rotator.token", &services.read("token"));
    services.send(Program::Rotator, Signal::HUP);
    services.until_logged(Program::Rotator, "put a valid token").await;
    services.cluster.write("rotator.token", &token);

    let context = originals[1].replace(&services.read("auditor.token"), &services.read("token"));
    assert_ne!(context, originals[1]);
    services.cluster.write("own.toml", &context);
    services.send(Program::Export, Signal::HUP);
    until("the export to keep its context again", async || {
        let log = services.log(Program::Export);
        if log.matches("cannot reload").count() == 2 { Ok(()) } else { Err(log) }
    })
    .await;

    fs::rename(services.path("export.out"), services.path("export.1")).unwrap();
    for ((program, file, addition, _), original) in RELOADS.into_iter().zip(originals) {
        services.cluster.write(file, &(original + addition));
        services.send(program, Signal::HUP);
    }
    for (program, .., logged) in RELOADS {
        services.until_logged(program, &services.cluster.expand(logged)).await;
        assert!(!services.log(program).contains("need a restart"), "{program:?}");
    }
    services.until_working(&PROGRAMS).await;

    for program in PROGRAMS {
        expect_clean_stop(&mut services, program).await;
    }
    let last = services.read("export.out").lines().last().map(serde_json::from_str::<serde_json::Value>);
    assert!(services.read("cursor").contains(last.unwrap().unwrap()["hash"].as_str().unwrap()));
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_output_stops_no_service() {
    let mut services = Services::prepare().await;
    services.start_all(false).await;
    for program in PROGRAMS {
        services.send(program, Signal::HUP);
    }
    until_forwarded(&services).await;
    services.until_working(&PROGRAMS).await;
    for program in PROGRAMS {
        expect_clean_stop(&mut services, program).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn service_that_cannot_write_says_so_and_loses_nothing() {
    let mut services = Services::prepare().await;
    services.start_all(true).await;
    let limit_file_size = |services: &mut Services, program, bytes| {
        prlimit(Some(services.pid(program)), Resource::Fsize, Rlimit { current: bytes, maximum: None }).unwrap();
    };

    for program in PROGRAMS {
        limit_file_size(&mut services, program, Some(0));
    }
    services.until_working(&[Program::Exec, Program::Rotator, Program::Gateway, Program::Runner]).await;
    services.until_logged(Program::Render, "render.out: File too large").await;
    services.until_logged(Program::Export, "File too large").await;
    assert_eq!(services.until_exit(Program::Export).await.code(), Some(1));
    assert_eq!(services.read("render.out"), "value-1-");

    limit_file_size(&mut services, Program::Render, None);
    services.start(Program::Export, "", true);
    services.until_working(&PROGRAMS).await;
    let read_sequence = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["sequence"].as_u64().unwrap();
    let exported = services.read("export.out");
    let sequences: Vec<_> = exported.lines().map(read_sequence).collect();
    assert!(sequences.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{sequences:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn service_with_a_revoked_token_says_so() {
    let mut services = Services::prepare().await;
    services.start_all(true).await;
    services.revoke_tokens().await;

    // These keep serving what they have. The runner has no token.
    services.until_logged(Program::Exec, "cannot watch for new values").await;
    services.until_logged(Program::Render, "cannot watch for new values").await;
    services.until_logged(Program::Gateway, "cannot read from the edge").await;
    services.until_working(&[Program::Runner]).await;

    for program in [Program::Export, Program::Rotator] {
        assert!(services.until_exit(program).await.code().is_some_and(|code| code != 0));
        services.until_logged(program, "token").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn render_repairs_a_file_until_another_writer_keeps_changing_it() {
    let mut services = Services::prepare().await;
    let plan = services.read("render.toml") + "on_change = ['sh', '-c', 'echo run >>~/runs']\n";
    services.cluster.write("render.toml", &plan);
    services.start(Program::Render, "", true);
    let until_repaired = async |services: &Services, runs: usize| {
        until("the repair and its command", async || {
            let is_done = services.read("runs").lines().count() == runs && !services.path(".render.out.due").exists();
            if is_done && services.read("render.out") == "one" { Ok(()) } else { Err(services.log(Program::Render)) }
        })
        .await;
    };
    until_repaired(&services, 1).await;

    services.cluster.write("render.out", "two");
    until_repaired(&services, 2).await;
    services.until_logged(Program::Render, "repaired").await;

    // A repair needs no edge.
    services.cluster.fleet.kill("edge-1");
    services.until_logged(Program::Render, "cannot watch for new values").await;
    services.cluster.write("render.out", "junk");
    until_repaired(&services, 3).await;
    services.cluster.fleet.start_node("edge-1").await;

    services.cluster.write("render.out", "junk");
    services.until_logged(Program::Render, "another writer keeps changing").await;
    until("doctor to report the conflict", async || {
        expect_text(services.cluster.fleet.cli.try_run(&["doctor"]).await.stdout, "cannot write a file")
    })
    .await;
}

/// Writes what it has inherited to the file in its first argument. It forks nothing, which could change its signal mask.
const PROBE: &str = r#"
exec >"$1"
echo "Descriptors:" /proc/self/fd/[3-8]
exec cat /proc/self/status /proc/self/limits /proc/self/environ
"#;

/// Keeps the lines of a probe's output that a direct start must match.
fn select_inherited(output: &str, is_confidential: bool) -> Vec<String> {
    let mut kinds = vec!["Descriptors:", "SigBlk:", "SigIgn:", "Max open files", "Max stack size"];
    if !is_confidential {
        kinds.extend(["Umask:", "Max core file size"]);
    }

    let normalize = |line: &str| match line.strip_prefix("SigIgn:") {
        // glibc's `posix_spawn` ignores its two internal signals, which no program can use.
        Some(mask) => format!("SigIgn: {:x}", u64::from_str_radix(mask.trim(), 16).unwrap() & !(3 << 31)),
        None => line.to_owned(),
    };
    let lines: Vec<_> = output.lines().filter(|line| kinds.iter().any(|kind| line.starts_with(kind))).collect();
    assert_eq!(lines.len(), kinds.len(), "{output}");
    lines.into_iter().map(normalize).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn child_starts_as_it_would_directly_but_without_our_credentials() {
    let services = Services::prepare().await;
    let cluster = &services.cluster;
    cluster.write("probe", PROBE);
    cluster.write("render.toml", &(services.read("render.toml") + "on_change = ['sh', '~/probe', '~/on_change']\n"));
    cluster.write("rotator.toml", &services.read("rotator.toml").replace("[]", "['sh', '~/probe', '~/recipe']"));

    let exec = format!("cinnabar exec shop --edge {} --token-file ~/token", cluster.fleet.socket("edge-1").display());
    let starts = format!(
        "cd ~; rm -f render.out check; umask 027; ulimit -Sn 777; exec 7</dev/null
         export CINNABAR_CONSUMER_TOKEN=hidden CINNABAR_ID_TOKEN=hidden CINNABAR_PROXY=http://user:hidden@127.0.0.1:1
         sh probe direct
         {exec} sh probe exec
         {exec} --on-change restart sh probe supervised
         {exec} --on-change restart --check 'exec sh probe check' sh -c 'until grep -qsa PATH check; do sleep 0.1; done'
         cinnabar render render.toml
         cinnabar --proxy none -a {} context exec -- sh probe context
         cinnabar --proxy none rotator run --config rotator.toml --once || true",
        Fleet::ACCOUNT
    );

    // The second is how systemd, `nohup` and a shell's `&` start a program.
    for prelude in ["", "trap '' PIPE HUP INT QUIT; ulimit -Sc hard"] {
        cluster.run(0, &[], &format!("set -e; {prelude}\n{starts}")).await;
        let read = |name| String::from_utf8_lossy(&fs::read(services.path(name)).unwrap()).into_owned();

        for child in ["exec", "supervised", "check", "on_change", "context", "recipe"] {
            let output = read(child);
            let is_confidential = child == "recipe";
            assert_eq!(
                select_inherited(&output, is_confidential),
                select_inherited(&read("direct"), is_confidential),
                "{child} after {prelude:?}"
            );
            for private in ["hidden", "CINNABAR_HANDOVER", "CINNABAR_EXEC_BELOW"] {
                assert!(!output.contains(private), "{child} has {private}");
            }
            assert!(!is_confidential || output.contains("Umask:\t0077"), "{output}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn export_that_has_found_nothing_resumes_where_it_started() {
    let mut services = Services::prepare().await;
    let export = "audit export ~/export.out --follow --cursor-file ~/cursor --since 1ms";
    let running = services.cluster.spawn(export, "");
    until("the cursor", async || expect_text(services.read("cursor"), ":")).await;
    assert!(running.stop().await.success());

    services.write_value().await;
    let _running = services.cluster.spawn(export, "");
    until("the write", async || expect_text(services.read("export.out"), "\"DB\"")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn edit_by_a_files_own_command_survives_a_change_to_another_file() {
    let mut services = Services::prepare().await;
    let edited = "[[file]]\npath = 'edited'\nsecret = 'ROTATED'\nmode = '0600'\n";
    let command = "on_change = ['sh', '-c', 'echo run >>~/runs; echo edit >>~/edited']\n";
    services.cluster.write("render.toml", &(services.read("render.toml") + edited + command));
    services.start(Program::Render, "", true);
    services.until_logged(Program::Render, "keeping the changes").await;

    for _ in 0..2 {
        services.until_working(&[Program::Render]).await;
    }
    assert_eq!([services.read("edited"), services.read("runs")], ["zeroedit\n", "run\n"]);
}

/// A recipe whose `create` waits for the file `proceed`.
const SLOW_RECIPE: &str = r#"
cd ~; touch users
case $1 in
    list) cat users ;;
    create) echo creating >step; until [ -e proceed ]; do sleep 0.1; done; echo "$2" >>users ;;
esac
"#;

/// Returns a rotator that has got its first SIGTERM in the middle of a rotation.
async fn stop_during_rotation() -> Services {
    let mut services = Services::prepare().await;
    services.cluster.write("recipe", SLOW_RECIPE);
    services.cluster.write("rotator.toml", &services.read("rotator.toml").replace("[]", "['sh', '~/recipe']"));
    services.start(Program::Rotator, "", true);
    services.cluster.operate("secret rotate shop/ROTATED").await;
    until("the recipe", async || expect_text(services.read("step"), "creating")).await;

    services.send(Program::Rotator, Signal::TERM);
    services.until_logged(Program::Rotator, "once the current rotations have finished").await;
    services
}

#[tokio::test(flavor = "multi_thread")]
async fn rotator_finishes_its_rotation_after_one_signal() {
    let mut services = stop_during_rotation().await;
    services.cluster.write("proceed", "");
    assert_eq!(services.until_exit(Program::Rotator).await.code(), Some(0));
    services.until_logged(Program::Rotator, "published shop_").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rotator_stops_at_once_after_two_signals() {
    let mut services = stop_during_rotation().await;
    services.send(Program::Rotator, Signal::TERM);
    assert_eq!(services.until_exit(Program::Rotator).await.code(), Some(143));
}

#[tokio::test(flavor = "multi_thread")]
async fn rotator_keeps_learned_control_nodes_only_for_a_ca_file_of_the_same_cluster() {
    let mut services = Services::prepare().await;
    let control = services.cluster.fleet.address("control-1").to_string();
    let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let config = services.read("rotator.toml").replace(&control, &front.local_addr().unwrap().to_string());
    services.cluster.write("rotator.toml", &config.replace("ca.pem", "rotator-ca.pem"));
    services.cluster.write("rotator-ca.pem", &services.read("ca.pem"));

    // The only configured address works for the first run.
    let forward = async {
        loop {
            let mut from = front.accept().await.unwrap().0;
            let mut to = TcpStream::connect(&control).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut from, &mut to).await });
        }
    };
    tokio::select! {
        _ = services.cluster.run(0, &[], "cd ~; cinnabar rotator run --config rotator.toml --once") => {}
        () = forward => {}
    }
    drop(front);

    services.cluster.write("rotator-ca.pem", &(services.read("ca.pem") + "\n"));
    services.start(Program::Rotator, "", true);
    services.until_working(&[Program::Rotator]).await;

    // The first CA names the cluster. The second would still verify the learned node.
    let other = Services::prepare().await;
    services.cluster.write("rotator-ca.pem", &(other.read("ca.pem") + &services.read("ca.pem")));
    services.start(Program::Rotator, "--timeout 1s", true);
    services.until_logged(Program::Rotator, "cannot reach the cluster").await;
}
