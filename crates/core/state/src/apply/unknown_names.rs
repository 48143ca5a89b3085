//! A name that matches nothing may be a secret that was pasted into the wrong argument. The Raft log and the audit log
//! cannot be edited, so the proposer rejects such a command itself.

use types::UnixMillis;

use super::{Halt, entry};
use crate::{CommandBody, Modifier, Principal, Rejection, RejectionKind, State, record::PlanStage, target::Target};

impl State {
    /// Returns the rejection that `apply` would give a command with an unknown name. Any other rejection is left to
    /// `apply`, which audits it.
    pub fn check_names(
        &self,
        principal: Principal,
        body: &CommandBody,
        modifiers: &[Modifier],
        now: UnixMillis,
    ) -> Result<Result<(), Rejection>, Halt> {
        // Secrets are named by id, so the most frequent writes need no dry run.
        let has_unknown_label = self.has_unknown_label(body);
        if matches!(body.target(), Target::Secrets(_) | Target::NewApp(_)) && !has_unknown_label {
            return Ok(Ok(()));
        }

        // A handler stops at its first rejection, which may come before it looks up a name.
        let Err(rejection) = self.dry_run_with_modifiers(principal, body, modifiers, now)? else { return Ok(Ok(())) };
        if rejection.kind == RejectionKind::NotFound || has_unknown_label || self.would_audit_unknown_object(body)? {
            return Ok(Err(rejection));
        }
        Ok(Ok(()))
    }

    fn has_unknown_label(&self, body: &CommandBody) -> bool {
        for stage in body.rollout_plan().iter().flat_map(|plan| &plan.stages) {
            let PlanStage::Label { key, value } = stage else { continue };
            if !self.each_node().flatten().any(|(_, node)| node.labels.get(key) == Some(value)) {
                return true;
            }
        }
        false
    }

    fn would_audit_unknown_object(&self, body: &CommandBody) -> Result<bool, Halt> {
        if let Target::Consumer(consumer) | Target::ConsumerToken(consumer, _) | Target::Binding(consumer, ..) =
            body.target()
            && self.consumer(consumer)?.is_none()
        {
            return Ok(true);
        }

        let Some(detail) = entry::describe_detail(body) else { return Ok(false) };
        if let Some(member) = &detail.member
            && self.member(member)?.is_none()
        {
            return Ok(true);
        }
        if let Some(identity) = &detail.identity
            && self.issuer(&identity.issuer)?.is_none()
        {
            return Ok(true);
        }

        let domains = self.domains();
        Ok(detail.domains.iter().any(|domain| !domains.contains(domain)))
    }
}
