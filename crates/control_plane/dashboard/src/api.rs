//! An in-process gRPC client for the control node that hosts the dashboard.

use std::sync::{Arc, Mutex, PoisonError};

use axum::{Router, body::Body};
use bytes::Bytes;
use http::{HeaderValue, header};
use http_body_util::BodyExt;
use runtime::listen::Peer;
use tonic::{
    Code, Status, Streaming,
    metadata::{MetadataMap, MetadataValue},
};
use tower::ServiceExt;
use wire::{
    ErrorKind, PublicError,
    rpc::{Payload, Rpc},
    v1,
};

/// A gRPC frame starts with a one-byte compression flag and a four-byte length.
const PREFIX_BYTES: usize = 5;

/// An in-process gRPC client that acts on behalf of one user.
#[derive(Clone)]
pub(crate) struct Api {
    operations: Router,
    /// The browser's connection, passed on so that the audit log and the rate limits see the browser's address.
    peer: Option<Peer>,
    authorization: Option<HeaderValue>,
    /// Set if changes become proposals.
    proposal_note: Option<String>,
    /// The messages or reasons of the warnings that the user has seen. A change stops at any other.
    accepted: Vec<String>,
    /// The node's warnings about the changes made through this client.
    warnings: Arc<Mutex<Vec<String>>>,
}

impl Api {
    pub(crate) fn new(operations: Router, peer: Option<Peer>) -> Self {
        Self {
            operations,
            peer,
            authorization: None,
            proposal_note: None,
            accepted: Vec::new(),
            warnings: Arc::default(),
        }
    }

    /// Returns a client that sends `credential`, a session or token, with each call. The node validates it.
    pub(crate) fn with_credential(&self, credential: &str) -> Self {
        let mut bearer =
            HeaderValue::try_from(format!("Bearer {credential}")).unwrap_or(HeaderValue::from_static("Bearer -"));
        bearer.set_sensitive(true);
        Self { authorization: Some(bearer), ..self.clone() }
    }

    /// Returns a client whose change fails with the reason `proposed`, once it is saved for approval.
    pub(crate) fn proposing(&self, note: String) -> Self {
        Self { proposal_note: Some(note), ..self.clone() }
    }

    pub(crate) fn accepting(&self, accepted: Vec<String>) -> Self {
        Self { accepted, ..self.clone() }
    }

    pub(crate) const fn is_proposing(&self) -> bool {
        self.proposal_note.is_some()
    }

    pub(crate) async fn call<M: Rpc>(&self, message: M) -> Result<M::Reply, PublicError> {
        M::Reply::from_bytes(self.send(M::PATH, message.to_vec()).await?).map_err(internal_error)
    }

    /// The non-generic part of [`Self::call`], split out so that it is compiled only once.
    async fn send(&self, path: &str, message: Vec<u8>) -> Result<Bytes, PublicError> {
        let length = u32::try_from(message.len()).map_err(internal_error)?;
        let frame = [&[0][..], &length.to_be_bytes(), &message].concat();
        let mut request = http::Request::post(path)
            .header(header::CONTENT_TYPE, "application/grpc")
            .body(Body::from(frame))
            .map_err(internal_error)?;
        request.headers_mut().extend(self.authorization.clone().map(|bearer| (header::AUTHORIZATION, bearer)));
        let mut metadata = MetadataMap::new();
        let accepted = self.accepted.join("\n");
        metadata.insert_bin(wire::ACCEPTED_WARNINGS_METADATA, MetadataValue::from_bytes(accepted.as_bytes()));
        if let Some(note) = &self.proposal_note {
            metadata.insert_bin(wire::PROPOSE_METADATA, MetadataValue::from_bytes(note.as_bytes()));
        }
        request.headers_mut().extend(metadata.into_headers());
        *request.extensions_mut() = self.make_extensions();

        let Ok(response) = self.operations.clone().oneshot(request).await;
        let (head, body) = response.into_parts();
        let body = body.collect().await.map_err(internal_error)?;

        match Status::from_header_map(body.trailers().unwrap_or(&head.headers)) {
            Some(status) if status.code() == Code::Ok => {
                let frame = body.to_bytes();
                let reply = frame.slice(PREFIX_BYTES.min(frame.len())..);
                let warnings = v1::Warnings::read_from(&reply).into_iter().map(|warning| warning.message);
                self.warnings.lock().unwrap_or_else(PoisonError::into_inner).extend(warnings);
                Ok(reply)
            }
            Some(status) => Err(PublicError::from_status(&status)),
            None => Err(internal_error(head.status)),
        }
    }

    /// Adds a part of a reply that the user must not miss.
    pub(crate) fn warn(&self, message: String) {
        self.warnings.lock().unwrap_or_else(PoisonError::into_inner).push(message);
    }

    pub(crate) fn take_warnings(&self) -> Vec<String> {
        std::mem::take(&mut self.warnings.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn take_unseen_warnings(&self) -> Vec<String> {
        self.take_warnings().into_iter().filter(|message| !self.accepted.contains(message)).collect()
    }

    pub(crate) async fn export_audit(
        &self,
        message: v1::ExportAuditRequest,
    ) -> Result<Streaming<v1::ExportAuditReply>, PublicError> {
        let headers = self.authorization.clone().map(|bearer| (header::AUTHORIZATION, bearer)).into_iter().collect();
        let request = tonic::Request::from_parts(MetadataMap::from_headers(headers), self.make_extensions(), message);
        let reply = v1::audit_client::AuditClient::new(self.operations.clone()).export(request).await;
        reply.map(tonic::Response::into_inner).map_err(|status| PublicError::from_status(&status))
    }

    fn make_extensions(&self) -> http::Extensions {
        let mut extensions = http::Extensions::new();
        if let Some(peer) = &self.peer {
            extensions.insert(peer.clone());
        }
        extensions
    }
}

fn internal_error(cause: impl std::fmt::Display) -> PublicError {
    PublicError::new(ErrorKind::Internal, format!("the dashboard cannot call its node: {cause}"))
}
