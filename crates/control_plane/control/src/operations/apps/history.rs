//! Lists the changes to an app's variables, and reverts one of them.
//!
//! An app's history merges those of the stores that it reads. Only a change to its own store can be reverted, so that a
//! rollback never reaches another environment.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::{
    CommandBody, CommandKind, Principal, Reason, Right, State,
    limits::ITEMS_MAX,
    record::{BindingTarget, ChangeCause, ChangeRecord, ChangedSecret, Served},
};
use types::{Position, SecretId, StoreId, join_first};
use wire::{ErrorKind, parse::ConsumerTarget, reason, v1};

use crate::request::resolve::ResolvedApp;
use crate::{
    core::Core,
    error::{ApiError, from_rejection},
    operations::{
        lists::run_scan,
        operation::{Need, Operation},
        secrets::{
            changes::ChangeView,
            plans::{self, Base, Draft},
        },
        write::commit_confirmed,
    },
    request::{
        call::{Call, PlannedCommand},
        caller::Caller,
        names::name_app,
        resolve::{self, parse_required},
    },
};

const CHANGES_SHOWN: usize = 50;
const NAMED_MAX: usize = 5;

pub(crate) static HISTORY: Operation<v1::ListAppHistoryRequest, v1::ListAppHistoryReply> =
    Operation::read("apps.history", Need::Of(Right::ReadMetadata), &list);

async fn list(
    core: Arc<Core>,
    call: Call,
    message: v1::ListAppHistoryRequest,
) -> Result<v1::ListAppHistoryReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let (caller, state) = core.identify_on_newest(&call).await?;
    let app = resolve::app(&state, &caller, &target)?;

    let before = message.before.map(Position::from);
    run_scan(move || AppHistory::new(&state, &caller, &app)?.list(&core, before)).await
}

/// Which secrets of a store an app reads.
enum Reads {
    All,
    Only(BTreeSet<SecretId>),
}

/// The history of an app, as one caller may see it.
struct AppHistory<'a> {
    state: &'a State,
    caller: &'a Caller,
    app: &'a ResolvedApp,
    stores: BTreeMap<StoreId, Reads>,
}

impl<'a> AppHistory<'a> {
    fn new(state: &'a State, caller: &'a Caller, app: &'a ResolvedApp) -> Result<Self, ApiError> {
        Self::of_stores(state, caller, app, |store| caller.sees_store(app.consumer.account, store))
    }

    fn of_stores(
        state: &'a State,
        caller: &'a Caller,
        app: &'a ResolvedApp,
        is_wanted: impl Fn(StoreId) -> bool,
    ) -> Result<Self, ApiError> {
        let mut stores = BTreeMap::new();
        for (_, target) in state.list_binding_targets(&app.consumer)? {
            if !is_wanted(target.store()) {
                continue;
            }

            let reads = stores.entry(target.store()).or_insert_with(|| Reads::Only(BTreeSet::new()));
            match (target, reads) {
                (BindingTarget::Store { .. }, reads) => *reads = Reads::All,
                (BindingTarget::Secret { secret, .. }, Reads::Only(secrets)) => _ = secrets.insert(secret),
                (BindingTarget::Secret { .. }, Reads::All) => {}
            }
        }
        Ok(Self { state, caller, app, stores })
    }

    fn list(&self, core: &Core, before: Option<Position>) -> Result<v1::ListAppHistoryReply, ApiError> {
        let mut reply = v1::ListAppHistoryReply::default();
        let mut all = BTreeSet::new();
        for &store in self.stores.keys() {
            all.extend(self.state.list_changes(store).into_iter().map(|position| (position, store)));
            reply.incomplete |= self.state.is_history_cut(store)?;
        }

        let hidden = self.list_hidden()?;
        let mut rows = 0;
        for (position, store) in all.into_iter().rev().filter(|(at, _)| before.is_none_or(|before| *at < before)) {
            let Some(change) = self.read_change(store, position, &hidden)? else { continue };
            rows += change.secrets.len();
            if reply.changes.len() == CHANGES_SHOWN || rows > ITEMS_MAX && !reply.changes.is_empty() {
                reply.more = true;
                break;
            }

            let account = self.app.consumer.account;
            let view = ChangeView { core, caller: self.caller, account, store, states: &[self.state] };
            let variables = view.describe(&change)?;
            reply.changes.push(v1::AppChange { variables, ..self.show_change(store, position, &change)? });
        }
        Ok(reply)
    }

    /// Lists the secrets that the app does not get, because others of their names take precedence.
    fn list_hidden(&self) -> Result<BTreeSet<SecretId>, ApiError> {
        let variables = self.state.variables(&self.app.consumer)?;
        Ok(variables.iter().flat_map(|variable| &variable.hidden).map(|source| source.secret.id).collect())
    }

    /// Returns all of a change to the app's own store, and of any other the part that concerns the app.
    fn read_change(
        &self,
        store: StoreId,
        position: Position,
        hidden: &BTreeSet<SecretId>,
    ) -> Result<Option<ChangeRecord>, ApiError> {
        let Some(mut change) = self.state.change(store, position)? else { return Ok(None) };
        if store == self.app.record.store {
            return Ok(Some(change));
        }

        for secret in std::mem::take(&mut change.secrets) {
            if self.concerns_app(store, &secret, hidden)? {
                change.secrets.push(secret);
            }
        }
        Ok(if change.secrets.is_empty() { None } else { Some(change) })
    }

    fn concerns_app(
        &self,
        store: StoreId,
        secret: &ChangedSecret,
        hidden: &BTreeSet<SecretId>,
    ) -> Result<bool, ApiError> {
        let of_store = self.state.scopes_of_store(store)?;
        let is_bound = !matches!(self.stores.get(&store), Some(Reads::Only(ids)) if !ids.contains(&secret.id));
        let mut scopes = secret.before.iter().chain(&secret.after).map(|served| served.scopes.within(of_store));
        Ok(is_bound && !hidden.contains(&secret.id) && scopes.any(|scopes| scopes.admits(self.app.consumer.kind)))
    }

    fn show_change(
        &self,
        store: StoreId,
        position: Position,
        change: &ChangeRecord,
    ) -> Result<v1::AppChange, ApiError> {
        let mut shown = v1::AppChange {
            id: Some(position.into()),
            time_ms: change.time.get(),
            author: change.author.clone().map(String::from).unwrap_or_default(),
            approved_by: change.extras.approvers.iter().flatten().map(ToString::to_string).collect(),
            ..Default::default()
        };
        if store != self.app.record.store {
            shown.shared_store = self.name_store(store)?;
        }

        let cause = match change.cause {
            ChangeCause::Write => v1::ChangeCause::Write,
            ChangeCause::Rotation => v1::ChangeCause::Rotation,
            ChangeCause::Rollout => v1::ChangeCause::Rollout,
            ChangeCause::Undo(reverted) => {
                shown.reverted = Some(reverted.into());
                v1::ChangeCause::Rollback
            }
            ChangeCause::Promotion(from) => {
                if self.caller.sees_store(self.app.consumer.account, from) {
                    shown.promoted_from = self.name_store(from)?;
                }
                v1::ChangeCause::Promotion
            }
        };
        Ok(v1::AppChange { cause: cause.into(), ..shown })
    }

    fn name_store(&self, store: StoreId) -> Result<String, ApiError> {
        Ok(self.state.store(store)?.map_or_else(|| "(deleted)".to_owned(), |store| store.name.into()))
    }

    /// Finds a change to the app's own store: the one at `position`, or else the newest that altered what the app gets.
    fn find_own_change(&self, position: Option<Position>) -> Result<(Position, ChangeRecord), ApiError> {
        let own = self.app.find_store(self.state)?.id;
        let position = match position {
            Some(position) => position,
            None => self.find_newest_alteration()?,
        };
        if let Some(change) = self.state.change(own, position)? {
            return Ok((position, change));
        }

        for &store in self.stores.keys() {
            if let Some(change) = self.state.change(store, position)? {
                return Err(self.reject_shared_change(store, position, &change)?);
            }
        }
        Err(from_rejection(Reason::NoChange { change: position }.into()))
    }

    fn reject_shared_change(
        &self,
        store: StoreId,
        position: Position,
        change: &ChangeRecord,
    ) -> Result<ApiError, ApiError> {
        let mut names = Vec::new();
        for secret in &change.secrets {
            names.extend(self.state.secret_even_deleted(store, secret.id)?.map(|record| record.name.to_string()));
        }
        let secrets = join_first(&names, NAMED_MAX);
        let name = self.name_store(store)?;

        let message = format!("{position} changed {secrets} in the store {name}, which other apps may read too");
        let error = ApiError::new(ErrorKind::Precondition, message).with_reason(reason::CHANGE_IS_SHARED);
        Ok(error.with_argument("change", position).with_argument("store", name).with_argument("secrets", secrets))
    }

    /// Looks at every store that the app reads, even one that the caller may not see. An older change must never be
    /// taken for the newest.
    fn find_newest_alteration(&self) -> Result<Position, ApiError> {
        let app = &self.app.consumer;
        let whole = Self::of_stores(self.state, self.caller, self.app, |_| true)?;
        let hidden = whole.list_hidden()?;

        let mut newest = None;
        for &store in whole.stores.keys() {
            newest = newest.max(whole.find_newest_in(store, &hidden)?.map(|position| (position, store)));
        }

        let precondition = |message| ApiError::new(ErrorKind::Precondition, message);
        match newest {
            None => Err(precondition(format!("{app} has no recorded change that altered what it gets"))),
            Some((position, _)) if self.app.record.extras.rewired > Some(position) => {
                let error = precondition(format!("the newest change to {app} was to its bindings or allowed names"));
                let error = error.with_reason(reason::APP_REWIRED);
                Err(error.with_argument("app", name_app(app)).with_argument("change", position))
            }
            Some((_, store)) if !self.stores.contains_key(&store) => {
                Err(precondition(format!("the newest change to {app} was in a store that this token may not see")))
            }
            Some((position, _)) => Ok(position),
        }
    }

    /// A rollout that was stopped altered nothing, so neither its write nor its end counts.
    fn find_newest_in(&self, store: StoreId, hidden: &BTreeSet<SecretId>) -> Result<Option<Position>, ApiError> {
        let mut stopped = BTreeSet::new();
        for position in self.state.list_changes(store).into_iter().rev() {
            let Some(change) = self.state.change(store, position)? else { continue };
            for secret in &change.secrets {
                let id = secret.id;
                let is_dropped = |served: &Served| matches!(self.state.dropped(id, served.version), Ok(Some(_)));

                if let Some(old) = secret.before.filter(|old| change.cause == ChangeCause::Rollout || is_dropped(old)) {
                    stopped.insert((id, old.version));
                    continue;
                }
                let was_stopped = |new: Served| stopped.contains(&(id, new.version)) || is_dropped(&new);
                if !(secret.is_staged && secret.after.is_some_and(was_stopped))
                    && self.concerns_app(store, secret, hidden)?
                {
                    return Ok(Some(position));
                }
            }
        }
        Ok(None)
    }
}

pub(crate) static ROLL_BACK: Operation<v1::RollBackAppRequest, v1::AppWriteReply> =
    Operation::change("apps.roll_back", Need::Of(CommandKind::UndoChange.right()), &roll_back);

async fn roll_back(
    core: Arc<Core>,
    call: Call,
    message: v1::RollBackAppRequest,
) -> Result<v1::AppWriteReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let position = message.change.map(Position::from);
    let find = |state: &State, caller: &Caller| Undo::resolve(state, caller, &target, position, &message.base);

    if message.dry_run {
        let (caller, state) = core.identify_on_newest(&call).await?;
        let Undo { app, reverted, command, base } = find(&state, &caller)?;
        let draft =
            Draft { account: app.consumer.account, store: app.record.store, command, base: &base, notes: Vec::new() };
        let plan = plans::rehearse(&core, &call, &caller, &state, draft).await?.plan;
        return Ok(v1::AppWriteReply { plan: Some(plan), reverted: Some(reverted), ..Default::default() });
    }

    // A stale node would take an older change for the newest.
    let plan = |_: &State, _: Principal, undo: &Undo| Ok(undo.command.clone());
    let (_, reply) = commit_confirmed(&core, &call, find, |_| true, plan).await?;
    Ok(v1::AppWriteReply { receipt: Some(reply.position.into()), ..Default::default() })
}

struct Undo {
    app: ResolvedApp,
    reverted: v1::AppChange,
    command: PlannedCommand,
    base: Base,
}

impl Undo {
    fn resolve(
        state: &State,
        caller: &Caller,
        target: &ConsumerTarget,
        position: Option<Position>,
        expected_base: &str,
    ) -> Result<Self, ApiError> {
        let app = resolve::app(state, caller, target)?;
        caller.require(app.reach())?;

        let store = app.record.store;
        let history = AppHistory::new(state, caller, &app)?;
        let (position, change) = history.find_own_change(position)?;
        let reverted = history.show_change(store, position, &change)?;

        let secrets: Vec<_> = change.secrets.iter().map(|secret| secret.id).collect();
        let mut base = Base::default();
        base.add(state, &position.to_string(), None);
        for &id in &secrets {
            base.add(state, &id.to_string(), state.secret(store, id)?.as_ref().map(|record| (id, record)));
        }
        base.check(expected_base)?;

        let body = CommandBody::UndoChange { account: app.consumer.account, store, change: position, secrets };
        Ok(Self { app, reverted, command: PlannedCommand { body, modifiers: vec![base.to_modifier()] }, base })
    }
}
