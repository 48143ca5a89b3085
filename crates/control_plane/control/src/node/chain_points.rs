//! Persists chain points, which are the history's hashes at a sample of earlier positions. They let the node detect an
//! edge whose history has forked, even after a restart, or if the edge is behind the window of recent changes.

use std::{path::PathBuf, sync::Arc, time::Duration};

use feed::Publisher;
use runtime::jobs::{Job, Outcome};

use crate::{core::Core, keys::run_blocking};

/// How often chain points are saved. A crash loses the newest ones, but log replay recreates them.
const INTERVAL: Duration = Duration::from_secs(60);

/// Loads the saved chain points into the publisher. A corrupt file is not fatal: it is logged, and later overwritten.
pub(crate) fn restore(publisher: &Publisher, file: &PathBuf) {
    let bytes = match std::fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return,
        Err(error) => {
            return tracing::error!(
                file = %file.display(),
                %error,
                "cannot read the change chain markers; old forks may go undetected"
            );
        }
    };

    match feed::decode_chain_points(&bytes) {
        Ok(chain_points) => publisher.restore_chain_points(chain_points),
        Err(error) => {
            tracing::error!(
                file = %file.display(),
                %error,
                "the saved change chain markers are corrupt; an edge with a diverged history may go undetected \
                 until new markers are saved"
            )
        }
    }
}

pub(crate) fn start_job(core: &Arc<Core>, file: PathBuf) {
    let job = Job { delay: INTERVAL, writes_files: true, ..Job::new("save_chain_points", INTERVAL) };
    core.jobs.start(job, (core.publisher.clone(), None), move |(publisher, written)| {
        let chain_points = publisher.chain_points();
        let file = file.clone();
        Box::pin(async move {
            let newest = chain_points.last().copied();
            if newest != *written {
                run_blocking(move || runtime::write_secret_file(&file, &feed::encode_chain_points(&chain_points)))
                    .await??;
                *written = newest;
            }
            Ok(Outcome::Done)
        })
    });
}
