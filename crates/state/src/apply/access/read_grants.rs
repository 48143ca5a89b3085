//! Read grants, since feature level 9. A grant lets the logins of a member read as one consumer, for example on a
//! developer's laptop. A login exchanges its operator token for a read token, which is a short-lived consumer token.
//! Only the read token is sent to an edge.
//!
//! **Invariants**
//! 1. Read grants are always explicit: no role implies one. A grant is deleted with its consumer or member.
//! 2. A read token expires no later than its login or grant, and the command that revokes either also deletes the
//!    token.
//! 3. Read tokens do not count against their consumer's limit. When their own limits are reached, the oldest token is
//!    evicted, and its holder requests a new one.

use types::{ConsumerRef, TokenId, UnixMillis};

use super::{consumers, members};
use crate::{
    Keyspace, MemberRef, Prefix, Reason, RecordError, ReplyBody, State,
    apply::{Halt, Verdict, View, gate::Identity, reject},
    key,
    limits::{READ_GRANTS_PER_CONSUMER_MAX, READ_TOKEN_AGE, READ_TOKENS_MAX, READ_TOKENS_PER_LOGIN_MAX},
    record::{ConsumerTokenRecord, ReadGrantRecord, ReadTokenRecord},
};

impl State {
    pub fn read_grant(
        &self,
        consumer: &ConsumerRef,
        member: &MemberRef,
    ) -> Result<Option<ReadGrantRecord>, RecordError> {
        self.read_control(make_key(consumer, member))
    }

    /// Lists the read grants of `consumer`, or of all consumers for `None`. Expired grants are included.
    pub fn list_read_grants(&self, consumer: Option<&ConsumerRef>) -> Vec<(ConsumerRef, MemberRef)> {
        let prefix = consumer.map_or_else(|| Prefix::keyspace(Keyspace::ReadGrant), Prefix::read_grants);
        self.keys_of(&prefix).map(|key::ReadGrant { consumer, member }| (consumer, member)).collect()
    }
}

fn make_key(consumer: &ConsumerRef, member: &MemberRef) -> key::ReadGrant {
    key::ReadGrant { consumer: consumer.clone(), member: member.clone() }
}

fn find_active(view: &View<'_>, consumer: &ConsumerRef, member: &MemberRef) -> Result<Option<ReadGrantRecord>, Halt> {
    Ok(view.read(make_key(consumer, member))?.filter(|grant| grant.expires.is_none_or(|expires| view.time < expires)))
}

pub(crate) fn create(
    view: &mut View<'_>,
    consumer: &ConsumerRef,
    member: &MemberRef,
    expires: Option<UnixMillis>,
) -> Verdict<ReplyBody> {
    consumers::check_consumer_exists(view, consumer)?;
    members::find_member(view, member)?;

    let others = view.state.list_read_grants(Some(consumer)).iter().filter(|(_, other)| other != member).count();
    if others >= READ_GRANTS_PER_CONSUMER_MAX {
        return reject(Reason::TooManyReadGrants { consumer: consumer.clone(), max: READ_GRANTS_PER_CONSUMER_MAX });
    }

    match find_active(view, consumer, member)? {
        None => view.put(make_key(consumer, member), &ReadGrantRecord { created: view.time, expires }),
        Some(same) if same.expires == expires => {}
        // Reject a change to an existing grant's expiry. The operator must revoke the grant first, because a revocation
        // is replayed after a restore, whereas a shortened expiry would be lost.
        Some(_) => return reject(Reason::ReadGrantExists { consumer: consumer.clone(), member: member.name.clone() }),
    }
    Ok(ReplyBody::ReadGrantChanged { member: member.clone() })
}

pub(crate) fn revoke(view: &mut View<'_>, consumer: &ConsumerRef, member: &MemberRef) -> Verdict<ReplyBody> {
    view.require(make_key(consumer, member), || Reason::NoReadGrant {
        consumer: consumer.clone(),
        member: member.name.clone(),
    })?;
    view.delete(make_key(consumer, member));
    Ok(ReplyBody::ReadGrantChanged { member: member.clone() })
}

pub(crate) fn create_token(
    view: &mut View<'_>,
    caller: &Identity,
    consumer: &ConsumerRef,
    hash: [u8; 32],
) -> Verdict<ReplyBody> {
    let Identity::Operator(operator) = caller else { return reject(Reason::ReadNeedsLogin) };
    let token_id = operator.token.token_id;
    let Some((login, member)) = view.read(key::Login { token: token_id })?.zip(operator.member()) else {
        return reject(Reason::ReadNeedsLogin);
    };

    // A login that matched several rules acts as several members. Use the first member with an active read grant.
    let mut granted = operator
        .members()
        .filter_map(|member| Some(find_active(view, consumer, member).transpose()?.map(|grant| (member, grant))));
    let Some((member, grant)) = granted.next().transpose()? else {
        return reject(Reason::ReadNotGranted { consumer: consumer.to_string(), member: member.name.clone() });
    };

    evict_tokens(view, token_id)?;

    let expires = view.time.plus(READ_TOKEN_AGE).min(login.expires).min(grant.expires.unwrap_or(login.expires));
    let token =
        ConsumerTokenRecord { consumer: consumer.clone(), token_id, created: view.time, expires: Some(expires) };
    view.put(
        key::ReadToken { hash },
        &ReadTokenRecord { token, member: member.clone(), subject: operator.token.name.clone() },
    );
    Ok(ReplyBody::ReadTokenCreated { expires })
}

/// Makes room for a new read token of `login`: deletes expired tokens, and the oldest ones beyond the limits.
fn evict_tokens(view: &mut View<'_>, login: TokenId) -> Result<(), Halt> {
    let mut tokens = list_tokens(view)?;
    tokens.sort_by_key(|(_, record)| std::cmp::Reverse(record.token.created));

    // Start both counts at 1, to include the token that is about to be created.
    let mut kept = 1;
    let mut kept_of_login = 1;
    for (key, ReadTokenRecord { token, .. }) in tokens {
        let is_of_login = token.token_id == login;
        let is_over_limit = kept >= READ_TOKENS_MAX || (is_of_login && kept_of_login >= READ_TOKENS_PER_LOGIN_MAX);
        if token.expires <= Some(view.time) || is_over_limit {
            view.delete(key);
        } else {
            kept += 1;
            kept_of_login += usize::from(is_of_login);
        }
    }
    Ok(())
}

/// Deletes each read token that depends on a login or a read grant that this command has revoked.
pub(crate) fn remove_revoked_tokens(view: &mut View<'_>) -> Result<(), Halt> {
    for (key, ReadTokenRecord { token, member, .. }) in list_tokens(view)? {
        let has_login = match view.read(key::Login { token: token.token_id })? {
            Some(login) => {
                let rules = view.state.list_rules_of_login(token.token_id, &login)?;
                rules.into_iter().all(|rule| view.has(key::RuleLogins { rule }))
            }
            None => false,
        };
        if token.expires > Some(view.time) && !(has_login && view.has(make_key(&token.consumer, &member))) {
            view.delete(key);
        }
    }
    Ok(())
}

fn list_tokens(view: &View<'_>) -> Result<Vec<(key::ReadToken, ReadTokenRecord)>, Halt> {
    let mut all = Vec::new();
    for key in view.state.keys_of::<key::ReadToken>(&Prefix::keyspace(Keyspace::ReadToken)) {
        all.extend(view.read(key.clone())?.map(|record| (key, record)));
    }
    Ok(all)
}
