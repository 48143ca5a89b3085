//! Replaces the recovery key while a voter and an edge are down. During each step, all other voters and one edge lose
//! power. The voter returns at the end, so the rotations run a second time.
//!
//! **Rules**, checked after each loss of power and each step:
//! 1. The operator's key opens every KEK of every voter's state, and a take-over from that state is whole.
//! 2. Every edge would follow a restore by the operator's key.
//! 3. No edge that has learnt the new key would follow a restore by the old one.
//! 4. Once the rotations are over, the new key opens everything without the old one.

use std::time::Duration;

use feed::sign_signer_set;
use seal::RecoveryKey;
use seams::Entropy;
use state::{
    AuthorityShare, CommandBody, EnvelopeHolder, GenerationPlan, NewRecoveryKey, NewSignerSet, RESTORE_REVISION_GAP,
    RecoveryEnvelopes, RevocationStatement, RotateAuthority, State,
    limits::PAGE_MAX,
    record::{AuthorityRecord, KekEpochRecord, KekState, MemberKey, RecoveryRecord, RecoveryStage, SignerSetRecord},
};
use types::Revision;
use wire::internal::SignerProof;

use super::{
    HEAL_TIMEOUT, Simulation,
    clock::wait_until,
    keys::{address_to, make_recovery_key},
    load::Client,
    rotation::{read_newest, replace_kek, reseal},
    shape::CLUSTER,
    voter::Voter,
};

const GUARANTEE: &str = "the operator's key restores";

struct Replacement<'a> {
    sim: &'a Simulation,
    operator: &'a Client,
    old: RecoveryKey,
    new: RecoveryKey,
    /// A backup from before the replacement.
    backup: State,
}

impl Simulation {
    pub(super) async fn replace_recovery_key(&self, operator: &Client) {
        self.await_writes(10).await;
        let new = make_recovery_key().generate_successor(&self.draws).expect("a key");
        let backup = read_newest(self, operator).await;
        let run = Replacement { sim: self, operator, old: make_recovery_key(), new, backup };

        let down = self.fleet.pick_running(self.draws.number()).expect("a voter");
        let away = &self.edges[0];
        down.crash(&self.draws);
        self.crash_edge(away, &self.draws);

        run.interrupt(run.swap()).await;
        for voter in self.fleet.running() {
            run.interrupt(run.replace_node_keys(&voter)).await;
        }
        run.rotate().await;
        run.expect_waiting(1).await;

        // The edge meets a restore before it has heard from any voter.
        self.start_edge(away).await;
        run.check();
        self.start_voter(&down).await;
        run.interrupt(run.replace_node_keys(&down)).await;
        run.rotate().await;
        run.expect_waiting(0).await;

        if !wait_until(
            || self.edges.iter().all(|edge| edge.read_replica().is_some_and(|own| has_link(&own.state))),
            HEAL_TIMEOUT,
        )
        .await
        {
            self.history.violated(GUARANTEE, format_args!("an edge has not learnt the new key"));
        }
        run.check();
    }
}

fn has_link(state: &state::Propagated) -> bool {
    state.recovery_links().is_ok_and(|record| !record.links.is_empty())
}

fn list_open_epochs(state: &State) -> Vec<KekEpochRecord> {
    let epochs = state::read_all_pages(|after| state.all_kek_epochs(after, PAGE_MAX));
    epochs.flatten().filter(|epoch| epoch.state != KekState::Destroyed).collect()
}

fn read_issuing(state: &State) -> u32 {
    state.trust().expect("a record").map_or(1, |trust| trust.issuing)
}

impl Replacement<'_> {
    async fn read(&self) -> State {
        read_newest(self.sim, self.operator).await
    }

    /// Cuts the power at a random moment of `step`.
    async fn interrupt(&self, step: impl Future<Output = ()>) {
        let sim = self.sim;
        let power_cut = async {
            self.operator.pause(Duration::from_millis(60)).await;
            let voters = sim.fleet.running();
            let edge = &sim.edges[1 + self.operator.draw(sim.edges.len() as u64 - 1) as usize];
            voters.iter().for_each(|voter| voter.crash(&sim.draws));
            sim.crash_edge(edge, &sim.draws);

            sim.start_edge(edge).await;
            for voter in &voters {
                sim.start_voter(voter).await;
            }
            self.check();
            sim.history.count("steps of a new recovery key that lost power");
        };
        Box::pin(futures::future::join(step, power_cut)).await;
        self.check();
    }

    fn seal_envelopes(&self, state: &State) -> RecoveryEnvelopes {
        let signing_key = self.new.public().signing;
        let keks = list_open_epochs(state).into_iter().map(|epoch| (epoch.domain, epoch.n, address_to(signing_key)));
        let authority = AuthorityShare { number: read_issuing(state), envelope: address_to(signing_key) };
        RecoveryEnvelopes { signing_key, keks: keks.collect(), authority }
    }

    async fn swap(&self) {
        let public = self.new.public();
        let new = NewRecoveryKey {
            key: RecoveryRecord {
                signing_key: public.signing,
                envelope_key: public.opening.encode(),
                first_set: Vec::new(),
            },
            link: restore::sign_link(CLUSTER, &self.old, &self.new),
            confirmed_by: None,
            is_reviewed: false,
            envelopes: self.seal_envelopes(&self.backup),
        };
        self.operator.commit(CommandBody::ReplaceRecoveryKey(Box::new(new))).await;
    }

    /// A simulated voter keeps its signing key.
    async fn replace_node_keys(&self, voter: &Voter) {
        let state = self.read().await;
        let node = voter.node;
        let set = state.signer_set().expect("a record").expect("signers");
        let next = SignerSetRecord { version: set.version + 1, signatures: Vec::new(), ..set };
        let signatures = vec![sign_signer_set(&voter.signing_key(), node, CLUSTER, &next)];

        let body = CommandBody::ReplaceNodeKeys {
            node,
            replaces: state.node(node).expect("a record").expect("a node").public_key,
            public_key: self.sim.draws.id().to_vec(),
            envelope_key: self.sim.draws.id().to_vec(),
            signer_set: Some(NewSignerSet { version: next.version, threshold: 1, keys: next.keys, signatures }),
        };
        self.operator.as_node().commit(body).await;
    }

    /// Does what the leader's jobs do, until no step is due.
    async fn rotate(&self) {
        let leader = self.operator.as_node();
        loop {
            let state = self.read().await;
            let job = state.recovery_job().expect("a record").expect("a replacement");
            if state.is_recovery_step_due(&job).expect("records") {
                self.interrupt(leader.commit_untracked(CommandBody::StepRecoveryKey(self.seal_envelopes(&state))))
                    .await;
            } else if let Some(rotation) = state.kek_rotation().expect("a record") {
                // These KEKs are wrapped for the old key, like one that was proposed before the swap.
                match state.find_unfinished_domain(&rotation).expect("records") {
                    Some(_) => self.interrupt(replace_kek(self.sim, self.operator)).await,
                    None => self.interrupt(leader.commit_untracked(CommandBody::FinishKekRotation)).await,
                }
            } else if job.stage == RecoveryStage::Values {
                self.interrupt(reseal(self.sim, self.operator)).await;
                self.interrupt(leader.commit(self.replace_authority(&state))).await;
            } else {
                return;
            }
        }
    }

    fn replace_authority(&self, state: &State) -> CommandBody {
        let number = read_issuing(state) + 1;
        let envelopes = vec![(EnvelopeHolder::Recovery, address_to(self.new.public().signing))];
        let authority = AuthorityRecord { certificate: number.to_be_bytes().to_vec(), envelopes };
        let new = RotateAuthority { number, authority, crossed: vec![0xcc; 8], keep_ms: 0, drop_after_ms: None };
        CommandBody::RotateAuthority(Box::new(new))
    }

    async fn expect_waiting(&self, nodes: usize) {
        let job = self.read().await.recovery_job().expect("a record").expect("a replacement");
        if job.rotated_at().is_none() || job.waiting.len() != nodes {
            self.sim.history.violated(GUARANTEE, format_args!("the rotations have ended as {job:?}"));
        }
    }

    fn check(&self) {
        let voters = self.sim.fleet.running();
        let states = voters.iter().filter_map(|voter| voter.local_state()).chain([self.backup.clone()]);
        for state in states.filter(|state| state.position() >= self.backup.position()) {
            if let Err(problem) = self.check_restore(&state) {
                self.sim.history.violated(GUARANTEE, format_args!("from the state at {}: {problem}", state.position()));
            }
        }
    }

    fn check_restore(&self, state: &State) -> Result<(), String> {
        let is_over = state.recovery_job().expect("a record").is_some_and(|job| job.rotated_at().is_some());
        let words = self.new.with_former().take(if is_over { 1 } else { 2 });
        let opened: Vec<_> = words.map(|key| address_to(key.public().signing)).collect();
        for KekEpochRecord { domain, n, .. } in list_open_epochs(state) {
            let envelope = state.envelope(&domain, n, EnvelopeHolder::Recovery).expect("a record");
            if envelope.is_none_or(|envelope| !opened.contains(&envelope)) {
                return Err(format!("KEK {n} is locked"));
            }
        }
        self.sim.check_take_over(state, None)?;

        let [by_new, by_old] = [&self.new, &self.old].map(|key| self.prove_restore(state, key));
        for edge in &self.sim.edges {
            if edge.accepts_proof(&by_new) == Some(false) {
                return Err(format!("edge {} rejects the new key", edge.node));
            }
            if edge.read_replica().is_some_and(|own| has_link(&own.state)) {
                if edge.accepts_proof(&by_old) == Some(true) {
                    return Err(format!("edge {} still follows the old key", edge.node));
                }
                self.sim.history.count("restores by the old key that an edge rejects");
            }
        }
        Ok(())
    }

    /// Begins a generation from `state`, and returns what its node would show an edge.
    fn prove_restore(&self, state: &State, key: &RecoveryKey) -> SignerProof {
        let voter = &self.sim.fleet.alive()[0];
        let plan = GenerationPlan {
            above: Revision::new(RESTORE_REVISION_GAP),
            signers: vec![MemberKey { node: voter.node, key: voter.signing_key().public() }],
            threshold: 1,
            ..GenerationPlan::default()
        };
        let begun = state::begin_generation(state, &plan, |bytes| key.sign(bytes)).expect("a generation");
        let set = begun.state.signer_set().expect("a record").expect("signers");
        let statement = RevocationStatement { cluster: CLUSTER, node: voter.node };

        let mut links = state.recovery_links().expect("a record");
        if links.links.is_empty() {
            links.push(restore::sign_link(CLUSTER, &self.old, &self.new));
        }
        SignerProof {
            statement_encoded: voter.signing_key().sign(statement, voter.node, set.version).encode(),
            signer_sets_encoded: vec![set.encode()],
            generation_encoded: begun.signed.encode(),
            links_encoded: links.encode(),
        }
    }
}
