//! Secrets, with their values and versions. A secret's *pointers* say which version is current, which is previous, and
//! which is the candidate.

pub(super) mod authors;
pub(super) mod cascade;
pub(super) mod copies;
pub(super) mod deleted;
pub(super) mod edits;
pub(super) mod history;
pub(super) mod ingredients;
pub(super) mod json_objects;
pub(super) mod preconditions;
pub(super) mod readers;
pub(super) mod reminders;
mod secret_ref;
pub(super) mod separation;
pub(super) mod store_write;
pub(super) mod stores;
pub(super) mod trash;
pub(super) mod undo;
pub(super) mod variables;
pub(super) mod vault_mounts;
pub(super) mod version_limit;
pub(super) mod versions;

use std::collections::BTreeSet;

use types::{
    AccountId, ScopeSet, SecretId, SecretScopes, StoreId, ValueId, Version,
    mutation::{self, Mutation},
};

pub(crate) use self::secret_ref::SecretRef;
use super::{
    Halt, Verdict, View, apps,
    keys::deks,
    reject,
    rollouts::{self, dropped, provisional},
};
use crate::{
    Feature, List, Modifier, NewDek, NewSecret, NewValue, PointerMove, Prefix, Reason, Reminder, ReplyBody,
    SealedInput, SecretEdit, Stage, key,
    limits::ITEMS_MAX,
    record::{RolloutEnd, RolloutPlan, SecretExtras, SecretRecord, ValueRecord, VersionEntry},
};

/// Creates secrets, each with its reminder.
pub(crate) fn create_with_reminders(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    items: &[NewSecret],
    new_dek: Option<&NewDek>,
    reminders: &[Reminder],
) -> Verdict<ReplyBody> {
    if reminders.len() != items.len() {
        return reject(Reason::ReminderCount { reminders: reminders.len(), secrets: items.len() });
    }
    reminders.iter().try_for_each(|reminder| reminders::check_interval(reminder.rotate_every_ms))?;

    let reply = create(view, account, store, items, new_dek)?;
    for (item, reminder) in items.iter().zip(reminders) {
        let at = SecretRef { account, store, secret: item.id };
        let record = find_secret(view, at)?;
        reminders::put(view, at, &record, *reminder);
    }
    Ok(reply)
}

pub(crate) fn create(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    items: &[NewSecret],
    new_dek: Option<&NewDek>,
) -> Verdict<ReplyBody> {
    view.store(account, store)?;
    check_count(items.len())?;
    reserve_quota(view, account, items.len())?;

    deks::install_if_new(view, account, new_dek)?;
    Ok(ReplyBody::SecretsCreated { secrets: insert_all(view, account, store, items)? })
}

fn check_count(secrets: usize) -> Verdict<()> {
    if secrets == 0 || secrets > ITEMS_MAX {
        return reject(Reason::SecretCount { count: secrets, max: ITEMS_MAX });
    }
    Ok(())
}

fn insert_all(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    items: &[NewSecret],
) -> Verdict<Vec<(SecretId, Version)>> {
    items.iter().map(|item| Ok((item.id, insert(view, account, store, item)?))).collect()
}

/// Counts new secrets against the account's quota, or rejects them if they exceed it.
pub(crate) fn reserve_quota(view: &mut View<'_>, account: AccountId, added: usize) -> Verdict<()> {
    let mut usage = view.usage(account)?;
    let quota = view.state.quota(account)?;
    if usage.secrets as usize + added > quota.secrets as usize && !mutation::is_on(Mutation::QuotaIgnored) {
        return reject(Reason::SecretQuotaReached { count: usage.secrets, max: quota.secrets });
    }
    usage.secrets += added as u32;
    view.put(key::Usage { account }, &usage);
    Ok(())
}

/// Creates a secret with its first version.
pub(crate) fn insert(view: &mut View<'_>, account: AccountId, store: StoreId, item: &NewSecret) -> Verdict<Version> {
    let at = SecretRef { account, store, secret: item.id };
    check_scopes(view, item.scopes)?;
    let by_name = key::SecretName { store, name: item.name.clone() };
    if view.has(by_name.clone()) {
        return reject(Reason::SecretExists { secret: item.name.clone() });
    }
    // A deleted secret's id stays taken for as long as the secret can be undeleted.
    if view.has(at.key()) || view.has(key::Deleted { store, secret: item.id }) {
        return reject(Reason::SecretIdTaken { secret: item.id });
    }

    let version = raise_version(view, item.id, Version::new(1));
    let mut record = SecretRecord {
        account,
        store,
        name: item.name.clone(),
        scopes: item.scopes,
        comment: item.comment.clone(),
        created: view.time,
        modified: view.time,
        inline_versions: Vec::with_capacity(1),
        newest: version,
        current: version,
        previous: None,
        candidate: None,
        deleting: false,
        extras: SecretExtras::default(),
    };
    choose_form(view, at.secret, &mut record)?;

    add_version(view, at, &mut record, version, &item.value)?;
    view.put_secret(at.secret, &mut record)?;
    view.put(by_name, &item.id);
    variables::mark_if_declared(view, item);
    json_objects::mark_if_declared(view, at, &item.name)?;
    authors::note_newest(view, item.id, &record)?;
    Ok(version)
}

/// Returns the number of a new version: `next`, unless the command asks for a higher one. An import does, so that a
/// client that pins a version gets the value that it got from Vault.
fn raise_version(view: &View<'_>, secret: SecretId, next: Version) -> Version {
    let requested = view.modifiers.iter().find_map(|modifier| match modifier {
        Modifier::VersionsFrom(versions) => versions.get(&secret),
        _ => None,
    });
    requested.map_or(next, |number| next.max(Version::new(u64::from(*number))))
}

/// Gives a new or undeleted secret separate versions, if the feature level has them. No value is stored yet.
fn choose_form(view: &View<'_>, secret: SecretId, record: &mut SecretRecord) -> Verdict<()> {
    if !view.supports(Feature::SeparateVersions)? {
        return Ok(());
    }

    // The keys of values name no store, so a secret with this id in another store would share them.
    if view.scan_propagated(&Prefix::values(secret)).next().is_some() {
        return reject(Reason::SecretIdTaken { secret });
    }
    record.extras.version_count = Some(record.inline_versions.len() as u32);
    Ok(())
}

fn add_version(
    view: &mut View<'_>,
    at: SecretRef,
    record: &mut SecretRecord,
    version: Version,
    value: &SealedInput,
) -> Verdict<()> {
    let entry = VersionEntry { version, value_id: value.value_id, created: view.time };
    store_value(view, at, record, &entry, value)?;

    record.newest = version;
    record.inline_versions.push(entry);
    if let Some(count) = &mut record.extras.version_count {
        *count += 1;
    }
    Ok(())
}

/// Stores a sealed value, if its data key is accepted and its id is new. Of separate versions, only the inline
/// ones are compared.
fn store_value(
    view: &mut View<'_>,
    at: SecretRef,
    record: &SecretRecord,
    entry: &VersionEntry,
    value: &SealedInput,
) -> Verdict<()> {
    let max = view.state.quota(at.account)?.value_bytes as usize;
    let length = value.sealed.plaintext_len();
    if length > max {
        return reject(Reason::ValueTooLarge { bytes: length, max });
    }

    deks::count_use(view, at.account, at.store, value)?;
    let slot = record.slot_of(entry);
    let is_inline = record.inline_versions.iter().any(|other| other.value_id == value.value_id);
    if is_inline || (!record.has_separate_versions() && view.has(key::Value { secret: at.secret, slot })) {
        return reject(Reason::ValueIdTaken { value: value.value_id });
    }

    let SealedInput { dek, domain, sealed, .. } = value.clone();
    view.put(
        key::Value { secret: at.secret, slot },
        &ValueRecord { secret: at.secret, dek, domain, sealed, extras: entry.extras_in(slot) },
    );
    Ok(())
}

pub(crate) fn check_scopes(view: &View<'_>, scopes: SecretScopes) -> Verdict<()> {
    if scopes.within(ScopeSet::default()).is_empty() && !view.supports(Feature::StoreScopes)? {
        return reject(Reason::SecretNeedsScope);
    }
    Ok(())
}

/// Finds a secret of this account and store, unless it is being deleted.
pub(crate) fn find_secret(view: &View<'_>, at: SecretRef) -> Verdict<SecretRecord> {
    if view.passed.store.get() != Some((at.account, at.store)) {
        view.store(at.account, at.store)?;
        view.passed.store.set(Some((at.account, at.store)));
    }
    match view.read(at.key())? {
        Some(record) if !record.deleting => Ok(record),
        _ => reject(Reason::NoSecret { secret: at.secret }),
    }
}

fn check_expected_version(record: &SecretRecord, expect: Option<Version>) -> Verdict<()> {
    match expect {
        Some(expect) if expect != record.current && !mutation::is_on(Mutation::ExpectationIgnored) => {
            reject(Reason::VersionNotExpected {
                current: record.current,
                secret: record.name.clone(),
                expected: expect,
            })
        }
        _ => Ok(()),
    }
}

/// Checks the expected version of a conditional write. During a rollout, the write must expect the candidate instead of
/// the current version. Otherwise two writers who expect the current version would both succeed, and the first value
/// would be lost.
fn check_replaced_version(
    view: &View<'_>,
    at: SecretRef,
    record: &SecretRecord,
    expect: Option<Version>,
) -> Verdict<()> {
    let Some(expected) = expect else { return Ok(()) };

    // An earlier write of the same batch may have ended this secret's rollout, which the caller could not know.
    let mut staged = view.read(key::Staged { secret: at.secret })?;
    if staged.is_none() && view.supports(Feature::BatchesEndRollouts)? {
        staged = view.state.staged(at.secret)?;
    }

    match staged {
        None => check_expected_version(record, expect),
        Some(staged) if staged.version == expected => Ok(()),
        Some(staged) => {
            reject(Reason::StagedVersionNotExpected { staged: staged.version, secret: record.name.clone(), expected })
        }
    }
}

/// Updates and creates secrets atomically. Each item follows the same rules as a single write.
pub(crate) fn set_values(
    view: &mut View<'_>,
    account: AccountId,
    store: StoreId,
    values: &[NewValue],
    create: &[NewSecret],
    new_dek: Option<&NewDek>,
    plan: Option<&RolloutPlan>,
) -> Verdict<ReplyBody> {
    view.store(account, store)?;
    check_count(values.len() + create.len())?;
    apps::guard::check_empty_values_in(view, store, create)?;

    let has_own_plan = plan.is_some();
    let plan = rollouts::choose_plan(view, store, plan)?;
    let is_whole = plan.is_some() && view.supports(Feature::WholeRollouts)?;
    if is_whole {
        check_all_can_be_staged(view, store, values, has_own_plan)?;
    }
    let repeated = match is_whole && !create.is_empty() {
        true => None,
        false => rollouts::find_repeated(view, account, store, values, plan.as_ref())?,
    };

    // An account that is over its quota may still change the secrets that it has.
    if !create.is_empty() {
        reserve_quota(view, account, create.len())?;
    }
    deks::install_if_new(view, account, new_dek)?;

    // Update the existing secrets. An unchanged value gets no new version.
    let mut seen = BTreeSet::new();
    let mut versions = Vec::with_capacity(values.len());
    let mut staged = Vec::new();
    let mut modified = !create.is_empty();
    for new in values {
        let at = SecretRef { account, store, secret: new.secret };
        let record = find_secret(view, at)?;
        if !seen.insert(new.secret) {
            return reject(Reason::SecretNamedTwice { secret: record.name.clone() });
        }

        let edits = SecretEdit::from_fields(new.scopes, new.comment.as_ref());
        let version = if let Some(same) = new.same_as
            && ((same == record.current && !record.is_provisional()) || repeated.is_some())
        {
            keep_value(view, at, record, new.expect, repeated.is_some())?;
            edits::edit(view, at, &edits)?;
            same
        } else {
            let is_staged = plan.is_some() && (has_own_plan || !view.state.is_plan_exempt(new.secret));
            let stage = if is_staged { Stage::Candidate } else { Stage::Current };
            json_objects::check_merge(view, at, new.expect, if is_staged { plan.as_ref() } else { None })?;
            let version = set_value(view, at, &new.value, new.expect, stage, &edits)?;
            if is_staged {
                staged.push((new.secret, version));
            }
            modified = true;
            version
        };
        versions.push((new.secret, version));
    }

    // Create the new secrets, then start one rollout for all staged values.
    let created = insert_all(view, account, store, create)?;
    if is_whole && !staged.is_empty() {
        for &(secret, version) in &created {
            provisional::mark(view, SecretRef { account, store, secret })?;
            staged.push((secret, version));
        }
    }
    let rollout = match (repeated, plan) {
        (Some(running), _) => running,
        (None, Some(plan)) if !staged.is_empty() => rollouts::start(view, account, store, staged, plan)?,
        _ => return Ok(ReplyBody::ValuesSet { values: versions, created, modified }),
    };
    Ok(ReplyBody::RolloutStarted { rollout, values: versions, created, modified })
}

/// Rejects a write under a plan if a part of it would apply at once. An unchanged value counts too, or the result would
/// tell whether a guess is right.
fn check_all_can_be_staged(view: &View<'_>, store: StoreId, values: &[NewValue], has_own_plan: bool) -> Verdict<()> {
    let is_exempt = |new: &&NewValue| !has_own_plan && view.state.is_plan_exempt(new.secret);
    if values.iter().all(|new| is_exempt(&new)) {
        return Ok(());
    }

    let mut exempt = Vec::new();
    for new in values {
        let Some(record) = view.live_secret(store, new.secret)? else { continue };
        check_scopes_stay(view, &record, new.scopes)?;
        if is_exempt(&new) {
            exempt.push(record.name);
        }
    }
    if exempt.is_empty() {
        return Ok(());
    }
    let (secrets, more) = List::fit_names(&exempt);
    reject(Reason::ExemptBesideRollout { secrets, more })
}

fn check_scopes_stay(view: &View<'_>, record: &SecretRecord, scopes: Option<SecretScopes>) -> Verdict<()> {
    match scopes {
        Some(scopes) if view.scopes_in(record.store, scopes)? != view.scopes_of(record)? => {
            reject(Reason::ScopesBesideRollout { secret: record.name.clone() })
        }
        _ => Ok(()),
    }
}

/// Handles a write of a value that the secret already has. `is_repeated` is set if the command repeats the write that
/// started a running rollout.
fn keep_value(
    view: &mut View<'_>,
    at: SecretRef,
    record: SecretRecord,
    expect: Option<Version>,
    is_repeated: bool,
) -> Verdict<()> {
    variables::check_declaration(view, at.secret, &record.name)?;

    // Check the version that the caller expects. A repeat of the write that started the rollout is allowed to expect
    // the current version, as the original write did.
    if !is_repeated || expect != Some(record.current) {
        check_replaced_version(view, at, &record, expect)?;
    }

    // The caller wrote the value that is already current. End any rollout, so that no edge keeps serving a different
    // value.
    if !is_repeated && rollouts::preempt(view, at, RolloutEnd::Replaced)? {
        end_candidate(view, at, record, false)?;
    }
    Ok(())
}

/// Like [`set_value`], but uses the store's default rollout plan, if there is one, to make the value current.
pub(crate) fn set_value_by_default_plan(
    view: &mut View<'_>,
    at: SecretRef,
    value: &SealedInput,
    expect: Option<Version>,
    stage: Stage,
    edits: &[SecretEdit],
) -> Verdict<ReplyBody> {
    if let Some(plan) = rollouts::choose_plan(view, at.store, None)?
        && stage == Stage::Current
        && !view.state.is_plan_exempt(at.secret)
    {
        for edit in edits {
            if let SecretEdit::SetScopes(scopes) = edit
                && view.supports(Feature::WholeRollouts)?
            {
                check_scopes_stay(view, &find_secret(view, at)?, Some(*scopes))?;
            }
        }
        json_objects::check_merge(view, at, expect, Some(&plan))?;
        let version = set_value(view, at, value, expect, Stage::Candidate, edits)?;
        let values = vec![(at.secret, version)];
        let rollout = rollouts::start(view, at.account, at.store, values.clone(), plan)?;
        return Ok(ReplyBody::RolloutStarted { rollout, values, created: Vec::new(), modified: true });
    }

    // A candidate without a plan would end the rollout, and so delete the secret that it is meant for.
    if stage == Stage::Candidate
        && let Some(record) = view.live_secret(at.store, at.secret)?.filter(SecretRecord::is_provisional)
    {
        return reject(Reason::SecretInRollout { secret: record.name });
    }

    json_objects::check_merge(view, at, expect, None)?;
    let version = set_value(view, at, value, expect, stage, edits)?;
    Ok(ReplyBody::ValueSet { version })
}

/// Adds a version, and returns its number.
pub(crate) fn set_value(
    view: &mut View<'_>,
    at: SecretRef,
    value: &SealedInput,
    expect: Option<Version>,
    stage: Stage,
    edits: &[SecretEdit],
) -> Verdict<Version> {
    let mut record = find_secret(view, at)?;
    variables::check_declaration(view, at.secret, &record.name)?;
    check_replaced_version(view, at, &record, expect)?;
    json_objects::check_declaration(view, at, &record)?;
    json_objects::inherit_origin(view, at, &record, value)?;

    // A new value ends the secret's running rollout.
    let replaced = record.candidate;
    if replaced.is_some() && rollouts::preempt(view, at, RolloutEnd::Replaced)? {
        drop_candidate(view, at, &mut record)?;
    }

    edits::apply_edits(view, at, &mut record, edits)?;
    record.modified = view.time;

    // Append the version, and make it the current version or the candidate.
    let next = record.newest.next().ok_or(Halt::Broken { what: "a version number overflowed" })?;
    let version = raise_version(view, at.secret, next);
    add_version(view, at, &mut record, version, value)?;

    let never_current = record.is_provisional().then_some(record.current);
    match stage {
        Stage::Current => set_current(&mut record, version),
        Stage::Candidate => {
            drop_candidate(view, at, &mut record)?;
            record.candidate = Some(version);
            if record.is_provisional() {
                record.current = version;
            }
        }
    }
    if let Some(old) = never_current.filter(|old| !view.has(key::Dropped { secret: at.secret, version: *old })) {
        versions::destroy(view, at.secret, &mut record, old)?;
    }

    versions::evict_after_write(view, at, &mut record, replaced)?;
    authors::note_newest(view, at.secret, &record)?;
    view.put_secret(at.secret, &mut record)?;
    reminders::update_due_time(view, at, &record)?;
    Ok(version)
}

/// Drops the secret's candidate, if there is one. A candidate that never became current may have been written by
/// mistake. It is hidden or deleted, so that consumers cannot read it by version number.
pub(crate) fn drop_candidate(view: &mut View<'_>, at: SecretRef, record: &mut SecretRecord) -> Result<(), Halt> {
    let Some(staged) = record.candidate.take() else { return Ok(()) };
    if record.is_provisional() {
        return dropped::retain(view, at, staged).map(drop);
    }

    let was_live = staged == record.current || record.previous == Some(staged);
    if !view.supports(Feature::CandidateCleanup)? || was_live || dropped::retain(view, at, staged)? {
        return Ok(());
    }

    versions::destroy(view, at.secret, record, staged)
}

/// Promotes or drops the candidate of a rollout that has ended, and writes the secret.
pub(crate) fn end_candidate(
    view: &mut View<'_>,
    at: SecretRef,
    mut record: SecretRecord,
    is_promoted: bool,
) -> Result<(), Halt> {
    if !is_promoted {
        drop_candidate(view, at, &mut record)?;
    } else if let Some(candidate) = record.candidate.take() {
        set_current(&mut record, candidate);
        versions::evict_after_promotion(view, at, &mut record)?;
    }

    record.modified = view.time;
    view.put_secret(at.secret, &mut record)?;
    reminders::update_due_time(view, at, &record)?;
    Ok(())
}

fn set_current(record: &mut SecretRecord, version: Version) {
    if record.extras.provisional.take().is_none() {
        record.previous = Some(record.current);
    }
    record.current = version;
}

pub(crate) fn move_pointer(
    view: &mut View<'_>,
    at: SecretRef,
    to: PointerMove,
    expect: Option<Version>,
) -> Verdict<ReplyBody> {
    let mut record = find_secret(view, at)?;
    check_expected_version(&record, expect)?;

    // Any pointer move ends the secret's running rollout.
    let end = match to {
        PointerMove::Promote => RolloutEnd::Promoted { note: String::new() },
        PointerMove::Rollback { to } if record.candidate == Some(to) => RolloutEnd::Promoted { note: String::new() },
        PointerMove::Rollback { .. } | PointerMove::Revert => RolloutEnd::RolledBack,
        PointerMove::DropCandidate => RolloutEnd::Aborted { note: String::new() },
    };
    let had_rollout = rollouts::preempt(view, at, end.clone())?;
    if had_rollout && end == RolloutEnd::RolledBack {
        drop_candidate(view, at, &mut record)?;
    }

    match to {
        PointerMove::Rollback { to } => {
            if !view.has_version(at.secret, &record, to) {
                return reject(Reason::NoVersion { secret: record.name.clone(), version: to });
            }
            view.delete(key::Dropped { secret: at.secret, version: to });
            if to != record.current || record.is_provisional() {
                set_current(&mut record, to);
            }
            if record.candidate == Some(to) && view.supports(Feature::CandidateCleanup)? {
                record.candidate = None;
            }
        }
        PointerMove::Promote => match record.candidate.take() {
            Some(candidate) => {
                set_current(&mut record, candidate);
                versions::evict_after_promotion(view, at, &mut record)?;
            }
            None => return reject(Reason::NothingToPromote { secret: record.name.clone() }),
        },
        // `Revert` undoes the last write. If that write started a rollout, ending the rollout has already undone it.
        PointerMove::Revert if had_rollout => {}
        PointerMove::Revert => match record.previous {
            Some(previous) => set_current(&mut record, previous),
            None => return reject(Reason::NothingToRevertTo { secret: record.name.clone() }),
        },
        PointerMove::DropCandidate => {
            if record.candidate.is_none() {
                return reject(Reason::NothingToDrop { secret: record.name.clone() });
            }
            drop_candidate(view, at, &mut record)?;
        }
    }

    json_objects::check_served_versions(view, at, &record)?;

    let moved =
        ReplyBody::PointersMoved { current: record.current, previous: record.previous, candidate: record.candidate };
    if view.read(at.key())?.as_ref() != Some(&record) {
        record.modified = view.time;
        view.put_secret(at.secret, &mut record)?;
        reminders::update_due_time(view, at, &record)?;
    }
    Ok(moved)
}

/// Replaces the sealed value of a version with the same plaintext, sealed again.
pub(crate) fn reseal(
    view: &mut View<'_>,
    at: SecretRef,
    version: Version,
    replaces: ValueId,
    value: &SealedInput,
) -> Verdict<ReplyBody> {
    let mut record = find_secret(view, at)?;
    let Some(old) = view.version(at.secret, &record, version)?.filter(|entry| entry.value_id == replaces) else {
        return reject(Reason::ResealedVersionGone { version, secret: record.name });
    };

    let new = VersionEntry { value_id: value.value_id, ..old };
    view.delete(key::Value { secret: at.secret, slot: record.slot_of(&old) });
    store_value(view, at, &record, &new, value)?;
    if let Some(inline) = record.inline_versions.iter_mut().find(|entry| **entry == old) {
        *inline = new;
    }
    view.put_secret(at.secret, &mut record)?;
    Ok(ReplyBody::ValueResealed { version })
}
