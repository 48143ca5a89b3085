//! Fuzzes the parsers that read a lookup connection before the HTTP library does.

use std::{cell::RefCell, convert::Infallible, future::ready};

use hyper::{
    Request, Response, Uri,
    body::{Body, Incoming},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use lookup_server::fuzz::{parse_plain_get, rewrite_authorities};
use tokio::io::AsyncReadExt;

use super::{Outcome, Target};

pub(super) const TARGETS: &[Target] = &[
    Target::new("http2_authority", frame_seeds, fuzz_frames).with_words(&[":authority", "\x7f", "\x41", "\x01\x2c"]),
    Target::new("plain_get", request_seeds, fuzz_request).with_words(&[
        "\r\n",
        "\n",
        "\t",
        "Content-Length: 1\r\n",
        "Transfer-Encoding: chunked\r\n",
        "Connection: close\r\n",
        "Authorization: b\r\n",
    ]),
];

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;

fn frame_seeds() -> Vec<Vec<u8>> {
    let frame = |kind, flags, payload: &[u8]| [&[0, 0, payload.len() as u8, kind, flags, 0, 0, 0, 1], payload].concat();
    let indexed_name = b"\x83\x86\x41\x08run%2Fed";
    let literal_name = b"\x3f\xe1\x1f\x40\x0a:authority\x03a/b";
    let huffman = b"\x00\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x86\xa0\xe4\x1d\x13\x9d\x09";
    let padding_and_priority = b"\x02\0\0\0\0\x10\x01\x03a/b\0\0";

    vec![
        [frame(HEADERS, 0x04, indexed_name), frame(DATA, 0x01, indexed_name)].concat(),
        frame(HEADERS, 0x04, literal_name),
        frame(HEADERS, 0x04, huffman),
        frame(HEADERS, 0x2c, padding_and_priority),
    ]
}

/// Only the payload of a HEADERS frame may change, and how the bytes arrive must not matter.
fn fuzz_frames(frames: &[u8]) -> Outcome {
    let rewritten = rewrite_in_two_reads(frames, 0);
    assert_eq!(rewritten.len(), frames.len());
    for split in [frames.len() / 7, frames.len() / 2] {
        assert!(rewrite_in_two_reads(frames, split) == rewritten, "the result depends on the size of reads");
    }

    let mut expected = frames.to_vec();
    let mut start = 0;
    while let Some(header) = frames.get(start..start + 9) {
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        let payload = start + 9..start + 9 + length;
        start = payload.end;
        if header[3] == HEADERS && payload.end <= frames.len() {
            expected[payload.clone()].copy_from_slice(&rewritten[payload]);
        }
    }
    assert!(rewritten == expected, "a byte outside the headers has changed");

    match frames.iter().zip(&rewritten).filter(|(before, after)| before != after).count() {
        0 => Outcome::Rejected("no authority".to_owned()),
        changed => Outcome::Read(format!("{changed} bytes changed")),
    }
}

fn rewrite_in_two_reads(frames: &[u8], split: usize) -> Vec<u8> {
    let (first, second) = frames.split_at(split);
    let mut read = Vec::new();
    block_on(rewrite_authorities(PREFACE, first.chain(second)).read_to_end(&mut read)).expect("slices can be read");
    read.strip_prefix(PREFACE).expect("the preface is unchanged").to_vec()
}

fn request_seeds() -> Vec<Vec<u8>> {
    [
        "GET /v1/secrets/DB HTTP/1.1\r\nHost: edge\r\nAuthorization: Bearer a\r\nConnection: keep-alive\r\n\r\n",
        "GET /v1/secrets/web%2FDB HTTP/1.1\r\n\r\nGET /v1/secrets HTTP/1.1\r\n\r\n",
        "GET /v1/secret/data/db?version=2 HTTP/1.1\nX-Vault-Token: a\nContent-Type: text/plain\n\n",
    ]
    .map(Vec::from)
    .into()
}

/// hyper must agree about every request that the fast path accepts, or one request could be smuggled inside another.
fn fuzz_request(bytes: &[u8]) -> Outcome {
    let Some(accepted) = parse_plain_get(bytes) else { return Outcome::Rejected("left to hyper".to_owned()) };
    let Ok(target) = accepted.target.parse::<Uri>() else { return Outcome::Rejected("no URI".to_owned()) };

    let requests = parse_with_hyper(&bytes[..accepted.end].repeat(2));
    assert_eq!(requests.len(), 2, "hyper finds the end of the request elsewhere");
    for request in &requests {
        let tokens: Vec<_> = request.headers().get_all("authorization").iter().map(|value| value.as_bytes()).collect();
        assert_eq!(tokens, Vec::from_iter(accepted.authorization.as_deref()));
        assert!(request.method() == "GET" && *request.uri() == target && request.body().is_end_stream());
    }
    Outcome::Read(format!("{} headers", requests[0].headers().len()))
}

fn parse_with_hyper(bytes: &[u8]) -> Vec<Request<Incoming>> {
    let requests = RefCell::new(Vec::new());
    let service = service_fn(|request| {
        requests.borrow_mut().push(request);
        ready(Ok::<_, Infallible>(Response::new(String::new())))
    });

    let connection = TokioIo::new(tokio::io::join(bytes, tokio::io::sink()));
    block_on(http1::Builder::new().half_close(true).serve_connection(connection, service)).expect("hyper accepts it");
    requests.into_inner()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(future)
}
