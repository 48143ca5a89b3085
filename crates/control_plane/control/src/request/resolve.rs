//! Resolves the account, store, secret or consumer that a request names.
//!
//! A caller must not learn what exists outside its reach. A hidden resource therefore gives the same error as a missing
//! one, with the same message and after the same state reads. Only a caller who may see all resources of a kind gets a
//! message which confirms that the resource does not exist.

use state::{
    GrantScope, Right, State,
    limits::PAGE_MAX,
    record::AppRecord,
    record::{AccountRecord, SecretRecord, StoreRecord},
};
use types::{AccountId, AccountName, ConsumerKind, ConsumerRef, Scope, SecretId, SecretName, StoreId, StoreName};
use wire::{
    ErrorKind,
    parse::{AccountTarget, ConsumerTarget, FieldError, IdOrName, SecretTarget, StoreTarget},
    reason,
};

use crate::{
    error::{ApiError, IntoApi},
    request::caller::Caller,
};

pub(crate) struct ResolvedStore {
    pub(crate) account: AccountId,
    pub(crate) id: StoreId,
    pub(crate) record: StoreRecord,
}

impl ResolvedStore {
    /// Returns the scope that a grant must cover to give access to this store.
    pub(crate) fn reach(&self) -> GrantScope {
        GrantScope::Store(self.account, self.id)
    }
}

pub(crate) struct ResolvedSecret {
    pub(crate) store: ResolvedStore,
    pub(crate) id: SecretId,
    pub(crate) record: SecretRecord,
}

/// Parses a field that the message must have.
pub(crate) fn parse_required<T, M>(field: &str, message: Option<M>) -> Result<T, ApiError>
where
    T: TryFrom<M, Error = FieldError>,
{
    let message = wire::parse::required(field, message)?;
    T::try_from(message).map_err(|error| error.under(field).into())
}

/// The error that confirms that a resource does not exist, for a caller who may see all resources of its kind. The
/// reason is the one that `apply` would give: `no_account`, `no_store` or `no_secret`.
fn does_not_exist(subject: &'static str, what: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("there is no {what}"))
        .with_subject(subject)
        .with_reason(format!("no_{subject}"))
}

/// The error for a missing or hidden resource. `sees_all` is whether the caller would see the resource if it existed,
/// and must depend only on the caller.
fn not_found(subject: &'static str, what: impl std::fmt::Display, sees_all: bool) -> ApiError {
    if sees_all {
        return does_not_exist(subject, what);
    }
    does_not_exist(subject, format_args!("{what}, or this token may not see it")).with_reason(reason::ABSENT_OR_HIDDEN)
}

fn sees_all_stores(caller: &Caller, account: AccountId) -> bool {
    caller.may(Right::ReadMetadata, GrantScope::Account(account))
}

/// Finds the account that the request names. If it names none, this is the only account that the caller sees.
pub(crate) fn account(state: &State, caller: &Caller, target: Option<&AccountTarget>) -> Result<AccountId, ApiError> {
    let Some(target) = target else { return only_account(state, caller) };

    let by_id = |id: AccountId| {
        let found = state.account(id).transpose()?;
        if caller.sees_account(id) { Some(found.map(|_| id)) } else { None }
    };
    let by_name = |name: &AccountName| account_by_name(state, caller, name).transpose();
    let found = target.resolve(by_id, by_name).transpose()?;

    let missing = || not_found("account", format_args!("account {target}"), caller.visible_accounts().is_none());
    let found = found.filter(|id| caller.sees_account(*id)).ok_or_else(missing)?;

    caller.trace_reach(GrantScope::Account(found));
    Ok(found)
}

pub(crate) fn visible_accounts(
    state: &State,
    caller: &Caller,
) -> Result<Vec<(AccountId, state::record::AccountRecord)>, ApiError> {
    state::read_all_pages(|after| state.accounts(after, state::limits::PAGE_MAX, |id| caller.sees_account(id)))
        .collect::<Result<_, _>>()
        .map_err(ApiError::from)
}

/// Finds the account with this name among those that the caller sees. Returns `None` if several have the name.
///
/// If the caller's grants name accounts, only those are read, so the number of reads reveals nothing about other
/// accounts. Accounts have no index by name, so this scans them all for a caller who sees every account.
fn account_by_name(
    state: &State,
    caller: &Caller,
    name: &AccountName,
) -> Result<Option<AccountId>, state::RecordError> {
    let found = match caller.visible_accounts() {
        None => state.accounts_named(name)?,
        Some(visible) => {
            let mut found = Vec::new();
            for id in visible {
                if state.account(id)?.is_some_and(|record| record.name == *name) {
                    found.push(id);
                }
            }
            found
        }
    };

    Ok(if let [one] = found[..] { Some(one) } else { None })
}

fn only_account(state: &State, caller: &Caller) -> Result<AccountId, ApiError> {
    let visible: Vec<AccountId> = match caller.visible_accounts() {
        Some(granted) => granted.into_iter().collect(),
        None => state.accounts(None, 2, |_| true)?.items.iter().map(|(id, _)| *id).collect(),
    };

    match visible.as_slice() {
        [account] => {
            caller.trace_reach(GrantScope::Account(*account));
            Ok(*account)
        }
        [] => Err(not_found("account", "account", caller.visible_accounts().is_none())),
        _ => Err(ApiError::new(ErrorKind::InvalidArgument, "this token has access to several accounts: specify one")
            .with_reason(reason::ACCOUNT_AMBIGUOUS)),
    }
}

pub(crate) fn account_record(state: &State, id: AccountId) -> Result<AccountRecord, ApiError> {
    state.account(id)?.ok_or_else(|| does_not_exist("account", format_args!("account {id}")))
}

/// Finds the store, if the caller may read its metadata.
pub(crate) fn store(state: &State, caller: &Caller, target: &StoreTarget) -> Result<ResolvedStore, ApiError> {
    let account = account(state, caller, target.account.as_ref())?;

    // Ignore other accounts' stores. Otherwise a store in this account whose name equals a foreign store's id could not
    // be found.
    let by_id = |id: StoreId| match state.store(id) {
        Ok(found) => found.filter(|record| record.account == account).map(|record| Ok((id, record))),
        Err(error) => Some(Err(error)),
    };
    let by_former_name = |name: &StoreName| match state.find_renamed_store(account, name.as_str()) {
        Ok(found) => found.and_then(by_id),
        Err(error) => Some(Err(error)),
    };
    let by_name = |name: &StoreName| state.store_by_name(account, name).transpose().or_else(|| by_former_name(name));
    let found = target.store.resolve(by_id, by_name).transpose()?;

    let found = found.filter(|(id, record)| record.account == account && caller.sees_store(account, *id));
    let missing = || not_found("store", format_args!("store {}", target.store), sees_all_stores(caller, account));
    let (id, record) = found.ok_or_else(missing)?;

    let found = ResolvedStore { account, id, record };
    caller.trace_reach(found.reach());
    Ok(found)
}

/// Finds the secret, if the caller may read its metadata.
pub(crate) fn secret(state: &State, caller: &Caller, target: &SecretTarget) -> Result<ResolvedSecret, ApiError> {
    if let Some(named) = &target.store {
        let store = store(state, caller, &StoreTarget { account: target.account.clone(), store: named.clone() })?;
        let missing = || does_not_exist("secret", format_args!("secret {} in store {named}", target.secret));
        let (id, record) = find_in_store(state, store.id, &target.secret)?.ok_or_else(missing)?;
        return Ok(ResolvedSecret { store, id, record });
    }

    // The request has only an id, so the secret may be in any store of the account. Match by id only, so that a secret
    // whose name equals the id is not mistaken for it.
    let by_id_alone = IdOrName { id: target.secret.id, name: None };
    let account = account(state, caller, target.account.as_ref())?;
    let is_visible = |id| caller.sees_store(account, id);
    for store in state::read_all_pages(|after| state.stores(account, after, PAGE_MAX, is_visible)) {
        let (id, record) = store?;
        let store = ResolvedStore { account, id, record };
        if let Some((id, record)) = find_in_store(state, store.id, &by_id_alone)? {
            return Ok(ResolvedSecret { store, id, record });
        }
    }

    Err(not_found("secret", format_args!("secret {} in the account", target.secret), sees_all_stores(caller, account)))
}

pub(crate) fn find_in_store(
    state: &State,
    store: StoreId,
    secret: &IdOrName<SecretId, SecretName>,
) -> Result<Option<(SecretId, SecretRecord)>, ApiError> {
    let by_id = |id: SecretId| state.secret(store, id).transpose().map(|found| found.map(|record| (id, record)));
    let by_name = |name: &SecretName| state.secret_by_name(store, name).transpose();
    secret.resolve(by_id, by_name).transpose().into_api()
}

/// Finds a deleted secret by its id, or by its name if only one deleted secret had that name. The caller must be
/// allowed to read the store's metadata.
pub(crate) fn deleted(
    state: &State,
    caller: &Caller,
    target: &SecretTarget,
) -> Result<(ResolvedStore, SecretId), ApiError> {
    let Some(named) = &target.store else {
        return Err(ApiError::new(
            ErrorKind::InvalidArgument,
            "specify the deleted secret with its store, as STORE/NAME",
        ));
    };
    let store = store(state, caller, &StoreTarget { account: target.account.clone(), store: named.clone() })?;
    deleted_in_store(state, store, target)
}

/// Like [`deleted`], but also looks in a deleted store.
pub(crate) fn deleted_anywhere(
    state: &State,
    caller: &Caller,
    target: &SecretTarget,
) -> Result<(ResolvedStore, SecretId), ApiError> {
    let found = deleted(state, caller, target);
    if found.as_ref().is_err_and(|error| error.kind == ErrorKind::NotFound)
        && let Some(store) = target.store.clone()
        && let Ok((account, id)) = deleted_store(state, caller, &StoreTarget { account: target.account.clone(), store })
        && let Some(deleted) = state.deleted_store_record(account, id)?
    {
        return deleted_in_store(state, ResolvedStore { account, id, record: deleted.store }, target);
    }
    found
}

fn deleted_in_store(
    state: &State,
    store: ResolvedStore,
    target: &SecretTarget,
) -> Result<(ResolvedStore, SecretId), ApiError> {
    if let Some(id) = target.secret.id
        && state.deleted_secret(store.id, id)?.is_some()
    {
        return Ok((store, id));
    }

    let mut found = Vec::new();
    for (id, record) in state.list_kept_secrets(store.id)? {
        if target.secret.id == Some(id) {
            return Ok((store, id));
        }
        if target.secret.name.as_ref() == Some(&record.secret.name) {
            found.push(id);
        }
    }

    match found[..] {
        [id] => Ok((store, id)),
        [] => Err(does_not_exist(
            "secret",
            format_args!("deleted secret {} in store {}", target.secret, store.record.name),
        )),
        [first, ..] => {
            let message = format!("{} deleted secrets have this name: specify one by id, such as {first}", found.len());
            Err(ApiError::new(ErrorKind::Precondition, message))
        }
    }
}

/// Finds a deleted store by its id, or by its name if only one deleted store had that name. The caller must be allowed
/// to read the store's metadata.
pub(crate) fn deleted_store(
    state: &State,
    caller: &Caller,
    target: &StoreTarget,
) -> Result<(AccountId, StoreId), ApiError> {
    let account = account(state, caller, target.account.as_ref())?;
    let is_visible = |id| caller.sees_store(account, id);

    if let Some(id) = target.store.id
        && is_visible(id)
        && state.deleted_store_record(account, id)?.is_some()
    {
        caller.trace_reach(GrantScope::Store(account, id));
        return Ok((account, id));
    }

    let mut found = Vec::new();
    for deleted in state::read_all_pages(|after| state.deleted_stores(account, after, PAGE_MAX, is_visible)) {
        let (id, deleted) = deleted?;
        if target.store.name.as_ref() == Some(&deleted.record.store.name) {
            found.push(id);
        }
    }

    match found[..] {
        [id] => {
            caller.trace_reach(GrantScope::Store(account, id));
            Ok((account, id))
        }
        [] => Err(not_found("store", format_args!("deleted store {}", target.store), sees_all_stores(caller, account))),
        [first, ..] => {
            let message = format!("{} deleted stores have this name: specify one by id, such as {first}", found.len());
            Err(ApiError::new(ErrorKind::Precondition, message))
        }
    }
}

/// Finds the id of a secret in a store that is already known.
pub(crate) fn id_in_store(
    state: &State,
    store: &ResolvedStore,
    secret: &IdOrName<SecretId, SecretName>,
) -> Result<SecretId, ApiError> {
    secret_in_store(state, store, secret).map(|(id, _)| id)
}

/// Finds a secret in a store that is already known.
pub(crate) fn secret_in_store(
    state: &State,
    store: &ResolvedStore,
    secret: &IdOrName<SecretId, SecretName>,
) -> Result<(SecretId, SecretRecord), ApiError> {
    let found = find_in_store(state, store.id, secret)?;
    found.ok_or_else(|| does_not_exist("secret", format_args!("secret {secret} in store {}", store.record.name)))
}

/// Finds the account of a consumer. `apply` checks whether the consumer exists.
pub(crate) fn consumer(state: &State, caller: &Caller, target: &ConsumerTarget) -> Result<ConsumerRef, ApiError> {
    Ok(state.follow_rename(exact_consumer(state, caller, target)?)?)
}

/// Rejects the deletion of an app by a former name. Its caller may only want to be rid of that name.
pub(crate) fn check_present_name(given: &str, present: &str) -> Result<(), ApiError> {
    if given == present {
        return Ok(());
    }
    Err(ApiError::new(ErrorKind::Precondition, format!("{given} is now called {present}: use that name to delete it")))
}

/// Like [`consumer`], but ignores former names. A request that creates or deletes must not hit a renamed app.
pub(crate) fn exact_consumer(state: &State, caller: &Caller, target: &ConsumerTarget) -> Result<ConsumerRef, ApiError> {
    let account = account(state, caller, target.account.as_ref())?;
    Ok(ConsumerRef { account, kind: target.kind, name: target.name.clone() })
}

/// Returns the scope in which a role concerns a consumer: an app's own store, or else the account. An app that the
/// caller may not see is treated like any other consumer.
pub(crate) fn reach_of_consumer(
    state: &State,
    caller: &Caller,
    consumer: &ConsumerRef,
) -> Result<GrantScope, ApiError> {
    let account = consumer.account;
    let app = state.app(consumer)?.filter(|app| caller.sees_store(account, app.store));
    Ok(app.map_or(GrantScope::Account(account), |app| GrantScope::Store(account, app.store)))
}

pub(crate) struct ResolvedApp {
    pub(crate) consumer: ConsumerRef,
    pub(crate) record: AppRecord,
}

impl ResolvedApp {
    /// Returns the scope of the app's own store.
    pub(crate) fn reach(&self) -> GrantScope {
        GrantScope::Store(self.consumer.account, self.record.store)
    }

    pub(crate) fn find_store(&self, state: &State) -> Result<ResolvedStore, ApiError> {
        let id = self.record.store;
        let deleted = || ApiError::new(ErrorKind::Precondition, format!("the store of {} was deleted", self.consumer));
        Ok(ResolvedStore { account: self.consumer.account, id, record: state.store(id)?.ok_or_else(deleted)? })
    }
}

/// Finds the app, if the caller may read the metadata of its store.
pub(crate) fn app(state: &State, caller: &Caller, target: &ConsumerTarget) -> Result<ResolvedApp, ApiError> {
    let consumer = consumer(state, caller, target)?;
    let account = consumer.account;

    let Some(record) = state.app(&consumer)?.filter(|app| caller.sees_store(account, app.store)) else {
        let missing = not_found("app", format_args!("app {consumer}"), sees_all_stores(caller, account));
        return Err(missing.with_argument("consumer", consumer));
    };

    let found = ResolvedApp { consumer, record };
    caller.trace_reach(found.reach());
    Ok(found)
}

/// Returns the error to report if the secret's scopes exclude this kind of consumer.
pub(crate) fn missing_scope(
    state: &State,
    secret: &ResolvedSecret,
    kind: ConsumerKind,
) -> Result<Option<ApiError>, ApiError> {
    if state.scopes_of(&secret.record)?.admits(kind) {
        return Ok(None);
    }

    let scope = Scope::of_kind(kind);
    let store = &secret.store.record.name;
    let secret = &secret.record.name;
    let message = format!("{scope} may not read {store}/{secret} yet: the secret lacks that scope");
    let error = ApiError::new(ErrorKind::ScopeNotAllowed, message).with_reason(reason::SCOPE_NEEDED);
    Ok(Some(error.with_argument("store", store).with_argument("secret", secret).with_argument("scope", scope)))
}

#[cfg(test)]
mod tests {
    use backup::fixture::{Fixture, TOKEN_HASH};
    use state::{CommandBody, Grant, Principal, Role, trace_reads};
    use types::{TokenId, UnixMillis};

    use super::*;
    use crate::request::{
        call::{Call, Credential},
        need::Need,
    };

    const OTHER_ACCOUNT: AccountId = AccountId::from_bytes([0x41; 16]);
    const OTHER_STORE: StoreId = StoreId::from_bytes([0x42; 16]);
    const OWN_ACCOUNT: AccountId = AccountId::from_bytes([2; 16]);

    fn text(id: impl std::fmt::Display) -> String {
        id.to_string()
    }

    #[test]
    fn call_without_declared_permission_is_always_rejected() {
        let fixture = Fixture::new(1);
        let mut call = Call::for_test(Credential::Token(TOKEN_HASH));
        let declared = Some(Need::Everywhere(Right::ReadCluster));
        let known = Some(Need::Known);

        for (need, expected) in
            [(declared, Ok(())), (None, Err(ErrorKind::Internal)), (known, Err(ErrorKind::Internal))]
        {
            call.need = need;
            let caller = Caller::identify(&fixture.state, &call, UnixMillis::new(0)).unwrap();
            assert_eq!(caller.require(GrantScope::Cluster).map_err(|error| error.kind), expected, "{need:?}");
            assert_eq!(caller.may_call(GrantScope::Cluster), expected.is_ok(), "{need:?}");
        }
    }

    /// Both cause the same error and the same state reads.
    #[test]
    fn hidden_resource_is_indistinguishable_from_missing_resource() {
        let mut fixture = Fixture::new(1);
        let operator = Principal::Operator { token: TOKEN_HASH };
        fixture.apply(operator, CommandBody::CreateAccount { account: OTHER_ACCOUNT, name: "others".parse().unwrap() });
        fixture.apply(
            operator,
            CommandBody::CreateStore { account: OTHER_ACCOUNT, store: OTHER_STORE, name: "theirs".parse().unwrap() },
        );

        let grants = vec![Grant { role: Role::Admin, scope: GrantScope::Account(OWN_ACCOUNT) }];
        let hash = [0x55; 32];
        let token = TokenId::from_bytes([0x56; 16]);
        fixture.apply(
            operator,
            CommandBody::CreateOperatorToken { token, hash, name: "mine".parse().unwrap(), grants, expires: None },
        );
        let state = &fixture.state;
        let call = Call::for_test(Credential::Token(hash));
        let caller = Caller::identify(state, &call, UnixMillis::new(0)).unwrap();

        let own_store = text(StoreId::from_bytes([3; 16]));
        let store_target = |account: &str, name: &str| StoreTarget {
            account: Some(IdOrName::parse("account", account.to_owned()).unwrap()),
            store: IdOrName::parse("store", name.to_owned()).unwrap(),
        };
        let secret_target = |account: &str, store: &str, secret: &str| SecretTarget {
            account: Some(IdOrName::parse("account", account.to_owned()).unwrap()),
            store: Some(IdOrName::parse("store", store.to_owned()).unwrap()),
            secret: IdOrName::parse("secret", secret.to_owned()).unwrap(),
        };
        let unknown = "e".repeat(32);
        let kinds =
            |reads: Vec<state::Read>| reads.into_iter().map(|read| (read.is_scan, read.keyspace)).collect::<Vec<_>>();

        let resolve_store = |account: &str, name: &str| {
            let (found, reads) = trace_reads(|| store(state, &caller, &store_target(account, name)).map(drop));
            (found.unwrap_err().to_string().replace(name, "STORE").replace(account, "ACCOUNT"), kinds(reads))
        };
        let resolve_secret = |account: &str, name: &str, secret_name: &str| {
            let target = secret_target(account, name, secret_name);
            let (found, reads) = trace_reads(|| secret(state, &caller, &target).map(drop));
            (
                found
                    .unwrap_err()
                    .to_string()
                    .replace(secret_name, "SECRET")
                    .replace(name, "STORE")
                    .replace(account, "ACCOUNT"),
                kinds(reads),
            )
        };

        let own_account = text(OWN_ACCOUNT);
        let other_account = text(OTHER_ACCOUNT);
        let pairs = [
            ("account", resolve_store(&other_account, &text(OTHER_STORE)), resolve_store(&unknown, &text(OTHER_STORE))),
            ("account by name", resolve_store("others", &own_store), resolve_store("nobody", &own_store)),
            ("store", resolve_store(&own_account, &text(OTHER_STORE)), resolve_store(&own_account, &unknown)),
            ("store by name", resolve_store(&own_account, "theirs"), resolve_store(&own_account, "nothing")),
            (
                "secret in a store",
                resolve_secret(&own_account, &text(OTHER_STORE), "A"),
                resolve_secret(&own_account, &unknown, "A"),
            ),
        ];

        for (what, hidden, missing) in pairs {
            assert!(!hidden.1.is_empty(), "{what}: the reads are counted");
            assert_eq!(hidden, missing, "{what}");
        }
        assert!(store(state, &caller, &store_target(&own_account, &own_store)).is_ok());
    }

    #[test]
    fn resolving_account_name_ignores_hidden_accounts() {
        let mut fixture = Fixture::new(1);
        let operator = Principal::Operator { token: TOKEN_HASH };
        let grants = vec![Grant { role: Role::Admin, scope: GrantScope::Account(OWN_ACCOUNT) }];
        let hash = [0x55; 32];
        let token = TokenId::from_bytes([0x56; 16]);
        fixture.apply(
            operator,
            CommandBody::CreateOperatorToken { token, hash, name: "mine".parse().unwrap(), grants, expires: None },
        );
        let own = fixture.state.account(OWN_ACCOUNT).unwrap().unwrap().name.to_string();

        let resolve_account = |state: &State, name: &str| {
            let call = Call::for_test(Credential::Token(hash));
            let caller = Caller::identify(state, &call, UnixMillis::new(0)).unwrap();
            let target = IdOrName::parse("account", name.to_owned()).unwrap();
            let (found, reads) = trace_reads(|| account(state, &caller, Some(&target)).ok());
            assert!(reads.iter().all(|read| !read.is_scan), "{name}: {reads:?}");
            (found, reads.len())
        };

        let unknown = "e".repeat(32);
        let names = [own.as_str(), "theirs", "nobody", &unknown];
        let before = names.map(|name| resolve_account(&fixture.state, name));
        assert_eq!(
            before,
            [(Some(OWN_ACCOUNT), 1), (None, 1), (None, 1), (None, 2)],
            "an id is looked up as such before"
        );

        for number in 0..50 {
            let account = AccountId::from_bytes([0x80 | number; 16]);
            fixture.apply(operator, CommandBody::CreateAccount { account, name: "theirs".parse().unwrap() });
        }

        // Add another account with the same name as the caller's. The name must still resolve to the caller's account.
        let account = AccountId::from_bytes([0x70; 16]);
        fixture.apply(operator, CommandBody::CreateAccount { account, name: own.parse().unwrap() });
        assert_eq!(names.map(|name| resolve_account(&fixture.state, name)), before);
    }
}
