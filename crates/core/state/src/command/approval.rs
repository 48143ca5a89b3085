//! Payloads of commands about proposals, and the values of a command that is proposed.

use serde::{Deserialize, Serialize};
use types::{SecretId, SecretName, StoreId};

use super::{CommandBody, NewDek, NewSecret, NewValue, SealedInput, StoreWrite, target::Target};
use crate::record::{ProposalId, ProposalKey, ProposalPlan};

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewProposal {
    pub id: ProposalId,
    pub plan: ProposalPlan,
    pub note: String,
    pub content: ProposalContent,
}

/// An encoded [`Command`](super::Command), with its values sealed under `key`. `apply` does not look into it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProposalContent {
    pub key: Option<ProposalKey>,
    #[serde(with = "crate::packed::vec")]
    pub command: Vec<u8>,
}

/// One value of a command, with the secret that it is sealed for.
pub struct CarriedValue<'a> {
    pub secret: SecretId,
    /// `None` if the secret exists.
    pub name: Option<&'a SecretName>,
    pub value: &'a mut SealedInput,
}

/// All values of a command.
pub struct CarriedValues<'a> {
    pub store: StoreId,
    pub values: Vec<CarriedValue<'a>>,
    pub new_dek: &'a mut Option<NewDek>,
}

impl<'a> CarriedValues<'a> {
    fn new(
        store: StoreId,
        updated: &'a mut [NewValue],
        created: impl IntoIterator<Item = &'a mut NewSecret>,
        new_dek: &'a mut Option<NewDek>,
    ) -> Self {
        let updated =
            updated.iter_mut().map(|new| CarriedValue { secret: new.secret, name: None, value: &mut new.value });
        let created = created.into_iter().map(|new| CarriedValue {
            secret: new.id,
            name: Some(&new.name),
            value: &mut new.value,
        });
        Self { store, values: updated.chain(created).collect(), new_dek }
    }
}

impl CommandBody {
    /// Returns `None` for a command without values, and for those that [cannot be proposed](Self::can_be_proposed).
    pub fn values_mut(&mut self) -> Option<CarriedValues<'_>> {
        Some(match self {
            Self::CreateSecrets { store, items, new_dek, .. }
            | Self::CreateWithReminders { store, items, new_dek, .. } => {
                CarriedValues::new(*store, &mut [], items, new_dek)
            }
            Self::SetValues { store, values, create, new_dek, .. }
            | Self::SetValuesByPlan { store, values, create, new_dek, .. }
            | Self::WriteSecrets(StoreWrite { store, values, create, new_dek, .. }) => {
                CarriedValues::new(*store, values, create, new_dek)
            }
            Self::SetValue { store, secret, value, new_dek, .. } => CarriedValues {
                store: *store,
                values: vec![CarriedValue { secret: *secret, name: None, value }],
                new_dek,
            },
            Self::DuplicateSecret { store, item, new_dek, .. } => CarriedValues::new(*store, &mut [], [item], new_dek),
            Self::CopySecrets { store, items, new_dek, .. } => {
                CarriedValues::new(*store, &mut [], items.iter_mut().map(|item| &mut item.copy), new_dek)
            }
            Self::CreateApp(new) => CarriedValues::new(new.store, &mut [], &mut new.secrets, &mut new.new_dek),
            _ => return None,
        })
    }

    /// Uploading a Worker and rotating a secret each take several requests, so they need a named pipeline or rotator.
    pub fn can_be_proposed(&self) -> bool {
        use super::target::WorkerEffect::{Change, Upload};
        !matches!(self.target(), Target::Worker(_, _, Upload(_) | Change(_)))
            && !matches!(self, Self::StepRotator { .. })
    }
}
