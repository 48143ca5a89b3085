//! Exposes this crate's private decoders to the fuzz tests. Each entry decodes arbitrary bytes and encodes the result
//! again.

use bytes::Bytes;

use super::{mark, past::Past, record};
use crate::head;

/// A format of stored or sent bytes.
pub struct Form {
    /// The name of the format in messages.
    pub name: &'static str,
    /// Decodes the bytes and encodes the result again. The error is that of the decoder.
    pub reread: fn(Bytes) -> Result<Bytes, String>,
}

pub const FORMS: &[Form] = &[
    Form { name: "edge log entry", reread: reread_log_entry },
    Form { name: "mark", reread: reread_mark },
    Form { name: "past", reread: reread_past },
    Form { name: "head", reread: reread_head },
];

fn reread_log_entry(bytes: Bytes) -> Result<Bytes, String> {
    let (set, signed) = record::decode(&bytes).map_err(|fault| fault.to_string())?;
    Ok(record::encode(&set, signed.as_deref()))
}

fn reread_mark(bytes: Bytes) -> Result<Bytes, String> {
    let (sequence, read) = mark::decode(&bytes).ok_or("it cannot be decoded")?;
    Ok(mark::encode(sequence, &read).into())
}

fn reread_past(bytes: Bytes) -> Result<Bytes, String> {
    Ok(Past::decode(&bytes).ok_or("it cannot be decoded")?.encode().into())
}

fn reread_head(bytes: Bytes) -> Result<Bytes, String> {
    let (read, rest) = head::decode("head", bytes).map_err(|fault| fault.to_string())?;
    Ok(head::encode(&read, [&rest[..]]))
}
