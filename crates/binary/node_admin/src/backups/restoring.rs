//! Runs `backup restore`: reads the arguments and the recovery key, and prints what the `restore` crate has done.

use std::path::{Path, PathBuf};

use cli_core::{BackupRestore, Failure, Global, Output, arguments::parse_past_time, misused};
use enrol::identity::describe_keepers;
use restore::{Notice, Options, Outcome, Review};
use runtime::config::{self, ControlConfig};
use serde::Serialize;
use types::UnixMillis;

use super::check_stdin_is_used_once;
use crate::{failure::to_failure, key_files::read_recovery_key};

/// The output of `backup restore`.
#[derive(Serialize)]
struct Restored<'a> {
    cluster: String,
    node: u64,
    name: String,
    restored: String,
    begins: String,
    data: String,
    address: String,
    secrets: u64,
    /// `None` for a node with a keeper, unless the operator supplied a root key.
    root_key: Option<String>,
    signers: String,
    new_cluster: bool,
    operator_token_file: String,
    #[serde(flatten)]
    review: &'a Review,
}

pub(super) fn run(global: &Global, arguments: &BackupRestore) -> Result<(), Failure> {
    let out = Output::new(global);
    let options = read_options(arguments)?;
    // Without a file, the recovery key comes from stdin, too.
    let key_file = arguments.recovery_key_file.as_deref().unwrap_or(Path::new("-"));
    let exports = arguments.audit.iter().chain(&arguments.supersede).map(PathBuf::as_path);
    check_stdin_is_used_once(
        arguments.file.as_deref().into_iter().chain([arguments.config.as_path(), key_file]).chain(exports),
    )?;

    // Check the destination before reading the recovery key.
    let config: ControlConfig = config::load(&arguments.config).map_err(misused)?;
    if !arguments.dry_run {
        restore::check_destination(&config).map_err(to_failure)?;
    }

    let recovery = read_recovery_key(arguments.recovery_key_file.as_deref(), global)?;
    let notify = |notice| match notice {
        Notice::Progress(text) => out.say(&text),
        Notice::Warning(text) => out.warn(&text),
    };
    let outcome = restore::run(&options, &config, &recovery, &notify).map_err(to_failure)?;

    if arguments.dry_run {
        print_review(out, &outcome.review)?;
        print_warnings(out, arguments, &outcome);
        return Ok(());
    }

    let restored = Restored {
        cluster: outcome.cluster.to_string(),
        node: outcome.node.get(),
        name: config.node.name.to_string(),
        restored: outcome.restored.to_string(),
        begins: outcome.begins.to_string(),
        data: config.node.data_dir.display().to_string(),
        address: config.advertise().to_string(),
        secrets: outcome.secrets,
        root_key: config.keys.root.exists().then(|| config.keys.root.display().to_string()),
        signers: outcome.signers.to_string(),
        new_cluster: arguments.new_cluster,
        operator_token_file: config.node.data_dir.join(enrol::OPERATOR_TOKEN_FILE).display().to_string(),
        review: &outcome.review,
    };
    print_summary(out, &config, &restored, &outcome)?;
    print_warnings(out, arguments, &outcome);
    print_next_steps(out, arguments, &restored, &outcome);
    Ok(())
}

fn read_options(arguments: &BackupRestore) -> Result<Options, Failure> {
    let at = arguments.at.as_deref().map(|text| parse_past_time("--at", text)).transpose()?;
    Ok(Options {
        file: arguments.file.clone(),
        from_data: arguments.from_data.clone(),
        at: at.map(UnixMillis::new),
        history: arguments.history.clone(),
        supersede: arguments.supersede.clone(),
        signers: arguments.signers.clone(),
        trust_archive: arguments.trust_archive,
        audit: arguments.audit.clone(),
        audit_signer: arguments.audit_signer.clone(),
        revoke: arguments.revoke.clone(),
        revoke_token: arguments.revoke_token.clone(),
        new_cluster: arguments.new_cluster,
        stop_former_nodes: arguments.stop_former_nodes,
        dry_run: arguments.dry_run,
    })
}

/// Prints everything, for `--dry-run`.
fn print_review(out: Output, review: &Review) -> Result<(), Failure> {
    if out.is_json() {
        return out.json(review);
    }

    let withdrawn = review.withdrawn.iter().map(|access| ("withdrawn", access));
    let rows: Vec<_> = review.trusted.iter().map(|access| ("trusted", access)).chain(withdrawn).collect();
    out.rows(&["will be", "kind", "name", "id", "reach"], &rows, |(status, access)| {
        [*status, access.kind, &access.name, access.id.as_deref().unwrap_or("-"), &access.reach]
            .map(str::to_owned)
            .into()
    })?;

    review.to_check.iter().try_for_each(|change| out.line(&format!("to check: {change}")))
}

fn print_summary(
    out: Output,
    config: &ControlConfig,
    restored: &Restored<'_>,
    outcome: &Outcome,
) -> Result<(), Failure> {
    let fields = [
        ("cluster", restored.cluster.clone()),
        ("node", format!("{} ({}), the only control node", restored.node, restored.name)),
        ("restored", format!("{} with {} secrets", restored.restored, restored.secrets)),
        ("continues at", restored.begins.clone()),
        ("data", restored.data.clone()),
        match describe_keepers(config) {
            Some(keepers) => ("keeper", keepers),
            None => ("root key", restored.root_key.clone().unwrap_or_default()),
        },
        ("signers", restored.signers.clone()),
        (
            "operator",
            format!(
                "a new token, valid until {}, in {}",
                runtime::date(outcome.token_expires.get()),
                restored.operator_token_file
            ),
        ),
    ];

    out.record(restored, &[&fields[..], &restored.review.summarize()].concat())
}

fn print_warnings(out: Output, arguments: &BackupRestore, outcome: &Outcome) {
    if let Some(position) = outcome.lost_until {
        out.warn(&format!(
            "revocations are repeated from an edge's copy at {}. An edge that is off may hold later ones. Edges do not \
             hold operators' tokens, roles, login rules or read grants, so those cannot be checked: any that were \
             revoked in the lost changes are valid again, unless you add --audit or --revoke-token",
            position
        ));
    } else if arguments.from_data.is_some() {
        out.warn(
            "this directory holds no edge's copy. If it was rolled back, everything that was revoked in the lost \
             changes is valid again, unless you add --audit, --revoke or --revoke-token",
        );
    } else if outcome.is_from_directory {
        out.warn(&format!(
            "the secrets are from {}, and revocations are known up to {}. Repeat any later ones with --revoke or \
             --revoke-token before you start the node",
            runtime::date(outcome.restored_time.get()),
            runtime::date(outcome.known_until.get())
        ));
    } else {
        out.warn(&format!(
            "this restore has no record of changes after {}. Edges, node keys, tokens, roles, bindings and scopes \
             revoked since then are valid again. To keep them revoked, restore with a newer --audit export, \
             --revoke or --revoke-token before you start the node",
            runtime::date(outcome.known_until.get())
        ));
    }

    if arguments.stop_former_nodes {
        out.warn("once it starts, the restored node permanently stops every former control node that it reaches");
    }
    if !arguments.new_cluster && !outcome.is_from_directory {
        out.warn(
            "once edges have followed a restore, any later restore needs --supersede BACKUP. Create that \
             backup before you discard a restored node's data: `cinnabar backup save BACKUP --from-data DIR \
             --config FILE`",
        );
    }
}

fn print_next_steps(out: Output, arguments: &BackupRestore, restored: &Restored<'_>, outcome: &Outcome) {
    if let Some(signers) = outcome.unproven_signers {
        // Successful decryption does not prove the backup's origin, because anyone with the public recovery key can
        // forge a backup.
        out.say(&format!(
            "this backup is not verified to be from your cluster. Its first signer set is {signers}: compare this \
             with the hash printed by `cluster init` or `backup save`"
        ));
    }

    out.say(&format!("start the node: cinnabar server control --config {}", arguments.config.display()));

    let administrators = outcome.administrators.iter().map(|(name, expires)| match expires {
        Some(expires) => format!("{name} (until {})", runtime::date(expires.get())),
        None => format!("{name} (never expires)"),
    });
    let known = administrators.collect::<Vec<_>>().join(", ");
    let known = if known.is_empty() {
        "no Super Administrator token from the backup is still valid".to_owned()
    } else {
        format!("these Super Administrator tokens from the backup are also valid: {known}")
    };
    out.say(&format!(
        "then log in with the new operator token: `cinnabar login < {}` (without a context, use `cinnabar context \
         add`); {known}",
        restored.operator_token_file
    ));

    out.say(&if arguments.new_cluster {
        "existing edges cannot replicate from this new cluster: rejoin each with a new join token. Contexts need the \
         new CA certificate"
            .to_owned()
    } else {
        format!(
            "edges resume replication if their `control.endpoints` includes {}. Existing contexts can use their \
             tokens at this address. Add control nodes with `cinnabar node token create control` and `cinnabar \
             join`",
            restored.address
        )
    });
}
