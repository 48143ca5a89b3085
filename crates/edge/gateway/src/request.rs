//! The incoming request: its path, headers and body, and the per-caller limits.

mod headers;
mod limits;
mod path;
mod upload;

pub(crate) use headers::{
    ALIAS, KeyHeaders, clean_headers, find_token, has_own_key, has_token, is_transport_header, normalize_name,
    remove_hop_headers,
};
pub(crate) use limits::{Callers, OpenRequest};
pub(crate) use path::{SafePath, has_override, split_address};
pub(crate) use upload::{Upload, UploadError};
