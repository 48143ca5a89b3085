//! Tells `apply` what it cannot see in a ciphertext. Every plan that seals a caller's value collects [`Declarations`],
//! which become modifiers of its command.

use std::collections::{BTreeMap, BTreeSet};

use import_file::fields::Fields;
use state::{CommandBody, Modifier, Reason, State};
use types::SecretId;

use crate::{
    api::call::PlannedCommand,
    error::{ApiError, from_rejection},
    keys::SecretLocation,
};

#[derive(Default)]
pub(crate) struct Declarations {
    json_objects: BTreeSet<SecretId>,
    versions: BTreeMap<SecretId, u32>,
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

    pub(crate) fn attach_to(self, body: CommandBody) -> PlannedCommand {
        let mut modifiers = Vec::new();
        if !self.json_objects.is_empty() {
            modifiers.push(Modifier::JsonObjects(self.json_objects));
        }
        if !self.versions.is_empty() {
            modifiers.push(Modifier::VersionsFrom(self.versions));
        }
        PlannedCommand { body, modifiers }
    }
}
