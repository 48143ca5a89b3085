//! A malicious relay. It runs the real code, and this module alters the messages that it sends in both directions.

use std::{collections::BTreeMap, time::Duration};

use prost::Message as _;
use seams::{Entropy, sim::SimEntropy};
use types::{NodeId, Revision};
use wire::internal::{
    ChainMark, EndedStream, NodeReport, Queued, Refused, RefusedKind, Reports, SignedReport, SubscribeDown,
    SubscribeUp, subscribe_down::Message as Down, subscribe_up::Message as Up,
};

use super::{
    history::History,
    oracle::Oracle,
    shape::CHAIN_POINT_INTERVAL,
    tamper::{self, Trick},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// Drops messages of any kind.
    Drops,
    /// Sends everything late.
    Delays,
    /// Sends older messages of any kind again.
    Replays,
    /// Flips bits in change sets, signatures and snapshots.
    Alters,
    /// Sends a false chain hash for an earlier position with each snapshot.
    InventsChainPoints,
    /// Rejects subscribers with a false reason that would make them give up on all upstreams, such as "you are
    /// revoked".
    Rejects,
    /// Replaces batches and checkpoints with a false "you are queued for a snapshot" message, so that subscribers wait
    /// without receiving changes.
    Queues,
    /// Delays changes, and writes the newest position into the reports of downstream nodes.
    InflatesReports,
    /// Replays old reports, and claims that streams have closed.
    RepeatsReports,
}

impl Lie {
    pub const ALL: [Self; 9] = [
        Self::Drops,
        Self::Delays,
        Self::Replays,
        Self::Alters,
        Self::InventsChainPoints,
        Self::Rejects,
        Self::Queues,
        Self::InflatesReports,
        Self::RepeatsReports,
    ];
}

pub(super) struct Liar {
    lie: Lie,
    entropy: SimEntropy,
    oracle: Oracle,
    history: History,
    /// The messages sent to each subscriber so far.
    sent: BTreeMap<NodeId, Vec<SubscribeDown>>,
    reports: Vec<SignedReport>,
}

impl Liar {
    pub(super) fn new(lie: Lie, seed: u64, oracle: Oracle, history: History) -> Self {
        Self { lie, entropy: SimEntropy::new(seed), oracle, history, sent: BTreeMap::new(), reports: Vec::new() }
    }

    /// Returns the extra delay of this relay's messages.
    pub(super) const fn lag(&self) -> Duration {
        match self.lie {
            Lie::Delays => Duration::from_millis(1_700),
            Lie::InflatesReports => Duration::from_millis(150),
            _ => Duration::ZERO,
        }
    }

    /// Returns the messages to send downstream to `to` instead of `message`.
    pub(super) fn change_down(&mut self, to: NodeId, message: SubscribeDown) -> Vec<SubscribeDown> {
        let wrap = |message| vec![SubscribeDown { message: Some(message) }];
        let Some(kind) = &message.message else { return vec![message] };

        let forged = match (self.lie, kind) {
            (Lie::Drops, _) => self.one_in(6).then(Vec::new),
            (Lie::Replays, _) => {
                self.sent.entry(to).or_default().push(message.clone());
                if self.one_in(6) { Some(vec![self.pick(&self.sent[&to]).clone(), message.clone()]) } else { None }
            }
            (Lie::Alters, _) if self.one_in(6) => {
                let trick = *self.pick(&[
                    Trick::DropsChangeSets,
                    Trick::TurnsBits,
                    Trick::TurnsSignatures,
                    Trick::ChangesSnapshots,
                ]);
                tamper::alter_message(trick, kind, &self.entropy).map(wrap)
            }
            (Lie::InventsChainPoints, Down::SnapshotBegin(begin)) => begin.position.map(|at| {
                let mut position = types::Position::from(at);
                position.revision = Revision::new(at.revision - at.revision % CHAIN_POINT_INTERVAL);
                let mut begin = begin.clone();
                begin.marks = vec![ChainMark { position: Some(position.into()), chain_hash: vec![0xba; 32].into() }];
                wrap(Down::SnapshotBegin(begin))
            }),
            (Lie::Rejects, _) if self.one_in(10) => {
                let kind = *self.pick(&[
                    RefusedKind::Revoked,
                    RefusedKind::Duplicate,
                    RefusedKind::Fork,
                    RefusedKind::Generation,
                ]);
                Some(wrap(Down::Refused(Refused { kind: kind.into(), retry_after_ms: 3_000, ..Refused::default() })))
            }
            (Lie::Queues, Down::Batch(_) | Down::Checkpoint(_)) => Some(wrap(Down::Queued(Queued { place: 1 }))),
            _ => None,
        };

        self.count_forged(forged).unwrap_or_else(|| vec![message])
    }

    /// Returns the messages to send upstream instead of `message`.
    pub(super) fn change_up(&mut self, message: SubscribeUp) -> Vec<SubscribeUp> {
        let wrap = |reports| SubscribeUp { message: Some(Up::Reports(reports)) };
        let Some(Up::Reports(reports)) = &message.message else { return vec![message] };

        let forged = match self.lie {
            Lie::Drops => self.one_in(3).then(Vec::new),
            Lie::InflatesReports if !reports.signed.is_empty() && self.one_in(4) => Some(vec![wrap(Reports {
                signed: reports.signed.iter().map(|signed| self.inflate(signed)).collect(),
                ended: Vec::new(),
            })]),
            Lie::RepeatsReports if !reports.signed.is_empty() => {
                self.reports.extend_from_slice(&reports.signed);
                let old = self.pick(&self.reports).clone();

                let mut ended = Vec::new();
                if let Ok(report) = NodeReport::decode(old.report_encoded.clone())
                    && self.one_in(4)
                {
                    ended.push(EndedStream { node: report.node, stream: report.stream });
                }
                Some(vec![message.clone(), wrap(Reports { signed: vec![old], ended })])
            }
            _ => None,
        };

        self.count_forged(forged).unwrap_or_else(|| vec![message])
    }

    /// Forges a report, so that a node appears to have the newest position. The signature is left unchanged.
    fn inflate(&self, signed: &SignedReport) -> SignedReport {
        let (position, hash) = self.oracle.acknowledged_point();
        let report = NodeReport::decode(signed.report_encoded.clone()).unwrap_or_default();
        let report =
            NodeReport { position: Some(position.into()), chain_hash: hash.as_bytes().to_vec().into(), ..report };
        SignedReport { report_encoded: report.encode_to_vec().into(), ..signed.clone() }
    }

    fn count_forged<T>(&self, forged: Option<T>) -> Option<T> {
        if forged.is_some() {
            self.history.count("messages that a relay lied in");
        }
        forged
    }

    fn one_in(&self, number: u64) -> bool {
        self.entropy.number().is_multiple_of(number)
    }

    fn pick<'a, T>(&self, items: &'a [T]) -> &'a T {
        &items[self.entropy.number() as usize % items.len()]
    }
}
