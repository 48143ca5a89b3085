//! `render` and `watch` over time: tokens are replaced, secrets rotate or go missing, and commands hang.

use std::{fs, os::unix::net::UnixDatagram};

use tests::{
    process::{CONSUMER, STORE, Server, until},
    support::rendering::{Machine, rotate_pair},
};

#[tokio::test(flavor = "multi_thread")]
async fn render_and_watch_resume_after_token_replacement() {
    let machine = Machine::start(&[("DB", "one")]).await;
    let (id, old) = machine.operator.consumer_token().await;
    let (_, new) = machine.operator.consumer_token().await;
    machine.operator.until_live(machine.operator.set("DB", b"first").await.1).await;
    machine.write("token", &old);

    machine.plan("token_file = 'HERE/token'\n[[file]]\npath = 'db'\nsecret = 'DB'");
    let _render = machine.render("log", &["--watch", "--quiet"]);
    let consumer = format!("worker/{CONSUMER}");
    let socket = machine.socket();
    let token = machine.path("token");
    let arguments = ["get", "--watch", &consumer, "DB", "--edge", &socket, "--token-file", token.to_str().unwrap()];
    let _watch = Server::start("watch", &arguments, &[], &machine.path("watched"), None);
    machine.until_has("db", "first").await;
    machine.until_has("watched", "version 2").await;

    machine.cluster.cli().await.ok(&["consumer", "token", "revoke", &consumer, &id]).await;
    for log in ["log", "watched"] {
        machine.until_has(log, "cannot watch for new values").await;
    }

    machine.operator.set("DB", b"second").await;
    machine.write("token", &new);
    machine.until_has("db", "second").await;
    machine.until_has("watched", "version 3").await;

    for log in ["log", "watched"].map(|log| machine.read(log)) {
        assert_eq!(
            ["cannot watch", "[revoked", "resumed watching for new values"].map(|part| log.matches(part).count()),
            [1; 3],
            "{log}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_render_failure_blocks_all_related_files() {
    let machine = Machine::start(&[("CERT", "cert"), ("OTHER", "other")]).await;
    let plan = |key: &str| {
        machine.plan(&format!(
            "[[file]]\npath = 'other'\nsecret = 'OTHER'\n\
             [[file]]\npath = 'crt'\nsecret = 'CERT'\nset = 'tls'\non_change = ['cp', 'HERE/key', 'HERE/reloaded']\n\
             [[file]]\nset = 'tls'\n{key}"
        ));
    };

    for (key, code, other) in [
        ("path = 'key'\nsecret = 'CERT'\nowner = 'no-such-user'", 2, ""),
        ("path = 'key'\ntemplate = 'no-such-template'", 2, ""),
        ("path = 'render.toml/key'\nsecret = 'CERT'", 1, "other"),
        ("path = 'key'\nsecret = 'KEY'", 4, "other"),
    ] {
        plan(key);
        assert_eq!(
            machine.render("once", &[]).until_exit().await.code(),
            Some(code),
            "{key}: {}",
            machine.read("once")
        );
        assert_eq!(["other", "crt", "reloaded"].map(|name| machine.read(name)), [other, "", ""], "{key}");
    }

    let _render = machine.render("log", &["--watch"]);
    machine
        .until_has(
            "log",
            &format!("cannot update {}, {}: KEY: ", machine.path("crt").display(), machine.path("key").display()),
        )
        .await;

    machine.operator.create_bound("KEY", b"key").await;
    machine.until_has("reloaded", "key").await;
    machine.until_has("log", "resumed updating").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_failed_hook_is_retried() {
    let machine = Machine::start(&[("A", "a")]).await;
    machine.plan(
        "[[file]]\npath = 'a'\nsecret = 'A'\non_change = ['sh', '-c', 'cd HERE; printf 1 >>runs; test -e service']\n\
         [[file]]\npath = 'b'\nsecret = 'A'\non_change = ['sh', '-c', 'cd HERE; printf 2 >>runs']",
    );

    let _render = machine.render("log", &["--watch"]);
    machine.until_has("runs", "12").await;
    machine.write("service", "");
    machine.until_has("log", " succeeded").await;

    assert_eq!(
        (machine.read("runs").matches('2').count(), machine.read("log").matches("is still pending").count()),
        (1, 1)
    );
}

/// Covers a destroyed value, an edited template and a deleted output file.
#[tokio::test(flavor = "multi_thread")]
async fn render_rewrites_outdated_or_missing_files() {
    let machine = Machine::start(&[("SIGN", "old")]).await;
    machine.operator.until_live(machine.operator.set("SIGN", b"new").await.1).await;

    // Use one process per change, so that a render triggered by one change cannot hide a missed one.
    let mut renders = Vec::new();
    for name in ["destroyed", "edited", "removed"] {
        let before = if name == "destroyed" { "{{ previous('SIGN') }}" } else { "old" };
        machine.write(&format!("{name}.template"), &format!("{{{{ secret('SIGN') }}}} [{before}]"));
        machine.plan(&format!("[[file]]\npath = '{name}'\ntemplate = '{name}.template'"));
        renders.push(machine.render(&format!("{name}.log"), &["--watch"]));
        machine.until_has(&format!("{name}.log"), "wrote").await;
        assert_eq!(machine.read(name), "new [old]");
    }

    machine.write("edited.template", "edited");
    fs::remove_file(machine.path("removed")).unwrap();
    machine.cluster.cli().await.ok(&["secret", "destroy", &format!("{STORE}/SIGN"), "--exact", "1", "--yes"]).await;

    for (name, text) in [("destroyed", "new []"), ("edited", "edited"), ("removed", "new [old]")] {
        machine.until_has(name, text).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hung_hook_blocks_only_its_own_files() {
    let machine = Machine::start(&[("A", "a1"), ("B", "b1")]).await;
    let plan = |limit: &str| {
        machine.plan(&format!(
            "[[file]]\npath = 'a'\nsecret = 'A'\non_change = ['sh', 'HERE/reload', 'HERE']\non_change_timeout = \
             '{limit}'\n[[file]]\npath = 'b'\nsecret = 'B'"
        ));
    };
    machine.write("reload", "cd $1; (trap 'echo ended >ended; exit' TERM; echo hangs >hangs; sleep 600 & wait) & wait");
    plan("never");
    let systemd = UnixDatagram::bind(machine.path("notify")).unwrap();
    systemd.set_nonblocking(true).unwrap();

    let mut render = machine.render("log", &["--watch"]);
    machine.until_has("hangs", "hangs").await;
    let mut message = [0; 100];
    until("readiness, although a command hangs", async || {
        systemd.recv(&mut message).map_err(|error| error.to_string())
    })
    .await;
    assert!(message.starts_with(b"READY=1"));

    machine.operator.set("A", b"a2").await;
    machine.operator.set("B", b"b2").await;
    machine.until_has("b", "b2").await;
    assert_eq!(machine.read("a"), "a1", "the command may be reading it");

    render.terminate();
    assert!(render.until_exit().await.success());
    machine.until_has("ended", "ended").await;

    plan("100ms");
    assert_eq!(machine.render("late", &[]).until_exit().await.code(), Some(1));
    assert!(machine.read("late").contains("sh timed out after 100ms"), "{}", machine.read("late"));

    plan("never");
    machine.write("reload", "cd $1; cat a >>reloaded");
    for _ in 0..2 {
        assert!(machine.render("log", &[]).until_exit().await.success());
        assert_eq!(machine.read("reloaded"), "a2", "it runs although the file is not new, but only once");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn second_render_does_not_repeat_running_hook() {
    let machine = Machine::start(&[("A", "a")]).await;
    machine.plan("[[file]]\npath = 'a'\nsecret = 'A'\non_change = ['sh', 'HERE/reload', 'HERE']");
    machine.write(
        "reload",
        "cd $1; if test -e runs; then printf again >>runs; exit; fi; printf run >runs; until test -e done; do \
         sleep 0.1; done",
    );

    let mut first = machine.render("log", &[]);
    machine.until_has("runs", "run").await;
    assert!(machine.render("second", &[]).until_exit().await.success());

    machine.write("done", "");
    assert!(first.until_exit().await.success());
    assert_eq!(machine.read("runs"), "run");
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_never_sees_mismatched_certificate_and_key() {
    rotate_pair(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_value_is_written_before_hook_retry() {
    let machine = Machine::start(&[("A", "bad")]).await;
    machine.plan(
        "[[file]]\npath = 'witness'\nsecret = 'A'\n[[file]]\npath = 'a'\nsecret = 'A'\non_change = ['sh', '-c', \
         'cd HERE; cat a >>runs; until grep -q good witness; do sleep 0.05; done; grep -q good a']",
    );

    let _render = machine.render("log", &["--watch"]);
    machine.until_has("runs", "bad").await;
    machine.operator.set("A", b"good").await;
    machine.until_has("runs", "good").await;

    assert_eq!(machine.read("runs"), "badgood");
}
