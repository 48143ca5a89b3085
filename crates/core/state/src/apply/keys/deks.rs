//! Data keys: which key may seal a value, how often it may be used, and how it is replaced.
//!
//! An account has one current data key in each key domain.

use std::collections::BTreeSet;

use types::{AccountId, KeyDomain, StoreId, mutation, mutation::Mutation};

use super::domains;
use crate::{
    Feature, NewDek, Reason, Rejection, RejectionKind, ReplyBody, Rewrap, SealedInput,
    apply::view::AcceptedDek,
    apply::{Halt, Verdict, View, reject},
    key,
    limits::{DEK_GRACE, ITEMS_MAX, WRAP_BYTES_MAX, WRAPS_MAX},
    record::{AccountRecord, CurrentDeksRecord, DekRecord, DekState, PreviousDek, WrappedDek},
};

/// Checks that the data key that sealed `value` is still accepted for the store, and counts the use.
pub(crate) fn count_use(view: &mut View<'_>, account: AccountId, store: StoreId, value: &SealedInput) -> Verdict<()> {
    let subject = (account, store, value.dek, value.domain.clone());
    let uses_max = match &view.passed.dek {
        Some(accepted) if accepted.subject == subject => accepted.uses_max,
        _ => check_accepted(view, account, store, value)?,
    };
    view.passed.dek = Some(AcceptedDek { subject, uses_max });

    let key = key::DekUses { account, dek: value.dek };
    let uses: u64 = view.read(key.clone())?.unwrap_or(0);
    if uses >= uses_max {
        return reject(Reason::DataKeyUsedUp);
    }
    view.put(key, &(uses + 1));
    Ok(())
}

/// Returns how often the value's data key may be used in all.
fn check_accepted(view: &View<'_>, account: AccountId, store: StoreId, value: &SealedInput) -> Verdict<u64> {
    let domain = domains::read_store_domain(view, store)?;
    let deks = read_current(view, account, &domain)?;
    let settings = view.settings()?;
    if value.domain != domain && settings.supports(Feature::KeyDomains) {
        return reject(Reason::ValueOfOtherDomain { sealed_in: value.domain.clone(), domain });
    }

    let previous = deks.previous.filter(|previous| previous.dek == value.dek && view.time < previous.until);
    if deks.current != Some(value.dek) && previous.is_none() && !mutation::is_on(Mutation::GraceEndless) {
        return reject(Reason::DataKeyNotCurrent);
    }

    // The account may still list an outdated data key that was deleted, so treat a missing key as not current.
    let dek = view.require(key::Dek { account, dek: value.dek }, || Reason::DataKeyNotCurrent)?;
    if dek.era != settings.dek_era {
        return reject(Reason::DataKeyExposed);
    }
    if dek.wrap(&value.domain).is_none() {
        return reject(Reason::DataKeyOfOtherDomain { domain: value.domain.clone() });
    }
    Ok(settings.dek_uses_max)
}

/// Installs the new data key that was sent with a value, if any. If another key has become current meanwhile, the
/// command is rejected, and the proposer must seal the value again with the current key.
pub(crate) fn install_if_new(view: &mut View<'_>, account: AccountId, new_dek: Option<&NewDek>) -> Verdict<()> {
    match new_dek {
        Some(dek) => install(view, account, dek, true, RejectionKind::Reseal),
        None => Ok(()),
    }
}

pub(crate) fn mint(view: &mut View<'_>, account: AccountId, dek: &NewDek, grace: bool) -> Verdict<ReplyBody> {
    install(view, account, dek, grace, RejectionKind::Precondition)?;
    Ok(ReplyBody::DekMinted { dek: dek.id })
}

/// Makes a data key current. `stale` is the kind of rejection to return if the proposer saw an outdated data key or
/// epoch.
fn install(view: &mut View<'_>, account: AccountId, new: &NewDek, grace: bool, stale: RejectionKind) -> Verdict<()> {
    let has_domains = view.supports(Feature::KeyDomains)?;
    let domain = match new.wraps.first() {
        Some(wrap) if has_domains => wrap.domain.clone(),
        _ => KeyDomain::global(),
    };
    let before = read_current(view, account, &domain)?;
    let settings = view.settings()?;

    if new.replaces != before.current {
        return reject(Rejection::from(Reason::DataKeyReplaced).with_kind(stale));
    }
    let key = key::Dek { account, dek: new.id };
    if view.has(key.clone()) {
        return reject(Reason::DataKeyIdTaken { key: new.id });
    }
    check_wraps(view, &new.wraps, if has_domains { 1 } else { WRAPS_MAX }, stale)?;

    for wrap in &new.wraps {
        view.change_count(epoch_uses_key(wrap), |uses| uses.checked_add(1))?;
    }
    let after = replace_current(view, account, before, new, grace)?;
    put_current(view, account, domain, after)?;

    let dek = DekRecord {
        account,
        id: new.id,
        wraps: new.wraps.clone(),
        created: view.time,
        state: DekState::Active,
        era: settings.dek_era,
    };
    view.put(key, &dek);
    Ok(())
}

fn read_current(view: &View<'_>, account: AccountId, domain: &KeyDomain) -> Verdict<CurrentDeksRecord> {
    let record = view.account(account)?;
    if domain.is_global() {
        return Ok(record.global_deks());
    }
    Ok(view.read(key::CurrentDeks { account, domain: domain.clone() })?.unwrap_or_default())
}

fn put_current(view: &mut View<'_>, account: AccountId, domain: KeyDomain, deks: CurrentDeksRecord) -> Verdict<()> {
    if domain.is_global() {
        let record = AccountRecord { current_dek: deks.current, previous_dek: deks.previous, ..view.account(account)? };
        view.put(key::Account { account }, &record);
    } else {
        view.put(key::CurrentDeks { account, domain }, &deks);
    }
    Ok(())
}

/// Returns the record with `new` as the current data key. Retires older keys that are no longer allowed to seal values.
fn replace_current(
    view: &mut View<'_>,
    account: AccountId,
    before: CurrentDeksRecord,
    new: &NewDek,
    grace: bool,
) -> Result<CurrentDeksRecord, Halt> {
    let (kept, dropped) = if grace { (before.current, None) } else { (None, before.current) };
    for dek in before.previous.map(|previous| previous.dek).into_iter().chain(dropped) {
        let key = key::Dek { account, dek };
        if let Some(old) = view.read(key.clone())? {
            view.put(key, &DekRecord { state: DekState::Retired, ..old });
        }
    }

    Ok(CurrentDeksRecord {
        current: Some(new.id),
        previous: kept.map(|dek| PreviousDek { dek, until: view.time.plus(DEK_GRACE) }),
    })
}

fn check_wraps(view: &View<'_>, wraps: &[WrappedDek], max: usize, stale: RejectionKind) -> Verdict<()> {
    let domains: BTreeSet<_> = wraps.iter().map(|wrap| &wrap.domain).collect();
    if wraps.is_empty() || wraps.len() > max || domains.len() != wraps.len() {
        return reject(Reason::WrapCount { max });
    }
    wraps.iter().try_for_each(|wrap| check_wrap(view, wrap, stale))
}

fn check_wrap(view: &View<'_>, wrap: &WrappedDek, stale: RejectionKind) -> Verdict<()> {
    if wrap.bytes.is_empty() || wrap.bytes.len() > WRAP_BYTES_MAX {
        return reject(Reason::WrapLength { bytes: wrap.bytes.len(), max: WRAP_BYTES_MAX });
    }

    match view.state.active_kek_epoch(&wrap.domain)? {
        Some(active) if active.n == wrap.epoch => Ok(()),
        Some(active) => {
            let reason = Reason::EpochNotActive { active: active.n, domain: wrap.domain.clone(), epoch: wrap.epoch };
            reject(Rejection::from(reason).with_kind(stale))
        }
        None => reject(Reason::NoActiveEpoch { domain: wrap.domain.clone() }),
    }
}

/// Updates the use counts of KEK epochs when the wrapped key `old` is replaced by `new`. This is for data keys that do
/// not belong to an account.
pub(crate) fn replace_wrap(view: &mut View<'_>, old: Option<&WrappedDek>, new: Option<&WrappedDek>) -> Verdict<()> {
    if let Some(new) = new {
        check_wrap(view, new, RejectionKind::Reseal)?;
        view.change_count(epoch_uses_key(new), |uses| uses.checked_add(1))?;
    }
    if let Some(old) = old {
        view.change_count(epoch_uses_key(old), |uses| uses.checked_sub(1))?;
    }
    Ok(())
}

fn epoch_uses_key(wrap: &WrappedDek) -> key::EpochUses {
    key::EpochUses { domain: wrap.domain.clone(), epoch: wrap.epoch }
}

/// Rewraps data keys. Skips a key that is no longer wrapped by the item's `from` epoch, because it was already
/// rewrapped.
pub(crate) fn rewrap(view: &mut View<'_>, items: &[Rewrap]) -> Verdict<ReplyBody> {
    if items.is_empty() || items.len() > ITEMS_MAX {
        return reject(Reason::DataKeyCount { count: items.len(), max: ITEMS_MAX });
    }

    let mut count = 0;
    for item in items {
        check_wrap(view, &item.wrap, RejectionKind::Precondition)?;
        let key = key::Dek { account: item.account, dek: item.dek };
        let mut dek: DekRecord = view.require(key.clone(), || Reason::NoDataKey { key: item.dek })?;
        let Some(wrap) = dek.wraps.iter_mut().find(|wrap| wrap.domain == item.wrap.domain && wrap.epoch == item.from)
        else {
            continue;
        };

        view.change_count(epoch_uses_key(wrap), |uses| uses.checked_sub(1))?;
        view.change_count(epoch_uses_key(&item.wrap), |uses| uses.checked_add(1))?;
        *wrap = item.wrap.clone();
        view.put(key, &dek);
        count += 1;
    }
    Ok(ReplyBody::DeksRewrapped { count })
}

/// Stops all existing data keys from sealing new values, by incrementing the data key era. Returns the new era.
pub(crate) fn begin_era(view: &mut View<'_>) -> Verdict<u32> {
    let mut settings = view.settings()?;
    settings.dek_era = settings.dek_era.saturating_add(1);
    view.put(key::Settings, &settings);
    Ok(settings.dek_era)
}

/// Deletes a data key. Its account may still list it as current until the next write installs a new one.
pub(crate) fn delete(view: &mut View<'_>, dek: &DekRecord) -> Result<(), Halt> {
    view.delete(key::Dek { account: dek.account, dek: dek.id });
    view.delete(key::DekUses { account: dek.account, dek: dek.id });
    dek.wraps.iter().try_for_each(|wrap| view.change_count(epoch_uses_key(wrap), |uses| uses.checked_sub(1)))
}
