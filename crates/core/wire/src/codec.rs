//! A protobuf codec for gRPC that rejects a message with too many fields before decoding it.
//!
//! An empty entry of a list takes two bytes on the wire and about a hundred in memory. A limit on the size of a message
//! therefore does not limit the memory that it needs. A limit on the number of its fields does.

use std::marker::PhantomData;

use prost::{
    Message,
    bytes::Buf,
    encoding::{DecodeContext, decode_key, skip_field},
};
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder},
};
use tonic_prost::ProstCodec;

/// The most fields that a message may have, where each entry of a list counts as one. Fields of nested messages do not
/// count. No call needs nearly as many.
const FIELDS_MAX: usize = 50_000;

/// The initial size of each call's send and receive buffers, on both client and server. Most messages fit. It is kept
/// small because the whole buffer is wiped afterwards.
const BUFFER_BYTES: usize = 2 << 10;
/// A stream sends its waiting messages once they have this many bytes.
const SEND_BYTES: usize = 32 << 10;

/// The codec of the generated stubs, as configured in the build script.
pub struct FieldLimitCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Default for FieldLimitCodec<T, U> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<T, U> Codec for FieldLimitCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = <ProstCodec<T, U> as Codec>::Encoder;
    type Decoder = FieldLimitDecoder<<ProstCodec<T, U> as Codec>::Decoder>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstCodec::<T, U>::raw_encoder(buffer_settings())
    }

    fn decoder(&mut self) -> Self::Decoder {
        FieldLimitDecoder(ProstCodec::<T, U>::raw_decoder(buffer_settings()))
    }
}

/// Counts the fields of a message, and then decodes it.
pub struct FieldLimitDecoder<D>(D);

impl<D: Decoder<Error = Status>> Decoder for FieldLimitDecoder<D> {
    type Item = D::Item;
    type Error = Status;

    fn decode(&mut self, src: &mut DecodeBuf<'_>) -> Result<Option<D::Item>, Status> {
        check_field_count(src)?;
        self.0.decode(src)
    }

    fn buffer_settings(&self) -> BufferSettings {
        self.0.buffer_settings()
    }
}

pub(crate) fn buffer_settings() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, SEND_BYTES)
}

pub(crate) fn check_field_count(src: &DecodeBuf<'_>) -> Result<(), Status> {
    // tonic passes a complete message in one contiguous chunk.
    if has_too_many_fields(src.chunk()) {
        return Err(Status::invalid_argument(format!(
            "the message has more than {FIELDS_MAX} entries: split it into smaller requests"
        )));
    }
    Ok(())
}

pub(crate) fn has_too_many_fields(message: &[u8]) -> bool {
    // A field has at least two bytes, so short messages need no count.
    message.len() > FIELDS_MAX && count_fields(message) > FIELDS_MAX
}

/// Counts the fields of a message. It stops at the first malformed field, which the decoder will reject.
fn count_fields(mut message: &[u8]) -> usize {
    let mut count = 0;
    while message.has_remaining()
        && let Ok((tag, kind)) = decode_key(&mut message)
        && skip_field(kind, tag, &mut message, DecodeContext::default()).is_ok()
    {
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    #[test]
    fn field_count_stops_at_first_malformed_field() {
        let put = vec![v1::SecretPut { name: "A".into(), value: vec![7; 300], ..Default::default() }; 40];
        let mut message =
            v1::WriteSecretsRequest { put, request_id: "one".into(), ..Default::default() }.encode_to_vec();
        assert_eq!(count_fields(&message), 41);

        message.extend([0xff; 3]);
        assert_eq!(count_fields(&message), 41);
        assert_eq!(count_fields(&[0x12, 0].repeat(70_000)), 70_000);
    }
}
