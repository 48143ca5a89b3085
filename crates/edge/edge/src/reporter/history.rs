//! Shows a position that no upstream accepts to the control plane, which may have been started from an old disk image.
//!
//! That image may have a key that was replaced since, so the edge also tries without verifying the server.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use feed::{Handoff, Stranded};
use runtime::{
    jobs::{Job, JobResult, Jobs, Outcome, step},
    tls::ClientTls,
};

use super::{Reporter, succession::Succession};

const REPEAT_AFTER: Duration = Duration::from_secs(5);

pub(crate) struct Witness {
    pub(crate) reporter: Reporter,
    pub(crate) unverified: ClientTls,
    pub(crate) handoff: Arc<Handoff>,
    pub(crate) succession: Succession,
}

impl Witness {
    pub(crate) fn start(self, jobs: &Jobs) {
        jobs.start(Job::new("offer_history", Duration::from_secs(1)), self, |witness| step(witness.run()));
    }

    async fn run(&mut self) -> JobResult {
        let Some(Stranded { replica, is_disputed }) = self.handoff.read_stranded() else {
            return self.succession.report_former_nodes(&self.reporter).await;
        };
        let Reporter { upstreams, tls, clock } = &self.reporter;
        let position = replica.to_signed_position();

        if upstreams.saw_former_key().swap(false, Ordering::Relaxed) {
            for to in upstreams.list_for_calls() {
                // Most upstreams are down, or the edge would not be stranded.
                let _ = enrol::offer_position(&**clock, self.unverified.channel(&to), position.clone()).await;
            }
            self.succession.stop_former_upstreams(&self.reporter, &self.unverified).await?;
        }
        if !is_disputed {
            return Ok(Outcome::Done);
        }

        // One control node is enough, because it tells the others.
        let mut error = String::new();
        for to in upstreams.list_for_calls() {
            match enrol::offer_position(&**clock, tls.channel(&to), position.clone()).await {
                Ok(()) => return Ok(Outcome::RunAgainIn(REPEAT_AFTER)),
                Err(status) => error = format!("{to}: {}", wire::PublicError::from_status(&status)),
            }
        }
        Err(error.into())
    }
}
