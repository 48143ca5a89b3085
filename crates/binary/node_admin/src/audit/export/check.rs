//! Checks each line of an export against its own stored bytes and against the neighbouring lines.

use std::collections::{BTreeMap, BTreeSet};

use audit_file::{AUDIT_EXPORT_FORMAT, AuditBegin, AuditEnd, AuditEntryLine, AuditLine};
use base64::{Engine, engine::general_purpose::STANDARD as BASE64};
use bytes::Bytes;
use consensus::{AuditCut, CutSignature, ExportFormat, audit_head_signing_bytes};
use serde_json::Value;
use state::AuditEntry;
use types::{ClusterId, Hash, LogIndex, NodeId, UnixMillis, escape_invisible, from_hex, to_hex};

use cli_core::Failure;

/// The maximum number of gaps in the sequence numbers to track. Gaps are tracked because a missing entry may appear
/// later in the file. It is then reported as moved instead of removed.
const GAPS_MAX: usize = 10_000;
/// How many faults are described. The rest are only counted.
const FAULTS_SHOWN: usize = 100;
const FIELD_BYTES_SHOWN: usize = 64;
/// The maximum size of the set that prevents duplicate fault reports. Once the set is full, an entry may be reported
/// twice.
const REPORTED_MAX: usize = 10_000;

/// The entry at which an audit log ends, or once ended.
#[derive(Clone, Copy)]
pub struct LogHead {
    pub sequence: u64,
    pub hash: Hash,
}

/// The result of a check.
pub struct Checked {
    pub begin: AuditBegin,
    pub entries: u64,
    pub first: u64,
    pub last: Option<LogHead>,
    pub signed_by: Option<String>,
    pub checked: Vec<String>,
    pub not_checked: Vec<String>,
    pub faults: Vec<String>,
    /// The number of faults omitted from `faults`.
    pub faults_more: u64,
}

/// The first few findings of one kind, and a count of the rest. A corrupt file may have millions.
#[derive(Default)]
struct Findings {
    shown: Vec<String>,
    more: u64,
}

impl Findings {
    fn push(&mut self, fault: String) {
        if self.shown.len() < FAULTS_SHOWN { self.shown.push(fault) } else { self.more += 1 }
    }
}

/// An entry's position in the hash chain.
#[derive(Clone, Copy)]
struct Link {
    sequence: u64,
    previous: Hash,
    hash: Hash,
}

/// Checks an export's lines in file order.
pub struct Checker {
    /// The sequence number and hash that the operator recorded earlier (`--head`).
    expected_head: Option<LogHead>,
    /// The only signer keys to trust. If empty, the keys in the file are used.
    pinned: Vec<(NodeId, [u8; 32])>,
    begin: Option<AuditBegin>,
    end: Option<AuditEnd>,
    lines: u64,
    entries: u64,
    /// The first entry of the file.
    first: Option<Link>,
    /// The entry with the highest number so far.
    last: Option<Link>,
    /// An entry whose `previous` field does not match its predecessor's hash. Either this entry or the predecessor was
    /// altered, so the report waits until the next entry shows which.
    broken: Option<Link>,
    /// The stored bytes of the last entry could not be decoded. Its hash is unknown, so the next entry cannot be
    /// checked against it.
    last_is_undecodable: bool,
    /// The inclusive ranges of sequence numbers missing so far, as first → last.
    gaps: BTreeMap<u64, u64>,
    /// The entries for which a fault was reported. A changed entry also breaks the chain, and must not be reported
    /// twice.
    reported: BTreeSet<u64>,
    actual_head_hash: Option<Hash>,
    faults: Findings,
    /// The sequence numbers of rejections whose message differs from this build's wording.
    reworded: Findings,
    /// The number of lines that lack the `changes` in their stored bytes.
    without_changes: u64,
    /// Whether the file's writer knew `changes` and `reason`, as its signature says.
    knows_all_fields: bool,
    /// Whether any line has `changes`.
    has_changes: bool,
    /// The number of rejections that lack the `reason` in their stored bytes.
    without_reason: u64,
    /// The fields that this build does not know, such as `target.approved_by`. No hash covers them.
    unknown_fields: BTreeSet<String>,
    /// The entry decoded from the most recent line. `take_entry` removes it.
    entry: Option<AuditEntry>,
}

impl Checker {
    pub fn new(expected_head: Option<LogHead>, pinned: Vec<(NodeId, [u8; 32])>) -> Self {
        Self {
            expected_head,
            pinned,
            begin: None,
            end: None,
            lines: 0,
            entries: 0,
            first: None,
            last: None,
            broken: None,
            last_is_undecodable: false,
            gaps: BTreeMap::new(),
            reported: BTreeSet::new(),
            actual_head_hash: None,
            faults: Findings::default(),
            reworded: Findings::default(),
            without_changes: 0,
            knows_all_fields: false,
            has_changes: false,
            without_reason: 0,
            unknown_fields: BTreeSet::new(),
            entry: None,
        }
    }

    /// Returns the entry of the last line, if it had one.
    pub(super) const fn take_entry(&mut self) -> Option<AuditEntry> {
        self.entry.take()
    }

    fn report(&mut self, text: impl Into<String>) {
        let line = self.lines;
        self.faults.push(format!("line {line}: {}", text.into()));
    }

    fn report_once(&mut self, sequence: u64, text: impl Into<String>) {
        if self.reported.insert(sequence) {
            self.report(text);
        }
        if self.reported.len() > REPORTED_MAX {
            self.reported.pop_first();
        }
    }

    /// Checks the next line.
    pub fn check_line(&mut self, line: &[u8]) -> Result<(), Failure> {
        self.lines += 1;
        let parsed: Result<AuditLine, _> = serde_json::from_slice(line);
        if let Ok(parsed) = &parsed {
            self.note_unknown_fields(line, parsed);
        }

        match parsed {
            Ok(AuditLine::Begin(begin)) if self.lines == 1 => {
                if begin.format != AUDIT_EXPORT_FORMAT {
                    return Err(Failure::usage(format!(
                        "the file has format {}, but this version of cinnabar reads {AUDIT_EXPORT_FORMAT}: use \
                         the version that wrote it",
                        begin.format
                    )));
                }
                if !begin.whole {
                    return Err(Failure::usage(
                        "this file cannot be verified, because a filter or missing permissions excluded some \
                         entries. Export the whole log with the role auditor for the cluster",
                    ));
                }
                self.begin = Some(begin);
            }
            _ if self.begin.is_none() => {
                return Err(Failure::usage(
                    "this is not a file from `cinnabar audit export`: its first line cannot be parsed",
                ));
            }
            Ok(AuditLine::Entry(entry)) => self.check_entry(entry),
            Ok(AuditLine::End(end)) if self.end.is_none() => self.end = Some(end),
            Ok(AuditLine::Begin(_) | AuditLine::End(_)) => {
                self.report("the export has a second opening or closing line")
            }
            Err(_) => self.report("this line cannot be parsed: it was changed or truncated"),
        }

        Ok(())
    }

    fn note_unknown_fields(&mut self, line: &[u8], parsed: &AuditLine) {
        // An untouched line is exactly what this build would write.
        if serde_json::to_vec(parsed).is_ok_and(|written| written == line) {
            return;
        }
        if let (Ok(found), Ok(known)) = (serde_json::from_slice(line), serde_json::to_value(parsed)) {
            collect_unknown_fields("", &found, &known, &mut self.unknown_fields);
        }
    }

    fn check_entry(&mut self, line: AuditEntryLine) {
        self.entries += 1;
        let sequence = line.sequence;
        if self.end.is_some() {
            self.report(format!("entry {sequence} comes after the export's closing line"));
        }

        let stored = line.stored.as_ref().and_then(|text| BASE64.decode(text).ok()).map(Bytes::from);
        let read = stored.and_then(|stored| Some((AuditEntry::decode(&stored).ok()?, stored)));
        let Some((entry, stored)) = read else {
            self.report_once(sequence, format!("entry {sequence} was changed: its stored bytes cannot be decoded"));
            if let Some(last) = self.last.filter(|last| last.sequence + 1 == sequence) {
                self.report_broken_entry(None);
                self.last = Some(Link { sequence, ..last });
                self.last_is_undecodable = true;
            }
            return;
        };

        let expected = control::exported_audit_entry(&stored).ok().map(AuditEntryLine::from);
        let link = Link { sequence: entry.sequence, previous: entry.previous, hash: AuditEntry::hash_of(&stored) };
        if entry.sequence != sequence {
            self.report_once(
                sequence,
                format!("entry {sequence} was changed: its stored bytes belong to entry {}", entry.sequence),
            );
        } else if !expected.is_some_and(|expected| self.compare_fields(expected, line)) {
            self.report_once(
                sequence,
                format!("entry {sequence} was changed: its readable fields do not match its stored bytes"),
            );
        }

        self.check_link(link);
        self.entry = Some(entry);
    }

    /// Returns whether a line's readable fields match its stored bytes. The hash does not cover the wording of a
    /// reason, which may vary between builds, so different wording is noted in the report but is not a fault.
    fn compare_fields(&mut self, mut expected: AuditEntryLine, mut line: AuditEntryLine) -> bool {
        // An older CLI drops the changes, because it does not know the field. The report says so.
        self.has_changes |= !line.changes.is_empty();
        if line.changes.is_empty() && !expected.changes.is_empty() {
            self.without_changes += 1;
            expected.changes.clear();
            expected.changes_left_out = 0;
        }

        if expected.reason.is_none() {
            return line == expected;
        }

        if line.message.take() != expected.message.take() {
            self.reworded.push(line.sequence.to_string());
        }
        // Older builds export neither the reason nor its arguments.
        if line.reason.is_none() {
            self.without_reason += 1;
            (expected.reason, expected.arguments) = Default::default();
        }

        line == expected
    }

    /// Checks the entry's position in the hash chain.
    fn check_link(&mut self, link: Link) {
        let Link { sequence, previous, hash } = link;
        if self.expected_head.is_some_and(|expected| expected.sequence == sequence) {
            self.actual_head_hash = Some(hash);
        }

        let Some(last) = self.last else {
            self.first = Some(link);
            self.last = Some(link);
            return self.check_first_link(link);
        };

        if sequence <= last.sequence {
            match self.take_gap(sequence) {
                true => self.report(format!("entry {sequence} was moved: it comes after entry {}", last.sequence)),
                false => self.report(format!("entry {sequence} appears again: it was duplicated or inserted")),
            }
            return;
        }

        let last_is_undecodable = std::mem::take(&mut self.last_is_undecodable);
        if sequence > last.sequence + 1 {
            if self.gaps.len() < GAPS_MAX {
                self.gaps.insert(last.sequence + 1, sequence - 1);
            } else {
                self.report(format!("entries {} to {} are missing", last.sequence + 1, sequence - 1));
            }
            self.report_broken_entry(None);
        } else if last_is_undecodable || previous == last.hash {
            self.report_broken_entry(Some(true));
        } else {
            // This entry does not link to its predecessor. If the predecessor's own link was broken too, the
            // predecessor was altered. Otherwise, the next entry will show which of the two was altered.
            let previous_was_broken = self.report_broken_entry(Some(false));
            if !previous_was_broken {
                self.broken = Some(link);
            }
        }

        self.last = Some(link);
    }

    /// Reports the broken link in `self.broken`, and returns whether there was one. `next_links` is whether the entry
    /// after the broken one links correctly, or `None` if that is unknown.
    fn report_broken_entry(&mut self, next_links: Option<bool>) -> bool {
        let Some(Link { sequence, .. }) = self.broken.take() else { return false };

        match next_links {
            // The following entry links to the broken entry, so the change was in the broken entry's predecessor.
            Some(true) => self.report_once(
                sequence - 1,
                format!("entry {} was changed: entry {sequence} does not link to it", sequence - 1),
            ),
            Some(false) => self.report_once(
                sequence,
                format!("entry {sequence} was changed: the hash chain breaks before and after it"),
            ),
            None => self.report_once(
                sequence,
                format!("entry {sequence} does not link to entry {}: one of them was changed", sequence - 1),
            ),
        }
        true
    }

    /// Removes `sequence` from the ranges of missing entries. Returns whether it was in one of them.
    fn take_gap(&mut self, sequence: u64) -> bool {
        let Some((&from, &to)) = self.gaps.range(..=sequence).next_back().filter(|(_, to)| **to >= sequence) else {
            return false;
        };

        self.gaps.remove(&from);
        if from < sequence {
            self.gaps.insert(from, sequence - 1);
        }
        if sequence < to {
            self.gaps.insert(sequence + 1, to);
        }
        true
    }

    /// Checks the first entry against the opening line, which records where the log begins.
    fn check_first_link(&mut self, link: Link) {
        let Some(begin) = &self.begin else { return };
        let Link { sequence, previous, .. } = link;
        let held = begin.held_from;

        match &begin.cut {
            Some(cut) if cut.sequence + 1 == sequence && cut.hash != previous.to_string() => {
                self.report_once(
                    sequence,
                    format!(
                        "entry {sequence} or the truncation record before it was changed: their hashes do not match"
                    ),
                );
            }
            _ if sequence == 1 && previous != Hash::ZERO => {
                self.report_once(1, "entry 1 was changed: it links to an earlier entry, but it is the first");
            }
            _ => {}
        }

        if sequence > held && held > 0 {
            self.gaps.insert(held, sequence - 1);
        }
    }

    /// Finishes the check after the last line.
    pub fn end(mut self) -> Result<Checked, Failure> {
        let Some(begin) = self.begin.take() else {
            return Err(Failure::usage("the file is empty: `cinnabar audit export` writes at least two lines"));
        };

        self.report_broken_entry(None);
        for (from, to) in std::mem::take(&mut self.gaps) {
            self.faults.push(match from == to {
                true => format!("entry {from} is missing: it was removed, or lost to corruption"),
                false => format!("entries {from} to {to} are missing: they were removed, or lost to corruption"),
            });
        }

        let mut checked = vec!["each entry against its stored bytes".to_owned(), "the hash chain".to_owned()];
        let mut not_checked = Vec::new();
        if !self.reworded.shown.is_empty() {
            let more = if self.reworded.more > 0 { format!(" and {} more", self.reworded.more) } else { String::new() };
            not_checked.push(format!(
                "the message of entries {}{more}: it differs from this build's wording, and the hash covers only \
                 the reason and its arguments",
                self.reworded.shown.join(", ")
            ));
        }

        let last = self.last.map(|last| LogHead { sequence: last.sequence, hash: last.hash });
        let reached = last.map_or(0, |last| last.sequence);
        self.check_expected_head(reached, &mut checked, &mut not_checked);
        let signed_by = match self.end.take() {
            None => {
                self.faults
                    .push(format!("the file is truncated: it ends after entry {reached}, without its closing line"));
                None
            }
            Some(end) => self.check_end(&begin, &end, last, &mut checked, &mut not_checked),
        };
        self.report_missing_and_unknown_fields(&mut not_checked);
        self.check_cut(&begin, &mut checked, &mut not_checked);

        let first = self.first.map_or(0, |first| first.sequence);
        let Findings { shown: faults, more: faults_more } = self.faults;
        Ok(Checked { begin, entries: self.entries, first, last, signed_by, checked, not_checked, faults, faults_more })
    }

    fn report_missing_and_unknown_fields(&mut self, not_checked: &mut Vec<String>) {
        if self.without_changes > 0 && (self.has_changes || self.knows_all_fields) {
            self.faults.push(format!("the `changes` of {} entries were removed", self.without_changes));
        } else if self.without_changes > 0 {
            not_checked.push(describe_missing_field("changes", self.without_changes));
        }
        if self.without_reason > 0 && self.knows_all_fields {
            self.faults.push(format!("the `reason` of {} entries was removed", self.without_reason));
        } else if self.without_reason > 0 {
            not_checked.push(describe_missing_field("reason", self.without_reason));
        }

        if !self.unknown_fields.is_empty() {
            let names: Vec<_> =
                self.unknown_fields.iter().map(|name| format!("`{}`", escape_invisible(name))).collect();
            let more = if names.len() == FAULTS_SHOWN { " and maybe more" } else { "" };
            not_checked.push(format!(
                "the fields {}{more}, which no hash covers: a newer cinnabar wrote this file, or they were added",
                names.join(", ")
            ));
        }
    }

    fn check_expected_head(&mut self, reached: u64, checked: &mut Vec<String>, not_checked: &mut Vec<String>) {
        let Some(LogHead { sequence, hash }) = self.expected_head else {
            not_checked.push("the end of the log against a head that you recorded earlier (--head)".to_owned());
            return;
        };

        match self.actual_head_hash {
            Some(seen) if seen == hash => checked.push(format!("entry {sequence} matches --head")),
            Some(_) => self.faults.push(format!("entry {sequence} does not match --head: this is a different log")),
            None if sequence > reached => {
                self.faults.push(format!(
                    "entries {} to {sequence} are missing at the end: the log was truncated",
                    reached + 1
                ));
            }
            None => {
                self.faults.push(format!("entry {sequence} (from --head) is not in the file"));
            }
        }
    }

    /// Verifies a node's signature. If it is valid, returns the node and its key as text.
    fn verify_signature(&self, begin: &AuditBegin, node: NodeId, bytes: &[u8], signature: &[u8; 64]) -> Option<String> {
        let from_file =
            begin.signers.iter().filter_map(|signer| Some((NodeId::new(signer.node), from_hex(&signer.key)?)));
        let keys: Vec<(NodeId, [u8; 32])> =
            if self.pinned.is_empty() { from_file.collect() } else { self.pinned.clone() };

        let (_, key) =
            keys.into_iter().find(|(owner, key)| *owner == node && feed::is_valid_signature(key, bytes, signature))?;
        Some(format!("{node}:{}", to_hex(&key)))
    }

    fn check_end(
        &mut self,
        begin: &AuditBegin,
        end: &AuditEnd,
        last: Option<LogHead>,
        checked: &mut Vec<String>,
        not_checked: &mut Vec<String>,
    ) -> Option<String> {
        let last = last.unwrap_or(LogHead { sequence: 0, hash: Hash::ZERO });
        if end.sequence > last.sequence {
            self.faults.push(format!(
                "entries {} to {} are missing at the end: they were removed, or lost to corruption",
                last.sequence + 1,
                end.sequence
            ));
        } else if (end.sequence, end.hash.as_str()) != (last.sequence, last.hash.to_string().as_str()) {
            self.faults.push(format!(
                "the last entry, {}, does not match the closing line: it was changed or inserted",
                last.sequence
            ));
        }

        if end.entries != self.entries && self.faults.shown.is_empty() {
            self.faults.push(format!("the closing line counts {} entries instead of {}", end.entries, self.entries));
        }

        let (Ok(cluster), Some(signature)) = (begin.cluster.parse::<ClusterId>(), from_hex::<[u8; 64]>(&end.signature))
        else {
            self.faults.push("the signature in the closing line cannot be parsed".to_owned());
            return None;
        };

        let first = self.first.map_or((0, Hash::ZERO), |first| (first.sequence, first.previous));
        let node = NodeId::new(begin.node);
        let claimed_head = (end.sequence, end.hash.parse().unwrap_or(Hash::ZERO));
        let verify = |format| {
            let bytes = audit_head_signing_bytes(format, cluster, node, first, claimed_head);
            self.verify_signature(begin, node, &bytes, &signature)
        };
        let newer = verify(ExportFormat::V2);
        let older = verify(ExportFormat::V1);
        self.knows_all_fields = newer.is_some();
        let signed_by = newer.or(older);
        match &signed_by {
            None => self.faults.push(format!("the range of entries does not have a valid signature from node {node}")),
            Some(_) => checked.push(format!("the range of entries is signed by node {node}")),
        }

        if self.pinned.is_empty() {
            not_checked.push(
                "whether the signer's key belongs to the cluster: the key comes from the file itself (--signer)"
                    .to_owned(),
            );
        }
        signed_by
    }

    fn check_cut(&mut self, begin: &AuditBegin, checked: &mut Vec<String>, not_checked: &mut Vec<String>) {
        let first = self.first.map_or(0, |first| first.sequence);
        let Some(cut) = &begin.cut else {
            if first > 1 {
                not_checked.push(format!(
                    "entries before {first}: the node became a member later, or the export was limited by time"
                ));
            }
            return;
        };

        let signature =
            from_hex(&cut.signature).map(|signature| CutSignature { node: NodeId::new(cut.node), signature });
        let (Ok(hash), Ok(cluster)) = (cut.hash.parse(), begin.cluster.parse::<ClusterId>()) else {
            return self.faults.push("the truncation record cannot be parsed: it was changed".to_owned());
        };
        let record = AuditCut {
            sequence: cut.sequence,
            hash,
            index: LogIndex::new(cut.index),
            time: UnixMillis::new(cut.time_ms),
            signature,
        };

        match record
            .verify(cluster, |node, bytes, signature| self.verify_signature(begin, node, bytes, signature).is_some())
        {
            Ok(()) => {
                checked.push(format!("the truncation record at entry {} is signed by node {}", cut.sequence, cut.node))
            }
            Err(fault) => self.faults.push(fault.to_string()),
        }
    }
}

fn describe_missing_field(field: &str, entries: u64) -> String {
    format!(
        "the `{field}` of {entries} entries, which are only in their stored bytes: an older cinnabar wrote this file, \
         or they were removed"
    )
}

/// Adds the paths of the fields that `found` has and `known` lacks.
fn collect_unknown_fields(path: &str, found: &Value, known: &Value, unknown: &mut BTreeSet<String>) {
    match (found, known) {
        (Value::Object(found), Value::Object(known)) => {
            for (name, value) in found {
                let path = format!("{path}{}", &name[..name.floor_char_boundary(FIELD_BYTES_SHOWN)]);
                match known.get(name) {
                    Some(known) => collect_unknown_fields(&format!("{path}."), value, known, unknown),
                    None if unknown.len() < FAULTS_SHOWN => drop(unknown.insert(path)),
                    None => {}
                }
            }
        }
        (Value::Array(found), Value::Array(known)) => {
            for (found, known) in found.iter().zip(known) {
                collect_unknown_fields(path, found, known, unknown);
            }
        }
        _ => {}
    }
}
