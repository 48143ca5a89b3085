//! All gRPC calls, each with a message that can be sent any number of times.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU64, Ordering},
};

use prost::Message;
use tests::process::Fleet;
use wire::v1;

use super::{GONE, Place, TAKEN, grant};

/// The object that is created before each call, because an allowed call uses it up.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fresh {
    Nothing,
    Binding,
    Token,
    Deleted,
    Worker,
}

pub(super) struct Call {
    /// `Service.Call`.
    pub(super) name: &'static str,
    pub(super) fresh: Fresh,
    /// Builds the message for a place. The text is the name or id of the fresh object.
    pub(super) message: fn(&Place, &str) -> Vec<u8>,
}

impl Call {
    pub(super) fn path(&self) -> String {
        format!("/cinnabar.v1.{}", self.name.replace('.', "/"))
    }
}

const fn call(name: &'static str, message: fn(&Place, &str) -> Vec<u8>) -> Call {
    Call { name, fresh: Fresh::Nothing, message }
}

const fn using_up(fresh: Fresh, name: &'static str, message: fn(&Place, &str) -> Vec<u8>) -> Call {
    Call { name, fresh, message }
}

/// Consumers make these calls, at edges. The tests of the crate `lookup` cover them.
pub(super) const ELSEWHERE: [&str; 5] = ["Lookup.Get", "Lookup.GetMany", "Lookup.List", "Lookup.Watch", "Lookup.Stream"];

/// A name that nobody and nothing has.
const NONE: &str = "nobody-of-that-name";

/// The calls that the protocol declares.
pub(super) fn declared() -> BTreeSet<String> {
    let files = prost_types::FileDescriptorSet::decode(wire::DESCRIPTORS).unwrap().file;
    let public = files.iter().filter(|file| file.package() == "cinnabar.v1").flat_map(|file| &file.service);
    public.flat_map(|service| service.method.iter().map(|method| format!("{}.{}", service.name(), method.name()))).collect()
}

/// Creates the object that a call uses up, and returns its name or id.
pub(super) async fn fresh(fleet: &Fleet, place: &Place, what: Fresh) -> String {
    static MADE: AtomicU64 = AtomicU64::new(0);
    match what {
        Fresh::Nothing => String::new(),
        Fresh::Binding => {
            let name = format!("FRESH_{}", MADE.fetch_add(1, Ordering::Relaxed));
            place.bind(fleet, &name).await;
            name
        }
        Fresh::Deleted => place.delete_one(fleet, &format!("FRESH_{}", MADE.fetch_add(1, Ordering::Relaxed))).await,
        Fresh::Token => place.make_token(fleet).await,
        Fresh::Worker => {
            let name = format!("fresh-{}", MADE.fetch_add(1, Ordering::Relaxed));
            place.upload(fleet, &name).await;
            name
        }
    }
}

pub(super) fn all() -> Vec<Call> {
    [accounts(), secrets(), consumers(), people(), workers(), cluster()].into_iter().flatten().collect()
}

fn accounts() -> Vec<Call> {
    vec![
        call("Accounts.Create", |_, _| v1::CreateAccountRequest { name: "own".into(), ..Default::default() }.encode_to_vec()),
        call("Accounts.List", |_, _| v1::ListAccountsRequest::default().encode_to_vec()),
        call("Accounts.Show", |place, _| v1::ShowAccountRequest { account: place.account.clone() }.encode_to_vec()),
        call("Accounts.ShowQuota", |place, _| v1::ShowQuotaRequest { account: place.account.clone() }.encode_to_vec()),
        call("Accounts.SetQuota", |place, _| {
            v1::SetQuotaRequest { account: place.account.clone(), secrets_max: Some(100), ..Default::default() }.encode_to_vec()
        }),
        call("Stores.Create", |place, _| {
            v1::CreateStoreRequest { account: place.account.clone(), name: "store".into(), ..Default::default() }.encode_to_vec()
        }),
        call("Stores.List", |place, _| v1::ListStoresRequest { account: place.account.clone(), page: None }.encode_to_vec()),
        call("Stores.Show", |place, _| v1::ShowStoreRequest { store: place.store() }.encode_to_vec()),
        call("Stores.Edit", |place, _| {
            v1::EditStoreRequest { store: place.store(), scopes: vec!["workers".into()], ..Default::default() }.encode_to_vec()
        }),
        // Refused, because the store holds secrets.
        call("Stores.Delete", |place, _| v1::DeleteStoreRequest { store: place.store(), ..Default::default() }.encode_to_vec()),
        call("Stores.PreviewDelete", |place, _| v1::PreviewDeleteRequest { store: place.store(), secrets: Vec::new() }.encode_to_vec()),
        call("Stores.ListDeleted", |place, _| v1::ListDeletedStoresRequest { account: place.account.clone(), page: None }.encode_to_vec()),
        // Refused, because the name `store` is taken.
        call("Stores.Undelete", |place, _| {
            let store = place.store().map(|store| v1::StoreRef { store: GONE.into(), ..store });
            v1::UndeleteStoreRequest { store, name: "store".into(), ..Default::default() }.encode_to_vec()
        }),
    ]
}

fn secrets() -> Vec<Call> {
    vec![
        call("Secrets.Create", |place, _| {
            let (name, value, scopes) = (TAKEN.into(), b"v".to_vec(), vec!["workers".into()]);
            let new = v1::NewSecret { name, value, scopes, ..Default::default() };
            v1::CreateSecretsRequest { store: place.store(), secrets: vec![new], ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.SetValue", |place, _| {
            let (secret, value) = (place.secret(), b"other".to_vec());
            v1::SetValueRequest { secret, value, expect_version: Some(999), ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.SetValues", |place, _| {
            let new = v1::NewValue { secret: TAKEN.into(), value: b"other".to_vec(), expect_version: Some(999), ..Default::default() };
            v1::SetValuesRequest { store: place.store(), values: vec![new], ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.Edit", |place, _| {
            v1::EditSecretRequest { secret: place.secret(), comment: Some("the same".into()), ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.List", |place, _| v1::ListSecretsRequest { store: place.store(), page: None }.encode_to_vec()),
        call("Secrets.Show", |place, _| v1::ShowSecretRequest { secret: place.secret() }.encode_to_vec()),
        call("Secrets.Versions", |place, _| v1::ListVersionsRequest { secret: place.secret() }.encode_to_vec()),
        call("Secrets.Readers", |place, _| v1::ListReadersRequest { secret: place.secret() }.encode_to_vec()),
        // Refused, because the secret is bound.
        call("Secrets.Delete", |place, _| {
            v1::DeleteSecretsRequest { store: place.store(), secrets: vec![place.secret.clone()], ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.ListDeleted", |place, _| v1::ListDeletedSecretsRequest { store: place.store(), page: None }.encode_to_vec()),
        using_up(Fresh::Deleted, "Secrets.Undelete", |place, fresh| {
            let secret = place.secret().map(|secret| v1::SecretRef { secret: fresh.into(), ..secret });
            v1::UndeleteSecretRequest { secret, ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.Destroy", |place, _| {
            v1::DestroySecretRequest { secret: place.secret(), version: 999, ..Default::default() }.encode_to_vec()
        }),
        call("Secrets.Duplicate", |place, _| {
            v1::DuplicateSecretRequest { source: place.secret(), name: TAKEN.into(), ..Default::default() }.encode_to_vec()
        }),
        // Refused, because there is no candidate.
        call("Secrets.MovePointer", |place, _| {
            let promote = v1::PointerMove::Promote.into();
            v1::MovePointerRequest { secret: place.secret(), r#move: promote, ..Default::default() }.encode_to_vec()
        }),
    ]
}

fn consumers() -> Vec<Call> {
    vec![
        call("Bindings.Bind", |place, _| {
            let target = place.secret().map(v1::bind_request::Target::Secret);
            v1::BindRequest { consumer: place.consumer(), name: place.binding.into(), target, ..Default::default() }.encode_to_vec()
        }),
        using_up(Fresh::Binding, "Bindings.Unbind", |place, fresh| {
            v1::UnbindRequest { consumer: place.consumer(), name: fresh.into(), ..Default::default() }.encode_to_vec()
        }),
        call("Bindings.List", |place, _| v1::ListBindingsRequest { account: place.account.clone(), ..Default::default() }.encode_to_vec()),
        call("Consumers.Create", |place, _| v1::CreateConsumerRequest { consumer: place.consumer(), ..Default::default() }.encode_to_vec()),
        call("Consumers.List", |place, _| v1::ListConsumersRequest { account: place.account.clone(), page: None }.encode_to_vec()),
        call("Consumers.Delete", |place, _| {
            let consumer = place.consumer().map(|consumer| v1::ConsumerRef { name: NONE.into(), ..consumer });
            v1::DeleteConsumerRequest { consumer, ..Default::default() }.encode_to_vec()
        }),
        call("Consumers.CreateToken", |place, _| {
            let consumer = place.consumer().map(|consumer| v1::ConsumerRef { name: NONE.into(), ..consumer });
            v1::CreateConsumerTokenRequest { consumer, ..Default::default() }.encode_to_vec()
        }),
        call("Consumers.RollToken", |place, _| {
            v1::RollConsumerTokenRequest { consumer: place.consumer(), token_id: "0".repeat(32), ..Default::default() }.encode_to_vec()
        }),
        call("Consumers.RevokeToken", |place, _| {
            v1::RevokeConsumerTokenRequest { consumer: place.consumer(), token_id: "0".repeat(32), ..Default::default() }.encode_to_vec()
        }),
        call("Consumers.ListTokens", |place, _| v1::ListConsumerTokensRequest { consumer: place.consumer() }.encode_to_vec()),
        call("Receipts.WaitLive", |_, _| {
            let position = Some(v1::Position { generation: 1, revision: 1 });
            v1::WaitLiveRequest { position, deadline_ms: 1000 }.encode_to_vec()
        }),
    ]
}

fn workers() -> Vec<Call> {
    vec![
        call("Workers.List", |place, _| v1::ListWorkersRequest { account: place.account.clone() }.encode_to_vec()),
        call("Workers.Show", |place, _| v1::ShowWorkerRequest { worker: place.worker(place.worker) }.encode_to_vec()),
        call("Workers.Versions", |place, _| v1::ListWorkerVersionsRequest { worker: place.worker(place.worker) }.encode_to_vec()),
        // The worker exists already, with the same script.
        call("Workers.Upload", |place, _| {
            let (worker, script) = (place.worker(place.worker), Some(super::script()));
            v1::UploadWorkerRequest { worker, script, ..Default::default() }.encode_to_vec()
        }),
        // Refused, because there is no such version.
        call("Workers.Deploy", |place, _| {
            let shares = vec![v1::WorkerShare { version_id: "0".repeat(32), basis_points: 10_000 }];
            v1::DeployWorkerRequest { worker: place.worker(place.worker), shares, ..Default::default() }.encode_to_vec()
        }),
        call("Workers.Edit", |place, _| v1::EditWorkerRequest { worker: place.worker(place.worker), ..Default::default() }.encode_to_vec()),
        using_up(Fresh::Worker, "Workers.Delete", |place, fresh| {
            v1::DeleteWorkerRequest { worker: place.worker(fresh), ..Default::default() }.encode_to_vec()
        }),
        call("Workers.EditLimits", |place, _| {
            v1::EditWorkerLimitsRequest { account: place.account.clone(), versions: Some(100), ..Default::default() }.encode_to_vec()
        }),
    ]
}

fn people() -> Vec<Call> {
    vec![
        call("Members.Create", |place, _| {
            v1::CreateMemberRequest { member: place.member(place.member), ..Default::default() }.encode_to_vec()
        }),
        call("Members.List", |place, _| v1::ListMembersRequest { account: place.account.clone(), page: None }.encode_to_vec()),
        call("Members.Show", |place, _| v1::ShowMemberRequest { member: place.member(place.member) }.encode_to_vec()),
        call("Members.Grant", |place, _| {
            let role = Some(grant("reporter", &place.account));
            v1::GrantRoleRequest { member: place.member(place.member), role, ..Default::default() }.encode_to_vec()
        }),
        call("Members.Revoke", |place, _| {
            let role = Some(grant("deployer", &place.account));
            v1::RevokeRoleRequest { member: place.member(place.member), role, ..Default::default() }.encode_to_vec()
        }),
        call("Members.Delete", |place, _| v1::DeleteMemberRequest { member: place.member(NONE), ..Default::default() }.encode_to_vec()),
        call("Tokens.Create", |place, _| v1::CreateTokenRequest { member: place.member(NONE), ..Default::default() }.encode_to_vec()),
        call("Tokens.List", |_, _| v1::ListTokensRequest::default().encode_to_vec()),
        using_up(Fresh::Token, "Tokens.Roll", |_, fresh| {
            v1::RollTokenRequest { token_id: fresh.into(), keep_id: true, ..Default::default() }.encode_to_vec()
        }),
        using_up(Fresh::Token, "Tokens.Revoke", |_, fresh| {
            v1::RevokeTokenRequest { token_id: fresh.into(), ..Default::default() }.encode_to_vec()
        }),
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
        call("Cluster.Add", |_, _| v1::ClusterAddRequest { node: NONE.into(), ..Default::default() }.encode_to_vec()),
        call("Cluster.Promote", |_, _| v1::ClusterPromoteRequest { node: NONE.into() }.encode_to_vec()),
        call("Cluster.Remove", |_, _| v1::ClusterRemoveRequest { node: NONE.into(), force: false }.encode_to_vec()),
        call("Cluster.Transfer", |_, _| v1::ClusterTransferRequest { node: NONE.into() }.encode_to_vec()),
        call("Cluster.ShowAuthority", |_, _| v1::ShowAuthorityRequest::default().encode_to_vec()),
        call("Cluster.RotateAuthority", |_, _| {
            v1::RotateAuthorityRequest { keep_ms: Some(u64::MAX), ..Default::default() }.encode_to_vec()
        }),
        call("Cluster.FinishAuthority", |_, _| v1::FinishAuthorityRequest::default().encode_to_vec()),
        call("Fleet.List", |_, _| v1::ListFleetRequest::default().encode_to_vec()),
        call("Levels.Show", |_, _| v1::ShowLevelRequest::default().encode_to_vec()),
        call("Levels.Raise", |_, _| v1::RaiseLevelRequest { to: Some(1), ..Default::default() }.encode_to_vec()),
        call("Nodes.List", |_, _| v1::ListNodesRequest::default().encode_to_vec()),
        call("Nodes.CreateJoinToken", |_, _| {
            v1::CreateJoinTokenRequest { role: v1::NodeRole::Edge.into(), uses: u32::MAX, ..Default::default() }.encode_to_vec()
        }),
        call("Nodes.ListJoinTokens", |_, _| v1::ListJoinTokensRequest::default().encode_to_vec()),
        call("Nodes.RevokeJoinToken", |_, _| v1::RevokeJoinTokenRequest { token_id: "0".repeat(32), ..Default::default() }.encode_to_vec()),
        call("Nodes.Revoke", |_, _| v1::RevokeNodeRequest { node: NONE.into(), ..Default::default() }.encode_to_vec()),
        call("Nodes.Exposure", |_, _| v1::ExposureRequest { node: NONE.into(), page: None }.encode_to_vec()),
        call("Snapshots.Save", |_, _| v1::SaveSnapshotRequest {}.encode_to_vec()),
    ]
}
