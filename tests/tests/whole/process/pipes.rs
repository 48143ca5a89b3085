//! Commands that take a file also work in a shell's pipes.

use std::{path::Path, process::Command};

use tests::{
    process::{Run, binary, run},
    support::dev::Dev,
};

/// Runs a line of bash in the directory of `dev`.
async fn run_shell(dev: &Dev, line: &str) -> Run {
    let dir = dev.path("");
    let mut shell = Command::new("bash");
    shell
        .args(["-e", "-o", "pipefail", "-c", &format!("cinnabar() {{ \"$BINARY\" \"$@\"; }}; {line}")])
        .current_dir(&dir);
    shell.env("BINARY", binary()).env("CINNABAR_CONFIG", dev.path("contexts.toml"));
    run(&mut shell, line, b"", Path::new(&dir)).await
}

#[tokio::test]
async fn file_arguments_accept_pipes_and_preserve_symlinks() {
    let mut dev = Dev::new();
    dev.serve().await;

    for line in [
        "cinnabar backup save - | cinnabar backup verify - --recovery-key-file <(cat data/keys/recovery.key)",
        "ln -s /proc/self/fd/1 out; cinnabar backup save out --force >a.cbsnap; test -L out; cinnabar backup \
         verify a.cbsnap",
        "cinnabar audit export out | cinnabar audit verify -",
        "test $(cinnabar node token create edge --out - | wc -l) = 1",
        "cinnabar server config check --role control - <data/control.toml",
        "printf '[node]\\nname = \"one\"\\ndata_dir = \"%s\"\\n' \"$PWD/new\" >new.toml
         test $(cinnabar -c new cluster init --config new.toml --recovery-key-file - | wc -l) = 1",
        "rm -r new; cinnabar backup restore - --config new.toml --recovery-key-file data/keys/recovery.key <a.cbsnap",
        "test ! -e ./-",
    ] {
        let run = run_shell(&dev, line).await;
        assert_eq!(run.code, 0, "{line}: {run:?}");
    }

    let twice = run_shell(&dev, "cinnabar backup verify - --recovery-key-file - <a.cbsnap").await;
    assert!(twice.code == 2 && twice.stderr.contains("only one file can come from stdin"), "{twice:?}");
    dev.stop().await;
}
