//! HTTP requests to an OIDC provider. They follow no redirects, and have time and size limits.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use oidc::{Discovery, DocumentError};
use runtime::{config::KeySource, http::HttpClient};
use seams::timeout;
use state::record::{IssuerKey, IssuerKeys, IssuerOptions, IssuerRecord, IssuerSettings};
use types::{IssuerName, with_causes};
use wire::{ErrorKind, parse::FieldError, v1};

use crate::{core::Core, error::ApiError, keys::client_secrets};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for redeeming an authorization code. It is long because a code cannot be retried, and the provider may
/// have to query a user directory.
const REDEEM_TIMEOUT: Duration = Duration::from_secs(15);
const RESPONSE_BYTES_MAX: usize = 256 << 10;

pub(crate) struct FetchError {
    pub(crate) error: ApiError,
    /// The keys that the issuer still publishes, if its key set was well-formed but unusable. All other keys count as
    /// withdrawn.
    pub(crate) still_published: Option<Vec<IssuerKey>>,
}

impl From<ApiError> for FetchError {
    fn from(error: ApiError) -> Self {
        Self { error, still_published: None }
    }
}

/// Fetches an issuer's discovery document and then its key set. Also returns the supported scopes.
pub(crate) async fn fetch_keys(
    core: &Core,
    issuer: &IssuerName,
    settings: &IssuerSettings,
) -> Result<(IssuerKeys, Vec<String>), FetchError> {
    if let Some(source) = core.key_sources.iter().find(|source| source.issuer == issuer.as_str()) {
        return Ok((fetch_from_source(core, source).await?, Vec::new()));
    }

    let provider = Provider::new(core, settings)?;
    let url = Discovery::locate(&settings.url);
    let discovery = provider.discover(settings).await?;
    let endpoints = settings.client_id.as_ref().map(|_| discovery.sign_in_endpoints()).transpose();
    let document = provider.get(&discovery.jwks_uri, None).await?;

    let reject = |url, error| FetchError {
        error: request_error(url, error),
        still_published: oidc::list_published_keys(&document),
    };
    let endpoints = endpoints.map_err(|error| reject(&url, error))?;
    let keys = oidc::read_keys(&document).map_err(|error| reject(&discovery.jwks_uri, error))?;
    Ok((IssuerKeys { keys, endpoints }, discovery.scopes_supported.unwrap_or_default()))
}

/// Fetches keys from a key source in this node's configuration. The request may carry this node's own token, so its URL
/// never comes from an issuer record.
async fn fetch_from_source(
    core: &Core,
    KeySource { url, token_file, ca_file, .. }: &KeySource,
) -> Result<IssuerKeys, FetchError> {
    oidc::check_url("key_source.url", url).map_err(|error| request_error(url, error))?;
    let client = HttpClient::new(ca_file.as_deref()).map_err(|error| request_error(url, with_causes(&error)))?;
    let token = std::fs::read_to_string(token_file)
        .map_err(|error| request_error(url, format_args!("{}: {error}", token_file.display())))?;

    let document = Provider { core, client }.get(url, Some(token.trim())).await?;
    let reject =
        |error| FetchError { error: request_error(url, error), still_published: oidc::list_published_keys(&document) };
    Ok(IssuerKeys { keys: oidc::read_keys(&document).map_err(reject)?, endpoints: None })
}

pub(crate) struct Redeemed {
    pub(crate) id_token: String,
    /// The response of the userinfo endpoint. An error does not fail the sign-in, because the ID token may be enough.
    pub(crate) userinfo: Result<Option<Bytes>, ApiError>,
}

/// Exchanges an authorization code for an ID token. The provider checks the PKCE verifier.
pub(crate) async fn redeem_code(
    core: &Core,
    name: &IssuerName,
    issuer: &IssuerRecord,
    options: &IssuerOptions,
    sign_in: &v1::LoginRequest,
) -> Result<Redeemed, ApiError> {
    let (Some(client_id), Some(endpoints)) = (&issuer.settings.client_id, &issuer.published.endpoints) else {
        return Err(FieldError::new("issuer", "does not support SSO sign-in, because it has no client id").into());
    };

    let form = form_urlencoded::Serializer::new(String::new())
        .append_pair("grant_type", "authorization_code")
        .append_pair("code", &sign_in.code)
        .append_pair("code_verifier", &sign_in.code_verifier)
        .append_pair("redirect_uri", &sign_in.redirect_uri)
        .finish();

    // If this node cannot decrypt the client secret, return `Unavailable`. The authorization code is still unused, so
    // the client can try an unlocked node.
    let secret = options.client_secret.clone().map(|secret| client_secrets::decrypt(core, name, secret)).transpose();
    let secret = secret.map_err(|error| ApiError::new(ErrorKind::Unavailable, error.into_public().message))?;

    let provider = Provider::new(core, &issuer.settings)?;
    let discovery = if secret.is_some() || options.userinfo {
        provider.discover(&issuer.settings).await.map(Some)
    } else {
        Ok(None)
    };
    let tries_basic = discovery.iter().flatten().all(Discovery::supports_basic_auth);
    let (id_token, access_token) = provider
        .request_tokens(&endpoints.token, &form, client_id, secret.as_ref().map(seal::Plaintext::expose), tries_basic)
        .await?;

    let userinfo = async {
        let Some(discovery) = discovery? else { return Ok(None) };
        if !options.userinfo {
            return Ok(None);
        }
        let Some(url) = discovery.userinfo_endpoint().map_err(|error| request_error(&issuer.settings.url, error))?
        else {
            return Ok(None);
        };
        provider.get_with_timeout(url, Some(&access_token), REDEEM_TIMEOUT).await.map(Some)
    };
    Ok(Redeemed { id_token, userinfo: userinfo.await })
}

/// Builds the error for a failed request to a provider. It is not `Unavailable`, because clients would then try the
/// other control nodes, which call the same provider.
fn request_error(url: &str, reason: impl std::fmt::Display) -> ApiError {
    ApiError::new(ErrorKind::Precondition, format!("the control node's request to {url} failed: {reason}"))
}

struct Provider<'a> {
    core: &'a Core,
    client: HttpClient,
}

impl<'a> Provider<'a> {
    fn new(core: &'a Core, settings: &IssuerSettings) -> Result<Self, ApiError> {
        let client =
            HttpClient::from_pem(settings.ca_pem.as_deref()).map_err(|error| FieldError::malformed("ca_pem", error))?;
        Ok(Self { core, client })
    }

    async fn discover(&self, settings: &IssuerSettings) -> Result<Discovery, ApiError> {
        let url = Discovery::locate(&settings.url);
        Discovery::read(&settings.url, &self.get(&url, None).await?).map_err(|error| request_error(&url, error))
    }

    /// Calls the provider's token endpoint. The client secret can be sent with HTTP Basic authentication or in the form
    /// body, and some providers advertise both but accept only one. If Basic is rejected, this retries with the form
    /// body.
    async fn request_tokens(
        &self,
        url: &str,
        form: &str,
        client_id: &str,
        secret: Option<&[u8]>,
        mut tries_basic: bool,
    ) -> Result<(String, String), ApiError> {
        let encode = |text: &[u8]| form_urlencoded::byte_serialize(text).collect::<String>();
        let client_id = encode(client_id.as_bytes());
        let basic = |secret: &[u8]| BASE64_STANDARD.encode(format!("{client_id}:{}", encode(secret)));

        let mut first_error = String::new();
        loop {
            let request = Request::post(url)
                .header(header::ACCEPT, "application/json")
                .header(header::CONTENT_TYPE, "application/x-www-form-urlencoded");
            let (request, form) = match secret {
                // With Basic authentication, omit the client id from the form, because Okta treats it as a second
                // credential.
                Some(secret) if tries_basic => {
                    (request.header(header::AUTHORIZATION, format!("Basic {}", basic(secret))), form.to_owned())
                }
                Some(secret) => (request, format!("{form}&client_id={client_id}&client_secret={}", encode(secret))),
                None => (request, format!("{form}&client_id={client_id}")),
            };
            let (status, response) = self.send(url, request, form.into(), REDEEM_TIMEOUT).await?;

            // Re-encode the JSON to remove optional escapes such as `\/`, which would hide the secret from the
            // redaction below.
            let mut response =
                serde_json::from_slice::<serde_json::Value>(&response).map(|json| json.to_string()).unwrap_or_default();

            // Redact the secret: errors are shown to unauthenticated clients, and some providers quote the request.
            if !status.is_success()
                && let Some(secret) = secret
            {
                for echo in [basic(secret), encode(secret), String::from_utf8_lossy(secret).into_owned()] {
                    response = response.replace(&echo, "…");
                }
            }

            match oidc::read_tokens(response.as_bytes()) {
                Ok(tokens) => return Ok(tokens),
                Err(error)
                    if secret.is_some()
                        && tries_basic
                        && (status == 401 || matches!(error, DocumentError::Client { .. })) =>
                {
                    tries_basic = false;
                    first_error = error.to_string();
                }
                Err(DocumentError::Malformed { .. }) => {
                    return Err(request_error(url, format_args!("it returned {status} without an ID token")));
                }
                Err(error) if !first_error.is_empty() && first_error != error.to_string() => {
                    return Err(ApiError::new(
                        ErrorKind::Unauthenticated,
                        format!("{first_error}. With the secret in the form instead: {error}"),
                    ));
                }
                Err(error) => return Err(ApiError::new(ErrorKind::Unauthenticated, error.to_string())),
            }
        }
    }

    async fn get(&self, url: &str, token: Option<&str>) -> Result<Bytes, ApiError> {
        self.get_with_timeout(url, token, RESPONSE_TIMEOUT).await
    }

    async fn get_with_timeout(&self, url: &str, token: Option<&str>, time_limit: Duration) -> Result<Bytes, ApiError> {
        let mut request = Request::get(url);
        if let Some(token) = token {
            request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        }
        // Kubernetes returns 406 unless the request accepts `application/jwk-set+json`.
        let request = request.header(header::ACCEPT, "application/json, application/jwk-set+json");

        match self.send(url, request, Bytes::new(), time_limit).await? {
            (StatusCode::OK, response) => Ok(response),
            (status, _) => Err(request_error(url, format_args!("it returned {status}"))),
        }
    }

    async fn send(
        &self,
        url: &str,
        request: http::request::Builder,
        body: Bytes,
        time_limit: Duration,
    ) -> Result<(StatusCode, Bytes), ApiError> {
        let request = request.header(header::USER_AGENT, "cinnabar");
        let request = request.body(Full::new(body)).map_err(|error| request_error(url, error))?;

        let exchange = async {
            let redeems_code = request.method() == Method::POST;
            let response = self.client.request(request).await.map_err(|error| {
                // If connecting failed, the authorization code is still unused. Return `Unavailable`, so that the
                // client tries another control node, which may have a working route or proxy.
                let kind =
                    if redeems_code && error.is_connect() { ErrorKind::Unavailable } else { ErrorKind::Precondition };
                ApiError::new(kind, request_error(url, runtime::http::describe_error(&error)).into_public().message)
            })?;
            let status = response.status();
            let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
            Ok((status, body.map_err(|error| request_error(url, error))?.to_bytes()))
        };

        let timed_out = || Err(request_error(url, format_args!("no response within {time_limit:?}")));
        timeout(&*self.core.clock, time_limit, exchange).await.unwrap_or_else(timed_out)
    }
}
