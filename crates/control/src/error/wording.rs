//! Gives callers a clearer wording of some refusals of `apply`.
//!
//! The text of a refusal is part of its audit entry, and so of the audit log's hash chain. Every node must compute the same chain from the
//! same log, whatever its version. So `apply` can never change a text, and a better one is put in here, on the way to the caller. The audit
//! log shows the stored text.

/// Each row has a text of `apply`, exactly as its source writes it, and the text for callers. Parts in braces are carried over: `{}` in
/// their order, and others by their name.
const WORDINGS: &[(&str, &str)] = &[
    // Secrets, stores and bindings.
    (
        "{} has not the scope {scope}, which {consumer} needs; add it (`cinnabar secret edit --scope {scope}`)",
        "{consumer} may not read {} yet. Allow this and keep the current scopes: `cinnabar secret edit STORE/NAME --add-scope {scope}`",
    ),
    (
        "a secret can ask for a new value once a minute at the most, and in a hundred years at the least",
        "the time between two rotations must be from 1 minute to 100 years",
    ),
    (
        "version {source_version} of {} is gone, from which the value was taken; try again",
        "version {source_version} of {} was removed while it was being copied; try again",
    ),
    (
        "version {} of {} is current, not {expect}; look at it again (`cinnabar secret show`)",
        "version {} of {} is current, not {expect}: somebody may have changed it. Check it with `cinnabar secret show`",
    ),
    (
        "version {version} of {} is current; give it a new value, or roll back, first",
        "version {version} of {} is current, so it cannot be destroyed: first set a new value, or roll back",
    ),
    ("a value of {length} bytes; at most {max} are allowed", "the value has {length} bytes; at most {max} are allowed"),
    ("no deleted store {store}; nothing of it is kept, or not any more", "no deleted store {store} can be brought back"),
    // Quotas.
    (
        "stores, secrets and the bytes of a value are limited account by account; name the account",
        "the limits for stores, secrets and the size of a value belong to one account: name the account",
    ),
    (
        "a quota of {} bytes a value; at most {VALUE_BYTES_MAX} are possible",
        "the quota cannot allow {} bytes for a value: at most {VALUE_BYTES_MAX} are possible",
    ),
    ("no limit is named; name the stores, the secrets or the bytes of a value", "no limit is named: give the limit that should change"),
    // Tokens and members.
    (
        "a token that keeps its id takes over at once; leave the time out for which the old one stays good, or let it have a new id",
        "a token that keeps its id replaces the old one at once: leave out the grace period, or let it have a new id",
    ),
    ("{} grants on a token; 1 to {GRANTS_MAX} are allowed", "the token has {} roles; it needs from 1 to {GRANTS_MAX}"),
    (
        "a reach of {} parts; at most {REACH_MAX} are allowed",
        "the token's reach names {} accounts or stores; at most {REACH_MAX} are allowed",
    ),
    (
        "{what} is beyond the home of {member}; all roles of a member lie within it",
        "the member {member} can have roles and tokens only in its own account, and not for {what}",
    ),
    ("{member} has not the role {} there", "{member} does not have the role {} there"),
    // Nodes and keys.
    (
        "the command {} needs feature level {needed}, in force is {level}",
        "the command {} needs feature level {needed}, but the cluster is at level {level}",
    ),
    (
        "feature level {} is in force; levels rise by one, not to {to}",
        "the cluster is at feature level {}, and levels rise one at a time, so it cannot go to {to}",
    ),
    ("a join token is good for a while, at most {hours} hours", "a join token must expire in the future, and within {hours} hours"),
    (
        "a join token is good for 1 to {JOIN_TOKEN_USES_MAX} nodes, not for {}",
        "a join token admits from 1 to {JOIN_TOKEN_USES_MAX} nodes, not {}",
    ),
    ("a join token that names its node is good for one node", "a join token that names its node admits only that one node"),
    (
        "the node has not the role, name and labels that its join token gives it",
        "the node's role, name or labels differ from those of its join token",
    ),
    (
        "too many labels, or too long ones: at most {LABELS_MAX}, of {LABEL_BYTES_MAX} bytes each side",
        "a node has at most {LABELS_MAX} labels, and each name and each value at most {LABEL_BYTES_MAX} bytes",
    ),
    (
        "{} nodes have no certificate by the new authority yet: {}{more}. Wait for them, or go on with --force: they are then let in only to renew",
        "{} nodes have no certificate by the new authority yet: {more}. Wait for them, or add --force: they can then connect only to renew their certificate",
    ),
    (
        "{OPEN_EPOCHS_MAX} key epochs are open, the most that nodes can hold; the leader clears away those that are over if it is unlocked: try again in a minute",
        "{OPEN_EPOCHS_MAX} key epochs are open, the most that nodes can hold. An unlocked leader removes old ones: try again in a minute",
    ),
    // Workers.
    (
        "the route {taken} belongs to the worker {other}; take it out of that one's configuration first",
        "the route {taken} belongs to the worker {other}; deploy that one without it first. If it is its last route, use `cinnabar worker unroute`",
    ),
    ("the shares of the versions do not make 100 %", "the shares of the versions do not add up to 100 %"),
    ("a version stands in the deployment twice", "the deployment names a version twice"),
];

/// Returns the clearer wording of a refusal, or the stored one if that is clear enough.
pub(super) fn reword(stored: String) -> String {
    WORDINGS.iter().find_map(|(pattern, clear)| Some(fill_in(clear, match_parts(pattern, &stored)?))).unwrap_or(stored)
}

/// Splits a template into the text before its first part, and each part's name with the text that follows it.
fn split_template(template: &str) -> (&str, impl Iterator<Item = (&str, &str)>) {
    let mut pieces = template.split('{');
    (pieces.next().unwrap_or_default(), pieces.filter_map(|piece| piece.split_once('}')))
}

/// Returns the names and values of the parts, if `text` was made from `pattern`. Of two parts with nothing between them, the second one gets
/// both values.
fn match_parts<'a>(pattern: &'a str, text: &'a str) -> Option<Vec<(&'a str, &'a str)>> {
    let (start, parts) = split_template(pattern);
    let (mut rest, mut parts, mut found) = (text.strip_prefix(start)?, parts.peekable(), Vec::new());
    while let Some((name, follows)) = parts.next() {
        let (value, after) = if parts.peek().is_some() { rest.split_once(follows)? } else { (rest.strip_suffix(follows)?, "") };
        found.push((name, value));
        rest = after;
    }
    rest.is_empty().then_some(found)
}

fn fill_in(template: &str, mut values: Vec<(&str, &str)>) -> String {
    let (start, parts) = split_template(template);
    let mut text = start.to_owned();
    for (name, follows) in parts {
        if let Some(place) = values.iter().position(|(known, _)| *known == name) {
            text += values.remove(place).1;
        }
        text += follows;
    }
    text
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    #[test]
    fn each_row_is_a_text_of_apply_and_its_wording_uses_only_parts_that_it_has() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../state/src/apply");
        let sources: String = fs::read_dir(folder).unwrap().map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
        for (pattern, clear) in WORDINGS {
            assert!(sources.contains(&format!("\"{pattern}\"")), "apply does not say: {pattern}");
            // Matched against itself, a pattern gives each part its own name as value.
            assert_eq!(reword((*pattern).to_owned()).replace("{}{more}", "{more}"), *clear);
        }
    }

    #[test]
    fn parts_are_carried_over_and_other_texts_stay() {
        for (stored, expected) in [
            (
                "DB has not the scope workers, which worker/web needs; add it (`cinnabar secret edit --scope workers`)",
                "worker/web may not read DB yet. Allow this and keep the current scopes: `cinnabar secret edit STORE/NAME --add-scope workers`",
            ),
            ("{member}@x has not the role admin there", "{member}@x does not have the role admin there"),
            ("a version stands in the deployment twice, or so", "a version stands in the deployment twice, or so"),
            ("no store 7", "no store 7"),
        ] {
            assert_eq!(reword(stored.to_owned()), expected);
        }
    }
}
