//! Some HTTP/2 clients send the path of the UNIX socket as the authority: `:authority: run%2Fcinnabar%2Fedge.sock`.
//! gRPC for Python, C++, Java and Swift does so. Our HTTP library rejects such a request, because a path is not a valid
//! host. Nothing here needs the authority. So this module replaces each authority by letters before the library reads
//! it.
//!
//! Both peers keep a table of recent headers, limited by total length (HPACK, RFC 7541). The tables must stay in sync,
//! so the replacement has the same decoded and encoded lengths as the original.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, BytesMut};
use futures::future::BoxFuture;
use runtime::listen::Peer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;
use tonic::transport::server::Connected;

use crate::grpc::Cut;

/// The preface of every HTTP/2 client: `PRI * HTTP/2.0`, `SM`, and line breaks.
const PREFACE_BYTES: usize = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".len();
const FRAME_HEADER_BYTES: usize = 9;
/// The free space in the buffer before each read.
const READ_BYTES: usize = 8 << 10;
/// The longest frame that a client may send, unless the server allows more.
const FRAME_BYTES_MAX: usize = 16 << 10;
/// A value for `passing` that forwards the rest of the connection without inspecting it.
const ALL: usize = usize::MAX;
const HEADERS: u8 = 1;
const PADDED: u8 = 0x08;
const PRIORITY: u8 = 0x20;

/// Wraps a connection and rewrites each HTTP/2 `:authority`, so that the HTTP library accepts a socket path there.
pub(crate) struct AnyAuthority<S> {
    stream: S,
    /// The bytes that were read but not passed on yet.
    read: BytesMut,
    /// The number of bytes in `read` that were checked and may be passed on.
    checked: usize,
    /// The number of upcoming bytes to forward without inspecting them.
    passing: usize,
}

impl<S> AnyAuthority<S> {
    /// Wraps a connection whose first bytes were read before.
    pub(crate) fn new(first: &[u8], stream: S) -> Self {
        // HTTP/1.1 has no frames, and its library accepts any host.
        if !first.starts_with(b"PRI ") {
            return Self::unchanged(first, stream);
        }

        let mut connection = Self { stream, read: BytesMut::from(first), checked: 0, passing: PREFACE_BYTES };
        connection.check();
        connection
    }

    /// Wraps a connection without rewriting anything. `first` holds bytes that were already read from `stream`, and is
    /// returned before the rest.
    pub(crate) fn unchanged(first: &[u8], stream: S) -> Self {
        Self { stream, read: BytesMut::from(first), checked: first.len(), passing: ALL }
    }

    /// Scans the bytes in `read` up to the last complete frame, and rewrites the authority in each HEADERS frame.
    fn check(&mut self) {
        loop {
            let passed = self.passing.min(self.read.len() - self.checked);
            self.checked += passed;
            self.passing -= passed;

            let Some((header, rest)) = self.read[self.checked..].split_first_chunk_mut::<FRAME_HEADER_BYTES>() else {
                return;
            };
            let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
            let [kind, flags] = [header[3], header[4]];

            if kind == HEADERS && length <= FRAME_BYTES_MAX {
                let Some(frame) = rest.get_mut(..length) else { return };
                replace_authority(frame, flags);
            }
            self.passing = FRAME_HEADER_BYTES + length;
        }
    }
}

/// Replaces the authority in a HEADERS frame. It leaves a malformed frame as it is, because the library reports what is
/// wrong with it.
fn replace_authority(frame: &mut [u8], flags: u8) {
    let before = usize::from(flags & PADDED != 0) + if flags & PRIORITY == 0 { 0 } else { 5 };
    let Some(mut fields) = frame.get_mut(before..) else { return };
    while let Some(value) = next_authority(&mut fields) {
        match value {
            Text::Plain(bytes) => bytes.fill(b'a'),
            Text::Huffman(bytes) => write_letters(bytes),
        }
    }
}

/// A string in a header, in one of its two encodings.
enum Text<'a> {
    Plain(&'a mut [u8]),
    Huffman(&'a mut [u8]),
}

impl Text<'_> {
    fn is_authority(&self) -> bool {
        match self {
            Self::Plain(bytes) => **bytes == *b":authority",
            Self::Huffman(bytes) => **bytes == [0xb8, 0x3b, 0x53, 0x39, 0xec, 0x32, 0x7d, 0x7f],
        }
    }
}

/// Skips to the next `:authority` field that has a literal value, and returns that value.
fn next_authority<'a>(fields: &mut &'a mut [u8]) -> Option<Text<'a>> {
    loop {
        // The first byte's high bits give the kind of field. Its low `prefix` bits begin an HPACK table index or a new
        // table size. Index 1 has the name `:authority`.
        let (has_value, prefix) = match *fields.first()? {
            0x80.. => (false, 7),
            0x40.. => (true, 6),
            0x20.. => (false, 5),
            _ => (true, 4),
        };

        let entry = read_number(fields, prefix)?;
        if has_value {
            let is_authority = if entry == 0 { read_text(fields)?.is_authority() } else { entry == 1 };
            let value = read_text(fields)?;
            if is_authority {
                return Some(value);
            }
        }
    }
}

/// Reads an HPACK integer, which begins in the low `prefix` bits of the first byte.
fn read_number(from: &mut &mut [u8], prefix: u32) -> Option<usize> {
    let prefix_max = (1 << prefix) - 1;
    let mut value = usize::from(take_bytes(from, 1)?[0]) & prefix_max;
    if value == prefix_max {
        for shift in [0, 7, 14] {
            let byte = usize::from(take_bytes(from, 1)?[0]);
            value += (byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        return None;
    }
    Some(value)
}

fn read_text<'a>(from: &mut &'a mut [u8]) -> Option<Text<'a>> {
    let coded = *from.first()? >= 0x80;
    let length = read_number(from, 7)?;
    let bytes = take_bytes(from, length)?;
    Some(if coded { Text::Huffman(bytes) } else { Text::Plain(bytes) })
}

fn take_bytes<'a>(from: &mut &'a mut [u8], length: usize) -> Option<&'a mut [u8]> {
    let (taken, rest) = std::mem::take(from).split_at_mut_checked(length)?;
    *from = rest;
    Some(taken)
}

/// The number of characters whose Huffman code has 1, 2, 3, … bits (RFC 7541, appendix B). The codes are in numeric
/// order, the short ones first.
const CODES: [u32; 30] =
    [0, 0, 0, 0, 10, 26, 32, 6, 0, 5, 3, 2, 6, 2, 3, 0, 0, 0, 3, 8, 13, 26, 29, 12, 4, 15, 19, 29, 0, 4];

/// Counts the characters of a Huffman-coded string.
fn count_characters(coded: &[u8]) -> usize {
    let mut count = 0;
    let mut code = 0_u32;
    let mut first = 0_u32;
    let mut length = 0;

    for bit in coded.iter().flat_map(|byte| (0..8).rev().map(move |at| u32::from(byte >> at & 1))) {
        code = code << 1 | bit;
        first <<= 1;
        let Some(codes) = CODES.get(length) else { return count };
        length += 1;

        if code - first < *codes {
            count += 1;
            code = 0;
            first = 0;
            length = 0;
        } else {
            first += codes;
        }
    }
    count
}

/// Overwrites a Huffman-coded string with letters, keeping both its character count and its encoded length. The letters
/// have codes of 5 to 8 bits. A string that averages more than 8 bits per character cannot be matched, and is left
/// unchanged.
fn write_letters(coded: &mut [u8]) {
    const LETTERS: [(u32, u8); 4] = [(5, 0b00011), (6, 0b10_0011), (7, 0b111_0100), (8, 0b1111_1100)];
    let letters = count_characters(coded);
    let bits = coded.len() * 8;
    let Some(mut spare) = bits.checked_sub(letters * 5).filter(|spare| *spare <= letters * 3) else { return };

    let mut written = 0_u32;
    let mut length = 0;
    let mut bytes = coded.iter_mut();
    for _ in 0..letters {
        let more = spare.min(3);
        spare -= more;
        let (bits, code) = LETTERS[more];
        written = written << bits | u32::from(code);
        length += bits;

        if length >= 8 {
            length -= 8;
            if let Some(byte) = bytes.next() {
                *byte = (written >> length) as u8;
            }
        }
    }
}

impl<S: Connected<ConnectInfo = Peer>> Connected for AnyAuthority<S> {
    type ConnectInfo = Peer;

    fn connect_info(&self) -> Peer {
        self.stream.connect_info()
    }
}

impl<S: Cut> Cut for AnyAuthority<S> {
    fn abort_after(self, end: BoxFuture<'static, ()>) -> Self {
        Self { stream: self.stream.abort_after(end), ..self }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AnyAuthority<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        if this.checked == 0 && this.passing == ALL {
            return Pin::new(&mut this.stream).poll_read(cx, buffer);
        }

        while this.checked == 0 {
            this.read.reserve(READ_BYTES);
            if ready!(poll_read_buf(Pin::new(&mut this.stream), cx, &mut this.read))? == 0 {
                // The connection ended within a frame. Pass the rest on, so that the HTTP library reports the error.
                this.checked = this.read.len();
                break;
            }
            this.check();
        }

        let count = this.checked.min(buffer.remaining());
        buffer.put_slice(&this.read[..count]);
        this.read.advance(count);
        this.checked -= count;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AnyAuthority<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    /// `run%2Fcinnabar%2Fedge.sock` as plain text and in the Huffman code.
    const PLAIN: &[u8] = b"\x1arun%2Fcinnabar%2Fedge.sock";
    const CODED: &[u8] = b"\x93\xb2\xda\x95\x16\x12\x1a\xaa\x87\x18\xec\x54\x58\x4b\x24\xc5\x5d\x07\x27\x5f";

    /// Creates a request for `/`: method, scheme, path, and the fields in `rest`.
    fn request(stream: u8, rest: &[&[u8]]) -> Vec<u8> {
        let fields = [&[0x83, 0x86, 0x84], rest.concat().as_slice()].concat();
        let header = [0, 0, fields.len() as u8, HEADERS, 0x05, 0, 0, 0, stream];
        [&header, fields.as_slice()].concat()
    }

    /// Returns the authorities that a server sees if it reads `sent` in pieces of this size.
    async fn seen(sent: &[u8], piece: usize) -> Vec<String> {
        let (client, server) = tokio::io::duplex(piece);
        let (mut responses, mut client) = tokio::io::split(client);
        let (first, rest) = sent.split_at(4);
        let connection = AnyAuthority::new(first, server);

        let serving = async {
            let mut server = h2::server::handshake(connection).await.unwrap();
            let mut seen = Vec::new();
            while seen.len() < 3 {
                let (request, _) = server.accept().await.unwrap().unwrap();
                seen.push(request.uri().authority().unwrap().to_string());
            }
            seen
        };

        let mut nowhere = tokio::io::sink();
        tokio::join!(serving, client.write_all(rest), tokio::io::copy(&mut responses, &mut nowhere)).0
    }

    #[tokio::test]
    async fn authority_header_with_a_socket_path_is_accepted_in_plain_and_huffman_encoding() {
        let begin = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
        let name = b"\x0a:authority";
        let coded_name = b"\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f";

        for piece in [1, 7, 4096] {
            for fields in [
                [b"\x41", PLAIN].concat(),
                [b"\x41", CODED].concat(),
                [b"\x40", &name[..], PLAIN].concat(),
                [b"\x40", &coded_name[..], CODED].concat(),
            ] {
                // The second request refers to the table entry that the first one has added.
                let sent = [
                    &begin[..],
                    &request(1, &[&fields]),
                    &request(3, &[b"\xbe"]),
                    &request(5, &[b"\x01\x09localhost"]),
                ]
                .concat();
                let seen = seen(&sent, piece).await;
                assert_eq!(seen.iter().map(String::len).collect::<Vec<_>>(), [26, 26, 9], "{seen:?}");
            }
        }
    }

    #[test]
    fn rewritten_authority_keeps_decoded_and_encoded_length() {
        let mut path = CODED[1..].to_vec();
        assert_eq!(count_characters(&path), 26);
        write_letters(&mut path);
        assert_eq!((count_characters(&path), path.len()), (26, 19));
        assert_ne!(path, CODED[1..]);

        let mut rare = *b"\xff\xef\xff\x7f\xfb";
        write_letters(&mut rare);
        assert_eq!(
            (count_characters(&rare), &rare),
            (3, b"\xff\xef\xff\x7f\xfb"),
            "the codes of three tildes are longer than those of any three letters"
        );
    }

    #[test]
    fn truncated_or_malformed_headers_are_left_unchanged() {
        let whole = request(1, &[b"\x41", PLAIN]);
        for end in 0..whole.len() - FRAME_HEADER_BYTES {
            let mut cut = whole[FRAME_HEADER_BYTES..][..end].to_vec();
            replace_authority(&mut cut, 0x05);
            assert_eq!(cut, whole[FRAME_HEADER_BYTES..][..end]);
        }

        for flags in 0..=u8::MAX {
            replace_authority(&mut [0x41, 0xff, 0xff, 0xff, 0xff, 0xff], flags);
        }
    }
}
