//! Sends the secrets of an import to the cluster, in one atomic write where that is possible.
//!
//! It is not possible if the file changes more than a change set holds.

use std::collections::BTreeSet;

use cli_core::{Failure, ImportArgs, Session};
use client::{Client, ClientError};
use indicatif::{ProgressBar, ProgressStyle};
use wire::{ErrorKind, v1};

use super::{Action, ImportRow, make_row, print_rows};
use crate::commands::{rollouts, secret_writes::describe_written};

/// The limits per call on the number of secrets and the total size of their values, chosen to fit one change set.
pub(super) const CALL_SECRETS_MAX: usize = 1000;
const CALL_BYTES_MAX: usize = 4 << 20;

pub(super) const TOO_LARGE_FOR_ROLLOUT: &str =
    "the file is too large for one rollout, so nothing was written: import a smaller one, or use --now";

pub(crate) const TOO_LARGE_FOR_PROPOSAL: &str = "the file is too large for one: split it";

/// Builds as few calls as possible, with the rollout plan from the command line.
pub(super) fn split_into_calls(
    store: &v1::StoreRef,
    puts: Vec<v1::SecretPut>,
    arguments: &ImportArgs,
) -> Result<Vec<v1::WriteSecretsRequest>, Failure> {
    let batches = split_puts(puts);
    let plan = rollouts::choose_plan(&arguments.staging);
    if batches.len() > 1 && rollouts::has_stages(plan.as_ref()) {
        return Err(Failure::usage(TOO_LARGE_FOR_ROLLOUT));
    }

    let build_call = |put: Vec<v1::SecretPut>| {
        let has_update = put.iter().any(|put| !put.must_not_exist);
        let creates_empty = put.iter().any(|put| put.must_not_exist && put.value.is_empty());
        v1::WriteSecretsRequest {
            store: Some(store.clone()),
            put,
            plan: if has_update { plan.clone() } else { None },
            leave_outdated: arguments.leave_outdated,
            protect_shared: creates_empty && !arguments.reading.force_empty,
            ..Default::default()
        }
    };
    Ok(batches.into_iter().map(build_call).collect())
}

/// Names the secrets that already have what a put asks for, as far as the caller may know. Takes any number of puts.
pub(crate) async fn find_unchanged(
    client: &Client,
    store: &v1::StoreRef,
    mut puts: Vec<v1::SecretPut>,
) -> Result<BTreeSet<String>, ClientError> {
    // An ingredient may be in another part.
    puts.iter_mut().for_each(|put| put.built_from.clear());

    let mut unchanged = BTreeSet::new();
    for put in split_puts(puts) {
        let request = v1::WriteSecretsRequest {
            store: Some(store.clone()),
            put,
            dry_run: true,
            skip_unchanged: true,
            plan: Some(v1::RolloutPlan::default()),
            ..Default::default()
        };
        let mut reply = client.write_secrets(request.clone()).await;
        if reply.as_ref().is_err_and(|error| error.error.reason == "built_value_outdated") {
            reply = client.write_secrets(v1::WriteSecretsRequest { leave_outdated: true, ..request }).await;
        }
        let rows = match reply {
            Err(error) if error.kind() == ErrorKind::Denied => Vec::new(),
            reply => reply?.plan.unwrap_or_default().changes,
        };
        unchanged
            .extend(rows.into_iter().filter(|row| row.action() == v1::ChangeAction::Unchanged).map(|row| row.name));
    }
    Ok(unchanged)
}

/// Keeps the order of the puts.
fn split_puts(puts: Vec<v1::SecretPut>) -> Vec<Vec<v1::SecretPut>> {
    let mut batches: Vec<Vec<_>> = Vec::new();
    let mut bytes = 0;
    for put in puts {
        bytes += put.value.len();
        match batches.last_mut() {
            Some(batch) if batch.len() < CALL_SECRETS_MAX && bytes <= CALL_BYTES_MAX => batch.push(put),
            _ => {
                bytes = put.value.len();
                batches.push(vec![put]);
            }
        }
    }
    batches
}

/// Returns how many of the first entries fit into one call.
pub(crate) fn count_first_call(entries: &[import_file::Entry]) -> usize {
    let mut bytes = 0;
    let fitting = entries.iter().take(CALL_SECRETS_MAX).take_while(|entry| {
        bytes += entry.value.len();
        bytes <= CALL_BYTES_MAX
    });
    fitting.count()
}

pub(super) fn warn_if_split(session: &Session, calls: &[v1::WriteSecretsRequest]) -> Result<(), Failure> {
    if calls.len() > 1 {
        session.forbid_proposal(TOO_LARGE_FOR_PROPOSAL)?;
        session.out.warn(&format!(
            "warning: this import is split into {} changes, each limited to {CALL_SECRETS_MAX} secrets and {} MiB \
             of values. Services may see a partial import. Use a smaller file for secrets that must change \
             atomically",
            calls.len(),
            CALL_BYTES_MAX >> 20
        ));
    }
    Ok(())
}

/// Sends the calls in order, prints what was written, and returns the receipt of the last write. With `wait`, also
/// waits for any rollouts that the calls start. If the last write starts a rollout, there is no receipt, because the
/// rollout's plan decides which edges must have the values.
pub(super) async fn send_calls(
    session: &Session,
    client: &Client,
    store: &v1::StoreRef,
    calls: Vec<v1::WriteSecretsRequest>,
    wait: bool,
) -> Result<Option<v1::Receipt>, Failure> {
    let total = calls.iter().map(|call| call.put.len()).sum();
    let bar = if calls.len() > 1 { show_progress(session, total) } else { ProgressBar::hidden() };
    let mut writer = Writer { client, store, total, rows: Vec::new(), receipt: None, started: Vec::new(), bar };
    let sent = writer.send_all(calls).await;
    writer.bar.finish_and_clear();

    if let Err(failure) = sent {
        if !writer.rows.is_empty() {
            let _ = print_rows(session.out, &writer.rows);
        }
        return Err(failure);
    }

    print_rows(session.out, &writer.rows)?;
    for StartedRollout { id, secret } in &writer.started {
        rollouts::report_or_follow(session, client, *id, secret, wait).await?;
    }
    Ok(writer.receipt)
}

fn show_progress(session: &Session, total: usize) -> ProgressBar {
    let style = ProgressStyle::with_template("{pos} of {len} secrets written {wide_bar}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    session.out.show_progress(|| ProgressBar::new(total as u64).with_style(style))
}

pub(super) fn explain_failure(error: ClientError, written: usize, total: usize) -> Failure {
    let is_outcome_unknown = matches!(error.kind(), ErrorKind::DeadlineExceeded | ErrorKind::Unavailable);
    let advice = match (written, is_outcome_unknown) {
        (0, false) => "nothing was written".to_owned(),
        (0, true) => "the cluster did not confirm the change. Run the same command with --update to retry".to_owned(),
        _ => format!("{written} of {total} secrets are confirmed. Run the same command with --update to continue"),
    };

    let failure = Failure::from(error);
    Failure::with_code(failure.code(), format!("{failure}\n  {advice}"))
}

struct StartedRollout {
    id: v1::Position,
    /// One of the rollout's secrets.
    secret: v1::Secret,
}

/// An import in progress.
struct Writer<'a> {
    client: &'a Client,
    store: &'a v1::StoreRef,
    total: usize,
    /// The secrets written so far.
    rows: Vec<ImportRow>,
    receipt: Option<v1::Receipt>,
    started: Vec<StartedRollout>,
    bar: ProgressBar,
}

impl Writer<'_> {
    async fn send_all(&mut self, calls: Vec<v1::WriteSecretsRequest>) -> Result<(), Failure> {
        for call in calls {
            let reply = self.client.write_secrets(call).await;
            let reply = reply.map_err(|error| explain_failure(error, self.rows.len(), self.total))?;
            let secrets = describe_written(self.client, self.store, &reply.secrets).await?;

            self.receipt = if reply.rollout.is_some() { None } else { reply.receipt };
            if let Some(id) = reply.rollout
                && let Some(secret) = secrets.iter().max_by_key(|secret| secret.staged_version)
            {
                self.started.push(StartedRollout { id, secret: secret.clone() });
            }

            for (written, secret) in reply.secrets.iter().zip(secrets) {
                self.rows.push(make_row(secret, if written.created { Action::Create } else { Action::Set }));
            }
            self.bar.set_position(self.rows.len() as u64);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_import_is_split_into_several_calls() {
        let sizes = |count: usize, bytes: usize| {
            let puts = vec![v1::SecretPut { value: vec![0; bytes], ..Default::default() }; count];
            split_puts(puts).iter().map(Vec::len).collect::<Vec<_>>()
        };

        assert_eq!(sizes(0, 1), [0; 0]);
        assert_eq!(sizes(1000, 1), [1000]);
        assert_eq!(sizes(2001, 1), [1000, 1000, 1]);
        assert_eq!(sizes(5, CALL_BYTES_MAX / 2), [2, 2, 1]);
    }
}
