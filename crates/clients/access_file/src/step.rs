//! A step is one ordinary call, with a description for the plan.

use client::{Client, ClientError};
use wire::v1::{self, access_step::Request};

use crate::problem::Line;

/// Steps run in this order. Objects exist before anything refers to them, and access is added before any is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    PrepareStores,
    AddConsumersAndMembers,
    Configure,
    /// A cluster member needs a role in the account before it can get a read grant.
    AddRoles,
    AddAccess,
    /// Changes what a binding or rule gives, which both adds and removes.
    Replace,
    /// Members go first, because a cluster member is owned only as long as it has access in the account.
    DeleteMembers,
    RemoveAccess,
    DeleteConsumers,
    DeleteStores,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Action {
    Add,
    Change,
    Remove,
}

#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    pub(crate) phase: Phase,
    pub(crate) action: Action,
    pub(crate) line: Line,
    /// The object, such as `role admin on shop for developers`.
    pub(crate) subject: String,
    /// What a change overwrites.
    pub(crate) was: Option<String>,
    /// A consequence that the access review does not show.
    pub(crate) caution: Option<String>,
    /// The removal completes a replacement, so it does not need `--prune`.
    pub(crate) is_replaced: bool,
    pub(crate) request: Request,
    pub(crate) preview: v1::StepPreview,
}

impl Step {
    pub(crate) fn add(phase: Phase, line: Line, subject: String, request: Request) -> Self {
        Self {
            phase,
            action: Action::Add,
            line,
            subject,
            was: None,
            caution: None,
            is_replaced: false,
            request,
            preview: v1::StepPreview::default(),
        }
    }

    pub(crate) fn remove(phase: Phase, subject: String, request: Request) -> Self {
        Self { action: Action::Remove, ..Self::add(phase, 0, subject, request) }
    }

    /// Turns an addition into a change, if there is something that it overwrites.
    pub(crate) fn replacing(self, was: Option<String>) -> Self {
        if was.is_none() {
            return self;
        }
        let phase = if self.phase == Phase::AddAccess { Phase::Replace } else { self.phase };
        Self { phase, action: Action::Change, was, ..self }
    }

    pub(crate) fn with_caution(self, caution: Option<String>) -> Self {
        Self { caution, ..self }
    }

    /// Describes the step as in `add store shop`.
    pub fn describe(&self) -> String {
        let verb = match self.action {
            Action::Add => "add",
            Action::Change => "change",
            Action::Remove => "remove",
        };
        format!("{verb} {}", self.subject)
    }

    /// Whether the step gives access that would outlast a login, which no login may do.
    pub(crate) const fn needs_token(&self) -> bool {
        matches!(self.request, Request::CreateRule(_) | Request::CreateReadGrant(_))
    }

    /// Whether the step is beyond what an administrator of the account may do.
    pub(crate) fn needs_cluster_role(&self) -> bool {
        match &self.request {
            Request::CreateRule(_) | Request::DeleteRule(_) => true,
            Request::CreateStore(request) => !request.domain.is_empty(),
            Request::CreateMember(v1::CreateMemberRequest { member, .. })
            | Request::DeleteMember(v1::DeleteMemberRequest { member, .. })
            | Request::GrantRole(v1::GrantRoleRequest { member, .. })
            | Request::RevokeRole(v1::RevokeRoleRequest { member, .. }) => {
                member.as_ref().is_some_and(|member| member.account.is_empty())
            }
            _ => false,
        }
    }

    pub(crate) fn name_needed_credential(&self) -> &'static str {
        match &self.request {
            Request::CreateRule(_) => "an operator token that never expires, with super-administrator for the cluster",
            Request::CreateReadGrant(_) => "an operator token that never expires, with deployer for the account",
            Request::DeleteRule(_) => "the role super-administrator for the cluster",
            _ if self.needs_cluster_role() => "the role super-administrator for the cluster",
            Request::CreateMember(_) | Request::DeleteMember(_) | Request::GrantRole(_) | Request::RevokeRole(_) => {
                "the role super-administrator for the account"
            }
            Request::CreateApp(_) => "the roles admin and deployer for its project and environment",
            Request::CreateStore(_) => "the role admin for its project and environment",
            Request::MoveStore(_) => "the roles admin and deployer for the old and the new place",
            Request::EditStore(_)
            | Request::DeleteStore(_)
            | Request::SetDefaultPlan(_)
            | Request::ChangeRotator(_) => "the role admin for the store",
            Request::CreateConsumer(_) | Request::DeleteConsumer(_) | Request::RevokeReadGrant(_) => {
                "the role deployer for the account"
            }
            Request::ChangeApp(_) | Request::Bind(_) | Request::Unbind(_) => {
                "the role deployer for every store that the consumer reads"
            }
        }
    }

    /// Makes the call, on the condition that it overwrites only what it did in the preview.
    pub async fn run(&self, client: &Client) -> Result<(), ClientError> {
        let client = client.expect_effects(self.preview.effects);
        match self.request.clone() {
            Request::CreateStore(request) => client.create_store(request).await.map(drop),
            Request::EditStore(request) => client.edit_store(request).await.map(drop),
            Request::MoveStore(request) => client.move_store(request).await.map(drop),
            Request::DeleteStore(request) => client.delete_store(request).await.map(drop),
            Request::SetDefaultPlan(request) => client.set_default_plan(request).await.map(drop),
            Request::ChangeRotator(request) => client.change_rotator(request).await.map(drop),
            Request::CreateApp(request) => client.create_app_with_values(request).await.map(drop),
            Request::ChangeApp(request) => client.change_app(request).await.map(drop),
            Request::CreateConsumer(request) => client.create_consumer(request).await.map(drop),
            Request::DeleteConsumer(request) => client.delete_consumer(request).await.map(drop),
            Request::Bind(request) => client.bind(request).await.map(drop),
            Request::Unbind(request) => client.unbind(request).await.map(drop),
            Request::CreateReadGrant(request) => client.create_read_grant(request).await.map(drop),
            Request::RevokeReadGrant(request) => client.revoke_read_grant(request).await.map(drop),
            Request::CreateMember(request) => client.create_member(request).await.map(drop),
            Request::DeleteMember(request) => client.delete_member(request).await.map(drop),
            Request::GrantRole(request) => client.grant_role(request).await.map(drop),
            Request::RevokeRole(request) => client.revoke_role(request).await.map(drop),
            Request::CreateRule(request) => client.create_rule(request).await.map(drop),
            Request::DeleteRule(request) => client.delete_rule(request).await.map(drop),
        }
    }
}
