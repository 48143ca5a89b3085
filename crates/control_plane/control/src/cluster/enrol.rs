//! Enrolment: how nodes become members, and how they renew their certificates.
//!
//! A new node calls `Describe` and `Join` with a token, and the holder of the recovery key calls `Recover`. A
//! registered node calls `Renew`, `RegisterKeys`, `BecomeMember` and `Leave`, even if its certificate has expired.
//! `apply` registers a node in a single command. The certificate is issued afterwards, from the resulting state.
//!
//! **Invariants**
//! 1. Another node gets a certificate only for a key that the newest state has registered and not revoked, or that such
//!    a key endorses.
//! 2. The certificate authority's key is opened for one certificate at a time, and wiped afterwards. A locked node can
//!    do this, too.
//! 3. [`JoinLimiter`] bounds the work that any number of unauthenticated clients can cause.

pub(crate) mod authority;
pub(crate) mod describe;
pub(crate) mod enrolment;
pub(crate) mod join;
pub(crate) mod leave;
mod limits;
mod names;
pub(crate) mod node_keys;
mod own;
pub(crate) mod recover;
mod registry;
pub(crate) mod renew;
pub(crate) mod replace;
pub(crate) mod signers;
pub(crate) mod terms;

pub(crate) use limits::{JoinLimiter, RenewalLimiter};
pub(crate) use own::set_up_renewal;
