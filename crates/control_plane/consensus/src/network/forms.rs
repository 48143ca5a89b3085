//! Exposes this crate's private encodings to the fuzz tests. Each form is decoded, and the result is encoded again.

use bytes::Bytes;

use super::{
    AppliedEntry, Change, EncodedOverview, LeaderResponse, ProposeCall, Timed, calls, decode_forward, encode_forward,
};
use crate::{
    Runtime,
    format::{self, FormatError},
    integrity::reports::Report,
    snapshot::Label,
};

/// The encoding of one kind of stored record or network message.
pub struct Form {
    /// The form's name in messages.
    pub name: &'static str,
    /// Decodes the bytes and encodes the result again. An error is the decoder's message.
    pub reread: fn(Bytes) -> Result<Bytes, String>,
}

fn reread<T>(
    bytes: Bytes,
    decode: impl FnOnce(Bytes) -> Result<T, FormatError>,
    encode: impl FnOnce(&T) -> Bytes,
) -> Result<Bytes, String> {
    decode(bytes).map(|read| encode(&read)).map_err(|error| error.to_string())
}

fn forward<T: serde::Serialize + serde::de::DeserializeOwned>(bytes: Bytes) -> Result<Bytes, String> {
    reread(bytes, |bytes| decode_forward::<T>("forward", bytes), encode_forward)
}

macro_rules! forms {
    ($($name:literal: $decode:expr, $encode:expr;)*) => {
        vec![$(Form { name: $name, reread: |bytes| reread(bytes, $decode, $encode) }),*]
    };
}

pub fn forms<R: Runtime>() -> Vec<Form> {
    let mut forms = forms! {
        "log record": |bytes| format::decode_entry(9, bytes), format::encode_entry;
        "vote slot": format::decode_vote, format::encode_vote;
        "log id slot": format::decode_log_id, format::encode_log_id;
        "state label": Label::decode, Label::encode;
        "append call": calls::decode_append::<R>, calls::encode_append::<R>;
        "append answer": calls::decode_append_response, calls::encode_append_response;
        "answer in a stream of appends": calls::decode_streamed_response::<R>, calls::encode_streamed_response::<R>;
        "vote call": calls::decode_vote_request::<R>, calls::encode_vote_request::<R>;
        "vote answer": calls::decode_vote_response::<R>, calls::encode_vote_response::<R>;
        "snapshot call": calls::SnapshotChunk::decode, calls::SnapshotChunk::encode;
        "snapshot answer": calls::SnapshotResponse::decode, calls::SnapshotResponse::encode;
        "transfer call": calls::decode_transfer::<R>, calls::encode_transfer::<R>;
        "transfer answer": calls::decode_transfer_response::<R>, calls::encode_transfer_response::<R>;
        "propose call": ProposeCall::decode, ProposeCall::encode;
    };

    forms.push(Form { name: "change call", reread: forward::<Timed<Change>> });
    forms.push(Form { name: "question", reread: forward::<Timed<()>> });
    forms.push(Form { name: "answer to a proposal", reread: forward::<LeaderResponse<AppliedEntry>> });
    forms.push(Form { name: "answer to a change or a read", reread: forward::<LeaderResponse<u64>> });
    forms.push(Form { name: "answer about the members", reread: forward::<LeaderResponse<EncodedOverview>> });
    forms.push(Form { name: "report", reread: forward::<Report> });
    forms
}
