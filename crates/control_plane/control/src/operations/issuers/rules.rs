//! Manages the rules of issuers, and tests a token against them.

use std::sync::Arc;

use oidc::Purpose;
use state::{
    CommandBody, CommandKind, GrantScope, Modifier, Reason, Right, RuleRef, State,
    record::{Claims, LoginTerms, RuleRecord, RuleResult, claim_display_name},
};
use types::IssuerName;
use wire::{
    defaults, parse,
    parse::{ConsumerTarget, FieldError},
    v1,
    v1::rule::Gives,
};

use crate::{
    cluster::issuers::verify_with_newest_keys,
    core::Core,
    error::{ApiError, from_rejection},
    operations::{
        environments::resolve_edge_domains,
        members::{self, MemberTarget},
        operation::{Need, Operation},
        page_token, parse_page,
        planning::{Planned, Planning},
        show,
        tokens::show_reach,
        write,
    },
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
        resolve,
    },
};

const PIPELINE_LOGIN_MS: u64 = 15 * 60 * 1000;
const PERSON_LOGIN_MS: u64 = 8 * 60 * 60 * 1000;

fn parse_rule_ref(issuer: String, name: String) -> Result<RuleRef, FieldError> {
    Ok(RuleRef { issuer: parse::name("issuer", issuer)?, name: parse::name("name", name)? })
}

/// Converts a claim name to a JSON pointer, unless it already is one.
pub(super) fn to_pointer(claim: &str) -> String {
    if claim.starts_with('/') { claim.to_owned() } else { format!("/{}", claim.replace('~', "~0").replace('/', "~1")) }
}

fn parse_claims(claims: Vec<v1::Claim>) -> Result<Claims, FieldError> {
    let mut parsed = Claims::new();
    for v1::Claim { name, value } in claims {
        let pointer = to_pointer(&name);
        if pointer == "/" || !pointer.chars().chain(value.chars()).all(types::is_visible) {
            return Err(FieldError::new("claims", "has a claim without a name, or an invisible character"));
        }
        if name.trim() != name || value.trim() != value {
            return Err(FieldError::new(
                "claims",
                "has a space before or after a name or value, so it would never match",
            ));
        }
        if parsed.insert(pointer, value).is_some() {
            return Err(FieldError::new("claims", "lists a claim twice: create one rule per value"));
        }
    }
    Ok(parsed)
}

fn resolve_result(state: &State, caller: &Caller, issuer: &IssuerName, gives: Gives) -> Result<RuleResult, ApiError> {
    Ok(match gives {
        Gives::Login(login) => {
            let record = state.issuer(issuer)?.ok_or_else(|| no_such_issuer(issuer))?;
            let is_for_people = record.settings.client_id.is_some();
            let default_ms = if is_for_people { PERSON_LOGIN_MS } else { PIPELINE_LOGIN_MS };

            RuleResult::Login(LoginTerms {
                member: MemberTarget::read("member", parse::required("member", login.member)?)?
                    .resolve(state, caller)?,
                lifetime_ms: if login.lifetime_ms == 0 { default_ms } else { login.lifetime_ms },
                logins_max: if login.logins_max == 0 { defaults::LOGINS_MAX } else { login.logins_max },
                logins_per_minute: if login.logins_per_minute == 0 {
                    defaults::LOGINS_PER_MINUTE
                } else {
                    login.logins_per_minute
                },
            })
        }
        Gives::Consumer(consumer) => {
            let target = ConsumerTarget::try_from(consumer).map_err(|error| error.under("consumer"))?;
            RuleResult::Consumer(resolve::consumer(state, caller, &target)?)
        }
        Gives::Admission(admission) => {
            RuleResult::Edge(resolve_edge_domains(state, caller, &admission.domains, &admission.environments)?)
        }
    })
}

fn no_such_issuer(issuer: &IssuerName) -> ApiError {
    from_rejection(Reason::NoIssuer { issuer: issuer.clone() }.into())
}

fn show_claims(claims: Claims) -> Vec<v1::Claim> {
    claims
        .into_iter()
        .map(|(pointer, value)| v1::Claim { name: claim_display_name(&pointer).to_owned(), value })
        .collect()
}

fn show_rule(state: &State, rule: &RuleRef, record: RuleRecord) -> Result<v1::Rule, ApiError> {
    let account = match &record.result {
        RuleResult::Login(terms) => terms.member.account,
        RuleResult::Consumer(consumer) => Some(consumer.account),
        RuleResult::Edge(_) => None,
    };
    let gives = match record.result {
        RuleResult::Login(LoginTerms { member, lifetime_ms, logins_max, logins_per_minute }) => {
            Gives::Login(v1::LoginRule {
                member: Some(members::show_named_ref(state, &member)?),
                lifetime_ms,
                logins_max,
                logins_per_minute,
            })
        }
        RuleResult::Consumer(consumer) => {
            let account = show_reach(state, GrantScope::Account(consumer.account))?.account_name;
            Gives::Consumer(v1::ConsumerRef { account, ..v1::ConsumerRef::from(consumer) })
        }
        RuleResult::Edge(domains) => {
            let show::ShownDomains { domains, environments } = show::domains(state, domains)?;
            Gives::Admission(v1::AdmissionRule { domains, environments })
        }
    };

    Ok(v1::Rule {
        issuer: rule.issuer.to_string(),
        name: rule.name.to_string(),
        claims: show_claims(record.claims),
        gives: Some(gives),
        created_ms: record.created.get(),
        logins: state.count_logins(rule)?,
        account_id: account.map(|account| account.to_string()).unwrap_or_default(),
    })
}

pub(crate) static CREATE_RULE: Operation<v1::CreateRuleRequest, v1::RuleReply> =
    Operation::change("issuers.create_rule", Need::Everywhere(CommandKind::CreateRule.right()), &create_rule);

async fn create_rule(core: Arc<Core>, call: Call, message: v1::CreateRuleRequest) -> Result<v1::RuleReply, ApiError> {
    let (body, reply) = write::commit_request(&core, &call, &message, plan_create_rule).await?;

    let state = core.consensus.local_state();
    let shown = match body {
        Some(CommandBody::CreateRule { rule, .. }) => {
            state.rule(&rule)?.map(|record| show_rule(&state, &rule, record)).transpose()?
        }
        _ => None,
    };
    Ok(v1::RuleReply { rule: shown.or(message.rule), receipt: Some(reply.position.into()), ..Default::default() })
}

pub(crate) fn plan_create_rule(planning: Planning<'_>, message: v1::CreateRuleRequest) -> Planned {
    let Planning { state, caller, .. } = planning;
    let requested = parse::required("rule", message.rule)?;
    let rule = parse_rule_ref(requested.issuer, requested.name)?;
    let claims = parse_claims(requested.claims)?;
    let gives =
        requested.gives.ok_or_else(|| FieldError::new("rule", "must specify a login, a consumer or an admission"))?;
    let modifiers = if message.replace { vec![Modifier::Replace] } else { Vec::new() };

    caller.require(GrantScope::Cluster)?;
    let result = resolve_result(state, caller, &rule.issuer, gives)?;
    Ok(PlannedCommand { body: CommandBody::CreateRule { rule, claims, result }, modifiers })
}

pub(crate) static LIST_RULES: Operation<v1::ListRulesRequest, v1::ListRulesReply> =
    Operation::read("issuers.list_rules", Need::Everywhere(Right::ReadTokens), &list_rules);

async fn list_rules(
    core: Arc<Core>,
    call: Call,
    message: v1::ListRulesRequest,
) -> Result<v1::ListRulesReply, ApiError> {
    let issuer: Option<IssuerName> =
        if message.issuer.is_empty() { None } else { Some(parse::name("issuer", message.issuer)?) };
    let (after, size) = parse_page(message.page)?;

    let (_, state) = &core.require_everywhere(&call).await?;
    if let Some(issuer) = &issuer {
        state.issuer(issuer)?.ok_or_else(|| no_such_issuer(issuer))?;
    }

    let found = state.rules(issuer.as_ref(), after.as_ref(), size)?;
    let rules =
        found.items.into_iter().map(|(rule, record)| show_rule(state, &rule, record)).collect::<Result<_, _>>()?;
    Ok(v1::ListRulesReply { rules, next_page: page_token(found.next) })
}

pub(crate) static DELETE_RULE: Operation<v1::DeleteRuleRequest, v1::DeleteRuleReply> =
    Operation::change("issuers.delete_rule", Need::Everywhere(CommandKind::DeleteRule.right()), &delete_rule);

async fn delete_rule(
    core: Arc<Core>,
    call: Call,
    message: v1::DeleteRuleRequest,
) -> Result<v1::DeleteRuleReply, ApiError> {
    let (_, reply) = write::commit_request(&core, &call, &message, plan_delete_rule).await?;
    Ok(v1::DeleteRuleReply { receipt: Some(reply.position.into()) })
}

pub(crate) fn plan_delete_rule(_: Planning<'_>, message: v1::DeleteRuleRequest) -> Planned {
    Ok(CommandBody::DeleteRule { rule: parse_rule_ref(message.issuer, message.name)? }.into())
}

pub(crate) static TEST: Operation<v1::TestTokenRequest, v1::TestTokenReply> =
    Operation::read("issuers.test", Need::Everywhere(Right::ReadTokens), &test_token);

async fn test_token(
    core: Arc<Core>,
    call: Call,
    message: v1::TestTokenRequest,
) -> Result<v1::TestTokenReply, ApiError> {
    core.require_everywhere(&call).await?;
    let (token, state) = match verify_with_newest_keys(&core, message.token.trim()).await? {
        (Ok(token), state) => (token, state),
        (Err(error), _) => return Ok(v1::TestTokenReply { refusal: error.to_string(), ..Default::default() }),
    };

    let cluster = oidc::ClusterNames::read(core.cluster, &state)?;
    let purpose = token.purpose(&cluster);
    let rejection = token.check(purpose.unwrap_or(Purpose::Login), &cluster, core.now()).err();
    let evaluate_rule = |(rule, record): (RuleRef, RuleRecord)| {
        let mismatch = token.find_mismatch(purpose, &record).map(|mismatch| mismatch.to_string()).unwrap_or_default();
        Ok(v1::RuleVerdict { rule: Some(show_rule(&state, &rule, record)?), mismatch })
    };

    Ok(v1::TestTokenReply {
        refusal: rejection.map(|error| error.to_string()).unwrap_or_default(),
        issuer: token.issuer.to_string(),
        purpose: purpose.map(Purpose::name).unwrap_or_default().to_owned(),
        claims: show_claims(token.audited_claims()),
        rules: state.rules_of(&token.issuer)?.into_iter().map(evaluate_rule).collect::<Result<_, ApiError>>()?,
    })
}
