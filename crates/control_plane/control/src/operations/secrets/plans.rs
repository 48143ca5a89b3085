//! The plan of a write, a promotion or a rollback.
//!
//! A plan applies the real command to a copy of the state, and shows the entry that it leaves in the store's history. So
//! it has the real run's changes, warnings and denials. Its *base* identifies the secrets that it depends on.

use std::collections::BTreeMap;

use sha2::{Digest, Sha256};
use state::{
    Modifier, Reason, Reply, State,
    record::{ChangeStamp, SecretRecord},
};
use types::{AccountId, Revision, SecretId, StoreId};
use wire::v1::{self, ChangeAction};

use super::changes::ChangeView;
use crate::{
    core::Core,
    error::{ApiError, from_rejection},
    operations::write::dry_run,
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
    },
};

/// The secrets that a change was decided on. Like an etag, it says nothing about their values.
#[derive(Default)]
pub(crate) struct Base {
    hash: Sha256,
    seen: Vec<(StoreId, SecretId, ChangeStamp)>,
}

impl Base {
    /// Adds what `name` refers to, which may be nothing.
    pub(crate) fn add(&mut self, state: &State, name: &str, found: Option<(SecretId, &SecretRecord)>) {
        let etag = found.map(|(id, record)| state.compute_etag(id, record.stamp()).to_text()).unwrap_or_default();
        self.hash.update(format!("{name}={etag};"));
        self.seen.extend(found.map(|(id, record)| (record.store, id, record.stamp())));
    }

    pub(crate) fn find_last_change(&self) -> Revision {
        self.seen.iter().map(|(.., stamp)| stamp.revision).max().unwrap_or_default()
    }

    fn to_text(&self) -> String {
        types::to_hex(&self.hash.clone().finalize()[..16])
    }

    /// Checks the base that the caller has sent, if any.
    pub(crate) fn check(&self, expected: &str) -> Result<(), ApiError> {
        if expected.is_empty() || expected == self.to_text() {
            return Ok(());
        }
        Err(from_rejection(Reason::PlanOutdated.into()))
    }

    /// Makes `apply` reject the command if another one has changed these secrets first.
    pub(crate) fn to_modifier(&self) -> Modifier {
        Modifier::ExpectUnchanged(self.seen.clone())
    }
}

/// A command, and what its proposer knows besides.
pub(crate) struct Draft<'a> {
    pub(crate) account: AccountId,
    pub(crate) store: StoreId,
    pub(crate) command: PlannedCommand,
    pub(crate) base: &'a Base,
    /// One for each requested name: see [`describe_target`].
    pub(crate) notes: Vec<v1::SecretChange>,
}

pub(crate) struct Rehearsed {
    pub(crate) reply: Reply,
    /// The copy of the state, with the command applied.
    pub(crate) after: State,
    pub(crate) plan: v1::ChangePlan,
}

/// Describes a requested name, and the secret that supplies it so far. The action counts unless the name is added.
pub(super) fn describe_target(
    state: &State,
    store: StoreId,
    name: &str,
    found: Option<(SecretId, &SecretRecord)>,
    action: ChangeAction,
) -> Result<v1::SecretChange, ApiError> {
    let mut note = v1::SecretChange { name: name.to_owned(), action: action.into(), ..Default::default() };
    let Some((id, record)) = found else { return Ok(note) };

    let served = state.served_version(id, record)?;
    note.old_tag = record.inline_entry(served).map_or(0, |entry| entry.value_id.tag());
    note.shared = record.store != store;
    if !note.shared {
        note.old_version = served.get();
        note.new_version = served.get();
        note.plain = state.is_plain(id);
    }
    Ok(note)
}

pub(crate) async fn rehearse(
    core: &Core,
    call: &Call,
    caller: &Caller,
    before: &State,
    draft: Draft<'_>,
) -> Result<Rehearsed, ApiError> {
    let Draft { account, store, command, base, notes } = draft;
    let (reply, after) = dry_run(core, call, before, caller.principal(), command).await?;

    let recorded = if reply.position > before.position() { after.change(store, reply.position)? } else { None };
    let view = ChangeView { core, caller, account, store, states: &[&after, before] };
    let rows = recorded.map(|change| view.describe(&change)).transpose()?.unwrap_or_default();

    let mut by_name: BTreeMap<_, _> = notes.into_iter().map(|note| (note.name.clone(), note)).collect();
    for mut row in rows {
        if let Some(note) = by_name.get(&row.name) {
            row.old_tag = note.old_tag;
            row.shared = note.shared;
            row.unlistable = note.unlistable;
            let is_uncompared = matches!(note.action(), ChangeAction::Rewritten | ChangeAction::Set);
            if is_uncompared && row.action() == ChangeAction::Changed {
                row.action = note.action;
            }
        }
        by_name.insert(row.name.clone(), row);
    }
    let plan = v1::ChangePlan { changes: by_name.into_values().collect(), base: base.to_text() };
    Ok(Rehearsed { reply, after, plan })
}
