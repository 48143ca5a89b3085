//! Fuzzes `cinnabar audit verify` with exported audit logs, which may have been tampered with.
//!
//! **Additional invariant**: a file that passes verification contains exactly the entries that a node signed.

use std::sync::OnceLock;

use audit_file::{AUDIT_EXPORT_FORMAT, AuditBegin, AuditCutLine, AuditEnd, AuditEntryLine, AuditLine, AuditSignerLine};
use consensus::{AuditCut, ExportFormat, audit_head_signing_bytes};
use feed::SigningKey;
use node_admin::audit::export::{Checked, Checker};
use seams::sim::SimEntropy;
use state::{AuditEntry, AuditOutcome, AuditPrincipal, CommandKind, Origin};
use types::{Hash, LogIndex, NodeId, Position, UnixMillis};

use super::{Outcome, Target, hex, replicated::CLUSTER};

pub(super) const TARGETS: &[Target] = &[Target::new("audit_export", export_seeds, fuzz_export)
    .with_words(WORDS)
    // Allow extra allocations, because every input line may produce an error message.
    .with_limits(8 << 10, 8 << 20)];

const NODE: NodeId = NodeId::new(7);

const WORDS: &[&str] = &[
    "\n",
    "{",
    "}",
    "\"line\":\"begin\"",
    "\"line\":\"entry\"",
    "\"line\":\"end\"",
    "\"sequence\":1",
    "\"sequence\":0",
    "18446744073709551615",
    "18446744073709551616",
    "-1",
    "null",
    "[]",
    "true",
    "\"whole\":false",
    "\"stored\":\"AAAA\"",
    "\"stored\":null",
    "\"signature\":\"\"",
    "\"cut\":null",
    "\"held_from\":0",
];

fn key() -> &'static SigningKey {
    static KEY: OnceLock<SigningKey> = OnceLock::new();
    KEY.get_or_init(|| SigningKey::generate(&SimEntropy::new(7)))
}

/// Builds a hash chain of entries that follows `previous`.
fn chain(sequences: std::ops::RangeInclusive<u64>, mut previous: Hash) -> Vec<AuditEntryLine> {
    let mut lines = Vec::new();
    for sequence in sequences {
        let entry = AuditEntry {
            sequence,
            previous,
            index: LogIndex::new(sequence + 100),
            time: UnixMillis::new(1_700_000_000_000 + sequence),
            principal: AuditPrincipal::System,
            action: CommandKind::CreateAccount,
            target: Default::default(),
            outcome: AuditOutcome::Done { position: Position::default() },
            request: None,
            origin: Origin::default(),
            detail: None,
            context: None,
        };

        let stored = entry.encode();
        previous = AuditEntry::hash_of(&stored);
        lines.push(control::exported_audit_entry(&stored).expect("an entry of today").into());
    }
    lines
}

/// Two signed logs: a complete one, and one whose oldest entries have expired.
fn signed_logs() -> &'static [Vec<AuditEntryLine>; 2] {
    static SIGNED: OnceLock<[Vec<AuditEntryLine>; 2]> = OnceLock::new();
    SIGNED.get_or_init(|| [chain(1..=3, Hash::ZERO), chain(9..=10, Hash::from_bytes([8; 32]))])
}

fn export_seeds() -> Vec<Vec<u8>> {
    signed_logs().iter().map(|entries| encode_export(entries)).collect()
}

/// Builds the signed marker for the expired entries before `first`.
fn signed_cut(first: &AuditEntryLine) -> AuditCutLine {
    let sequence = first.sequence - 1;
    let hash = first.previous.parse::<Hash>().expect("a hash");
    let cut =
        AuditCut { sequence, hash, index: LogIndex::new(sequence + 100), time: UnixMillis::new(5), signature: None };

    let signature = hex(&key().sign_bytes(&cut.signing_bytes(CLUSTER, NODE)));
    AuditCutLine {
        sequence,
        hash: hash.to_string(),
        index: cut.index.get(),
        time_ms: cut.time.get(),
        node: NODE.get(),
        signature,
    }
}

/// Encodes `entries` as a node exports them.
fn encode_export(entries: &[AuditEntryLine]) -> Vec<u8> {
    let first = entries.first().expect("entries");
    let last = entries.last().expect("entries");
    let hash = |text: &str| text.parse::<Hash>().expect("a hash");

    let cut = (first.sequence > 1).then(|| signed_cut(first));
    let begin = AuditBegin {
        format: AUDIT_EXPORT_FORMAT,
        cluster: CLUSTER.to_string(),
        node: NODE.get(),
        node_name: "control-7".into(),
        held_from: first.sequence,
        whole: true,
        cut,
        signers: vec![AuditSignerLine { node: NODE.get(), key: hex(&key().public()) }],
    };

    let from = (first.sequence, hash(&first.previous));
    let to = (last.sequence, hash(&last.hash));
    let end = AuditEnd {
        sequence: last.sequence,
        hash: last.hash.clone(),
        signature: hex(&key().sign_bytes(&audit_head_signing_bytes(ExportFormat::V2, CLUSTER, NODE, from, to))),
        entries: entries.len() as u64,
    };

    let lines = [AuditLine::Begin(begin)]
        .into_iter()
        .chain(entries.iter().cloned().map(AuditLine::Entry))
        .chain([AuditLine::End(end)]);
    let text: Vec<String> = lines.map(|line| serde_json::to_string(&line).expect("a line of JSON")).collect();
    text.join("\n").into_bytes()
}

fn fuzz_export(bytes: &[u8]) -> Outcome {
    let mut checker = Checker::new(None, vec![(NODE, key().public())]);
    let lines = || bytes.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let result = lines().try_for_each(|line| checker.check_line(line));
    let Checked { begin, entries, first, last, signed_by, checked, not_checked, faults, faults_more } =
        match result.and_then(|()| checker.end()) {
            Ok(checked) => checked,
            Err(failure) => return Outcome::Rejected(failure.to_string()),
        };

    assert_eq!(begin.format, AUDIT_EXPORT_FORMAT);
    if let Some(fault) = faults.last() {
        let count = (faults.len() as u64 + faults_more).min(3);
        return Outcome::Read(format!("{count} faults, {fault}; {} checked, {} not", checked.len(), not_checked.len()));
    }

    // Verification passed, so the entries must be the signed ones.
    let read = lines().filter_map(|line| match serde_json::from_slice(line) {
        Ok(AuditLine::Entry(entry)) => Some(entry),
        _ => None,
    });
    let read: Vec<AuditEntryLine> = read.collect();
    assert!(signed_by.is_some() && signed_logs().contains(&read), "no fault is found in what nobody signed: {read:?}");
    assert_eq!(
        (entries, first, last.map(|head| head.sequence)),
        (read.len() as u64, read[0].sequence, read.last().map(|entry| entry.sequence))
    );

    Outcome::Read(format!("no fault, {} checked, {} not", checked.len(), not_checked.len()))
}
