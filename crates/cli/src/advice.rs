//! Turns a failed call into a message that says what went wrong, why, and what to do next, and names the request's id.

use client::ClientError;
use wire::ErrorKind;

use crate::Failure;

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        let public = &error.error;
        let mut text = public.message.clone();
        let advice = choose_advice(&error);
        if !advice.is_empty() {
            text = format!("{text}\n  {advice}");
        }
        // A control node without a majority answers like this. An edge needs no majority. Its server name is the path of its socket, which
        // has a `/`.
        if public.kind == ErrorKind::DeadlineExceeded && !error.server.contains('/') {
            text += "\n  Without a majority of the voters nothing is written: `cinnabar fleet` shows when each was last heard of.";
        }
        if public.message.contains("UnknownIssuer") {
            text += "\n  The cluster's certificate authority may have been replaced since this context learned it: copy `identity/ca.pem` from the data folder of a control node, and run `cinnabar context ca NAME --ca FILE`";
        }
        if !public.request_id.is_empty() {
            text = format!("{text}\n  request {}", public.request_id);
        }
        Self::with_kind(public.kind, format!("{text} [{}, {}]", public.kind.name(), error.server))
    }
}

/// Returns advice that fits the command line better than that of the error's kind. It is empty if the message says enough.
fn choose_advice(error: &ClientError) -> &'static str {
    let public = &error.error;
    let is_lookup = error.call.starts_with("lookup.");
    match public.kind {
        ErrorKind::DeadlineExceeded if !error.is_change => "Try again, or give more time with `--timeout`. This command changes nothing.",
        ErrorKind::Denied if is_lookup && public.message.contains(" of account ") => {
            "The account comes from `-a`, CINNABAR_ACCOUNT or the context. Does this edge belong to another cluster? `-a ID` names its account."
        }
        // The message says what a consumer can do. It has no roles.
        ErrorKind::Denied | ErrorKind::Absent if is_lookup => "",
        ErrorKind::AlreadyExists if public.message.ends_with("or replace it") => {
            "`cinnabar bind --replace` moves the variable without a gap."
        }
        ErrorKind::Revoked if public.message.contains(" does not exist in account ") => {
            "Check the account's id under [[peer]] in the edge's configuration, or create the consumer: `cinnabar consumer create KIND/NAME`."
        }
        ErrorKind::NotFound if public.message.starts_with("there is no account") => {
            "The name comes from `-a`, CINNABAR_ACCOUNT, the context, or ROLE@ACCOUNT/STORE. `cinnabar account list` shows what there is, and `cinnabar account create NAME` creates one."
        }
        ErrorKind::Denied if public.message.ends_with("(`cinnabar role grant`)") => {
            "That is for members. Any other token keeps the roles that it was made with: `cinnabar token create NAME --grant ROLE@ACCOUNT/STORE` makes a new one."
        }
        ErrorKind::AlreadyExists if error.call == "secrets.create" => "`cinnabar secret set` gives a secret that exists a new value.",
        ErrorKind::Unauthenticated if !is_lookup => {
            "`cinnabar login` stores a new token in the context, and `cinnabar context list` shows which context this is."
        }
        ErrorKind::Unavailable if public.message.starts_with("the connection failed") && !is_lookup => {
            "Is the server running? `cinnabar context list` shows the addresses that commands use."
        }
        ErrorKind::Unavailable if is_lookup => "Try again, or ask another edge with `--edge`.",
        ErrorKind::QuotaExceeded if public.message.ends_with("unbind some") => {
            "No quota raises this. Bind the whole store instead: `cinnabar bind KIND/NAME --store STORE`."
        }
        ErrorKind::QuotaExceeded if public.message.contains(", the most that ") => "No quota raises this.",
        ErrorKind::InvalidArgument if public.message.starts_with("field `wanted.secret`") => "In this command that is `--secret NAME`.",
        ErrorKind::Precondition if public.message.ends_with("or use force") => "Add --force to do it all the same.",
        kind => kind.advice(),
    }
}
