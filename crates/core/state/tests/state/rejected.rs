//! What the state rejects: forged change sets, logs that this build cannot apply, and corrupt records.

use bytes::Bytes;
use state::{
    ChainError, Change, ChangeSet, CommandBody, FEATURE_LEVEL_MAX, Halt, Key, LoadError, Principal, Propagated,
    RejectionKind, SealingDek, State, TypedKey,
    limits::{BINDINGS_PER_CONSUMER_MAX, REQUESTS_MAX},
    record::{BoundTo, HeadRecord, SettingsRecord, StoreRecord, TotalsRecord},
};
use types::{ChainId, ConsumerRef, FeatureLevel, Generation, Hash, KekEpoch, LogIndex, Position, Revision, UnixMillis};

use super::fixture::{Fixture, account, dek, id, new_dek, new_secret, operator, request, sealed, store, token};

/// A cluster with an account and a store, and a follower that lacks the last change set.
fn chain() -> (Fixture, Propagated) {
    let mut fixture = Fixture::new();
    fixture.root(CommandBody::CreateAccount { account: account("acme"), name: "x".parse().unwrap() });
    let follower = fixture.follower.clone();
    fixture.root(CommandBody::CreateStore {
        account: account("acme"),
        store: store("main"),
        name: "main".parse().unwrap(),
    });
    (fixture, follower)
}

fn record() -> Bytes {
    let record = StoreRecord {
        options: Default::default(),
        account: account("acme"),
        name: "x".parse().unwrap(),
        created: UnixMillis::new(0),
        modified: UnixMillis::new(0),
        deleting: false,
    };
    record.encode()
}

fn put(key: TypedKey, value: Bytes) -> Change {
    Change { key: key.encode(), value: Some(value) }
}

/// The change set that would come next, with these changes.
fn next(follower: &Propagated, changes: Vec<Change>) -> ChangeSet {
    let position = Position::new(follower.generation(), follower.position().revision.next().unwrap());
    ChangeSet::new(ChainId::new(0), position, UnixMillis::new(0), follower.chain_hash(), changes)
}

/// The name of a forgery, the forged change set, and a check of the error that it must give.
type Case = (&'static str, ChangeSet, fn(&ChainError) -> bool);

#[test]
pub(crate) fn accept_rejects_forged_change_sets_atomically() {
    let (fixture, follower) = chain();
    let good = fixture.sets.last().unwrap().as_ref().clone();
    let tampered = |change: &dyn Fn(&mut ChangeSet)| {
        let mut set = good.clone();
        change(&mut set);
        set
    };
    // A forged change set with a matching hash. Anybody can compute hashes, but only control nodes can sign.
    let rehashed = |change: &dyn Fn(&mut ChangeSet)| {
        let set = tampered(change);
        ChangeSet::from_claims(set.header, set.changes.clone(), set.header.hash())
    };

    let a = put(TypedKey::Store { store: store("a") }, record());
    let b = put(TypedKey::Store { store: store("b") }, record());
    let settings = SettingsRecord {
        feature_level: FEATURE_LEVEL_MAX.next().unwrap(),
        ..SettingsRecord::defaults(types::ClusterId::from_bytes(id("cluster")))
    };

    let cases: Vec<Case> = vec![
        ("a repeat", fixture.sets[1].as_ref().clone(), |e| matches!(e, ChainError::Repeat { .. })),
        ("the first again", fixture.sets[0].as_ref().clone(), |e| matches!(e, ChainError::Repeat { .. })),
        ("a gap", rehashed(&|set| set.header.position.revision = Revision::new(4)), |e| {
            matches!(e, ChainError::Gap { .. })
        }),
        ("another chain", rehashed(&|set| set.header.chain = ChainId::new(1)), |e| {
            matches!(e, ChainError::Chain { .. })
        }),
        ("a later generation", rehashed(&|set| set.header.position.generation = Generation::new(2)), |e| {
            matches!(e, ChainError::Generation { .. })
        }),
        ("a fork", rehashed(&|set| set.header.previous = Hash::from_bytes([1; 32])), |e| {
            matches!(e, ChainError::Previous { .. })
        }),
        ("another time", tampered(&|set| set.header.time = UnixMillis::new(9)), |e| {
            matches!(e, ChainError::OwnHash { .. })
        }),
        ("another hash", tampered(&|set| set.hash = Hash::from_bytes([1; 32])), |e| {
            matches!(e, ChainError::OwnHash { .. })
        }),
        ("a changed value", tampered(&|set| set.changes[0].value = Some(record())), |e| {
            matches!(e, ChainError::ChangesRoot { .. })
        }),
        ("a lacking change", tampered(&|set| drop(set.changes.pop())), |e| matches!(e, ChainError::ChangesRoot { .. })),
        ("another count", rehashed(&|set| set.header.count += 1), |e| matches!(e, ChainError::ChangesRoot { .. })),
        ("wrong order", next(&follower, vec![b.clone(), a.clone()]), |e| matches!(e, ChainError::Order { .. })),
        ("a key twice", next(&follower, vec![a.clone(), a.clone()]), |e| matches!(e, ChainError::Order { .. })),
        ("control only", next(&follower, vec![a.clone(), put(TypedKey::Totals, record())]), |e| {
            matches!(e, ChainError::ControlOnly { keyspace: 0x8c, .. })
        }),
        (
            "an unknown control-only key",
            next(&follower, vec![Change { key: Key::from_bytes(Bytes::from_static(&[0xff])), value: None }]),
            |e| matches!(e, ChainError::ControlOnly { .. }),
        ),
        (
            "an unknown key",
            next(&follower, vec![Change { key: Key::from_bytes(Bytes::from_static(&[0x7f])), value: None }]),
            |e| matches!(e, ChainError::Key { .. }),
        ),
        (
            "a long record",
            next(&follower, vec![put(TypedKey::Store { store: store("a") }, vec![1; 96 * 1024].into())]),
            |e| matches!(e, ChainError::Oversize { .. }),
        ),
        ("a newer level", next(&follower, vec![put(TypedKey::Settings, settings.encode())]), |e| {
            matches!(e, ChainError::Level { .. })
        }),
        ("broken settings", next(&follower, vec![put(TypedKey::Settings, Bytes::from_static(&[1]))]), |e| {
            matches!(e, ChainError::Settings { .. })
        }),
    ];

    for (what, set, expected) in cases {
        let mut follower = follower.clone();
        let before = (follower.head(), follower.state_root(), follower.len());
        let error = follower.accept(&set).expect_err(what);
        assert!(expected(&error), "{what}: {error:?}");
        assert_eq!((follower.head(), follower.state_root(), follower.len()), before, "{what}");

        follower.accept(&good).unwrap();
        assert_eq!(follower.state_root(), fixture.state.state_root());
    }
}

#[test]
fn accept_rejects_oversized_change_set() {
    let follower = chain().1;
    let many = |count: u32, bytes: usize| {
        let change = |n: u32| put(TypedKey::SignerSet { version: n }, vec![1; bytes].into());
        next(&follower, (0..count).map(change).collect())
    };

    for set in [many(4097, 1), many(90, 95_000)] {
        let error = follower.clone().accept(&set).unwrap_err();
        assert!(matches!(error, ChainError::Oversize { .. }), "{error}");
    }
    follower.clone().accept(&many(4096, 1)).unwrap();
}

#[test]
fn empty_follower_can_start_in_any_generation() {
    let fixture = Fixture::new();
    let mut set = fixture.sets[0].as_ref().clone();
    set.header.position.generation = Generation::new(7);
    let set = ChangeSet::from_claims(set.header, set.changes.clone(), set.header.hash());

    let mut follower = Propagated::empty();
    follower.accept(&set).unwrap();
    assert_eq!(follower.position().to_string(), "7.1");

    // A follower cannot begin with a later change set, because it would lack everything before it.
    assert!(matches!(Propagated::empty().accept(&chain().0.sets[1]), Err(ChainError::Gap { .. })));
}

#[test]
fn unsupported_feature_level_halts_the_node() {
    let mut fixture = Fixture::new();
    let before: Vec<_> = fixture.state.records().collect();
    let index = LogIndex::new(2);

    let mut newer = fixture.command(operator("root"), None, CommandBody::Tick);
    let level = FEATURE_LEVEL_MAX.next().unwrap();
    let known = FEATURE_LEVEL_MAX;
    newer.level = level;
    assert_eq!(fixture.state.apply(index, &newer).unwrap_err(), Halt::Level { index, level, known });

    // A command that raises the feature level by more than one is rejected. The node does not halt, even if it does not
    // support the requested level.
    let raise = |to| fixture.command(operator("root"), None, CommandBody::RaiseFeatureLevel { to });
    assert_eq!(fixture.state.check_level(index, &raise(level), known), Ok(()));

    // A node that is limited to a lower feature level halts at the same command as an older build would.
    let older = FeatureLevel::new(1);
    let edit = CommandBody::EditQuota { account: account("acme"), stores: None, secrets: Some(1), value_bytes: None };
    let second = FeatureLevel::new(2);
    for (command, level) in [(raise(second), second), (fixture.command(operator("root"), None, edit), second)] {
        assert_eq!(fixture.state.check_level(index, &command, older), Err(Halt::Level { index, level, known: older }));
        assert_eq!(fixture.state.check_level(index, &command, known), Ok(()));
    }

    assert!(fixture.state.records().eq(before));
}

#[test]
pub(crate) fn apply_out_of_order_halts() {
    let mut fixture = Fixture::new();
    let tick = fixture.command(Principal::System, None, CommandBody::Tick);
    for index in [0, 1] {
        let index = LogIndex::new(index);
        assert_eq!(fixture.state.apply(index, &tick).unwrap_err(), Halt::Order { index, applied: LogIndex::new(1) });
    }

    // Indexes have gaps, because some entries of the log are not commands.
    fixture.state.apply(LogIndex::new(9), &tick).unwrap();
    assert_eq!(fixture.state.applied_index(), LogIndex::new(9));
}

#[test]
fn corrupt_record_halts_the_node() {
    let (fixture, _) = chain();
    let corrupt = TypedKey::Usage { account: account("acme") }.encode();
    let records = fixture
        .state
        .records()
        .map(|(key, value)| if key == corrupt { (key, Bytes::from_static(&[1, 0])) } else { (key, value) });
    let mut state = State::from_records(records).unwrap();

    let create = CommandBody::CreateStore { account: account("acme"), store: store("b"), name: "b".parse().unwrap() };
    let command = fixture.command(operator("root"), None, create);
    let halt = state.apply(LogIndex::new(100), &command).unwrap_err();
    assert!(matches!(halt, Halt::Corrupt(_)), "{halt:?}");
}

#[test]
fn command_producing_oversized_change_set_is_rejected() {
    let mut fixture = chain().0;
    fixture.root(CommandBody::MintDek {
        account: account("acme"),
        dek: new_dek(dek("k"), KekEpoch::new(1), None),
        grace: true,
    });
    let quota = state::limits::Quota { secrets: 10_000, ..Default::default() };
    fixture.root(CommandBody::SetQuota { account: account("acme"), quota: Some(quota) });
    let before = fixture.state.position();
    let root = fixture.state.state_root();

    // The log would not accept a command of this size, but `apply` does not rely on that.
    let items: Vec<_> = (0..130)
        .map(|n| new_secret(&format!("S{n}"), "workers", sealed(fixture.value_id(), dek("k"), 65_536)))
        .collect();
    let create = CommandBody::CreateSecrets { account: account("acme"), store: store("main"), items, new_dek: None };
    let command = fixture.command(operator("root"), None, create);
    let applied = fixture.state.apply(LogIndex::new(100), &command).unwrap();

    let rejection = applied.result.unwrap_err();
    assert_eq!(rejection.kind, RejectionKind::TooLarge, "{rejection}");
    assert_eq!((fixture.state.position(), fixture.state.state_root()), (before, root));
    assert_eq!(fixture.state.usage(account("acme")).unwrap().secrets, 0);
}

#[test]
fn load_rejects_inconsistent_records() {
    let (fixture, _) = chain();
    let head = TypedKey::Head.encode();
    let without = |left_out: &Key| State::from_records(fixture.state.records().filter(|(key, _)| key != left_out));
    assert!(matches!(without(&head), Err(LoadError::NoHead { .. })));
    assert!(matches!(without(&TypedKey::Store { store: store("main") }.encode()), Err(LoadError::StateRoot { .. })));

    // The state root also differs if a record has moved to another key.
    let moved = fixture.state.records().map(|(key, value)| {
        let from = TypedKey::Store { store: store("main") }.encode();
        if key == from { (TypedKey::Store { store: store("gone") }.encode(), value) } else { (key, value) }
    });
    assert!(matches!(State::from_records(moved), Err(LoadError::StateRoot { .. })));

    let unknown = (Key::from_bytes(Bytes::from_static(&[0x70, 1])), Bytes::new());
    assert!(matches!(State::from_records(fixture.state.records().chain([unknown])), Err(LoadError::Key(_))));

    let torn =
        fixture.state.records().map(|(key, value)| if key == head { (key, value.slice(..5)) } else { (key, value) });
    assert!(matches!(State::from_records(torn), Err(LoadError::Head(_))));

    let unapplied = fixture.state.records().map(|(key, value)| {
        let read = |value: &Bytes| HeadRecord::decode(value).unwrap();
        if key == head {
            (key, HeadRecord { applied: LogIndex::new(0), ..read(&value) }.encode())
        } else {
            (key, value)
        }
    });
    assert!(matches!(State::from_records(unapplied), Err(LoadError::Unapplied { .. })));

    assert_eq!(State::from_records([]).unwrap().applied_index(), LogIndex::new(0));
}

#[test]
fn request_cache_evicts_oldest_first() {
    let mut fixture = chain().0;
    let name = |n: u64, content: &str| request(&format!("r{n}"), content);
    // The account already exists, so each of these requests is rejected, and its rejection is cached.
    let taken = || CommandBody::CreateAccount { account: account("acme"), name: "x".parse().unwrap() };
    for n in 0..3 {
        fixture.apply(operator("root"), Some(name(n, "a")), taken());
    }

    // Raise the count, as if enough requests to fill the cache had followed these three.
    let key = TypedKey::Totals.encode();
    let totals = TotalsRecord { requests: REQUESTS_MAX + 1, ..fixture.state.totals().unwrap() };
    let records = fixture.state.records().map(|(k, value)| if k == key { (k, totals.encode()) } else { (k, value) });
    fixture.state = State::from_records(records).unwrap();
    fixture.root(CommandBody::RevokeOperatorToken { token: token("none") });
    assert_eq!(fixture.state.totals().unwrap().requests, REQUESTS_MAX);

    // The first request was evicted from the cache, so its id can be used again. The third request is still cached.
    let again = |fixture: &mut Fixture, n| {
        fixture.apply(operator("root"), Some(name(n, "b")), taken()).result.unwrap_err().kind
    };
    assert_eq!(again(&mut fixture, 0), RejectionKind::AlreadyExists);
    assert_eq!(again(&mut fixture, 2), RejectionKind::RequestReused);
}

#[test]
fn not_found_rejection_is_not_cached() {
    let mut fixture = chain().0;
    let missing = CommandBody::RevokeOperatorToken { token: token("none") };
    let before = fixture.state.totals().unwrap().requests;
    let rejected = fixture.apply(operator("root"), Some(request("r", "old state")), missing).result.unwrap_err();
    assert_eq!((rejected.kind, fixture.state.totals().unwrap().requests), (RejectionKind::NotFound, before));

    // The retry has resolved the name again, so it carries a different command under the same request id.
    let body = CommandBody::CreateAccount { account: account("new"), name: "new".parse().unwrap() };
    fixture.apply(operator("root"), Some(request("r", "newest state")), body).result.unwrap();
}

#[test]
fn data_key_usage_limit_is_enforced() {
    let mut fixture = Fixture::empty();
    let mut init = super::fixture::init();
    init.settings.dek_uses_max = 2;
    fixture.apply(Principal::System, None, CommandBody::InitCluster(Box::new(init))).result.unwrap();

    let acme = account("acme");
    let main = store("main");
    fixture.root(CommandBody::CreateAccount { account: acme, name: "x".parse().unwrap() });
    fixture.root(CommandBody::CreateStore { account: acme, store: main, name: "main".parse().unwrap() });
    fixture.root(CommandBody::MintDek { account: acme, dek: new_dek(dek("k"), KekEpoch::new(1), None), grace: true });

    let create = |fixture: &mut Fixture, names: &[&str]| {
        let items =
            names.iter().map(|name| new_secret(name, "workers", sealed(fixture.value_id(), dek("k"), 8))).collect();
        fixture
            .root(CommandBody::CreateSecrets { account: acme, store: main, items, new_dek: None })
            .result
            .map_err(|rejection| rejection.kind)
    };

    assert_eq!(create(&mut fixture, &["A", "B", "C"]), Err(RejectionKind::Reseal));
    assert!(create(&mut fixture, &["A", "B"]).is_ok());
    assert_eq!(create(&mut fixture, &["C"]), Err(RejectionKind::Reseal));

    // Rejected commands do not count as uses. The next writer must create a new data key.
    assert_eq!(fixture.state.dek_uses(acme, dek("k")).unwrap(), 2);
    let now = fixture.state.last_time();
    assert_eq!(
        fixture.state.sealing_dek(acme, &types::KeyDomain::global(), now).unwrap(),
        SealingDek::Mint { replaces: Some(dek("k")) }
    );
}

#[test]
fn deleting_largest_consumer_fits_one_change_set() {
    let mut fixture = chain().0;
    let acme = account("acme");
    let main = store("main");
    let web = ConsumerRef::parse(acme, "worker/web").unwrap();
    fixture.root(CommandBody::CreateConsumer { consumer: web.clone() });
    let mut index = 100;
    let mut apply = |fixture: &mut Fixture, body| {
        index += 1;
        let command = fixture.command(operator("root"), None, body);
        fixture.state.apply(LogIndex::new(index), &command).unwrap()
    };

    for n in 0..=BINDINGS_PER_CONSUMER_MAX {
        let name = format!("{}{n}", "B".repeat(250)).parse().unwrap();
        let bind = CommandBody::Bind {
            consumer: web.clone(),
            name,
            store: main,
            target: BoundTo::Store(main),
            replace: false,
        };
        let result = apply(&mut fixture, bind).result;
        assert_eq!(
            result.is_err_and(|rejection| rejection.kind == RejectionKind::QuotaExceeded),
            n == BINDINGS_PER_CONSUMER_MAX,
            "{n}"
        );
    }

    let applied = apply(&mut fixture, CommandBody::DeleteConsumer { consumer: web.clone() });
    assert_eq!(applied.change_set.unwrap().changes.len(), BINDINGS_PER_CONSUMER_MAX as usize + 1);
    assert!(fixture.state.bound_by(BoundTo::Store(main)).is_empty());
}

#[test]
fn state_is_send_and_sync() {
    fn assert_send_sync<T: Send + Sync + 'static>() {}
    assert_send_sync::<State>();
    assert_send_sync::<Propagated>();
    assert_send_sync::<state::Applied>();
}

#[test]
fn full_key_ring_prevents_new_kek_epoch() {
    check_full_key_ring(11, 64);
    check_full_key_ring(12, 256);
}

fn check_full_key_ring(level: u32, epochs_max: u32) {
    let mut fixture = Fixture::bootstrapped_at(level);
    let domain = types::KeyDomain::global;
    let mut step = |epoch: u32, step| {
        fixture.root(CommandBody::KekEpoch { domain: domain(), epoch: KekEpoch::new(epoch), step }).result
    };
    let announce = |epoch: u32| state::KekStep::Announce { commitment: [epoch as u8; 32], envelopes: Vec::new() };

    for epoch in 2..=epochs_max {
        step(epoch, announce(epoch)).unwrap();
        step(epoch, state::KekStep::Activate).unwrap();
    }

    let rejection = step(epochs_max + 1, announce(epochs_max + 1)).unwrap_err();
    assert!(
        rejection.kind == RejectionKind::Precondition && rejection.to_string().contains("try again in a minute"),
        "{rejection}"
    );

    step(1, state::KekStep::Destroy).unwrap();
    step(epochs_max + 1, announce(epochs_max + 1)).unwrap();
}

#[test]
fn reseal_deletes_unused_data_keys_before_finishing() {
    let mut fixture = Fixture::empty();
    let mut bootstrap = super::fixture::init();
    let acme = account("acme");
    bootstrap.settings.feature_level = FEATURE_LEVEL_MAX;
    fixture.apply(Principal::System, None, CommandBody::InitCluster(Box::new(bootstrap))).result.unwrap();
    fixture.root(CommandBody::CreateAccount { account: acme, name: "acme".parse().unwrap() }).result.unwrap();

    for number in 0..=state::limits::ITEMS_MAX {
        let new = new_dek(dek(&format!("k{number}")), KekEpoch::new(1), fixture.current_dek(acme));
        fixture.root(CommandBody::MintDek { account: acme, dek: new, grace: false }).result.unwrap();
    }

    fixture.root(CommandBody::StartReseal).result.unwrap();
    let mut finish = || {
        let cursor = state::ResealCursor { job: None, id: fixture.state.reseals().unwrap()[0].1.id, cursor: None };
        fixture
            .apply(Principal::Node { node: types::NodeId::new(1) }, None, CommandBody::FinishReseal(cursor))
            .result
            .unwrap();
        let keys_left = fixture.state.epoch_uses(&types::KeyDomain::global(), KekEpoch::new(1)).unwrap();
        (keys_left, fixture.state.reseals().unwrap()[0].1.ended.is_some())
    };
    assert_eq!([finish(), finish()], [(1, false), (0, true)]);
}
