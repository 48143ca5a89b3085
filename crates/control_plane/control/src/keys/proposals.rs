//! Encrypts the values of proposals. Each proposal has a data key of its own, which no edge gets. Its values are sealed
//! for their secrets only when they are approved, under the data key of that time.

use state::{
    CarriedValue, CarriedValues, Command, CommandBody, Origin, Principal, ProposalContent, State,
    record::{KekEpochRecord, ProposalId, ProposalKey, ProposalRecord, WrappedDek},
};
use types::{AccountId, KeyDomain, SecretName, StoreId, UnixMillis};

use super::{SealingKey, SecretLocation, active_epoch};
use crate::{
    core::Core,
    error::{ApiError, IntoApi, broken, from_rejection},
    request::call::PlannedCommand,
};

const NO_ID: [u8; 16] = [0; 16];
/// A proposed value is bound to this name, because its secret may be destroyed before a rotation seals it again.
const PROPOSED_NAME: &str = "proposed";

/// A data key, and what the values under it are bound to.
enum Side {
    Proposal(SealingKey),
    Store(SealingKey),
}

impl Side {
    fn mint_for_proposal(core: &Core, state: &State, domain: &KeyDomain) -> Result<Self, ApiError> {
        let epoch = active_epoch(core, state, domain)?;
        SealingKey::mint(core, AccountId::from_bytes(NO_ID), domain, epoch, None).map(Self::Proposal)
    }

    fn of_proposal(core: &Core, state: &State, key: &ProposalKey) -> Self {
        if !core.ring.has_epoch(&key.wrap.domain, key.wrap.epoch) {
            super::refresh_ring(core, state);
        }
        Self::Proposal(make_key(AccountId::from_bytes(NO_ID), key.dek, &key.wrap))
    }

    const fn key(&self) -> &SealingKey {
        let (Self::Proposal(key) | Self::Store(key)) = self;
        key
    }

    fn describe(&self) -> ProposalKey {
        let SealingKey { id, domain, epoch, wrapped, .. } = self.key();
        ProposalKey { dek: *id, wrap: WrappedDek { domain: domain.clone(), epoch: *epoch, bytes: wrapped.clone() } }
    }

    fn find_name(&self, state: &State, store: StoreId, carried: &CarriedValue<'_>) -> Result<SecretName, ApiError> {
        match (self, carried.name) {
            (Self::Proposal(_), _) => PROPOSED_NAME.parse().map_err(|_| broken("a constant name is invalid")),
            (Self::Store(_), Some(name)) => Ok(name.clone()),
            (Self::Store(_), None) => match state.secret(store, carried.secret)? {
                Some(record) => Ok(record.name),
                None => Err(from_rejection(state::Reason::NamesChangedMeanwhile.into())),
            },
        }
    }
}

fn make_key(account: AccountId, id: types::DekId, wrap: &WrappedDek) -> SealingKey {
    SealingKey {
        account,
        domain: wrap.domain.clone(),
        id,
        epoch: wrap.epoch,
        wrapped: wrap.bytes.clone(),
        new_dek: None,
    }
}

fn reseal(core: &Core, state: &State, all: CarriedValues<'_>, from: &Side, to: &Side) -> Result<(), ApiError> {
    let store = all.store;
    for carried in all.values {
        let secret = carried.secret;
        let name = &from.find_name(state, store, &carried)?;
        let plaintext = from.key().open(core, SecretLocation { store, secret, name }, carried.value).into_api()?;

        let name = &to.find_name(state, store, &carried)?;
        let location = SecretLocation { store, secret, name };
        *carried.value = to.key().seal(core, location, carried.value.value_id, plaintext.expose())?;
    }
    *all.new_dek = if let Side::Store(key) = to { key.new_dek.clone() } else { None };
    Ok(())
}

fn encode(state: &State, planned: PlannedCommand, key: Option<ProposalKey>) -> Result<ProposalContent, ApiError> {
    let command = Command {
        level: state.feature_level()?,
        principal: Principal::System,
        stamp: UnixMillis::default(),
        request: None,
        origin: Origin::default(),
        body: planned.body,
        modifiers: planned.modifiers,
    };
    Ok(ProposalContent { key, command: command.encode().into() })
}

fn decode(state: &State, id: ProposalId) -> Result<PlannedCommand, ApiError> {
    let command = Command::decode(&state.read_proposed_command(id)?);
    let Command { body, modifiers, .. } = command.map_err(|_| broken("a proposal's command cannot be decoded"))?;
    Ok(PlannedCommand { body, modifiers })
}

/// Prepares a command that was just planned in this state for storage.
pub(crate) fn pack(core: &Core, state: &State, mut planned: PlannedCommand) -> Result<ProposalContent, ApiError> {
    let mut key = None;
    if let Some(account) = planned.body.target().account()
        && let Some(carried) = planned.body.values_mut()
        && let Some(first) = carried.values.first()
    {
        let (dek, domain) = (first.value.dek, first.value.domain.clone());
        let wraps = match &*carried.new_dek {
            Some(new) => new.wraps.clone(),
            None => state.dek(account, dek)?.map(|record| record.wraps).unwrap_or_default(),
        };
        let wrap =
            wraps.iter().find(|wrap| wrap.domain == domain).ok_or_else(|| broken("a value's data key is missing"))?;

        let own = Side::mint_for_proposal(core, state, &domain)?;
        reseal(core, state, carried, &Side::Store(make_key(account, dek, wrap)), &own)?;
        key = Some(own.describe());
    }
    encode(state, planned, key)
}

/// Returns the command of a pending proposal, ready to be applied to this state.
pub(crate) fn unpack(
    core: &Core,
    state: &State,
    id: ProposalId,
    proposal: &ProposalRecord,
) -> Result<PlannedCommand, ApiError> {
    let mut planned = decode(state, id)?;
    if let Some((own, account)) = proposal.key.as_ref().zip(planned.body.target().account())
        && let Some(carried) = planned.body.values_mut()
    {
        let key = SealingKey::choose(core, state, account, &own.wrap.domain, carried.values.len())?;
        reseal(core, state, carried, &Side::of_proposal(core, state, own), &Side::Store(key))?;
    }
    Ok(planned)
}

/// Builds the command to reseal one proposal that still depends on this epoch, if there is one.
pub(super) fn plan_reseal(core: &Core, state: &State, epoch: &KekEpochRecord) -> Result<Option<CommandBody>, ApiError> {
    let is_under_epoch = |key: &ProposalKey| key.wrap.domain == epoch.domain && key.wrap.epoch == epoch.n;
    let mut keys = state.list_proposals()?.into_iter().filter_map(|(id, proposal)| Some((id, proposal.key?)));
    let Some((id, old)) = keys.find(|(_, key)| is_under_epoch(key)) else { return Ok(None) };

    let mut planned = decode(state, id)?;
    let new = Side::mint_for_proposal(core, state, &epoch.domain)?;
    if let Some(carried) = planned.body.values_mut() {
        reseal(core, state, carried, &Side::of_proposal(core, state, &old), &new)?;
    }
    let content = encode(state, planned, Some(new.describe()))?;
    Ok(Some(CommandBody::ResealProposal { id, replaces: old.dek, content }))
}
