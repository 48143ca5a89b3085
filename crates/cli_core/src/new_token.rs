//! Prints a token that was just created, rolled or recovered.

use display::{some_or_dash, time_or_none};
use serde::Serialize;
use wire::v1;

use crate::{Failure, Session};

#[derive(Serialize)]
struct NewToken {
    token_id: String,
    token: String,
    expires: Option<String>,
}

pub fn print_new_token(session: &Session, reply: v1::TokenReply) -> Result<(), Failure> {
    let row = NewToken { token_id: reply.token_id, token: reply.token, expires: time_or_none(reply.expires_ms) };
    let expires = some_or_dash(row.expires.as_ref());

    session
        .out
        .record(&row, &[("token id", row.token_id.clone()), ("token", row.token.clone()), ("expires", expires)])?;
    session.out.say("save it now: it is not shown again");
    Ok(())
}
