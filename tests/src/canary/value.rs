//! The canary of one cluster: a value that is written when the cluster begins to take writes, and searched for when it
//! ends.
//!
//! It has an account of its own, so that it disturbs no test. It is written over TLS, and read at an edge's socket.
//! When the search begins, everybody who wrote or read it has hung up. It must then be in nothing that was printed or
//! logged, in no response that rejected something, on no page of a health port, in no file, and in no node's arguments,
//! environment or memory.
//!
//! **Left out**: Without root, the kernel shows neither the memory nor the environment of a hardened process. The
//! search at the end of a test then leaves them out. The tests that are about them (`process::canary`)
//! are marked as needing root.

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

use super::{Memory, Needle, Search, Sighting, places};
use crate::process::{Server, until};

/// The name of its account. No test creates an account of this name.
const ACCOUNT: &str = "canary";
/// The name of the secret and of its binding. The worker that reads it has the same name in lower case.
const NAME: &str = "CANARY";
/// A process may take this long to free the buffers of closed connections, because the machine is busy.
const FREED_TIMEOUT: Duration = Duration::from_secs(10);
/// The deadline for a response during the search. A node answers at once, or is in no state to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns random letters and digits.
pub fn letters(count: usize) -> String {
    const LETTERS: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
    let mut bytes = vec![0; count];
    OsEntropy.fill(&mut bytes);
    bytes.iter().map(|byte| char::from(LETTERS[usize::from(*byte) % LETTERS.len()])).collect()
}

/// Everything that clients in this process were told: the output of commands and of other people's programs, and the
/// responses of servers.
static HEARD: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Keeps what a client was told, so that every [`Canary`] of this process is searched for in it.
pub fn hear(told: &str) {
    HEARD.lock().unwrap_or_else(PoisonError::into_inner).push(told.to_owned());
}

/// The marked value of one cluster.
pub struct Canary {
    value: String,
    search: Search,
    /// The entries of [`HEARD`] that predate the value, such as those of earlier tests. The search skips them.
    heard_before: usize,
    /// The reader's token, and the position at which the value was bound. It is none until the value is written.
    written: Option<(String, Position)>,
}

impl Canary {
    /// Chooses a random value, but does not write it yet.
    pub fn random() -> Self {
        let value = letters(40);
        let search = Search::new(&[&Needle::of("the canary", value.as_bytes())]);
        let heard_before = HEARD.lock().unwrap_or_else(PoisonError::into_inner).len();
        Self { value, search, heard_before, written: None }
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

    /// Writes and binds the value. The operator must be allowed to do everything.
    pub async fn write(&mut self, operator: Config) {
        let value = self.value.clone();
        self.written = Some(and_hang_up(async move || written(operator, value).await).await);
    }

    /// Reads the value at an edge's socket, as soon as the edge has it. If the value is not written yet, this does
    /// nothing.
    pub async fn read(&self, socket: &Path) {
        let Some((token, bound)) = self.written.clone() else { return };
        let socket = socket.to_owned();
        let value = self.value.clone();
        and_hang_up(async move || {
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

    /// Searches for the value as [`finds`](Self::finds) does. The test fails if it is found.
    pub fn ends(&self, nodes: impl IntoIterator<Item = Server>, dir: &Path) {
        let found = self.finds(nodes.into_iter().collect(), dir, FREED_TIMEOUT);
        assert!(found.is_empty(), "P2: a secret's value was left behind:{}", places(&found));
    }

    /// Searches for the value at these nodes, in all that clients were told, and in every file below `dir`. The nodes
    /// get the time `freed_within` to free the memory that their callers used. Then they are killed.
    ///
    /// If the value was never written, the test fails, because there was nothing to find.
    pub fn finds(&self, nodes: Vec<Server>, dir: &Path, freed_within: Duration) -> BTreeSet<Sighting> {
        assert!(
            self.is_written(),
            "the canary was never written: this test would find nothing, whatever is left behind"
        );
        let mut found = BTreeSet::new();
        for node in &nodes {
            // A node that the test has frozen must go on, to answer and to close the connections that its callers have
            // closed.
            node.wakes();
            found.extend(node_shows(node, &self.search));
            if let Ok(mut memory) = Memory::of(node.pid()) {
                found.extend(memory.stays(&self.search, node.name(), freed_within));
            }
        }
        // Kill the nodes before the files are searched, so that nobody changes them.
        nodes.into_iter().for_each(Server::kill);
        for told in HEARD.lock().unwrap_or_else(PoisonError::into_inner).iter().skip(self.heard_before) {
            found.extend(self.search.bytes("what a client was told", told.as_bytes()));
        }
        let (files, sightings) = self.search.dir(dir, &[]);
        assert!(files > 0, "no file was searched");
        found.extend(sightings);
        found
    }
}

/// Runs a client in a runtime of its own, and closes its connections at the end. A node frees what a caller has sent or
/// read only when the caller hangs up. The test's own runtime may stand still during the search, so it could not close
/// the connections.
async fn and_hang_up<T: Send + 'static>(client: impl AsyncFnOnce() -> T + Send + 'static) -> T {
    let run =
        || tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(client());
    tokio::task::spawn_blocking(run).await.expect("the canary is written and read")
}

/// Writes and binds the value. Returns the reader's token, and the position at which the value was bound.
async fn written(operator: Config, value: String) -> (String, Position) {
    let client = Client::new(operator).expect("a client");
    let account = v1::CreateAccountRequest { name: ACCOUNT.into(), ..Default::default() };
    let account = client.create_account(account).await.expect("an account").account.expect("an account").id;
    let store = v1::StoreRef { account: account.clone(), store: "default".into() };
    let new = v1::CreateStoreRequest { account: account.clone(), name: store.store.clone(), ..Default::default() };
    client.create_store(new).await.expect("a store");
    let secret = v1::NewSecret {
        name: NAME.into(),
        value: value.into_bytes(),
        scopes: vec!["workers".into()],
        comment: String::new(),
    };
    let create = v1::CreateSecretsRequest { store: Some(store.clone()), secrets: vec![secret], ..Default::default() };
    client.create_secrets(create).await.expect("a secret");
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
    (token, bound.into())
}

/// Searches the pages of a node's health port, its arguments and its environment.
fn node_shows(node: &Server, search: &Search) -> BTreeSet<Sighting> {
    let mut found = BTreeSet::new();
    for path in ["/metrics", "/readyz", "/livez"] {
        // A node that is ending, or has no descriptors left, cannot answer.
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
