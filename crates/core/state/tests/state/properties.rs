//! Property tests over random logs: equal logs produce equal states, and followers hold the same records as the leader.

use std::collections::BTreeMap;

use proptest::{collection::vec, prelude::*};
use state::{
    BatchStatement, ChangeSet, Command, CommandBody, FEATURE_LEVEL_MAX, JobId, KekStep, Key, LimitsEdit, NewValue,
    PointerMove, Principal, Propagated, ReminderEdit, ReportedRead, Stage, State, TypedKey, bucket_hash, bucket_of,
    record::{BoundTo, DeletedRecord},
    state_root_of_buckets,
};
use types::{ClusterId, Comment, ConsumerRef, KekEpoch, KeyDomain, LogIndex, NodeId, UnixMillis, Version};

use super::fixture::{
    Fixture, account, dek, envelope, hash, id, new_dek, new_secret, operator, request, scopes, sealed, secret, store,
    token,
};

/// One random step: the kind of command, and numbers that choose its arguments.
#[derive(Clone, Copy, Debug)]
struct Step {
    kind: u8,
    a: u8,
    b: u8,
    c: u8,
    wait: u32,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    // Most delays are short. Some are close to a data key's grace period, or to the lifetime of a cached request.
    let wait = prop_oneof![6 => 0..2_000_u32, 2 => 290_000..310_000_u32, 1 => 80_000_000..90_000_000_u32];
    let step = (any::<u8>(), any::<u8>(), any::<u8>(), any::<u8>(), wait).prop_map(|(kind, a, b, c, wait)| Step {
        kind,
        a,
        b,
        c,
        wait,
    });
    vec(step, 1..80)
}

/// The command of a step. There are only a few names, so that commands often concern the same objects.
fn body(fixture: &mut Fixture, step: Step) -> CommandBody {
    let Step { kind, a, b, c, .. } = step;
    let owner = account(["acme", "rival"][usize::from(a % 8 == 0)]);
    let store_id = store(["main", "side", "other"][usize::from(b % 3)]);
    let names = ["A", "B", "C", "D", "E"];
    let one = names[usize::from(c % 5)];
    let two = names[usize::from(a % 5)];
    let consumer =
        ConsumerRef::parse(owner, ["worker/web", "access/site", "container/job"][usize::from(b % 3)]).unwrap();
    let key = fixture.current_dek(owner).unwrap_or(dek("first"));
    let key = if c % 16 == 0 { dek(&format!("k{}", a % 4)) } else { key };
    let value = sealed(fixture.value_id(), key, usize::from(a) * 8);

    match kind % 34 {
        0 => CommandBody::CreateAccount { account: owner, name: "x".parse().unwrap() },
        1 | 2 => CommandBody::CreateStore {
            account: owner,
            store: store_id,
            name: ["main", "side", "other"][usize::from(b % 3)].parse().unwrap(),
        },
        3 => CommandBody::DeleteStore { account: owner, store: store_id, force: c % 2 == 0 },
        30 => {
            let name = (a % 2 == 0).then(|| ["main", "side", "other"][usize::from(c % 3)].parse().unwrap());
            CommandBody::UndeleteStore { account: owner, store: store_id, name }
        }
        31 if c % 2 == 0 => {
            CommandBody::SetVersionLimit { account: owner, store: store_id, versions: u64::from(a % 4) }
        }
        31 => {
            let scopes = scopes(["workers", "containers", ""][usize::from(a % 3)]).within(types::ScopeSet::default());
            CommandBody::EditStore { account: owner, store: store_id, scopes }
        }
        4..=7 => {
            let has_new_dek = fixture.current_dek(owner).is_none() || c % 8 == 0;
            let next_dek =
                new_dek(dek(&format!("n{}", fixture.log.len())), KekEpoch::new(1), fixture.current_dek(owner));
            let value = if has_new_dek { sealed(fixture.value_id(), next_dek.id, 16) } else { value };
            CommandBody::CreateSecrets {
                account: owner,
                store: store_id,
                items: vec![new_secret(
                    one,
                    ["workers", "workers,access", "containers", "store"][usize::from(a % 4)],
                    value,
                )],
                new_dek: has_new_dek.then_some(next_dek),
            }
        }
        10 if b % 2 == 0 => {
            let same_as = Some(Version::new(u64::from(a % 3)));
            let values =
                vec![NewValue { secret: secret(one), value, same_as, expect: None, scopes: None, comment: None }];
            let create = (a % 2 == 0)
                .then(|| new_secret(two, "workers", sealed(fixture.value_id(), key, 16)))
                .into_iter()
                .collect();
            CommandBody::SetValues { account: owner, store: store_id, values, create, new_dek: None }
        }
        8..=10 => CommandBody::SetValue {
            account: owner,
            store: store_id,
            secret: secret(one),
            value,
            expect: (a % 4 == 0).then_some(Version::new(u64::from(b % 4))),
            stage: if a % 3 == 0 { Stage::Candidate } else { Stage::Current },
            scopes: (a % 5 == 0).then(|| scopes("workers")),
            comment: None,
            new_dek: None,
        },
        11 => CommandBody::EditSecret {
            account: owner,
            store: store_id,
            secret: secret(one),
            scopes: Some(scopes(["workers", "access", "", "store"][usize::from(a % 4)])),
            comment: Some(Comment::new("comment").unwrap()),
        },
        12 => CommandBody::DeleteSecrets {
            account: owner,
            store: store_id,
            secrets: vec![secret(one), secret(two)],
            force: a % 2 == 0,
        },
        13 => CommandBody::DuplicateSecret {
            account: owner,
            store: store_id,
            source: secret(one),
            source_version: Version::new(u64::from(a % 4)),
            item: new_secret(two, "workers", value),
            new_dek: None,
        },
        14 | 15 => {
            let to = match a % 4 {
                0 => PointerMove::Rollback { to: Version::new(u64::from(c % 4)) },
                1 => PointerMove::Promote,
                2 => PointerMove::Revert,
                _ => PointerMove::DropCandidate,
            };
            CommandBody::MovePointer { account: owner, store: store_id, secret: secret(one), to, expect: None }
        }
        16 => CommandBody::CreateConsumer { consumer },
        17 => CommandBody::DeleteConsumer { consumer },
        18 => CommandBody::CreateConsumerToken { consumer, token: token(one), hash: hash(one), expires: None },
        19 => CommandBody::RevokeConsumerToken { consumer, token: token(one) },
        20 | 21 => CommandBody::Bind {
            consumer,
            name: two.parse().unwrap(),
            store: store_id,
            target: if c % 4 == 0 { BoundTo::Store(store_id) } else { BoundTo::Secret(secret(one)) },
            replace: a % 2 == 0,
        },
        22 => CommandBody::Unbind { consumer, name: two.parse().unwrap() },
        23 => {
            let epoch = KekEpoch::new(1 + u32::from(c % 2));
            CommandBody::MintDek {
                account: owner,
                dek: new_dek(dek(&format!("k{}", a % 4)), epoch, fixture.current_dek(owner)),
                grace: b % 2 == 0,
            }
        }
        24 => {
            let step = match a % 3 {
                0 => KekStep::Announce { commitment: [b; 32], envelopes: vec![envelope(1)] },
                1 => KekStep::Activate,
                _ => KekStep::Destroy,
            };
            CommandBody::KekEpoch { domain: KeyDomain::global(), epoch: KekEpoch::new(1 + u32::from(b % 3)), step }
        }
        25 | 26 => CommandBody::Undelete { account: owner, store: store_id, secret: secret(one) },
        27 => CommandBody::Destroy {
            account: owner,
            store: store_id,
            secret: secret(one),
            version: (a % 2 == 0).then_some(Version::new(u64::from(b % 4))),
        },
        28 => CommandBody::EditWithReminder {
            account: owner,
            store: store_id,
            secret: secret(one),
            scopes: None,
            comment: None,
            reminder: ReminderEdit {
                expires: (a % 2 == 0).then_some((b % 4 > 0).then_some(UnixMillis::new(u64::from(c) * 1_000_000))),
                rotate_every_ms: (b % 2 == 0).then_some((a % 4 > 0).then_some(60_000 * (1 + u64::from(c)))),
            },
        },
        29 => {
            let edit = LimitsEdit {
                undelete_window_ms: Some(u64::from(a) * 400_000),
                undelete_secrets: Some(u32::from(b % 4)),
                undelete_bytes: Some(u64::from(c) * 16),
                ..LimitsEdit::default()
            };
            CommandBody::EditLimits { account: (a % 3 > 0).then_some(owner), edit }
        }
        32 => {
            let read = |name: &str| ReportedRead {
                store: store_id,
                secret: secret(name),
                kind: consumer.kind,
                name: consumer.name.clone(),
                node: NodeId::new(u64::from(a % 5)),
            };
            CommandBody::NoteReads { reads: vec![read(one), read(two)] }
        }
        _ => match fixture.state.next_job() {
            Some(job) if a % 2 == 0 => CommandBody::Step { job },
            _ => CommandBody::Tick,
        },
    }
}

fn run(steps: &[Step]) -> Fixture {
    let mut fixture = Fixture::new();
    for (account_name, key) in [("acme", "k1"), ("rival", "r1")] {
        let owner = account(account_name);
        fixture.root(CommandBody::CreateAccount { account: owner, name: "x".parse().unwrap() });
        fixture.root(CommandBody::MintDek {
            account: owner,
            dek: new_dek(dek(key), KekEpoch::new(1), None),
            grace: true,
        });
    }

    // Half of the logs reach the newest feature level. Half of those reach it only after they have written secrets.
    let newest = FEATURE_LEVEL_MAX.get();
    let first_level = [newest, 1, newest - 1, 1][steps.len() % 4];
    for level in 2..=first_level {
        fixture.raise_level(level);
    }

    for (index, step) in steps.iter().enumerate() {
        if first_level == newest - 1 && index == steps.len() / 2 {
            fixture.raise_level(newest);
        }

        fixture.clock += u64::from(step.wait);
        // Simulate leader changes, after which the new leader's clock may be behind.
        let ahead = fixture.clock;
        fixture.clock -= u64::from(step.c).min(fixture.clock);

        let body = body(&mut fixture, *step);
        let housekeeping = matches!(body, CommandBody::Tick | CommandBody::Step { .. } | CommandBody::NoteReads { .. });
        let principal = if housekeeping { Principal::Node { node: NodeId::new(1) } } else { operator("root") };
        let request = (step.b % 4 == 0).then(|| request(&format!("r{}", step.a % 8), &format!("c{}", step.b % 3)));
        fixture.apply(principal, request, body);
        fixture.clock = ahead;
    }
    fixture
}

fn replay(log: &[Command]) -> (State, Vec<state::Applied>) {
    let mut state = State::empty();
    let applied =
        log.iter().zip(1..).map(|(command, index)| state.apply(LogIndex::new(index), command).unwrap()).collect();
    (state, applied)
}

fn assert_same_state(one: &State, other: &State) {
    assert!(one.records().eq(other.records()), "records differ");
    assert_eq!(one.head(), other.head());
    assert_eq!(one.state_root(), other.state_root());
    assert_eq!((one.applied_index(), one.last_time()), (other.applied_index(), other.last_time()));
}

/// Checks that the parts of a state agree: pointers, names, counts and reverse indexes.
fn assert_consistent(state: &State) {
    let mut secrets = BTreeMap::new();
    let mut bindings = 0;
    let mut bound_by = 0;
    let mut stores = BTreeMap::new();
    let mut uses: BTreeMap<(KeyDomain, KekEpoch), u64> = BTreeMap::new();
    let mut values = 0;
    let mut deleted = BTreeMap::<_, (u32, u64)>::new();
    let mut copies = 0;
    let mut indexed = 0;
    let mut reminders = 0;
    let mut account_bytes = BTreeMap::new();

    for (key, bytes) in state.records() {
        let owner = match key.decode().unwrap() {
            TypedKey::Consumer { consumer } | TypedKey::Binding { consumer, .. } | TypedKey::App { consumer } => {
                Some(consumer)
            }
            TypedKey::ConsumerToken { hash } => state.consumer_by_token(hash).unwrap().map(|token| token.consumer),
            _ => None,
        };
        if let Some(owner) = owner {
            *account_bytes.entry(owner.account).or_insert(0) += (key.as_bytes().len() + bytes.len()) as u64 + 128;
        }

        if let Ok(TypedKey::Consumer { consumer }) = key.decode() {
            let mut scanned = state.list_binding_targets(&consumer).unwrap();
            scanned.retain(|(_, target)| matches!(target.bound_to(), BoundTo::Store(_)));
            let indexed = state.list_store_bindings(&consumer).unwrap().into_iter();
            let scanned = scanned.into_iter().map(|(name, target)| (name, target.store()));
            assert!(indexed.map(|bound| (bound.name, bound.store)).eq(scanned), "the index of bindings differs");
        }

        match key.decode().unwrap() {
            TypedKey::Secret { store, secret } => {
                let record = state.secret_even_deleting(store, secret).unwrap().unwrap();
                let versions = state.versions(secret, &record).unwrap();
                assert_eq!(versions.len(), record.count_versions());
                assert!(versions.is_sorted_by(|one, next| one.version < next.version));
                assert!(versions.iter().all(|entry| entry.version <= record.newest));
                assert!(record.inline_versions.iter().all(|entry| versions.contains(entry)));
                for served in [Some(record.current), record.candidate].into_iter().flatten() {
                    assert!(record.inline_entry(served).is_some(), "a lookup needs a second read to find its version");
                }
                let has_previous =
                    record.previous.is_none_or(|previous| versions.iter().any(|entry| entry.version == previous));
                assert!(has_previous, "a pointer names a version that is gone");
                for entry in &versions {
                    let value = state.value(secret, entry).unwrap().expect("a version has no value");
                    assert!(state.dek(record.account, value.dek).unwrap().is_some(), "a value has no data key");
                    *account_bytes.entry(record.account).or_insert(0) += value.sealed.plaintext_len() as u64 + 256;
                }

                values += versions.len();
                if !record.deleting {
                    assert_eq!(state.secret_id(store, &record.name).unwrap(), Some(secret));
                    *secrets.entry(record.account).or_insert(0) += 1;
                }
            }
            TypedKey::Store { store } => {
                let record = state.store_even_deleting(store).unwrap().unwrap();
                if !record.deleting {
                    assert_eq!(state.store_id(record.account, &record.name).unwrap(), Some(store));
                    *stores.entry(record.account).or_insert(0) += 1;
                }
            }
            TypedKey::Value { .. } => values -= 1,
            TypedKey::Deleted { store, .. } => {
                let record = DeletedRecord::decode(&bytes).unwrap();
                let known = state.store_even_deleting(store).unwrap().is_some()
                    || state.deleted_store_record(record.secret.account, store).unwrap().is_some();
                assert!(known, "a deleted secret without its store");
                assert!(record.secret.inline_entry(record.secret.current).is_some() && !record.secret.deleting);
                let held = deleted.entry(record.secret.account).or_default();
                *held = (held.0 + 1, held.1 + record.bytes);
                copies += record.secret.inline_versions.len();
                indexed += 2;
            }
            TypedKey::DeletedStore { account, store } => {
                assert_eq!(state.deleted_store_record(account, store).unwrap().unwrap().store.account, account);
                match state.store_even_deleting(store).unwrap() {
                    Some(clearing) => assert!(clearing.deleting, "a store that is both there and deleted"),
                    None => {
                        let is_of =
                            |key: &Key| matches!(key.decode(), Ok(TypedKey::Deleted { store: of, .. }) if of == store);
                        assert!(
                            state.records().any(|(key, _)| is_of(&key)),
                            "a deleted store of which nothing is kept"
                        );
                    }
                }
            }
            TypedKey::StoreScopes { store } => {
                assert!(state.store_even_deleting(store).unwrap().is_some(), "scopes of no store")
            }
            TypedKey::DeletedStoreScopes { store } => {
                let is_of =
                    |key: &Key| matches!(key.decode(), Ok(TypedKey::DeletedStore { store: of, .. }) if of == store);
                assert!(state.records().any(|(key, _)| is_of(&key)), "scopes of a store that is not deleted");
            }
            TypedKey::DeletedUse { store, .. } => {
                let is_of = |key: &Key| matches!(key.decode(), Ok(TypedKey::Deleted { store: of, .. }) if of == store);
                let own = state.records().filter(|(key, _)| is_of(key));
                let sizes: Vec<_> = own.map(|(_, record)| DeletedRecord::decode(&record).unwrap().bytes).collect();
                let used = state::record::DeletedUseRecord::decode(&bytes).unwrap();
                assert_eq!((used.secrets as usize, used.bytes), (sizes.len(), sizes.iter().sum()));
            }
            TypedKey::DeletedValue { .. } => copies -= 1,
            TypedKey::DeletedUntil { .. } | TypedKey::DeletedOf { .. } => indexed -= 1,
            TypedKey::Reminder { store, secret } => {
                let record = state.reminder(store, secret).unwrap().unwrap();
                let of =
                    state.secret_even_deleting(store, secret).unwrap().expect("a reminder of a secret that is gone");
                let since = of.current_entry().unwrap().created;
                let due =
                    record.reminder.rotate_every_ms.map(|every| since.plus(std::time::Duration::from_millis(every)));
                assert_eq!(record.rotate_due, due);
                reminders += usize::from(record.reminder.expires.is_some()) + usize::from(due.is_some());
            }
            TypedKey::Due { .. } => reminders -= 1,
            TypedKey::Readers { store, secret } => {
                let is_kept = state.deleted_secret(store, secret).unwrap().is_some();
                assert!(is_kept || state.secret(store, secret).unwrap().is_some(), "readers of a secret that is gone");
            }
            TypedKey::Binding { consumer, name } => {
                let target = state.binding(&consumer, &name).unwrap().unwrap().target;
                assert!(state.bound_by(target.bound_to()).contains(&(consumer, name)));
                bindings += 1;
            }
            TypedKey::BoundBy { .. } => bound_by += 1,
            TypedKey::Dek { account, dek } => {
                for wrap in state.dek(account, dek).unwrap().unwrap().wraps {
                    *uses.entry((wrap.domain, wrap.epoch)).or_default() += 1;
                }
            }
            TypedKey::EpochUses { domain, epoch } => {
                let count =
                    u64::from_str_radix(&bytes.iter().skip(1).map(|b| format!("{b:02x}")).collect::<String>(), 16)
                        .unwrap();
                assert!(count < 128, "counts of this test fit one byte");
                let seen = uses.remove(&(domain, epoch));
                assert_eq!(seen, Some(count));
            }
            _ => {}
        }
    }

    assert!(uses.is_empty(), "data keys that no epoch counts");
    assert_eq!(bindings, bound_by);
    assert_eq!(values, 0, "values that no version names");
    assert_eq!(
        (copies, indexed, reminders),
        (0, 0, 0),
        "copies, and what finds them and reminders by time, belong together"
    );

    for owner in ["acme", "rival"].map(account) {
        let usage = state.usage(owner).unwrap();
        assert_eq!(usage.secrets, secrets.get(&owner).copied().unwrap_or(0));
        let held = state.holdings(owner).unwrap();
        let own = deleted.get(&owner).copied().unwrap_or_default();
        assert_eq!((held.deleted_secrets, held.deleted_bytes), own);
        assert_eq!(usage.stores, stores.get(&owner).copied().unwrap_or(0));
        if state.feature_level().unwrap().get() >= 10 {
            assert_eq!(state.account_use(owner).unwrap().bytes, account_bytes.get(&owner).copied().unwrap_or(0));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        failure_persistence: None,
        rng_seed: proptest::test_runner::RngSeed::Fixed(7),
        ..ProptestConfig::default()
    })]

    #[test]
    fn log_replay_is_deterministic(steps in steps()) {
        let fixture = run(&steps);
        let (state, applied) = replay(&fixture.log);
        assert_same_state(&state, &fixture.state);
        assert_consistent(&state);

        // Each change set equals the one of the first run, byte for byte, and revisions have no gaps.
        let sets: Vec<_> = applied.iter().filter_map(|applied| applied.change_set.clone()).collect();
        prop_assert_eq!(sets.len(), fixture.sets.len());
        for ((one, other), revision) in sets.iter().zip(&fixture.sets).zip(1..) {
            prop_assert_eq!(one.encoded(), other.encoded());
            prop_assert_eq!(one.position().revision.get(), revision);
        }

        // Audit entries form one chain that ends at the head.
        let mut previous = types::Hash::ZERO;
        for entry in applied.iter().filter_map(|applied| applied.audit.as_ref()) {
            prop_assert_eq!(entry.previous, previous);
            previous = state::AuditEntry::hash_of(&entry.encode());
        }
        prop_assert_eq!(state.audit_head().unwrap().hash, previous);
    }

    #[test]
    fn state_round_trips_through_records(steps in steps()) {
        let fixture = run(&steps);
        assert_same_state(&State::from_records(fixture.state.records()).unwrap(), &fixture.state);

        // The state depends neither on the order of the records nor on their history.
        let mut records: Vec<_> = fixture.state.records().collect();
        records.reverse();
        assert_same_state(&State::from_records(records).unwrap(), &fixture.state);

        let records = fixture.follower.records().map(|(key, value)| (key.clone(), value.to_bytes()));
        let of_records = Propagated::from_records(fixture.follower.head(), records);
        prop_assert_eq!(of_records.state_root(), fixture.follower.state_root());
    }

    #[test]
    fn reloading_state_does_not_change_replay_result(steps in steps(), cut in any::<prop::sample::Index>()) {
        let fixture = run(&steps);
        let cut = cut.index(fixture.log.len());
        let (before, _) = replay(&fixture.log[..cut]);

        let mut state = State::from_records(before.records()).unwrap();
        for (command, index) in fixture.log.iter().zip(1..).skip(cut) {
            state.apply(LogIndex::new(index), command).unwrap();
        }
        assert_same_state(&state, &fixture.state);
    }

    #[test]
    fn replica_fills_the_gap_after_any_backup(steps in steps(), cut in any::<prop::sample::Index>()) {
        let fixture = run(&steps);
        let (backup, _) = replay(&fixture.log[..=cut.index(fixture.log.len())]);

        let filled = backup.fill_gap(&fixture.follower, fixture.state.last_time()).unwrap().state;
        assert_consistent(&filled);
        let list_values = |state: &State| {
            let is_value = |key: &Key| matches!(key.decode(), Ok(TypedKey::Value { .. }));
            state.propagated().records().filter(|(key, _)| is_value(key)).map(|(key, value)| (key.clone(), value.to_bytes())).collect::<BTreeMap<_, _>>()
        };
        prop_assert_eq!(list_values(&filled), list_values(&fixture.state));
    }

    #[test]
    fn one_history_is_never_taken_for_a_fork(steps in steps()) {
        let fixture = run(&steps);
        let mut earlier = State::empty();
        for (command, index) in fixture.log.iter().zip(1..) {
            earlier.apply(LogIndex::new(index), command).unwrap();
            prop_assert_eq!(fixture.state.find_fork(&earlier, Some(earlier.last_time())).unwrap(), None, "at {}", index);
        }
    }

    #[test]
    fn bucket_hashes_cover_every_replicated_record(steps in steps()) {
        let fixture = run(&steps);
        let state = fixture.state.propagated();
        let buckets = state.buckets();
        let hashes = buckets.hashes();
        prop_assert_eq!(state_root_of_buckets(&hashes), Some(state.state_root()));

        let mut seen = 0;
        for bucket in 0..state::BUCKETS {
            let records: Vec<_> = buckets.records(bucket).collect();
            prop_assert!(records.iter().all(|record| bucket_of(record.key()) == bucket));
            prop_assert_eq!(bucket_hash(records.iter().copied()), hashes[usize::from(bucket)]);
            seen += records.len();
        }
        prop_assert_eq!(seen, state.len());
    }

    #[test]
    fn follower_rejects_change_set_with_flipped_bit(
        steps in steps(),
        at in any::<prop::sample::Index>(),
        bit in 0..8_u8
    ) {
        let fixture = run(&steps);
        let last = fixture.sets.last().unwrap();
        let mut follower = Propagated::empty();
        for set in &fixture.sets[..fixture.sets.len() - 1] {
            follower.accept(set).unwrap();
        }
        let before = follower.clone();

        let mut bytes = last.encoded().to_vec();
        let at = at.index(bytes.len());
        bytes[at] ^= 1 << bit;
        if let Ok(forged) = ChangeSet::decode(bytes.into()) {
            prop_assert!(follower.accept(&forged).is_err(), "byte {} of {:?}", at, last);
        }

        prop_assert_eq!(follower.head(), before.head());
        prop_assert_eq!(follower.state_root(), before.state_root());
        prop_assert!(follower.records().eq(before.records()));

        follower.accept(last).unwrap();
        let cluster = ClusterId::from_bytes(id("cluster"));
        let statement: BatchStatement = follower.batch_statement(cluster);
        prop_assert_eq!(statement, fixture.state.batch_statement(cluster));
    }
}

#[test]
fn clone_does_not_see_later_changes() {
    let mut fixture = Fixture::new();
    fixture.root(CommandBody::CreateAccount { account: account("acme"), name: "x".parse().unwrap() });
    let before = fixture.state.clone();
    let records: Vec<(Key, _)> = before.records().collect();

    fixture.root(CommandBody::CreateStore {
        account: account("acme"),
        store: store("main"),
        name: "main".parse().unwrap(),
    });

    assert!(before.records().eq(records));
    assert_ne!(before.state_root(), fixture.state.state_root());
    assert_eq!(before.next_job(), None::<JobId>);
}
