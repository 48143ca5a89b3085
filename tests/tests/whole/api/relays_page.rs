//! Runs the local example of `docs/operations/relays.md` in one shell, and checks the page's configuration files.

use std::{fs, os::unix::fs::symlink, path::Path};

use runtime::config::{self, EdgeConfig};
use tests::{clients::Programs, process::binary, support::shell::Shell};

#[tokio::test(flavor = "multi_thread")]
async fn relays_page_examples_work_as_documented() {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join("bin")).unwrap();
    symlink(binary(), home.path().join("bin/cinnabar")).unwrap();
    let contexts = home.path().join("contexts.toml").display().to_string();
    let mut shell = Shell::open(
        &Programs::new(home.path(), "").with(&[("CINNABAR_CONFIG", &contexts), ("CINNABAR_ANY_PORT", "1")]),
    );
    shell.run("PATH=$HOME/bin:$PATH").await;

    let read = |path: &str| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)).unwrap();
    let check = |text: &str| config::parse::<EdgeConfig>(Path::new("the example"), text).unwrap();
    assert!(check(&read("deploy/relay.toml")).only_relays());

    let mut printed = String::new();
    for block in read("docs/operations/relays.md").split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            // Run this command in the background, as a person would in another terminal.
            ("sh", command) if command.starts_with("cinnabar dev") => {
                shell.run(&format!("{} >dev.log 2>&1 &", command.trim_end())).await;
                shell.run("until grep -qs 'Your turn' dev.log; do kill -0 $!; sleep 0.1; done").await;
            }
            ("sh", commands) => printed += &shell.run(commands).await,
            ("toml", text) => drop(check(text)),
            // Skip these steps, which need a production cluster and systemd.
            ("console" | "bash", _) => {}
            (language, _) => panic!("the page has a block in {language:?}, which this test cannot run"),
        }
    }

    shell.run("kill $! && wait").await;
    assert!(["s3cret", "relay-2", "edge-3"].iter().all(|expected| printed.contains(expected)), "{printed}");
}
