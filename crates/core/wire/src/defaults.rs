//! The values that a control node uses where a request has 0.

/// The soak time of a rollout stage.
pub const SOAK_MS: u64 = 5 * 60 * 1000;

/// The number of concurrent logins under one rule.
pub const LOGINS_MAX: u32 = 1000;

/// The number of new logins per minute under one rule.
pub const LOGINS_PER_MINUTE: u32 = 120;
