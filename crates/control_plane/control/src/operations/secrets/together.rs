//! Changes secrets that belong together, such as a certificate and its key, with one command.
//!
//! Every value is sealed and included in the command, even if it equals the stored version. `apply` skips such a value
//! only if that version is still current. If unchanged values were omitted, a concurrent write could leave half of the
//! secrets with another writer's values.

use std::sync::Arc;

use state::{
    CommandBody, CommandKind, Feature, Modifier, NewDek, NewIngredient, NewSecret, NewValue, Principal, ReplyBody,
    Stage, State,
    record::{RolloutPlan, SecretRecord, VersionRef},
};
use types::{Comment, SecretId, SecretName, SecretScopes, StoreId, Version};
use wire::{
    ErrorKind, parse,
    parse::{FieldError, IdOrName, StoreTarget},
    v1,
};
use zeroize::Zeroizing;

use super::{
    Comparer, Declarations, NewItem, check_count, find_writable_store, ingredients, parse_built_from, value_ids,
};
use crate::{
    api::{
        call::Call,
        caller::Caller,
        operation::{KeyUse, Need, Operation},
    },
    core::Core,
    error::{ApiError, wrong_reply},
    keys::{SealingKey, SecretLocation},
    operations::{
        outcome,
        resolve::{self, ResolvedStore, parse_required},
        rollouts::plans::parse_plan,
        show,
        write::commit_confirmed,
    },
};

/// A new value from the request. The plaintext is wiped on drop.
#[derive(Clone)]
pub(super) struct RequestedValue {
    pub(super) secret: IdOrName<SecretId, SecretName>,
    pub(super) value: Zeroizing<Vec<u8>>,
    pub(super) stage: Stage,
    pub(super) expect: Option<Version>,
    pub(super) scopes: Option<SecretScopes>,
    pub(super) comment: Option<Comment>,
    /// The requested number of the new version, or 0.
    pub(super) version: u32,
    pub(super) built_from: Vec<SecretName>,
}

/// The secret that a [`RequestedValue`] is for.
pub(super) struct FoundSecret {
    pub(super) id: SecretId,
    pub(super) name: SecretName,
    /// The version that already has the new value, if any.
    pub(super) same_as: Option<Version>,
    pub(super) is_json_object: bool,
    /// The ingredients of the old value that the new one may contain.
    pub(super) kept: Vec<NewIngredient>,
    /// All ingredients of the old value, unless the request names those of the new one.
    pub(super) former: Vec<SecretId>,
}

impl FoundSecret {
    pub(super) fn compare(
        state: &State,
        comparer: &Comparer<'_>,
        id: SecretId,
        record: SecretRecord,
        new: &RequestedValue,
    ) -> Self {
        let needs_version = new.stage == Stage::Candidate || u64::from(new.version) > record.newest.get();
        let same_as = if needs_version { None } else { comparer.find_same_version(id, &record, &new.value) };

        let mut kept = Vec::new();
        let mut former = Vec::new();
        if new.built_from.is_empty() {
            former.extend(ingredients::list_present(state, id, &record).iter().map(|part| part.secret));
        }
        if !former.is_empty() {
            kept = comparer.find_kept_ingredients(id, &record, &new.value, same_as);
        }
        Self { id, is_json_object: state.is_json_object(record.store, id), name: record.name, same_as, kept, former }
    }

    /// A change of one field compares nothing, and the other fields still contain what they did.
    pub(super) fn for_field(state: &State, id: SecretId, record: SecretRecord) -> Self {
        let keep = |VersionRef { store, secret, version }| NewIngredient { store, secret, version: Some(version) };
        let kept = ingredients::list_present(state, id, &record).into_iter().map(keep).collect();
        Self { id, name: record.name, same_as: None, is_json_object: true, kept, former: Vec::new() }
    }
}

impl RequestedValue {
    fn seal(
        &self,
        core: &Core,
        state: &State,
        key: &SealingKey,
        store: StoreId,
        found: &FoundSecret,
        writer: Principal,
    ) -> Result<NewValue, ApiError> {
        let location = SecretLocation { store, secret: found.id, name: &found.name };
        let value_id = value_ids::generate(core, state, found.id, writer);

        Ok(NewValue {
            secret: found.id,
            value: key.seal(core, location, value_id, &self.value)?,
            same_as: found.same_as,
            expect: self.expect,
            scopes: self.scopes,
            comment: self.comment.clone(),
        })
    }
}

pub(crate) static SET_VALUES: Operation<v1::SetValuesRequest, v1::SetValuesReply> =
    Operation::change("secrets.set_values", Need::Of(CommandKind::SetValues.right()), &set_values)
        .with_keys(|_| KeyUse::SEALS_VALUE);

/// Updates and creates secrets atomically.
pub(super) async fn set_values(
    core: Arc<Core>,
    mut call: Call,
    message: v1::SetValuesRequest,
) -> Result<v1::SetValuesReply, ApiError> {
    let target: StoreTarget = parse_required("store", message.store)?;
    check_count("values", message.values.len() + message.create.len(), "is empty: specify at least one secret")?;
    call = call.with_etags(message.values.iter().map(|new| &new.etag));
    let parse = |(index, new)| parse_value(new).map_err(|error| error.under(format_args!("values[{index}]")));
    let requested = message.values.into_iter().enumerate().map(parse).collect::<Result<Vec<_>, _>>()?;
    let items = NewItem::parse_all("create", message.create)?;
    let own_plan = message.plan.map(parse_plan).transpose()?;

    // Without apps, no store takes precedence over another, so there is nothing to protect.
    if message.protect_shared && core.read(&call, |state, _| Ok(state.supports(Feature::Apps)?)).await? {
        call = call.with_modifier(Modifier::ProtectSharedValues);
    }

    let find = |state: &State, caller: &Caller| {
        let store = find_writable_store(state, caller, &target)?;
        check_level(state)?;

        let comparer = Comparer::new(&core, state, caller);
        let mut found = Vec::with_capacity(requested.len());
        for new in &requested {
            let (id, record) = resolve::secret_in_store(state, &store, &new.secret)?;
            found.push(FoundSecret::compare(state, &comparer, id, record, new));
        }
        Ok((store, found))
    };

    let plan = |state: &State, writer: Principal, (store, found): &(ResolvedStore, Vec<FoundSecret>)| {
        let SealedBatch { values, create, new_dek, declarations } =
            seal_batch(&core, state, writer, store, requested.iter().zip(found), &items)?;
        Ok(declarations.attach_to(make_command(store, values, create, new_dek, own_plan.as_ref())))
    };
    // A stale node may have missed that a mark was removed.
    let needs_newest = |(_, found): &(ResolvedStore, Vec<FoundSecret>)| found.iter().any(|found| found.is_json_object);
    let (found, reply) = commit_confirmed(&core, &call, find, needs_newest, plan).await?;

    let recalled = outcome::recall_secrets(&core, &call, &reply)?;
    let (values, created, rollout) = match reply.body {
        ReplyBody::ValuesSet { values, created, .. } => (values, created, None),
        ReplyBody::RolloutStarted { rollout, values, created, .. } => {
            (values, created, Some(v1::Position::from(rollout)))
        }
        _ => return Err(wrong_reply()),
    };
    if let Some(mut secrets) = recalled {
        let created = secrets.split_off(values.len().min(secrets.len()));
        return Ok(v1::SetValuesReply { secrets, created, receipt: Some(reply.position.into()), rollout });
    }

    let store = match found {
        Some((store, _)) => store.id,
        // This is a retry, and something was deleted since the first attempt. Resolve just the store, so that the
        // remaining secrets can still be returned.
        None => {
            let found = core.find(&call, |state, caller| find_writable_store(state, caller, &target)).await;
            found.map_or(StoreId::from_bytes([0; 16]), |store| store.id)
        }
    };

    let secrets = values.into_iter().map(|(id, version)| match rollout {
        None => show::secret_at_version(&core, store, id, reply.position, version),
        Some(_) => show::secret_after(&core, store, id, reply.position),
    });
    let created =
        created.into_iter().zip(&items).map(|((id, _), item)| item.show_created(&core, store, id, reply.position));
    Ok(v1::SetValuesReply {
        secrets: secrets.collect::<Result<_, _>>()?,
        created: created.collect::<Result<_, _>>()?,
        receipt: Some(reply.position.into()),
        rollout,
    })
}

#[derive(Default)]
pub(super) struct SealedBatch {
    pub(super) values: Vec<NewValue>,
    pub(super) create: Vec<NewSecret>,
    pub(super) new_dek: Option<NewDek>,
    pub(super) declarations: Declarations,
}

pub(super) fn seal_batch<'a>(
    core: &Core,
    state: &State,
    writer: Principal,
    store: &ResolvedStore,
    updates: impl ExactSizeIterator<Item = (&'a RequestedValue, &'a FoundSecret)> + Clone,
    items: &[NewItem],
) -> Result<SealedBatch, ApiError> {
    let key = SealingKey::for_store(core, state, store.account, store.id, updates.len() + items.len())?;
    let mut declarations = Declarations::default();

    let mut values = Vec::with_capacity(updates.len());
    for (new, found) in updates.clone() {
        let location = SecretLocation { store: store.id, secret: found.id, name: &found.name };
        declarations.check_value(state, location, &new.value)?;
        declarations.request_version(found.id, new.version);
        values.push(new.seal(core, state, &key, store.id, found, writer)?);
    }

    let create = NewItem::seal_all(items, core, state, &key, store.id, writer, &mut declarations)?;

    for (new, found) in updates.clone() {
        declarations.declare_built_from(state, store.id, &create, found.id, &new.built_from)?;
        let kept = list_kept_ingredients(store.id, new, found, updates.clone());
        declarations.declare_ingredients(state, found.id, &kept)?;
    }
    Ok(SealedBatch { values, create, new_dek: key.new_dek, declarations })
}

/// Adds the former ingredients that the same batch writes, and that the new value contains. Both values are the caller's
/// own, so this needs no permission.
fn list_kept_ingredients<'a>(
    store: StoreId,
    new: &RequestedValue,
    found: &FoundSecret,
    batch: impl Iterator<Item = (&'a RequestedValue, &'a FoundSecret)>,
) -> Vec<NewIngredient> {
    let mut kept = found.kept.clone();
    if found.former.is_empty() {
        return kept;
    }

    for (part, secret) in batch.filter(|(_, secret)| found.former.contains(&secret.id)) {
        if ingredients::contains(&new.value, &part.value) {
            kept.retain(|older| older.secret != secret.id);
            kept.push(NewIngredient { store, secret: secret.id, version: None });
        }
    }
    kept
}

/// Builds the command that sets several values. Without a rollout plan, `apply` uses the store's default plan.
pub(super) fn make_command(
    store: &ResolvedStore,
    values: Vec<NewValue>,
    create: Vec<NewSecret>,
    new_dek: Option<NewDek>,
    plan: Option<&RolloutPlan>,
) -> CommandBody {
    let account = store.account;
    let store = store.id;
    match plan {
        None => CommandBody::SetValues { account, store, values, create, new_dek },
        Some(plan) => CommandBody::SetValuesByPlan { account, store, values, create, new_dek, plan: plan.clone() },
    }
}

pub(super) fn parse_value(message: v1::NewValue) -> Result<RequestedValue, FieldError> {
    let value = Zeroizing::new(message.value);
    parse::new_value("value", &value, message.allow_empty)?;
    Ok(RequestedValue {
        secret: IdOrName::parse("secret", message.secret)?,
        value,
        stage: Stage::Current,
        expect: message.expect_version.map(Version::new),
        scopes: message.scopes.map(|list| parse::scopes("scopes", &list.scopes)).transpose()?,
        comment: message.comment.map(|text| parse::name("comment", text)).transpose()?,
        version: message.version,
        built_from: parse_built_from(message.built_from)?,
    })
}

/// Rejects the write if the feature level is too low. Older nodes may then be running, and they halt on an unknown
/// command.
fn check_level(state: &State) -> Result<(), ApiError> {
    let needed = Feature::AtomicSecretWrites.level();
    let level = state.feature_level()?;
    if level < needed {
        let message =
            format!("changing secrets together needs feature level {needed}, but the cluster is at level {level}");
        return Err(ApiError::new(ErrorKind::Level, message));
    }
    Ok(())
}
