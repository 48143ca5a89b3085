//! The feature level of a command's payload. A node that cannot decode a log entry stops, so each variant of an edit or
//! step must say since when it exists.
#![deny(clippy::wildcard_enum_match_arm)]

use std::slice;

use types::{FeatureLevel, variables::NameRisk};

use super::{
    AccountEdit, AppEdit, CommandBody, IssuerEdit, KeyEdit, RolloutDecision, RotatorChange, RotatorStep, SecretEdit,
    StoreEdit, TokenHolder,
};
use crate::{Feature, Grant};

/// The level of a variant that is as old as its command.
const ORIGINAL: FeatureLevel = FeatureLevel::new(1);

impl CommandBody {
    /// The feature level that the command needs. It is above its kind's if older builds cannot decode its payload.
    pub fn level(&self) -> FeatureLevel {
        #[expect(clippy::wildcard_enum_match_arm, reason = "other payloads are as old as their commands")]
        let payload = match self {
            Self::ChangeAccount { edits, .. } => edits.iter().map(AccountEdit::level).max(),
            Self::ChangeStore { edits, .. } => edits.iter().map(StoreEdit::level).max(),
            Self::ChangeSecret { edits, .. } => edits.iter().map(SecretEdit::level).max(),
            Self::ChangeApp { edits, .. } => edits.iter().map(AppEdit::level).max(),
            Self::CreateApp(new) => new.edits.iter().map(AppEdit::level).max(),
            Self::EditIssuer { edits, .. } => edits.iter().map(IssuerEdit::level).max(),
            Self::ChangeKeySettings { edits } => edits.iter().map(KeyEdit::level).max(),
            Self::GrantRole { grant, .. } | Self::RevokeRole { grant, .. } => find_level(slice::from_ref(grant)),
            Self::CreateMember { grants, .. }
            | Self::CreateOperatorToken { grants, .. }
            | Self::CreateToken { holder: TokenHolder::Own { grants, .. }, .. } => find_level(grants),
            Self::ChangeRotator { change, .. } => Some(change.level()),
            Self::StepRotator { step, .. } => Some(step.level()),
            Self::DecideRollout { decision, .. } => Some(decision.level()),
            _ if self.rollout_plan().is_some_and(|plan| plan.is_strict) => Some(Feature::UntriedFiles.level()),
            _ => None,
        };
        let optional = self.optional().and_then(|fields| fields.level());
        self.kind().level().max(payload.max(optional).unwrap_or(ORIGINAL))
    }
}

/// Below feature level 12, only the proposer checks the level of a role.
fn find_level(grants: &[Grant]) -> Option<FeatureLevel> {
    grants.iter().map(Grant::level).filter(|level| *level >= Feature::Places.level()).max()
}

impl AccountEdit {
    const fn level(&self) -> FeatureLevel {
        match self {
            Self::WorkerVersionBytes(..)
            | Self::WorkerVersions(..)
            | Self::ScriptBytes(..)
            | Self::DefaultDomain(..) => ORIGINAL,
            Self::Rename(..) => Feature::AccountNames.level(),
        }
    }
}

impl SecretEdit {
    const fn level(&self) -> FeatureLevel {
        match self {
            Self::SetScopes(..)
            | Self::AddScopes(..)
            | Self::RemoveScopes(..)
            | Self::SetComment(..)
            | Self::SetExpiry(..)
            | Self::SetRotation(..) => ORIGINAL,
            Self::SetPlanExempt(..) => Feature::PlanExemptions.level(),
            Self::MarkJsonObject { .. } | Self::UnmarkJsonObject => Feature::JsonObjects.level(),
        }
    }
}

impl AppEdit {
    fn level(&self) -> FeatureLevel {
        match self {
            Self::Allow(name) if NameRisk::is_new_in_level_12(name) => Feature::ContainerSettings.level(),
            Self::AllEnvironments => Feature::Places.level(),
            Self::SetProject(..) | Self::SetEnvironment(..) | Self::Allow(..) | Self::Deny(..) => ORIGINAL,
        }
    }
}

impl IssuerEdit {
    pub(super) const fn level(&self) -> FeatureLevel {
        match self {
            Self::ClientSecret(..)
            | Self::AllRules(..)
            | Self::Userinfo(..)
            | Self::RedirectUri(..)
            | Self::IdentifyingClaims(..) => ORIGINAL,
            Self::Urls(..) => Feature::IssuerUrls.level(),
        }
    }
}

impl KeyEdit {
    const fn level(&self) -> FeatureLevel {
        match self {
            Self::KekEvery(..) | Self::ResealAfterRotation(..) => ORIGINAL,
        }
    }
}

impl RotatorChange {
    const fn level(&self) -> FeatureLevel {
        match self {
            Self::Enable { .. } | Self::Disable | Self::Rotate { .. } | Self::Retire { .. } => ORIGINAL,
            Self::Configure { .. } | Self::Pause | Self::Resume | Self::Keep { .. } => {
                Feature::ReversibleRetirement.level()
            }
        }
    }
}

impl RotatorStep {
    const fn level(&self) -> FeatureLevel {
        match self {
            Self::Begin { .. }
            | Self::Publish { .. }
            | Self::Abandon { .. }
            | Self::Retire { .. }
            | Self::Forget { .. }
            | Self::Survey(..)
            | Self::ReportCheck { .. } => ORIGINAL,
            Self::Watch(..) | Self::Lock { .. } => Feature::ReversibleRetirement.level(),
            Self::ReportUnwatched { .. } | Self::ReportWarnings { .. } => Feature::RotatorNotes.level(),
        }
    }
}

impl RolloutDecision {
    const fn level(&self) -> FeatureLevel {
        match self {
            Self::Select(..) | Self::Advance | Self::RollBack => ORIGINAL,
            Self::PromoteUntried(..) => Feature::UntriedFiles.level(),
        }
    }
}
