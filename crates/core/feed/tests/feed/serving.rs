//! Tests a publisher over whole streams: what it sends to subscribers, and which of them it rejects. The test advances
//! the clock.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use feed::{Acks, AcksOptions, Handover, NoHandover, Offload, Publisher, PublisherParts, ServeEnd};
use futures::FutureExt;
use seams::Link;
use state::{Change, State, TypedKey};
use types::{Hash, NodeId, Position, UnixMillis};
use wire::internal::{
    Ack, ChainMark, Envelope, FeedPosition, Hello, RefusedKind, SnapshotResume, SubscribeDown, SubscribeUp,
    subscribe_down::Message, subscribe_up::Message as Up,
};

use crate::{
    following::start,
    harness::{CLUSTER, EDGE, Edge, TestCluster, at, batch, options, put, served, settle, signing_key},
};

#[tokio::test]
async fn slow_subscriber_does_not_block_other_subscribers() {
    let mut cluster = TestCluster::new();
    cluster.write(5);
    let quick_edge = Edge::new(&cluster.clock);
    let slow_edge = Edge::new(&cluster.clock);

    let mut quick = start(&cluster, quick_edge.open(), NodeId::new(8));
    let (link, _quick) = served(&cluster.publisher, NodeId::new(8), 4);
    quick.dialer.add(link);
    let (mut slow, _slow) = served(&cluster.publisher, EDGE, 2);
    slow.sender.send(hello(Some((at(5), cluster.history[5].chain_hash())))).await.unwrap();
    settle().await;

    // Write far more than the 16 change sets that the publisher buffers, while the slow subscriber reads nothing.
    for _ in 0..100 {
        cluster.write(1);
        settle().await;
    }
    quick.wait_until("the quick one", |status| status.published == Some(at(106))).await;

    // The slow subscriber now reads the messages that were already sent, then a snapshot, then the later changes.
    let mut core = slow_edge.open();
    core.handle(vec![batch(
        &cluster.sets[..5],
        Some(&crate::harness::signing_key().sign(
            cluster.history[5].batch_statement(CLUSTER),
            crate::harness::CONTROL,
            1,
        )),
    )])
    .unwrap();

    let mut snapshots = 0;
    while core.published() < Some(at(106)) {
        let message = tokio::time::timeout(Duration::from_secs(20), slow.receiver.recv()).await.unwrap().unwrap();
        snapshots += usize::from(matches!(message.message, Some(Message::SnapshotBegin(_))));
        core.handle(vec![message]).unwrap();
    }

    assert_eq!(snapshots, 1);
    assert_eq!(
        slow_edge.observer.served().map(|served| served.state.state_root()),
        Some(cluster.propagated().state_root())
    );
    quick.shutdown().await;
}

#[tokio::test]
async fn subscribers_at_same_position_share_buffers() {
    let mut cluster = TestCluster::new();
    let mut links = Vec::new();
    for node in 20..23 {
        let (mut link, serving) = served(&cluster.publisher, NodeId::new(node), 8);
        link.sender.send(named_hello(node, None)).await.unwrap();
        links.push((link, serving));
    }
    settle().await;

    cluster.write(1);
    let mut seen = Vec::new();
    for (link, _) in &mut links {
        let mut batches = Vec::new();
        while batches.len() < 2 {
            if let Some(Message::Batch(batch)) = link.receiver.recv().await.unwrap().message {
                batches.push(batch);
            }
        }
        seen.push(batches);
    }

    let bytes = |batch: &wire::internal::Batch| (batch.seal_encoded.as_ptr(), batch.change_sets_encoded[0].as_ptr());
    for other in &seen[1..] {
        assert_eq!(bytes(&other[1]), bytes(&seen[0][1]), "the very same memory, not a copy");
    }
}

fn hello(held: Option<(Position, Hash)>) -> SubscribeUp {
    named_hello(EDGE.get(), held)
}

fn named_hello(node: u64, held: Option<(Position, Hash)>) -> SubscribeUp {
    let hello = Hello {
        cluster: Bytes::copy_from_slice(CLUSTER.as_bytes()),
        node,
        position: held.map(|(position, _)| encode_position(position)),
        chain_hash: held.map(|(_, hash)| Bytes::copy_from_slice(hash.as_bytes())).unwrap_or_default(),
        feature_level: 1,
        ..Hello::default()
    };
    SubscribeUp { message: Some(Up::Hello(hello)) }
}

fn encode_position(position: Position) -> FeedPosition {
    FeedPosition { generation: position.generation.get(), revision: position.revision.get() }
}

fn ack(position: Position, hash: Hash) -> SubscribeUp {
    let ack = Ack {
        position: Some(encode_position(position)),
        chain_hash: Bytes::copy_from_slice(hash.as_bytes()),
        feature_level: 1,
        ..Ack::default()
    };
    SubscribeUp { message: Some(Up::Ack(ack)) }
}

/// Reads messages until one is a rejection.
async fn rejection(link: &mut Link<SubscribeUp, SubscribeDown>) -> RefusedKind {
    loop {
        let message = tokio::time::timeout(Duration::from_secs(20), link.receiver.recv()).await.unwrap().unwrap();
        if let Some(Message::Refused(rejected)) = message.message {
            return rejected.kind();
        }
    }
}

#[tokio::test]
async fn invalid_subscription_is_rejected_with_specific_kind() {
    let mut cluster = TestCluster::new();
    cluster.write(9);
    cluster.tick();

    let hash = |revision: usize| cluster.history[revision].chain_hash();
    let wrong = Hash::from_bytes([5; 32]);
    let change = |change: fn(&mut Hello)| {
        let mut up = hello(None);
        if let Some(Up::Hello(hello)) = &mut up.message {
            change(hello);
        }
        up
    };
    let other_generation = Position::new(types::Generation::new(4), types::Revision::new(3));
    let marked = |held, position: Position, hash: Hash| {
        let mut up = hello(held);
        if let Some(Up::Hello(hello)) = &mut up.message {
            hello.marks = vec![ChainMark {
                position: Some(encode_position(position)),
                chain_hash: Bytes::copy_from_slice(hash.as_bytes()),
            }];
        }
        up
    };

    let cases = [
        ("no hello first", ack(at(1), wrong), RefusedKind::Protocol),
        ("an empty message", SubscribeUp { message: None }, RefusedKind::Protocol),
        ("another cluster", change(|hello| hello.cluster = Bytes::from_static(&[1; 16])), RefusedKind::WrongCluster),
        ("another node than the connection's", named_hello(99, None), RefusedKind::NotRegistered),
        ("another chain", change(|hello| hello.chain = 3), RefusedKind::UnknownChain),
        ("an old binary", change(|hello| hello.feature_level = 0), RefusedKind::FeatureLevel),
        (
            "a hash cut off",
            change(|hello| {
                hello.position = Some(encode_position(at(1)));
                hello.chain_hash = Bytes::from_static(b"x");
            }),
            RefusedKind::Protocol,
        ),
        ("too many marks", change(|hello| hello.marks = vec![ChainMark::default(); 9]), RefusedKind::Protocol),
        ("another history below, and nothing held", marked(None, at(4), wrong), RefusedKind::Fork),
        ("another history below, and ahead", marked(Some((at(50), wrong)), at(4), wrong), RefusedKind::Fork),
        ("a newer generation passed, and nothing held", marked(None, other_generation, wrong), RefusedKind::Generation),
        ("ahead", hello(Some((at(50), wrong))), RefusedKind::Behind),
        ("a fork at the tip", hello(Some((at(10), wrong))), RefusedKind::Fork),
        ("a fork below", hello(Some((at(4), wrong))), RefusedKind::Fork),
        ("a newer generation", hello(Some((other_generation, hash(3)))), RefusedKind::Generation),
    ];

    for (case, up, kind) in cases {
        let (mut link, serving) = served(&cluster.publisher, EDGE, 4);
        link.sender.send(up).await.unwrap();
        assert_eq!(rejection(&mut link).await, kind, "{case}");
        assert!(matches!(serving.await.unwrap(), ServeEnd::Rejected { .. }), "{case}");
        assert_eq!(cluster.publisher.subscribers(), 0, "{case}");
    }
}

/// An edge in a newer generation can mean that a restore has replaced this control plane. But a control node that has
/// just started may simply not have caught up, so it reports that it is behind.
#[tokio::test]
async fn starting_node_treats_newer_generation_as_lag() {
    let mut cluster = TestCluster::new();
    cluster.write(9);
    let newer = Some((Position::new(types::Generation::new(4), types::Revision::new(3)), Hash::ZERO));

    for kind in [RefusedKind::Behind, RefusedKind::Generation] {
        let (mut link, _) = served(&cluster.publisher, EDGE, 4);
        link.sender.send(hello(newer)).await.unwrap();
        assert_eq!(rejection(&mut link).await, kind);
        cluster.tick();
    }
}

#[tokio::test]
async fn revoked_duplicate_or_lying_subscriber_is_disconnected() {
    let mut cluster = TestCluster::new();
    cluster.write(3);
    let held = Some((at(2), cluster.history[2].chain_hash()));

    let (mut old, _) = served(&cluster.publisher, EDGE, 8);
    old.sender.send(hello(held)).await.unwrap();
    settle().await;
    let (mut new, serving) = served(&cluster.publisher, EDGE, 8);
    new.sender.send(hello(held)).await.unwrap();
    assert_eq!(rejection(&mut old).await, RefusedKind::Duplicate, "the newer stream counts");

    let (mut lying, _) = served(&cluster.publisher, NodeId::new(31), 8);
    lying.sender.send(named_hello(31, held)).await.unwrap();
    lying.sender.send(ack(at(400), Hash::ZERO)).await.unwrap();
    assert_eq!(rejection(&mut lying).await, RefusedKind::Protocol, "it acknowledges what was never sent");

    let (mut forked, _) = served(&cluster.publisher, NodeId::new(32), 8);
    forked.sender.send(named_hello(32, held)).await.unwrap();
    forked.sender.send(ack(at(3), Hash::from_bytes([1; 32]))).await.unwrap();
    assert_eq!(rejection(&mut forked).await, RefusedKind::Fork);

    let key = TypedKey::Node { node: EDGE }.encode();
    let mut record = cluster.propagated().node(EDGE).unwrap().unwrap();
    record.revoked = Some(UnixMillis::new(1));
    cluster.commit(vec![Change { key, value: Some(record.encode()) }]);
    assert_eq!(rejection(&mut new).await, RefusedKind::Revoked);
    assert!(matches!(serving.await.unwrap(), ServeEnd::Rejected { kind: RefusedKind::Revoked, .. }));

    let (mut again, _) = served(&cluster.publisher, EDGE, 8);
    again.sender.send(hello(held)).await.unwrap();
    assert_eq!(rejection(&mut again).await, RefusedKind::Revoked, "and it does not come in again");
}

#[tokio::test]
async fn silent_or_stalled_subscriber_times_out() {
    let mut cluster = TestCluster::new();
    cluster.write(3);
    let (mut silent, _) = served(&cluster.publisher, EDGE, 8);
    settle().await;
    cluster.clock.advance(Duration::from_secs(11));
    assert_eq!(rejection(&mut silent).await, RefusedKind::TooSlow);

    let (mut full, serving) = served(&cluster.publisher, EDGE, 1);
    full.sender.send(hello(None)).await.unwrap();
    settle().await;
    cluster.clock.advance(Duration::from_secs(61));
    settle().await;
    assert!(serving.is_finished(), "sending a rejection would block for as long again");
    assert!(matches!(serving.await.unwrap(), ServeEnd::Rejected { kind: RefusedKind::TooSlow, .. }));
}

#[tokio::test]
async fn subscriber_over_limit_is_rejected_until_another_disconnects() {
    let mut small = options();
    small.subscribers_max = 1;
    let cluster = TestCluster::with(small);
    let (mut first, serving) = served(&cluster.publisher, EDGE, 8);
    first.sender.send(hello(None)).await.unwrap();
    settle().await;

    let (mut second, _) = served(&cluster.publisher, NodeId::new(40), 8);
    assert_eq!(rejection(&mut second).await, RefusedKind::Busy);

    drop(first);
    assert!(matches!(serving.await.unwrap(), ServeEnd::Closed(_)));
    let (mut third, _) = served(&cluster.publisher, NodeId::new(40), 8);
    third.sender.send(named_hello(40, None)).await.unwrap();
    assert!(matches!(third.receiver.recv().await.unwrap().message, Some(Message::Welcome(_))));
}

/// Holds offloaded jobs until the test runs them.
#[derive(Default)]
struct DeferredOffload(Mutex<Vec<Box<dyn FnOnce() + Send>>>);

impl Offload for DeferredOffload {
    fn run(&self, work: Box<dyn FnOnce() + Send>) {
        self.0.lock().unwrap().push(work);
    }
}

#[tokio::test]
async fn subscribers_waiting_for_snapshot_share_one_thread() {
    let mut cluster = TestCluster::new();
    cluster.write(60);
    let offload = Arc::new(DeferredOffload::default());
    let parts = PublisherParts {
        clock: cluster.clock.clone(),
        offload: offload.clone(),
        handover: Arc::new(NoHandover),
        acks: Acks::new(AcksOptions::default(), cluster.clock.clone()),
    };
    let publisher = Publisher::new(options(), signing_key(), parts, &cluster.state);

    let mut links = Vec::new();
    for node in 20..25 {
        let (mut link, serving) = served(&publisher, NodeId::new(node), 64);
        link.sender.send(named_hello(node, None)).await.unwrap();
        links.push((link, serving));
    }

    for _ in &links {
        settle().await;
        let work = std::mem::take(&mut *offload.0.lock().unwrap());
        assert_eq!(work.len(), 1);
        for job in work {
            job();
        }
    }
}

#[tokio::test]
async fn snapshot_resumes_on_new_stream_at_missing_chunk() {
    let mut cluster = TestCluster::new();
    cluster.write(60);
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();

    // Disconnect after two chunks.
    let (mut link, serving) = served(&cluster.publisher, EDGE, 1);
    link.sender.send(hello(None)).await.unwrap();
    while core.resume().is_none_or(|resume| resume.next_chunk < 2) {
        core.handle(vec![link.receiver.recv().await.unwrap()]).unwrap();
    }
    drop(link);
    serving.await.unwrap();
    core.forget_stream();
    cluster.write(2);

    let resume = core.resume().unwrap();
    let (mut link, _serving) = served(&cluster.publisher, EDGE, 4);
    let mut up = hello(None);
    if let Some(Up::Hello(hello)) = &mut up.message {
        hello.resume = Some(SnapshotResume { ..resume });
    }
    link.sender.send(up).await.unwrap();

    let mut begins = Vec::new();
    while core.published() < Some(cluster.position()) {
        let message = tokio::time::timeout(Duration::from_secs(20), link.receiver.recv()).await.unwrap().unwrap();
        if let Some(Message::SnapshotBegin(begin)) = &message.message {
            begins.push(begin.first_chunk);
        }
        core.handle(vec![message]).unwrap();
    }
    assert_eq!(begins, [2]);
}

#[tokio::test]
async fn cached_delta_does_not_prevent_resuming_full_snapshot() {
    let mut cluster = TestCluster::new();
    cluster.write(60);
    let before = Some((cluster.position(), cluster.propagated().chain_hash()));
    let (mut first, serving) = served(&cluster.publisher, NodeId::new(20), 64);
    first.sender.send(named_hello(20, None)).await.unwrap();
    settle().await;
    drop(first);
    serving.await.unwrap();

    for _ in 0..40 {
        cluster.commit(vec![put(1, "again and again")]);
    }

    // Disconnect after two chunks of a full snapshot.
    let mut core = Edge::new(&cluster.clock).open();
    let (mut link, serving) = served(&cluster.publisher, EDGE, 1);
    link.sender.send(hello(None)).await.unwrap();
    while core.resume().is_none_or(|resume| resume.next_chunk < 2) {
        core.handle(vec![link.receiver.recv().await.unwrap()]).unwrap();
    }
    drop(link);
    serving.await.unwrap();
    core.forget_stream();

    // This subscriber has the state of the first snapshot, so it gets only the differences.
    let (mut other, _other) = served(&cluster.publisher, NodeId::new(21), 64);
    other.sender.send(named_hello(21, before)).await.unwrap();
    settle().await;

    let (mut link, _serving) = served(&cluster.publisher, EDGE, 4);
    let mut up = hello(None);
    if let Some(Up::Hello(hello)) = &mut up.message {
        hello.resume = core.resume();
    }
    link.sender.send(up).await.unwrap();
    while core.published() < Some(cluster.position()) {
        core.handle(vec![link.receiver.recv().await.unwrap()]).unwrap();
    }
}

#[tokio::test]
async fn node_with_skewed_clock_signs_no_checkpoint() {
    let mut cluster = TestCluster::new();
    let (mut link, _serving) = served(&cluster.publisher, EDGE, 8);
    link.sender.send(hello(None)).await.unwrap();
    settle().await;

    use seams::Clock;
    let now = cluster.clock.wall().get();
    for far in [now - 1001, now + 1001] {
        cluster.publisher.ticked(&cluster.state, UnixMillis::new(far));
    }
    cluster.write(1);
    settle().await;
    cluster.publisher.ticked(&cluster.state, UnixMillis::new(now - 999));

    let mut checkpoints = Vec::new();
    let mut core = Edge::new(&cluster.clock).open();
    while checkpoints.is_empty() {
        let message = link.receiver.recv().await.unwrap();
        if let Some(Message::Checkpoint(_)) = &message.message {
            checkpoints.push(message.clone());
        }
        core.handle(vec![message]).unwrap();
    }
    assert_eq!(core.checkpoint_time(), Some(UnixMillis::new(now - 999)));
}

/// Gives every node an envelope whose epoch depends on the state's position.
struct ByPosition;

impl Handover for ByPosition {
    fn envelopes(&self, state: &State, node: NodeId) -> Result<Vec<Envelope>, state::RecordError> {
        let epoch = state.position().revision.get() as u32 / 100;
        Ok(vec![Envelope { domain: node.to_string(), epoch, envelope: Bytes::from_static(b"sealed") }])
    }
}

#[tokio::test]
pub(crate) async fn receipt_requires_acknowledgement() {
    let mut cluster = TestCluster::new();
    cluster.write(3);
    let (mut link, _serving) = served(&cluster.publisher, EDGE, 64);
    link.sender.send(hello(None)).await.unwrap();
    while !matches!(
        link.receiver.recv().await.unwrap().message,
        Some(Message::Batch(batch)) if !batch.seal_encoded.is_empty()
    ) {}
    settle().await;

    let durable = || cluster.publisher.acks().rows()[0].durable;
    assert_eq!(durable(), None, "all of it is there, and nothing is known to be durable");

    link.sender.send(ack(at(2), cluster.history[2].chain_hash())).await.unwrap();
    settle().await;
    assert_eq!(durable(), Some(at(2)));
}

#[tokio::test]
async fn envelopes_are_sent_on_subscribe_and_on_change() {
    let mut cluster = TestCluster::new();
    cluster.restart_with_handover(Arc::new(ByPosition));
    let (mut link, _serving) = served(&cluster.publisher, EDGE, 64);
    link.sender.send(hello(Some((at(1), cluster.history[1].chain_hash())))).await.unwrap();

    let mut epochs = Vec::new();
    settle().await;
    cluster.tick();
    settle().await;
    for _ in 0..10 {
        cluster.commit_run((0..10).map(|number| vec![put(number, "x")]).collect());
        settle().await;
    }

    let record = cluster.propagated().node(EDGE).unwrap().unwrap();
    cluster.commit(vec![Change { key: TypedKey::Node { node: EDGE }.encode(), value: Some(record.encode()) }]);
    settle().await;

    while let Some(Ok(message)) = link.receiver.recv().now_or_never() {
        if let Some(Message::Envelopes(envelopes)) = message.message {
            epochs.extend(envelopes.envelopes.into_iter().map(|envelope| (envelope.domain, envelope.epoch)));
        }
    }
    assert_eq!(epochs, [("7".to_string(), 0), ("7".to_string(), 1)]);
}

#[tokio::test]
async fn second_snapshot_for_slow_subscriber_is_delta() {
    let mut cluster = TestCluster::new();
    cluster.write(60);
    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    let (mut link, _serving) = served(&cluster.publisher, EDGE, 1);
    link.sender.send(hello(None)).await.unwrap();
    settle().await;

    // While the first snapshot is in flight, write more change sets than the publisher buffers.
    for _ in 0..40 {
        cluster.commit(vec![put(1, "again and again")]);
    }

    let mut sizes = Vec::new();
    while core.published() < Some(cluster.position()) {
        let message = tokio::time::timeout(Duration::from_secs(20), link.receiver.recv()).await.unwrap().unwrap();
        if let Some(Message::SnapshotBegin(begin)) = &message.message {
            sizes.push(begin.chunks);
        }
        core.handle(vec![message]).unwrap();
    }
    assert!(sizes.len() == 2 && sizes[0] > 1 && sizes[1] == 1, "{sizes:?}");
}

#[tokio::test]
async fn checkpoints_are_sent_under_continuous_writes() {
    let mut cluster = TestCluster::new();
    cluster.tick();
    for _ in 0..14 {
        cluster.commit(vec![put(1, vec![7; 1500])]);
    }

    let (mut link, _serving) = served(&cluster.publisher, EDGE, 64);
    link.sender.send(hello(None)).await.unwrap();
    settle().await;

    let mut order = Vec::new();
    while let Some(Ok(message)) = link.receiver.recv().now_or_never() {
        match message.message {
            Some(Message::Batch(_)) => order.push('b'),
            Some(Message::Checkpoint(_)) => order.push('c'),
            _ => {}
        }
    }
    assert!(order.len() > 3 && order[..2] == ['b', 'c'] && order[2..].iter().all(|one| *one == 'b'), "{order:?}");
}

#[tokio::test]
async fn revocation_stops_snapshot_in_progress() {
    let mut cluster = TestCluster::new();
    cluster.write(60);
    let (mut slow, serving) = served(&cluster.publisher, EDGE, 1);
    slow.sender.send(hello(None)).await.unwrap();
    settle().await;

    revoke(&mut cluster, EDGE);
    let mut chunks = 0;
    let kind = loop {
        match slow.receiver.recv().await.unwrap().message {
            Some(Message::SnapshotChunk(_)) => chunks += 1,
            Some(Message::Refused(rejected)) => break rejected.kind(),
            _ => {}
        }
    };

    assert_eq!((kind, chunks), (RefusedKind::Revoked, 0));
    assert!(matches!(serving.await.unwrap(), ServeEnd::Rejected { kind: RefusedKind::Revoked, .. }));
}

#[tokio::test]
async fn revoked_publisher_rejects_subscribers() {
    let mut cluster = TestCluster::new();
    cluster.write(3);
    revoke(&mut cluster, crate::harness::CONTROL);
    let (mut link, _serving) = served(&cluster.publisher, EDGE, 8);
    link.sender.send(hello(None)).await.unwrap();
    assert_eq!(rejection(&mut link).await, RefusedKind::Unavailable, "an edge would reject its signatures");
}

#[tokio::test]
pub(crate) async fn receipts_ignore_unverified_or_unpublished_positions() {
    let mut cluster = TestCluster::new();
    cluster.write(9);
    let own = cluster.history[4].chain_hash();

    let held_back = |hash: Hash| {
        let mut up = hello(Some((at(4), hash)));
        if let Some(Up::Hello(hello)) = &mut up.message {
            hello.held_back = true;
        }
        up
    };
    let forked = hello(Some((at(4), Hash::from_bytes([5; 32]))));
    let ahead = hello(Some((at(50), own)));

    for (case, up, durable) in [
        ("a fork", forked, None),
        ("ahead", ahead, None),
        ("held back", held_back(own), None),
        ("ours", hello(Some((at(4), own))), Some(at(4))),
    ] {
        let (mut link, _serving) = served(&cluster.publisher, EDGE, 64);
        link.sender.send(up).await.unwrap();
        settle().await;
        assert_eq!(cluster.publisher.acks().rows()[0].durable, durable, "{case}");
    }
}

pub(crate) fn revoke(cluster: &mut TestCluster, node: NodeId) {
    let key = TypedKey::Node { node }.encode();
    let mut record = cluster.propagated().node(node).unwrap().unwrap();
    record.revoked = Some(UnixMillis::new(1));
    cluster.commit(vec![Change { key, value: Some(record.encode()) }]);
}
