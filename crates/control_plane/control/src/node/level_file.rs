//! Records the cluster's feature level in the data directory. A program that is too old for that level would otherwise
//! fail at the first record that it cannot decode, and report healthy data as corrupt.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use runtime::jobs::{Job, JobResult, Outcome, step};
use state::{FEATURE_LEVEL_MAX, FEATURE_LEVEL_MIN};
use types::FeatureLevel;

use crate::{core::Core, keys::run_blocking, node::error::ControlError};

const FILE: &str = "level";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Reads the recorded feature level. A missing or corrupt file is ignored, because it only improves messages.
fn read_level(data: &Path) -> Option<FeatureLevel> {
    let bytes = runtime::read_checked_file(&data.join(FILE)).ok()?;
    let text = String::from_utf8(bytes).ok()?;
    text.trim().parse().ok().map(FeatureLevel::new)
}

pub(super) fn require_supported(data: &Path) -> Result<(), ControlError> {
    match read_level(data) {
        Some(level) if level > FEATURE_LEVEL_MAX => Err(ControlError::TooOld { level }),
        _ => Ok(()),
    }
}

/// Tells the operator to raise the level before an upgrade, if the data directory is below the minimum. The node starts
/// anyway, because one that was switched off during the raise has to catch up.
pub fn describe_low_level(data: &Path) -> Option<String> {
    let level = read_level(data).filter(|level| *level < FEATURE_LEVEL_MIN)?;
    Some(format!(
        "this node's data has feature level {level}. Before you restart the node, raise the cluster to level \
         {FEATURE_LEVEL_MIN} under 0.4.0 with `cinnabar cluster level raise`. Otherwise the cluster rejects changes \
         until all control nodes support that level. It then raises itself, which cuts off edges older than 0.4.0"
    ))
}

pub(super) fn start_job(core: &Arc<Core>, data: &Path) {
    let job = Job { delay: POLL_INTERVAL, writes_files: true, ..Job::new("save_level", POLL_INTERVAL) };
    let file = data.join(FILE);
    core.jobs
        .start(job, (core.clone(), read_level(data)), move |(core, saved)| step(save_level(core, file.clone(), saved)));
}

async fn save_level(core: &Core, file: PathBuf, saved: &mut Option<FeatureLevel>) -> JobResult {
    let level = core.consensus.local_state().feature_level()?;
    if Some(level) > *saved {
        run_blocking(move || runtime::write_checked_file(&file, format!("{level}\n").as_bytes())).await??;
        *saved = Some(level);
    }
    Ok(Outcome::Done)
}
