//! Builds a node's report of its holders. It has one row for each instance, however many variables that has:
//!
//! ```text
//! worker/shop pid=812   all current in store shop, except DB   old: DB v4
//! ```
//!
//! The edge decides which stores a row covers from the store's secrets at the report's position. A control node lists
//! the same secrets from its own state.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use state::{Basis, Propagated};
use types::{SecretId, StoreId};
use wire::internal::{HeldStore, HeldVersion, HoldersReport, ReportedHolder, ReportedInstance};

use super::{
    Accesses, Reader,
    holders::{Holder, Holding},
};
use crate::listing::LISTED_MAX;

/// Stays well below gRPC's limit on a message.
const REPORT_BYTES_MAX: usize = 3 << 20;
/// An instance with fewer values from one store lists them, which needs no list of that store's secrets.
const SUMMARISED_MIN: usize = 8;

/// The ids of the secrets in the stores of the last report, so that the next one need not read them from disk.
#[derive(Default)]
pub(super) struct StoreContents(BTreeMap<StoreId, StoreContent>);

struct StoreContent {
    basis: Option<Basis>,
    /// Sorted. `None` if the store is too large or unreadable.
    secrets: Option<Vec<SecretId>>,
}

struct ReportBuilder<'a> {
    state: &'a Propagated,
    now: Duration,
    earlier: StoreContents,
    stores: &'a mut StoreContents,
}

impl Accesses {
    pub(super) fn build_report(&mut self, state: &Propagated, now: Duration) -> HoldersReport {
        let earlier = std::mem::take(&mut self.stores);
        let mut builder = ReportBuilder { state, now, earlier, stores: &mut self.stores };

        let instances = self.holders.instances.iter();
        let denials = self
            .denials
            .iter()
            .map(|(secret, denial)| ReportedHolder { secret_id: encode_id(*secret), holder: Some(denial.clone()) });
        let mut report = HoldersReport {
            position: Some(state.position().into()),
            time_ms: state.head().time.get(),
            instances: instances.filter_map(|(key, holder)| builder.describe_instance(key, holder)).collect(),
            holders: denials.collect(),
            incomplete_until_ms: self.holders.incomplete_until.get(),
            ..Default::default()
        };

        report.cut_to(REPORT_BYTES_MAX);
        report
    }
}

impl ReportBuilder<'_> {
    /// Returns `None` if there is nothing to say about the instance.
    fn describe_instance(&mut self, key: &Reader, holder: &Holder) -> Option<ReportedInstance> {
        let is_certain = holder.is_certain(key, self.now);
        let mut instance = ReportedInstance {
            holder: Some(holder.describe(key, self.now)),
            account_id: key.consumer.iter().flat_map(|consumer| *consumer.account.as_bytes()).collect(),
            variables_left_out: holder.variables_left_out,
            untried: holder.list_holdings().all(|(_, holding)| holding.is_untried),
            ..Default::default()
        };

        let mut by_store = BTreeMap::<StoreId, BTreeMap<SecretId, &Holding>>::new();
        for (secret, holding) in holder.list_holdings() {
            let is_running = is_certain && !holding.is_pinned;
            match holding.is_current(self.state, key, secret) {
                Some(true) if !holding.is_pinned => {
                    _ = by_store.entry(holding.store).or_default().insert(secret, holding)
                }
                Some(true) => instance.current.push(describe_version(secret, holding, is_running)),
                // A destroyed version is listed only while its holder is still running or reporting.
                None if !is_running => {}
                Some(false) | None => instance.old.push(describe_version(secret, holding, is_running)),
            }
        }

        for (store, mut held) in by_store {
            instance.stores.extend(self.summarise(store, &mut held, is_certain));
            instance
                .current
                .extend(held.iter().map(|(secret, holding)| describe_version(*secret, holding, is_certain)));
        }

        let holds_nothing = instance.stores.is_empty() && instance.current.is_empty() && instance.old.is_empty();
        let may_lack_variables = is_certain && instance.variables_left_out.is_some();
        (!holds_nothing || may_lack_variables || instance.is_failing()).then_some(instance)
    }

    /// Describes current versions by their store, if that is shorter, and removes them from `held`.
    fn summarise(
        &mut self,
        store: StoreId,
        held: &mut BTreeMap<SecretId, &Holding>,
        is_certain: bool,
    ) -> Option<HeldStore> {
        if held.len() < SUMMARISED_MIN {
            return None;
        }
        let secrets = self.list_secrets(store)?;
        let is_in_store = |secret: &SecretId| secrets.binary_search(secret).is_ok();

        // A deleted secret matters only to an instance that is still running. If it is undeleted, it is listed again.
        if !is_certain {
            held.retain(|secret, _| is_in_store(secret));
        }
        let covered = held.keys().filter(|secret| is_in_store(secret)).count();
        if covered * 2 <= secrets.len() {
            return None;
        }

        let except = secrets.iter().filter(|secret| !held.contains_key(secret));
        let except = except.flat_map(SecretId::as_bytes).copied().collect();
        held.retain(|secret, _| !is_in_store(secret));
        Some(HeldStore { store_id: Bytes::copy_from_slice(store.as_bytes()), except })
    }

    fn list_secrets(&mut self, store: StoreId) -> Option<&[SecretId]> {
        let state = self.state;
        let is_valid = |known: &StoreContent| known.basis.as_ref().is_some_and(|basis| state.is_unchanged_since(basis));
        let read = || self.earlier.0.remove(&store).filter(is_valid).unwrap_or_else(|| read_store(state, store));
        self.stores.0.entry(store).or_insert_with(read).secrets.as_deref()
    }
}

fn read_store(state: &Propagated, store: StoreId) -> StoreContent {
    let (Ok(mut secrets), basis) = state.with_basis(|| state.secret_ids(store, LISTED_MAX)) else {
        return StoreContent { basis: None, secrets: None };
    };
    if let Some(secrets) = &mut secrets {
        secrets.sort_unstable();
    }
    StoreContent { basis, secrets }
}

fn describe_version(secret: SecretId, holding: &Holding, certain: bool) -> HeldVersion {
    HeldVersion {
        secret_id: encode_id(secret),
        version: holding.version.get(),
        tag: holding.tag,
        certain,
        last_seen_ms: holding.last_seen.get(),
    }
}

fn encode_id(secret: SecretId) -> Bytes {
    Bytes::copy_from_slice(secret.as_bytes())
}
