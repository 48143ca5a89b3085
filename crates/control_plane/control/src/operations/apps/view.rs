//! Decides how much of an app or consumer a caller may see.

use state::{BoundSecret, GrantScope, RecordError, Right, State};
use types::{
    ConsumerRef, StoreId,
    variables::{Origin, Source},
};
use wire::{
    parse::{ConsumerTarget, FieldError},
    v1,
};

use crate::{
    error::ApiError,
    request::{
        caller::Caller,
        resolve::{self, ResolvedApp},
    },
};

/// Finds two different apps of one account.
pub(crate) fn resolve_pair(
    state: &State,
    caller: &Caller,
    source: &ConsumerTarget,
    target: &ConsumerTarget,
) -> Result<(ResolvedApp, ResolvedApp), ApiError> {
    let source = resolve::app(state, caller, source)?;
    let target = resolve::app(state, caller, target)?;
    if source.consumer.account != target.consumer.account || source.consumer == target.consumer {
        return Err(FieldError::new("target", "must be another app of the source's account").into());
    }
    Ok((source, target))
}

/// The sources of a consumer's variables, as one caller may see them.
pub(crate) struct SourceView<'a> {
    pub(crate) state: &'a State,
    pub(crate) caller: &'a Caller,
    pub(crate) consumer: &'a ConsumerRef,
    /// `None` for a plain consumer.
    pub(crate) own_store: Option<StoreId>,
}

impl SourceView<'_> {
    pub(super) fn sees_store(&self, store: StoreId) -> bool {
        self.caller.sees_store(self.consumer.account, store)
    }

    /// The Deployer of an app's store sees all of the app's bindings, but not what is in a store that they lead to.
    fn sees_bindings(&self) -> bool {
        let may_bind = |store| self.caller.has_role(Right::Bind, GrantScope::Store(self.consumer.account, store));
        self.own_store.is_some_and(may_bind)
    }

    pub(super) fn sees_source(&self, source: &Source<BoundSecret>) -> bool {
        self.sees_store(source.secret.record.store) || source.origin == Origin::Binding && self.sees_bindings()
    }

    pub(crate) fn show_source(&self, source: &Source<BoundSecret>) -> Result<v1::VariableSource, RecordError> {
        let BoundSecret { binding, id, record } = &source.secret;
        let origin = match source.origin {
            Origin::Binding => v1::VariableOrigin::Binding,
            Origin::OwnStore => v1::VariableOrigin::OwnStore,
            Origin::SharedStore => v1::VariableOrigin::SharedStore,
        };
        let mut shown = v1::VariableSource { origin: origin.into(), ..Default::default() };

        if self.sees_source(source) {
            shown.binding = binding.to_string();
            shown.store_name = self.state.store(record.store)?.map(|store| store.name.into()).unwrap_or_default();
            shown.secret_name = record.name.to_string();
        }
        if self.sees_store(record.store) {
            shown.secret_id = id.to_string();
            shown.plain = self.state.is_plain(*id);

            let version = self.state.served_version(*id, record)?;
            shown.version = version.get();
            shown.staged = version != record.current || record.is_provisional();
            shown.written_ms = record.inline_entry(version).map_or(0, |entry| entry.created.get());
            shown.author =
                self.state.authors(*id)?.find_run(version).map(|(_, name)| name.to_string()).unwrap_or_default();
            shown.etag = self.state.compute_etag(*id, record.stamp()).to_text();
        }
        Ok(shown)
    }
}
