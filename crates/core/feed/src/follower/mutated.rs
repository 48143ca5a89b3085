//! Deliberate bugs that tests can switch on, to prove that the simulation finds them ([`seams::mutation`]). The product
//! never runs this code.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use state::{ChangeSet, Propagated};
use table::{Loader, Scratch};

use super::{
    record,
    verify::{StagedChanges, VerifiedState, read_change_set},
};
use crate::VerifyError;

/// A deliberate bug: accepts change sets without checking their signature.
pub(super) fn stage_unverified(
    sets: Vec<Bytes>,
    signed: &Bytes,
    staged: &mut StagedChanges,
) -> Result<(), VerifyError> {
    for encoded in sets {
        let set = read_change_set(encoded)?;
        let _ = staged.held.state.accept(&set);
        staged.entries.push(record::encode(set.encoded(), Some(signed)));
        staged.sets.push(set);
    }

    staged.held.signed = state::Signed::decode(signed).ok().or(staged.held.signed);
    if let Some(signed) = staged.held.signed {
        staged.held.state.assume_root(signed.statement.state_root);
    }
    Ok(())
}

/// A deliberate bug: applies only half of a change set, but advances the position as if all of it were applied.
pub(super) fn apply_half(held: &VerifiedState, sets: &[Arc<ChangeSet>]) -> Option<VerifiedState> {
    let (_, index) = held.signed.zip(sets.iter().position(|set| set.changes.len() > 1))?;
    let mut torn = held.clone();
    let before = &sets[..index];
    let whole = &sets[index];

    let header = &whole.header;
    let changes = whole.changes[..whole.changes.len() / 2].to_vec();
    let half = ChangeSet::new(header.chain, header.position, header.time, header.previous, changes);

    before.iter().map(|set| &**set).chain([&half]).all(|set| torn.state.accept(set).is_ok()).then_some(torn)
}

/// A deliberate bug: keeps old records that the new snapshot does not contain.
pub(super) fn merge_snapshot(before: &Propagated, snapshot: &Propagated) -> Propagated {
    let mut loader = Loader::new(Scratch::default());
    for (key, value) in BTreeMap::from_iter(before.read_all().chain(snapshot.read_all()).flatten()) {
        loader.put(key, &value);
    }

    let mut merged = loader.finish(snapshot.head());
    merged.assume_root(snapshot.state_root());
    merged
}
