//! Runs `snapshot save`. The archive gets its final name only when it is complete.

use std::path::Path;

use disk::PendingFile;
use serde::Serialize;
use wire::v1::save_snapshot_reply::Part;

use super::Session;
use crate::{Failure, words::format_position};

#[derive(Serialize)]
struct SnapshotRow {
    file: String,
    cluster: String,
    position: String,
    records: u64,
    bytes: u64,
    signers: String,
}

pub(super) async fn save(session: &Session, path: &Path, force: bool) -> Result<(), Failure> {
    let shown = path.display();
    if !force && path.exists() {
        return Err(Failure::usage(format!("{shown} already exists: name another file, or replace it with --force")));
    }
    let local = |what: &str, error: std::io::Error| Failure::failed(format!("cannot {what} {shown}: {error}; no file was kept"));
    let mut parts = session.control()?.save_snapshot().await?;
    let mut file = disk::start_file(path).map_err(|error| local("create", error))?;
    let bar = session.out.show_progress(|| {
        let style = indicatif::ProgressStyle::with_template("{msg} {bar:30} {bytes} of about {total_bytes}, {bytes_per_sec}");
        let bar = indicatif::ProgressBar::no_length().with_message("saving");
        style.map_or(bar.clone(), |style| bar.with_style(style))
    });
    let mut begin = None;
    let mut end = None;
    while let Some(part) = parts.next().await? {
        match part {
            Part::Begin(part) => {
                bar.set_length(part.bytes_about);
                begin = Some(part);
            }
            Part::Data(bytes) => {
                // These short writes go into the page cache, so they need no thread of their own.
                file.write(&bytes).map_err(|error| local("write", error))?;
                bar.set_position(file.written());
            }
            Part::End(part) => end = Some(part),
        }
    }
    bar.finish_and_clear();
    let (Some(begin), Some(end)) = (begin, end) else {
        return Err(Failure::failed("the server's stream lacks its beginning or its end; nothing was saved"));
    };
    let bytes = file.written();
    if bytes != end.bytes {
        return Err(Failure::failed(format!("received {bytes} bytes, but the server sent {}; nothing was saved", end.bytes)));
    }
    finish_file(file, &shown.to_string()).await?;
    let saved = SnapshotRow {
        file: shown.to_string(),
        cluster: begin.cluster_id,
        position: format_position(begin.position),
        records: begin.records,
        bytes,
        signers: begin.first_signer_set,
    };
    session.out.record(
        &saved,
        &[
            ("file", saved.file.clone()),
            ("cluster", saved.cluster.clone()),
            ("position", saved.position.clone()),
            ("records", saved.records.to_string()),
            ("bytes", saved.bytes.to_string()),
            ("signers", saved.signers.clone()),
        ],
    )?;
    session.out.say(&format!("check it where it will be kept: cinnabar snapshot verify {shown} --recovery-key-file recovery.key"));
    Ok(())
}

/// Syncs the file and gives it its final name.
pub(super) async fn finish_file(file: PendingFile, name: &str) -> Result<(), Failure> {
    let finished = tokio::task::spawn_blocking(|| file.finish())
        .await
        .map_err(|_| Failure::failed("the thread that writes the file stopped unexpectedly"))?;
    finished.map_err(|error| Failure::failed(format!("cannot finish {name}: {error}; no file was kept")))
}
