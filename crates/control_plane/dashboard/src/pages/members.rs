//! Members and their roles.

use maud::{Html, html};
use wire::v1;

use super::accounts;
use crate::{
    fields::Fields,
    listing::{self, Listing},
    problem::Problem,
    request::{PageRequest, PageResult, add_query, finish, quote},
    ui::{
        self,
        command_template::ROLE_TARGET,
        form::{Form, input, select, submit},
        frame::{Page, Section},
    },
};

const ROLES: [(&str, &str); 9] = [
    ("reporter", "Reporter: sees names and versions"),
    ("reviewer", "Reviewer: also sees members, tokens and rules"),
    ("auditor", "Auditor: also reads the audit log"),
    ("admin", "Admin: writes secrets"),
    ("deployer", "Deployer: binds secrets, deploys Workers"),
    ("reader", "Reader: reads the values of apps after signing in"),
    ("backup", "Backup: saves backups"),
    ("rotator", "Rotator: rotates database passwords"),
    ("super-administrator", "Super Administrator: everything"),
];

/// Returns the page and tab bar shared by the Access section.
pub(crate) fn tabbed_page<'a>(request: &'a PageRequest, current: &str) -> (Page<'a>, Html) {
    let quota = if request.account.is_some() { request.account_url("/quota") } else { request.url("/quota") };
    let views = [
        ("Members", request.url("/members"), request.may_anywhere::<v1::ListMembersRequest>()),
        ("People", request.url("/people"), request.may_anywhere::<v1::ListMembersRequest>()),
        ("Tokens", request.url("/tokens"), request.may_anywhere::<v1::ListTokensRequest>()),
        ("Issuers", request.url("/issuers"), request.may_anywhere::<v1::ListIssuersRequest>()),
        ("Quota", quota, request.may_anywhere::<v1::ShowQuotaRequest>()),
    ];
    let views: Vec<_> = views
        .into_iter()
        .filter(|(label, _, is_allowed)| *is_allowed && (*label != "Quota" || request.sees_whole_account()))
        .map(|(label, url, _)| (label, url, label == current))
        .collect();

    (Page::new(request, Section::Access, "Access"), ui::tabs("Access", &views))
}

/// Formats a role as the CLI does: `ROLE[@ACCOUNT[/PLACE]]`.
pub(crate) fn describe_grant(grant: &v1::TokenGrant) -> String {
    let account = describe_segment("@", &grant.account_name, &grant.account);
    let store = describe_segment("/", &grant.store_name, &grant.store);
    let place = describe_segment("/", &grant.describe_place(), "");
    format!("{}{account}{store}{place}", grant.role)
}

/// Returns `prefix` followed by the name of an account or store, or else its id. Returns nothing if both are empty.
pub(crate) fn describe_segment(prefix: &str, name: &str, id: &str) -> String {
    let label = types::escape_invisible(if name.is_empty() { id } else { name });
    if label.is_empty() { String::new() } else { format!("{prefix}{label}") }
}

/// Renders an account picker. The last option is the whole cluster, if the user may grant cluster-wide roles.
pub(crate) fn select_account(
    request: &PageRequest,
    label: &str,
    name: &str,
    accounts: &[v1::Account],
    chosen: &str,
) -> Html {
    let cluster = request.who.all_accounts.then_some(("", "The whole cluster"));
    select(
        label,
        name,
        accounts.iter().map(|account| (account.id.as_str(), account.name.as_str())).chain(cluster),
        chosen,
    )
}

pub(crate) fn role_fields(request: &PageRequest, accounts: &[v1::Account]) -> Html {
    let default_account = accounts
        .iter()
        .find(|account| account.id == request.last_account)
        .or(accounts.first())
        .map_or("", |account| &account.id);

    html! {
        (select("Role", "role", ROLES, "reporter"))
        div.pair {
            (select_account(request, "Applies to", "account", accounts, default_account))
            (input("Limit to store", "store").placeholder("all stores"))
        }
        div.pair {
            (input("Limit to project", "project").placeholder("all projects"))
            (input("Limit to environment", "environment").placeholder("all environments"))
        }
    }
}

pub(crate) fn read_role(form: &Fields) -> v1::TokenGrant {
    v1::TokenGrant {
        role: form.text("role"),
        account: form.text("account"),
        store: form.text("store"),
        project: form.text("project"),
        environment: form.text("environment"),
        ..Default::default()
    }
}

fn member_ref(form: &Fields) -> Option<v1::MemberRef> {
    Some(v1::MemberRef { account: form.text("home"), name: form.text("member") })
}

/// Returns the `cinnabar role` command for a member, with `--account` if the member belongs to an account.
fn describe_command(member: &v1::RoleMember, verb: &str, role: &str) -> String {
    let home = if member.account_id.is_empty() { String::new() } else { format!(" --account {}", member.account_id) };
    format!("cinnabar role {verb} {}{role}{home}", quote(&member.name))
}

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    let (members, accounts) = futures::try_join!(fetch_all(request), accounts::fetch_all(request))?;
    let members = Listing::select(request, members, |member| {
        let roles = Vec::from_iter(member.roles.iter().map(describe_grant)).join(" ");
        format!("{} {} {roles}", member.name, member.account_name)
    });

    let rows = render_rows(request, &members.items);
    let empty = ui::empty(
        "No members yet",
        "Grant a role to a person or a pipeline, and then create a token for them.",
        html! {},
    );
    let actions =
        html! { (listing::render_search(request, "Search members")) (render_grant_dialog(request, &accounts)) };
    let (page, tabs) = tabbed_page(request, "Members");
    page.actions(actions).command("cinnabar role list".to_owned()).show(html! {
        (tabs)
        div.card { (members.render(&["Member", "Roles", "~Tokens", ""], rows, empty)) }
    })
}

/// Returns the members that the user may see, sorted by name.
pub(crate) async fn fetch_all(request: &PageRequest) -> Result<Vec<v1::RoleMember>, Problem> {
    let mut members = listing::fetch_all(request, v1::ListMembersRequest::default()).await?;
    members.sort_by_cached_key(|member| member.name.to_lowercase());
    Ok(members)
}

fn render_rows(request: &PageRequest, members: &[v1::RoleMember]) -> Html {
    let form = |member: &v1::RoleMember, action: &str, role: &str| {
        Form::new(request.url(action), describe_command(member, "revoke", role))
            .with("home", &member.account_id)
            .with("member", &member.name)
    };

    html! {
        @for member in members {
            tr {
                td.main.top {
                    a.name href=(url_of_person(request, &member.name)) { (ui::user_text(&member.name)) }
                    @if !member.account_id.is_empty() { small { "of " (ui::user_text(&member.account_name)) } }
                }
                td {
                    div.chips {
                        @for grant in &member.roles {
                            @let role = describe_grant(grant);
                            div.chip {
                                (role)
                                @if grant.expires_ms != 0 { " expires " (ui::when(grant.expires_ms)) }
                                @if request.may::<v1::RevokeRoleRequest>() {
                                    @let form = form(member, "/members/revoke", &format!(" {}", quote(&role)));
                                    @let form = form
                                        .with("role", &grant.role)
                                        .with("account", &grant.account)
                                        .with("store", &grant.store)
                                        .with("project", &grant.project)
                                        .with("environment", &grant.environment);
                                    (form.confirm(
                                        "Remove",
                                        &format!("Remove {role}?"),
                                        "The member's tokens lose this role immediately.",
                                    ))
                                }
                            }
                        }
                        @for consumer in &member.read_grants { div.chip { "reads " (ui::user_text(consumer)) } }
                    @if member.roles.is_empty() && member.read_grants.is_empty() { span.faint { "none" } }
                    }
                }
                td.wide { (member.token_ids.len()) }
                td.buttons {
                    @if request.may::<v1::DeleteMemberRequest>() {
                        @let tokens = ui::count(member.token_ids.len() as u64, "token");
                        @let consequence = format!("This also revokes {tokens} and deletes the member's issuer rules. It cannot be undone.");
                        @let title = format!("Delete {}?", types::escape_invisible(&member.name));
                        (form(member, "/members/delete", " --all").confirm("Delete", &title, consequence))
                    }
                }
            }
        }
    }
}

fn render_grant_dialog(request: &PageRequest, accounts: &[v1::Account]) -> Html {
    html! {
        @if request.may::<v1::GrantRoleRequest>() && request.sees_whole_account() {
            @let fields = html! {
                (input("Member", "member")
                    .placeholder("ana@example.com")
                    .hint("A person or a pipeline. A new name creates a member.")
                    .required()
                    .autofocus())
                (role_fields(request, accounts))
                (input("Expires in", "lifetime").hint("Such as 4h. Leave this empty for a role that lasts."))
            };
            @let home = if request.who.all_accounts {
                "[  # if the member belongs to the account, add --account {account}]"
            } else {
                " --account {account}"
            };
            @let form = Form::from_template(
                request.url("/members/grant"),
                format!("cinnabar role grant {{member}} {{role}}{ROLE_TARGET}[ --for {{lifetime}}]{home}"),
            );
            (form.dialog("Grant role", "primary", "Grant role", fields, submit("Grant")))
        }
    }
}

/// Grants a role, creating the member if needed. The member is looked up first in the role's account, then
/// cluster-wide. A new member is cluster-wide if the user administers all accounts, and otherwise belongs to the role's
/// account.
pub(crate) async fn grant(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let role = read_role(&request.form);
    let name = form.text("member");
    let members = fetch_all(request).await?;
    let is_known_in = |home: &str| {
        let is_named = |known: &str| known == name || name.contains('@') && known.eq_ignore_ascii_case(&name);
        members.iter().any(|member| member.account_id == home && is_named(&member.name))
    };

    let home = if request.who.all_accounts && !is_known_in(&role.account) { "" } else { &role.account };
    let notice = if is_known_in(home) { "granted" } else { "member-created" };
    let message = v1::GrantRoleRequest {
        member: Some(v1::MemberRef { account: home.to_owned(), name: name.clone() }),
        role: Some(role.clone()),
        request_id: form.request_id(),
        lifetime_ms: form.duration("lifetime")?,
        create_member: true,
    };
    request.call(message).await?;
    finish(&request.url("/members"), notice, None)
}

pub(crate) async fn revoke(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let message =
        v1::RevokeRoleRequest { member: member_ref(form), role: Some(read_role(form)), request_id: form.request_id() };
    request.call(message).await?;
    finish(&request.url("/members"), "role-revoked", None)
}

pub(crate) async fn delete(request: &PageRequest) -> PageResult {
    let message = v1::DeleteMemberRequest { member: member_ref(&request.form), request_id: request.form.request_id() };
    request.call(message).await?;

    // Continue with what the person still has.
    finish(&url_of_person(request, &request.form.text("member")), "member-deleted", None)
}

pub(crate) fn url_of_person(request: &PageRequest, name: &str) -> String {
    add_query(&request.url("/people"), &[("person", name)])
}
