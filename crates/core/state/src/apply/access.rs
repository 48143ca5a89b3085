//! Who may call the cluster and read secrets: members, operator tokens, consumers, issuers, logins and sessions.

pub(super) mod consumers;
pub(super) mod files;
pub(super) mod issuer_options;
pub(super) mod issuers;
pub(super) mod lifetimes;
pub(super) mod logins;
pub(super) mod logouts;
pub(super) mod members;
pub(super) mod offboarded;
pub(super) mod operators;
pub(super) mod ownership;
pub(super) mod read_grants;
pub(super) mod rule_claims;
pub(super) mod sessions;
pub(super) mod sso_users;
pub(super) mod suspension;
pub(super) mod token_copies;
