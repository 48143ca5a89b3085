//! Copies chosen variables from one app to another, in one atomic write to the target's store.
//!
//! **Invariants**
//! 1. No value leaves the node, and `apply` checks each like a copy across stores.
//! 2. The copies have no writer (see `value_ids.rs`), because a writer could test guesses of them.
//! 3. An equal value is left out only if the caller may read both.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::{
    BoundSecret, CommandBody, CommandKind, GrantScope, Modifier, Principal, Reason, ReplyBody, Right, State,
    StoreWrite,
    record::{SecretRecord, VersionRef},
};
use types::{
    ConsumerRef, Position, Scope, ScopeSet, SecretId, SecretName, SecretScopes, StoreId,
    variables::{Origin, Source, Status, Variable, name_variable},
};
use wire::{
    ErrorKind,
    parse::{self, ConsumerTarget, FieldError},
    v1::{self, ChangeAction},
};
use zeroize::Zeroizing;

use super::{
    Comparer, NewItem, check_count, copies,
    plans::{self, Base, Draft, describe_target},
    sealing::{FoundSecret, RequestedValue, SealedBatch, seal_batch},
};
use crate::{
    cluster::level::if_supported,
    core::Core,
    error::{ApiError, broken, from_rejection, wrong_reply},
    keys,
    operations::{
        apps::view::resolve_pair,
        operation::{KeyUse, Need, Operation},
        receipts::skip_withdrawals,
        write::commit_confirmed,
    },
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
        resolve::{self, ResolvedApp, ResolvedStore, parse_required},
    },
};

pub(crate) static PROMOTE: Operation<v1::PromoteAppRequest, v1::AppWriteReply> =
    Operation::change("apps.promote", Need::Of(CommandKind::WriteSecrets.right()), &promote)
        .with_keys(|_| KeyUse::COPIES_VALUE);

async fn promote(core: Arc<Core>, call: Call, message: v1::PromoteAppRequest) -> Result<v1::AppWriteReply, ApiError> {
    check_count("variables", message.variables.len(), "is empty: specify the variables to copy")?;
    let parse_name = |name| parse::name::<SecretName>("variables", name).map(|name| name_variable(name.as_str()));
    let request = Request {
        source: parse_required("source", message.source)?,
        target: parse_required("target", message.target)?,
        variables: message.variables.into_iter().map(parse_name).collect::<Result<_, _>>()?,
        base: message.base,
        leaves_outdated: message.leave_outdated,
    };

    if message.dry_run {
        let (caller, state) = core.identify_on_newest(&call).await?;
        let promotion = request.resolve(&core, &state, &caller)?;
        let command = promotion.plan(&core, &state)?;
        let Promotion { store, base, notes, .. } = promotion;

        let draft = Draft { account: store.account, store: store.id, command, base: &base, notes };
        let plan = plans::rehearse(&core, &call, &caller, &state, draft).await?.plan;
        return Ok(v1::AppWriteReply { plan: Some(plan), ..Default::default() });
    }

    // Plan on the newest state: a stale node would copy a value that was already replaced.
    let find = |state: &State, caller: &Caller| request.resolve(&core, state, caller);
    let plan = |state: &State, _: Principal, promotion: &Promotion| promotion.plan(&core, state);
    let (promotion, reply) = commit_confirmed(&core, &call, find, |_| true, plan).await?;
    let running = promotion.as_ref().and_then(|promotion| promotion.repeated.as_ref()).map(|(_, rollout)| *rollout);
    let position = match promotion.filter(|promotion| promotion.items.is_empty()) {
        Some(idle) => skip_withdrawals(&core.consensus.local_state(), reply.position, idle.base.find_last_change()),
        None => reply.position,
    };

    let ReplyBody::SecretsWritten { rollout, .. } = reply.body else { return Err(wrong_reply()) };
    let rollout = rollout.or(running).map(Into::into);
    Ok(v1::AppWriteReply { receipt: Some(position.into()), rollout, ..Default::default() })
}

struct Request {
    source: ConsumerTarget,
    target: ConsumerTarget,
    variables: BTreeSet<String>,
    base: String,
    leaves_outdated: bool,
}

struct Promotion {
    /// The source app's own store.
    from: StoreId,
    target: ConsumerRef,
    store: ResolvedStore,
    items: Vec<Item>,
    /// The source versions that the target already gets, each with the secret that has it there.
    equal: BTreeMap<VersionRef, (StoreId, SecretId)>,
    /// A secret of the target that has the source's value, but only as a rollout's candidate, and that rollout.
    repeated: Option<(SecretName, Position)>,
    base: Base,
    notes: Vec<v1::SecretChange>,
    leaves_outdated: bool,
}

struct Item {
    /// The name in the target's store.
    name: SecretName,
    source: BoundSecret,
    existing: Option<SecretId>,
}

impl Item {
    fn source_version(&self) -> VersionRef {
        find_current_version(&self.source)
    }
}

fn find_current_version(secret: &BoundSecret) -> VersionRef {
    VersionRef { store: secret.record.store, secret: secret.id, version: secret.record.current }
}

impl Request {
    fn resolve(&self, core: &Core, state: &State, caller: &Caller) -> Result<Promotion, ApiError> {
        caller.require(resolve::app(state, caller, &self.target)?.reach())?;
        let (source, target) = resolve_pair(state, caller, &self.source, &self.target)?;

        let mut promotion = Promotion {
            from: source.record.store,
            store: target.find_store(state)?,
            target: target.consumer,
            items: Vec::new(),
            equal: BTreeMap::new(),
            repeated: None,
            base: Base::default(),
            notes: Vec::new(),
            leaves_outdated: self.leaves_outdated,
        };
        let comparer = Comparer::new(core, state, caller);
        for name in &self.variables {
            promotion.add(state, caller, &comparer, name, find_source(state, caller, &source, name)?)?;
        }

        caller.trace_reach(promotion.store.reach());
        promotion.base.check(&self.base)?;

        // Such a value would reach some edges later than the others, or never.
        if let Some((secret, _)) = promotion.repeated.clone()
            && !promotion.items.is_empty()
        {
            return Err(from_rejection(Reason::SecretInRollout { secret }.into()));
        }
        Ok(promotion)
    }
}

fn find_source(state: &State, caller: &Caller, app: &ResolvedApp, name: &str) -> Result<Source<BoundSecret>, ApiError> {
    let consumer = &app.consumer;
    let source = state.variable(consumer, name)?.as_ref().and_then(Variable::passed_source).cloned();
    source.filter(|source| caller.sees_store(consumer.account, source.secret.record.store)).ok_or_else(|| {
        let message = format!("{consumer} gets no variable {name} from a store that this token may see");
        ApiError::new(ErrorKind::NotFound, message).with_subject("secret").with_argument("secret", name)
    })
}

impl Promotion {
    fn add(
        &mut self,
        state: &State,
        caller: &Caller,
        comparer: &Comparer<'_>,
        variable: &str,
        source: Source<BoundSecret>,
    ) -> Result<(), ApiError> {
        // `apply` checks only what is copied, but the target may already have the value that is being replaced.
        if state.staged(source.secret.id)?.is_some() {
            return Err(from_rejection(Reason::SecretInRollout { secret: source.secret.record.name }.into()));
        }

        let present = state.variable(&self.target, variable)?;
        if present.as_ref().is_some_and(|found| found.status == Status::Denied) {
            let scope = Scope::of_kind(self.target.kind);
            let message = format!(
                "{} gets no {variable}, because its secret lacks the scope {scope}: add that first",
                self.target
            );
            return Err(ApiError::new(ErrorKind::Precondition, message));
        }
        let present = present.map(|found| found.source);
        let supplier = present.as_ref().map(|found| (found.secret.id, &found.secret.record));
        let own = supplier.filter(|(_, record)| record.store == self.store.id);
        let name = match own {
            Some((_, record)) => record.name.clone(),
            None if source.origin == Origin::Binding => parse::name("variables", variable.to_owned())?,
            None => source.secret.record.name.clone(),
        };

        let source = source.secret;
        self.base.add(state, variable, Some((source.id, &source.record)));
        self.base.add(state, variable, supplier);

        let is_equal = match supplier {
            Some((id, record)) => compare_values(state, comparer, &source, id, record)?,
            None => Some(false),
        };
        let action = match is_equal {
            Some(true) => ChangeAction::Unchanged,
            Some(false) => ChangeAction::Changed,
            None => ChangeAction::Rewritten,
        };
        self.notes.push(describe_target(state, self.store.id, name.as_str(), supplier, action)?);
        if let (Some(true), Some((id, record))) = (is_equal, supplier) {
            if let Some(staged) = state.staged(id)? {
                if own.is_none() {
                    return Err(from_rejection(Reason::SecretInRollout { secret: record.name.clone() }.into()));
                }
                self.repeated = Some((name, staged.rollout));
            }
            self.equal.insert(find_current_version(&source), (record.store, id));
            return Ok(());
        }

        let reach = GrantScope::Store(self.store.account, source.record.store);
        caller.require_right(Right::Bind, reach).map_err(|error| {
            ApiError::new(error.kind, format!("cannot copy {variable} from its store: {}", error.message))
        })?;

        let item = Item { name, source, existing: own.map(|(id, _)| id) };
        if item.existing.is_none() {
            self.check_would_be_passed(state, &item, present.map(|found| found.origin))?;
        }
        self.check_type(state, comparer, &item)?;
        self.items.push(item);
        Ok(())
    }

    /// Rejects a new secret that the target would not get.
    fn check_would_be_passed(&self, state: &State, item: &Item, present: Option<Origin>) -> Result<(), ApiError> {
        let Self { target, store, .. } = self;
        let name = &item.name;
        let message = if present == Some(Origin::Binding) {
            format!("{target} gets {name} from a binding, which would hide the copy: remove that first")
        } else if state.secret_by_name(store.id, name)?.is_some() {
            let scope = Scope::of_kind(target.kind);
            format!(
                "{}/{name} lacks the scope {scope}, so {target} would not get it: add that first",
                store.record.name
            )
        } else {
            return Ok(());
        };
        Err(ApiError::new(ErrorKind::Precondition, message))
    }

    fn check_type(&self, state: &State, comparer: &Comparer<'_>, item: &Item) -> Result<(), ApiError> {
        let Item { name, source, existing: Some(existing) } = item else { return Ok(()) };
        if state.is_plain(*existing) && !state.is_plain(source.id) {
            return Err(from_rejection(Reason::SecretIntoVariable { secret: name.clone() }.into()));
        }

        // The error for a value that is no JSON object would describe that value.
        if state.is_json_object(self.store.id, *existing)
            && !state.is_json_object(source.record.store, source.id)
            && !comparer.may_read(source.id, &source.record)
        {
            let message = format!("{name} is marked as a JSON object in the target: mark it in the source too");
            return Err(ApiError::new(ErrorKind::Precondition, message));
        }
        Ok(())
    }

    fn plan(&self, core: &Core, state: &State) -> Result<PlannedCommand, ApiError> {
        let (updated, created): (Vec<_>, Vec<_>) = self.items.iter().partition(|item| item.existing.is_some());
        let SealedBatch { values, create, new_dek, mut declarations } = self.seal(core, state, &updated, &created)?;

        let ids = values.iter().map(|new| new.secret).chain(create.iter().map(|new| new.id));
        let copies: Vec<(SecretId, &Item)> = ids.zip(updated.into_iter().chain(created)).collect();
        let mut counterparts = self.equal.clone();
        counterparts.extend(copies.iter().map(|(id, item)| (item.source_version(), (self.store.id, *id))));

        let mut plain = BTreeSet::new();
        for &(id, item) in &copies {
            declarations.inherit_ingredients(state, id, item.source_version(), &counterparts)?;
            if state.is_plain(item.existing.unwrap_or(item.source.id)) {
                plain.insert(item.name.clone());
            }
        }

        let ResolvedStore { account, id: store, .. } = self.store;
        let write =
            StoreWrite { account, store, values, create, delete: Vec::new(), force: false, new_dek, plan: None };
        let mut planned = declarations.attach_to(CommandBody::WriteSecrets(write));
        let sources = copies.iter().map(|(id, item)| (*id, item.source_version())).collect();
        planned.modifiers.extend([
            Modifier::Plain(plain),
            Modifier::PromotedFrom(self.from, sources),
            self.base.to_modifier(),
        ]);
        if self.leaves_outdated {
            planned.modifiers.extend(if_supported(state, Modifier::LeaveOutdated)?);
        }
        Ok(planned)
    }

    fn seal(&self, core: &Core, state: &State, updated: &[&Item], created: &[&Item]) -> Result<SealedBatch, ApiError> {
        if self.items.is_empty() {
            return Ok(SealedBatch::default());
        }

        let mut bytes = 0;
        let mut open = |source: &BoundSecret| {
            let current =
                source.record.current_entry().ok_or_else(|| broken("a secret's current version is missing"))?;
            let value = keys::open_value(core, state, source.id, &source.record, current)?;
            bytes += value.expose().len();
            if bytes > copies::BYTES_MAX {
                return Err(FieldError::too_large("variables", "have more than 4 MiB of values: copy fewer").into());
            }
            Ok::<_, ApiError>(Zeroizing::new(value.expose().to_vec()))
        };

        let mut updates = Vec::new();
        for Item { name, source, existing } in updated {
            let id = existing.ok_or_else(|| broken("an update has no secret"))?;
            let new = RequestedValue::new(open(source)?);
            let is_json_object = state.is_json_object(self.store.id, id);
            let name = name.clone();
            updates.push((
                new,
                FoundSecret {
                    is_from_whole_file: false,
                    id,
                    name,
                    same_as: None,
                    is_json_object,
                    kept: Vec::new(),
                    former: Vec::new(),
                },
            ));
        }

        let mut creations = Vec::new();
        for Item { name, source, .. } in created {
            creations.push(NewItem {
                name: name.clone(),
                scopes: self.choose_scopes(state, &source.record)?,
                comment: source.record.comment.clone(),
                value: open(source)?,
                is_json_object: state.is_json_object(source.record.store, source.id),
                version: 0,
                built_from: Vec::new(),
            });
        }
        seal_batch(
            core,
            state,
            Principal::System,
            &self.store,
            updates.iter().map(|(new, found)| (new, found)),
            &creations,
        )
    }

    /// A copy inherits its store's scopes, unless that admits other kinds of consumer than the source and the target do.
    fn choose_scopes(&self, state: &State, source: &SecretRecord) -> Result<SecretScopes, ApiError> {
        let needed: ScopeSet = [Scope::of_kind(self.target.kind)].into_iter().collect();
        let of_store = state.scopes_of_store(self.store.id)?;
        let widens = !of_store.without(state.scopes_of(source)?.with(needed)).is_empty();
        Ok(if widens || !of_store.admits(self.target.kind) { needed.into() } else { SecretScopes::OfStore })
    }
}

/// Whether another secret serves the source's current value. Returns `None` if the caller may not know.
pub(crate) fn compare_values(
    state: &State,
    comparer: &Comparer<'_>,
    source: &BoundSecret,
    id: SecretId,
    record: &SecretRecord,
) -> Result<Option<bool>, ApiError> {
    if id == source.id {
        return Ok(Some(true));
    }

    let Some(wanted) = comparer.open(source.id, &source.record, source.record.current) else { return Ok(None) };
    let served = comparer.open(id, record, state.served_version(id, record)?);
    Ok(served.map(|served| served.expose() == wanted.expose()))
}
