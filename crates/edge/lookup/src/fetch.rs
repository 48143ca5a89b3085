//! Authorizes and decrypts in one call. `path.rs` has the two steps.
//!
//! | method | reads the disk on | callers |
//! |---|---|---|
//! | [`Lookup::fetch`] | a blocking thread | the HTTP server, systemd credentials |
//! | [`Lookup::fetch_many`] | a blocking thread | gRPC `GetMany` |
//! | [`Lookup::get`], [`Lookup::get_staged`] | the calling thread | the simulation, benchmarks, tests |
//!
//! None of them waits for `min_position`: an older state is an error. Call [`Lookup::wait_for_position`] first.

use std::sync::Arc;

use wire::parse::{FreshnessTarget, LookupTarget};

use crate::{Caller, Lookup, LookupError, LookupStage, OpenedValue, Query, serving::View};

impl Lookup {
    /// Looks up one value in the current state.
    pub async fn fetch(
        self: &Arc<Self>,
        caller: &Caller,
        wanted: &LookupTarget,
        freshness: FreshnessTarget,
    ) -> Result<OpenedValue, LookupError> {
        let authorized = self.authorize(&Query { caller, wanted, freshness }).await?;
        self.decrypt(&authorized)
    }

    /// Looks up several values in one state, so all have the same position. The outcomes are in the order of `wanted`.
    pub async fn fetch_many(
        self: &Arc<Self>,
        caller: &Caller,
        wanted: &[LookupTarget],
        freshness: FreshnessTarget,
    ) -> Vec<Result<OpenedValue, LookupError>> {
        // Serve the values that are in memory. Push a `None` placeholder for each value that must be read from disk.
        let mut outcomes = Vec::with_capacity(wanted.len());
        let mut on_disk = Vec::new();
        let view = {
            let view = self.serving().view();
            for wanted in wanted {
                let authorized = self.authorize_in_memory(view.as_deref(), &Query { caller, wanted, freshness });
                if authorized.is_none() {
                    on_disk.push(wanted.clone());
                }
                outcomes.push(authorized.map(|authorized| self.decrypt(&authorized?)));
            }

            // Keep the view if any value is on disk, because all values must come from the same state.
            if on_disk.is_empty() { None } else { view.as_ref().cloned() }
        };

        // Read the values on disk in one blocking task.
        let count = on_disk.len();
        let from_disk = if count == 0 {
            Vec::new()
        } else {
            let reader = caller.clone();
            let read_all = move |lookup: &Self| {
                let queries = on_disk.iter().map(|wanted| Query { caller: &reader, wanted, freshness });
                queries.map(|query| lookup.get_in_view(view.as_deref(), &query)).collect::<Vec<_>>()
            };
            match self.wait_for_disk(count, read_all).await {
                Ok(values) => values,
                Err(error) => (0..count).map(|_| Err(self.deny(caller, None, error.clone()))).collect(),
            }
        };

        // Replace the `None` placeholders with the values read from disk.
        let mut from_disk = from_disk.into_iter();
        outcomes.into_iter().filter_map(|outcome| outcome.or_else(|| from_disk.next())).collect()
    }

    /// Like [`Lookup::fetch`], but may block on the disk.
    pub fn get(
        &self,
        caller: &Caller,
        wanted: &LookupTarget,
        freshness: FreshnessTarget,
    ) -> Result<OpenedValue, LookupError> {
        self.get_in_view(self.serving().view().as_deref(), &Query { caller, wanted, freshness })
    }

    /// Like [`Lookup::get`], but invokes a callback after each step of the lookup, so that the lookup benchmark
    /// can time the steps.
    pub fn get_staged(
        &self,
        caller: &Caller,
        wanted: &LookupTarget,
        freshness: FreshnessTarget,
        end_stage: &mut dyn FnMut(LookupStage),
    ) -> Result<OpenedValue, LookupError> {
        let view = self.serving().view();
        let query = Query { caller, wanted, freshness };

        let found = self.decrypt(&self.authorize_blocking(view.as_deref(), &query, &mut *end_stage)?);
        end_stage(LookupStage::Open);
        found
    }

    /// Like [`Lookup::get`], but in a state that the caller has already loaded.
    pub(crate) fn get_in_view(&self, view: Option<&View>, query: &Query<'_>) -> Result<OpenedValue, LookupError> {
        let authorized = self.authorize_blocking(view, query, |_| ())?;
        self.decrypt(&authorized)
    }
}
