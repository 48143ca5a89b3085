//! The JSON that an edge returns to `cinnabar app` over its UNIX socket. That endpoint is internal.

use serde::{Deserialize, Serialize};
use types::{AccountId, ConsumerName, Position, UnixMillis};

/// An edge's view of a consumer. The edge responds with `null` instead until it has a replica.
#[derive(Serialize, Deserialize)]
pub struct LocalView {
    /// The id and name of each account that has the consumer in the query. A wildcard matches all accounts.
    pub accounts: Vec<(AccountId, String)>,
    /// For each entry of `accounts` whose consumer this edge cannot serve, the account id and the reason.
    pub obstacles: Vec<(AccountId, String)>,
    /// For each entry of `accounts`, how a rule names the consumer. Empty for a wildcard.
    #[serde(default)]
    pub consumers: Vec<LocalConsumer>,
    /// False while the edge could still be replaced by a release that does not know `created` and `uploaded_only`.
    #[serde(default)]
    pub has_narrow_rules: bool,
    pub position: Position,
    /// Changes whenever the rules are reloaded.
    pub rules_edition: u64,
}

#[derive(Serialize, Deserialize)]
pub struct LocalConsumer {
    pub account: AccountId,
    /// The present name, and then the former ones.
    pub names: Vec<ConsumerName>,
    pub created: UnixMillis,
}

impl LocalView {
    pub const PATH: &str = "/internal/local-view";
}
