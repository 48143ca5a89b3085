//! Feeds the decoders of the files that `feed` writes, and of the chunks of snapshots. The other messages of streams
//! are in `protocol`, and the change sets and statements inside them are in `replicated`.

use std::{cell::RefCell, sync::OnceLock};

use bytes::Bytes;
use feed::{Cut, SnapshotBuilder};
use state::{BatchStatement, Signed};
use types::{ChainId, NodeId};
use wire::internal::{SnapshotBegin, SnapshotChunk};

use super::{
    Seen, Target,
    replicated::{CLUSTER, batch_statement, generation, history},
    target::reread_form,
};

pub(super) const TARGETS: &[Target] = &[
    Target::new(
        "feed_stored",
        &[
            "feed/src/follower/record.rs",
            "feed/src/follower/mark.rs",
            "feed/src/follower/past.rs",
            "feed/src/head.rs",
            "feed/src/follower/table.rs",
        ],
        seeds,
        read,
    )
    .repaired(repair),
    Target::new("snapshot_chunk", &["feed/src/snapshot.rs"], chunks, chunk).up_to(8 << 10, 8 << 20),
];

/// The first byte selects the format.
fn read(bytes: &[u8]) -> Seen {
    let Some((form, bytes)) = bytes.split_first() else { return Seen::Rejected("empty".into()) };
    let form = &feed::FORMS[usize::from(*form) % feed::FORMS.len()];
    reread_form(form.name, form.reread, bytes)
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

/// Corrects the CRC. In a past it covers everything before it and ends the file. In a mark it comes right after the
/// checkpoint.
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
    super::logs::repair_last(&mut bytes[..end]);
}

/// Makes snapshots of states from the golden logs, and returns the first message and the first chunk of each.
fn cuts() -> &'static [(SnapshotBegin, SnapshotChunk)] {
    /// This keeps inputs small, but a chunk still has several buckets.
    const CHUNK_BYTES: usize = 1000;
    static CUTS: OnceLock<Vec<(SnapshotBegin, SnapshotChunk)>> = OnceLock::new();
    CUTS.get_or_init(|| {
        let cut = |state: &state::State| {
            let cut = |signed| Cut::new(state.propagated().clone(), signed, None, CHUNK_BYTES);
            let unsigned = cut(Bytes::new());
            let chain = ChainId::new(0);
            let position = unsigned.position();
            let chain_hash = unsigned.chain_hash();
            let state_root = unsigned.state_root();
            let statement = BatchStatement { cluster: CLUSTER, chain, position, chain_hash, state_root };
            let cut = cut(Signed { statement, signer: NodeId::new(1), signer_set: 1, signature: [5; 64] }.encode());
            Some((cut.begin(0), cut.make_chunk(0)?))
        };
        history().states.iter().take(3).filter_map(cut).collect()
    })
}

/// An input has the number of the snapshot (1 byte), the length of the list of buckets (2 bytes), this list, and the
/// records.
fn chunks() -> Vec<Vec<u8>> {
    let seed = |(number, (_, chunk)): (usize, &(SnapshotBegin, SnapshotChunk))| {
        [&[number as u8][..], &(chunk.proof.len() as u16).to_le_bytes(), &chunk.proof, &chunk.records].concat()
    };
    cuts().iter().enumerate().map(seed).collect()
}

fn begun(number: usize) -> SnapshotBuilder {
    SnapshotBuilder::begin_untrusted(CLUSTER, &cuts()[number].0, 1 << 20).expect("a snapshot that begins well")
}

fn chunk(input: &[u8]) -> Seen {
    thread_local! {
        /// A rejected chunk does not change the builder, so the next input can use it again.
        static BEGUN: RefCell<Vec<Option<SnapshotBuilder>>> = const { RefCell::new(Vec::new()) };
    }
    let Some((number, rest)) = input.split_first() else { return Seen::Rejected("empty".into()) };
    let Some((length, rest)) = rest.split_first_chunk() else { return Seen::Rejected("no list".into()) };
    let Some((proof, records)) = rest.split_at_checked(usize::from(u16::from_le_bytes(*length))) else {
        return Seen::Rejected("a list that is cut off".into());
    };
    let number = usize::from(*number) % cuts().len();
    let sent =
        SnapshotChunk { index: 0, records: Bytes::copy_from_slice(records), proof: Bytes::copy_from_slice(proof) };
    BEGUN.with_borrow_mut(|all| {
        all.resize_with(cuts().len(), || None);
        let mut snapshot = all[number].take().unwrap_or_else(|| begun(number));
        match snapshot.add_chunk(&sent) {
            Ok(()) => {
                assert!(snapshot.add_chunk(&sent).is_err(), "a chunk is taken once");
                Seen::Read(format!("{} buckets", proof.len() / 2))
            }
            Err(fault) => {
                all[number] = Some(snapshot);
                Seen::Rejected(fault.to_string())
            }
        }
    })
}
