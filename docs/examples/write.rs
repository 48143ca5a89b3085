//! Usage: `write STORE`. Each line of stdin has a user and a password, which are written together.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a command")]

use std::{env, error::Error, fs, io, time::Duration};

use cinnabar_client::{Client, Config, Retries, Tls, Token, v1};

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let store = v1::StoreRef { store: env::args().nth(1).ok_or("usage: write STORE")?, ..Default::default() };
    let ca_pem = fs::read_to_string(env::var("CA_FILE")?)?;
    let tls = Tls { ca_pem, identity: None, server_name: Some("control.cinnabar.internal".into()) };
    let token = Token::new(fs::read_to_string(env::var("TOKEN_FILE")?)?.trim().to_owned())?;

    // The client sets request ids, retries and fails over by itself.
    let config = Config::tls(env::var("CONTROL")?.split(','), tls).token(token).timeout(Duration::from_secs(60));
    let client = Client::new(config.retries(Retries { attempts_max: 100, ..Default::default() }))?;

    let item = |name: &str, value: &str| v1::SecretPut { name: name.into(), value: value.into(), ..Default::default() };
    for line in io::stdin().lines() {
        let line = line?;
        let (user, password) = line.split_once(' ').unwrap_or((&line, ""));
        let put = vec![item("DB_USER", user), item("DB_PASSWORD", password)];
        let request = v1::WriteSecretsRequest { store: Some(store.clone()), put, wait_ms: 5000, ..Default::default() };
        let reply = client.write_secrets(request).await.map_err(|failed| failed.error.message)?;

        for warning in &reply.warnings {
            eprintln!("warning: {}", warning.message);
        }
        let state = if reply.rollout.is_some() { "staged" } else { "live" };
        let v1::WaitLiveReply { edges_live, edges_known, .. } = reply.live.unwrap_or_default();
        println!("version {} is {state} on {edges_live} of {edges_known} edges", reply.secrets[1].version);
    }
    Ok(())
}
