//! Looks for a restored control node while the edge hears from no control plane, and sends it the replica.
//!
//! The edge trusts such a node only for its *voucher*: the recovery key's signature over its TLS key. It keeps reporting
//! to a held node that it has met, so that a rehearsal cannot take over from a cluster that is back.

use std::{sync::Arc, time::Duration};

use feed::{Handoff, SignedReplica};
use lookup::Serving;
use runtime::{
    config::HostPort,
    jobs::{Job, JobResult, Jobs, Outcome, step},
    tls::ClientTls,
};
use seams::timeout;
use state::{HoldStatement, Statement as _};
use tokio::sync::mpsc;
use types::UnixMillis;
use wire::internal::{Announcement, Welcomed, history_client::HistoryClient};

use super::Reporter;

const INTERVAL: Duration = Duration::from_secs(2);
/// A control plane sends a checkpoint every second.
const SILENCE: Duration = Duration::from_secs(4);
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Enough for the largest replica on the slowest supported link. Keepalive pings notice a dead peer much sooner.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
/// Spares control nodes that run without a quorum a handshake from every edge every two seconds.
const PAUSE_AFTER_ORDINARY_NODE: Duration = Duration::from_secs(6);

pub(crate) struct Announcer {
    pub(crate) reporter: Reporter,
    pub(crate) unverified: ClientTls,
    pub(crate) handoff: Arc<Handoff>,
    pub(crate) serving: Arc<Serving>,
    /// The addresses at which a held node has responded last time.
    pub(crate) held: Vec<HostPort>,
    /// The time of the last checkpoint, and the monotonic time at which this job first saw it.
    pub(crate) heard: Option<(Option<UnixMillis>, Duration)>,
}

impl Announcer {
    pub(crate) fn start(self, jobs: &Jobs) {
        jobs.start(Job::new("find_restored_node", INTERVAL), self, |announcer| step(announcer.run()));
    }

    /// Whether new checkpoints arrive. The replica's age would depend on the wall clock.
    fn is_following(&mut self) -> bool {
        let now = self.reporter.clock.monotonic();
        let checkpoint = self.serving.checkpoint_time();
        let (_, since) =
            *self.heard.insert(self.heard.filter(|(last, _)| *last == checkpoint).unwrap_or((checkpoint, now)));
        now.saturating_sub(since) < SILENCE
    }

    async fn run(&mut self) -> JobResult {
        let is_following = self.is_following();
        let addresses = if is_following { self.held.clone() } else { self.reporter.upstreams.list_for_calls() };
        if addresses.is_empty() || self.serving.is_revoked() {
            return Ok(Outcome::Done);
        }
        let Some(replica) = self.handoff.read_replica() else { return Ok(Outcome::Done) };

        let announcement = Announcement {
            seal_encoded: replica.signed.encode(),
            checkpoint_ms: replica.checkpoint.map_or(0, |signed| signed.statement.time.get()),
            is_following,
        };
        let calls = addresses.iter().map(async |to| {
            let mut client = HistoryClient::new(self.unverified.channel(to));
            Some(
                timeout(&*self.reporter.clock, CALL_TIMEOUT, client.announce(announcement.clone()))
                    .await?
                    .ok()?
                    .into_inner(),
            )
        });
        let responses = futures::future::join_all(calls).await;

        self.held.clear();
        let mut has_ordinary_node = false;
        for (to, response) in addresses.into_iter().zip(responses) {
            let Some(response) = response else { continue };
            if !self.accept_voucher(&replica, &response) || !response.is_on_hold {
                has_ordinary_node = true;
                continue;
            }
            self.held.push(to.clone());
            if response.wants_replica && !is_following {
                self.send_replica(&to, replica.clone()).await?;
            }
        }
        Ok(if has_ordinary_node && self.held.is_empty() {
            Outcome::RunAgainIn(PAUSE_AFTER_ORDINARY_NODE)
        } else {
            Outcome::Done
        })
    }

    fn accept_voucher(&self, replica: &SignedReplica, response: &Welcomed) -> bool {
        let expires = UnixMillis::new(response.expires_ms);
        let statement = HoldStatement::new(replica.signed.statement.cluster, &response.public_key, expires);
        let is_signed = |recovery: state::record::RecoveryRecord| {
            feed::RecoveryKeys::follow_encoded(statement.cluster, recovery.signing_key, &response.links_encoded)
                .have_signed(&statement.signing_bytes(), &response.signature)
        };

        let is_valid = self.serving.now() < expires && replica.state.recovery().ok().flatten().is_some_and(is_signed);
        if is_valid {
            self.reporter.upstreams.vouched_keys().lock().insert(response.public_key.to_vec(), expires);
        } else if response.is_on_hold {
            tracing::warn!(
                "ignoring a restored control node: its recovery key has been replaced, or its voucher has expired"
            );
        }
        is_valid
    }

    async fn send_replica(&self, to: &HostPort, replica: SignedReplica) -> JobResult {
        let (sender, mut messages) = mpsc::channel(4);
        tokio::task::spawn_blocking(move || replica.to_messages().all(|message| sender.blocking_send(message).is_ok()));

        let mut client = HistoryClient::new(self.reporter.tls.channel(to));
        let sending = client.send_replica(futures::stream::poll_fn(move |context| messages.poll_recv(context)));
        match timeout(&*self.reporter.clock, UPLOAD_TIMEOUT, sending).await {
            Some(Ok(_)) => tracing::info!(%to, "sent the replica to a restored control node"),
            Some(Err(status)) => {
                tracing::warn!(%to, error = %wire::PublicError::from_status(&status), "cannot send the replica")
            }
            None => return Err(format!("{to} has not taken the replica in time").into()),
        }
        Ok(Outcome::Done)
    }
}
