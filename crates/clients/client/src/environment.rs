//! Reads a client's settings from the environment variables that the CLI and the other libraries read too.

use std::{env, fs, path::PathBuf, sync::LazyLock, time::Duration};

use types::CONTROL_SERVER_NAME;
use wire::reason;
use zeroize::Zeroizing;

use crate::{AppError, Client, ClientError, Config, Proxy, Tls, Token, parse_edge_urls};

const DEFAULT_SOCKET: &str = "/run/cinnabar/edge.sock";
/// How long a write is retried, and how long it waits for the edges.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// `cinnabar context exec` gives its settings other names, which only the libraries read.
pub(crate) fn read_variable(name: &str) -> Option<String> {
    let read = |name: &str| env::var(name).ok().filter(|value| !value.is_empty());
    read(name).or_else(|| read(&name.replacen("CINNABAR_", "CINNABAR_CONTEXT_", 1)))
}

/// A relative path keeps its meaning when the program changes its directory.
fn resolve_path(path: &str) -> PathBuf {
    static FIRST_DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| env::current_dir().unwrap_or_default());
    FIRST_DIRECTORY.join(path)
}

/// The error leaves out the path, because the variable may hold a token by mistake.
fn read_file_in(variable: &str) -> std::io::Result<String> {
    let text = fs::read_to_string(resolve_path(&read_variable(variable).unwrap_or_default()));
    let explain = |error: std::io::Error| {
        std::io::Error::other(format!("set {variable} to a readable file in ASCII or UTF-8 ({})", error.kind()))
    };
    Ok(text.map_err(explain)?.trim_start_matches('\u{feff}').to_owned())
}

fn reject(message: impl ToString) -> AppError {
    AppError::Settings(message.to_string())
}

/// Returns the text of the file that `variable` with `_FILE` names, or else that of `variable`.
fn read_token(variable: &str) -> Result<Option<Zeroizing<String>>, AppError> {
    let file = format!("{variable}_FILE");
    let text = if read_variable(&file).is_some() {
        Some(read_file_in(&file).map_err(reject)?)
    } else {
        read_variable(variable)
    };
    Ok(text.map(Zeroizing::new))
}

fn read_proxy() -> Result<Option<Proxy>, AppError> {
    let url = read_variable("CINNABAR_PROXY").filter(|url| url != "none");
    url.map(|url| Proxy::new(&url)).transpose().map_err(|error| reject(format!("CINNABAR_PROXY: {error}")))
}

fn may_pass(error: &ClientError) -> bool {
    ![reason::CERTIFICATE_INVALID, reason::ISSUER_UNKNOWN, reason::CONNECTION_FORBIDDEN]
        .contains(&error.error.reason.as_str())
}

impl Client {
    /// Creates a client for the control nodes in `CINNABAR_CONTROL`, with the CA in `CINNABAR_CA_FILE` and the token in
    /// `CINNABAR_TOKEN_FILE` or `CINNABAR_TOKEN`. It retries each call for a minute. Call this within a tokio runtime.
    ///
    /// Safe Rust cannot remove a variable from the environment, so child processes inherit `CINNABAR_TOKEN`.
    pub fn from_environment() -> Result<Self, AppError> {
        let nodes = read_variable("CINNABAR_CONTROL").ok_or_else(|| reject("set CINNABAR_CONTROL to HOST:PORT"))?;
        let token = read_token("CINNABAR_TOKEN")?;
        let token = token.ok_or_else(|| {
            reject("set CINNABAR_TOKEN_FILE or CINNABAR_TOKEN, or run this under `cinnabar context exec`")
        })?;
        if token.as_str() == "withheld" {
            return Err(reject("a parent process has withheld CINNABAR_TOKEN: set CINNABAR_TOKEN_FILE instead"));
        }

        let ca_pem = read_file_in("CINNABAR_CA_FILE").map_err(reject)?;
        let tls = Tls { ca_pem, server_name: Some(CONTROL_SERVER_NAME.to_owned()), identity: None };
        let config = Config::tls(nodes.replace(',', " ").split_whitespace(), tls)
            .control_only()
            .token(Token::new(token)?)
            .proxy(read_proxy()?)
            .timeout(PATIENCE)
            .patience(may_pass)
            .on_warning(|warning| tracing::warn!("{warning}"));
        Ok(Self::new(config)?)
    }

    /// Adds the consumer's token. It is read for each request, because it may have been replaced.
    pub(crate) fn with_consumer_token(&self) -> Result<Self, AppError> {
        let Some(text) = read_token("CINNABAR_CONSUMER_TOKEN")? else { return Ok(self.clone()) };
        let is_safe = self.remote().is_none() && !text.trim().starts_with(types::prefixes::OPERATOR_TOKEN);
        Ok(self.token(if is_safe { Token::new(text)? } else { Token::for_edge(&text).map_err(reject)? }))
    }
}

pub(crate) fn configure_edges() -> Result<Config, AppError> {
    let edge = read_variable("CINNABAR_EDGE").unwrap_or_else(|| DEFAULT_SOCKET.to_owned());
    if edge.contains('/') && !edge.contains("://") {
        return Ok(Config::unix(resolve_path(&edge)).patience(may_pass));
    }

    let addresses = parse_edge_urls(&edge).map_err(|error| reject(format!("CINNABAR_EDGE: {error}")))?;
    let config = Config::edges(addresses, || read_file_in("CINNABAR_CA_FILE")).map_err(reject)?;
    Ok(config.proxy(read_proxy()?).patience(may_pass))
}
