//! Seals the new values of one command, and declares what `apply` must know about them.
//!
//! Every value is sealed and included in the command, even if it equals the stored version. `apply` skips such a value
//! only if that version is still current. If unchanged values were omitted, a concurrent write could leave half of the
//! secrets with another writer's values.

use state::{
    NewDek, NewIngredient, NewSecret, NewValue, Principal, Stage, State,
    record::{SecretRecord, VersionRef},
};
use types::{Comment, SecretId, SecretName, SecretScopes, StoreId, Version};
use zeroize::Zeroizing;

use super::{Comparer, Declarations, NewItem, ingredients, value_ids};
use crate::{
    core::Core,
    error::ApiError,
    keys::{SealingKey, SecretLocation},
    request::resolve::ResolvedStore,
};

/// A new value from the request. The plaintext is wiped on drop.
#[derive(Clone)]
pub(crate) struct RequestedValue {
    pub(super) value: Zeroizing<Vec<u8>>,
    pub(super) stage: Stage,
    pub(super) expect: Option<Version>,
    pub(super) scopes: Option<SecretScopes>,
    pub(super) comment: Option<Comment>,
    /// The requested number of the new version, or 0.
    pub(super) version: u32,
    pub(super) built_from: Vec<SecretName>,
}

/// The secret that a [`RequestedValue`] is for.
pub(crate) struct FoundSecret {
    pub(crate) id: SecretId,
    pub(super) name: SecretName,
    /// The version that already has the new value, if any.
    pub(super) same_as: Option<Version>,
    pub(super) is_json_object: bool,
    /// The ingredients of the old value that the new one may contain.
    pub(super) kept: Vec<NewIngredient>,
    /// All ingredients of the old value, unless the request names those of the new one.
    pub(super) former: Vec<SecretId>,
    /// Whether the new value comes from an import that lists more than its changes.
    pub(super) is_from_whole_file: bool,
}

impl FoundSecret {
    pub(super) fn compare(
        state: &State,
        comparer: &Comparer<'_>,
        id: SecretId,
        record: SecretRecord,
        new: &RequestedValue,
    ) -> Self {
        let needs_version = new.stage == Stage::Candidate || u64::from(new.version) > record.newest.get();
        let same_as = if needs_version { None } else { comparer.find_same_version(id, &record, &new.value) };

        let mut kept = Vec::new();
        let mut former = Vec::new();
        if new.built_from.is_empty() {
            former.extend(ingredients::list_present(state, id, &record).iter().map(|part| part.secret));
        }
        if !former.is_empty() {
            kept = comparer.find_kept_ingredients(id, &record, &new.value, same_as);
        }
        Self {
            id,
            is_json_object: state.is_json_object(record.store, id),
            name: record.name,
            same_as,
            kept,
            former,
            is_from_whole_file: false,
        }
    }

    /// The new value always gets a version, and contains nothing of the old one.
    pub(crate) fn without_comparison(state: &State, id: SecretId, record: SecretRecord) -> Self {
        let is_json_object = state.is_json_object(record.store, id);
        Self {
            is_from_whole_file: false,
            id,
            name: record.name,
            same_as: None,
            is_json_object,
            kept: Vec::new(),
            former: Vec::new(),
        }
    }

    /// A change of one field compares nothing, and the other fields still contain what they did.
    pub(super) fn for_field(state: &State, id: SecretId, record: SecretRecord) -> Self {
        let keep = |VersionRef { store, secret, version }| NewIngredient { store, secret, version: Some(version) };
        let kept = ingredients::list_present(state, id, &record).into_iter().map(keep).collect();
        Self { kept, ..Self::without_comparison(state, id, record) }
    }
}

impl RequestedValue {
    /// Asks only for a new current value.
    pub(crate) const fn new(value: Zeroizing<Vec<u8>>) -> Self {
        Self {
            value,
            stage: Stage::Current,
            expect: None,
            scopes: None,
            comment: None,
            version: 0,
            built_from: Vec::new(),
        }
    }

    fn seal(
        &self,
        core: &Core,
        state: &State,
        key: &SealingKey,
        store: StoreId,
        found: &FoundSecret,
        writer: Principal,
    ) -> Result<NewValue, ApiError> {
        let location = SecretLocation { store, secret: found.id, name: &found.name };
        let generate = if found.is_from_whole_file { value_ids::generate_for_import } else { value_ids::generate };
        let value_id = generate(core, state, found.id, writer);

        Ok(NewValue {
            secret: found.id,
            value: key.seal(core, location, value_id, &self.value)?,
            same_as: found.same_as,
            expect: self.expect,
            scopes: self.scopes,
            comment: self.comment.clone(),
        })
    }
}

#[derive(Default)]
pub(crate) struct SealedBatch {
    pub(crate) values: Vec<NewValue>,
    pub(super) create: Vec<NewSecret>,
    pub(crate) new_dek: Option<NewDek>,
    pub(crate) declarations: Declarations,
}

pub(crate) fn seal_batch<'a>(
    core: &Core,
    state: &State,
    writer: Principal,
    store: &ResolvedStore,
    updates: impl ExactSizeIterator<Item = (&'a RequestedValue, &'a FoundSecret)> + Clone,
    items: &[NewItem],
) -> Result<SealedBatch, ApiError> {
    let key = SealingKey::for_store(core, state, store.account, store.id, updates.len() + items.len())?;
    let mut declarations = Declarations::default();

    let mut values = Vec::with_capacity(updates.len());
    for (new, found) in updates.clone() {
        let location = SecretLocation { store: store.id, secret: found.id, name: &found.name };
        declarations.check_value(state, location, &new.value)?;
        declarations.request_version(found.id, new.version);
        values.push(new.seal(core, state, &key, store.id, found, writer)?);
    }

    let create = NewItem::seal_all(items, core, state, &key, store.id, writer, &mut declarations)?;

    for (new, found) in updates.clone() {
        declarations.declare_built_from(state, store.id, &create, found.id, &new.built_from)?;
        let kept = list_kept_ingredients(store.id, new, found, updates.clone());
        declarations.declare_ingredients(found.id, &kept);
    }
    Ok(SealedBatch { values, create, new_dek: key.new_dek, declarations })
}

/// Adds the former ingredients that the same batch writes, and that the new value contains. Both values are the caller's
/// own, so this needs no permission.
fn list_kept_ingredients<'a>(
    store: StoreId,
    new: &RequestedValue,
    found: &FoundSecret,
    batch: impl Iterator<Item = (&'a RequestedValue, &'a FoundSecret)>,
) -> Vec<NewIngredient> {
    let mut kept = found.kept.clone();
    if found.former.is_empty() {
        return kept;
    }

    for (part, secret) in batch.filter(|(_, secret)| found.former.contains(&secret.id)) {
        if ingredients::contains(&new.value, &part.value) {
            kept.retain(|older| older.secret != secret.id);
            kept.push(NewIngredient { store, secret: secret.id, version: None });
        }
    }
    kept
}
