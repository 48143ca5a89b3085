//! One node's report of its holders, in the form in which a control node keeps it.

use types::{AccountId, ConsumerRef, Position, SecretId, StoreId, UnixMillis};
use wire::{
    internal::{HeldStore, HeldVersion, HoldersReport, ReportedHolder, ReportedInstance},
    parse::{self, FieldError},
    v1,
};

#[derive(Default)]
pub(crate) struct NodeHolders {
    /// `None` for a control node that serves no lookups.
    pub(super) position: Option<Position>,
    /// The cluster time at `position`.
    pub(super) time: UnixMillis,
    pub(super) instances: Vec<Instance>,
    pub(super) denials: Vec<(SecretId, v1::SecretHolder)>,
    pub(super) cut: Cut,
    /// Holders of the versions that were created until then may be missing.
    pub(super) incomplete_until: UnixMillis,
}

/// What did not fit into a report.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Cut {
    #[default]
    Nothing,
    CurrentVersions,
    AnyVersions,
}

pub(super) struct Instance {
    /// Describes the instance itself, so it has no version.
    pub(super) holder: v1::SecretHolder,
    /// `None` if the report names no account.
    account: Option<AccountId>,
    pub(super) stores: Vec<WholeStore>,
    pub(super) versions: Vec<ListedVersion>,
    pub(super) variables_left_out: Option<u32>,
    pub(super) is_untried: bool,
}

/// A store from which an instance holds the current version of every secret, with exceptions.
pub(super) struct WholeStore {
    pub(super) id: StoreId,
    /// Sorted, for a binary search.
    except: Vec<SecretId>,
}

pub(super) struct ListedVersion {
    pub(super) secret: SecretId,
    pub(super) version: u64,
    pub(super) tag: u64,
    pub(super) is_certain: bool,
    pub(super) last_seen_ms: u64,
}

impl Instance {
    pub(super) fn belongs_to(&self, consumer: &ConsumerRef) -> bool {
        self.account.is_none_or(|account| account == consumer.account)
            && self.holder.consumer.split_once('/').is_some_and(|(_, name)| name == consumer.name.as_str())
            && self.holder.consumer == consumer.to_string()
    }
}

impl WholeStore {
    pub(super) fn includes(&self, secret: SecretId) -> bool {
        self.except.binary_search(&secret).is_err()
    }
}

impl NodeHolders {
    /// Keeps about `bytes_max` of the report.
    pub(crate) fn parse(mut report: HoldersReport, bytes_max: usize) -> Result<Self, FieldError> {
        // An edge whose replica is below the minimum feature level may list holders among its denials.
        let is_denial = |entry: &ReportedHolder| entry.holder.as_ref().is_some_and(|holder| !holder.error.is_empty());
        if !report.holders.iter().all(is_denial) {
            report.holders.retain(is_denial);
            report.truncated = true;
            report.has_all_old_versions = false;
        }
        report.cut_to(bytes_max);

        let mut denials = Vec::new();
        for entry in report.holders {
            denials.push((parse_secret_id(&entry.secret_id)?, entry.holder.unwrap_or_default()));
        }
        Ok(Self {
            position: report.position.map(Into::into),
            time: UnixMillis::new(report.time_ms),
            instances: report.instances.into_iter().map(parse_instance).collect::<Result<_, _>>()?,
            denials,
            cut: match (report.truncated, report.has_all_old_versions) {
                (false, _) => Cut::Nothing,
                (true, true) => Cut::CurrentVersions,
                (true, false) => Cut::AnyVersions,
            },
            incomplete_until: UnixMillis::new(report.incomplete_until_ms),
        })
    }
}

fn parse_instance(instance: ReportedInstance) -> Result<Instance, FieldError> {
    Ok(Instance {
        holder: parse::required("holder", instance.holder)?,
        account: instance.account_id[..].try_into().ok().map(AccountId::from_bytes),
        stores: instance.stores.iter().map(parse_store).collect::<Result<_, _>>()?,
        versions: instance.old.iter().chain(&instance.current).map(parse_version).collect::<Result<_, _>>()?,
        variables_left_out: instance.variables_left_out,
        is_untried: instance.untried,
    })
}

fn parse_store(store: &HeldStore) -> Result<WholeStore, FieldError> {
    let ids = store.except.chunks(size_of::<SecretId>());
    let mut except = ids.map(parse_secret_id).collect::<Result<Vec<_>, _>>()?;
    except.sort_unstable();
    Ok(WholeStore { id: StoreId::from_bytes(parse::fixed("store_id", &store.store_id)?), except })
}

fn parse_version(held: &HeldVersion) -> Result<ListedVersion, FieldError> {
    let HeldVersion { version, tag, certain, last_seen_ms, .. } = *held;
    Ok(ListedVersion { secret: parse_secret_id(&held.secret_id)?, version, tag, is_certain: certain, last_seen_ms })
}

fn parse_secret_id(bytes: &[u8]) -> Result<SecretId, FieldError> {
    parse::fixed("secret_id", bytes).map(SecretId::from_bytes)
}
