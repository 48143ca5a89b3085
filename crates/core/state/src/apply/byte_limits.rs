//! The byte quota of accounts, and the limit on the cluster's size. Since feature level 10.
//!
//! The limits are checked on what a command has written, whatever its kind:
//!
//! 1. **Above a limit,** new objects such as secrets and bindings are rejected.
//! 2. **New values** still pass, because any of them may replace a leaked one. They can use a reserve above the limit.
//! 3. **Above the reserve,** only what a response to a leak needs can still grow ([`overdrafts`]).
//!
//! So deletions, revocations and the cluster's own work always pass, without being listed here.

mod growth;
mod overdrafts;

use std::collections::BTreeMap;

use types::{AccountId, SecretId, Version};

use self::growth::{Growth, find_owner};
use super::{Halt, Verdict, View, reject};
use crate::{
    CommandBody, Feature, Keyspace, Prefix, Reason, State, StorageUse, TypedKey, key,
    limits::{RESERVE_BYTES_MIN, RESERVE_DIVISOR, VERSIONS_MAX},
    record::{SecretRecord, VersionEntry},
    state::{measure_record, measure_version},
    target::{Target, WorkerEffect},
};

/// A limit that is exceeded after a command.
#[derive(Clone)]
struct Excess {
    reason: Reason,
    is_above_reserve: bool,
}

impl Excess {
    fn find(before: StorageUse, added: i64, explain: fn(u64, u64) -> Reason) -> Option<Self> {
        let bytes = before.bytes.saturating_add_signed(added);
        let above_limit = bytes.checked_sub(before.max).filter(|above| *above > 0)?;
        let reserve = RESERVE_BYTES_MIN.max(before.max / RESERVE_DIVISOR);
        Some(Self { reason: explain(bytes, before.max), is_above_reserve: above_limit > reserve })
    }
}

/// Counts what a command has written, and rejects it if that exceeds a limit.
pub(super) fn charge(view: &mut View<'_>, body: &CommandBody) -> Verdict<()> {
    if view.list_propagated_writes().next().is_none() || !view.state.supports(Feature::ByteLimits)? {
        return Ok(());
    }
    let growth = Growth::measure(view)?;
    let may_add_objects = is_redeployment(body, &growth);

    let cluster =
        Excess::find(view.state.cluster_use()?, growth.bytes, |bytes, max| Reason::ClusterFull { bytes, max });
    if let Some(excess) = &cluster
        && growth.adds_object
        && growth.bytes > 0
        && !may_add_objects
    {
        return reject(excess.reason.clone());
    }
    if let Some(excess) = &cluster
        && excess.is_above_reserve
        && overdrafts::lengthens_only_comment(view)?
    {
        return reject(excess.reason.clone());
    }

    for (account, added) in &growth.accounts {
        let before = view.state.account_use(*account)?;
        let own = Excess::find(before, added.bytes, |bytes, max| Reason::ByteQuotaReached { bytes, max });
        if let Some(excess) = &own
            && added.adds_object
            && added.bytes > 0
            && !may_add_objects
        {
            return reject(excess.reason.clone());
        }

        let above_reserve = cluster.iter().chain(&own).find(|excess| excess.is_above_reserve);
        overdrafts::update(view, body, added, above_reserve.map(|excess| &excess.reason))?;
        if added.bytes != 0 {
            let key = key::AccountBytes { account: *account };
            view.change_count(key, |bytes| Some(bytes.saturating_add_signed(added.bytes)))?;
        }
    }
    Ok(())
}

/// Whether the command rolls a Worker back, or changes it without new code or secrets, for example to replace a value.
/// Both need new objects: each deployed version has a consumer with bindings.
fn is_redeployment(body: &CommandBody, growth: &Growth) -> bool {
    let Target::Worker(.., effect) = body.target() else { return false };
    match effect {
        WorkerEffect::Deploy(_) => true,
        WorkerEffect::Change(upload) => upload.code.is_none() && !growth.adds_secret,
        WorkerEffect::Upload(_) | WorkerEffect::Maintain => false,
    }
}

/// Lists what each version of a secret counts towards its account's quota.
fn measure_versions(state: &State, secret: SecretId, record: &SecretRecord) -> Result<Vec<(Version, u64)>, Halt> {
    let measure = |entry: VersionEntry| {
        let stored = state.stored(&TypedKey::Value { secret, slot: record.slot_of(&entry) }.encode());
        Ok((entry.version, stored.map_or(Ok(0), measure_version)?))
    };
    state.versions(secret, record)?.into_iter().map(measure).collect()
}

#[derive(Default)]
struct AccountSize {
    now: u64,
    /// The size once every secret has a full history of values like its current one.
    with_full_history: u64,
}

/// Counts the existing data when the cluster enables [`Feature::ByteLimits`], and raises the limits for which it is
/// too large. An account gets room for twice what rotating its present secrets would ever take.
pub(super) fn count_existing_data(view: &mut View<'_>) -> Result<(), Halt> {
    let state = view.state;
    for (account, size) in measure_accounts(state)? {
        view.put(key::AccountBytes { account }, &size.now);
        let needed = add_room(size.now.max(size.with_full_history));
        if needed > state.account_use(account)?.max {
            view.update(key::StorageLimits { account: Some(account) }, |limits| limits.bytes = Some(needed))?;
        }
    }

    let cluster = state.cluster_use()?;
    if add_room(cluster.bytes) > cluster.max {
        view.put(key::ClusterBytesMax, &add_room(cluster.bytes));
    }
    Ok(())
}

/// Counts each account's bytes again, and leaves its quota as it is.
pub(super) fn recount(view: &mut View<'_>) -> Result<(), Halt> {
    for (account, size) in measure_accounts(view.state)? {
        view.put(key::AccountBytes { account }, &size.now);
    }
    Ok(())
}

fn measure_accounts(state: &State) -> Result<BTreeMap<AccountId, AccountSize>, Halt> {
    let mut accounts = BTreeMap::<AccountId, AccountSize>::new();
    for key::Secret { store, secret } in state.keys_of(&Prefix::keyspace(Keyspace::Secret)) {
        let Some(record) = state.secret_even_deleting(store, secret)? else { continue };
        let size = accounts.entry(record.account).or_default();

        for (version, bytes) in measure_versions(state, secret, &record)? {
            size.now += bytes;
            if version == record.current {
                size.with_full_history += bytes * VERSIONS_MAX as u64;
            }
        }
    }

    for (key, content) in state.propagated().records() {
        let bytes = content.as_bytes();
        if let Some(account) = find_owner(key, bytes)? {
            let size = accounts.entry(account).or_default();
            size.now += measure_record(key, bytes);
            size.with_full_history += measure_record(key, bytes);
        }
    }

    Ok(accounts)
}

/// Doubles a size, and rounds it up to whole MiB.
const fn add_room(bytes: u64) -> u64 {
    (2 * bytes).next_multiple_of(1 << 20)
}
