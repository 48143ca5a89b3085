//! Nodes that serve lookups report about once a minute who has read which secrets.
//!
//! The state keeps only the day of a read ([`state::record::ReadersRecord`]). So most reports contain nothing new, and
//! add nothing to the replicated log.

use state::{AccessItem, CommandBody, Key, ReportedRead, TypedKey, limits::READS_NOTED_MAX};
use types::{ConsumerKind, ConsumerName, NodeId, SecretId, StoreId};
use wire::{
    internal::{ReadsReport, SecretRead},
    parse::FieldError,
};

use super::credential_uses;
use crate::{core::Core, error::ApiError};

/// The maximum number of reads in a report.
const REPORTED_MAX: usize = 1000;

/// Validates a node's report of which secrets were read, and records the reads.
pub(crate) async fn note(core: &Core, node: NodeId, report: ReadsReport) -> Result<(), ApiError> {
    if report.reads.len().max(report.used_tokens.len()) > REPORTED_MAX {
        return Err(FieldError::new("reads", format!("has more than {REPORTED_MAX} entries")).into());
    }
    let reads = report.reads.into_iter().map(|read| parse(node, read)).collect::<Result<Vec<_>, _>>()?;
    let tokens = report.used_tokens.iter().map(|key| parse_token(key)).collect::<Result<Vec<_>, _>>()?;

    note_all(core, reads).await?;
    credential_uses::record(core, &tokens).await
}

fn parse_token(key: &[u8]) -> Result<AccessItem, FieldError> {
    match Key::from_bytes(key).decode() {
        Ok(TypedKey::ConsumerTokenId { consumer, token }) => Ok(AccessItem::ConsumerToken(consumer, token)),
        Ok(TypedKey::Rule { rule }) => Ok(AccessItem::Rule(rule)),
        _ => Err(FieldError::new("used_tokens", "has an entry that is not the key of a consumer token or rule")),
    }
}

/// Proposes a command that records `reads`, leaving out the ones that the state already has.
pub(crate) async fn note_all(core: &Core, reads: Vec<ReportedRead>) -> Result<(), ApiError> {
    let new = {
        let state = core.consensus.local_state();

        let mut new = Vec::new();
        for read in reads {
            if state.is_new_read(&read)? {
                new.push(read);
            }
        }
        new
    };

    for part in new.chunks(READS_NOTED_MAX) {
        core.propose_own(CommandBody::NoteReads { reads: part.to_vec() }).await?;
    }
    Ok(())
}

fn parse(node: NodeId, read: SecretRead) -> Result<ReportedRead, FieldError> {
    let id = |field: &'static str, bytes: &[u8]| {
        <[u8; 16]>::try_from(bytes).map_err(|_| FieldError::new(field, "is not a 16-byte id"))
    };
    let kind = u8::try_from(read.consumer_kind).ok().and_then(|kind| ConsumerKind::try_from(kind).ok());

    Ok(ReportedRead {
        store: StoreId::from_bytes(id("store_id", &read.store_id)?),
        secret: SecretId::from_bytes(id("secret_id", &read.secret_id)?),
        kind: kind.ok_or_else(|| FieldError::new("consumer_kind", "has an unknown value"))?,
        name: ConsumerName::new(read.consumer_name).map_err(|error| FieldError::malformed("consumer_name", error))?,
        node,
    })
}
