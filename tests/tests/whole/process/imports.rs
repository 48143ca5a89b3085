//! `secret import --update`, as an edge sees it.

use std::fs;

use tests::{process::Cli, support::dev::Dev};

const CERT: &str = "-----BEGIN CERTIFICATE-----\nY2VydA==\n-----END CERTIFICATE-----\n";
const KEY: &str = "-----BEGIN PRIVATE KEY-----\na2V5\n-----END PRIVATE KEY-----\n";

async fn read_value(cli: &Cli, name: &str) -> String {
    cli.ok(&["get", "worker/web", "default", "--secret", name, "--raw"]).await.stdout
}

async fn count_entries(cli: &Cli, action: &str) -> usize {
    cli.ok(&["audit", "list", "--action", action, "--format", "json"]).await.json()["entries"].as_array().unwrap().len()
}

#[tokio::test]
async fn import_updates_certificate_and_key_atomically() {
    let mut dev = Dev::new();
    dev.serve().await;
    let cli = dev.cli();
    cli.ok(&["consumer", "bind", "worker/web", "--store", "default"]).await;
    let cert = format!("CERT={}", dev.path("cert.pem"));
    let key = format!("KEY={}", dev.path("key.pem"));
    let import = ["secret", "import", "default", "--update", "--from-file", &cert, "--from-file", &key, "--wait"];
    fs::write(dev.path("cert.pem"), CERT).unwrap();
    cli.pipe(b"old", &["secret", "create", "default/CERT", "--wait"]).await;

    cli.expect(2, &import).await;
    assert_eq!(read_value(&cli, "CERT").await, "old", "the file of the key is missing");

    fs::write(dev.path("key.pem"), KEY).unwrap();
    assert!(!cli.ok(&import).await.stderr.contains("warning"));
    assert_eq!([read_value(&cli, "CERT").await, read_value(&cli, "KEY").await], [CERT, KEY]);
    assert_eq!(count_entries(&cli, "set-values").await, 1);

    cli.ok(&["account", "quota", "set", "--value-bytes", "100"]).await;
    let file = format!("FRESH=new\nCERT=new\nKEY={}\n", "k".repeat(101));
    let rejected = cli.pipe(file.as_bytes(), &["secret", "import", "default", "-", "--update"]).await;
    assert!(rejected.code != 0 && rejected.stderr.contains("nothing was written"), "{rejected:?}");
    assert_eq!(cli.ok(&["secret", "show", "default/CERT", "--format", "json"]).await.json()["version"], 2);
    cli.expect(3, &["secret", "show", "default/FRESH"]).await;

    let reference = b"CERT=op://prod/tls/cert\n";
    let locked = cli.pipe(reference, &["secret", "import", "default", "-", "--update"]).await;
    assert!(locked.code == 2 && locked.stderr.contains("op inject"), "{locked:?}");
    assert_eq!(
        cli.pipe(reference, &["secret", "import", "default", "-", "--update", "--yes", "--format", "json"])
            .await
            .json()[0]["version"],
        3
    );

    for misplaced in ["KEY=s3cret", "s3cret", "s3cret=="] {
        let run = cli.expect(2, &["secret", "import", "default", "--from-file", misplaced]).await;
        assert!(!run.stderr.contains("s3cret"), "{run:?}");
    }

    cli.ok(&["account", "quota", "set", "--secrets", "2000"]).await;
    let many: String = (0..1001).map(|number| format!("S{number}=x\n")).collect();
    let plan = cli.pipe(many.as_bytes(), &["--quiet", "secret", "import", "default", "-", "--dry-run"]).await;
    assert!(plan.code == 0 && plan.stderr.contains("this import is split into 2 changes"), "{}", plan.stderr);
    dev.stop().await;
}

#[tokio::test]
async fn store_binding_warns_about_secrets_excluded_by_scope() {
    let mut dev = Dev::new();
    dev.serve().await;
    let cli = dev.cli();
    let run = async |command: &str| cli.ok(&command.split(' ').collect::<Vec<_>>()).await.stderr;

    run("store create app").await;
    run("consumer create container/api").await;
    for (file, scope) in [("A=a\nB=b\n", "store"), ("C=c\n", "containers"), ("D=d\n", "dex")] {
        assert_eq!(cli.pipe(file.as_bytes(), &["secret", "import", "app", "-", "--scope", scope]).await.code, 0);
    }

    let exec = "exec container/api -- /bin/true";
    let fix = "store edit app --scope workers,containers";
    for command in ["consumer bind container/api --store app --wait", "consumer bindings", exec] {
        let stderr = run(command).await;
        assert!(stderr.contains("3 of 4 secrets in app") && stderr.contains(fix), "{command}: {stderr}");
    }

    run(&format!("{fix} --wait")).await;
    let stderr = run(exec).await;
    assert!(stderr.contains("1 of 4") && !stderr.contains("store edit"), "{stderr}");

    run("secret edit app/D --add-scope containers --wait").await;
    assert_eq!(run(exec).await, "");
    dev.stop().await;
}
