//! Counts what one write allocates in a node and its client. Each test runs in its own process, so other tests do not
//! affect the count.

use std::alloc::System;

use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};

use crate::harness::{Fixture, create, item, set, with_store};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The allocation budget of one write, including the outcome that it stores for retries. The budget is about 5% above
/// the measured cost, because random ids decide how many nodes of the state's map are copied. Bytes have a budget too,
/// because all memory is wiped before it is freed.
const ALLOCATIONS_MAX: usize = 410;
const BYTES_MAX: usize = 93_000;

#[tokio::test]
async fn write_at_leader_stays_within_allocation_budget() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    with_store(&client).await;
    let names = ["A", "B", "C", "D", "E", "F", "G", "H"];
    client.write_secrets(create(names.map(|name| item(name, "first")).into())).await.unwrap();

    // Take the minimum over many writes, to exclude background work and the first hundred writes, which also fill the
    // table of changed records. Use several secrets, because a long version history makes a write cost more.
    let mut allocations = usize::MAX;
    let mut bytes = usize::MAX;
    for number in 0..160 {
        let request = set(names[usize::from(number) / 20], vec![number; 100]);
        let region = Region::new(ALLOCATOR);
        client.write_secrets(request).await.unwrap();
        let stats = region.change();
        allocations = allocations.min(stats.allocations + stats.reallocations);
        bytes = bytes.min(stats.bytes_allocated);
    }

    println!("a write takes {allocations} allocations with {bytes} bytes");
    assert!(allocations <= ALLOCATIONS_MAX && bytes <= BYTES_MAX);
}
