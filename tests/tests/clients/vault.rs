//! Vault's clients read from edges, and a mount is imported from a real Vault.

use std::{fs, path::Path};

use serde_json::{Value, json};
use tests::{
    clients::{Daemon, Programs, Signer, Wrangler, installed},
    process::{Fleet, FleetOptions, Ports, Run, until},
    support::api::text,
};

/// Two edges with the Vault listener. The programs' directory has the `token` and the `jwt` of `container/shop`.
struct Fixture {
    fleet: Fleet,
    programs: Programs,
    urls: Vec<String>,
    ports: Ports,
}

impl Fixture {
    async fn start() -> Self {
        let edge = "\n[vault]\nkv1_mounts = ['team/old']\n".to_owned();
        let mut fleet = Fleet::start_with(1, 2, FleetOptions { edge, direct: true, ..Default::default() }).await;

        let mut ports = Ports::default();
        let mut urls = Vec::new();
        for name in ["edge-1", "edge-2"] {
            let address = ports.claim().unwrap();
            let mut config = fs::read_to_string(fleet.config(name)).unwrap().parse::<toml::Table>().unwrap();
            config["listen"].as_table_mut().unwrap().insert("vault".into(), address.to_string().into());
            fleet.stop(name).await;
            fs::write(fleet.config(name), config.to_string()).unwrap();
            fleet.start_node(name).await;
            urls.push(format!("https://{address}"));
        }

        let programs = Programs::new(&fleet.dir().join("client"), &fleet.credentials().0).with(&[
            ("VAULT_ADDR", &urls[0]),
            ("OTHER_EDGE", &urls[1]),
            ("VAULT_CACERT", "ca.pem"),
        ]);
        let signer = Signer::register(&fleet.cli, "kubernetes").await;
        let fixture = Self { fleet, programs, urls, ports };

        for name in ["other", "shop"] {
            fixture.run_cli(&format!("consumer create container/{name}")).await;
            fixture
                .run_cli(&format!(
                    "issuer rule create kubernetes/{name} --service-account shop/web --consumer container/{name}"
                ))
                .await;
        }

        let audience = text(&fixture.run_cli("issuer audiences").await, "lookup");
        let claims = json!({ "sub": "system:serviceaccount:shop:web", "kubernetes.io": { "namespace": "shop" } });
        fixture.write("jwt", &signer.sign(&audience, &claims));
        fixture.write("default-jwt", &signer.sign("https://kubernetes.default.svc", &claims));
        fixture.write("token", &text(&fixture.run_cli("consumer token create container/shop").await, "token"));
        fixture
    }

    fn write(&self, name: &str, content: &str) {
        fs::write(self.programs.home().join(name), content).unwrap();
    }

    async fn expect(&self, code: i32, stdin: &[u8], line: &str) -> Run {
        let run = self.fleet.cli.pipe(stdin, &format!("--format json {line}").split(' ').collect::<Vec<_>>()).await;
        assert_eq!(run.code, code, "{line}: {run:?}");
        run
    }

    async fn run_cli(&self, line: &str) -> Value {
        serde_json::from_str(&self.expect(0, b"text", line).await.stdout).unwrap_or_default()
    }

    fn set_import_source(&mut self, url: &str, token: &str) {
        let ca = self.programs.home().join("ca.pem");
        self.fleet.cli.set_environment(&[
            ("VAULT_ADDR", url),
            ("VAULT_TOKEN", token),
            ("VAULT_CACERT", ca.to_str().unwrap()),
            ("VAULT_NAMESPACE", ""),
        ]);
    }

    async fn run_hvac(&self, step: &str) {
        let run = self.programs.python("hvac", &format!("{}\n{step}", include_str!("vault_hvac.py"))).await;
        assert_eq!(run.code, 0, "{step}: {}", run.stderr);
    }

    async fn stop_control_plane(&mut self) {
        self.run_cli("secret create default/LAST --wait").await;
        self.fleet.stop("control-1").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn vault_client_reads_during_control_plane_outage() {
    let mut fixture = Fixture::start().await;
    fixture.run_cli("key domain create eu").await;
    fixture.run_cli("quota set --stores 20").await;
    for store in [
        "secret--shop",
        "secret--shop--deep",
        "secret--bank",
        "secret--shop--closed",
        "team--old",
        "europe --domain eu",
    ] {
        fixture.run_cli(&format!("store create {store}")).await;
    }

    for (name, value) in
        [("prod--db", &br#"{"n":12345678901234567890123,"on":true}"#[..]), ("tls_x2Ekey", b"\xff"), ("a---b", b"first")]
    {
        fixture.expect(0, value, &format!("secret create secret--shop/{name} --scope containers")).await;
    }
    for name in ["secret--shop/deep--hidden", "secret--bank/one", "secret--bank/two", "team--old/key", "europe/key"] {
        fixture.run_cli(&format!("secret create {name} --scope containers")).await;
    }

    for target in [
        "--store secret--shop",
        "--store secret--shop--deep",
        "--store team--old",
        "--store europe",
        "ONE=secret--bank/one",
    ] {
        fixture.run_cli(&format!("bind container/shop {target}")).await;
    }

    fixture.run_cli("secret create secret--shop/workers--key").await;
    for line in [
        "secret create secret--shop--closed/key",
        "store create team",
        "secret create team/old",
        "store create 2fa",
        "bind container/shop --store 2fa --as gone",
        "store delete 2fa --force --yes",
        "store create secret--shop--deleted",
        "bind container/shop --store secret--shop--deleted",
        "store delete secret--shop--deleted --force --yes",
    ] {
        fixture.run_cli(line).await;
    }
    fixture.run_cli("secret set secret--shop/a---b --wait").await;

    // The listener can also be the source of an import.
    fixture.set_import_source(
        &fixture.urls[0].clone(),
        &format!("role.shop.{}", fs::read_to_string(fixture.programs.home().join("jwt")).unwrap()),
    );
    fixture.run_cli("account create copy").await;
    fixture.run_cli("-a copy quota set --stores 1 --secrets 3").await;
    let import = "-a copy secret import --from-vault secret --scope containers";
    let advice = fixture.expect(5, b"", import).await.stderr;
    assert!(advice.contains("--stores 3 --secrets 4"), "{advice}");

    fixture.run_cli("-a copy quota set --stores 3 --secrets 4").await;
    fixture.run_cli(&format!("{import} --dry-run")).await;
    fixture.run_cli(&import.replace("vault secret", "vault secret/shop/prod")).await;
    fixture.expect(5, b"", import).await;
    assert!(fixture.expect(5, b"", &format!("{import} --update --depth 2")).await.stderr.contains("same --depth"));

    let narrower =
        fixture.expect(0, b"", &format!("{} --update --dry-run", import.replace("containers", "workers"))).await.stderr;
    assert!(narrower.contains("new secrets in secret--shop lack its scope containers"), "{narrower}");
    assert_eq!(
        fixture.run_cli(&format!("{import} --update")).await[1],
        json!({"store": "secret--shop", "path": "secret/shop", "new": 2, "existing": 1, "changed": 0})
    );

    let revoked = fixture.run_cli("consumer token create container/shop").await;
    fixture.run_cli(&format!("consumer token revoke container/shop {}", text(&revoked, "token_id"))).await;
    fixture.write("revoked", &text(&revoked, "token"));
    fixture.write("operator", &fixture.fleet.credentials().1);

    fixture.run_cli("node label edge-2 canary=true").await;
    fixture.expect(0, b"candidate", "secret set secret--bank/one --stages canary=true --soak 1h").await;
    fixture.stop_control_plane().await;
    fixture.run_hvac("check_logins(); check_reads()").await;

    fixture.fleet.stop("edge-1").await;
    fixture.fleet.start_node("edge-1").await;
    fixture.run_hvac("check_restarted_edge()").await;

    // An edge without data must never respond with 404.
    fixture.fleet.stop("edge-1").await;
    for directory in ["feed", "table"] {
        fs::remove_dir_all(fixture.fleet.data("edge-1").join(directory)).unwrap();
    }
    fixture.fleet.launch("edge-1");
    fixture.fleet.until_health("edge-1", "/livez", 200).await;
    fixture.run_hvac("check_unready_edge()").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_import_from_vault_preserves_what_clients_read() {
    let mut fixture = Fixture::start().await;
    let tools = installed("ecosystem").join("files");
    let address = fixture.ports.claim().unwrap();
    let url = format!("http://{address}");

    let mut command = fixture.programs.command(&tools.join("bin/vault"));
    command.args([
        "server",
        "-dev",
        "-dev-no-store-token",
        "-dev-root-token-id=root",
        &format!("-dev-listen-address={address}"),
    ]);
    let vault = Daemon::start(&mut command, address, fixture.programs.home().join("vault.log")).await;
    until(
        "Vault to start",
        async || {
            if vault.read_log().contains("Root Token") { Ok(()) } else { Err(vault.read_log()) }
        },
    )
    .await;

    fixture.run_hvac(&format!("fill_vault('{url}')")).await;
    fixture.set_import_source(&url, "root");
    fixture.run_cli("quota set --stores 20").await;
    let import = |mount: &str| format!("secret import --scope containers --from-vault {mount}");
    let problems = fixture.expect(2, b"", &import("huge")).await.stderr;
    assert!(problems.contains("shorten it") && problems.contains("split it"), "{problems}");
    fixture.expect(2, b"", &import("cubbyhole")).await;

    for mount in ["secret", "team/old/"] {
        fixture.run_cli(&import(mount)).await;
        for row in fixture.run_cli(&(import(mount) + " --update")).await.as_array().unwrap() {
            assert_eq!([&row["new"], &row["changed"]], [0, 0]);
            fixture.run_cli(&format!("bind container/shop --store {}", text(row, "store"))).await;
        }
    }

    fixture.stop_control_plane().await;
    fixture.run_hvac(&format!("compare_with_vault('{url}')")).await;
    drop(vault);

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/vault_clients.sh");
    let run =
        fixture.programs.shell(&Wrangler::Old.call(), b"", &format!("bash {script:?} {:?}", tools.join("../.."))).await;
    assert_eq!(run.code, 0, "{}{}", run.stdout, run.stderr);
}
