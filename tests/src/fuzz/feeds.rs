//! Fuzzes the `feed` crate's file formats and snapshot chunks. `protocol` covers the other stream messages, and
//! `replicated` the change sets and statements inside them.

use std::{cell::RefCell, sync::OnceLock};

use bytes::Bytes;
use feed::{Cut, SnapshotBuilder};
use state::{BatchStatement, Signed};
use types::{ChainId, NodeId};
use wire::internal::{SnapshotBegin, SnapshotChunk};

use super::{
    Outcome, Target,
    replicated::{CLUSTER, batch_statement, generation, history},
    target::round_trip_form,
};

pub(super) const TARGETS: &[Target] = &[
    Target::new("feed_stored", seeds, fuzz_stored).with_repair(repair),
    Target::new("snapshot_chunk", chunk_seeds, fuzz_chunk).with_limits(8 << 10, 8 << 20),
];

/// Round-trips one of the edge's file formats. The input's first byte selects the format.
fn fuzz_stored(bytes: &[u8]) -> Outcome {
    let Some((form, bytes)) = bytes.split_first() else { return Outcome::Rejected("empty".into()) };
    let form = &feed::FORMS[usize::from(*form) % feed::FORMS.len()];
    round_trip_form(form.name, form.reread, bytes)
}

fn entry(signed: &[u8]) -> Vec<u8> {
    let set = history().change_sets.first().cloned().unwrap_or_default();
    [&[0, 1][..], &(signed.len() as u16).to_le_bytes(), signed, &set].concat()
}

fn mark(checkpoint: &[u8]) -> Vec<u8> {
    let mut bytes =
        [&[1][..], b"CMK1", &[1; 76], &(checkpoint.len() as u16).to_le_bytes(), checkpoint, &[0; 4]].concat();
    repair(&mut bytes);
    bytes
}

fn past(generation: &[u8], marks: u8) -> Vec<u8> {
    let length = (generation.len() as u16).to_le_bytes();
    let mut bytes = [&[2][..], b"CINPAST1", &[1], &[8; 32], &length, generation, &[marks]].concat();
    bytes.extend_from_slice(&vec![3; 44 * usize::from(marks)]);
    bytes.extend_from_slice(&[0; 4]);
    repair(&mut bytes);
    bytes
}

fn seeds() -> Vec<Vec<u8>> {
    let head = [&[3, 1][..], &[5; 56], b"what belongs to it"].concat();
    vec![
        entry(&[]),
        entry(&batch_statement()),
        mark(&[]),
        mark(&batch_statement()),
        past(&[], 0),
        past(&generation(), 2),
        head,
    ]
}

/// Recomputes a mutated file's CRC. In the high-water mark file, the CRC follows the checkpoint. In the chain history
/// file (`past`), it is at the end.
fn repair(input: &mut [u8]) {
    let forms = feed::FORMS.len() as u8;
    let Some((form, bytes)) = input.split_first_mut() else { return };

    let end = match *form % forms {
        1 => {
            let length = bytes
                .get(80..)
                .and_then(<[u8]>::first_chunk)
                .map_or(0, |length| usize::from(u16::from_le_bytes(*length)));
            bytes.len().min(82 + length + 4)
        }
        2 => bytes.len(),
        _ => return,
    };
    super::logs::repair_trailing_crc(&mut bytes[..end]);
}

/// Snapshots states from the golden logs, and returns the first message and first chunk of each.
fn cuts() -> &'static [(SnapshotBegin, SnapshotChunk)] {
    static CUTS: OnceLock<Vec<(SnapshotBegin, SnapshotChunk)>> = OnceLock::new();
    CUTS.get_or_init(|| history().states.iter().take(3).filter_map(begin_snapshot).collect())
}

fn begin_snapshot(state: &state::State) -> Option<(SnapshotBegin, SnapshotChunk)> {
    /// The size of a snapshot chunk: small enough for short inputs, and large enough to hold several buckets.
    const CHUNK_BYTES: usize = 1000;

    let cut = |signed| {
        Cut::plan(state.propagated().clone(), signed, None, CHUNK_BYTES, Default::default()).expect("it is in memory")
    };
    let unsigned = cut(Bytes::new());
    let statement = BatchStatement {
        cluster: CLUSTER,
        chain: ChainId::new(0),
        position: unsigned.position(),
        chain_hash: unsigned.chain_hash(),
        state_root: unsigned.state_root(),
    };

    let cut = cut(Signed { statement, signer: NodeId::new(1), signer_set: 1, signature: [5; 64] }.encode());
    Some((cut.begin(0), cut.make_chunk(0)?))
}

/// Input layout: snapshot index (1 byte), length of the bucket list (2 bytes), bucket list, records.
fn chunk_seeds() -> Vec<Vec<u8>> {
    let seed = |(index, (_, chunk)): (usize, &(SnapshotBegin, SnapshotChunk))| {
        [&[index as u8][..], &(chunk.proof.len() as u16).to_le_bytes(), &chunk.proof, &chunk.records].concat()
    };
    cuts().iter().enumerate().map(seed).collect()
}

fn new_builder(index: usize) -> SnapshotBuilder {
    SnapshotBuilder::begin_untrusted(CLUSTER, &cuts()[index].0, 1 << 20).expect("a snapshot that begins well")
}

fn fuzz_chunk(input: &[u8]) -> Outcome {
    thread_local! {
        /// A rejected chunk does not change the builder, so the next input can use it again.
        static BUILDERS: RefCell<Vec<Option<SnapshotBuilder>>> = const { RefCell::new(Vec::new()) };
    }

    let Some((number, rest)) = input.split_first() else { return Outcome::Rejected("empty".into()) };
    let Some((length, rest)) = rest.split_first_chunk() else { return Outcome::Rejected("no list".into()) };
    let Some((proof, records)) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length))) else {
        return Outcome::Rejected("a list that is cut off".into());
    };

    let number = usize::from(*number) % cuts().len();
    let sent =
        SnapshotChunk { index: 0, records: Bytes::copy_from_slice(records), proof: Bytes::copy_from_slice(proof) };

    BUILDERS.with_borrow_mut(|builders| {
        builders.resize_with(cuts().len(), || None);
        let mut snapshot = builders[number].take().unwrap_or_else(|| new_builder(number));

        match snapshot.add_chunk(&sent) {
            Ok(()) => {
                assert!(snapshot.add_chunk(&sent).is_err(), "a chunk is taken once");
                Outcome::Read(format!("{} buckets", proof.len() / 2))
            }
            Err(error) => {
                builders[number] = Some(snapshot);
                Outcome::Rejected(error.to_string())
            }
        }
    })
}
