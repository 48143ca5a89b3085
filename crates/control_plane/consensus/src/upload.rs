//! Sends the bulk of a large request ahead of it, in parts, so that it gets through a slow link.
//!
//! A log entry can have 8 MiB, and no fixed deadline suits both that and a peer that hangs. So each part has its own
//! deadline. The receiver stores the parts under the SHA-256 of the whole, and a retry continues after the last part
//! that arrived. The request itself then carries only that digest.
//!
//! | message | bytes |
//! |---|---|
//! | part | format byte, digest, total length u64, offset u64, then the bytes. An empty part only queries the offset. |
//! | response | format byte, the number of bytes that the receiver held before u64 |
//! | request | 0xFF, digest, then the bytes that precede the uploaded ones |
//!
//! A peer whose inbox is full rejects the parts, and gets the request in one piece.

use std::{collections::BTreeMap, time::Duration};

use bytes::{BufMut, Bytes};
use openraft::Instant as _;
use sha2::{Digest, Sha256};
use types::NodeId;

use crate::{
    Runtime,
    format::{self, FormatError, Reader},
    health::Vitals,
    options::Timing,
    peer::{PeerError, PeerRpc, PeerTransport, call_within},
};

/// The largest request that is sent in one piece. Larger ones are uploaded in parts. The limit is high enough for a
/// write of one maximum-size secret.
pub(crate) const INLINE_BYTES_MAX: usize = 96 << 10;
const PART_BYTES_MIN: usize = 32 << 10;
const PART_BYTES_MAX: usize = 1 << 20;
const PART_GROWTH_MAX: usize = 4;
/// The size of a probe message. It exceeds a jumbo frame, so it needs full-sized packets on any link.
const PROBE_BYTES: usize = 10_000;

/// The first byte of a request whose body was uploaded separately. An ordinary request never starts with this byte.
const UPLOADED_MARKER: u8 = 0xFF;
const DIGEST_BYTES: usize = 32;
const INBOX_BYTES_MAX: u64 = 64 << 20;
const INBOX_RETENTION: Duration = Duration::from_secs(60);

/// Chooses the size of each upload part, so that sending it takes about `target`. Larger parts would delay heartbeats
/// on the same network link.
pub(crate) struct PartSize {
    pub(crate) bytes: usize,
    target: Duration,
    round_trip: Duration,
}

impl PartSize {
    pub(crate) fn new(timing: &Timing) -> Self {
        Self { bytes: PART_BYTES_MIN, target: timing.heartbeat, round_trip: Duration::MAX }
    }

    pub(crate) fn adjust(&mut self, sent: usize, took: Duration) {
        self.round_trip = self.round_trip.min(took);
        let transfer = (took - self.round_trip).as_micros().max(1);

        let fitting = usize::try_from(sent as u128 * self.target.as_micros() / transfer).unwrap_or(usize::MAX);
        self.bytes = fitting.min(sent * PART_GROWTH_MAX).clamp(PART_BYTES_MIN, PART_BYTES_MAX);
    }
}

pub(crate) struct Uploader<'a> {
    pub(crate) transport: &'a dyn PeerTransport,
    pub(crate) to: NodeId,
    pub(crate) address: &'a str,
    pub(crate) timing: &'a Timing,
    pub(crate) vitals: &'a Vitals,
}

impl Uploader<'_> {
    /// Uploads `request` in parts if it is large, and returns the message to send in its place. The first
    /// `header_bytes` may differ in a retry, so they are not uploaded.
    pub(crate) async fn upload_if_large<R: Runtime>(
        &self,
        request: Bytes,
        header_bytes: usize,
    ) -> Result<Bytes, PeerError> {
        if request.len() <= INLINE_BYTES_MAX {
            return Ok(request);
        }

        let (header, bulk) = request.split_at(header_bytes);
        let digest = Sha256::digest(bulk);
        match Box::pin(self.send_parts::<R>(&digest, bulk)).await {
            Ok(()) => Ok([&[UPLOADED_MARKER], &digest[..], header].concat().into()),
            Err(PeerError::Malformed { .. }) => Ok(request),
            Err(error) => Err(error),
        }
    }

    /// Whether full-sized packets reach the peer. The probe is an upload part with an unexpected offset, so the peer
    /// stores nothing.
    pub(crate) async fn probe<R: Runtime>(&self) -> bool {
        let part = encode_part(&[0; DIGEST_BYTES], PROBE_BYTES + 1, 1, &[0; PROBE_BYTES]);
        matches!(self.send_part::<R>(part).await, Ok(_) | Err(PeerError::Malformed { .. }))
    }

    async fn send_parts<R: Runtime>(&self, digest: &[u8], bulk: &[u8]) -> Result<(), PeerError> {
        let mut size = PartSize::new(self.timing);
        let mut part = 0..0;
        while part.start < bulk.len() {
            let started = R::Instant::now();
            let held = self.send_part::<R>(encode_part(digest, bulk.len(), part.start, &bulk[part.clone()])).await?;
            size.adjust(part.len(), R::Instant::now() - started);

            if held < part.start {
                return Err(PeerError::Failed {
                    to: self.to,
                    reason: "the peer has discarded an unfinished upload".to_owned(),
                });
            }
            let next = if held == part.start { part.end } else { held };
            if next > held {
                self.vitals.record_transfer(Some(self.to));
            }
            part = next..bulk.len().min(next.saturating_add(size.bytes));
        }
        Ok(())
    }

    async fn send_part<R: Runtime>(&self, part: Bytes) -> Result<usize, PeerError> {
        let response =
            call_within::<R>(self.transport, self.to, self.address, PeerRpc::Upload, part, self.timing.stall()).await?;
        let held = Reader::new("upload response", response).and_then(|mut reader| reader.u64());
        held.map(|held| held as usize).map_err(|error| PeerError::Failed { to: self.to, reason: error.to_string() })
    }
}

fn encode_part(digest: &[u8], length: usize, offset: usize, bytes: &[u8]) -> Bytes {
    let mut out = format::begin(DIGEST_BYTES + 16 + bytes.len());
    out.put_slice(digest);
    out.put_u64_le(length as u64);
    out.put_u64_le(offset as u64);
    out.put_slice(bytes);
    out.freeze()
}

/// The uploads that this node is receiving, by digest.
#[derive(Default)]
pub(crate) struct UploadInbox(BTreeMap<Vec<u8>, Upload>);

struct Upload {
    length: u64,
    received: Vec<u8>,
    touched_at: Duration,
    is_used: bool,
}

impl UploadInbox {
    /// Handles [`PeerRpc::Upload`].
    pub(crate) fn receive_part(&mut self, request: Bytes, vitals: &Vitals) -> Result<Bytes, FormatError> {
        let mut reader = Reader::new("upload request", request)?;
        let digest = reader.take(DIGEST_BYTES)?.to_vec();
        let length = reader.u64()?;
        let offset = reader.u64()?;
        let bytes = reader.rest();

        let reserved: u64 = self.0.values().map(|upload| upload.length).sum();
        if !self.0.contains_key(&digest) && reserved.saturating_add(length) > INBOX_BYTES_MAX {
            return Err(reader.malformed("too many uploads are in progress"));
        }

        let now = vitals.now();
        let upload =
            self.0.entry(digest).or_insert(Upload { length, received: Vec::new(), touched_at: now, is_used: false });
        if offset.saturating_add(bytes.len() as u64) > upload.length {
            return Err(reader.malformed("the part extends beyond the upload"));
        }

        let held = upload.received.len();
        upload.touched_at = now;
        upload.is_used = false;
        if offset == held as u64 && !bytes.is_empty() {
            upload.received.extend_from_slice(&bytes);
            vitals.record_transfer(None);
        }

        let mut response = format::begin(8);
        response.put_u64_le(held as u64);
        Ok(response.freeze())
    }

    /// Reverses [`Uploader::upload_if_large`]. Returns `None` if the upload is missing, for example after a restart.
    pub(crate) fn restore_request(&mut self, request: Bytes) -> Option<Bytes> {
        let Some(reference) = request.strip_prefix(&[UPLOADED_MARKER]) else { return Some(request) };
        let (digest, header) = reference.split_at_checked(DIGEST_BYTES)?;

        // Free the uploads that earlier requests have consumed. Keep the current upload, because its request is retried
        // if the response gets lost.
        self.0.retain(|other, upload| !upload.is_used || other == digest);
        let upload = self.0.get_mut(digest).filter(|upload| upload.received.len() as u64 == upload.length)?;
        upload.is_used = true;
        Some([header, &upload.received].concat().into())
    }

    pub(crate) fn discard_abandoned(&mut self, now: Duration) {
        self.0.retain(|_, upload| now < upload.touched_at + INBOX_RETENTION);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::{FutureExt, future::BoxFuture};
    use parking_lot::Mutex;
    use seams::sim::ManualClock;
    use sim_runtime::SimRuntime;

    use super::*;

    /// A peer behind a link that fails every third call.
    struct FlakyPeer {
        /// `None` stands for a peer that rejects uploads.
        inbox: Option<Mutex<UploadInbox>>,
        vitals: Vitals,
        call_sizes: Mutex<Vec<usize>>,
    }

    impl PeerTransport for FlakyPeer {
        fn call(
            &self,
            to: NodeId,
            _: &str,
            rpc: PeerRpc,
            request: Bytes,
            _: Duration,
        ) -> BoxFuture<'static, Result<Bytes, PeerError>> {
            let mut sizes = self.call_sizes.lock();
            sizes.push(request.len());
            let response =
                match self.inbox.as_ref().map(|inbox| inbox.lock().receive_part(request, &self.vitals).unwrap()) {
                    None => Err(PeerError::Malformed { rpc, detail: String::new() }),
                    Some(_) if sizes.len().is_multiple_of(3) => Err(PeerError::Failed { to, reason: String::new() }),
                    Some(response) => Ok(response),
                };
            std::future::ready(response).boxed()
        }
    }

    fn make_vitals() -> Vitals {
        Vitals::new(Arc::new(ManualClock::at(Default::default())))
    }

    fn upload(peer: &FlakyPeer, request: &Bytes) -> Option<Bytes> {
        let uploader = Uploader {
            transport: peer,
            to: NodeId::new(2),
            address: "",
            timing: &Timing::default(),
            vitals: &peer.vitals,
        };
        SimRuntime::with_seed(1).block_on(uploader.upload_if_large::<SimRuntime>(request.clone(), 5)).ok()
    }

    fn make_request() -> Bytes {
        (0..1_000_000_u32).map(|number| (number % 251) as u8).collect()
    }

    #[test]
    fn interrupted_upload_sends_no_byte_twice() {
        let peer = FlakyPeer { inbox: Some(Mutex::default()), vitals: make_vitals(), call_sizes: Mutex::default() };
        let request = make_request();

        let reference = (0..20).find_map(|_| upload(&peer, &request)).unwrap();
        assert!(peer.call_sizes.lock().iter().sum::<usize>() < request.len() + 2_000);
        assert_eq!(peer.inbox.unwrap().lock().restore_request(reference.clone()), Some(request));
        assert_eq!(UploadInbox::default().restore_request(reference), None);
    }

    #[test]
    fn peer_that_rejects_uploads_gets_request_in_one_piece() {
        let peer = FlakyPeer { inbox: None, vitals: make_vitals(), call_sizes: Mutex::default() };
        assert_eq!(upload(&peer, &make_request()), Some(make_request()));
    }

    #[test]
    fn upload_inbox_rejects_uploads_beyond_its_size_limit() {
        let mut inbox = UploadInbox::default();
        let vitals = make_vitals();
        let announce = |digest: u8| encode_part(&[digest; DIGEST_BYTES], 40 << 20, 0, &[]);

        assert!(inbox.receive_part(encode_part(&[0; DIGEST_BYTES], 1, 0, &[1, 2]), &vitals).is_err());
        assert!(inbox.receive_part(announce(1), &vitals).is_ok());
        assert!(inbox.receive_part(announce(2), &vitals).is_err());
        inbox.discard_abandoned(vitals.now() + INBOX_RETENTION);
        assert!(inbox.receive_part(announce(2), &vitals).is_ok());
    }
}
