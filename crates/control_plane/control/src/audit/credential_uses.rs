//! Records the day on which each token was last used.
//!
//! A request only adds its token to a set in memory. A job proposes the tokens whose use is not on record for today, so
//! a token costs at most one log entry a day. A crash loses the uses of the last few seconds.

use std::{sync::Arc, time::Duration};

use runtime::jobs::{Job, step};
use state::{AccessItem, CommandBody, limits::READS_NOTED_MAX};

use crate::{core::Core, error::ApiError};

const FLUSH_INTERVAL: Duration = Duration::from_secs(5);

pub(crate) fn start_job(core: &Arc<Core>) {
    core.jobs.start(Job::new("record_token_uses", FLUSH_INTERVAL), core.clone(), |core| step(flush(core)));
}

async fn flush(core: &Core) -> Result<(), ApiError> {
    // Without a leader, keep the uses for later. Other checks report the outage.
    if core.used_credentials.lock().is_empty() || core.leader().await.is_none() {
        return Ok(());
    }

    let used = Vec::from_iter(std::mem::take(&mut *core.used_credentials.lock()));
    let result = record(core, &used).await;
    if result.is_err() {
        core.used_credentials.lock().extend(used);
    }
    result
}

/// Proposes the uses that the state does not have yet.
pub(super) async fn record(core: &Core, used: &[AccessItem]) -> Result<(), ApiError> {
    let state = core.consensus.local_state();

    let mut new = Vec::new();
    for credential in used {
        if state.is_new_use(credential)? {
            new.push(credential.clone());
        }
    }
    drop(state);

    for part in new.chunks(READS_NOTED_MAX) {
        core.propose_own(CommandBody::NoteCredentialUses { credentials: part.to_vec() }).await?;
    }
    Ok(())
}
