//! Compares a file with the cluster, and lists the steps that would make them equal, including all removals.
//!
//! The comparison is textual. A step that the cluster would find to change nothing, because it spells a claim or a
//! default differently, is dropped after the preview.

mod consumers;
mod members;
mod places;
mod stores;

use cli_core::Failure;
use types::StoreName;
use wire::{ErrorKind, v1};

use crate::{
    cluster::Cluster,
    model::AccessFile,
    names::{MemberId, ObjectId},
    ownership::is_prunable,
    problem::{Line, Problem, find_similar, report_problems},
    step::Step,
};

/// Suggesting a name compares it with all others, so only the first problems get a suggestion.
const SUGGESTIONS_MAX: usize = 20;

pub(crate) fn list_steps(file: &AccessFile, cluster: &Cluster) -> Result<Vec<Step>, Failure> {
    let account = &cluster.account.id;
    let mut diff = Diff { file, cluster, account, steps: Vec::new(), problems: Vec::new(), hidden: None };
    stores::compare_all(&mut diff);
    consumers::compare_all(&mut diff);
    members::compare_all(&mut diff);

    if let Some(hidden) = diff.hidden {
        return Err(report_problems(&file.name, ErrorKind::Denied.exit_code(), vec![hidden]));
    }
    if !diff.problems.is_empty() {
        return Err(report_problems(&file.name, ErrorKind::InvalidArgument.exit_code(), diff.problems));
    }
    diff.steps.sort_by_key(|step| step.phase);
    Ok(diff.steps)
}

struct Diff<'a> {
    file: &'a AccessFile,
    cluster: &'a Cluster,
    /// The account's id.
    account: &'a str,
    steps: Vec<Step>,
    problems: Vec<Problem>,
    /// Something in the file that the caller may not list. One is enough to name the missing role.
    hidden: Option<Problem>,
}

impl Diff<'_> {
    fn report(&mut self, line: Line, message: String) {
        self.problems.push(Problem::new(line, message));
    }

    fn report_hidden(&mut self, line: Line, message: String) {
        self.hidden = Some(Problem::new(line, message));
    }

    /// Uses the id of an existing store, because the API would take a name that looks like an id for one.
    fn identify_store(&self, store: &StoreName) -> String {
        self.cluster.store_ids.get(store).cloned().unwrap_or_else(|| store.to_string())
    }

    fn refer_to_store(&self, store: &StoreName) -> v1::StoreRef {
        v1::StoreRef { account: self.account.to_owned(), store: self.identify_store(store) }
    }

    fn refer_to_secret(&self, store: &StoreName, secret: &types::SecretName) -> v1::SecretRef {
        let v1::StoreRef { account, store } = self.refer_to_store(store);
        v1::SecretRef { account, store, secret: secret.to_string() }
    }

    /// Whether `--prune` removes an object that exists.
    fn prunes(&self, object: &ObjectId) -> bool {
        !self.file.access.has_object(object) && is_prunable(self.file, self.cluster, object)
    }

    /// Whether `--prune` deletes a member. Its roles, read grants and rules then need no steps of their own.
    fn deletes_member(&self, member: &MemberId) -> bool {
        self.cluster.access.members.contains_key(member)
            && self.prunes(&ObjectId::Member(member.clone()))
            && self.cluster.has_to_itself(member)
    }

    /// Checks that a member to whom the file gives access will exist afterwards.
    fn check_member_exists(&mut self, line: Line, member: &MemberId) {
        let existing = &self.cluster.access.members;
        let listed = &self.file.access.members;
        if self.deletes_member(member) {
            return self
                .report(line, format!("the file owns {member}, but does not list it: add [members.\"{member}\"]"));
        }
        if listed.contains_key(member) || existing.contains_key(member) || !self.cluster.sight.includes(member) {
            return;
        }

        let namesake = MemberId { in_cluster: !member.in_cluster, name: member.name.clone() };
        let similar = if existing.contains_key(&namesake) || listed.contains_key(&namesake) {
            Some(namesake.to_string())
        } else {
            self.suggest(member, existing.keys().chain(listed.keys()))
        };
        let fix = match similar {
            Some(similar) => format!("did you mean \"{similar}\"?"),
            None => format!("add [members.\"{member}\"] to the file that owns it"),
        };
        self.report(line, format!("there is no member {member}: {fix}"));
    }

    /// Checks that a store that the file binds will exist afterwards.
    fn check_store_exists(&mut self, line: Line, store: &StoreName) {
        let existing = &self.cluster.access.stores;
        let listed = &self.file.access.stores;
        if listed.contains_key(store) {
            return;
        }

        if !existing.contains_key(store) {
            // The name is not repeated, because somebody may have meant it as a value.
            let fix = match self.suggest(store, existing.keys().chain(listed.keys())) {
                Some(similar) => format!("did you mean {similar}?"),
                None => "add it under [stores] in the file that owns it".to_owned(),
            };
            self.report(line, format!("this binding's store does not exist: {fix}"));
        } else if self.prunes(&ObjectId::Store(store.clone())) {
            self.report(line, format!("the file owns the store {store}, but does not list it: add [stores.{store}]"));
        }
    }

    fn suggest<T: ToString>(&self, name: T, known: impl Iterator<Item = T>) -> Option<String> {
        if self.problems.len() >= SUGGESTIONS_MAX {
            return None;
        }
        find_similar(&name.to_string(), known.map(|known| known.to_string()))
    }
}
