//! Runs `key rotate recovery`. It makes the new key and the signatures, and then follows the cluster's rotations.

use std::{path::Path, time::Duration};

use cli_core::{Failure, Global, Output, RotateRecovery, Session, failed, misused};
use client::Client;
use feed::SigningKey;
use keeper::{KeyName, KeyStore};
use runtime::{OsEntropy, RealClock, config, date};
use seal::RecoveryKey;
use seams::Clock as _;
use serde::Serialize;
use state::{Statement as _, record::OriginStatement};
use types::{Generation, Position};
use wire::{
    ErrorKind,
    v1::{self, RecoveryKeyStep},
};

use crate::key_files::{KeyDelivery, read_recovery_key};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Serialize)]
struct Report {
    replaced: String,
    /// The old key opens nothing that was written after this time.
    exposed_until: String,
}

pub async fn run(global: &Global, arguments: &RotateRecovery) -> Result<(), Failure> {
    let session = Session::new(global);
    let client = session.control()?;
    replace(&session, &client, arguments).await?;

    let out = session.out;
    let rotation = follow(&session, &client).await?;
    let problems = list_problems(&session, &client, &rotation, arguments.confirm_access).await?;
    if !problems.is_empty() {
        return Err(Failure::deadline(format!(
            "the cluster has the new recovery key, but the old one is not harmless yet:\n  {}\nCheck again with \
             `cinnabar key rotate recovery --resume` and the new key",
            problems.join("\n  ")
        )));
    }

    let report = Report { replaced: date(rotation.began_ms), exposed_until: date(rotation.rotated_ms) };
    if out.is_json() {
        return out.json(&report);
    }
    let Report { replaced, exposed_until } = report;
    out.line(&format!(
        "the cluster has had this recovery key since {replaced}. The key before it opens nothing written after {exposed_until}"
    ))?;
    out.line(
        "That key still opens earlier backups and control node images, with their values and SSO client secrets.\n\
         `cinnabar node exposure recovery-key` lists those values until you rotate them.\n\
         A disk image also has the tokens that were saved on its machine: roll those if an image may have leaked.",
    )
}

async fn read_status(client: &Client) -> Result<v1::RecoveryKeyStatus, Failure> {
    let reply = client.key_status(v1::KeyStatusRequest { all_nodes: false, newest: true }).await?;
    reply.recovery.ok_or_else(|| {
        Failure::with_kind(
            ErrorKind::Precondition,
            "this cluster has no recovery key, or its control nodes need an upgrade",
        )
    })
}

/// Gives the cluster its new key, unless an earlier run has.
async fn replace(session: &Session, client: &Client, arguments: &RotateRecovery) -> Result<(), Failure> {
    let global = &session.global;
    let status = read_status(client).await?;
    let is_present = |key: &RecoveryKey| status.signing_key == key.public().signing[..];

    // The file of an interrupted run has the given key as its second word.
    let given = read_recovery_key(arguments.recovery_key_file.as_deref(), global)?;
    let earlier = arguments.out.as_deref().filter(|file| file.is_file()).and_then(|file| {
        let key = read_recovery_key(Some(file), global).ok()?;
        let is_successor = key.with_former().nth(1)?.public() == given.public();
        is_successor.then_some(key)
    });
    let is_stored = arguments.resume || earlier.is_some();
    let mut key = earlier.unwrap_or(given);
    let wrong_key =
        || Failure::with_kind(ErrorKind::Denied, "this is not the cluster's recovery key, or it has been replaced");
    let present = key.with_former().position(is_present).ok_or_else(wrong_key)?;
    check_words(session.out, &status, &key, present)?;
    if is_stored && present == 0 {
        return Ok(());
    }

    check_allowed(&status, arguments)?;
    let node_key = match &arguments.config {
        Some(path) => Some(read_signing_key(path).await?),
        None => None,
    };
    let delivery = if is_stored { None } else { Some(KeyDelivery::choose(arguments.out.as_deref(), "--out")?) };
    if matches!(&delivery, Some(KeyDelivery::File(file)) if file.is_stdout()) {
        return Err(Failure::usage(
            "--out must name a file: a repeated pipeline would overwrite the only copy of the key",
        ));
    }
    session.prompt_to_continue(
        "this also replaces the CA, so join tokens stop working, and other clients need the new CA at once",
        arguments.yes,
    )?;

    let out = session.out;
    if let Some(delivery) = delivery {
        key = key.generate_successor(&OsEntropy).map_err(failed)?;
        delivery.deliver(&key, global)?;
        out.say(&format!("the new key went to {delivery}. Keep it, whatever happens next. If this command is interrupted, give it to --resume"));
    } else {
        out.say("continuing with the new key of an interrupted run");
    }

    let present = key.with_former().find(|key| is_present(key)).ok_or_else(wrong_key)?;
    let request = sign_request(&status, present, &key, node_key.as_ref())?;
    client
        .rotate_recovery_key(v1::RotateRecoveryKeyRequest { confirm_access: arguments.confirm_access, ..request })
        .await?;
    Ok(())
}

/// `present` is the index of the word that the cluster has. Those before it come from interrupted runs.
fn check_words(out: Output, status: &v1::RecoveryKeyStatus, key: &RecoveryKey, present: usize) -> Result<(), Failure> {
    let words: Vec<_> = key.with_former().map(|key| key.public().signing).collect();
    let is_among = |words: &[[u8; 32]], former: &[u8]| words.iter().any(|word| word == former);
    if status.former_keys.iter().any(|former| is_among(&words[..present], former)) {
        return Err(Failure::usage("the words of the recovery key are in the wrong order: the newest comes first"));
    }

    let missing = status.former_keys.iter().filter(|former| !is_among(&words, former)).count();
    if missing > 0 {
        out.warn(&format!(
            "this key lacks {missing} of its former words, so it does not restore the backups of their time, and neither does its successor"
        ));
    }
    Ok(())
}

/// Fails before the operator stores a key that the cluster would reject.
fn check_allowed(status: &v1::RecoveryKeyStatus, arguments: &RotateRecovery) -> Result<(), Failure> {
    if !status.is_replaceable {
        let message = "replacing the recovery key needs feature level 12: see `cinnabar cluster level`";
        return Err(Failure::with_kind(ErrorKind::Precondition, message));
    }
    if status.needs_confirmation && arguments.config.is_none() {
        return Err(Failure::with_kind(
            ErrorKind::Denied,
            "your token may come from `token recover`, which must not be enough to replace the key. Use a Super \
             Administrator's token from before its first use, or run this on a control node from before that, with \
             --config. An upgraded cluster needs --config for its first replacement",
        ));
    }
    Ok(())
}

async fn read_signing_key(path: &Path) -> Result<SigningKey, Failure> {
    let keys = KeyStore::control(&config::load(path).map_err(misused)?).read().await.map_err(failed)?;
    let file = keys.get(KeyName::Signing).ok_or_else(|| Failure::usage("--config: that node has no keys here"))?;
    Ok(SigningKey::read_with_previous(file.expose()).map_err(failed)?.0)
}

fn sign_request(
    status: &v1::RecoveryKeyStatus,
    present: &RecoveryKey,
    new: &RecoveryKey,
    node_key: Option<&SigningKey>,
) -> Result<v1::RotateRecoveryKeyRequest, Failure> {
    let origin = OriginStatement {
        cluster: status.cluster_id.parse().map_err(failed)?,
        generation: Generation::new(status.generation),
        signer_set_hash: status.signers.parse().map_err(failed)?,
    };
    let link = restore::sign_link(origin.cluster, present, new);
    let node_signature = node_key.map(|key| key.sign_bytes(&link.statement.signing_bytes()).to_vec());

    Ok(v1::RotateRecoveryKeyRequest {
        signing_key: new.public().signing.to_vec().into(),
        envelope_key: new.public().opening.encode().into(),
        link_signature: link.signature.into(),
        origin_signature: new.sign(&origin.signing_bytes()).to_vec().into(),
        node_signature: node_signature.unwrap_or_default().into(),
        ..Default::default()
    })
}

const fn describe_step(step: RecoveryKeyStep) -> &'static str {
    match step {
        RecoveryKeyStep::NodeKeys => "replacing the keys of the control nodes' machines",
        RecoveryKeyStep::Keks => "rotating the KEKs",
        RecoveryKeyStep::Values => "re-encrypting the values and replacing the CA",
        RecoveryKeyStep::Backup => "saving a backup",
        RecoveryKeyStep::Authority => "waiting for the nodes' new certificates",
        RecoveryKeyStep::Done | RecoveryKeyStep::Unspecified => "waiting for the edges",
    }
}

/// Waits until the rotations are done, or one has made no progress within the timeout.
async fn follow(session: &Session, client: &Client) -> Result<v1::RecoveryKeyRotation, Failure> {
    let clock = RealClock::new();
    let mut announced = None;
    let mut last = None;
    let mut deadline = Duration::ZERO;
    loop {
        let reply = client.key_status(v1::KeyStatusRequest { all_nodes: false, newest: true }).await?;
        let rotation = reply.recovery.and_then(|status| status.rotation).ok_or_else(|| {
            Failure::with_kind(
                ErrorKind::NotFound,
                "the cluster has never replaced this key: run the command without --resume",
            )
        })?;

        let step = rotation.step();
        let progress = (step, reply.domains, reply.rotation);
        if announced.replace(step) != Some(step) {
            session.out.say(describe_step(step));
        }
        if last.as_ref() != Some(&progress) {
            deadline = clock.monotonic() + session.global.timeout;
            last = Some(progress);
        }
        if step == RecoveryKeyStep::Done || clock.monotonic() >= deadline {
            return Ok(rotation);
        }
        clock.sleep(POLL_INTERVAL).await;
    }
}

async fn list_problems(
    session: &Session,
    client: &Client,
    rotation: &v1::RecoveryKeyRotation,
    is_access_confirmed: bool,
) -> Result<Vec<String>, Failure> {
    let mut problems = rotation.problems.clone();
    if !matches!(rotation.step(), RecoveryKeyStep::Done | RecoveryKeyStep::Authority) {
        problems.push(format!("the cluster is still {}: see `cinnabar doctor`", describe_step(rotation.step())));
    }

    let position = rotation.receipt.and_then(|receipt| receipt.position).map(Position::from).unwrap_or_default();
    let has_edges = client.wait_live_for_store(None, position, Duration::ZERO).await?.edges_known > 0;
    let wait = if has_edges { session.global.timeout } else { Duration::ZERO };
    match client.wait_live_for_store(None, position, wait).await {
        Ok(_) => {}
        Err(error) if error.error.reason == wire::reason::COMMITTED_NOT_LIVE => {
            problems.push(format!(
                "an edge that lacks the new key follows a restore by the old one: {}",
                error.error.message
            ));
        }
        Err(error) => return Err(error.into()),
    }

    if rotation.needs_review && !is_access_confirmed {
        problems.push(
            "`token recover` may have used a former key, so its holder may have other access now. Without an account, \
             `cinnabar audit list --action recover-access` lists the uses. Revoke what you do not recognise since the \
             first, and add --confirm-access"
                .to_owned(),
        );
    }
    Ok(problems)
}
