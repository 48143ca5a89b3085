//! Reads a KV mount from Vault, with the variables of Vault's own CLI. The token goes only to `VAULT_ADDR`: no redirect
//! is followed.

use std::{collections::BTreeSet, path::Path, time::Duration};

use cli_core::Failure;
use futures::{StreamExt, TryStreamExt, stream};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{HeaderMap, Request, StatusCode, Uri, header::HeaderValue};
use import_file::{vault, vault::Mount};
use indicatif::ProgressBar;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use runtime::{
    http::{HttpClient, describe_error},
    text_variable,
};
use types::{UnixMillis, prefixes, vault_path, with_causes};
use wire::ErrorKind;
use zeroize::Zeroizing;

use super::api::{classify_status, sanitize_message};

const CONCURRENT_REQUESTS: usize = 8;
/// The maximum size of a response. It equals Vault's default request limit, which bounds the size of a secret.
const RESPONSE_BYTES_MAX: usize = 32 << 20;
/// These two limits bound the traversal, even if the server returns endless listings.
const PATHS_MAX: usize = 1_000_000;
const PATH_BYTES_MAX: usize = 2048;
/// The maximum number of attempts per request. Retries keep a rate limit or a failover from aborting a long import.
const ATTEMPTS_MAX: u32 = 6;
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'_').remove(b'.');

pub(crate) struct Vault {
    address: String,
    headers: HeaderMap,
    client: HttpClient,
    timeout: Duration,
}

#[derive(Default)]
pub(crate) struct VaultSecret {
    /// The secret's path in Vault, including the mount.
    pub(crate) path: String,
    /// None if the current version is deleted or destroyed.
    pub(crate) value: Option<Zeroizing<Vec<u8>>>,
    pub(crate) version: Option<u64>,
    /// When the current version was written.
    pub(crate) written: Option<UnixMillis>,
    /// When Vault will delete the current version.
    pub(crate) expires: Option<UnixMillis>,
}

/// What an import reads: `path` is a directory, or else a secret.
pub(crate) struct Selection<'a> {
    pub(crate) path: &'a str,
    /// True if the path was written with a trailing slash.
    pub(crate) is_directory: bool,
    pub(crate) exclude: &'a [String],
}

impl Selection<'_> {
    /// Lists the patterns that match this path, or a directory above it.
    pub(crate) fn list_exclusions(&self, path: &str) -> impl Iterator<Item = &String> {
        self.exclude.iter().filter(move |pattern| {
            let pattern = pattern.trim_start_matches('/');
            let directories = path.match_indices('/').flat_map(|(index, _)| [&path[..index], &path[..=index]]);
            directories.chain([path]).any(|path| types::matches_pattern(pattern, path))
        })
    }
}

impl Vault {
    pub(crate) fn from_environment(timeout: Duration) -> Result<Self, Failure> {
        let is_url = |text: &String| {
            !text.contains(['@', '?', '#'])
                && text.parse::<Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")))
        };
        let address = text_variable("VAULT_ADDR")
            .filter(is_url)
            .ok_or_else(|| Failure::usage("set VAULT_ADDR to Vault's URL, such as https://vault.example.com:8200"))?;

        let saved = || std::fs::read_to_string(Path::new(&text_variable("HOME")?).join(".vault-token")).ok();
        let token = text_variable("VAULT_TOKEN")
            .or_else(saved)
            .ok_or_else(|| Failure::usage("set VAULT_TOKEN, or run `vault login`"))?;
        if [prefixes::OPERATOR_TOKEN, prefixes::CONSUMER_TOKEN].iter().any(|prefix| token.trim().starts_with(prefix)) {
            return Err(Failure::usage(
                "the Vault token is a Cinnabar token, which is never sent to another server: set VAULT_TOKEN",
            ));
        }

        let mut headers = HeaderMap::new();
        let namespace = text_variable("VAULT_NAMESPACE").map(|name| ("x-vault-namespace", name));
        for (name, text) in
            [("x-vault-token", token), ("x-vault-request", "true".to_owned())].into_iter().chain(namespace)
        {
            let mut value = HeaderValue::try_from(text.trim())
                .map_err(|_| Failure::usage("VAULT_TOKEN or VAULT_NAMESPACE contains invalid characters"))?;
            value.set_sensitive(true);
            headers.insert(name, value);
        }

        let client = HttpClient::new(text_variable("VAULT_CACERT").as_deref().map(Path::new))
            .map_err(|error| Failure::usage(format!("VAULT_CACERT: {}", with_causes(&error))))?;
        Ok(Self { address: address.trim_end_matches('/').to_owned(), headers, client, timeout })
    }

    pub(crate) async fn find_mount(&self, path: &str) -> Result<Mount, Failure> {
        let mount =
            self.get(&format!("sys/internal/ui/mounts/{path}"), "").await?.as_deref().and_then(vault::read_mount);
        mount.filter(|mount| vault_path::strip_directory(path, &mount.path).is_some()).ok_or_else(|| {
            Failure::usage(
                "--from-vault is not in a KV mount. See `vault secrets list`, and put a namespace in VAULT_NAMESPACE",
            )
        })
    }

    /// Reads the selected secrets, sorted by path.
    pub(crate) async fn read_all(
        &self,
        mount: &Mount,
        selection: &Selection<'_>,
        progress: &ProgressBar,
        warn: impl Fn(&str),
    ) -> Result<Vec<VaultSecret>, Failure> {
        let listed = self.list_all(mount, selection, progress).await;
        let lists_nothing = match &listed {
            Ok(paths) => paths.is_empty(),
            Err(failure) => failure.kind() == Some(ErrorKind::Denied) && self.denies_listing(mount, selection).await,
        };
        let may_be_secret = !selection.is_directory
            && selection.path != mount.path
            && selection.list_exclusions(selection.path).next().is_none();

        if lists_nothing
            && may_be_secret
            && let Some(secret) = self.find_secret(mount, selection.path).await?
        {
            if listed.is_err() {
                warn(&format!(
                    "importing only the secret {:?}: the token may not list a directory of that name",
                    secret.path
                ));
            }
            return Ok(vec![secret]);
        }

        let paths = listed?;
        let total = paths.len();
        let reads = stream::iter(paths).enumerate().map(|(index, path)| {
            progress.set_message(format!("reading secret {} of {total} from Vault", index + 1));
            self.read(mount, path)
        });
        reads.buffered(CONCURRENT_REQUESTS).try_collect().await
    }

    /// Returns `None` if no readable secret has this path. A policy for a directory often denies reading its name.
    async fn find_secret(&self, mount: &Mount, path: &str) -> Result<Option<VaultSecret>, Failure> {
        match self.read(mount, path.to_owned()).await {
            Ok(secret) => Ok(secret.value.is_some().then_some(secret)),
            Err(failure) if matches!(failure.kind(), Some(ErrorKind::Denied | ErrorKind::NotFound)) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Whether the token may not list the selected path itself. A token for one secret often may only read it.
    async fn denies_listing(&self, mount: &Mount, selection: &Selection<'_>) -> bool {
        let listed = self.list(mount, format!("{}/", selection.path)).await;
        listed.is_err_and(|failure| failure.kind() == Some(ErrorKind::Denied))
    }

    /// Lists the paths below the selected one, breadth-first. Excluded directories are not listed.
    async fn list_all(
        &self,
        mount: &Mount,
        selection: &Selection<'_>,
        progress: &ProgressBar,
    ) -> Result<Vec<String>, Failure> {
        let mut directories = vec![format!("{}/", selection.path)];
        let mut paths = Vec::new();
        let mut unused: BTreeSet<&String> = selection.exclude.iter().collect();

        while !directories.is_empty() {
            let mut lists = stream::iter(std::mem::take(&mut directories))
                .map(|directory| self.list(mount, directory))
                .buffered(CONCURRENT_REQUESTS);
            while let Some(listed) = lists.try_next().await? {
                for path in listed {
                    let exclusions: Vec<_> = selection.list_exclusions(&path).collect();
                    if !exclusions.is_empty() {
                        // A pattern below an excluded directory cannot be checked.
                        let is_below = |pattern: &str| path.ends_with('/') && pattern.starts_with(&path);
                        unused.retain(|pattern| !exclusions.contains(pattern) && !is_below(pattern));
                    } else if path.ends_with('/') {
                        directories.push(path);
                    } else {
                        paths.push(path);
                    }
                }
                if paths.len() + directories.len() > PATHS_MAX {
                    return Err(Failure::usage(format!(
                        "Vault lists more than {PATHS_MAX} paths: import one directory at a time"
                    )));
                }
                progress.set_message(format!("found {} secrets in Vault", paths.len()));
            }
        }

        // A misspelt pattern would import what was meant to stay out.
        if let Some(pattern) = unused.first() {
            return Err(Failure::usage(format!(
                "--exclude {pattern:?} matches nothing, so nothing was written. A pattern begins with the mount, \
                 as in {}/NAME",
                selection.path
            )));
        }
        paths.sort();
        Ok(paths)
    }

    async fn list(&self, mount: &Mount, directory: String) -> Result<Vec<String>, Failure> {
        if directory.len() > PATH_BYTES_MAX {
            return Err(reject_response(&directory));
        }

        let Some(response) = self.get(&api_path(mount, "metadata", &directory), "?list=true").await? else {
            return Ok(Vec::new());
        };

        let keys = vault::read_keys(&response)
            .filter(|keys| keys.iter().all(|key| vault_path::is_valid(key.strip_suffix('/').unwrap_or(key))));
        Ok(keys.ok_or_else(|| reject_response(&directory))?.iter().map(|key| format!("{directory}{key}")).collect())
    }

    async fn read(&self, mount: &Mount, path: String) -> Result<VaultSecret, Failure> {
        let Some(response) = self.get(&api_path(mount, "data", &path), "").await? else {
            return Ok(VaultSecret { path, ..VaultSecret::default() });
        };

        let secret = vault::read_secret(&response, mount.is_versioned).ok_or_else(|| reject_response(&path))?;
        let parse = |time: Option<String>| {
            time.as_deref().map(runtime::parse_time).transpose().map_err(|_| reject_response(&path))
        };
        let written = parse(secret.created_time)?;
        let expires = parse(secret.deletion_time)?;
        Ok(VaultSecret {
            path,
            value: Some(Zeroizing::new(secret.fields.into())),
            version: secret.version,
            written,
            expires,
        })
    }

    /// Returns `None` if Vault has nothing at this path.
    #[expect(clippy::disallowed_methods, reason = "a command waits in real time")]
    async fn get(&self, path: &str, query: &str) -> Result<Option<String>, Failure> {
        let url = format!("{}/v1/{}{query}", self.address, utf8_percent_encode(path, ESCAPED));
        let mut attempt = 1;

        loop {
            let sent = tokio::time::timeout(self.timeout, self.send(&url)).await;
            let (kind, cause) = match sent {
                Ok(Ok((StatusCode::OK, body))) => return Ok(Some(body)),
                Ok(Ok((StatusCode::NOT_FOUND, body))) if vault::is_absent(&body) => return Ok(None),
                Ok(Ok((status, _))) if status.is_redirection() => (
                    ErrorKind::Precondition,
                    "redirects are not followed, so set VAULT_ADDR to the active node".to_owned(),
                ),
                Ok(Ok((status, body))) => (
                    classify_status(status),
                    format!("{status} {}", sanitize_message(&vault::read_errors(&body).unwrap_or_default().join("; "))),
                ),
                Ok(Err(cause)) => (ErrorKind::Unavailable, format!("{cause}. Check VAULT_ADDR and VAULT_CACERT")),
                Err(_) => (ErrorKind::DeadlineExceeded, format!("no response within {:?}", self.timeout)),
            };

            // The first request (to `sys/`) is not retried, so that a misconfiguration fails fast.
            if kind != ErrorKind::Unavailable || attempt == ATTEMPTS_MAX || path.starts_with("sys/") {
                let is_skippable = kind == ErrorKind::Denied && !path.starts_with("sys/");
                let advice = if is_skippable { ". To leave a path out, add `--exclude MOUNT/PATH`" } else { "" };
                return Err(Failure::with_kind(
                    kind,
                    format!("cannot read {path:?} from {}: {cause}\n  nothing was written{advice}", self.address),
                ));
            }

            tokio::time::sleep(Duration::from_millis(500 << attempt)).await;
            attempt += 1;
        }
    }

    async fn send(&self, url: &str) -> Result<(StatusCode, String), String> {
        let mut request = Request::get(url).body(Full::default()).map_err(|error| error.to_string())?;
        request.headers_mut().clone_from(&self.headers);

        let (head, body) = self.client.request(request).await.map_err(|error| describe_error(&error))?.into_parts();
        let body =
            Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(|error| with_causes(&*error))?.to_bytes();
        Ok((head.status, String::from_utf8(body.into()).unwrap_or_default()))
    }
}

/// Returns the API path for `path`. KV version 2 needs a `section`, such as `data`, after the mount.
fn api_path(mount: &Mount, section: &str, path: &str) -> String {
    if mount.is_versioned { format!("{}/{section}{}", mount.path, &path[mount.path.len()..]) } else { path.to_owned() }
}

fn reject_response(path: &str) -> Failure {
    Failure::failed(format!(
        "Vault's response for {path:?} is not a KV secret or a list of usable paths, so nothing was written"
    ))
}
