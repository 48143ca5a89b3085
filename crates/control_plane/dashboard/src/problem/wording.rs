//! Words the node's errors as the pages would, and finds the field that caused each.

use wire::{ErrorKind, PublicError, reason};

use crate::ui::capitalise;

/// Each row has reasons, the form field to mark, and the message. `{name}` is the error's argument of that name. An
/// empty message keeps the node's.
#[rustfmt::skip]
const REASONS: &[(&[&str], &str, &str)] = &[
    // Names.
    (&["secret_exists", "store_exists", "account_name_taken", "issuer_exists", "former_name", "app_name_invalid"], "name", ""),
    (&["app_exists"], "name", "An app named {consumer} already exists"),
    (&["consumer_exists"], "name", "A service named {consumer} already exists"),
    (&["app_name_in_use"], "name", "A store or service named {name} already exists"),
    (&["app_store_lacks_scope"], "name", "A store named {store} already exists, and an app could not read it. Choose another name"),
    (&["rule_exists"], "name", "The issuer already has a rule of this name"),
    (&["binding_exists"], "variable", "The service already has a binding named {binding}"),
    (&["binding_shadows"], "variable", ""),
    (&["no_environment"], "environment", ""),
    (&["environment_missing"], "environment", "Enter an environment, or * for all of them. The account has {environments}"),
    (&["no_store"], "store", ""),
    (&["no_member", reason::UNKNOWN_MEMBER], "member", ""),
    (&["no_consumer"], "consumer", "There is no service {consumer}"),

    // Secrets.
    (&["value_too_large", "value_not_json_object"], "value", ""),
    (&["secret_not_plain"], "", "{secret} is a secret, and cannot become plain. Save its deletion first, and then add it again"),
    (
        &["variable_needs_plain"],
        "",
        "{secret} is a plain variable, and cannot become a secret. Keep it plain, or save its deletion first, and then add it again",
    ),
    (&["secret_in_use"], "", "{secret} is bound by {bindings}"),
    (&["store_in_use"], "", "The store {store} is bound by {bindings}"),
    (&["store_not_empty"], "", "The store {store} has secrets now. Delete those first"),
    (&["deleted_store_name_taken"], "name", "A store named {store} already exists. Enter another name for this one"),
    (&["deleted_secret_name_taken"], "", "The store has another secret named {secret} now. Delete that one first"),
    (&["plan_outdated", "condition_failed"], "", "A secret has changed since the preview, so nothing was saved. Preview it again"),
    (
        &["deletion_beside_rollout", "exempt_beside_rollout", "scopes_beside_rollout"],
        "now",
        "A part of this change cannot be rolled out in stages. Save that part separately, or skip the rollout",
    ),
    (&["empty_value_hides_shared"], "force_empty", ""),
    (
        &[reason::IMPORT_UNDOES_CHANGE],
        "",
        "This would put back an older value of {secrets}. Remove that from the change, or roll back under History",
    ),
    (
        &[reason::IMPORT_MAY_UNDO_CHANGE],
        "",
        "This may put back a destroyed value of {secrets}. If the values are new, save them on their own pages first",
    ),
    (&["no_edge_with_label", reason::PLAN_TRIES_NOTHING], "stages", ""),
    (&["scope_missing", reason::SCOPE_NEEDED], "secret", "This service may not read {secret} yet. Edit the secret, and add the scope {scope}"),

    // Access.
    (&["account_beyond_home", "cluster_beyond_home", "store_beyond_home"], "account", "This member can have roles only in its own account"),
    (&["role_lasts_longer", "role_outlives_caller", "outlives_caller", "token_outlives_login", "expiry_in_past"], "lifetime", ""),
    (&["value_quota_too_large"], "value_bytes_max", ""),
    (&["rule_too_wide", "rule_lacks_preset_claim"], "claims", ""),
    (&["command_needs_level"], "", "This works only once the cluster's upgrade is complete, and its feature level is raised to {needed}"),
    (&["request_id_reused", "request_abandoned"], "", "This form was already submitted. Check whether the change was applied before you retry"),
];

/// Each row has the end of a field's path in the API, the name of the form field, and its label.
const FIELDS: &[(&str, &str, &str)] = &[
    ("member.name", "member", "Member"),
    ("lifetime_ms", "lifetime", "Expires in"),
    ("expires_in_ms", "lifetime", "Expires in"),
    ("expires_ms", "expires", "Expires"),
    ("grace_ms", "grace", "Grace period"),
    ("soak_ms", "soak", "Soak time"),
    ("rotate_every_ms", "rotate", "Rotate every"),
    ("keys_json", "keys_json", "Key set"),
    ("ca_pem", "ca_pem", "Certificate authorities"),
    ("redirect_uri", "redirect_uri", "Redirect URI"),
    ("url", "url", "URL"),
    ("secrets_max", "secrets_max", "Secrets"),
    ("stores_max", "stores_max", "Stores"),
    ("tokens_max", "tokens_max", "Tokens"),
    ("value_bytes_max", "value_bytes_max", "Value size"),
    ("bytes_max", "bytes_max", "Bytes"),
];

/// Returns a sentence, and the name of the form field to mark.
pub(super) fn translate(error: &PublicError) -> (String, String) {
    let row = REASONS.iter().find(|(reasons, ..)| reasons.contains(&error.reason.as_str()));
    let (_, field, template) = row.copied().unwrap_or_default();

    let (mut message, field) = match (error.argument("field"), error.argument("problem")) {
        (Some(path), Some(problem)) => describe_field(error, path, problem),
        _ if !template.is_empty() => (fill(template, error), field.to_owned()),
        _ => (reword(error), field.to_owned()),
    };
    if let Some((consumer, app)) =
        error.argument("consumer").and_then(|name| Some((name, name.strip_prefix("worker/")?)))
    {
        message = message.replace(consumer, app);
    }
    (format!("{}.", types::escape_invisible(message.trim_end_matches('.'))), field)
}

fn fill(template: &str, error: &PublicError) -> String {
    let parts = template.split(['{', '}']).enumerate();
    parts.map(|(index, part)| if index % 2 == 0 { part } else { error.argument(part).unwrap_or_default() }).collect()
}

fn describe_field(error: &PublicError, path: &str, problem: &str) -> (String, String) {
    let words = path.split(['.', '[', ']']).filter(|word| !word.is_empty() && word.parse::<u32>().is_err());
    let path = Vec::from_iter(words).join(".");
    let last = path.rsplit('.').next().unwrap_or_default();
    let (field, label) = match FIELDS.iter().find(|(end, ..)| last == *end || path.ends_with(end) && end.contains('.'))
    {
        Some((_, field, label)) => (*field, (*label).to_owned()),
        None => (last, capitalise(&last.replace('_', " "))),
    };

    let label = error.argument("secrets").map_or(label.clone(), |secret| format!("{label} of {secret}"));
    let separator = if error.reason == reason::FIELD_MALFORMED { ": " } else { " " };
    (format!("{label}{separator}{problem}"), field.to_owned())
}

fn reword(error: &PublicError) -> String {
    let is_id = |word: &str| word.len() >= 32 && word.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    if error.kind == ErrorKind::NotFound && error.message.split([' ', ';', ',', '/']).any(is_id) {
        let noun = error.reason.strip_prefix("no_").unwrap_or("item").replace("consumer_", "").replace('_', " ");
        return format!("This {noun} does not exist any more, or you may not see it");
    }

    // Capitalise only known words: the message may begin with a case-sensitive name.
    match error.message.split_once(' ') {
        Some(("a" | "an" | "the" | "this" | "these" | "no" | "there" | "only" | "you" | "cannot", _)) => {
            capitalise(&error.message)
        }
        _ => error.message.clone(),
    }
}

#[cfg(test)]
mod tests {
    use wire::parse::FieldError;

    use super::*;

    fn check(error: impl Into<PublicError>, message: &str, field: &str) {
        assert_eq!(translate(&error.into()), (message.to_owned(), field.to_owned()));
    }

    #[test]
    fn field_gets_its_label() {
        check(FieldError::malformed("plan.stages[0]", "a stage is wrong"), "Stages: a stage is wrong.", "stages");
        check(FieldError::new("grants.0.store", "is empty"), "Store is empty.", "store");
        check(FieldError::new("rule.login.member.name", "is empty"), "Member is empty.", "member");
        check(FieldError::new("expires_in_ms", "is too long"), "Expires in is too long.", "lifetime");
        let of_secret =
            PublicError::from(FieldError::new("put[3].comment", "is too long")).with_argument("secrets", "DB");
        check(of_secret, "Comment of DB is too long.", "comment");
    }

    #[test]
    fn ids_and_kinds_are_left_out() {
        let gone = PublicError::new(ErrorKind::NotFound, format!("no secret {} in this store", "0f".repeat(16)));
        check(gone.with_reason("no_secret"), "This secret does not exist any more, or you may not see it.", "");
        let taken = PublicError::new(ErrorKind::AlreadyExists, "").with_reason("app_exists");
        check(taken.with_argument("consumer", "worker/shop"), "An app named shop already exists.", "name");
    }
}
