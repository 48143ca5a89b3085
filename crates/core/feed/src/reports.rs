//! Signed reports: how a control node learns what the nodes behind relays hold, without trusting the relays.
//!
//! A node that follows a control node acknowledges over its own TLS connection: at each checkpoint, and on request. A
//! node behind a relay sends no acknowledgements. Instead, it responds to requests with reports that it signs with its
//! registered key:
//!
//! ```text
//! control node                    relay                       edge
//! AckWanted(challenge, 1.42)  ->  forwards it             ->  waits until readers see 1.42
//! verifies, updates the row   <-  verifies, batches it    <-  signs (1.42, hash, upstream, level,
//!                                                                    keepers, challenge ...)
//! ```
//!
//! A control node sends a request when a receipt is needed ([`Acks::want`](crate::Acks::want)). Twice a minute it also
//! sends a *roll call*, to which all nodes respond immediately. A node that misses one is marked silent at the next. A
//! node also reports when it connects, and when its keepers or its condition change. So nodes behind relays send
//! nothing for a write unless a receipt is requested. [`Reporter`] is the node's side, `collector.rs` the relay's, and
//! `intake.rs` the control node's.
//!
//! **Invariants**
//! 1. A relay cannot alter a report, because the signature covers all of it.
//! 2. A relay cannot replay a report. The challenge is random, and is valid on one stream of one control node for
//!    [`CHALLENGE_TTL`]. Within that time, the node's sequence number must increase.
//! 3. A relay can withhold reports, or claim that a stream has closed. The node then counts as disconnected from that
//!    moment, and receipts wait for it as long as after a network failure.
//! 4. Relays verify what they forward, and an invalid report closes the stream that delivered it. So a malicious node
//!    cannot get an honest relay disconnected, and a connection costs at most one failed verification.
//!
//! **Limitation**: a control node does not know of a node that a relay has hidden since its first connection.

mod collector;
mod inbox;
mod intake;
mod reporter;
mod role;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use prost::Message as _;
use seams::mutation::{self, Mutation};
use state::{Propagated, record::NodeRole};
use types::{ClusterId, Hash, NodeId, Position};
use wire::internal::{self as proto, KeeperReport, NodeCondition};

pub use self::reporter::Reporter;
pub(crate) use self::reporter::{EARLIER_STREAMS_MAX, StreamHistory};
pub(crate) use self::{collector::Collector, inbox::Inbox, role::ReportRole};
use crate::{is_valid_signature, messages::hash_from_bytes};

/// How often a control node requests a report from all nodes behind its relays.
pub const ROLL_CALL_INTERVAL: Duration = Duration::from_secs(30);
/// How long the random challenge in a request for reports is valid. A report with an expired challenge is ignored. A
/// node counts as disconnected once the challenge in its last report has expired.
const CHALLENGE_TTL: Duration = Duration::from_secs(45);

/// The prefix of a report's signed bytes, for domain separation. The node's key also signs TLS handshakes and
/// certificate requests, which cannot begin with these bytes.
const LABEL: &[u8] = b"cinnabar node report 1\0";

/// The most signed reports in one message. Together with the next four limits, it keeps a message below 1 MiB.
const REPORTS_MAX: usize = 128;
const ENDED_MAX: usize = 1000;
const REPORT_BYTES_MAX: usize = 4096;
const SIGNATURE_BYTES_MAX: usize = 1024;
const CHALLENGE_BYTES_MAX: usize = 64;

/// The most keepers in a node's report. Together with the text limits below, it keeps a message of 1,000 rows between
/// control nodes well below gRPC's limit of 4 MiB.
pub(crate) const KEEPERS_MAX: usize = 8;
pub(crate) const KEEPER_NAME_BYTES_MAX: usize = 64;
pub(crate) const KEEPER_PROBLEM_BYTES_MAX: usize = 300;
const VERSION_BYTES_MAX: usize = 32;
const UNREADY_BYTES_MAX: usize = 128;
const FAILING_JOBS_BYTES_MAX: usize = 256;

/// The task yields after this many verifications, which take about a millisecond.
const VERIFICATIONS_PER_YIELD: usize = 16;

/// Signs bytes with the node's key. It returns the report's `key_id` and the signature, or none on failure.
pub type SignReport = Arc<dyn Fn(&[u8]) -> Option<(u64, Vec<u8>)> + Send + Sync>;

/// Takes a public key in the registry's format, the signed bytes and a signature. Returns true if the signature is
/// valid.
pub type VerifyReport = fn(&[u8], &[u8], &[u8]) -> bool;

/// Verifies a report's signature against a raw Ed25519 public key. The simulation uses such keys, because their
/// signatures are deterministic.
pub fn is_signed_by_ed25519(public_key: &[u8], bytes: &[u8], signature: &[u8]) -> bool {
    public_key.try_into().is_ok_and(|key| is_valid_signature(key, bytes, signature))
}

/// Input that no honest relay sends. It closes the stream.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadReports {
    #[error("this node does not accept signed reports")]
    NotAccepted,
    #[error("a message has more than {REPORTS_MAX} reports or {ENDED_MAX} closed streams")]
    TooMany,
    #[error("a signed report is malformed or too long")]
    Malformed,
    #[error("a report about node {0} is not signed by that node for this cluster")]
    Forged(NodeId),
}

/// What a server needs to verify reports.
pub(crate) struct VerifyContext<'a> {
    pub(crate) cluster: ClusterId,
    /// The server's newest state, which has the registry.
    pub(crate) state: &'a Propagated,
    /// Whether the server has a different chain hash at a position.
    pub(crate) contradicts: &'a (dyn Fn(Position, Hash) -> bool + Sync),
}

/// Decodes a report without verifying it.
fn read_report(signed: &proto::SignedReport) -> Result<proto::NodeReport, BadReports> {
    if signed.report_encoded.len() > REPORT_BYTES_MAX || signed.signature.len() > SIGNATURE_BYTES_MAX {
        return Err(BadReports::Malformed);
    }

    let report = proto::NodeReport::decode(signed.report_encoded.clone()).map_err(|_| BadReports::Malformed)?;
    let lacks_hash = report.position.is_some() && hash_from_bytes(&report.chain_hash).is_err();
    if lacks_hash || report.upstream == 0 || report.upstream == report.node {
        Err(BadReports::Malformed)
    } else {
        Ok(report)
    }
}

/// Verifies a report's signature. Returns false if its node is not a registered edge or relay, or is revoked. That is
/// not an error, because the relay may not have received the revocation yet.
fn verify_report(
    signed: &proto::SignedReport,
    report: &proto::NodeReport,
    context: &VerifyContext<'_>,
    verify: VerifyReport,
) -> Result<bool, BadReports> {
    let node = NodeId::new(report.node);
    let record = context.state.node(node).ok().flatten();
    let Some(record) = record.filter(|record| record.revoked.is_none() && record.role != NodeRole::Control) else {
        return Ok(false);
    };

    // Ignore a report signed with a key other than the registered one. This is not an error, because it also happens
    // while the node's key is being replaced.
    if ![0, types::abbreviate_key(&record.public_key)].contains(&signed.key_id) {
        return Ok(false);
    }

    metrics::counter!("cinnabar_feed_reports_verified_total").increment(1);
    let is_genuine = report.cluster[..] == context.cluster.as_bytes()[..]
        && verify(&record.public_key, &add_label(&signed.report_encoded), &signed.signature);
    if is_genuine || mutation::is_on(Mutation::ReportUnchecked) { Ok(true) } else { Err(BadReports::Forged(node)) }
}

fn add_label(report_encoded: &[u8]) -> Vec<u8> {
    [LABEL, report_encoded].concat()
}

pub(crate) fn truncate_keepers(mut report: KeeperReport) -> KeeperReport {
    truncate_text(&mut report.problem, KEEPER_PROBLEM_BYTES_MAX);
    report.keepers.truncate(KEEPERS_MAX);
    report.keepers.shrink_to_fit();
    for name in &mut report.keepers {
        truncate_text(name, KEEPER_NAME_BYTES_MAX);
    }
    report
}

pub(crate) fn truncate_condition(mut condition: NodeCondition) -> NodeCondition {
    truncate_text(&mut condition.version, VERSION_BYTES_MAX);
    truncate_text(&mut condition.unready, UNREADY_BYTES_MAX);
    truncate_text(&mut condition.failing_jobs, FAILING_JOBS_BYTES_MAX);
    truncate_text(&mut condition.revived_tokens, FAILING_JOBS_BYTES_MAX);
    condition
}

fn truncate_text(text: &mut String, bytes_max: usize) {
    text.truncate(text.floor_char_boundary(bytes_max));
    text.shrink_to_fit();
}
