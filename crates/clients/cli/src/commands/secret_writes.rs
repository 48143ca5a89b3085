//! The steps of `Secrets.Write` that several commands share.

use std::collections::BTreeMap;

use cli_core::{Failure, Session};
use client::{Client, ClientError};
use tokio::time::Instant;
use wire::{ErrorKind, PublicError, v1};

use super::fetch;

/// The reason of a write whose `etag` or `must_not_exist` does not hold.
const CONDITION_FAILED: &str = "condition_failed";

/// Without scopes, an existing secret keeps its own, and a new secret inherits its store's.
pub(super) fn list_scopes(scopes: Vec<String>) -> Option<v1::ScopeList> {
    if scopes.is_empty() { None } else { Some(v1::ScopeList { scopes }) }
}

/// A secret right after it was written.
pub(super) struct Written {
    pub(super) secret: v1::Secret,
    pub(super) receipt: Option<v1::Receipt>,
    pub(super) rollout: Option<v1::Position>,
}

/// Creates a secret, and fails if its name is taken.
pub(super) async fn create(client: &Client, store: v1::StoreRef, put: v1::SecretPut) -> Result<Written, Failure> {
    let name = put.name.clone();
    let put = vec![v1::SecretPut { must_not_exist: true, ..put }];
    let request = v1::WriteSecretsRequest { store: Some(store.clone()), put, ..Default::default() };

    match client.write_secrets(request).await {
        Ok(reply) => describe_reply(client, &store, reply).await,
        Err(failed) if failed.error.reason == CONDITION_FAILED => {
            let message = format!("a secret named {name} already exists in this store");
            let error = PublicError::new(ErrorKind::AlreadyExists, message)
                .with_reason("secret_exists")
                .with_argument("secret", name)
                .with_request_id(failed.request_id());
            Err(Failure::with_advice(
                &ClientError { error, ..failed },
                "To update an existing secret, use `cinnabar secret set`.",
            ))
        }
        Err(failed) => Err(failed.into()),
    }
}

/// Gives an existing secret a new value. The request needs no store, and its only put needs no name.
pub(super) async fn update(
    session: &Session,
    client: &Client,
    secret: v1::Secret,
    request: v1::WriteSecretsRequest,
) -> Result<Written, Failure> {
    let store = session.store(&secret.store_id)?;
    let request = v1::WriteSecretsRequest { store: Some(store.clone()), ..request };
    let reply = write_to_existing(session, client, secret, request).await?;
    describe_reply(client, &store, reply).await
}

pub(super) async fn delete(
    session: &Session,
    client: &Client,
    store: v1::StoreRef,
    secret: v1::Secret,
    etag: String,
    force: bool,
) -> Result<Option<v1::Receipt>, ClientError> {
    let delete = vec![v1::SecretDeletion { etag, ..Default::default() }];
    let request = v1::WriteSecretsRequest { store: Some(store), delete, force, ..Default::default() };
    Ok(write_to_existing(session, client, secret, request).await?.receipt)
}

/// Sends a request whose only entry is for `secret`. It never creates the secret again, and never reaches another
/// secret that has taken the name. Any other concurrent change is no reason to fail, unless the entry has an etag.
///
/// Kept for the upgrade from 0.4.0: its nodes take an etag, but no id. So the id is used only after a conflict.
async fn write_to_existing(
    session: &Session,
    client: &Client,
    mut secret: v1::Secret,
    request: v1::WriteSecretsRequest,
) -> Result<v1::WriteSecretsReply, ClientError> {
    let mut etags = request.put.iter().map(|put| &put.etag).chain(request.delete.iter().map(|deletion| &deletion.etag));
    if let Some(etag) = etags.find(|etag| !etag.is_empty()).cloned() {
        return client.write_secrets(address_by_etag(request, &v1::Secret { etag, ..secret })).await;
    }

    let v1::StoreRef { account, store } = request.store.clone().unwrap_or_default();
    let reference = v1::SecretRef { account, store, secret: secret.id.clone() };
    let started = Instant::now();

    loop {
        match client.write_secrets(address_by_etag(request.clone(), &secret)).await {
            Err(error) if error.error.reason == CONDITION_FAILED && started.elapsed() < session.global.timeout => {}
            result => return result,
        }
        match client.write_secrets(address_by_id(request.clone(), &secret)).await {
            Err(error) if error.error.reason == wire::reason::NODE_TOO_OLD => {}
            result => return result,
        }
        secret = fetch::secret(client, reference.clone()).await?;
    }
}

fn address_by_etag(mut request: v1::WriteSecretsRequest, secret: &v1::Secret) -> v1::WriteSecretsRequest {
    let puts = request.put.iter_mut().map(|put| (&mut put.name, &mut put.etag));
    let deletions = request.delete.iter_mut().map(|deletion| (&mut deletion.name, &mut deletion.etag));
    for (name, etag) in puts.chain(deletions) {
        name.clone_from(&secret.name);
        etag.clone_from(&secret.etag);
    }
    request
}

fn address_by_id(mut request: v1::WriteSecretsRequest, secret: &v1::Secret) -> v1::WriteSecretsRequest {
    let puts = request.put.iter_mut().map(|put| &mut put.secret);
    for address in puts.chain(request.delete.iter_mut().map(|deletion| &mut deletion.secret)) {
        address.clone_from(&secret.id);
    }
    request
}

async fn describe_reply(
    client: &Client,
    store: &v1::StoreRef,
    reply: v1::WriteSecretsReply,
) -> Result<Written, Failure> {
    let secret = describe_written(client, store, &reply.secrets).await?.pop().unwrap_or_default();
    Ok(Written { secret, receipt: reply.receipt, rollout: reply.rollout })
}

/// Returns the metadata of the written secrets, in the same order. A node of release 0.4 does not include it in its
/// response, so that takes another call.
pub(super) async fn describe_written(
    client: &Client,
    store: &v1::StoreRef,
    written: &[v1::WrittenSecret],
) -> Result<Vec<v1::Secret>, Failure> {
    let missing = written.iter().filter(|written| written.secret.is_none());
    let missing: Vec<_> = missing.map(|written| written.name.clone()).collect();
    let fetched = fetch::named_secrets(client, store, &missing).await.map_err(|error| {
        Failure::with_advice(&error, "The write has succeeded, but its result cannot be shown. Do not repeat it.")
    })?;
    let mut fetched: BTreeMap<_, _> = fetched.into_iter().map(|secret| (secret.id.clone(), secret)).collect();

    let describe = |written: &v1::WrittenSecret| {
        written.secret.clone().or_else(|| fetched.remove(&written.id)).unwrap_or_else(|| v1::Secret {
            id: written.id.clone(),
            name: written.name.clone(),
            current_version: written.version,
            status: v1::SecretStatus::Deleted.into(),
            ..Default::default()
        })
    };
    Ok(written.iter().map(describe).collect())
}
