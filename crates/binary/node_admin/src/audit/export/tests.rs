//! These tests tamper with exports and expect the check to report each change.

use audit_file::{AUDIT_EXPORT_FORMAT, AuditBegin, AuditCutLine, AuditEnd, AuditEntryLine, AuditLine, AuditSignerLine};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use consensus::{AuditCut, ExportFormat, audit_head_signing_bytes};
use feed::SigningKey;
use runtime::OsEntropy;
use state::{AuditEntry, AuditOutcome, AuditPrincipal, CommandKind, Origin};
use types::{ClusterId, Hash, LogIndex, NodeId, Position, UnixMillis};

use super::check::{Checked, Checker, LogHead};
use cli_core::Failure;

const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);
const NODE: NodeId = NodeId::new(7);

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn line(stored: &Bytes) -> AuditEntryLine {
    control::exported_audit_entry(stored).unwrap().into()
}

/// Builds a chain of entries `from..=to`, the first of which links to `previous`.
fn chain(from: u64, to: u64, mut previous: Hash) -> Vec<AuditEntryLine> {
    let entry = |sequence| {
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
        line(&stored)
    };

    (from..=to).map(entry).collect()
}

/// Changes an entry's action. The result is self-consistent, including its own hash.
fn with_other_action(entry: &AuditEntryLine) -> AuditEntryLine {
    let stored = BASE64.decode(entry.stored.as_ref().unwrap()).unwrap();
    let mut entry = AuditEntry::decode(&stored).unwrap();
    entry.action = CommandKind::RevokeNode;
    line(&entry.encode())
}

struct Export {
    key: SigningKey,
    begin: AuditBegin,
    entries: Vec<AuditEntryLine>,
    end: Option<AuditEnd>,
}

impl Export {
    fn new(entries: Vec<AuditEntryLine>, cut: Option<AuditCut>) -> Self {
        let key = SigningKey::generate(&OsEntropy);
        let cut = cut.map(|cut| AuditCutLine {
            sequence: cut.sequence,
            hash: cut.hash.to_string(),
            index: cut.index.get(),
            time_ms: cut.time.get(),
            node: NODE.get(),
            signature: hex(&key.sign_bytes(&cut.signing_bytes(CLUSTER, NODE))),
        });

        let begin = AuditBegin {
            format: AUDIT_EXPORT_FORMAT,
            cluster: CLUSTER.to_string(),
            node: NODE.get(),
            node_name: "control-7".into(),
            held_from: entries[0].sequence,
            whole: true,
            cut,
            signers: vec![AuditSignerLine { node: NODE.get(), key: hex(&key.public()) }],
        };

        let mut export = Self { key, begin, entries, end: None };
        export.sign();
        export
    }

    /// Signs the end of the log, as the node would.
    fn sign(&mut self) {
        let first = &self.entries[0];
        let last = &self.entries[self.entries.len() - 1];
        let bytes = audit_head_signing_bytes(
            ExportFormat::V1,
            CLUSTER,
            NODE,
            (first.sequence, first.previous.parse().unwrap()),
            (last.sequence, last.hash.parse().unwrap()),
        );

        self.end = Some(AuditEnd {
            sequence: last.sequence,
            hash: last.hash.clone(),
            signature: hex(&self.key.sign_bytes(&bytes)),
            entries: self.entries.len() as u64,
        });
    }

    fn check(&self, checker: Checker) -> Result<Checked, Failure> {
        let begin = AuditLine::Begin(self.begin.clone());
        let entries = self.entries.iter().cloned().map(AuditLine::Entry);
        let lines = [begin].into_iter().chain(entries).chain(self.end.clone().map(AuditLine::End));
        let text: Vec<String> = lines.map(|line| serde_json::to_string(&line).unwrap()).collect();
        super::check_lines(text.join("\n").as_bytes(), checker, "a test", drop)
    }

    fn faults(&self) -> Vec<String> {
        self.check(Checker::new(None, Vec::new())).unwrap().faults
    }

    /// Asserts exactly one fault, containing `what`. Ignores faults about the closing line and its signature.
    #[track_caller]
    fn assert_only_fault(&self, what: &str) {
        let mut faults = self.faults();
        faults.retain(|fault| {
            !fault.contains("does not have a valid signature") && !fault.contains("does not match the closing line")
        });
        assert!(faults.len() == 1 && faults[0].contains(what), "{what}: {faults:?}");
    }
}

fn export() -> Export {
    Export::new(chain(1, 20, Hash::ZERO), None)
}

#[test]
fn unmodified_export_passes_all_checks() {
    let export = export();
    let expected_head = LogHead { sequence: 15, hash: export.entries[14].hash.parse().unwrap() };
    let pinned = vec![(NODE, export.key.public())];

    let checked = export.check(Checker::new(Some(expected_head), pinned)).unwrap();
    assert_eq!((checked.faults, checked.not_checked), (vec![], vec![]));
    assert_eq!((checked.entries, checked.first, checked.last.unwrap().sequence), (20, 1, 20));
}

#[test]
fn tampering_with_audit_entries_is_reported() {
    let tampered = |change: fn(&mut Vec<AuditEntryLine>)| {
        let mut export = export();
        change(&mut export.entries);
        export
    };

    tampered(|entries| drop(entries.remove(7))).assert_only_fault("entry 8 is missing: it was removed");
    tampered(|entries| drop(entries.drain(7..10))).assert_only_fault("entries 8 to 10 are missing");
    tampered(|entries| drop(entries.remove(0))).assert_only_fault("entry 1 is missing: it was removed");
    tampered(|entries| entries.truncate(17)).assert_only_fault("entries 18 to 20 are missing at the end");
    tampered(|entries| entries.insert(9, entries[4].clone())).assert_only_fault("entry 5 appears again");

    for fault in tampered(|entries| entries.swap(4, 9)).faults() {
        assert!(fault.contains("was moved"), "{fault}");
    }
    assert!(!tampered(|entries| entries.swap(4, 9)).faults().is_empty());
    let moved = tampered(|entries| {
        let entry = entries.remove(3);
        entries.insert(12, entry);
    });
    moved.assert_only_fault("entry 4 was moved: it comes after entry 13");

    // Change the readable part, the stored bytes, or both together with the entry's own hash.
    tampered(|entries| entries[5].action = "delete-store".into())
        .assert_only_fault("entry 6 was changed: its readable fields");
    tampered(|entries| entries[5].hash = "0".repeat(64)).assert_only_fault("entry 6 was changed");
    tampered(|entries| entries[5].stored = Some("AAAA".into()))
        .assert_only_fault("entry 6 was changed: its stored bytes cannot be decoded");
    tampered(|entries| entries[5] = with_other_action(&entries[5]))
        .assert_only_fault("entry 6 was changed: entry 7 does not link to it");
    tampered(|entries| entries[18] = with_other_action(&entries[18]))
        .assert_only_fault("entry 20 does not link to entry 19: one of them was changed");

    let last = tampered(|entries| entries[19] = with_other_action(&entries[19])).faults();
    assert!(last.iter().any(|fault| fault.contains("the last entry, 20, does not match the closing line")), "{last:?}");
}

#[test]
fn recorded_head_hash_detects_truncated_or_rewritten_log() {
    let whole = export();
    let expected_head = LogHead { sequence: 18, hash: whole.entries[17].hash.parse().unwrap() };

    // An attacker with the node's key truncates or rewrites the log. Only the recorded head detects this.
    let mut short = export();
    short.entries.truncate(10);
    short.sign();
    assert!(short.faults().is_empty());
    let faults = short.check(Checker::new(Some(expected_head), Vec::new())).unwrap().faults;
    assert!(faults.len() == 1 && faults[0].contains("entries 11 to 18 are missing at the end"), "{faults:?}");

    let mut rewritten = export();
    rewritten.entries = chain(1, 4, Hash::ZERO);
    let fifth = with_other_action(&chain(1, 5, Hash::ZERO)[4]);
    let rest = chain(6, 20, fifth.hash.parse().unwrap());
    rewritten.entries.extend([fifth].into_iter().chain(rest));
    rewritten.sign();
    assert!(rewritten.faults().is_empty());
    let faults = rewritten.check(Checker::new(Some(expected_head), Vec::new())).unwrap().faults;
    assert!(faults.len() == 1 && faults[0].contains("entry 18 does not match --head"), "{faults:?}");

    // A pinned signer key detects an attacker who lacks the node's key.
    let pinned = vec![(NODE, whole.key.public())];
    let faults = rewritten.check(Checker::new(None, pinned)).unwrap().faults;
    assert!(faults.len() == 1 && faults[0].contains("does not have a valid signature from node 7"), "{faults:?}");

    let cut_off = Export { end: None, ..export() }.faults();
    assert!(cut_off.len() == 1 && cut_off[0].contains("is truncated"), "{cut_off:?}");
}

#[test]
fn pruned_log_is_verified_from_its_signed_truncation_record() {
    let before = chain(1, 8, Hash::ZERO);
    let hash: Hash = before[7].hash.parse().unwrap();
    let cut = AuditCut { sequence: 8, hash, index: LogIndex::new(108), time: UnixMillis::new(5), signature: None };
    let mut export = Export::new(chain(9, 20, hash), Some(cut));

    let checked = export.check(Checker::new(None, vec![(NODE, export.key.public())])).unwrap();
    assert!(
        checked.faults.is_empty()
            && checked.checked.iter().any(|done| done.contains("truncation record at entry 8 is signed by node 7"))
    );

    // Remove one more entry than the truncation record covers, then change the record to match.
    export.entries.remove(0);
    assert!(export.faults().iter().any(|fault| fault.contains("entry 9 is missing")));

    export.begin.held_from = 10;
    let record = export.begin.cut.as_mut().unwrap();
    record.sequence = 9;
    record.hash = export.entries[0].previous.clone();
    assert!(
        export
            .faults()
            .iter()
            .any(|fault| fault.contains("up to 9 were removed, but the truncation record has no valid signature"))
    );
    assert!(export.faults().iter().any(|fault| fault.contains("the range of entries does not have a valid signature")));
}

#[test]
fn partial_or_unrecognised_export_is_a_usage_error() {
    let part = Export { begin: AuditBegin { whole: false, ..export().begin }, ..export() };
    assert!(matches!(part.check(Checker::new(None, Vec::new())), Err(failure) if failure.code() == 2));

    let newer = Export { begin: AuditBegin { format: 2, ..export().begin }, ..export() };
    assert!(matches!(newer.check(Checker::new(None, Vec::new())), Err(failure) if failure.code() == 2));

    for text in ["", "nonsense", "{}"] {
        assert!(matches!(
            super::check_lines(text.as_bytes(), Checker::new(None, Vec::new()), "a test", drop),
            Err(failure) if failure.code() == 2
        ));
    }
}

#[test]
fn list_of_reported_faults_is_bounded() {
    let mut export = export();
    let duplicate = export.entries[0].clone();
    export.entries.extend(std::iter::repeat_n(duplicate, 250));

    let checked = export.check(Checker::new(None, Vec::new())).unwrap();
    assert_eq!((checked.faults.len(), checked.faults_more), (100, 150));
}

/// Builds an export of one rejection, and lets `change` edit its line.
fn export_rejection(change: fn(&mut AuditEntryLine)) -> Export {
    let stored = BASE64.decode(chain(1, 1, Hash::ZERO)[0].stored.as_ref().unwrap()).unwrap();
    let outcome = AuditOutcome::Rejected(state::Reason::StoreNotEmpty { store: "web".parse().unwrap() }.into());
    let mut entry = line(&AuditEntry { outcome, ..AuditEntry::decode(&stored).unwrap() }.encode());
    change(&mut entry);
    Export::new(vec![entry], None)
}

#[test]
fn reworded_rejection_message_passes_verification_with_a_notice() {
    let check = |change| {
        let checked = export_rejection(change).check(Checker::new(None, Vec::new())).unwrap();
        (checked.faults.len(), checked.not_checked.iter().any(|text| text.starts_with("the message of entries 1:")))
    };

    assert_eq!(check(|_| {}), (0, false));
    assert_eq!(check(|line| line.message = Some("other words".into())), (0, true));
    assert_eq!(
        check(|line| (line.reason, line.arguments) = Default::default()),
        (0, false),
        "as an older build exports it"
    );

    assert_eq!(check(|line| line.reason = Some("store_in_use".into())), (1, false));
    assert_eq!(check(|line| drop(line.arguments.insert("store".into(), "db".into()))), (1, false));
    assert_eq!(check(|line| line.reason = None), (1, false), "arguments without a reason");
}
