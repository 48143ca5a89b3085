//! The client, and the retry loop that sends every unary call.

mod failover;

use std::{
    collections::BTreeSet,
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, timeout_at};
use tonic::{
    Request, Response, Status,
    metadata::{Ascii, MetadataValue},
    transport::Channel,
};
use wire::{ErrorKind, PublicError, REQUEST_ID_METADATA};

use crate::{
    ClientError, Config, ConfigError, Retries, Token,
    config::{Patience, Proposing, ReaderLabel, Remote, WarningHandler},
    connect::{self, Route, Routes},
    contact::Contact,
    error::{deadline_exceeded, to_public_error},
    retry, trust,
};

/// A client for one cluster. It connects either to control nodes or to edges. Clones share connections.
#[derive(Clone)]
pub struct Client {
    shared: Arc<Shared>,
    timeout: Duration,
    token: Option<Arc<Token>>,
    uses_retry_callback: bool,
    expected_effects: Option<u64>,
}

struct Shared {
    contact: Contact,
    /// The index of the server that responded last. All calls use that server until it fails. For remote edges, the
    /// index keeps increasing instead of wrapping around.
    current: AtomicUsize,
    /// Counts calls, to assign connections round-robin.
    turn: AtomicUsize,
    remote: Option<Arc<Remote>>,
    reader: Option<ReaderLabel>,
    retries: Retries,
    patience: Option<Patience>,
    changes_seen: Option<Arc<AtomicBool>>,
    proposing: Option<Proposing>,
    on_warning: Option<WarningHandler>,
}

/// A call's request id and retry rules.
pub(crate) struct CallPolicy {
    /// The request id, as 32 hex digits. It is empty for a lookup, or if the system's random source failed.
    id: String,
    repeatable: bool,
    /// Whether the call may modify the cluster's state, unless it is a dry run.
    changes: bool,
    is_dry_run: bool,
    failover: Failover,
    is_upload: bool,
}

/// A failed attempt of a call.
struct Attempt {
    server: String,
    error: PublicError,
}

/// When to abandon an unresponsive attempt for another server.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Failover {
    Never,
    /// Fail over when no response arrives in time. Lookups use this, because they are cheap to repeat. Health probes
    /// would not help: a healthy edge also delays a lookup until it has replicated the requested position.
    WhenSilent,
    /// Fail over only if the server fails its health probes and another server does better.
    WhenUnhealthy,
}

/// Write requests above this size use the separate connection for uploads.
const UPLOAD_BYTES_MIN: usize = 32 << 10;

/// How long the first attempt of a call waits for a frozen or partitioned server before failing over. The transport
/// cannot detect such a server. The time doubles with each failover, so that a call finishes even if all servers are
/// merely slow.
///
/// Do not shorten this time. If the leader hangs, a healthy server waits two seconds for the leader before trying the
/// next node. A client that gave up sooner would abandon the healthy server, and might switch to the hung leader.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// The minimum time that must remain for a retry, capped at a tenth of the call's timeout. An attempt that runs into
/// the deadline would replace a clear error, such as "connection refused", with "no response".
const ATTEMPT_MIN: Duration = Duration::from_millis(200);

impl CallPolicy {
    pub(crate) fn read() -> Self {
        Self {
            id: retry::make_request_id(),
            repeatable: true,
            changes: false,
            is_dry_run: false,
            failover: Failover::WhenUnhealthy,
            is_upload: false,
        }
    }

    /// The policy for a lookup. It generates no request id, to save time. The edge assigns an id if the lookup fails.
    pub(crate) fn lookup() -> Self {
        Self {
            id: String::new(),
            repeatable: true,
            changes: false,
            is_dry_run: false,
            failover: Failover::WhenSilent,
            is_upload: false,
        }
    }

    /// The policy for a slow call that is read-only or idempotent.
    pub(crate) fn slow() -> Self {
        Self { failover: Failover::Never, ..Self::read() }
    }

    /// The policy for a write. Uses the caller's request id, or puts a fresh one into the request.
    pub(crate) fn change(request_id: &mut String) -> Self {
        if request_id.is_empty() {
            *request_id = retry::make_request_id();
        }
        Self {
            id: request_id.clone(),
            repeatable: !request_id.is_empty(),
            changes: true,
            is_dry_run: false,
            failover: Failover::WhenUnhealthy,
            is_upload: false,
        }
    }

    pub(crate) fn for_dry_run(self, is_dry_run: bool) -> Self {
        Self { is_dry_run, ..self }
    }

    /// Whether the call may have modified the cluster's state.
    const fn is_change(&self) -> bool {
        self.changes && !self.is_dry_run
    }

    pub(crate) fn for_size(self, request_bytes: usize) -> Self {
        Self { is_upload: self.changes && request_bytes > UPLOAD_BYTES_MIN, ..self }
    }

    /// The policy for a write without a request id. Such a write is retried only if it was never sent.
    pub(crate) fn once() -> Self {
        Self { repeatable: false, changes: true, ..Self::read() }
    }
}

impl Client {
    /// Creates a client, which connects at its first call. Call this within a tokio runtime.
    ///
    /// # Errors
    /// Returns [`ConfigError`] if an address, certificate or key cannot be used.
    pub fn new(config: Config) -> Result<Self, ConfigError> {
        let token = config.token.clone().map(Arc::new);
        let timeout = config.timeout;
        let retries = config.retries;
        let reader = config.reader.clone();
        let patience = config.patience.clone();
        let changes_seen = config.changes_seen.clone();
        let proposing = config.proposing.clone();
        let on_warning = config.on_warning.clone();
        let remote = config.remote.clone();
        let poll_interval = config.trust_asked_every;

        let contact = Contact::new(config)?;
        let current = AtomicUsize::new(0);
        let turn = AtomicUsize::new(0);
        let shared = Arc::new(Shared {
            contact,
            current,
            turn,
            remote,
            reader,
            retries,
            patience,
            changes_seen,
            proposing,
            on_warning,
        });
        let client = Self::from_parts(shared, timeout, token.clone());

        if let Some(poll_interval) = poll_interval {
            let shared = Arc::downgrade(&client.shared);
            tokio::spawn(trust::poll_for_updates(poll_interval, move || {
                Some(Self::from_parts(shared.upgrade()?, timeout, token.clone()))
            }));
        }
        Ok(client)
    }

    const fn from_parts(shared: Arc<Shared>, timeout: Duration, token: Option<Arc<Token>>) -> Self {
        Self { shared, timeout, token, uses_retry_callback: true, expected_effects: None }
    }

    /// Returns a client with its own connections, which starts at the same server and has the same token.
    pub(crate) fn reconnect_with(&self, config: Config) -> Result<Self, ConfigError> {
        let client = Self { token: self.token.clone(), ..Self::new(config)? };
        client.shared.current.store(self.shared.current.load(Ordering::Relaxed), Ordering::Relaxed);
        Ok(client)
    }

    pub(crate) const fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// Returns a client with a different timeout that shares this client's connections.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Returns a client with a different token that shares this client's connections.
    #[must_use]
    pub fn token(&self, token: Token) -> Self {
        Self { token: Some(Arc::new(token)), ..self.clone() }
    }

    /// Returns a client that ignores [`Config::patience`] and shares this client's connections.
    #[must_use]
    pub fn impatient(&self) -> Self {
        Self { uses_retry_callback: false, ..self.clone() }
    }

    /// Returns a client for one step of [`Client::preview_access`], given the step's `effects`. The write fails if it
    /// would overwrite or remove anything else than it did in the preview.
    #[must_use]
    pub fn expect_effects(&self, effects: u64) -> Self {
        Self { expected_effects: Some(effects), ..self.clone() }
    }

    pub(crate) fn is_proposing(&self) -> bool {
        self.shared.proposing.is_some()
    }

    pub(crate) fn remote(&self) -> Option<&Remote> {
        self.shared.remote.as_deref()
    }

    /// Sends `request` until it succeeds, the error is permanent, or the deadline passes.
    pub(crate) async fn call<Q, A, F>(
        &self,
        call: &'static str,
        policy: CallPolicy,
        request: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<A, ClientError>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let deadline = Instant::now() + self.timeout;
        let has_others = self.count_servers() > 1 || self.remote().is_some();
        let failover = if has_others && policy.repeatable { policy.failover } else { Failover::Never };
        let mut attempts = 0;
        // A frozen server gets at most half of the time, so that another one can respond.
        let mut silence_limit = SILENCE_MAX.min(self.timeout / 2);
        let mut old_servers = BTreeSet::new();
        // The error of the last attempt that may have been executed.
        let mut uncertain = None;

        loop {
            // Choose a server and a deadline for this attempt.
            let (server, route) = self.pick_route();
            let started = Instant::now();
            let attempt_deadline =
                if failover == Failover::WhenSilent { deadline.min(started + silence_limit) } else { deadline };
            let mut request = self.build_request(&policy.id, request.clone());
            // Rounding keeps the timeout header identical between calls, so HTTP/2 compresses it to one byte.
            request.set_timeout(round_up_to_millis(attempt_deadline.saturating_duration_since(started)));
            attempts += 1;

            let trace = |outcome: &str| {
                let took = started.elapsed();
                let server = &*route.server;
                let id = &policy.id;
                tracing::debug!(call, server, request = id, attempt = attempts, ?took, outcome, "called");
            };

            // Send the request, racing it against the search for a healthier server.
            let channel = if policy.is_upload { route.uploads.clone() } else { route.channel.clone() };
            let abandon = async {
                let healthier = Box::pin(self.wait_for_healthier_server(server, &route, silence_limit)).await;
                self.shared.current.store(healthier, Ordering::Relaxed);
            };
            let outcome = tokio::select! {
                biased;
                outcome = timeout_at(attempt_deadline, send(channel, request)) => outcome.ok(),
                () = abandon, if failover == Failover::WhenUnhealthy => None,
            };

            let (error, unsent) = match outcome {
                Some(Ok(response)) => {
                    trace("ok");
                    self.relay_warning_metadata(&response);
                    if policy.is_change()
                        && let Some(seen) = &self.shared.changes_seen
                    {
                        seen.store(true, Ordering::Relaxed);
                    }
                    return Ok(self.learn_and_unwrap(response, deadline).await);
                }
                Some(Err(status)) => (to_public_error(&status), connect::never_sent(&status)),
                None => (
                    PublicError::new(ErrorKind::Unavailable, format!("no response within {:.0?}", started.elapsed())),
                    false,
                ),
            };

            if error.reason == wire::reason::POSITION_LOST {
                self.forget_position();
            }

            if error.reason == wire::reason::PROPOSED
                && let Some((proposing, id)) = self.shared.proposing.as_ref().zip(error.argument("proposal"))
            {
                proposing.saved.get_or_init(|| id.to_owned());
            }

            // If this attempt was slow, double the time limit for the next one. An attempt counts as slow after half of
            // the limit, because a server returns its own timeout error before the limit is reached.
            if started.elapsed() > silence_limit / 2 {
                silence_limit = silence_limit.saturating_mul(2).min(self.timeout);
            }

            let left = deadline.saturating_duration_since(Instant::now());
            // The transport has its own timer for the same deadline, and reports a cancelled call if that fires first.
            // Convert that error to a timeout.
            let error = if left.is_zero() && error.kind == ErrorKind::Unavailable {
                deadline_exceeded(self.timeout)
            } else {
                error
            };
            trace(error.kind.name());

            // A node that is too old has executed nothing, so asking the next one is no retry.
            let is_too_old = error.reason == wire::reason::NODE_TOO_OLD;
            if is_too_old && self.leave_old_server(server, &mut old_servers) && !left.is_zero() {
                attempts -= 1;
                continue;
            }

            // A node that is down must not hide that all others are too old.
            if unsent {
                old_servers.insert(server % self.count_servers());
            }

            // A member that this client cannot reach must not use up the attempts that the configured servers would get.
            if unsent && self.contact().routes(|routes| routes.is_learned(server)) && !left.is_zero() {
                attempts -= 1;
                self.fail_over_from(server);
                continue;
            }

            // Switch servers for the next attempt or call.
            if error.kind.retryable() && !self.should_retry_same_edge(&error, attempts, unsent) {
                self.fail_over_from(server);
            }
            let describe = |server: &str, error| ClientError {
                attempts,
                is_change: policy.is_change(),
                ..ClientError::new(call, server, error).or_request_id(&policy.id)
            };

            // "Nothing was changed" is not true of a call that a newer node may have executed.
            if is_too_old && let Some(Attempt { server, error }) = uncertain {
                return Err(describe(&server, error));
            }
            if !unsent {
                uncertain = Some(Attempt { server: route.server.to_string(), error: error.clone() });
            }
            let error = describe(&route.server, error);

            // Retry only if the call cannot take effect twice.
            if !policy.repeatable && !unsent {
                return Err(error);
            }
            match self.pause_after(&error, attempts, left) {
                Some(pause) => retry::wait(pause).await,
                None => return Err(error),
            }

            // Check the deadline after the pause, because a busy machine can oversleep.
            if deadline.saturating_duration_since(Instant::now()) < ATTEMPT_MIN.min(self.timeout / 10) {
                return Err(error);
            }
        }
    }

    /// Fails over from a server that is too old for a request. Returns whether any other server may be new enough.
    fn leave_old_server(&self, server: usize, old_servers: &mut BTreeSet<usize>) -> bool {
        old_servers.insert(server % self.count_servers());
        self.fail_over_from(server);
        old_servers.len() < self.count_servers()
    }

    async fn learn_and_unwrap<A>(&self, response: Response<A>, deadline: Instant) -> A {
        if let Some(update) = self.learn_from(response.metadata()) {
            // The call has succeeded, whatever becomes of the update.
            let _ = timeout_at(deadline, update).await;
        }
        response.into_inner()
    }

    pub(crate) fn warn(&self, warning: &str) {
        match &self.shared.on_warning {
            Some(WarningHandler(handle)) => handle(warning),
            None => tracing::warn!("{warning}"),
        }
    }

    pub(crate) fn relay_warnings(&self, reply: &[u8]) {
        if let Some(WarningHandler(handle)) = &self.shared.on_warning {
            wire::v1::Warnings::read_from(reply).iter().for_each(|warning| handle(&warning.message));
        }
    }

    /// Kept for the upgrade from 0.4.0.
    fn relay_warning_metadata<A>(&self, response: &Response<A>) {
        let Some(WarningHandler(handle)) = &self.shared.on_warning else { return };
        for warning in response.metadata().get_all(wire::WARNING_METADATA).iter().filter_map(|text| text.to_str().ok())
        {
            handle(warning);
        }
    }

    /// Whether to retry at the same edge instead of failing over. A healthy edge closes old connections, which can
    /// interrupt a request. The client then stays, because its reports about a rollout candidate must reach the edge
    /// that served the candidate.
    fn should_retry_same_edge(&self, error: &PublicError, attempts: u32, unsent: bool) -> bool {
        self.remote().is_some() && attempts == 1 && !unsent && error.reason == wire::reason::CONNECTION_FAILED
    }

    /// Opens a stream at the server in use, within the deadline.
    pub(crate) async fn open<Q, A, F>(
        &self,
        call: &'static str,
        request: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<(A, Route), ClientError>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let policy = CallPolicy::read();
        let deadline = Instant::now() + self.timeout;
        let mut attempts = 0;
        let mut old_servers = BTreeSet::new();

        loop {
            let (server, route) = self.pick_route();
            attempts += 1;
            let opening = send(route.channel.clone(), self.build_request(&policy.id, request.clone()));
            let may_fail_over = self.count_servers() > 1 && self.remote().is_none();
            let opened = tokio::select! {
                biased;
                opened = timeout_at(deadline, opening) => opened,
                healthier = Box::pin(self.wait_for_healthier_server(server, &route, SILENCE_MAX.min(self.timeout / 2))), if may_fail_over => {
                    self.shared.current.store(healthier, Ordering::Relaxed);
                    continue;
                }
            };
            let outcome = if matches!(opened, Ok(Ok(_))) { "open" } else { "failed" };
            tracing::debug!(call, server = &*route.server, request = policy.id, outcome, "opened a stream");

            let (error, unsent) = match opened {
                Ok(Ok(response)) => return Ok((self.learn_and_unwrap(response, deadline).await, route)),
                Ok(Err(status)) => (to_public_error(&status), connect::never_sent(&status)),
                Err(_) => (deadline_exceeded(self.timeout), false),
            };

            if self.should_retry_same_edge(&error, attempts, unsent) {
                continue;
            }
            if error.reason == wire::reason::NODE_TOO_OLD && self.leave_old_server(server, &mut old_servers) {
                continue;
            }
            if error.kind.retryable() {
                self.fail_over_from(server);
            }
            return Err(ClientError {
                attempts,
                ..ClientError::new(call, &route.server, error).or_request_id(&policy.id)
            });
        }
    }

    /// Opens a stream at the server in use. If that fails, it tries each other server once.
    pub(crate) async fn open_at_any<Q, A, F>(
        &self,
        call: &'static str,
        request: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<(A, Route), ClientError>
    where
        Q: Clone,
        F: Future<Output = Result<Response<A>, Status>>,
    {
        let mut left = self.count_servers();
        loop {
            left -= 1;
            match self.open(call, request.clone(), &send).await {
                Err(error) if left > 0 && error.kind().retryable() => {}
                outcome => return outcome,
            }
        }
    }

    /// Returns the delay before the next attempt, or `None` if the call must fail. Streams also use this to reconnect.
    pub(crate) fn pause_after(&self, error: &ClientError, attempts: u32, left: Duration) -> Option<Duration> {
        let Shared { retries, patience, .. } = &*self.shared;
        let random = retry::random().map_or(0, u64::from_le_bytes);
        if attempts < retries.attempts_max {
            return retries.pause_after(&error.error, attempts, left, random);
        }

        // The retries are exhausted, so only `Config::patience` can extend them.
        if !self.uses_retry_callback {
            return None;
        }
        let Patience(should_retry) = patience.as_ref()?;
        let pause = retries.pause_after(&error.error, retries.attempts_max.saturating_sub(1), left, random)?;
        should_retry(error).then_some(pause)
    }

    /// Returns the current server and one of its connections, chosen round-robin.
    fn pick_route(&self) -> (usize, Route) {
        let Shared { contact, current, turn, .. } = &*self.shared;
        contact.routes(|routes| {
            let server = current.load(Ordering::Relaxed);
            (server, routes.pick(server, turn.fetch_add(1, Ordering::Relaxed)).clone())
        })
    }

    pub(crate) fn count_servers(&self) -> usize {
        self.contact().routes(Routes::count_servers)
    }

    /// Stays with the current server when the members change, unless it is no longer one of them.
    pub(crate) fn follow_server(&self, old: &Routes, new: &Routes) {
        let name = &old.pick(self.shared.current.load(Ordering::Relaxed), 0).server;
        self.shared.current.store(new.find_server(name).unwrap_or(0), Ordering::Relaxed);
    }

    /// Builds the error for a token that an earlier attempt created, and that the server does not return again.
    pub(crate) fn explain_lost_token(&self, call: &'static str, request_id: &str, token_id: &str) -> ClientError {
        let mut message =
            format!("token {token_id} was created, but the response was lost: revoke it, and create another");
        if matches!(call, "tokens.roll" | "consumers.roll_token") {
            message += ". The old token works only for its grace period, if it has one";
        }

        let error =
            ClientError::new(call, &self.pick_route().1.server, PublicError::new(ErrorKind::Unavailable, message));
        ClientError { is_change: true, ..error.or_request_id(request_id) }
    }

    pub(crate) fn explain_malformed_reply(&self, call: &'static str, error: &prost::DecodeError) -> ClientError {
        let error = PublicError::new(
            ErrorKind::Internal,
            format!("the call succeeded, but its response is malformed: {error}"),
        );
        ClientError::new(call, &self.pick_route().1.server, error)
    }

    pub(crate) fn contact(&self) -> &Contact {
        &self.shared.contact
    }

    #[cfg(test)]
    pub(crate) fn server_in_use(&self) -> usize {
        self.shared.current.load(Ordering::Relaxed)
    }

    /// Leaves the current server, because one of its streams has failed.
    pub(crate) fn fail_over(&self) {
        self.fail_over_from(self.shared.current.load(Ordering::Relaxed));
    }

    /// Fails over to the next server, unless another call already has.
    fn fail_over_from(&self, server: usize) {
        let advance =
            |next| self.shared.current.compare_exchange(server, next, Ordering::Relaxed, Ordering::Relaxed).is_ok();
        if self.remote().is_some() {
            // Behind a load balancer, only a new connection leads to another edge.
            self.contact().reconnect_if(|| advance(server + 1));
        } else {
            advance((server + 1) % self.count_servers());
        }
    }

    fn build_request<Q>(&self, id: &str, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token
            && let Ok(mut bearer) = MetadataValue::<Ascii>::try_from(token.bearer().as_str())
        {
            // This keeps the token out of the transport's `Debug` output and out of its header compression table.
            bearer.set_sensitive(true);
            request.metadata_mut().insert("authorization", bearer);
        }

        if let Some(ReaderLabel { kind, instance }) = &self.shared.reader {
            request.metadata_mut().insert(wire::READER_METADATA, MetadataValue::from_static(kind.name()));
            if let Ok(instance) = MetadataValue::try_from(instance) {
                request.metadata_mut().insert(wire::INSTANCE_METADATA, instance);
            }
        }

        if let Some(effects) = self.expected_effects {
            request.metadata_mut().insert(wire::EXPECT_EFFECTS_METADATA, effects.into());
        }

        if let Some(Proposing { note, .. }) = &self.shared.proposing {
            request.metadata_mut().insert_bin(wire::PROPOSE_METADATA, MetadataValue::from_bytes(note.as_bytes()));
        }

        if !id.is_empty()
            && let Ok(id) = MetadataValue::try_from(id)
        {
            request.metadata_mut().insert(REQUEST_ID_METADATA, id);
        }
        request
    }
}

/// Rounds up, so that the server does not give up before the client.
fn round_up_to_millis(time: Duration) -> Duration {
    Duration::from_millis(u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX))
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name_server = |server| self.contact().routes(|routes| routes.pick(server, 0).server.clone());
        let servers: Vec<_> = (0..self.count_servers()).map(name_server).collect();
        f.debug_struct("Client").field("servers", &servers).field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
