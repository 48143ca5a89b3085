//! The gateway's connection to edges on other machines. All threads share it, so reads and reports go to the same edge.

use std::{fs, path::PathBuf, sync::Arc};

use client::{Client, ClientError, Config, Token};
use tokio::sync::Semaphore;
use wire::{ErrorKind, PublicError, ReaderKind, v1};

use super::link::{RESPONSE_TIMEOUT, read_token};
use crate::GatewayConfig;

/// The maximum number of concurrent calls to the edge. Several gateways may share the 256 streams that an edge allows
/// per consumer.
const CALLS_MAX: usize = 64;

pub(crate) struct RemoteLink {
    client: Client,
    token_file: PathBuf,
    calls: Semaphore,
}

impl RemoteLink {
    /// Creates the client for remote edges. Returns `None` if the configured edge is a local socket.
    pub(crate) fn new(
        config: &GatewayConfig,
        proxy: Option<client::Proxy>,
        port: u16,
    ) -> Result<Option<Arc<Self>>, String> {
        let Some(urls) = config.edge_urls() else { return Ok(None) };

        let find = |file: &Option<PathBuf>, key: &str, variable: &str| {
            file.clone()
                .or_else(|| runtime::variable(variable).map(Into::into))
                .ok_or_else(|| format!("HTTPS needs {key} or {variable}"))
        };
        let ca_file = find(&config.edge_ca_file, "edge_ca_file", "CINNABAR_CA_FILE")?;
        let token_file = find(&config.token_file, "token_file", "CINNABAR_CONSUMER_TOKEN_FILE")?;

        let edges = Config::edges(client::parse_edge_urls(urls)?, move || fs::read_to_string(&ca_file));
        let instance = format!("{}:{port}", rustix::system::uname().nodename().to_string_lossy());
        let edges = edges
            .map_err(|error| format!("cannot read the CA certificate: {error}"))?
            .proxy(proxy)
            .reader(ReaderKind::Requests, instance);

        let client = Client::new(edges.timeout(RESPONSE_TIMEOUT)).map_err(|error| types::with_causes(&error))?;
        Ok(Some(Arc::new(Self { client, token_file, calls: Semaphore::new(CALLS_MAX) })))
    }

    /// Sends a request to the edge. Rereads the token file each time, which is cheap compared to the round trip.
    pub(super) async fn call(&self, request: v1::StreamRequest) -> Result<v1::StreamReply, PublicError> {
        let busy = |_| PublicError::new(ErrorKind::Unavailable, "too many requests are waiting for the edge");
        let _permit = tokio::time::timeout(RESPONSE_TIMEOUT, self.calls.acquire()).await.map_err(busy)?;

        let token = Token::for_edge(&read_token(&self.token_file)?)
            .map_err(|message| PublicError::new(ErrorKind::Unauthenticated, message))?;
        let client = self.client.token(token);

        let result = request.result();
        let get = request.get.unwrap_or_default();
        let mut reply = v1::StreamReply::default();
        let to_public = |failed: ClientError| failed.error;
        match (request.identify, result, request.failure) {
            (Some(identify), ..) => reply.identity = Some(client.identify(identify).await.map_err(to_public)??),
            (None, v1::UseResult::Unspecified, None) => {
                reply.outcome = Some(client.get(get).await.map_err(to_public).into())
            }
            (None, result, failure) => {
                client.report_result(get, result, failure.as_deref()).await.map_err(to_public)?
            }
        }
        Ok(reply)
    }
}
