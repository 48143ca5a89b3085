//! Offers a replica that no upstream accepts to the control plane, which may have been started from an old disk image.
//!
//! That image may have a key that was replaced since. So may a thief, so such a server gets only the signed position.
//! If it wants the replica, the edge saves that in a file for the operator to carry over.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use feed::{Handoff, SignedReplica, Stranded};
use runtime::{
    jobs::{Job, JobResult, Jobs, Outcome, step},
    tls::ClientTls,
};
use types::Position;

use super::{Reporter, succession::Succession};

const REPEAT_AFTER: Duration = Duration::from_secs(5);

pub(crate) struct Witness {
    pub(crate) reporter: Reporter,
    pub(crate) unverified: ClientTls,
    pub(crate) handoff: Arc<Handoff>,
    pub(crate) succession: Succession,
    pub(crate) file: PathBuf,
    /// The position of the replica in `file`.
    pub(crate) saved: Option<Position>,
}

impl Witness {
    pub(crate) fn start(self, jobs: &Jobs) {
        jobs.start(Job::new("offer_history", Duration::from_secs(1)), self, |witness| step(witness.run()));
    }

    async fn run(&mut self) -> JobResult {
        let Some(Stranded { replica, is_disputed }) = self.handoff.read_stranded() else {
            return self.succession.report_former_nodes(&self.reporter).await;
        };
        if self.reporter.upstreams.saw_former_key().swap(false, Ordering::Relaxed) {
            self.offer_position(&replica).await?;
            self.succession.stop_former_upstreams(&self.reporter, &self.unverified).await?;
        }
        if is_disputed { self.offer_replica(&replica).await } else { Ok(Outcome::Done) }
    }

    /// One control node is enough, because it tells the others.
    async fn offer_replica(&self, replica: &SignedReplica) -> JobResult {
        let Reporter { upstreams, tls, clock } = &self.reporter;
        let mut error = String::new();
        for to in upstreams.list_for_calls() {
            let replica = replica.clone();
            let position = replica.to_signed_position();
            match enrol::offer_history(&**clock, tls.channel(&to), position, move || replica.to_messages()).await {
                Ok(()) => return Ok(Outcome::RunAgainIn(REPEAT_AFTER)),
                Err(status) => error = format!("{to}: {}", wire::PublicError::from_status(&status)),
            }
        }
        Err(error.into())
    }

    async fn offer_position(&mut self, replica: &SignedReplica) -> JobResult {
        let position = Some(replica.state.position());
        for to in self.reporter.upstreams.list_for_calls() {
            let channel = self.unverified.channel(&to);
            let wanted = enrol::is_replica_wanted(&*self.reporter.clock, channel, replica.to_signed_position()).await;
            if !matches!(wanted, Ok(true)) || self.saved == position {
                continue;
            }

            let file = self.file.clone();
            let replica = replica.clone();
            tokio::task::spawn_blocking(move || runtime::write_secret_file(&file, &replica.encode())).await??;
            self.saved = position;
            tracing::error!(
                %to,
                file = %self.file.display(),
                "a control node with a former key has lost history: see \"Recover from a rollback\" in the manual"
            );
        }
        Ok(Outcome::Done)
    }
}
