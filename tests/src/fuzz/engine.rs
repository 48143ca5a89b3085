//! The main loop: it takes an input, changes it, runs it, and keeps it if it shows new behaviour.

use std::{
    collections::BTreeMap,
    panic::{self, AssertUnwindSafe},
    time::Duration,
};

use runtime::RealClock;
use seams::Clock;

use super::{
    BYTES_PER_BYTE, Seen, Target, committed,
    corpus::{file, hex},
    mutate,
    random::Random,
};

/// Keep at most this many inputs to change them further.
const KEPT_MAX: usize = 1024;
/// Tell at most this many behaviours apart. After that, nothing counts as new.
const BEHAVIOURS_MAX: usize = 4096;
/// Read the clock once in this many inputs.
const POLL_INTERVAL: u64 = 64;
/// Run at most this many inputs to make a failing one smaller.
const SMALLER_TRIES: usize = 4000;

pub struct Plan {
    /// The same seed gives the same inputs.
    pub seed: u64,
    /// The run stops after this time.
    pub time: Duration,
    /// The run also stops after this many inputs.
    pub inputs_max: u64,
    /// Returns how many bytes this process has allocated so far.
    pub allocated: fn() -> usize,
}

#[derive(Debug)]
pub struct Report {
    pub inputs: u64,
    /// This many inputs were read and not rejected.
    pub read: u64,
    /// Each new behaviour, with the shortest changed input that shows it.
    pub found: BTreeMap<String, Vec<u8>>,
    /// The seeds and the corpus show this many behaviours.
    pub known: usize,
    /// No input allocated more bytes than this.
    pub allocated_max: usize,
}

/// Runs the seeds and the corpus, then changes them until the plan's time or number of inputs is used up.
///
/// # Panics
/// It panics with the input if one breaks an invariant, or if a seed is rejected.
pub fn fuzz(target: &'static Target, plan: &Plan) -> Report {
    let clock = RealClock::new();
    let end = clock.monotonic() + plan.time;
    let mut random = Random::new(plan.seed, target.name);
    let mut report = Report { inputs: 0, read: 0, found: BTreeMap::new(), known: 0, allocated_max: 0 };
    let mut kept = Vec::new();
    let mut seen = std::collections::BTreeSet::new();
    for seed in (target.seeds)() {
        let (behaviour, read) = report.run(target, plan, &seed);
        assert!(read, "{}: a seed is refused: {behaviour}: {}", target.name, hex(&seed));
        seen.insert(behaviour);
        kept.push(seed);
    }
    assert!(!kept.is_empty(), "{}: no seeds", target.name);
    for input in committed(target.name) {
        seen.insert(report.run(target, plan, &input).0);
        kept.push(input);
    }
    report.known = seen.len();
    while report.inputs < plan.inputs_max && (!report.inputs.is_multiple_of(POLL_INTERVAL) || clock.monotonic() < end) {
        // Change the newest inputs more often. Their last change led somewhere new, so the next one may lead further.
        let newest = kept.len().saturating_sub(16);
        let place =
            if random.one_in(3) { newest + random.below(kept.len() - newest) } else { random.below(kept.len()) };
        let mut input = kept[place].clone();
        mutate::change(&mut random, target, &mut input, &kept);
        let (behaviour, _) = report.run(target, plan, &input);
        if seen.len() < BEHAVIOURS_MAX && seen.insert(behaviour.clone()) {
            report.found.insert(behaviour, input.clone());
            if kept.len() < KEPT_MAX {
                kept.push(input);
            }
        } else if let Some(longer) = report.found.get_mut(&behaviour)
            && input.len() < longer.len()
        {
            *longer = input;
        }
    }
    report
}

impl Report {
    /// Runs one input and checks the invariants. Returns the behaviour, and whether the decoder read the input.
    fn run(&mut self, target: &'static Target, plan: &Plan, input: &[u8]) -> (String, bool) {
        self.inputs += 1;
        match once(target, plan, input) {
            Ok((seen, allocated)) => {
                self.allocated_max = self.allocated_max.max(allocated);
                let (word, text, read) = match seen {
                    Seen::Rejected(text) => ("refused", text, false),
                    Seen::Read(text) => ("read", text, true),
                };
                self.read += u64::from(read);
                // The allocated bytes, in powers of four, are a part of the behaviour. Another amount hints at another
                // path in the decoder.
                (format!("{word}: {} ({})", masked(&text), allocated.checked_ilog2().unwrap_or_default() / 2), read)
            }
            Err(why) => fail(target, plan, input, &why),
        }
    }
}

/// Runs one input. The error names the invariant that it breaks.
fn once(target: &Target, plan: &Plan, input: &[u8]) -> Result<(Seen, usize), String> {
    let before = (plan.allocated)();
    let seen = panic::catch_unwind(AssertUnwindSafe(|| (target.run)(input))).map_err(|panic| said(&*panic))?;
    let allocated = (plan.allocated)() - before;
    let allowed = BYTES_PER_BYTE * input.len() + target.extra_bytes;
    if allocated > allowed {
        return Err(format!("{} bytes made it allocate {allocated}, {allowed} are allowed", input.len()));
    }
    Ok((seen, allocated))
}

fn said(panic: &(dyn std::any::Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    format!("it panics: {}", text.unwrap_or("without a word"))
}

/// Removes pieces of the input for as long as it still fails, and then panics with the rest.
fn fail(target: &'static Target, plan: &Plan, input: &[u8], why: &str) -> ! {
    // Silence the panics meanwhile. Otherwise every smaller input that still fails would print its own.
    let loud = panic::take_hook();
    panic::set_hook(Box::new(|_| {}));
    let mut small = input.to_vec();
    let mut piece = small.len() / 2;
    let mut tries = 0;
    while piece > 0 && tries < SMALLER_TRIES {
        let mut at = 0;
        while at < small.len() && tries < SMALLER_TRIES {
            let mut without = small.clone();
            without.drain(at..(at + piece).min(small.len()));
            tries += 1;
            if once(target, plan, &without).is_err() {
                small = without;
            } else {
                at += piece;
            }
        }
        piece /= 2;
    }
    let last = once(target, plan, &small).err().unwrap_or_else(|| why.to_owned());
    panic::set_hook(loud);
    panic!(
        "{}: {last}\nthe input, {} bytes (seed {}):\n{}\nonce it is mended, add this line to {}",
        target.name,
        small.len(),
        plan.seed,
        hex(&small),
        file(target.name).display()
    );
}

/// Replaces numbers and removes quoted text. They differ from input to input, but do not show another behaviour.
fn masked(text: &str) -> String {
    let mut out = String::new();
    let mut quoted = None;
    for c in text.chars().take(400) {
        match (quoted, c) {
            (Some(end), c) if c == end => quoted = None,
            (Some(_), _) => {}
            (None, '"' | '\'' | '`') => {
                quoted = Some(c);
                out.push(c);
            }
            (None, c) if c.is_ascii_hexdigit() && (c.is_ascii_digit() || out.ends_with('#')) => {
                if !out.ends_with('#') {
                    out.push('#');
                }
            }
            (None, c) => out.push(c),
        }
    }
    out
}
