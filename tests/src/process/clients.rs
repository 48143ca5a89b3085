//! Typed clients for common operator and consumer requests. Methods that do not return a `Result` panic on an error.

use std::time::Duration;

use client::{Client, ClientError};
use types::Position;
use wire::v1;

use super::TIMEOUT;
use crate::canary::record_client_output;

/// [`Operator::create_defaults`] creates this store.
pub const STORE: &str = "default";
/// [`Operator::create_defaults`] creates this consumer, `worker/web`.
pub const CONSUMER: &str = "web";
pub(super) const ACCOUNT_NAME: &str = "shop";
pub(super) const CONTEXT: &str = "test";

/// A control plane client for one account.
#[derive(Clone)]
pub struct Operator {
    /// The underlying client, for requests that have no helper method.
    pub client: Client,
    account: String,
}

impl Operator {
    pub(super) fn new(client: Client, account: &str) -> Self {
        Self { client, account: account.to_owned() }
    }

    /// Creates the account, its store and its consumer.
    pub async fn create_defaults(&self) {
        let account =
            v1::CreateAccountRequest { name: ACCOUNT_NAME.into(), id: self.account.clone(), ..Default::default() };
        self.client.create_account(account).await.expect("an account");

        let store = v1::CreateStoreRequest { account: self.account.clone(), name: STORE.into(), ..Default::default() };
        self.client.create_store(store).await.expect("a store");

        self.consumer(v1::ConsumerKind::Worker, CONSUMER).await;
    }

    pub async fn consumer(&self, kind: v1::ConsumerKind, name: &str) {
        let request =
            v1::CreateConsumerRequest { consumer: Some(consumer_ref(&self.account, kind, name)), ..Default::default() };
        self.client.create_consumer(request).await.expect("a consumer");
    }

    pub fn store(&self) -> v1::StoreRef {
        v1::StoreRef { account: self.account.clone(), store: STORE.into() }
    }

    pub fn secret(&self, name: &str) -> v1::SecretRef {
        v1::SecretRef { account: self.account.clone(), store: STORE.into(), secret: name.into() }
    }

    /// The default consumer, `worker/web`.
    pub fn web(&self) -> v1::ConsumerRef {
        consumer_ref(&self.account, v1::ConsumerKind::Worker, CONSUMER)
    }

    /// Builds a write to the default store.
    pub fn build_write(&self, put: impl IntoIterator<Item = v1::SecretPut>) -> v1::WriteSecretsRequest {
        build_write(self.store(), put)
    }

    /// Writes to the default store.
    pub async fn try_write(
        &self,
        put: impl IntoIterator<Item = v1::SecretPut>,
    ) -> Result<v1::WriteSecretsReply, ClientError> {
        record_error(self.client.write_secrets(self.build_write(put)).await)
    }

    /// Creates a secret that workers may read.
    pub async fn try_create(&self, name: &str, value: &[u8]) -> Result<Position, ClientError> {
        Ok(position(self.try_write([new_secret(name, value)]).await?.receipt))
    }

    /// Creates a secret that workers may read, and binds it to the default consumer under its own name.
    pub async fn create_bound(&self, name: &str, value: &[u8]) -> Position {
        self.try_create(name, value).await.expect("a secret");
        self.bind(name, name).await
    }

    /// Sets a new value. Returns the new version and the write's position.
    pub async fn try_set(&self, name: &str, value: &[u8]) -> Result<(u64, Position), ClientError> {
        let reply = self.try_write([new_value(name, value)]).await?;
        assert!(!reply.secrets[0].created, "{name} did not exist");
        Ok((reply.secrets[0].version, position(reply.receipt)))
    }

    /// Like [`try_set`](Self::try_set), but must succeed.
    pub async fn set(&self, name: &str, value: &[u8]) -> (u64, Position) {
        self.try_set(name, value).await.expect("a new value")
    }

    /// Binds a secret to the default consumer, under the name `variable`.
    pub async fn bind(&self, variable: &str, secret: &str) -> Position {
        let target = v1::bind_request::Target::Secret(self.secret(secret));
        let request = v1::BindRequest {
            consumer: Some(self.web()),
            name: variable.into(),
            target: Some(target),
            ..Default::default()
        };
        position(self.client.bind(request).await.expect("a binding").receipt)
    }

    /// Removes a binding of the default consumer.
    pub async fn unbind(&self, variable: &str) -> Position {
        let request = v1::UnbindRequest { consumer: Some(self.web()), name: variable.into(), ..Default::default() };
        position(self.client.unbind(request).await.expect("no binding").receipt)
    }

    /// Deletes a secret, even if it is bound.
    pub async fn try_delete(&self, name: &str) -> Result<Position, ClientError> {
        let delete = vec![v1::SecretDeletion { name: name.into(), ..Default::default() }];
        let request = v1::WriteSecretsRequest { delete, force: true, ..self.build_write([]) };
        Ok(position(self.client.write_secrets(request).await?.receipt))
    }

    /// Like [`try_delete`](Self::try_delete), but must succeed.
    pub async fn delete(&self, name: &str) -> Position {
        self.try_delete(name).await.expect("no secret")
    }

    /// Creates a token for the default consumer. Returns its id and its text.
    pub async fn consumer_token(&self) -> (String, String) {
        let request = v1::CreateConsumerTokenRequest { consumer: Some(self.web()), ..Default::default() };
        let reply = self.client.create_consumer_token(request).await.expect("a token");
        (reply.token_id, reply.token)
    }

    /// Waits until every edge has reached `position`.
    pub async fn until_live(&self, position: Position) {
        let reply = self.client.wait_live(position, TIMEOUT).await.expect("a response");
        assert_eq!(reply.edges_live, reply.edges_known, "behind {position} are: {:?}", reply.behind);
    }
}

/// A client of one edge, which reads as the default consumer.
#[derive(Clone)]
pub struct Reader {
    /// The underlying client, for requests that have no helper method.
    pub client: Client,
    account: String,
}

impl Reader {
    pub fn new(client: Client, account: &str) -> Self {
        Self { client, account: account.to_owned() }
    }

    /// Returns the request for a binding's value, so that a test can change it.
    pub fn request(&self, binding: &str) -> v1::GetRequest {
        v1::GetRequest {
            consumer: Some(consumer_ref(&self.account, v1::ConsumerKind::Worker, CONSUMER)),
            wanted: Some(v1::Wanted { binding: binding.into(), ..Default::default() }),
            freshness: None,
        }
    }

    /// Reads a binding's value.
    pub async fn get(&self, binding: &str) -> Result<v1::Found, ClientError> {
        record_error(self.client.get(self.request(binding)).await)
    }

    /// Reads a binding's value from a state at `position` or later.
    pub async fn get_at(&self, binding: &str, position: Position) -> Result<v1::Found, ClientError> {
        let freshness = v1::Freshness { min_position: Some(position.into()), max_age_ms: None };
        record_error(self.client.get(v1::GetRequest { freshness: Some(freshness), ..self.request(binding) }).await)
    }

    /// Reads a binding's value from a state that is at most `max_age` old.
    pub async fn get_within(&self, binding: &str, max_age: Duration) -> Result<v1::Found, ClientError> {
        let max_age_ms = u64::try_from(max_age.as_millis()).expect("a short time");
        let freshness = v1::Freshness { min_position: None, max_age_ms: Some(max_age_ms) };
        record_error(self.client.get(v1::GetRequest { freshness: Some(freshness), ..self.request(binding) }).await)
    }
}

/// Records an error for the canary search.
fn record_error<T>(result: Result<T, ClientError>) -> Result<T, ClientError> {
    result.inspect_err(|error| record_client_output(&format!("{error:?}")))
}

pub fn build_write(store: v1::StoreRef, put: impl IntoIterator<Item = v1::SecretPut>) -> v1::WriteSecretsRequest {
    v1::WriteSecretsRequest { store: Some(store), put: put.into_iter().collect(), ..Default::default() }
}

/// A put that creates a secret that workers may read.
pub fn new_secret(name: &str, value: &[u8]) -> v1::SecretPut {
    let scopes = Some(v1::ScopeList { scopes: vec!["workers".into()] });
    v1::SecretPut { must_not_exist: true, scopes, ..new_value(name, value) }
}

/// A put without a precondition. The previous release understands it too.
pub fn new_value(name: &str, value: &[u8]) -> v1::SecretPut {
    v1::SecretPut { name: name.into(), value: value.into(), ..Default::default() }
}

pub fn consumer_ref(account: &str, kind: v1::ConsumerKind, name: &str) -> v1::ConsumerRef {
    v1::ConsumerRef { account: account.into(), kind: kind.into(), name: name.into() }
}

fn position(receipt: Option<v1::Receipt>) -> Position {
    receipt.and_then(|receipt| receipt.position).map(Position::from).expect("a receipt names a position")
}
