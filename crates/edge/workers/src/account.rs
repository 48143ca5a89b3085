//! Decides which versions of an account's workers run, and which of them serve requests. This module starts nothing
//! itself: the supervisor performs the steps from [`Account::decide`] and reports their results back.
//!
//! Each worker has one *lead* version. The lead serves service bindings, and takes over the traffic share of every
//! version that is not listening. It is the first of these that has started:
//!
//! 1. the deployed version with the largest share
//! 2. the versions that were deployed after the last lead, and replaced before they could start
//! 3. the last lead, even if the plan has dropped it
//! 4. the other deployed versions that have a share
//! 5. the other replaced versions
//!
//! Every deployed version is started. A replaced one is started only when all before it in this list have failed.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock},
};

use crate::{
    plan::{SharePlan, VersionPlan, VersionState, WorkerPlan},
    program::{Contents, Member, Program, Service},
};

#[derive(Default)]
pub(crate) struct Account {
    workers: BTreeMap<String, Worker>,
}

struct Worker {
    plan: WorkerPlan,
    /// The versions that are needed, and those that are known to fail, by id.
    slots: BTreeMap<String, Slot>,
    lead: Option<String>,
    /// The versions that were in the same deployment as the lead version. When choosing a fallback, they do not count
    /// as newer than the lead.
    deployed_with_lead: Vec<String>,
}

struct Slot {
    plan: Arc<VersionPlan>,
    contents: Arc<OnceLock<Arc<Contents>>>,
    /// The last program that started. It stays here while its process is restarted.
    started: Option<Arc<Program>>,
    is_listening: bool,
    /// Set if the last start failed. An earlier process may still be listening.
    failure: Option<StartFailure>,
}

/// The reason that a start failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StartFailure {
    pub(crate) kind: FailureKind,
    /// Shown to users, so it must not contain a secret value.
    pub(crate) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailureKind {
    /// The edge is temporarily unable to serve a module or secret. The version still counts as starting.
    Transient,
    /// The edge denies access to one of the version's per-Worker secrets.
    Secret,
    Other,
}

/// The next step for a version that is needed.
pub(crate) enum Step {
    /// Do nothing, because the version's process already runs the right program.
    Keep,
    /// Start later, because a worker that this version calls is about to change versions.
    Wait,
    Start(Arc<Program>),
}

/// The status of a worker, for the front and for `/readyz`.
pub(crate) struct WorkerStatus<'a> {
    pub(crate) name: &'a str,
    pub(crate) shares: &'a [SharePlan],
    pub(crate) lead: Option<&'a str>,
    /// A version that would become the lead is being started for the first time, or the lead is being restarted.
    pub(crate) is_starting: bool,
    /// A deployed version fails to start.
    pub(crate) has_failed_version: bool,
    /// True if this worker still calls an old version of another worker, because starting it with the new version
    /// failed.
    pub(crate) is_behind: bool,
}

impl Account {
    pub(crate) fn set_plan(&mut self, plans: Vec<WorkerPlan>) {
        let mut previous = std::mem::take(&mut self.workers);
        for plan in plans {
            let worker = match previous.remove(&plan.name) {
                Some(worker) => worker.with_plan(plan),
                None => Worker { plan, slots: BTreeMap::new(), lead: None, deployed_with_lead: Vec::new() },
            };
            self.workers.insert(worker.plan.name.clone(), worker);
        }
    }

    pub(crate) fn note_started(&mut self, program: Arc<Program>) {
        if let Some(slot) = self.slot_mut(&program.main) {
            slot.started = Some(program);
            slot.is_listening = true;
            slot.failure = None;
        }
    }

    pub(crate) fn note_exited(&mut self, service: &Service) {
        if let Some(slot) = self.slot_mut(service) {
            slot.is_listening = false;
        }
    }

    /// Records a failed start, and returns true if the reason differs from that of the previous failure. A process that
    /// is already listening for `service` keeps running, unless one of the versions inside it must stop.
    pub(crate) fn note_failed(&mut self, service: &Service, failure: StartFailure) -> bool {
        let must_stop = self
            .started(service)
            .is_some_and(|program| program.has_member(|member, plan| self.must_stop(member, plan)));
        let Some(slot) = self.slot_mut(service) else { return false };
        if must_stop || !slot.is_listening {
            slot.started = None;
            slot.is_listening = false;
        }

        let is_new = slot.failure.as_ref().is_none_or(|earlier| earlier.reason != failure.reason);
        slot.failure = Some(failure);
        is_new
    }

    /// Returns a step for each version that is needed. All other processes must stop.
    pub(crate) fn decide(&mut self) -> BTreeMap<Service, Step> {
        let needed: Vec<Service> = self.workers.values_mut().flat_map(Worker::choose_versions).collect();
        let steps: BTreeMap<Service, Step> =
            needed.into_iter().filter_map(|service| Some((service.clone(), self.next_step(&service)?))).collect();

        for (service, _) in steps.iter().filter(|(_, step)| matches!(step, Step::Keep)) {
            // The running program no longer needs replacing, so clear any error from an attempt to replace it.
            if let Some(slot) = self.slot_mut(service) {
                slot.failure = None;
            }
        }

        steps
    }

    fn next_step(&self, service: &Service) -> Option<Step> {
        let slot = self.slot(service)?;
        let must_stop = |member: &Service, plan: &VersionPlan| self.must_stop(member, plan);

        // Restart the last working program if its process crashed, or if one of the versions inside it must stop. Leave
        // out the versions that must stop. Any other update is applied after the restarted process is listening.
        if let Some(started) = &slot.started
            && (!slot.is_listening || started.has_member(must_stop))
        {
            return Some(Step::Start(Arc::new(started.without(must_stop))));
        }

        // Resolve each service binding to the lead of the called worker.
        let mut calls = BTreeMap::new();
        for name in slot.plan.called_workers() {
            let Some(called) = self.workers.get(name) else { continue };
            if name == service.worker {
                calls.insert(name.to_owned(), service.clone());
            } else if called.is_about_to_change() && !self.reaches(name, &service.worker) {
                // Wait until the called worker's new version has started. Two workers that call each other never wait
                // here, because they would deadlock. They start first, and are restarted later to connect to each
                // other's new versions.
                return Some(Step::Wait);
            } else if let Some(lead) = called.running_lead() {
                calls.insert(name.to_owned(), Service::new(name, lead));
            }
        }

        let member = Member { plan: slot.plan.clone(), calls, contents: slot.contents.clone() };
        let program = Program::link(service, member, |called| self.started(called), must_stop);
        Some(if slot.started.as_deref() == Some(&program) { Step::Keep } else { Step::Start(Arc::new(program)) })
    }

    /// Whether a chain of service bindings leads from one worker to another.
    fn reaches(&self, from: &str, to: &str) -> bool {
        let mut seen = BTreeSet::new();
        let mut pending = vec![from];
        while let Some(name) = pending.pop() {
            if let Some(worker) = self.workers.get(name)
                && seen.insert(name)
            {
                pending.extend(worker.slots.values().flat_map(|slot| slot.plan.called_workers()));
            }
        }

        seen.contains(to)
    }

    fn must_stop(&self, service: &Service, plan: &VersionPlan) -> bool {
        !self.workers.contains_key(&service.worker) || self.is_withdrawn(service, plan)
    }

    /// Whether the version holds a secret that it is no longer allowed to have.
    pub(crate) fn is_withdrawn(&self, service: &Service, plan: &VersionPlan) -> bool {
        self.workers.get(&service.worker).is_some_and(|worker| worker.is_withdrawn(plan))
    }

    pub(crate) fn is_listening(&self, service: &Service) -> bool {
        self.slot(service).is_some_and(|slot| slot.is_listening)
    }

    pub(crate) fn has_failed(&self, service: &Service) -> bool {
        self.slot(service).is_some_and(|slot| slot.failure.is_some())
    }

    pub(crate) fn statuses(&self) -> impl Iterator<Item = WorkerStatus<'_>> {
        self.workers.values().map(|worker| {
            let is_starting = |id: &str| worker.slots.get(id).is_none_or(|slot| !slot.is_listening);
            WorkerStatus {
                name: &worker.plan.name,
                shares: &worker.plan.shares,
                lead: worker.running_lead(),
                is_starting: worker.candidates().into_iter().find(|id| !worker.has_failed(id)).is_some_and(is_starting),
                has_failed_version: worker.plan.shares.iter().any(|share| worker.has_failed(&share.version)),
                is_behind: worker.slots.values().any(|slot| slot.is_listening && slot.failure.is_some()),
            }
        })
    }

    /// The states of the deployed versions, and of replaced ones that still serve requests or service bindings.
    pub(crate) fn states(&self) -> BTreeMap<Service, VersionState> {
        let programs =
            self.workers.values().flat_map(|worker| worker.slots.values()).filter_map(|slot| slot.started.as_ref());
        let members = programs
            .flat_map(|program| program.members.keys())
            .filter(|service| self.workers.contains_key(&service.worker));
        let mut states: BTreeMap<_, _> = members.map(|service| (service.clone(), VersionState::Running)).collect();

        for (name, worker) in &self.workers {
            for share in &worker.plan.shares {
                states.insert(Service::new(name, &share.version), worker.state(&share.version));
            }
        }

        states
    }

    fn started(&self, service: &Service) -> Option<&Program> {
        self.slot(service)?.started.as_deref()
    }

    fn slot(&self, service: &Service) -> Option<&Slot> {
        self.workers.get(&service.worker)?.slots.get(&service.version)
    }

    fn slot_mut(&mut self, service: &Service) -> Option<&mut Slot> {
        self.workers.get_mut(&service.worker)?.slots.get_mut(&service.version)
    }
}

impl Worker {
    fn with_plan(mut self, plan: WorkerPlan) -> Self {
        let previous = std::mem::replace(&mut self.plan, plan);
        let slots = std::mem::take(&mut self.slots);

        for (id, mut slot) in slots {
            // A redeployed version gets a fresh attempt, so that its old failure is not reported for the new
            // deployment.
            let is_deployed_again = slot.started.is_none() && self.plan.is_deployed(&id) && !previous.is_deployed(&id);
            if is_deployed_again || self.is_withdrawn(&slot.plan) {
                continue;
            }

            // A known version's plan can still change, because `cinnabar consumer bind` edits its bindings.
            if let Some(planned) = self.plan.version(&id)
                && *planned != *slot.plan
            {
                slot.plan = Arc::new(planned.clone());
            }
            self.slots.insert(id, slot);
        }

        self
    }

    /// Chooses the lead version, which serves service bindings and fallback traffic. Returns the versions that must
    /// run, and drops the state that is no longer needed.
    fn choose_versions(&mut self) -> Vec<Service> {
        if let Some(lead) = self.candidates().into_iter().find(|id| self.has_started(id)).map(str::to_owned) {
            if self.plan.is_deployed(&lead) {
                self.deployed_with_lead = self.plan.shares.iter().map(|share| share.version.clone()).collect();
            }
            self.lead = Some(lead);
        }

        // Run the deployed versions and the current lead version. Also go through `candidates` in order of preference,
        // and run each up to and including the first that has not failed.
        let candidates = self.candidates();
        let tried = candidates.iter().position(|id| !self.has_failed(id)).map_or(candidates.len(), |first| first + 1);
        let deployed = self.plan.shares.iter().map(|share| share.version.as_str());
        let needed: BTreeSet<String> =
            deployed.chain(candidates.into_iter().take(tried)).chain(self.lead.as_deref()).map(str::to_owned).collect();

        // Remember a failure for as long as the plan lists its version.
        self.slots.retain(|id, slot| {
            needed.contains(id) || (slot.started.is_none() && slot.failure.is_some() && self.plan.version(id).is_some())
        });

        for version in &self.plan.versions {
            if !needed.contains(&version.id) || version.withdrawn_secret().is_some() {
                continue;
            }

            let new = || Slot {
                plan: Arc::new(version.clone()),
                contents: Arc::default(),
                started: None,
                is_listening: false,
                failure: None,
            };
            self.slots.entry(version.id.clone()).or_insert_with(new);
        }

        needed.iter().map(|id| Service::new(&self.plan.name, id)).collect()
    }

    /// The versions that may become the lead, in the order of preference given in the module documentation.
    fn candidates(&self) -> Vec<&str> {
        let mut shares: Vec<&SharePlan> = self.plan.shares.iter().filter(|share| share.basis_points > 0).collect();
        shares.sort_by_key(|share| Reverse(share.basis_points));
        let mut deployed = shares.into_iter().map(|share| share.version.as_str());
        let largest = deployed.next();

        // Do not fall back if the main deployed version lacks a secret. Otherwise deleting a secret would revive an
        // earlier version, which has an old value or none.
        let may_fall_back = !largest.is_some_and(|id| self.lacks_secret(id));
        let replaced = self
            .plan
            .versions
            .iter()
            .map(|version| version.id.as_str())
            .filter(|id| may_fall_back && !self.plan.is_deployed(id));
        let replaced: Vec<&str> = replaced.collect();

        let lead = self.lead.as_deref();
        let is_newer = |id: &str| {
            lead.is_some_and(|lead| lead != id && !self.plan.is_deployed(lead))
                && !self.deployed_with_lead.iter().any(|old| old == id)
        };
        let (newer, older) = replaced.split_at(replaced.iter().take_while(|id| is_newer(id)).count());

        largest
            .into_iter()
            .chain(newer.iter().copied())
            .chain(lead)
            .chain(deployed)
            .chain(older.iter().copied())
            .collect()
    }

    fn running_lead(&self) -> Option<&str> {
        self.lead.as_deref().filter(|id| self.has_started(id))
    }

    /// Whether this worker is about to switch to a version that has not started yet. Workers that call it then wait
    /// before they start. A switch from one fallback version to another does not count.
    fn is_about_to_change(&self) -> bool {
        let next = self.candidates().into_iter().find(|id| !self.has_failed(id));
        next.is_some_and(|id| !self.has_started(id) && (self.plan.is_deployed(id) || self.running_lead().is_none()))
    }

    fn has_started(&self, id: &str) -> bool {
        self.slots.get(id).is_some_and(|slot| slot.started.is_some())
    }

    fn has_failed(&self, id: &str) -> bool {
        match self.slots.get(id) {
            Some(slot) => slot.started.is_none() && slot.failure.is_some(),
            None => self.plan.version(id).is_none_or(|version| version.withdrawn_secret().is_some()),
        }
    }

    fn lacks_secret(&self, id: &str) -> bool {
        let failure = self.slots.get(id).and_then(|slot| slot.failure.as_ref());
        failure.is_some_and(|failure| failure.kind == FailureKind::Secret)
            || self.plan.version(id).and_then(VersionPlan::withdrawn_secret).is_some()
    }

    fn is_withdrawn(&self, version: &VersionPlan) -> bool {
        match self.plan.version(&version.id) {
            Some(planned) => planned.withdrawn_secret().is_some(),
            // The plan no longer lists this version, so it does not say whether the version's secrets are withdrawn.
            // Treat a secret as withdrawn if a listed version has a withdrawn secret of the same name.
            None => {
                let mut secrets = self.plan.versions.iter().flat_map(VersionPlan::own_secrets);
                secrets.any(|(name, withdrawn)| withdrawn && version.own_secrets().any(|(held, _)| held == name))
            }
        }
    }

    fn state(&self, id: &str) -> VersionState {
        if let Some(name) = self.plan.version(id).and_then(VersionPlan::withdrawn_secret) {
            let reason = format!(
                "its secret {name} was deleted, or Workers may not read it; set it again: wrangler secret put {name}"
            );
            return VersionState::Failed { reason };
        }

        match self.slots.get(id) {
            Some(Slot { is_listening: true, .. }) => VersionState::Running,
            Some(Slot { failure: Some(failure), .. }) if failure.kind != FailureKind::Transient => {
                VersionState::Failed { reason: failure.reason.clone() }
            }
            _ => VersionState::Starting,
        }
    }
}

#[cfg(test)]
mod tests;
