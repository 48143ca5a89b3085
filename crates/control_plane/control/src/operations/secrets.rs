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
mod fields;
pub(crate) mod ingredients;
pub(super) mod plans;
pub(super) mod promotion;
pub(super) mod recovery;
mod store_write;
mod together;
pub(super) mod value_ids;
mod variables;
pub(crate) mod watch;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use state::{
    CommandBody, CommandKind, Feature, Modifier, NewIngredient, NewSecret, NewValue, PointerMove, Principal, Reminder,
    Reply, ReplyBody, Right, SecretEdit, Stage, State,
    limits::{INGREDIENTS_MAX, ITEMS_MAX},
    record::{RolloutPlan, SecretRecord},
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
    edits::{CHANGE, CHANGE_AS_PREVIEWED, EDIT},
    fields::SET_FIELD,
    store_write::WRITE,
    together::SET_VALUES,
    variables::{READ_VARIABLES, SET_VARIABLES},
    watch::WATCH,
};
pub(crate) use super::{
    browse::BROWSE,
    usage::{PREVIEW_CHANGE, USAGE, holders::HOLDERS},
};
use super::{
    lists, outcome, page_token, parse_page,
    search::{Search, UnusedSince},
};
use crate::{
    api::{
        call::{Call, PlannedCommand},
        caller::Caller,
        operation::{KeyUse, Need, Operation},
    },
    core::Core,
    error::{ApiError, broken, wrong_reply},
    keys::{SealingKey, SecretLocation},
    node::recent::identify_history,
    operations::{
        legacy::{self, scopes::scopes_for_level},
        resolve::{self, ResolvedSecret, ResolvedStore, parse_required},
        rollouts::plans::parse_plan,
        show,
        write::{authorize_command, commit, commit_confirmed, rehearse_command},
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

        Ok(NewSecret {
            id,
            name: self.name.clone(),
            scopes: scopes_for_level(state, self.scopes)?,
            comment: self.comment.clone(),
            value,
        })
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

pub(crate) static CREATE: Operation<v1::CreateSecretsRequest, v1::CreateSecretsReply> =
    Operation::change("secrets.create", Need::Of(CommandKind::CreateSecrets.right()), &create)
        .with_keys(|_| KeyUse::SEALS_VALUE);

/// Creates secrets atomically.
async fn create(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateSecretsRequest,
) -> Result<v1::CreateSecretsReply, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    check_count("secrets", message.secrets.len(), "is empty: specify at least one secret")?;
    let items = NewItem::parse_all("secrets", message.secrets)?;
    let names: Vec<SecretName> = items.iter().map(|item| item.name.clone()).collect();
    let reminder = edits::parse_reminder(message.reminder);

    let find = |state: &State, caller: &Caller| find_writable_store(state, caller, &target);
    let plan = |state: &State, writer: Principal, store: &ResolvedStore| {
        let key = SealingKey::for_store(&core, state, store.account, store.id, items.len())?;
        let mut declarations = Declarations::default();
        let items = NewItem::seal_all(&items, &core, state, &key, store.id, writer, &mut declarations)?;

        let account = store.account;
        let store = store.id;
        let new_dek = key.new_dek;
        Ok(declarations.attach_to(if reminder == Reminder::default() {
            CommandBody::CreateSecrets { account, store, items, new_dek }
        } else {
            let reminders = vec![reminder; items.len()];
            CommandBody::CreateWithReminders { account, store, items, new_dek, reminders }
        }))
    };

    let (store, reply) = match commit(&core, &call, find, plan).await {
        Err(error) => return Err(with_subject(&core, &call, &target, &names, error).await),
        result => result?,
    };

    if let Some(secrets) = outcome::recall_secrets(&core, &call, &reply)? {
        return Ok(v1::CreateSecretsReply { secrets, receipt: Some(reply.position.into()) });
    }

    // The state has no `OutcomeRecord` for this request (for example, because the request has no id), so take the ids
    // of the new secrets from the state machine's reply.
    let ReplyBody::SecretsCreated { secrets } = reply.body else { return Err(wrong_reply()) };
    let store = store.map_or(StoreId::from_bytes([0; 16]), |store| store.id);
    let shown = |((id, _), item): ((SecretId, _), &NewItem)| item.show_created(&core, store, id, reply.position);
    let secrets = secrets.into_iter().zip(&items).map(shown).collect::<Result<_, _>>()?;
    Ok(v1::CreateSecretsReply { secrets, receipt: Some(reply.position.into()) })
}

pub(crate) static SET_VALUE: Operation<v1::SetValueRequest, v1::SetValueReply> =
    Operation::change("secrets.set_value", Need::Of(CommandKind::SetValue.right()), &set_value)
        .with_keys(|_| KeyUse::SEALS_VALUE);

/// Sets a secret's value. If the value is unchanged, only the scopes and comment are updated.
async fn set_value(core: Arc<Core>, call: Call, message: v1::SetValueRequest) -> Result<v1::SetValueReply, ApiError> {
    let call = call.with_etags([&message.etag]);
    let write = ValueWrite::parse(message)?;
    let _permit = legacy::secret_edits::acquire_scope_edit_permit(&core, &call, &write.metadata_edits).await?;

    let find = |state: &State, caller: &Caller| write.find_target(&core, state, caller);
    let plan =
        |state: &State, writer: Principal, target: &ValueTarget| write.plan(&core, state, writer, target, &write.value);
    // If the value looks unchanged, compare it again on the newest state. This node might have missed a newer value,
    // which this write must replace. It might also have missed that a mark was removed.
    let needs_newest = |target: &ValueTarget| target.same_as.is_some() || target.is_json_object;
    let (target, reply) = commit_confirmed(&core, &call, find, needs_newest, plan).await?;

    write.build_response(&core, &call, target, &reply)
}

/// A parsed request to set a value. The plaintext is wiped on drop.
struct ValueWrite {
    value: Zeroizing<Vec<u8>>,
    secret: SecretTarget,
    /// Overrides the store's default plan.
    rollout_plan: Option<RolloutPlan>,
    stage: Stage,
    /// The version that must be current, for a check-and-set.
    expect: Option<Version>,
    scopes: Option<SecretScopes>,
    comment: Option<Comment>,
    /// `scopes` and `comment` as a list of edits.
    metadata_edits: Vec<SecretEdit>,
}

/// The secret that a [`ValueWrite`] changes.
struct ValueTarget {
    secret: ResolvedSecret,
    /// The version that already has the new value, if any.
    same_as: Option<Version>,
    is_json_object: bool,
    /// The ingredients of the old value that the new one still contains.
    kept: Vec<NewIngredient>,
}

impl ValueWrite {
    fn parse(message: v1::SetValueRequest) -> Result<Self, ApiError> {
        let value = Zeroizing::new(message.value);
        parse::new_value("value", &value, message.allow_empty)?;
        let secret: SecretTarget = parse_required("secret", message.secret)?;

        let rollout_plan = message.plan.map(parse_plan).transpose()?;
        let stage = parse_stage(message.stage, rollout_plan.as_ref())?;
        let expect = message.expect_version.map(Version::new);

        let scopes = message.scopes.map(|list| parse::scopes("scopes", &list.scopes)).transpose()?;
        let comment: Option<Comment> = message.comment.map(|text| parse::name("comment", text)).transpose()?;
        let metadata_edits = SecretEdit::from_fields(scopes, comment.as_ref());

        Ok(Self { value, secret, rollout_plan, stage, expect, scopes, comment, metadata_edits })
    }

    /// Resolves the secret, authorizes the caller, and checks whether the value is unchanged.
    fn find_target(&self, core: &Core, state: &State, caller: &Caller) -> Result<ValueTarget, ApiError> {
        let secret = find_writable_secret(state, caller, &self.secret)?;

        // During a rollout, only `apply` checks the expected version.
        let is_staged = state.staged(secret.id)?.is_some();
        let is_expected = is_staged || self.expect.is_none_or(|expect| expect == secret.record.current);

        let comparer = Comparer::new(core, state, caller);
        let same_as = if self.stage == Stage::Current && is_expected {
            comparer.find_same_version(secret.id, &secret.record, &self.value)
        } else {
            None
        };
        let kept = comparer.find_kept_ingredients(secret.id, &secret.record, &self.value, same_as);
        Ok(ValueTarget { is_json_object: state.is_json_object(secret.store.id, secret.id), secret, same_as, kept })
    }

    /// Seals `plaintext` and builds the command.
    fn plan(
        &self,
        core: &Core,
        state: &State,
        writer: Principal,
        target: &ValueTarget,
        plaintext: &[u8],
    ) -> Result<PlannedCommand, ApiError> {
        let found = &target.secret;
        let same_as = target.same_as;

        // An unchanged value needs only a metadata edit, with two exceptions:
        // - During a rollout, some edges serve another value, so the write must stop the rollout.
        // - If outcomes are stored for retries, `apply` must compare the versions itself. A metadata edit could
        //   otherwise store the version of a concurrent write as its outcome.
        let stores_outcomes = state.supports(Feature::RequestOutcomes)?;
        if same_as == Some(found.record.current) && state.staged(found.id)?.is_none() && !stores_outcomes {
            return Ok(edits::make_command(state, found, &self.metadata_edits)?.into());
        }

        let account = found.store.account;
        let store = found.store.id;
        let secret = found.id;
        let Self { expect, stage, .. } = *self;
        let comment = self.comment.clone();
        let scopes = self.scopes.map(|scopes| scopes_for_level(state, scopes)).transpose()?;

        // Seal the value under the account's data key.
        let key = SealingKey::for_store(core, state, account, store, 1)?;
        let value_id = value_ids::generate(core, state, secret, writer);
        let location = SecretLocation { store, secret, name: &found.record.name };
        let mut declarations = Declarations::default();
        declarations.check_value(state, location, plaintext)?;
        declarations.declare_ingredients(state, secret, &target.kept)?;
        let value = key.seal(core, location, value_id, plaintext)?;

        // An empty plan means "skip the rollout". Drop it at feature levels without rollouts, where every value becomes
        // current immediately anyway.
        let has_rollouts = state.supports(Feature::Rollouts)?;
        let rollout_plan = self.rollout_plan.as_ref().filter(|plan| has_rollouts || !plan.stages.is_empty());

        // Only the multi-value commands can carry a plan or `same_as`.
        let new_dek = key.new_dek;
        let body = if same_as.is_some() || rollout_plan.is_some() {
            let new = NewValue { secret, value, same_as, expect, scopes, comment };
            together::make_command(&found.store, vec![new], Vec::new(), new_dek, rollout_plan)
        } else {
            CommandBody::SetValue { account, store, secret, value, expect, stage, scopes, comment, new_dek }
        };
        Ok(declarations.attach_to(body))
    }

    fn build_response(
        &self,
        core: &Core,
        call: &Call,
        target: Option<ValueTarget>,
        reply: &Reply,
    ) -> Result<v1::SetValueReply, ApiError> {
        let same_as = target.as_ref().and_then(|target| target.same_as);
        let found = target.map(|target| (target.secret.store.id, target.secret.id));

        let rollout = if let ReplyBody::RolloutStarted { rollout, .. } = reply.body { Some(rollout) } else { None };
        let written = match &reply.body {
            ReplyBody::ValueSet { version } => Some(*version),
            ReplyBody::ValuesSet { values, .. } | ReplyBody::RolloutStarted { values, .. } => {
                Some(values.first().ok_or_else(|| broken("the reply to a write has no version"))?.1)
            }
            // The secret already had this value, so there is no new version.
            ReplyBody::SecretEdited => None,
            _ => return Err(wrong_reply()),
        };

        // A candidate, or a value that is being rolled out, is not current yet.
        let current = if self.stage == Stage::Current && rollout.is_none() { written.or(same_as) } else { None };
        let secret = outcome::show_secret(core, call, reply, found, current)?;
        let version =
            written.map(Version::get).or(secret.as_ref().map(|secret| secret.current_version)).unwrap_or_default();
        Ok(v1::SetValueReply {
            secret,
            version,
            receipt: Some(reply.position.into()),
            rollout: rollout.map(Into::into),
        })
    }
}

/// Parses a request's stage, and checks that it is consistent with the request's rollout plan.
fn parse_stage(number: i32, plan: Option<&RolloutPlan>) -> Result<Stage, FieldError> {
    let has_stages = plan.is_some_and(|plan| !plan.stages.is_empty());
    match v1::Stage::try_from(number) {
        Ok(v1::Stage::Unspecified | v1::Stage::Current) if !has_stages => Ok(Stage::Current),
        Ok(v1::Stage::Planned) if has_stages => Ok(Stage::Current),
        Ok(v1::Stage::Candidate) if plan.is_none() => Ok(Stage::Candidate),
        Ok(_) => Err(FieldError::new(
            "stage",
            "does not match the plan: STAGE_PLANNED and a plan with stages must be used together",
        )),
        Err(_) => Err(FieldError::malformed("stage", format_args!("unknown stage number {number}"))),
    }
}

pub(crate) static LIST: Operation<v1::ListSecretsRequest, v1::ListSecretsReply> =
    Operation::read("secrets.list", Need::Of(Right::ReadMetadata), &list);
pub(crate) static LIST_NUMBERED: Operation<lists::SecretsQuery, lists::CountedPage<v1::Secret>> =
    LIST.variant(&lists::secrets);

/// Lists the secrets of a store, sorted by name.
async fn list(core: Arc<Core>, call: Call, message: v1::ListSecretsRequest) -> Result<v1::ListSecretsReply, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    let (after, size) = parse_page(message.page)?;
    let v1::SecretFilter { search, unused_for_ms } = message.filter.clone().unwrap_or_default();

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
            filter: message.filter,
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

pub(crate) static DELETE: Operation<v1::DeleteSecretsRequest, v1::DeleteSecretsReply> =
    Operation::change("secrets.delete", Need::Of(CommandKind::DeleteSecrets.right()), &delete);

/// Deletes secrets atomically.
async fn delete(
    core: Arc<Core>,
    call: Call,
    message: v1::DeleteSecretsRequest,
) -> Result<v1::DeleteSecretsReply, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    check_count("secrets", message.secrets.len(), "is empty: specify the secrets to delete")?;
    let secrets = parse_secret_refs(message.secrets)?;
    if !message.etags.is_empty() && message.etags.len() != secrets.len() {
        return Err(FieldError::new("etags", "must have one entry for each of `secrets`").into());
    }
    let call = call.with_etags(&message.etags);

    let find = |state: &State, caller: &Caller| {
        let store = find_writable_store(state, caller, &target)?;
        let secrets: Vec<_> =
            secrets.iter().map(|secret| resolve::id_in_store(state, &store, secret)).collect::<Result<_, _>>()?;
        let is_bound = !message.force && secrets.iter().any(|secret| state.is_bound(*secret));
        let drain_end = if is_bound { state.find_drain_end(&secrets)? } else { None };

        let body =
            CommandBody::DeleteSecrets { account: store.account, store: store.id, secrets, force: message.force };
        authorize_command(&core, state, caller, &body)?;
        if let Some(end) = drain_end {
            // Reject it before it is proposed. `apply` would store its rejection, and replay that to the retry.
            let wait = end.since(core.now()) + DRAIN_MARGIN;
            rehearse_command(&core, state, caller, &body).map_err(|error| error.with_retry_after(wait))?;
        }
        Ok(Deletion { body, is_bound })
    };

    // A stale node may have missed the deployment that replaced the last version with a binding.
    let plan = |_: &State, _: Principal, deletion: &Deletion| Ok(deletion.body.clone());
    let (_, reply) = commit_confirmed(&core, &call, find, |deletion| deletion.is_bound, plan).await?;
    Ok(v1::DeleteSecretsReply { receipt: Some(reply.position.into()) })
}

/// Added to the wait for a replaced Worker version, because the retry may reach a node whose clock is behind.
const DRAIN_MARGIN: Duration = Duration::from_secs(1);

struct Deletion {
    body: CommandBody,
    /// Whether bindings may prevent the deletion.
    is_bound: bool,
}

pub(crate) static DELETE_AS_PREVIEWED: Operation<v1::DeleteAsPreviewedRequest, v1::DeleteSecretsReply> =
    Operation::change(
        "secrets.delete_as_previewed",
        Need::Of(CommandKind::DeleteSecrets.right()),
        &delete_as_previewed,
    );

async fn delete_as_previewed(
    core: Arc<Core>,
    call: Call,
    message: v1::DeleteAsPreviewedRequest,
) -> Result<v1::DeleteSecretsReply, ApiError> {
    let forced = v1::DeleteSecretsRequest {
        store: message.store,
        secrets: message.secrets,
        etags: message.etags,
        force: true,
        ..Default::default()
    };
    delete(core, call.with_modifier(Modifier::ExpectLostAccess(message.tag)), forced).await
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
    let candidate = names_candidate.then(|| Version::new(message.version));
    let plan = |state: &State, _: Principal, secret: &ResolvedSecret| plan_move(state, secret, to, candidate);
    let needs_newest: fn(&ResolvedSecret) -> bool = if names_candidate { |_| true } else { |_| false };

    let (secret, reply) = commit_confirmed(&core, &call, find, needs_newest, plan).await?;
    let ReplyBody::PointersMoved { current, .. } = reply.body else { return Err(wrong_reply()) };

    let secret =
        outcome::show_secret(&core, &call, &reply, secret.map(|secret| (secret.store.id, secret.id)), Some(current))?;
    Ok(v1::MovePointerReply { secret, receipt: Some(reply.position.into()) })
}

/// `candidate` is the version that the caller means to promote or drop.
fn plan_move(
    state: &State,
    secret: &ResolvedSecret,
    mut to: PointerMove,
    candidate: Option<Version>,
) -> Result<PlannedCommand, ApiError> {
    let mut modifiers = Vec::new();
    match candidate {
        Some(expected) if state.supports(Feature::Etags)? => modifiers.push(Modifier::ExpectCandidate(expected)),
        Some(expected) => to = legacy::checks::pin_candidate(&secret.record, to, expected)?,
        None => {}
    }

    let ResolvedStore { account, id: store, .. } = secret.store;
    let body = CommandBody::MovePointer { account, store, secret: secret.id, to, expect: None };
    Ok(PlannedCommand { body, modifiers })
}
