//! Runs the steps of a reseal. Each decrypts the job's next values, and seals them under the current data key of their
//! store's domain.
//!
//! **Invariants**
//! 1. A new sealed value replaces the only copy of the old one. So it is opened and compared before it is proposed.
//! 2. A value that cannot be opened keeps its ciphertext and data key. The job counts it, logs its secret, and
//!    continues.

use std::sync::Arc;

use state::{
    CommandBody, KeptSecret, ReplyBody, ResealCursor, ResealStep, ResealedValue, State,
    record::{ResealRecord, ValueRecord},
};
use types::{KeyDomain, StoreId, ValueId};
use wire::ErrorKind;

use crate::{
    core::Core,
    error::{ApiError, IntoApi, broken},
    keys::{self, SealingKey, SecretLocation},
};

/// One step seals at most this many values, and about this many bytes. Other writers wait behind it for a few
/// milliseconds.
const VALUES_AT_A_TIME: usize = 250;
const BYTES_AT_A_TIME: usize = 1 << 20;
/// One step examines at most this many secrets, even if none of them needs resealing.
const SECRETS_AT_A_TIME: u32 = 2_000;

/// Proposes the next step of an unfinished reseal. Returns false if there is none.
pub(super) async fn propose_next_step(core: &Arc<Core>) -> Result<bool, ApiError> {
    let state = core.consensus.local_state();
    // A reseal of a single store goes first. That store is moving to another key domain, whose edges are waiting for
    // its values.
    let Some((within, job)) = state.reseals()?.into_iter().rfind(|(_, job)| job.ended.is_none()) else {
        return Ok(false);
    };

    let values = job.values_resealed;
    let unreadable = job.values_unreadable;
    let planner = core.clone();
    let body = keys::run_blocking(move || plan_step(&planner, &state, within, &job)).await??;
    if let ReplyBody::UnusedDeksDeleted { count: deleted_keys } = core.propose_own(body).await?.body {
        tracing::info!(
            store = within.map(tracing::field::display),
            values,
            unreadable,
            deleted_keys,
            "finished re-encrypting values"
        );
    }
    Ok(true)
}

fn plan_step(core: &Core, state: &State, within: Option<StoreId>, job: &ResealRecord) -> Result<CommandBody, ApiError> {
    let from = ResealCursor { job: within, id: job.id, cursor: job.cursor };
    let Some(mut secret) = state.next_kept_secret(within, job.cursor)? else {
        return Ok(CommandBody::FinishReseal(from));
    };

    let account = secret.record.account;
    let store = secret.record.store;
    let domain = state.domain_of_store(store)?;
    let key = SealingKey::choose(core, state, account, &domain, VALUES_AT_A_TIME)?;

    let step = ResealStep {
        from,
        account,
        store,
        new_dek: None,
        values: Vec::new(),
        last_done: None,
        secrets_done: 0,
        values_unreadable: 0,
    };
    let mut plan = Plan { core, state, era: job.era, domain, key, step, bytes: 0 };
    while plan.add_secret(&secret)? && plan.step.secrets_done < SECRETS_AT_A_TIME {
        let Some(next) = state.next_kept_secret(Some(store), Some((store, secret.id)))? else { break };
        secret = next;
    }

    let new_dek = if plan.step.values.is_empty() { None } else { plan.key.new_dek };
    Ok(CommandBody::ResealValues(Box::new(ResealStep { new_dek, ..plan.step })))
}

/// Collects the re-encrypted values for one step of a reseal.
struct Plan<'a> {
    core: &'a Core,
    state: &'a State,
    era: u32,
    domain: KeyDomain,
    key: SealingKey,
    step: ResealStep,
    bytes: usize,
}

impl Plan<'_> {
    /// Adds a secret's values that need resealing. Returns false if the step fills up before all are added.
    fn add_secret(&mut self, secret: &KeptSecret) -> Result<bool, ApiError> {
        let mut unreadable = 0;
        for (id, value) in &secret.values {
            let dek = self.state.dek(secret.record.account, value.dek)?;
            if value.domain == self.domain && dek.is_some_and(|dek| dek.era >= self.era) {
                continue;
            }
            if self.step.values.len() >= VALUES_AT_A_TIME || self.bytes >= BYTES_AT_A_TIME {
                return Ok(false);
            }

            match self.reseal_value(secret, *id, value)? {
                Some(resealed) => self.step.values.push(resealed),
                None => unreadable += 1,
            }
            self.bytes += value.sealed.plaintext_len();
        }

        self.step.last_done = Some(secret.id);
        self.step.secrets_done += 1;
        self.step.values_unreadable += unreadable;
        Ok(true)
    }

    /// Re-encrypts one value. Returns `None` if the value is corrupt. Returns an error if this node merely lacks the
    /// key, so that the step is retried.
    fn reseal_value(
        &self,
        secret: &KeptSecret,
        id: ValueId,
        value: &ValueRecord,
    ) -> Result<Option<ResealedValue>, ApiError> {
        let plaintext = match keys::open_sealed(&self.core.ring, self.state, &secret.record, id, value) {
            Ok(plaintext) => plaintext,
            Err(error) if error.kind == ErrorKind::Locked => return Err(error),
            Err(error) => {
                let store = secret.record.store;
                let secret = secret.id;
                tracing::error!(
                    %store,
                    %secret,
                    reason = error.message,
                    "skipped re-encrypting a value: its ciphertext cannot be opened"
                );
                return Ok(None);
            }
        };

        let location = SecretLocation { store: secret.record.store, secret: secret.id, name: &secret.record.name };
        let sealed = self.key.seal(self.core, location, id, plaintext.expose())?;
        if self.key.open(self.core, location, &sealed).into_api()?.expose() != plaintext.expose() {
            return Err(broken("a re-encrypted value does not decrypt to its original plaintext"));
        }
        Ok(Some(ResealedValue { secret: secret.id, replaces: value.dek, value: sealed }))
    }
}
