//! Tests of signed reports. Messages are delivered by hand, so each test can simulate a lying relay.

use std::{collections::BTreeMap, pin::pin};

use futures::FutureExt;
use seams::sim::{ManualClock, SimEntropy};
use state::{ChainHead, TypedKey, record::NodeRecord};
use tokio::sync::watch;
use types::{FeatureLevel, Generation, NodeName, Revision, UnixMillis};
use wire::internal::{ReportMode, SubscribeDown, subscribe_down::Message as Down, subscribe_up::Message as Up};

use super::*;
use crate::{Acks, AcksOptions, Liveness, SigningKey};

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const LEVEL: FeatureLevel = FeatureLevel::new(8);
const CONTROL: NodeId = NodeId::new(1);
const RELAY: NodeId = NodeId::new(2);
const LOWER_RELAY: NodeId = NodeId::new(3);
const EDGE: NodeId = NodeId::new(4);
const HEAD: u64 = 9;

fn at(revision: u64) -> Position {
    Position::new(Generation::new(1), Revision::new(revision))
}

fn make_key(node: NodeId) -> SigningKey {
    SigningKey::generate(&SimEntropy::new(node.get()))
}

struct Fixture {
    clock: Arc<ManualClock>,
    entropy: Arc<SimEntropy>,
    state: Propagated,
}

impl Fixture {
    fn new() -> Self {
        let register = |node: NodeId| {
            let record = NodeRecord {
                name: NodeName::new(format!("node-{node}")).unwrap(),
                role: NodeRole::Edge,
                public_key: make_key(node).public().to_vec(),
                envelope_key: Vec::new(),
                labels: BTreeMap::new(),
                address: None,
                feature_level: LEVEL,
                created: UnixMillis::new(0),
                revoked: None,
            };
            (TypedKey::Node { node }.encode(), record.encode())
        };
        let state = Propagated::from_records(
            ChainHead { position: at(HEAD), ..ChainHead::default() },
            [RELAY, LOWER_RELAY, EDGE].map(register),
        );

        Self {
            clock: Arc::new(ManualClock::at(UnixMillis::new(1_000_000))),
            entropy: Arc::new(SimEntropy::new(7)),
            state,
        }
    }

    fn advance_seconds(&self, seconds: u64) {
        self.clock.advance(Duration::from_secs(seconds));
    }

    fn make_control(&self) -> Arc<Acks> {
        let acks = Acks::new(AcksOptions::default(), self.clock.clone());
        acks.accept_reports(self.entropy.clone(), is_signed_by_ed25519);
        acks
    }

    /// Opens a relay's stream at a control node. Returns the stream and the control node's first request for reports.
    fn connect_relay(&self, control: &Arc<Acks>) -> (Inbox, proto::AckWanted) {
        let inbox = Inbox::open(control, RELAY, &proto::Hello::default());
        assert_eq!(next_request(&inbox), None, "a subscriber that forwards no reports gets no requests");
        self.deliver(&inbox, proto::Reports::default()).unwrap();
        let roll_call = next_request(&inbox).unwrap();
        (inbox, roll_call)
    }

    /// Starts a process of `node` that holds a revision and follows `RELAY`.
    fn start(&self, node: NodeId, revision: u64) -> Reporter {
        let mut reporter = self.make_reporter(node);
        follow(&mut reporter, RELAY, revision);
        reporter
    }

    fn make_reporter(&self, node: NodeId) -> Reporter {
        let key = make_key(node);
        let sign = move |bytes: &[u8]| Some((0, key.sign_bytes(bytes).to_vec()));
        Reporter::new(CLUSTER, node, LEVEL, self.clock.clone(), self.entropy.clone()).signing(Arc::new(sign))
    }

    fn deliver(&self, inbox: &Inbox, reports: proto::Reports) -> Result<(), BadReports> {
        let context =
            VerifyContext { cluster: CLUSTER, state: &self.state, contradicts: &|_, hash| hash != Hash::ZERO };
        let mut receiving = pin!(inbox.receive(reports, &context));
        loop {
            if let Some(result) = receiving.as_mut().now_or_never() {
                return result;
            }
        }
    }
}

/// Begins a stream at `upstream`, and returns its hello.
fn follow(reporter: &mut Reporter, upstream: NodeId, revision: u64) -> proto::Hello {
    let chain_hash = Hash::ZERO.as_bytes().to_vec().into();
    let mut hello = proto::Hello { position: Some(at(revision).into()), chain_hash, ..Default::default() };
    reporter.begin(&mut hello);

    let mode = if upstream == CONTROL { ReportMode::Direct } else { ReportMode::Signed };
    let welcome = proto::Welcome { node: upstream.get(), report_mode: mode.into(), ..Default::default() };
    reporter.observe(&SubscribeDown { message: Some(Down::Welcome(welcome)) });
    hello
}

fn next_request(inbox: &Inbox) -> Option<proto::AckWanted> {
    inbox.take_request(|| at(1))
}

fn take_reports(reporter: &mut Reporter) -> Option<proto::Reports> {
    std::iter::from_fn(|| reporter.take_message())
        .find_map(|message| if let Up::Reports(reports) = message { Some(reports) } else { None })
}

fn respond(reporter: &mut Reporter, request: &proto::AckWanted) -> Option<proto::Reports> {
    reporter.observe(&SubscribeDown { message: Some(Down::AckWanted(request.clone())) });
    take_reports(reporter)
}

fn share_reports(from: &Acks, to: &Acks) {
    to.merge(CONTROL, &from.own_reports(0, usize::MAX).0);
}

fn held(control: &Acks) -> Option<Position> {
    control.row(EDGE)?.durable
}

#[test]
fn relayed_edge_reports_positions_only_on_demand() {
    let fixture = Fixture::new();
    let control = fixture.make_control();
    let (inbox, roll_call) = fixture.connect_relay(&control);
    let mut edge = fixture.start(EDGE, 1);
    fixture.deliver(&inbox, respond(&mut edge, &roll_call).unwrap()).unwrap();

    edge.show(at(2), Hash::ZERO);
    assert_eq!((edge.take_message(), next_request(&inbox), held(&control)), (None, None, Some(at(1))));

    let mut receipt = pin!(control.wait_live(at(3), |_| true));
    assert_eq!(receipt.as_mut().now_or_never(), None);
    assert_eq!(inbox.until_request().now_or_never(), Some(()));
    assert_eq!(respond(&mut edge, &next_request(&inbox).unwrap()), None, "it does not hold the position yet");

    control.want(at(5));
    assert_eq!(respond(&mut edge, &next_request(&inbox).unwrap()), None);

    edge.show(at(3), Hash::ZERO);
    let reports = take_reports(&mut edge).expect("a later request does not delay the response to an earlier one");
    fixture.deliver(&inbox, reports).unwrap();
    assert_eq!(receipt.now_or_never(), Some(Liveness { live: 1, of: 1 }));
    assert_eq!(control.row(EDGE).map(|row| (row.relay, row.level)), Some((Some(RELAY), LEVEL)));

    edge.show(at(5), Hash::from_bytes([7; 32]));
    fixture.deliver(&inbox, take_reports(&mut edge).unwrap()).unwrap();
    assert_eq!(held(&control), Some(at(3)), "another history counts for nothing");
}

#[test]
fn direct_edge_acknowledges_at_checkpoints_and_on_request() {
    let down = |message| SubscribeDown { message: Some(message) };
    let acknowledges = |edge: &mut Reporter, revision| {
        edge.show(at(revision), Hash::ZERO);
        edge.take_message().is_some()
    };

    let mut edge = Fixture::new().make_reporter(EDGE);
    follow(&mut edge, CONTROL, 1);
    assert_eq!(
        [2, 3].map(|revision| acknowledges(&mut edge, revision)),
        [true, true],
        "this upstream sends no requests"
    );

    edge.begin(&mut proto::Hello::default());
    edge.observe(&down(Down::Welcome(proto::Welcome { acks_on_demand: true, ..Default::default() })));
    assert_eq!([4, 5].map(|revision| acknowledges(&mut edge, revision)), [true, false]);

    edge.observe(&down(Down::Checkpoint(proto::Checkpoint::default())));
    assert_eq!([5, 6].map(|revision| acknowledges(&mut edge, revision)), [true, false]);

    edge.observe(&down(Down::AckWanted(proto::AckWanted { position: Some(at(8).into()), ..Default::default() })));
    assert!(matches!(edge.take_message(), Some(Up::Ack(ack)) if ack.position == Some(at(6).into())));
    assert_eq!([7, 8, 9].map(|revision| acknowledges(&mut edge, revision)), [true, true, false]);
}

#[test]
fn relayed_edge_reports_keeper_and_disk_failures_immediately() {
    let fixture = Fixture::new();
    let control = fixture.make_control();
    let (inbox, roll_call) = fixture.connect_relay(&control);
    let keepers = watch::Sender::new(KeeperReport::default());
    let condition = watch::Sender::new(NodeCondition::default());
    let mut edge = fixture.start(EDGE, 1).reporting(keepers.subscribe(), condition.subscribe());
    fixture.deliver(&inbox, respond(&mut edge, &roll_call).unwrap()).unwrap();

    condition.send_modify(|condition| condition.disk_free_bytes = 5);
    assert_eq!(edge.take_message(), None);

    keepers.send_modify(|report| report.problem = "no device".repeat(999));
    fixture.deliver(&inbox, take_reports(&mut edge).unwrap()).unwrap();
    assert_eq!(control.keepers(EDGE).unwrap().problem.len(), KEEPER_PROBLEM_BYTES_MAX);

    let Some(Up::Reports(last)) = edge.make_last_report(|condition| condition.cannot_store = true) else {
        panic!("no last report")
    };
    fixture.deliver(&inbox, last).unwrap();
    assert!(control.condition(EDGE).unwrap().cannot_store);
}

/// Returns true if every altered report is rejected.
fn are_altered_reports_rejected() -> bool {
    let fixture = Fixture::new();
    let changes: [fn(&mut proto::NodeReport); 5] = [
        |report| report.position = Some(at(HEAD).into()),
        |report| report.feature_level += 1,
        |report| report.keepers = Some(KeeperReport::default()),
        |report| report.upstream = LOWER_RELAY.get(),
        |report| report.node = LOWER_RELAY.get(),
    ];

    changes.into_iter().all(|change| {
        let control = fixture.make_control();
        let (inbox, roll_call) = fixture.connect_relay(&control);
        let mut reports = respond(&mut fixture.start(EDGE, 1), &roll_call).unwrap();
        let mut report = read_report(&reports.signed[0]).unwrap();
        change(&mut report);
        reports.signed[0].report_encoded = report.encode_to_vec().into();

        matches!(fixture.deliver(&inbox, reports), Err(BadReports::Forged(_))) && control.rows().is_empty()
    })
}

#[test]
fn altered_report_is_rejected() {
    assert!(are_altered_reports_rejected());
    assert!(!mutation::with(Mutation::ReportUnchecked, are_altered_reports_rejected));
}

#[test]
fn report_signed_with_unregistered_key_is_ignored() {
    let fixture = Fixture::new();
    let control = fixture.make_control();
    let (inbox, roll_call) = fixture.connect_relay(&control);
    let mut reports = respond(&mut fixture.start(EDGE, 1), &roll_call).unwrap();
    reports.signed[0].key_id = 7;
    reports.signed[0].signature = vec![0; 64].into();

    assert_eq!(fixture.deliver(&inbox, reports), Ok(()));
    assert!(control.rows().is_empty());
}

/// Simulates an edge that loses its disk. Returns true if every replay of its earlier report is ignored.
fn are_repeated_reports_ignored() -> bool {
    let fixture = Fixture::new();
    let control = fixture.make_control();
    let other = fixture.make_control();
    let (inbox, roll_call) = fixture.connect_relay(&control);
    let old = respond(&mut fixture.start(EDGE, 8), &roll_call).unwrap();
    fixture.deliver(&inbox, old.clone()).unwrap();

    fixture.advance_seconds(1);
    fixture.deliver(&inbox, respond(&mut fixture.start(EDGE, 2), &roll_call).unwrap()).unwrap();
    fixture.deliver(&inbox, old.clone()).unwrap();
    fixture.deliver(&fixture.connect_relay(&other).0, old).unwrap();

    let late = respond(&mut fixture.start(LOWER_RELAY, 8), &roll_call).unwrap();
    fixture.clock.advance(CHALLENGE_TTL);
    fixture.deliver(&inbox, late).unwrap();
    held(&control) == Some(at(2)) && other.rows().is_empty() && control.row(LOWER_RELAY).is_none()
}

#[test]
fn replayed_or_late_report_is_ignored() {
    assert!(are_repeated_reports_ignored());
    assert!(!mutation::with(Mutation::ReportRepeated, are_repeated_reports_ignored));
}

#[test]
fn control_node_limits_reports_from_relay() {
    let fixture = Fixture::new();
    let control = fixture.make_control();
    let (inbox, roll_call) = fixture.connect_relay(&control);
    let mut edge = fixture.start(EDGE, 1);

    let flood: Vec<_> = (0..100).map(|_| respond(&mut edge, &roll_call).unwrap()).collect();
    for reports in &flood {
        fixture.deliver(&inbox, reports.clone()).unwrap();
    }
    assert_eq!(control.own_reports(0, usize::MAX).1, 8, "each accepted report bumps the version");

    let too_many = proto::Reports { signed: vec![flood[0].signed[0].clone(); REPORTS_MAX + 1], ended: Vec::new() };
    assert_eq!(fixture.deliver(&inbox, too_many), Err(BadReports::TooMany));

    let rubbish = proto::SignedReport { report_encoded: vec![0xff; 9].into(), ..Default::default() };
    assert_eq!(
        fixture.deliver(&inbox, proto::Reports { signed: vec![rubbish], ended: Vec::new() }),
        Err(BadReports::Malformed)
    );
}

#[test]
fn edge_hidden_by_relay_counts_as_disconnected() {
    let fixture = Fixture::new();
    let control = fixture.make_control();
    let (inbox, roll_call) = fixture.connect_relay(&control);
    fixture.deliver(&inbox, respond(&mut fixture.start(EDGE, 1), &roll_call).unwrap()).unwrap();

    for is_connected in [true, false] {
        fixture.clock.advance(ROLL_CALL_INTERVAL);
        assert!(next_request(&inbox).unwrap().roll_call);
        assert_eq!(control.row(EDGE).unwrap().connected, is_connected);
    }

    fixture.advance_seconds(600);
    assert_eq!(control.count_live(at(2), |_| true), Liveness { live: 0, of: 1 });

    fixture.advance_seconds(1);
    assert_eq!(control.count_live(at(2), |_| true), Liveness { live: 0, of: 0 });
}

#[test]
fn reports_pass_through_two_relays() {
    let fixture = Fixture::new();
    let control = fixture.make_control();
    let make_relay = |node| {
        let acks = Acks::new(AcksOptions::default(), fixture.clock.clone());
        acks.pass_reports(is_signed_by_ed25519);
        (fixture.make_reporter(node).passing(&acks), acks)
    };

    let (mut upper, upper_acks) = make_relay(RELAY);
    let (mut lower, lower_acks) = make_relay(LOWER_RELAY);
    let mut edge = fixture.make_reporter(EDGE);
    let at_control = Inbox::open(&control, RELAY, &follow(&mut upper, CONTROL, 1));
    let at_upper = Inbox::open(&upper_acks, LOWER_RELAY, &follow(&mut lower, RELAY, 1));
    let at_lower = Inbox::open(&lower_acks, EDGE, &follow(&mut edge, LOWER_RELAY, 1));

    fixture.deliver(&at_control, take_reports(&mut upper).unwrap()).unwrap();
    assert_eq!(respond(&mut upper, &next_request(&at_control).unwrap()), None);
    fixture.deliver(&at_upper, respond(&mut lower, &next_request(&at_upper).unwrap()).unwrap()).unwrap();

    let genuine = respond(&mut edge, &next_request(&at_lower).unwrap()).unwrap();
    let mut forged = genuine.clone();
    forged.signed[0].signature = vec![0; 64].into();
    assert_eq!(
        fixture.deliver(&at_lower, forged),
        Err(BadReports::Forged(EDGE)),
        "an honest relay forwards no forgery"
    );

    fixture.deliver(&at_lower, genuine).unwrap();
    assert_eq!(lower.until_due().now_or_never(), Some(()));
    fixture.deliver(&at_upper, take_reports(&mut lower).unwrap()).unwrap();
    fixture.deliver(&at_control, take_reports(&mut upper).unwrap()).unwrap();
    let list_upstreams = || control.rows().iter().map(|row| (row.node, row.relay, row.connected)).collect::<Vec<_>>();
    assert_eq!(list_upstreams(), [(LOWER_RELAY, Some(RELAY), true), (EDGE, Some(LOWER_RELAY), true)]);

    drop(at_upper);
    fixture.deliver(&at_control, take_reports(&mut upper).unwrap()).unwrap();
    assert_eq!(list_upstreams(), [(LOWER_RELAY, Some(RELAY), false), (EDGE, Some(LOWER_RELAY), false)]);
    assert_eq!(control.count_relayed_here(), 0);
}

#[test]
fn switching_upstream_raises_no_duplicate_alert() {
    let fixture = Fixture::new();
    let first = fixture.make_control();
    let second = fixture.make_control();
    let (at_first, roll_call) = fixture.connect_relay(&first);
    let mut edge = fixture.start(EDGE, 1);
    fixture.deliver(&at_first, respond(&mut edge, &roll_call).unwrap()).unwrap();
    fixture.advance_seconds(30);
    fixture.deliver(&at_first, respond(&mut edge, &next_request(&at_first).unwrap()).unwrap()).unwrap();

    // The relay moves to the second control node.
    fixture.advance_seconds(5);
    let (at_second, roll_call) = fixture.connect_relay(&second);
    edge.show(at(2), Hash::ZERO);
    fixture.deliver(&at_second, respond(&mut edge, &roll_call).unwrap()).unwrap();
    share_reports(&first, &second);
    share_reports(&second, &first);
    assert_eq!((held(&first), held(&second)), (Some(at(2)), Some(at(2))));

    // The edge leaves the relay for the first control node, and the relay delivers its last report late.
    let delayed = respond(&mut edge, &roll_call).unwrap();
    fixture.advance_seconds(1);
    let (direct, _) = first.claim_with_ids(EDGE, LEVEL, follow(&mut edge, CONTROL, 2).streams.as_ref());
    fixture.advance_seconds(10);
    direct.acknowledge(at(3), LEVEL);
    fixture.deliver(&at_second, delayed).unwrap();
    share_reports(&first, &second);
    share_reports(&second, &first);
    assert_eq!((held(&first), held(&second), second.row(EDGE).unwrap().relay), (Some(at(3)), Some(at(3)), None));
    assert!(!first.has_raised_alert(EDGE) && !second.has_raised_alert(EDGE));

    let (_again, is_duplicate) = first.claim_with_ids(EDGE, LEVEL, follow(&mut edge, CONTROL, 3).streams.as_ref());
    assert!(!is_duplicate, "it names the stream that it has left");
    let twin = follow(&mut fixture.make_reporter(EDGE), CONTROL, 3);
    assert!(first.claim_with_ids(EDGE, LEVEL, twin.streams.as_ref()).1);
}

#[test]
fn periodic_reports_reveal_duplicate_identity_behind_relays() {
    for is_one_control_node in [true, false] {
        let fixture = Fixture::new();
        let first = fixture.make_control();
        let second = if is_one_control_node { first.clone() } else { fixture.make_control() };
        let mut machines = [&first, &second].map(|control| (fixture.connect_relay(control), fixture.start(EDGE, 1)));

        for ((inbox, roll_call), machine) in &mut machines {
            fixture.deliver(inbox, respond(machine, roll_call).unwrap()).unwrap();
        }
        assert!(!first.has_raised_alert(EDGE), "so far it could be a restart");

        for _ in 0..2 {
            fixture.clock.advance(ROLL_CALL_INTERVAL);
            for ((inbox, _), machine) in &mut machines {
                fixture.deliver(inbox, respond(machine, &next_request(inbox).unwrap()).unwrap()).unwrap();
            }
        }
        if !is_one_control_node {
            share_reports(&second, &first);
        }
        assert!(first.has_raised_alert(EDGE));
    }
}

#[test]
fn status_refresh_waits_only_for_responsive_edges() {
    let fixture = Fixture::new();
    let control = fixture.make_control();
    let (inbox, roll_call) = fixture.connect_relay(&control);
    let mut edge = fixture.start(EDGE, 1);
    fixture.deliver(&inbox, respond(&mut edge, &roll_call).unwrap()).unwrap();
    assert_eq!((control.refresh(at(1)).now_or_never(), next_request(&inbox)), (Some(()), None));

    let mut page = pin!(control.refresh(at(2)));
    assert_eq!(page.as_mut().now_or_never(), None);
    edge.show(at(2), Hash::ZERO);
    fixture.deliver(&inbox, respond(&mut edge, &next_request(&inbox).unwrap()).unwrap()).unwrap();
    assert_eq!(page.now_or_never(), Some(()));
    assert_eq!(
        (control.refresh(at(3)).now_or_never(), next_request(&inbox)),
        (Some(()), None),
        "refreshes are rate limited"
    );

    fixture.advance_seconds(1);
    let mut page = pin!(control.refresh(at(3)));
    assert_eq!(page.as_mut().now_or_never(), None);
    fixture.advance_seconds(1);
    assert_eq!((page.now_or_never(), control.refresh(at(4)).now_or_never()), (Some(()), Some(())));
}
