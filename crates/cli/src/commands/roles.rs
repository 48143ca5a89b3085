//! Runs `role`, which manages members and their roles.

use cli_core::{Failure, Output, RoleCommand, Session};
use client::Client;
use display::{format_time, or_dash};
use serde::Serialize;
use wire::{ErrorKind, v1};

use super::fetch;

#[derive(Serialize)]
struct MemberRow {
    member: String,
    account_id: String,
    roles: Vec<String>,
    token_ids: Vec<String>,
    created: String,
    modified: String,
}

impl MemberRow {
    fn new(out: Output, member: v1::RoleMember) -> Self {
        Self {
            member: member.name,
            account_id: out.name_or_id(&member.account_name, &member.account_id).to_owned(),
            roles: member.roles.iter().map(|grant| describe_grant(out, grant)).collect(),
            token_ids: member.token_ids,
            created: format_time(member.created_ms),
            modified: format_time(member.modified_ms),
        }
    }

    fn print(&self, session: &Session) -> Result<(), Failure> {
        let fields = [
            ("member", self.member.clone()),
            ("home", self.home()),
            ("roles", or_dash(&self.roles.join(", "))),
            ("tokens", or_dash(&self.token_ids.join(", "))),
            ("created", self.created.clone()),
            ("modified", self.modified.clone()),
        ];
        session.out.record(self, &fields)
    }

    fn home(&self) -> String {
        if self.account_id.is_empty() { "cluster".into() } else { self.account_id.clone() }
    }
}

/// Parses `ROLE[@ACCOUNT[/STORE]]`.
pub(super) fn parse_grant(text: &str) -> Result<v1::TokenGrant, Failure> {
    let (role, reach) = match text.split_once('@') {
        Some((role, reach)) => (role, parse_reach(reach)?),
        None => (text, v1::TokenReach::default()),
    };
    Ok(v1::TokenGrant { role: role.to_owned(), account: reach.account, store: reach.store, ..Default::default() })
}

/// Parses `ACCOUNT[/STORE]`. An empty part is an error, because the API would read it as "all".
pub(super) fn parse_reach(text: &str) -> Result<v1::TokenReach, Failure> {
    if text.split('/').any(|part| part.trim().is_empty()) {
        return Err(Failure::usage(
            "the account or store name is empty, so nothing was done. Is a shell variable unset?",
        ));
    }

    let (account, store) = text.split_once('/').unwrap_or((text, ""));
    Ok(v1::TokenReach { account: account.to_owned(), store: store.to_owned(), ..Default::default() })
}

/// Formats a role as `ROLE[@ACCOUNT[/STORE]]`.
pub(super) fn describe_grant(out: Output, grant: &v1::TokenGrant) -> String {
    match (out.name_or_id(&grant.account_name, &grant.account), out.name_or_id(&grant.store_name, &grant.store)) {
        ("", _) => grant.role.clone(),
        (account, "") => format!("{}@{account}", grant.role),
        (account, store) => format!("{}@{account}/{store}", grant.role),
    }
}

/// Builds a reference to the member called `name`. With `--account`, it is a member of that account. Otherwise it is a
/// cluster-wide member, even if the context has a default account.
pub(super) fn make_member_ref(session: &Session, name: String) -> v1::MemberRef {
    v1::MemberRef { account: session.global.account.clone().unwrap_or_default(), name }
}

pub(super) async fn run(session: &Session, command: RoleCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        RoleCommand::List { member: Some(name) } => {
            let request = v1::ShowMemberRequest { member: Some(make_member_ref(session, name)) };
            MemberRow::new(session.out, client.show_member(request).await?).print(session)
        }
        RoleCommand::List { member: None } => {
            let account = session.global.account.clone().unwrap_or_default();
            let members = fetch::all_pages(|page| {
                let request = v1::ListMembersRequest { account: account.clone(), page: Some(page) };
                async { client.list_members(request).await.map(|reply| (reply.members, reply.next_page)) }
            });
            let rows: Vec<MemberRow> =
                members.await?.into_iter().map(|member| MemberRow::new(session.out, member)).collect();

            session.out.rows(&["member", "home", "roles", "tokens", "modified"], &rows, |row| {
                vec![
                    row.member.clone(),
                    row.home(),
                    or_dash(&row.roles.join(",")),
                    row.token_ids.len().to_string(),
                    row.modified.clone(),
                ]
            })
        }
        RoleCommand::Grant { member: name, role } => {
            grant_role(session, &client, make_member_ref(session, name), parse_grant(&role)?).await
        }
        RoleCommand::Revoke { member: name, role: Some(role), .. } => {
            let request = v1::RevokeRoleRequest {
                member: Some(make_member_ref(session, name)),
                role: Some(parse_grant(&role)?),
                ..Default::default()
            };
            let reply = client.revoke_role(request).await?;
            MemberRow::new(session.out, reply.member.unwrap_or_default()).print(session)
        }
        RoleCommand::Revoke { member: name, role: None, yes, .. } => {
            session.confirm(&format!("deleting member {name} with its tokens and issuer rules"), yes)?;

            let request =
                v1::DeleteMemberRequest { member: Some(make_member_ref(session, name.clone())), ..Default::default() };
            let reply = client.delete_member(request).await?;
            session.out.say(&format!("deleted {name} and revoked its tokens: {}", reply.tokens));
            Ok(())
        }
    }
}

/// Gives a role to a member. A member that does not exist yet is created with this role.
async fn grant_role(
    session: &Session,
    client: &Client,
    member: v1::MemberRef,
    role: v1::TokenGrant,
) -> Result<(), Failure> {
    let request = v1::GrantRoleRequest { member: Some(member.clone()), role: Some(role.clone()), ..Default::default() };
    let reply = match client.grant_role(request).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            // "Not found" probably means that the member does not exist, so create it. If the role's account or store
            // is what is missing, this call fails with the same error.
            let request = v1::CreateMemberRequest { member: Some(member), roles: vec![role], ..Default::default() };
            let reply = client.create_member(request).await?;
            session.out.say("created a new member: issue it a token with `cinnabar token create --member`");
            reply
        }
        reply => reply?,
    };

    MemberRow::new(session.out, reply.member.unwrap_or_default()).print(session)
}
