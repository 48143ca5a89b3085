//! Prints a token that was just created, rolled or recovered, or saves it to a file.

use std::path::Path;

use display::{some_or_dash, time_or_none};
use serde::Serialize;
use wire::v1;
use zeroize::Zeroizing;

use crate::{Destination, Failure, Session};

#[derive(Serialize)]
struct NewToken {
    token_id: String,
    /// Absent if the token was written to a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    expires: Option<String>,
}

/// Runs `create`, and writes the new token to `file`, or prints it.
pub async fn deliver_new_token(
    session: &Session,
    file: Option<&Path>,
    create: impl Future<Output = Result<v1::TokenReply, Failure>>,
) -> Result<(), Failure> {
    // Open the file first, to avoid creating a token that cannot be saved.
    let destination = file.map(|path| Destination::choose(path, None)).transpose()?;
    let file = destination.as_ref().map(Destination::open).transpose()?;

    let reply = create.await?;
    if reply.token.is_empty() {
        return Err(Failure::failed(format!(
            "the token {} was created, but the response with its text was lost: revoke it, and create another",
            reply.token_id
        )));
    }

    let mut row = NewToken { token_id: reply.token_id, token: None, expires: time_or_none(reply.expires_ms) };
    let mut fields = vec![("token id", row.token_id.clone()), ("expires", some_or_dash(row.expires.as_ref()))];
    if let Some((destination, mut file)) = destination.as_ref().zip(file) {
        file.write(Zeroizing::new(reply.token + "\n").as_bytes())?;
        file.finish()?;
        destination.choose_output(session.out).record(&row, &fields)?;
        session.out.say(&format!("wrote the token to {destination}"));
    } else {
        fields.insert(1, ("token", reply.token.clone()));
        row.token = Some(reply.token);
        session.out.record(&row, &fields)?;
        session.out.say("save it now: it is not shown again");
    }

    session.out.relay_warning(&reply.warning);
    Ok(())
}
