//! Plain variables, and copies between the stores of several environments.

use client::{Client, Token};
use serde_json::Value;
use tests::process::{Fleet, Run, new_value};
use wire::{ErrorKind, v1};

async fn run(fleet: &Fleet, stdin: &str, line: &str) -> Run {
    fleet.cli.pipe(stdin.as_bytes(), &[vec!["--format", "json"], line.split(' ').collect()].concat()).await
}

async fn succeed(fleet: &Fleet, stdin: &str, line: &str) -> Value {
    let run = run(fleet, stdin, line).await;
    assert_eq!(run.code, 0, "{line}: {run:?}");
    serde_json::from_str(&run.stdout).unwrap_or_default()
}

async fn connect_with(fleet: &Fleet, grants: &[(&str, &str)]) -> Client {
    let grants = grants
        .iter()
        .map(|&(role, store)| v1::TokenGrant {
            role: role.into(),
            account: Fleet::ACCOUNT.into(),
            store: store.into(),
            ..Default::default()
        })
        .collect();

    let root = fleet.operator().client;
    let request = v1::CreateTokenRequest { name: "ana".into(), grants, ..Default::default() };
    let created = root.create_token(request).await.unwrap();
    root.token(Token::new(created.token).unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_and_plain_variables_never_change_kind() {
    let fleet = &Fleet::start(1, 1).await;
    succeed(fleet, "PORT=80\nDB=one\n", "secret import default - --plain PORT").await;

    // A write must pass `--plain` if and only if its target is a variable.
    for (stdin, line) in [
        ("81", "secret set default/PORT"),
        ("80", "secret set default/PORT"),
        ("81", "secret set default/PORT --stages 100%"),
        ("PORT=81\nDB=two", "secret import default - --update"),
        ("one", "secret set default/DB --plain"),
        ("DB=two", "secret import default - --update --plain DB"),
    ] {
        let run = run(fleet, stdin, line).await;
        assert!(run.code == 5 && run.stderr.contains("--plain"), "{line}: {run:?}");
    }

    succeed(fleet, "81", "secret set default/PORT --plain").await;
    let ana = connect_with(fleet, &[("admin", "default")]).await;
    let put = v1::SecretPut { plain: true, ..new_value("PORT", b"82") };
    ana.write_secrets(fleet.operator().build_write([put])).await.unwrap();

    // Rollback, copy and undelete preserve the kind.
    for name in ["PORT", "DB"] {
        for line in
            ["rollback default/@ 1", "copy default/@ default/@_COPY", "delete default/@ --yes", "undelete default/@"]
        {
            succeed(fleet, "", &format!("secret {}", line.replace('@', name))).await;
        }
    }
    let listed = succeed(fleet, "", "secret list default --plain").await;
    let listed: Vec<_> = listed
        .as_array()
        .unwrap()
        .iter()
        .map(|row| ["name", "value"].map(|field| row[field].as_str().unwrap()))
        .collect();
    assert_eq!(listed, [["PORT", "80"], ["PORT_COPY", "80"]]);

    let versions = succeed(fleet, "", "secret versions default/PORT").await;
    let root = succeed(fleet, "", "whoami").await["name"].take();
    assert_eq!([0, 1, 2].map(|index| versions[index]["author"].clone()), ["ana".into(), root.clone(), root]);
    assert_eq!(
        fleet.reader("edge-1").get_at("PORT", fleet.operator().bind("PORT", "PORT").await).await.unwrap().value,
        b"80"
    );
}

/// The copy is also audited in both the source store and the target store.
#[tokio::test(flavor = "multi_thread")]
async fn copying_a_secret_requires_access_to_both_stores() {
    let fleet = &Fleet::start(1, 1).await;
    for line in [
        "secret create default/DB",
        "secret create default/SEALED --scope none",
        "key domain create eu",
        "store create staging",
        "store create europe --domain eu",
    ] {
        succeed(fleet, "value", line).await;
    }
    let copy = async |grants: &[(&str, &str)], name: &str, target: &str| {
        let request = v1::CopySecretsRequest {
            source: Some(fleet.operator().store()),
            target: target.into(),
            secrets: vec![name.into()],
            ..Default::default()
        };
        connect_with(fleet, grants).await.copy_secrets(request).await.map_err(|failed| failed.error)
    };

    for grants in [[("admin", "default"), ("admin", "staging")], [("deployer", "default"), ("deployer", "staging")]] {
        assert_eq!(copy(&grants, "DB", "staging").await.unwrap_err().kind, ErrorKind::Denied);
    }
    let both = [("deployer", "default"), ("admin", "staging")];
    assert_eq!(copy(&both, "SEALED", "staging").await.unwrap_err().reason, "copy_needs_scope");
    assert_eq!(copy(&[("super-administrator", "")], "DB", "europe").await.unwrap_err().reason, "copy_changes_domain");
    assert_eq!(copy(&both, "DB", "staging").await.unwrap().secrets[0].store_name, "staging");
    assert_eq!(copy(&both, "DB", "staging").await.unwrap_err().kind, ErrorKind::AlreadyExists);

    for store in ["default", "staging"] {
        let auditor = connect_with(fleet, &[("super-administrator", store)]).await;
        let filter = v1::AuditFilter {
            actions: vec!["copy-secrets".into()],
            outcome: "done".into(),
            store: store.into(),
            secret: "DB".into(),
            ..Default::default()
        };
        let request = v1::ListAuditRequest { filter: Some(filter), ..Default::default() };
        assert_eq!(auditor.list_audit(request).await.unwrap().entries.len(), 1);

        let everywhere = Some(v1::StoreRef { account: Fleet::ACCOUNT.into(), store: String::new() });
        let found = auditor
            .browse_secrets(v1::BrowseSecretsRequest {
                store: everywhere,
                take: 9,
                names: vec!["DB".into()],
                ..Default::default()
            })
            .await
            .unwrap();
        assert_eq!((found.total, found.secrets[0].store_name.as_str()), (1, store));
    }

    // An edge that held the original secret knows the copy's value too, so the copy counts as exposed to that edge.
    succeed(fleet, "", "secret copy default/DB europe/COPIED").await;
    succeed(fleet, "value", "secret create europe/NATIVE").await;
    let exposed = succeed(fleet, "", "node exposure edge-1").await.to_string();
    assert!(exposed.contains("COPIED") && !exposed.contains("NATIVE"), "{exposed}");
    assert_eq!(
        succeed(fleet, "", "store compare default staging europe").await[1],
        serde_json::json!({"name": "DB", "present": [true, true, false], "shared": [false, false, false]})
    );

    succeed(fleet, "value", "secret create default/KEY").await;
    succeed(fleet, "", "store edit default --scope ai_gateway").await;
    assert_eq!(copy(&both, "KEY", "staging").await.unwrap_err().reason, "copy_exposes_key");
    assert_eq!(
        copy(&[("deployer", ""), ("admin", "")], "KEY", "staging").await.unwrap().secrets[0].scopes,
        ["ai_gateway"]
    );
}
