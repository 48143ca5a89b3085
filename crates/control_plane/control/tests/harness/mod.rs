//! Control nodes in one process on real disks, sockets and TLS, alone or as a cluster, and helpers for requests to
//! them.

mod cluster;
mod fixture;
mod log;
mod node;

use std::{fmt, sync::OnceLock, time::Duration};

use client::{Client, ClientError};
use runtime::{
    RealClock,
    telemetry::{Metrics, init_metrics},
};
use seams::Clock;
use wire::{ErrorKind, v1};

pub(crate) use self::{
    cluster::{Cluster, clock_behind, leader},
    fixture::{CLUSTER, CONTROL, EDGE, Fixture, files},
    log::Log,
    node::{Node, client_config},
};

/// The account that the tests work in.
pub(crate) const ACCOUNT: &str = "acme";
/// A test fails if anything takes longer than this.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// All tests of this process share one recorder.
pub(crate) fn metrics() -> Metrics {
    static METRICS: OnceLock<Metrics> = OnceLock::new();
    METRICS.get_or_init(|| init_metrics().unwrap()).clone()
}

/// Creates the account and the store `default`.
pub(crate) async fn with_store(client: &Client) -> v1::Store {
    client.create_account(v1::CreateAccountRequest { name: ACCOUNT.into(), ..Default::default() }).await.unwrap();
    create_store(client, "default").await
}

pub(crate) async fn create_store(client: &Client, name: &str) -> v1::Store {
    let request = v1::CreateStoreRequest { account: ACCOUNT.into(), name: name.into(), ..Default::default() };
    client.create_store(request).await.unwrap().store.unwrap()
}

pub(crate) fn store(store: &str) -> Option<v1::StoreRef> {
    Some(v1::StoreRef { account: ACCOUNT.into(), store: store.into() })
}

/// A secret in the store `default`.
pub(crate) fn secret(secret: &str) -> Option<v1::SecretRef> {
    Some(v1::SecretRef { account: ACCOUNT.into(), store: "default".into(), secret: secret.into() })
}

pub(crate) fn worker(name: &str) -> Option<v1::ConsumerRef> {
    Some(v1::ConsumerRef { account: ACCOUNT.into(), kind: v1::ConsumerKind::Worker.into(), name: name.into() })
}

pub(crate) fn item(name: &str, value: impl Into<Vec<u8>>) -> v1::SecretPut {
    let scopes = Some(scope_list(&["workers"]));
    v1::SecretPut { name: name.into(), value: value.into(), must_not_exist: true, scopes, ..Default::default() }
}

/// Creates secrets in the store `default`.
pub(crate) fn create(items: Vec<v1::SecretPut>) -> v1::WriteSecretsRequest {
    v1::WriteSecretsRequest { store: store("default"), put: items, ..Default::default() }
}

/// A new value for a secret that must exist.
pub(crate) fn update(name: &str, value: impl Into<Vec<u8>>) -> v1::SecretPut {
    v1::SecretPut { secret: name.into(), value: value.into(), ..Default::default() }
}

pub(crate) fn write_one(put: v1::SecretPut) -> v1::WriteSecretsRequest {
    v1::WriteSecretsRequest { store: store("default"), put: vec![put], ..Default::default() }
}

pub(crate) fn set(name: &str, value: impl Into<Vec<u8>>) -> v1::WriteSecretsRequest {
    write_one(update(name, value))
}

/// The metadata of the secrets that a write has put.
pub(crate) fn metadata(reply: &v1::WriteSecretsReply) -> Vec<v1::Secret> {
    reply.secrets.iter().map(|written| written.secret.clone().unwrap()).collect()
}

pub(crate) fn scope_list(names: &[&str]) -> v1::ScopeList {
    v1::ScopeList { scopes: names.iter().map(|name| (*name).to_owned()).collect() }
}

pub(crate) fn change(name: &str, edit: v1::secret_edit::Edit) -> v1::ChangeSecretRequest {
    v1::ChangeSecretRequest { secret: secret(name), edits: vec![edit.into()], ..Default::default() }
}

pub(crate) fn delete(names: &[&str], force: bool) -> v1::WriteSecretsRequest {
    let delete = names.iter().map(|&name| v1::SecretDeletion { secret: name.into(), ..Default::default() }).collect();
    v1::WriteSecretsRequest { store: store("default"), delete, force, ..Default::default() }
}

pub(crate) fn bind(consumer: &str, name: &str, to: &str) -> v1::BindRequest {
    let target = secret(to).map(v1::bind_request::Target::Secret);
    v1::BindRequest { consumer: worker(consumer), name: name.into(), target, ..Default::default() }
}

pub(crate) fn page(size: u32, token: String) -> Option<v1::Page> {
    Some(v1::Page { size, token })
}

pub(crate) async fn show(client: &Client, name: &str) -> Result<v1::Secret, ClientError> {
    client.show_secret(v1::ShowSecretRequest { secret: secret(name) }).await
}

pub(crate) async fn create_consumer(client: &Client, name: &str) {
    client
        .create_consumer(v1::CreateConsumerRequest { consumer: worker(name), request_id: String::new() })
        .await
        .unwrap();
}

/// Asserts that `result` is an error of this kind, and returns its message.
#[track_caller]
pub(crate) fn rejected<T: fmt::Debug>(result: Result<T, ClientError>, kind: ErrorKind) -> String {
    let error = result.expect_err("must be rejected");
    assert_eq!(error.kind(), kind, "{}", error.error);
    error.error.message
}

/// Sleeps briefly between polls, to leave CPU time to the nodes under test.
pub(crate) async fn pause() {
    RealClock::new().sleep(Duration::from_millis(5)).await;
}

/// Polls until `poll` returns a value. Panics after [`TIMEOUT`].
pub(crate) async fn until<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let search = async {
        loop {
            if let Some(found) = poll().await {
                return found;
            }
            pause().await;
        }
    };
    tokio::time::timeout(TIMEOUT, search).await.unwrap_or_else(|_| panic!("never: {what}"))
}
