//! What only the client-only build does. The part `laptop` of the full tier builds it.

use std::process::Command;

use tests::process::{Run, run};

/// Runs a script in an empty directory. `$0` is the client, and `$1` the checkout.
async fn run_script(script: &str) -> Run {
    let client = std::env::var("CINNABAR_CLIENT_BINARY").expect("run this test with `scripts/test --full laptop`");
    let dir = tempfile::tempdir().unwrap();

    let mut shell = Command::new("sh");
    shell.args(["-ec", script, &client, concat!(env!("CARGO_MANIFEST_DIR"), "/..")]);
    shell.current_dir(dir.path()).env("CINNABAR_CONFIG", dir.path().join("contexts.toml"));
    run(&mut shell, script, b"", dir.path()).await
}

#[tokio::test]
async fn heavy_server_commands_say_where_to_run_them() {
    for (line, machine) in [
        ("dev", "any Linux machine"),
        ("backup verify FILE", "any Linux machine"),
        ("backup save FILE --from-data DIR", "the control node"),
        ("audit export FILE --from-data DIR", "the control node"),
        ("join TOKEN --dir DIR", "is to become a node"),
        ("server edge --config FILE", "the node's Linux server"),
        ("server config check FILE --role edge", "uses this file"),
    ] {
        let run = run_script(&format!(r#""$0" {line}"#)).await;
        assert!(run.code == 2 && run.stderr.contains(machine), "{line}: {run:?}");
    }
}

#[tokio::test]
async fn heavy_client_runs_from_its_package() {
    let script = r#""$1/scripts/package" --fast --client "$0" --to .
        tar xzf cinnabar-client-*.tar.gz
        cinnabar-client-*/bin/cinnabar server config check --role render "$1/deploy/render.toml""#;

    let run = run_script(script).await;
    assert!(run.code == 0 && run.stdout.contains("is a valid configuration"), "{run:?}");
}
