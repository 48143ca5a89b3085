//! Runs `backup save`, and reports when a new backup is due. The file gets its final name only once the backup is
//! complete.

use std::path::Path;

use cli_core::{Failure, SavedBackup, Session, choose_backup_destination};
use display::{format_position, time_or_none};
use serde::Serialize;
use wire::v1::{self, save_backup_reply::Part};

pub(super) async fn save(session: &Session, path: &Path, force: bool) -> Result<(), Failure> {
    let destination = choose_backup_destination(path, force)?;
    let client = session.control()?;

    // Open the destination before calling the server. Opening a named pipe blocks until it has a reader, and the call
    // could time out in the meantime.
    let mut file = destination.open()?;
    let mut parts = client.save_backup_to_confirm().await?;
    let bar = session.out.show_progress(|| {
        let style =
            indicatif::ProgressStyle::with_template("{msg} {bar:30} {bytes} of about {total_bytes}, {bytes_per_sec}");
        let bar = indicatif::ProgressBar::no_length().with_message("saving");
        style.map_or(bar.clone(), |style| bar.with_style(style))
    });

    let mut begin = None;
    let mut end = None;
    let mut bytes = 0;
    while let Some(part) = parts.next().await? {
        match part {
            Part::Begin(part) => {
                bar.set_length(part.bytes_about);
                begin = Some(part);
            }
            Part::Data(data) => {
                // A blocking write is fine here, because the command has nothing else to do.
                file.write(&data)?;
                bytes += data.len() as u64;
                bar.set_position(bytes);
            }
            Part::End(part) => end = Some(part),
        }
    }
    bar.finish_and_clear();

    let (Some(begin), Some(end)) = (begin, end) else {
        return Err(Failure::failed("the backup stream is incomplete: try again"));
    };
    if bytes != end.bytes {
        return Err(Failure::failed(format!("received {bytes} bytes, but the server sent {}: try again", end.bytes)));
    }
    file.finish()?;

    // A failed confirmation is only a warning, because the file is still valid.
    if let Err(error) = client.confirm_backup(v1::ConfirmBackupRequest { index: end.index }).await {
        session.out.warn(&format!("the backup was saved, but may not appear in `cinnabar status`: {error}"));
    }

    let saved = SavedBackup {
        file: path.display().to_string(),
        cluster: begin.cluster_id,
        position: format_position(begin.position),
        records: begin.records,
        bytes,
        signers: begin.first_signer_set,
        log_end: None,
    };
    saved.print(session.out, &destination)
}

/// The state of the latest backup, as shown by `status`.
#[derive(Serialize)]
pub(super) struct BackupsReport {
    saved: Option<String>,
    scheduled: bool,
    overdue: bool,
    outdated: bool,
}

impl From<v1::ArchiveStatus> for BackupsReport {
    fn from(status: v1::ArchiveStatus) -> Self {
        Self {
            saved: time_or_none(status.saved_ms),
            scheduled: status.every_ms != 0,
            overdue: status.overdue,
            outdated: status.outdated,
        }
    }
}

impl BackupsReport {
    pub(super) fn describe(&self) -> String {
        let advice = if self.scheduled { "see the leader's log" } else { "run `cinnabar backup save FILE`" };
        match &self.saved {
            None if self.scheduled => format!("NONE recorded on this node: {advice}"),
            None => format!("NONE: set `backups.every`, or {advice}"),
            Some(saved) if self.overdue => format!("{saved}, TOO OLD: {advice}"),
            Some(saved) if self.outdated => format!("{saved}, OUTDATED: {advice}"),
            Some(saved) => saved.clone(),
        }
    }
}

/// Recommends a new backup after a change that a restore would undo, unless backups are scheduled.
pub(super) async fn advise_backup(session: &Session, client: &client::Client, reason: &str) {
    // Ignore an error: the command has already succeeded, and at worst the advice is unnecessary.
    let backups = client.status(v1::ShowStatusRequest {}).await.ok().and_then(|status| status.archives);
    if backups.is_none_or(|backups| backups.every_ms == 0) {
        session.out.say(&format!("save a new backup now, because {reason}: `cinnabar backup save FILE`"));
    }
}

/// Says how long backups still hold what was just destroyed.
pub(super) async fn explain_retention(session: &Session, client: &client::Client) {
    let backups = client.status(v1::ShowStatusRequest {}).await.ok().and_then(|status| status.archives);
    let kept = backups.map(|backups| std::time::Duration::from_millis(backups.kept_ms)).filter(|kept| !kept.is_zero());
    session.out.say(&match kept {
        Some(kept) => format!(
            "scheduled backups keep the value for up to {}, and other copies until you delete them",
            types::roughly(kept)
        ),
        None => "earlier backups keep the value until you delete them".to_owned(),
    });
}
