//! Runs `snapshot save`. A file gets its final name only when the archive is complete.

use std::{
    io::{self, IsTerminal},
    path::Path,
};

use serde::Serialize;
use wire::v1::save_snapshot_reply::Part;

use super::Session;
use crate::{Destination, Failure, words::format_position};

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
    let destination = Destination::choose(path, Some(force))?;
    if destination.is_stdout() && io::stdout().is_terminal() {
        return Err(Failure::usage("an archive is not text, so it is not written to a terminal: redirect stdout, or name a file"));
    }
    let client = session.control()?;
    // Open this first. A named pipe may wait for its reader longer than the server waits for this command.
    let mut file = destination.open()?;
    let mut parts = client.save_snapshot().await?;
    let bar = session.out.show_progress(|| {
        let style = indicatif::ProgressStyle::with_template("{msg} {bar:30} {bytes} of about {total_bytes}, {bytes_per_sec}");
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
                // The command has nothing else to do, so a slow reader may block it.
                file.write(&data)?;
                bytes += data.len() as u64;
                bar.set_position(bytes);
            }
            Part::End(part) => end = Some(part),
        }
    }
    bar.finish_and_clear();
    let (Some(begin), Some(end)) = (begin, end) else {
        return Err(Failure::failed("the server's stream lacks its beginning or its end: save it again"));
    };
    if bytes != end.bytes {
        return Err(Failure::failed(format!("received {bytes} bytes, but the server sent {}: save it again", end.bytes)));
    }
    file.finish()?;
    let saved = SnapshotRow {
        file: path.display().to_string(),
        cluster: begin.cluster_id,
        position: format_position(begin.position),
        records: begin.records,
        bytes,
        signers: begin.first_signer_set,
    };
    destination.choose_output(session.out).record(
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
    let shown = destination.name_for_advice();
    session.out.say(&format!("check it where it will be kept: cinnabar snapshot verify {shown} --recovery-key-file recovery.key"));
    Ok(())
}
