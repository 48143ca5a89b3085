//! Reads values for a person to compare. The edge does not count this process as their holder.

use std::collections::BTreeMap;

use cli_core::{EdgeArgs, Failure, Session};
use wire::{ReaderKind, v1};
use zeroize::Zeroizing;

use crate::{
    edge_reader::EdgeReader,
    variables::{self, Selection, Variable},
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

/// A variable's value at an edge.
pub struct ServedValue {
    pub value: Zeroizing<Vec<u8>>,
    pub tag: u64,
}

/// Reads the variables that `exec` would pass, from its edge and with its credential.
pub async fn read_variables(
    session: &Session,
    consumer: v1::ConsumerRef,
) -> Result<BTreeMap<String, ServedValue>, Failure> {
    let edge = connect(session, consumer).await?;
    let variables = variables::choose(&edge.list_bound().await?, &Selection::default(), None)?.variables;
    let outcomes = edge.get_many(variables.iter().map(Variable::to_wanted).collect()).await?;

    let found =
        variables.into_iter().zip(outcomes).filter_map(|(variable, outcome)| Some((variable.name, outcome.ok()?)));
    Ok(found.map(|(name, found)| (name, ServedValue { value: Zeroizing::new(found.value), tag: found.tag })).collect())
}

async fn connect(session: &Session, consumer: v1::ConsumerRef) -> Result<EdgeReader, Failure> {
    let source = EdgeArgs { edge: None, ca: None, token_file: None };
    EdgeReader::new(session, consumer, &source, ReaderKind::Inspection, String::new()).await
}
