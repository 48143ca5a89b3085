//! Usage: `write STORE NAME`. Creates a secret from the first line of stdin, and updates it with each further line.
#![allow(clippy::print_stdout, reason = "this is a command")]

use std::{env, error::Error, fs, io, time::Duration};

use client::{Client, ClientError, Config, Retries, Tls, Token, v1};

fn describe_error(failed: ClientError) -> String {
    format!("{} ({}): {}", failed.error.reason, failed.kind().name(), failed.error.message)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let (store, name) = env::args().nth(1).zip(env::args().nth(2)).ok_or("usage: write STORE NAME")?;
    let tls = Tls {
        ca_pem: fs::read_to_string(env::var("CA_FILE")?)?,
        identity: None,
        server_name: Some("control.cinnabar.internal".into()),
    };
    let token = Token::new(fs::read_to_string(env::var("TOKEN_FILE")?)?.trim().to_owned())?;
    // The client sets request ids, retries and fails over by itself.
    let config = Config::tls(env::var("CONTROL")?.split(','), tls).token(token).timeout(Duration::from_secs(60));
    let client = Client::new(config.retries(Retries { attempts_max: 100, ..Default::default() }))?;
    let store = Some(v1::StoreRef { store, ..Default::default() });
    let mut lines = io::stdin().lines();

    let first = v1::NewSecret { name, value: lines.next().ok_or("stdin is empty")??.into(), ..Default::default() };
    let create = v1::CreateSecretsRequest { store: store.clone(), secrets: vec![first], ..Default::default() };
    let created = client.create_secrets(create).await.map_err(describe_error)?;
    let secret = Some(v1::SecretRef { secret: created.secrets[0].id.clone(), ..Default::default() });
    let mut version = created.secrets[0].current_version;
    let mut receipt = created.receipt;
    let mut rollout = None;

    for line in lines {
        let update = v1::SetValueRequest {
            secret: secret.clone(),
            value: line?.into(),
            expect_version: Some(version),
            ..Default::default()
        };
        let reply = client.set_value(update).await.map_err(describe_error)?;
        (version, receipt, rollout) = (reply.version, reply.receipt, reply.rollout);
    }

    if rollout.is_some() {
        return Err(format!("version {version} is being rolled out in stages, so the old value is still in use").into());
    }
    let position = receipt.and_then(|receipt| receipt.position).ok_or("no receipt")?;
    let live =
        client.wait_live_for_store(store, position.into(), Duration::from_secs(30)).await.map_err(describe_error)?;
    if live.edges_live < live.edges_known || live.controls_unheard > 0 {
        return Err(format!("version {version} is saved, but has not reached every edge").into());
    }
    println!("version {version} is live on {} edges", live.edges_live);
    Ok(())
}
