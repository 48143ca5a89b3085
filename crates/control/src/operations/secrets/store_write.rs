//! The atomic write for a store: puts and deletions by name, each with an optional precondition.
//!
//! The names are resolved here, so that a misspelt one stays out of the log, and an error can list every failing item.
//! `apply` checks the etags again, and has the write planned again if a name has changed its meaning.
//!
//! **Invariant**: whether a write fails, and how, does not depend on the stored values. A wrong guess therefore always
//! overwrites the secret, and a dry run compares nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::{
    CommandBody, CommandKind, Etag, Feature, List, Modifier, Principal, Reason, Reply, ReplyBody, State, StoreWrite,
    WrittenSecret,
    record::{RolloutPlan, SecretRecord},
};
use types::{SecretId, SecretName, SecretScopes, StoreId};
use wire::{
    parse::{self, FieldError, StoreTarget},
    v1,
};

use super::{
    NewItem, check_count, find_same_version, find_writable_store, may_read,
    together::{FoundSecret, RequestedValue, SealedBatch, parse_value, seal_batch},
};
use crate::{
    api::{
        call::{Call, PlannedCommand},
        caller::Caller,
        operation::{KeyUse, Need, Operation},
    },
    core::Core,
    error::{ApiError, from_rejection, wrong_reply},
    operations::{
        receipts::EdgeCounter,
        resolve::{ResolvedStore, parse_required},
        rollouts::plans::parse_plan,
        write::{commit_confirmed, convert_check_result, dry_run, require_feature},
    },
};

pub(crate) static WRITE: Operation<v1::WriteSecretsRequest, v1::WriteSecretsReply> =
    Operation::change("secrets.write", Need::Of(CommandKind::WriteSecrets.right()), &write)
        .with_keys(|message| if message.put.is_empty() { KeyUse::default() } else { KeyUse::SEALS_VALUE });

async fn write(
    core: Arc<Core>,
    call: Call,
    message: v1::WriteSecretsRequest,
) -> Result<v1::WriteSecretsReply, ApiError> {
    let request = Request::parse(message)?;
    let result =
        if request.is_dry_run { request.rehearse(&core, &call).await } else { request.commit(&core, &call).await };
    result.map_err(|error| request.name_failing_items(error))
}

#[derive(Clone, Copy)]
enum Condition {
    None,
    Absent,
    Etag(Etag),
}

impl Condition {
    fn parse(etag: &str, must_not_exist: bool) -> Result<Self, FieldError> {
        match (etag, must_not_exist) {
            ("", false) => Ok(Self::None),
            ("", true) => Ok(Self::Absent),
            (etag, false) => Ok(Self::Etag(Etag::from_text(etag))),
            (_, true) => Err(FieldError::new("etag", "cannot be combined with `must_not_exist`")),
        }
    }

    fn holds(self, state: &State, found: Option<&(SecretId, SecretRecord)>) -> bool {
        match self {
            Self::None => true,
            Self::Absent => found.is_none(),
            Self::Etag(etag) => found.is_some_and(|(id, record)| state.compute_etag(*id, record.stamp()) == etag),
        }
    }

    const fn etag(self) -> Option<Etag> {
        if let Self::Etag(etag) = self { Some(etag) } else { None }
    }
}

struct Put {
    name: SecretName,
    condition: Condition,
    new: RequestedValue,
    is_plain: bool,
}

impl Put {
    fn parse(index: usize, message: v1::SecretPut) -> Result<Self, ApiError> {
        let v1::SecretPut { name, value, etag, must_not_exist, comment, scopes, allow_empty, plain } = message;
        let new = parse_value(v1::NewValue {
            secret: name.clone(),
            value,
            comment,
            scopes,
            allow_empty,
            ..Default::default()
        });

        let locate = |error: FieldError| ApiError::from(error.under(format_args!("put[{index}]")));
        let name: SecretName = parse::name("name", name).map_err(locate)?;
        let name_item = |error| locate(error).with_argument("secrets", &name);
        let condition = Condition::parse(&etag, must_not_exist).map_err(name_item)?;
        Ok(Self { new: new.map_err(name_item)?, name, condition, is_plain: plain })
    }

    fn to_new_item(&self) -> NewItem {
        NewItem {
            name: self.name.clone(),
            scopes: self.new.scopes.unwrap_or(SecretScopes::OfStore),
            comment: self.new.comment.clone().unwrap_or_default(),
            value: self.new.value.clone(),
            is_json_object: false,
            version: 0,
        }
    }
}

struct Deletion {
    name: SecretName,
    condition: Condition,
}

struct Request {
    store: StoreTarget,
    puts: Vec<Put>,
    deletions: Vec<Deletion>,
    plan: Option<RolloutPlan>,
    force: bool,
    is_dry_run: bool,
    wait_ms: u64,
}

/// What the request's names mean in one state.
struct Resolved<'a> {
    store: ResolvedStore,
    updates: Vec<(&'a Put, FoundSecret)>,
    creations: Vec<NewItem>,
    deletions: Vec<SecretId>,
    may_read: bool,
}

impl Request {
    fn parse(message: v1::WriteSecretsRequest) -> Result<Self, ApiError> {
        let store = parse_required("store", message.store)?;
        check_count("put", message.put.len() + message.delete.len(), "is empty, and so is `delete`")?;

        let puts = message.put.into_iter().enumerate().map(|(index, put)| Put::parse(index, put));
        let puts: Vec<_> = puts.collect::<Result<_, _>>()?;
        let mut deletions = Vec::new();
        for (index, v1::SecretDeletion { name, etag }) in message.delete.into_iter().enumerate() {
            let name = parse::name("name", name).map_err(|error| error.under(format_args!("delete[{index}]")))?;
            deletions.push(Deletion { name, condition: Condition::parse(&etag, false)? });
        }

        let mut seen = BTreeSet::new();
        let mut names = puts.iter().map(|put| &put.name).chain(deletions.iter().map(|deletion| &deletion.name));
        if let Some(name) = names.find(|name| !seen.insert(*name)) {
            let reason = Reason::SecretNamedTwice { secret: name.clone() };
            return Err(from_rejection(reason.into()).with_argument("secrets", name));
        }

        let plan = message.plan.map(parse_plan).transpose()?;
        Ok(Self {
            store,
            puts,
            deletions,
            plan,
            force: message.force,
            is_dry_run: message.dry_run,
            wait_ms: message.wait_ms,
        })
    }

    async fn commit(&self, core: &Core, call: &Call) -> Result<v1::WriteSecretsReply, ApiError> {
        // Reserve the wait first, so that `busy` means that nothing was changed.
        let waiting = if self.wait_ms > 0 { Some(call.begin_wait()?) } else { None };

        let find = |state: &State, caller: &Caller| self.resolve(core, state, caller);
        let plan = |state: &State, writer: Principal, resolved: &Resolved<'_>| self.plan(core, state, writer, resolved);
        // A stale node may have missed that a mark was removed.
        let needs_newest = |resolved: &Resolved<'_>| resolved.updates.iter().any(|(_, found)| found.is_json_object);
        let (_, reply) = commit_confirmed(core, call, find, needs_newest, plan).await?;

        let mut response = self.build_response(call, &core.consensus.local_state(), &reply)?;
        if waiting.is_some()
            && let Ok(counter) = self.prepare_counter(core, call)
        {
            call.lock_trace().change_permit = None;
            response.live = Some(counter.wait(core, call, reply.position, self.wait_ms).await);
        }
        Ok(response)
    }

    /// Adds the argument `secrets` to the errors of rules that were made for a single secret.
    fn name_failing_items(&self, error: ApiError) -> ApiError {
        if let Some(name) = error.argument("secret").map(str::to_owned) {
            return error.with_argument("secrets", name);
        }
        if error.reason == "value_too_large"
            && let Some(max) = error.argument("max").and_then(|max| max.parse().ok())
        {
            let large = self.puts.iter().filter(|put| put.new.value.len() > max);
            let (names, _) = List::fit_names(&large.map(|put| put.name.clone()).collect::<Vec<_>>());
            return error.with_argument("secrets", names);
        }
        error
    }

    fn prepare_counter(&self, core: &Core, call: &Call) -> Result<EdgeCounter, ApiError> {
        let state = core.consensus.local_state();
        let caller = Caller::identify(&state, call, core.now())?;
        let store = find_writable_store(&state, &caller, &self.store).ok();
        Ok(EdgeCounter::new(&state, &caller, store.map(|store| store.id)))
    }

    async fn rehearse(&self, core: &Core, call: &Call) -> Result<v1::WriteSecretsReply, ApiError> {
        let (caller, state) = core.identify_on_newest(call).await?;
        let resolved = self.resolve(core, &state, &caller)?;
        let planned = self.plan(core, &state, caller.principal(), &resolved)?;
        let reply = dry_run(core, call, &state, caller.principal(), planned).await?;

        // The new ids and etags exist only in the copy of the state.
        let mut secrets = self.build_response(call, &state, &reply)?.secrets;
        for (put, shown) in self.puts.iter().zip(&mut secrets) {
            (shown.id, shown.etag) = match state.secret_by_name(resolved.store.id, &put.name)? {
                Some((id, record)) => (id.to_string(), state.compute_etag(id, record.stamp()).to_string()),
                None => Default::default(),
            };
        }
        Ok(v1::WriteSecretsReply { secrets, ..Default::default() })
    }

    fn resolve(&self, core: &Core, state: &State, caller: &Caller) -> Result<Resolved<'_>, ApiError> {
        let store = find_writable_store(state, caller, &self.store)?;
        require_feature(state, Feature::Etags, "this call")?;
        self.check_conditions(state, store.id)?;
        let deletions = self.resolve_deletions(state, store.id)?;

        let mut updates = Vec::new();
        let mut creations = Vec::new();
        for put in &self.puts {
            let Some((id, record)) = state.secret_by_name(store.id, &put.name)? else {
                creations.push(put.to_new_item());
                continue;
            };
            let same_as = if self.is_dry_run {
                None
            } else {
                find_same_version(core, state, caller, &store, id, &record, &put.new.value)
            };
            let is_json_object = state.is_json_object(store.id, id);
            updates.push((put, FoundSecret { id, name: record.name, same_as, is_json_object }));
        }
        Ok(Resolved { may_read: may_read(caller, &store), store, updates, creations, deletions })
    }

    fn check_conditions(&self, state: &State, store: StoreId) -> Result<(), ApiError> {
        let puts = self.puts.iter().map(|put| (&put.name, put.condition));
        let deletions = self.deletions.iter().map(|deletion| (&deletion.name, deletion.condition));

        let mut failed = Vec::new();
        for (name, condition) in puts.chain(deletions).filter(|(_, condition)| !matches!(condition, Condition::None)) {
            if !condition.holds(state, state.secret_by_name(store, name)?.as_ref()) {
                failed.push(name.clone());
            }
        }
        if failed.is_empty() {
            return Ok(());
        }

        let (secrets, more) = List::fit_names(&failed);
        Err(from_rejection(Reason::ConditionFailed { secrets, more }.into()))
    }

    fn resolve_deletions(&self, state: &State, store: StoreId) -> Result<Vec<SecretId>, ApiError> {
        let mut ids = Vec::new();
        let mut missing = Vec::new();
        for Deletion { name, .. } in &self.deletions {
            match state.secret_by_name(store, name)? {
                Some((id, _)) => ids.push(id),
                None => missing.push(name.clone()),
            }
        }
        if missing.is_empty() {
            return Ok(ids);
        }

        let (secrets, more) = List::fit_names(&missing);
        Err(from_rejection(Reason::NothingToDelete { secrets, more }.into()).with_subject("secret"))
    }

    fn plan(
        &self,
        core: &Core,
        state: &State,
        writer: Principal,
        resolved: &Resolved<'_>,
    ) -> Result<PlannedCommand, ApiError> {
        let SealedBatch { values, create, new_dek, declarations } = if self.puts.is_empty() {
            SealedBatch::default()
        } else {
            let updates = resolved.updates.iter().map(|(put, found)| (&put.new, found));
            seal_batch(core, state, writer, &resolved.store, updates, &resolved.creations)?
        };

        let mut planned = declarations.attach_to(CommandBody::WriteSecrets(StoreWrite {
            account: resolved.store.account,
            store: resolved.store.id,
            values,
            create,
            delete: resolved.deletions.clone(),
            force: self.force,
            new_dek,
            plan: self.plan.clone(),
        }));
        planned.modifiers.extend(self.list_modifiers(resolved));

        // An unchanged value takes no room, so a limit could tell a right guess from a wrong one. Keep such a value only
        // if the write would also pass without that. For a caller who cannot read, even the work must be the same.
        let needs_trial = resolved.updates.iter().any(|(_, found)| found.same_as.is_some() || !resolved.may_read);
        if needs_trial && !self.is_dry_run {
            let blind = forget_comparisons(planned.body.clone());
            if convert_check_result(state.dry_run_with_modifiers(writer, &blind, &planned.modifiers, core.now()))
                .is_err()
            {
                planned.body = blind;
            }
        }
        Ok(planned)
    }

    fn list_modifiers(&self, resolved: &Resolved<'_>) -> Vec<Modifier> {
        let mut modifiers = Vec::new();
        let deletions = self.deletions.iter().map(|deletion| deletion.condition.etag());
        let etags: Vec<_> = deletions.chain(resolved.updates.iter().map(|(put, _)| put.condition.etag())).collect();
        if etags.iter().any(Option::is_some) {
            modifiers.push(Modifier::ExpectEtags(etags));
        }

        let plain: BTreeSet<_> = self.puts.iter().filter(|put| put.is_plain).map(|put| put.name.clone()).collect();
        if !plain.is_empty() {
            modifiers.push(Modifier::Plain(plain));
        }
        modifiers
    }

    /// The response depends only on the request and the reply, so a retry gets the same one.
    fn build_response(&self, call: &Call, state: &State, reply: &Reply) -> Result<v1::WriteSecretsReply, ApiError> {
        let ReplyBody::SecretsWritten { secrets, rollout, .. } = &reply.body else { return Err(wrong_reply()) };
        let sorted: BTreeSet<_> = self.puts.iter().map(|put| &put.name).collect();
        let by_name: BTreeMap<_, _> = sorted.into_iter().zip(secrets.iter().copied()).collect();

        if rollout.is_some() {
            call.lock_trace().warnings.extend(warn_about_unstaged(&by_name, reply));
        }

        let mut shown = Vec::new();
        for Put { name, .. } in &self.puts {
            let WrittenSecret { id, version, stamp, is_created, is_staged } =
                *by_name.get(name).ok_or_else(wrong_reply)?;
            shown.push(v1::WrittenSecret {
                name: name.to_string(),
                id: id.to_string(),
                version: version.get(),
                etag: state.compute_etag(id, stamp).to_string(),
                created: is_created,
                staged: is_staged,
            });
        }
        Ok(v1::WriteSecretsReply {
            secrets: shown,
            receipt: Some(reply.position.into()),
            rollout: rollout.map(Into::into),
            live: None,
        })
    }
}

/// The writer may expect readers to get all its values together.
fn warn_about_unstaged(written: &BTreeMap<&SecretName, WrittenSecret>, reply: &Reply) -> Option<String> {
    let has_changed_at_once =
        |secret: &WrittenSecret| !secret.is_staged && secret.stamp.revision == reply.position.revision;
    let mut unstaged = written.iter().filter(|(_, secret)| has_changed_at_once(secret));

    let (first, _) = unstaged.next()?;
    let names = match unstaged.count() {
        0 => first.to_string(),
        more => format!("{first} and {more} more"),
    };
    Some(format!(
        "the change to {names} is not part of the rollout: it applies at once, and stays if the rollout fails"
    ))
}

fn forget_comparisons(mut body: CommandBody) -> CommandBody {
    if let CommandBody::WriteSecrets(write) = &mut body {
        for new in &mut write.values {
            new.same_as = None;
        }
    }
    body
}
