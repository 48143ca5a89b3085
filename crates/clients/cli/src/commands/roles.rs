//! Runs `role`, which manages members and their roles.

use cli_core::{Failure, Output, RoleCommand, Session, fetch_all_pages};
use client::Client;
use display::{format_time, or_dash};
use serde::Serialize;
use types::escape_invisible;
use wire::{ErrorKind, v1};

#[derive(Serialize)]
struct MemberRow {
    member: String,
    account_id: String,
    roles: Vec<String>,
    read_grants: Vec<String>,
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
            read_grants: member.read_grants,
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
            ("read grants", or_dash(&self.read_grants.join(", "))),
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

/// Parses `ROLE[@ACCOUNT[/PLACE]]`.
pub(super) fn parse_grant(text: &str) -> Result<v1::TokenGrant, Failure> {
    let (role, reach) = match text.split_once('@') {
        Some((role, reach)) => (role, parse_reach(reach)?),
        None => (text, v1::TokenReach::default()),
    };
    if reach.account.starts_with("project=") || reach.account.starts_with("environment=") {
        return Err(Failure::usage("name the account first, as in admin@default/environment=staging"));
    }

    let grant = v1::TokenGrant { role: role.to_owned(), account: reach.account, ..Default::default() };
    if reach.store.contains('=') {
        return grant.with_place(&reach.store).map_err(Failure::usage);
    }
    Ok(v1::TokenGrant { store: reach.store, ..grant })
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

/// Formats a role as `ROLE[@ACCOUNT[/PLACE]]`, with its expiry.
pub(super) fn describe_grant(out: Output, grant: &v1::TokenGrant) -> String {
    let place = grant.describe_place() + out.name_or_id(&grant.store_name, &grant.store);
    let role = match (out.name_or_id(&grant.account_name, &grant.account), place.as_str()) {
        ("", _) => grant.role.clone(),
        (account, "") => format!("{}@{account}", grant.role),
        (account, place) => format!("{}@{account}/{place}", grant.role),
    };
    if grant.expires_ms == 0 { role } else { format!("{role} (until {})", format_time(grant.expires_ms)) }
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
            let member = client.show_member(request).await?;
            warn_of_namesakes(session, &member, &fetch_members(&client, "").await?);
            MemberRow::new(session.out, member).print(session)
        }
        RoleCommand::List { member: None } => {
            let account = session.global.account.clone().unwrap_or_default();
            let members = fetch_members(&client, &account);
            let rows: Vec<MemberRow> =
                members.await?.into_iter().map(|member| MemberRow::new(session.out, member)).collect();

            session.out.rows(&["member", "home", "roles", "tokens", "modified", "read grants"], &rows, |row| {
                vec![
                    row.member.clone(),
                    row.home(),
                    or_dash(&row.roles.join(",")),
                    row.token_ids.len().to_string(),
                    row.modified.clone(),
                    or_dash(&row.read_grants.join(",")),
                ]
            })
        }
        RoleCommand::Grant { member: name, role, lifetime } => {
            let lifetime_ms = lifetime.map_or(0, types::to_millis);
            grant_role(session, &client, make_member_ref(session, name), parse_grant(&role)?, lifetime_ms).await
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
    mut member: v1::MemberRef,
    role: v1::TokenGrant,
    lifetime_ms: u64,
) -> Result<(), Failure> {
    // Look first, because a failed attempt would appear in the audit log.
    let members = fetch_members(client, "").await?;
    let is_in_home = |known: &v1::RoleMember| {
        member.account.is_empty() || [&known.account_id, &known.account_name].contains(&&member.account)
    };
    let may_exist = members.iter().any(|known| is_named(known, &member.name) && is_in_home(known));

    // Nobody has a token of a new member, so its role would run out unused.
    let namesakes = Vec::from_iter(members.iter().filter(|known| is_named(known, &member.name)));
    if let [only] = namesakes[..]
        && lifetime_ms > 0
        && member.account.is_empty()
        && [&only.account_id, &only.account_name].contains(&&role.account)
    {
        member.account.clone_from(&only.account_id);
    }

    let grant = v1::GrantRoleRequest {
        member: Some(member.clone()),
        role: Some(role.clone()),
        lifetime_ms,
        ..Default::default()
    };
    let create = async || {
        let created = if lifetime_ms == 0 {
            let roles = vec![role];
            client.create_member(v1::CreateMemberRequest { member: Some(member), roles, ..Default::default() }).await?
        } else {
            client.grant_role(v1::GrantRoleRequest { create_member: true, ..grant.clone() }).await?
        };
        session.out.say("created a new member: issue it a token with `cinnabar token create --member`");
        Ok::<_, client::ClientError>(created)
    };

    // The list may be outdated, or its match may have another home, so each call falls back to the other.
    let reply = if may_exist {
        match client.grant_role(grant.clone()).await {
            Err(error) if error.kind() == ErrorKind::NotFound => create().await?,
            reply => reply?,
        }
    } else {
        match create().await {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => client.grant_role(grant).await?,
            reply => reply?,
        }
    };

    let member = reply.member.unwrap_or_default();
    warn_of_namesakes(session, &member, &members);
    MemberRow::new(session.out, member).print(session)
}

fn is_named(member: &v1::RoleMember, name: &str) -> bool {
    member.name == name || name.contains('@') && member.name.eq_ignore_ascii_case(name)
}

async fn fetch_members(client: &Client, account: &str) -> Result<Vec<v1::RoleMember>, client::ClientError> {
    let members = fetch_all_pages(|page| {
        let request = v1::ListMembersRequest { account: account.to_owned(), page: Some(page) };
        async { client.list_members(request).await.map(|reply| (reply.members, reply.next_page)) }
    });
    members.await
}

/// Names the other members that probably belong to the same person.
fn warn_of_namesakes(session: &Session, member: &v1::RoleMember, all: &[v1::RoleMember]) {
    for other in all.iter().filter(|other| other.name.to_lowercase() == member.name.to_lowercase()) {
        if other.name != member.name || other.account_id != member.account_id {
            let home = if other.account_id.is_empty() { "the cluster" } else { &other.account_name };
            session.out.say(&escape_invisible(&format!(
                "{home} has a separate member {}, with its own roles and tokens",
                other.name
            )));
        }
    }
}
