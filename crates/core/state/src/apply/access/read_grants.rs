//! Read grants, since feature level 9. A grant lets the logins of a member read as one consumer, for example on a
//! developer's laptop. A login exchanges its operator token for a read token, which is a short-lived consumer token.
//! Only the read token is sent to an edge. Since level 10, a member token that was created for this purpose can take
//! the place of a login.
//!
//! **Invariants**
//! 1. Read grants are always explicit: only the role `reader` is one, for each app in its scope. A grant is deleted
//!    with its consumer or member.
//! 2. A read token expires no later than its login or grant, and the command that revokes either also deletes the
//!    token.
//! 3. Read tokens do not count against their consumer's limit. When their own limits are reached, the oldest token is
//!    evicted, and its holder requests a new one.
//! 4. A token that is limited to some stores reads only as a consumer whose bindings all lie in those stores.

use std::collections::BTreeSet;

use types::{AccountId, ConsumerRef, StoreId, TokenId, UnixMillis};

use super::{consumers, members, ownership};
use crate::{
    AccessItem, Feature, Grant, GrantScope, Keyspace, MemberRef, Modifier, Operator, Prefix, Reason, RecordError,
    ReplyBody, Role, State,
    apply::{Halt, Verdict, View, gate::Identity, reject},
    key,
    limits::{READ_GRANTS_PER_CONSUMER_MAX, READ_TOKEN_AGE, READ_TOKENS_MAX, READ_TOKENS_PER_LOGIN_MAX},
    record::{BoundTo, ConsumerTokenRecord, ReadGrantRecord, ReadTokenRecord},
};

impl State {
    pub fn read_grant(
        &self,
        consumer: &ConsumerRef,
        member: &MemberRef,
    ) -> Result<Option<ReadGrantRecord>, RecordError> {
        self.read_control(make_key(consumer, member))
    }

    /// Whether this member token was created with the permission to use read grants. A login needs no such permission.
    pub fn uses_read_grants(&self, token: TokenId) -> Result<bool, RecordError> {
        Ok(self.read_control(key::UsesReadGrants { token })?.is_some())
    }

    /// Whether a member belongs to the account, or has a role that applies there.
    pub fn is_member_in(&self, member: &MemberRef, account: AccountId) -> Result<bool, RecordError> {
        let Some(record) = self.member(member)? else { return Ok(false) };
        let applies =
            |grant: &Grant| grant.scope.account().is_none_or(|own| own == account) && grant.role != Role::Backup;
        Ok(member.account == Some(account) || record.grants.iter().any(applies))
    }

    /// Whether everything that `consumer` reads is within a token's reach.
    pub(crate) fn is_within_reach(&self, operator: &Operator, consumer: &ConsumerRef) -> Result<bool, RecordError> {
        let Some(terms) = &operator.terms else { return Ok(true) };
        if terms.reaches(GrantScope::Account(consumer.account)) {
            return Ok(true);
        }

        for key::Binding { name, .. } in self.keys_of(&Prefix::bindings(consumer)) {
            if !terms.reaches(self.reach_of_binding(consumer, &name)?) {
                return Ok(false);
            }
        }
        Ok(terms.reach.iter().any(|scope| scope.account() == Some(consumer.account)))
    }

    /// Lists the consumers for which the operator with this token could get a read token at the time `now`.
    pub fn list_granted_consumers(&self, token: [u8; 32], now: UnixMillis) -> Result<Vec<ConsumerRef>, RecordError> {
        let mut consumers = Vec::new();
        let Some(operator) = self.operator(token)? else { return Ok(consumers) };
        let id = operator.token.token_id;
        if operator.member().is_none() || !(self.is_login(id)? || self.uses_read_grants(id)?) {
            return Ok(consumers);
        }

        let mut granted = BTreeSet::new();
        for (consumer, member) in self.list_read_grants(None) {
            if operator.members().any(|own| *own == member)
                && self.read_grant(&consumer, &member)?.is_some_and(|grant| grant.expires.is_none_or(|end| now < end))
            {
                granted.insert(consumer);
            }
        }
        for member in operator.members() {
            let grants = self.member_at(member, now)?.map(|record| record.grants).unwrap_or_default();
            granted.extend(self.list_apps_read_by_role(&grants, &self.list_all_apps_if_read(&grants)?));
        }

        for consumer in granted {
            if self.is_within_reach(&operator, &consumer)? {
                consumers.push(consumer);
            }
        }
        Ok(consumers)
    }

    /// Lists all apps with their stores, unless none of `grants` is the role `reader`.
    fn list_all_apps_if_read(&self, grants: &[Grant]) -> Result<Vec<(ConsumerRef, StoreId)>, RecordError> {
        if grants.iter().all(|grant| grant.role != Role::Reader) {
            return Ok(Vec::new());
        }
        let all = Prefix::keyspace(Keyspace::Consumer);
        self.find_own_stores(self.keys_of(&all).map(|key::Consumer { consumer }| consumer))
    }

    /// Pairs each app among `consumers` with its own store.
    pub fn find_own_stores(
        &self,
        consumers: impl Iterator<Item = ConsumerRef>,
    ) -> Result<Vec<(ConsumerRef, StoreId)>, RecordError> {
        let find = |consumer| Ok(self.app(&consumer)?.map(|app| (consumer, app.store)));
        consumers.map(find).filter_map(Result::transpose).collect()
    }

    /// Selects the apps for which one of `grants` is a read grant.
    pub fn list_apps_read_by_role(&self, grants: &[Grant], apps: &[(ConsumerRef, StoreId)]) -> Vec<ConsumerRef> {
        let readers = Vec::from_iter(grants.iter().filter(|grant| grant.role == Role::Reader));
        if readers.is_empty() {
            return Vec::new();
        }

        let is_read = |(consumer, store): &&(ConsumerRef, StoreId)| {
            readers.iter().any(|grant| grant.scope.includes(&GrantScope::Store(consumer.account, *store), self))
        };
        apps.iter().filter(is_read).map(|(consumer, _)| consumer.clone()).collect()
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

/// Lists the expiries of the `reader` roles that let a member read as this app. `None` is never.
fn list_reader_roles(
    view: &View<'_>,
    consumer: &ConsumerRef,
    member: &MemberRef,
) -> Result<Vec<Option<UnixMillis>>, Halt> {
    let member = view.read(key::Member { member: member.clone() })?.map(|record| record.at_time(view.time));
    let Some((member, app)) = member.zip(view.state.app(consumer)?) else { return Ok(Vec::new()) };
    // This command may have deleted the app, or made it a plain consumer.
    if !view.any(&Prefix::bound_by_consumer(BoundTo::Store(app.store), consumer)) {
        return Ok(Vec::new());
    }

    let own_store = GrantScope::Store(consumer.account, app.store);
    let roles =
        member.grants.iter().filter(|grant| grant.role == Role::Reader && grant.scope.includes(&own_store, view));
    Ok(roles.map(|grant| member.expiry_of(grant)).collect())
}

/// Returns until when a member may read as a consumer, or `None` if it may not.
fn find_read_end(view: &View<'_>, consumer: &ConsumerRef, member: &MemberRef) -> Result<Option<UnixMillis>, Halt> {
    let granted = find_active(view, consumer, member)?.map(|grant| grant.expires);
    let expiries = list_reader_roles(view, consumer, member)?.into_iter().chain(granted);
    Ok(expiries.map(|expires| expires.unwrap_or(UnixMillis::new(u64::MAX))).max())
}

pub(crate) fn create(
    view: &mut View<'_>,
    consumer: &ConsumerRef,
    member: &MemberRef,
    expires: Option<UnixMillis>,
) -> Verdict<ReplyBody> {
    consumers::check_consumer_exists(view, consumer)?;
    members::find_member(view, member)?;

    // Report a member of other accounts as unknown, so that a tenant can neither discover nor attach to it.
    let is_new = find_active(view, consumer, member)?.is_none();
    if is_new && view.supports(Feature::LocalReadGrants)? && !view.state.is_member_in(member, consumer.account)? {
        return reject(Reason::NoMember { member: member.name.clone() });
    }

    let others = view.state.list_read_grants(Some(consumer)).iter().filter(|(_, other)| other != member).count();
    if others >= READ_GRANTS_PER_CONSUMER_MAX {
        return reject(Reason::TooManyReadGrants { consumer: consumer.clone(), max: READ_GRANTS_PER_CONSUMER_MAX });
    }

    match find_active(view, consumer, member)? {
        None => view.put(make_key(consumer, member), &ReadGrantRecord { created: view.time, expires }),
        Some(same) if same.expires == expires => {}
        Some(old) if expires.is_none() && view.modifiers.contains(&Modifier::Replace) => {
            view.put(make_key(consumer, member), &ReadGrantRecord { expires, ..old });
        }
        // Reject any other change to an existing grant's expiry. The operator must revoke the grant first, because a
        // revocation is replayed after a restore, whereas a shortened expiry would be lost.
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
    let may_use_grants = view.state.is_login(token_id)? || view.state.uses_read_grants(token_id)?;
    let (true, Some(member)) = (may_use_grants, operator.member()) else {
        return reject(Reason::ReadNeedsLogin);
    };

    // A login that matched several rules acts as several members. Use the first member with an active read grant.
    let mut granted = operator
        .members()
        .filter_map(|member| Some(find_read_end(view, consumer, member).transpose()?.map(|end| (member, end))));
    let Some((member, end)) = granted.next().transpose()? else {
        return reject(Reason::ReadNotGranted { consumer: consumer.to_string(), member: member.name.clone() });
    };

    if !view.state.is_within_reach(operator, consumer)? {
        return reject(Reason::ReadBeyondReach { consumer: consumer.clone() });
    }

    ownership::record_use(view, &AccessItem::ReadGrant(consumer.clone(), member.clone()))?;
    evict_tokens(view, token_id)?;

    let limits = [operator.token.expires, Some(end)];
    let expires = limits.into_iter().flatten().fold(view.time.plus(READ_TOKEN_AGE), Ord::min);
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

/// Deletes each read token that depends on a login, a member token or a read grant that this command has revoked.
pub(crate) fn remove_revoked_tokens(view: &mut View<'_>) -> Result<(), Halt> {
    for (key, ReadTokenRecord { token, member, .. }) in list_tokens(view)? {
        let has_parent = match view.read(key::Login { token: token.token_id })? {
            Some(login) => {
                let rules = view.state.list_rules_of_login(token.token_id, &login)?;
                rules.into_iter().all(|rule| view.has(key::RuleLogins { rule }))
            }
            None => has_valid_member_token(view, &token)?,
        };
        let is_granted = find_read_end(view, &token.consumer, &member)? >= token.expires
            || (view.has(make_key(&token.consumer, &member)) && !view.supports(Feature::ReaderRole)?);
        if token.expires > Some(view.time) && !(has_parent && is_granted) {
            view.delete(key);
        }
    }
    Ok(())
}

/// Whether the member token that requested `read_token` still exists, and lasts at least as long.
fn has_valid_member_token(view: &View<'_>, read_token: &ConsumerTokenRecord) -> Result<bool, Halt> {
    // Use the hash from before this command, because a roll can give the same id to a new token.
    let Some(hash) = view.state.read_control(key::OperatorTokenId { token: read_token.token_id })? else {
        return Ok(false);
    };
    let token = view.read(key::OperatorToken { hash })?;
    Ok(token.is_some_and(|token| token.expires.is_none() || token.expires >= read_token.expires))
}

/// Deletes the consumer's read tokens that must not see its new binding in `store`.
pub(crate) fn remove_tokens_beyond_reach(
    view: &mut View<'_>,
    consumer: &ConsumerRef,
    store: StoreId,
) -> Result<(), Halt> {
    for (key, ReadTokenRecord { token, .. }) in list_tokens(view)? {
        if token.consumer == *consumer
            && let Some(terms) = view.state.token_terms(token.token_id)?
            && !terms.reaches(GrantScope::Store(consumer.account, store))
        {
            view.delete(key);
        }
    }
    Ok(())
}

pub(crate) fn move_tokens(view: &mut View<'_>, old: &ConsumerRef, new: &ConsumerRef) -> Result<(), Halt> {
    for (key, mut record) in list_tokens(view)?.into_iter().filter(|(_, record)| record.token.consumer == *old) {
        record.token.consumer.clone_from(new);
        view.put(key, &record);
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
