//! The caller's side of a request: its path, its headers, the limits of its caller, and its body.

mod headers;
mod limits;
mod path;
mod upload;

pub(crate) use headers::{
    ALIAS, KeyHeaders, clean_headers, find_token, has_own_key, has_token, is_for_transport, read_name,
    remove_hop_headers,
};
pub(crate) use limits::{Callers, OpenRequest};
pub(crate) use path::{SafePath, has_override, split_address};
pub(crate) use upload::{Upload, UploadError};
