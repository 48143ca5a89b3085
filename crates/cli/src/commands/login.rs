//! Runs `login`, which replaces the token of the current context.

use client::{Client, Token};
use wire::v1;

use super::{Session, status};
use crate::{Contexts, Failure, value};

/// Stores the token only after the cluster has accepted it. If anything fails, the context stays as it was.
pub(super) async fn run(session: &Session, from_stdin: bool) -> Result<(), Failure> {
    let name = session.context_name()?;
    let text = value::read_token(from_stdin, &format!("token for context {name}"), session.global.timeout)?.to_string();
    let token = Token::new(text.clone()).map_err(|error| Failure::usage(error.to_string()))?;
    let client: Client = session.control_as(token)?;
    let reply = client.who_am_i(v1::WhoAmIRequest {}).await?;
    Contexts::change(&Contexts::path()?, |contexts| {
        contexts.choose_mut(Some(&name))?.token = text;
        Ok::<_, Failure>(())
    })?;
    session.out.say(&format!("context {name} has the new token"));
    status::print_caller(session, reply)
}
