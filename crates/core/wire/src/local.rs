//! The JSON that an edge returns to `cinnabar app` over its UNIX socket. That endpoint is internal.

use serde::{Deserialize, Serialize};
use types::{AccountId, Position};

/// An edge's view of a consumer. The edge responds with `null` instead until it has a replica.
#[derive(Serialize, Deserialize)]
pub struct LocalView {
    /// The id and name of each account that has the consumer in the query. A wildcard matches all accounts.
    pub accounts: Vec<(AccountId, String)>,
    /// For each entry of `accounts` whose consumer this edge cannot serve, the account id and the reason.
    pub obstacles: Vec<(AccountId, String)>,
    pub position: Position,
    /// Changes whenever the rules are reloaded.
    pub rules_edition: u64,
}

impl LocalView {
    pub const PATH: &str = "/internal/local-view";
}
