//! Gathers what is known about the time since the restored state, from every source that the operator has named.

use std::path::Path;

use seal::RecoveryKey;
use state::State;
use types::UnixMillis;

use crate::{
    Options, choose_origin,
    directory::Selection,
    error::{RestoreError, failed, misused},
    explain_rejection,
    later::read_exports,
    open_backup,
    source::Source,
    withdrawals::Withdrawals,
};

/// A restore records only the withdrawals that applied to its own backup, and does not keep the export.
const EXPORT_NEEDED: &str = "this goes back before an earlier restore: if that had --audit, add the same export, or \
     access that only the export withdraws may be back";

pub(crate) struct Since {
    /// The newest known state of the cluster that the edges follow. It may be the restored one.
    pub(crate) followed: State,
    pub(crate) withdrawals: Withdrawals,
    /// Revocations are known up to this time.
    pub(crate) known_until: UnixMillis,
}

pub(crate) fn gather(opened: &Source, options: &Options, recovery: &RecoveryKey) -> Result<Since, RestoreError> {
    let state = &opened.state;
    let open = |path: &Path| Source::read_backup(path, options, recovery).map(|source| source.state);
    let newest = match &opened.directory {
        Some(directory) if directory.newest != directory.chosen => open(&directory.newest)?,
        _ => state.clone(),
    };
    let superseded = options.supersede.as_deref().map(|file| open_superseded(file, options, recovery, opened));
    let followed =
        superseded.transpose()?.filter(|later| later.position() >= newest.position()).unwrap_or(newest.clone());

    let mut withdrawals = Withdrawals::default();
    withdrawals.add_joined_edges(state, &followed).map_err(failed)?;

    let mut later = read_exports(state, opened.cluster, &opened.log, options)?;
    if let Some(directory) = &opened.directory {
        later.add_chain(state, &directory.audit, recovery).map_err(failed)?;
    }
    let last = match &opened.directory {
        Some(directory) if directory.last_of_generation == directory.chosen => None,
        Some(directory) if directory.last_of_generation == directory.newest => Some(newest),
        Some(directory) => Some(open(&directory.last_of_generation)?),
        None => None,
    };
    withdrawals.add_history(state, &later, last.as_ref(), &followed).map_err(failed)?;
    withdrawals.add_diverged_exports(state, &later, &opened.log).map_err(failed)?;
    withdrawals.drop_covered_notes(&followed).map_err(failed)?;

    if let Some(directory) = &opened.directory {
        add_directory(&mut withdrawals, state, last.as_ref().unwrap_or(state), directory).map_err(failed)?;
        if directory.last_of_generation != directory.newest && options.audit.is_empty() {
            withdrawals.to_check.insert(EXPORT_NEEDED.to_owned());
        }
    }
    if let Some(replica) = &opened.lost {
        withdrawals.add_lost_history(state, replica).map_err(failed)?;
    }
    withdrawals.add_nodes(state, &options.revoke).map_err(misused)?;
    withdrawals.add_tokens(state, &options.revoke_token).map_err(misused)?;
    withdrawals.add_later_state(state, &followed).map_err(failed)?;

    if options.new_cluster {
        // A new cluster has none of the former nodes, so there are none to revoke.
        withdrawals.nodes.clear();
        withdrawals.joined.clear();
        withdrawals.joined_records.clear();
    }
    if opened.directory.is_some() {
        withdrawals.check_moved_stores(state, &followed).map_err(failed)?;
        withdrawals.note_exposure(state, &followed).map_err(failed)?;
    }

    let known_until = later.until.max(opened.directory.as_ref().map(|directory| directory.known_until));
    Ok(Since { followed, withdrawals, known_until: known_until.unwrap_or_default().max(state.last_time()) })
}

/// `last` is the last backup of the restored generation.
fn add_directory(
    withdrawals: &mut Withdrawals,
    state: &State,
    last: &State,
    directory: &Selection,
) -> anyhow::Result<()> {
    withdrawals.add_revoked(state, &directory.revoked)?;

    let first = directory.audit.first_sequence();
    if directory.last_of_generation != directory.newest && first > last.audit_head()?.sequence + 1 {
        withdrawals.to_check.insert(format!(
            "the directory lacks the audit entries before {first}: roles, bindings and rules that were removed since an \
             earlier restore may be back"
        ));
    } else if first > state.audit_head()?.sequence {
        withdrawals.to_check.insert(format!(
            "the directory lacks the audit entries before {first}: the restored log begins there, and this list may \
             lack changes to values and settings"
        ));
    }
    Ok(())
}

fn open_superseded(
    file: &Path,
    options: &Options,
    recovery: &RecoveryKey,
    restored: &Source,
) -> Result<State, RestoreError> {
    let origin = choose_origin(None, options.trust_archive, Some(recovery.public().signing))?;
    let opened = backup::open(open_backup(file)?, recovery.opening(), origin)
        .map_err(|error| explain_rejection(file, &error))?;

    if opened.checked.header.cluster != restored.cluster || opened.state.position() <= restored.state.position() {
        return Err(RestoreError::usage(format!(
            "--supersede: {} is not a later backup of the same cluster",
            file.display()
        )));
    }
    Ok(opened.state)
}
