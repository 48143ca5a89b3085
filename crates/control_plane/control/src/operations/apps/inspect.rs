//! Shows which variables an app gets.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use state::{BoundSecret, GrantScope, RecordError, Right, State, limits::PAGE_MAX, record::BindingTarget};
use types::{
    SecretId, StoreId,
    variables::{Source, Status, Variable, name_variable},
};
use wire::{parse::ConsumerTarget, v1};

use super::{list::show_uncounted, view::SourceView};
use crate::{
    cluster::holders::{ConsumerInstance, HolderSurvey, is_lost},
    core::Core,
    error::ApiError,
    operations::{
        lists::run_scan,
        operation::{Need, Operation},
    },
    request::{
        call::Call,
        names::show_outdated,
        resolve::{self, ResolvedApp, parse_required},
    },
};

/// An edge lists no more names than this either.
pub(super) const VARIABLES_MAX: usize = 10_000;

pub(crate) static SHOW: Operation<v1::ShowAppRequest, v1::ShowAppReply> =
    Operation::read("apps.show", Need::Of(Right::ReadMetadata), &show);

async fn show(core: Arc<Core>, call: Call, message: v1::ShowAppRequest) -> Result<v1::ShowAppReply, ApiError> {
    let target: ConsumerTarget = parse_required("consumer", message.consumer)?;
    let (caller, state) = core.identify_on_newest(&call).await?;
    let app = resolve::app(&state, &caller, &target)?;

    let show = move || {
        let own_store = Some(app.record.store);
        let sources = SourceView { state: &state, caller: &caller, consumer: &app.consumer, own_store };
        Ok(AppView { state: &state, app: &app, sources }.show(&core)?)
    };
    run_scan(show).await
}

/// The replaced versions that a value contains, by its secret and version.
type OutdatedValues = BTreeMap<(SecretId, u64), Vec<v1::OutdatedValue>>;

/// An app as one caller may see it.
struct AppView<'a> {
    state: &'a State,
    app: &'a ResolvedApp,
    sources: SourceView<'a>,
}

impl AppView<'_> {
    fn show(&self, core: &Core) -> Result<v1::ShowAppReply, RecordError> {
        let ResolvedApp { consumer, record } = self.app;
        let all_variables = self.state.variables(consumer)?;
        let passed = all_variables.iter().filter(|variable| variable.status == Status::Passed).count() as u32;
        let not_passed = all_variables.len() as u32 - passed;
        let former_names = self.state.list_former_names(consumer)?.into_iter().map(String::from).collect();
        let app = v1::App { passed, not_passed, former_names, ..show_uncounted(self.state, consumer, record)? };

        // A name is visible if one of the secrets that have it is.
        let is_visible = |variable: &&Variable<BoundSecret>| {
            variable.contenders().chain(&variable.hidden).any(|source| self.sources.sees_source(source))
        };
        let variables: Vec<_> = all_variables.iter().filter(is_visible).take(VARIABLES_MAX).collect();

        let survey = HolderSurvey::take(core, self.state)?;
        let instances = survey.list_instances_of(self.state, consumer)?;
        let outdated_values = self.list_outdated_values(&variables)?;
        let mut outdated = self.list_outdated(&variables, &outdated_values, &instances)?;
        outdated.append(&mut self.list_lacking(&all_variables, &instances)?);
        outdated.sort_by_key(|entry| !entry.holder.as_ref().is_some_and(|holder| holder.certain));

        let failing = survey.list_failing(Some(consumer));
        let mut failing: Vec<_> = failing.map(|holder| self.show_holder(&holder, record.store)).collect();
        let instances_left_out = outdated.len().saturating_sub(PAGE_MAX) + failing.len().saturating_sub(PAGE_MAX);
        outdated.truncate(PAGE_MAX);
        failing.truncate(PAGE_MAX);

        let mut reply = v1::ShowAppReply {
            app: Some(app),
            variables: variables.iter().map(|variable| self.show_variable(variable)).collect::<Result<_, _>>()?,
            left_out: (all_variables.len() - variables.len()) as u32,
            outdated,
            outdated_values: outdated_values.into_values().flatten().collect(),
            failing,
            instances_left_out: instances_left_out as u32,
            nodes: Vec::from_iter(survey.list_nodes_of(consumer)),
            unreported: survey.list_unreported(&all_variables),
            is_protected: self.state.place_of_store(record.store)?.environment.is_some_and(|name| {
                self.state.is_protected(&state::record::EnvironmentRef { account: consumer.account, name })
            }),
            store_is_shared: self.state.is_bound_by_others(record.store, consumer),
            ..Default::default()
        };
        self.add_unreadable(&mut reply)?;
        Ok(reply)
    }

    fn show_variable(&self, variable: &Variable<BoundSecret>) -> Result<v1::AppVariable, RecordError> {
        let status = match variable.status {
            Status::Passed => v1::VariableStatus::Passed,
            Status::Conflict => v1::VariableStatus::Conflict,
            Status::Withheld(_) => v1::VariableStatus::Withheld,
            Status::Denied => v1::VariableStatus::Denied,
        };
        Ok(v1::AppVariable {
            name: variable.name.clone(),
            status: status.into(),
            sources: variable.contenders().map(|source| self.sources.show_source(source)).collect::<Result<_, _>>()?,
            hidden: variable.hidden.iter().map(|source| self.sources.show_source(source)).collect::<Result<_, _>>()?,
        })
    }

    /// Adds the bindings that supply nothing, or less than their whole store.
    fn add_unreadable(&self, reply: &mut v1::ShowAppReply) -> Result<(), RecordError> {
        let consumer = &self.app.consumer;
        for (name, target) in self.state.list_binding_targets(consumer)? {
            if !self.sources.sees_store(target.store()) {
                continue;
            }

            let is_readable = match target {
                BindingTarget::Store { store, .. } => {
                    reply.exclusions.extend(lookup::count_excluded(self.state, store, consumer.kind)?);
                    self.state.store(store)?.is_some()
                }
                BindingTarget::Secret { store, secret, .. } => match self.state.secret(store, secret)? {
                    Some(record) => self.state.scopes_of(&record)?.admits(consumer.kind),
                    None => false,
                },
            };
            if !is_readable {
                reply.unreadable.push(name.into());
            }
        }
        Ok(())
    }

    /// Finds the variables that contain a replaced version of another secret.
    fn list_outdated_values(&self, variables: &[&Variable<BoundSecret>]) -> Result<OutdatedValues, RecordError> {
        let mut found = OutdatedValues::new();
        for source in variables.iter().filter_map(|variable| variable.passed_source()) {
            let BoundSecret { id, record, .. } = &source.secret;
            if !self.sources.sees_store(record.store) {
                continue;
            }

            for outdated in self.state.list_outdated_in(record.store, *id)? {
                let shown = show_outdated(self.state, Some(self.sources.caller), outdated)?;
                found.entry((*id, outdated.value.version.get())).or_default().push(shown);
            }
        }
        Ok(found)
    }

    /// Lists the instances that hold an old version, or a secret that has since been hidden or removed.
    fn list_outdated(
        &self,
        variables: &[&Variable<BoundSecret>],
        outdated_values: &OutdatedValues,
        instances: &[ConsumerInstance],
    ) -> Result<Vec<v1::OutdatedHolder>, RecordError> {
        let mut by_secret: BTreeMap<SecretId, (&str, &Source<BoundSecret>)> = BTreeMap::new();
        let mut in_use = BTreeSet::new();
        for variable in variables {
            for source in variable.contenders().chain(&variable.hidden) {
                by_secret.entry(source.secret.id).or_insert((&variable.name, source));
            }
            in_use.extend(variable.contenders().map(|source| source.secret.id));
        }

        let targets = self.state.list_binding_targets(&self.app.consumer)?;
        let stores: BTreeSet<StoreId> = targets.iter().map(|(_, target)| target.store()).collect();

        let mut outdated = Vec::new();
        for (secret, holder) in instances.iter().flat_map(|instance| &instance.held) {
            let Some((variable, source)) = by_secret.get(secret) else {
                if holder.certain {
                    outdated.extend(self.show_removed(*secret, holder, &stores)?);
                }
                continue;
            };
            let record = &source.secret.record;
            let lost = is_lost(self.state, *secret, record, holder);
            let is_served =
                [Some(record.current), record.candidate].contains(&Some(types::Version::new(holder.version)));
            let is_replaced = holder.certain && !in_use.contains(secret);
            let outdated_value = outdated_values.get(&(*secret, holder.version)).and_then(|all| all.first()).cloned();
            if is_served && !lost && !is_replaced && outdated_value.is_none() || !self.sources.sees_store(record.store)
            {
                continue;
            }

            outdated.push(v1::OutdatedHolder {
                variable: (*variable).to_owned(),
                source: Some(self.sources.show_source(source)?),
                holder: Some(v1::SecretHolder { lost, ..self.show_holder(holder, record.store) }),
                current_version: record.current.get(),
                outdated_value,
            });
        }
        Ok(outdated)
    }

    /// Lists the variables that were added after a running instance had started.
    fn list_lacking(
        &self,
        variables: &[Variable<BoundSecret>],
        instances: &[ConsumerInstance],
    ) -> Result<Vec<v1::OutdatedHolder>, RecordError> {
        let mut entries = Vec::new();
        for instance in instances.iter().filter(|instance| instance.holder.certain) {
            let Some(left_out) = instance.variables_left_out else { continue };
            let held: BTreeSet<_> = instance.held.iter().map(|(secret, _)| *secret).collect();
            let passed = variables.iter().filter(|variable| variable.status == Status::Passed);
            let mut lacking: Vec<_> = passed.filter(|variable| !held.contains(&variable.source.secret.id)).collect();
            if lacking.len() <= left_out as usize {
                continue;
            }

            // The report does not say which ones were left out on purpose. Take the oldest for those.
            lacking.sort_by_key(|variable| variable.source.secret.record.created);
            for variable in &lacking[left_out as usize..] {
                // An instance with a hidden secret is listed for that already.
                let has_other_source = variable.hidden.iter().any(|source| held.contains(&source.secret.id));
                if has_other_source || !self.sources.sees_source(&variable.source) {
                    continue;
                }

                let record = &variable.source.secret.record;
                entries.push(v1::OutdatedHolder {
                    variable: variable.name.clone(),
                    source: Some(self.sources.show_source(&variable.source)?),
                    holder: Some(self.show_holder(&instance.holder, record.store)),
                    current_version: record.current.get(),
                    outdated_value: None,
                });
            }
        }
        Ok(entries)
    }

    /// Describes an instance that holds a secret which was deleted, unbound or has lost the app's scope. The secret is
    /// named if it is, or was, in one of `stores`.
    fn show_removed(
        &self,
        secret: SecretId,
        holder: &v1::SecretHolder,
        stores: &BTreeSet<StoreId>,
    ) -> Result<Option<v1::OutdatedHolder>, RecordError> {
        for &store in stores {
            let deleted = self.state.deleted_secret(store, secret)?.map(|deleted| deleted.secret);
            let Some(record) = self.state.secret(store, secret)?.or(deleted) else { continue };
            if !self.sources.sees_store(store) {
                return Ok(None);
            }

            let source = v1::VariableSource {
                store_name: self.state.store(store)?.map(|store| store.name.into()).unwrap_or_default(),
                secret_name: record.name.to_string(),
                secret_id: secret.to_string(),
                ..Default::default()
            };
            return Ok(Some(v1::OutdatedHolder {
                variable: name_variable(record.name.as_str()),
                source: Some(source),
                holder: Some(self.show_holder(holder, store)),
                ..Default::default()
            }));
        }
        Ok(Some(v1::OutdatedHolder {
            holder: Some(self.show_holder(holder, self.app.record.store)),
            ..Default::default()
        }))
    }

    /// Only those who may read the audit log see which process it is.
    fn show_holder(&self, holder: &v1::SecretHolder, store: StoreId) -> v1::SecretHolder {
        let mut holder = holder.clone();
        if !self.sources.caller.may(Right::ReadAudit, GrantScope::Store(self.app.consumer.account, store)) {
            holder.instance.clear();
        }
        holder
    }
}
