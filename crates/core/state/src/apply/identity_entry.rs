//! The part of an audit entry that names an issuer, a rule and claims.

use types::IssuerName;

use crate::{
    AuditDetail, AuditIdentity, CommandBody, IssuerEdit, Modifier, RuleRef,
    limits::{AUDITED_DOMAINS_MAX, CLAIM_BYTES_MAX, CLAIMS_MAX},
    record::{Claims, IssuerKeys, RuleResult, claim_display_name},
};

pub(crate) fn describe_detail(body: &CommandBody) -> Option<AuditDetail> {
    Some(match body {
        CommandBody::PutIssuer { issuer, settings, published, .. } => describe_issuer(
            issuer,
            [("iss".to_owned(), settings.url.clone())].into_iter().chain(list_keys(published)).collect(),
        ),
        CommandBody::NoteIssuerKeys { issuer, published, .. } => {
            describe_issuer(issuer, list_keys(published).collect())
        }
        CommandBody::EditIssuer { issuer, edits } => describe_issuer(issuer, edits.iter().map(describe_edit).collect()),
        CommandBody::ResealClientSecret { issuer, .. } | CommandBody::DeleteIssuer { issuer } => {
            describe_issuer(issuer, Vec::new())
        }
        CommandBody::CreateRule { rule, claims, result } => match (result, describe_rule(rule, claims)) {
            (RuleResult::Login(terms), detail) => AuditDetail { member: Some(terms.member.clone()), ..detail },
            (RuleResult::Edge(domains), detail) => {
                AuditDetail { domains: domains.iter().take(AUDITED_DOMAINS_MAX).cloned().collect(), ..detail }
            }
            (RuleResult::Consumer(_), detail) => detail,
        },
        CommandBody::DeleteRule { rule } => describe_rule(rule, &Claims::new()),
        CommandBody::LogIn(login) => AuditDetail {
            member: Some(login.member.clone()),
            ..describe_rule(&login.matched.rule, &login.matched.claims)
        },
        CommandBody::AdmitEdge { admission, .. } => describe_rule(&admission.matched.rule, &admission.matched.claims),
        _ => return None,
    })
}

pub(crate) fn describe_modifier(modifier: &Modifier) -> Vec<(String, String)> {
    match modifier {
        Modifier::EditIssuer(edits) => edits.iter().map(describe_edit).collect(),
        Modifier::RemoveEdgesAfter(after_ms) => vec![("remove_after_ms".to_owned(), after_ms.to_string())],
        Modifier::JoinRules(rules) => {
            rules.iter().map(|joined| ("also_rule".to_owned(), joined.rule.name.to_string())).collect()
        }
        _ => Vec::new(),
    }
}

fn describe_edit(edit: &IssuerEdit) -> (String, String) {
    let (name, value) = match edit {
        IssuerEdit::ClientSecret(secret) => ("has_client_secret", secret.is_some().to_string()),
        IssuerEdit::AllRules(all_rules) => ("all_rules", all_rules.to_string()),
        IssuerEdit::Userinfo(userinfo) => ("userinfo", userinfo.to_string()),
        IssuerEdit::RedirectUri(uri) => ("redirect_uri", uri.clone()),
        IssuerEdit::IdentifyingClaims(claims) => ("identifying_claims", claims.join(",")),
        IssuerEdit::Urls(new) => ("iss", [std::slice::from_ref(&new.url), &new.others].concat().join(" ")),
    };
    (name.to_owned(), value)
}

fn list_keys(published: &IssuerKeys) -> impl Iterator<Item = (String, String)> {
    published.keys.iter().map(|key| ("kid".to_owned(), key.id.clone()))
}

fn describe_issuer(issuer: &IssuerName, claims: Vec<(String, String)>) -> AuditDetail {
    AuditDetail {
        identity: Some(AuditIdentity { issuer: issuer.clone(), rule: None, claims }),
        ..AuditDetail::default()
    }
}

/// Builds the audit detail for a rule. The claims are truncated, because a rejected rule may exceed the limits on their
/// number and length.
fn describe_rule(rule: &RuleRef, claims: &Claims) -> AuditDetail {
    let truncate = |text: &str| text[..text.floor_char_boundary(CLAIM_BYTES_MAX)].to_owned();
    let claims = claims
        .iter()
        .take(CLAIMS_MAX)
        .map(|(pointer, value)| (truncate(claim_display_name(pointer)), truncate(value)))
        .collect();

    let identity = AuditIdentity { issuer: rule.issuer.clone(), rule: Some(rule.name.clone()), claims };
    AuditDetail { identity: Some(identity), ..AuditDetail::default() }
}
