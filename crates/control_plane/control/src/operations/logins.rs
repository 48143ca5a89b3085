//! Logins: pipelines and people exchange an OIDC identity for a short-lived member token. The caller is
//! unauthenticated.
//!
//! A login has no request id. Its token is revealed only once, so the first response could not be replayed to a retry.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use oidc::{ClusterNames, Purpose, SignedToken, TokenError, ValidToken};
use seal::OperatorToken;
use state::{CommandBody, CommandKind, Modifier, NewLogin, Principal, ReplyBody, State, record::RuleResult};
use types::{IssuerName, PrincipalName, RuleName, TokenId};
use wire::{ErrorKind, parse, parse::FieldError, v1};

pub(crate) use super::cluster::SHOW_TRUST;
use super::consumers::list_lookup_addresses;
use crate::{
    cluster::issuers::{Identified, identify_holder, name_login, provider},
    core::Core,
    error::{ApiError, broken, convert_check_result, wrong_reply},
    keys,
    operations::{
        members,
        operation::{Need, Operation},
        write,
    },
    request::{call::Call, caller::Caller, limits::acquire_permit},
};

pub(crate) static DESCRIBE: Operation<v1::DescribeLoginRequest, v1::DescribeLoginReply> =
    Operation::read("logins.describe", Need::OwnProof, &describe).polled();

/// Describes the available ways to sign in. Reads only the local state, so that an unauthenticated client causes no
/// work on other nodes.
async fn describe(core: Arc<Core>, _: Call, _: v1::DescribeLoginRequest) -> Result<v1::DescribeLoginReply, ApiError> {
    let state = core.consensus.local_state();
    let issuers = state.issuers()?;
    let providers = issuers.into_iter().filter_map(|(issuer, record)| {
        Some(v1::LoginProvider {
            redirect_uri: state.issuer_options(&issuer).ok()?.redirect_uri,
            issuer: issuer.into(),
            url: record.settings.url,
            authorization_endpoint: record.published.endpoints?.authorization,
            client_id: record.settings.client_id?,
            scope: [vec!["openid".to_owned()], record.settings.scopes].concat().join(" "),
        })
    });

    Ok(v1::DescribeLoginReply {
        audience: Purpose::Login.audience(core.cluster),
        providers: providers.collect(),
        lookup_addresses: list_lookup_addresses(&core).unwrap_or_default(),
    })
}

pub(crate) static CREATE: Operation<v1::LoginRequest, v1::LoginReply> =
    Operation::repeatable_change("logins.create", Need::OwnProof, &create);

async fn create(core: Arc<Core>, call: Call, message: v1::LoginRequest) -> Result<v1::LoginReply, ApiError> {
    let requested_rule: Option<RuleName> =
        if message.rule.is_empty() { None } else { Some(parse::name("rule", message.rule.clone())?) };
    let (identified, warning) = match (message.token.trim(), message.code.is_empty()) {
        ("", false) => identify_person(&core, &call, &message).await?,
        ("", true) | (_, false) => return Err(FieldError::new("token", "or `code` is required, but not both").into()),
        (text, true) => {
            let accept =
                |token: SignedToken, cluster: &ClusterNames| token.accept_for(Purpose::Login, cluster, core.now());
            (identify_holder(&core, &call, text, accept).await?, None)
        }
    };

    // Choose the requested rule, or else the first that matches.
    let chosen = identified
        .rules
        .iter()
        .find(|(rule, _)| requested_rule.as_ref().is_none_or(|requested_rule| rule.name == *requested_rule));
    let chosen = chosen.ok_or_else(|| {
        let names: Vec<_> = identified.rules.iter().map(|(rule, _)| rule.name.as_str()).collect();
        ApiError::new(
            ErrorKind::Unauthenticated,
            format!("the token does not match this rule; it matches only {}", names.join(", ")),
        )
    })?;
    let (rule, record) = chosen;
    let RuleResult::Login(terms) = &record.result else { return Err(broken("the chosen rule gives no login")) };

    let id = TokenId::from_bytes(core.entropy.id());
    let token = OperatorToken::generate(&*core.entropy);

    // With the issuer's `all_rules` option, the login combines every matching rule.
    let all_rules = requested_rule.is_none() && core.consensus.local_state().issuer_options(&rule.issuer)?.all_rules;
    let is_other_account = |result: &RuleResult| {
        matches!(
            result,
            RuleResult::Login(other) if other.member.account != terms.member.account
        )
    };
    let spans_accounts = all_rules
        && terms.member.account.is_some()
        && identified.rules.iter().any(|(_, rule)| is_other_account(&rule.result));
    let name = name_login(
        if spans_accounts { PrincipalName::SEVERAL_MEMBERS } else { terms.member.name.as_str() },
        &identified.token,
    )?;

    let joined: Vec<_> = if all_rules {
        identified.rules.iter().skip(1).map(|other| identified.describe_match(other)).collect()
    } else {
        Vec::new()
    };
    let call = if joined.is_empty() { call } else { call.with_modifier(Modifier::JoinRules(joined)) };

    let matched = identified.describe_match(chosen);
    let login = NewLogin { matched, member: terms.member.clone(), token: id, hash: token.hash(), name: name.clone() };
    let ReplyBody::LoggedIn { expires } = propose_login(&core, &call, login).await? else { return Err(wrong_reply()) };

    Ok(v1::LoginReply {
        token: token.text().expose().to_owned(),
        token_id: id.to_string(),
        all_rules,
        warning: warning.unwrap_or_default(),
        expires_ms: expires.get(),
        name: name.into(),
        member: Some(members::show_named_ref(&core.consensus.local_state(), &terms.member)?),
        issuer: rule.issuer.to_string(),
        rule: rule.name.to_string(),
        other_rules: identified
            .rules
            .iter()
            .filter(|(other, _)| other != rule)
            .map(|(other, _)| other.name.to_string())
            .collect(),
    })
}

/// Completes an SSO sign-in, and also returns a warning to show to the person. Only the client that started the sign-in
/// knows the PKCE verifier, so an intercepted code is useless.
async fn identify_person(
    core: &Arc<Core>,
    call: &Call,
    sign_in: &v1::LoginRequest,
) -> Result<(Identified, Option<String>), ApiError> {
    let issuer: IssuerName = parse::name("issuer", sign_in.issuer.clone())?;
    let required_fields =
        [("code_verifier", &sign_in.code_verifier), ("redirect_uri", &sign_in.redirect_uri), ("nonce", &sign_in.nonce)];
    if let Some((field, _)) = required_fields.into_iter().find(|(_, text)| text.is_empty()) {
        return Err(FieldError::missing(field).into());
    }

    let record = core.consensus.local_state().issuer(&issuer)?;
    let record = record.ok_or_else(|| ApiError::new(ErrorKind::NotFound, format!("no issuer {issuer}")))?;

    // Apply the rate limit for unknown tokens, because the caller is unauthenticated until the provider has responded.
    core.limits.count_unknown_token(call.address)?;
    let permit = core.limits.acquire_sign_in_permit()?;
    let options = core.consensus.local_state().issuer_options(&issuer)?;
    let log_denial = |error: &ApiError| {
        tracing::warn!(
            %issuer,
            peer = call.origin.peer,
            reason = error.message,
            "sign-in denied"
        )
    };
    let redeemed = provider::redeem_code(core, &issuer, &record, &options, sign_in).await.inspect_err(log_denial)?;
    drop(permit);

    // Verify the ID token, and remember why any claims may be missing.
    let missing = OnceLock::new();
    let accept = |token: SignedToken, cluster: &ClusterNames| {
        if token.issuer != issuer {
            return Err(TokenError::Nonce);
        }
        let mut token = token.accept_sign_in(&sign_in.nonce, cluster, core.now())?;
        if let Err(cause) = complete_claims(&mut token, &redeemed)
            && missing.set(cause.to_owned()).is_ok()
        {
            tracing::warn!(%issuer, subject = token.describe_holder(), cause, "a sign-in may lack claims");
        }
        Ok(token)
    };
    let identified = identify_holder(core, call, &redeemed.id_token, accept).await;

    let warning = missing.into_inner();
    let hint = warning.as_deref().or((!options.userinfo).then_some("userinfo is turned off for this issuer"));
    let hint = hint.map(|hint| format!(". Note: {hint}")).unwrap_or_default();
    let identified = identified.map_err(|error| {
        let mut error = error.into_public();
        error.message += &hint;
        ApiError::from(error)
    });
    Ok((identified.inspect_err(log_denial)?, warning))
}

/// Adds the userinfo claims to the token. The error explains why claims may still be missing.
fn complete_claims<'a>(token: &mut ValidToken, redeemed: &'a provider::Redeemed) -> Result<(), &'a str> {
    let is_same_subject = redeemed.userinfo.iter().flatten().all(|userinfo| token.add_userinfo(userinfo));
    match &redeemed.userinfo {
        _ if token.has_group_overage() => {
            Err("the provider omitted your groups because there are too many. An administrator can limit the \
             claim to groups assigned to the application, or use app roles")
        }
        Err(error) => Err(&error.message),
        Ok(_) if !is_same_subject => Err("userinfo was ignored, because it is not JSON or has another subject"),
        Ok(_) => Ok(()),
    }
}

/// Proposes a login after a dry run, so that a login that exceeds its rule's limits adds nothing to the log.
async fn propose_login(core: &Core, call: &Call, login: NewLogin) -> Result<ReplyBody, ApiError> {
    let principal = Principal::Node { node: core.node };
    let body = CommandBody::LogIn(Box::new(login));
    let _permit = acquire_permit(
        &core.changes,
        "this node is busy with too many concurrent changes: try again",
        Duration::from_millis(50),
    )?;

    let state = core.consensus.local_state();
    convert_check_result(state.dry_run_with_modifiers(principal, &body, &call.modifiers, keys::now(core, &state)))?;
    drop(state);

    Ok(core.propose(call, principal, body).await?.body)
}

pub(crate) static REVOKE_LOGINS: Operation<v1::RevokeLoginsRequest, v1::RevokeLoginsReply> =
    Operation::change("tokens.revoke_logins", Need::Everywhere(CommandKind::RevokeLogins.right()), &revoke_logins);

async fn revoke_logins(
    core: Arc<Core>,
    call: Call,
    message: v1::RevokeLoginsRequest,
) -> Result<v1::RevokeLoginsReply, ApiError> {
    let user = parse::name("user", message.user.replace(' ', "_"))?;
    commit_revocation(&core, &call, CommandBody::RevokeLogins { user }).await
}

pub(crate) static LOG_OUT: Operation<v1::LogOutRequest, v1::RevokeLoginsReply> =
    Operation::repeatable_change("tokens.log_out", Need::Known, &log_out);

async fn log_out(core: Arc<Core>, call: Call, _: v1::LogOutRequest) -> Result<v1::RevokeLoginsReply, ApiError> {
    commit_revocation(&core, &call, CommandBody::LogOut).await
}

/// Revokes logins. A dry run first rejects an unknown name without writing it to the audit log, because the user might
/// have pasted a token instead of a name.
async fn commit_revocation(core: &Core, call: &Call, body: CommandBody) -> Result<v1::RevokeLoginsReply, ApiError> {
    let plan =
        |state: &State, caller: &Caller| write::rehearse_command(core, state, caller, &body).map(|()| body.clone());
    let ReplyBody::LoginsRevoked { count } = write::commit_command(core, call, plan).await?.1.body else {
        return Err(wrong_reply());
    };
    Ok(v1::RevokeLoginsReply { count, ..Default::default() })
}
