//! Encrypts the client secrets of SSO issuers. Each is bound to its issuer's name, and uses zero for the account,
//! store, secret and value ids.

use state::{
    CommandBody, SealedInput, State,
    record::{ClientSecret, KekEpochRecord, WrappedDek},
};
use types::{AccountId, IssuerName, KeyDomain, SecretId, SecretName, StoreId, ValueId};
use wire::parse;

use super::{SealingKey, SecretLocation, active_epoch};
use crate::{
    core::Core,
    error::{ApiError, IntoApi},
};

const NO_ID: [u8; 16] = [0; 16];

fn locate(name: &SecretName) -> SecretLocation<'_> {
    SecretLocation { store: StoreId::from_bytes(NO_ID), secret: SecretId::from_bytes(NO_ID), name }
}

pub(crate) fn encrypt(
    core: &Core,
    state: &State,
    issuer: &IssuerName,
    secret: &[u8],
) -> Result<ClientSecret, ApiError> {
    let domain = KeyDomain::global();
    let name = parse::name("name", issuer.to_string())?;
    let epoch = active_epoch(core, state, &domain)?;
    let key = SealingKey::mint(core, AccountId::from_bytes(NO_ID), &domain, epoch, None)?;

    let sealed = key.seal(core, locate(&name), ValueId::from_bytes(NO_ID), secret)?.sealed;
    Ok(ClientSecret { dek: key.id, wrap: WrappedDek { domain, epoch: key.epoch, bytes: key.wrapped }, sealed })
}

pub(crate) fn decrypt(core: &Core, issuer: &IssuerName, secret: ClientSecret) -> Result<seal::Plaintext, ApiError> {
    let ClientSecret { dek, wrap: WrappedDek { domain, epoch, bytes }, sealed } = secret;
    if !core.ring.has_epoch(&domain, epoch) {
        super::refresh_ring(core, &core.consensus.local_state());
    }

    let key = SealingKey {
        account: AccountId::from_bytes(NO_ID),
        domain: domain.clone(),
        id: dek,
        epoch,
        wrapped: bytes,
        new_dek: None,
    };
    let value = SealedInput { value_id: ValueId::from_bytes(NO_ID), dek, domain, sealed };
    key.open(core, locate(&parse::name("name", issuer.to_string())?), &value).into_api()
}

/// Builds the command to reseal one client secret that still depends on this epoch, if there is one.
pub(super) fn plan_reseal(core: &Core, state: &State, epoch: &KekEpochRecord) -> Result<Option<CommandBody>, ApiError> {
    for (issuer, _) in state.issuers()? {
        let secret = state.issuer_options(&issuer)?.client_secret;
        if let Some(old) = secret.filter(|old| old.wrap.domain == epoch.domain && old.wrap.epoch == epoch.n) {
            let replaces = old.dek;
            let plaintext = decrypt(core, &issuer, old)?;
            let secret = Box::new(encrypt(core, state, &issuer, plaintext.expose())?);
            return Ok(Some(CommandBody::ResealClientSecret { issuer, replaces, secret }));
        }
    }
    Ok(None)
}
