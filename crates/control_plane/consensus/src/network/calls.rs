//! Encodes and decodes Raft requests and responses.
//!
//! | form | bytes after the format byte |
//! |---|---|
//! | vote | term u64, candidate u64, granted u8 |
//! | append request | vote, optional previous log id, optional commit log id, count u32 and that many entries |
//! | entry | index u64, length u32, log record |
//! | append response | 0 success; 1 partial success, optional log id; 2 conflict; 3 higher vote, vote |
//! | append stream response | 0 durable up to, optional log id; 1 conflict, log id; 2 higher vote, vote |
//! | vote request | vote, optional last log id, leadership transfer u8 |
//! | vote response | vote, granted u8, optional last log id |
//! | snapshot chunk | vote, optional last log id, membership, file length u64, offset u64, then the bytes |
//! | snapshot response | vote, bytes received u64 |
//! | transfer request | vote of the leader, to u64, optional last log id |
//! | transfer response | 0 accepted; 1 vote changed, two votes; 2 log not flushed, two optional log ids |
//!
//! In a transfer response, the expected value precedes the actual one.
//!
//! openraft's conflict hints are not sent. Without one, the leader finds the last matching entry by binary search.

use bytes::{BufMut, Bytes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

use crate::{
    Runtime,
    format::{self, FormatError, Reader},
    raft::{LogId, SnapshotMeta, Types, Vote},
};

pub(crate) fn encode_append<R: Runtime>(request: &AppendEntriesRequest<Types<R>>) -> Bytes {
    let mut out =
        format::begin(64 + request.entries.iter().map(|entry| 12 + format::record_capacity(entry)).sum::<usize>());
    format::put_vote(&mut out, &request.vote);
    format::put_log_id_option(&mut out, request.prev_log_id.as_ref());
    format::put_log_id_option(&mut out, request.leader_commit.as_ref());

    out.put_u32_le(request.entries.len() as u32);
    for entry in &request.entries {
        out.put_u64_le(entry.log_id.index);

        // Write the entry straight into the message, so that it is copied only once. Its length is known only
        // afterwards.
        let length_at = out.len();
        out.put_u32_le(0);
        format::put_entry(&mut out, entry);
        let written = (out.len() - length_at - 4) as u32;
        out[length_at..length_at + 4].copy_from_slice(&written.to_le_bytes());
    }
    out.freeze()
}

/// Returns the length of the part of an append that precedes its entries.
pub(super) fn measure_append_header<R: Runtime>(request: &AppendEntriesRequest<Types<R>>) -> usize {
    encode_append::<R>(&AppendEntriesRequest { entries: Vec::new(), ..*request }).len()
}

pub(super) fn decode_append<R: Runtime>(bytes: Bytes) -> Result<AppendEntriesRequest<Types<R>>, FormatError> {
    let mut reader = Reader::new("append request", bytes)?;
    let vote = reader.vote()?;
    let prev_log_id = reader.log_id_option()?;
    let leader_commit = reader.log_id_option()?;

    let first = prev_log_id.as_ref().map_or(0, |id| id.index.saturating_add(1));
    let mut entries = Vec::new();
    for nth in 0..u64::from(reader.u32()?) {
        let index = reader.u64()?;
        let length = reader.u32()?;
        // openraft does not check that received entries are consecutive, and would write a gap into the log.
        if first.checked_add(nth) != Some(index) {
            return Err(reader.malformed("entries are not consecutive"));
        }
        entries.push(format::decode_entry(index, reader.take(length as usize)?)?);
    }

    reader.end()?;
    Ok(AppendEntriesRequest { vote, prev_log_id, entries, leader_commit })
}

/// The response to a single append. Unlike [`AppendResult`], it omits the log ids that the request already contains.
pub(super) enum AppendResponse {
    Success,
    PartialSuccess(Option<LogId>),
    Conflict,
    HigherVote(Vote),
}

impl AppendResponse {
    pub(super) fn from_result<R: Runtime>(result: AppendResult<Types<R>>) -> Self {
        match result {
            // openraft accepts all entries of a request or none.
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Converts the response into openraft's type. Returns `None` for an invalid response: one that reports a conflict
    /// although the request named no previous entry.
    pub(super) fn into_result<R: Runtime>(
        self,
        request: &AppendEntriesRequest<Types<R>>,
    ) -> Option<AppendResult<Types<R>>> {
        Some(match self {
            Self::Success => Ok(request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id)),
            Self::PartialSuccess(log_id) => Ok(log_id),
            Self::Conflict => Err(AppendError::Conflict { log_id: request.prev_log_id?, hint: None }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

pub(super) fn encode_append_response(response: &AppendResponse) -> Bytes {
    let mut out = format::begin(20);
    match response {
        AppendResponse::Success => out.put_u8(0),
        AppendResponse::PartialSuccess(id) => {
            out.put_u8(1);
            format::put_log_id_option(&mut out, id.as_ref());
        }
        AppendResponse::Conflict => out.put_u8(2),
        AppendResponse::HigherVote(vote) => {
            out.put_u8(3);
            format::put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

pub(super) fn decode_append_response(bytes: Bytes) -> Result<AppendResponse, FormatError> {
    let mut reader = Reader::new("append response", bytes)?;
    let response = match reader.u8()? {
        0 => AppendResponse::Success,
        1 => AppendResponse::PartialSuccess(reader.log_id_option()?),
        2 => AppendResponse::Conflict,
        3 => AppendResponse::HigherVote(reader.vote()?),
        _ => return Err(reader.malformed("unknown response type")),
    };
    reader.end().map(|()| response)
}

pub(super) fn encode_streamed_response<R: Runtime>(response: &AppendResult<Types<R>>) -> Bytes {
    let mut out = format::begin(20);
    match response {
        Ok(durable) => {
            out.put_u8(0);
            format::put_log_id_option(&mut out, durable.as_ref());
        }
        Err(AppendError::Conflict { log_id: id, hint: _ }) => {
            out.put_u8(1);
            format::put_log_id(&mut out, id);
        }
        Err(AppendError::HigherVote(vote)) => {
            out.put_u8(2);
            format::put_vote(&mut out, vote);
        }
    }
    out.freeze()
}

pub(super) fn decode_streamed_response<R: Runtime>(bytes: Bytes) -> Result<AppendResult<Types<R>>, FormatError> {
    let mut reader = Reader::new("append stream response", bytes)?;
    let response = match reader.u8()? {
        0 => Ok(reader.log_id_option()?),
        1 => Err(AppendError::Conflict { log_id: reader.log_id()?, hint: None }),
        2 => Err(AppendError::HigherVote(reader.vote()?)),
        _ => return Err(reader.malformed("unknown response type")),
    };
    reader.end().map(|()| response)
}

pub(super) fn encode_vote_request<R: Runtime>(request: &VoteRequest<Types<R>>) -> Bytes {
    let mut out = format::begin(36);
    format::put_vote(&mut out, &request.vote);
    format::put_log_id_option(&mut out, request.last_log_id.as_ref());
    out.put_u8(u8::from(request.leadership_transfer_from.is_some()));
    out.freeze()
}

pub(super) fn decode_vote_request<R: Runtime>(bytes: Bytes) -> Result<VoteRequest<Types<R>>, FormatError> {
    let mut reader = Reader::new("vote request", bytes)?;
    let mut request = VoteRequest::new(reader.vote()?, reader.log_id_option()?);
    if reader.flag()? {
        // The encoded request does not say which leader started the transfer. Use the candidate's vote as a placeholder
        // until `Server::resolve_transfer` replaces it.
        request.leadership_transfer_from = Some(request.vote);
    }
    reader.end().map(|()| request)
}

pub(super) fn encode_vote_response<R: Runtime>(response: &VoteResponse<Types<R>>) -> Bytes {
    let mut out = format::begin(36);
    format::put_vote(&mut out, &response.vote);
    out.put_u8(u8::from(response.vote_granted));
    format::put_log_id_option(&mut out, response.last_log_id.as_ref());
    out.freeze()
}

pub(super) fn decode_vote_response<R: Runtime>(bytes: Bytes) -> Result<VoteResponse<Types<R>>, FormatError> {
    let mut reader = Reader::new("vote response", bytes)?;
    let vote = reader.vote()?;
    let granted = reader.flag()?;
    let response = VoteResponse::new(vote, reader.log_id_option()?, granted);
    reader.end().map(|()| response)
}

/// A chunk of a snapshot file.
pub(super) struct SnapshotChunk {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    pub(super) length: u64,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

impl SnapshotChunk {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = format::begin(256 + self.bytes.len());
        format::put_vote(&mut out, &self.vote);
        format::put_log_id_option(&mut out, self.meta.last_log_id.as_ref());
        format::put_stored_membership(&mut out, &self.meta.last_membership);
        out.put_u64_le(self.length);
        out.put_u64_le(self.offset);
        out.put_slice(&self.bytes);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, FormatError> {
        let mut reader = Reader::new("snapshot request", bytes)?;
        let vote = reader.vote()?;
        let meta = SnapshotMeta { last_log_id: reader.log_id_option()?, last_membership: reader.stored_membership()? };
        Ok(Self { vote, meta, length: reader.u64()?, offset: reader.u64()?, bytes: reader.rest() })
    }
}

/// How many bytes of a snapshot file have arrived.
pub(super) struct SnapshotResponse {
    pub(super) vote: Vote,
    pub(super) received: u64,
}

impl SnapshotResponse {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = format::begin(25);
        format::put_vote(&mut out, &self.vote);
        out.put_u64_le(self.received);
        out.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, FormatError> {
        let mut reader = Reader::new("snapshot response", bytes)?;
        let response = Self { vote: reader.vote()?, received: reader.u64()? };
        reader.end().map(|()| response)
    }
}

pub(crate) fn encode_transfer<R: Runtime>(request: &TransferLeaderRequest<Types<R>>) -> Bytes {
    let mut out = format::begin(42);
    format::put_vote(&mut out, request.from_leader());
    out.put_u64_le(*request.to_node_id());
    format::put_log_id_option(&mut out, request.last_log_id());
    out.freeze()
}

pub(super) fn decode_transfer<R: Runtime>(bytes: Bytes) -> Result<TransferLeaderRequest<Types<R>>, FormatError> {
    let mut reader = Reader::new("transfer request", bytes)?;
    let request = TransferLeaderRequest::new(reader.vote()?, reader.u64()?, reader.log_id_option()?);
    reader.end().map(|()| request)
}

pub(super) fn encode_transfer_response<R: Runtime>(response: &TransferLeaderResponse<Types<R>>) -> Bytes {
    let mut out = format::begin(36);
    match response {
        Ok(()) => out.put_u8(0),
        Err(TransferLeaderError::VoteChanged { expected, actual }) => {
            out.put_u8(1);
            format::put_vote(&mut out, expected);
            format::put_vote(&mut out, actual);
        }
        Err(TransferLeaderError::LogNotFlushed { expected, actual }) => {
            out.put_u8(2);
            format::put_log_id_option(&mut out, expected.as_ref());
            format::put_log_id_option(&mut out, actual.as_ref());
        }
    }
    out.freeze()
}

pub(super) fn decode_transfer_response<R: Runtime>(
    bytes: Bytes,
) -> Result<TransferLeaderResponse<Types<R>>, FormatError> {
    let mut reader = Reader::new("transfer response", bytes)?;
    let response = match reader.u8()? {
        0 => Ok(()),
        1 => Err(TransferLeaderError::VoteChanged { expected: reader.vote()?, actual: reader.vote()? }),
        2 => Err(TransferLeaderError::LogNotFlushed {
            expected: reader.log_id_option()?,
            actual: reader.log_id_option()?,
        }),
        _ => return Err(reader.malformed("unknown response type")),
    };
    reader.end().map(|()| response)
}
