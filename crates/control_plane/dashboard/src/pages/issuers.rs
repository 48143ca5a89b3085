//! Issuers and their rules.

use display::issuers::{describe_keys, describe_result, format_claims, name_rule, read_claim};
use maud::{Html, html};
use wire::{v1, v1::rule::Gives};

use super::{
    accounts,
    members::{select_account, tabbed_page},
};
use crate::{
    fields::Fields,
    listing::{self, Listing},
    problem::Problem,
    request::{PageRequest, PageResult, finish},
    ui,
    ui::{
        Tone,
        form::{Form, checkbox, input, select, submit, switch, text_area},
        frame::show_outcome,
    },
};

const PRESETS: [(&str, &str); 4] = [
    ("github", "GitHub Actions"),
    ("gitlab", "GitLab CI"),
    ("kubernetes", "Kubernetes"),
    ("generic", "Another provider"),
];

pub(crate) async fn list(request: &PageRequest) -> PageResult {
    let describe = |rule: &v1::Rule| {
        format!("{} {} {}", name_rule(rule), format_claims(&rule.claims).join(" "), describe_result(rule))
    };
    let rules = Listing::fetch(request, v1::ListRulesRequest::default(), describe);
    let (listed, rules, accounts) =
        futures::try_join!(request.call(v1::ListIssuersRequest {}), rules, accounts::fetch_all(request))?;

    let copyable = |text: &str| html! { code { (text) } (ui::copy_button(text)) };
    let audiences = [
        ("Pipelines log in with", copyable(&listed.login_audience)),
        ("Pods read with", copyable(&listed.lookup_audience)),
        ("Edges join with", copyable(&listed.admission_audience)),
    ];

    let redirects = [
        ("For this dashboard", copyable(&super::sign_in::make_redirect_uri(&request.site))),
        ("For the CLI, unless the issuer names another", copyable("http://127.0.0.1/callback")),
    ];

    let (page, tabs) = tabbed_page(request, "Issuers");
    page.command("cinnabar issuer list".to_owned()).show(html! {
        (tabs)
        (ui::card("Issuers", render_new_issuer(request), render_issuers(request, &listed.issuers)))
        @if !listed.issuers.is_empty() {
            @let actions = html! {
                (listing::render_search(request, "Search rules"))
                (render_test(request)) (render_new_rule(request, &listed.issuers, &accounts))
            };
            (ui::card("Rules", actions, render_rules(request, &rules)))
        }
        (ui::card("Redirect URIs to enter at an SSO provider", html! {}, ui::facts(&redirects)))
        (ui::card("Audiences", html! {}, ui::facts(&audiences)))
    })
}

fn render_issuers(request: &PageRequest, issuers: &[v1::Issuer]) -> Html {
    if issuers.is_empty() {
        return ui::empty(
            "No issuers yet",
            "Add an OIDC issuer to enable SSO, or workload identity for pipelines and pods.",
            html! {},
        );
    }

    let rows = html! {
        @for issuer in issuers {
            tr {
                td.main {
                    span.name { (issuer.name) }
                    small { (ui::user_text(&issuer.url)) }
                    @if !issuer.client_id.is_empty() {
                        small { "Client id " (ui::user_text(&issuer.client_id)) ", scopes openid " (ui::user_text(&issuer.scopes.join(" "))) }
                    }
                    @if !issuer.redirect_uri.is_empty() { small { "The CLI's redirect URI is " (ui::user_text(&issuer.redirect_uri)) } }
                }
                td.wide { (issuer.preset) @if !issuer.client_id.is_empty() { ", SSO" } }
                td.wide { (describe_keys(issuer)) }
                td.buttons {
                    @if request.may::<v1::EditIssuerRequest>() && !issuer.client_id.is_empty() {
                        (render_edit(request, issuer))
                    }
                    @if request.may::<v1::DeleteIssuerRequest>() {
                        @let command = format!("cinnabar issuer delete {}", issuer.name);
                        @let form = Form::new(request.url("/issuers/delete"), command).with("issuer", &issuer.name);
                        @let rules = ui::count(issuer.rules.into(), "rule");
                        @let consequence = format!("This also deletes {rules} and revokes their logins.");
                        (form.confirm("Delete", &format!("Delete {}?", issuer.name), consequence))
                    }
                }
            }
        }
    };
    ui::table(&["Issuer", "~Preset", "~Keys", ""], rows)
}

fn render_rules(request: &PageRequest, rules: &Listing<v1::Rule>) -> Html {
    let rows = html! {
        @for rule in &rules.items {
            @let name = name_rule(rule);
            tr {
                td.main {
                    span.name { (name) }
                    @for claim in format_claims(&rule.claims) { small { (ui::user_text(&claim)) } }
                }
                td.top { (ui::user_text(&describe_result(rule))) }
                td.wide { @if matches!(rule.gives, Some(Gives::Login(_))) { (ui::number(rule.logins.into())) } }
                td.buttons {
                    @if request.may::<v1::DeleteRuleRequest>() {
                        @let command = format!("cinnabar issuer rule delete {name}");
                        @let form = Form::new(request.url("/issuers/rules/delete"), command);
                        @let form = form.with("issuer", &rule.issuer).with("name", &rule.name);
                        (form.confirm(
                            "Delete",
                            &format!("Delete {name}?"),
                            "Its logins are revoked and its pods lose access. Edges that joined through it are not \
                             affected.",
                        ))
                    }
                }
            }
        }
    };
    let empty = ui::empty("No rules yet", "A JWT has no access until a rule matches it.", html! {});
    rules.render(&["Rule", "Gives", "~Logins", ""], rows, empty)
}

fn render_new_issuer(request: &PageRequest) -> Html {
    let fetched = html! {
        div.pair {
            (input("Client id", "client_id").hint("Enables SSO."))
            (input("Scopes", "scopes").placeholder("groups"))
        }
        (render_client_fields(""))
        (text_area("Certificate authorities", "ca_pem", "Leave this empty to use the system's trusted CAs."))
    };
    let given = text_area("Key set", "keys_json", "For Kubernetes: kubectl get --raw /openid/v1/jwks");

    let fields = html! {
        div.pair { (input("Name", "name").required().autofocus()) (select("Preset", "preset", PRESETS, "github")) }
        (input("URL", "url").hint("The iss claim of its JWTs. Leave this empty for github.com and gitlab.com."))
        (switch("Keys", "keys", "fetched", &[("fetched", "Fetch them", fetched), ("given", "Paste them", given)]))
        (checkbox("Replace an existing issuer with this name, keeping its rules", "replace", "yes", false))
    };

    let command = "cinnabar issuer create {name}[{client_id=} --preset {preset}][ --url {url}]\
        [ --client-id {client_id}][ --scope {scopes:words}][ --client-secret-file {client_secret:file}]\
        [ --redirect-uri {redirect_uri}][ --ca {ca_pem:file}][{keys=given} --keys FILE][{replace=yes} --replace]";
    let form = Form::from_template(request.url("/issuers"), command);
    html! {
        @if request.may::<v1::CreateIssuerRequest>() {
            (form.dialog("Add issuer", "small primary", "Add issuer", fields, submit("Add")))
        }
    }
}

fn render_client_fields(redirect_uri: &str) -> Html {
    html! {
        div.pair {
            (input("Client secret", "client_secret").kind("password").hint("If empty, a stored secret is kept."))
            (input("Redirect URI of the CLI", "redirect_uri")
                .value(redirect_uri)
                .placeholder("http://localhost:8250/callback"))
        }
    }
}

fn render_edit(request: &PageRequest, issuer: &v1::Issuer) -> Html {
    let matching = if issuer.all_rules { "all" } else { "first" };
    let userinfo = if issuer.userinfo { "on" } else { "off" };
    let fields = html! {
        (render_client_fields(&issuer.redirect_uri))
        div.pair {
            (select(
                "People get the roles of",
                "match",
                [("all", "All matching rules"), ("first", "The first matching rule")],
                matching,
            ))
            (select(
                "Claims come from",
                "userinfo",
                [("on", "ID token and userinfo"), ("off", "ID token only")],
                userinfo,
            ))
        }
    };

    let command = "cinnabar issuer edit {issuer}[ --client-secret-file {client_secret:file}]\
        [ --redirect-uri {redirect_uri|}][ --match {match}][ --userinfo {userinfo}]";
    let form = Form::from_template(request.url("/issuers/edit"), command).with("issuer", &issuer.name);
    let form =
        form.with("old_redirect_uri", &issuer.redirect_uri).with("old_match", matching).with("old_userinfo", userinfo);
    form.dialog("Edit", "small quiet", &format!("Edit {}", issuer.name), fields, submit("Save"))
}

fn read_options(form: &Fields, name: String) -> v1::EditIssuerRequest {
    let changed = |name: &str| Some(form.text(name)).filter(|new| *new != form.text(&format!("old_{name}")));
    v1::EditIssuerRequest {
        name,
        client_secret: form.text("client_secret"),
        all_rules: changed("match").map(|rules| rules == "all"),
        userinfo: changed("userinfo").map(|state| state == "on"),
        redirect_uri: changed("redirect_uri"),
        request_id: form.request_id(),
        ..Default::default()
    }
}

pub(crate) async fn edit(request: &PageRequest) -> PageResult {
    request.call(read_options(&request.form, request.form.text("issuer"))).await?;
    finish(&request.url("/issuers"), "saved", None)
}

fn render_new_rule(request: &PageRequest, issuers: &[v1::Issuer], accounts: &[v1::Account]) -> Html {
    let login = html! {
        div.pair { (input("Member", "member")) (select_account(request, "Belongs to", "home", accounts, "")) }
        (input("Login lifetime", "lifetime").hint("The default is 15 minutes, or 8 hours for SSO."))
    };
    let account_options = accounts.iter().map(|account| (account.id.as_str(), account.name.as_str()));
    let lookup = html! {
        div.pair {
            (input("Service", "consumer").placeholder("container/shop"))
            (select("Account", "account", account_options, &request.last_account))
        }
    };
    let admission = html! {
        div.pair {
            (input("Environments", "environments").placeholder("none"))
            (input("Key domains", "domains").placeholder("global"))
        }
    };

    let issuer_options = issuers.iter().map(|issuer| (issuer.name.as_str(), issuer.name.as_str()));
    let fields = html! {
        div.pair { (select("Issuer", "issuer", issuer_options, "")) (input("Name", "name").required().autofocus()) }
        (text_area("Claims", "claims", "One NAME=VALUE on each line. One of them must be an id, a subject or a group."))
        (switch(
            "A matching token",
            "gives",
            "login",
            &[("login", "Logs in", login), ("lookup", "Reads", lookup), ("admission", "Admits an edge", admission)],
        ))
    };

    let command = "cinnabar issuer rule create {issuer}/{name}[ --claim {claims:lines}]\
        [ --member {member|MEMBER}][ --account {home}][ --expires-in {lifetime}]\
        [ --consumer {consumer|KIND/NAME} --account {account}][{gives=admission} --edge]\
        [ --environment {environments:words}][ --domain {domains:words}]";
    let form = Form::from_template(request.url("/issuers/rules"), command);
    html! {
        @if request.may::<v1::CreateRuleRequest>() {
            (form.dialog("Add rule", "small primary", "Add rule", fields, submit("Add")))
        }
    }
}

fn render_test(request: &PageRequest) -> Html {
    let token = html! {
        (input("Token", "token")
            .kind("password")
            .hint("The test grants no access and does not consume the token.")
            .required()
            .autofocus())
    };
    let form = Form::new(request.url("/issuers/test"), "cinnabar issuer test FILE");

    html! {
        @if request.may::<v1::TestTokenRequest>() {
            (form.dialog("Test a token", "small", "Test a token", token, submit("Test")))
        }
    }
}

pub(crate) async fn create(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let mut message = v1::CreateIssuerRequest {
        name: form.text("name"),
        url: form.text("url"),
        preset: form.text("preset"),
        replace: form.has("replace"),
        request_id: form.request_id(),
        ..Default::default()
    };

    if form.text("keys") == "given" {
        message.keys_json = display::non_empty(form.text("keys_json"))
            .ok_or_else(|| Problem::invalid("keys_json", "Paste the key set."))?;
    } else {
        message.ca_pem = form.text("ca_pem");
        message.client_id = form.text("client_id");
        message.scopes = form.words("scopes");
        // A client id means that the issuer is for SSO. SSO has no choice of preset, so ignore the form's preset field.
        if !message.client_id.is_empty() {
            message.preset.clear();
        }
    }

    let reply = match read_options(form, message.name.clone()) {
        edit if edit.has_options() => request.call(v1::EditIssuerRequest { create: Some(message), ..edit }).await?,
        _ => request.call(message).await?,
    };
    finish(
        &request.url("/issuers"),
        if reply.unlisted_scopes.is_empty() { "issuer-created" } else { "scope-unlisted" },
        reply.receipt,
    )
}

pub(crate) async fn delete(request: &PageRequest) -> PageResult {
    let message = v1::DeleteIssuerRequest { name: request.form.text("issuer"), request_id: request.form.request_id() };
    let reply = request.call(message).await?;
    finish(&request.url("/issuers"), "issuer-deleted", reply.receipt)
}

pub(crate) async fn create_rule(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let lines = request.form.text("claims");
    let claims: Result<Vec<_>, _> =
        lines.lines().map(str::trim).filter(|line| !line.is_empty()).map(read_claim).collect();
    let claims = claims.map_err(|advice| Problem::invalid("claims", format!("{}.", ui::capitalise(advice))))?;

    let gives = Some(read_result(form)?);
    let rule =
        Some(v1::Rule { issuer: form.text("issuer"), name: form.text("name"), claims, gives, ..Default::default() });
    let reply = request.call(v1::CreateRuleRequest { rule, request_id: form.request_id(), replace: false }).await?;
    finish(&request.url("/issuers"), "rule-created", reply.receipt)
}

fn read_result(form: &Fields) -> Result<Gives, Problem> {
    Ok(match form.text("gives").as_str() {
        "admission" => Gives::Admission(v1::AdmissionRule {
            domains: form.words("domains"),
            environments: form.words("environments"),
        }),
        "lookup" => {
            let account =
                form.text("account").parse().map_err(|_| Problem::invalid("account", "Choose an account."))?;
            let consumer = types::ConsumerRef::parse(account, &form.text("consumer"));
            Gives::Consumer(
                consumer.map_err(|_| Problem::invalid("consumer", "Enter KIND/NAME, such as container/shop."))?.into(),
            )
        }
        _ => Gives::Login(v1::LoginRule {
            member: Some(v1::MemberRef { account: form.text("home"), name: form.text("member") }),
            lifetime_ms: form.duration("lifetime")?,
            ..Default::default()
        }),
    })
}

pub(crate) async fn delete_rule(request: &PageRequest) -> PageResult {
    let form = &request.form;
    let message =
        v1::DeleteRuleRequest { issuer: form.text("issuer"), name: form.text("name"), request_id: form.request_id() };
    finish(&request.url("/issuers"), "rule-deleted", request.call(message).await?.receipt)
}

pub(crate) async fn test(request: &PageRequest) -> PageResult {
    let reply = request.call(v1::TestTokenRequest { token: request.form.text("token") }).await?;
    let has_match = reply.rules.iter().any(|verdict| verdict.mismatch.is_empty());
    let (tone, summary) = match reply.refusal.as_str() {
        "" if has_match => (Tone::Good, format!("The token is valid for {}.", reply.purpose)),
        "" => (Tone::Warn, "The token is valid, but no rule matches it.".to_owned()),
        rejection => (Tone::Bad, format!("The token was rejected: {rejection}.")),
    };

    let outcome = html! {
        p role="status" { (ui::user_text(&summary)) }
        @for verdict in &reply.rules {
            @if let Some(rule) = &verdict.rule {
                p {
                    code { (name_rule(rule)) } ": "
                    @if verdict.mismatch.is_empty() {
                        "matches and grants " (ui::user_text(&describe_result(rule)))
                    } @else {
                        (ui::user_text(&verdict.mismatch))
                    }
                }
            }
        }
    };
    show_outcome(request, "Test a token", ui::callout(tone, outcome))
}
