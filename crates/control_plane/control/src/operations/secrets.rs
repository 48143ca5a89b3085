//! Secrets: create, change, show and delete them.
//!
//! A value is sealed while its command is planned, before anything is proposed. Its plaintext is wiped when the
//! operation ends.

pub(super) mod changes;
pub(super) mod comparison;
mod copies;
mod declarations;
pub(crate) mod deleted;
pub(crate) mod edits;
pub(crate) mod ingredients;
pub(super) mod plans;
pub(super) mod promotion;
pub(super) mod recovery;
pub(super) mod sealing;
mod store_write;
pub(super) mod value_ids;
mod variables;
pub(crate) mod watch;

use std::{collections::BTreeSet, sync::Arc};

use state::{
    CommandBody, CommandKind, Modifier, NewSecret, PointerMove, Principal, ReplyBody, Right, State,
    limits::{INGREDIENTS_MAX, ITEMS_MAX},
    record::SecretRecord,
};
use types::{Comment, Position, SecretId, SecretName, SecretScopes, StoreId, UnixMillis, Version};
use wire::{
    ErrorKind, parse,
    parse::{FieldError, IdOrName, SecretTarget, StoreTarget},
    v1,
};
use zeroize::Zeroizing;

use self::comparison::Comparer;
pub(crate) use self::{
    copies::{COPY_ACROSS, DUPLICATE},
    declarations::Declarations,
    deleted::{DESTROY, LIST_DELETED, UNDELETE},
    edits::CHANGE,
    store_write::WRITE,
    variables::READ_VARIABLES,
    watch::WATCH,
};
pub(crate) use super::{
    browse::BROWSE,
    usage::{PREVIEW_CHANGE, USAGE, holders::HOLDERS},
};
use super::{lists, outcome, page_token, parse_page};
use crate::{
    caches::{recent::identify_history, sorted::Search},
    core::Core,
    error::{ApiError, wrong_reply},
    keys::{SealingKey, SecretLocation},
    operations::{
        operation::{Need, Operation},
        show,
        unused::UnusedSince,
        write::commit_confirmed,
    },
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
        resolve::{self, ResolvedSecret, ResolvedStore, parse_required},
    },
};

/// A secret to create. Its value is wiped when this is dropped.
pub(super) struct NewItem {
    name: SecretName,
    scopes: SecretScopes,
    comment: Comment,
    value: Zeroizing<Vec<u8>>,
    is_json_object: bool,
    /// The requested number of the first version, or 0.
    version: u32,
    built_from: Vec<SecretName>,
}

impl NewItem {
    /// Parses the list in the request's `field`.
    pub(super) fn parse_all(field: &str, messages: Vec<v1::NewSecret>) -> Result<Vec<Self>, FieldError> {
        let parse = |(index, mut message): (usize, v1::NewSecret)| {
            let locate = |error: FieldError| error.under(format_args!("{field}[{index}]"));
            let is_json_object = message.json_object;
            let version = message.version;
            let built_from = parse_built_from(std::mem::take(&mut message.built_from)).map_err(locate)?;
            let (parsed, value) = parse::new_secret(message).map_err(locate)?;
            Ok(Self {
                name: parsed.name,
                scopes: parsed.scopes,
                comment: parsed.comment,
                value: Zeroizing::new(value),
                is_json_object,
                version,
                built_from,
            })
        };
        messages.into_iter().enumerate().map(parse).collect()
    }

    /// Gives each secret an id, and seals its value.
    pub(super) fn seal_all(
        items: &[Self],
        core: &Core,
        state: &State,
        key: &SealingKey,
        store: StoreId,
        writer: Principal,
        declarations: &mut Declarations,
    ) -> Result<Vec<NewSecret>, ApiError> {
        let created = items.iter().map(|item| item.seal(core, state, key, store, writer, declarations));
        let created = created.collect::<Result<Vec<_>, _>>()?;
        for (item, new) in items.iter().zip(&created) {
            declarations.declare_built_from(state, store, &created, new.id, &item.built_from)?;
        }
        Ok(created)
    }

    fn seal(
        &self,
        core: &Core,
        state: &State,
        key: &SealingKey,
        store: StoreId,
        writer: Principal,
        declarations: &mut Declarations,
    ) -> Result<NewSecret, ApiError> {
        let id = SecretId::from_bytes(core.entropy.id());
        let value_id = value_ids::generate(core, state, id, writer);
        let location = SecretLocation { store, secret: id, name: &self.name };
        let value = key.seal(core, location, value_id, &self.value)?;

        if self.is_json_object {
            declarations.declare_json_object(location, &self.value)?;
        }
        declarations.request_version(id, self.version);

        Ok(NewSecret { id, name: self.name.clone(), scopes: self.scopes, comment: self.comment.clone(), value })
    }

    pub(super) fn show_created(
        &self,
        core: &Core,
        store: StoreId,
        id: SecretId,
        written: Position,
    ) -> Result<v1::Secret, ApiError> {
        let version = Version::new(self.version.max(1).into());
        let requested =
            show::RequestedSecret { id, name: &self.name, scopes: self.scopes, comment: &self.comment, version };
        show::created(core, store, &requested, written)
    }
}

fn parse_built_from(names: Vec<String>) -> Result<Vec<SecretName>, FieldError> {
    if names.len() > INGREDIENTS_MAX {
        return Err(FieldError::too_large("built_from", format_args!("has more than {INGREDIENTS_MAX} entries")));
    }
    names.into_iter().map(|name| parse::name("built_from", name)).collect()
}

/// Finds the store, if the caller may change secrets in it.
fn find_writable_store(state: &State, caller: &Caller, target: &StoreTarget) -> Result<ResolvedStore, ApiError> {
    let store = resolve::store(state, caller, target)?;
    caller.require(store.reach())?;
    Ok(store)
}

/// Finds the secret, if the caller may change it.
pub(super) fn find_writable_secret(
    state: &State,
    caller: &Caller,
    target: &SecretTarget,
) -> Result<ResolvedSecret, ApiError> {
    let secret = resolve::secret(state, caller, target)?;
    caller.require(secret.store.reach())?;
    Ok(secret)
}

/// Rejects an empty list, and one that is too long for a command, before any work is done for it.
pub(crate) fn check_count(field: &str, items: usize, when_empty: &str) -> Result<(), FieldError> {
    match items {
        0 => Err(FieldError::new(field, when_empty)),
        1..=ITEMS_MAX => Ok(()),
        items => {
            Err(FieldError::too_large(field, format_args!("has {items} entries; the limit per request is {ITEMS_MAX}")))
        }
    }
}

/// Adds a machine-readable subject to the error: the name that is taken, or the account's secret quota.
async fn with_subject(
    core: &Core,
    call: &Call,
    target: &StoreTarget,
    names: &[SecretName],
    error: ApiError,
) -> ApiError {
    if !error.subject.is_empty() || !matches!(error.kind, ErrorKind::AlreadyExists | ErrorKind::QuotaExceeded) {
        return error;
    }

    let kind = error.kind;
    match core.find(call, |state, caller| find_subject(state, caller, target, names, kind)).await {
        Ok(Some(subject)) => error.with_subject(subject),
        _ => error,
    }
}

fn find_subject(
    state: &State,
    caller: &Caller,
    target: &StoreTarget,
    names: &[SecretName],
    kind: ErrorKind,
) -> Result<Option<String>, ApiError> {
    let store = resolve::store(state, caller, target)?;
    if kind == ErrorKind::QuotaExceeded {
        return Ok(Some(state.quota(store.account)?.secrets.to_string()));
    }

    let mut seen = BTreeSet::new();
    for name in names {
        if !seen.insert(name) || state.secret_by_name(store.id, name)?.is_some() {
            return Ok(Some(name.to_string()));
        }
    }
    Ok(None)
}

pub(crate) static LIST: Operation<v1::ListSecretsRequest, v1::ListSecretsReply> =
    Operation::read("secrets.list", Need::Of(Right::ReadMetadata), &list);
pub(crate) static LIST_NUMBERED: Operation<lists::SecretsQuery, lists::CountedPage<v1::Secret>> =
    LIST.variant(&lists::secrets);

/// Lists the secrets of a store, sorted by name.
async fn list(core: Arc<Core>, call: Call, message: v1::ListSecretsRequest) -> Result<v1::ListSecretsReply, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    let (after, size) = parse_page(message.page)?;
    let v1::SecretFilter { search, unused_for_ms } = message.filter.unwrap_or_default();

    let (state, store) =
        core.read(&call, |state, caller| Ok((state.clone(), resolve::store(state, caller, &target)?.id))).await?;
    let search = Search::new(&search);
    let unused = unused_for_ms.map(|ms| UnusedSince::new(&core, &state, ms)).transpose()?;
    core.refresh_receipts(state.position()).await;

    // A filter may have to scan the whole store to fill one page.
    let reads_one_page = search.matches_all() && unused.is_none();
    let list = move || {
        let keep = |id, record: &SecretRecord| {
            Ok(search.matches(record)
                && unused.as_ref().map_or(Ok(true), |unused| unused.matches(&state, id, record))?)
        };
        let found = state.secrets_where(store, after.as_ref(), size, keep)?;
        Ok(v1::ListSecretsReply {
            secrets: lists::show_secrets(&core, &state, &found.items)?,
            next_page: page_token(found.next),
            readers_since_ms: state.readers_since()?.map_or(0, UnixMillis::get),
            history: identify_history(state.chain_hash()),
            position: Some(state.position().into()),
            unknown_use: unused.as_ref().and_then(UnusedSince::describe_unknown),
        })
    };
    if reads_one_page { list() } else { lists::run_scan(list).await }
}

pub(crate) static SHOW: Operation<v1::ShowSecretRequest, v1::Secret> =
    Operation::read("secrets.show", Need::Of(Right::ReadMetadata), &show);

/// Returns a secret's metadata, without its value.
async fn show(core: Arc<Core>, call: Call, message: v1::ShowSecretRequest) -> Result<v1::Secret, ApiError> {
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let secret = resolve::secret(state, caller, &target)?;
    core.refresh_receipts(core.recent.changed_at(secret.id)).await;
    show::secret_now(&core, state, secret.id, &secret.record)
}

pub(crate) static VERSIONS: Operation<v1::ListVersionsRequest, v1::ListVersionsReply> =
    Operation::read("secrets.versions", Need::Of(Right::ReadMetadata), &versions);

async fn versions(
    core: Arc<Core>,
    call: Call,
    message: v1::ListVersionsRequest,
) -> Result<v1::ListVersionsReply, ApiError> {
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let secret = resolve::secret(state, caller, &target)?;
    Ok(v1::ListVersionsReply { versions: show::versions(state, secret.id, &secret.record)? })
}

pub(crate) static READERS: Operation<v1::ListReadersRequest, v1::ListReadersReply> =
    Operation::read("secrets.readers", Need::Of(Right::ReadMetadata), &readers);

/// Lists the secret's recent readers.
async fn readers(
    core: Arc<Core>,
    call: Call,
    message: v1::ListReadersRequest,
) -> Result<v1::ListReadersReply, ApiError> {
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let (caller, state) = &core.identify_on_newest(&call).await?;
    let secret = resolve::secret(state, caller, &target)?;

    let readers = state.readers(secret.store.id, secret.id)?;
    let incomplete = readers.len() >= state::limits::READERS_MAX;
    let readers = readers.iter().map(|reader| show::reader(state, reader)).collect::<Result<_, _>>()?;
    Ok(v1::ListReadersReply { readers, incomplete, since_ms: state.readers_since()?.map_or(0, UnixMillis::get) })
}

/// Parses a list of secrets, each named by its id or name.
pub(super) fn parse_secret_refs(secrets: Vec<String>) -> Result<Vec<IdOrName<SecretId, SecretName>>, FieldError> {
    secrets.into_iter().enumerate().map(|(index, text)| IdOrName::parse(&format!("secrets[{index}]"), text)).collect()
}

pub(crate) static MOVE_POINTER: Operation<v1::MovePointerRequest, v1::MovePointerReply> =
    Operation::change("secrets.move_pointer", Need::Of(CommandKind::MovePointer.right()), &move_pointer);

/// Changes which version is current (rollback, promote, revert), or drops the candidate.
async fn move_pointer(
    core: Arc<Core>,
    call: Call,
    message: v1::MovePointerRequest,
) -> Result<v1::MovePointerReply, ApiError> {
    let call = call.with_etags([&message.etag]);
    let target: SecretTarget = parse_required("secret", message.secret)?;
    let to = match v1::PointerMove::try_from(message.r#move) {
        Ok(v1::PointerMove::Rollback) => PointerMove::Rollback { to: Version::new(message.version) },
        Ok(v1::PointerMove::Promote) => PointerMove::Promote,
        Ok(v1::PointerMove::Revert) => PointerMove::Revert,
        Ok(v1::PointerMove::DropCandidate) => PointerMove::DropCandidate,
        Ok(v1::PointerMove::Unspecified) => return Err(FieldError::missing("move").into()),
        Err(_) => {
            return Err(FieldError::malformed("move", format_args!("unknown move number {}", message.r#move)).into());
        }
    };

    let find = |state: &State, caller: &Caller| find_writable_secret(state, caller, &target);
    super::rotators::unlock::unlock_before_move(&core, &call, find, to).await?;

    let names_candidate = message.version > 0 && matches!(to, PointerMove::Promote | PointerMove::DropCandidate);
    let plan = |_: &State, _: Principal, secret: &ResolvedSecret| {
        let ResolvedStore { account, id: store, .. } = secret.store;
        let body = CommandBody::MovePointer { account, store, secret: secret.id, to, expect: None };
        let expected = names_candidate.then(|| Modifier::ExpectCandidate(Version::new(message.version)));
        Ok(PlannedCommand { body, modifiers: Vec::from_iter(expected) })
    };
    let needs_newest: fn(&ResolvedSecret) -> bool = if names_candidate { |_| true } else { |_| false };

    let (secret, reply) = commit_confirmed(&core, &call, find, needs_newest, plan).await?;
    let ReplyBody::PointersMoved { current, .. } = reply.body else { return Err(wrong_reply()) };

    let secret =
        outcome::show_secret(&core, &call, &reply, secret.map(|secret| (secret.store.id, secret.id)), Some(current))?;
    Ok(v1::MovePointerReply { secret, receipt: Some(reply.position.into()), ..Default::default() })
}
