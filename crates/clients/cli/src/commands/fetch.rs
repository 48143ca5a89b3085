//! Reads the records and lists that several commands need from the cluster.

use cli_core::fetch_all_pages;
use client::{Client, ClientError};
use wire::v1;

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

/// Fetches those of the named secrets that exist, without reading the rest of the store.
pub(super) async fn named_secrets(
    client: &Client,
    store: &v1::StoreRef,
    names: &[String],
) -> Result<Vec<v1::Secret>, ClientError> {
    const NAMES_PER_CALL: u32 = 1000;

    let mut found = Vec::new();
    for names in names.chunks(NAMES_PER_CALL as usize) {
        let request = v1::BrowseSecretsRequest {
            store: Some(store.clone()),
            names: names.to_vec(),
            take: NAMES_PER_CALL,
            ..Default::default()
        };
        found.extend(client.browse_secrets(request).await?.secrets);
    }
    Ok(found)
}

/// Returns `None` if the caller may not list the control nodes. It asks first, because a denial would appear in the audit
/// log.
pub(super) async fn control_addresses(client: &Client) -> Result<Option<Vec<String>>, ClientError> {
    let allowed = client.list_allowed(v1::ListAllowedRequest::default()).await?;
    if !allowed.operations.iter().any(|operation| operation == "cluster.members") {
        return Ok(None);
    }

    let reply = client.cluster_members(v1::ClusterMembersRequest {}).await?;
    Ok(Some(reply.members.into_iter().map(|member| member.address).collect()))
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
