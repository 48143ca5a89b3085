//! The slots of a listener, and the rules for who loses one when all are taken.
//!
//! Anyone may connect. So a client keeps its slot only after it has proved useful. Until it has made a successful call,
//! it is a *stranger*. A [`Peer`](super::Peer) that [made one](SlotHandle::keep_slot) keeps its slot. When all slots
//! are taken, the stranger that has waited longest loses its slot to the newcomer, but not before it has had [`GRACE`].
//! So an attacker who opens thousands of silent connections only displaces itself. An honest client only has to be
//! faster than that.
//!
//! If there are no strangers, the newcomer gets a slot of whoever holds the most. That is an address (on a UNIX socket,
//! a user), or a caller, identified by its token or certificate. It loses its oldest slot if it holds more than a
//! [share](SHARES) of all slots. So a service that leaks connections locks out nobody, not even itself, because its old
//! connections make room for its new ones. While there are free slots, there is no limit per client.
//!
//! **Invariants**
//! 1. There are never more than `connections_max` rows, nor more than `handshakes_max` handshakes.
//! 2. A client that has made a successful call keeps its slot while neither its address nor its caller holds more than
//!    a share.
//! 3. A connection from an address with more than a share can displace strangers and connections of that address, but
//!    no other clients.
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

/// The least time that a stranger gets for its handshake and first call. It is enough for several round trips around
/// the earth.
const GRACE: Duration = if cfg!(test) { Duration::from_millis(100) } else { Duration::from_secs(1) };

/// If many strangers come from one address, each gets less time. Otherwise others would have to wait for each of them
/// in turn.
const GRACE_IN_A_CROWD: Duration = Duration::from_millis(GRACE.as_millis() as u64 / 20);

/// How long `/readyz` reports that callers were turned away. While they are, the log mentions one of them in each such
/// time.
const REPORT_FOR: Duration = Duration::from_secs(60);

/// An address or caller may hold one in this many slots. Above that share, it has to give one up when all slots are
/// taken.
const SHARES: usize = 4;

/// The number of file descriptors that connections must leave for files and for the node's own calls.
const DESCRIPTORS_RESERVED: u64 = 256;
/// The most listeners of a node. They share the other descriptors.
const LISTENERS: u64 = 3;
/// The least number of connections, even if there are very few descriptors.
const CONNECTIONS_LEAST: usize = 16;

/// Reports if clients can reach a listener. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct Entrance {
    crowded: Arc<Mutex<Crowded>>,
    /// Counts the UNIX sockets whose files are gone and cannot be created again.
    lost: Arc<AtomicUsize>,
}

#[derive(Debug, Default)]
struct Crowded {
    /// The last time when a client was turned away.
    last: Option<Instant>,
    /// The last time when the log mentioned one.
    logged: Option<Instant>,
}

impl Crowded {
    /// Records that a client is turned away. Returns true if the log should mention it.
    fn record(&mut self, now: Instant) -> bool {
        self.last = Some(now);
        let is_due = self.logged.is_none_or(|logged| now.duration_since(logged) >= REPORT_FOR);
        if is_due {
            self.logged = Some(now);
        }
        is_due
    }
}

impl Entrance {
    /// True if nobody can reach one of the UNIX sockets.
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

    /// Returns advice for people if callers were turned away within the last minute.
    pub fn describe_recent_rejections(&self) -> Option<&'static str> {
        let last = self.crowded.lock().last;
        last.is_some_and(|last| last.elapsed() < REPORT_FOR).then_some(
            "clients were rejected in the last minute because all connections or file descriptors are in use. \
                 Look for a service that leaks connections, or raise `connections_max` or `LimitNOFILE`",
        )
    }

    fn record_rejection(&self, from: Holder) {
        if self.crowded.lock().record(Instant::now()) {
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
    entrance: Entrance,
}

/// The owner of a slot, for counting shares. A caller is stored as a hash, so that nothing here can be used as a
/// credential.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Holder {
    /// The address from which the client connects. For IPv6, this is the network of 64 bits, because anyone with one
    /// address in it can use all of them.
    Network(IpAddr),
    User(u32),
    /// The caller that made a successful call on the connection.
    Caller([u8; 32]),
}

/// The form for the log. The hash of a caller would tell people nothing.
impl std::fmt::Display for Holder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Network(address) => write!(f, "{address}"),
            Self::User(uid) => write!(f, "uid {uid}"),
            Self::Caller(_) => f.write_str("one token or certificate"),
        }
    }
}

impl Holder {
    pub(super) fn from_address(address: SocketAddr) -> Self {
        Self::Network(network(address.ip()))
    }
}

/// Returns the address, or for IPv6 the network of 64 bits, because anyone with one address in it can use all of them.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX))),
        address @ IpAddr::V4(_) => address,
    }
}

struct Occupant {
    since: Instant,
    /// Ends the connection when it is cancelled.
    cut: CancellationToken,
    from: Holder,
    /// The caller whose successful call kept the slot.
    caller: Option<Holder>,
}

#[derive(Default)]
struct Table {
    next: u64,
    /// Connections in the order in which they came, so the first one is the oldest. The same is true for the sets
    /// below.
    rows: BTreeMap<u64, Occupant>,
    handshakes: BTreeSet<u64>,
    strangers: BTreeSet<u64>,
    /// The kept slots of each address, user and caller.
    kept: BTreeMap<Holder, BTreeSet<u64>>,
}

impl Slots {
    pub(super) fn new(limits: &AcceptLimits) -> Self {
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
            entrance: limits.entrance.clone(),
        }))
    }

    /// Returns a slot for a new connection, or `None` if all slots are taken by clients that may keep them. It waits if
    /// the strangers have only just come.
    pub(super) async fn admit(&self, from: Holder) -> Option<Slot> {
        loop {
            // Create this future before looking. Then it also completes if a slot is freed in between.
            let freed = self.0.freed.notified();
            match self.look_for_room(from) {
                Ok(slot) => return slot,
                // Look again in either case.
                Err(then) => drop(tokio::time::timeout_at(then, freed).await),
            }
        }
    }

    /// Returns none if nobody may be displaced. An error has the moment from which somebody may.
    fn look_for_room(&self, from: Holder) -> Result<Option<Slot>, Instant> {
        let mut table = self.0.lock();
        if table.rows.len() >= self.0.connections_max {
            match table.strangers.first().copied() {
                Some(oldest) => {
                    let stranger = table.rows.get(&oldest).map_or(from, |row| row.from);
                    table.displace_after_grace(oldest)?;
                    self.0.entrance.record_rejection(stranger);
                }
                None => match table.find_largest_holder((self.0.connections_max / SHARES).max(1), from) {
                    Some((holder, oldest)) => {
                        self.0.entrance.record_rejection(holder);
                        table.displace(oldest, "share");
                    }
                    None => {
                        self.0.entrance.record_rejection(from);
                        return Ok(None);
                    }
                },
            }
        }
        table.next += 1;
        let number = table.next;
        let since = Instant::now();
        let cut = CancellationToken::new();
        table.rows.insert(number, Occupant { since, cut: cut.clone(), from, caller: None });
        table.strangers.insert(number);
        Ok(Some(Slot(Arc::new(SlotState { shared: self.0.clone(), number, since, cut, kept: AtomicBool::new(false) }))))
    }

    /// Called when the process has no free file descriptor. The oldest stranger loses its connection.
    pub(super) fn make_room(&self) {
        let mut table = self.0.lock();
        if let Some(number) = table.strangers.first().copied() {
            table.displace(number, "crowded");
        }
    }

    /// Notes that a caller could not be accepted for lack of a file descriptor. A later look would miss that, because a
    /// displaced stranger has left one free.
    pub(super) fn record_lack_of_descriptors(&self) {
        self.0.entrance.crowded.lock().last = Some(Instant::now());
    }
}

/// Limits `wanted` connections to the available file descriptors.
fn limit_to_descriptors(wanted: usize, files: Option<u64>) -> usize {
    let Some(files) = files else { return wanted };
    let room = files.saturating_sub(DESCRIPTORS_RESERVED) / LISTENERS;
    wanted.min(usize::try_from(room).unwrap_or(usize::MAX).max(CONNECTIONS_LEAST))
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Table> {
        // No call can panic halfway through a change, so the table is valid even if the lock is poisoned.
        self.table.lock()
    }
}

impl Table {
    /// The time that a stranger from this address gets before it may lose its slot.
    fn grace(&self, from: Holder) -> Duration {
        let rows = self.strangers.iter().filter_map(|stranger| self.rows.get(stranger));
        let is_crowd = rows.filter(|row| row.from == from).count() > (self.strangers.len() / SHARES).max(1);
        if is_crowd { GRACE_IN_A_CROWD } else { GRACE }
    }

    /// Displaces a connection, or returns the moment from which that is allowed.
    fn displace_after_grace(&mut self, number: u64) -> Result<(), Instant> {
        match self.rows.get(&number).map(|row| (row.since, self.grace(row.from))) {
            Some((since, grace)) if since.elapsed() < grace => Err(since + grace),
            _ => {
                self.displace(number, "crowded");
                Ok(())
            }
        }
    }

    /// Finds somebody with more than `share` slots: the newcomer's own address, or else whoever holds the most. Returns
    /// the owner and its oldest slot, or `None` if nobody has that many.
    fn find_largest_holder(&self, share: usize, newcomer: Holder) -> Option<(Holder, u64)> {
        let too_many = |(_, slots): &(&Holder, &BTreeSet<u64>)| slots.len() > share;
        let own = self.kept.get_key_value(&newcomer).filter(too_many);
        let (holder, slots) = own.or_else(|| self.kept.iter().max_by_key(|(_, slots)| slots.len()).filter(too_many))?;
        Some((*holder, slots.first().copied()?))
    }

    fn keep_slot(&mut self, number: u64, caller: Option<Holder>) {
        let Some(row) = self.rows.get_mut(&number) else { return };
        row.caller = caller;
        for holder in [Some(row.from), caller].into_iter().flatten() {
            self.kept.entry(holder).or_default().insert(number);
        }
        self.strangers.remove(&number);
    }

    fn displace(&mut self, number: u64, why: &'static str) {
        if let Some(row) = self.remove(number) {
            metrics::counter!("cinnabar_connections_refused_total", "at" => why).increment(1);
            row.cut.cancel();
        }
    }

    fn remove(&mut self, number: u64) -> Option<Occupant> {
        self.handshakes.remove(&number);
        self.strangers.remove(&number);
        let row = self.rows.remove(&number)?;
        for holder in [Some(row.from), row.caller].into_iter().flatten() {
            if let Some(slots) = self.kept.get_mut(&holder) {
                slots.remove(&number);
                if slots.is_empty() {
                    self.kept.remove(&holder);
                }
            }
        }
        Some(row)
    }
}

/// The slot of a connection. Dropping it frees the slot.
pub(super) struct Slot(Arc<SlotState>);

struct SlotState {
    shared: Arc<Shared>,
    number: u64,
    since: Instant,
    cut: CancellationToken,
    kept: AtomicBool,
}

impl Slot {
    /// Cancelled when the connection has lost its slot and must end.
    pub(super) fn cut(&self) -> &CancellationToken {
        &self.0.cut
    }

    /// Waits until this connection may start its handshake. Call it when the client has sent its first bytes, so that
    /// silent clients use up no handshakes.
    pub(super) async fn begin_handshake(&self) {
        loop {
            let freed = self.0.shared.freed.notified();
            let then = {
                let mut table = self.0.shared.lock();
                let oldest = table
                    .handshakes
                    .first()
                    .copied()
                    .filter(|_| table.handshakes.len() >= self.0.shared.handshakes_max);
                match oldest.map_or(Ok(()), |oldest| table.displace_after_grace(oldest)) {
                    Err(then) => then,
                    Ok(()) => {
                        // This connection may have been displaced meanwhile. Its handshake must not be added then,
                        // because nothing would remove it.
                        if table.rows.contains_key(&self.0.number) {
                            table.handshakes.insert(self.0.number);
                        }
                        return;
                    }
                }
            };
            drop(tokio::time::timeout_at(then, freed).await);
        }
    }

    /// Records that the handshake has succeeded.
    pub(super) fn finish_handshake(&self) {
        self.0.shared.lock().handshakes.remove(&self.0.number);
        self.0.shared.freed.notify_waiters();
    }

    /// Returns a handle that lets the client keep the slot.
    pub(super) fn handle(&self) -> SlotHandle {
        SlotHandle(self.0.clone())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.shared.lock().remove(self.0.number);
        self.0.shared.freed.notify_waiters();
    }
}

/// Lets a client keep its slot. It does not hold the slot itself.
#[derive(Clone)]
pub(super) struct SlotHandle(Arc<SlotState>);

impl SlotHandle {
    pub(super) fn age(&self) -> Duration {
        self.0.since.elapsed()
    }

    pub(super) fn is_kept(&self) -> bool {
        self.0.kept.load(Ordering::Relaxed)
    }

    /// Keeps the slot, so that it can be lost only for holding more than a share. The first successful call decides who
    /// the caller is, so `caller` runs only for that one.
    pub(super) fn keep_slot(&self, caller: impl FnOnce() -> Option<[u8; 32]>) {
        if !self.0.kept.swap(true, Ordering::Relaxed) {
            self.0.shared.lock().keep_slot(self.0.number, caller().map(Holder::Caller));
        }
    }
}

impl std::fmt::Debug for SlotHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "SlotHandle({})", self.0.number)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tolerance of the tests: the first connection came a little before the clock was read.
    const TICK: Duration = Duration::from_millis(50);

    fn slots(connections_max: usize, handshakes_max: usize) -> Slots {
        Slots::new(&AcceptLimits {
            connections_max,
            handshakes_max,
            ..AcceptLimits::from(&crate::config::ConnectionLimits::default())
        })
    }

    /// Each call uses another address.
    async fn admit(slots: &Slots) -> Option<Slot> {
        let number = u32::try_from(slots.0.lock().next).unwrap();
        admit_from(slots, number).await
    }

    async fn admit_from(slots: &Slots, number: u32) -> Option<Slot> {
        slots.admit(Holder::Network(IpAddr::V4(number.into()))).await
    }

    /// A connection that has made a successful call.
    async fn caller(slots: &Slots, from: u32, caller: u8) -> Option<Slot> {
        let slot = admit_from(slots, from).await?;
        slot.finish_handshake();
        slot.handle().keep_slot(|| Some([caller; 32]));
        Some(slot)
    }

    #[tokio::test]
    async fn slot_of_the_oldest_stranger_is_given_to_the_next_after_its_grace() {
        let slots = slots(2, 2);
        let first = admit(&slots).await.unwrap();
        let second = admit(&slots).await.unwrap();
        first.finish_handshake();
        let began = Instant::now();
        let third = admit(&slots).await.unwrap();
        assert!(began.elapsed() + TICK >= GRACE, "the grace of the first");
        assert!(first.cut().is_cancelled() && !second.cut().is_cancelled() && !third.cut().is_cancelled());
        drop(first);
        drop(second);
        let fourth = admit(&slots).await.unwrap();
        assert!(!third.cut().is_cancelled() && !fourth.cut().is_cancelled(), "there was room");
    }

    #[tokio::test]
    async fn slot_of_one_of_many_strangers_from_one_address_is_given_away_sooner() {
        let slots = slots(8, 8);
        let mut crowd = Vec::new();
        for _ in 0..7 {
            crowd.push(admit_from(&slots, 1).await.unwrap());
        }
        let alone = admit_from(&slots, 2).await.unwrap();
        let grace = |from: u32| slots.0.lock().grace(Holder::Network(IpAddr::V4(from.into())));
        assert_eq!([grace(1), grace(2)], [GRACE_IN_A_CROWD, GRACE]);
        assert!(admit_from(&slots, 3).await.is_some());
        assert!(crowd[0].cut().is_cancelled() && !crowd[1].cut().is_cancelled() && !alone.cut().is_cancelled());
    }

    #[tokio::test]
    async fn slot_of_who_made_a_call_is_kept_and_the_next_is_rejected_when_all_are() {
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
        assert!(!second.cut().is_cancelled());
    }

    #[tokio::test]
    async fn slot_of_an_address_with_more_than_its_share_is_given_to_the_next_and_nobody_else_s_is() {
        let slots = slots(8, 8);
        let mut held = Vec::new();
        for number in 0..8 {
            held.push(caller(&slots, 1, number).await.unwrap());
        }
        assert_eq!(slots.0.entrance.describe_recent_rejections(), None);
        // An address that leaks connections can continue, because it gives up its oldest ones.
        held.push(caller(&slots, 1, 100).await.unwrap());
        assert!(slots.0.entrance.describe_recent_rejections().is_some());
        // It loses slots until it has only its share, a quarter. Clients with less lose none.
        for number in 2..8 {
            held.push(caller(&slots, number, 100 + number as u8).await.unwrap());
        }
        let cut = |slot: &Slot| slot.cut().is_cancelled();
        assert!(held[..7].iter().all(cut) && !held[7..].iter().any(cut));
        assert!(caller(&slots, 9, 200).await.is_none(), "nobody has more than a share");
        drop(held);
        assert!(slots.0.lock().kept.is_empty());
    }

    #[tokio::test]
    async fn slot_of_a_caller_with_more_than_its_share_is_given_to_others_wherever_it_comes_from() {
        let slots = slots(8, 8);
        let mut thief = Vec::new();
        for number in 0..8 {
            thief.push(caller(&slots, number, 1).await.unwrap());
        }
        let mut others = Vec::new();
        for number in 0..6 {
            others.push(caller(&slots, 100 + number, 2 + number as u8).await.unwrap());
        }
        assert!(!others.iter().any(|slot| slot.cut().is_cancelled()));
        assert_eq!(thief.iter().filter(|slot| !slot.cut().is_cancelled()).count(), 2);
        assert!(caller(&slots, 200, 1).await.is_none(), "nobody has more than a share");
    }

    #[tokio::test]
    async fn handshake_that_goes_on_loses_its_slot_to_the_next_but_who_is_silent_or_has_ended_it_does_not() {
        let slots = slots(100, 1);
        let greeted = admit(&slots).await.unwrap();
        let silent = admit(&slots).await.unwrap();
        greeted.begin_handshake().await;
        greeted.finish_handshake();
        let slow = admit(&slots).await.unwrap();
        slow.begin_handshake().await;
        let began = Instant::now();
        let next = admit(&slots).await.unwrap();
        next.begin_handshake().await;
        assert!(began.elapsed() + TICK >= GRACE);
        assert!(slow.cut().is_cancelled());
        assert!([&greeted, &silent, &next].iter().all(|slot| !slot.cut().is_cancelled()));
    }

    #[tokio::test]
    async fn stranger_gives_its_descriptor_at_once_when_the_process_has_none() {
        let slots = slots(100, 100);
        let kept = admit(&slots).await.unwrap();
        let stranger = admit(&slots).await.unwrap();
        kept.handle().keep_slot(|| None);
        slots.make_room();
        assert!(stranger.cut().is_cancelled() && !kept.cut().is_cancelled());
        slots.make_room();
        assert!(!kept.cut().is_cancelled());
    }

    #[test]
    fn callers_turned_away_without_a_pause_are_mentioned_once_a_minute() {
        let mut crowded = Crowded::default();
        let began = Instant::now();
        let logged = (0..180).filter(|second| crowded.record(began + Duration::from_secs(*second)));
        assert_eq!(logged.collect::<Vec<_>>(), [0, 60, 120]);
    }

    #[test]
    fn connections_leave_descriptors_for_files() {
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
