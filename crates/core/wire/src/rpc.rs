//! Lets one gRPC stack serve all RPCs of the control plane.
//!
//! tonic's stubs compile the whole stack again for each message type. With [`ByteCodec`], the stack carries bytes, and
//! only [`Payload`] knows their type. The bytes on the wire are the same.

use bytes::{Buf, BufMut, Bytes};
use prost::{DecodeError, Message};
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

pub use crate::codec::{FieldLimitCodec, FieldLimitDecoder};
use crate::codec::{buffer_settings, check_field_count};

/// A request or a reply. Unlike those of [`Message`], these methods are not generic, so only this crate compiles them.
pub trait Payload: Message + Default + Sized + 'static {
    /// Appends the encoded message. Reserve room first, or a reallocation may leave a copy of a value in memory.
    fn append_to(&self, buffer: &mut Vec<u8>);

    fn to_vec(&self) -> Vec<u8>;

    fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError>;
}

/// The request of an RPC of the control plane.
pub trait Rpc: Payload {
    /// Such as `/cinnabar.v1.Stores/ListDeleted`.
    const PATH: &'static str;
    /// The name in permissions, metrics and the audit log, such as `stores.list_deleted`.
    const OPERATION: &'static str;
    /// The reply, or one part of a streamed reply.
    type Reply: Payload;
}

/// Passes encoded messages through. Like the codec of the stubs, it rejects one with too many fields.
#[derive(Clone, Copy)]
pub struct ByteCodec;

impl Codec for ByteCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for ByteCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}

impl Decoder for ByteCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        check_field_count(buffer)?;
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffer_settings()
    }
}
