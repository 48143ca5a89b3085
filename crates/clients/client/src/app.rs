//! Keeps a copy of an app's variables up to date, and tells the edge which ones are in use.

use std::{
    any::type_name,
    collections::BTreeMap,
    fmt,
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    panic::Location,
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, RwLock};
use tokio::{runtime::Handle, task::AbortHandle, time::Instant};
use types::{Backoff, Position};
use wire::{ErrorKind, PublicError, ReaderKind};

use crate::{
    AppError, Client, ClientError, Variables,
    environment::{configure_edges, read_variable},
    retry,
    variables::Polled,
};

const LOAD_TIMEOUT: Duration = Duration::from_secs(10);
const ATTEMPT_MIN: Duration = Duration::from_secs(1);
const POLL_TIMEOUT: Duration = Duration::from_secs(15);
/// More would not fit into a URL.
const OUTDATED_NAMES_MAX: usize = 20;
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(50), Duration::from_secs(2));

/// Resolves to the failure, if there is one.
type Callback = Box<dyn Fn(Arc<Variables>) -> Pin<Box<dyn Future<Output = Option<String>> + Send>> + Send + Sync>;

tokio::task_local! {
    /// The app and the values for which this task runs a callback.
    static IN_CALLBACK: (Arc<Follower>, Arc<Variables>);
}

struct Subscriber {
    callback: Arc<Callback>,
    registered: &'static Location<'static>,
    /// The last values that it was given, and how it failed with them.
    values: Arc<Variables>,
    failure: Option<String>,
}

struct Follower {
    client: Client,
    /// With the start of the query.
    path: String,
    loaded: Arc<Variables>,
    values: RwLock<Arc<Variables>>,
    /// Locked while callbacks run.
    subscribers: tokio::sync::Mutex<Vec<Subscriber>>,
    /// The callbacks that wait for that lock, so that a callback can register another.
    added: Mutex<Vec<Subscriber>>,
    reads: Mutex<Reads>,
}

/// Without a callback, a program keeps each value that it has read, until it reads that name again.
#[derive(Default)]
struct Reads {
    snapshot: Option<Arc<Variables>>,
    /// Where it has read single values.
    single: BTreeMap<String, Arc<Variables>>,
}

impl Reads {
    fn record(&mut self, name: &str, values: Arc<Variables>) {
        let is_known = self.snapshot.iter().chain([&values]).any(|known| known.all.contains_key(name));
        if is_known || self.single.contains_key(name) {
            self.single.insert(name.to_owned(), values);
        }
    }

    fn list_outdated(&self, now: &Variables) -> String {
        let in_snapshot = self.snapshot.iter().flat_map(|old| old.all.keys().map(move |name| (name, old)));
        let held = in_snapshot.filter(|(name, _)| !self.single.contains_key(*name)).chain(&self.single);
        let outdated =
            held.filter(|(name, old)| old.get_bytes(name).is_some_and(|value| now.get_bytes(name) != Some(value)));
        let names = Vec::from_iter(outdated.map(|(name, _)| name.as_str()));
        if names.len() <= OUTDATED_NAMES_MAX { names.join(",") } else { "*".to_owned() }
    }
}

/// An app's variables, which a task keeps up to date. Reading one makes no call.
///
/// Dropping an `App` stops that task, unless it has a callback.
pub struct App {
    follower: Arc<Follower>,
    runtime: Handle,
    task: AbortHandle,
    has_callbacks: AtomicBool,
}

/// Reads the variables of the caller's app from an edge, and follows their changes. While the edge is unavailable, it
/// retries for ten seconds.
///
/// It finds the edge in `CINNABAR_EDGE`, or else uses this machine's. Without `CINNABAR_CONSUMER_TOKEN_FILE` or
/// `CINNABAR_CONSUMER_TOKEN`, the edge identifies the caller by its user id.
pub async fn load() -> Result<App, AppError> {
    App::start(String::new()).await
}

/// Like [`load`], for a user who may read several apps.
pub async fn load_app(name: &str) -> Result<App, AppError> {
    let consumer = if name.contains('/') { name.to_owned() } else { format!("worker/{name}") };
    App::start(format!("/consumers/{}", escape(&consumer))).await
}

/// The edge recognises a crash loop by this number, which is the same for each start.
fn identify_program() -> u64 {
    static LOADS: AtomicU64 = AtomicU64::new(0);
    let start = (Vec::from_iter(std::env::args_os()), LOADS.fetch_add(1, Ordering::Relaxed));
    BuildHasherDefault::<DefaultHasher>::default().hash_one(start)
}

fn escape(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}

impl App {
    async fn start(consumer: String) -> Result<Self, AppError> {
        let account = read_variable("CINNABAR_ACCOUNT").map(|account| format!("/accounts/{}", escape(&account)));
        let path = format!("/v1{}{consumer}/variables?program={}", account.unwrap_or_default(), identify_program());
        let host = rustix::system::uname().nodename().to_bytes().escape_ascii().to_string();
        let instance = format!("{host}#{}", types::to_hex(&retry::random::<3>().unwrap_or_default()));
        let client = Client::new(configure_edges()?.reader(ReaderKind::Requests, instance))?;

        let Polled { position, variables } = ask_each_edge(&client, &format!("{path}&using=")).await?;
        let loaded = Arc::new(variables.ok_or_else(|| AppError::Settings("the edge sent no variables".to_owned()))?);
        warn_of_skipped(&loaded, &BTreeMap::new());

        let values = RwLock::new(loaded.clone());
        let client = client.impatient().timeout(POLL_TIMEOUT);
        let follower = Arc::new(Follower {
            client,
            path,
            loaded,
            values,
            subscribers: Vec::new().into(),
            added: Mutex::default(),
            reads: Mutex::default(),
        });
        let task = tokio::spawn(follower.clone().follow(position)).abort_handle();
        Ok(Self { follower, runtime: Handle::current(), task, has_callbacks: false.into() })
    }

    /// Returns all variables at one moment. Use this for values that belong together, such as a user and a password.
    pub fn snapshot(&self) -> Arc<Variables> {
        let values = self.find_values();
        self.follower.reads.lock().snapshot = Some(values.clone());
        values
    }

    fn find_values(&self) -> Arc<Variables> {
        let loading = IN_CALLBACK.try_with(|(app, values)| Arc::ptr_eq(app, &self.follower).then(|| values.clone()));
        loading.ok().flatten().unwrap_or_else(|| self.follower.current())
    }

    /// Returns `None` if the app has no such variable, or if its value is not UTF-8.
    pub fn get(&self, name: &str) -> Option<String> {
        let values = self.find_values();
        let value = values.get(name).map(str::to_owned);
        self.follower.reads.lock().record(name, values);
        value
    }

    /// Calls `callback` with the new values after each change. Other tasks see them once all callbacks have finished.
    ///
    /// If a callback fails or panics during a rollout, the callbacks get the old values again, and the rollout is rolled
    /// back. Otherwise the new values apply anyway, and the edge reports this process as failing.
    #[track_caller]
    pub fn on_change<F, E>(&self, callback: impl Fn(Arc<Variables>) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        // The program may have used any values since `load`.
        self.subscribe(callback, self.follower.loaded.clone(), Location::caller());
    }

    /// Like [`Self::on_change`], but first calls `callback` with the present values, and returns its error. If those are
    /// being rolled out, that error also rolls them back.
    #[track_caller]
    pub fn follow<F, E>(
        &self,
        callback: impl Fn(Arc<Variables>) -> F + Send + Sync + 'static,
    ) -> impl Future<Output = Result<(), E>>
    where
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        let registered = Location::caller();
        async move {
            let values = self.follower.current();
            if let Err(error) = callback(values.clone()).await {
                if let Err(unsent) = self.follower.reject_candidates(&values).await {
                    tracing::warn!("cannot report the failure: {unsent}");
                }
                return Err(error);
            }
            self.subscribe(callback, values, registered);
            Ok(())
        }
    }

    fn subscribe<F, E>(
        &self,
        callback: impl Fn(Arc<Variables>) -> F + Send + Sync + 'static,
        values: Arc<Variables>,
        registered: &'static Location<'static>,
    ) where
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        // The error's text is left out, because it often has a value, such as a database's URL.
        let callback: Callback = Box::new(move |values| {
            let running = callback(values);
            Box::pin(async move { running.await.err().map(|_| format!("a callback returned {}", type_name::<E>())) })
        });
        let subscriber = Subscriber { callback: callback.into(), registered, values, failure: None };
        self.follower.added.lock().push(subscriber);
        self.has_callbacks.store(true, Ordering::Relaxed);

        let follower = self.follower.clone();
        self.runtime.spawn(async move {
            let mut subscribers = follower.subscribers.lock().await;
            follower.notify(&mut subscribers, &follower.current(), false).await;
        });
    }

    /// Stops following changes, even with callbacks. A process need not call this before it exits.
    pub fn close(self) {
        self.task.abort();
    }
}

impl Drop for App {
    fn drop(&mut self) {
        if !self.has_callbacks.load(Ordering::Relaxed) {
            self.task.abort();
        }
    }
}

impl fmt::Debug for App {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("App").field(&self.find_values()).finish()
    }
}

/// One edge may lack a new token or an environment that another has, so a rejection counts only if all edges agree.
async fn ask_each_edge(client: &Client, target: &str) -> Result<Polled, AppError> {
    let deadline = Instant::now() + LOAD_TIMEOUT;
    let mut rejections = 0;
    loop {
        let asking = client.with_consumer_token()?.timeout(deadline.duration_since(Instant::now()).max(ATTEMPT_MIN));
        let error = match asking.poll_variables(target, None).await {
            Err(error) if !error.kind().retryable() && error.kind() != ErrorKind::DeadlineExceeded => error,
            polled => return Ok(polled?),
        };

        // After several attempts, the client has passed an unavailable edge on its way to this one.
        rejections = if error.attempts > 1 { 0 } else { rejections + 1 };
        if rejections == client.count_servers() {
            return Err(error.into());
        }
        if rejections == 0 && Instant::now() >= deadline {
            let message = format!("another edge is unavailable, and this one says: {}", error.error.message);
            return Err(ClientError { error: PublicError::new(ErrorKind::Unavailable, message), ..error }.into());
        }
        client.fail_over();
    }
}

impl Follower {
    fn current(&self) -> Arc<Variables> {
        self.values.read().clone()
    }

    async fn reject_candidates(&self, values: &Variables) -> Result<(), AppError> {
        if !values.candidates.is_empty() {
            let target = format!("{}&using=&failure={}", self.path, escape("a callback failed at the start"));
            self.client.with_consumer_token()?.poll_variables(&target, Some(&values.etag)).await?;
        }
        Ok(())
    }

    async fn follow(self: Arc<Self>, mut position: Position) {
        let Self { client, path, .. } = &*self;
        let mut received = self.loaded.etag.clone();
        let mut rejection: Option<String> = None;
        let mut failures = 0;
        loop {
            let subscribers = self.subscribers.lock().await;
            let lasting = subscribers.iter().find_map(|subscriber| subscriber.failure.clone());
            let outdated =
                if subscribers.is_empty() { self.reads.lock().list_outdated(&self.current()) } else { String::new() };
            drop(subscribers);

            let failure = rejection.clone().or(lasting).map(|text| format!("&failure={}", escape(&text)));
            // After an error, ask without waiting, so that the recovery is logged at once.
            let wait = if failures == 0 { "10s" } else { "0s" };
            let using = format!("{}&outdated={}", escape(&self.current().etag), escape(&outdated));
            let target =
                format!("{path}&using={using}&min_position={position}&wait={wait}{}", failure.unwrap_or_default());

            let asking = async { Ok(client.with_consumer_token()?.poll_variables(&target, Some(&received)).await?) };
            let polled = match asking.await {
                Ok(polled) => polled,
                Err(error) => {
                    if failures == 0 {
                        tracing::warn!("cannot follow the secrets, so the present values stay: {error}");
                    }
                    if matches!(error, AppError::Failed(error) if !error.kind().retryable()) {
                        client.fail_over();
                    }
                    retry::wait(RETRY_BACKOFF.pause_after(failures)).await;
                    failures = failures.saturating_add(1);
                    continue;
                }
            };

            if std::mem::take(&mut failures) > 0 {
                tracing::warn!("following the secrets again");
            }
            position = polled.position;
            if let Some(mut variables) = polled.variables {
                variables.keep_skipped(&self.current());
                received.clone_from(&variables.etag);
                rejection = self.apply(variables.into()).await;
            }
        }
    }

    /// Returns the failure if a callback has rejected the candidates of a rollout.
    async fn apply(self: &Arc<Self>, new: Arc<Variables>) -> Option<String> {
        let mut subscribers = self.subscribers.lock().await;
        let old = self.current();
        warn_of_skipped(&new, &old.skipped);

        let is_trial = new.candidates.iter().any(|name| new.get_bytes(name) != old.get_bytes(name));
        let failure = self.notify(&mut subscribers, &new, is_trial).await;
        if failure.is_some() {
            tracing::warn!("keeping the old values, and rolling the new ones back");
            self.notify(&mut subscribers, &old, false).await;
        } else {
            *self.values.write() = new;
        }
        failure
    }

    /// Stops at the first failure of a trial, and returns it.
    async fn notify(
        self: &Arc<Self>,
        subscribers: &mut Vec<Subscriber>,
        values: &Arc<Variables>,
        is_trial: bool,
    ) -> Option<String> {
        subscribers.append(&mut self.added.lock());
        for subscriber in subscribers.iter_mut().filter(|subscriber| subscriber.values.all != values.all) {
            // A task of its own catches a panic.
            let callback = subscriber.callback.clone();
            let given = values.clone();
            let running = IN_CALLBACK.scope((self.clone(), values.clone()), async move { callback(given).await });
            subscriber.failure = tokio::spawn(running).await.unwrap_or_else(|_| Some("a callback panicked".to_owned()));
            subscriber.values = values.clone();

            if let Some(failure) = &subscriber.failure {
                tracing::error!(registered = %subscriber.registered, "{failure}");
                if is_trial {
                    return Some(failure.clone());
                }
            }
        }
        None
    }
}

fn warn_of_skipped(variables: &Variables, known: &BTreeMap<String, String>) {
    for (name, reason) in variables.skipped.iter().filter(|(name, _)| !known.contains_key(*name)) {
        tracing::warn!("{name} is not passed: {reason}");
    }
}
