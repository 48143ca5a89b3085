//! These tables say which operation answers each RPC of the gRPC services. No rule lives here.
//!
//! A `change` runs in a task of its own, so a client that hangs up cannot stop it halfway. A `read` ends with its caller. Metrics and the
//! audit log call an operation `SERVICE.METHOD`.

mod enrol;
mod feed;
mod reads;
mod runners;
mod scripts;

use std::sync::Arc;

use futures::future::BoxFuture;
use tonic::{Request, Response, Status, async_trait};
use wire::{PublicError, v1};

use crate::{
    api::{
        call::Call,
        run::{run_change as change, run_read as read},
    },
    core::Core,
    operations::{
        accounts, audit, authority, bindings, cluster, consumers, deleted, fleet, levels, members, nodes, receipts, secrets, snapshots,
        status, stores, tokens, workers,
    },
};

#[derive(Clone)]
pub(crate) struct Services(pub(crate) Arc<Core>);

/// Unpacks a gRPC request for `run`, and labels the answer.
async fn answer_grpc<M, R, F>(core: &Core, mut request: Request<M>, run: impl FnOnce(Call, M) -> F) -> Result<Response<R>, Status>
where
    F: Future<Output = Result<R, PublicError>>,
{
    // The door has read the call, unless the service is open to strangers.
    let call = request.extensions_mut().remove::<Call>();
    let call = call.unwrap_or_else(|| Call::from_grpc(core, request.metadata().as_ref(), request.extensions().get()));
    let label = call.origin.request.parse();
    let mut response = Response::new(run(call, request.into_inner()).await?);
    if let Ok(label) = label {
        response.metadata_mut().insert(wire::REQUEST_ID_METADATA, label);
    }
    // A client with an older list of authorities fetches the new one while the old one is still valid.
    if let Ok(Some(trust)) = core.consensus.local_state().trust() {
        response.metadata_mut().insert(wire::TRUST_METADATA, trust.version.into());
    }
    Ok(response)
}

macro_rules! serve {
    ($name:literal $service:path $([$stream:ident = $parts:ty])? {
        $($run:ident $method:ident($request:ty) -> $reply:ty = $operation:path;)*
    }) => {
        #[async_trait]
        impl $service for Services {
            $(type $stream = $parts;)?

            $(async fn $method(&self, request: Request<$request>) -> Result<Response<$reply>, Status> {
                // The compiler has to prove that an operation can move between threads. In a function without lifetimes it does that once
                // for all RPCs. In the method itself it would do it again for each one, and this crate would take longer to compile.
                fn run(core: Arc<Core>, request: Request<$request>) -> BoxFuture<'static, Result<Response<$reply>, Status>> {
                    const NAME: &str = concat!($name, ".", stringify!($method));
                    Box::pin(async move { answer_grpc(&core, request, |call, message| $run(&core, NAME, call, message, $operation)).await })
                }
                run(self.0.clone(), request).await
            })*
        }
    };
}

serve! { "accounts" v1::accounts_server::Accounts {
    change create(v1::CreateAccountRequest) -> v1::CreateAccountReply = accounts::create;
    read list(v1::ListAccountsRequest) -> v1::ListAccountsReply = accounts::list;
    read show(v1::ShowAccountRequest) -> v1::Account = accounts::show;
    read show_quota(v1::ShowQuotaRequest) -> v1::Quota = accounts::show_quota;
    change set_quota(v1::SetQuotaRequest) -> v1::SetQuotaReply = accounts::set_quota;
}}

serve! { "stores" v1::stores_server::Stores {
    change create(v1::CreateStoreRequest) -> v1::CreateStoreReply = stores::create;
    read list(v1::ListStoresRequest) -> v1::ListStoresReply = stores::list;
    read show(v1::ShowStoreRequest) -> v1::Store = stores::show;
    change edit(v1::EditStoreRequest) -> v1::EditStoreReply = stores::edit;
    change delete(v1::DeleteStoreRequest) -> v1::DeleteStoreReply = stores::delete;
    read preview_delete(v1::PreviewDeleteRequest) -> v1::PreviewDeleteReply = stores::preview_delete;
    read list_deleted(v1::ListDeletedStoresRequest) -> v1::ListStoresReply = stores::list_deleted;
    change undelete(v1::UndeleteStoreRequest) -> v1::UndeleteStoreReply = stores::undelete;
}}

serve! { "secrets" v1::secrets_server::Secrets {
    change create(v1::CreateSecretsRequest) -> v1::CreateSecretsReply = secrets::create;
    change set_value(v1::SetValueRequest) -> v1::SetValueReply = secrets::set_value;
    change set_values(v1::SetValuesRequest) -> v1::SetValuesReply = secrets::set_values;
    change edit(v1::EditSecretRequest) -> v1::EditSecretReply = secrets::edit;
    read list(v1::ListSecretsRequest) -> v1::ListSecretsReply = secrets::list;
    read show(v1::ShowSecretRequest) -> v1::Secret = secrets::show;
    read versions(v1::ListVersionsRequest) -> v1::ListVersionsReply = secrets::versions;
    read readers(v1::ListReadersRequest) -> v1::ListReadersReply = secrets::readers;
    change delete(v1::DeleteSecretsRequest) -> v1::DeleteSecretsReply = secrets::delete;
    read list_deleted(v1::ListDeletedSecretsRequest) -> v1::ListSecretsReply = deleted::list;
    change undelete(v1::UndeleteSecretRequest) -> v1::UndeleteSecretReply = deleted::undelete;
    change destroy(v1::DestroySecretRequest) -> v1::DestroySecretReply = deleted::destroy;
    change duplicate(v1::DuplicateSecretRequest) -> v1::DuplicateSecretReply = secrets::duplicate;
    change move_pointer(v1::MovePointerRequest) -> v1::MovePointerReply = secrets::move_pointer;
}}

serve! { "consumers" v1::consumers_server::Consumers {
    change create(v1::CreateConsumerRequest) -> v1::CreateConsumerReply = consumers::create;
    read list(v1::ListConsumersRequest) -> v1::ListConsumersReply = consumers::list;
    change delete(v1::DeleteConsumerRequest) -> v1::DeleteConsumerReply = consumers::delete;
    change create_token(v1::CreateConsumerTokenRequest) -> v1::ConsumerTokenReply = consumers::create_token;
    change roll_token(v1::RollConsumerTokenRequest) -> v1::ConsumerTokenReply = consumers::roll_token;
    change revoke_token(v1::RevokeConsumerTokenRequest) -> v1::RevokeConsumerTokenReply = consumers::revoke_token;
    read list_tokens(v1::ListConsumerTokensRequest) -> v1::ListConsumerTokensReply = consumers::list_tokens;
}}

serve! { "bindings" v1::bindings_server::Bindings {
    change bind(v1::BindRequest) -> v1::BindReply = bindings::bind;
    change unbind(v1::UnbindRequest) -> v1::UnbindReply = bindings::unbind;
    read list(v1::ListBindingsRequest) -> v1::ListBindingsReply = bindings::list;
}}

serve! { "members" v1::members_server::Members {
    change create(v1::CreateMemberRequest) -> v1::MemberReply = members::create;
    read list(v1::ListMembersRequest) -> v1::ListMembersReply = members::list;
    read show(v1::ShowMemberRequest) -> v1::RoleMember = members::show;
    change grant(v1::GrantRoleRequest) -> v1::MemberReply = members::grant;
    change revoke(v1::RevokeRoleRequest) -> v1::MemberReply = members::revoke;
    change delete(v1::DeleteMemberRequest) -> v1::DeleteMemberReply = members::delete;
}}

serve! { "tokens" v1::tokens_server::Tokens {
    change create(v1::CreateTokenRequest) -> v1::TokenReply = tokens::create;
    read list(v1::ListTokensRequest) -> v1::ListTokensReply = tokens::list;
    change roll(v1::RollTokenRequest) -> v1::TokenReply = tokens::roll;
    change revoke(v1::RevokeTokenRequest) -> v1::RevokeTokenReply = tokens::revoke;
}}

serve! { "nodes" v1::nodes_server::Nodes {
    read list(v1::ListNodesRequest) -> v1::ListNodesReply = nodes::list;
    change create_join_token(v1::CreateJoinTokenRequest) -> v1::JoinTokenReply = nodes::create_join_token;
    read list_join_tokens(v1::ListJoinTokensRequest) -> v1::ListJoinTokensReply = nodes::list_join_tokens;
    change revoke_join_token(v1::RevokeJoinTokenRequest) -> v1::RevokeJoinTokenReply = nodes::revoke_join_token;
    change revoke(v1::RevokeNodeRequest) -> v1::RevokeNodeReply = nodes::revoke;
    read exposure(v1::ExposureRequest) -> v1::ExposureReply = nodes::exposure;
}}

serve! { "cluster" v1::cluster_server::Cluster {
    read members(v1::ClusterMembersRequest) -> v1::ClusterMembersReply = cluster::members;
    read status(v1::ClusterStatusRequest) -> v1::ClusterStatusReply = cluster::status;
    read add(v1::ClusterAddRequest) -> v1::ClusterChangeReply = cluster::add;
    read promote(v1::ClusterPromoteRequest) -> v1::ClusterChangeReply = cluster::promote;
    read remove(v1::ClusterRemoveRequest) -> v1::ClusterChangeReply = cluster::remove;
    read show_authority(v1::ShowAuthorityRequest) -> v1::ShowAuthorityReply = authority::show;
    change rotate_authority(v1::RotateAuthorityRequest) -> v1::ShowAuthorityReply = authority::rotate;
    change finish_authority(v1::FinishAuthorityRequest) -> v1::ShowAuthorityReply = authority::finish;
    read transfer(v1::ClusterTransferRequest) -> v1::ClusterChangeReply = cluster::transfer;
}}

serve! { "levels" v1::levels_server::Levels {
    read show(v1::ShowLevelRequest) -> v1::ShowLevelReply = levels::show;
    change raise(v1::RaiseLevelRequest) -> v1::RaiseLevelReply = levels::raise;
}}

serve! { "workers" v1::workers_server::Workers {
    read list(v1::ListWorkersRequest) -> v1::ListWorkersReply = workers::list;
    read show(v1::ShowWorkerRequest) -> v1::Worker = workers::show;
    read versions(v1::ListWorkerVersionsRequest) -> v1::ListWorkerVersionsReply = workers::versions;
    change upload(v1::UploadWorkerRequest) -> v1::UploadWorkerReply = workers::upload;
    change deploy(v1::DeployWorkerRequest) -> v1::DeployWorkerReply = workers::deploy;
    change edit(v1::EditWorkerRequest) -> v1::EditWorkerReply = workers::edit;
    change delete(v1::DeleteWorkerRequest) -> v1::DeleteWorkerReply = workers::delete;
    change edit_limits(v1::EditWorkerLimitsRequest) -> v1::EditWorkerLimitsReply = workers::edit_limits;
}}

serve! { "fleet" v1::fleet_server::Fleet {
    read list(v1::ListFleetRequest) -> v1::ListFleetReply = fleet::list;
}}

serve! { "status" v1::status_server::Status {
    read show(v1::ShowStatusRequest) -> v1::NodeStatus = status::show;
    read who_am_i(v1::WhoAmIRequest) -> v1::WhoAmIReply = status::who_am_i;
}}

serve! { "receipts" v1::receipts_server::Receipts {
    read wait_live(v1::WaitLiveRequest) -> v1::WaitLiveReply = receipts::wait_live;
}}

serve! { "audit" v1::audit_server::Audit [ExportStream = audit::Parts] {
    read list(v1::ListAuditRequest) -> v1::ListAuditReply = audit::list;
    read export(v1::ExportAuditRequest) -> audit::Parts = audit::export;
}}

serve! { "snapshots" v1::snapshots_server::Snapshots [SaveStream = snapshots::Parts] {
    read save(v1::SaveSnapshotRequest) -> snapshots::Parts = snapshots::save;
}}
