//! Random mutations of an input.

use super::{Target, random::Random};

/// Numbers that often expose overflows and off-by-one errors in decoders.
const BOUNDARY_VALUES: [u64; 16] = [
    0,
    1,
    2,
    0x7f,
    0x80,
    0xff,
    0x100,
    0x7fff,
    0x8000,
    0xffff,
    0x10_0000,
    0x7fff_ffff,
    0x8000_0000,
    0xffff_ffff,
    0x7fff_ffff_ffff_ffff,
    u64::MAX,
];

/// Applies one to four mutations. If the target can repair checksums, does so four times out of five.
pub(super) fn mutate(random: &mut Random, target: &Target, input: &mut Vec<u8>, others: &[Vec<u8>]) {
    for _ in 0..=random.below(4) {
        mutate_once(random, target, input, others);
    }
    input.truncate(target.length_max);

    if let Some(repair) = target.repair
        && !random.one_in(5)
    {
        repair(input);
    }
}

fn mutate_once(random: &mut Random, target: &Target, input: &mut Vec<u8>, others: &[Vec<u8>]) {
    let at = random.below(input.len());
    match random.below(12) {
        0 | 1 => update_byte(input, at, |byte| byte ^ (1 << (at % 8))),
        2 => {
            let byte = random.number() as u8;
            update_byte(input, at, |_| byte);
        }
        3 => {
            let step = [1_u8, 255][random.below(2)];
            update_byte(input, at, |byte| byte.wrapping_add(step));
        }
        4 => input.truncate(at),
        5 | 6 => overwrite_number(random, input, at),
        7 => {
            // Delete a range.
            let end = at + random.below(input.len() - at + 1).min(64);
            input.drain(at..end);
        }
        8 => {
            // Duplicate a range.
            let end = at + random.below(input.len() - at + 1).min(64);
            let piece = input[at..end].to_vec();
            let to = random.below(input.len() + 1);
            insert(input, to, &piece);
        }
        9 => {
            // Insert a run of one byte.
            let byte = random.number() as u8;
            let count = random.below(32);
            insert(input, at, &vec![byte; count]);
        }
        10 => {
            // Splice in the tail of another input.
            if let Some(other) = random.pick(others) {
                let from = random.below(other.len());
                let tail = other[from..].to_vec();
                input.truncate(at);
                input.extend_from_slice(&tail);
            }
        }
        _ => match random.pick(target.words) {
            Some(word) => insert(input, at, word.as_bytes()),
            None => overwrite_varint(random, input, at),
        },
    }
}

fn update_byte(input: &mut [u8], at: usize, change: impl FnOnce(u8) -> u8) {
    if let Some(byte) = input.get_mut(at) {
        *byte = change(*byte);
    }
}

fn insert(input: &mut Vec<u8>, at: usize, piece: &[u8]) {
    input.splice(at..at, piece.iter().copied());
}

/// Overwrites bytes with a boundary value or a nearly correct length. Width and byte order are random.
fn overwrite_number(random: &mut Random, input: &mut [u8], at: usize) {
    let rest = (input.len() - at) as u64;
    let near = [rest, rest.wrapping_sub(1), rest + 1, input.len() as u64, rest.wrapping_sub(4), rest.wrapping_sub(8)];
    let value = if random.one_in(3) {
        near[random.below(near.len())]
    } else {
        BOUNDARY_VALUES[random.below(BOUNDARY_VALUES.len())]
    };

    let width = [1, 2, 4, 8][random.below(4)];
    let bytes = if random.one_in(2) { value.to_le_bytes() } else { value.rotate_right(8 * width as u32).to_be_bytes() };
    for (to, byte) in input.iter_mut().skip(at).zip(bytes.iter().take(width)) {
        *to = *byte;
    }
}

/// Replaces a byte with a boundary value, in the varint encoding of postcard and protobuf.
fn overwrite_varint(random: &mut Random, input: &mut Vec<u8>, at: usize) {
    let mut bytes = Vec::new();
    prost::encoding::encode_varint(BOUNDARY_VALUES[random.below(BOUNDARY_VALUES.len())], &mut bytes);
    let end = (at + 1).min(input.len());
    input.splice(at..end, bytes);
}
