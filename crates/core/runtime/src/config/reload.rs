//! Configuration reload on SIGHUP. Only the rules take effect: `[[peer]]`, `[[unit]]`, a gateway's `[[upstream]]`,
//! and the Worker runner's `[[route]]` and `[[account]]`. The outcome is reported in the log, a metric and
//! `systemctl status`.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::atomic::{AtomicBool, Ordering},
};

use toml::{Table, Value};

use super::{Checks, ConfigError, load, to_table};
use crate::process::notify_status;

static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Whether the most recent reload rejected the file.
pub fn has_reload_failed() -> bool {
    HAS_FAILED.load(Ordering::Relaxed)
}

/// Rereads the file and calls `apply` if all of it is valid. `started` is the configuration loaded at startup,
/// and `applied` names the sections that take effect without a restart.
pub fn reload<C: Checks>(path: &Path, started: &C, applied: &[&str], apply: impl FnOnce(&C)) {
    let loaded = check_rereadable(path).and_then(|()| load::<C>(path));
    HAS_FAILED.store(loaded.is_err(), Ordering::Relaxed);
    metrics::gauge!("cinnabar_reload_failed").set(f64::from(u8::from(loaded.is_err())));

    let config = match loaded {
        Ok(config) => config,
        Err(error) => {
            tracing::error!(
                error = types::with_causes(&error),
                "cannot reload the configuration; the old rules remain in effect"
            );
            return notify_status("serving with the old rules because the reload failed: see the log");
        }
    };
    apply(&config);

    let keys = list_changed_keys(started, &config, applied).join(", ");
    if keys.is_empty() {
        tracing::info!(file = %path.display(), "reloaded the rules");
        notify_status("serving with reloaded rules");
    } else {
        tracing::warn!(file = %path.display(), keys, "reloaded the rules; other changed keys need a restart");
        notify_status(&format!("serving with reloaded rules; a restart is needed for {keys}"));
    }
}

/// Only a regular file can be reloaded, because reading a terminal or a pipe could block forever.
pub fn check_rereadable(path: &Path) -> Result<(), ConfigError> {
    if path == Path::new("-") || path.metadata().is_ok_and(|metadata| !metadata.is_file()) {
        return Err(ConfigError::ReadOnce { path: path.to_owned() });
    }
    Ok(())
}

/// Lists the keys that differ and need a restart.
fn list_changed_keys<C: Checks>(old: &C, new: &C, applied: &[&str]) -> Vec<String> {
    let mut changed = compare_tables(&to_table(old), &to_table(new));
    changed.retain(|key| !applied.contains(&key.as_str()));
    changed
}

fn compare_tables(old: &Table, new: &Table) -> Vec<String> {
    let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let mut changed = Vec::new();
    for key in keys {
        match (old.get(key), new.get(key)) {
            (Some(Value::Table(old)), Some(Value::Table(new))) => {
                changed.extend(compare_tables(old, new).iter().map(|inner| format!("{key}.{inner}")));
            }
            (old, new) if old != new => changed.push(key.clone()),
            _ => {}
        }
    }
    changed
}
