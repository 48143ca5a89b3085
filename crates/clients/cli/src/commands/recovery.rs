//! Runs `backup recover`.

use cli_core::{BackupRecover, Failure, Session, arguments::parse_past_time};
use client::Client;
use serde::Serialize;
use wire::{
    ErrorKind,
    v1::{self, RecoveryAction},
};

/// Wraps keys for the node that lacks them. It needs the recovery key, and is not part of the client-only build.
type UnlockKeys<'a> = dyn Fn(v1::LockedBackupKeys) -> Result<Vec<v1::WrappedBackupKey>, Failure> + Sync + 'a;

#[derive(Serialize)]
struct RecoveryRow<'a> {
    name: &'a str,
    action: String,
    reason: &'a str,
}

pub async fn recover(
    session: &Session,
    arguments: &BackupRecover,
    unlock: Option<&UnlockKeys<'_>>,
) -> Result<(), Failure> {
    let mut request = build_request(session, arguments)?;
    let client = session.control()?;
    let out = session.out;
    let preview = send(&client, &mut request, unlock).await?;
    out.say(&format!("using {}, with the secrets of {}", preview.file, display::format_time(preview.time_ms)));
    if arguments.dry_run {
        return print_reply(session, &preview);
    }

    if arguments.all {
        let count = preview.secrets.iter().filter(|secret| secret.action() != RecoveryAction::Skip).count();
        session.confirm(&format!("changing {count} secrets in all accounts"), arguments.yes)?;
    }

    let doubtful = preview.secrets.iter().filter(|secret| secret.action() == RecoveryAction::Unconfirmed);
    let doubts: Vec<_> = doubtful.map(|secret| format!("{} ({})", secret.name, secret.reason)).collect();
    if !doubts.is_empty() {
        session.prompt_to_continue(&format!("this also brings back {}", types::join_first(&doubts, 10)), false)?;
        request.confirmed = true;
    }

    // A proposal ends the command before it prints the reply.
    let skipped = Vec::from_iter(preview.secrets.iter().filter(|secret| secret.action() == RecoveryAction::Skip));
    if session.global.propose.is_some() && !skipped.is_empty() {
        for secret in &skipped {
            out.warn(&format!("the proposal leaves out {}: {}", secret.name, secret.reason));
        }
        session.prompt_to_continue("this proposes only a part of the recovery", arguments.yes)?;
    }

    request.dry_run = false;
    let reply = send(&client, &mut request, unlock).await?;
    print_reply(session, &reply)
}

fn build_request(session: &Session, arguments: &BackupRecover) -> Result<v1::RecoverSecretsRequest, Failure> {
    if arguments.at.is_none() && arguments.file.is_none() {
        return Err(Failure::usage("choose a backup with --at TIME, or name its file"));
    }
    let (store, secret) = match &arguments.target {
        Some(target) if target.contains('/') => {
            let v1::SecretRef { account, store, secret } = session.secret(target)?;
            (Some(v1::StoreRef { account, store }), secret)
        }
        Some(target) => (Some(session.store(target)?), String::new()),
        None => (None, String::new()),
    };

    Ok(v1::RecoverSecretsRequest {
        store,
        all_stores: arguments.all,
        secret,
        at_ms: arguments.at.as_deref().map_or(Ok(0), |text| parse_past_time("--at", text))?,
        file: arguments.file.clone().unwrap_or_default(),
        dry_run: true,
        confirmed: arguments.yes,
        keys: Vec::new(),
    })
}

/// Sends the request with the keys that the node asks for: first the backup's, then those of its log, and then the KEKs.
async fn send(
    client: &Client,
    request: &mut v1::RecoverSecretsRequest,
    unlock: Option<&UnlockKeys<'_>>,
) -> Result<v1::RecoverSecretsReply, Failure> {
    for _ in 0..4 {
        let mut reply = client.recover_secrets(request.clone()).await?;
        request.file.clone_from(&reply.file);
        let Some(locked) = reply.locked_keys.take() else { return Ok(reply) };
        let Some(unlock) = unlock else {
            let message = format!("the control node has no key for {}: add --recovery-key-file", reply.file);
            return Err(Failure::with_kind(ErrorKind::Precondition, message));
        };
        request.keys.splice(..0, unlock(locked)?);
    }
    Err(Failure::failed("the control node cannot use the unwrapped keys: try again"))
}

/// Fails if any secret is left out.
fn print_reply(session: &Session, reply: &v1::RecoverSecretsReply) -> Result<(), Failure> {
    let rows = reply.secrets.iter().map(|secret| RecoveryRow {
        name: &secret.name,
        action: secret.action().as_str_name().trim_start_matches("RECOVERY_ACTION_").to_ascii_lowercase(),
        reason: &secret.reason,
    });
    session.out.rows(&["name", "action", "reason"], &rows.collect::<Vec<_>>(), |row| {
        vec![row.name.to_owned(), row.action.clone(), row.reason.to_owned()]
    })?;

    if reply.creates_store {
        session.out.say("the store is created again with a new id, so its former roles and bindings do not reach it");
    } else if reply.secrets.iter().any(|secret| secret.action() == RecoveryAction::Create) {
        session.out.say("created secrets have new ids, so only bindings to the whole store reach them");
    }

    let is_left_out =
        |secret: &&v1::RecoveredSecret| matches!(secret.action(), RecoveryAction::Skip | RecoveryAction::Unconfirmed);
    let left_out: Vec<_> = reply.secrets.iter().filter(is_left_out).map(|secret| secret.name.clone()).collect();
    if left_out.is_empty() {
        Ok(())
    } else {
        Err(Failure::failed(format!("left out: {}", types::join_first(&left_out, 10))))
    }
}
