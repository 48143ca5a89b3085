//! What can still grow when the reserve above a byte limit is used up. Each object has its own allowance, its
//! *overdraft*, so that a runaway writer cannot block the response to a leak elsewhere.
//!
//! | object | overdraft |
//! |---|---|
//! | secret | the size of its largest version, and a little more. Destroying a version repays it. |
//! | Worker | a version for each of its own secrets, and a few more. Removing a binding is free. |
//! | consumer | a second token. Rolling a token is free. |

use super::{
    growth::{AccountGrowth, SecretGrowth},
    measure_versions,
};
use crate::{
    CommandBody, Reason, State, TypedKey,
    apply::{Halt, Verdict, View, reject, view::WrittenSecretRecord},
    key,
    limits::{OVERDRAFT_TOKENS_MAX, REPLACEMENT_GROWTH_MAX, WORKER_OVERDRAFT_VERSIONS},
    record::{BindingKind, OverdraftRecord},
    state::measure_record,
};

/// `exceeded` is set if the reserve is used up. Otherwise, the overdrafts of what has changed are cleared.
pub(super) fn update(
    view: &mut View<'_>,
    body: &CommandBody,
    added: &AccountGrowth,
    exceeded: Option<&Reason>,
) -> Verdict<()> {
    for secret in &added.secrets {
        update_secret(view, secret, exceeded)?;
    }

    match body {
        CommandBody::ChangeWorker { account, worker, upload } if added.worker_version_bytes > 0 => {
            let new = key::WorkerVersion { account: *account, worker: worker.clone(), version: upload.version };
            update_worker(view, new, added.worker_version_bytes.cast_unsigned(), exceeded)
        }
        CommandBody::CreateConsumerToken { consumer, .. }
            if let Some(reason) = exceeded
                && view.state.consumer_tokens(consumer)?.len() >= OVERDRAFT_TOKENS_MAX =>
        {
            reject(reason.clone())
        }
        _ => Ok(()),
    }
}

fn update_secret(view: &mut View<'_>, growth: &SecretGrowth, exceeded: Option<&Reason>) -> Verdict<()> {
    let key = key::Overdraft { secret: growth.secret };
    let before = view.read(key.clone())?;
    if before.is_none() && (exceeded.is_none() || growth.bytes < 0) {
        return Ok(());
    }
    let Some(reason) = exceeded else {
        view.delete(key);
        return Ok(());
    };

    // The limit never shrinks, because a leaked value may first be replaced by a short placeholder, and be destroyed.
    let before = before.unwrap_or_default();
    let used = before.used.saturating_add_signed(growth.bytes);
    let max = before.max.max(find_secret_limit(view.state, growth)?);
    if used > max {
        return reject(reason.clone());
    }

    view.put(key, &OverdraftRecord { used, max });
    Ok(())
}

/// A new secret has no overdraft.
fn find_secret_limit(state: &State, growth: &SecretGrowth) -> Result<u64, Halt> {
    let Some(record) = state.secret(growth.store, growth.secret)? else { return Ok(0) };

    let sizes = measure_versions(state, growth.secret, &record)?;
    let largest = sizes.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);
    Ok(largest + REPLACEMENT_GROWTH_MAX)
}

fn update_worker(view: &mut View<'_>, new: key::WorkerVersion, added: u64, exceeded: Option<&Reason>) -> Verdict<()> {
    let key::WorkerVersion { account, worker, .. } = new.clone();
    let key = key::WorkerOverdraft { account, worker: worker.clone() };
    let Some(reason) = exceeded else {
        view.delete(key);
        return Ok(());
    };

    // The new version may be only a little larger than the one before it.
    let Some((version, old)) = view.state.newest_worker_version(account, &worker)? else {
        return reject(reason.clone());
    };
    let old_key = TypedKey::WorkerVersion { account, worker, version }.encode();
    let old_bytes = view.state.stored(&old_key).map_or(0, |bytes| measure_record(&old_key, bytes));
    if added > old_bytes + REPLACEMENT_GROWTH_MAX {
        return reject(reason.clone());
    }

    let bindings = &old.content.bindings;
    if view.read(new)?.is_some_and(|new| new.content.bindings.len() < bindings.len()) {
        return Ok(());
    }

    let own_secrets = bindings.iter().filter(|binding| binding.target.kind() == BindingKind::OwnSecret).count();
    let versions = view.read(key.clone())?.unwrap_or(0) + 1;
    if versions > WORKER_OVERDRAFT_VERSIONS + own_secrets as u64 {
        return reject(reason.clone());
    }
    view.put(key, &versions);
    Ok(())
}

/// Whether the command gives a secret a longer comment, but no new value or scopes.
pub(super) fn lengthens_only_comment(view: &View<'_>) -> Result<bool, Halt> {
    for written in view.list_written_secrets()? {
        let WrittenSecretRecord { before: Some(before), after: Some(after), .. } = written else { continue };
        let is_longer = after.comment.as_str().len() > before.comment.as_str().len();
        if is_longer && after.newest == before.newest && after.scopes == before.scopes {
            return Ok(true);
        }
    }
    Ok(false)
}
