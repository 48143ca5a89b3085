//! Turns a failed call into a message that says what went wrong, why, and what to do next, and names the request's id.

use client::ClientError;
use wire::ErrorKind;

use crate::Failure;

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        Self::with_advice(&error, choose_advice(&error))
    }
}

impl Failure {
    /// Describes a failed call, for a command that knows better than [`choose_advice`] what to do next.
    pub(crate) fn with_advice(error: &ClientError, advice: &str) -> Self {
        let public = &error.error;
        let mut text = reword_field(&public.message);
        if !advice.is_empty() {
            text = format!("{text}\n  {advice}");
        }
        // A control node without a majority answers like this. An edge needs no majority. Its server name is the path of its socket, which
        // has a `/`.
        if public.kind == ErrorKind::DeadlineExceeded && !error.server.contains('/') {
            text += "\n  Without a majority of the voters nothing is written: `cinnabar fleet` shows when each was last seen.";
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
        ErrorKind::AlreadyExists if error.call == "secrets.create" => "`cinnabar secret set` gives an existing secret a new value.",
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
        ErrorKind::InvalidArgument => "Add --help to the command to see what it takes.",
        ErrorKind::Precondition if public.message.ends_with("or use force") => "Add --force to do it all the same.",
        ErrorKind::Precondition if public.subject == "secrets-changed" => "Add --force to go back to the old secrets all the same.",
        kind => kind.advice(),
    }
}

/// Servers name a wrong field by its path in the protocol, such as `secrets[0].name`. This names what the person typed instead. Other
/// messages stay as they are.
pub(crate) fn reword_field(message: &str) -> String {
    let parts = message.strip_prefix("field `").and_then(|rest| rest.split_once("`: "));
    let Some((Some(argument), reason)) = parts.map(|(path, reason)| (name_argument(path), reason)) else { return message.to_owned() };
    let lacks_subject = ["is ", "has ", "holds ", "must ", "cannot be "].iter().any(|verb| reason.starts_with(verb));
    if lacks_subject { format!("{argument} {reason}") } else { format!("cannot use {argument}: {reason}") }
}

/// Returns the option that fills a field, or a description where commands fill it in several ways.
fn name_argument(path: &str) -> Option<&'static str> {
    // Leave out places in lists, which are written `[0]` or `.0`.
    let names: Vec<&str> = path.split(['.', '[']).filter(|part| part.starts_with(char::is_alphabetic)).collect();
    Some(match names[..] {
        ["filter", "actions"] => "--action",
        ["filter", "outcome"] => "--outcome",
        ["filter", "request_id"] => "--request",
        ["filter", "token_id"] => "--token",
        ["cursor"] => "--cursor",
        ["expires_in_ms" | "lifetime_ms"] => "--expires-in",
        ["grace_ms"] => "--grace",
        ["wanted", "version"] => "--exact",
        ["grants", "role"] => "the role in --grant",
        ["grants", "account"] => "the account in --grant",
        ["grants", "store"] => "the store in --grant",
        ["reach", "account"] => "the account in --reach",
        ["reach", "store"] => "the store in --reach",
        ["secrets", "name"] | [.., "secret"] => "the secret's name",
        ["member", "name"] => "the member's name",
        [.., "binding"] => "the binding's name",
        [.., "name"] => "the name",
        [.., "account"] => "the account",
        [.., "store"] => "the store",
        [.., "role"] => "the role",
        [.., "scopes"] => "the scope",
        [.., "comment"] => "the comment",
        [.., "value"] => "the value",
        ["token_id"] => "the token's id",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use wire::{parse, v1};

    use super::*;

    #[test]
    fn wrong_field_is_named_as_the_person_typed_it() {
        for (path, reason, expected) in [
            ("grants.1.role", "must be admin", "the role in --grant must be admin"),
            ("secrets[12].scopes[0]", "unknown scope", "cannot use the scope: unknown scope"),
            ("filter.token_id", "not an id", "cannot use --token: not an id"),
            ("lifetime_ms", "is longer than 100 years", "--expires-in is longer than 100 years"),
            ("of.a.newer.server", "is missing", "field `of.a.newer.server`: is missing"),
        ] {
            assert_eq!(reword_field(&parse::FieldError::new(path, reason).to_string()), expected);
        }
        assert_eq!(reword_field("there is no store"), "there is no store");
    }

    #[test]
    fn refused_name_keeps_its_exit_code_and_shows_no_field() {
        let refusal = parse::new_secret(v1::NewSecret { name: "no.dots".into(), ..Default::default() }).unwrap_err();
        let error = refusal.under("secrets[0]").into();
        let failure = Failure::from(ClientError { call: "secrets.create", server: "node:1".into(), error, attempts: 1, is_change: true });
        let text = failure.to_string();
        assert!(text.starts_with("cannot use the secret's name: ") && !text.contains("field"), "{text}");
        assert_eq!(failure.code(), 2);
    }
}
