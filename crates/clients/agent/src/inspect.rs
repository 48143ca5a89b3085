//! Reads values for a person to compare. The edge does not count this process as their holder.

use std::collections::BTreeMap;

use cli_core::{EdgeArgs, Failure, Session};
use wire::{ReaderKind, v1};
use zeroize::Zeroizing;

use crate::{
    edge_reader::EdgeReader,
    variables::{self, Selection},
};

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
    let edge = connect(session, consumer).await?;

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

/// Reads the values that an export had, from the edge and with the credential that `exec` would use. `is_exported`
/// recognizes them by variable and tag. For a variable that has changed since, `find_version` names the old version.
pub async fn read_exported(
    session: &Session,
    consumer: v1::ConsumerRef,
    is_exported: impl Fn(&str, u64) -> bool,
    find_version: impl AsyncFn(&str) -> Option<u64>,
) -> Result<BTreeMap<String, Zeroizing<Vec<u8>>>, Failure> {
    let edge = connect(session, consumer).await?;
    let variables = variables::choose(&edge.list_bound().await?, &Selection::default(), None)?.variables;

    let mut wanted = Vec::with_capacity(variables.len());
    for variable in &variables {
        let is_changed = !is_exported(&variable.name, variable.tag);
        let version = if is_changed { find_version(&variable.name).await } else { None };
        wanted.push(v1::Wanted { which: version.map(v1::wanted::Which::Version), ..variable.to_wanted() });
    }

    let outcomes = variables.into_iter().zip(edge.get_many(wanted).await?);
    let found = outcomes.filter_map(|(variable, outcome)| {
        let found = outcome.ok()?;
        Some((variable.name, found.tag, Zeroizing::new(found.value)))
    });
    Ok(found.filter(|(name, tag, _)| is_exported(name, *tag)).map(|(name, _, value)| (name, value)).collect())
}

async fn connect(session: &Session, consumer: v1::ConsumerRef) -> Result<EdgeReader, Failure> {
    let source = EdgeArgs { edge: None, ca: None, token_file: None };
    EdgeReader::new(session, consumer, &source, ReaderKind::Inspection, String::new()).await
}
