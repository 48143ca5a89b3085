//! Keeps the writer of one shared store from stopping an app that gets a name from another, or from replacing that
//! value. Since feature level 11.
//!
//! When a second shared store begins to supply a name, the app records the order in which its stores got it:
//!
//! ```text
//! event            order    DSN comes from
//! a/DSN created             a
//! b/DSN created    a, b     a
//! a/DSN deleted    a, b     b
//! a/DSN created    a, b     a
//! ```
//!
//! The orders are derived from a command's writes, so they cover every way in which a name can arrive: a new, copied or
//! undeleted secret, a new scope, or a new binding.
//!
//! **Invariants**
//! 1. The first store of an order keeps its place until it is unbound. Any other loses its place with its secret.
//! 2. An order is recorded even while an override hides the name, because the override may be removed.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use types::{ConsumerRef, ScopeSet, SecretId, StoreId, variables::name_variable};

use crate::{
    Feature, Keyspace, Prefix, Reason, State, TypedKey,
    apply::{Halt, Verdict, View, reject},
    key,
    limits::{CONTESTED_NAMES_MAX, PAGE_MAX},
    read_all_pages,
    record::{AppRecord, BindingTarget, BoundTo},
};

/// Variables, each with the scopes for which a store supplies it.
type Names = BTreeMap<String, ScopeSet>;

pub(crate) fn update(view: &mut View<'_>) -> Verdict<()> {
    let new_names = list_new_names(view)?;
    let rebound = list_rebound_consumers(view);
    if (new_names.is_empty() && rebound.is_empty()) || !view.supports(Feature::OriginalStores)? {
        return Ok(());
    }

    for (store, names) in new_names {
        let mut arrival = Arrival::new(store, names);
        for consumer in view.state.list_store_readers(store, usize::MAX) {
            let Some(mut app) = SharingApp::read(view, consumer)? else { continue };
            app.add_arrival(view.state, &mut arrival)?;
            app.save(view)?;
        }
    }

    for consumer in rebound {
        let Some(mut app) = SharingApp::read(view, consumer)? else { continue };
        app.forget_unbound_stores(view.state)?;
        app.add_newly_bound_stores(view)?;
        app.save(view)?;
    }
    Ok(())
}

/// Lists what the stores that somebody has bound supply after the command, but did not before.
fn list_new_names(view: &View<'_>) -> Result<BTreeMap<StoreId, Names>, Halt> {
    let is_bound = |store| view.state.keys(&Prefix::bound_by(BoundTo::Store(store))).next().is_some();
    let mut new_names = BTreeMap::<StoreId, Names>::new();
    let mut add = |store, secret| {
        if let Some((name, scopes)) = find_new_name(view, store, secret)? {
            let known = new_names.entry(store).or_default().entry(name).or_default();
            *known = known.with(scopes);
        }
        Ok::<_, Halt>(())
    };

    for written in view.list_written_secrets()? {
        if view.may_change_scopes(written) && is_bound(written.store) {
            add(written.store, written.secret)?;
        }
    }
    for (key, _) in view.list_writes(Keyspace::StoreScopes) {
        if let Ok(TypedKey::StoreScopes { store }) = key.decode()
            && is_bound(store)
        {
            for key::Secret { secret, .. } in view.state.keys_of(&Prefix::secrets(store)) {
                add(store, secret)?;
            }
        }
    }
    Ok(new_names)
}

fn find_new_name(view: &View<'_>, store: StoreId, secret: SecretId) -> Result<Option<(String, ScopeSet)>, Halt> {
    let Some(record) = view.live_secret(store, secret)? else { return Ok(None) };
    let scopes = view.scopes_of(&record)?;
    if let Some(before) = view.state.secret(store, secret)?
        && view.state.scopes_of(&before)? == scopes
    {
        return Ok(None);
    }

    let name = name_variable(record.name.as_str());
    let gained = scopes.without(find_supplied_scopes(view.state, store, &name)?);
    Ok((!gained.is_empty()).then_some((name, gained)))
}

fn find_supplied_scopes(state: &State, store: StoreId, name: &str) -> Result<ScopeSet, Halt> {
    let mut scopes = ScopeSet::default();
    for (_, record) in state.find_spellings(store, name)? {
        scopes = scopes.with(state.scopes_of(&record)?);
    }
    Ok(scopes)
}

fn list_rebound_consumers(view: &View<'_>) -> BTreeSet<ConsumerRef> {
    let consumers = view.list_writes(Keyspace::BoundBy).filter_map(|(key, _)| match key.decode() {
        Ok(TypedKey::BoundBy { target: BoundTo::Store(_), consumer, .. }) => Some(consumer),
        _ => None,
    });
    consumers.collect()
}

/// The names that one store has begun to supply.
struct Arrival {
    store: StoreId,
    names: Names,
    /// Which of them each other store had before. Many apps share the same stores.
    overlaps: BTreeMap<StoreId, Names>,
}

impl Arrival {
    const fn new(store: StoreId, names: Names) -> Self {
        Self { store, names, overlaps: BTreeMap::new() }
    }

    /// Returns the names that `other` has too, each with the scopes for which both supply it.
    fn find_overlap(&mut self, state: &State, other: StoreId) -> Result<&Names, Halt> {
        let vacant = match self.overlaps.entry(other) {
            Entry::Occupied(known) => return Ok(known.into_mut()),
            Entry::Vacant(vacant) => vacant,
        };

        let mut overlap = Names::new();
        for (name, scopes) in &self.names {
            let only_ours = scopes.without(find_supplied_scopes(state, other, name)?);
            if only_ours != *scopes {
                overlap.insert(name.clone(), scopes.without(only_ours));
            }
        }
        Ok(vacant.insert(overlap))
    }
}

/// An app with the shared stores that it has after the command.
struct SharingApp {
    consumer: ConsumerRef,
    record: AppRecord,
    shared: BTreeSet<StoreId>,
    orders: BTreeMap<String, Vec<StoreId>>,
}

impl SharingApp {
    /// Returns `None` if the consumer is no app after the command.
    fn read(view: &View<'_>, consumer: ConsumerRef) -> Result<Option<Self>, Halt> {
        let record = match view.read(key::App { consumer: consumer.clone() })? {
            None => view.state.app(&consumer)?,
            stored => stored,
        };
        let Some(record) = record else { return Ok(None) };

        let mut shared = BTreeSet::new();
        for target in view.list_binding_targets(&consumer)? {
            if let BindingTarget::Store { store, .. } = target {
                shared.insert(store);
            }
        }
        if !shared.remove(&record.store) {
            return Ok(None);
        }

        let orders = record.extras.store_orders.clone().unwrap_or_default();
        Ok(Some(Self { consumer, record, shared, orders }))
    }

    fn add_arrival(&mut self, state: &State, arrival: &mut Arrival) -> Result<(), Halt> {
        let newcomer = arrival.store;
        if !self.shared.contains(&newcomer) {
            return Ok(());
        }

        let mut earlier = BTreeMap::<String, Vec<StoreId>>::new();
        for &other in self.shared.iter().filter(|store| **store != newcomer) {
            for (name, scopes) in arrival.find_overlap(state, other)? {
                if scopes.admits(self.consumer.kind) {
                    earlier.entry(name.clone()).or_default().push(other);
                }
            }
        }

        for (name, stores) in earlier {
            append_to_order(self.orders.entry(name).or_default(), &stores, newcomer);
        }
        Ok(())
    }

    fn forget_unbound_stores(&mut self, state: &State) -> Result<(), Halt> {
        for (name, order) in &mut self.orders {
            let loses_original = order.first().is_some_and(|original| !self.shared.contains(original));
            for store in std::mem::take(order).into_iter().filter(|store| self.shared.contains(store)) {
                // Only a store that has the name may become its original.
                if !loses_original || find_supplied_scopes(state, store, name)?.admits(self.consumer.kind) {
                    order.push(store);
                }
            }
        }
        Ok(())
    }

    /// An undeleted app gets all its bindings again. Only what was created during its absence is new to it.
    fn add_newly_bound_stores(&mut self, view: &View<'_>) -> Result<(), Halt> {
        let state = view.state;
        if self.shared.len() < 2 {
            return Ok(());
        }
        let deleted = match state.consumer(&self.consumer)? {
            None => state.deleted_app(&self.consumer, view.time)?,
            Some(_) => None,
        };

        for store in self.shared.clone() {
            if state.keys(&Prefix::bound_by_consumer(BoundTo::Store(store), &self.consumer)).next().is_some() {
                continue;
            }

            let mut names = Names::new();
            for secret in read_all_pages(|after| state.secrets(store, after, PAGE_MAX)) {
                let (_, record) = secret?;
                if deleted.as_ref().is_none_or(|app| record.created > app.deleted) {
                    let scopes = names.entry(name_variable(record.name.as_str())).or_default();
                    *scopes = scopes.with(state.scopes_of(&record)?);
                }
            }
            self.add_arrival(state, &mut Arrival::new(store, names))?;
        }
        Ok(())
    }

    fn save(mut self, view: &mut View<'_>) -> Verdict<()> {
        self.orders.retain(|_, order| order.len() > 1);
        if self.orders.len() > CONTESTED_NAMES_MAX {
            return reject(Reason::TooManyContestedNames { max: CONTESTED_NAMES_MAX });
        }

        let orders = if self.orders.is_empty() { None } else { Some(self.orders) };
        if orders != self.record.extras.store_orders {
            self.record.extras.store_orders = orders;
            view.put(key::App { consumer: self.consumer }, &self.record);
        }
        Ok(())
    }
}

/// Puts `newcomer` behind the stores that already supply a name.
fn append_to_order(order: &mut Vec<StoreId>, earlier: &[StoreId], newcomer: StoreId) {
    let original = order.first().copied();
    order.retain(|store| Some(*store) == original || earlier.contains(store));

    // Several stores without an order have been in conflict since before feature level 11. Only a Deployer can choose.
    let unordered: Vec<StoreId> = earlier.iter().copied().filter(|store| !order.contains(store)).collect();
    if unordered.len() > 1 {
        return;
    }
    order.extend(unordered);
    if original != Some(newcomer) {
        order.push(newcomer);
    }
}
