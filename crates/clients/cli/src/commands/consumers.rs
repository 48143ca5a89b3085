//! Runs `consumer`.

use std::path::Path;

use cli_core::{
    ConsumerCommand, ConsumerGrantCommand, ConsumerTokenCommand, Failure, Session, UnbindArgs, deliver_new_token,
    fetch_all_pages,
};
use display::{format_consumer, format_time, some_or_dash, time_or_none};
use futures::{StreamExt, stream};
use serde::Serialize;
use types::to_millis;
use wire::v1;

use super::{bindings, ownership::OwnershipColumns};

/// Tokens are listed for one consumer at a time.
const CONCURRENT_CALLS: usize = 32;

#[derive(Serialize)]
struct ConsumerRow {
    consumer: String,
    account_id: String,
    created: String,
}

impl From<v1::Consumer> for ConsumerRow {
    fn from(consumer: v1::Consumer) -> Self {
        Self {
            consumer: format_consumer(consumer.kind, &consumer.name),
            account_id: consumer.account_id,
            created: format_time(consumer.created_ms),
        }
    }
}

/// A row of `consumer token list`. The token itself is shown only once, at creation, and is never stored.
#[derive(Serialize)]
struct TokenRow {
    token_id: String,
    created: String,
    expires: Option<String>,
    consumer: String,
    name: Option<String>,
    #[serde(flatten)]
    ownership: OwnershipColumns,
}

pub(super) async fn run(session: &Session, command: ConsumerCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        ConsumerCommand::Create { consumer } => {
            let request =
                v1::CreateConsumerRequest { consumer: Some(session.consumer(&consumer)?), ..Default::default() };
            let row = ConsumerRow::from(client.create_consumer(request).await?.consumer.unwrap_or_default());
            session.out.record(&row, &[("consumer", row.consumer.clone()), ("created", row.created.clone())])
        }
        ConsumerCommand::List => {
            let rows: Vec<ConsumerRow> =
                fetch_consumers(session, &client).await?.into_iter().map(ConsumerRow::from).collect();
            session.out.rows(&["consumer", "created"], &rows, |row| vec![row.consumer.clone(), row.created.clone()])
        }
        ConsumerCommand::Delete { consumer, yes, wait } => {
            session
                .confirm(&format!("deleting consumer {consumer} with its bindings, tokens and issuer rules"), yes)?;

            let request =
                v1::DeleteConsumerRequest { consumer: Some(session.consumer(&consumer)?), ..Default::default() };
            let reply = client.delete_consumer(request).await?;

            session.out.say(&format!("deleted {consumer}"));
            session.wait_if(wait, &client, reply.receipt).await
        }
        ConsumerCommand::Grant(command) => run_grant(session, &client, command).await,
        ConsumerCommand::Bind(arguments) => bindings::bind(session, arguments).await,
        ConsumerCommand::Unbind(UnbindArgs { consumer, binding, store, wait }) => {
            bindings::unbind(session, &consumer, binding.or(store), wait).await
        }
        ConsumerCommand::Bindings(arguments) => bindings::list(session, arguments.consumer).await,
        ConsumerCommand::Token(command) => run_token(session, &client, command).await,
    }
}

#[derive(Serialize)]
struct GrantRow {
    member: String,
    account: Option<String>,
    created: String,
    expires: Option<String>,
    #[serde(flatten)]
    ownership: OwnershipColumns,
}

impl From<v1::ReadGrant> for GrantRow {
    fn from(grant: v1::ReadGrant) -> Self {
        let v1::MemberRef { account, name } = grant.member.unwrap_or_default();
        Self {
            member: name,
            account: display::non_empty(account),
            created: format_time(grant.created_ms),
            expires: time_or_none(grant.expires_ms),
            ownership: OwnershipColumns(grant.ownership),
        }
    }
}

async fn run_grant(session: &Session, client: &client::Client, command: ConsumerGrantCommand) -> Result<(), Failure> {
    match command {
        ConsumerGrantCommand::Create { consumer, member, expires_in } => {
            let lifetime_ms = expires_in.map_or(0, to_millis);
            let request = v1::CreateReadGrantRequest {
                consumer: Some(session.consumer(&consumer)?),
                member,
                lifetime_ms,
                ..Default::default()
            };
            let reply = client.create_read_grant(request).await?;

            let v1::MemberRef { account, name } = reply.member.unwrap_or_default();

            let level = if account.is_empty() { "cluster" } else { "account" };
            session.out.say(&format!(
                "the {level} member {name} can now read the secrets of {consumer}, after `cinnabar login --oidc` \
                 or with a token that was created with --use-read-grants"
            ));
            session.out.relay_warning(&reply.warning);
            Ok(())
        }
        ConsumerGrantCommand::Revoke { consumer, member, wait } => {
            let request = v1::RevokeReadGrantRequest {
                consumer: Some(session.consumer(&consumer)?),
                member,
                ..Default::default()
            };
            let reply = client.revoke_read_grant(request).await?;

            session.out.say("revoked the grant. Rotate any secret that its holders must no longer know");
            session.wait_if(wait, client, reply.receipt).await
        }
        ConsumerGrantCommand::List { consumer } => {
            let reply = client
                .list_read_grants(v1::ListReadGrantsRequest { consumer: Some(session.consumer(&consumer)?) })
                .await?;
            let rows: Vec<_> = reply.grants.into_iter().map(GrantRow::from).collect();

            session.out.rows(&["member", "account", "created", "expires", "created by", "last used"], &rows, |row| {
                vec![
                    row.member.clone(),
                    some_or_dash(row.account.as_ref()),
                    row.created.clone(),
                    some_or_dash(row.expires.as_ref()),
                    row.ownership.creator(),
                    row.ownership.last_use(),
                ]
            })
        }
    }
}

async fn run_token(session: &Session, client: &client::Client, command: ConsumerTokenCommand) -> Result<(), Failure> {
    match command {
        ConsumerTokenCommand::Create { consumer, expires_in, wait, name, out } => {
            let lifetime_ms = expires_in.map_or(0, to_millis);
            let request = v1::CreateConsumerTokenRequest {
                name: name.unwrap_or_default(),
                consumer: Some(session.consumer(&consumer)?),
                lifetime_ms,
                ..Default::default()
            };
            deliver_token_and_wait(
                session,
                client,
                Box::pin(client.create_consumer_token(request)),
                out.as_deref(),
                wait,
            )
            .await
        }
        ConsumerTokenCommand::Roll { consumer, token, grace, expires_in, wait, out } => {
            let request = v1::RollConsumerTokenRequest {
                consumer: Some(session.consumer(&consumer)?),
                token_id: token,
                keep_expiry: expires_in.is_none(),
                grace_ms: grace.map_or(0, to_millis),
                lifetime_ms: expires_in.map_or(0, to_millis),
                ..Default::default()
            };
            deliver_token_and_wait(session, client, Box::pin(client.roll_consumer_token(request)), out.as_deref(), wait)
                .await
        }
        ConsumerTokenCommand::Revoke { consumer, token, wait } => {
            let request = v1::RevokeConsumerTokenRequest {
                consumer: Some(session.consumer(&consumer)?),
                token_id: token.clone(),
                ..Default::default()
            };
            let reply = client.revoke_consumer_token(request).await?;

            session.out.say(&format!("revoked {token}; each edge rejects it once the change has replicated"));
            session.wait_if(wait, client, reply.receipt).await
        }
        ConsumerTokenCommand::List { consumer } => list_tokens(session, client, consumer).await,
    }
}

async fn fetch_consumers(session: &Session, client: &client::Client) -> Result<Vec<v1::Consumer>, Failure> {
    let account = session.account()?;
    let consumers = fetch_all_pages(|page| {
        let request = v1::ListConsumersRequest { account: account.clone(), page: Some(page) };
        async { client.list_consumers(request).await.map(|reply| (reply.consumers, reply.next_page)) }
    });
    Ok(consumers.await?)
}

/// Explains an empty list, which the API also returns for a misspelt name.
pub(super) async fn warn_if_missing(session: &Session, client: &client::Client, wanted: &v1::ConsumerRef) {
    // A consumer with a binding exists, so an app's name needs no list of the account.
    let page = Some(v1::Page { size: 1, token: String::new() });
    let request = v1::ListBindingsRequest { account: wanted.account.clone(), consumer: Some(wanted.clone()), page };
    if client.list_bindings(request).await.is_ok_and(|reply| !reply.bindings.is_empty()) {
        return;
    }

    let is_wanted = |found: &v1::Consumer| found.kind == wanted.kind && found.name == wanted.name;
    // Some callers may not list consumers. They still have their result.
    if fetch_consumers(session, client).await.is_ok_and(|all| !all.iter().any(is_wanted)) {
        let name = format_consumer(wanted.kind, &wanted.name);
        session.out.warn(&format!("warning: there is no consumer {name}. To list everything, omit the name"));
    }
}

async fn list_tokens(session: &Session, client: &client::Client, only: Option<String>) -> Result<(), Failure> {
    let to_ref =
        |found: v1::Consumer| v1::ConsumerRef { account: found.account_id, kind: found.kind, name: found.name };
    let consumers = match &only {
        Some(consumer) => vec![session.consumer(consumer)?],
        None => {
            let all = fetch_consumers(session, client).await?;
            all.into_iter().filter(|found| found.tokens != Some(0)).map(to_ref).collect()
        }
    };

    let fetch_tokens = |consumer: v1::ConsumerRef| async {
        let name = format_consumer(consumer.kind, &consumer.name);
        (name, client.list_consumer_tokens(v1::ListConsumerTokensRequest { consumer: Some(consumer) }).await)
    };
    let mut replies = stream::iter(consumers).map(fetch_tokens).buffered(CONCURRENT_CALLS);

    let mut rows = Vec::new();
    while let Some((name, reply)) = replies.next().await {
        let tokens = match reply {
            // The consumer was deleted after it was listed.
            Err(error) if only.is_none() && error.kind() == wire::ErrorKind::NotFound => continue,
            reply => reply?.tokens,
        };

        rows.extend(tokens.into_iter().map(|token| TokenRow {
            token_id: token.token_id,
            created: format_time(token.created_ms),
            expires: time_or_none(token.expires_ms),
            consumer: name.clone(),
            name: display::non_empty(token.name),
            ownership: OwnershipColumns(token.ownership),
        }));
    }

    if rows.is_empty()
        && let Some(consumer) = &only
    {
        warn_if_missing(session, client, &session.consumer(consumer)?).await;
    }

    session.out.rows(&["token id", "created", "expires", "consumer", "name", "created by", "last used"], &rows, |row| {
        vec![
            row.token_id.clone(),
            row.created.clone(),
            some_or_dash(row.expires.as_ref()),
            row.consumer.clone(),
            some_or_dash(row.name.as_ref()),
            row.ownership.creator(),
            row.ownership.last_use(),
        ]
    })
}

async fn deliver_token_and_wait(
    session: &Session,
    client: &client::Client,
    create: impl Future<Output = Result<v1::ConsumerTokenReply, client::ClientError>>,
    file: Option<&Path>,
    wait: bool,
) -> Result<(), Failure> {
    let mut receipt = None;
    let create = async {
        let reply = create.await?;
        receipt = reply.receipt;
        let v1::ConsumerTokenReply { token_id, token, expires_ms, warning, .. } = reply;
        Ok(v1::TokenReply { token_id, token, expires_ms, warning, ..Default::default() })
    };

    deliver_new_token(session, file, create).await?;
    session.wait_if(wait, client, receipt).await
}
