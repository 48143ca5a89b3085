//! Turns a failed call into a message with the error, its cause, what to do next, and the request id.

mod table;

use client::ClientError;
use wire::{ErrorKind, PublicError, reason};

use crate::Failure;

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Self {
        if error.call.starts_with("lookup.")
            && [reason::ISSUER_UNKNOWN, reason::CERTIFICATE_INVALID].contains(&error.error.reason.as_str())
        {
            return Self::with_advice(
                &error,
                "Check that the CA certificate is current, and that the edge has this host in `certificates.names`.",
            );
        }

        let advice = table::find_advice(&error.error).unwrap_or_else(|| choose_advice(&error).to_owned());
        Self::with_advice(&error, &advice)
    }
}

impl Failure {
    /// Describes a failed call with command-specific advice.
    pub fn with_advice(error: &ClientError, advice: &str) -> Self {
        let public = &error.error;
        let mut text = describe_error(public);
        if !advice.is_empty() {
            text = format!("{text}\n  {advice}");
        }

        // Mention quorum, because a control node without one times out. This does not apply to lookups, which need no
        // quorum.
        if public.kind == ErrorKind::DeadlineExceeded && !error.call.starts_with("lookup.") {
            text += "\n  Writes require a quorum: `cinnabar status` shows when each voter was last seen.";
        }
        if !public.request_id.is_empty() {
            text = format!("{text}\n  request {}", public.request_id);
        }

        Self::from_public(public, format!("{text} [{}, {}]", public.kind.name(), error.server))
    }

    /// Describes an error for one value of a batch lookup.
    pub fn for_value(name: &impl std::fmt::Display, error: &PublicError) -> Self {
        Self::from_public(error, format!("{name}: {}", describe_with_advice(error)))
    }

    /// Describes an error that arrives in a stream of values.
    pub fn for_watch(error: &PublicError) -> Self {
        Self::from_public(error, format!("{} [{}]", describe_with_advice(error), error.kind.name()))
    }
}

fn describe_with_advice(error: &PublicError) -> String {
    let description = describe_error(error);
    match table::find_advice(error) {
        Some(advice) => format!("{description}\n  {advice}"),
        None => description,
    }
}

/// Returns advice for errors that the table does not cover, or an empty string if the message is enough.
fn choose_advice(error: &ClientError) -> &'static str {
    let public = &error.error;
    let is_lookup = error.call.starts_with("lookup.");

    match public.kind {
        ErrorKind::DeadlineExceeded if public.reason == reason::NO_MAJORITY && !error.is_change => {
            "Run `cinnabar doctor` to check for quorum loss, or increase `--timeout`."
        }
        // A membership change is safe to repeat, so the user can simply run the command again.
        ErrorKind::DeadlineExceeded
            if ["cluster.add", "cluster.promote", "cluster.remove", "cluster.transfer"].contains(&error.call) =>
        {
            "The change may still take effect: check `cinnabar cluster status`. It is safe to repeat."
        }
        ErrorKind::DeadlineExceeded if !error.is_change => {
            "Try again, or increase `--timeout`. This command changes nothing."
        }
        // Running the command again would use a new request id, so the change could be applied twice.
        ErrorKind::DeadlineExceeded => {
            "The change may have been applied: check `cinnabar audit list` before retrying. Use `--timeout` to \
             wait longer."
        }
        ErrorKind::Denied if public.reason == reason::CONSUMER_NOT_ALLOWED && public.argument("account").is_some() => {
            "The account comes from `-a`, CINNABAR_ACCOUNT or the context. If this edge belongs to another \
             cluster, select its account with `-a ID`."
        }
        // Add no advice to a failed lookup, because its message already has some. The default advice is about roles,
        // which consumers do not have.
        ErrorKind::Denied | ErrorKind::Absent | ErrorKind::Revoked | ErrorKind::Unauthenticated if is_lookup => "",
        ErrorKind::Unsupported if is_lookup => {
            "Lookups use a separate port: usually 7500 on an edge, or 7402 on a control node."
        }
        ErrorKind::Unauthenticated if error.call == "consumers.create_read_token" => {
            "Your login has expired or was revoked: run `cinnabar login --oidc`."
        }
        ErrorKind::NotFound if public.subject == "account" => {
            "The name comes from `-a`, CINNABAR_ACCOUNT, the context, or ROLE@ACCOUNT/STORE. List accounts with \
             `cinnabar account list`, or create one with `cinnabar account create NAME`."
        }
        // Add no advice: the message says why the identity was rejected, and the context's token was not used.
        ErrorKind::Unauthenticated | ErrorKind::Precondition if error.call == "logins.create" => "",
        ErrorKind::Precondition
            if matches!(error.call, "issuers.create" | "issuers.edit") && public.reason.is_empty() =>
        {
            "Check the URL, and HTTPS_PROXY on the control nodes. Use --ca to trust a private CA. Without SSO, \
             --keys can supply the keys."
        }
        ErrorKind::Unauthenticated => {
            "Save a new token with `cinnabar login` (add --oidc for SSO). `cinnabar context list` shows the \
             current context."
        }
        ErrorKind::Unavailable if public.reason == reason::CONNECTION_FAILED && may_need_proxy(error) => {
            "Is the server running? HTTPS_PROXY does not apply to it: if it is behind that proxy, set CINNABAR_PROXY \
             or pass `--proxy`."
        }
        ErrorKind::Unavailable if is_lookup => "Try again, or choose another edge with `--edge`.",
        ErrorKind::Unavailable if public.reason == reason::NO_MAJORITY => {
            "`cinnabar cluster status` shows whether there is a leader."
        }
        ErrorKind::Unavailable if public.reason == reason::CERTIFICATE_INVALID => {
            "After a restore or a CA rotation, copy `identity/ca.pem` from a control node and run `cinnabar \
             context ca NAME --ca FILE`. Otherwise check this machine's clock and the addresses in `cinnabar \
             context list`."
        }
        ErrorKind::Unavailable if public.reason == reason::CONNECTION_FAILED => {
            "Is the server running? `cinnabar context list` shows the configured addresses."
        }
        ErrorKind::InvalidArgument if public.subject == "wanted.secret" => "Specify the secret with `--secret NAME`.",
        ErrorKind::InvalidArgument if public.subject.ends_with("].version_id") => {
            "`cinnabar worker versions NAME` lists the versions."
        }
        ErrorKind::InvalidArgument => "Run the command with --help for usage.",
        kind => kind.advice(),
    }
}

/// Returns the server's message, replacing a protocol field path such as `put[0].name` with the argument that the
/// user typed.
fn describe_error(error: &PublicError) -> String {
    match (error.reason.as_str(), error.argument("field").and_then(name_argument), error.argument("problem")) {
        (reason::FIELD_EMPTY | reason::FIELD_INVALID, Some(argument), Some(problem)) => format!("{argument} {problem}"),
        (reason::FIELD_MALFORMED, Some(argument), Some(problem)) => format!("cannot use {argument}: {problem}"),
        _ => error.message.clone(),
    }
}

/// Returns the command-line option that sets the request field at `path`. If that differs between commands, returns a
/// description of the field instead.
fn name_argument(path: &str) -> Option<&'static str> {
    // Skip list indexes, which are written `[0]` or `.0`.
    let names: Vec<&str> = path.split(['.', '[']).filter(|part| part.starts_with(char::is_alphabetic)).collect();
    Some(match names[..] {
        ["filter", "actions"] => "--action",
        ["filter", "outcome"] => "--outcome",
        ["filter", "request_id"] => "--request",
        ["filter", "token_id"] => "--token",
        ["url"] => "--url",
        ["keys_json"] => "--keys",
        ["ca_pem"] => "--ca",
        ["client_id"] => "--client-id",
        [.., "claims"] | [.., "claims", _] => "--claim",
        ["plan", "stages"] => "each of --stages",
        ["cursor"] => "--cursor",
        ["expires_in_ms"] | [.., "lifetime_ms"] => "--expires-in",
        ["grace_ms"] => "--grace",
        ["wanted", "version"] => "--exact",
        ["grants", "role"] => "the role in --grant",
        ["grants", "account"] => "the account in --grant",
        ["grants", "store"] => "the store in --grant",
        ["reach", "account"] => "the account in --reach",
        ["reach", "store"] => "the store in --reach",
        ["put" | "delete" | "secrets", "name"] | [.., "secret"] => "the secret's name",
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

fn may_need_proxy(error: &ClientError) -> bool {
    let is_socket = error.server.contains('/');
    let is_loopback = error.server.starts_with("localhost:")
        || error.server.parse::<std::net::SocketAddr>().is_ok_and(|address| address.ip().is_loopback());
    let has_proxy = ["HTTPS_PROXY", "https_proxy"].into_iter().any(|name| runtime::variable(name).is_some());
    has_proxy && !is_socket && !is_loopback
}

#[cfg(test)]
mod tests {
    use wire::{
        parse::{self, FieldError},
        v1,
    };

    use super::*;

    #[test]
    fn invalid_field_error_names_the_cli_argument() {
        for (error, expected) in [
            (FieldError::new("grants.1.role", "must be admin"), "the role in --grant must be admin"),
            (FieldError::malformed("secrets[12].scopes[0]", "unknown scope"), "cannot use the scope: unknown scope"),
            (FieldError::missing("filter.token_id"), "--token is missing"),
            (FieldError::missing("of.a.newer.server"), "field `of.a.newer.server`: is missing"),
        ] {
            assert_eq!(describe_error(&error.into()), expected);
        }
    }

    fn fail(error: PublicError) -> String {
        Failure::from(ClientError {
            call: "bindings.bind",
            server: "node:1".into(),
            error,
            attempts: 1,
            is_change: true,
        })
        .to_string()
    }

    #[test]
    fn advice_is_chosen_by_error_reason() {
        let error = PublicError::new(ErrorKind::NotFound, "new words").with_reason("no_consumer");
        assert!(
            fail(error.clone().with_argument("consumer", "worker/a")).contains("`cinnabar consumer create worker/a`")
        );
        assert!(fail(error).contains("`cinnabar consumer create CONSUMER`"));
    }

    #[test]
    fn error_without_reason_code_keeps_its_message() {
        let error =
            PublicError::new(ErrorKind::Precondition, "field `name`: A is bound by B; unbind it first, or use force");
        assert_eq!(fail(error.clone()), format!("{error}\n  {} [precondition, node:1]", error.kind.advice()));
    }

    #[test]
    fn invalid_name_error_omits_protocol_field_path() {
        let rejection =
            parse::new_secret(v1::NewSecret { name: "no.dots".into(), value: "v".into(), ..Default::default() })
                .unwrap_err();
        let error = rejection.under("put[0]").into();
        let failure = Failure::from(ClientError {
            call: "secrets.write",
            server: "node:1".into(),
            error,
            attempts: 1,
            is_change: true,
        });

        let text = failure.to_string();
        assert!(text.starts_with("cannot use the secret's name: ") && !text.contains("field"), "{text}");
        assert_eq!(failure.code(), 2);
    }
}
