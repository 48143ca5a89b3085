//! Makes a new operator's token for a restored cluster. The tokens in the backup may be lost or expired, or may have
//! been replaced since it was saved.

use state::{Grant, GrantScope, Role, State, Write, limits::PAGE_MAX, record::OperatorTokenRecord};
use std::{path::Path, time::Duration};

use anyhow::Result;
use seal::OperatorToken;
use seams::Entropy;
use types::{TokenId, UnixMillis};

/// The new token works for a day.
const LIFETIME: Duration = Duration::from_secs(86_400);

/// A new token with the role Super Administrator for the whole cluster.
pub(super) struct WayIn {
    token: OperatorToken,
    pub(super) ends: UnixMillis,
    pub(super) writes: Vec<Write>,
}

impl WayIn {
    /// Makes the token, and the records that the restored state needs to accept it.
    pub(super) fn make(entropy: &dyn Entropy, now: UnixMillis, state: &State) -> Result<Self> {
        let token = OperatorToken::generate(entropy);
        let id = TokenId::from_bytes(entropy.id());
        let hash = token.hash();
        let ends = now.plus(LIFETIME);
        let record = OperatorTokenRecord {
            token_id: id,
            name: "recovery".parse()?,
            grants: vec![Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster }],
            created: now,
            expires: Some(ends),
        };
        let writes = state.writes_of_operator_token(hash, &record)?;
        Ok(Self { token, ends, writes })
    }

    pub(super) fn hash(&self) -> [u8; 32] {
        self.token.hash()
    }

    /// Writes the token into the data directory. Only this user can read the file.
    pub(super) fn write(&self, data: &Path) -> Result<(), runtime::SecretFileError> {
        runtime::write_secret_file(
            &data.join(enrol::OPERATOR_TOKEN_FILE),
            format!("{}\n", self.token.text().expose()).as_bytes(),
        )
    }
}

/// Lists the tokens of the backup that may do everything in the restored cluster, by name and with their end.
pub(super) fn administrators(
    saved: &State,
    restored: &State,
    now: UnixMillis,
) -> Result<Vec<(String, Option<UnixMillis>)>> {
    let whole = |grant: &Grant| grant.role == Role::SuperAdministrator && grant.scope == GrantScope::Cluster;
    let good = |operator: &state::Operator| {
        operator.token.expires.is_none_or(|end| end > now) && operator.token.grants.iter().any(whole)
    };
    let stays = |operator: &state::Operator| {
        good(operator) && matches!(restored.operator_by_id(operator.token.token_id), Ok(Some(_)))
    };
    let operators = state::read_all_pages(|after| saved.operators(after, PAGE_MAX, stays));
    let shown = |operator: state::Operator| (operator.token.name.to_string(), operator.token.expires);
    operators.map(|operator| Ok(shown(operator?))).collect()
}
