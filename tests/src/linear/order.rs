//! Checks that positions, versions, real time and the responses of edges agree.

use std::collections::{BTreeMap, HashMap};

use types::Position;

use super::{Call, History, Lookup, LookupOutcome, Op, Outcome, Violation};

/// A write or deletion that was acknowledged.
#[derive(Clone, Copy)]
struct Change {
    position: Position,
    /// The version created, or `None` for a deletion.
    version: Option<u64>,
    call: Call,
}

fn change(call: &Call) -> Option<Change> {
    match call.outcome {
        Outcome::Written { version, position } => Some(Change { position, version: Some(version), call: *call }),
        Outcome::Deleted { position } => Some(Change { position, version: None, call: *call }),
        _ => None,
    }
}

fn reject(what: String) -> Result<(), Violation> {
    Err(Violation(what))
}

pub(super) fn check(history: &History) -> Result<(), Violation> {
    let mut changes: Vec<Change> = history.calls.iter().filter_map(change).collect();
    changes.sort_by_key(|change| change.position);
    if let Some(pair) = changes.windows(2).find(|pair| pair[0].position == pair[1].position) {
        return reject(format!("two changes at one position: {:?} and {:?}", pair[0].call, pair[1].call));
    }
    check_real_time(&changes)?;

    let mut keys: BTreeMap<u32, Vec<Change>> = BTreeMap::new();
    for change in changes {
        keys.entry(change.call.key).or_default().push(change);
    }
    for (key, changes) in &keys {
        check_versions(*key, changes, history)?;
    }

    check_edges_monotonic(&history.lookups)?;
    let values = index_writes(&history.calls)?;
    let mut known = KnownVersions::from_writes(&values);
    history.lookups.iter().try_for_each(|lookup| check_lookup(lookup, history, &keys, &values, &mut known))
}

/// Checks that positions respect real time: if write A was acknowledged before write B started, A has the lower
/// position. `changes` must be sorted by position.
fn check_real_time(changes: &[Change]) -> Result<(), Violation> {
    let mut earliest: Option<&Change> = None;
    // Scan from the highest position down, tracking the earliest end time. A change that started later is out of order.
    for change in changes.iter().rev() {
        if let Some(earlier) = earliest.filter(|earlier| earlier.call.ended < change.call.began) {
            return reject(format!(
                "{:?} was acknowledged before {:?} began, but has a higher position",
                earlier.call, change.call
            ));
        }
        if earliest.is_none_or(|earliest| change.call.ended < earliest.call.ended) {
            earliest = Some(change);
        }
    }
    Ok(())
}

/// Checks that a key's versions increase with position, and do not outnumber the writes that may have succeeded.
fn check_versions(key: u32, changes: &[Change], history: &History) -> Result<(), Violation> {
    let versions: Vec<(u64, &Change)> =
        changes.iter().filter_map(|change| change.version.map(|version| (version, change))).collect();
    if let Some(pair) = versions.windows(2).find(|pair| pair[0].0 >= pair[1].0) {
        return reject(format!(
            "versions of key {key} do not rise with positions: {:?}, then {:?}",
            pair[0].1.call, pair[1].1.call
        ));
    }

    if let Some(pair) = changes.windows(2).find(|pair| pair[0].version.is_none()) {
        return reject(format!(
            "key {key} was deleted, and changed again: {:?}, then {:?}",
            pair[0].call, pair[1].call
        ));
    }

    let writes =
        history.calls.iter().filter(|call| call.key == key && matches!(call.op, Op::Create { .. } | Op::Set { .. }));
    // A rejected write creates no version.
    let writes_max =
        writes.filter(|call| matches!(call.outcome, Outcome::Written { .. } | Outcome::Unknown)).count() as u64;
    match versions.last() {
        Some((newest, change)) if *newest > writes_max => reject(format!(
            "key {key} has version {newest}, and at most {writes_max} writes: one counts twice, at the latest {:?}",
            change.call
        )),
        _ => Ok(()),
    }
}

/// Checks that no edge's position decreases, across all clients.
fn check_edges_monotonic(lookups: &[Lookup]) -> Result<(), Violation> {
    // Events per edge: time, returned position, and whether the event is the lookup's end.
    let mut edges: BTreeMap<u32, Vec<(u64, Position, bool)>> = BTreeMap::new();
    for lookup in lookups {
        if let LookupOutcome::Value { position, .. } = lookup.shown {
            edges
                .entry(lookup.edge)
                .or_default()
                .extend([(lookup.began, position, false), (lookup.ended, position, true)]);
        }
    }

    for (edge, mut events) in edges {
        events.sort_by_key(|(time, ..)| *time);
        // The highest position returned so far, which is a lower bound for lookups that start later.
        let mut highest = Position::default();
        for (_, position, ended) in events {
            if ended {
                highest = highest.max(position);
            } else if position < highest {
                return reject(format!("edge {edge} showed {highest}, and later {position}"));
            }
        }
    }
    Ok(())
}

/// Maps each value to the call that wrote it.
fn index_writes(calls: &[Call]) -> Result<HashMap<u64, Call>, Violation> {
    let mut values = HashMap::new();
    for call in calls {
        if let Op::Create { value } | Op::Set { value, .. } = call.op
            && let Some(other) = values.insert(value, *call)
        {
            reject(format!("the test wrote value {value} twice: {other:?} and {call:?}"))?;
        }
    }
    Ok(values)
}

/// The version-to-value mapping established by acknowledged writes and earlier lookups.
struct KnownVersions {
    by_version: HashMap<(u32, u64), u64>,
    by_value: HashMap<u64, u64>,
}

impl KnownVersions {
    fn from_writes(values: &HashMap<u64, Call>) -> Self {
        let mut known = Self { by_version: HashMap::new(), by_value: HashMap::new() };
        for (value, call) in values {
            if let Outcome::Written { version, .. } = call.outcome {
                known.record(call.key, version, *value);
            }
        }
        known
    }

    /// Records a pair. Returns false if it conflicts with an earlier one.
    fn record(&mut self, key: u32, version: u64, value: u64) -> bool {
        *self.by_version.entry((key, version)).or_insert(value) == value
            && *self.by_value.entry(value).or_insert(version) == version
    }
}

/// Checks that a lookup returned the key's newest value at the reported position, and honoured the minimum position.
fn check_lookup(
    lookup: &Lookup,
    history: &History,
    keys: &BTreeMap<u32, Vec<Change>>,
    values: &HashMap<u64, Call>,
    known: &mut KnownVersions,
) -> Result<(), Violation> {
    let changes = keys.get(&lookup.key).map_or(&[][..], Vec::as_slice);
    let LookupOutcome::Value { value, version, position } = lookup.shown else {
        return check_absent(lookup, history, changes);
    };
    if lookup.demanded.is_some_and(|demanded| position < demanded) {
        return reject(format!("less was shown than was demanded: {lookup:?}"));
    }

    // The value must come from a write that may have taken effect by then.
    let Some(write) = values.get(&value).filter(|write| write.key == lookup.key) else {
        return reject(format!("a value was shown that nobody wrote there: {lookup:?}"));
    };
    if write.began > lookup.ended {
        return reject(format!("a value was shown before it was written: {lookup:?}, {write:?}"));
    }
    match write.outcome {
        Outcome::Written { version: acknowledged, position: at } if acknowledged != version || at > position => {
            return reject(format!("a value was shown as another version, or too early: {lookup:?}, {write:?}"));
        }
        Outcome::Written { .. } | Outcome::Unknown => {}
        _ => return reject(format!("a value was shown that was rejected: {lookup:?}, {write:?}")),
    }

    if !known.record(lookup.key, version, value) {
        return reject(format!("one version with two values, or one value as two versions: {lookup:?}"));
    }

    let (before, after) = changes.split_at(changes.partition_point(|change| change.position <= position));
    // Versions rise with positions, and a deletion is the last change. It is therefore enough to check the change just
    // before this position and the one just after it.
    if let Some(newer) = before.last().filter(|change| change.version.is_none_or(|other| other > version)) {
        return reject(format!(
            "an older state was shown than that of its position: {lookup:?}, though {:?}",
            newer.call
        ));
    }
    match after.first().filter(|change| change.version.is_some_and(|other| other <= version)) {
        Some(later) => {
            reject(format!("a newer state was shown than that of its position: {lookup:?}, though {:?}", later.call))
        }
        None => Ok(()),
    }
}

/// Checks an "absent" response, which is valid before the key is bound and after a deletion has started.
fn check_absent(lookup: &Lookup, history: &History, changes: &[Change]) -> Result<(), Violation> {
    let bound = history.bound.get(lookup.key as usize).is_some_and(|bound| lookup.demanded >= Some(*bound));
    let deletion = |call: &&Call| call.key == lookup.key && call.op == Op::Delete && call.began < lookup.ended;
    let deleted = history
        .calls
        .iter()
        .filter(deletion)
        .any(|call| matches!(call.outcome, Outcome::Deleted { .. } | Outcome::Unknown));

    match (bound, changes.first()) {
        (true, Some(first)) if !deleted => {
            reject(format!("absence was claimed of what is there: {lookup:?}, {:?}", first.call))
        }
        _ => Ok(()),
    }
}
