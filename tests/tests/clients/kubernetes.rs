//! The manifests in `deploy/kubernetes`, and the only third-party client they use: the External Secrets Operator.

use std::{collections::BTreeMap, path::Path};

use runtime::config::{ControlConfig, EdgeConfig, parse};
use tests::{
    clients::{Programs, Wrangler},
    process::{CONSUMER, STORE},
    support::api::TestCluster,
};

/// Validates every manifest against the Kubernetes schemas, and prints the embedded configuration files.
const CHECK: &str = r#"
import json, os, pathlib, yaml, kubernetes_validate
files = {}
for file in sorted(pathlib.Path(os.environ["MANIFESTS"]).glob("*.yaml")):
    for document in yaml.safe_load_all(file.read_text()):
        # The kinds of the operator and of kustomize are in no schema of Kubernetes.
        if not document["apiVersion"].startswith(("external-secrets.io/", "kustomize.")):
            kubernetes_validate.validate(document, "1.34", strict=True)
        if document["kind"] == "ConfigMap":
            files.update(document["data"])
print(json.dumps(files))
"#;

#[tokio::test(flavor = "multi_thread")]
async fn manifests_and_embedded_configs_are_valid() {
    let dir = tempfile::tempdir().unwrap();
    let manifests = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/kubernetes");
    let run = Programs::new(dir.path(), "").with(&[("MANIFESTS", manifests)]).python("kubernetes", CHECK).await;
    assert_eq!(run.code, 0, "{}", run.stderr);

    let files: BTreeMap<String, String> = serde_json::from_str(&run.stdout).unwrap();
    let text = |name: &str| files[name].replace("@POD@", "cinnabar-control-0").replace("@NODE@", "machine-1");
    let control: ControlConfig = parse(Path::new("control.toml"), &text("control.toml")).unwrap();
    let edge: EdgeConfig = parse(Path::new("edge.toml"), &text("edge.toml")).unwrap();
    assert_eq!(edge.control.endpoints, control.join.endpoints, "edges follow the control nodes");
    assert!(control.backups.every.duration().is_some(), "the cluster saves backups");

    let kustomization = std::fs::read_to_string(Path::new(manifests).join("kustomization.yaml")).unwrap();
    assert!(
        kustomization.contains(concat!("newTag: ", env!("CARGO_PKG_VERSION"), "\n")),
        "the image has the tag of this version"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn external_secrets_operator_gets_values_through_its_webhook() {
    let cluster = TestCluster::new(1).await;
    let operator = cluster.fleet.operator();
    let (_, token) = operator.consumer_token().await;
    operator.until_live(operator.create_bound("DB", b"hunter2").await).await;
    let consumer = format!("worker/{}", CONSUMER);
    cluster.fleet.cli.ok(&["consumer", "bind", &consumer, "--store", STORE, "--wait"]).await;

    // The operator's HTTP client sends no `Accept` header, and writes a `/` in a name as `%2F`.
    let user = cluster.user("operator", &token, None);
    let edge = cluster.fleet.address("edge-1");
    for (key, expected) in [("DB", "hunter2 200"), (&format!("{STORE}%2FDB"), "hunter2 200"), ("NOPE", "403")] {
        let script = format!(
            "printf 'Authorization: Bearer %s' \"$CLOUDFLARE_API_TOKEN\" | curl -sS -H @- -H Accept: -A \
             Go-http-client/1.1 --http1.1 --cacert \"$HOME/ca.pem\" -w ' %{{http_code}}' \
             https://{edge}/v1/secrets/{key}"
        );
        let run = user.shell(&Wrangler::Old.call(), b"", &script).await;
        assert!(run.code == 0 && run.stdout.ends_with(expected), "{key}: {run:?}");
    }
}
