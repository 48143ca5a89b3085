//! Tests relays between a publisher and its subscribers, over in-memory streams. The test advances the clock.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use feed::{Handoff, Handover, Inline, KeyReceiver, PublisherOptions, Relay, RelayOptions, RelayParts, Source};
use futures::FutureExt;
use seams::Link;
use state::{
    Change, State, TypedKey,
    record::{KekEpochRecord, KekState, NodeRecord, NodeRole},
};
use types::{KekEpoch, KeyDomain, NodeId, UnixMillis};
use wire::internal::{
    Envelope, Hello, KeyEpoch, KeysWanted, Queued, RefusedKind, SubscribeDown, SubscribeUp, subscribe_down::Message,
    subscribe_up,
};

use crate::{
    following::{Running, start, start_relaying},
    harness::{
        CLUSTER, CONTROL, EDGE, Edge, TestCluster, control_node, line, options, put, recovery_key, served, settle,
    },
    serving::revoke,
    tables::Paused,
};

const UPPER: NodeId = NodeId::new(20);
const LOWER: NodeId = NodeId::new(21);

type Stream = Link<SubscribeUp, SubscribeDown>;

/// Gives every node an envelope that contains its id.
struct NamedEnvelopes;

impl Handover for NamedEnvelopes {
    fn envelopes(&self, _state: &State, node: NodeId) -> Result<Vec<Envelope>, state::RecordError> {
        Ok(vec![Envelope { domain: "global".into(), epoch: 1, envelope: node.to_string().into() }])
    }
}

fn register(cluster: &mut TestCluster, node: NodeId, role: NodeRole) {
    let record = NodeRecord { role, ..control_node(node) };
    cluster.commit(vec![Change { key: TypedKey::Node { node }.encode(), value: Some(record.encode()) }]);
}

fn cluster_with_relays() -> TestCluster {
    let mut cluster = TestCluster::new();
    cluster.restart_with_handover(Arc::new(NamedEnvelopes));
    register(&mut cluster, UPPER, NodeRole::Relay);
    register(&mut cluster, LOWER, NodeRole::Relay);
    cluster
}

struct RunningRelay {
    node: NodeId,
    relay: Arc<Relay>,
    running: Running,
}

impl RunningRelay {
    /// Starts a relay with a stream from `upstream`, if there is one.
    async fn start(cluster: &TestCluster, machine: &Edge, node: NodeId, upstream: Option<Source>) -> Self {
        let options = RelayOptions { stream: PublisherOptions { node, ..options() }, dir: "edge".into() };
        let parts = RelayParts {
            clock: cluster.clock.clone(),
            offload: Arc::new(Inline),
            disk: Arc::new(machine.disk.clone()),
        };
        let relay = Relay::open(options, parts);

        let running = start_relaying(cluster, machine.open(), node, &relay);
        if let Some(upstream) = upstream {
            running.dialer.add(served(&upstream, node, 64).0);
        }
        settle().await;
        Self { node, relay, running }
    }

    async fn below(cluster: &TestCluster, node: NodeId, upstream: impl Into<Source>) -> Self {
        Self::start(cluster, &Edge::new(&cluster.clock), node, Some(upstream.into())).await
    }

    /// Starts a relay that has a replica, but no upstream.
    async fn offline(cluster: &TestCluster, node: NodeId) -> Self {
        let machine = Edge::new(&cluster.clock);
        Self::start(cluster, &machine, node, Some(cluster.publisher.clone().into())).await.running.shutdown().await;
        Self::start(cluster, &machine, node, None).await
    }
}

async fn subscribe(source: &(impl Clone + Into<Source>), node: NodeId, capacity: usize, hello: Hello) -> Stream {
    let (mut link, _) = served(source, node, capacity);
    let hello =
        Hello { cluster: Bytes::copy_from_slice(CLUSTER.as_bytes()), node: node.get(), feature_level: 1, ..hello };
    link.sender.send(SubscribeUp { message: Some(subscribe_up::Message::Hello(hello)) }).await.unwrap();
    settle().await;
    link
}

fn at_head(cluster: &TestCluster) -> Hello {
    let chain_hash = Bytes::copy_from_slice(cluster.propagated().chain_hash().as_bytes());
    Hello { position: Some(cluster.position().into()), chain_hash, ..Hello::default() }
}

/// Returns all messages that arrive without advancing the clock.
async fn drain(link: &mut Stream) -> Vec<Message> {
    let mut messages = Vec::new();
    loop {
        settle().await;
        let before = messages.len();
        while let Some(Ok(message)) = link.receiver.recv().now_or_never() {
            messages.extend(message.message);
        }
        if messages.len() == before {
            return messages;
        }
    }
}

fn wrap(messages: Vec<Message>) -> Vec<SubscribeDown> {
    messages.into_iter().map(crate::harness::down).collect()
}

/// Advances the clock in small steps.
async fn advance(cluster: &TestCluster, millis: u64) {
    for _ in 0..millis / 100 {
        cluster.clock.advance(Duration::from_millis(100));
        settle().await;
    }
}

fn has_envelope_for(messages: &[Message], node: NodeId) -> bool {
    let name = node.to_string();
    messages.iter().any(
        |message| matches!(message, Message::Envelopes(sent) if sent.envelopes.iter().any(|one| one.envelope == name)),
    )
}

#[tokio::test]
async fn chained_relays_forward_identical_bytes_and_envelopes() {
    let mut cluster = cluster_with_relays();
    let upper = RunningRelay::below(&cluster, UPPER, cluster.publisher.clone()).await;
    let lower = RunningRelay::below(&cluster, LOWER, upper.relay.clone()).await;
    assert_eq!(lower.relay.path(), [CONTROL, UPPER, LOWER]);

    let mut direct = subscribe(&cluster.publisher, NodeId::new(8), 64, at_head(&cluster)).await;
    let mut deep = subscribe(&lower.relay, EDGE, 64, at_head(&cluster)).await;
    drain(&mut direct).await;
    assert!(has_envelope_for(&drain(&mut deep).await, EDGE));

    cluster.write(1);
    cluster.tick();
    let sent = drain(&mut direct).await;
    assert!(matches!(sent[..], [Message::Batch(_), Message::Checkpoint(_)]), "{sent:?}");
    assert_eq!(drain(&mut deep).await, sent);
}

#[tokio::test]
async fn relay_plans_a_snapshot_again_when_its_disk_hangs() {
    let cluster = cluster_with_relays();
    let machine = Edge::new(&cluster.clock);
    RunningRelay::start(&cluster, &machine, UPPER, Some(cluster.publisher.clone().into()))
        .await
        .running
        .shutdown()
        .await;

    let offload = Arc::new(Paused::default());
    let parts =
        RelayParts { clock: cluster.clock.clone(), offload: offload.clone(), disk: Arc::new(machine.disk.clone()) };
    let relay =
        Relay::open(RelayOptions { stream: PublisherOptions { node: UPPER, ..options() }, dir: "edge".into() }, parts);
    let handoff = Handoff::new(cluster.clock.clone());
    let mut core = machine.open();
    core.attach_handoff(handoff.clone());
    let _running = start_relaying(&cluster, core, UPPER, &relay);
    let has_snapshot = |sent: Vec<Message>| sent.iter().any(|message| matches!(message, Message::SnapshotBegin(_)));

    let mut link = subscribe(&relay, EDGE, 64, Hello::default()).await;
    advance(&cluster, 3000).await;
    let _hung = offload.take();
    assert!(!has_snapshot(drain(&mut link).await));

    machine.open_standby(handoff).feed_relay(relay.clone());
    settle().await;
    offload.finish();
    assert!(has_snapshot(drain(&mut link).await));
}

#[tokio::test]
async fn relay_serves_snapshot_and_envelopes_after_offline_restart() {
    let mut cluster = cluster_with_relays();
    cluster.write(30);
    let machine = Edge::new(&cluster.clock);
    let first = RunningRelay::start(&cluster, &machine, UPPER, Some(cluster.publisher.clone().into())).await;
    drop(subscribe(&first.relay, EDGE, 64, at_head(&cluster)).await);
    cluster.tick();
    settle().await;
    first.running.shutdown().await;

    let offline = RunningRelay::start(&cluster, &machine, UPPER, None).await;
    let messages = drain(&mut subscribe(&offline.relay, EDGE, 64, Hello::default()).await).await;
    assert!(has_envelope_for(&messages, EDGE));

    let mut core = Edge::new(&cluster.clock).open();
    core.handle(wrap(messages)).unwrap();
    assert_eq!(core.published(), Some(cluster.position()));
    assert!(core.checkpoint_time().is_some());
}

#[tokio::test]
async fn relay_rejects_subscriber_whose_envelope_it_lacks() {
    let mut cluster = cluster_with_relays();
    let held = at_head(&cluster);

    let domain = KeyDomain::global();
    let epoch = KekEpoch::new(1);
    let record = KekEpochRecord {
        domain: domain.clone(),
        n: epoch,
        commitment: [0; 32],
        state: KekState::Active,
        created: UnixMillis::new(1),
    };
    cluster.commit(vec![Change { key: TypedKey::KekEpoch { domain, epoch }.encode(), value: Some(record.encode()) }]);

    let RunningRelay { relay, running, .. } = RunningRelay::below(&cluster, UPPER, cluster.publisher.clone()).await;
    running.shutdown().await;

    let messages = drain(&mut subscribe(&relay, EDGE, 64, held.clone()).await).await;
    assert!(matches!(messages[..], [Message::Welcome(_), Message::Refused(_)]), "{messages:?}");

    let holds = vec![KeyEpoch { domain: "global".into(), epoch: 1 }];
    let messages = drain(&mut subscribe(&relay, EDGE, 64, Hello { holds, ..held }).await).await;
    assert!(!messages.iter().any(|message| matches!(message, Message::Refused(_))), "{messages:?}");
}

#[tokio::test]
async fn relay_forwards_new_signers_and_generation() {
    let mut cluster = cluster_with_relays();
    cluster.set_recovery_key(&recovery_key());
    let relay = RunningRelay::below(&cluster, UPPER, cluster.publisher.clone()).await;
    let mut edge = start(&cluster, Edge::new(&cluster.clock).open(), EDGE);
    edge.dialer.add(served(&relay.relay, EDGE, 64).0);
    settle().await;

    cluster.adopt(&[CONTROL, NodeId::new(2)], &[CONTROL]);
    cluster.write(2);
    edge.wait_until("the new signers", |status| status.published == Some(cluster.position())).await;

    // The old control node loses its state and closes the stream, so the relay dials the restored node.
    let old = cluster.publisher.clone();
    let revision = cluster.position().revision.get();
    cluster.recover(revision - 1, 1000, NodeId::new(3), &recovery_key());
    relay.running.dialer.add(served(&cluster.publisher, UPPER, 64).0);
    old.replaced(&State::empty());
    advance(&cluster, 500).await;

    let status = edge.wait_until("the new generation", |status| status.published == Some(cluster.position())).await;
    assert_eq!(status.faults, 0);
}

#[tokio::test]
async fn revoked_subscriber_receives_only_its_signed_revocation() {
    let mut cluster = cluster_with_relays();
    let upper = RunningRelay::below(&cluster, UPPER, cluster.publisher.clone()).await;
    let lower = RunningRelay::below(&cluster, LOWER, upper.relay.clone()).await;
    let mut core = Edge::new(&cluster.clock).open();
    let mut link = subscribe(&lower.relay, EDGE, 64, Hello::default()).await;
    core.handle(wrap(drain(&mut link).await)).unwrap();
    let held = at_head(&cluster);

    let mut expect_proof = |mut messages: Vec<Message>| {
        let rejection = messages.split_off(messages.len() - 1);
        assert!(
            !messages.iter().any(|message| matches!(message, Message::Batch(_) | Message::SnapshotBegin(_))),
            "{messages:?}"
        );
        assert!(matches!(core.handle(wrap(rejection)), Err(feed::FeedError::Revoked { node: EDGE, .. })));
    };

    revoke(&mut cluster, EDGE);
    cluster.write(1);
    expect_proof(drain(&mut link).await);

    cluster.commit(vec![Change { key: TypedKey::Node { node: EDGE }.encode(), value: None }]);
    settle().await;
    expect_proof(drain(&mut subscribe(&upper.relay, EDGE, 64, held).await).await);
}

#[tokio::test]
async fn relay_waits_for_registration_of_new_subscriber() {
    let mut cluster = cluster_with_relays();
    let relay = RunningRelay::below(&cluster, UPPER, cluster.publisher.clone()).await;
    let newcomer = NodeId::new(30);
    let unregistered = NodeId::new(31);
    let mut early = subscribe(&relay.relay, newcomer, 64, Hello::default()).await;
    let mut unknown = subscribe(&relay.relay, unregistered, 64, Hello::default()).await;
    assert!(drain(&mut early).await.is_empty());

    register(&mut cluster, newcomer, NodeRole::Edge);
    assert!(has_envelope_for(&drain(&mut early).await, newcomer));

    advance(&cluster, 2100).await;
    let rejected = drain(&mut unknown).await;
    assert!(matches!(&rejected[..], [Message::Refused(rejected)] if rejected.retry_after_ms == 0), "{rejected:?}");
}

#[tokio::test]
async fn relay_receives_envelopes_only_for_edges() {
    let cluster = cluster_with_relays();
    let below = KeysWanted { added: vec![CONTROL.get(), EDGE.get(), 999], dropped: Vec::new() };
    let messages =
        drain(&mut subscribe(&cluster.publisher, UPPER, 64, Hello { below: Some(below), ..at_head(&cluster) }).await)
            .await;

    let responses = messages
        .iter()
        .filter_map(|message| if let Message::KeysBelow(below) = message { Some(&below.nodes) } else { None });
    assert_eq!(responses.flatten().map(|keys| keys.node).collect::<Vec<_>>(), [EDGE.get()]);
}

#[tokio::test]
async fn relays_dialling_each_other_form_no_loop() {
    let cluster = cluster_with_relays();
    let relays = [RunningRelay::offline(&cluster, UPPER).await, RunningRelay::offline(&cluster, LOWER).await];
    for _ in 0..3 {
        for (caller, called) in [(&relays[0], &relays[1]), (&relays[1], &relays[0])] {
            caller.running.dialer.add(served(&called.relay, caller.node, 64).0);
        }
    }

    for _ in 0..20 {
        advance(&cluster, 100).await;
        assert!(
            relays.iter().map(|relay| relay.relay.path().len()).sum::<usize>() <= 3,
            "at most one follows the other"
        );
    }
}

#[tokio::test]
async fn three_relays_detect_their_replication_loop() {
    let mut cluster = cluster_with_relays();
    let third = NodeId::new(22);
    register(&mut cluster, third, NodeRole::Relay);
    let relays = [
        RunningRelay::offline(&cluster, UPPER).await,
        RunningRelay::offline(&cluster, LOWER).await,
        RunningRelay::offline(&cluster, third).await,
    ];

    let mut links = Vec::new();
    for (caller, called) in relays.iter().zip(relays.iter().cycle().skip(1)) {
        let (link, follower) = line(64);
        caller.running.dialer.add(link);
        links.push((follower, served(&called.relay, caller.node, 64).0));
    }

    advance(&cluster, 500).await;
    for (follower, server) in &mut links {
        server.sender.send(follower.receiver.try_recv().unwrap()).await.unwrap();
    }

    // Forward messages by hand, one hop per round, so that all three relays accept a subscriber before any of them can
    // detect the loop.
    for path_length in [2, 1] {
        let mut in_flight = Vec::new();
        for (_, server) in &mut links {
            in_flight.push(drain(server).await);
        }
        assert!(
            !in_flight.iter().flatten().any(|message| matches!(message, Message::Batch(_) | Message::SnapshotBegin(_)))
        );

        for ((follower, _), messages) in links.iter().zip(in_flight) {
            for message in wrap(messages) {
                follower.sender.try_send(message).unwrap();
            }
        }
        settle().await;
        assert_eq!(relays.each_ref().map(|relay| relay.relay.path().len()), [path_length; 3]);
    }
}

#[tokio::test]
async fn relay_waits_briefly_when_subscriber_is_ahead() {
    let mut cluster = cluster_with_relays();
    let lagging = cluster.lagging(cluster.position().revision.get());
    let relay = RunningRelay::below(&cluster, UPPER, lagging.clone()).await;

    cluster.write(1);
    let mut ahead = subscribe(&relay.relay, EDGE, 64, at_head(&cluster)).await;
    cluster.catch_up(&lagging);
    assert!(matches!(drain(&mut ahead).await[..], [Message::Welcome(_)]));

    cluster.write(1);
    let mut ahead = subscribe(&relay.relay, LOWER, 64, at_head(&cluster)).await;
    advance(&cluster, 600).await;
    assert!(matches!(
        &drain(&mut ahead).await[..],
        [.., Message::Refused(rejected)] if rejected.kind() == RefusedKind::Behind
    ));
}

#[tokio::test]
async fn stalled_subscriber_does_not_block_snapshot_queue() {
    let mut cluster = TestCluster::with(PublisherOptions { turns_max: 1, ..options() });
    cluster.write(60);
    let queueing = || Hello { queues: true, ..Hello::default() };
    let _stalled = subscribe(&cluster.publisher, NodeId::new(30), 1, queueing()).await;
    let mut first = subscribe(&cluster.publisher, NodeId::new(31), 3, queueing()).await;
    let mut second = subscribe(&cluster.publisher, NodeId::new(32), 64, queueing()).await;

    let mut core = Edge::new(&cluster.clock).open();
    assert!(core.handle(wrap(drain(&mut second).await)).unwrap().queued);
    assert_eq!(core.progress(), Some(feed::SnapshotProgress::Queued { place: 2 }));

    advance(&cluster, 1700).await;
    core.handle(wrap(drain(&mut second).await)).unwrap();
    assert_eq!(core.progress(), Some(feed::SnapshotProgress::Queued { place: 1 }), "it is the turn of the first");

    assert!(matches!(drain(&mut first).await.last(), Some(Message::SnapshotEnd(_))));
    core.handle(wrap(drain(&mut second).await)).unwrap();
    assert_eq!((core.published(), core.progress()), (Some(cluster.position()), None));
}

#[tokio::test]
async fn changes_are_batched_only_under_load() {
    let mut cluster = TestCluster::with(PublisherOptions { pause_max: Duration::from_millis(5), ..options() });
    let mut link = subscribe(&cluster.publisher, EDGE, 64, at_head(&cluster)).await;
    let mut sizes = async || -> Vec<usize> {
        let size =
            |message| if let Message::Batch(batch) = message { Some(batch.change_sets_encoded.len()) } else { None };
        drain(&mut link).await.into_iter().filter_map(size).collect()
    };

    cluster.clock.advance(Duration::from_millis(5));
    cluster.write(1);
    assert_eq!(sizes().await, [1]);

    cluster.write(3);
    assert_eq!(sizes().await, [0; 0]);
    cluster.clock.advance(Duration::from_millis(5));
    assert_eq!(sizes().await, [3]);
}

#[tokio::test]
async fn large_state_is_signed_on_first_subscription() {
    let mut cluster = TestCluster::with(PublisherOptions::new(CLUSTER, CONTROL));
    let mut behind = Edge::new(&cluster.clock);
    behind.inline_bytes_max = 100;
    let mut core = behind.open();
    let held = at_head(&cluster);
    core.handle(vec![crate::harness::batch(&cluster.sets, Some(&cluster.sign()))]).unwrap();

    cluster
        .commit_run((1..=4).map(|part| (0..2_500).map(|number| put(part * 2_500 + number, "x")).collect()).collect());
    cluster.tick();

    core.handle(wrap(drain(&mut subscribe(&cluster.publisher, EDGE, 64, held).await).await)).unwrap();
    assert_eq!(core.published(), Some(cluster.position()));
    assert!(core.checkpoint_time().is_some());

    let messages = drain(&mut subscribe(&cluster.publisher, NodeId::new(8), 64, Hello::default()).await).await;
    assert!(matches!(messages[1], Message::SnapshotBegin(_)));
}

#[test]
fn merged_batches_need_only_the_last_signature() {
    let mut cluster = TestCluster::new();
    let forged = cluster.sign_with(&crate::harness::other_key(), 1);
    cluster.write(1);

    let edge = Edge::new(&cluster.clock);
    let mut core = edge.open();
    let batches = [(&cluster.sets[..1], forged), (&cluster.sets[1..], cluster.sign())];
    core.handle(batches.iter().map(|(sets, signed)| crate::harness::batch(sets, Some(signed))).collect()).unwrap();

    core.close().unwrap();
    edge.lose_table();
    assert_eq!(edge.open().published(), Some(cluster.position()));
}

/// A key receiver that always reports missing KEKs.
struct MissingKeys;

impl KeyReceiver for MissingKeys {
    fn received(&self, _envelopes: Vec<Envelope>) {}

    fn held_epochs(&self) -> Vec<KeyEpoch> {
        Vec::new()
    }

    fn lacks_epochs(&self) -> bool {
        true
    }
}

#[test]
fn relay_that_withholds_keys_is_treated_as_unresponsive() {
    let cluster = TestCluster::new();
    let mut edge = Edge::new(&cluster.clock);
    edge.keys = Arc::new(MissingKeys);
    let mut core = edge.open();
    core.begin_stream(true);

    let queued = || crate::harness::down(Message::Queued(Queued { place: 1 }));
    assert!(core.handle(vec![queued()]).unwrap().queued);

    for messages in [vec![crate::harness::batch(&cluster.sets, Some(&cluster.sign())), queued()], vec![queued()]] {
        let handled = core.handle(messages).unwrap();
        assert!(!handled.fresh && !handled.queued);
    }
}
