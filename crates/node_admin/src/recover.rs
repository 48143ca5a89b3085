//! Runs `token recover`, which makes an operator's token on this machine and signs for it with the offline recovery
//! key. That key never leaves this machine.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use cli::{Failure, Global};
use runtime::{OsEntropy, RealClock};
use seal::OperatorToken;
use seams::{Clock, Entropy};
use state::{AccessStatement, Statement};
use types::{Hash, TokenId};
use wire::{internal, v1};

use crate::snapshot::read_recovery_key;

/// The token works for a day, which is enough to create a permanent one.
const LIFETIME: Duration = Duration::from_secs(86_400);

pub async fn run(global: &Global, key: Option<&Path>, at: Option<(String, PathBuf)>) -> Result<(), Failure> {
    let key = read_recovery_key(key, global)?;
    let entropy = OsEntropy;
    let now = RealClock::default().wall();
    let token = OperatorToken::generate(&entropy);
    let id = TokenId::from_bytes(entropy.id());
    let hash = Hash::from_bytes(token.hash());
    let expires = now.plus(LIFETIME);
    let statement = AccessStatement { token: id, hash, expires, signed: now };
    let request = internal::RecoverRequest {
        token_id: id.as_bytes().to_vec().into(),
        token_hash: hash.as_bytes().to_vec().into(),
        expires_ms: expires.get(),
        signed_ms: now.get(),
        signature: key.sign(&statement.signing_bytes()).to_vec().into(),
    };
    let shown =
        v1::TokenReply { token_id: id.to_string(), token: token.text().expose().to_owned(), expires_ms: expires.get() };
    cli::recover_access(global, at, request, shown).await
}
