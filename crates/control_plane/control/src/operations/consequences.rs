//! Works out the warnings of a command before it is proposed, by applying it to a copy of the state. They travel with the
//! command, so that a retry gets the same ones from any node.
//!
//! A warning never reports a part of the request that was not done: `apply` rejects such a command. It reports a
//! consequence that the caller may not expect.

use state::{
    Command, CommandBody, FEATURE_LEVEL_MIN, Reply, ReplyBody, RuleRef, State,
    review::RuleOverlaps,
    target::{SecretEffect, Target},
};
use types::{AccountId, SecretId, SecretName, escape_invisible, join_first};
use wire::{reason, v1::Warning};

use super::{
    access::left_behind::{self, Removed},
    apps::warnings::VariableChange,
    consent::NAMED_MAX,
    deletions::Deletion,
    secrets::ingredients::LinkedSecrets,
};
use crate::{
    cluster::{issuers::overlaps::describe_overlap, plan_faults},
    core::Core,
    error::ApiError,
    request::{call::Call, caller::Caller},
};

/// What a command may affect, judging by the state before it.
pub(super) struct Consequences {
    variables: Option<VariableChange>,
    deletion: Option<Box<Deletion>>,
    linked: Option<LinkedSecrets>,
    removed: Option<Removed>,
    rule: Option<RuleRef>,
    rollouts: Option<RolloutEffects>,
}

/// A command that may start a rollout.
struct RolloutEffects {
    account: AccountId,
    has_own_plan: bool,
    /// The secrets of the rollout that a retry repeats.
    retried: Vec<(SecretId, SecretName)>,
}

impl Consequences {
    /// Returns `None` if there is nothing to look at, as for most commands.
    pub(super) fn expect(state: &State, command: &Command) -> Result<Option<Box<Self>>, ApiError> {
        let body = &command.body;
        let found = Self {
            variables: VariableChange::expect(state, body),
            deletion: Deletion::expect(state, body),
            linked: LinkedSecrets::find(state, command),
            removed: Removed::find(state, body)?,
            rule: if let CommandBody::CreateRule { rule, .. } = body { Some(rule.clone()) } else { None },
            rollouts: RolloutEffects::expect(state, body)?,
        };
        let is_empty = found.variables.is_none() && found.deletion.is_none() && !found.needs_result();
        Ok((!is_empty).then(|| Box::new(found)))
    }

    /// Whether the command must be applied to a copy. Replacing the value of an app's secret does not need that.
    pub(super) fn needs_result(&self) -> bool {
        self.variables.as_ref().is_some_and(VariableChange::needs_result)
            || self.linked.is_some()
            || self.removed.is_some()
            || self.rule.is_some()
            || self.rollouts.is_some()
    }

    /// A dry run exists for its warnings, so it checks more widely.
    pub(super) fn for_dry_run(mut self: Box<Self>) -> Box<Self> {
        self.variables = self.variables.map(VariableChange::for_dry_run);
        self.deletion = self.deletion.map(Deletion::for_dry_run);
        self
    }

    /// `result` is the reply and the state after the command, if it [is needed](Self::needs_result).
    ///
    /// # Errors
    /// Fails if the command has a plan that would test nothing.
    pub(super) async fn warn(
        self: Box<Self>,
        core: &Core,
        call: &Call,
        before: &State,
        result: Option<(&Reply, &State)>,
    ) -> Result<Vec<Warning>, ApiError> {
        let mut warnings = Vec::new();
        let identify = || Caller::identify(before, call, core.now());
        let Ok(caller) = identify() else { return Ok(warnings) };
        let after = result.map_or(before, |(_, after)| after);

        if let Some((effects, (reply, _))) = self.rollouts.zip(result) {
            warnings.extend(effects.warn(core, after, reply)?);
        }
        if let Some(linked) = self.linked {
            warnings.extend(linked.warn(&caller, after)?);
        }
        if let Some(rule) = self.rule {
            let overlap = describe_overlap(&RuleOverlaps::read(after, &rule.issuer)?, &rule);
            warnings.extend(overlap.map(|message| Warning::new(reason::RULES_OVERLAP, message)));
        }
        if let Some(variables) = self.variables {
            warnings.extend(variables.warn(identify()?, after.clone()).await);
        }
        if let Some(deletion) = self.deletion {
            warnings.extend(deletion.warn(identify()?).await);
        }
        if let Some(removed) = self.removed {
            warnings.extend(left_behind::warn(core, caller, removed, after.clone()).await);
        }
        Ok(warnings)
    }
}

impl RolloutEffects {
    fn expect(state: &State, body: &CommandBody) -> Result<Option<Self>, ApiError> {
        let Target::Secrets(target) = body.target() else { return Ok(None) };
        let is_retry = matches!(body, CommandBody::RetryRollout { .. });
        if !is_retry && !matches!(target.effect, SecretEffect::Write | SecretEffect::Repoint) {
            return Ok(None);
        }

        let has_own_plan = body.rollout_plan().is_some_and(|plan| !plan.stages.is_empty());
        let may_start = has_own_plan || is_retry || state.default_plan(target.store)?.is_some();
        Ok(may_start.then_some(Self { account: target.account, has_own_plan, retried: list_retried(state, body)? }))
    }

    fn warn(&self, core: &Core, after: &State, reply: &Reply) -> Result<Vec<Warning>, ApiError> {
        let mut warnings = Vec::new();
        let (id, is_split) = match &reply.body {
            ReplyBody::RolloutStarted { rollout, created, .. } => (*rollout, !created.is_empty()),
            ReplyBody::SecretsWritten { rollout: Some(rollout), secrets, .. } => {
                (*rollout, secrets.iter().any(|new| !new.is_staged && new.stamp.revision == reply.position.revision))
            }
            _ => return Ok(warnings),
        };
        let Some(rollout) = after.rollout(self.account, id)? else { return Ok(warnings) };

        if self.has_own_plan && id == reply.position {
            plan_faults::check_can_be_tried(core, after, &rollout)?;
        }
        for fault in plan_faults::list_faults_of_rollout(core, after, &rollout)? {
            let message = format!("the rollout's plan has a problem: {}", escape_invisible(&fault));
            warnings.push(Warning::new(reason::PLAN_HAS_FAULT, message));
        }

        let is_left_out = |secret: &SecretId| rollout.secrets.iter().all(|(included, _)| included != secret);
        let left_out =
            Vec::from_iter(self.retried.iter().filter(|(id, _)| is_left_out(id)).map(|(_, name)| name.to_string()));
        if !left_out.is_empty() {
            let message = format!(
                "the rollout leaves out what has changed since the first attempt: {}",
                join_first(&left_out, NAMED_MAX)
            );
            warnings.push(Warning::new(reason::ROLLOUT_AFFECTED, message));
        }

        // Kept for the upgrade from 0.4.0, whose nodes must apply the command in the same way.
        if is_split && after.feature_level()? == FEATURE_LEVEL_MIN {
            let message = "until the feature level is raised, new and exempt secrets are not part of a rollout: they \
                apply at once, and stay if it fails";
            warnings.push(Warning::new(reason::ROLLOUT_AFFECTED, message));
        }
        Ok(warnings)
    }
}

fn list_retried(state: &State, body: &CommandBody) -> Result<Vec<(SecretId, SecretName)>, ApiError> {
    let mut secrets = Vec::new();
    if let &CommandBody::RetryRollout { store, secret, version, .. } = body
        && let Some(record) = state.secret(store, secret)?
        && let Some(dropped) = state.dropped(secret, version.unwrap_or(record.newest))?
        && dropped.rollout.is_some()
    {
        let siblings = state.list_dropped()?.into_iter().filter(|(.., other)| other.rollout == dropped.rollout);
        for (secret, ..) in siblings {
            let deleted = state.deleted_secret(store, secret)?.map(|kept| kept.secret);
            secrets.extend(state.secret(store, secret)?.or(deleted).map(|record| (secret, record.name)));
        }
    }
    Ok(secrets)
}
