//! Sends the secrets of an import to the cluster, in one atomic write where that is possible.
//!
//! It is not possible if the file is larger than a change set, or if the cluster is too old. Services may then see old
//! and new values side by side, so both cases print a warning, even with `--quiet`.

use cli_core::{Failure, Session, StagingArgs};
use client::{Client, ClientError};
use indicatif::{ProgressBar, ProgressStyle};
use wire::{ErrorKind, v1};

use super::{Action, ImportRow, make_row, print_rows};
use crate::commands::rollouts;

/// The limits per call on the number of secrets and the total size of their values, chosen to fit one change set.
pub(super) const CALL_SECRETS_MAX: usize = 1000;
const CALL_BYTES_MAX: usize = 4 << 20;

/// Splits the secrets into as few calls as possible without reordering them. New secrets come before updates.
pub(super) fn split_into_calls(
    store: &v1::StoreRef,
    new_secrets: Vec<v1::NewSecret>,
    values: Vec<v1::NewValue>,
) -> Vec<v1::SetValuesRequest> {
    let empty = || v1::SetValuesRequest { store: Some(store.clone()), ..Default::default() };
    let mut calls = Vec::new();
    let mut call = empty();
    let mut bytes = 0;

    let mut make_room = |call: &mut v1::SetValuesRequest, value: &[u8]| {
        if count_secrets(call) == CALL_SECRETS_MAX || bytes + value.len() > CALL_BYTES_MAX {
            calls.push(std::mem::replace(call, empty()));
            bytes = 0;
        }
        bytes += value.len();
    };

    for secret in new_secrets {
        make_room(&mut call, &secret.value);
        call.create.push(secret);
    }
    for new in values {
        make_room(&mut call, &new.value);
        call.values.push(new);
    }

    calls.push(call);
    calls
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

/// Sets the rollout plan from the command line on each call.
pub(super) fn add_plan(calls: &mut [v1::SetValuesRequest], staging: &StagingArgs) -> Result<(), Failure> {
    let plan = rollouts::choose_plan(staging);
    if calls.len() > 1 && rollouts::has_stages(plan.as_ref()) {
        return Err(Failure::usage(
            "the file is too large for one rollout, so nothing was written: import a smaller one",
        ));
    }

    for call in calls {
        call.plan.clone_from(&plan);
    }
    Ok(())
}

fn count_secrets(call: &v1::SetValuesRequest) -> usize {
    call.create.len() + call.values.len()
}

pub(super) fn warn_if_split(session: &Session, calls: &[v1::SetValuesRequest]) {
    if calls.len() > 1 {
        session.out.warn(&format!(
            "warning: this import is split into {} changes, each limited to {CALL_SECRETS_MAX} secrets and {} MiB \
             of values. Services may see a partial import. Use a smaller file for secrets that must change \
             atomically",
            calls.len(),
            CALL_BYTES_MAX >> 20
        ));
    }
}

/// Sends the calls in order, prints what was written, and returns the receipt of the last write. With `wait`, also
/// waits for any rollouts that the calls start. If the last write starts a rollout, there is no receipt, because the
/// rollout's plan decides which edges must have the values.
pub(super) async fn send_calls(
    session: &Session,
    client: &Client,
    calls: Vec<v1::SetValuesRequest>,
    plain: &[String],
    wait: bool,
) -> Result<Option<v1::Receipt>, Failure> {
    let total = calls.iter().map(count_secrets).sum();
    let mut writer = Writer {
        session,
        client,
        total,
        rows: Vec::new(),
        receipt: None,
        started: Vec::new(),
        bar: ProgressBar::hidden(),
        is_one_by_one: false,
    };

    if calls.len() > 1 {
        writer.show_progress();
    }
    let sent = writer.send_all(calls, plain).await;
    writer.bar.finish_and_clear();

    match sent {
        Ok(()) => {
            print_rows(session.out, &writer.rows)?;
            for StartedRollout { id, secret } in &writer.started {
                rollouts::report_or_follow(session, client, *id, secret, wait).await?;
            }
            Ok(writer.receipt)
        }
        Err(error) => {
            if !writer.rows.is_empty() {
                let _ = print_rows(session.out, &writer.rows);
            }
            Err(explain_failure(error, writer.rows.len(), total))
        }
    }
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
    session: &'a Session,
    client: &'a Client,
    total: usize,
    /// The secrets written so far.
    rows: Vec<ImportRow>,
    receipt: Option<v1::Receipt>,
    started: Vec<StartedRollout>,
    bar: ProgressBar,
    /// Set once the cluster has reported that it cannot update several secrets atomically.
    is_one_by_one: bool,
}

impl Writer<'_> {
    async fn send_all(&mut self, calls: Vec<v1::SetValuesRequest>, plain: &[String]) -> Result<(), ClientError> {
        for call in calls {
            // Prefer the older RPCs, which every release supports, if they can do the job. One creates several secrets,
            // and the other sets a single value.
            let is_built = call.values.iter().any(|new| !new.built_from.is_empty());
            let needs_newer = !plain.is_empty() || call.protect_shared || is_built;
            let is_simple = call.values.is_empty() || count_secrets(&call) == 1;
            if count_secrets(&call) == 0 || self.is_one_by_one || is_simple && !needs_newer {
                self.send_separately(call).await?;
                continue;
            }

            let written = match plain {
                [] => self.client.set_values(call.clone()).await,
                _ => self.client.set_variables(call.clone().with_plain(plain.to_vec())).await,
            };
            match written {
                Ok(reply) => {
                    if let Some(id) = reply.rollout
                        && let Some(secret) = reply.secrets.iter().max_by_key(|secret| secret.staged_version)
                    {
                        self.started.push(StartedRollout { id, secret: secret.clone() });
                    }
                    self.record_written(reply.created, Action::Create, None);
                    self.record_written(reply.secrets, Action::Set, reply.receipt);
                    if reply.rollout.is_some() {
                        self.receipt = None;
                    }
                }
                // Older control nodes do not support this RPC.
                Err(error)
                    if matches!(error.kind(), ErrorKind::Level | ErrorKind::Unsupported)
                        && !rollouts::has_stages(call.plan.as_ref())
                        && plain.is_empty() =>
                {
                    self.begin_one_by_one();
                    self.send_separately(call).await?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn begin_one_by_one(&mut self) {
        self.bar.finish_and_clear();
        self.session.out.warn(
            "warning: the values are updated one by one, so services may see a mix of old and new values. Atomic \
             updates require feature level 8: see `cinnabar cluster level`",
        );
        self.is_one_by_one = true;
        self.show_progress();
    }

    /// Creates the new secrets with one call, and then sets each value with a call of its own.
    async fn send_separately(&mut self, call: v1::SetValuesRequest) -> Result<(), ClientError> {
        let v1::SetValuesRequest { store, values, create, plan, .. } = call;
        if !create.is_empty() {
            let request = v1::CreateSecretsRequest { store: store.clone(), secrets: create, ..Default::default() };
            let reply = self.client.create_secrets(request).await?;
            self.record_written(reply.secrets, Action::Create, reply.receipt);
        }

        let v1::StoreRef { account, store } = store.unwrap_or_default();
        for v1::NewValue { secret, value, expect_version, comment, scopes, allow_empty, .. } in values {
            let secret = Some(v1::SecretRef { account: account.clone(), store: store.clone(), secret });
            let stage = rollouts::choose_stage(plan.as_ref());
            let plan = plan.clone();
            let request = v1::SetValueRequest {
                allow_empty,
                secret,
                value,
                expect_version,
                comment,
                scopes,
                stage,
                plan,
                ..Default::default()
            };
            let reply = self.client.set_value(request).await?;

            if let Some(id) = reply.rollout
                && let Some(secret) = reply.secret.clone()
            {
                self.started.push(StartedRollout { id, secret });
            }
            self.record_written(vec![reply.secret.unwrap_or_default()], Action::Set, reply.receipt);
            if reply.rollout.is_some() {
                self.receipt = None;
            }
        }
        Ok(())
    }

    fn record_written(&mut self, secrets: Vec<v1::Secret>, action: Action, receipt: Option<v1::Receipt>) {
        self.rows.extend(secrets.into_iter().map(|secret| make_row(secret, action)));
        self.receipt = receipt.or(self.receipt);
        self.bar.set_position(self.rows.len() as u64);
    }

    fn show_progress(&mut self) {
        let style = ProgressStyle::with_template("{pos} of {len} secrets written {wide_bar}");
        let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
        self.bar = self.session.out.show_progress(|| ProgressBar::new(self.total as u64).with_style(style));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_import_is_split_into_several_calls() {
        let sizes = |new_secrets: usize, existing: usize, bytes: usize| {
            let new_secrets = vec![v1::NewSecret { value: vec![0; bytes], ..Default::default() }; new_secrets];
            let values = vec![v1::NewValue { value: vec![0; bytes], ..Default::default() }; existing];
            let calls = split_into_calls(&v1::StoreRef::default(), new_secrets, values);
            calls.iter().map(|call| (call.create.len(), call.values.len())).collect::<Vec<_>>()
        };

        assert_eq!(sizes(400, 600, 1), [(400, 600)]);
        assert_eq!(sizes(1001, 1000, 1), [(1000, 0), (1, 999), (0, 1)]);
        assert_eq!(sizes(1, 4, CALL_BYTES_MAX / 2), [(1, 1), (0, 2), (0, 1)]);
    }
}
