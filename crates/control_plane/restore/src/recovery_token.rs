//! Creates a new operator token for a restored cluster. The tokens in the backup may be lost or expired, or may have
//! been replaced since it was saved.

use std::{path::Path, time::Duration};

use anyhow::Result;
use seal::OperatorToken;
use seams::Entropy;
use state::{Grant, GrantScope, Operator, Role, State, Write, record::OperatorTokenRecord};
use types::{TokenId, UnixMillis};

use crate::review::list_operators;

/// The lifetime of the operator token that a restore creates.
const LIFETIME: Duration = Duration::from_secs(86_400);
const GRANT: Grant = Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster };

/// A new token with the role Super Administrator for the whole cluster.
pub(crate) struct RecoveryToken {
    token: OperatorToken,
    pub(crate) expires: UnixMillis,
    pub(crate) writes: Vec<Write>,
}

impl RecoveryToken {
    /// Generates the token, and the records that the restored state needs to accept it.
    pub(crate) fn generate(entropy: &dyn Entropy, now: UnixMillis, state: &State) -> Result<Self> {
        let token = OperatorToken::generate(entropy);
        let id = TokenId::from_bytes(entropy.id());
        let hash = token.hash();
        let expires = now.plus(LIFETIME);

        let record = OperatorTokenRecord {
            token_id: id,
            name: "recovery".parse()?,
            grants: vec![GRANT],
            created: now,
            expires: Some(expires),
        };
        let writes = state.writes_of_operator_token(hash, &record)?;
        Ok(Self { token, expires, writes })
    }

    pub(crate) fn hash(&self) -> [u8; 32] {
        self.token.hash()
    }

    /// Writes the token into the data directory. Only this user can read the file.
    pub(crate) fn write(&self, data: &Path) -> Result<(), runtime::SecretFileError> {
        runtime::write_secret_file(
            &data.join(enrol::OPERATOR_TOKEN_FILE),
            format!("{}\n", self.token.text().expose()).as_bytes(),
        )
    }
}

/// Lists the name and expiry of the backup's Super Administrator tokens that are valid in the restored cluster.
pub(crate) fn list_administrators(
    saved: &State,
    restored: &State,
    now: UnixMillis,
) -> Result<Vec<(String, Option<UnixMillis>)>> {
    let mut found = Vec::new();
    for Operator { token, rights, .. } in list_operators(restored)? {
        let is_valid = token.expires.is_none_or(|expires| expires > now);
        if is_valid && rights.grants().contains(&GRANT) && saved.operator_by_id(token.token_id)?.is_some() {
            found.push((token.name.to_string(), token.expires));
        }
    }
    Ok(found)
}
