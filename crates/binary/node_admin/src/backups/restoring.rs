//! Runs `backup restore`: reads the arguments and the recovery key, and prints what the `restore` crate has done.

use std::path::Path;

use cli_core::{BackupRestore, Failure, Global, Output, arguments::parse_past_time, misused};
use enrol::identity::describe_keepers;
use restore::Options;
use runtime::config::{self, ControlConfig};
use serde::Serialize;
use types::UnixMillis;

use super::check_stdin_is_used_once;
use crate::{failure::to_failure, key_files::read_recovery_key};

/// The output of `backup restore`.
#[derive(Serialize)]
struct Restored {
    cluster: String,
    node: u64,
    name: String,
    restored: String,
    restored_time: String,
    data: String,
    address: String,
    secrets: u64,
    /// `None` for a node with a keeper, unless the operator supplied a root key.
    root_key: Option<String>,
    new_cluster: bool,
    operator_token_file: String,
    to_check: Vec<String>,
}

pub(super) fn run(global: &Global, arguments: &BackupRestore) -> Result<(), Failure> {
    let out = Output::new(global);
    let options = Options {
        file: arguments.file.clone(),
        from_data: arguments.from_data.clone(),
        at: arguments.at.as_deref().map(|text| parse_past_time("--at", text)).transpose()?.map(UnixMillis::new),
        signers: arguments.signers.clone(),
        trust_archive: arguments.trust_archive,
        new_cluster: arguments.new_cluster,
    };

    // Without a file, the recovery key comes from stdin, too.
    let key_file = arguments.recovery_key_file.as_deref().unwrap_or(Path::new("-"));
    check_stdin_is_used_once(arguments.file.as_deref().into_iter().chain([arguments.config.as_path(), key_file]))?;

    // Check the destination before reading the recovery key.
    let config: ControlConfig = config::load(&arguments.config).map_err(misused)?;
    restore::check_destination(&config).map_err(to_failure)?;
    let recovery = read_recovery_key(arguments.recovery_key_file.as_deref(), global)?;

    out.say("decrypting and verifying the state");
    let outcome = restore::run(&options, &config, &recovery).map_err(to_failure)?;
    let restored = Restored {
        cluster: outcome.cluster.to_string(),
        node: outcome.node.get(),
        name: config.node.name.to_string(),
        restored: outcome.restored.to_string(),
        restored_time: runtime::date(outcome.restored_time.get()),
        data: config.node.data_dir.display().to_string(),
        address: config.advertise().to_string(),
        secrets: outcome.secrets,
        root_key: config.keys.root.exists().then(|| config.keys.root.display().to_string()),
        new_cluster: arguments.new_cluster,
        operator_token_file: config.node.data_dir.join(enrol::OPERATOR_TOKEN_FILE).display().to_string(),
        to_check: outcome.notes,
    };
    print_summary(out, &config, &restored)?;

    if let Some(signers) = outcome.unproven_signers {
        // Anyone with the public recovery key can forge a backup that it decrypts.
        out.say(&format!(
            "this backup is not verified to be from your cluster. Its first signer set is {signers}: compare this \
             with the hash printed by `cluster init` or `backup save`"
        ));
    }
    print_next_steps(out, &arguments.config, &restored);
    Ok(())
}

fn print_summary(out: Output, config: &ControlConfig, restored: &Restored) -> Result<(), Failure> {
    let mut fields = vec![
        ("cluster", restored.cluster.clone()),
        ("node", format!("{} ({}), the only control node", restored.node, restored.name)),
        (
            "restored",
            format!("{} with {} secrets, as of {}", restored.restored, restored.secrets, restored.restored_time),
        ),
        ("data", restored.data.clone()),
        match describe_keepers(config) {
            Some(keepers) => ("keeper", keepers),
            None => ("root key", restored.root_key.clone().unwrap_or_default()),
        },
        ("operator", format!("a new token in {}", restored.operator_token_file)),
    ];
    fields.extend(restored.to_check.iter().map(|note| ("to check", note.clone())));
    out.record(restored, &fields)
}

fn print_next_steps(out: Output, config: &Path, restored: &Restored) {
    let config = config.display();
    out.say(&format!("start the node: cinnabar server control --config {config}"));
    out.say(&if restored.new_cluster {
        format!(
            "its token lasts a day. Whatever was revoked after {} is valid in this copy. Its edges need new join \
             tokens, and contexts the new CA certificate",
            restored.restored_time
        )
    } else {
        format!(
            "it starts on hold, and edges must reach it at {}. Then see what a take-over would do: cinnabar cluster \
             take-over --config {config} --dry-run",
            restored.address
        )
    });
}
