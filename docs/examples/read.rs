//! Usage: `read SOCKET`. Prints a user and a password whenever they change.
#![allow(clippy::print_stdout, clippy::print_stderr, clippy::disallowed_methods, reason = "this is a command")]

use std::{env, error::Error, fs, time::Duration};

use cinnabar_client::{Client, ClientError, Config, Token, WatchAll, v1};

async fn apply_update(client: &Client, watch: &mut WatchAll, tags: &mut Vec<u64>) -> Result<(), ClientError> {
    let values = watch.next().await?;
    if values.age > Some(Duration::from_secs(60)) {
        eprintln!("the edge is cut off, so the values may be old");
    }

    let pair = ["DB_USER", "DB_PASSWORD"].map(|name| values.by_name.values().find(|item| item.variable == name));
    if let [Some(user), Some(password)] = pair
        && *tags != [user.tag, password.tag]
    {
        println!("{} {}", user.value.escape_ascii(), password.value.escape_ascii()); // A service reconnects here.
        *tags = vec![user.tag, password.tag];
    }
    let report = v1::ReportUseRequest { tags: tags.clone(), following: true, ..Default::default() };
    client.report_use(report).await.map(drop)
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let token = Token::new(fs::read_to_string(env::var("TOKEN_FILE")?)?.trim().to_owned())?;
    let client = Client::new(Config::unix(env::args().nth(1).ok_or("usage: read SOCKET")?).token(token))?;
    let mut watch = client.watch_all(v1::WatchAllRequest::default());
    let mut tags_in_use = Vec::new();

    loop {
        if let Err(failed) = apply_update(&client, &mut watch, &mut tags_in_use).await {
            eprintln!("keeping the last values: {}", failed.error.message);
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
}
