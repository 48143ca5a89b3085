//! This module has one typed method for each unary call of the public API.

use std::time::Duration;

use tokio::time::Instant;
use types::{Position, to_millis};
use wire::{LOOKUP_REPLY_BYTES_MAX, PublicError, internal, v1};

use crate::{Client, ClientError, client::Ticket};

/// Writes the methods. The word before each method says how it may be repeated: `read` changes nothing, `change` gets a request id, `once`
/// returns a token that is shown only once, and `patient` may take long.
macro_rules! calls {
    ($($service:literal $module:ident :: $client:ident {
        $($(#[$doc:meta])* $safety:ident $method:ident = $rpc:ident($request:ident) -> $reply:ident;)*
    })*) => {
        impl Client {
            $($(
                $(#[$doc])*
                pub async fn $method(&self, request: v1::$request) -> Result<v1::$reply, ClientError> {
                    calls!(@ticket $safety request ticket);
                    let call = concat!($service, ".", stringify!($rpc));
                    self.call(call, ticket, request, |channel, request| async move {
                        v1::$module::$client::new(channel).$rpc(request).await
                    })
                    .await
                }
            )*)*
        }
    };
    (@ticket read $request:ident $ticket:ident) => { let $ticket = Ticket::read(); };
    (@ticket patient $request:ident $ticket:ident) => { let $ticket = Ticket::patient(); };
    (@ticket change $request:ident $ticket:ident) => {
        let mut $request = $request;
        let $ticket = Ticket::change(&mut $request.request_id);
    };
    (@ticket once $request:ident $ticket:ident) => { let $ticket = Ticket::once(&$request.request_id); };
}

calls! {
    "accounts" accounts_client::AccountsClient {
        /// Creates an account.
        change create_account = create(CreateAccountRequest) -> CreateAccountReply;
        /// Lists accounts, a page at a time.
        read list_accounts = list(ListAccountsRequest) -> ListAccountsReply;
        /// Shows an account.
        read show_account = show(ShowAccountRequest) -> Account;
        /// Shows the limits of an account, and how much of them it uses.
        read show_quota = show_quota(ShowQuotaRequest) -> Quota;
        /// Changes the limits of an account.
        change set_quota = set_quota(SetQuotaRequest) -> SetQuotaReply;
    }
    "stores" stores_client::StoresClient {
        /// Creates a store.
        change create_store = create(CreateStoreRequest) -> CreateStoreReply;
        /// Lists the stores of an account, a page at a time.
        read list_stores = list(ListStoresRequest) -> ListStoresReply;
        /// Shows a store.
        read show_store = show(ShowStoreRequest) -> Store;
        /// Gives a store other scopes.
        change edit_store = edit(EditStoreRequest) -> EditStoreReply;
        /// Deletes a store. With `force`, it also deletes the secrets in it.
        change delete_store = delete(DeleteStoreRequest) -> DeleteStoreReply;
        /// Shows what a deletion would destroy for good. It deletes nothing.
        read preview_delete = preview_delete(PreviewDeleteRequest) -> PreviewDeleteReply;
        /// Lists the deleted stores of an account that can be brought back, a page at a time.
        read list_deleted_stores = list_deleted(ListDeletedStoresRequest) -> ListStoresReply;
        /// Brings a deleted store back. Its secrets stay deleted.
        change undelete_store = undelete(UndeleteStoreRequest) -> UndeleteStoreReply;
    }
    "secrets" secrets_client::SecretsClient {
        /// Creates secrets: all of them, or none.
        change create_secrets = create(CreateSecretsRequest) -> CreateSecretsReply;
        /// Gives a secret a new value.
        change set_value = set_value(SetValueRequest) -> SetValueReply;
        /// Gives several secrets new values, and creates others: all of them in one change set, or none.
        change set_values = set_values(SetValuesRequest) -> SetValuesReply;
        /// Changes the comment or the scopes of a secret.
        change edit_secret = edit(EditSecretRequest) -> EditSecretReply;
        /// Lists the secrets of a store, a page at a time.
        read list_secrets = list(ListSecretsRequest) -> ListSecretsReply;
        /// Shows a secret without its value.
        read show_secret = show(ShowSecretRequest) -> Secret;
        /// Lists the versions of a secret.
        read list_versions = versions(ListVersionsRequest) -> ListVersionsReply;
        /// Lists the consumers that read a secret lately.
        read list_readers = readers(ListReadersRequest) -> ListReadersReply;
        /// Deletes secrets of one store: all of them, or none.
        change delete_secrets = delete(DeleteSecretsRequest) -> DeleteSecretsReply;
        /// Lists the deleted secrets of a store that can be brought back, a page at a time.
        read list_deleted_secrets = list_deleted(ListDeletedSecretsRequest) -> ListSecretsReply;
        /// Brings a deleted secret back.
        change undelete_secret = undelete(UndeleteSecretRequest) -> UndeleteSecretReply;
        /// Destroys a deleted secret, or one version of a secret.
        change destroy_secret = destroy(DestroySecretRequest) -> DestroySecretReply;
        /// Creates a secret with a copy of another one's value.
        change duplicate_secret = duplicate(DuplicateSecretRequest) -> DuplicateSecretReply;
        /// Rolls back, promotes or reverts a version, or drops a candidate.
        change move_pointer = move_pointer(MovePointerRequest) -> MovePointerReply;
    }
    "nodes" nodes_client::NodesClient {
        /// Lists the nodes of the registry, a page at a time. Revoked nodes are included.
        read list_nodes = list(ListNodesRequest) -> ListNodesReply;
        /// Makes a join token. The token is shown only once: a repeated call with the same request id returns its id without the token.
        once create_join_token = create_join_token(CreateJoinTokenRequest) -> JoinTokenReply;
        /// Lists join tokens and their outcome, a page at a time.
        read list_join_tokens = list_join_tokens(ListJoinTokensRequest) -> ListJoinTokensReply;
        /// Revokes a join token.
        change revoke_join_token = revoke_join_token(RevokeJoinTokenRequest) -> RevokeJoinTokenReply;
        /// Revokes a node for good.
        change revoke_node = revoke(RevokeNodeRequest) -> RevokeNodeReply;
        /// Lists the secrets whose values a node could open, a page at a time.
        read node_exposure = exposure(ExposureRequest) -> ExposureReply;
    }
    "tokens" tokens_client::TokensClient {
        /// Makes an operator's token. It is shown only once, as a join token is.
        once create_token = create(CreateTokenRequest) -> TokenReply;
        /// Lists operators' tokens, a page at a time.
        read list_tokens = list(ListTokensRequest) -> ListTokensReply;
        /// Replaces an operator's token by a new one, which is shown only once.
        once roll_token = roll(RollTokenRequest) -> TokenReply;
        /// Revokes an operator's token.
        change revoke_token = revoke(RevokeTokenRequest) -> RevokeTokenReply;
    }
    "members" members_client::MembersClient {
        /// Creates a member with its first roles.
        change create_member = create(CreateMemberRequest) -> MemberReply;
        /// Lists members, a page at a time.
        read list_members = list(ListMembersRequest) -> ListMembersReply;
        /// Shows a member with its roles.
        read show_member = show(ShowMemberRequest) -> RoleMember;
        /// Gives a member a role.
        change grant_role = grant(GrantRoleRequest) -> MemberReply;
        /// Takes a role from a member.
        change revoke_role = revoke(RevokeRoleRequest) -> MemberReply;
        /// Deletes a member, and revokes its tokens.
        change delete_member = delete(DeleteMemberRequest) -> DeleteMemberReply;
    }
    "consumers" consumers_client::ConsumersClient {
        /// Creates a consumer.
        change create_consumer = create(CreateConsumerRequest) -> CreateConsumerReply;
        /// Lists the consumers of an account, a page at a time.
        read list_consumers = list(ListConsumersRequest) -> ListConsumersReply;
        /// Deletes a consumer with its tokens and bindings.
        change delete_consumer = delete(DeleteConsumerRequest) -> DeleteConsumerReply;
        /// Makes a consumer's token, which is shown only once. The call is repeated after a failure only if the caller chose the request
        /// id.
        once create_consumer_token = create_token(CreateConsumerTokenRequest) -> ConsumerTokenReply;
        /// Replaces a consumer's token by a new one, which is shown only once. The call is repeated after a failure only if the caller
        /// chose the request id.
        once roll_consumer_token = roll_token(RollConsumerTokenRequest) -> ConsumerTokenReply;
        /// Revokes a consumer's token.
        change revoke_consumer_token = revoke_token(RevokeConsumerTokenRequest) -> RevokeConsumerTokenReply;
        /// Lists a consumer's tokens by their public ids.
        read list_consumer_tokens = list_tokens(ListConsumerTokensRequest) -> ListConsumerTokensReply;
    }
    "bindings" bindings_client::BindingsClient {
        /// Binds a secret or a store to a name of a consumer.
        change bind = bind(BindRequest) -> BindReply;
        /// Removes a binding.
        change unbind = unbind(UnbindRequest) -> UnbindReply;
        /// Lists bindings, a page at a time.
        read list_bindings = list(ListBindingsRequest) -> ListBindingsReply;
    }
    "status" status_client::StatusClient {
        /// Shows the status of the node that answers.
        read status = show(ShowStatusRequest) -> NodeStatus;
        /// Shows which caller the server recognises.
        read who_am_i = who_am_i(WhoAmIRequest) -> WhoAmIReply;
    }
    "audit" audit_client::AuditClient {
        /// Lists entries of the audit log, a page at a time.
        read list_audit = list(ListAuditRequest) -> ListAuditReply;
    }
    "levels" levels_client::LevelsClient {
        /// Shows the current feature level, and the levels that the nodes know.
        read show_level = show(ShowLevelRequest) -> ShowLevelReply;
        /// Raises the feature level by one.
        change raise_level = raise(RaiseLevelRequest) -> RaiseLevelReply;
    }
    "workers" workers_client::WorkersClient {
        /// Lists the workers of an account.
        read list_workers = list(ListWorkersRequest) -> ListWorkersReply;
        /// Shows a worker and its deployments.
        read show_worker = show(ShowWorkerRequest) -> Worker;
        /// Lists the versions of a worker, the newest first.
        read list_worker_versions = versions(ListWorkerVersionsRequest) -> ListWorkerVersionsReply;
        /// Adds a version of a worker, which answers no requests before it is deployed.
        change upload_worker = upload(UploadWorkerRequest) -> UploadWorkerReply;
        /// Decides which versions of a worker answer requests.
        change deploy_worker = deploy(DeployWorkerRequest) -> DeployWorkerReply;
        /// Changes labels and routes of a worker.
        change edit_worker = edit(EditWorkerRequest) -> EditWorkerReply;
        /// Deletes a worker with all its versions.
        change delete_worker = delete(DeleteWorkerRequest) -> DeleteWorkerReply;
        /// Changes how much an account may upload.
        change edit_worker_limits = edit_limits(EditWorkerLimitsRequest) -> EditWorkerLimitsReply;
    }
    "fleet" fleet_client::FleetClient {
        /// Lists all nodes of the cluster, a page at a time.
        read list_fleet = list(ListFleetRequest) -> ListFleetReply;
    }
    "cluster" cluster_client::ClusterClient {
        /// Lists the voters and learners, as the answering node knows them.
        read cluster_members = members(ClusterMembersRequest) -> ClusterMembersReply;
        /// Shows the progress of each member, as the leader knows it.
        read cluster_status = status(ClusterStatusRequest) -> ClusterStatusReply;
        /// Makes a registered control node a learner, or changes the address of a member. Repeating it changes nothing more.
        patient cluster_add = add(ClusterAddRequest) -> ClusterChangeReply;
        /// Makes a learner a voter. Repeating it changes nothing more.
        patient cluster_promote = promote(ClusterPromoteRequest) -> ClusterChangeReply;
        /// Removes a member from the cluster.
        patient cluster_remove = remove(ClusterRemoveRequest) -> ClusterChangeReply;
        /// Transfers leadership to another voter.
        patient cluster_transfer = transfer(ClusterTransferRequest) -> ClusterChangeReply;
        /// Shows the certificate authorities that the cluster trusts.
        read show_authority = show_authority(ShowAuthorityRequest) -> ShowAuthorityReply;
        /// Replaces the certificate authority.
        change rotate_authority = rotate_authority(RotateAuthorityRequest) -> ShowAuthorityReply;
        /// Ends the trust in former authorities.
        change finish_authority = finish_authority(FinishAuthorityRequest) -> ShowAuthorityReply;
    }
    "receipts" receipts_client::ReceiptsClient {
        /// Waits once, for as long as the request says and the server allows. The deadline of the client must be longer. See
        /// [`Client::wait_live`].
        patient wait_live_once = wait_live(WaitLiveRequest) -> WaitLiveReply;
    }
}

/// The longest time that one request waits at the server. A lost connection is noticed after this time.
const WAIT_STEP: Duration = Duration::from_secs(20);
/// The time that a waiting request may take beyond its wait.
const WAIT_MARGIN: Duration = Duration::from_secs(5);

impl Client {
    /// Makes the cluster accept a token that the recovery key has signed. The client's own token does not matter. Repeating the call
    /// changes nothing, and returns the error that the token already exists.
    pub async fn recover_access(&self, request: internal::RecoverRequest) -> Result<(), ClientError> {
        self.call("enrol.recover", Ticket::once(""), request, |channel, request| async move {
            internal::enrol_client::EnrolClient::new(channel).recover(request).await
        })
        .await
        .map(drop)
    }

    /// Waits until every known edge has `position` on its disk, or until `wait` has passed. In both cases, the reply says how many edges
    /// have it.
    pub async fn wait_live(&self, position: Position, wait: Duration) -> Result<v1::WaitLiveReply, ClientError> {
        let end = Instant::now() + wait;
        loop {
            let step = end.saturating_duration_since(Instant::now()).min(WAIT_STEP);
            let deadline_ms = to_millis(step);
            let request = v1::WaitLiveRequest { position: Some(position.into()), deadline_ms };
            let reply = self.timeout(step + WAIT_MARGIN).wait_live_once(request).await?;
            if reply.is_everywhere() || end.saturating_duration_since(Instant::now()).is_zero() {
                return Ok(reply);
            }
        }
    }

    /// Reads one value.
    pub async fn get(&self, request: v1::GetRequest) -> Result<v1::Found, ClientError> {
        self.call("lookup.get", Ticket::lookup(), request, |channel, request| async move {
            v1::lookup_client::LookupClient::new(channel).get(request).await
        })
        .await
    }

    /// Lists the names under which the caller reads secrets, without their values.
    pub async fn list_bound(&self, request: v1::ListBoundRequest) -> Result<v1::ListBoundReply, ClientError> {
        self.call("lookup.list", Ticket::lookup(), request, |channel, request| async move {
            let client = v1::lookup_client::LookupClient::new(channel);
            client.max_decoding_message_size(LOOKUP_REPLY_BYTES_MAX).list(request).await
        })
        .await
    }

    /// Reads several values from the same state. The outcomes are in the order of the request. A failed one does not affect the others.
    ///
    /// # Errors
    /// Returns [`ClientError`] if there is no reply at all.
    pub async fn get_many(&self, request: v1::GetManyRequest) -> Result<Vec<Result<v1::Found, PublicError>>, ClientError> {
        let reply = self.call("lookup.get_many", Ticket::lookup(), request, |channel, request| async move {
            let client = v1::lookup_client::LookupClient::new(channel);
            client.max_decoding_message_size(LOOKUP_REPLY_BYTES_MAX).get_many(request).await
        });
        Ok(reply.await?.outcomes.into_iter().map(v1::Outcome::into_result).collect())
    }
}
