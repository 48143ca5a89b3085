//! Runs `backup verify`, `backup restore` and `backup save --from-data`, which work on a backup without a
//! cluster.

mod from_data;
mod restoring;
mod unlock;

pub use self::unlock::rewrap_keys;
pub use crate::key_files::read_recovery_key;

use std::path::{Path, PathBuf};

use backup::{CheckedBackup, OpenedBackup, Origin};
use cli_core::{BackupRestore, BackupSave, BackupVerify, Failure, Global, Output, failed, misused};
use keeper::{KeyName, KeyStore};
use restore::{choose_origins, directory, explain_rejection, is_stdin, open_backup};
use runtime::config;
use seal::{NodeKeyPair, RecoveryKey};
use serde::Serialize;

use crate::{
    blocking::{block_on, run_blocking},
    failure::to_failure,
    key_files::read_key_file,
};

/// Runs `backup save --from-data`.
pub async fn run_save(global: &Global, dir: PathBuf, arguments: BackupSave) -> Result<(), Failure> {
    let global = global.clone();
    run_blocking(move || from_data::save(&global, &dir, &arguments)).await
}

/// Runs `backup verify`.
pub async fn run_verify(global: &Global, arguments: BackupVerify) -> Result<(), Failure> {
    let global = global.clone();
    run_blocking(move || verify(&global, &arguments)).await
}

/// Runs `backup restore`.
pub async fn run_restore(global: &Global, arguments: BackupRestore) -> Result<(), Failure> {
    let global = global.clone();
    run_blocking(move || restoring::run(&global, &arguments)).await
}

/// The output of `backup verify`.
#[derive(Serialize)]
struct Report {
    file: String,
    cluster: String,
    position: String,
    saved: String,
    saved_by: u64,
    software: String,
    feature_level: u32,
    bytes: u64,
    records: u64,
    opens_with: Vec<String>,
    contents: Option<ContentsReport>,
    checked: Vec<&'static str>,
    not_checked: Vec<&'static str>,
    origin: &'static str,
}

/// The part of the report that requires a decryption key.
#[derive(Serialize)]
struct ContentsReport {
    accounts: u64,
    stores: u64,
    secrets: u64,
    values: u64,
    bindings: u64,
    nodes: u64,
    operator_tokens: u64,
    key_epochs: u64,
    key_epochs_opened: u64,
    opened_as: String,
    signers: String,
}

fn verify(global: &Global, arguments: &BackupVerify) -> Result<(), Failure> {
    let path = &arguments.file;
    check_stdin_is_used_once(
        [Some(path), arguments.recovery_key_file.as_ref(), arguments.key_file.as_ref(), arguments.config.as_ref()]
            .into_iter()
            .flatten(),
    )?;

    let key = match (&arguments.recovery_key_file, &arguments.key_file) {
        (Some(file), _) => Some(DecryptionKey::Recovery(read_recovery_key(Some(file), global)?.into())),
        (None, Some(file)) => Some(DecryptionKey::Node(read_node_key(file, global)?.into())),
        (None, None) if let Some(config) = &arguments.config => {
            Some(DecryptionKey::Node(configured_node_key(config)?.into()))
        }
        (None, None) if arguments.signers.is_some() => {
            return Err(Failure::usage(
                "--signers needs a key to decrypt the backup: add --recovery-key-file, --key-file or --config",
            ));
        }
        (None, None) => None,
    };

    let out = Output::new(global);
    let path = &if path.is_dir() { verify_directory(out, arguments, key.as_ref())? } else { path.clone() };
    let reject = |error| to_failure(explain_rejection(path, &error));
    let Some(key) = key else {
        let checked = backup::check(open_backup(path).map_err(to_failure)?).map_err(reject)?;
        return print(out, &report(path, checked, None, Origin::Unproven));
    };

    let origins =
        choose_origins(arguments.signers.as_deref(), arguments.trust_archive, key.recovery()).map_err(to_failure)?;
    let opened = backup::open_from_any(open_backup(path).map_err(to_failure)?, key.pair(), &origins).map_err(reject)?;
    let epochs = backup::key_epochs(&opened, key.pair()).map_err(reject)?;

    let OpenedBackup { checked, contents, opened_as, anchor, origin, .. } = opened;
    let contents = ContentsReport {
        accounts: contents.accounts,
        stores: contents.stores,
        secrets: contents.secrets,
        values: contents.values,
        bindings: contents.bindings,
        nodes: contents.nodes,
        operator_tokens: contents.operator_tokens,
        key_epochs: epochs.total,
        key_epochs_opened: epochs.opened,
        opened_as: opened_as.to_string(),
        signers: anchor.first_signer_set.to_string(),
    };
    print(out, &report(path, checked, Some(contents), origin))?;
    if origins.first() != Some(&origin) {
        out.warn("a former word of the key proves this backup: it is from before the cluster had the first word");
    }

    if epochs.opened < epochs.total {
        return Err(Failure::failed(format!(
            "the backup is complete, but this key cannot decrypt {} of its {} key epochs, so it cannot restore \
             their secrets",
            epochs.total - epochs.opened,
            epochs.total
        )));
    }
    Ok(())
}

/// Checks all files as a restore would, and returns the newest backup.
fn verify_directory(out: Output, arguments: &BackupVerify, key: Option<&DecryptionKey>) -> Result<PathBuf, Failure> {
    let Some(DecryptionKey::Recovery(recovery)) = key else {
        return Err(Failure::usage("to verify a directory, add --recovery-key-file"));
    };
    let origins =
        &choose_origins(arguments.signers.as_deref(), arguments.trust_archive, Some(recovery)).map_err(to_failure)?;
    let request = directory::Request { dir: &arguments.file, recovery, origins, at: None };
    let found = directory::select(&request).map_err(failed)?;
    if !found.skipped.is_empty() {
        return Err(Failure::failed(found.skipped.join("\n  ")));
    }

    out.say(&format!("the log continues the newest backup up to {}", runtime::date(found.known_until.get())));
    Ok(found.newest)
}

fn report(path: &Path, checked: CheckedBackup, contents: Option<ContentsReport>, origin: Origin) -> Report {
    let CheckedBackup { header, length, .. } = checked;
    let (done, skipped): (&[_], &[_]) = match &contents {
        None => (
            &["all checksums and the file's SHA-256"],
            &[
                "encrypted contents and signature (needs --recovery-key-file, --key-file or --config)",
                "that the header matches the contents",
            ],
        ),
        Some(_) => (
            &[
                "all checksums and the file's SHA-256",
                "every chunk's authentication tag, and every record",
                "state root and signature, against the backup's signer sets",
                "that this key decrypts the key epochs",
            ],
            &["that values were intact before the backup: secret values are not decrypted"],
        ),
    };

    let origin = match origin {
        Origin::RecoveryKey(_) => "proven by the recovery key",
        Origin::Signers(_) => "proven by --signers",
        Origin::Unproven if contents.is_some() => {
            "NOT proven: consistent, but it may be forged; pass --signers HASH or the recovery key"
        }
        Origin::Unproven => "NOT proven: the contents were not decrypted",
    };

    Report {
        file: path.display().to_string(),
        cluster: header.cluster.to_string(),
        position: header.position.to_string(),
        saved: runtime::date(header.created.get()),
        saved_by: header.saved_by.get(),
        opens_with: header.recipients().iter().map(ToString::to_string).collect(),
        software: header.software,
        feature_level: header.level.get(),
        bytes: length,
        records: header.records,
        contents,
        checked: done.to_vec(),
        not_checked: skipped.to_vec(),
        origin,
    }
}

fn print(out: Output, report: &Report) -> Result<(), Failure> {
    let mut fields = vec![
        ("file", report.file.clone()),
        ("cluster", report.cluster.clone()),
        ("position", report.position.clone()),
        ("saved", format!("{} by node {}, {}", report.saved, report.saved_by, report.software)),
        ("bytes", report.bytes.to_string()),
        ("records", report.records.to_string()),
        ("recipients", report.opens_with.join(", ")),
    ];

    if let Some(contents) = &report.contents {
        fields.push(("accounts", contents.accounts.to_string()));
        fields.push(("stores", contents.stores.to_string()));
        fields.push(("secrets", format!("{} with {} encrypted values", contents.secrets, contents.values)));
        fields.push(("bindings", contents.bindings.to_string()));
        fields.push(("nodes", contents.nodes.to_string()));
        fields.push(("tokens", format!("{} for operators", contents.operator_tokens)));
        fields.push((
            "key epochs",
            format!("{} of {} decrypted with this key", contents.key_epochs_opened, contents.key_epochs),
        ));
        fields.push(("signers", contents.signers.clone()));
    }

    fields.push(("origin", report.origin.to_owned()));
    fields.extend(report.checked.iter().map(|text| ("checked", (*text).to_owned())));
    fields.extend(report.not_checked.iter().map(|text| ("NOT checked", (*text).to_owned())));
    out.record(report, &fields)
}

/// A key that may decrypt a backup.
enum DecryptionKey {
    Recovery(Box<RecoveryKey>),
    Node(Box<NodeKeyPair>),
}

impl DecryptionKey {
    /// Only the recovery key can prove the backup's origin.
    fn recovery(&self) -> Option<&RecoveryKey> {
        match self {
            Self::Recovery(key) => Some(key),
            Self::Node(_) => None,
        }
    }

    fn pair(&self) -> &NodeKeyPair {
        match self {
            Self::Recovery(key) => key.opening(),
            Self::Node(key) => key,
        }
    }
}

fn check_stdin_is_used_once(files: impl IntoIterator<Item = impl AsRef<Path>>) -> Result<(), Failure> {
    if files.into_iter().filter(|file| is_stdin(file.as_ref())).count() > 1 {
        return Err(Failure::usage(
            "only one file can come from stdin: pass the others by path, for example --recovery-key-file FILE",
        ));
    }
    Ok(())
}

fn read_node_key(file: &Path, global: &Global) -> Result<NodeKeyPair, Failure> {
    if !file.exists() && file.with_file_name("keys.locked").exists() {
        return Err(Failure::usage(format!(
            "{} is now encrypted by a keeper: use --config with the node's configuration",
            file.display()
        )));
    }

    let bytes = if is_stdin(file) {
        cli_core::value::read(Some(file), "node's key", global.timeout)?
    } else {
        read_key_file("the node's key", file)?
    };
    NodeKeyPair::from_file_bytes(&bytes).map_err(|error| Failure::usage(format!("{}: {error}", file.display())))
}

/// Returns a control node's envelope key, whether or not a keeper protects it.
fn configured_node_key(path: &Path) -> Result<NodeKeyPair, Failure> {
    let config: config::ControlConfig = config::load(path).map_err(misused)?;
    let keys = block_on(KeyStore::control(&config).read()).map_err(failed)?;

    let missing = || {
        Failure::failed(format!(
            "{} does not exist, and the node has no encrypted key file",
            config.keys.node.display()
        ))
    };
    NodeKeyPair::from_file_bytes(keys.get(KeyName::Envelope).ok_or_else(missing)?.expose()).map_err(failed)
}
