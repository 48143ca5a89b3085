//! Runs the binary as a user does, without a cluster: help, completion, usage errors and configuration.
#![allow(clippy::expect_used, clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

use std::{
    fs,
    path::Path,
    process::{Command, Output},
};

use types::mutation::{self, Mutation};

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

/// One private function enables deliberate bugs. It is generic, so only a program that calls it has its symbol.
#[test]
fn binary_has_no_code_that_enables_a_deliberate_bug() {
    let symbol = ["mutation", "run_with"].map(|name| format!("{}{name}", name.len())).concat();
    let search = |program: &Path| Command::new("grep").args(["-qF", &symbol]).arg(program).status().unwrap().code();

    assert!(mutation::with(Mutation::AppliedTwice, || mutation::is_on(Mutation::AppliedTwice)));
    assert_eq!(search(&std::env::current_exe().unwrap()), Some(0), "this test calls it");
    assert_eq!(search(Path::new(env!("CARGO_BIN_EXE_cinnabar"))), Some(1));
}

#[test]
fn help_lists_key_topics_and_exit_codes() {
    let dir = tempfile::tempdir().unwrap();
    let output = cinnabar(dir.path(), &["--help"]);

    assert_eq!(output.status.code(), Some(0));
    let help = text(&output.stdout);
    for word in ["cinnabar dev", "Exit codes", "secret", "status", "backup", "restore", "RBAC", "SSO", "auto-unseal"] {
        assert!(help.contains(word), "{word} is missing in\n{help}");
    }

    let create = text(&cinnabar(dir.path(), &["secret", "create", "--help"]).stdout);
    for scope in types::Scope::all() {
        assert!(create.contains(scope.name()), "{} is missing in\n{create}", scope.name());
    }
}

#[test]
fn usage_errors_print_to_stderr_and_exit_with_code_2() {
    let dir = tempfile::tempdir().unwrap();
    for arguments in [
        &["no-such-noun"][..],
        &["secret", "create"],
        &["secret", "create", "default/A", "--value", "x"],
        &["server", "config", "check", "absent.toml", "--role", "edge"],
        &["secret", "edit", "default/A"],
    ] {
        let output = cinnabar(dir.path(), arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {}", text(&output.stderr));
        assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{arguments:?}");
    }
}

#[test]
fn missing_context_error_explains_how_to_create_one() {
    let dir = tempfile::tempdir().unwrap();
    let output = cinnabar(dir.path(), &["status"]);

    assert_eq!(output.status.code(), Some(2));
    let printed = text(&output.stderr);
    assert!(
        printed.contains("(set by CINNABAR_CONFIG)") && printed.contains("`cinnabar dev` or `cinnabar context add`"),
        "{printed}"
    );
}

#[test]
fn empty_environment_variable_is_treated_as_unset() {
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

    let (code, printed) = run(&["context", "list"], &[("CINNABAR_CONFIG", ""), ("XDG_CONFIG_HOME", "")]);
    assert!(code == Some(0) && printed.contains("mine"), "{printed}");

    // The context is found, and cannot be used because it has no CA.
    let (_, printed) = run(&["status"], &[("CINNABAR_CONFIG", ""), ("CINNABAR_CONTEXT", ""), ("CINNABAR_ACCOUNT", "")]);
    assert!(printed.contains("the context cannot be used"), "{printed}");

    let (_, printed) = run(&["status"], &[("CINNABAR_CONFIG", ""), ("CINNABAR_CONTEXT", "other")]);
    assert!(printed.contains("no context \"other\" (set by CINNABAR_CONTEXT)"), "{printed}");

    let (_, printed) = run(
        &["get", "worker/web", "X", "--edge", "./none", "--timeout", "1ms"],
        &[("CINNABAR_CONSUMER_TOKEN_FILE", "")],
    );
    assert!(printed.contains("./none"), "{printed}");

    assert_eq!(run(&["context", "list"], &[("HOME", ""), ("CINNABAR_CONFIG", "")]).0, Some(2), "no location is set");
}

#[test]
fn command_exits_silently_when_stdout_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    for arguments in [&["completion", "bash"][..], &["context", "list", "--format", "json"]] {
        let (reader, writer) = std::io::pipe().unwrap();
        drop(reader);
        let mut command = Command::new(env!("CARGO_BIN_EXE_cinnabar"));
        command.args(arguments).env("CINNABAR_CONFIG", dir.path().join("contexts.toml")).stdout(writer);
        let output = command.stderr(std::process::Stdio::piped()).spawn().unwrap().wait_with_output().unwrap();
        assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(141), ""), "{arguments:?}");
    }

    // A closed stdout does not undo the command: the cluster is still bootstrapped.
    let path = |name: &str| dir.path().join(name);
    fs::write(path("control.toml"), format!("[node]\nname = \"control-1\"\ndata_dir = {:?}\n", path("data"))).unwrap();
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);

    let mut command = Command::new(env!("CARGO_BIN_EXE_cinnabar"));
    command
        .args(["cluster", "init", "--recovery-key-file"])
        .arg(path("recovery.key"))
        .arg("--config")
        .arg(path("control.toml"));
    command.env("CINNABAR_CONFIG", path("contexts.toml")).stdout(writer).stderr(std::process::Stdio::piped());
    let output = command.spawn().unwrap().wait_with_output().unwrap();

    assert_eq!((output.status.code(), text(&output.stderr).as_str()), (Some(0), ""));
    assert!(path("data/founding").exists());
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
fn config_check_reports_error_with_file_and_line() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("edge.toml");
    let check = |content: &str| {
        fs::write(&file, content).unwrap();
        let output = cinnabar(dir.path(), &["server", "config", "check", "edge.toml", "--role", "edge"]);
        (output.status.code(), text(&output.stdout) + &text(&output.stderr))
    };

    assert_eq!(check("[node]\nname = \"e\"\ndata_dir = \"data\"\n").0, Some(0));
    let (code, printed) = check("");
    assert!(code == Some(2) && printed.contains("node: is missing"), "{printed}");

    let (code, printed) = check("[log]\nformat = \"json\"\nfiltre = \"info\"\n");
    assert_eq!(code, Some(2));
    assert!(printed.contains("edge.toml:3:1") && printed.contains("filtre"), "{printed}");

    let (code, printed) = check("[node]\nid = 0\nname = \"edge-7\"\ndata_dir = \"data\"\n");
    assert_eq!(code, Some(2));
    assert!(printed.contains("node.id"), "{printed}");
}

#[test]
fn config_check_only_warns_about_unusable_files() {
    let dir = tempfile::tempdir().unwrap();
    runtime::write_secret_file(&dir.path().join("junk"), b"junk").unwrap();
    for (role, key, lines) in [
        (
            "control",
            "dashboard.cert",
            "[dashboard]\nlisten = '127.0.0.1:1'\nurl = 'https://a.example'\ncert = '~/junk'\nkey = '~/junk'",
        ),
        ("control", "backups.folder", "[backups]\nevery = '1h'\nfolder = '~/junk/below'"),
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

        let output = cinnabar(dir.path(), &["server", "config", "check", "a.toml", "--role", role]);
        assert!(
            output.status.success() && text(&output.stderr).contains(key) && !text(&output.stdout).contains("valid"),
            "{key}: {output:?}"
        );
    }
}

#[test]
fn config_check_warns_about_missing_keeper_or_certificate() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    fs::create_dir_all(data.join("identity")).unwrap();
    for file in ["identity/keys.locked", "identity/peers"] {
        fs::write(data.join(file), "").unwrap();
    }
    fs::write(dir.path().join("a.toml"), format!("[node]\nname = 'n'\ndata_dir = {data:?}")).unwrap();

    let output = cinnabar(dir.path(), &["server", "config", "check", "a.toml", "--role", "edge"]);
    assert!(
        ["has no [[keeper]]", "has joined before"].iter().all(|warning| text(&output.stderr).contains(warning)),
        "{output:?}"
    );
}

#[test]
fn config_show_output_passes_config_check() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("control.toml");
    fs::write(&file, "[node]\nid = 9\nname = \"control-9\"\ndata_dir = \"data\"\n").unwrap();

    let shown = cinnabar(dir.path(), &["server", "config", "show", "control.toml", "--role", "control"]);
    assert!(shown.status.success());
    assert!(text(&shown.stdout).contains("name = \"control-9\""));

    fs::write(&file, &shown.stdout).unwrap();
    assert!(cinnabar(dir.path(), &["server", "config", "check", "control.toml", "--role", "control"]).status.success());
}

#[test]
fn context_add_validates_before_saving() {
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

    let good_control = "control-1.example:7400";
    let good_ca = "dev/tls/ca.pem";
    let good_token = "cbo_of_somebody\n";
    for (control, ca, token, expected) in [
        ("control-1.example", good_ca, good_token, "control-1.example"),
        (good_control, "no.pem", good_token, "CA certificate"),
        (good_control, "absent.pem", good_token, "the CA certificate from absent.pem"),
        (good_control, good_ca, "two words", "the token has invalid characters"),
        (good_control, good_ca, "", "no token was given"),
        (good_control, good_ca, "cbr_two words", "this is a recovery key"),
    ] {
        let (code, stderr) = add(control, ca, token);
        assert!(
            code == Some(2) && stderr.contains(expected) && !stderr.contains("two words"),
            "{control} {ca}: {stderr}"
        );
        assert!(!dir.path().join("contexts.toml").exists());
    }

    let (code, stderr) = add(good_control, good_ca, good_token);
    assert!(code == Some(0) && stderr.contains("added prod, now current") && !stderr.contains("cbo_"), "{stderr}");

    let removed = cinnabar(dir.path(), &["context", "remove", "prod"]);
    assert!(text(&removed.stderr).contains("no context is selected now"), "{}", text(&removed.stderr));
}

#[test]
fn bash_completes_after_a_context_that_is_named_like_a_command() {
    let script = r#"source <("$0" completion bash); COMP_WORDS=(cinnabar -c dev secret und); COMP_CWORD=4
        _cinnabar cinnabar und secret; echo "${COMPREPLY[*]}""#;
    let output = Command::new("bash").args(["-c", script, env!("CARGO_BIN_EXE_cinnabar")]).output().unwrap();
    assert_eq!(output.stdout, b"undelete\n", "{output:?}");
}
