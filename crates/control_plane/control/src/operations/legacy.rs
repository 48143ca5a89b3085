//! Builds and checks commands for clusters that still run at an older feature level.
//!
//! Each module stands in for a [`Feature`](state::Feature) that is not enabled yet. Nothing here has any effect at the
//! newest level.

pub(super) mod checks;
pub(super) mod scopes;
pub(super) mod secret_edits;
