//! The clients of a run that write secrets, tokens and bindings.
//!
//! A writer waits for the outcome of a write before it sends the next one. If it does not learn the outcome, it usually
//! sends the same request again, to any voter. Now and then it gives up, and the oracle then keeps the write as open
//! for ever.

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
    oracle::{Fate, Oracle, Wish, WriteId},
    runtime::lock,
    voter::{CommandOutcome, Voter},
};

/// The hash of the only operator's token.
pub(super) const TOKEN: [u8; 32] = [0x70; 32];
/// The most secrets that a writer keeps alive.
const SLOTS: usize = 6;
/// The most tokens that a writer makes for its consumer.
const TOKENS: usize = 10;
/// The longest pause of a writer between two writes.
const PAUSE: Duration = Duration::from_millis(60);

/// The parts of a run that its clients share.
pub(super) struct Clients {
    /// The voters that they send to.
    pub(super) fleet: Fleet,
    /// The network, which delays their messages.
    pub(super) network: Network,
    /// The oracle, which they tell about each request and its response.
    pub(super) oracle: Oracle,
    /// The history, which counts their actions.
    pub(super) history: History,
    /// The keys that they seal values with.
    pub(super) keys: Arc<Keys>,
    /// One write in this many has no request id.
    pub(super) keyless_one_in: u64,
    /// The things that lookups may ask for, by consumer.
    pub(super) known: Mutex<Vec<Known>>,
    /// Set when they should finish.
    pub(super) stop: AtomicBool,
}

/// Everything that one consumer may look up, as far as its writer knows.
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
pub(super) struct Token {
    pub(super) hash: [u8; 32],
    pub(super) caller: Caller,
    /// The same caller, in requests that name the consumer too.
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
    /// Set when a write to the secret was given up, so that its present content is not known.
    unsure: bool,
}

/// Everything that belongs to one writer.
struct Own {
    store: StoreId,
    consumer: ConsumerRef,
    slots: Vec<Slot>,
    /// The tokens that it believes to be valid.
    tokens: Vec<(TokenId, [u8; 32])>,
    made: usize,
    /// The bindings of single secrets that it believes to exist.
    bound: Vec<BindingName>,
}

impl Clients {
    pub(super) fn stopped(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }
}

impl Client {
    /// Creates a client with randomness of its own.
    pub(super) fn new(shared: Arc<Clients>, seed: u64, number: u8) -> Self {
        Self { shared, entropy: SimEntropy::new(seed), number, principal: Principal::Operator { token: TOKEN } }
    }

    /// Returns the same client with another token.
    pub(super) fn with_token(&self, token: [u8; 32]) -> Self {
        self.with_principal(Principal::Operator { token })
    }

    /// Returns a client that acts as a control node. The first one stays in the registry, even if it leaves the voters.
    pub(super) fn as_node(&self) -> Self {
        self.with_principal(Principal::Node { node: NodeId::new(1) })
    }

    fn with_principal(&self, principal: Principal) -> Self {
        let entropy = SimEntropy::new(self.entropy.number());
        Self { shared: self.shared.clone(), entropy, number: self.number, principal }
    }

    /// Creates this client's store, and a consumer that is bound to it.
    async fn open_store(&self) -> Own {
        let store = StoreId::from_bytes([0x50 | self.number; 16]);
        let name = format!("store-{}", self.number).parse().expect("a name");
        let consumer = ConsumerRef::parse(ACCOUNT, &format!("worker/w{}", self.number)).expect("a name");
        self.insist(CommandBody::CreateStore { account: ACCOUNT, store, name }).await;
        self.insist(CommandBody::CreateConsumer { consumer: consumer.clone() }).await;
        let bound: BindingName = "STORE".parse().expect("a name");
        let target = BoundTo::Store(store);
        self.insist(CommandBody::Bind {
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
        Own { store, consumer, slots: Vec::new(), tokens: Vec::new(), made: 0, bound: Vec::new() }
    }

    /// Does the same, and makes the readers ask for these secrets with a token that stays valid.
    pub(super) async fn open_store_with(&self, secrets: &[SecretName]) -> (StoreId, ConsumerRef) {
        let mut own = self.open_store().await;
        while own.tokens.is_empty() && own.made < TOKENS {
            self.new_token(&mut own).await;
        }
        self.tell(&own, |known| known.secrets = secrets.to_vec());
        (own.store, own.consumer)
    }

    /// Writes until it is told to stop.
    pub(super) async fn write(self) {
        let mut own = self.open_store().await;
        while !self.shared.stopped() {
            self.pause(PAUSE).await;
            let index = self.draw(own.slots.len().max(1) as u64) as usize;
            match self.draw(100) {
                _ if own.tokens.is_empty() && own.made < TOKENS => self.new_token(&mut own).await,
                _ if own.slots.is_empty() => self.create(&mut own).await,
                0..12 if own.slots.len() < SLOTS => self.create(&mut own).await,
                0..56 => self.set(&own, index).await.apply(&mut own.slots[index]),
                56..76 => self.edit(&own, index).await.apply(&mut own.slots[index]),
                76..82 => self.scopes(&own, index).await.apply(&mut own.slots[index]),
                82..87 => self.bind(&mut own, index).await,
                87..90 => self.unbind(&mut own).await,
                90..93 if own.made < TOKENS => self.new_token(&mut own).await,
                90..96 => self.revoke_token(&mut own).await,
                _ => self.delete(&mut own, index).await,
            }
        }
    }

    async fn create(&self, own: &mut Own) {
        let secret = SecretId::from_bytes(self.entropy.id());
        let value = ValueId::from_bytes(self.entropy.id());
        let comment = self.text();
        let name: SecretName = format!("S-{}", to_hex(&secret.as_bytes()[..6])).parse().expect("a name");
        let item = NewSecret {
            id: secret,
            name: name.clone(),
            scopes: scopes("workers"),
            comment: Comment::new(comment.clone()).expect("a comment"),
            value: self.sealed(own.store, secret, &name, value),
        };
        let body = CommandBody::CreateSecrets { account: ACCOUNT, store: own.store, items: vec![item], new_dek: None };
        let fate = self.submit(Wish::Create { store: own.store, secret, value, comment }, body, Expect::Done).await;
        self.tell(own, |known| known.secrets.push(name.clone()));
        if fate != Fate::Void {
            let current = if let Fate::Acknowledged(_, version) = fate { version } else { None };
            own.slots.push(Slot { secret, name, current, unsure: fate == Fate::Open });
        }
    }

    /// Sets a new value. Now and then this demands that a certain version is current, which may be the wrong one.
    async fn set(&self, own: &Own, index: usize) -> After {
        let slot = &own.slots[index];
        let value = ValueId::from_bytes(self.entropy.id());
        let mut expect = None;
        let mut expected = if slot.unsure { Expect::Anything } else { Expect::Done };
        if let Some(current) = slot.current.filter(|_| !slot.unsure) {
            match self.draw(10) {
                0 | 1 => expect = Some(current),
                2 if current > Version::new(1) => {
                    (expect, expected) = (Some(Version::new(1)), Expect::Rejected(RejectionKind::Precondition))
                }
                _ => {}
            }
        }
        let body = CommandBody::SetValue {
            account: ACCOUNT,
            store: own.store,
            secret: slot.secret,
            value: self.sealed(own.store, slot.secret, &slot.name, value),
            expect,
            stage: Stage::Current,
            scopes: None,
            comment: None,
            new_dek: None,
        };
        After { fate: self.submit(Wish::Set { secret: slot.secret, value }, body, expected).await, sets: true }
    }

    async fn edit(&self, own: &Own, index: usize) -> After {
        let slot = &own.slots[index];
        let comment = self.text();
        let new = Some(Comment::new(comment.clone()).expect("a comment"));
        let body = CommandBody::EditSecret {
            account: ACCOUNT,
            store: own.store,
            secret: slot.secret,
            scopes: None,
            comment: new,
        };
        let expect = if slot.unsure { Expect::Anything } else { Expect::Done };
        After { fate: self.submit(Wish::Edit { secret: slot.secret, comment }, body, expect).await, sets: false }
    }

    /// Sets other scopes, with which a worker may or may not read the secret.
    async fn scopes(&self, own: &Own, index: usize) -> After {
        let slot = &own.slots[index];
        let new = Some(scopes(if self.draw(3) == 0 { "dex" } else { "workers" }));
        let comment = self.text();
        let body = CommandBody::EditSecret {
            account: ACCOUNT,
            store: own.store,
            secret: slot.secret,
            scopes: new,
            comment: Some(Comment::new(comment.clone()).expect("a comment")),
        };
        let expect = if slot.unsure { Expect::Anything } else { Expect::Done };
        After { fate: self.submit(Wish::Edit { secret: slot.secret, comment }, body, expect).await, sets: false }
    }

    async fn delete(&self, own: &mut Own, index: usize) {
        let slot = own.slots.swap_remove(index);
        let body =
            CommandBody::DeleteSecrets { account: ACCOUNT, store: own.store, secrets: vec![slot.secret], force: true };
        let expect = if slot.unsure { Expect::Anything } else { Expect::Done };
        self.submit(Wish::Delete { secret: slot.secret }, body, expect).await;
    }

    async fn bind(&self, own: &mut Own, index: usize) {
        let slot = &own.slots[index];
        let name: BindingName =
            format!("B_{}", to_hex(&self.entropy.id()[..4]).to_uppercase()).parse().expect("a name");
        let target = BoundTo::Secret(slot.secret);
        let body = CommandBody::Bind {
            consumer: own.consumer.clone(),
            name: name.clone(),
            store: own.store,
            target,
            replace: false,
        };
        // The secret may be gone, or lack the scope.
        let fate = self.submit(Wish::Other, body, Expect::Anything).await;
        self.tell(own, |known| known.bindings.push(name.clone()));
        if matches!(fate, Fate::Acknowledged(..)) {
            own.bound.push(name);
        }
    }

    async fn unbind(&self, own: &mut Own) {
        if own.bound.is_empty() {
            return;
        }
        let name = own.bound.swap_remove(self.draw(own.bound.len() as u64) as usize);
        // Its secret may have been deleted, and the binding with it.
        self.submit(Wish::Other, CommandBody::Unbind { consumer: own.consumer.clone(), name }, Expect::Anything).await;
    }

    async fn new_token(&self, own: &mut Own) {
        let token = ConsumerToken::generate(&self.entropy);
        let id = TokenId::from_bytes(self.entropy.id());
        let hash = token.hash();
        let authenticator = Authenticator::default();
        let text = token.text();
        let account = Some(AccountTarget { id: Some(own.consumer.account), name: None });
        let named = ConsumerTarget { account, kind: own.consumer.kind, name: own.consumer.name.clone() };
        let caller =
            |named| authenticator.verify_caller(&ProvenPeer::default(), Some(text.expose()), named).expect("a token");
        // These lookups happen on every edge, so they must not count as readers in a rollout.
        let caller = |named| caller(named).with_mark(wire::ReaderKind::Inspection, None);
        let known = Token { hash, caller: caller(None), naming: caller(Some(named)) };
        own.made += 1;
        let body = CommandBody::CreateConsumerToken { consumer: own.consumer.clone(), token: id, hash, expires: None };
        let fate = self.submit(Wish::Other, body, Expect::Done).await;
        self.tell(own, |of| of.tokens.push(known));
        if matches!(fate, Fate::Acknowledged(..)) {
            own.tokens.push((id, hash));
        }
    }

    async fn revoke_token(&self, own: &mut Own) {
        if own.tokens.is_empty() {
            return;
        }
        let (token, hash) = own.tokens.swap_remove(self.draw(own.tokens.len() as u64) as usize);
        let fate = self
            .submit(
                Wish::Other,
                CommandBody::RevokeConsumerToken { consumer: own.consumer.clone(), token },
                Expect::Done,
            )
            .await;
        if matches!(fate, Fate::Acknowledged(..)) {
            self.shared.history.count("tokens revoked");
            self.shared.oracle.token_revoked(hash);
        }
    }

    fn tell(&self, own: &Own, what: impl FnOnce(&mut Known)) {
        if let Some(known) = lock(&self.shared.known).iter_mut().find(|known| known.consumer == own.consumer) {
            what(known);
        }
    }

    pub(super) fn sealed(&self, store: StoreId, secret: SecretId, name: &SecretName, value: ValueId) -> SealedInput {
        self.shared.keys.seal(value, self.value(store, secret, name))
    }

    pub(super) fn value(&self, store: StoreId, secret: SecretId, name: &SecretName) -> Value {
        let mut plaintext = vec![0; 1 + self.draw(600) as usize];
        self.entropy.fill(&mut plaintext);
        Value { store, secret, name: name.clone(), plaintext }
    }

    /// Sends a write until its outcome is known, or until the client gives up.
    pub(super) async fn submit(&self, wish: Wish, mut body: CommandBody, expect: Expect) -> Fate {
        let id = self.shared.oracle.sent(wish);
        // Without a request id, the cluster cannot tell a second try from a new write. So stop once the first try may
        // have been done.
        let keyless = self.draw(self.shared.keyless_one_in) == 0;
        let request = RequestId::from_bytes(self.entropy.id());
        let request = (!keyless).then_some(request);
        let mut maybe_done = false;
        loop {
            match self.send(&body, request).await {
                Tried::Done(reply) => {
                    let fate = Fate::Acknowledged(reply.position, version(&reply.body));
                    if let Expect::Rejected(kind) = expect {
                        self.shared
                            .history
                            .violated("P1", format_args!("{} was done, and was to be refused: {kind}", body.kind()));
                    }
                    self.shared.oracle.answered(id, fate);
                    return fate;
                }
                Tried::Rejected(RejectionKind::Reseal, _)
                    if !matches!(expect, Expect::Rejected(RejectionKind::Reseal)) =>
                {
                    // This rejection is never remembered, so the same request goes on under the data key that is in use
                    // now.
                    self.shared.history.count("sealed again");
                    self.reseal(&mut body);
                    self.pause(Duration::from_millis(50)).await;
                    continue;
                }
                Tried::Rejected(kind, message) => return self.rejected(id, expect, maybe_done, (kind, &message)),
                Tried::NotDone => {}
                Tried::Unknown => maybe_done = true,
            }
            if self.draw(100) < 15 || keyless && maybe_done {
                let fate = if maybe_done { Fate::Open } else { Fate::Void };
                self.shared.history.count(if maybe_done { "outcomes never learned" } else { "writes given up" });
                self.shared.oracle.answered(id, fate);
                return fate;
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
            CommandBody::CreateSecrets { items, .. } => items.iter_mut().for_each(|item| seal_again(&mut item.value)),
            CommandBody::SetValue { value, .. } => seal_again(value),
            _ => {}
        }
    }

    /// Judges a rejection. The cluster remembers most rejections like replies. All earlier tries of the request were
    /// then rejected as well, and the write is not done. But `NotFound` and `Denied` depend on the state, and are
    /// decided anew each time. An earlier try that is still under way may end differently.
    fn rejected(&self, id: WriteId, expect: Expect, maybe_done: bool, (kind, message): (RejectionKind, &str)) -> Fate {
        self.shared.history.count("refused");
        let fits = match expect {
            Expect::Done => false,
            Expect::Rejected(wanted) => kind == wanted,
            Expect::Anything => matches!(kind, RejectionKind::NotFound | RejectionKind::Denied),
        };
        if !fits {
            self.shared.history.violated(
                "P1",
                format_args!("a write was refused ({kind}: {message}), though all it needs was acknowledged"),
            );
        }
        let asked_anew = matches!(kind, RejectionKind::NotFound | RejectionKind::Denied);
        let fate = if maybe_done && asked_anew { Fate::Open } else { Fate::Void };
        self.shared.oracle.answered(id, fate);
        fate
    }

    /// Sends a report, which makes a change set only if it is new.
    pub(super) async fn report(&self, body: CommandBody) {
        let id = self.shared.oracle.sent(Wish::Other);
        self.send(&body, None).await;
        self.shared.oracle.answered(id, Fate::Open);
    }

    /// Sends a command once. It may be rejected for any reason.
    pub(super) async fn attempt(&self, wish: Wish, body: CommandBody) {
        let id = self.shared.oracle.sent(wish);
        let fate = match self.send(&body, None).await {
            Tried::Done(reply) => Fate::Acknowledged(reply.position, None),
            Tried::Rejected(..) | Tried::NotDone => Fate::Void,
            Tried::Unknown => Fate::Open,
        };
        self.shared.oracle.answered(id, fate);
    }

    /// Sends a command until it is done.
    pub(super) async fn insist(&self, body: CommandBody) {
        let id = self.shared.oracle.sent(Wish::Other);
        if let Some(position) = self.send_until_done(body).await {
            self.shared.oracle.answered(id, Fate::Acknowledged(position, None));
        }
    }

    /// Like [`Client::insist`], for a command that may or may not make a change set. The oracle keeps it as open.
    pub(super) async fn insist_unnumbered(&self, body: CommandBody) {
        self.shared.oracle.sent(Wish::Other);
        self.send_until_done(body).await;
    }

    async fn send_until_done(&self, body: CommandBody) -> Option<Position> {
        let request = Some(RequestId::from_bytes(self.entropy.id()));
        loop {
            match self.send(&body, request).await {
                Tried::Done(reply) => return Some(reply.position),
                // The command that creates the cluster has no request id, so a second try finds the work of the first.
                Tried::Rejected(RejectionKind::AlreadyExists, _) if matches!(body, CommandBody::InitCluster(_)) => {
                    return None;
                }
                Tried::Rejected(kind, message) => {
                    self.shared.history.violated("P1", format_args!("{} was refused ({kind}: {message})", body.kind()));
                    return None;
                }
                Tried::NotDone | Tried::Unknown => self.pause(Duration::from_millis(200)).await,
            }
        }
    }

    /// Sends a command of about `bytes` to one voter until it is committed. It names no existing store, so that it
    /// changes nothing.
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
            self.pause(PAUSE).await;
        }
    }

    /// Tries once, at any voter.
    async fn send(&self, body: &CommandBody, request: Option<RequestId>) -> Tried {
        SimRuntime::sleep(self.shared.network.delay()).await;
        let Some(voter) = self.shared.fleet.somebody(self.entropy.number()) else { return Tried::NotDone };
        let Some(stamp) = voter.wall() else { return Tried::NotDone };
        let response = voter.propose(self.command(body, request, stamp)).await;
        SimRuntime::sleep(self.shared.network.delay()).await;
        if self.draw(100) < 2 {
            // Lose the response on its way, whatever it was.
            self.shared.history.count("answers lost");
            return if matches!(response, CommandOutcome::NotSent) { Tried::NotDone } else { Tried::Unknown };
        }
        match response {
            CommandOutcome::NotSent => Tried::NotDone,
            CommandOutcome::Lost | CommandOutcome::Replied(Err(ProposeError::Unknown { .. })) => {
                self.shared.history.count("outcomes unknown");
                Tried::Unknown
            }
            CommandOutcome::Replied(Ok(reply)) => Tried::Done(reply),
            CommandOutcome::Replied(Err(ProposeError::Rejected(rejection))) => {
                Tried::Rejected(rejection.kind, rejection.to_string())
            }
            CommandOutcome::Replied(Err(_)) => {
                self.shared.history.count("not proposed");
                Tried::NotDone
            }
        }
    }

    fn command(&self, body: &CommandBody, request: Option<RequestId>, stamp: UnixMillis) -> Command {
        let begins = matches!(body, CommandBody::InitCluster(_));
        Command {
            level: FeatureLevel::new(1),
            principal: if begins { Principal::System } else { self.principal },
            stamp,
            request: request
                .filter(|_| !begins)
                .map(|id| RequestKey { id, fingerprint: Sha256::digest(id.as_bytes()).into() }),
            origin: Origin { peer: format!("client-{}", self.number), request: String::new() },
            modifiers: Vec::new(),
            body: body.clone(),
        }
    }

    fn text(&self) -> String {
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
    /// The write must succeed, because everything that it needs was acknowledged.
    Done,
    /// The write is wrong, and must be rejected for this reason.
    Rejected(RejectionKind),
    /// The write may fail, because what it needs may be gone.
    Anything,
}

/// The result of a write to a secret. It updates what the writer knows.
struct After {
    fate: Fate,
    sets: bool,
}

impl After {
    fn apply(self, slot: &mut Slot) {
        match self.fate {
            Fate::Acknowledged(_, version) if self.sets => slot.current = version,
            Fate::Open => slot.unsure = true,
            _ => {}
        }
    }
}

/// The outcome of one try.
enum Tried {
    Done(Reply),
    Rejected(RejectionKind, String),
    /// Nothing was proposed.
    NotDone,
    /// It may have been done.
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
