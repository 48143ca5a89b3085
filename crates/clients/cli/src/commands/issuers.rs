//! Runs `issuer`, which manages issuers and their rules.

use std::path::{Path, PathBuf};

use cli_core::{
    Failure, IssuerCommand, IssuerCreate, IssuerOptions, RuleCommand, RuleCreate, Session, fetch_all_pages, value,
};
use client::Client;
use display::{
    format_time,
    issuers::{PRESETS, describe_keys, describe_result, format_claims, name_rule},
    non_empty, or_dash, some_or_dash,
};
use serde::Serialize;
use types::to_millis;
use wire::{ErrorKind, v1, v1::rule::Gives};

use super::roles;

#[derive(Serialize)]
struct IssuerRow {
    name: String,
    url: String,
    other_urls: Vec<String>,
    preset: String,
    client_id: Option<String>,
    scopes: Vec<String>,
    #[serde(skip)]
    keys: String,
    fetches_keys: bool,
    has_client_secret: bool,
    all_rules: bool,
    userinfo: bool,
    redirect_uri: Option<String>,
    identifying_claims: Vec<String>,
    key_ids: Vec<String>,
    rules: u32,
    modified: String,
}

impl From<v1::Issuer> for IssuerRow {
    fn from(issuer: v1::Issuer) -> Self {
        Self {
            keys: describe_keys(&issuer),
            name: issuer.name,
            url: issuer.url,
            other_urls: issuer.other_urls,
            preset: issuer.preset,
            client_id: non_empty(issuer.client_id),
            scopes: issuer.scopes,
            fetches_keys: issuer.fetches_keys,
            has_client_secret: issuer.has_client_secret,
            all_rules: issuer.all_rules,
            userinfo: issuer.userinfo,
            redirect_uri: non_empty(issuer.redirect_uri),
            identifying_claims: issuer.identifying_claims,
            key_ids: issuer.key_ids,
            rules: issuer.rules,
            modified: format_time(issuer.modified_ms),
        }
    }
}

#[derive(Serialize)]
struct RuleRow {
    rule: String,
    claims: Vec<String>,
    gives: String,
    logins: Option<u32>,
    created: String,
}

impl From<v1::Rule> for RuleRow {
    fn from(rule: v1::Rule) -> Self {
        Self {
            rule: name_rule(&rule),
            claims: format_claims(&rule.claims),
            gives: describe_result(&rule),
            logins: matches!(rule.gives, Some(Gives::Login(_))).then_some(rule.logins),
            created: format_time(rule.created_ms),
        }
    }
}

#[derive(Serialize)]
struct Audiences {
    login: String,
    lookup: String,
    admission: String,
    pin: String,
    /// May stand in for the cluster id in each audience.
    name: Option<String>,
}

#[derive(Serialize)]
struct TestReport {
    refusal: Option<String>,
    issuer: Option<String>,
    purpose: Option<String>,
    claims: Vec<String>,
    rules: Vec<VerdictRow>,
}

#[derive(Serialize)]
struct VerdictRow {
    rule: String,
    gives: String,
    mismatch: Option<String>,
}

pub(super) async fn run(session: &Session, command: IssuerCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        IssuerCommand::Create(arguments) => create_issuer(session, &client, arguments).await,
        IssuerCommand::Edit { name, urls, options, no_client_secret } => {
            let request = v1::EditIssuerRequest {
                urls,
                remove_client_secret: no_client_secret,
                ..read_options(session, name, options)?
            };
            if !request.has_options() {
                return Err(Failure::usage("specify an option to change: see `cinnabar issuer edit --help`"));
            }

            let issuer = client.edit_issuer(request).await?.issuer.unwrap_or_default();
            print_issuer(session, issuer)
        }
        IssuerCommand::Show { name } => {
            let issuers = client.list_issuers(v1::ListIssuersRequest {}).await?.issuers;
            let Some(issuer) = issuers.into_iter().find(|issuer| issuer.name == name) else {
                return Err(Failure::with_kind(ErrorKind::NotFound, "no such issuer: see `cinnabar issuer list`"));
            };
            print_issuer(session, issuer)
        }
        IssuerCommand::List => {
            let issuers = client.list_issuers(v1::ListIssuersRequest {}).await?.issuers;
            let rows: Vec<IssuerRow> = issuers.into_iter().map(IssuerRow::from).collect();
            session.out.rows(&["name", "url", "preset", "keys", "rules"], &rows, |row| {
                let preset = if row.client_id.is_some() { format!("{}, SSO", row.preset) } else { row.preset.clone() };
                vec![row.name.clone(), row.url.clone(), preset, row.keys.clone(), row.rules.to_string()]
            })
        }
        IssuerCommand::Delete { name, yes, wait } => {
            session.confirm(&format!("deleting issuer {name} with its rules and logins"), yes)?;
            let reply =
                client.delete_issuer(v1::DeleteIssuerRequest { name: name.clone(), ..Default::default() }).await?;

            session.out.say(&format!("deleted {name}"));
            session.wait_if(wait, &client, reply.receipt).await
        }
        IssuerCommand::Rule(command) => run_rule(session, &client, command).await,
        IssuerCommand::Audiences => {
            let reply = client.list_issuers(v1::ListIssuersRequest {}).await?;
            let all = Audiences {
                login: reply.login_audience,
                lookup: reply.lookup_audience,
                admission: reply.admission_audience,
                pin: reply.join_pin,
                name: non_empty(reply.cluster_name),
            };

            let fields =
                [("login", &all.login), ("lookup", &all.lookup), ("admission", &all.admission), ("pin", &all.pin)];
            let mut fields = fields.map(|(name, text)| (name, text.clone())).to_vec();
            if let Some(name) = &all.name {
                fields.push((
                    "also accepted",
                    ["login", "lookup", "admission"]
                        .map(|purpose| format!("{}{name}:{purpose}", types::prefixes::AUDIENCE))
                        .join(" "),
                ));
            }
            session.out.record(&all, &fields)
        }
        IssuerCommand::Test { file } => test_token(session, &client, file.as_deref()).await,
    }
}

async fn create_issuer(session: &Session, client: &Client, arguments: IssuerCreate) -> Result<(), Failure> {
    let IssuerCreate { name, url, preset, keys, ca, client_id, scopes, options, replace, wait } = arguments;
    let edit = read_options(session, name.clone(), options)?;

    let read = |what: &str, file: Option<PathBuf>| {
        let Some(file) = file else { return Ok(String::new()) };
        // Reject an empty file, because an empty string in the request means "not set".
        let text = non_empty(value::read_text(what, &file, session.global.timeout)?.to_string());
        text.ok_or_else(|| Failure::usage(format!("the {what} is empty")))
    };

    // An issuer whose name is a preset, such as `gitlab`, uses that preset. An SSO issuer does not, because the presets
    // expect the claims of a CI job, which a user's token lacks.
    let named_preset = if client_id.is_none() && PRESETS.contains(&name.as_str()) { Some(name.clone()) } else { None };
    let request = v1::CreateIssuerRequest {
        name,
        url: url.unwrap_or_default(),
        preset: preset.or(named_preset).unwrap_or_default(),
        keys_json: read("key set", keys)?,
        ca_pem: read("CA certificate", ca)?,
        client_id: client_id.unwrap_or_default(),
        scopes,
        replace,
        ..Default::default()
    };

    let reply = if edit.has_options() {
        client.edit_issuer(v1::EditIssuerRequest { create: Some(request), ..edit }).await?
    } else {
        client.create_issuer(request).await?
    };

    print_issuer(session, reply.issuer.unwrap_or_default())?;
    for scope in reply.unlisted_scopes {
        session.out.warn(&format!(
            "warning: the provider does not list the scope {scope}. If sign-in fails, repeat this with --replace \
             and without it"
        ));
    }

    session.wait_if(wait, client, reply.receipt).await
}

fn read_client_secret(session: &Session, file: &Path) -> Result<String, Failure> {
    let text = value::read_text("client secret", file, session.global.timeout)?;
    let secret = text.trim();
    if secret.is_empty() || secret.starts_with("{\"") || secret.contains('\n') {
        return Err(Failure::usage("the file must contain only the client secret"));
    }
    Ok(secret.to_owned())
}

fn read_options(session: &Session, name: String, options: IssuerOptions) -> Result<v1::EditIssuerRequest, Failure> {
    let client_secret = match &options.client_secret_file {
        Some(file) => read_client_secret(session, file)?,
        None => String::new(),
    };

    Ok(v1::EditIssuerRequest {
        name,
        client_secret,
        all_rules: options.matching.map(|rules| rules == "all"),
        userinfo: options.userinfo.map(|state| state == "on"),
        redirect_uri: options.redirect_uri,
        identifying_claims: (!options.identifying_claims.is_empty()).then(|| options.identifying_claims.join(",")),
        ..Default::default()
    })
}

fn print_issuer(session: &Session, issuer: v1::Issuer) -> Result<(), Failure> {
    let row = IssuerRow::from(issuer);
    let fields = [("name", &row.name), ("url", &row.url), ("preset", &row.preset), ("keys", &row.keys)];
    let mut fields = fields.map(|(name, text)| (name, text.clone())).to_vec();

    if let Some(urls) = non_empty(row.other_urls.join(" ")) {
        fields.insert(2, ("also accepts", urls));
    }
    if let Some(client_id) = row.client_id.clone() {
        fields.extend([
            ("client id", client_id),
            ("scopes", or_dash(&row.scopes.join(" "))),
            ("client secret", display::yes_or_no(row.has_client_secret)),
            ("redirect uri", some_or_dash(row.redirect_uri.as_ref())),
            ("match", if row.all_rules { "all" } else { "first" }.to_owned()),
            ("userinfo", if row.userinfo { "on" } else { "off" }.to_owned()),
        ]);
    }
    if let Some(claims) = non_empty(row.identifying_claims.join(" ")) {
        fields.push(("identifying claims", claims));
    }

    session.out.record(&row, &fields)?;
    if row.rules == 0 {
        session.out.say(&format!(
            "its tokens grant no access yet: add a rule with `cinnabar issuer rule create {}/NAME`",
            row.name
        ));
    }
    Ok(())
}

async fn run_rule(session: &Session, client: &Client, command: RuleCommand) -> Result<(), Failure> {
    match command {
        RuleCommand::Create(arguments) => {
            let wait = arguments.wait;
            let request = v1::CreateRuleRequest { rule: Some(build_rule(session, arguments)?), ..Default::default() };
            let reply = client.create_rule(request).await?;

            let row = RuleRow::from(reply.rule.unwrap_or_default());
            session.out.record(
                &row,
                &[("rule", row.rule.clone()), ("claims", row.claims.join(" ")), ("gives", row.gives.clone())],
            )?;
            session.wait_if(wait, client, reply.receipt).await
        }
        RuleCommand::List { issuer } => {
            let rules = fetch_all_pages(|page| {
                let request = v1::ListRulesRequest { issuer: issuer.clone().unwrap_or_default(), page: Some(page) };
                async { client.list_rules(request).await.map(|reply| (reply.rules, reply.next_page)) }
            });
            let rows: Vec<RuleRow> = rules.await?.into_iter().map(RuleRow::from).collect();
            session.out.rows(&["rule", "gives", "logins", "claims"], &rows, |row| {
                vec![row.rule.clone(), row.gives.clone(), some_or_dash(row.logins), row.claims.join(" ")]
            })
        }
        RuleCommand::Delete { rule, wait } => {
            let (issuer, name) = split_rule_name(&rule)?;
            let reply = client.delete_rule(v1::DeleteRuleRequest { issuer, name, ..Default::default() }).await?;
            session.out.say(&format!("deleted {rule}"));
            session.wait_if(wait, client, reply.receipt).await
        }
    }
}

fn split_rule_name(text: &str) -> Result<(String, String), Failure> {
    let (issuer, name) =
        text.split_once('/').ok_or_else(|| Failure::usage("specify the rule as ISSUER/NAME, such as github/deploy"))?;
    Ok((issuer.to_owned(), name.to_owned()))
}

fn build_rule(session: &Session, arguments: RuleCreate) -> Result<v1::Rule, Failure> {
    let (issuer, name) = split_rule_name(&arguments.rule)?;

    let mut claims = arguments.claims;
    if let Some(text) = arguments.service_account {
        let parts = text.split_once('/').filter(|(namespace, account)| !namespace.is_empty() && !account.is_empty());
        let (namespace, account) =
            parts.ok_or_else(|| Failure::usage("specify the service account as NAMESPACE/NAME, such as shop/web"))?;
        claims
            .push(v1::Claim { name: "sub".to_owned(), value: format!("system:serviceaccount:{namespace}:{account}") });
    }

    let gives = match (arguments.member, arguments.consumer) {
        (Some(member), _) => Gives::Login(v1::LoginRule {
            member: Some(roles::make_member_ref(session, member)),
            lifetime_ms: arguments.expires_in.map_or(0, to_millis),
            logins_max: arguments.logins_max.unwrap_or(0),
            logins_per_minute: arguments.logins_per_minute.unwrap_or(0),
        }),
        (None, Some(consumer)) => Gives::Consumer(session.consumer(&consumer)?),
        (None, None) => Gives::Admission(v1::AdmissionRule {
            domains: arguments.domains,
            environments: session.environments(arguments.environments)?,
        }),
    };

    Ok(v1::Rule { issuer, name, claims, gives: Some(gives), ..Default::default() })
}

async fn test_token(session: &Session, client: &Client, file: Option<&Path>) -> Result<(), Failure> {
    let token = value::read_signed_token(file, session.global.timeout)?;
    let reply = client.test_token(v1::TestTokenRequest { token }).await?;

    let show_verdict = |verdict: v1::RuleVerdict| {
        let rule = verdict.rule.unwrap_or_default();
        VerdictRow { rule: name_rule(&rule), gives: describe_result(&rule), mismatch: non_empty(verdict.mismatch) }
    };
    let report = TestReport {
        refusal: non_empty(reply.refusal),
        issuer: non_empty(reply.issuer),
        purpose: non_empty(reply.purpose),
        claims: format_claims(&reply.claims),
        rules: reply.rules.into_iter().map(show_verdict).collect(),
    };

    let fields = [
        ("issuer", some_or_dash(report.issuer.as_ref())),
        ("purpose", some_or_dash(report.purpose.as_ref())),
        ("claims", or_dash(&report.claims.join(" "))),
    ];
    session.out.record(&report, &fields)?;

    if !session.out.is_json() && !report.rules.is_empty() {
        session.out.line("")?;
        session.out.rows(&["rule", "result"], &report.rules, |row| {
            vec![row.rule.clone(), row.mismatch.clone().unwrap_or_else(|| format!("matches; grants {}", row.gives))]
        })?;
    }

    match report.refusal {
        Some(rejection) => Err(Failure::with_kind(ErrorKind::Unauthenticated, types::escape_invisible(&rejection))),
        None if report.rules.iter().any(|row| row.mismatch.is_none()) => Ok(()),
        None => Err(Failure::with_kind(ErrorKind::Denied, "the token is valid, but no rule matches it")),
    }
}
