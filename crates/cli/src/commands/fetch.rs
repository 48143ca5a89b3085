//! Reads the records and lists that several commands need from the cluster.

use cli_core::{Failure, fetch_all_pages};
use client::{Client, ClientError};
use wire::{ErrorKind, v1};

pub(super) async fn stores(client: &Client, account: &str) -> Result<Vec<v1::Store>, ClientError> {
    fetch_all_pages(|page| {
        let request = v1::ListStoresRequest { account: account.to_owned(), page: Some(page) };
        async { client.list_stores(request).await.map(|reply| (reply.stores, reply.next_page)) }
    })
    .await
}

pub(super) async fn secrets(client: &Client, store: &v1::StoreRef) -> Result<Vec<v1::Secret>, ClientError> {
    fetch_all_pages(|page| {
        let request = v1::ListSecretsRequest { store: Some(store.clone()), page: Some(page), filter: None };
        async { client.list_secrets(request).await.map(|reply| (reply.secrets, reply.next_page)) }
    })
    .await
}

pub(super) async fn bindings(
    client: &Client,
    account: &str,
    consumer: Option<&v1::ConsumerRef>,
) -> Result<Vec<v1::Binding>, ClientError> {
    fetch_all_pages(|page| {
        let request =
            v1::ListBindingsRequest { account: account.to_owned(), consumer: consumer.cloned(), page: Some(page) };
        async { client.list_bindings(request).await.map(|reply| (reply.bindings, reply.next_page)) }
    })
    .await
}

pub(super) async fn store(client: &Client, store: v1::StoreRef) -> Result<v1::Store, ClientError> {
    client.show_store(v1::ShowStoreRequest { store: Some(store) }).await
}

pub(super) async fn secret(client: &Client, secret: v1::SecretRef) -> Result<v1::Secret, ClientError> {
    client.show_secret(v1::ShowSecretRequest { secret: Some(secret) }).await
}

/// Explains the error of an RPC that older control nodes do not support. `action` completes "too old to".
pub(super) fn explain_old_node(error: ClientError, action: &str) -> Failure {
    if error.kind() == ErrorKind::Unsupported { reject_old_node(action) } else { error.into() }
}

pub(super) fn reject_old_node(action: &str) -> Failure {
    Failure::with_kind(
        ErrorKind::Unsupported,
        format!("the control node is too old to {action}: upgrade it, or use a matching version of `cinnabar`"),
    )
}
