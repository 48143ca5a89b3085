//! Creates the records of a bench: an account, a store, secrets, and a consumer with a binding to each secret.

mod apps;
mod company;

use std::{ops::Range, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use client::Client;
use dev_cluster::cluster::Cluster;
use indicatif::ProgressBar;
use runtime::OsEntropy;
use seams::Entropy;
use serde_json::json;
use state::limits::VERSIONS_MAX;
use types::{Position, UnixMillis};
use wire::v1;

pub use self::apps::Apps;
pub(crate) use self::company::Company;

const STORE: &str = "bench";
const READER: &str = "bench";
/// Create the records over this many connections.
const CONNECTIONS: usize = 4;
/// The maximum number of concurrent calls.
const CONCURRENCY: usize = 64;
pub(crate) const SECRETS_PER_CALL: u32 = 200;
/// How long to wait for the benchmark's records to reach all edges.
const LIVE_TIMEOUT: Duration = Duration::from_secs(300);

/// A benchmark's account, store and secrets, with an operator client that writes to them.
#[derive(Clone)]
pub struct Records {
    operator: Client,
    account: Arc<str>,
    store: Arc<str>,
    /// How the names of the secrets begin.
    prefix: &'static str,
    value_bytes: u32,
    comment: &'static str,
    /// The number of consumers to which the secrets are bound, round-robin.
    consumers: u32,
}

impl Records {
    pub const STORE: &str = STORE;

    /// Creates `secrets` secrets with values of `value_bytes` random bytes.
    pub(crate) async fn populate(cluster: &Cluster, secrets: u32, value_bytes: u32, bar: &ProgressBar) -> Result<Self> {
        let account = cluster.prepared().account.to_string();
        let records = Self::begin(cluster.operator(CONNECTIONS)?, account, secrets, value_bytes).await?;
        records.fill(secrets, bar).await?;
        Ok(records)
    }

    /// Creates an account with a quota of `secrets` secrets, and a store. The client's token needs the role Super
    /// Administrator.
    pub async fn begin(operator: Client, account: String, secrets: u32, value_bytes: u32) -> Result<Self> {
        let records = Self {
            operator: operator.timeout(LIVE_TIMEOUT),
            account: account.into(),
            store: STORE.into(),
            prefix: "SECRET",
            value_bytes,
            comment: "made by a benchmark",
            consumers: 1,
        };

        let id = records.account.to_string();
        let request = v1::CreateAccountRequest { name: "bench".into(), id, ..Default::default() };
        records.operator.create_account(request).await.context("cannot create the account")?;
        records.make_room(secrets, None).await?;
        records.create_store().await?;
        Ok(records)
    }

    /// Sets the account's quota.
    async fn make_room(&self, secrets: u32, stores: Option<u32>) -> Result<()> {
        let quota = v1::SetQuotaRequest {
            account: self.account.to_string(),
            secrets_max: Some(secrets.into()),
            stores_max: stores.map(u64::from),
            ..Default::default()
        };
        let set = self.operator.set_quota(quota.clone()).await.context("cannot raise the quota")?;

        // Make room for a full history. Older builds and feature levels have no limits in bytes.
        let needed = u64::from(secrets) * VERSIONS_MAX as u64 * (u64::from(self.value_bytes) + 1024);
        if let Some(storage) = set.quota.and_then(|quota| quota.storage)
            && needed > storage.bytes_max.min(storage.cluster_bytes_max)
        {
            let cluster_bytes_max = Some(needed.max(storage.cluster_bytes_max));
            let raised = v1::SetQuotaRequest { bytes_max: Some(needed), cluster_bytes_max, ..quota };
            self.operator.set_quota(raised).await.context("cannot raise the limits in bytes")?;
        }
        Ok(())
    }

    fn in_store(&self, store: &str) -> Self {
        Self { store: store.into(), ..self.clone() }
    }

    /// Returns the records of an app's own store.
    fn in_app(&self, number: u32) -> Self {
        self.in_store(&format!("app-{number}"))
    }

    /// Returns the app that owns this store.
    fn app(&self) -> v1::ConsumerRef {
        v1::ConsumerRef { name: self.store.to_string(), ..self.reader(0) }
    }

    async fn create_store(&self) -> Result<()> {
        let v1::StoreRef { account, store } = self.store_ref();
        let request = v1::CreateStoreRequest { account, name: store, ..Default::default() };
        self.operator.create_store(request).await.map(drop).context("cannot create the store")
    }

    /// Leaves out the comment of new secrets, for a comparison with systems that store none.
    #[must_use]
    pub fn without_comments(self) -> Self {
        Self { comment: "", ..self }
    }

    /// Creates the first `secrets` secrets, one call after the other.
    pub async fn fill(&self, secrets: u32, bar: &ProgressBar) -> Result<()> {
        for numbers in batches(secrets) {
            bar.inc(u64::from(numbers.end - numbers.start));
            self.create(&self.operator, numbers).await?;
        }
        Ok(())
    }

    /// Creates secrets with one call. Returns the position of the change.
    pub(crate) async fn create(&self, client: &Client, numbers: Range<u32>) -> Result<Position> {
        let created = numbers.map(|number| v1::SecretPut {
            name: self.name(number),
            value: random_bytes(self.value_bytes as usize),
            must_not_exist: true,
            scopes: Some(v1::ScopeList { scopes: vec!["workers".into()] }),
            comment: Some(self.comment.into()),
            ..Default::default()
        });
        let store = Some(self.store_ref());
        let request = v1::WriteSecretsRequest { store, put: created.collect(), ..Default::default() };

        let reply = client.write_secrets(request).await.context("cannot create the secrets")?;
        reply.receipt.and_then(|receipt| receipt.position).map(Position::from).context("the response has no position")
    }

    /// Writes a new value to each of the first `secrets` secrets.
    pub(crate) async fn rewrite(&self, secrets: u32, bar: &ProgressBar) -> Result<()> {
        self.run_for_each(secrets, bar, |records, number| async move { records.set(number).await.map(drop) }).await
    }

    /// Binds the first `secrets` secrets to `consumers` consumers, round-robin. Each binding is named after its secret.
    /// Returns the first consumer's token.
    pub async fn bind(
        &mut self,
        secrets: u32,
        consumers: u32,
        bar: &ProgressBar,
    ) -> Result<zeroize::Zeroizing<String>> {
        self.consumers = consumers;
        self.run_for_each(consumers, &ProgressBar::hidden(), |records, number| async move {
            let request = v1::CreateConsumerRequest { consumer: Some(records.reader(number)), ..Default::default() };
            records.operator.create_consumer(request).await.map(drop).context("cannot create a consumer")
        })
        .await?;

        self.run_for_each(secrets, bar, |records, number| async move {
            let target = Some(v1::bind_request::Target::Secret(records.secret(number)));
            let request = v1::BindRequest {
                consumer: Some(records.reader(number)),
                name: records.name(number),
                target,
                ..Default::default()
            };
            records.operator.bind(request).await.map(drop).context("cannot bind")
        })
        .await?;

        let request = v1::CreateConsumerTokenRequest { consumer: Some(self.reader(0)), ..Default::default() };
        let token =
            self.operator.create_consumer_token(request).await.context("cannot create the consumer's token")?.token;
        Ok(zeroize::Zeroizing::new(token))
    }

    /// Adds a store with `secrets` secrets, and a consumer of the same name that is bound to all of it. Returns the
    /// store's records and the consumer's token.
    pub(crate) async fn add_bound_store(&self, store: &str, secrets: u32) -> Result<(Self, String)> {
        let operator = &self.operator;
        let account = self.account.to_string();
        let room = Some(u64::from(u32::MAX));
        let quota = v1::SetQuotaRequest { account, secrets_max: room, ..Default::default() };
        operator.set_quota(quota).await.context("cannot raise the quota")?;

        let records = self.in_store(store);
        records.create_store().await?;
        records.fill(secrets, &ProgressBar::hidden()).await?;

        let consumer = || Some(v1::ConsumerRef { name: store.into(), ..self.reader(0) });
        let request = v1::CreateConsumerRequest { consumer: consumer(), ..Default::default() };
        operator.create_consumer(request).await.context("cannot create a consumer")?;
        let target = Some(v1::bind_request::Target::Store(records.store_ref()));
        let request = v1::BindRequest { consumer: consumer(), name: store.into(), target, ..Default::default() };
        operator.bind(request).await.context("cannot bind")?;

        let request = v1::CreateConsumerTokenRequest { consumer: consumer(), ..Default::default() };
        let created = operator.create_consumer_token(request).await.context("cannot create the consumer's token")?;
        Ok((records, created.token))
    }

    /// Lets a Kubernetes pod read as the first consumer. Returns the pod's token, which has realistic claims and key
    /// type, and is valid for an hour.
    pub(crate) async fn admit_pod(&self, now: UnixMillis) -> Result<String> {
        const URL: &str = "https://kubernetes.default.svc.cluster.local";
        const SUBJECT: &str = "system:serviceaccount:default:bench";
        const UID: &str = "00000000-0000-4000-8000-000000000000";

        let operator = &self.operator;
        let signer = oidc::LocalIssuer::rs256(UID)?;
        let request = v1::CreateIssuerRequest {
            name: READER.into(),
            url: URL.into(),
            preset: "kubernetes".into(),
            keys_json: signer.keys_json(),
            ..Default::default()
        };
        operator.create_issuer(request).await.context("cannot create the issuer")?;

        let claims = vec![v1::Claim { name: "sub".into(), value: SUBJECT.into() }];
        let gives = v1::rule::Gives::Consumer(self.reader(0));
        let rule =
            v1::Rule { issuer: READER.into(), name: READER.into(), claims, gives: Some(gives), ..Default::default() };
        operator
            .create_rule(v1::CreateRuleRequest { rule: Some(rule), ..Default::default() })
            .await
            .context("cannot create the rule")?;

        let audience =
            operator.list_issuers(v1::ListIssuersRequest {}).await.context("cannot list the issuers")?.lookup_audience;
        let seconds = now.get() / 1000;
        let object = json!({"name": READER, "uid": UID});
        Ok(signer.sign(&json!({
            "iss": URL, "sub": SUBJECT, "aud": [audience], "jti": UID,
            "iat": seconds, "nbf": seconds, "exp": seconds + 3600,
            "kubernetes.io": {"namespace": "default", "node": object, "pod": object, "serviceaccount": object},
        }))?)
    }

    /// Waits until every edge holds `position`. Returns the number of edges.
    pub async fn wait_live(&self, position: Position) -> Result<u32> {
        let live = self.operator.wait_live(position, LIVE_TIMEOUT).await.context("waiting for the edges failed")?;
        ensure!(
            live.edges_live == live.edges_known,
            "only {} of {} edges hold the records",
            live.edges_live,
            live.edges_known
        );
        Ok(live.edges_live)
    }

    /// Writes a new value to a secret. Returns the position of the change.
    pub async fn set(&self, number: u32) -> Result<Position> {
        self.set_through(&self.operator, number).await
    }

    /// Like [`Records::set`], but uses `client`.
    pub async fn set_through(&self, client: &Client, number: u32) -> Result<Position> {
        let reply = client.write_secrets(self.build_rewrite(number..number + 1)).await.context("a write failed")?;
        reply.receipt.and_then(|receipt| receipt.position).map(Position::from).context("the response has no position")
    }

    /// Writes new values to the first `secrets` secrets with one call.
    pub async fn set_batch(&self, client: &Client, secrets: u32) -> Result<()> {
        client.write_secrets(self.build_rewrite(0..secrets)).await.map(drop).context("a batch failed")
    }

    fn build_rewrite(&self, numbers: Range<u32>) -> v1::WriteSecretsRequest {
        let put = numbers.map(|number| v1::SecretPut {
            name: self.name(number),
            value: random_bytes(self.value_bytes as usize),
            ..Default::default()
        });
        v1::WriteSecretsRequest { store: Some(self.store_ref()), put: put.collect(), ..Default::default() }
    }

    /// Returns the lookup request for a bound secret.
    pub fn request(&self, number: u32) -> v1::GetRequest {
        v1::GetRequest { consumer: Some(self.reader(number)), wanted: Some(self.wanted(number)), freshness: None }
    }

    /// Returns the part of a request that names a secret by its binding.
    pub(crate) fn wanted(&self, number: u32) -> v1::Wanted {
        v1::Wanted { binding: self.name(number), ..Default::default() }
    }

    /// Returns the consumer that reads a secret.
    pub(crate) fn reader(&self, number: u32) -> v1::ConsumerRef {
        let name = format!("{READER}-{}", number % self.consumers);
        v1::ConsumerRef { account: self.account.to_string(), kind: v1::ConsumerKind::Worker.into(), name }
    }

    /// Updates secrets at a steady rate until the future is dropped.
    pub(crate) async fn change_steadily(&self, secrets: u32, per_second: u32) -> Result<()> {
        let mut ticks = tokio::time::interval(Duration::from_secs(1) / per_second);
        let mut running = tokio::task::JoinSet::new();

        // A prime stride of 7,919 visits all secrets, and none twice in a row.
        for number in (0..u64::MAX).map(|turn| (turn * 7919 % u64::from(secrets)) as u32) {
            ticks.tick().await;
            let records = self.clone();
            running.spawn(async move { records.set(number).await });
            while let Some(written) = running.try_join_next() {
                written??;
            }
        }
        Ok(())
    }

    fn secret(&self, number: u32) -> v1::SecretRef {
        v1::SecretRef { account: self.account.to_string(), store: self.store.to_string(), secret: self.name(number) }
    }

    fn store_ref(&self) -> v1::StoreRef {
        v1::StoreRef { account: self.account.to_string(), store: self.store.to_string() }
    }

    /// Returns the name of a secret, which is also the name of its binding.
    fn name(&self, number: u32) -> String {
        format!("{}_{number}", self.prefix)
    }

    /// Runs `work` for each of the first `secrets` secrets, several at the same time.
    async fn run_for_each<F>(&self, secrets: u32, bar: &ProgressBar, work: impl Fn(Self, u32) -> F) -> Result<()>
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let mut running = tokio::task::JoinSet::new();
        for number in 0..secrets {
            running.spawn(work(self.clone(), number));
            if running.len() >= CONCURRENCY
                && let Some(result) = running.join_next().await
            {
                result??;
                bar.inc(1);
            }
        }

        while let Some(result) = running.join_next().await {
            result??;
            bar.inc(1);
        }
        Ok(())
    }
}

/// Splits the secret numbers into one range per create call.
pub(crate) fn batches(secrets: u32) -> impl Iterator<Item = Range<u32>> {
    (0..secrets).step_by(SECRETS_PER_CALL as usize).map(move |first| first..secrets.min(first + SECRETS_PER_CALL))
}

pub(crate) fn random_bytes(length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    OsEntropy.fill(&mut bytes);
    bytes
}
