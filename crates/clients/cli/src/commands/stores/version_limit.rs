//! Sets how many versions a store keeps of each secret.

use std::time::Duration;

use cli_core::{Failure, Session};
use client::Client;
use wire::{ErrorKind, v1};

use super::StoreRow;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) async fn change(
    session: &Session,
    client: &Client,
    store: &str,
    versions_max: u64,
    yes: bool,
    wait: bool,
) -> Result<(), Failure> {
    let request = v1::SetVersionLimitRequest { store: Some(session.store(store)?), versions_max, ..Default::default() };
    let excess = preview(client, &request).await?.excess_versions;
    if excess > 0 {
        session.prompt_to_continue(&format!("this permanently removes {excess} old versions from {store}"), yes)?;
    }

    let reply = client.set_version_limit(request.clone()).await?;
    StoreRow::from(reply.store.unwrap_or_default()).print(session)?;

    let receipt = if reply.trimming { wait_until_trimmed(session, client, &request).await? } else { reply.receipt };
    if excess > 0 {
        session.out.say(&format!("removed {excess} old versions"));
    }
    session.wait_if(wait, client, receipt).await
}

pub(super) async fn set_for_new_store(
    session: &Session,
    client: &Client,
    store: &v1::Store,
    versions_max: u64,
) -> Result<v1::Store, Failure> {
    let request =
        v1::SetVersionLimitRequest { store: Some(session.store(&store.id)?), versions_max, ..Default::default() };
    let reply = client.set_version_limit(request).await.inspect_err(|_| {
        session.out.warn(&format!("{} was created, but without its version limit", store.name));
    })?;
    Ok(reply.store.unwrap_or_default())
}

async fn preview(client: &Client, request: &v1::SetVersionLimitRequest) -> Result<v1::SetVersionLimitReply, Failure> {
    Ok(client.set_version_limit(v1::SetVersionLimitRequest { dry_run: true, ..request.clone() }).await?)
}

/// Waits for the job that removes the versions of a large store. Returns a receipt that covers all of its steps.
#[expect(clippy::disallowed_methods, reason = "a command is never simulated")]
async fn wait_until_trimmed(
    session: &Session,
    client: &Client,
    request: &v1::SetVersionLimitRequest,
) -> Result<Option<v1::Receipt>, Failure> {
    let poll = async {
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let reply = preview(client, request).await?;
            if !reply.trimming {
                return Ok(reply.receipt);
            }
        }
    };

    tokio::time::timeout(session.global.timeout, poll).await.unwrap_or_else(|_| {
        let message = "the limit is set, and old versions are still being removed: run the command again to wait";
        Err(Failure::with_kind(ErrorKind::DeadlineExceeded, message))
    })
}
