//! A [`Filter`] selects the requested entries, and a [`Visibility`] those that the caller may see.

use state::{
    AuditContext, AuditDetail, AuditEntry, AuditMark, AuditOutcome, AuditPrincipal, AuditTarget, CallRow, CommandKind,
    GrantScope, NotedPrincipal, RejectionKind, State, StorePlaces, StoreSearch,
};
use types::{AccountId, RequestId, SecretId, SecretName, StoreId, StoreName, TokenId, UnixMillis};
use wire::{
    ErrorKind,
    parse::{AccountTarget, FieldError, IdOrName, SecretTarget, StoreTarget},
    v1,
};

use crate::{
    error::ApiError,
    request::{caller::Caller, resolve},
};

/// The accounts and stores, or the whole cluster, whose audit entries a caller may read.
#[derive(Clone, Default)]
pub(crate) struct Visibility {
    scopes: Vec<GrantScope>,
    places: StorePlaces,
}

impl Visibility {
    /// Collects the scopes of the grants that allow the caller to read the log.
    pub(crate) fn for_caller(caller: &Caller) -> Self {
        let scopes = caller.grants().iter().map(|grant| grant.scope.clone());
        Self {
            scopes: scopes.filter(|scope| caller.may_call(scope.clone())).collect(),
            places: caller.places().clone(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.scopes.is_empty()
    }

    /// Returns true if the caller may see the whole log.
    pub(crate) fn is_whole(&self) -> bool {
        self.covers(&GrantScope::Cluster)
    }

    /// Returns true if `self` covers every scope that `other` covers.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        other.scopes.iter().all(|scope| self.covers(scope))
    }

    /// Returns true if the caller may see entries in the scope `reach`.
    pub(crate) fn covers(&self, reach: &GrantScope) -> bool {
        self.scopes.iter().any(|scope| scope.includes(reach, &self.places))
    }

    /// Whether the caller may see everything in an entry, and therefore its stored bytes.
    pub(crate) fn covers_entry(&self, entry: &AuditEntry) -> bool {
        if matches!(entry.outcome, AuditOutcome::Noted { .. }) {
            return self.is_whole();
        }
        self.covers(&reach(entry)) && entry.changes().iter().all(|change| self.covers(&change.scope))
    }

    /// Removes what the caller may not see from an entry. Returns `None` if nothing in it concerns the caller.
    fn redact(&self, mut entry: AuditEntry) -> Option<AuditEntry> {
        if let Some(context) = &mut entry.context {
            context.changes.retain(|change| self.covers(&change.scope));
        }
        if self.covers(&reach(&entry)) {
            return Some(entry);
        }

        if matches!(entry.outcome, AuditOutcome::Rejected(_)) {
            return None;
        }

        // The entry is about something else, but may have touched the caller's scope: as the source of a copy, or as a
        // login with a role there. Keep only that part.
        let account = entry.target.account;
        let sources = entry.detail.take().and_then(|detail| detail.copied_from);
        let copied_from = sources.filter(|sources| self.covers(&narrowest_scope(account, Some(sources.store))));
        let scope = match &copied_from {
            Some(sources) => narrowest_scope(account, Some(sources.store)),
            None => entry.changes().first()?.scope.clone(),
        };
        let store = if let GrantScope::Store(_, store) = scope { Some(store) } else { None };

        entry.target =
            AuditTarget { account: scope.account(), store, token: entry.target.token, ..AuditTarget::default() };
        entry.detail = Some(AuditDetail { copied_from, ..AuditDetail::default() });
        entry.context = entry.context.map(|context| {
            let AuditContext { source_store_name, changes, .. } = *context;
            Box::new(AuditContext { source_store_name, changes, ..AuditContext::default() })
        });
        Some(entry)
    }
}

/// Returns the scope that an entry or a row is about.
fn narrowest_scope(account: Option<AccountId>, store: Option<StoreId>) -> GrantScope {
    match (account, store) {
        (Some(account), Some(store)) => GrantScope::Store(account, store),
        (Some(account), None) => GrantScope::Account(account),
        (None, _) => GrantScope::Cluster,
    }
}

/// Returns the scope that an entry is about: its store, else its account, else the cluster.
pub(crate) fn reach(entry: &AuditEntry) -> GrantScope {
    narrowest_scope(entry_account(entry), entry.target.store)
}

/// Returns the account that an entry is about. In order of preference, this is the target account, the member's home
/// account, or the account of the granted or revoked role.
///
/// Below feature level 4, an entry about a member's token names only the home account.
fn entry_account(entry: &AuditEntry) -> Option<AccountId> {
    let detail = entry.detail.as_ref();
    let home = detail.and_then(|detail| detail.member.as_ref()).and_then(|member| member.account);
    let granted = detail.and_then(|detail| detail.grant.as_ref()).and_then(|grant| grant.scope.account());
    entry.target.account.or(home).or(granted)
}

/// Lists the scopes of the roles and changes that an entry mentions.
fn scopes_in(entry: &AuditEntry) -> impl Iterator<Item = GrantScope> {
    entry
        .list_grants()
        .map(|grant| grant.scope.clone())
        .chain(entry.changes().iter().map(|change| change.scope.clone()))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Done,
    Rejected,
    Noted,
    Kind(RejectionKind),
}

impl Outcome {
    fn parse(text: &str) -> Result<Self, FieldError> {
        match text {
            "done" => Ok(Self::Done),
            "refused" => Ok(Self::Rejected),
            "noted" => Ok(Self::Noted),
            _ => RejectionKind::ALL.into_iter().find(|kind| kind.name() == text).map(Self::Kind).ok_or_else(|| {
                let kinds = RejectionKind::ALL.map(RejectionKind::name).join(", ");
                FieldError::new(
                    "filter.outcome",
                    format_args!("must be done, refused, noted or an error kind ({kinds})"),
                )
            }),
        }
    }

    fn list_marks(self) -> Vec<AuditMark<'static>> {
        match self {
            Self::Done => vec![AuditMark::Done],
            Self::Rejected => RejectionKind::ALL.map(AuditMark::Rejected).into(),
            Self::Noted => vec![AuditMark::Noted],
            Self::Kind(kind) => vec![AuditMark::Rejected(kind)],
        }
    }

    fn matches(self, rejected: Option<RejectionKind>) -> bool {
        match self {
            Self::Done => rejected.is_none(),
            Self::Rejected => rejected.is_some(),
            Self::Noted => false,
            Self::Kind(kind) => rejected == Some(kind),
        }
    }
}

/// A parsed filter whose names are not yet resolved to ids.
pub(crate) struct UnresolvedFilter {
    filter: Filter,
    account: Option<AccountTarget>,
    store: Option<IdOrName<StoreId, StoreName>>,
    secret: Option<IdOrName<SecretId, SecretName>>,
}

/// Selects entries. A field that is `None` or empty selects all.
#[derive(Clone, Debug, Default)]
pub(crate) struct Filter {
    pub(crate) since: Option<UnixMillis>,
    pub(crate) before: Option<UnixMillis>,
    actions: Vec<CommandKind>,
    principal: Option<String>,
    token: Option<TokenId>,
    pub(crate) account: Option<AccountId>,
    /// A name without an account may select a store in each account.
    stores: Vec<StoreSearch>,
    secrets: Vec<IdOrName<SecretId, SecretName>>,
    /// Set if the store's or secret's name matches nothing that exists now.
    pub(crate) has_unknown_name: bool,
    outcome: Option<Outcome>,
    request: Option<RequestId>,
    origin: Option<String>,
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn parse_action(name: &str) -> Result<CommandKind, FieldError> {
    CommandKind::ALL.iter().copied().find(|kind| kind.name() == name).ok_or_else(|| {
        let kinds: Vec<_> = CommandKind::ALL.iter().map(|kind| kind.name()).collect();
        FieldError::malformed(
            "filter.actions",
            format_args!("unknown action {name:?}; valid actions are {}", kinds.join(", ")),
        )
    })
}

impl UnresolvedFilter {
    pub(crate) fn read(message: v1::AuditFilter) -> Result<Self, FieldError> {
        let actions = message.actions.iter().map(|name| parse_action(name)).collect::<Result<_, _>>()?;

        let time = |ms: u64| (ms > 0).then(|| UnixMillis::new(ms));
        let filter = Filter {
            since: time(message.since_ms),
            before: time(message.before_ms),
            actions,
            principal: non_empty(message.principal),
            token: non_empty(message.token_id).map(|id| wire::parse::id("filter.token_id", &id)).transpose()?,
            outcome: non_empty(message.outcome).map(|text| Outcome::parse(&text)).transpose()?,
            request: non_empty(message.request_id).map(|id| wire::parse::id("filter.request_id", &id)).transpose()?,
            origin: non_empty(message.origin),
            ..Filter::default()
        };

        Ok(Self {
            filter,
            account: AccountTarget::parse_optional("filter.account", message.account)?,
            store: IdOrName::parse_optional("filter.store", message.store)?,
            secret: IdOrName::parse_optional("filter.secret", message.secret)?,
        })
    }

    /// Resolves the names in the filter. Their objects need not exist, because they may have been deleted. That leaks
    /// nothing: entries that the caller may not see stay hidden.
    pub(crate) fn resolve(&self, state: &State, caller: &Caller) -> Result<Filter, ApiError> {
        let account =
            self.account.as_ref().map(|account| resolve::account(state, caller, Some(account))).transpose()?;
        let mut filter = Filter { account, ..self.filter.clone() };
        for searched in self.list_searched_accounts(state, caller)? {
            let searched = searched.as_ref();
            let store = self.store.as_ref().map(|store| Self::resolve_store(state, caller, searched, store));
            filter.stores.extend(store.transpose()?);
            let secret = self.secret.as_ref().map(|secret| self.resolve_secret(state, caller, searched, secret));
            filter.secrets.extend(secret.transpose()?);
        }

        let knows_store = filter.stores.iter().any(|store| store.id().is_some());
        let knows_secret = filter.secrets.iter().any(|secret| secret.id.is_some());
        filter.stores.retain(|store| store.id().is_some() || !knows_store);
        filter.secrets.retain(|secret| secret.id.is_some() || !knows_secret);
        filter.has_unknown_name = (self.store.is_some() && !knows_store) || (self.secret.is_some() && !knows_secret);
        Ok(filter)
    }

    /// The filter's account, or all that the caller sees if only they give the store's name a meaning.
    fn list_searched_accounts(&self, state: &State, caller: &Caller) -> Result<Vec<Option<AccountTarget>>, ApiError> {
        let mut searched = Vec::new();
        if self.account.is_none() && self.store.as_ref().is_some_and(|store| store.id.is_none()) {
            for (id, _) in resolve::visible_accounts(state, caller)? {
                searched.push(Some(AccountTarget { id: Some(id), name: None }));
            }
        }
        if searched.is_empty() {
            searched.push(self.account.clone());
        }
        Ok(searched)
    }

    fn resolve_store(
        state: &State,
        caller: &Caller,
        searched: Option<&AccountTarget>,
        store: &IdOrName<StoreId, StoreName>,
    ) -> Result<StoreSearch, ApiError> {
        if let Some(id) = store.id {
            let account = searched.map(|account| resolve::account(state, caller, Some(account))).transpose()?;
            return Ok(match state.store(id)? {
                Some(record) if caller.sees_store(record.account, id) => {
                    StoreSearch::new(state, account, Some(id), None)?
                }
                _ => StoreSearch::by_id_only(account, id),
            });
        }

        let target = StoreTarget { account: searched.cloned(), store: store.clone() };
        let (account, id) = match resolve::store(state, caller, &target) {
            Ok(found) => (found.account, Some(found.id)),
            Err(error) if error.kind == ErrorKind::NotFound => {
                let deleted = resolve::deleted_store(state, caller, &target).ok();
                (resolve::account(state, caller, searched)?, deleted.map(|(_, id)| id))
            }
            Err(error) => return Err(error),
        };
        Ok(StoreSearch::new(state, Some(account), id, store.name.clone())?)
    }

    fn resolve_secret(
        &self,
        state: &State,
        caller: &Caller,
        searched: Option<&AccountTarget>,
        secret: &IdOrName<SecretId, SecretName>,
    ) -> Result<IdOrName<SecretId, SecretName>, ApiError> {
        if secret.id.is_some() {
            return Ok(IdOrName { id: secret.id, name: None });
        }
        if self.store.is_none() {
            return Err(FieldError::new("filter.store", "is required when filtering by secret").into());
        }

        // Entries from before feature level 10 have only ids, so look for a deleted secret too.
        let target = SecretTarget { account: searched.cloned(), store: self.store.clone(), secret: secret.clone() };
        let id = match resolve::secret(state, caller, &target) {
            Ok(found) => Some(found.id),
            Err(error) if error.kind == ErrorKind::NotFound => {
                resolve::deleted_anywhere(state, caller, &target).ok().map(|(_, id)| id)
            }
            Err(error) => return Err(error),
        };
        Ok(IdOrName { id, name: secret.name.clone() })
    }
}

/// Whether `name` in a filter refers to this principal.
fn is_called(principal: &AuditPrincipal, name: &str) -> bool {
    match principal {
        AuditPrincipal::Operator { name: own, .. } => {
            own.is_called(name) || own.as_str().to_lowercase() == name.to_lowercase()
        }
        AuditPrincipal::Node { node } => name.strip_prefix("node:").is_some_and(|id| id == node.to_string()),
        AuditPrincipal::System => name == "system",
        AuditPrincipal::Unknown => name == "unknown",
        AuditPrincipal::RecoveryKey => name == "recovery-key",
    }
}

/// Converts the principal in a note's row to the principal type that audit entries use.
pub(crate) fn row_principal(row: &CallRow) -> AuditPrincipal {
    match &row.principal {
        NotedPrincipal::Operator { token, name } => AuditPrincipal::Operator { token: *token, name: name.clone() },
        NotedPrincipal::Node { node } => AuditPrincipal::Node { node: *node },
    }
}

fn holds_token(principal: &AuditPrincipal, wanted: TokenId) -> bool {
    matches!(principal, AuditPrincipal::Operator { token, .. } if *token == wanted)
}

fn matches_if_set<T: PartialEq>(wanted: Option<T>, actual: Option<T>) -> bool {
    wanted.is_none() || wanted == actual
}

fn any_if_set<T>(wanted: &[T], matches: impl Fn(&T) -> bool) -> bool {
    wanted.is_empty() || wanted.iter().any(matches)
}

impl Filter {
    /// Whether the filter matches every entry in its time range.
    pub(crate) fn is_whole(&self) -> bool {
        self.actions.is_empty()
            && self.principal.is_none()
            && self.token.is_none()
            && self.account.is_none()
            && self.stores.is_empty()
            && self.secrets.is_empty()
            && self.outcome.is_none()
            && self.request.is_none()
            && self.origin.is_none()
    }

    /// An entry that matches has a mark from each list that is not empty.
    pub(crate) fn list_wanted_marks(&self) -> [Vec<AuditMark<'_>>; 5] {
        let secrets = self.secrets.iter().flat_map(|secret| {
            [secret.id.map(AuditMark::Secret), secret.name.as_ref().map(|name| AuditMark::SecretName(name.as_str()))]
        });
        [
            self.actions.iter().copied().map(AuditMark::Action).collect(),
            self.token.map(AuditMark::Token).into_iter().collect(),
            self.stores.iter().flat_map(StoreSearch::list_marks).collect(),
            secrets.flatten().collect(),
            self.outcome.map(Outcome::list_marks).unwrap_or_default(),
        ]
    }

    /// Returns the entry if it matches and is visible. A note keeps only its matching, visible rows.
    pub(crate) fn pick(&self, visibility: &Visibility, entry: AuditEntry) -> Option<AuditEntry> {
        types::debug_invariant!(
            self.has_wanted_marks(&entry) || self.pick_with_row_indexes(visibility, entry.clone()).is_none(),
            "a search could skip an entry that it must find"
        );
        self.pick_with_row_indexes(visibility, entry).map(|(entry, _)| entry)
    }

    /// Like [`Filter::pick`], but also returns each remaining row's index in the stored note.
    pub(crate) fn pick_with_row_indexes(
        &self,
        visibility: &Visibility,
        mut entry: AuditEntry,
    ) -> Option<(AuditEntry, Vec<usize>)> {
        if !self.matches_action(&entry) {
            return None;
        }

        if let AuditOutcome::Noted { notes, .. } = &mut entry.outcome {
            let whole = self.is_whole_but_actions() && visibility.is_whole();
            let rows = std::mem::take(&mut notes.rows).into_iter().enumerate();
            let picked = rows.filter(|(_, row)| {
                visibility.covers(&narrowest_scope(row.account, row.store)) && self.matches_row(row)
            });
            let (indexes, rows): (Vec<_>, Vec<_>) = picked.unzip();
            notes.rows = rows;
            return (whole || !indexes.is_empty()).then_some((entry, indexes));
        }

        // Match the action again, so that the result does not reveal a hidden change.
        let entry = visibility.redact(entry)?;
        (self.matches_action(&entry) && self.matches(&entry)).then_some((entry, Vec::new()))
    }

    fn has_wanted_marks(&self, entry: &AuditEntry) -> bool {
        let marks = entry.list_marks();
        self.list_wanted_marks().iter().all(|wanted| any_if_set(wanted, |mark| marks.contains(mark)))
    }

    fn matches_action(&self, entry: &AuditEntry) -> bool {
        self.actions.is_empty() || self.actions.iter().any(|action| entry.matches_action(*action))
    }

    fn is_whole_but_actions(&self) -> bool {
        let outcome = self.outcome.filter(|outcome| *outcome != Outcome::Noted);
        Self { actions: Vec::new(), outcome, ..self.clone() }.is_whole()
    }

    fn matches(&self, entry: &AuditEntry) -> bool {
        let target = &entry.target;
        let detail = entry.detail.as_ref();
        let rejected = match &entry.outcome {
            AuditOutcome::Rejected(rejection) => Some(rejection.kind),
            AuditOutcome::Done { .. } | AuditOutcome::Noted { .. } => None,
        };

        let token = |wanted: TokenId| {
            holds_token(&entry.principal, wanted)
                || target.token == Some(wanted)
                || detail.is_some_and(|detail| detail.replaced == Some(wanted))
        };
        // A role for the whole cluster concerns each store, although it is about no account.
        let is_in_account = !self.stores.is_empty()
            || matches_if_set(self.account, entry_account(entry))
            || scopes_in(entry).any(|scope| scope.account() == self.account);

        self.principal.as_ref().is_none_or(|name| is_called(&entry.principal, name))
            && self.token.is_none_or(token)
            && is_in_account
            && any_if_set(&self.stores, |store| store.matches(entry))
            && any_if_set(&self.secrets, |secret| self.matches_secret(secret, entry))
            && self.outcome.is_none_or(|outcome| outcome.matches(rejected))
            && self.request.is_none_or(|id| entry.request == Some(id) || entry.origin.request == id.to_string())
            && self.matches_origin(&entry.origin.peer, &entry.origin.request)
    }

    fn matches_secret(&self, wanted: &IdOrName<SecretId, SecretName>, entry: &AuditEntry) -> bool {
        let has_id = |id: SecretId| {
            entry.target.secrets.contains(&id)
                || entry.changes().iter().any(|change| change.secret == Some(id))
                || entry.target.duplicated_from == Some(id)
                || entry.copied_from().is_some_and(|sources| sources.secrets.contains(&id))
        };
        let has_name = |name| self.stores.iter().any(|store| store.matches_secret_name(entry, name));
        wanted.id.is_some_and(has_id) || wanted.name.as_ref().is_some_and(has_name)
    }

    fn matches_row(&self, row: &CallRow) -> bool {
        let principal = row_principal(row);
        self.principal.as_ref().is_none_or(|name| is_called(&principal, name))
            && self.token.is_none_or(|token| holds_token(&principal, token))
            && matches_if_set(self.account, row.account)
            && any_if_set(&self.stores, |store| row.store.is_some() && store.id() == row.store)
            && self.secrets.is_empty()
            && self.outcome.is_none_or(|outcome| outcome == Outcome::Noted || outcome.matches(row.rejected))
            && self.request.is_none_or(|request| row.request == request.to_string())
            && self.matches_origin(&row.peer, &row.request)
    }

    fn matches_origin(&self, peer: &str, label: &str) -> bool {
        self.origin.as_ref().is_none_or(|origin| peer.starts_with(origin.as_str()) || label == origin)
    }
}
