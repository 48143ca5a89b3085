//! A listener's connection slots, and the eviction policy when all are in use.
//!
//! Anyone may connect, so a connection counts as *unauthenticated* until its [`Peer`](super::Peer) [makes a successful
//! call](SlotHandle::keep_slot). When all slots are in use, a new connection evicts the oldest unauthenticated one,
//! once that has been open for [`GRACE`]. An attacker who opens thousands of idle connections therefore evicts only its
//! own, and a legitimate client only has to finish a call within the grace period.
//!
//! If every connection is authenticated, the owner with the most slots loses its oldest, provided that it exceeds its
//! [share](SHARES). An owner is an address (on a UNIX socket, a user), or a caller identified by its token or
//! certificate. A service that leaks connections therefore locks out nobody, not even itself, because its new
//! connections evict its old ones. While slots are free, there is no per-client limit.
//!
//! **Invariants**
//! 1. There are at most `connections_max` connections and `handshakes_max` handshakes.
//! 2. An authenticated connection is not evicted while both its address and its caller are within their share.
//! 3. A connection from an address that exceeds its share can evict only unauthenticated connections and those from the
//!    same address.
//!
//! **Concurrency**: one lock protects the table, and is held only briefly. Dropping a slot frees it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use super::AcceptLimits;

/// Time that a new connection gets for its handshake and first call: several intercontinental round trips.
const GRACE: Duration = if cfg!(test) { Duration::from_millis(100) } else { Duration::from_secs(1) };

/// Replaces `GRACE` for an address that has many unauthenticated connections. Evicting those connections sooner keeps a
/// flood from delaying other clients.
const FLOOD_GRACE: Duration = Duration::from_millis(GRACE.as_millis() as u64 / 20);

/// How long `/readyz` reports a rejection. Rejections are also logged at most once per window.
const REPORT_WINDOW: Duration = Duration::from_secs(60);

/// Each address or caller has a fair share of `1 / SHARES` of the slots. Shares are enforced only when all slots are in
/// use.
const SHARES: usize = 4;

/// File descriptors reserved for files and outgoing connections.
const DESCRIPTORS_RESERVED: u64 = 256;
/// Maximum number of listeners per node. The file descriptors that are not reserved are divided equally among them.
const LISTENERS: u64 = 3;
/// Connections allowed even if there are very few descriptors.
const CONNECTIONS_MIN: usize = 16;

/// Tracks whether clients can reach a listener. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct ListenerHealth {
    rejections: Arc<Mutex<Rejections>>,
    /// The number of UNIX sockets whose files are missing and cannot be recreated.
    lost: Arc<AtomicUsize>,
}

#[derive(Debug, Default)]
struct Rejections {
    /// When a client was last rejected.
    last: Option<Instant>,
    /// When a rejection was last logged.
    logged: Option<Instant>,
}

impl Rejections {
    /// Records a rejection. Returns true if it should be logged.
    fn record(&mut self, now: Instant) -> bool {
        self.last = Some(now);
        let is_due = self.logged.is_none_or(|logged| now.duration_since(logged) >= REPORT_WINDOW);
        if is_due {
            self.logged = Some(now);
        }
        is_due
    }
}

impl ListenerHealth {
    /// Whether any UNIX socket is unreachable.
    pub fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed) > 0
    }

    /// Updates the number of lost sockets after a check of one socket's file.
    pub(super) fn record_socket_check(&self, was_lost: bool, is_lost: bool) {
        match (was_lost, is_lost) {
            (false, true) => drop(self.lost.fetch_add(1, Ordering::Relaxed)),
            (true, false) => drop(self.lost.fetch_sub(1, Ordering::Relaxed)),
            _ => {}
        }
    }

    /// Returns advice for the operator if clients were rejected within the last minute.
    pub fn describe_recent_rejections(&self) -> Option<&'static str> {
        let last = self.rejections.lock().last;
        last.is_some_and(|last| last.elapsed() < REPORT_WINDOW).then_some(
            "clients were rejected in the last minute because all connections or file descriptors are in use. \
                 Look for a service that leaks connections, or raise `connections_max` or `LimitNOFILE`",
        )
    }

    fn record_rejection(&self, from: SlotOwner) {
        if self.rejections.lock().record(Instant::now()) {
            tracing::warn!(
                %from,
                "all connections are in use; rejecting or closing this client's connections. If it holds many, \
                 look for a leak; otherwise raise connections_max"
            );
        }
    }
}

#[derive(Clone)]
pub(super) struct Slots(Arc<Shared>);

struct Shared {
    connections_max: usize,
    handshakes_max: usize,
    table: Mutex<Table>,
    freed: Notify,
    open: metrics::Gauge,
    listener_health: ListenerHealth,
}

/// The owner of a slot, for counting shares. A caller is stored as a hash, so that nothing here can be used as a
/// credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SlotOwner {
    /// The client's address, as grouped by [`network`].
    Network(IpAddr),
    User(u32),
    /// The caller that made a successful call on the connection.
    Caller([u8; 32]),
}

/// The log format. It omits a caller's hash, which would not help an operator.
impl std::fmt::Display for SlotOwner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Network(address) => write!(f, "{address}"),
            Self::User(uid) => write!(f, "uid {uid}"),
            Self::Caller(_) => f.write_str("one token or certificate"),
        }
    }
}

impl SlotOwner {
    pub(super) fn from_address(address: SocketAddr) -> Self {
        Self::Network(network(address.ip()))
    }
}

/// Returns an IPv4 address unchanged, and an IPv6 address as its /64, because one client can use a whole /64.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX))),
        address @ IpAddr::V4(_) => address,
    }
}

struct SlotEntry {
    since: Instant,
    /// Cancelling this token closes the connection.
    evicted: CancellationToken,
    from: SlotOwner,
    /// The caller that made the connection's first successful call.
    caller: Option<SlotOwner>,
}

#[derive(Default)]
struct Table {
    next: u64,
    /// The open connections by id. Ids increase, so the first is the oldest, here and in the sets below.
    entries: BTreeMap<u64, SlotEntry>,
    handshakes: BTreeSet<u64>,
    unauthenticated: BTreeSet<u64>,
    /// The authenticated connections of each address, user and caller.
    kept: BTreeMap<SlotOwner, BTreeSet<u64>>,
}

impl Slots {
    /// `listener` is the address or path that labels the metric.
    pub(super) fn new(listener: String, limits: &AcceptLimits) -> Self {
        let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        let connections_max = limit_to_descriptors(limits.connections_max, files);
        if connections_max < limits.connections_max {
            tracing::warn!(
                configured = limits.connections_max,
                connections_max,
                descriptors = files,
                "the open file limit is too low for connections_max; raise LimitNOFILE in the systemd unit"
            );
        }

        Self(Arc::new(Shared {
            connections_max,
            handshakes_max: limits.handshakes_max.max(1),
            table: Mutex::default(),
            freed: Notify::new(),
            open: metrics::gauge!("cinnabar_connections_open", "listener" => listener),
            listener_health: limits.listener_health.clone(),
        }))
    }

    /// Returns a slot for a new connection, or `None` if no connection can be evicted. Waits while the oldest
    /// unauthenticated connection is within its grace period.
    pub(super) async fn admit(&self, from: SlotOwner) -> Option<Slot> {
        loop {
            // Register for notification before checking, so that a slot freed in between is not missed.
            let freed = self.0.freed.notified();
            match self.try_admit(from) {
                Ok(slot) => return slot,
                // Retry when a slot is freed or the grace period expires.
                Err(retry_at) => drop(tokio::time::timeout_at(retry_at, freed).await),
            }
        }
    }

    /// Takes a slot, evicting another connection if necessary. Returns `Ok(None)` if none can be evicted, or `Err` with
    /// the time at which to retry.
    fn try_admit(&self, from: SlotOwner) -> Result<Option<Slot>, Instant> {
        let mut table = self.0.lock();
        if table.entries.len() >= self.0.connections_max {
            match table.unauthenticated.first().copied() {
                Some(oldest) => {
                    let oldest_owner = table.entries.get(&oldest).map_or(from, |entry| entry.from);
                    table.evict_after_grace(oldest)?;
                    self.0.listener_health.record_rejection(oldest_owner);
                }
                None => match table.find_owner_over_share((self.0.connections_max / SHARES).max(1), from) {
                    Some((owner, oldest)) => {
                        self.0.listener_health.record_rejection(owner);
                        table.evict(oldest, "share");
                    }
                    None => {
                        self.0.listener_health.record_rejection(from);
                        return Ok(None);
                    }
                },
            }
        }

        table.next += 1;
        let id = table.next;
        let since = Instant::now();
        let evicted = CancellationToken::new();
        table.entries.insert(id, SlotEntry { since, evicted: evicted.clone(), from, caller: None });
        table.unauthenticated.insert(id);
        self.0.open.increment(1);

        Ok(Some(Slot(Arc::new(SlotState { shared: self.0.clone(), id, since, evicted, kept: AtomicBool::new(false) }))))
    }

    /// Frees a file descriptor when the process has run out of them.
    pub(super) fn evict_oldest_unauthenticated(&self) {
        let mut table = self.0.lock();
        if let Some(id) = table.unauthenticated.first().copied() {
            table.evict(id, "crowded");
        }
    }

    /// Records for `/readyz` that `accept` ran out of file descriptors. Counting descriptors later would not reveal the
    /// problem, because the listener frees one by evicting a connection.
    pub(super) fn record_descriptor_exhaustion(&self) {
        self.0.listener_health.rejections.lock().last = Some(Instant::now());
    }
}

/// Limits `wanted` connections to the available file descriptors.
fn limit_to_descriptors(wanted: usize, files: Option<u64>) -> usize {
    let Some(files) = files else { return wanted };
    let available = files.saturating_sub(DESCRIPTORS_RESERVED) / LISTENERS;
    wanted.min(usize::try_from(available).unwrap_or(usize::MAX).max(CONNECTIONS_MIN))
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

impl Table {
    /// The grace period of an unauthenticated connection from this address.
    fn grace(&self, from: SlotOwner) -> Duration {
        let entries = self.unauthenticated.iter().filter_map(|id| self.entries.get(id));
        let is_flood =
            entries.filter(|entry| entry.from == from).count() > (self.unauthenticated.len() / SHARES).max(1);
        if is_flood { FLOOD_GRACE } else { GRACE }
    }

    /// Evicts a connection, or returns the time at which its grace period expires.
    fn evict_after_grace(&mut self, id: u64) -> Result<(), Instant> {
        if let Some(entry) = self.entries.get(&id) {
            let grace = self.grace(entry.from);
            if entry.since.elapsed() < grace {
                return Err(entry.since + grace);
            }
        }

        self.evict(id, "crowded");
        Ok(())
    }

    /// Chooses a connection to evict from an owner that has more than `share` slots. Returns the owner and the id of
    /// its oldest connection. If `newcomer` is itself over the share, it is chosen. Otherwise the owner with the most
    /// slots is.
    fn find_owner_over_share(&self, share: usize, newcomer: SlotOwner) -> Option<(SlotOwner, u64)> {
        let too_many = |(_, slots): &(&SlotOwner, &BTreeSet<u64>)| slots.len() > share;
        let own = self.kept.get_key_value(&newcomer).filter(too_many);
        let (owner, slots) = own.or_else(|| self.kept.iter().max_by_key(|(_, slots)| slots.len()).filter(too_many))?;
        Some((*owner, slots.first().copied()?))
    }

    fn keep_slot(&mut self, id: u64, caller: Option<SlotOwner>) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        entry.caller = caller;
        for owner in [Some(entry.from), caller].into_iter().flatten() {
            self.kept.entry(owner).or_default().insert(id);
        }
        self.unauthenticated.remove(&id);
    }

    fn evict(&mut self, id: u64, reason: &'static str) {
        if let Some(entry) = self.remove(id) {
            metrics::counter!("cinnabar_connections_refused_total", "at" => reason).increment(1);
            entry.evicted.cancel();
        }
    }

    fn remove(&mut self, id: u64) -> Option<SlotEntry> {
        self.handshakes.remove(&id);
        self.unauthenticated.remove(&id);
        let entry = self.entries.remove(&id)?;

        for owner in [Some(entry.from), entry.caller].into_iter().flatten() {
            if let Some(slots) = self.kept.get_mut(&owner) {
                slots.remove(&id);
                if slots.is_empty() {
                    self.kept.remove(&owner);
                }
            }
        }
        Some(entry)
    }
}

/// The slot of a connection. Dropping it frees the slot.
pub(super) struct Slot(Arc<SlotState>);

struct SlotState {
    shared: Arc<Shared>,
    id: u64,
    since: Instant,
    evicted: CancellationToken,
    kept: AtomicBool,
}

impl Slot {
    /// Cancelled when the connection is evicted and must close.
    pub(super) fn evicted(&self) -> &CancellationToken {
        &self.0.evicted
    }

    /// Waits until this connection may start its handshake. Call it when the client has sent its first bytes, so that
    /// silent clients use up no handshakes.
    pub(super) async fn begin_handshake(&self) {
        loop {
            let freed = self.0.shared.freed.notified();
            let Err(retry_at) = self.try_begin_handshake() else { return };
            drop(tokio::time::timeout_at(retry_at, freed).await);
        }
    }

    /// Registers this connection's handshake. If too many handshakes are in progress, evicts the oldest. If the oldest
    /// is still in its grace period, returns `Err` with the time at which to retry.
    fn try_begin_handshake(&self) -> Result<(), Instant> {
        let mut table = self.0.shared.lock();
        if table.handshakes.len() >= self.0.shared.handshakes_max
            && let Some(oldest) = table.handshakes.first().copied()
        {
            table.evict_after_grace(oldest)?;
        }

        // If this connection has been evicted meanwhile, do not register its handshake, because nothing would
        // remove it.
        if table.entries.contains_key(&self.0.id) {
            table.handshakes.insert(self.0.id);
        }
        Ok(())
    }

    /// Records that the handshake has succeeded.
    pub(super) fn finish_handshake(&self) {
        self.0.shared.lock().handshakes.remove(&self.0.id);
        self.0.shared.freed.notify_waiters();
    }

    /// Returns a handle for marking the connection as authenticated.
    pub(super) fn handle(&self) -> SlotHandle {
        SlotHandle(self.0.clone())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.shared.lock().remove(self.0.id);
        self.0.shared.open.decrement(1);
        self.0.shared.freed.notify_waiters();
    }
}

/// A handle for marking a connection as authenticated. Holding the handle does not keep the slot occupied.
#[derive(Clone)]
pub(super) struct SlotHandle(Arc<SlotState>);

impl SlotHandle {
    pub(super) fn age(&self) -> Duration {
        self.0.since.elapsed()
    }

    pub(super) fn is_kept(&self) -> bool {
        self.0.kept.load(Ordering::Relaxed)
    }

    /// Marks the connection as authenticated, so that it can be evicted only for exceeding a share. The first
    /// successful call identifies the caller, so `caller` runs only once.
    pub(super) fn keep_slot(&self, caller: impl FnOnce() -> Option<[u8; 32]>) {
        if !self.0.kept.swap(true, Ordering::Relaxed) {
            self.0.shared.lock().keep_slot(self.0.id, caller().map(SlotOwner::Caller));
        }
    }
}

impl std::fmt::Debug for SlotHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SlotHandle({})", self.0.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Timing tolerance: the first connection is admitted slightly before the test reads the clock.
    const TICK: Duration = Duration::from_millis(50);

    fn slots(connections_max: usize, handshakes_max: usize) -> Slots {
        Slots::new(
            String::new(),
            &AcceptLimits {
                connections_max,
                handshakes_max,
                ..AcceptLimits::from(&crate::config::ConnectionLimits::default())
            },
        )
    }

    /// Admits a connection from a new address.
    async fn admit(slots: &Slots) -> Option<Slot> {
        let number = u32::try_from(slots.0.lock().next).unwrap();
        admit_from(slots, number).await
    }

    async fn admit_from(slots: &Slots, number: u32) -> Option<Slot> {
        slots.admit(SlotOwner::Network(IpAddr::V4(number.into()))).await
    }

    /// A connection that has made a successful call.
    async fn caller(slots: &Slots, from: u32, caller: u8) -> Option<Slot> {
        let slot = admit_from(slots, from).await?;
        slot.finish_handshake();
        slot.handle().keep_slot(|| Some([caller; 32]));
        Some(slot)
    }

    #[tokio::test]
    async fn oldest_unauthenticated_connection_is_evicted_after_grace_period() {
        let slots = slots(2, 2);
        let first = admit(&slots).await.unwrap();
        let second = admit(&slots).await.unwrap();
        first.finish_handshake();

        let began = Instant::now();
        let third = admit(&slots).await.unwrap();
        assert!(began.elapsed() + TICK >= GRACE, "the grace of the first");
        assert!(first.evicted().is_cancelled() && !second.evicted().is_cancelled() && !third.evicted().is_cancelled());

        drop(first);
        drop(second);
        let fourth = admit(&slots).await.unwrap();
        assert!(!third.evicted().is_cancelled() && !fourth.evicted().is_cancelled(), "there was room");
    }

    #[tokio::test]
    async fn flooding_address_gets_a_shorter_grace_period() {
        let slots = slots(8, 8);
        let mut flood = Vec::new();
        for _ in 0..7 {
            flood.push(admit_from(&slots, 1).await.unwrap());
        }
        let alone = admit_from(&slots, 2).await.unwrap();

        let grace = |from: u32| slots.0.lock().grace(SlotOwner::Network(IpAddr::V4(from.into())));
        assert_eq!([grace(1), grace(2)], [FLOOD_GRACE, GRACE]);

        assert!(admit_from(&slots, 3).await.is_some());
        assert!(
            flood[0].evicted().is_cancelled() && !flood[1].evicted().is_cancelled() && !alone.evicted().is_cancelled()
        );
    }

    #[tokio::test]
    async fn new_connection_is_rejected_when_authenticated_clients_fill_all_slots() {
        let slots = slots(2, 2);
        let held = [admit(&slots).await.unwrap(), admit(&slots).await.unwrap()];
        for slot in &held {
            slot.finish_handshake();
            slot.handle().keep_slot(|| None);
        }
        assert!(admit(&slots).await.is_none());

        let [first, second] = held;
        drop(first);
        assert!(admit(&slots).await.is_some());
        assert!(!second.evicted().is_cancelled());
    }

    #[tokio::test]
    async fn full_listener_evicts_from_the_busiest_address() {
        let slots = slots(8, 8);
        let mut held = Vec::new();
        for number in 0..8 {
            held.push(caller(&slots, 1, number).await.unwrap());
        }
        assert_eq!(slots.0.listener_health.describe_recent_rejections(), None);

        // An address that leaks connections can still connect, because each new connection evicts its oldest.
        held.push(caller(&slots, 1, 100).await.unwrap());
        assert!(slots.0.listener_health.describe_recent_rejections().is_some());

        // The leaking address loses slots until it has only its share, a quarter. Clients with fewer slots lose none.
        for number in 2..8 {
            held.push(caller(&slots, number, 100 + number as u8).await.unwrap());
        }
        let evicted = |slot: &Slot| slot.evicted().is_cancelled();
        assert!(held[..7].iter().all(evicted) && !held[7..].iter().any(evicted));
        assert!(caller(&slots, 9, 200).await.is_none(), "nobody has more than a share");

        drop(held);
        assert!(slots.0.lock().kept.is_empty());
    }

    #[tokio::test]
    async fn connections_of_one_caller_are_counted_across_addresses() {
        let slots = slots(8, 8);
        let mut hog = Vec::new();
        for number in 0..8 {
            hog.push(caller(&slots, number, 1).await.unwrap());
        }

        let mut others = Vec::new();
        for number in 0..6 {
            others.push(caller(&slots, 100 + number, 2 + number as u8).await.unwrap());
        }

        assert!(!others.iter().any(|slot| slot.evicted().is_cancelled()));
        assert_eq!(hog.iter().filter(|slot| !slot.evicted().is_cancelled()).count(), 2);
        assert!(caller(&slots, 200, 1).await.is_none(), "nobody has more than a share");
    }

    #[tokio::test]
    async fn handshake_limit_evicts_only_stalled_handshakes() {
        let slots = slots(100, 1);
        let established = admit(&slots).await.unwrap();
        let silent = admit(&slots).await.unwrap();
        established.begin_handshake().await;
        established.finish_handshake();
        let slow = admit(&slots).await.unwrap();
        slow.begin_handshake().await;

        let began = Instant::now();
        let next = admit(&slots).await.unwrap();
        next.begin_handshake().await;

        assert!(began.elapsed() + TICK >= GRACE);
        assert!(slow.evicted().is_cancelled());
        assert!([&established, &silent, &next].iter().all(|slot| !slot.evicted().is_cancelled()));
    }

    #[tokio::test]
    async fn descriptor_exhaustion_evicts_unauthenticated_connection_immediately() {
        let slots = slots(100, 100);
        let kept = admit(&slots).await.unwrap();
        let unauthenticated = admit(&slots).await.unwrap();
        kept.handle().keep_slot(|| None);

        slots.evict_oldest_unauthenticated();
        assert!(unauthenticated.evicted().is_cancelled() && !kept.evicted().is_cancelled());

        slots.evict_oldest_unauthenticated();
        assert!(!kept.evicted().is_cancelled());
    }

    #[test]
    fn continuous_rejections_are_logged_once_a_minute() {
        let mut rejections = Rejections::default();
        let began = Instant::now();
        let logged = (0..180).filter(|second| rejections.record(began + Duration::from_secs(*second)));
        assert_eq!(logged.collect::<Vec<_>>(), [0, 60, 120]);
    }

    #[test]
    fn connection_limit_reserves_descriptors_for_files() {
        for (wanted, files, got) in [
            (4096, None, 4096),
            (4096, Some(1 << 20), 4096),
            (4096, Some(1024), 256),
            (4096, Some(64), 16),
            (8, Some(64), 8),
        ] {
            assert_eq!(limit_to_descriptors(wanted, files), got, "{files:?}");
        }
    }
}
