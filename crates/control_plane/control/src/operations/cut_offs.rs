//! Finds the edges that a change of environments keeps from serving a store, and the readers that are known there.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::{CommandBody, State, limits::PAGE_MAX, read_all_pages, record::NodeRole};
use types::{AccountId, KeyDomain, NodeId, NodeName, StoreId, join_first};
use wire::{ErrorKind, reason};

use super::{
    lists::run_scan,
    planning::{Planned, Planning},
    write,
};
use crate::{
    cluster::holders::HolderSurvey,
    core::Core,
    error::{ApiError, from_rejection},
    keys,
    request::call::Call,
};

const READERS_NAMED: usize = 10;

#[derive(Default)]
pub(super) struct CutOffs {
    pub(super) edges: BTreeSet<NodeName>,
    /// Each as `KIND/NAME on EDGE`.
    pub(super) readers: BTreeSet<String>,
}

impl CutOffs {
    /// Compares who can decrypt an account's stores in two states. This reads all its stores.
    pub(super) fn find(core: &Core, before: &State, after: &State, account: AccountId) -> Result<Self, ApiError> {
        // Stores with the same old and new domain lose the same edges.
        let mut moves = BTreeMap::<(KeyDomain, KeyDomain), BTreeSet<StoreId>>::new();
        for store in read_all_pages(|page| before.stores(account, page, PAGE_MAX, |_| true)) {
            let (store, _) = store?;
            moves.entry((before.domain_of_store(store)?, after.domain_of_store(store)?)).or_default().insert(store);
        }

        let survey = HolderSurvey::take(core, before)?;
        let mut found = Self::default();
        for ((from, to), stores) in moves {
            let mut losing = BTreeMap::new();
            for node in before.each_node() {
                let (node, record) = node?;
                let is_edge = record.role == NodeRole::Edge && record.revoked.is_none();
                if is_edge
                    && before.domains_of_node(node)?.contains(&from)
                    && !after.domains_of_node(node)?.contains(&to)
                {
                    losing.insert(node, record.name);
                }
            }
            if losing.is_empty() {
                continue;
            }

            for (node, consumer) in list_readers(before, &survey, &stores)? {
                found.readers.extend(losing.get(&node).map(|edge| format!("{consumer} on {edge}")));
            }
            found.edges.extend(losing.into_values());
        }
        Ok(found)
    }

    pub(super) fn check_no_reader(&self) -> Result<(), ApiError> {
        if self.readers.is_empty() {
            return Ok(());
        }
        let readers = join_first(&Vec::from_iter(self.readers.iter().cloned()), READERS_NAMED);
        let message =
            format!("these readers would be cut off, because their edges would lack the environment: {readers}");
        Err(ApiError::new(ErrorKind::Precondition, message).with_reason(reason::READERS_CUT_OFF))
    }
}

/// Lists the consumers that hold a value of these stores or have read one recently, each with a node.
fn list_readers(
    state: &State,
    survey: &HolderSurvey,
    stores: &BTreeSet<StoreId>,
) -> Result<BTreeSet<(NodeId, String)>, ApiError> {
    let mut readers = BTreeSet::new();
    let mut secrets = BTreeSet::new();
    for &store in stores {
        for secret in read_all_pages(|page| state.secrets(store, page, PAGE_MAX)) {
            let (secret, _) = secret?;
            secrets.insert(secret);
            for reader in state.readers(store, secret)? {
                readers.extend(reader.nodes.iter().map(|node| (*node, format!("{}/{}", reader.kind, reader.name))));
            }
        }
    }
    readers.extend(survey.list_readers_of(stores, &secrets));
    Ok(readers)
}

/// What the caller of a move has agreed to.
#[derive(Clone, Copy)]
pub(super) struct Consent {
    pub(super) to_leave: bool,
    pub(super) to_cut_off: bool,
}

/// Rejects the move of a store or an app that takes values out of their environment, or cuts off a known reader, without
/// the caller's consent. Any other error is left to the write.
pub(super) async fn check_move<M: Clone + Sync>(
    core: &Arc<Core>,
    call: &Call,
    message: &M,
    consent: Consent,
    plan: fn(Planning<'_>, M) -> Planned,
) -> Result<(), ApiError> {
    // A preview has shown its caller what breaks.
    if call.expected_effects.is_some() {
        return Ok(());
    }

    let (caller, before) = core.identify_on_newest(call).await?;
    let planning = Planning { state: &before, caller: &caller, now: keys::now(core, &before), entropy: &*core.entropy };
    let Ok(planned) = plan(planning, message.clone()) else { return Ok(()) };
    let Some(account) = planned.body.target().account().filter(|account| before.has_environments(*account)) else {
        return Ok(());
    };

    let store = match &planned.body {
        CommandBody::ChangeStore { store, .. } => Some(*store),
        CommandBody::ChangeApp { consumer, .. } => before.app(consumer)?.map(|app| app.store),
        _ => None,
    };
    let mut after = before.clone();
    if write::apply_to_copy(core, call, &mut after, caller.principal(), planned).is_err() {
        return Ok(());
    }
    if let Some(store) = store.filter(|_| !consent.to_leave)
        && let Some(reason) = before.explain_leaving(store, &after.place_of_store(store)?)?
    {
        return Err(from_rejection(reason.into()));
    }
    if consent.to_cut_off {
        return Ok(());
    }

    let core = core.clone();
    run_scan(move || CutOffs::find(&core, &before, &after, account)?.check_no_reader()).await
}
