//! The write workload: clients that write secrets, tokens and bindings.
//!
//! A writer waits for the outcome of each write before it sends the next. If the outcome is unknown, it usually retries
//! the same request at a random voter. Occasionally it gives up, and the oracle then accepts that the write is applied
//! at any later time, or never.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use consensus::ProposeError;
use lookup::{Authenticator, Caller, ProvenPeer};
use openraft::AsyncRuntime;
use seal::ConsumerToken;
use seams::{Entropy, sim::SimEntropy};
use sha2::{Digest, Sha256};
use sim_runtime::SimRuntime;
use state::{
    Command, CommandBody, NewSecret, Origin, Principal, RejectionKind, Reply, ReplyBody, RequestKey, SealedInput,
    Stage, record::BoundTo,
};
use types::{
    BindingName, Comment, ConsumerRef, FeatureLevel, NodeId, Position, RequestId, Scope, SecretId, SecretName, StoreId,
    TokenId, UnixMillis, ValueId, Version, to_hex,
};
use wire::parse::{AccountTarget, ConsumerTarget};

use super::{
    fleet::Fleet,
    history::History,
    keys::{ACCOUNT, Keys, Value},
    net::Network,
    oracle::{Intent, Oracle, WriteId, WriteOutcome},
    runtime::lock,
    voter::{CommandOutcome, Voter},
};

/// The hash of the only operator's token.
pub(super) const TOKEN: [u8; 32] = [0x70; 32];
/// The maximum number of live secrets per writer.
const SECRETS_MAX: usize = 6;
/// The maximum number of tokens that a writer creates for its consumer.
const TOKENS_MAX: usize = 10;
/// The longest pause of a writer between two writes.
const PAUSE_MAX: Duration = Duration::from_millis(60);

/// The parts of a run that its clients share.
pub(super) struct Clients {
    pub(super) fleet: Fleet,
    pub(super) network: Network,
    /// Receives every request and its response.
    pub(super) oracle: Oracle,
    pub(super) history: History,
    pub(super) keys: Arc<Keys>,
    /// One write in this many has no request id.
    pub(super) keyless_one_in: u64,
    /// What readers can look up, by consumer.
    pub(super) known: Mutex<Vec<Known>>,
    /// Set when the clients should finish.
    pub(super) stop: AtomicBool,
}

/// The tokens, secrets and bindings that a writer has created for one consumer. Readers build their lookups from them.
pub(super) struct Known {
    pub(super) consumer: ConsumerRef,
    /// Valid tokens, and some that were revoked.
    pub(super) tokens: Vec<Token>,
    /// The name under which the store is bound.
    pub(super) store: BindingName,
    pub(super) secrets: Vec<SecretName>,
    /// The names under which single secrets are or were bound.
    pub(super) bindings: Vec<BindingName>,
}

/// A consumer's token, in the forms that lookups present.
#[derive(Clone)]
pub(super) struct Token {
    pub(super) hash: [u8; 32],
    pub(super) caller: Caller,
    /// Like `caller`, for requests that also state the consumer's name.
    pub(super) naming: Caller,
}

pub(super) struct Client {
    pub(super) shared: Arc<Clients>,
    pub(super) entropy: SimEntropy,
    number: u8,
    principal: Principal,
}

/// A secret that a writer believes to exist.
struct Slot {
    secret: SecretId,
    name: SecretName,
    /// The current version, if it is known.
    current: Option<Version>,
    /// Set when a write to the secret was abandoned, so that its current content is unknown.
    is_uncertain: bool,
}

/// The objects that one writer owns.
struct WriterState {
    store: StoreId,
    consumer: ConsumerRef,
    slots: Vec<Slot>,
    /// The ids and hashes of the tokens that the writer believes to be valid.
    tokens: Vec<(TokenId, [u8; 32])>,
    tokens_created: usize,
    /// The single-secret bindings that the writer believes to exist.
    bound: Vec<BindingName>,
}

impl Clients {
    pub(super) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

impl Client {
    /// Creates a client with its own entropy.
    pub(super) fn new(shared: Arc<Clients>, seed: u64, number: u8) -> Self {
        Self { shared, entropy: SimEntropy::new(seed), number, principal: Principal::Operator { token: TOKEN } }
    }

    /// Returns the same client with another token.
    pub(super) fn with_token(&self, token: [u8; 32]) -> Self {
        self.with_principal(Principal::Operator { token })
    }

    /// Returns a client that acts as control node 1, which stays in the registry even if it is no longer a voter.
    pub(super) fn as_node(&self) -> Self {
        self.with_principal(Principal::Node { node: NodeId::new(1) })
    }

    fn with_principal(&self, principal: Principal) -> Self {
        let entropy = SimEntropy::new(self.entropy.number());
        Self { shared: self.shared.clone(), entropy, number: self.number, principal }
    }

    /// Creates this client's store, and a consumer that is bound to it.
    async fn open_store(&self) -> WriterState {
        let store = StoreId::from_bytes([0x50 | self.number; 16]);
        let name = format!("store-{}", self.number).parse().expect("a name");
        let consumer = ConsumerRef::parse(ACCOUNT, &format!("worker/w{}", self.number)).expect("a name");
        self.commit(CommandBody::CreateStore { account: ACCOUNT, store, name }).await;
        self.commit(CommandBody::CreateConsumer { consumer: consumer.clone() }).await;

        let bound: BindingName = "STORE".parse().expect("a name");
        let target = BoundTo::Store(store);
        self.commit(CommandBody::Bind {
            consumer: consumer.clone(),
            name: bound.clone(),
            store,
            target,
            replace: false,
        })
        .await;

        let known = Known {
            consumer: consumer.clone(),
            tokens: Vec::new(),
            store: bound,
            secrets: Vec::new(),
            bindings: Vec::new(),
        };
        lock(&self.shared.known).push(known);
        WriterState { store, consumer, slots: Vec::new(), tokens: Vec::new(), tokens_created: 0, bound: Vec::new() }
    }

    /// Like [`Client::open_store`], and makes the readers look up `secrets` with a token that is never revoked.
    pub(super) async fn open_store_with(&self, secrets: &[SecretName]) -> (StoreId, ConsumerRef) {
        let mut writer = self.open_store().await;
        while writer.tokens.is_empty() && writer.tokens_created < TOKENS_MAX {
            self.new_token(&mut writer).await;
        }

        self.update_known(&writer, |known| known.secrets = secrets.to_vec());
        (writer.store, writer.consumer)
    }

    /// Sends random writes until the clients are stopped.
    pub(super) async fn write(self) {
        let mut writer = self.open_store().await;
        while !self.shared.stopped() {
            self.pause(PAUSE_MAX).await;

            let index = self.draw(writer.slots.len().max(1) as u64) as usize;
            match self.draw(100) {
                _ if writer.tokens.is_empty() && writer.tokens_created < TOKENS_MAX => {
                    self.new_token(&mut writer).await
                }
                _ if writer.slots.is_empty() => self.create(&mut writer).await,
                0..12 if writer.slots.len() < SECRETS_MAX => self.create(&mut writer).await,
                0..56 => self.set(&writer, index).await.apply(&mut writer.slots[index]),
                56..76 => self.edit(&writer, index).await.apply(&mut writer.slots[index]),
                76..82 => self.change_scopes(&writer, index).await.apply(&mut writer.slots[index]),
                82..87 => self.bind(&mut writer, index).await,
                87..90 => self.unbind(&mut writer).await,
                90..93 if writer.tokens_created < TOKENS_MAX => self.new_token(&mut writer).await,
                90..96 => self.revoke_token(&mut writer).await,
                _ => self.delete(&mut writer, index).await,
            }
        }
    }

    async fn create(&self, writer: &mut WriterState) {
        let secret = SecretId::from_bytes(self.entropy.id());
        let value = ValueId::from_bytes(self.entropy.id());
        let comment = self.random_comment();
        let name: SecretName = format!("S-{}", to_hex(&secret.as_bytes()[..6])).parse().expect("a name");

        let item = NewSecret {
            id: secret,
            name: name.clone(),
            scopes: scopes("workers"),
            comment: Comment::new(comment.clone()).expect("a comment"),
            value: self.seal_random_value(writer.store, secret, &name, value),
        };
        let body =
            CommandBody::CreateSecrets { account: ACCOUNT, store: writer.store, items: vec![item], new_dek: None };
        let outcome =
            self.submit(Intent::Create { store: writer.store, secret, value, comment }, body, Expect::Done).await;

        self.update_known(writer, |known| known.secrets.push(name.clone()));
        if outcome != WriteOutcome::Void {
            let current = if let WriteOutcome::Acknowledged(_, version) = outcome { version } else { None };
            writer.slots.push(Slot { secret, name, current, is_uncertain: outcome == WriteOutcome::Open });
        }
    }

    /// Sets a new value. Some writes are a check-and-set, and some of those deliberately expect the wrong version.
    async fn set(&self, writer: &WriterState, index: usize) -> WriteEffect {
        let slot = &writer.slots[index];
        let value = ValueId::from_bytes(self.entropy.id());

        let mut expected_version = None;
        let mut expected = if slot.is_uncertain { Expect::Anything } else { Expect::Done };
        if let Some(current) = slot.current
            && !slot.is_uncertain
        {
            match self.draw(10) {
                0 | 1 => expected_version = Some(current),
                2 if current > Version::new(1) => {
                    expected_version = Some(Version::new(1));
                    expected = Expect::Rejected(RejectionKind::Precondition);
                }
                _ => {}
            }
        }

        let body = CommandBody::SetValue {
            account: ACCOUNT,
            store: writer.store,
            secret: slot.secret,
            value: self.seal_random_value(writer.store, slot.secret, &slot.name, value),
            expect: expected_version,
            stage: Stage::Current,
            scopes: None,
            comment: None,
            new_dek: None,
        };
        WriteEffect {
            outcome: self.submit(Intent::Set { secret: slot.secret, value }, body, expected).await,
            sets_value: true,
        }
    }

    async fn edit(&self, writer: &WriterState, index: usize) -> WriteEffect {
        let slot = &writer.slots[index];
        let comment = self.random_comment();
        let new = Some(Comment::new(comment.clone()).expect("a comment"));
        let body = CommandBody::EditSecret {
            account: ACCOUNT,
            store: writer.store,
            secret: slot.secret,
            scopes: None,
            comment: new,
        };

        let expect = if slot.is_uncertain { Expect::Anything } else { Expect::Done };
        WriteEffect {
            outcome: self.submit(Intent::Edit { secret: slot.secret, comment }, body, expect).await,
            sets_value: false,
        }
    }

    /// Changes the scopes, which may grant or remove a Worker's access to the secret.
    async fn change_scopes(&self, writer: &WriterState, index: usize) -> WriteEffect {
        let slot = &writer.slots[index];
        let new = Some(scopes(if self.draw(3) == 0 { "dex" } else { "workers" }));
        let comment = self.random_comment();
        let body = CommandBody::EditSecret {
            account: ACCOUNT,
            store: writer.store,
            secret: slot.secret,
            scopes: new,
            comment: Some(Comment::new(comment.clone()).expect("a comment")),
        };

        let expect = if slot.is_uncertain { Expect::Anything } else { Expect::Done };
        WriteEffect {
            outcome: self.submit(Intent::Edit { secret: slot.secret, comment }, body, expect).await,
            sets_value: false,
        }
    }

    async fn delete(&self, writer: &mut WriterState, index: usize) {
        let slot = writer.slots.swap_remove(index);
        let body = CommandBody::DeleteSecrets {
            account: ACCOUNT,
            store: writer.store,
            secrets: vec![slot.secret],
            force: true,
        };
        let expect = if slot.is_uncertain { Expect::Anything } else { Expect::Done };
        self.submit(Intent::Delete { secret: slot.secret }, body, expect).await;
    }

    async fn bind(&self, writer: &mut WriterState, index: usize) {
        let slot = &writer.slots[index];
        let name: BindingName =
            format!("B_{}", to_hex(&self.entropy.id()[..4]).to_uppercase()).parse().expect("a name");
        let target = BoundTo::Secret(slot.secret);
        let body = CommandBody::Bind {
            consumer: writer.consumer.clone(),
            name: name.clone(),
            store: writer.store,
            target,
            replace: false,
        };

        // Accept a rejection, because the secret may have been deleted or may lack the scope.
        let outcome = self.submit(Intent::Other, body, Expect::Anything).await;
        self.update_known(writer, |known| known.bindings.push(name.clone()));
        if matches!(outcome, WriteOutcome::Acknowledged(..)) {
            writer.bound.push(name);
        }
    }

    async fn unbind(&self, writer: &mut WriterState) {
        if writer.bound.is_empty() {
            return;
        }

        let name = writer.bound.swap_remove(self.draw(writer.bound.len() as u64) as usize);
        // Accept a rejection, because the binding may have been deleted together with its secret.
        self.submit(Intent::Other, CommandBody::Unbind { consumer: writer.consumer.clone(), name }, Expect::Anything)
            .await;
    }

    async fn new_token(&self, writer: &mut WriterState) {
        let token = ConsumerToken::generate(&self.entropy);
        let id = TokenId::from_bytes(self.entropy.id());
        let hash = token.hash();

        let authenticator = Authenticator::default();
        let text = token.text();
        let account = Some(AccountTarget { id: Some(writer.consumer.account), name: None });
        let named = ConsumerTarget { account, kind: writer.consumer.kind, name: writer.consumer.name.clone() };
        let caller =
            |named| authenticator.verify_caller(&ProvenPeer::default(), Some(text.expose()), named).expect("a token");
        // Mark the lookups as inspections. They run on every edge, and would otherwise affect the health of rollouts.
        let caller = |named| caller(named).with_mark(wire::ReaderKind::Inspection, None);
        let known = Token { hash, caller: caller(None), naming: caller(Some(named)) };

        writer.tokens_created += 1;
        let body =
            CommandBody::CreateConsumerToken { consumer: writer.consumer.clone(), token: id, hash, expires: None };
        let outcome = self.submit(Intent::Other, body, Expect::Done).await;

        self.update_known(writer, |targets| targets.tokens.push(known));
        if matches!(outcome, WriteOutcome::Acknowledged(..)) {
            writer.tokens.push((id, hash));
        }
    }

    async fn revoke_token(&self, writer: &mut WriterState) {
        if writer.tokens.is_empty() {
            return;
        }

        let (token, hash) = writer.tokens.swap_remove(self.draw(writer.tokens.len() as u64) as usize);
        let body = CommandBody::RevokeConsumerToken { consumer: writer.consumer.clone(), token };
        let outcome = self.submit(Intent::Other, body, Expect::Done).await;

        if matches!(outcome, WriteOutcome::Acknowledged(..)) {
            self.shared.history.count("tokens revoked");
            self.shared.oracle.on_token_revoked(hash);
        }
    }

    fn update_known(&self, writer: &WriterState, update: impl FnOnce(&mut Known)) {
        if let Some(known) = lock(&self.shared.known).iter_mut().find(|known| known.consumer == writer.consumer) {
            update(known);
        }
    }

    pub(super) fn seal_random_value(
        &self,
        store: StoreId,
        secret: SecretId,
        name: &SecretName,
        value: ValueId,
    ) -> SealedInput {
        self.shared.keys.seal(value, self.value(store, secret, name))
    }

    pub(super) fn value(&self, store: StoreId, secret: SecretId, name: &SecretName) -> Value {
        let mut plaintext = vec![0; 1 + self.draw(600) as usize];
        self.entropy.fill(&mut plaintext);
        Value { store, secret, name: name.clone(), plaintext }
    }

    /// Sends a write until its outcome is known, or until the client gives up.
    pub(super) async fn submit(&self, intent: Intent, mut body: CommandBody, expect: Expect) -> WriteOutcome {
        let id = self.shared.oracle.on_write_sent(intent);

        // Without a request id, the cluster cannot distinguish a retry from a new write. So such a write is not retried
        // once an attempt may have been applied.
        let keyless = self.draw(self.shared.keyless_one_in) == 0;
        let request = RequestId::from_bytes(self.entropy.id());
        let request = (!keyless).then_some(request);

        let mut maybe_done = false;
        loop {
            match self.send(&body, request).await {
                Attempt::Done(reply) => {
                    let outcome = WriteOutcome::Acknowledged(reply.position, version(&reply.body));
                    if let Expect::Rejected(kind) = expect {
                        self.shared
                            .history
                            .violated("P1", format_args!("{} was done, and was to be refused: {kind}", body.kind()));
                    }
                    self.shared.oracle.on_write_finished(id, outcome);
                    return outcome;
                }
                Attempt::Rejected(RejectionKind::Reseal, _)
                    if !matches!(expect, Expect::Rejected(RejectionKind::Reseal)) =>
                {
                    // The cluster does not remember this rejection for the request id, so the same request can be
                    // retried with the value sealed under the active data key.
                    self.shared.history.count("sealed again");
                    self.reseal(&mut body);
                    self.pause(Duration::from_millis(50)).await;
                    continue;
                }
                Attempt::Rejected(kind, message) => {
                    return self.handle_rejection(id, expect, maybe_done, kind, &message);
                }
                Attempt::NotDone => {}
                Attempt::Unknown => maybe_done = true,
            }

            // Give up, or retry.
            if self.draw(100) < 15 || keyless && maybe_done {
                let outcome = if maybe_done { WriteOutcome::Open } else { WriteOutcome::Void };
                self.shared.history.count(if maybe_done { "outcomes never learned" } else { "writes given up" });
                self.shared.oracle.on_write_finished(id, outcome);
                return outcome;
            }

            self.shared.history.count("retries");
            self.pause(Duration::from_millis(200)).await;
        }
    }

    fn reseal(&self, body: &mut CommandBody) {
        let seal_again = |value: &mut SealedInput| {
            *value = self.shared.keys.seal_again(value.value_id).expect("a value that was sealed")
        };

        match body {
            CommandBody::CreateSecrets { items, .. } => {
                for item in items.iter_mut() {
                    seal_again(&mut item.value);
                }
            }
            CommandBody::SetValue { value, .. } => seal_again(value),
            _ => {}
        }
    }

    /// Checks a rejection against `expect`.
    ///
    /// Most rejections are final, because the cluster stores them by request id and returns them for every retry.
    /// `NotFound` and `Denied` are not stored. After one of those two, an earlier attempt that is still in flight can
    /// still succeed.
    fn handle_rejection(
        &self,
        id: WriteId,
        expect: Expect,
        maybe_done: bool,
        kind: RejectionKind,
        message: &str,
    ) -> WriteOutcome {
        self.shared.history.count("refused");

        let is_expected = match expect {
            Expect::Done => false,
            Expect::Rejected(wanted) => kind == wanted,
            Expect::Anything => matches!(kind, RejectionKind::NotFound | RejectionKind::Denied),
        };
        if !is_expected {
            self.shared.history.violated(
                "P1",
                format_args!("a write was refused ({kind}: {message}), though all it needs was acknowledged"),
            );
        }

        let is_reevaluated = matches!(kind, RejectionKind::NotFound | RejectionKind::Denied);
        let outcome = if maybe_done && is_reevaluated { WriteOutcome::Open } else { WriteOutcome::Void };
        self.shared.oracle.on_write_finished(id, outcome);
        outcome
    }

    /// Sends an edge's rollout health report. A repeated report produces no change set.
    pub(super) async fn report(&self, body: CommandBody) {
        let id = self.shared.oracle.on_write_sent(Intent::Other);
        self.send(&body, None).await;
        self.shared.oracle.on_write_finished(id, WriteOutcome::Open);
    }

    /// Sends a command once. It may be rejected for any reason.
    pub(super) async fn attempt(&self, intent: Intent, body: CommandBody) {
        let id = self.shared.oracle.on_write_sent(intent);
        let outcome = match self.send(&body, None).await {
            Attempt::Done(reply) => WriteOutcome::Acknowledged(reply.position, None),
            Attempt::Rejected(..) | Attempt::NotDone => WriteOutcome::Void,
            Attempt::Unknown => WriteOutcome::Open,
        };
        self.shared.oracle.on_write_finished(id, outcome);
    }

    /// Retries a command until it is applied.
    pub(super) async fn commit(&self, body: CommandBody) {
        let id = self.shared.oracle.on_write_sent(Intent::Other);
        if let Some(position) = self.send_until_done(body).await {
            self.shared.oracle.on_write_finished(id, WriteOutcome::Acknowledged(position, None));
        }
    }

    /// Like [`Client::commit`], for a command that might produce no change set. The oracle treats its outcome as
    /// unknown.
    pub(super) async fn commit_untracked(&self, body: CommandBody) {
        self.shared.oracle.on_write_sent(Intent::Other);
        self.send_until_done(body).await;
    }

    async fn send_until_done(&self, body: CommandBody) -> Option<Position> {
        let request = Some(RequestId::from_bytes(self.entropy.id()));
        loop {
            match self.send(&body, request).await {
                Attempt::Done(reply) => return Some(reply.position),
                // `AlreadyExists` means that an earlier attempt succeeded. The bootstrap command has no request id, so
                // the cluster cannot recognise a retry.
                Attempt::Rejected(RejectionKind::AlreadyExists, _) if matches!(body, CommandBody::InitCluster(_)) => {
                    return None;
                }
                Attempt::Rejected(kind, message) => {
                    self.shared.history.violated("P1", format_args!("{} was refused ({kind}: {message})", body.kind()));
                    return None;
                }
                Attempt::NotDone | Attempt::Unknown => self.pause(Duration::from_millis(200)).await,
            }
        }
    }

    /// Sends a command of about `bytes` to one voter until it is committed. The command refers to a nonexistent store,
    /// so it changes nothing.
    pub(super) async fn commit_padded_write(&self, voter: &Voter, bytes: usize) {
        const PADDING_BYTES: usize = 7_000;

        let store = StoreId::from_bytes(self.entropy.id());
        let id = SecretId::from_bytes(self.entropy.id());
        let name: SecretName = "PADDING".parse().expect("a name");
        let padding = Value { store, secret: id, name: name.clone(), plaintext: vec![0; PADDING_BYTES] };
        let value = self.shared.keys.seal(ValueId::from_bytes(self.entropy.id()), padding);
        let item = NewSecret { id, name, scopes: scopes("workers"), comment: Comment::default(), value };

        let items = vec![item; bytes.div_ceil(PADDING_BYTES).max(1)];
        let body = CommandBody::CreateSecrets { account: ACCOUNT, store, items, new_dek: None };
        let command = self.command(&body, Some(RequestId::from_bytes(self.entropy.id())), UnixMillis::default());
        while !matches!(voter.propose(command.clone()).await, CommandOutcome::Replied(Err(ProposeError::Rejected(_)))) {
            self.pause(PAUSE_MAX).await;
        }
    }

    /// Makes one attempt, at a random voter.
    async fn send(&self, body: &CommandBody, request: Option<RequestId>) -> Attempt {
        SimRuntime::sleep(self.shared.network.delay()).await;
        let Some(voter) = self.shared.fleet.pick_running(self.entropy.number()) else { return Attempt::NotDone };
        let Some(stamp) = voter.wall() else { return Attempt::NotDone };

        let response = voter.propose(self.command(body, request, stamp)).await;
        SimRuntime::sleep(self.shared.network.delay()).await;

        if self.draw(100) < 2 {
            // Lose the response in transit, whatever it was.
            self.shared.history.count("answers lost");
            return if matches!(response, CommandOutcome::NotSent) { Attempt::NotDone } else { Attempt::Unknown };
        }

        match response {
            CommandOutcome::NotSent => Attempt::NotDone,
            CommandOutcome::Lost | CommandOutcome::Replied(Err(ProposeError::Unknown { .. })) => {
                self.shared.history.count("outcomes unknown");
                Attempt::Unknown
            }
            CommandOutcome::Replied(Ok(reply)) => Attempt::Done(reply),
            CommandOutcome::Replied(Err(ProposeError::Rejected(rejection))) => {
                Attempt::Rejected(rejection.kind, rejection.to_string())
            }
            CommandOutcome::Replied(Err(_)) => {
                self.shared.history.count("not proposed");
                Attempt::NotDone
            }
        }
    }

    fn command(&self, body: &CommandBody, request: Option<RequestId>, stamp: UnixMillis) -> Command {
        let is_bootstrap = matches!(body, CommandBody::InitCluster(_));
        let request = if is_bootstrap { None } else { request };
        Command {
            level: FeatureLevel::new(1),
            principal: if is_bootstrap { Principal::System } else { self.principal },
            stamp,
            request: request.map(|id| RequestKey { id, fingerprint: Sha256::digest(id.as_bytes()).into() }),
            origin: Origin { peer: format!("client-{}", self.number), request: String::new() },
            modifiers: Vec::new(),
            body: body.clone(),
        }
    }

    fn random_comment(&self) -> String {
        format!("note {}", to_hex(&self.entropy.id()))
    }

    pub(super) fn draw(&self, below: u64) -> u64 {
        self.entropy.number() % below
    }

    pub(super) async fn pause(&self, longest: Duration) {
        SimRuntime::sleep(Duration::from_micros(1 + self.draw(longest.as_micros() as u64))).await;
    }
}

/// The outcome that a write must have.
#[derive(Clone, Copy, Debug)]
pub(super) enum Expect {
    /// The write must succeed, because all its prerequisites were acknowledged.
    Done,
    /// The write is invalid, and must be rejected for this reason.
    Rejected(RejectionKind),
    /// The write may fail, because a prerequisite may have been deleted.
    Anything,
}

/// The result of a write to a secret, which updates the writer's view of that secret.
struct WriteEffect {
    outcome: WriteOutcome,
    sets_value: bool,
}

impl WriteEffect {
    fn apply(self, slot: &mut Slot) {
        match self.outcome {
            WriteOutcome::Acknowledged(_, version) if self.sets_value => slot.current = version,
            WriteOutcome::Open => slot.is_uncertain = true,
            _ => {}
        }
    }
}

/// The outcome of one attempt.
enum Attempt {
    Done(Reply),
    Rejected(RejectionKind, String),
    /// Nothing was proposed.
    NotDone,
    /// The command may have been applied.
    Unknown,
}

fn scopes(text: &str) -> types::SecretScopes {
    std::iter::once(text.parse::<Scope>().expect("a scope")).collect()
}

fn version(body: &ReplyBody) -> Option<Version> {
    match body {
        ReplyBody::ValueSet { version } => Some(*version),
        ReplyBody::SecretsCreated { secrets } => secrets.first().map(|(_, version)| *version),
        _ => None,
    }
}
