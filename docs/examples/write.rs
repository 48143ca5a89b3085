//! Usage: `write STORE NAME`. Creates or updates a secret with each line of stdin.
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
    let secret = Some(v1::SecretRef { store: store.clone(), secret: name.clone(), ..Default::default() });
    let store = Some(v1::StoreRef { store, ..Default::default() });
    let mut version = None;
    let mut receipt = None;
    let mut rollout = None;

    for line in io::stdin().lines() {
        let value = line?.into_bytes();
        let update = v1::SetValueRequest {
            secret: secret.clone(),
            value: value.clone(),
            expect_version: version,
            ..Default::default()
        };
        match client.set_value(update).await {
            Ok(reply) => (version, receipt, rollout) = (Some(reply.version), reply.receipt, reply.rollout),
            Err(failed) if failed.error.reason == "no_secret" => {
                let secrets = vec![v1::NewSecret { name: name.clone(), value, ..Default::default() }];
                let create = v1::CreateSecretsRequest { store: store.clone(), secrets, ..Default::default() };
                let created = client.create_secrets(create).await.map_err(describe_error)?;
                (version, receipt) = (Some(created.secrets[0].current_version), created.receipt);
            }
            Err(failed) => return Err(describe_error(failed).into()),
        }
    }

    let version = version.ok_or("stdin is empty")?;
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
