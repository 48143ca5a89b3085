//! Vault's clients read from edges, and a mount is imported from a real Vault.

use std::{fs, path::Path};

use serde_json::{Value, json};
use tests::{
    clients::{Daemon, Programs, Signer, Wrangler, installed},
    process::{Fleet, FleetOptions, Ports, Run, until},
    support::api::text,
};
use wire::v1;

const NODE_VAULT: &str = r#"
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import connect from "node-vault";
const vault = connect({ token: readFileSync("token", "utf8") });
assert.equal((await vault.initialized()).initialized, true);
assert.equal((await vault.mounts()).data["legacy/"].options.version, "1");
assert.equal((await vault.read("legacy/key")).data.value, "text");
assert.equal((await vault.read("secret/data/shop/prod/db")).data.data.on, true);
"#;

/// Two edges with the Vault listener. The programs' directory has the `token` and the `jwt` of `container/shop`.
struct Fixture {
    fleet: Fleet,
    programs: Programs,
    urls: Vec<String>,
    ports: Ports,
}

impl Fixture {
    async fn start() -> Self {
        let edge = "\n[vault]\nkv1_mounts = ['team/old']\nkv2_mounts = ['pinned']\n".to_owned();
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
async fn vault_clients_read_an_app_as_one_secret() {
    let fixture = Fixture::start().await;
    fixture.run_cli("environment set prod --add-edge edge-1").await;
    fixture.expect(0, b"DB_URL=pg://db", "app create store-prod --project store --environment prod --from -").await;
    fixture.expect(0, b"\xff", "secret create store-prod/BINARY").await;
    fixture.run_cli("secret create default/KEY").await;
    fixture.run_cli("consumer bind store-prod SHARED=default/KEY").await;
    fixture.write("app-token", &text(&fixture.run_cli("consumer token create store-prod --wait").await, "token"));
    fixture.run_hvac("check_app()").await;

    fixture.run_cli("store create secret--store --environment prod").await;
    fixture.run_cli("secret create secret--store/prod").await;
    fixture.run_cli("consumer bind store-prod --store secret--store --wait").await;
    fixture.run_hvac("check_imported_secret_comes_first()").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn vault_client_reads_during_control_plane_outage() {
    let mut fixture = Fixture::start().await;
    fixture.run_cli("key domain create eu").await;
    fixture.run_cli("account quota set --stores 20").await;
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
        fixture.run_cli(&format!("consumer bind container/shop {target}")).await;
    }

    fixture.run_cli("secret create secret--shop/workers--key").await;
    for line in [
        "secret create secret--shop--closed/key",
        "store create team",
        "secret create team/old",
        "store create 2fa",
        "consumer bind container/shop --store 2fa --as gone",
        "store delete 2fa --force --yes",
        "store create secret--shop--deleted",
        "consumer bind container/shop --store secret--shop--deleted",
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
    fixture.run_cli("-a copy account quota set --stores 1 --secrets 3").await;
    let import = "-a copy secret import --from-vault secret --scope containers";
    let advice = fixture.expect(5, b"", import).await.stderr;
    assert!(advice.contains("--stores 3 --secrets 4"), "{advice}");

    fixture.run_cli("-a copy account quota set --stores 3 --secrets 4").await;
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

    check_copy_and_mounts(&fixture).await;

    let revoked = fixture.run_cli("consumer token create container/shop").await;
    fixture.run_cli(&format!("consumer token revoke container/shop {}", text(&revoked, "token_id"))).await;
    fixture.write("revoked", &text(&revoked, "token"));
    fixture.write("operator", &fixture.fleet.credentials().1);

    fixture.run_cli("node label edge-2 canary=true").await;
    fixture.expect(0, b"candidate", "secret set secret--bank/one --stages canary=true --soak 1h").await;
    fixture.stop_control_plane().await;
    fixture.run_hvac("check_logins(); check_late_bodies(); check_reads(); check_mounts(); check_fast_path()").await;
    let run = fixture.programs.node_with("vault", NODE_VAULT).await;
    assert_eq!(run.code, 0, "{}", run.stderr);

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

/// Checks what the import into the account `copy` has kept, and how recorded mounts are served.
async fn check_copy_and_mounts(fixture: &Fixture) {
    let copied = fixture.run_cli("-a copy secret show secret--shop/a_x2D_x2D_x2Db").await;
    assert_eq!([&copied["version"], &copied["json_object"]], [&json!(2), &json!(true)]);
    assert_eq!(fixture.run_cli("account show copy").await["vault_mounts"], json!({ "secret": 2 }));

    // An Admin may not compare values with another token's, but must not make the numbers drift.
    let admin = text(&fixture.run_cli("token create sync --grant admin@copy").await, "token");
    let address = fixture.fleet.address("control-1");
    let ca = fixture.programs.home().join("ca.pem");
    fixture.expect(0, admin.as_bytes(), &format!("context add sync --control {address} --ca {}", ca.display())).await;
    let rows =
        fixture.run_cli("-c sync -a copy secret import --from-vault secret --scope containers --update --wait").await;
    assert!(rows.as_array().unwrap().iter().all(|row| row["changed"] == 0), "{rows}");

    fixture.run_cli("account create third").await;
    let import = "-a third secret import --scope containers --from-vault";
    assert!(
        fixture
            .expect(2, b"", &format!("{import} secret --exclude secret/bank/one --exclude secret/bank/oneTYPO"))
            .await
            .stderr
            .contains("matches nothing")
    );
    assert_eq!(fixture.run_cli(&format!("{import} secret/bank/one")).await[0]["new"], 1);
    let rows =
        fixture.run_cli(&format!("{import} secret --exclude secret/bank --exclude */prod/ --exclude *.key")).await;
    assert_eq!(rows, json!([{"store": "secret--shop", "path": "secret/shop", "new": 1, "existing": 0, "changed": 0}]));

    let client = fixture.fleet.operator().client;
    let record = async |account: &str, path: &str, force| {
        let mount = Some(v1::VaultMount { path: path.to_owned(), kv_version: 1 });
        let request = v1::SetVaultMountRequest { account: account.to_owned(), mount, force, ..Default::default() };
        client.set_vault_mount(request).await.map(drop).map_err(|error| error.error.reason)
    };
    for name in ["legacy", "pinned"] {
        fixture.run_cli(&format!("store create {name}")).await;
        fixture.run_cli(&format!("secret create {name}/key --scope containers")).await;
    }
    record(Fleet::ACCOUNT, "pinned", false).await.unwrap();
    fixture.run_cli("consumer bind container/shop --store pinned").await;
    fixture.run_cli("consumer bind container/shop LEGACY=legacy/key").await;
    assert_eq!(record(Fleet::ACCOUNT, "legacy", false).await.unwrap_err(), "vault_mount_in_use");
    assert_eq!(record(Fleet::ACCOUNT, "sys/mounts", true).await.unwrap_err(), "invalid_vault_mount");
    record(Fleet::ACCOUNT, "legacy", true).await.unwrap();

    // Another account's mount of the same name must not affect this one's readers.
    record("third", "secret", false).await.unwrap();
    assert!(
        fixture.expect(0, b"", &format!("{import} secret/bank --update --dry-run")).await.stderr.contains("version 2")
    );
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
    fixture.run_cli("account quota set --stores 30").await;
    let import = |mount: &str| format!("secret import --scope containers --from-vault {mount}");
    let problems = fixture.expect(2, b"", &import("huge")).await.stderr;
    assert!(problems.contains("shorten it") && problems.contains("split it"), "{problems}");
    fixture.expect(2, b"", &import("cubbyhole")).await;
    assert_eq!(fixture.run_cli(&import("huge --exclude huge/n*")).await[0]["new"], 1);
    check_import_keeps_metadata(&mut fixture, &url).await;

    for mount in ["secret", "team/old/", "legacy"] {
        fixture.run_cli(&import(mount)).await;
        for row in fixture.run_cli(&(import(mount) + " --update")).await.as_array().unwrap() {
            assert_eq!([&row["new"], &row["changed"]], [0, 0]);
            fixture.run_cli(&format!("consumer bind container/shop --store {}", text(row, "store"))).await;
        }
    }

    // The agent's template must survive a password with a quote in it.
    fixture.expect(2, br#"{"password":"ab"c"}"#, "secret set legacy--app/db").await;
    fixture.expect(0, b"ab\"c", "secret set legacy--app/db --field password").await;

    fixture.stop_control_plane().await;
    fixture.run_hvac(&format!("compare_with_vault('{url}')")).await;
    drop(vault);

    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/clients/vault_clients.sh");
    let run =
        fixture.programs.shell(&Wrangler::Old.call(), b"", &format!("bash {script:?} {:?}", tools.join("../.."))).await;
    assert_eq!(run.code, 0, "{}{}", run.stdout, run.stderr);
}

async fn check_import_keeps_metadata(fixture: &mut Fixture, url: &str) {
    let import = |rest: &str| format!("secret import --scope containers --from-vault {rest}");
    let warnings = fixture.expect(0, b"", &import("timed --dry-run")).await.stderr;
    assert!(warnings.contains(r#"Vault deletes "timed/app/guest""#), "{warnings}");

    // This token may read only `guest`, and list only the mount's directories.
    fixture.set_import_source(url, "narrow");
    assert!(fixture.expect(4, b"", &import("timed")).await.stderr.contains("--exclude"));
    fixture.run_cli(&import("timed --exclude timed/app/closed --dry-run")).await;
    fixture.run_cli(&import("timed/app/guest")).await;
    let guest = fixture.run_cli("secret show timed--app/guest").await;
    assert!(guest["expires"].is_string() && guest["version"] == 3, "{guest}");

    // A secret as 0.2.0 imported it is left alone until `--json-object`.
    fixture.set_import_source(url, "root");
    fixture.expect(0, br#"{"password":"3"}"#, "secret create timed--app/closed --scope containers").await;
    for (option, version, is_marked) in [("", 1, false), (" --json-object", 3, true)] {
        let warnings = fixture.expect(0, b"", &import(&format!("timed --update{option}"))).await.stderr;
        assert!(
            warnings.contains(if is_marked { "secret destroy" } else { "must not pin them: closed" }),
            "{warnings}"
        );
        let closed = fixture.run_cli("secret show timed--app/closed").await;
        assert_eq!([&closed["version"], &closed["json_object"]], [&json!(version), &json!(is_marked)]);
    }

    fixture.run_hvac(&format!("remove_expiry('{url}')")).await;
    assert!(fixture.expect(0, b"", &import("timed --update")).await.stderr.contains("--expires never"));
    fixture.expect(2, b"", &import("secret/shop --exclude secret/shop* --dry-run")).await;

    // After Vault has upgraded a mount, its readers keep the old version until the operator agrees.
    fixture.run_cli(&import("upgraded")).await;
    fixture.run_cli("consumer bind container/other --store upgraded--app").await;
    fixture.run_hvac(&format!("upgrade_mount('{url}')")).await;
    assert!(fixture.expect(5, b"", &import("upgraded --update")).await.stderr.contains("--change-kv-version"));
    fixture.run_cli(&import("upgraded --update --change-kv-version")).await;
    assert_eq!(fixture.run_cli("account show").await["vault_mounts"]["upgraded"], 2);
}
