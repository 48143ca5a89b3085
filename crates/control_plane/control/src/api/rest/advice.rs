//! Error messages for REST clients. The caller is usually wrangler, so the advice names its commands.

use wire::{PublicError, reason};

/// Maps a reason to the advice that is appended to its message.
const ADVICE: &[(&str, &str)] = &[
    ("scope_missing", ADD_SCOPE),
    (reason::SCOPE_NEEDED, ADD_SCOPE),
    (reason::UNKNOWN_WORKER_VERSION, LIST_VERSIONS),
    ("no_worker_version", LIST_VERSIONS),
    (reason::UNKNOWN_OWN_SECRET, "Set it with `wrangler secret put`"),
    ("no_own_secret", "`wrangler secret list` shows the Worker's secrets"),
    ("own_value_deleted", "Use `wrangler secret put` to set one secret, or `wrangler secret bulk` to change several"),
    (
        "newest_not_deployed",
        "`wrangler versions secret put` builds on that version, so after a rollback, redeploy the working code first",
    ),
    (
        "own_secret_pinned",
        "`wrangler secret put` sets a value and deploys it, and `wrangler rollback` restores an older one",
    ),
    (
        reason::WORKER_NOT_STARTING,
        "Run `wrangler deploy` with code that starts, and try again. If the code needs this value to start, add \
         `--secrets-file`",
    ),
    ("secret_in_use", "In Terraform, set `create_before_destroy` on the secret, so that its Workers are updated first"),
    (
        "built_value_outdated",
        "Update each of those secrets first, so that it contains the new value, and then update this one again. To \
         leave them as they are, send `\"leave_outdated\": true`",
    ),
    ("scopes_beside_rollout", "Update the scopes and the value in two requests"),
    ("route_taken", "If it is that Worker's last route, an operator must remove it"),
    ("script_too_large", "An operator can raise the account's Worker limits"),
];
const ADD_SCOPE: &str = "Update the secret, and send that scope in addition to its current scopes";
const LIST_VERSIONS: &str = "`wrangler versions list` shows the retained versions";

/// Returns the messages for an error: normally one, but one per binding for bindings that cannot be inherited.
pub(super) fn explain(error: &PublicError) -> Vec<String> {
    // Wrangler parses names out of the messages in the first two match arms, so their wording must not change.
    match error.reason.as_str() {
        "nothing_to_inherit" if let Some(bindings) = error.argument("bindings") => bindings
            .split(", ")
            .map(|name| format!("inherit binding '{name}' is invalid: the newest version does not have it"))
            .collect(),
        "secrets_changed" if let Some(names) = error.argument("secrets") => {
            vec![format!(
                "This version would undo later changes of the worker's secrets. The following secrets have \
                 changed: {names}"
            )]
        }
        "secret_in_use" if let Some(wait) = error.retry_after => {
            vec![format!("{}. Try again in {} seconds", error.message, wait.as_secs())]
        }
        reason => match ADVICE.iter().find(|(known, _)| *known == reason) {
            Some((_, advice)) => vec![format!("{}. {advice}", error.message)],
            None => vec![error.message.clone()],
        },
    }
}

#[cfg(test)]
mod tests {
    use state::{List, Reason};

    use super::*;
    use crate::{api::rest::codes::WORKER_CODES, error::from_rejection};

    #[test]
    fn advice_tables_list_only_existing_error_reasons() {
        for name in ADVICE.iter().map(|(name, _)| *name).chain(WORKER_CODES.map(|(name, ..)| name)) {
            assert!(
                Reason::ALL.iter().any(|known| known.name() == name)
                    || reason::ALL.iter().any(|(known, ..)| *known == name),
                "{name}"
            );
        }
    }

    #[test]
    fn messages_match_patterns_that_wrangler_parses() {
        let inherited = explain(&from_rejection(Reason::NothingToInherit { bindings: List::new(["A", "B"]) }.into()));
        assert!(
            matches!(&inherited[..], [a, b] if a.starts_with("inherit binding 'A' is invalid") && b.contains("'B'")),
            "{inherited:?}"
        );

        let changed = explain(&from_rejection(Reason::SecretsChanged { secrets: List::new(["A", "B"]) }.into()));
        assert!(changed[0].ends_with("The following secrets have changed: A, B"), "{changed:?}");
    }
}
