//! The self-test of `cinnabar dev`. It writes a secret, waits until it is live on every edge, reads it as a bound
//! consumer, and checks that an unbound consumer is denied. With several voters, it then kills the leader and writes
//! again, kills the other voters and still reads, and restarts them all. The steps are timed.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use cli_core::Output;
use client::{Client, Retries};
use dev_cluster::{
    cluster::{self, Cluster},
    voters::{Voter, Voters},
};
use display::human_us;
use seams::Clock;
use types::Position;
use wire::{ErrorKind, v1};

/// The name of the store that `dev` creates.
pub(crate) const STORE: &str = "default";
pub(crate) const SECRET: &str = "GREETING";
/// The consumer that is allowed to read the secret.
const READER: &str = "web";
const UNBOUND_CONSUMER: &str = "other-app";
/// How long to wait for a write to commit, or to reach all edges.
const TIMEOUT: Duration = Duration::from_secs(30);
/// A backoff would add its own delay to the pause that a failover causes.
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// Runs the self-test, printing one line per step.
pub(crate) async fn run(cluster: &mut Cluster, clock: &dyn Clock, out: Output) -> Result<()> {
    let retries = Retries { attempts_max: u32::MAX, pause: RETRY_INTERVAL, pause_max: RETRY_INTERVAL };
    let config = cluster.prepared().configure_operator(&cluster.control_addresses())?;
    let test = SelfTest {
        operator: Client::new(config.retries(retries).timeout(TIMEOUT))?,
        account: cluster.prepared().account.to_string(),
        sockets: cluster.sockets()?,
        clock,
        out,
    };

    create_first_records(&test.operator, &test.account).await?;
    match cluster.voters() {
        None => test.check_write_and_read("").await,
        Some(voters) => {
            test.check_write_and_read(" over gRPC").await?;
            test.check_outages(voters).await
        }
    }
}

struct SelfTest<'a> {
    operator: Client,
    account: String,
    /// The name and socket of each edge.
    sockets: Vec<(String, PathBuf)>,
    clock: &'a dyn Clock,
    out: Output,
}

/// An acknowledged write of [`SECRET`].
struct Written {
    value: Vec<u8>,
    version: u64,
    position: Position,
}

impl SelfTest<'_> {
    async fn check_write_and_read(&self, protocol: &str) -> Result<()> {
        let started = self.clock.monotonic();
        let written = self.write_new_value().await?;
        let durable = format!("durable at revision {}", written.position.revision);
        self.report(&format!("wrote {SECRET} v{}{protocol}", written.version), &durable, self.time_since(started));

        let edges = self.wait_until_live(written.position).await?;
        self.report(&format!("live on {edges}/{edges} edges"), "since the write was sent", self.time_since(started));

        self.wait_until_live(bind(&self.operator, &self.account).await?).await?;
        self.check_reads(&written).await?;
        self.check_denials().await
    }

    async fn check_outages(&self, voters: &mut Voters) -> Result<()> {
        if voters.all.len() < 3 {
            self.out.warn(
                "too few voters are left for a failover, because one was revoked. To see it, \
                 start a new cluster with --data",
            );
            return Ok(());
        }

        let leader = voters.find_leader().await?;
        let killed_at = self.clock.monotonic();
        leader.kill();
        self.report(&format!("killed the leader, {}", leader.name()), "SIGKILL", None);

        let written = self.write_new_value().await?;
        let pause = self.time_since(killed_at);
        let successor = format!("{} leads; paused for", voters.find_leader().await?.name());
        self.report(&format!("wrote {SECRET} v{} over gRPC", written.version), &successor, pause);
        self.wait_until_live(written.position).await?;

        voters.all.iter_mut().for_each(Voter::kill);
        self.report("killed the whole control plane", "SIGKILL", None);
        self.check_reads(&written).await?;

        let restarted_at = self.clock.monotonic();
        voters.start_stopped().await?;
        let next = self.write_new_value().await?;
        ensure!(next.version > written.version, "version {} did not survive the outage", written.version);
        let edges = self.wait_until_live(next.position).await?;
        let live = format!("v{} live on {edges}/{edges} edges", next.version);
        self.report(&format!("restarted {} voters", voters.all.len()), &live, self.time_since(restarted_at));
        Ok(())
    }

    async fn write_new_value(&self) -> Result<Written> {
        write(&self.operator, &self.account, self.clock).await.context("the write failed")
    }

    /// Returns the number of edges. A receipt omits those that have yet to connect, so this also waits for them.
    async fn wait_until_live(&self, position: Position) -> Result<u32> {
        let deadline = self.clock.monotonic() + TIMEOUT;
        loop {
            let live = self.operator.wait_live(position, TIMEOUT).await.context("waiting for the edges failed")?;
            let expected = live.edges_known.max(self.sockets.len().try_into()?);
            if live.edges_live == expected {
                return Ok(expected);
            }

            let behind = live.behind.join(", ");
            ensure!(
                self.clock.monotonic() < deadline,
                "live on only {} of {expected} edges; behind: {behind}",
                live.edges_live
            );
            self.clock.sleep(RETRY_INTERVAL).await;
        }
    }

    async fn check_reads(&self, written: &Written) -> Result<()> {
        let mut names = Vec::new();
        let mut oldest = 0;
        let mut slowest = Duration::ZERO;
        for (name, socket) in &self.sockets {
            let edge = cluster::consumer(socket, 1)?;
            let failure = || format!("{READER} could not read at {name}");

            // Time only the second call, because the first also opens the connection.
            edge.get(self.make_lookup(READER)).await.with_context(failure)?;
            let sent_at = self.clock.monotonic();
            let found = edge.get(self.make_lookup(READER)).await.with_context(failure)?;
            slowest = slowest.max(self.clock.monotonic() - sent_at);

            let version = written.version;
            ensure!(found.version == version, "{name} returned version {} instead of {version}", found.version);
            ensure!(found.value == written.value, "{name} returned another value than was written");
            oldest = oldest.max(found.age_ms.unwrap_or_default());
            names.push(name.clone());
        }

        self.report(
            &format!("{READER} read it at {}", list_some_names(&names)),
            &format!("age {oldest} ms"),
            Some(slowest),
        );
        Ok(())
    }

    async fn check_denials(&self) -> Result<()> {
        for (name, socket) in &self.sockets {
            match cluster::consumer(socket, 1)?.get(self.make_lookup(UNBOUND_CONSUMER)).await {
                Err(error) if error.kind() == ErrorKind::NotBound => {}
                Err(error) => {
                    return Err(error).with_context(|| {
                        format!("{UNBOUND_CONSUMER} was denied at {name} for a reason other than the missing binding")
                    });
                }
                Ok(_) => bail!("{UNBOUND_CONSUMER} read a secret at {name} without a binding"),
            }
        }

        self.report(&format!("{UNBOUND_CONSUMER} denied"), "not bound", None);
        Ok(())
    }

    fn make_lookup(&self, consumer: &str) -> v1::GetRequest {
        v1::GetRequest {
            consumer: Some(consumer_ref(&self.account, consumer)),
            wanted: Some(v1::Wanted { binding: SECRET.into(), ..Default::default() }),
            freshness: None,
        }
    }

    fn time_since(&self, start: Duration) -> Option<Duration> {
        self.clock.monotonic().checked_sub(start)
    }

    /// Prints one step in columns. A closed stdout does not fail the test.
    fn report(&self, step: &str, detail: &str, time: Option<Duration>) {
        let time = time.map(|time| human_us(time.as_secs_f64() * 1e6)).unwrap_or_default();
        let _ = self.out.line(format!("✓ {step:<32} {detail:<28} {time:>9}").trim_end());
    }
}

fn list_some_names(names: &[String]) -> String {
    if names.len() <= 3 { names.join(", ") } else { format!("{} and {} more", names[..2].join(", "), names.len() - 2) }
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

/// Gives the secret a new value, or creates it in the first run.
async fn write(operator: &Client, account: &str, clock: &dyn Clock) -> Result<Written> {
    // The value must differ. Writing the same one again would create no new version, and test nothing.
    let value = format!("hello again from every edge, at {}", clock.wall().get()).into_bytes();
    let update = v1::SecretPut { secret: SECRET.into(), value, ..Default::default() };
    let first = v1::SecretPut {
        name: SECRET.into(),
        value: b"hello from every edge".to_vec(),
        must_not_exist: true,
        scopes: Some(v1::ScopeList { scopes: vec!["workers".into()] }),
        comment: Some("written by cinnabar dev".into()),
        ..Default::default()
    };

    let send = async |put: &v1::SecretPut, plan| {
        let store = Some(v1::StoreRef { account: account.into(), store: STORE.into() });
        operator
            .write_secrets(v1::WriteSecretsRequest { store, put: vec![put.clone()], plan, ..Default::default() })
            .await
    };
    // An empty rollout plan overrides the store's default plan, so the value goes to all edges at once.
    let (reply, value) = match send(&update, Some(v1::RolloutPlan::default())).await {
        Err(error) if error.kind() == ErrorKind::NotFound => (send(&first, None).await?, first.value),
        reply => (reply?, update.value),
    };

    let version = reply.secrets.first().context("the response has no secret")?.version;
    Ok(Written { value, version, position: read_position(reply.receipt)? })
}

fn read_position(receipt: Option<v1::Receipt>) -> Result<Position> {
    receipt.and_then(|receipt| receipt.position).map(Position::from).context("the response has no position")
}

fn secret(account: &str) -> v1::SecretRef {
    v1::SecretRef { account: account.into(), store: STORE.into(), secret: SECRET.into() }
}

/// Replaces the binding of an earlier run, whose secret the user may have deleted.
async fn bind(operator: &Client, account: &str) -> Result<Position> {
    let target = v1::bind_request::Target::Secret(secret(account));
    let request = v1::BindRequest {
        consumer: Some(consumer_ref(account, READER)),
        name: SECRET.into(),
        target: Some(target),
        replace: true,
        ..Default::default()
    };

    read_position(operator.bind(request).await.context("cannot bind")?.receipt)
}
