//! Rotates keys during fault injection: replaces data keys and the KEK, and reseals all values, using the commands that
//! a leader would propose.
//!
//! The oracle checks every lookup meanwhile. So a value that an edge cannot open, or a data key that is deleted too
//! early, fails the run.

use std::time::Duration;

use seams::Entropy;
use state::{
    CommandBody, KekStep, NewSecret, RejectionKind, ResealCursor, ResealStep, ResealedValue, State, limits::PAGE_MAX,
};
use types::{Comment, SecretId, SecretName, ValueId};

use super::{
    Simulation,
    keys::{ACCOUNT, STORE, domain, wrap_for_recovery},
    load::{Client, Expect},
    oracle::Intent,
};

/// Mints a new data key. Without a grace period, the cluster must reject a value sealed under the previous key.
pub(super) async fn replace_data_key(client: &Client, grace: bool) {
    let (minted, dek) = client.shared.keys.mint();
    client.commit(CommandBody::MintDek { account: ACCOUNT, dek, grace }).await;
    client.shared.keys.adopt(minted);
    client.shared.history.count("data keys rotated");
    if grace {
        return;
    }

    let secret = SecretId::from_bytes(client.entropy.id());
    let value = ValueId::from_bytes(client.entropy.id());
    let name: SecretName = "LATE".parse().expect("a name");
    let Some(sealed) = client.shared.keys.seal_under_previous_key(value, client.value(STORE, secret, &name)) else {
        return;
    };

    let scopes = std::iter::once("workers".parse().expect("a scope")).collect();
    let item = NewSecret { id: secret, name, scopes, comment: Comment::new("").expect("a comment"), value: sealed };
    let body = CommandBody::CreateSecrets { account: ACCOUNT, store: STORE, items: vec![item], new_dek: None };
    client.submit(Intent::Control, body, Expect::Rejected(RejectionKind::Reseal)).await;
}

pub(super) async fn rotate_and_reseal(sim: &Simulation, operator: &Client) {
    operator.commit_untracked(CommandBody::RotateKek { domains: Vec::new(), reseal: true }).await;
    replace_kek(sim, operator).await;
    operator.as_node().commit(CommandBody::FinishKekRotation).await;
    operator.shared.history.count("KEKs rotated");
    reseal(sim, operator).await;
}

pub(super) async fn replace_kek(sim: &Simulation, operator: &Client) {
    let leader = operator.as_node();
    let keys = &operator.shared.keys;

    // Activate a new KEK.
    let old = keys.epoch();
    let (new, commitment) = keys.create_next_epoch();
    let step = |epoch, step| CommandBody::KekEpoch { domain: domain(), epoch, step };
    leader.commit(step(new, KekStep::Announce { commitment, envelopes: wrap_for_recovery() })).await;
    leader.commit(step(new, KekStep::Activate)).await;
    replace_data_key(operator, true).await;

    // Rewrap the data keys, and destroy the old KEK.
    let deks = read_newest(sim, operator).await.deks_under(&domain(), old, PAGE_MAX).expect("data keys");
    leader.commit(CommandBody::RewrapDeks { items: deks.iter().map(|dek| keys.rewrap(dek, old)).collect() }).await;
    leader.commit(step(old, KekStep::Destroy)).await;
}

/// Carries out the reseal that has begun. Only the newest data key may remain.
pub(super) async fn reseal(sim: &Simulation, operator: &Client) {
    let leader = operator.as_node();
    let new = operator.shared.keys.epoch();
    replace_data_key(operator, true).await;

    while let Some(body) = plan_step(operator, &read_newest(sim, operator).await) {
        leader.commit_untracked(body).await;
    }
    let left = read_newest(sim, operator).await.deks_under(&domain(), new, PAGE_MAX).expect("data keys").len();
    if left != 1 {
        operator.shared.history.violated("P2", format_args!("{left} data keys are left after a reseal"));
    }
    operator.shared.history.count("reseals");
}

/// Plans the reseal step for the next store. Returns `None` when the job has finished.
fn plan_step(client: &Client, state: &State) -> Option<CommandBody> {
    let (_, job) = state.reseals().expect("jobs").pop().filter(|(_, job)| job.ended.is_none())?;
    let from = ResealCursor { job: None, id: job.id, cursor: job.cursor };
    let Some(first) = state.next_kept_secret(None, job.cursor).expect("secrets") else {
        return Some(CommandBody::FinishReseal(from));
    };

    let store = first.record.store;
    let next = |last: &state::KeptSecret| state.next_kept_secret(Some(store), Some((store, last.id))).expect("secrets");
    let mut step = ResealStep {
        from,
        account: ACCOUNT,
        store,
        new_dek: None,
        values: Vec::new(),
        last_done: None,
        secrets_done: 0,
        values_unreadable: 0,
    };

    for secret in std::iter::successors(Some(first), next) {
        for (id, old) in &secret.values {
            let value = client.shared.keys.seal_again(*id).expect("a value that a writer has sealed");
            step.values.push(ResealedValue { secret: secret.id, replaces: old.dek, value });
        }
        step.last_done = Some(secret.id);
        step.secrets_done += 1;
    }

    Some(CommandBody::ResealValues(Box::new(step)))
}

pub(super) async fn read_newest(sim: &Simulation, client: &Client) -> State {
    loop {
        if let Some(voter) = sim.fleet.pick_running(client.draw(u64::MAX))
            && let Some(state) = voter.read().await
        {
            return state;
        }
        client.pause(Duration::from_millis(200)).await;
    }
}
