//! Computes a plan: the steps from the comparison, as the control node has previewed them.

use std::collections::BTreeSet;

use cli_core::Failure;
use client::{Client, ClientError};
use wire::{
    ErrorKind, PublicError,
    v1::{self, VariableStatus, access_step::Request},
};

use crate::{
    cluster::Cluster,
    diff,
    model::AccessFile,
    names::ConsumerId,
    ownership::Ownership,
    problem::{Line, Problem, report_problems},
    step::{Action, Phase, Step},
};

/// How often a plan is computed while others keep changing the same objects.
const ATTEMPTS_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removals {
    ListOnly,
    Prune,
}

pub struct Plan {
    /// What a run does, in order.
    pub steps: Vec<Step>,
    /// The removals that a run leaves out, because it does not prune or because their consumer waits for a secret.
    pub(crate) unlisted: Vec<Step>,
    /// The bindings and rotations whose secrets do not exist yet.
    pub(crate) waiting: Vec<Step>,
    /// The unlisted stores that cannot be deleted.
    pub(crate) kept: Vec<KeptStore>,
    pub(crate) missing: Vec<MissingVariable>,
    pub(crate) ownership: Ownership,
    /// Who gains or loses access. Its `steps` and `needs` have been moved out.
    pub(crate) review: v1::PreviewAccessReply,
    pub(crate) cluster: Cluster,
    /// All differences, before the preview.
    differences: Vec<Step>,
    identity: v1::FileIdentity,
}

pub(crate) struct KeptStore {
    pub(crate) step: Step,
    pub(crate) cause: &'static str,
}

pub(crate) struct MissingVariable {
    pub(crate) line: Line,
    pub(crate) consumer: ConsumerId,
    pub(crate) name: String,
    pub(crate) status: VariableStatus,
}

impl Plan {
    /// Computes a plan that is safe to run.
    ///
    /// The preview fixes what each step may overwrite, but the lists were read before it. They are therefore read
    /// again, and must lead to the same steps.
    pub async fn compute(
        client: &Client,
        file: &AccessFile,
        removals: Removals,
        take_from: &[String],
    ) -> Result<Self, Failure> {
        for _ in 0..ATTEMPTS_MAX {
            let plan = Self::compute_for_display(client, file, removals, take_from).await?;
            if plan.steps.is_empty() {
                return Ok(plan);
            }

            let cluster = Cluster::fetch(client, plan.cluster.account.clone(), &file.owns).await?;
            if diff::list_steps(file, &cluster)? == plan.differences {
                return Ok(plan);
            }
        }

        let message = "nothing was changed, because someone else keeps changing what this file owns: run it again";
        Err(Failure::with_kind(ErrorKind::Precondition, message))
    }

    pub(crate) async fn compute_for_display(
        client: &Client,
        file: &AccessFile,
        removals: Removals,
        take_from: &[String],
    ) -> Result<Self, Failure> {
        let cluster = Cluster::fetch(client, find_account(client, file).await?, &file.owns).await?;
        let ownership = Ownership::compare(file, &cluster, take_from)?;
        let differences = diff::list_steps(file, &cluster)?;
        let mut plan = Self {
            steps: differences.clone(),
            unlisted: Vec::new(),
            waiting: Vec::new(),
            kept: Vec::new(),
            missing: Vec::new(),
            review: v1::PreviewAccessReply::default(),
            cluster,
            differences,
            ownership,
            identity: file.identity.clone(),
        };

        if removals == Removals::ListOnly {
            plan.leave_out_removals(|step| !step.is_replaced);
        }
        plan.keep_stores_with_deleted_secrets(client).await?;
        plan.preview(client, file).await?;

        // A waiting binding may be meant to replace what its consumer loses.
        let held = HeldBack::find(&plan);
        if plan.leave_out_removals(|step| held.includes(step)) > 0 {
            plan.preview(client, file).await?;
        }
        Ok(plan)
    }

    /// Records the existing objects that the file lists as its own. This must precede the steps.
    pub async fn record_existing(&self, client: &Client) -> Result<(), ClientError> {
        self.ownership.record_existing(client, &self.cluster.account.id, &self.identity).await
    }

    /// Records the objects that the steps have created, even if only some of them have run.
    pub async fn record_created(&self, client: &Client) -> Result<(), ClientError> {
        self.ownership.record_created(client, &self.cluster.account.id, &self.identity).await
    }

    pub(crate) fn has_waiting_binding(&self) -> bool {
        self.waiting.iter().any(|step| matches!(step.request, Request::Bind(_)))
    }

    /// Whether the cluster differs from the file in any way.
    pub(crate) fn has_differences(&self) -> bool {
        let has_steps = !(self.steps.is_empty() && self.unlisted.is_empty() && self.waiting.is_empty());
        let is_owned = self.ownership.taken.is_empty() && self.ownership.strays.is_empty();
        has_steps || !is_owned || !self.kept.is_empty() || !self.missing.is_empty()
    }

    /// Returns how many it has left out.
    fn leave_out_removals(&mut self, is_left_out: impl Fn(&Step) -> bool) -> usize {
        let before = self.steps.len();
        self.unlisted.extend(self.steps.extract_if(.., |step| step.action == Action::Remove && is_left_out(step)));
        before - self.steps.len()
    }

    /// Deleting such a store would get in the way of `secret undelete`.
    async fn keep_stores_with_deleted_secrets(&mut self, client: &Client) -> Result<(), Failure> {
        for step in std::mem::take(&mut self.steps) {
            if let Request::DeleteStore(request) = &step.request {
                let page = Some(v1::Page { size: 1, token: String::new() });
                let request = v1::ListDeletedSecretsRequest { store: request.store.clone(), page, filter: None };
                if !client.list_deleted_secrets(request).await?.secrets.is_empty() {
                    self.kept.push(KeptStore { step, cause: "it holds secrets that can be undeleted" });
                    continue;
                }
            }
            self.steps.push(step);
        }
        Ok(())
    }

    /// Has the control node try the steps, and sorts out those that change nothing or cannot run.
    async fn preview(&mut self, client: &Client, file: &AccessFile) -> Result<(), Failure> {
        let account = &self.cluster.account.id;
        let request = v1::PreviewAccessRequest {
            account: account.clone(),
            steps: self.steps.iter().map(|step| v1::AccessStep { request: Some(step.request.clone()) }).collect(),
            needs: list_needs(file, account),
            listed: file.access.list_objects().map(|(object, _)| object.to_message()).collect(),
        };
        self.review = client.preview_access(request).await?;
        self.missing = list_missing(file, self.review.needs());

        let previews = std::mem::take(&mut self.review.steps);
        let mut failures = Vec::new();
        for (step, mut preview) in std::mem::take(&mut self.steps).into_iter().zip(previews) {
            match preview.error.take().map(PublicError::from_detail) {
                None if preview.effects == 0 => {}
                None => self.steps.push(Step { preview, ..step }),
                Some(error) => match error.reason.as_str() {
                    "no_secret" => self.waiting.push(step),
                    "store_not_empty" | "secret_is_rotated" if step.phase == Phase::DeleteStores => {
                        self.kept.push(KeptStore { step, cause: "it holds secrets" })
                    }
                    "store_in_use" => self.kept.push(KeptStore { step, cause: "a consumer is still bound to it" }),
                    _ => failures.push((step.line, Failure::for_value(&format!("cannot {}", step.describe()), &error))),
                },
            }
        }

        let Some(code) = failures.first().map(|(_, failure)| failure.code()) else { return Ok(()) };
        let problems = failures.into_iter().map(|(line, failure)| Problem::new(line, failure.to_string()));
        Err(report_problems(&file.name, code, problems.collect()))
    }
}

/// The consumers that have a waiting binding, and the ids of the stores that they read now.
#[derive(Default)]
struct HeldBack {
    consumers: BTreeSet<ConsumerId>,
    stores: BTreeSet<String>,
}

impl HeldBack {
    fn find(plan: &Plan) -> Self {
        let mut held = Self::default();
        for step in &plan.waiting {
            let Request::Bind(request) = &step.request else { continue };
            let Some(id) = request.consumer.as_ref().and_then(ConsumerId::from_message) else { continue };

            let bindings = plan.cluster.access.consumers.get(&id).into_iter().flat_map(|now| now.bindings.values());
            held.stores.extend(bindings.filter_map(|target| plan.cluster.store_ids.get(&target.value.store).cloned()));
            held.consumers.insert(id);
        }
        held
    }

    /// Whether a removal can take a variable from one of those consumers. Nobody's access is held back.
    fn includes(&self, removal: &Step) -> bool {
        match &removal.request {
            Request::Unbind(v1::UnbindRequest { consumer, .. })
            | Request::ChangeApp(v1::ChangeAppRequest { consumer, .. }) => {
                consumer.as_ref().and_then(ConsumerId::from_message).is_some_and(|id| self.consumers.contains(&id))
            }
            Request::EditStore(request) => {
                request.store.as_ref().is_some_and(|store| self.stores.contains(&store.store))
            }
            _ => false,
        }
    }
}

async fn find_account(client: &Client, file: &AccessFile) -> Result<v1::Account, Failure> {
    match client.show_account(v1::ShowAccountRequest { account: file.account.value.clone() }).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let message = "you can see no account of this name, or several: take its id from `cinnabar account list`";
            Err(report_problems(&file.name, error.kind().exit_code(), vec![Problem::new(file.account.line, message)]))
        }
        found => Ok(found?),
    }
}

fn list_needs(file: &AccessFile, account: &str) -> Vec<v1::NeededVariables> {
    let mut needs = Vec::new();
    for (id, consumer) in file.access.consumers.iter().filter(|(_, consumer)| !consumer.needs.is_empty()) {
        let names = consumer.needs.keys().cloned().collect();
        needs.push(v1::NeededVariables { consumer: Some(id.to_message(account)), names });
    }
    needs
}

/// Pairs each needed name with its status, in the order of [`list_needs`].
fn list_missing(file: &AccessFile, mut statuses: impl Iterator<Item = VariableStatus>) -> Vec<MissingVariable> {
    let mut missing = Vec::new();
    for (id, consumer) in &file.access.consumers {
        for (name, line) in &consumer.needs {
            let status = statuses.next().unwrap_or_default();
            if status != VariableStatus::Passed {
                missing.push(MissingVariable { line: *line, consumer: id.clone(), name: name.clone(), status });
            }
        }
    }
    missing
}
