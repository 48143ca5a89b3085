//! Keeps a request away from a control node that is too old to understand all of it.
//!
//! Protobuf ignores unknown fields, so an older node would skip a precondition, or publish a value that was meant as a
//! candidate. Therefore a new RPC or request field names its release in its comment in `proto`:
//!
//! ```text
//! // Stage the value as the candidate. Requires Cinnabar 0.5.
//! bool candidate = 11;
//! ```
//!
//! Whoever sends a request that sets such a field adds the release to the name of the call: a client calls
//! `/cinnabar.v1.Secrets/Write@0.5`, and a node forwards `secrets.write@0.5`. An older node knows no such call.
//!
//! **Invariants**
//! 1. The node that would execute a request is the one that rejects it, before decoding it. Nothing is negotiated or
//!    remembered, so a failover or a rollback cannot outdate the check.
//! 2. A request that sets no marked field has its plain name, and works on every node.

use std::fmt;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tonic::Status;

use crate::{ErrorKind, PublicError, reason};

include!(concat!(env!("OUT_DIR"), "/requirements.rs"));

/// A major and a minor version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Release(u32, u32);

impl Release {
    fn parse(text: &str) -> Option<Self> {
        let (major, minor) = text.split_once('.')?;
        Some(Self(major.parse().ok()?, minor.parse().ok()?))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.0, self.1)
    }
}

/// An RPC, or a field of its request, that nodes before a certain release do not know.
#[derive(Debug)]
pub struct Requirement {
    operation: &'static str,
    /// The gRPC path with the release.
    pub path: &'static str,
    /// The field numbers that lead from the request to the field. Empty if the whole RPC is new.
    pub numbers: &'static [u32],
    /// The names of those fields, such as `put.candidate`.
    field: &'static str,
    release: Release,
}

impl Requirement {
    /// Applies to any call that asks for a proposal. An older node would make the change instead.
    pub const PROPOSAL: &Self = &Self { operation: "", path: "", numbers: &[], field: "", release: Release(0, 5) };

    /// Returns the newest requirement of an encoded request, if it has any.
    pub fn find(operation: &str, request: &[u8]) -> Option<&'static Self> {
        let candidates = REQUIREMENTS.iter().filter(|requirement| requirement.operation == operation);
        candidates
            .filter(|requirement| has_field(request, requirement.numbers))
            .max_by_key(|requirement| requirement.release)
    }

    /// Adds the release to the name or the gRPC path of a call.
    pub fn name_call(&self, call: &str) -> String {
        format!("{call}@{}", self.release)
    }

    /// Explains the response of a node that does not know [`Self::path`]. Any other status is returned unchanged.
    pub fn explain_status(&self, status: Status) -> Status {
        // Release 0.4 gives no reason. Unlike the error of an operation, its response has no request id either.
        let error = PublicError::from_status(&status);
        let is_bare = error.kind == ErrorKind::Unsupported && error.reason.is_empty() && error.request_id.is_empty();
        if is_bare { self.reject_old_node().into() } else { status }
    }

    pub fn reject_old_node(&self) -> PublicError {
        match self.field {
            "" => reject_old_node("this call", self.release),
            field => reject_old_node(&format!("the request's field `{field}`"), self.release),
        }
    }
}

fn reject_old_node(what: &str, release: Release) -> PublicError {
    let message = format!("{what} requires Cinnabar {release}, but the control node is older: nothing was changed");
    PublicError::new(ErrorKind::Unsupported, message).with_reason(reason::NODE_TOO_OLD).with_argument("needed", release)
}

/// Returns the name of a received call without its release.
///
/// # Errors
/// Fails if the call requires a later release than this one.
pub fn accept_call(name: &str) -> Result<&str, PublicError> {
    let Some((name, release)) = name.split_once('@') else { return Ok(name) };
    match Release::parse(release) {
        Some(release) if release <= THIS_RELEASE => Ok(name),
        Some(release) => Err(reject_old_node("this request", release)),
        None => Err(reject_unknown_call()),
    }
}

/// The error for a call that this release does not have. It was probably removed, because a later call names its release.
pub fn reject_unknown_call() -> PublicError {
    let message = format!("this node runs Cinnabar {THIS_RELEASE}, which has no such call: upgrade the client");
    PublicError::new(ErrorKind::Unsupported, message).with_reason(reason::UNKNOWN_CALL)
}

/// Whether an encoded message has the nested field with these numbers. A malformed message counts as having it.
fn has_field(mut message: &[u8], numbers: &[u32]) -> bool {
    let Some((&wanted, inner)) = numbers.split_first() else { return true };

    while !message.is_empty() {
        let Ok((number, kind)) = decode_key(&mut message) else { return true };
        if number != wanted {
            if skip_field(kind, number, &mut message, DecodeContext::default()).is_err() {
                return true;
            }
        } else if kind != WireType::LengthDelimited || take_nested(&mut message).is_none_or(|n| has_field(n, inner)) {
            return true;
        }
    }
    false
}

fn take_nested<'a>(message: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(decode_varint(message).ok()?).ok()?;
    message.split_off(..length)
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::v1;

    #[test]
    fn field_is_found_in_any_entry_of_a_list() {
        let (put, plain, comment, dry_run) = (2, 8, 5, 5);
        let entry = v1::SecretPut { name: "A".into(), value: vec![8 << 3; 300], ..Default::default() };
        let mut request = v1::WriteSecretsRequest { put: vec![entry; 3], ..Default::default() };
        let find = |request: &v1::WriteSecretsRequest| {
            [&[put, plain][..], &[put, comment], &[dry_run]].map(|numbers| has_field(&request.encode_to_vec(), numbers))
        };
        assert_eq!(find(&request), [false, false, false]);

        request.put[2].plain = true;
        assert_eq!(find(&request), [true, false, false]);

        request.put[1].comment = Some(String::new());
        request.dry_run = true;
        assert_eq!(find(&request), [true, true, true]);
    }

    #[test]
    fn call_is_accepted_up_to_this_release() {
        for name in ["Write".to_owned(), "Write@0.4".to_owned(), format!("Write@{THIS_RELEASE}")] {
            assert_eq!(accept_call(&name), Ok("Write"));
        }

        let next = Release(THIS_RELEASE.0, THIS_RELEASE.1 + 1);
        assert_eq!(accept_call(&format!("Write@{next}")).unwrap_err().reason, reason::NODE_TOO_OLD);
        assert_eq!(accept_call("Write@next").unwrap_err().reason, reason::UNKNOWN_CALL);
    }
}
