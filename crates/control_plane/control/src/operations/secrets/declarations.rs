//! Tells `apply` what it cannot see in a ciphertext. Every plan that seals a caller's value collects [`Declarations`],
//! which become modifiers of its command.

use std::collections::{BTreeMap, BTreeSet};

use import_file::fields::Fields;
use state::{CommandBody, Modifier, NewIngredient, NewSecret, Reason, State, record::VersionRef};
use types::{SecretId, SecretName, StoreId, variables::name_variable};
use wire::parse::FieldError;

use crate::{
    error::{ApiError, from_rejection},
    keys::SecretLocation,
    request::call::PlannedCommand,
};

#[derive(Default)]
pub(crate) struct Declarations {
    json_objects: BTreeSet<SecretId>,
    versions: BTreeMap<SecretId, u32>,
    ingredients: BTreeMap<SecretId, BTreeSet<NewIngredient>>,
}

impl Declarations {
    /// Checks a new value for an existing secret.
    pub(crate) fn check_value(&mut self, state: &State, at: SecretLocation<'_>, value: &[u8]) -> Result<(), ApiError> {
        if state.is_json_object(at.store, at.secret) {
            self.declare_json_object(at, value)?;
        }
        Ok(())
    }

    pub(super) fn declare_json_object(&mut self, at: SecretLocation<'_>, value: &[u8]) -> Result<(), ApiError> {
        if let Err(problem) = Fields::parse(value) {
            let reason = Reason::ValueNotJsonObject { secret: at.name.clone(), problem: problem.to_string() };
            return Err(from_rejection(reason.into()));
        }
        self.json_objects.insert(at.secret);
        Ok(())
    }

    /// Asks that the new version gets at least this number. 0 and 1 ask for nothing.
    pub(super) fn request_version(&mut self, secret: SecretId, number: u32) {
        if number > 1 {
            self.versions.insert(secret, number);
        }
    }

    pub(super) fn declare_ingredients(&mut self, secret: SecretId, ingredients: &[NewIngredient]) {
        if !ingredients.is_empty() {
            self.ingredients.entry(secret).or_default().extend(ingredients);
        }
    }

    /// Declares ingredients by name. Each is among `created`, or in the store, or a variable of the store's app.
    pub(super) fn declare_built_from(
        &mut self,
        state: &State,
        store: StoreId,
        created: &[NewSecret],
        secret: SecretId,
        names: &[SecretName],
    ) -> Result<(), ApiError> {
        for name in names {
            let ingredient = match created.iter().find(|new| new.name == *name) {
                Some(new) => NewIngredient { store, secret: new.id, version: None },
                None => find_ingredient(state, store, name)?,
            };
            self.declare_ingredients(secret, &[ingredient]);
        }
        Ok(())
    }

    /// Gives a copy the ingredients of its source. `counterparts` has the secret that takes the place of each version
    /// in the copy's store, for example because it is copied too.
    pub(crate) fn inherit_ingredients(
        &mut self,
        state: &State,
        copy: SecretId,
        source: VersionRef,
        counterparts: &BTreeMap<VersionRef, (StoreId, SecretId)>,
    ) -> Result<(), ApiError> {
        let translate = |part: VersionRef| match counterparts.get(&part) {
            Some(&(store, secret)) => NewIngredient { store, secret, version: None },
            None => NewIngredient { store: part.store, secret: part.secret, version: Some(part.version) },
        };
        let parts: Vec<_> =
            state.ingredients(source.store, source.secret)?.list_for(source.version).map(translate).collect();
        self.declare_ingredients(copy, &parts);
        Ok(())
    }

    pub(crate) fn attach_to(self, body: CommandBody) -> PlannedCommand {
        let mut modifiers = Vec::new();
        if !self.json_objects.is_empty() {
            modifiers.push(Modifier::JsonObjects(self.json_objects));
        }
        if !self.versions.is_empty() {
            modifiers.push(Modifier::VersionsFrom(self.versions));
        }
        if !self.ingredients.is_empty() {
            modifiers.push(Modifier::BuiltFrom(self.ingredients));
        }
        PlannedCommand { body, modifiers }
    }
}

fn find_ingredient(state: &State, store: StoreId, name: &SecretName) -> Result<NewIngredient, ApiError> {
    if let Some((secret, _)) = state.secret_by_name(store, name)? {
        return Ok(NewIngredient { store, secret, version: None });
    }

    if let Some(app) = state.find_app_of_store(store)?
        && let Some(variable) = state.variable(&app, &name_variable(name.as_str()))?
    {
        let found = variable.source.secret;
        return Ok(NewIngredient { store: found.record.store, secret: found.id, version: None });
    }
    Err(FieldError::new("built_from", "names a secret that neither this write, its store nor its app has").into())
}
