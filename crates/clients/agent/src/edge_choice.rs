//! Decides which edges a reader uses and how it authenticates. Options come first, then environment variables, then the
//! context.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use cli_core::{Context, Contexts, EdgeArgs, Failure, Session, job_identity::GitHub, system::CONFIG_DIRECTORY, value};
use runtime::{
    config::{self, EdgeConfig},
    text_variable, variable,
};

use crate::credential::{Credential, TOKEN_FILE_VARIABLE, TOKEN_VARIABLE};

const DEFAULT_SOCKET: &str = "/run/cinnabar/edge.sock";

pub(crate) enum EdgeChoice {
    Socket(PathBuf),
    /// If the list is empty, the reader uses the lookup listeners of the context's control nodes.
    Remote(Vec<String>),
}

pub(crate) type ReadCa = Box<dyn Fn() -> io::Result<String> + Send + Sync>;

/// Chooses the edge to read from. The default is the local socket. That default does not apply if the user selected a
/// context explicitly, because the context may be for another cluster.
pub(crate) fn choose_edge(session: &Session, arguments: &EdgeArgs) -> Result<EdgeChoice, Failure> {
    let parse_urls = |urls: &str| client::parse_edge_urls(urls).map(EdgeChoice::Remote).map_err(Failure::usage);
    let wanted = arguments.edge.clone().or_else(|| text_variable("CINNABAR_EDGE"));
    if let Some(text) = &wanted
        && text.contains('/')
    {
        return if text.contains("://") { parse_urls(text) } else { Ok(EdgeChoice::Socket(text.into())) };
    }

    let context = find_context(session)?.unwrap_or_default();
    let is_local = session.global.context.is_none();

    let has_control_nodes = !context.control.is_empty();
    let context_edge = context.edges.iter().find(|edge| wanted.as_ref().is_none_or(|name| edge.name == *name));

    match (context_edge, wanted) {
        (_, None) if !context.edge_urls.is_empty() => parse_urls(&context.edge_urls.join(",")),
        // A context that was copied from a server names that server's socket.
        (Some(edge), None) if has_control_nodes && !is_on_this_machine(&edge.socket) => {
            Ok(EdgeChoice::Remote(Vec::new()))
        }
        (Some(edge), _) => Ok(EdgeChoice::Socket(edge.socket.clone())),
        (None, Some(path)) if Path::new(&path).exists() => Ok(EdgeChoice::Socket(path.into())),
        (None, None) if has_control_nodes && !(is_local && has_local_edge()) => Ok(EdgeChoice::Remote(Vec::new())),
        (None, None) if is_local => Ok(EdgeChoice::Socket(DEFAULT_SOCKET.into())),
        (None, _) => {
            let known = context.edges.iter().map(|edge| edge.name.as_str()).collect::<Vec<_>>().join(", ");
            let known = if known.is_empty() { "no edges" } else { &known };
            Err(Failure::usage(format!(
                "no such edge: the context has {known}. You can also pass `--edge {DEFAULT_SOCKET}` or `--edge \
                 https://HOST:PORT`"
            )))
        }
    }
}

/// An edge that is stopped or starting has no socket, but its directory or its configuration exists.
fn is_on_this_machine(socket: &Path) -> bool {
    socket.with_file_name("").try_exists().unwrap_or(true) || has_local_edge()
}

/// Whether this machine has an edge. During boot it may not have started yet, so its configuration counts too.
fn has_local_edge() -> bool {
    Path::new(DEFAULT_SOCKET).with_file_name("").exists()
        || is_configured(&Path::new(CONFIG_DIRECTORY).join("edge.toml"))
}

/// The package installs a sample on every machine, and an upgrade leaves the old one. A sample has the default node and
/// cluster address, and admits no reader.
fn is_configured(path: &Path) -> bool {
    let parsed = fs::read_to_string(path).ok().and_then(|text| config::parse::<EdgeConfig>(path, &text).ok());
    let Some(own) = parsed else { return path.exists() };

    let sample = EdgeConfig::default();
    own.node != sample.node || own.control != sample.control || !own.peer.is_empty() || !own.unit.is_empty()
}

/// Returns the selected context, if any. A systemd service has no HOME, and therefore no context file.
fn find_context(session: &Session) -> Result<Option<Context>, Failure> {
    let has_contexts = session.uses_variables() || Contexts::path().is_ok() && !session.contexts()?.contexts.is_empty();
    if has_contexts || session.global.context.is_some() { session.context().map(Some) } else { Ok(None) }
}

pub(crate) fn choose_ca(session: &Session, arguments: &EdgeArgs) -> Result<ReadCa, Failure> {
    let Some(path) = arguments.ca.clone().or_else(|| variable("CINNABAR_CA_FILE").map(Into::into)) else {
        find_context(session)?.ok_or_else(|| {
            Failure::usage("HTTPS needs the cluster's CA certificate: pass --ca or set CINNABAR_CA_FILE")
        })?;
        let session = session.pin_context()?;
        return Ok(Box::new(move || Ok(session.context().map_err(io::Error::other)?.ca)));
    };

    let timeout = session.global.timeout;
    let read = move |path: &Path| value::read_text("CA certificate", path, timeout).map(|text| text.to_string());
    let first = read(&path)?;
    // Reread only a regular file. A pipe can be read only once, so reuse what it returned.
    Ok(Box::new(move || if path.is_file() { read(&path).map_err(io::Error::other) } else { Ok(first.clone()) }))
}

/// Chooses the HTTP proxy for remote edges. A context's proxy applies only to edges of that context's cluster.
pub(crate) fn choose_proxy(session: &Session, ca: &str) -> Result<Option<client::Proxy>, Failure> {
    // A reader with its own CA and token does not need a context, so ignore an unusable context file.
    let context = find_context(session).unwrap_or_default();
    let context = context.filter(|context| client::find_cluster(&context.ca) == client::find_cluster(ca));
    let saved = context.and_then(|context| context.proxy);
    cli_core::read_proxy(session.global.proxy.as_deref().or(saved.as_deref()))
}

/// Chooses the source of the reader's token. A context's credentials are used only for edges of that context's cluster.
pub(crate) fn choose_credential(session: &Session, arguments: &EdgeArgs, ca: &str) -> Result<Credential, Failure> {
    if let Some(path) = arguments.token_file.clone().or_else(|| variable(TOKEN_FILE_VARIABLE).map(Into::into)) {
        return Ok(Credential::File(path));
    }
    if variable(TOKEN_VARIABLE).is_some() {
        return Ok(Credential::Variable);
    }

    let cluster = client::find_cluster(ca)
        .ok_or_else(|| Failure::usage("the CA certificate is empty, or not that of a Cinnabar cluster"))?;
    let audience = format!("{}{cluster}:lookup", types::prefixes::AUDIENCE);
    let context =
        find_context(session)?.filter(|context| client::find_cluster(&context.ca) == Some(cluster)).unwrap_or_default();

    let advice = match (context.consumer_token_file, GitHub::find()) {
        (Some(path), _) => return Ok(Credential::File(path)),
        (None, Some(github)) => return Ok(Credential::GitHub(github, audience)),
        _ if !context.token.is_empty() => return Ok(Credential::Login(Box::new(session.pin_context()?))),
        _ if variable("GITHUB_ACTIONS").is_some() => "add `permissions: id-token: write` to the job".to_owned(),
        _ if variable("CI").is_some() => {
            format!("set {TOKEN_VARIABLE} to a JWT with the audience {audience}. In GitLab, use `id_tokens`")
        }
        _ => "sign in with `cinnabar login`, or pass a consumer token with --token-file".to_owned(),
    };
    Err(Failure::with_kind(wire::ErrorKind::Unauthenticated, format!("no credential for a remote edge: {advice}")))
}

/// Chooses the addresses of remote edges: those that the user gave, those that came with the token, or else the ones
/// that the control plane names.
pub(crate) async fn choose_addresses(
    session: &Session,
    given: Vec<String>,
    issued: Vec<String>,
) -> Result<Vec<String>, Failure> {
    let mut addresses = if given.is_empty() { issued } else { given };
    if addresses.is_empty() {
        addresses =
            Box::pin(session.control()?.describe_login(wire::v1::DescribeLoginRequest {})).await?.lookup_addresses;
    }
    if addresses.is_empty() {
        return Err(Failure::with_kind(
            wire::ErrorKind::Unavailable,
            "no edge is known: pass `--edge https://HOST:PORT`, or set CINNABAR_EDGE",
        ));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_of_any_release_is_no_local_edge() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("edge.toml");
        assert!(!is_configured(&path));

        let has_edge = |text: &str| {
            fs::write(&path, text).unwrap();
            is_configured(&path)
        };
        for sample in
            [include_str!("../../../../deploy/edge.toml"), include_str!("../../../../tests/released/ed8a08a/edge.toml")]
        {
            assert!(!has_edge(sample));
            assert!(has_edge(&sample.replace("\"edge-1\"", "\"web-1\"")));
            assert!(has_edge(&sample.replace("127.0.0.1:7400", "10.0.0.1:7400")));
        }
        assert!(has_edge("not a configuration"));
    }
}
