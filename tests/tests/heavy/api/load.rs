//! Durability (guarantee P1) over REST. Clients of two accounts write and read at three nodes while leaders are killed.
//! As observed by the clients, no acknowledged write may be lost, applied twice, or visible in the other account.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use runtime::RealClock;
use seams::Clock;
use serde_json::{Value, json};
use tests::{
    clients::{Rest, RestResponse},
    drill_parameter,
    process::{Fleet, Role, until},
    support::api::{TestCluster, text},
};
use tokio::task::JoinSet;

/// Number of clients that write, and of clients that read. `CINNABAR_DRILL_CLIENTS` overrides it. It must be even,
/// because half of them belong to each account.
const CLIENTS: usize = 50;
/// Number of leaders that are killed. `CINNABAR_DRILL_KILLS` overrides it.
const KILLS: usize = 10;
/// Writes per client, on average, that must be acknowledged after each kill.
const WRITES: usize = 4;
/// One write in this many creates a new secret. The others set a new value for the client's own secret.
const CREATE_INTERVAL: usize = 10;
/// Pause of a reader between two rounds.
const READ_INTERVAL: Duration = Duration::from_millis(50);
/// Pause before retrying a request that got no response.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

struct Account {
    id: String,
    store: String,
    token: String,
}

impl Account {
    fn secrets(&self) -> String {
        format!("/client/v4/accounts/{}/secrets_store/stores/{}/secrets", self.id, self.store)
    }
}

/// A client that fails over to the next node when a node does not respond.
struct FailoverClient {
    nodes: Vec<SocketAddr>,
    node_index: usize,
    rest: Rest,
}

impl FailoverClient {
    /// Retries the request at each node in turn until one responds.
    async fn request(&mut self, method: &str, path: &str, key: Option<&str>, body: &Value) -> RestResponse {
        let headers: Vec<_> = key.into_iter().map(|key| ("Idempotency-Key", key)).collect();
        let body = if body.is_null() { String::new() } else { body.to_string() };

        loop {
            match self.rest.send(method, path, &headers, body.as_bytes()).await {
                Ok(response) if ![429, 503].contains(&response.status) => return response,
                Ok(response) => assert!(response.header("retry-after").is_some(), "{response:?}"),
                Err(_) => {}
            }

            self.node_index += 1;
            self.rest = self.rest.at(self.nodes[self.node_index % self.nodes.len()]);
            RealClock::new().sleep(RETRY_INTERVAL).await;
        }
    }
}

/// The acknowledged writes of one writer.
#[derive(Default)]
struct WriteHistory {
    /// The ids of the secrets that the writer created, by name.
    created: BTreeMap<String, String>,
    /// The versions that the writer's updates created, in the order of the writes.
    versions: Vec<u64>,
    last_value: String,
}

/// The name of a writer's own secret.
fn own_secret_name(number: usize) -> String {
    format!("W{number}")
}

struct Load {
    clients: usize,
    accounts: [Arc<Account>; 2],
    nodes: Vec<SocketAddr>,
    first: Rest,
    histories: Vec<Arc<Mutex<WriteHistory>>>,
    acknowledged: Arc<AtomicUsize>,
    read: Arc<AtomicUsize>,
    stopping: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Load {
    fn failover_client(&self, number: usize) -> FailoverClient {
        let account = &self.accounts[number % 2];
        let rest = self.first.token(&account.token).at(self.nodes[number % self.nodes.len()]);
        FailoverClient { nodes: self.nodes.clone(), node_index: number, rest }
    }

    fn spawn_writer(&mut self, number: usize) {
        let account = self.accounts[number % 2].clone();
        let mut client = self.failover_client(number);
        let history: Arc<Mutex<WriteHistory>> = Arc::default();
        self.histories.push(history.clone());
        let acknowledged = self.acknowledged.clone();
        let stopping = self.stopping.clone();

        self.tasks.spawn(async move {
            let secrets = account.secrets();
            let mut id = String::new();
            for count in 0_usize.. {
                let key = format!("writer-{number}-{count}");
                if count.is_multiple_of(CREATE_INTERVAL) {
                    let name = if count == 0 { own_secret_name(number) } else { format!("W{number}_{count}") };
                    let new = json!([{ "name": name, "value": "0", "scopes": ["workers"] }]);
                    let created = client.request("POST", &secrets, Some(&key), &new).await.result();
                    assert_eq!(created[0]["name"], name);
                    if count == 0 {
                        id = text(&created[0], "id");
                    }
                    locked(&history).created.insert(name, text(&created[0], "id"));
                } else {
                    let value = format!("{number}-{count}");
                    let path = format!("{secrets}/{id}");
                    let response =
                        client.request("PATCH", &path, Some(&key), &json!({ "value": value })).await.result();
                    let mut history = locked(&history);
                    history.versions.push(response["version"].as_u64().unwrap());
                    history.last_value = value;
                }

                acknowledged.fetch_add(1, Ordering::Relaxed);
                if stopping.load(Ordering::Relaxed) {
                    return;
                }
            }
        });
    }

    fn spawn_reader(&mut self, number: usize) {
        let mine = self.accounts[number % 2].clone();
        let theirs = self.accounts[1 - number % 2].clone();
        let mut client = self.failover_client(number);
        let clock = RealClock::new();
        // This reader follows a writer of its own account, and also tries to read a secret of the other account.
        let followed = self.histories[number].clone();
        let foreign = self.histories[(number + 1) % self.clients].clone();
        let next = own_secret_name((number + 1) % self.clients);
        let read = self.read.clone();
        let stopping = self.stopping.clone();

        self.tasks.spawn(async move {
            let mut seen = 0;
            while !stopping.load(Ordering::Relaxed) {
                let listed = client
                    .request(
                        "GET",
                        &format!("{}?search={}&per_page=100", mine.secrets(), own_secret_name(number)),
                        None,
                        &Value::Null,
                    )
                    .await;
                for secret in listed.result().as_array().unwrap() {
                    let name = text(secret, "name");
                    let store = text(secret, "store_id");
                    let writer: usize = name.trim_start_matches('W').split('_').next().unwrap().parse().unwrap();
                    assert_eq!((writer % 2, store), (number % 2, mine.store.clone()), "{name} is another account's");
                }

                let known = locked(&followed).created.get(&own_secret_name(number)).cloned();
                if let Some(id) = known {
                    // At any node, a read must reflect every write that was acknowledged before the read began.
                    let before = locked(&followed).versions.last().copied().unwrap_or(1);
                    let found =
                        client.request("GET", &format!("{}/{id}", mine.secrets()), None, &Value::Null).await.result();
                    let version = found["version"].as_u64().unwrap();
                    assert!(
                        version >= seen.max(before),
                        "{number} saw version {version} after {seen}, and {before} was acknowledged"
                    );
                    seen = version;
                }

                let other = locked(&foreign).created.get(&next).cloned();
                if let Some(id) = other {
                    for (path, status) in
                        [(format!("{}/{id}", theirs.secrets()), 403), (format!("{}/{id}", mine.secrets()), 404)]
                    {
                        let response = client.request("GET", &path, None, &Value::Null).await;
                        assert_eq!(response.rejection().0, status, "{path}");
                    }
                }

                read.fetch_add(1, Ordering::Relaxed);
                clock.sleep(READ_INTERVAL).await;
            }
        });
    }

    /// Waits until enough further writes are acknowledged and every reader could have read once more.
    async fn wait_for_progress(&mut self) {
        let wanted = [&self.acknowledged, &self.read].map(|count| count.load(Ordering::Relaxed) + self.clients);
        let wanted = [wanted[0] + (WRITES - 1) * self.clients, wanted[1]];

        until("writes to be acknowledged, and reads", async || {
            while let Some(result) = self.tasks.try_join_next() {
                result.expect("no client fails");
            }
            let now = [self.acknowledged.load(Ordering::Relaxed), self.read.load(Ordering::Relaxed)];
            if now[0] >= wanted[0] && now[1] >= wanted[1] { Ok(()) } else { Err(format!("{now:?} of {wanted:?}")) }
        })
        .await;
    }

    async fn stop(&mut self) {
        self.stopping.store(true, Ordering::Relaxed);
        until("the clients to stop", async || {
            while let Some(result) = self.tasks.try_join_next() {
                result.expect("each client stops cleanly");
            }
            if self.tasks.is_empty() { Ok(()) } else { Err(format!("{} still running", self.tasks.len())) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_rest_clients_stay_consistent_through_leader_kills() {
    let mut cluster = TestCluster::with_three_voters().await;
    let accounts = [("left", Fleet::ACCOUNT.to_owned()), ("right", cluster.account("right").await)];
    let mut created = Vec::new();
    let mut first = cluster.rest("control-1");
    for (name, id) in accounts {
        cluster.fleet.cli.ok(&["-a", &id, "account", "quota", "set", "--secrets", "100000"]).await;
        let token = cluster.token(name, &[format!("admin@{id}")]).await;
        let stores = format!("/client/v4/accounts/{id}/secrets_store/stores");
        let store = text(&first.request("POST", &stores, &json!({ "name": "load" })).await.result(), "id");
        created.push(Arc::new(Account { id, store, token }));
    }
    let accounts: [_; 2] = created.try_into().ok().unwrap();

    let nodes = cluster.fleet.names(Role::Control).iter().map(|name| cluster.fleet.address(name)).collect();
    let clients = drill_parameter("CINNABAR_DRILL_CLIENTS", CLIENTS);
    let mut load = Load {
        clients,
        accounts,
        nodes,
        first: first.clone(),
        histories: Vec::new(),
        acknowledged: Arc::default(),
        read: Arc::default(),
        stopping: Arc::default(),
        tasks: JoinSet::new(),
    };
    for number in 0..clients {
        load.spawn_writer(number);
    }
    for number in 0..clients {
        load.spawn_reader(number);
    }
    load.wait_for_progress().await;

    for _ in 0..drill_parameter("CINNABAR_DRILL_KILLS", KILLS) {
        let leader = cluster.fleet.leader().await;
        cluster.fleet.kill(&leader);
        load.wait_for_progress().await;
        cluster.fleet.start_node(&leader).await;
    }
    load.wait_for_progress().await;
    load.stop().await;

    for node in cluster.fleet.names(Role::Control) {
        check_listings(&load, &mut first.at(cluster.fleet.address(&node))).await;
    }
    check_values(&cluster, &load).await;
}

/// Checks that every node lists exactly the secrets that each account's writers created, without duplicates.
async fn check_listings(load: &Load, rest: &mut Rest) {
    for (side, account) in load.accounts.iter().enumerate() {
        let mut found = BTreeMap::new();
        for page in 1.. {
            let listed = rest.get(&format!("{}?per_page=100&page={page}", account.secrets())).await.result();
            let listed = listed.as_array().unwrap();
            if listed.is_empty() {
                break;
            }
            for secret in listed {
                let row = (text(secret, "id"), secret["version"].as_u64().unwrap());
                assert_eq!(found.insert(text(secret, "name"), row), None, "once in the list");
            }
        }

        let mut wanted = BTreeMap::new();
        for (number, history) in load.histories.iter().enumerate().filter(|(number, _)| number % 2 == side) {
            let history = locked(history);
            // Version 1 is the value from the creation. The versions must have no gaps, even though some writes were
            // sent more than once.
            let versions: Vec<u64> = (2..).take(history.versions.len()).collect();
            assert_eq!(history.versions, versions, "writer {number}");

            let newest = versions.last().copied().unwrap_or(1);
            for (name, id) in &history.created {
                let version = if *name == own_secret_name(number) { newest } else { 1 };
                wanted.insert(name.clone(), (id.clone(), version));
            }
        }
        assert_eq!(found, wanted, "account {side}");
    }
}

/// A consumer must read the value that was written last.
async fn check_values(cluster: &TestCluster, load: &Load) {
    let operator = cluster.fleet.operator();
    let reader = cluster.fleet.reader("edge-1");
    for (number, history) in load.histories.iter().enumerate().step_by(2) {
        let last = locked(history).last_value.clone();
        let last = if last.is_empty() { "0".to_owned() } else { last };

        let mut secret = operator.secret(&own_secret_name(number));
        secret.store = "load".into();
        let target = Some(wire::v1::bind_request::Target::Secret(secret));
        let bind = wire::v1::BindRequest {
            consumer: Some(operator.web()),
            name: own_secret_name(number),
            target,
            ..Default::default()
        };
        let position = operator.client.bind(bind).await.unwrap().receipt.unwrap().position.unwrap();

        let found = reader.get_at(&own_secret_name(number), position.into()).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&found.value), last, "writer {number}");
    }
}

fn locked(history: &Mutex<WriteHistory>) -> std::sync::MutexGuard<'_, WriteHistory> {
    history.lock().unwrap_or_else(PoisonError::into_inner)
}
