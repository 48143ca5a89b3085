//! Fuzzes the `consensus` decoders: Raft log records, stored votes and log ids, state labels, and all messages between
//! voters.

use std::sync::OnceLock;

use consensus::Form;
use openraft_rt_tokio::TokioRuntime;

use super::{Outcome, Target, replicated::history, target::round_trip_form};

pub(super) const TARGETS: &[Target] = &[
    Target::new("raft_stored", || seeds(0..4), |bytes| fuzz_format(bytes, 0..4)),
    Target::new("raft_sent", || seeds(4..forms().len()), |bytes| fuzz_format(bytes, 4..forms().len())),
];

fn forms() -> &'static [Form] {
    static FORMS: OnceLock<Vec<Form>> = OnceLock::new();
    FORMS.get_or_init(consensus::forms::<TokioRuntime>)
}

/// Round-trips one of the formats in `range`. The input's first byte selects the format.
fn fuzz_format(bytes: &[u8], range: std::ops::Range<usize>) -> Outcome {
    let Some((form, bytes)) = bytes.split_first() else { return Outcome::Rejected("empty".into()) };
    let form = &forms()[range.start + usize::from(*form) % range.len()];
    round_trip_form(form.name, form.reread, bytes)
}

const VOTE: [u8; 17] = [3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 1];
const LOG_ID: [u8; 16] = [3, 0, 0, 0, 0, 0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0];

fn some_log_id() -> Vec<u8> {
    [&[1][..], &LOG_ID].concat()
}

/// Encodes a membership with two configurations and two nodes.
fn membership() -> Vec<u8> {
    let mut bytes = vec![2, 0, 2, 0];
    bytes.extend_from_slice(&[1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
    bytes.extend_from_slice(&[1, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
    bytes.extend_from_slice(&[
        2, 0, 1, 0, 0, 0, 0, 0, 0, 0, 3, 0, b'a', b':', b'1', 2, 0, 0, 0, 0, 0, 0, 0, 3, 0, b'b', b':', b'2',
    ]);
    bytes
}

fn records() -> Vec<Vec<u8>> {
    let record = |kind: u8, body: &[u8]| [&[1, kind, 3, 0, 0, 0, 0, 0, 0, 0][..], body].concat();
    let command = history().commands.first().cloned().unwrap_or_default();
    vec![record(0, &[]), record(1, &command), record(1, &[]), record(2, &membership())]
}

fn append(records: &[Vec<u8>]) -> Vec<u8> {
    let mut bytes = [&[1][..], &VOTE, &some_log_id(), &[0], &(records.len() as u32).to_le_bytes()].concat();
    for (index, record) in (9_u64..).zip(records) {
        bytes.extend_from_slice(&index.to_le_bytes());
        bytes.extend_from_slice(&(record.len() as u32).to_le_bytes());
        bytes.extend_from_slice(record);
    }
    bytes
}

/// Returns valid encodings of all formats, in any order. [`seeds`] matches them to the formats that accept them.
fn samples() -> Vec<Vec<u8>> {
    let id = some_log_id();
    let mut samples = records();
    samples.push([&[1][..], &VOTE].concat());
    samples.push([&[1][..], &LOG_ID].concat());

    // A state label: last applied log id, the membership's log id, the membership, and the record count.
    samples.push([&[1][..], &id, &id, &membership(), &[9, 0, 0, 0, 0, 0, 0, 0]].concat());

    samples.push(append(&[]));
    samples.push(append(&records()));
    samples.extend([vec![1, 0], [&[1, 1][..], &id].concat(), vec![1, 2], [&[1, 3][..], &VOTE].concat()]);
    samples.extend([[&[1, 0][..], &id].concat(), [&[1, 1][..], &LOG_ID].concat(), [&[1, 2][..], &VOTE].concat()]);
    samples.push([&[1][..], &VOTE, &id, &[1]].concat());
    samples.push([&[1][..], &VOTE, &[1], &id].concat());
    samples.push(
        [&[1][..], &VOTE, &id, &id, &membership(), &[100, 0, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0, 0, 0, 0], b"chunk"]
            .concat(),
    );
    samples.push([&[1][..], &VOTE, &[9, 0, 0, 0, 0, 0, 0, 0]].concat());
    samples.push([&[1][..], &VOTE, &[2, 0, 0, 0, 0, 0, 0, 0], &id].concat());
    samples.extend([[&[1, 1][..], &VOTE, &VOTE].concat(), [&[1, 2][..], &id, &id].concat()]);
    samples.push([&[1, 0x88, 0x13, 0, 0][..], b"command"].concat());

    // Postcard messages: add node 4 at "c:3" within 5 s, remove node 4, a query, and each kind of response.
    samples.extend([vec![1, 0x88, 0x27, 0, 4, 3, b'c', b':', b'3'], vec![1, 0x88, 0x27, 2, 4, 1], vec![1, 0x88, 0x27]]);
    samples.extend([
        vec![1, 0, 9],
        vec![1, 1, 1, 2, 3, b'b', b':', b'2'],
        vec![1, 2, 3, b'w', b'h', b'y'],
        vec![1, 5, 1, 3, 0],
    ]);
    samples.push(vec![1, 0, 2, 3, 1, 9, 2, 1, 1, 9, 1, 0, 2, 0, 1, 7]);

    // A report from node 2, with a generation, a fault and one log end.
    samples.push(vec![1, 2, 1, 1, 1, 0, 1, b'x', 1, 2, 9, 0, 1, 8, 77, 1, 8, 0, 99, 0, 0]);
    samples
}

fn seeds(range: std::ops::Range<usize>) -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for form in 0..range.len() {
        let candidates = samples().into_iter().map(|sample| [vec![form as u8], sample].concat());
        let before = seeds.len();
        seeds.extend(candidates.filter(|seed| matches!(fuzz_format(seed, range.clone()), Outcome::Read(_))));
        assert!(seeds.len() > before, "no sample of {}", forms()[range.start + form].name);
    }
    seeds
}
