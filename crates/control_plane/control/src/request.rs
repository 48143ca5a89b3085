//! What every request has, whichever protocol it came by: its [`call::Call`], its [`caller::Caller`], its limits, and the
//! accounts, stores and secrets that its names mean.

pub(crate) mod call;
pub(crate) mod caller;
pub(crate) mod limits;
pub(crate) mod names;
pub(crate) mod need;
pub(crate) mod resolve;
pub(crate) mod supervise;
