//! Checks that no part of a plaintext or token stays on the stack. From there, the padding of a later value can carry
//! it into memory that is never freed.

use std::{fs::File, hint::black_box, os::unix::fs::FileExt};

use seal::{KeyRing, OperatorToken};
use seams::{Entropy, sim::SimEntropy};
use types::KekEpoch;

use crate::ring::{CLUSTER, Fixture, wrap};

/// How much of the stack is searched.
const SEARCHED_BYTES: usize = 64 * 1024;
/// The shortest part that counts as found.
const PART_BYTES: usize = 6;

/// Runs `work`, and returns whether a part of `secret` is in the stack frames that it used.
fn leaves_on_stack(secret: &[u8], work: impl FnOnce()) -> bool {
    /// Returns the address below which `work` ran. The padding keeps the caller's next calls away from there.
    #[inline(never)]
    fn run_lower(work: impl FnOnce()) -> u64 {
        let padding = black_box([0_u8; SEARCHED_BYTES]);
        zeroize::zeroize_stack::<SEARCHED_BYTES>();
        run(work);
        black_box(&padding).as_ptr() as u64
    }

    #[inline(never)]
    fn run(work: impl FnOnce()) {
        work();
    }

    let memory = File::open("/proc/self/mem").unwrap();
    let mut stack = vec![0; SEARCHED_BYTES];
    let end = run_lower(work);
    memory.read_exact_at(&mut stack, end - SEARCHED_BYTES as u64).unwrap();

    let parts: std::collections::HashSet<&[u8]> = secret.windows(PART_BYTES).collect();
    stack.windows(PART_BYTES).any(|bytes| parts.contains(bytes))
}

/// Returns values that end at different places in a block of the cipher and of the hash.
fn make_values() -> impl Iterator<Item = Vec<u8>> {
    [15, 16, 40, 64, 127, 1000, 65_535].into_iter().map(|length| {
        let mut value = vec![0; length];
        SimEntropy::new(length as u64).fill(&mut value);
        value
    })
}

#[test]
fn search_finds_a_copy_on_the_stack() {
    let value = make_values().next().unwrap();

    assert!(leaves_on_stack(&value, || _ = black_box(*value.first_chunk::<15>().unwrap())));
}

#[test]
fn values_leave_nothing_on_the_stack() {
    let fixture = Fixture::new();
    let ring = KeyRing::new(CLUSTER);
    fixture.install(&ring, 1);
    let minted = fixture.mint(&ring, 1);
    let context = fixture.context(&minted);
    let key = ring.derive_value_key(&context, wrap(&minted)).unwrap();
    let expanded = key.expand();
    let mut left = Vec::new();

    for value in make_values() {
        let sealed = fixture.seal(&ring, &minted, &value);
        let uses: [(&str, &dyn Fn()); 4] = [
            ("fingerprint", &|| _ = ring.fingerprint(context.domain, KekEpoch::new(1), &[&value]).unwrap()),
            ("seal", &|| drop(fixture.seal(&ring, &minted, &value))),
            ("open", &|| drop(ring.open_value(&context, wrap(&minted), &sealed).unwrap())),
            ("look up", &|| drop(key.open(&expanded, sealed.as_bytes()).unwrap())),
        ];
        left.extend(
            uses.iter().filter(|(_, work)| leaves_on_stack(&value, work)).map(|(name, _)| (*name, value.len())),
        );
    }

    assert_eq!(left, []);
}

#[test]
fn hashing_a_token_leaves_nothing_on_the_stack() {
    let token = OperatorToken::generate(&SimEntropy::new(1));
    let mut secret = vec![0; 32];
    SimEntropy::new(1).fill(&mut secret);

    assert!(!leaves_on_stack(&secret, || _ = black_box(token.hash())));
}
