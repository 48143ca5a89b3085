//! Runs `key rotate root`, and prints the section of `key status` about the root key.

use cli_core::{Failure, RotateRoot, Session};
use display::{format_time, time_or_none};
use serde::Serialize;
use wire::{ErrorKind, v1};

use super::keepers::KeepersReport;
use crate::commands::progress::{Progress, follow_job};

#[derive(Serialize)]
pub(super) struct RootReport {
    rotation: Option<String>,
    root_key_epochs: u32,
    root_key_retired: Option<String>,
    root_key_blockers: Vec<String>,
}

impl From<v1::RootStatus> for RootReport {
    fn from(root: v1::RootStatus) -> Self {
        Self {
            rotation: time_or_none(root.rotation_ms),
            root_key_epochs: root.root_key_epochs,
            root_key_retired: time_or_none(root.root_key_retired_ms),
            root_key_blockers: root.root_key_blockers,
        }
    }
}

impl RootReport {
    pub(super) fn list_fields(&self, keepers: &KeepersReport) -> Vec<(&'static str, String)> {
        let rotation = match (&self.rotation, keepers.lagging) {
            (None, _) => "none yet".to_owned(),
            (Some(began), 0) if keepers.failing > 0 => {
                format!("started {began}, but a keeper is failing: keep all root keys")
            }
            (Some(began), 0) => format!("started {began}, complete: unused root keys can be deleted"),
            (Some(began), lagging) => {
                format!("started {began}, done on {} of {} nodes", keepers.total.saturating_sub(lagging), keepers.total)
            }
        };

        let holders = keepers.list_root_key_holders().join(", ");
        let root_key = match (&self.root_key_retired, self.root_key_blockers.join(", and ")) {
            (Some(_), _) if holders.is_empty() => "not used".to_owned(),
            (Some(_), _) => {
                format!("no longer used: destroy it on {holders}, where it can still decrypt older log entries")
            }
            (None, _) if self.root_key_epochs == 0 => "not used".to_owned(),
            (None, blockers) if blockers.is_empty() => "in use; the leader is about to retire it".to_owned(),
            (None, blockers) => format!("in use, because {blockers}"),
        };

        vec![("keepers in use", keepers.describe_in_use()), ("root rotation", rotation), ("root key file", root_key)]
    }
}

/// The JSON output of `key rotate root`.
#[derive(Serialize)]
struct RotationReport {
    rotation: String,
    complete: bool,
    /// `None` if the command did not wait.
    keepers: Option<KeepersReport>,
}

pub(super) async fn rotate(session: &Session, arguments: RotateRoot) -> Result<(), Failure> {
    let out = session.out;
    let client = session.control()?;

    let began_ms = if arguments.resume {
        client.key_status(v1::KeyStatusRequest::default()).await?.root.unwrap_or_default().rotation_ms
    } else {
        client.rotate_root(v1::RotateRootRequest::default()).await?.rotation_ms
    };
    if began_ms == 0 {
        return Err(Failure::with_kind(
            ErrorKind::Precondition,
            "no root key rotation to resume: omit --resume to start one",
        ));
    }

    let rotation = format_time(began_ms);
    if arguments.no_wait {
        out.say(
            "rotation started. Keep the old root key until `cinnabar key status` reports that the rotation is complete",
        );
        return if out.is_json() {
            out.json(&RotationReport { rotation, complete: false, keepers: None })
        } else {
            Ok(())
        };
    }

    let poll = async || read_progress(&client, began_ms).await;
    let (Progress { done, total, is_finished }, keepers) =
        follow_job(out, "nodes done", Some(session.global.timeout), poll).await?;
    for line in keepers.list_problems() {
        out.warn(&line);
    }

    // The rotation is incomplete while any keeper is failing, because that keeper's slot may have been created with a
    // different key than the configured one.
    let complete = is_finished && keepers.failing == 0;
    if out.is_json() {
        out.json(&RotationReport { rotation, complete, keepers: Some(keepers) })?;
    } else if complete {
        out.line(&format!(
            "all nodes are done. These keepers are in use and must be kept: {}",
            keepers.describe_in_use()
        ))?;
        out.line("you can now delete all other root keys, and older versions of these keepers' keys")?;
    }

    if !is_finished {
        return Err(Failure::deadline(format!(
            "timed out with {done} of {total} nodes done. The rotation continues: wait for it with `cinnabar key \
             rotate root --resume`"
        )));
    }
    if !complete {
        let message = "a keeper is failing, so its node may need a root key that is not listed. Keep all root keys, \
             fix the keeper, and rotate again";
        return Err(Failure::with_kind(ErrorKind::Precondition, message));
    }
    Ok(())
}

/// Counts the nodes that have completed the rotation that began at `began_ms`.
async fn read_progress(client: &client::Client, began_ms: u64) -> Result<(Progress, KeepersReport), Failure> {
    let reply = client.key_status(v1::KeyStatusRequest::default()).await?;
    let keepers = KeepersReport::from(reply.keepers.unwrap_or_default());

    // If the responding node has not applied the new rotation yet, its counts describe the previous rotation.
    let is_applied = reply.root.is_some_and(|root| root.rotation_ms >= began_ms);
    let done = if is_applied { keepers.total.saturating_sub(keepers.lagging) } else { 0 };
    let is_finished = is_applied && keepers.lagging == 0;
    Ok((Progress { done: done.into(), total: keepers.total.into(), is_finished }, keepers))
}
