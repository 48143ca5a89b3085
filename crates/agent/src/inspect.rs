//! Reads values for a person to compare. The edge does not count this process as their holder.

use cli_core::{EdgeArgs, Failure, Session};
use wire::{ReaderKind, v1};
use zeroize::Zeroizing;

use crate::edge_reader::EdgeReader;

/// A secret's value before and after its last change.
pub struct LastChange {
    pub previous: Zeroizing<Vec<u8>>,
    pub current: Zeroizing<Vec<u8>>,
}

/// Reads a secret as a consumer, from the edge and with the credential that `exec` would use. Fails unless its current
/// version there is `version`.
pub async fn read_last_change(
    session: &Session,
    consumer: v1::ConsumerRef,
    wanted: v1::Wanted,
    version: u64,
) -> Result<LastChange, Failure> {
    let source = EdgeArgs { edge: None, ca: None, token_file: None };
    let edge = EdgeReader::new(session, consumer, &source, ReaderKind::Inspection, String::new()).await?;

    let which = Some(v1::wanted::Which::Pointer(v1::Pointer::Previous.into()));
    let previous = v1::Wanted { which, ..wanted.clone() };
    let binding = wanted.binding.clone();
    let mut outcomes = edge.get_many(vec![previous, wanted]).await?.into_iter();
    let mut take_next = || {
        let found = outcomes.next().transpose().map_err(|error| Failure::for_value(&binding, &error))?;
        Ok::<_, Failure>(found.unwrap_or_default())
    };

    let previous = Zeroizing::new(take_next()?.value);
    let found = take_next()?;
    let current = Zeroizing::new(found.value);
    if found.version != version {
        return Err(Failure::failed("the edge serves another version"));
    }
    Ok(LastChange { previous, current })
}
