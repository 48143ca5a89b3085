//! Bounds the allocations and reads per write, and the memory per secret. The allocator counts for the whole process, so this file
//! has only one test.
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

#[allow(dead_code, reason = "the other tests need more of it")]
#[path = "state/fixture.rs"]
mod fixture;

use std::alloc::System;

use fixture::{Fixture, account, dek, new_dek, new_secret, operator, sealed, store};
use state::{
    ChangeSet, Command, CommandBody, FEATURE_LEVEL_MAX, NewSecret, Principal, RequestKey, SealedInput, Stage, State,
    limits::{Quota, VERSIONS_MAX},
};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, Stats, StatsAlloc};
use types::{KekEpoch, LogIndex, RequestId, SecretId, ValueId};

#[global_allocator]
static COUNTING: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const SECRETS: u128 = 2000;
const VALUE_BYTES: usize = 256;
const WRITES: usize = 32;

/// Derives an id from a number, distributed like a random id.
fn mix(number: u128) -> [u8; 16] {
    number.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835).to_be_bytes()
}

fn make_value(fixture: &mut Fixture) -> SealedInput {
    sealed(ValueId::from_bytes(mix(u128::from_be_bytes(*fixture.value_id().as_bytes()))), dek("k"), VALUE_BYTES)
}

fn bootstrap_cluster() -> Fixture {
    let mut fixture = Fixture::empty();
    let mut init = fixture::init();
    init.settings.feature_level = FEATURE_LEVEL_MAX;
    init.settings.quota = Quota { secrets: u32::MAX, ..Quota::default() };
    fixture.apply(Principal::System, None, CommandBody::InitCluster(Box::new(init))).result.unwrap();

    for body in [
        CommandBody::CreateAccount { account: account("a"), name: "a".parse().unwrap() },
        CommandBody::CreateStore { account: account("a"), store: store("s"), name: "s".parse().unwrap() },
        CommandBody::MintDek { account: account("a"), dek: new_dek(dek("k"), KekEpoch::new(1), None), grace: false },
    ] {
        fixture.root(body).result.unwrap();
    }
    fixture
}

fn create_secrets(fixture: &mut Fixture, numbers: std::ops::Range<u128>) -> CommandBody {
    let item = |number| NewSecret {
        id: SecretId::from_bytes(mix(number)),
        ..new_secret(&format!("SECRET_{number:07}"), "workers", make_value(fixture))
    };
    CommandBody::CreateSecrets {
        account: account("a"),
        store: store("s"),
        items: numbers.map(item).collect(),
        new_dek: None,
    }
}

/// A command that gives a secret a new value, with a request id.
fn set_value(fixture: &mut Fixture, secret: u128) -> Command {
    let value = make_value(fixture);
    let request = RequestKey { id: RequestId::from_bytes(*value.value_id.as_bytes()), fingerprint: [1; 32] };
    let body = CommandBody::SetValue {
        account: account("a"),
        store: store("s"),
        secret: SecretId::from_bytes(mix(secret)),
        value,
        expect: None,
        stage: Stage::Current,
        scopes: None,
        comment: None,
        new_dek: None,
    };
    fixture.command(operator("root"), Some(request), body)
}

fn count<T>(work: impl FnOnce() -> T) -> (T, Stats) {
    let region = Region::new(COUNTING);
    let result = work();
    (result, region.change())
}

/// Measures one write at a control node, and its change set at an edge. Readers still hold the previous state, so each
/// changed path in the tree has to be copied.
fn count_write(fixture: &mut Fixture, secret: u128) -> [Stats; 2] {
    let command = set_value(fixture, secret);
    let _held = (fixture.state.clone(), fixture.follower.clone());

    let index = LogIndex::new(fixture.state.applied_index().get() + 1);
    let (applied, at_control) = count(|| fixture.state.apply(index, &command).unwrap());

    let sent = applied.change_set.unwrap().encoded().clone();
    let (_, at_edge) = count(|| {
        fixture.follower.accept(&ChangeSet::decode(sent).unwrap()).unwrap();
        fixture.follower.state_root()
    });
    [at_control, at_edge]
}

#[test]
fn writes_stay_within_their_memory_budgets() {
    let mut fixture = bootstrap_cluster();
    for first in (0..SECRETS).step_by(1000) {
        let body = create_secrets(&mut fixture, first..first + 1000);
        fixture.root(body).result.unwrap();
    }

    let (_loaded, stats) = count(|| State::from_records(fixture.state.records()).unwrap());
    let bytes_per_secret = (stats.bytes_allocated - stats.bytes_deallocated) / SECRETS as usize;
    // A secret has four records: name, metadata, value and authors. In a large state it needs less memory, because more
    // records share each bucket, and the store's history, which takes 23 bytes for each secret here, is bounded.
    assert!(bytes_per_secret <= 1245, "a secret takes {bytes_per_secret} bytes");

    // Fill the version history first, so that each measured write also drops the oldest version.
    for _ in 0..VERSIONS_MAX {
        count_write(&mut fixture, 0);
    }
    let writes: Vec<_> = (0..WRITES).map(|_| count_write(&mut fixture, 0)).collect();

    let command = set_value(&mut fixture, 0);
    let index = LogIndex::new(fixture.state.applied_index().get() + 1);
    let (_, reads) = state::trace_reads(|| fixture.state.apply(index, &command).unwrap());
    assert!(reads.len() <= 29, "a write makes {} reads", reads.len());

    let average = |node: usize| {
        let calls: usize = writes.iter().map(|stats| stats[node].allocations + stats[node].reallocations).sum();
        (calls / WRITES, writes.iter().map(|stats| stats[node].bytes_allocated).sum::<usize>() / WRITES)
    };
    let at_control = average(0);
    let at_edge = average(1);

    println!("a secret takes {bytes_per_secret} bytes, `apply` {at_control:?} and an edge {at_edge:?}");
    assert!(at_control.0 <= 100 && at_control.1 <= 16_000, "allocations and bytes of `apply`: {at_control:?}");
    assert!(at_edge.0 <= 32 && at_edge.1 <= 5500, "allocations and bytes at an edge: {at_edge:?}");
}
