//! Drives the Rust library for `tests/clients/libraries.rs`, which describes the commands.
#![allow(clippy::unwrap_used, clippy::print_stdout, clippy::disallowed_methods, reason = "a test's program")]

use std::{
    io::{self, Read},
    process::{Command, Stdio},
    sync::{Arc, OnceLock},
    time::Duration,
};

use cinnabar_client::{App, AppError, Variables};

static APP: OnceLock<App> = OnceLock::new();

fn say(line: &str) {
    println!("{}{line}", if std::env::args().len() == 1 { "child " } else { "" });
}

fn describe() -> String {
    let values = APP.wait().snapshot();
    format!("{} {}", values.get("DB_USER").unwrap(), values.get("DB_PASSWORD").unwrap())
}

async fn reconnect(values: Arc<Variables>) -> io::Result<()> {
    say(&format!("changed {}", describe()));
    let password = values.get("DB_PASSWORD").unwrap();
    if password.contains("bad") {
        tokio::time::sleep(Duration::from_millis(100)).await;
        return Err(io::Error::other(password));
    }
    Ok(())
}

fn watch_values() {
    let mut last = String::new();
    loop {
        let now = describe();
        if now != last {
            say(&format!("seen {now}"));
        }
        last = now;
        std::thread::sleep(Duration::from_millis(2));
    }
}

async fn run(line: &str) -> Result<String, AppError> {
    match Vec::from_iter(line.split(' ').chain(["0", "0"]))[..] {
        ["load", ..] => {
            APP.set(cinnabar_client::load().await?).unwrap();
            std::thread::spawn(watch_values);
            return Ok(describe());
        }
        ["open", ..] => {
            APP.set(cinnabar_client::load().await?).unwrap();
            return Ok(APP.wait().get("DB_USER").unwrap());
        }
        ["get", ..] => return Ok(APP.wait().get("DB_USER").unwrap()),
        ["write", word, count, size, ..] => {
            let pair = [("DB_USER", "user"), ("DB_PASSWORD", "password")];
            let pair = pair.map(|(name, start)| (name.to_owned(), format!("{start}-{word}").into_bytes()));
            let pad = |number: usize| (format!("PAD_{number}"), vec![255; size.parse().unwrap()]);
            let values = pair.into_iter().chain((0..count.parse().unwrap()).map(pad));
            return Ok(cinnabar_client::write(&std::env::args().nth(1).unwrap(), values)
                .await?
                .secrets
                .len()
                .to_string());
        }
        ["size", name, ..] => return Ok(APP.wait().snapshot().get_bytes(name).unwrap().len().to_string()),
        ["follow", ..] => APP.wait().on_change(reconnect),
        ["start", ..] => return Ok(APP.wait().follow(reconnect).await.map_or("failed", |()| "started").to_owned()),
        ["leave", ..] => std::env::set_current_dir("/").unwrap(),
        _ => {
            // The child exits when its pipe is closed.
            let mut child = Command::new(std::env::current_exe().unwrap());
            std::mem::forget(child.stdin(Stdio::piped()).spawn().unwrap());
        }
    }
    Ok(format!("{:?}", APP.wait()))
}

fn explain(error: &AppError) -> String {
    let (kind, reason) = match error {
        AppError::Failed(error) | AppError::Committed { error, .. } => (error.kind().name(), &*error.error.reason),
        _ => ("invalid_argument", ""),
    };
    format!("error {kind} {reason} committed={} {error}", matches!(error, AppError::Committed { .. })).to_lowercase()
}

#[tokio::main]
async fn main() {
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    if std::env::args().len() == 1 {
        run("load").await.unwrap();
        run("follow").await.unwrap();
        say(&format!("token={}", std::env::var("CINNABAR_TOKEN").map_or(0, |token| token.len())));
        io::stdin().read_to_end(&mut Vec::new()).unwrap();
        return;
    }

    for line in io::stdin().lines().map(Result::unwrap) {
        say(&format!("= {}", run(&line).await.unwrap_or_else(|error| explain(&error))));
    }
}
