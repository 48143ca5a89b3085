//! All gRPC calls, each with a message that can be sent any number of times.

use std::sync::atomic::{AtomicU64, Ordering};

use prost::Message;
use wire::v1;

use super::{DELETED_STORE, TAKEN, Tenant, grant};
use crate::process::{Fleet, new_secret, new_value};

/// The object to create before each call, because an allowed call consumes it.
#[derive(Clone, Copy, Debug)]
pub enum Fresh {
    Nothing,
    Binding,
    Token,
    Deleted,
    Worker,
}

pub struct Call {
    /// `Service.Call`.
    pub name: &'static str,
    pub fresh: Fresh,
    /// Builds the request for a tenant. The second argument is the fresh object's name or id.
    pub message: fn(&Tenant, &str) -> Vec<u8>,
}

impl Call {
    pub fn path(&self) -> String {
        format!("/cinnabar.v1.{}", self.name.replace('.', "/"))
    }
}

const fn call(name: &'static str, message: fn(&Tenant, &str) -> Vec<u8>) -> Call {
    Call { name, fresh: Fresh::Nothing, message }
}

const fn consuming(fresh: Fresh, name: &'static str, message: fn(&Tenant, &str) -> Vec<u8>) -> Call {
    Call { name, fresh, message }
}

/// A name that does not exist.
const UNKNOWN: &str = "nobody-of-that-name";

/// Creates the object that a call consumes, and returns its name or id.
pub async fn fresh(fleet: &Fleet, tenant: &Tenant, what: Fresh) -> String {
    static COUNTER: AtomicU64 = AtomicU64::new(0);
    match what {
        Fresh::Nothing => String::new(),
        Fresh::Binding => {
            let name = format!("FRESH_{}", COUNTER.fetch_add(1, Ordering::Relaxed));
            tenant.bind(fleet, &name).await;
            name
        }
        Fresh::Deleted => {
            tenant.create_deleted_secret(fleet, &format!("FRESH_{}", COUNTER.fetch_add(1, Ordering::Relaxed))).await
        }
        Fresh::Token => tenant.create_token(fleet).await,
        Fresh::Worker => {
            let name = format!("fresh-{}", COUNTER.fetch_add(1, Ordering::Relaxed));
            tenant.upload(fleet, &name).await;
            name
        }
    }
}

pub fn all() -> Vec<Call> {
    [accounts(), secrets(), environments(), apps(), consumers(), people(), workers(), cluster()]
        .into_iter()
        .flatten()
        .collect()
}

fn accounts() -> Vec<Call> {
    vec![
        call("Accounts.Create", |_, _| {
            v1::CreateAccountRequest { name: "own".into(), ..Default::default() }.encode_to_vec()
        }),
        call("Accounts.List", |_, _| v1::ListAccountsRequest::default().encode_to_vec()),
        call("Accounts.Show", |tenant, _| v1::ShowAccountRequest { account: tenant.account.clone() }.encode_to_vec()),
        call("Accounts.ShowQuota", |tenant, _| {
            v1::ShowQuotaRequest { account: tenant.account.clone() }.encode_to_vec()
        }),
        call("Accounts.SetQuota", |tenant, _| {
            v1::SetQuotaRequest { account: tenant.account.clone(), secrets_max: Some(100), ..Default::default() }
                .encode_to_vec()
        }),
        call("Accounts.SetVaultMount", |tenant, _| {
            let mount = Some(v1::VaultMount { path: "old".into(), kv_version: 1 });
            v1::SetVaultMountRequest { account: tenant.account.clone(), mount, ..Default::default() }.encode_to_vec()
        }),
        call("Accounts.Edit", |tenant, _| {
            let default_domain = Some("global".into());
            v1::EditAccountRequest { account: tenant.account.clone(), default_domain, ..Default::default() }
                .encode_to_vec()
        }),
        call("Stores.ChangeDomain", |tenant, _| {
            v1::MoveStoreRequest { store: tenant.store(), environment: "*".into(), force: true, ..Default::default() }
                .encode_to_vec()
        }),
        call("Stores.Create", |tenant, _| {
            v1::CreateStoreRequest { account: tenant.account.clone(), name: "store".into(), ..Default::default() }
                .encode_to_vec()
        }),
        call("Stores.List", |tenant, _| {
            v1::ListStoresRequest { account: tenant.account.clone(), page: None }.encode_to_vec()
        }),
        call("Stores.Show", |tenant, _| v1::ShowStoreRequest { store: tenant.store() }.encode_to_vec()),
        call("Stores.CompareMany", |tenant, _| {
            v1::CompareManyStoresRequest {
                account: tenant.account.clone(),
                stores: vec![tenant.store.clone()],
                ..Default::default()
            }
            .encode_to_vec()
        }),
        call("Stores.SetVersionLimit", |tenant, _| {
            v1::SetVersionLimitRequest { store: tenant.store(), versions_max: 60, ..Default::default() }.encode_to_vec()
        }),
        call("Stores.Edit", |tenant, _| {
            v1::EditStoreRequest { store: tenant.store(), scopes: vec!["workers".into()], ..Default::default() }
                .encode_to_vec()
        }),
        call("Stores.PreviewEdit", |tenant, _| {
            v1::PreviewStoreEditRequest { store: tenant.store(), scopes: Vec::new() }.encode_to_vec()
        }),
        // Rejected, because the store holds secrets.
        call("Stores.Delete", |tenant, _| {
            v1::DeleteStoreRequest { store: tenant.store(), ..Default::default() }.encode_to_vec()
        }),
        call("Stores.PreviewDelete", |tenant, _| {
            v1::PreviewDeleteRequest { store: tenant.store(), secrets: Vec::new() }.encode_to_vec()
        }),
        call("Stores.ListDeleted", |tenant, _| {
            v1::ListDeletedStoresRequest { account: tenant.account.clone(), page: None }.encode_to_vec()
        }),
        // Rejected, because the name `store` is taken.
        call("Stores.Undelete", |tenant, _| {
            let store = tenant.store().map(|store| v1::StoreRef { store: DELETED_STORE.into(), ..store });
            v1::UndeleteStoreRequest { store, name: "store".into(), ..Default::default() }.encode_to_vec()
        }),
    ]
}

fn secrets() -> Vec<Call> {
    vec![
        call("Secrets.Write", |tenant, _| tenant.build_put(new_secret(TAKEN, b"other")).encode_to_vec()),
        call("Secrets.Write", |tenant, _| {
            let put =
                v1::SecretPut { secret: tenant.secret.clone(), expect_version: Some(999), ..new_value("", b"other") };
            tenant.build_put(put).encode_to_vec()
        }),
        call("Secrets.Write", |tenant, _| {
            tenant.build_put(v1::SecretPut { expect_version: Some(999), ..new_value(TAKEN, b"other") }).encode_to_vec()
        }),
        call("Secrets.Change", |tenant, _| {
            let edits = vec![v1::secret_edit::Edit::Comment("the same".into()).into()];
            v1::ChangeSecretRequest { secret: tenant.secret(), edits, ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.PreviewChange", |tenant, _| {
            v1::PreviewSecretChangeRequest { secret: tenant.secret(), edits: Vec::new() }.encode_to_vec()
        }),
        call("Secrets.Holders", |tenant, _| {
            v1::ListHoldersRequest { secret: tenant.secret(), ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.Usage", |tenant, _| v1::ListUsageRequest { secret: tenant.secret(), page: None }.encode_to_vec()),
        call("Secrets.List", |tenant, _| {
            v1::ListSecretsRequest { store: tenant.store(), page: None, filter: None }.encode_to_vec()
        }),
        call("Secrets.Watch", |tenant, _| {
            v1::WatchSecretsRequest { store: tenant.store(), ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.Browse", |tenant, _| {
            v1::BrowseSecretsRequest { store: tenant.store(), ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.Show", |tenant, _| v1::ShowSecretRequest { secret: tenant.secret() }.encode_to_vec()),
        call("Secrets.Versions", |tenant, _| v1::ListVersionsRequest { secret: tenant.secret() }.encode_to_vec()),
        call("Secrets.Readers", |tenant, _| v1::ListReadersRequest { secret: tenant.secret() }.encode_to_vec()),
        // Rejected, because the secret is bound.
        call("Secrets.Write", |tenant, _| tenant.build_deletion(&tenant.secret).encode_to_vec()),
        call("Secrets.ListDeleted", |tenant, _| {
            v1::ListDeletedSecretsRequest { store: tenant.store(), page: None, filter: None }.encode_to_vec()
        }),
        consuming(Fresh::Deleted, "Secrets.Undelete", |tenant, fresh| {
            let secret = tenant.secret().map(|secret| v1::SecretRef { secret: fresh.into(), ..secret });
            v1::UndeleteSecretRequest { secret, ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.Destroy", |tenant, _| {
            v1::DestroySecretRequest { secret: tenant.secret(), version: 999, ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.Duplicate", |tenant, _| {
            v1::DuplicateSecretRequest { source: tenant.secret(), name: TAKEN.into(), ..Default::default() }
                .encode_to_vec()
        }),
        // Rejected, because there is no candidate.
        call("Secrets.MovePointer", |tenant, _| {
            let promote = v1::PointerMove::Promote.into();
            v1::MovePointerRequest { secret: tenant.secret(), r#move: promote, ..Default::default() }.encode_to_vec()
        }),
        call("Rollouts.List", |tenant, _| {
            v1::ListRolloutsRequest { account: tenant.account.clone(), only_running: false }.encode_to_vec()
        }),
        // These three are rejected, because the secret has no rollout.
        call("Rollouts.Retry", |tenant, _| {
            v1::RetryRolloutRequest { secret: tenant.secret(), ..Default::default() }.encode_to_vec()
        }),
        call("Rollouts.Show", |tenant, _| v1::ShowRolloutRequest { secret: tenant.secret(), id: None }.encode_to_vec()),
        call("Rollouts.Steer", |tenant, _| {
            let action = v1::RolloutAction::Pause.into();
            v1::SteerRolloutRequest { secret: tenant.secret(), action, ..Default::default() }.encode_to_vec()
        }),
        call("Rollouts.SetDefault", |tenant, _| {
            v1::SetDefaultPlanRequest { store: tenant.store(), plan: Some(Default::default()), ..Default::default() }
                .encode_to_vec()
        }),
    ]
}

fn environments() -> Vec<Call> {
    vec![
        call("Secrets.Write", |tenant, _| {
            tenant.build_put(v1::SecretPut { plain: true, ..new_value("KEPT", b"v") }).encode_to_vec()
        }),
        call("Secrets.Write", |tenant, _| {
            let put = v1::SecretPut { field: Some("a".into()), remove_field: true, ..new_value("KEPT", b"") };
            tenant.build_put(put).encode_to_vec()
        }),
        call("Secrets.ReadVariables", |tenant, _| {
            v1::ReadVariablesRequest { store: tenant.store(), variables: vec![TAKEN.into()] }.encode_to_vec()
        }),
        call("Rotators.List", |tenant, _| {
            v1::ListRotatorsRequest { secret: tenant.secret(), ..Default::default() }.encode_to_vec()
        }),
        call("Rotators.Change", |tenant, _| {
            v1::ChangeRotatorRequest {
                secret: tenant.secret(),
                change: Some(v1::change_rotator_request::Change::Disable(true)),
                ..Default::default()
            }
            .encode_to_vec()
        }),
        call("Rotators.Step", |tenant, _| {
            v1::StepRotatorRequest {
                secret: tenant.secret(),
                step: Some(v1::step_rotator_request::Step::Begin(UNKNOWN.into())),
                ..Default::default()
            }
            .encode_to_vec()
        }),
        // `environments.rs` tests the permission on the source store.
        call("Secrets.CopyAcross", |tenant, _| {
            let source = Some(v1::StoreRef { account: tenant.account.clone(), store: UNKNOWN.into() });
            v1::CopySecretsRequest {
                source,
                target: tenant.store.clone(),
                secrets: vec![TAKEN.into()],
                ..Default::default()
            }
            .encode_to_vec()
        }),
        call("Secrets.Write", |tenant, _| {
            v1::WriteSecretsRequest { lost_access_tag: Some(0), ..tenant.build_deletion(&tenant.secret) }
                .encode_to_vec()
        }),
    ]
}

fn apps() -> Vec<Call> {
    /// Names the store `store`, which has secrets and no app. So an allowed call is rejected too, and changes nothing.
    fn no_app(tenant: &Tenant) -> Option<v1::ConsumerRef> {
        tenant.consumer().map(|consumer| v1::ConsumerRef { name: "store".into(), ..consumer })
    }

    vec![
        call("Apps.Create", |tenant, _| {
            v1::CreateAppWithValuesRequest { consumer: no_app(tenant), ..Default::default() }.encode_to_vec()
        }),
        call("Apps.Change", |tenant, _| {
            v1::ChangeAppRequest { consumer: tenant.app(), ..Default::default() }.encode_to_vec()
        }),
        call("Apps.Rename", |tenant, _| {
            v1::RenameAppRequest { consumer: no_app(tenant), name: "other".into(), ..Default::default() }
                .encode_to_vec()
        }),
        call("Environments.Set", |tenant, _| {
            let account = tenant.account.clone();
            v1::SetEnvironmentRequest { account, name: UNKNOWN.into(), dry_run: true, ..Default::default() }
                .encode_to_vec()
        }),
        call("Environments.List", |tenant, _| {
            v1::ListEnvironmentsRequest { account: tenant.account.clone() }.encode_to_vec()
        }),
        call("Environments.Delete", |tenant, _| {
            let account = tenant.account.clone();
            v1::DeleteEnvironmentRequest { account, name: UNKNOWN.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Environments.Protect", |tenant, _| {
            let account = tenant.account.clone();
            v1::ProtectEnvironmentRequest { account, name: UNKNOWN.into(), off: true, ..Default::default() }
                .encode_to_vec()
        }),
        call("Proposals.List", |tenant, _| {
            v1::ListProposalsRequest { account: tenant.account.clone() }.encode_to_vec()
        }),
        call("Proposals.Show", |_, _| v1::ShowProposalRequest { id: "0".repeat(10) }.encode_to_vec()),
        call("Proposals.Decide", |_, _| {
            v1::DecideProposalRequest { id: "0".repeat(10), ..Default::default() }.encode_to_vec()
        }),
        call("Events.Watch", |tenant, _| {
            v1::WatchEventsRequest { account: tenant.account.clone(), ..Default::default() }.encode_to_vec()
        }),
        call("Apps.List", |tenant, _| {
            v1::ListAppsRequest { account: tenant.account.clone(), ..Default::default() }.encode_to_vec()
        }),
        call("Apps.Show", |tenant, _| v1::ShowAppRequest { consumer: tenant.app() }.encode_to_vec()),
        call("Apps.History", |tenant, _| {
            v1::ListAppHistoryRequest { consumer: tenant.app(), before: None }.encode_to_vec()
        }),
        call("Apps.RollBack", |tenant, _| {
            v1::RollBackAppRequest { consumer: tenant.app(), dry_run: true, ..Default::default() }.encode_to_vec()
        }),
        call("Apps.Compare", |tenant, _| {
            v1::CompareAppsRequest { source: tenant.app(), target: tenant.app() }.encode_to_vec()
        }),
        call("Apps.Promote", |tenant, _| {
            let variables = vec!["MISSING".to_owned()];
            v1::PromoteAppRequest { source: tenant.app(), target: tenant.app(), variables, ..Default::default() }
                .encode_to_vec()
        }),
        call("Apps.Delete", |tenant, _| {
            v1::DeleteAppRequest { consumer: no_app(tenant), ..Default::default() }.encode_to_vec()
        }),
        call("Apps.Undelete", |tenant, _| v1::UndeleteAppRequest { consumer: no_app(tenant) }.encode_to_vec()),
    ]
}

fn consumers() -> Vec<Call> {
    vec![
        call("Bindings.Bind", |tenant, _| {
            let target = tenant.secret().map(v1::bind_request::Target::Secret);
            v1::BindRequest { consumer: tenant.consumer(), name: tenant.binding.into(), target, ..Default::default() }
                .encode_to_vec()
        }),
        consuming(Fresh::Binding, "Bindings.Unbind", |tenant, fresh| {
            v1::UnbindRequest { consumer: tenant.consumer(), name: fresh.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Bindings.List", |tenant, _| {
            v1::ListBindingsRequest { account: tenant.account.clone(), ..Default::default() }.encode_to_vec()
        }),
        call("Consumers.Create", |tenant, _| {
            v1::CreateConsumerRequest { consumer: tenant.consumer(), ..Default::default() }.encode_to_vec()
        }),
        call("Consumers.List", |tenant, _| {
            v1::ListConsumersRequest { account: tenant.account.clone(), page: None }.encode_to_vec()
        }),
        call("Consumers.Delete", |tenant, _| {
            let consumer = tenant.consumer().map(|consumer| v1::ConsumerRef { name: UNKNOWN.into(), ..consumer });
            v1::DeleteConsumerRequest { consumer, ..Default::default() }.encode_to_vec()
        }),
        call("Consumers.CreateToken", |tenant, _| {
            let consumer = tenant.consumer().map(|consumer| v1::ConsumerRef { name: UNKNOWN.into(), ..consumer });
            v1::CreateConsumerTokenRequest { consumer, ..Default::default() }.encode_to_vec()
        }),
        call("Consumers.RollToken", |tenant, _| {
            v1::RollConsumerTokenRequest { consumer: tenant.consumer(), token_id: "0".repeat(32), ..Default::default() }
                .encode_to_vec()
        }),
        call("Consumers.RevokeToken", |tenant, _| {
            v1::RevokeConsumerTokenRequest {
                consumer: tenant.consumer(),
                token_id: "0".repeat(32),
                ..Default::default()
            }
            .encode_to_vec()
        }),
        call("Consumers.CreateGrant", |tenant, _| {
            v1::CreateReadGrantRequest { consumer: tenant.consumer(), member: UNKNOWN.into(), ..Default::default() }
                .encode_to_vec()
        }),
        call("Consumers.RevokeGrant", |tenant, _| {
            v1::RevokeReadGrantRequest { consumer: tenant.consumer(), member: UNKNOWN.into(), ..Default::default() }
                .encode_to_vec()
        }),
        call("Consumers.ListGrants", |tenant, _| {
            v1::ListReadGrantsRequest { consumer: tenant.consumer() }.encode_to_vec()
        }),
        call("Consumers.ListTokens", |tenant, _| {
            v1::ListConsumerTokensRequest { consumer: tenant.consumer() }.encode_to_vec()
        }),
        call("Receipts.WaitLive", |_, _| {
            let position = Some(v1::Position { generation: 1, revision: 1 });
            v1::WaitLiveRequest { position, deadline_ms: 1000, ..Default::default() }.encode_to_vec()
        }),
    ]
}

fn workers() -> Vec<Call> {
    vec![
        call("Workers.List", |tenant, _| v1::ListWorkersRequest { account: tenant.account.clone() }.encode_to_vec()),
        call("Workers.Show", |tenant, _| {
            v1::ShowWorkerRequest { worker: tenant.worker(tenant.worker) }.encode_to_vec()
        }),
        call("Workers.Versions", |tenant, _| {
            v1::ListWorkerVersionsRequest { worker: tenant.worker(tenant.worker) }.encode_to_vec()
        }),
        // The worker exists already, with the same script.
        call("Workers.Upload", |tenant, _| {
            let worker = tenant.worker(tenant.worker);
            let script = Some(super::script());
            v1::UploadWorkerRequest { worker, script, ..Default::default() }.encode_to_vec()
        }),
        // Rejected, because there is no such version.
        call("Workers.Deploy", |tenant, _| {
            let shares = vec![v1::WorkerShare { version_id: "0".repeat(32), basis_points: 10_000 }];
            v1::DeployWorkerRequest { worker: tenant.worker(tenant.worker), shares, ..Default::default() }
                .encode_to_vec()
        }),
        call("Workers.AddBinding", |tenant, _| {
            v1::AddWorkerBindingRequest {
                worker: tenant.worker(UNKNOWN),
                name: TAKEN.into(),
                secret: tenant.secret(),
                ..Default::default()
            }
            .encode_to_vec()
        }),
        call("Workers.Edit", |tenant, _| {
            v1::EditWorkerRequest { worker: tenant.worker(tenant.worker), ..Default::default() }.encode_to_vec()
        }),
        consuming(Fresh::Worker, "Workers.Delete", |tenant, fresh| {
            v1::DeleteWorkerRequest { worker: tenant.worker(fresh), ..Default::default() }.encode_to_vec()
        }),
        call("Workers.EditLimits", |tenant, _| {
            v1::EditWorkerLimitsRequest { account: tenant.account.clone(), versions: Some(100), ..Default::default() }
                .encode_to_vec()
        }),
    ]
}

fn people() -> Vec<Call> {
    vec![
        call("Members.Create", |tenant, _| {
            v1::CreateMemberRequest { member: tenant.member(tenant.member), ..Default::default() }.encode_to_vec()
        }),
        call("Access.List", |tenant, _| {
            v1::ListAccessRequest { target: tenant.store().map(v1::list_access_request::Target::Store), page: None }
                .encode_to_vec()
        }),
        call("Access.Offboard", |_, _| {
            v1::OffboardRequest { person: "nobody@example.com".into(), revoke_created: true }.encode_to_vec()
        }),
        call("Access.FindToken", |_, _| v1::FindTokenRequest::default().encode_to_vec()),
        call("Access.Preview", |tenant, _| {
            v1::PreviewAccessRequest { account: tenant.account.clone(), ..Default::default() }.encode_to_vec()
        }),
        call("Access.ListFiles", |tenant, _| {
            v1::ListFilesRequest { account: tenant.account.clone(), page: None }.encode_to_vec()
        }),
        call("Access.RecordFile", |tenant, _| {
            let file = Some(v1::FileIdentity { name: "shop".into(), patterns_tag: 1 });
            let objects = vec![v1::FileObject { object: Some(v1::file_object::Object::Store("absent".into())) }];
            v1::RecordFileRequest { account: tenant.account.clone(), file, objects, ..Default::default() }
                .encode_to_vec()
        }),
        call("Members.List", |tenant, _| {
            v1::ListMembersRequest { account: tenant.account.clone(), page: None }.encode_to_vec()
        }),
        call("Members.Allowed", |tenant, _| {
            v1::ListAllowedRequest { account: tenant.account.clone(), store: String::new() }.encode_to_vec()
        }),
        call("Members.Show", |tenant, _| {
            v1::ShowMemberRequest { member: tenant.member(tenant.member) }.encode_to_vec()
        }),
        call("Members.Grant", |tenant, _| {
            let role = Some(grant("reporter", &tenant.account));
            v1::GrantRoleRequest { member: tenant.member(tenant.member), role, ..Default::default() }.encode_to_vec()
        }),
        call("Members.Revoke", |tenant, _| {
            let role = Some(grant("deployer", &tenant.account));
            v1::RevokeRoleRequest { member: tenant.member(tenant.member), role, ..Default::default() }.encode_to_vec()
        }),
        call("Members.Delete", |tenant, _| {
            v1::DeleteMemberRequest { member: tenant.member(UNKNOWN), ..Default::default() }.encode_to_vec()
        }),
        call("Tokens.Create", |tenant, _| {
            v1::CreateTokenRequest { member: tenant.member(UNKNOWN), ..Default::default() }.encode_to_vec()
        }),
        call("Tokens.List", |_, _| v1::ListTokensRequest::default().encode_to_vec()),
        consuming(Fresh::Token, "Tokens.Roll", |_, fresh| {
            v1::RollTokenRequest { token_id: fresh.into(), keep_id: true, ..Default::default() }.encode_to_vec()
        }),
        consuming(Fresh::Token, "Tokens.Revoke", |_, fresh| {
            v1::RevokeTokenRequest { token_id: fresh.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Tokens.RevokeLogins", |_, _| {
            v1::RevokeLoginsRequest { user: UNKNOWN.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Tokens.LogOut", |_, _| v1::LogOutRequest {}.encode_to_vec()),
        call("Audit.List", |_, _| v1::ListAuditRequest::default().encode_to_vec()),
        call("Audit.Export", |_, _| v1::ExportAuditRequest::default().encode_to_vec()),
        call("Status.Show", |_, _| v1::ShowStatusRequest::default().encode_to_vec()),
        call("Status.WhoAmI", |_, _| v1::WhoAmIRequest::default().encode_to_vec()),
    ]
}

fn cluster() -> Vec<Call> {
    vec![
        call("Cluster.Members", |_, _| v1::ClusterMembersRequest::default().encode_to_vec()),
        call("Cluster.Status", |_, _| v1::ClusterStatusRequest::default().encode_to_vec()),
        call("Cluster.Add", |_, _| {
            v1::ClusterAddRequest { node: UNKNOWN.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Cluster.Promote", |_, _| v1::ClusterPromoteRequest { node: UNKNOWN.into() }.encode_to_vec()),
        call("Cluster.Remove", |_, _| v1::ClusterRemoveRequest { node: UNKNOWN.into(), force: false }.encode_to_vec()),
        call("Cluster.Transfer", |_, _| v1::ClusterTransferRequest { node: UNKNOWN.into() }.encode_to_vec()),
        call("Cluster.ShowAuthority", |_, _| v1::ShowAuthorityRequest::default().encode_to_vec()),
        call("Cluster.RotateAuthority", |_, _| {
            v1::RotateAuthorityRequest { keep_ms: Some(u64::MAX), ..Default::default() }.encode_to_vec()
        }),
        call("Cluster.ResetTime", |_, _| v1::ResetTimeRequest::default().encode_to_vec()),
        call("Cluster.FinishAuthority", |_, _| v1::FinishAuthorityRequest::default().encode_to_vec()),
        call("Doctor.Diagnose", |_, _| v1::DiagnoseRequest::default().encode_to_vec()),
        call("Fleet.List", |_, _| v1::ListFleetRequest::default().encode_to_vec()),
        call("Keys.Status", |_, _| v1::KeyStatusRequest::default().encode_to_vec()),
        // Rejected, because the domain exists.
        call("Keys.CreateDomain", |_, _| {
            v1::CreateDomainRequest { name: "global".into(), ..Default::default() }.encode_to_vec()
        }),
        call("Keys.ListDomains", |_, _| v1::ListDomainsRequest {}.encode_to_vec()),
        call("Keys.RotateNodeKeys", |_, _| {
            v1::RotateNodeKeysRequest { node: UNKNOWN.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Keys.RotateRecoveryKey", |_, _| v1::RotateRecoveryKeyRequest::default().encode_to_vec()),
        call("Keys.RotateRoot", |_, _| v1::RotateRootRequest::default().encode_to_vec()),
        call("Keys.RotateKek", |_, _| v1::RotateKekRequest::default().encode_to_vec()),
        call("Keys.Reseal", |_, _| v1::ResealRequest::default().encode_to_vec()),
        call("Keys.ChangeSettings", |_, _| v1::ChangeKeySettingsRequest::default().encode_to_vec()),
        call("Levels.Show", |_, _| v1::ShowLevelRequest::default().encode_to_vec()),
        call("Levels.Raise", |_, _| v1::RaiseLevelRequest { to: Some(1), ..Default::default() }.encode_to_vec()),
        call("Nodes.List", |_, _| v1::ListNodesRequest::default().encode_to_vec()),
        call("Nodes.CreateJoinToken", |_, _| {
            v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), uses: u32::MAX, ..Default::default() }
                .encode_to_vec()
        }),
        call("Nodes.ListJoinTokens", |_, _| v1::ListJoinTokensRequest::default().encode_to_vec()),
        call("Nodes.RevokeJoinToken", |_, _| {
            v1::RevokeJoinTokenRequest { token_id: "0".repeat(32), ..Default::default() }.encode_to_vec()
        }),
        call("Nodes.Revoke", |_, _| {
            v1::RevokeNodeRequest { node: UNKNOWN.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Nodes.Label", |_, _| {
            v1::LabelNodeRequest { node: UNKNOWN.into(), remove: vec![UNKNOWN.into()], ..Default::default() }
                .encode_to_vec()
        }),
        call("Nodes.Remove", |_, _| {
            v1::RemoveNodeRequest { node: UNKNOWN.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Nodes.RemoveUnseen", |_, _| {
            v1::RemoveUnseenNodesRequest { unseen_for_ms: 3_600_000, dry_run: true }.encode_to_vec()
        }),
        call("Nodes.Exposure", |_, _| v1::ExposureRequest { node: UNKNOWN.into(), page: None }.encode_to_vec()),
        // Rejected after authorization, because the JSON contains no keys.
        call("Issuers.Create", |_, _| {
            let name = UNKNOWN.into();
            let preset = "github".into();
            v1::CreateIssuerRequest { name, preset, keys_json: "{}".into(), ..Default::default() }.encode_to_vec()
        }),
        call("Issuers.Edit", |_, _| {
            v1::EditIssuerRequest { name: UNKNOWN.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Issuers.List", |_, _| v1::ListIssuersRequest {}.encode_to_vec()),
        call("Issuers.Delete", |_, _| {
            v1::DeleteIssuerRequest { name: UNKNOWN.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Issuers.CreateRule", |_, _| {
            let gives = Some(v1::rule::Gives::Admission(v1::AdmissionRule::default()));
            let rule = v1::Rule { issuer: UNKNOWN.into(), name: UNKNOWN.into(), gives, ..Default::default() };
            v1::CreateRuleRequest { rule: Some(rule), ..Default::default() }.encode_to_vec()
        }),
        call("Issuers.ListRules", |_, _| v1::ListRulesRequest::default().encode_to_vec()),
        call("Issuers.DeleteRule", |_, _| {
            v1::DeleteRuleRequest { issuer: UNKNOWN.into(), name: UNKNOWN.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Issuers.Test", |_, _| v1::TestTokenRequest { token: UNKNOWN.into() }.encode_to_vec()),
        call("Sessions.CreateCode", |_, _| v1::CreateSignInCodeRequest {}.encode_to_vec()),
        // These two work only through the dashboard.
        call("Sessions.Start", |_, _| v1::StartSessionRequest { code: UNKNOWN.into() }.encode_to_vec()),
        call("Sessions.End", |_, _| v1::EndSessionRequest {}.encode_to_vec()),
        call("Backups.Save", |_, _| v1::SaveBackupRequest::default().encode_to_vec()),
        call("Backups.Recover", |_, _| v1::RecoverSecretsRequest::default().encode_to_vec()),
        call("Backups.Confirm", |_, _| v1::ConfirmBackupRequest { index: 1 }.encode_to_vec()),
        call("Backups.Compare", |_, _| v1::CompareBackupsRequest::default().encode_to_vec()),
        call("Backups.ReadFile", |_, _| {
            v1::ReadBackupFileRequest { name: "a.cbsnap".into(), offset: 0 }.encode_to_vec()
        }),
        call("Backups.TakeOver", |_, _| v1::TakeOverRequest::default().encode_to_vec()),
    ]
}
