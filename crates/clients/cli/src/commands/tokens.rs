//! Runs `token`, which manages the tokens of people and pipelines.

use std::path::Path;

use cli_core::{Failure, Output, Permission, Session, TokenCommand, deliver_new_token, fetch_all_pages};
use client::Client;
use display::{format_time, or_dash, some_or_dash, time_or_none};
use serde::Serialize;
use types::{escape_invisible, to_millis};
use wire::v1;

use super::{ownership::OwnershipColumns, roles};

#[derive(Serialize)]
struct TokenRow {
    token_id: String,
    name: String,
    grants: Vec<String>,
    created: String,
    expires: Option<String>,
    member: Option<String>,
    permission: String,
    reach: Vec<String>,
    uses_read_grants: bool,
    #[serde(flatten)]
    ownership: OwnershipColumns,
}

impl TokenRow {
    fn new(out: Output, token: v1::OperatorToken) -> Self {
        let member = token.member.map(|member| member.name);
        Self {
            name: if token.name.is_empty() { member.clone().unwrap_or_default() } else { token.name },
            grants: token.grants.iter().map(|grant| roles::describe_grant(out, grant)).collect(),
            token_id: token.token_id,
            created: format_time(token.created_ms),
            expires: time_or_none(token.expires_ms),
            member,
            permission: token.permission,
            uses_read_grants: token.uses_read_grants,
            ownership: OwnershipColumns(token.ownership),
            reach: token.reach.iter().map(|reach| describe_reach(out, reach)).collect(),
        }
    }
}

fn describe_reach(out: Output, reach: &v1::TokenReach) -> String {
    let account = out.name_or_id(&reach.account_name, &reach.account);
    let store = out.name_or_id(&reach.store_name, &reach.store);
    if store.is_empty() { account.to_owned() } else { format!("{account}/{store}") }
}

pub(super) async fn run(session: &Session, command: TokenCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        TokenCommand::Create { name, grants, member, permission, reach: within, expires_in, use_read_grants, out } => {
            let permission = match permission {
                Permission::Read => "read",
                Permission::Edit => "edit",
            };
            let request = v1::CreateTokenRequest {
                name: name.unwrap_or_default(),
                grants: grants.iter().map(|text| roles::parse_grant(text)).collect::<Result<_, _>>()?,
                expires_in_ms: expires_in.map_or(0, to_millis),
                member: member.map(|name| roles::make_member_ref(session, name)),
                permission: permission.to_owned(),
                use_read_grants,
                reach: within.iter().map(|text| roles::parse_reach(text)).collect::<Result<_, _>>()?,
                ..Default::default()
            };
            deliver_new_token(session, out.as_deref(), create(session, &client, request)).await
        }
        TokenCommand::List => {
            let tokens = fetch_all_pages(|page| async {
                let reply = client.list_tokens(v1::ListTokensRequest { page: Some(page) }).await?;
                Ok((reply.tokens, reply.next_page))
            });
            let rows: Vec<TokenRow> =
                tokens.await?.into_iter().map(|token| TokenRow::new(session.out, token)).collect();

            session.out.rows(
                &[
                    "token id",
                    "name",
                    "grants",
                    "permission",
                    "within",
                    "created",
                    "expires",
                    "created by",
                    "last used",
                ],
                &rows,
                |row| {
                    vec![
                        row.token_id.clone(),
                        row.name.clone(),
                        row.grants.join(","),
                        if row.uses_read_grants {
                            format!("{},read-grants", row.permission)
                        } else {
                            row.permission.clone()
                        },
                        or_dash(&row.reach.join(",")),
                        row.created.clone(),
                        some_or_dash(row.expires.as_ref()),
                        row.ownership.creator(),
                        row.ownership.last_use(),
                    ]
                },
            )
        }
        TokenCommand::Roll { token, keep_id, grace, expires_in, take_over, out } => {
            let request = v1::RollTokenRequest {
                token_id: token,
                keep_id,
                take_over,
                grace_ms: grace.map_or(0, to_millis),
                expires_in_ms: expires_in.map_or(0, to_millis),
                ..Default::default()
            };
            deliver_new_token(session, out.as_deref(), async { Ok(client.roll_token(request).await?) }).await
        }
        TokenCommand::Recover { .. } => Err(Failure::failed("this is not an operator command")),
        TokenCommand::Revoke { token } if types::prefixes::contains_token(&token) => {
            Err(Failure::usage("nothing was revoked: pipe a token's text to `cinnabar token revoke -`"))
        }
        TokenCommand::Revoke { token } if token == "-" => revoke_by_text(session, &client).await,
        TokenCommand::Revoke { token } => {
            client.revoke_token(v1::RevokeTokenRequest { token_id: token.clone(), ..Default::default() }).await?;
            session.out.say(&format!("revoked {token}; all control nodes now reject it"));
            Ok(())
        }
    }
}

/// Creates a token, and prints what it can do.
async fn create(
    session: &Session,
    client: &Client,
    request: v1::CreateTokenRequest,
) -> Result<v1::TokenReply, Failure> {
    let reply = client.create_token(request).await?;

    if let Some(details) = &reply.details {
        let roles: Vec<_> = details.grants.iter().map(|grant| roles::describe_grant(session.out, grant)).collect();
        session.out.say(&format!("roles: {}", escape_invisible(&or_dash(&roles.join(", ")))));
    }
    Ok(reply)
}

async fn revoke_by_text(session: &Session, client: &Client) -> Result<(), Failure> {
    let text = cli_core::value::read_text("the token", Path::new("-"), session.global.timeout)?;
    let v1::FindTokenReply { kind, token_id, consumer } =
        client.find_token(v1::FindTokenRequest { token: text.to_string() }).await?;
    let done = format!("revoked {kind} {token_id}");

    let request_id = String::new();
    match kind.as_str() {
        "consumer-token" => {
            client.revoke_consumer_token(v1::RevokeConsumerTokenRequest { consumer, token_id, request_id }).await?;
        }
        "join-token" => {
            client.revoke_join_token(v1::RevokeJoinTokenRequest { token_id, request_id }).await?;
        }
        _ => {
            client.revoke_token(v1::RevokeTokenRequest { token_id, request_id }).await?;
        }
    }

    session.out.say(&done);
    Ok(())
}
