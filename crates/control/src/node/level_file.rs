//! Records the cluster's feature level in the data directory. A program that is too old for that level would otherwise fail at the first
//! record that it cannot decode, and report healthy data as damaged.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use state::FEATURE_LEVEL_MAX;
use types::FeatureLevel;

use crate::{core::Core, keys::run_blocking, node::error::ControlError};

const FILE: &str = "level";
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// The file only improves an error message, so a missing or damaged one is ignored.
fn read_level(data: &Path) -> Option<FeatureLevel> {
    String::from_utf8(runtime::read_checked_file(&data.join(FILE)).ok()?).ok()?.trim().parse().ok().map(FeatureLevel::new)
}

pub(super) fn require_supported(data: &Path) -> Result<(), ControlError> {
    read_level(data).filter(|level| *level > FEATURE_LEVEL_MAX).map_or(Ok(()), |level| Err(ControlError::TooOld { level }))
}

pub(super) async fn keep_current(core: Arc<Core>, data: PathBuf) {
    let mut recorded = read_level(&data);
    while core.pause(LOOK_EVERY).await {
        let Some(level) = core.consensus.local_state().feature_level().ok().filter(|level| Some(*level) > recorded) else { continue };
        let file = data.join(FILE);
        if let Ok(Err(error)) = run_blocking(move || runtime::write_checked_file(&file, format!("{level}\n").as_bytes())).await {
            tracing::warn!(error = types::with_causes(&error), "cannot record the feature level until the next start");
        }
        recorded = Some(level);
    }
}
