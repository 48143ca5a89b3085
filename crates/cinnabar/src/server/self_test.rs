//! The self-test of `cinnabar dev`. It writes a secret, waits until it is live on every edge, reads it as a bound
//! consumer, and checks that an unbound consumer is denied. The steps are timed.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bench::human_us;
use client::Client;
use dev_cluster::cluster::{self, Cluster};
use seams::Clock;
use types::Position;
use wire::{ErrorKind, v1};

/// The name of the store that `dev` creates.
pub(crate) const STORE: &str = "default";
const SECRET: &str = "GREETING";
/// The consumer that is allowed to read the secret.
const READER: &str = "web";
const UNBOUND_CONSUMER: &str = "other-app";
/// How long to wait for a write to reach all edges.
const LIVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs the self-test, reporting one line per step.
pub(crate) async fn run(cluster: &Cluster, clock: &dyn Clock, mut report: impl FnMut(String)) -> Result<()> {
    let operator = cluster.operator(1)?;
    let account = cluster.prepared().account.to_string();
    create_first_records(&operator, &account).await?;

    let started = clock.monotonic();
    let (version, position) = write(&operator, &account, cluster.position()?).await.context("the write failed")?;
    report(format_step(
        &format!("wrote {SECRET} v{version}"),
        &format!("durable at revision {}", position.revision),
        &format_time_since(clock, started),
    ));

    let live = operator.wait_live(position, LIVE_TIMEOUT).await.context("waiting for the edges failed")?;
    ensure!(
        live.edges_known > 0 && live.edges_live == live.edges_known,
        "live on only {} of {} edges; behind: {}",
        live.edges_live,
        live.edges_known,
        live.behind.join(", ")
    );
    report(format_step(
        &format!("live on {}/{} edges", live.edges_live, live.edges_known),
        "since the write was sent",
        &format_time_since(clock, started),
    ));

    bind(&operator, &account).await?;
    let head = cluster.position()?;
    operator.wait_live(head, LIVE_TIMEOUT).await.context("waiting for the edges failed")?;

    let mut read_at = Vec::new();
    let mut oldest = 0;
    let mut slowest = Duration::ZERO;
    for (name, socket) in cluster.sockets()? {
        let edge = cluster::consumer(&socket, 1)?;
        let request = |consumer: &str| v1::GetRequest {
            consumer: Some(consumer_ref(&account, consumer)),
            wanted: Some(v1::Wanted { binding: SECRET.into(), ..Default::default() }),
            freshness: Some(v1::Freshness { min_position: Some(head.into()), max_age_ms: None }),
        };

        // Time only the second call, because the first also opens the connection.
        edge.get(request(READER)).await.with_context(|| format!("{READER} could not read at {name}"))?;
        let sent_at = clock.monotonic();
        let found = edge.get(request(READER)).await.with_context(|| format!("{READER} could not read at {name}"))?;
        slowest = slowest.max(clock.monotonic() - sent_at);
        ensure!(found.version == version, "{name} returned version {} instead of {version}", found.version);
        oldest = oldest.max(found.age_ms.unwrap_or_default());

        match edge.get(request(UNBOUND_CONSUMER)).await {
            Err(error) if error.kind() == ErrorKind::NotBound => {}
            Err(error) => {
                return Err(error).with_context(|| {
                    format!("{UNBOUND_CONSUMER} was denied at {name} for a reason other than the missing binding")
                });
            }
            Ok(_) => bail!("{UNBOUND_CONSUMER} read a secret at {name} without a binding"),
        }
        read_at.push(name);
    }

    report(format_step(
        &format!("{READER} read it at {}", list_some_names(&read_at)),
        &format!("age {oldest} ms"),
        &human_us(slowest.as_secs_f64() * 1e6),
    ));
    report(format_step(&format!("{UNBOUND_CONSUMER} denied"), "not bound", ""));
    Ok(())
}

/// Formats one step of the self-test in columns.
fn format_step(what: &str, detail: &str, measured: &str) -> String {
    format!("✓ {what:<32} {detail:<28} {measured:>9}").trim_end().to_owned()
}

fn list_some_names(names: &[String]) -> String {
    if names.len() <= 3 { names.join(", ") } else { format!("{} and {} more", names[..2].join(", "), names.len() - 2) }
}

fn format_time_since(clock: &dyn Clock, since: Duration) -> String {
    human_us((clock.monotonic() - since).as_secs_f64() * 1e6)
}

fn consumer_ref(account: &str, name: &str) -> v1::ConsumerRef {
    v1::ConsumerRef { account: account.into(), kind: v1::ConsumerKind::Worker.into(), name: name.into() }
}

/// Creates the account, the store and the consumers, unless they exist from an earlier run.
async fn create_first_records(operator: &Client, account: &str) -> Result<()> {
    let ignore_existing = |result: Result<(), client::ClientError>| match result {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    };

    let created = operator
        .create_account(v1::CreateAccountRequest { name: "dev".into(), id: account.into(), ..Default::default() })
        .await;
    ignore_existing(created.map(|_| ())).context("cannot create the account")?;

    let created = operator
        .create_store(v1::CreateStoreRequest { account: account.into(), name: STORE.into(), ..Default::default() })
        .await;
    ignore_existing(created.map(|_| ())).context("cannot create the store")?;

    for consumer in [READER, UNBOUND_CONSUMER] {
        let created = operator
            .create_consumer(v1::CreateConsumerRequest {
                consumer: Some(consumer_ref(account, consumer)),
                ..Default::default()
            })
            .await;
        ignore_existing(created.map(|_| ())).context("cannot create a consumer")?;
    }
    Ok(())
}

/// Creates the secret, or gives it a new value if it exists from an earlier run.
async fn write(operator: &Client, account: &str, before: Position) -> Result<(u64, Position)> {
    let item = v1::NewSecret {
        name: SECRET.into(),
        value: b"hello from every edge".to_vec(),
        scopes: vec!["workers".into()],
        comment: "written by cinnabar dev".into(),
        ..Default::default()
    };
    let store = v1::StoreRef { account: account.into(), store: STORE.into() };
    let position = |receipt: Option<v1::Receipt>| {
        receipt.and_then(|receipt| receipt.position).map(Position::from).context("the response has no position")
    };

    match operator
        .create_secrets(v1::CreateSecretsRequest { store: Some(store), secrets: vec![item], ..Default::default() })
        .await
    {
        Ok(reply) => {
            let version = reply.secrets.first().context("the response has no secret")?.current_version;
            Ok((version, position(reply.receipt)?))
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            // The value must differ. Writing the same one again would create no new version, and test nothing.
            let value = format!("hello again from every edge, after revision {}", before.revision).into_bytes();
            // An empty rollout plan overrides the store's default plan, so the value goes to all edges without a staged
            // rollout.
            let plan = Some(v1::RolloutPlan::default());
            let reply = operator
                .set_value(v1::SetValueRequest { secret: Some(secret(account)), value, plan, ..Default::default() })
                .await?;
            Ok((reply.version, position(reply.receipt)?))
        }
        Err(error) => Err(error.into()),
    }
}

fn secret(account: &str) -> v1::SecretRef {
    v1::SecretRef { account: account.into(), store: STORE.into(), secret: SECRET.into() }
}

/// Returns whether the store has a secret of this name.
pub(crate) async fn exists(cluster: &Cluster, name: &str) -> Result<bool> {
    let secret = v1::SecretRef { secret: name.into(), ..secret(&cluster.prepared().account.to_string()) };
    match cluster.operator(1)?.show_secret(v1::ShowSecretRequest { secret: Some(secret) }).await {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error).context("cannot look up the example secret"),
    }
}

async fn bind(operator: &Client, account: &str) -> Result<()> {
    let target = v1::bind_request::Target::Secret(secret(account));
    let request = v1::BindRequest {
        consumer: Some(consumer_ref(account, READER)),
        name: SECRET.into(),
        target: Some(target),
        ..Default::default()
    };

    match operator.bind(request).await {
        Err(error) if error.kind() != ErrorKind::AlreadyExists => Err(error).context("cannot bind"),
        _ => Ok(()),
    }
}
