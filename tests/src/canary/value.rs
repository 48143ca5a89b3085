//! A cluster's canary secret: written once the cluster accepts writes, and searched for at shutdown.
//!
//! The canary lives in its own account, so it does not interfere with the test. It is written over TLS and read through
//! an edge's socket, and these clients disconnect before the search. The value must not appear in any output, log,
//! error response, health page or file, nor in any node's arguments, environment or memory.
//!
//! **Limit**: only root can read the memory and environment of a hardened process, so the search skips them otherwise.
//! The tests that depend on them (`process::canary`) are marked as needing root.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use client::{Client, Config, Retries, Tls, Token};
use runtime::OsEntropy;
use seams::Entropy;
use types::Position;
use wire::v1;

use super::{Leak, Memory, Needle, Search, format_leaks};
use crate::process::{Server, until};

/// The account that holds the canary. No test may create an account with this name.
const ACCOUNT: &str = "canary";
/// The name of the secret and of its binding. The worker that reads it has the same name in lower case.
const NAME: &str = "CANARY";
/// How long a process on a busy machine may take to free the buffers of closed connections.
const FREE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for health requests during the search. A node responds immediately or not at all.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns random letters and digits.
pub fn random_alphanumeric(count: usize) -> String {
    const LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
    let mut bytes = vec![0; count];
    OsEntropy.fill(&mut bytes);
    bytes.iter().map(|byte| char::from(LETTERS[usize::from(*byte) % LETTERS.len()])).collect()
}

/// All command output and server responses that clients in this process have recorded.
static CLIENT_OUTPUT: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Records output that a client received. Every [`Canary`] in this process searches it.
pub fn record_client_output(output: &str) {
    CLIENT_OUTPUT.lock().unwrap_or_else(PoisonError::into_inner).push(output.to_owned());
}

pub struct Canary {
    value: String,
    search: Search,
    /// Number of [`CLIENT_OUTPUT`] entries that predate the value, such as those of earlier tests. The search skips
    /// them.
    earlier_outputs: usize,
    /// `None` until the value is written.
    written: Option<ReadAccess>,
}

/// The reader's token, and the position of its binding.
#[derive(Clone)]
struct ReadAccess {
    token: String,
    bound: Position,
}

impl Canary {
    /// Chooses a random value, but does not write it yet.
    pub fn random() -> Self {
        let value = random_alphanumeric(40);
        let search = Search::new(&[&Needle::of("the canary", value.as_bytes())]);
        let earlier_outputs = CLIENT_OUTPUT.lock().unwrap_or_else(PoisonError::into_inner).len();
        Self { value, search, earlier_outputs, written: None }
    }

    pub fn is_written(&self) -> bool {
        self.written.is_some()
    }

    /// Returns the value, so that a test can plant it where it must be found.
    pub fn value(&self) -> &str {
        &self.value
    }

    /// Writes and binds the value as the first operator, whose context is in the file `contexts`.
    pub async fn write_as(&mut self, contexts: &Path) {
        let context =
            cli_core::Contexts::load(contexts).expect("contexts").contexts.into_values().next().expect("a context");
        let tls = Tls { ca_pem: context.ca.clone(), ..Tls::default() };
        self.write(Config::tls([context.control], tls).token(Token::new(context.token).expect("a token"))).await;
    }

    /// Writes and binds the value. `operator` needs full permissions.
    pub async fn write(&mut self, operator: Config) {
        let value = self.value.clone();
        self.written = Some(run_and_disconnect(async move || create_and_bind(operator, value).await).await);
    }

    /// Polls an edge's socket until it returns the value. Does nothing if the value has not been written.
    pub async fn read(&self, socket: &Path) {
        let Some(ReadAccess { token, bound }) = self.written.clone() else { return };
        let socket = socket.to_owned();
        let value = self.value.clone();

        run_and_disconnect(async move || {
            let token = Token::new(token).expect("a token");
            let client = Client::new(Config::unix(socket).token(token).retries(Retries::NONE)).expect("a client");
            let wanted = Some(v1::Wanted { binding: NAME.into(), ..Default::default() });
            let freshness = Some(v1::Freshness { min_position: Some(bound.into()), max_age_ms: None });

            until("an edge to know the canary", async || {
                let found = client.get(v1::GetRequest { consumer: None, wanted: wanted.clone(), freshness }).await;
                let found = found.map_err(|error| error.error.to_string())?;
                assert!(found.value == value.as_bytes(), "an edge says something else than was written");
                Ok(())
            })
            .await;
        })
        .await;
    }

    /// Runs [`find_leaks`](Self::find_leaks), and panics if the value has leaked.
    pub fn assert_no_leaks(&self, nodes: impl IntoIterator<Item = Server>, dir: &Path) {
        let found = self.find_leaks(nodes.into_iter().collect(), dir, FREE_TIMEOUT);
        assert!(found.is_empty(), "P2: a secret's value was left behind:{}", format_leaks(&found));
    }

    /// Searches `nodes`, the recorded client output and every file under `dir` for the value. The nodes get
    /// `free_timeout` to free their connection buffers, and are then killed.
    ///
    /// Panics if the value was never written, because the search would pass vacuously.
    pub fn find_leaks(&self, nodes: Vec<Server>, dir: &Path, free_timeout: Duration) -> BTreeSet<Leak> {
        assert!(
            self.is_written(),
            "the canary was never written: this test would find nothing, whatever is left behind"
        );

        let mut found = BTreeSet::new();
        for node in &nodes {
            // Resume a frozen node, so that it can respond and clean up closed connections.
            node.resume();
            found.extend(search_node(node, &self.search));
            if let Ok(mut memory) = Memory::of(node.pid()) {
                found.extend(memory.search_until_freed(&self.search, node.name(), free_timeout));
            }
        }

        // Kill the nodes, so that their files do not change during the search.
        for node in nodes {
            node.kill();
        }

        for output in CLIENT_OUTPUT.lock().unwrap_or_else(PoisonError::into_inner).iter().skip(self.earlier_outputs) {
            found.extend(self.search.bytes("what a client was told", output.as_bytes()));
        }

        let (files, leaks) = self.search.dir(dir, &[]);
        assert!(files > 0, "no file was searched");
        found.extend(leaks);
        found
    }
}

/// Runs `client` on a dedicated runtime, whose shutdown closes the connections. A node frees a connection's buffers
/// only on disconnect, and the test's own runtime may be blocked during the search.
async fn run_and_disconnect<T: Send + 'static>(client: impl AsyncFnOnce() -> T + Send + 'static) -> T {
    let run =
        || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(client());
    tokio::task::spawn_blocking(run).await.expect("the canary is written and read")
}

/// Writes and binds the value. Returns the reader's token, and the position at which the value was bound.
async fn create_and_bind(operator: Config, value: String) -> ReadAccess {
    let client = Client::new(operator).expect("a client");
    let account = v1::CreateAccountRequest { name: ACCOUNT.into(), ..Default::default() };
    let account = client.create_account(account).await.expect("an account").account.expect("an account").id;

    let store = v1::StoreRef { account: account.clone(), store: "default".into() };
    let new = v1::CreateStoreRequest { account: account.clone(), name: store.store.clone(), ..Default::default() };
    client.create_store(new).await.expect("a store");

    let create = crate::process::build_write(store.clone(), [crate::process::new_secret(NAME, value.as_bytes())]);
    client.write_secrets(create).await.expect("a secret");

    let consumer = Some(v1::ConsumerRef { account, kind: v1::ConsumerKind::Worker.into(), name: NAME.to_lowercase() });
    let new = v1::CreateConsumerRequest { consumer: consumer.clone(), ..Default::default() };
    client.create_consumer(new).await.expect("a consumer");
    let new = v1::CreateConsumerTokenRequest { consumer: consumer.clone(), ..Default::default() };
    let token = client.create_consumer_token(new).await.expect("a token").token;

    let secret = v1::SecretRef { account: store.account, store: store.store, secret: NAME.into() };
    let target = Some(v1::bind_request::Target::Secret(secret));
    let bind = v1::BindRequest { consumer, name: NAME.into(), target, ..Default::default() };
    let bound =
        client.bind(bind).await.expect("a binding").receipt.and_then(|receipt| receipt.position).expect("a position");

    ReadAccess { token, bound: bound.into() }
}

/// Searches the pages of a node's health port, its arguments and its environment.
fn search_node(node: &Server, search: &Search) -> BTreeSet<Leak> {
    let mut found = BTreeSet::new();
    for path in ["/metrics", "/readyz", "/livez"] {
        // Tolerate a missing response, because the node may be exiting or out of file descriptors.
        let Ok((_, page)) = node.health_within(path, RESPONSE_TIMEOUT) else { break };
        found.extend(search.bytes(&format!("{path} of {}", node.name()), page.as_bytes()));
    }

    for file in ["cmdline", "environ"] {
        if let Ok(bytes) = fs::read(format!("/proc/{}/{file}", node.pid())) {
            found.extend(search.bytes(&format!("{file} of {}", node.name()), &bytes));
        }
    }
    found
}
