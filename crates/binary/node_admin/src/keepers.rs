//! Runs `keeper`, which works on the keys of one node without starting it.

use std::{
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use cli_core::{Failure, Global, KeeperCommand, KeeperPkcs11, Output, failed, misused};
use keeper::{CallError, EXIT_REJECTED, KeeperError, KeeperTestResult, KeyStore, pkcs11::HsmKey};
use runtime::{
    DataLock,
    config::{self, ConfigError, ControlConfig, EdgeConfig},
    signals,
};
use serde::Serialize;

use crate::key_files::read_recovery_key;

pub async fn run(global: &Global, command: KeeperCommand) -> Result<(), Failure> {
    match command {
        KeeperCommand::Test { config } => test(global, &config).await,
        KeeperCommand::Unlock { config, recovery_key_file } => {
            unlock(global, &config, recovery_key_file.as_deref()).await
        }
        KeeperCommand::Pkcs11(arguments) => call_hsm(global, &arguments),
    }
}

/// The output of `server keeper test` for one keeper.
#[derive(Serialize)]
struct TestRow {
    name: String,
    kind: String,
    works: bool,
    /// Whether the keeper can decrypt the node's key file, or `None` if there is no encrypted key file.
    opens_file: Option<bool>,
    problem: Option<String>,
}

async fn test(global: &Global, config: &Path) -> Result<(), Failure> {
    let (store, _) = load_store(config)?;
    if !store.has_keepers() {
        return Err(Failure::failed(format!("{} has no [[keeper]], so there is nothing to test", config.display())));
    }

    let results = unless_interrupted(store.try_keepers()).await?.into_iter();
    let rows: Vec<_> = results
        .map(|KeeperTestResult { name, kind, works, opens_file, problem }| TestRow {
            name,
            kind: kind.to_string(),
            works,
            opens_file,
            problem,
        })
        .collect();

    let out = Output::new(global);
    let file = store.files().locked().display();
    out.rows(&["keeper", "kind", "works", "decrypts the file"], &rows, |row| {
        let yes_or_no = |yes: bool| if yes { "yes" } else { "no" };
        [row.name.as_str(), &row.kind, yes_or_no(row.works), row.opens_file.map_or("-", yes_or_no)]
            .map(str::to_owned)
            .into()
    })?;

    let mut problems: Vec<_> =
        rows.iter().filter_map(|row| Some(format!("keeper {}: {}", row.name, row.problem.as_ref()?))).collect();
    if rows.iter().all(|row| row.opens_file == Some(false)) {
        problems.push(format!("no keeper can decrypt {file}, so the node's next startup would block"));
    }
    if rows.iter().any(|row| row.works && row.problem.is_some()) {
        problems.push(
            "if a working keeper cannot decrypt its slot, its key has changed. Create a new slot with `cinnabar \
             key rotate root` while the node is running, or start a control node with --recovery-key-file"
                .to_owned(),
        );
    }
    if !problems.is_empty() {
        return Err(Failure::failed(problems.join("; ")));
    }

    if rows.iter().any(|row| row.opens_file.is_none()) {
        out.say(&format!("{file} does not exist yet: the node encrypts its keys at startup"));
    } else if rows.iter().any(|row| row.opens_file == Some(false)) {
        out.say("a new keeper gets its slot when the node starts, or with `cinnabar key rotate root`");
    }
    Ok(())
}

#[derive(Serialize)]
struct Unlocked {
    /// False if the keys were not encrypted.
    unlocked: bool,
}

async fn unlock(global: &Global, config: &Path, recovery_key_file: Option<&Path>) -> Result<(), Failure> {
    let (store, data) = load_store(config)?;
    let store =
        store.with_recovery_key(recovery_key_file.map(|file| read_recovery_key(Some(file), global)).transpose()?);

    let file = store.files().locked();
    if file.metadata().is_ok_and(|found| found.uid() != rustix::process::geteuid().as_raw()) {
        let file = file.display();
        return Err(Failure::usage(format!(
            "{file} belongs to another user, who would be unable to read the keys: run this as the node's user"
        )));
    }

    let _lock = DataLock::acquire(&data).map_err(failed)?;
    let unlocked = unless_interrupted(store.unlock()).await?;

    let out = Output::new(global);
    if out.is_json() {
        return out.json(&Unlocked { unlocked });
    }
    out.line(&match unlocked {
        true => format!(
            "the keys are now stored unencrypted. Remove [[keeper]] from {}, or they will be encrypted again at \
             the next startup",
            config.display()
        ),
        false => format!("{} does not exist, so the keys are not encrypted", file.display()),
    })
}

/// Cancels `work` on Ctrl-C. A keeper's program runs in its own process group, so the terminal's signal does not reach
/// it.
pub(crate) async fn unless_interrupted<T>(work: impl Future<Output = Result<T, KeeperError>>) -> Result<T, Failure> {
    signals::listen_for_stop()
        .run_until_cancelled(Box::pin(work))
        .await
        .ok_or_else(|| Failure::failed("stopped by a signal"))?
        .map_err(failed)
}

/// Returns the key store and data directory of a control node or an edge. A minimal configuration file parses as either
/// role. Treating it as a control node's is safe, because an edge keeps a subset of the same keys at the same paths.
fn load_store(path: &Path) -> Result<(KeyStore, PathBuf), Failure> {
    if !path.is_file() {
        return Err(Failure::usage(format!(
            "{} is not a file: specify the node's configuration with --config",
            path.display()
        )));
    }

    let as_control = match config::load::<ControlConfig>(path) {
        Ok(config) => return Ok((KeyStore::control(&config), config.node.data_dir)),
        Err(error) => error,
    };
    match config::load::<EdgeConfig>(path) {
        Ok(config) => Ok((KeyStore::edge(&config), config.node.data_dir)),
        // The file is valid for neither a control node nor an edge. The role with fewer errors is probably the intended
        // one, so report those errors.
        Err(as_edge) => Err(misused(std::cmp::min_by_key(as_control, as_edge, count_config_errors))),
    }
}

const fn count_config_errors(error: &ConfigError) -> usize {
    match error {
        ConfigError::Several { errors, .. } => errors.len(),
        ConfigError::Parse { .. } => 1,
        ConfigError::Read { .. } | ConfigError::ReadOnce { .. } | ConfigError::Check { .. } => 0,
    }
}

/// Runs as the child process of a `pkcs11` keeper.
fn call_hsm(global: &Global, arguments: &KeeperPkcs11) -> Result<(), Failure> {
    let KeeperPkcs11 { module, token, key, pin_file, operation, file_id } = arguments;
    let key = HsmKey { module, token, key, pin_file };
    let context = file_id.parse().map_err(Failure::usage)?;

    let result = if operation == "wrap" { key.wrap(context, io::stdin()) } else { key.unwrap(context, io::stdin()) };
    match result {
        Ok(bytes) => Output::new(global).bytes(&bytes, false),
        Err(CallError::Rejected(why)) => Err(Failure::with_code(EXIT_REJECTED, why)),
        Err(CallError::Failed(why)) => Err(Failure::failed(why)),
    }
}
