//! Protects an environment, and resolves the names of its approvers, rotators and pipelines.

use std::{collections::BTreeMap, sync::Arc};

use state::{
    CommandBody, CommandKind, GrantScope, MemberRef, Reason, RuleRef, State,
    limits::{PAGE_MAX, PROTECTION_PARTIES_MAX},
    read_all_pages,
    record::{EnvironmentRef, Party, ProtectionRecord, RuleResult, Subject},
};
use types::{AccountId, PrincipalName};
use wire::{
    ErrorKind,
    parse::{self, AccountTarget, FieldError},
    v1,
};

use crate::{
    core::Core,
    error::{ApiError, from_rejection},
    operations::{
        operation::{Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller, resolve},
};

/// Each party has the name by which it is shown.
type Parties = BTreeMap<Party, String>;

const SUBJECT_BYTES_MAX: usize = 255;

pub(crate) static PROTECT: Operation<v1::ProtectEnvironmentRequest, v1::ProtectEnvironmentReply> =
    Operation::change("environments.protect", Need::Everywhere(CommandKind::Protect.right()), &protect);

async fn protect(
    core: Arc<Core>,
    call: Call,
    message: v1::ProtectEnvironmentRequest,
) -> Result<v1::ProtectEnvironmentReply, ApiError> {
    let target = AccountTarget::parse_optional("account", message.account.clone())?;
    let name: types::EnvironmentName = parse::name("name", message.name.clone())?;
    let count = message.approvers.len() + message.rotators.len() + message.pipelines.len();
    if message.off && count > 0 {
        return Err(FieldError::new("off", "cannot be combined with approvers, rotators or pipelines").into());
    }
    if count > PROTECTION_PARTIES_MAX {
        return Err(from_rejection(Reason::TooManyParties { max: PROTECTION_PARTIES_MAX }.into()));
    }

    let plan = |state: &State, caller: &Caller| {
        let account = resolve::account(state, caller, target.as_ref())?;
        caller.require(GrantScope::Cluster)?;
        let environment = EnvironmentRef { account, name: name.clone() };
        let known = state.protection(&environment)?.unwrap_or_default();

        let protection = ProtectionRecord {
            approvers: find_each("approvers", &message.approvers, &known.approvers, |text| {
                list_people(state, account, text)
            })?,
            rotators: find_each("rotators", &message.rotators, &known.rotators, |text| list_rotators(state, text))?,
            pipelines: find_each("pipelines", &message.pipelines, &known.pipelines, |text| list_rules(state, text))?,
        };
        Ok(CommandBody::Protect { environment, protection: (!message.off).then_some(protection) })
    };
    write::commit_command(&core, &call, plan).await?;

    let show = |state: &State, caller: &Caller| {
        super::show(state, caller, resolve::account(state, caller, target.as_ref())?, &name)
    };
    Ok(v1::ProtectEnvironmentReply { environment: Some(core.read(&call, show).await?) })
}

/// A name that the protection already has keeps its meaning, so that repeating a list never brings in somebody else.
fn find_each(
    field: &str,
    names: &[String],
    known: &Parties,
    list: impl Fn(&str) -> Result<Parties, ApiError>,
) -> Result<Parties, ApiError> {
    let mut all = Parties::new();
    for (name, number) in names.iter().zip(1..) {
        let is_named = |shown: &str| shown == name || shown.split_once(" (").is_some_and(|(label, _)| label == name);
        let mut found = known.clone();
        found.retain(|_, shown| is_named(shown));
        if found.is_empty() {
            found = list(name)?;
        }

        // The name is not repeated, because it may be a pasted token.
        let problem = match found.len() {
            1 => {
                all.extend(
                    found
                        .into_iter()
                        .map(|(party, shown)| (party.clone(), known.get(&party).cloned().unwrap_or(shown))),
                );
                continue;
            }
            0 if field == "approvers" => "is no member, and nobody with that address has signed in yet".to_owned(),
            0 if field == "rotators" => "is no token and no ISSUER/RULE for logins".to_owned(),
            0 => "is no ISSUER/RULE for logins".to_owned(),
            _ => format!("could mean {}: name one of them", Vec::from_iter(found.into_values()).join(" or ")),
        };
        return Err(ApiError::new(ErrorKind::InvalidArgument, format!("number {number} of the {field} {problem}")));
    }
    Ok(all)
}

fn list_people(state: &State, account: AccountId, text: &str) -> Result<Parties, ApiError> {
    let mut found = Parties::new();
    let mut labels = BTreeMap::new();
    for user in state.list_sso_users()? {
        let label = PrincipalName::split_label(user.last_login.name.as_str()).map(|(label, _)| label.to_owned());
        labels.extend(user.last_login.subject.zip(label));
    }

    let mut subjects =
        Vec::from_iter(labels.iter().filter(|(_, label)| *label == text).map(|(subject, _)| subject.clone()));
    if let Some((issuer, id)) = text.split_once(':')
        && let Ok(issuer) = issuer.parse()
        && state.issuer(&issuer)?.is_some_and(|record| record.settings.client_id.is_some())
        && (1..=SUBJECT_BYTES_MAX).contains(&id.len())
        && id.bytes().all(|byte| byte.is_ascii_graphic())
    {
        subjects.push(Subject { issuer, id: id.to_owned() });
    }
    for subject in subjects {
        let exact = format!("{}:{}", subject.issuer, subject.id);
        let shown = labels.get(&subject).map_or_else(|| exact.clone(), |label| format!("{label} ({exact})"));
        found.insert(Party::Person(subject), shown);
    }

    let Ok(name) = text.strip_prefix("member:").unwrap_or(text).parse::<PrincipalName>() else { return Ok(found) };
    let mut members = [Some(account), None].map(|account| MemberRef { account, name: name.clone() }).into_iter();
    if let Some(member) = members.find(|member| state.member(member).is_ok_and(|record| record.is_some())) {
        if !state.member_tokens(&member).is_empty() || !has_logins(state, &member)? {
            found.insert(Party::Member(member), name.into());
        } else if found.is_empty() {
            let message = format!("the member {name} stands for all who sign in under its rules: list each person");
            return Err(ApiError::new(ErrorKind::InvalidArgument, message));
        }
    }
    Ok(found)
}

fn has_logins(state: &State, member: &MemberRef) -> Result<bool, ApiError> {
    for found in read_all_pages(|after| state.rules(None, after, PAGE_MAX)) {
        if matches!(found?.1.result, RuleResult::Login(terms) if terms.member == *member) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn list_rotators(state: &State, text: &str) -> Result<Parties, ApiError> {
    let mut found = list_rules(state, text)?;
    for operator in read_all_pages(|after| state.operators(after, PAGE_MAX, |_| true)) {
        let token = operator?.token;
        if (token.name.as_str() == text || token.token_id.to_string() == text)
            && token.expires.is_none_or(|expires| state.last_time() < expires)
            && !state.is_login(token.token_id)?
        {
            let shown = format!("{} ({})", token.name, token.token_id);
            found.extend(state.find_token_line(token.token_id)?.map(|party| (party, shown)));
        }
    }
    Ok(found)
}

fn list_rules(state: &State, text: &str) -> Result<Parties, ApiError> {
    let parts = text.split_once('/').and_then(|(issuer, name)| issuer.parse().ok().zip(name.parse().ok()));
    let Some(rule) = parts.map(|(issuer, name)| RuleRef { issuer, name }) else { return Ok(Parties::new()) };
    let is_for_logins = state.rule(&rule)?.is_some_and(|record| matches!(record.result, RuleResult::Login(_)));
    Ok(Parties::from_iter(is_for_logins.then(|| (Party::Rule(rule), text.to_owned()))))
}
