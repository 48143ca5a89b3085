//! What an audit search finds, and what never enters the log.

use tests::support::apps::AppCluster;

/// Runs a command, and returns those of `actions` whose search has gained an entry.
async fn list_matches<'a>(cluster: &AppCluster, stdin: &str, line: &str, actions: &[&'a str]) -> Vec<&'a str> {
    let client = tests::support::fleet::client_without_retries(&cluster.fleet, "control-1", None);
    let before = client.list_audit(Default::default()).await.unwrap().head.unwrap().sequence;
    cluster.expect(0, stdin, line).await;

    let mut matches = Vec::new();
    for action in actions {
        let filter = Some(wire::v1::AuditFilter { actions: vec![(*action).to_owned()], ..Default::default() });
        let found = client.list_audit(wire::v1::ListAuditRequest { filter, ..Default::default() }).await.unwrap();
        if found.entries.iter().any(|entry| entry.sequence > before) {
            matches.push(*action);
        }
    }
    matches
}

#[tokio::test(flavor = "multi_thread")]
async fn search_finds_an_event_whichever_command_encoded_it() {
    let cluster = AppCluster::start().await;
    let actions = [
        "create-token",
        "create-secrets",
        "set-value",
        "edit-secret",
        "delete-secrets",
        "edit-store",
        "bind",
        "unbind",
        "revoke-operator-token",
        "revoke-consumer-token",
        "revoke-read-grant",
    ];
    let cases: [(&str, &str, &[&str]); _] = [
        ("", "token create writer --grant admin", &["create-token"]),
        ("", "token create reader --grant admin --permission read", &["create-token"]),
        ("", "store create web", &[]),
        ("b", "secret create web/B --expires 90d --comment first", &["create-secrets"]),
        ("B=2\nC=1\n", "secret import web - --update", &["create-secrets", "set-value"]),
        ("B=3\nC=2\n", "secret import web - --update", &["set-value"]),
        ("", "secret edit web/B --comment second", &["edit-secret"]),
        ("", "store edit web --scope workers --scope containers", &["edit-store"]),
        ("", "consumer bind worker/web B=web/B", &["bind"]),
        ("", "secret rollback web/B 1", &["set-value"]),
        ("", "role grant alice reporter", &[]),
        ("", "consumer grant create worker/web alice", &[]),
        ("", "token create --member alice", &["create-token"]),
        ("", "role revoke alice --all --yes", &["revoke-operator-token", "revoke-read-grant"]),
        ("", "consumer token create worker/web", &[]),
        ("", "consumer delete worker/web --yes", &["unbind", "revoke-consumer-token"]),
        ("", "store delete web --force --yes", &["delete-secrets"]),
    ];

    for (stdin, line, expected) in cases {
        assert_eq!(list_matches(&cluster, stdin, line, &actions).await, expected, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_name_reaches_no_file() {
    let cluster = AppCluster::start().await;
    let canary = "pasted-by-mistake";
    cluster.expect(0, "value", "secret create default/A").await;
    for (line, code) in [
        ("issuer edit NAME --match all", 3),
        ("store create web --domain NAME", 3),
        ("consumer delete worker/NAME --yes", 3),
        ("store create default --domain NAME", wire::ErrorKind::AlreadyExists.exit_code().into()),
        ("secret set default/A --generate 20 --stages NAME=1", 5),
        ("rollout default default --stages NAME=1", 5),
        ("node label edge-1 --remove NAME", 0),
    ] {
        cluster.expect(code, "", &line.replace("NAME", canary)).await;
    }
    cluster.ok("store create stored-on-purpose").await;

    let is_stored = |text| {
        std::process::Command::new("grep")
            .args(["-rq", text])
            .arg(cluster.fleet.data("control-1"))
            .status()
            .unwrap()
            .success()
    };
    assert!(is_stored("stored-on-purpose") && !is_stored(canary));
}
