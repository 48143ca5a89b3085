//! Signed reports: how a control node learns what the nodes behind relays hold, without trusting the relays.
//!
//! A node that follows a control node acknowledges over its own TLS connection: at each checkpoint, and when it is
//! asked. A node behind a relay acknowledges nothing. It answers questions instead, and signs each answer with its
//! registered key:
//!
//! ```text
//! control node                      relay                             edge
//!   AckWanted(challenge, 1.42) ->     passes it on             ->       waits until readers see 1.42
//!   verifies, updates the row  <-     verifies, joins a batch  <-       signs (1.42, hash, upstream, level, keepers, challenge ...)
//! ```
//!
//! A control node asks when a receipt is needed ([`Acks::want`](crate::Acks::want)), and calls the roll twice a minute.
//! A node also reports when it connects, and when its keepers or its condition change. So a change without a receipt
//! costs the control plane nothing for nodes behind relays. [`Reporter`] is the node's side, `collector.rs` the
//! relay's, and `intake.rs` the control node's.
//!
//! **Invariants**
//! 1. A relay cannot alter a report, because the signature covers all of it.
//! 2. A relay cannot repeat a report. The challenge is random, and counts on one stream of one control node for
//!    [`CHALLENGE_VALID`]. Within that time, the node's sequence number must rise.
//! 3. A relay can withhold reports, or say that a stream has ended. The node then counts as cut off from that moment,
//!    and receipts wait for it as long as after a network fault.
//! 4. Relays verify what they pass on, and a report that does not verify ends the stream that brought it. So a bad node
//!    cannot get an honest relay cut off, and a connection costs at most one failed verification.
//!
//! **Left out**: a control node does not know of a node that a relay has hidden from its first connection on.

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

/// A control node asks all nodes behind its relays for a report this often.
pub const ROLL_CALL_INTERVAL: Duration = Duration::from_secs(30);
/// A response to an older challenge is ignored, and a node whose last answer is older counts as cut off.
const CHALLENGE_VALID: Duration = Duration::from_secs(45);

/// The node's key also signs TLS handshakes and requests for certificates. Neither can begin with these bytes.
const LABEL: &[u8] = b"cinnabar node report 1\0";

/// With these bounds, a message stays below 1 MiB.
const REPORTS_MAX: usize = 128;
const ENDED_MAX: usize = 1000;
const REPORT_BYTES_MAX: usize = 4096;
const SIGNATURE_BYTES_MAX: usize = 1024;
const CHALLENGE_BYTES_MAX: usize = 64;

/// With these bounds, a message of 1,000 rows between control nodes stays well below gRPC's limit of 4 MiB.
pub(crate) const KEEPERS_MAX: usize = 8;
pub(crate) const KEEPER_NAME_BYTES_MAX: usize = 64;
pub(crate) const KEEPER_PROBLEM_BYTES_MAX: usize = 300;
const VERSION_BYTES_MAX: usize = 32;
const UNREADY_BYTES_MAX: usize = 128;
const FAILING_JOBS_BYTES_MAX: usize = 256;

/// Other tasks get a turn after this many verifications, which take about a millisecond.
const VERIFIED_IN_ONE_TURN: usize = 16;

/// Signs bytes with the node's key. It returns the report's `key_id` and the signature, or none on failure.
pub type SignReport = Arc<dyn Fn(&[u8]) -> Option<(u64, Vec<u8>)> + Send + Sync>;

/// Takes a public key as the registry has it, the signed bytes and a signature, and tells if they belong together.
pub type VerifyReport = fn(&[u8], &[u8], &[u8]) -> bool;

/// Verifies reports where the registry holds bare Ed25519 keys. Their signatures need no randomness, so a simulation
/// can repeat.
pub fn is_signed_by_ed25519(public_key: &[u8], bytes: &[u8], signature: &[u8]) -> bool {
    public_key.try_into().is_ok_and(|key| is_valid_signature(key, bytes, signature))
}

/// No honest relay sends this, so it ends the stream.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadReports {
    #[error("this node does not accept signed reports")]
    NotTaken,
    #[error("a message has more than {REPORTS_MAX} reports or {ENDED_MAX} closed streams")]
    TooMany,
    #[error("a signed report is malformed or too long")]
    Malformed,
    #[error("a report about node {0} is not signed by that node for this cluster")]
    Forged(NodeId),
}

/// The facts by which a server judges reports.
pub(crate) struct Known<'a> {
    pub(crate) cluster: ClusterId,
    /// The server's newest state, which has the registry.
    pub(crate) state: &'a Propagated,
    /// Tells if the server has another chain hash at a position.
    pub(crate) contradicts: &'a (dyn Fn(Position, Hash) -> bool + Sync),
}

/// Reads a report, and believes nothing of it yet.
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

/// Verifies the signature of a report. Returns false if the registry does not list its node as an edge or relay in good
/// standing. That is no fault of the relay, which may not have heard of a revocation yet.
fn verify_report(
    signed: &proto::SignedReport,
    report: &proto::NodeReport,
    known: &Known<'_>,
    verify: VerifyReport,
) -> Result<bool, BadReports> {
    let node = NodeId::new(report.node);
    let record = known.state.node(node).ok().flatten();
    let Some(record) = record.filter(|record| record.revoked.is_none() && record.role != NodeRole::Control) else {
        return Ok(false);
    };
    // Around a key replacement, honest nodes disagree about the current key.
    if ![0, types::abbreviate_key(&record.public_key)].contains(&signed.key_id) {
        return Ok(false);
    }
    metrics::counter!("cinnabar_feed_reports_verified_total").increment(1);
    let is_genuine = report.cluster[..] == known.cluster.as_bytes()[..]
        && verify(&record.public_key, &add_label(&signed.report_encoded), &signed.signature);
    if is_genuine || mutation::is_on(Mutation::ReportUnchecked) { Ok(true) } else { Err(BadReports::Forged(node)) }
}

fn add_label(report_encoded: &[u8]) -> Vec<u8> {
    [LABEL, report_encoded].concat()
}

pub(crate) fn shorten_keepers(mut report: KeeperReport) -> KeeperReport {
    shorten(&mut report.problem, KEEPER_PROBLEM_BYTES_MAX);
    report.keepers.truncate(KEEPERS_MAX);
    report.keepers.shrink_to_fit();
    report.keepers.iter_mut().for_each(|name| shorten(name, KEEPER_NAME_BYTES_MAX));
    report
}

pub(crate) fn shorten_condition(mut condition: NodeCondition) -> NodeCondition {
    shorten(&mut condition.version, VERSION_BYTES_MAX);
    shorten(&mut condition.unready, UNREADY_BYTES_MAX);
    shorten(&mut condition.failing_jobs, FAILING_JOBS_BYTES_MAX);
    condition
}

fn shorten(text: &mut String, bytes_max: usize) {
    text.truncate(text.floor_char_boundary(bytes_max));
    text.shrink_to_fit();
}
