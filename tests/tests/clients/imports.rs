//! Runs the guide's commands that import from other tools, with values that `.env` syntax would change.

use serde_json::{Value, json};
use tests::{
    clients::installed,
    process::binary,
    support::{dev::Dev, manual::find_commands},
};

const GUIDE: &str = include_str!("../../../docs/guides/import-secrets.md");
const VALUES: [(&str, &str); 4] = [("PW", "abc #1 def"), ("Q", "\"quoted\""), ("SP", " lead "), ("REF", "${PW}é")];

/// Runs a script that must import exactly [`VALUES`] into the new app `shop`.
async fn check_import(dev: &Dev, script: &str) {
    let cli = dev.cli();
    cli.ok(&["app", "create", "shop", "--yes"]).await;

    let tools =
        [binary().parent().unwrap().to_owned(), installed("postgres").join("bin")].map(|dir| dir.display().to_string());
    let script = format!("cd '{}'; PATH={}:$PATH\n{script} --wait", dev.path(""), tools.join(":"));
    cli.ok(&["context", "exec", "--", "bash", "-euo", "pipefail", "-c", &script]).await;

    let exported = cli.ok(&["app", "export", "shop", "--as", "json"]).await.json();
    assert_eq!(exported, Value::from_iter(VALUES), "{script}");
    cli.ok(&["app", "delete", "shop", "--yes", "--wait"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn jq_lines_take_the_values_out_of_each_tools_json() {
    let mut dev = Dev::new();
    dev.serve().await;

    let encoded = VALUES.map(|(name, value)| (name, base64::Engine::encode(&base64::prelude::BASE64_STANDARD, value)));
    let outputs = [
        ("kubectl", json!({"apiVersion": "v1", "kind": "Secret", "metadata": {}, "data": Value::from_iter(encoded)})),
        ("aws", json!({"ARN": "arn", "Name": "shop", "SecretString": Value::from_iter(VALUES).to_string()})),
        ("infisical", VALUES.map(|(key, value)| json!({"key": key, "value": value, "type": "shared"})).into()),
    ];

    let commands = find_commands(GUIDE, "jq");
    assert_eq!(commands.len(), outputs.len());
    for (command, (tool, output)) in commands.iter().zip(outputs) {
        check_import(&dev, &format!("{tool}() {{ echo '{output}'; }}\n{command}")).await;
    }

    let jq = installed("postgres").join("bin/jq");
    let (_, filter) = commands[0].split_once("| jq").unwrap();
    let (filter, _) = filter.split_once("| cinnabar").unwrap();
    let script = format!(r#"echo '{{"data": {{"LATIN_1": "cORzcw=="}}}}' | '{}' {filter}"#, jq.display());
    let run = dev.cli().try_run(&["context", "exec", "--", "sh", "-c", &script]).await;
    assert!(run.stdout.is_empty() && run.stderr.contains("binary value"), "{run:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_sops_recipe_imports_values_whole() {
    let mut dev = Dev::new();
    dev.serve().await;
    let lines: String = VALUES.iter().map(|(name, value)| format!("{name}={value}\n")).collect();
    std::fs::write(dev.path("prod.env"), lines).unwrap();

    let encrypt = format!(
        "PATH={}/files/bin:$PATH; export SOPS_AGE_KEY_FILE=age.key; age-keygen -o age.key\n\
         sops encrypt --in-place --age \"$(age-keygen -y age.key)\" prod.env",
        installed("ecosystem").display()
    );
    check_import(&dev, &format!("{encrypt}\n{}", find_commands(GUIDE, "sops")[0])).await;
}
