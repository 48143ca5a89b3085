//! Runs `token recover`, which generates an operator token locally and authorises it with a signature from the offline
//! recovery key. That key never leaves this machine.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use cli_core::{Failure, Global, Session, deliver_new_token, value};
use client::{Client, Config, Tls};
use runtime::{OsEntropy, RealClock};
use seal::{OperatorToken, RecoveryKey};
use seams::{Clock, Entropy};
use state::{AccessStatement, Statement};
use types::{Hash, TokenId};
use wire::{internal, v1};

use crate::key_files::read_recovery_key;

/// The lifetime of the emergency token. A day is enough to create a permanent token.
const LIFETIME: Duration = Duration::from_secs(86_400);

/// Runs `token recover`. `control_and_ca` is a control node's address and CA certificate file, to use instead of the
/// context.
pub async fn run(
    global: &Global,
    key: Option<&Path>,
    control_and_ca: Option<(String, PathBuf)>,
) -> Result<(), Failure> {
    let key = read_recovery_key(key, global)?;
    let entropy = OsEntropy;
    let now = RealClock::default().wall();

    let token = OperatorToken::generate(&entropy);
    let id = TokenId::from_bytes(entropy.id());
    let hash = Hash::from_bytes(token.hash());
    let expires = now.plus(LIFETIME);

    let statement = AccessStatement { token: id, hash, expires, signed: now };
    let sign = |key: &RecoveryKey| internal::RecoverRequest {
        token_id: id.as_bytes().to_vec().into(),
        token_hash: hash.as_bytes().to_vec().into(),
        expires_ms: expires.get(),
        signed_ms: now.get(),
        signature: key.sign(&statement.signing_bytes()).to_vec().into(),
    };
    let reply = v1::TokenReply {
        token_id: id.to_string(),
        token: token.text().expose().to_owned(),
        expires_ms: expires.get(),
        ..Default::default()
    };

    let session = Session::new(global);
    let client = match control_and_ca {
        None => session.control()?,
        Some((control, ca_file)) => connect_without_context(global, control, &ca_file)?,
    };
    let mut result = client.recover_access(sign(&key)).await;
    // A replacement may have been interrupted before it reached the cluster.
    for former in key.with_former().skip(1) {
        if result.as_ref().is_err_and(|error| error.kind() == wire::ErrorKind::Unauthenticated)
            && let Ok(reply) = client.recover_access(sign(former)).await
        {
            session.out.warn("the cluster still has your former key: run `cinnabar key rotate recovery --resume`");
            result = Ok(reply);
        }
    }
    result?;
    deliver_new_token(&session, None, async { Ok(reply) }).await
}

fn connect_without_context(global: &Global, control: String, ca_file: &Path) -> Result<Client, Failure> {
    let ca_pem = value::read_text("CA certificate", ca_file, global.timeout)?.to_string();
    let config = Config::tls([control], Tls { ca_pem, ..Tls::default() }).timeout(global.timeout).control_only();
    let config = config.proxy(cli_core::read_proxy(global.proxy.as_deref())?);
    Client::new(config)
        .map_err(|error| Failure::usage(format!("--control or --ca cannot be used: {}", types::with_causes(&error))))
}
