//! These tests change exported files, and expect the check to name each change.

use audit_file::{AUDIT_EXPORT_FORMAT, AuditBegin, AuditCutLine, AuditEnd, AuditEntryLine, AuditLine, AuditSignerLine};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use cli_core::Failure;
use consensus::{AuditCut, audit_head_signing_bytes};
use feed::SigningKey;
use runtime::OsEntropy;
use state::{AuditEntry, AuditOutcome, AuditPrincipal, CommandKind, Origin};
use types::{ClusterId, Hash, LogIndex, NodeId, Position, UnixMillis};

use super::check::{Checked, Checker};

const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);
const NODE: NodeId = NodeId::new(7);

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn line(stored: &Bytes) -> AuditEntryLine {
    control::exported_audit_entry(stored).unwrap().into()
}

/// Makes a chain of entries with these numbers. The first one continues the hash `previous`.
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
        };
        let stored = entry.encode();
        previous = AuditEntry::hash_of(&stored);
        line(&stored)
    };
    (from..=to).map(entry).collect()
}

/// Makes an entry with another action. Everything in the entry itself is consistent, including its own hash.
fn changed(entry: &AuditEntryLine) -> AuditEntryLine {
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

    /// Expects exactly one fault, with this text in it. Faults about the last line and its signature do not count.
    #[track_caller]
    fn names(&self, what: &str) {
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
fn export_that_nobody_touched_is_whole_and_the_noted_head_is_found_in_it() {
    let export = export();
    let noted = (15, export.entries[14].hash.parse().unwrap());
    let pinned = vec![(NODE, export.key.public())];
    let checked = export.check(Checker::new(Some(noted), pinned)).unwrap();
    assert_eq!((checked.faults, checked.not_checked), (vec![], vec![]));
    assert_eq!((checked.entries, checked.first, checked.last.unwrap().0), (20, 1, 20));
}

#[test]
fn entries_that_were_removed_changed_moved_or_doubled_are_named() {
    let at = |change: fn(&mut Vec<AuditEntryLine>)| {
        let mut export = export();
        change(&mut export.entries);
        export
    };
    at(|entries| drop(entries.remove(7))).names("entry 8 is missing: it was removed");
    at(|entries| drop(entries.drain(7..10))).names("entries 8 to 10 are missing");
    at(|entries| drop(entries.remove(0))).names("entry 1 is missing: it was removed");
    at(|entries| entries.truncate(17)).names("entries 18 to 20 are missing at the end");
    at(|entries| entries.insert(9, entries[4].clone())).names("entry 5 appears again");
    at(|entries| entries.swap(4, 9)).faults().iter().for_each(|fault| assert!(fault.contains("was moved"), "{fault}"));
    assert!(!at(|entries| entries.swap(4, 9)).faults().is_empty());
    let moved = at(|entries| {
        let entry = entries.remove(3);
        entries.insert(12, entry);
    });
    moved.names("entry 4 was moved: it comes after entry 13");
    // Change the readable part, the stored bytes, or both together with the entry's own hash.
    at(|entries| entries[5].action = "delete-store".into()).names("entry 6 was changed: its readable fields");
    at(|entries| entries[5].hash = "0".repeat(64)).names("entry 6 was changed");
    at(|entries| entries[5].stored = Some("AAAA".into()))
        .names("entry 6 was changed: its stored bytes cannot be decoded");
    at(|entries| entries[5] = changed(&entries[5])).names("entry 6 was changed: entry 7 does not link to it");
    at(|entries| entries[18] = changed(&entries[18]))
        .names("entry 20 does not link to entry 19: one of them was changed");
    let last = at(|entries| entries[19] = changed(&entries[19])).faults();
    assert!(last.iter().any(|fault| fault.contains("the last entry, 20, does not match the closing line")), "{last:?}");
}

#[test]
fn log_that_was_cut_short_or_made_anew_is_found_by_what_was_noted_elsewhere() {
    let whole = export();
    let noted = (18, whole.entries[17].hash.parse().unwrap());
    // Somebody with the node's key cuts the log short, or writes it anew. Only the noted head reveals this.
    let mut short = export();
    short.entries.truncate(10);
    short.sign();
    assert!(short.faults().is_empty());
    let faults = short.check(Checker::new(Some(noted), Vec::new())).unwrap().faults;
    assert!(faults.len() == 1 && faults[0].contains("entries 11 to 18 are missing at the end"), "{faults:?}");
    let mut anew = export();
    anew.entries = chain(1, 4, Hash::ZERO);
    let fifth = changed(&chain(1, 5, Hash::ZERO)[4]);
    let rest = chain(6, 20, fifth.hash.parse().unwrap());
    anew.entries.extend([fifth].into_iter().chain(rest));
    anew.sign();
    assert!(anew.faults().is_empty());
    let faults = anew.check(Checker::new(Some(noted), Vec::new())).unwrap().faults;
    assert!(faults.len() == 1 && faults[0].contains("entry 18 does not match --head"), "{faults:?}");
    // Somebody without the node's key is found out if the operator knows the key from elsewhere.
    let pinned = vec![(NODE, whole.key.public())];
    let faults = anew.check(Checker::new(None, pinned)).unwrap().faults;
    assert!(faults.len() == 1 && faults[0].contains("does not have a valid signature from node 7"), "{faults:?}");
    let cut_off = Export { end: None, ..export() }.faults();
    assert!(cut_off.len() == 1 && cut_off[0].contains("is truncated"), "{cut_off:?}");
}

#[test]
fn log_that_was_cut_for_its_age_goes_on_from_the_signed_record() {
    let before = chain(1, 8, Hash::ZERO);
    let hash: Hash = before[7].hash.parse().unwrap();
    let cut = AuditCut { sequence: 8, hash, index: LogIndex::new(108), time: UnixMillis::new(5), signature: None };
    let mut export = Export::new(chain(9, 20, hash), Some(cut));
    let checked = export.check(Checker::new(None, vec![(NODE, export.key.public())])).unwrap();
    assert!(
        checked.faults.is_empty()
            && checked.checked.iter().any(|done| done.contains("truncation record at entry 8 is signed by node 7"))
    );
    // Remove one more entry than the record of the cut says, and then change the record to match.
    export.entries.remove(0);
    assert!(export.faults().iter().any(|fault| fault.contains("entry 9 is missing")));
    export.begin.held_from = 10;
    let record = export.begin.cut.as_mut().unwrap();
    (record.sequence, record.hash) = (9, export.entries[0].previous.clone());
    assert!(
        export
            .faults()
            .iter()
            .any(|fault| fault.contains("up to 9 were removed, but the truncation record has no valid signature"))
    );
    assert!(export.faults().iter().any(|fault| fault.contains("the range of entries does not have a valid signature")));
}

#[test]
fn file_that_is_no_whole_export_is_rejected_as_such() {
    let part = Export { begin: AuditBegin { whole: false, ..export().begin }, ..export() };
    assert_eq!(part.check(Checker::new(None, Vec::new())).err().unwrap().code(), 2);
    let newer = Export { begin: AuditBegin { format: 2, ..export().begin }, ..export() };
    assert_eq!(newer.check(Checker::new(None, Vec::new())).err().unwrap().code(), 2);
    for text in ["", "nonsense", "{}"] {
        assert_eq!(
            super::check_lines(text.as_bytes(), Checker::new(None, Vec::new()), "a test", drop).err().unwrap().code(),
            2
        );
    }
}

#[test]
fn faults_beyond_the_first_are_counted_and_not_kept() {
    let mut export = export();
    let double = export.entries[0].clone();
    export.entries.extend(std::iter::repeat_n(double, 250));
    let checked = export.check(Checker::new(None, Vec::new())).unwrap();
    assert_eq!((checked.faults.len(), checked.faults_more), (100, 150));
}

/// Makes an export of one rejection, and lets `change` edit its line.
fn export_rejection(change: fn(&mut AuditEntryLine)) -> Export {
    let stored = BASE64.decode(chain(1, 1, Hash::ZERO)[0].stored.as_ref().unwrap()).unwrap();
    let outcome = AuditOutcome::Rejected(state::Reason::StoreNotEmpty { store: "web".parse().unwrap() }.into());
    let mut entry = line(&AuditEntry { outcome, ..AuditEntry::decode(&stored).unwrap() }.encode());
    change(&mut entry);
    Export::new(vec![entry], None)
}

#[test]
fn rejection_in_other_words_is_reported_but_only_another_reason_or_argument_is_a_fault() {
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
