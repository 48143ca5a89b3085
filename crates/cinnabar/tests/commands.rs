//! Runs the binary as a user does, without a cluster: help, completion, usage errors and configuration.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::panic,
    reason = "this is a test: it fails where it stands, and says so"
)]

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

fn cinnabar(dir: &Path, arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_cinnabar"));
    command
        .args(arguments)
        .current_dir(dir)
        .env("CINNABAR_CONFIG", dir.join("contexts.toml"))
        .env_remove("CINNABAR_CONTEXT");
    command.output().unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[test]
fn help_names_the_way_in_and_the_exit_codes() {
    let dir = tempfile::tempdir().unwrap();
    let output = cinnabar(dir.path(), &["--help"]);
    assert_eq!(output.status.code(), Some(0));
    let help = text(&output.stdout);
    for word in
        ["cinnabar dev", "Exit codes", "secret", "status", "bench", "backup", "restore", "RBAC", "SSO", "auto-unseal"]
    {
        assert!(help.contains(word), "{word} is missing in\n{help}");
    }
    let create = text(&cinnabar(dir.path(), &["secret", "create", "--help"]).stdout);
    for scope in types::Scope::all() {
        assert!(create.contains(scope.name()), "{} is missing in\n{create}", scope.name());
    }
}

#[test]
fn usage_errors_exit_2_on_stderr() {
    let dir = tempfile::tempdir().unwrap();
    for arguments in [
        &["no-such-noun"][..],
        &["secret", "create"],
        &["secret", "create", "default/A", "--value", "x"],
        &["config", "check", "absent.toml", "--role", "edge"],
        &["secret", "edit", "default/A"],
    ] {
        let output = cinnabar(dir.path(), arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", text(&output.stderr));
        assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{arguments:?}");
    }
}

#[test]
fn command_without_a_context_says_how_to_get_one() {
    let dir = tempfile::tempdir().unwrap();
    let output = cinnabar(dir.path(), &["status"]);
    assert_eq!(output.status.code(), Some(2));
    let said = text(&output.stderr);
    assert!(
        said.contains("(set by CINNABAR_CONFIG)") && said.contains("`cinnabar dev` or `cinnabar context add`"),
        "{said}"
    );
}

#[test]
fn variable_that_is_empty_counts_as_not_set() {
    let dir = tempfile::tempdir().unwrap();
    let run = |arguments: &[&str], variables: &[(&str, &str)]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cinnabar"));
        command.args(arguments).current_dir(dir.path()).env("HOME", dir.path()).env_remove("XDG_CONFIG_HOME");
        let output = command.envs(variables.iter().copied()).stdin(std::process::Stdio::null()).output().unwrap();
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };
    let contexts = dir.path().join(".config/cinnabar/contexts.toml");
    fs::create_dir_all(contexts.parent().unwrap()).unwrap();
    fs::write(&contexts, "current = \"mine\"\n[contexts.mine]\ncontrol = \"127.0.0.1:1\"\nca = \"\"\ntoken = \"t\"\n")
        .unwrap();
    fs::set_permissions(&contexts, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    let (code, said) = run(&["context", "list"], &[("CINNABAR_CONFIG", ""), ("XDG_CONFIG_HOME", "")]);
    assert!(code == Some(0) && said.contains("mine"), "{said}");
    // The context is found, and cannot be used because it has no CA.
    let (_, said) = run(&["status"], &[("CINNABAR_CONFIG", ""), ("CINNABAR_CONTEXT", ""), ("CINNABAR_ACCOUNT", "")]);
    assert!(said.contains("the context cannot be used"), "{said}");
    let (_, said) = run(&["status"], &[("CINNABAR_CONFIG", ""), ("CINNABAR_CONTEXT", "other")]);
    assert!(said.contains("no context \"other\" (set by CINNABAR_CONTEXT)"), "{said}");
    let (_, said) = run(
        &["get", "worker/web", "X", "--edge", "./none", "--timeout", "1ms"],
        &[("CINNABAR_CONSUMER_TOKEN_FILE", "")],
    );
    assert!(said.contains("./none"), "{said}");
    assert_eq!(run(&["context", "list"], &[("HOME", ""), ("CINNABAR_CONFIG", "")]).0, Some(2), "no place was chosen");
}

#[test]
fn reader_that_has_enough_ends_a_command_without_a_word() {
    let dir = tempfile::tempdir().unwrap();
    for arguments in [&["completion", "bash"][..], &["context", "list", "--format", "json"]] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = Command::new(env!("CARGO_BIN_EXE_cinnabar"));
        command.args(arguments).env("CINNABAR_CONFIG", dir.path().join("contexts.toml")).stdout(writer);
        let output = command.stderr(std::process::Stdio::piped()).spawn().unwrap().wait_with_output().unwrap();
        assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(141), ""), "{arguments:?}");
    }
    // The command is not undone when nobody reads its output: the cluster is bootstrapped all the same.
    let at = |name: &str| dir.path().join(name);
    fs::write(at("control.toml"), format!("[node]\nname = \"control-1\"\ndata_dir = {:?}\n", at("data"))).unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = Command::new(env!("CARGO_BIN_EXE_cinnabar"));
    command
        .args(["cluster", "init", "--recovery-key-file"])
        .arg(at("recovery.key"))
        .arg("--config")
        .arg(at("control.toml"));
    command.env("CINNABAR_CONFIG", at("contexts.toml")).stdout(writer).stderr(std::process::Stdio::piped());
    let output = command.spawn().unwrap().wait_with_output().unwrap();
    assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(0), ""));
    assert!(at("data/founding").exists());
}

#[test]
fn completion_is_printed_for_every_shell() {
    let dir = tempfile::tempdir().unwrap();
    for shell in ["bash", "zsh", "fish", "elvish", "powershell"] {
        let output = cinnabar(dir.path(), &["completion", shell]);
        assert!(output.status.success() && text(&output.stdout).contains("cinnabar"), "{shell}");
    }
}

#[test]
fn config_check_names_file_line_and_what_is_wrong() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("edge.toml");
    let check = |content: &str| {
        fs::write(&file, content).unwrap();
        let output = cinnabar(dir.path(), &["config", "check", "edge.toml", "--role", "edge"]);
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };
    assert_eq!(check("[node]\nname = \"e\"\ndata_dir = \"data\"\n").0, Some(0));
    let (code, said) = check("");
    assert!(code == Some(2) && said.contains("node: is missing"), "{said}");
    let (code, said) = check("[log]\nformat = \"json\"\nfiltre = \"info\"\n");
    assert_eq!(code, Some(2));
    assert!(said.contains("edge.toml:3:1") && said.contains("filtre"), "{said}");
    let (code, said) = check("[node]\nid = 0\nname = \"edge-7\"\ndata_dir = \"data\"\n");
    assert_eq!(code, Some(2));
    assert!(said.contains("node.id"), "{said}");
}

#[test]
fn config_check_warns_of_each_unusable_file_and_exits_0() {
    let dir = tempfile::tempdir().unwrap();
    runtime::write_secret_file(&dir.path().join("junk"), b"junk").unwrap();
    for (role, key, lines) in [
        (
            "control",
            "dashboard.cert",
            "[dashboard]\nlisten = '127.0.0.1:1'\nurl = 'https://a.example'\ncert = '~/junk'\nkey = '~/junk'",
        ),
        ("control", "snapshots.folder", "[snapshots]\nevery = '1h'\nfolder = '~/junk/below'"),
        ("control", "keys.root", "[keys]\nroot = '~/junk'"),
        ("control", "tls.cert", "[tls]\ncert = '~/junk'"),
        ("edge", "keeper.path", "[[keeper]]\nname = 'k'\nkind = 'file'\npath = '~/junk'"),
        ("edge", "keeper.command", "[[keeper]]\nname = 'k'\nkind = 'command'\ncommand = ['~/junk']"),
        ("edge", "join.token_file", "[join]\ntoken_file = '~/absent'"),
        ("edge", "listen.unix.path", "[listen.unix]\npath = '~/absent/edge.sock'"),
        ("workers", "workerd.program", "[workerd]\nprogram = '~/absent'"),
        (
            "gateway",
            "ca_file",
            "account = '0123456789abcdef0123456789abcdef'\nname = 'g'\nstore = 's'\nca_file = '~/junk'",
        ),
    ] {
        let node = if matches!(role, "control" | "edge") { "[node]\nname = 'n'\ndata_dir = '~/data'\n" } else { "" };
        fs::write(dir.path().join("a.toml"), format!("{node}{lines}").replace('~', dir.path().to_str().unwrap()))
            .unwrap();
        let output = cinnabar(dir.path(), &["config", "check", "a.toml", "--role", role]);
        assert!(
            output.status.success() && text(&output.stderr).contains(key) && !text(&output.stdout).contains("valid"),
            "{key}: {output:?}"
        );
    }
}

#[test]
fn config_check_warns_of_a_joined_node_without_its_keeper_or_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    fs::create_dir_all(data.join("identity")).unwrap();
    for file in ["identity/keys.locked", "identity/peers"] {
        fs::write(data.join(file), "").unwrap();
    }
    fs::write(dir.path().join("a.toml"), format!("[node]\nname = 'n'\ndata_dir = {data:?}")).unwrap();
    let output = cinnabar(dir.path(), &["config", "check", "a.toml", "--role", "edge"]);
    assert!(
        ["has no [[keeper]]", "has joined before"].iter().all(|warning| text(&output.stderr).contains(warning)),
        "{output:?}"
    );
}

#[test]
fn config_show_prints_what_check_accepts() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("control.toml");
    fs::write(&file, "[node]\nid = 9\nname = \"control-9\"\ndata_dir = \"data\"\n").unwrap();
    let shown = cinnabar(dir.path(), &["config", "show", "control.toml", "--role", "control"]);
    assert!(shown.status.success());
    assert!(text(&shown.stdout).contains("name = \"control-9\""));
    fs::write(&file, &shown.stdout).unwrap();
    assert!(cinnabar(dir.path(), &["config", "check", "control.toml", "--role", "control"]).status.success());
}

#[test]
fn context_is_checked_before_it_is_kept_and_each_change_is_told() {
    let dir = tempfile::tempdir().unwrap();
    let prepared = cinnabar(dir.path(), &["dev", "--prepare", "--data", "dev"]);
    assert!(prepared.status.success(), "{}", text(&prepared.stderr));
    fs::write(dir.path().join("no.pem"), "nothing\n").unwrap();
    let add = |control: &str, ca: &str, token: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_cinnabar"));
        command.args(["context", "add", "prod", "--control", control, "--ca", ca]).current_dir(dir.path());
        command.env("CINNABAR_CONFIG", dir.path().join("contexts.toml")).stdin(std::process::Stdio::piped());
        let mut child =
            command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped()).spawn().unwrap();
        std::io::Write::write_all(&mut child.stdin.take().unwrap(), token.as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        (output.status.code(), text(&output.stderr))
    };
    let good = ("control-1.example:7400", "dev/tls/ca.pem", "cbo_of_somebody\n");
    for (control, ca, token, said) in [
        ("control-1.example", good.1, good.2, "control-1.example"),
        (good.0, "no.pem", good.2, "CA certificate"),
        (good.0, "absent.pem", good.2, "the CA certificate from absent.pem"),
        (good.0, good.1, "two words", "the token has invalid characters"),
        (good.0, good.1, "", "no token was given"),
        (good.0, good.1, "cbr_two words", "this is a recovery key"),
    ] {
        let (code, stderr) = add(control, ca, token);
        assert!(code == Some(2) && stderr.contains(said) && !stderr.contains("two words"), "{control} {ca}: {stderr}");
        assert!(!dir.path().join("contexts.toml").exists());
    }
    let (code, stderr) = add(good.0, good.1, good.2);
    assert!(code == Some(0) && stderr.contains("added prod, now current") && !stderr.contains("cbo_"), "{stderr}");
    let removed = cinnabar(dir.path(), &["context", "remove", "prod"]);
    assert!(text(&removed.stderr).contains("no context is selected now"), "{}", text(&removed.stderr));
}
