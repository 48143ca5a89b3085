//! The sources of a reader's token. None of them yields an operator token.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use cli_core::{Failure, Session, job_identity::GitHub, value};
use wire::{ErrorKind, v1};

pub(crate) const TOKEN_FILE_VARIABLE: &str = "CINNABAR_CONSUMER_TOKEN_FILE";
/// The environment variable that holds a consumer token or JWT. GitLab can deliver a job's JWT only in a variable.
pub(crate) const TOKEN_VARIABLE: &str = "CINNABAR_CONSUMER_TOKEN";

pub(crate) enum Credential {
    File(PathBuf),
    Variable,
    /// A JWT that GitHub Actions issues to the job. The string is the audience to request.
    GitHub(GitHub, String),
    /// The control plane exchanges the context's login or member token for a consumer token.
    Login(Box<Session>),
}

impl Credential {
    /// Fetches the token. For [`Self::Login`], returns the control plane's whole reply. For other sources, the reply
    /// contains only the token.
    pub(crate) async fn fetch(
        &self,
        consumer: &v1::ConsumerRef,
        timeout: Duration,
    ) -> Result<v1::ReadTokenReply, Failure> {
        let token = match self {
            Self::File(path) => {
                let is_from_variable =
                    runtime::variable(TOKEN_FILE_VARIABLE).is_some_and(|named| Path::new(&named) == path);
                let origin = if is_from_variable { format!(" ({TOKEN_FILE_VARIABLE})") } else { String::new() };
                let text = value::read_text(&format!("consumer token{origin}"), path, timeout)?;
                client::Token::new(text.clone())
                    .map_err(|error| Failure::usage(format!("{}: {error}", path.display())))?;
                text.to_string()
            }
            Self::Variable => runtime::text_variable(TOKEN_VARIABLE).unwrap_or_default(),
            Self::GitHub(github, audience) => github.fetch_token(audience, timeout).await?,
            Self::Login(session) => {
                let request = v1::CreateReadTokenRequest { consumer: Some(consumer.clone()) };
                let reply = match session.control()?.create_read_token(request).await {
                    Ok(reply) => reply,
                    Err(error) => return Err(session.suggest_app(&[&consumer.name], error.into()).await),
                };
                return Ok(reply);
            }
        };

        if token.trim().starts_with(types::prefixes::OPERATOR_TOKEN) {
            let message = "an operator token is never sent to an edge: create a consumer token with `cinnabar consumer \
                 token create`";
            return Err(Failure::with_kind(ErrorKind::Unauthenticated, message));
        }
        Ok(v1::ReadTokenReply { token, ..Default::default() })
    }

    /// Returns the minimum time between two fetches of the token, or `None` if the token cannot change. A token from
    /// stdin or a pipe cannot change, because those can be read only once.
    pub(crate) fn min_renewal_interval(&self) -> Option<Duration> {
        match self {
            Self::File(path) => (path != Path::new("-") && path.is_file()).then_some(Duration::ZERO),
            Self::Variable => None,
            Self::GitHub(..) | Self::Login(_) => Some(Duration::from_secs(10)),
        }
    }
}
