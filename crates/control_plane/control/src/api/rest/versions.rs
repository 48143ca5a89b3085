//! Routes for a secret's versions and for the replication status of a change. They are not in Cloudflare's API.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use types::{Position, to_millis};
use utoipa::ToSchema;
use wire::{parse::FieldError, v1};

use super::{
    body,
    objects::{Secret, time},
    request::RestRequest,
    response::{Envelope, Failure, RestResponse},
};
use crate::operations::{self, retries::Effect};

/// A version of a secret's value.
#[derive(Serialize, ToSchema)]
pub(super) struct Version {
    /// Starts at 1. After a restore, numbers assigned since the backup may be reused.
    version: u64,
    /// Identifies the value.
    tag: String,
    /// RFC 3339, UTC.
    created: String,
    /// True if this is the version that services read.
    current: bool,
    /// True if this is the version before the current one.
    previous: bool,
    /// True if this version is a candidate to become current.
    candidate: bool,
    /// For a dropped candidate, which services cannot read: when it will be destroyed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    dropped_until: Option<String>,
}

impl From<v1::SecretVersion> for Version {
    fn from(message: v1::SecretVersion) -> Self {
        let v1::SecretVersion { version, created_ms, current, previous, candidate, tag, dropped_until_ms, author: _ } =
            message;
        let dropped_until = (dropped_until_ms > 0).then(|| time(dropped_until_ms));
        Self {
            version,
            tag: format!("{tag:016x}"),
            created: time(created_ms),
            current,
            previous,
            candidate,
            dropped_until,
        }
    }
}

/// Selects the version to roll back to.
#[derive(Debug, Default, Deserialize, ToSchema)]
pub(super) struct Rollback {
    /// Defaults to the previous version.
    pub(super) version: Option<u64>,
}

/// The replication status of a change.
#[derive(Serialize, ToSchema)]
pub(super) struct Arrival {
    /// The position of the change.
    position: String,
    /// True if every edge has the change. False while the cluster has no edge.
    live: bool,
    /// Number of edges that have the change.
    edges_live: u32,
    /// Number of edges that must have the change.
    edges_known: u32,
    /// Number of further edges that lack it. They are away, and the change withdraws nothing that they have.
    edges_away: u32,
}

/// Lists a secret's versions, newest first.
#[utoipa::path(
    get, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/versions",
    tag = "beyond Cloudflare",
    responses((status = 200, body = Envelope<Vec<Version>>)),
)]
pub(super) async fn list(request: RestRequest) -> Result<RestResponse<Vec<Version>>, Failure> {
    let message = v1::ListVersionsRequest { secret: Some(request.secret()) };
    let reply = request.run(&operations::secrets::VERSIONS, message).await?;
    Ok(RestResponse::new(reply.versions.into_iter().map(Version::from).collect()))
}

/// Rolls a secret back to an older version.
#[utoipa::path(
    post, path = "/accounts/{account_id}/secrets_store/stores/{store_id}/secrets/{secret_id}/rollback",
    tag = "beyond Cloudflare",
    request_body = Option<Rollback>,
    responses((status = 200, body = Envelope<Secret>)),
)]
pub(super) async fn rollback(mut request: RestRequest) -> Result<RestResponse<Secret>, Failure> {
    let Rollback { version } = body::version_json(&request.body)?;
    let etag = request.take_etag(operations::secrets::MOVE_POINTER.name()).await?;
    if version.is_none() {
        // A rollback swaps the current and previous versions, so an unrecognised retry would swap them back.
        request
            .recognise_secret_retry(operations::secrets::MOVE_POINTER.name(), &[], Effect::Versions(request.secret()))
            .await?;
    }

    let (pointer_move, version) =
        version.map_or((v1::PointerMove::Revert, 0), |version| (v1::PointerMove::Rollback, version));
    let message = v1::MovePointerRequest {
        secret: Some(request.secret()),
        r#move: pointer_move.into(),
        version,
        etag,
        ..Default::default()
    };
    let reply = request.run(&operations::secrets::MOVE_POINTER, message).await?;
    Ok(RestResponse::from_secret(reply.secret.unwrap_or_default()).with_receipt(reply.receipt))
}

/// Returns how many edges have a change, optionally waiting until all do. An unmet wait fails with 424.
#[utoipa::path(
    get, path = "/receipts/{position}", tag = "beyond Cloudflare",
    params(
        (
            "position" = String, Path, pattern = "^[0-9]{1,9}[.][0-9]{1,9}$",
            description = "The value of the `cinnabar-receipt` response header, such as 1.42",
        ),
        (
            "wait_seconds" = Option<u64>, Query,
            description = "How long to wait; by default, the request returns immediately",
        ),
        ("store_id" = Option<String>, Query, description = "Count only the edges in this store's key domain"),
        (
            "account_id" = Option<String>, Query,
            description = "The store's account; not needed if the token is limited to one account",
        ),
    ),
    responses((status = 200, body = Envelope<Arrival>)),
)]
pub(super) async fn receipt(request: RestRequest) -> Result<RestResponse<Arrival>, Failure> {
    let position: Position =
        request.param("position").parse().map_err(|error| FieldError::malformed("position", error))?;
    let wait = Duration::from_secs(request.query.number("wait_seconds")?.unwrap_or_default());
    let deadline_ms = to_millis(wait);
    let account = request.query.get("account_id").unwrap_or_default().to_owned();
    let store = request.query.get("store_id").map(|store| v1::StoreRef { account, store: store.to_owned() });

    let message = v1::WaitLiveRequest { position: Some(position.into()), deadline_ms, store, rollout: None };
    let reply = request.run(&operations::receipts::WAIT_LIVE, message).await?;

    let live = reply.is_everywhere();
    let v1::WaitLiveReply { edges_live, edges_known, edges_away, .. } = reply;
    Ok(RestResponse::new(Arrival { position: position.to_string(), live, edges_live, edges_known, edges_away }))
}
