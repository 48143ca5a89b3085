//! Runs `audit export --from-data`, which writes the audit log of a stopped node. The file is signed, and can be
//! verified like any other.

use std::{ops::Range, path::Path};

use audit_file::{AUDIT_EXPORT_FORMAT, AuditBegin, AuditCutLine, AuditEnd, AuditLine, AuditSignerLine};
use cli_core::{AuditExport, Destination, Failure, Global, Output, failed};
use consensus::{AuditCut, AuditLog, ExportFormat, audit_head_signing_bytes};
use restore::stopped::visit_audit_entries;
use state::AuditEntry;
use types::{Hash, to_hex};

use crate::{failure::to_failure, stopped::StoppedNode};

pub(super) fn export(global: &Global, dir: &Path, arguments: &AuditExport) -> Result<(), Failure> {
    let out = Output::new(global);
    let times = arguments.filters.read_times()?;
    let destination = Destination::choose(arguments.file.as_deref().unwrap_or(Path::new("-")), Some(arguments.force))?;

    let stopped = StoppedNode::read(global, dir, &arguments.data)?;
    let log = stopped.open_audit_log()?;
    let run = find_last_run(out, &stopped, &log, &times)?;

    let (oldest, _) = log.bounds();
    let has_lost_start = log.is_lost(oldest) && log.read(oldest..run.start, 0).map_err(failed)?.is_empty();
    let held_from = if has_lost_start { oldest } else { run.start };

    let mut file = destination.open()?;
    let mut write = |line: AuditLine| file.write((serde_json::to_string(&line).map_err(failed)? + "\n").as_bytes());
    write(AuditLine::Begin(AuditBegin {
        format: AUDIT_EXPORT_FORMAT,
        cluster: stopped.cluster.to_string(),
        node: stopped.node.get(),
        node_name: stopped.name.to_string(),
        held_from: if arguments.filters.since.is_none() { held_from } else { 0 },
        whole: true,
        cut: log.cut().map(|cut| export_cut(&stopped, cut)),
        signers: stopped
            .signers
            .keys
            .iter()
            .map(|member| AuditSignerLine { node: member.node.get(), key: to_hex(&member.key) })
            .collect(),
    }))?;

    let mut entries = 0;
    let mut first = None;
    let mut last = (0, Hash::ZERO);
    visit_audit_entries(&stopped.salvaged, &log, run.clone(), to_failure, |entry, stored| {
        entries += 1;
        first.get_or_insert((entry.sequence, entry.previous));
        last = (entry.sequence, AuditEntry::hash_of(stored));
        write(AuditLine::Entry(control::exported_audit_entry(stored).map_err(failed)?.into()))
    })?;

    let head = stopped.salvaged.state.audit_head().map_err(failed)?;
    if last.0 < head.sequence && times.end == u64::MAX && log.is_lost(last.0 + 1) {
        last = (head.sequence, head.hash);
    }
    if !log.list_corrupt_dirs().is_empty() {
        out.warn("a part of this audit log is corrupt: `cinnabar audit verify` lists any entries that are lost");
    }

    let is_new = stopped.salvaged.state.signs_export_format().map_err(failed)?;
    let signature = stopped.key.sign_bytes(&audit_head_signing_bytes(
        if is_new { ExportFormat::V2 } else { ExportFormat::V1 },
        stopped.cluster,
        stopped.node,
        first.unwrap_or((0, Hash::ZERO)),
        last,
    ));
    let (sequence, hash) = last;
    write(AuditLine::End(AuditEnd { sequence, hash: hash.to_string(), signature: to_hex(&signature), entries }))?;
    file.finish()?;

    out.say(&format!("{entries} entries up to {sequence}, {hash}"));
    out.say(&format!(
        "verify it at its destination: cinnabar audit verify {} --head {sequence}:{hash}",
        destination.name_for_advice()
    ));
    stopped.warn_about_log_end(out);
    Ok(())
}

/// Returns the newest contiguous range of sequence numbers within `times`. A node that caught up from a snapshot lacks
/// some entries, and an export across that gap would look tampered with.
fn find_last_run(
    out: Output,
    stopped: &StoppedNode,
    log: &AuditLog,
    times: &Range<u64>,
) -> Result<Range<u64>, Failure> {
    let mut run = 0..0;
    let mut held = 0..0;
    visit_audit_entries(&stopped.salvaged, log, 1..u64::MAX, to_failure, |entry, _| {
        // A range is broken only by a missing sequence number. If cluster time was reset, the range may therefore
        // include entries whose time is outside `times`.
        let held_from = if entry.sequence == held.end || log.is_lost(held.end) { held.start } else { entry.sequence };
        held = held_from..entry.sequence + 1;
        if !times.contains(&entry.time.get()) {
            return Ok(());
        }

        if run.is_empty() || held.start > run.end {
            if !run.is_empty() {
                let from = run.end;
                let to = entry.sequence - 1;
                let time = runtime::date_in_millis(entry.time.get());
                out.warn(&format!(
                    "this node never received entries {from} to {to}. Export the earlier entries to another file \
                     with --before {time}"
                ));
            }
            run.start = entry.sequence;
        }
        run.end = entry.sequence + 1;
        Ok(())
    })?;

    Ok(run)
}

fn export_cut(stopped: &StoppedNode, cut: AuditCut) -> AuditCutLine {
    let cut = cut.with_current_signature(
        stopped.cluster,
        |bytes, signature| stopped.previous_keys.iter().any(|key| feed::is_valid_signature(key, bytes, signature)),
        |bytes| stopped.key.sign_bytes(bytes),
    );

    AuditCutLine {
        sequence: cut.sequence,
        hash: cut.hash.to_string(),
        index: cut.index.get(),
        time_ms: cut.time.get(),
        node: cut.signature.map_or(0, |signed| signed.node.get()),
        signature: cut.signature.map(|signed| to_hex(&signed.signature)).unwrap_or_default(),
    }
}
