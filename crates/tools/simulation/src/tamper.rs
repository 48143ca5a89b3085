//! A man in the middle between the voters and an edge, which drops, replays and alters messages. The edge must not
//! accept the result.

use bytes::Bytes;
use seams::{Entropy, sim::SimEntropy};
use wire::internal::{SubscribeDown, subscribe_down::Message};

use super::{history::History, net::Tamper};

/// A way to tamper with messages. The edge must reject or ignore the result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trick {
    /// Takes a change set out of a batch.
    DropsChangeSets,
    /// Sends the previous batch once more, before the next one.
    RepeatsBatches,
    /// Flips a bit of a change set.
    TurnsBits,
    /// Flips a bit in the signature of a batch.
    TurnsSignatures,
    /// Sends the previous checkpoint once more, after the next one.
    RepeatsCheckpoints,
    /// Changes a record of a snapshot.
    ChangesSnapshots,
}

impl Trick {
    pub const ALL: [Self; 6] = [
        Self::DropsChangeSets,
        Self::RepeatsBatches,
        Self::TurnsBits,
        Self::TurnsSignatures,
        Self::RepeatsCheckpoints,
        Self::ChangesSnapshots,
    ];

    /// Returns N such that, on average, one in N applicable messages is tampered with.
    const fn one_in(self) -> u64 {
        match self {
            Self::DropsChangeSets | Self::RepeatsBatches | Self::TurnsBits | Self::TurnsSignatures => 10,
            Self::RepeatsCheckpoints => 2,
            Self::ChangesSnapshots => 4,
        }
    }

    const fn applies_to(self, message: &Message) -> bool {
        match self {
            Self::RepeatsCheckpoints => matches!(message, Message::Checkpoint(_)),
            Self::ChangesSnapshots => matches!(message, Message::SnapshotChunk(_)),
            _ => matches!(message, Message::Batch(_)),
        }
    }
}

/// The length of the signature at the end of an encoded signed statement.
const SIGNATURE_BYTES: usize = 64;

/// Creates a man in the middle that tampers with some of the messages to an edge.
pub(super) fn tamper(trick: Trick, seed: u64, history: History) -> Tamper {
    let entropy = SimEntropy::new(seed);
    let mut last_message: Option<SubscribeDown> = None;

    Box::new(move |message| {
        let Some(kind) = message.message.as_ref().filter(|kind| trick.applies_to(kind)) else { return vec![message] };
        let previous = last_message.replace(message.clone());
        if !entropy.number().is_multiple_of(trick.one_in()) {
            return vec![message];
        }

        let sent = match (trick, previous) {
            (Trick::RepeatsBatches, Some(previous)) => Some(vec![previous, message.clone()]),
            (Trick::RepeatsCheckpoints, Some(previous)) => Some(vec![message.clone(), previous]),
            _ => alter_message(trick, kind, &entropy).map(|changed| vec![SubscribeDown { message: Some(changed) }]),
        };
        let Some(sent) = sent else { return vec![message] };

        history.count("messages tampered with");
        sent
    })
}

/// Returns the message to send instead, or `None` if it has nothing to alter.
pub(super) fn alter_message(trick: Trick, message: &Message, entropy: &SimEntropy) -> Option<Message> {
    let mut changed = message.clone();
    match (trick, &mut changed) {
        (Trick::DropsChangeSets | Trick::TurnsBits, Message::Batch(batch)) => {
            let index = entropy.number() as usize % batch.change_sets_encoded.len().max(1);
            let set = batch.change_sets_encoded.get_mut(index)?;
            if trick == Trick::TurnsBits {
                *set = flip_bit(set, set.len(), entropy)?;
            } else {
                batch.change_sets_encoded.remove(index);
            }
        }
        (Trick::TurnsSignatures, Message::Batch(batch)) => {
            batch.seal_encoded = flip_bit(&batch.seal_encoded, SIGNATURE_BYTES, entropy)?
        }
        // Flip a bit near the end of the chunk, so that it hits a record's content.
        (Trick::ChangesSnapshots, Message::SnapshotChunk(chunk)) => {
            chunk.records = flip_bit(&chunk.records, 8, entropy)?
        }
        _ => return None,
    }
    Some(changed)
}

/// Flips one bit somewhere in the last `tail_len` bytes.
fn flip_bit(bytes: &Bytes, tail_len: usize, entropy: &SimEntropy) -> Option<Bytes> {
    let first = bytes.len().checked_sub(tail_len.max(1))?;
    let mut bytes = bytes.to_vec();
    let at = first + entropy.number() as usize % tail_len.max(1);
    *bytes.get_mut(at)? ^= 1 << (entropy.number() % 8);
    Some(bytes.into())
}
