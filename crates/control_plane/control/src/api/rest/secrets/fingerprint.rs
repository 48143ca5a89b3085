//! What identifies a REST write among its retries.
//!
//! Kept for the upgrade from 0.4.0. Its nodes take the fingerprint of the messages below, and a retry may reach either
//! release, for as long as a day.

use prost::Message;
use wire::v1;
use zeroize::Zeroizing;

use crate::api::rest::request::RestRequest;

impl RestRequest {
    /// Identifies the next write by this message, instead of by the one that it runs.
    pub(super) fn identify_by(&mut self, operation: &str, message: &impl Message) {
        let mut content = Zeroizing::new(Vec::with_capacity(operation.len() + 1 + message.encoded_len()));
        content.extend_from_slice(operation.as_bytes());
        content.push(0);
        message.encode_raw(&mut *content);
        self.call.request_content = Some(content);
    }
}

#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct Create {
    #[prost(message, optional, tag = "1")]
    pub(super) store: Option<v1::StoreRef>,
    #[prost(message, repeated, tag = "2")]
    pub(super) secrets: Vec<v1::NewSecret>,
}

#[derive(Message)]
#[prost(skip_debug)]
pub(super) struct SetValue {
    #[prost(message, optional, tag = "1")]
    pub(super) secret: Option<v1::SecretRef>,
    #[prost(bytes = "vec", tag = "2")]
    pub(super) value: Vec<u8>,
    #[prost(uint64, optional, tag = "3")]
    pub(super) expect_version: Option<u64>,
    #[prost(string, optional, tag = "6")]
    pub(super) comment: Option<String>,
    #[prost(message, optional, tag = "7")]
    pub(super) scopes: Option<v1::ScopeList>,
    #[prost(message, optional, tag = "8")]
    pub(super) plan: Option<v1::RolloutPlan>,
    #[prost(string, tag = "10")]
    pub(super) etag: String,
}

#[derive(Message)]
pub(super) struct Edit {
    #[prost(message, optional, tag = "1")]
    pub(super) secret: Option<v1::SecretRef>,
    #[prost(message, optional, tag = "2")]
    pub(super) scopes: Option<v1::ScopeList>,
    #[prost(string, optional, tag = "3")]
    pub(super) comment: Option<String>,
    #[prost(uint64, optional, tag = "5")]
    pub(super) expires_ms: Option<u64>,
    #[prost(uint64, optional, tag = "6")]
    pub(super) rotate_every_ms: Option<u64>,
    #[prost(string, tag = "7")]
    pub(super) etag: String,
}

#[derive(Message)]
pub(super) struct Delete {
    #[prost(message, optional, tag = "1")]
    pub(super) store: Option<v1::StoreRef>,
    #[prost(string, repeated, tag = "2")]
    pub(super) secrets: Vec<String>,
    #[prost(bool, tag = "3")]
    pub(super) force: bool,
    #[prost(string, repeated, tag = "5")]
    pub(super) etags: Vec<String>,
}
