//! Decides which versions of an account's workers run, and which of them answer. It starts nothing itself: the
//! supervisor does what [`Account::decide`] says, and tells what came of it.
//!
//! Each worker has one *lead* version. The lead answers service bindings, and takes the share of every version that
//! does not listen. It is the first of these that has started:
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
    /// The versions that were deployed together with the lead. They are not newer than it.
    beside_lead: Vec<String>,
}

struct Slot {
    plan: Arc<VersionPlan>,
    contents: Arc<OnceLock<Arc<Contents>>>,
    /// The last program that started. It stays here while its process is restarted.
    started: Option<Arc<Program>>,
    listens: bool,
    /// The last start failed. An earlier process may still listen.
    fault: Option<Fault>,
}

/// The reason that a start failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) kind: FaultKind,
    /// Users read this, so it holds no value.
    pub(crate) reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FaultKind {
    /// The edge cannot give a part now. The version still counts as starting.
    Passing,
    /// The edge rejects one of the version's own secrets.
    Secret,
    Other,
}

/// The next step for a version that is needed.
pub(crate) enum Step {
    /// Its process runs the right program.
    Keep,
    /// A worker that it calls is about to change.
    Wait,
    Start(Arc<Program>),
}

/// The state of a worker, for the front and for `/readyz`.
pub(crate) struct Standing<'a> {
    pub(crate) name: &'a str,
    pub(crate) shares: &'a [SharePlan],
    pub(crate) lead: Option<&'a str>,
    /// A version that would become the lead is being started for the first time, or the lead is being restarted.
    pub(crate) is_starting: bool,
    /// A deployed version does not start.
    pub(crate) has_fault: bool,
    /// It goes on calling replaced versions of other workers, because it does not start with their new ones.
    pub(crate) is_behind: bool,
}

impl Account {
    pub(crate) fn set_plan(&mut self, plans: Vec<WorkerPlan>) {
        let mut before = std::mem::take(&mut self.workers);
        for plan in plans {
            let worker = match before.remove(&plan.name) {
                Some(worker) => worker.with_plan(plan),
                None => Worker { plan, slots: BTreeMap::new(), lead: None, beside_lead: Vec::new() },
            };
            self.workers.insert(worker.plan.name.clone(), worker);
        }
    }

    pub(crate) fn note_started(&mut self, program: Arc<Program>) {
        if let Some(slot) = self.slot_mut(&program.main) {
            (slot.started, slot.listens, slot.fault) = (Some(program), true, None);
        }
    }

    pub(crate) fn note_exited(&mut self, service: &Service) {
        if let Some(slot) = self.slot_mut(service) {
            slot.listens = false;
        }
    }

    /// Returns whether the reason is a new one. A process that listens stays, unless it holds a version that must end.
    pub(crate) fn note_failed(&mut self, service: &Service, fault: Fault) -> bool {
        let must_end =
            self.started(service).is_some_and(|program| program.has_member(|member, plan| self.must_end(member, plan)));
        let Some(slot) = self.slot_mut(service) else { return false };
        if must_end || !slot.listens {
            (slot.started, slot.listens) = (None, false);
        }
        let is_new = slot.fault.as_ref().is_none_or(|earlier| earlier.reason != fault.reason);
        slot.fault = Some(fault);
        is_new
    }

    /// Returns a step for each version that is needed. All other processes must end.
    pub(crate) fn decide(&mut self) -> BTreeMap<Service, Step> {
        let needed: Vec<Service> = self.workers.values_mut().flat_map(Worker::choose_versions).collect();
        let steps: BTreeMap<Service, Step> =
            needed.into_iter().filter_map(|service| Some((service.clone(), self.next_step(&service)?))).collect();
        for (service, _) in steps.iter().filter(|(_, step)| matches!(step, Step::Keep)) {
            // The program that failed is no longer wanted.
            self.slot_mut(service).into_iter().for_each(|slot| slot.fault = None);
        }
        steps
    }

    fn next_step(&self, service: &Service) -> Option<Step> {
        let slot = self.slot(service)?;
        let must_end = |member: &Service, plan: &VersionPlan| self.must_end(member, plan);
        // After a crash, and to get rid of a version, start what is known to work. Changes can follow when it listens.
        if let Some(started) = slot.started.as_ref().filter(|started| !slot.listens || started.has_member(must_end)) {
            return Some(Step::Start(Arc::new(started.without(must_end))));
        }
        let mut calls = BTreeMap::new();
        for name in slot.plan.called_workers() {
            let Some(called) = self.workers.get(name) else { continue };
            if name == service.worker {
                calls.insert(name.to_owned(), service.clone());
            } else if called.is_about_to_change() && !self.reaches(name, &service.worker) {
                // Workers that call each other cannot both wait. They start without each other, and then once more.
                return Some(Step::Wait);
            } else if let Some(lead) = called.running_lead() {
                calls.insert(name.to_owned(), Service::new(name, lead));
            }
        }
        let member = Member { plan: slot.plan.clone(), calls, contents: slot.contents.clone() };
        let program = Program::link(service, member, |called| self.started(called), must_end);
        Some(if slot.started.as_deref() == Some(&program) { Step::Keep } else { Step::Start(Arc::new(program)) })
    }

    /// Tells if a chain of service bindings leads from one worker to another.
    fn reaches(&self, from: &str, to: &str) -> bool {
        let mut seen = BTreeSet::new();
        let mut waiting = vec![from];
        while let Some(name) = waiting.pop() {
            if let Some(worker) = self.workers.get(name).filter(|_| seen.insert(name)) {
                waiting.extend(worker.slots.values().flat_map(|slot| slot.plan.called_workers()));
            }
        }
        seen.contains(to)
    }

    fn must_end(&self, service: &Service, plan: &VersionPlan) -> bool {
        !self.workers.contains_key(&service.worker) || self.is_withdrawn(service, plan)
    }

    /// Tells if the version holds a secret that it may not have any more.
    pub(crate) fn is_withdrawn(&self, service: &Service, plan: &VersionPlan) -> bool {
        self.workers.get(&service.worker).is_some_and(|worker| worker.is_withdrawn(plan))
    }

    pub(crate) fn listens(&self, service: &Service) -> bool {
        self.slot(service).is_some_and(|slot| slot.listens)
    }

    pub(crate) fn has_failed(&self, service: &Service) -> bool {
        self.slot(service).is_some_and(|slot| slot.fault.is_some())
    }

    pub(crate) fn standings(&self) -> impl Iterator<Item = Standing<'_>> {
        self.workers.values().map(|worker| {
            let is_starting = |id: &str| worker.slots.get(id).is_none_or(|slot| !slot.listens);
            Standing {
                name: &worker.plan.name,
                shares: &worker.plan.shares,
                lead: worker.running_lead(),
                is_starting: worker.candidates().into_iter().find(|id| !worker.has_failed(id)).is_some_and(is_starting),
                has_fault: worker.plan.shares.iter().any(|share| worker.has_failed(&share.version)),
                is_behind: worker.slots.values().any(|slot| slot.listens && slot.fault.is_some()),
            }
        })
    }

    /// The states of the deployed versions, and of the replaced ones that still answer callers or service bindings.
    pub(crate) fn states(&self) -> BTreeMap<Service, VersionState> {
        let programs =
            self.workers.values().flat_map(|worker| worker.slots.values()).filter_map(|slot| slot.started.as_ref());
        let members = programs
            .flat_map(|program| program.members.keys())
            .filter(|service| self.workers.contains_key(&service.worker));
        let mut states: BTreeMap<_, _> = members.map(|service| (service.clone(), VersionState::Running)).collect();
        for (name, worker) in &self.workers {
            states.extend(
                worker
                    .plan
                    .shares
                    .iter()
                    .map(|share| (Service::new(name, &share.version), worker.state(&share.version))),
            );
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
        let before = std::mem::replace(&mut self.plan, plan);
        let slots = std::mem::take(&mut self.slots);
        for (id, mut slot) in slots {
            // A version that is deployed again gets a fresh attempt, so that its old fault is not reported for the new
            // deployment.
            let is_deployed_again = slot.started.is_none() && self.plan.is_deployed(&id) && !before.is_deployed(&id);
            if is_deployed_again || self.is_withdrawn(&slot.plan) {
                continue;
            }
            // `cinnabar bind` changes the bindings of a version.
            if let Some(planned) = self.plan.version(&id).filter(|planned| **planned != *slot.plan) {
                slot.plan = Arc::new(planned.clone());
            }
            self.slots.insert(id, slot);
        }
        self
    }

    /// Chooses the lead, forgets the versions that are not needed, and returns the others.
    fn choose_versions(&mut self) -> Vec<Service> {
        if let Some(lead) = self.candidates().into_iter().find(|id| self.has_started(id)).map(str::to_owned) {
            if self.plan.is_deployed(&lead) {
                self.beside_lead = self.plan.shares.iter().map(|share| share.version.clone()).collect();
            }
            self.lead = Some(lead);
        }
        let candidates = self.candidates();
        let tried = candidates.iter().position(|id| !self.has_failed(id)).map_or(candidates.len(), |first| first + 1);
        let deployed = self.plan.shares.iter().map(|share| share.version.as_str());
        let needed: BTreeSet<String> =
            deployed.chain(candidates.into_iter().take(tried)).chain(self.lead.as_deref()).map(str::to_owned).collect();
        self.slots.retain(|id, slot| {
            needed.contains(id) || (slot.started.is_none() && slot.fault.is_some() && self.plan.version(id).is_some())
        });
        for version in self
            .plan
            .versions
            .iter()
            .filter(|version| needed.contains(&version.id) && version.withdrawn_secret().is_none())
        {
            let new = || Slot {
                plan: Arc::new(version.clone()),
                contents: Arc::default(),
                started: None,
                listens: false,
                fault: None,
            };
            self.slots.entry(version.id.clone()).or_insert_with(new);
        }
        needed.iter().map(|id| Service::new(&self.plan.name, id)).collect()
    }

    /// The versions that may be the lead, in the order of this module's header.
    fn candidates(&self) -> Vec<&str> {
        let mut shares: Vec<&SharePlan> = self.plan.shares.iter().filter(|share| share.basis_points > 0).collect();
        shares.sort_by_key(|share| Reverse(share.basis_points));
        let mut deployed = shares.into_iter().map(|share| share.version.as_str());
        let largest = deployed.next();
        // Whoever deletes a secret does not want an earlier version to come back, with an earlier value or without any.
        let may_go_back = !largest.is_some_and(|id| self.lacks_secret(id));
        let replaced = self
            .plan
            .versions
            .iter()
            .map(|version| version.id.as_str())
            .filter(|id| may_go_back && !self.plan.is_deployed(id));
        let replaced: Vec<&str> = replaced.collect();
        let lead = self.lead.as_deref();
        let is_newer = |id: &str| {
            lead.is_some_and(|lead| lead != id && !self.plan.is_deployed(lead))
                && !self.beside_lead.iter().any(|old| old == id)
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

    /// Tells if its callers should wait for a version that is starting. They do not wait for one stand-in to replace
    /// another.
    fn is_about_to_change(&self) -> bool {
        let next = self.candidates().into_iter().find(|id| !self.has_failed(id));
        next.is_some_and(|id| !self.has_started(id) && (self.plan.is_deployed(id) || self.running_lead().is_none()))
    }

    fn has_started(&self, id: &str) -> bool {
        self.slots.get(id).is_some_and(|slot| slot.started.is_some())
    }

    fn has_failed(&self, id: &str) -> bool {
        match self.slots.get(id) {
            Some(slot) => slot.started.is_none() && slot.fault.is_some(),
            None => self.plan.version(id).is_none_or(|version| version.withdrawn_secret().is_some()),
        }
    }

    fn lacks_secret(&self, id: &str) -> bool {
        let fault = self.slots.get(id).and_then(|slot| slot.fault.as_ref());
        fault.is_some_and(|fault| fault.kind == FaultKind::Secret)
            || self.plan.version(id).and_then(VersionPlan::withdrawn_secret).is_some()
    }

    fn is_withdrawn(&self, version: &VersionPlan) -> bool {
        match self.plan.version(&version.id) {
            Some(planned) => planned.withdrawn_secret().is_some(),
            // The plan says nothing about a version that it has dropped, so go by the same name in the other versions.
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
            Some(Slot { listens: true, .. }) => VersionState::Running,
            Some(Slot { fault: Some(fault), .. }) if fault.kind != FaultKind::Passing => {
                VersionState::Failed { reason: fault.reason.clone() }
            }
            _ => VersionState::Starting,
        }
    }
}

#[cfg(test)]
mod tests;
