//! Offers a replica that no upstream accepts to the control plane, which may have been started from an old disk image.

use std::{sync::Arc, time::Duration};

use feed::Handoff;
use runtime::jobs::{Job, JobResult, Jobs, Outcome, step};

use super::Reporter;

const REPEAT_AFTER: Duration = Duration::from_secs(5);

pub(crate) fn start(jobs: &Jobs, reporter: Reporter, handoff: Arc<Handoff>) {
    let job = Job::new("offer_history", Duration::from_secs(1));
    jobs.start(job, (reporter, handoff), |(reporter, handoff)| step(offer_if_disputed(reporter, handoff)));
}

/// One control node is enough, because it tells the others.
async fn offer_if_disputed(reporter: &Reporter, handoff: &Handoff) -> JobResult {
    let Some(replica) = handoff.read_disputed() else { return Ok(Outcome::Done) };

    let mut error = String::new();
    for to in reporter.upstreams.list_for_calls() {
        let replica = replica.clone();
        let channel = reporter.tls.channel(&to);
        match enrol::offer_history(&*reporter.clock, channel, replica.to_signed_position(), move || {
            replica.to_messages()
        })
        .await
        {
            Ok(()) => return Ok(Outcome::RunAgainIn(REPEAT_AFTER)),
            Err(status) => error = format!("{to}: {}", wire::PublicError::from_status(&status)),
        }
    }
    Err(error.into())
}
