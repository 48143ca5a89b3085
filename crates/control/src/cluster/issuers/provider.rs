//! The calls to an issuer's server. They follow no redirect, and are limited in time and size.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use oidc::{Discovery, DocumentError};
use runtime::{
    config::KeySource,
    http::{PooledClient, pooled_client, pooled_client_from_pem},
};
use seams::timeout;
use state::record::{IssuerKey, IssuerKeys, IssuerRecord, IssuerSettings};
use types::{IssuerName, with_causes};
use wire::{ErrorKind, PublicError, parse::FieldError, v1};

use crate::core::Core;

const ANSWER_WITHIN: Duration = Duration::from_secs(4);
const ANSWER_BYTES_MAX: usize = 256 << 10;

pub(crate) struct FetchError {
    pub(crate) error: PublicError,
    /// Set if the key set was well-formed. The issuer has withdrawn all other keys.
    pub(crate) still_published: Option<Vec<IssuerKey>>,
}

impl From<PublicError> for FetchError {
    fn from(error: PublicError) -> Self {
        Self { error, still_published: None }
    }
}

/// Fetches an issuer's description, and then the keys that this names.
pub(crate) async fn fetch_keys(core: &Core, issuer: &IssuerName, settings: &IssuerSettings) -> Result<IssuerKeys, FetchError> {
    if let Some(source) = core.key_sources.iter().find(|source| source.issuer == issuer.as_str()) {
        return fetch_from_source(core, source).await;
    }
    let provider = Provider::new(core, settings)?;
    let url = Discovery::locate(&settings.url);
    let discovery = Discovery::read(&settings.url, &provider.get(&url, None).await?).map_err(|error| report_failure(&url, error))?;
    let endpoints = settings.client_id.as_ref().map(|_| discovery.sign_in_endpoints()).transpose();
    let document = provider.get(&discovery.jwks_uri, None).await?;
    let reject = |url, error| FetchError { error: report_failure(url, error), still_published: oidc::list_published_keys(&document) };
    let endpoints = endpoints.map_err(|error| reject(&url, error))?;
    let keys = oidc::read_keys(&document).map_err(|error| reject(&discovery.jwks_uri, error))?;
    Ok(IssuerKeys { keys, endpoints })
}

/// Only this node's configuration can say where its token goes. An issuer's record cannot.
async fn fetch_from_source(core: &Core, KeySource { url, token_file, ca_file, .. }: &KeySource) -> Result<IssuerKeys, FetchError> {
    oidc::check_url("key_source.url", url).map_err(|error| report_failure(url, error))?;
    let client = pooled_client(ca_file.as_deref()).map_err(|error| report_failure(url, with_causes(&error)))?;
    let token =
        std::fs::read_to_string(token_file).map_err(|error| report_failure(url, format_args!("{}: {error}", token_file.display())))?;
    let document = Provider { core, client }.get(url, Some(token.trim())).await?;
    let reject = |error| FetchError { error: report_failure(url, error), still_published: oidc::list_published_keys(&document) };
    Ok(IssuerKeys { keys: oidc::read_keys(&document).map_err(reject)?, endpoints: None })
}

/// Exchanges the code of a sign-in for the person's ID token. The provider checks that the verifier belongs to the code.
pub(crate) async fn redeem_code(core: &Core, issuer: &IssuerRecord, sign_in: &v1::LoginRequest) -> Result<String, PublicError> {
    let (Some(client_id), Some(endpoints)) = (&issuer.settings.client_id, &issuer.published.endpoints) else {
        return Err(FieldError::new("issuer", "does not support SSO sign-in, because it has no client id").into());
    };
    let form = form_urlencoded::Serializer::new(String::new())
        .append_pair("grant_type", "authorization_code")
        .append_pair("client_id", client_id)
        .append_pair("code", &sign_in.code)
        .append_pair("code_verifier", &sign_in.code_verifier)
        .append_pair("redirect_uri", &sign_in.redirect_uri)
        .finish();
    let url = endpoints.token.as_str();
    let request =
        Request::post(url).header(header::ACCEPT, "application/json").header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
    let (status, answer) = Provider::new(core, &issuer.settings)?.send(url, request, form.into()).await?;
    oidc::read_id_token(&answer).map_err(|error| match error {
        DocumentError::Refused { .. } => PublicError::new(ErrorKind::Unauthenticated, error.to_string()),
        _ => report_failure(url, format_args!("it returned {status} without an ID token")),
    })
}

/// The error is not `Unavailable`, because clients would then try the other control nodes, which call the same server.
fn report_failure(url: &str, reason: impl std::fmt::Display) -> PublicError {
    PublicError::new(ErrorKind::Precondition, format!("the control node's request to {url} failed: {reason}"))
}

struct Provider<'a> {
    core: &'a Core,
    client: PooledClient<Full<Bytes>>,
}

impl<'a> Provider<'a> {
    fn new(core: &'a Core, settings: &IssuerSettings) -> Result<Self, PublicError> {
        let client = pooled_client_from_pem(settings.ca_pem.as_deref()).map_err(|error| FieldError::malformed("ca_pem", error))?;
        Ok(Self { core, client })
    }

    async fn get(&self, url: &str, token: Option<&str>) -> Result<Bytes, PublicError> {
        let request =
            token.iter().fold(Request::get(url), |request, token| request.header(header::AUTHORIZATION, format!("Bearer {token}")));
        // Kubernetes returns 406 unless the type of a key set is accepted.
        let request = request.header(header::ACCEPT, "application/json, application/jwk-set+json");
        match self.send(url, request, Bytes::new()).await? {
            (StatusCode::OK, answer) => Ok(answer),
            (status, _) => Err(report_failure(url, format_args!("it returned {status}"))),
        }
    }

    async fn send(&self, url: &str, request: http::request::Builder, body: Bytes) -> Result<(StatusCode, Bytes), PublicError> {
        let request = request.header(header::USER_AGENT, "cinnabar");
        let request = request.body(Full::new(body)).map_err(|error| report_failure(url, error))?;
        let exchange = async {
            let answer = self.client.request(request).await.map_err(|error| report_failure(url, with_causes(&error)))?;
            let status = answer.status();
            let body = Limited::new(answer.into_body(), ANSWER_BYTES_MAX).collect().await;
            Ok((status, body.map_err(|error| report_failure(url, error))?.to_bytes()))
        };
        let late = || Err(report_failure(url, format_args!("no response within {ANSWER_WITHIN:?}")));
        timeout(&*self.core.clock, ANSWER_WITHIN, exchange).await.unwrap_or_else(late)
    }
}
