//! Describes credentials and access reviews, for the CLI and the dashboard alike.

use wire::v1;

/// Returns the day of a time in UTC, such as `2026-11-22`, or `None` for 0.
pub fn day_or_none(millis: u64) -> Option<String> {
    crate::time_or_none(millis).map(|time| time.chars().take("YYYY-MM-DD".len()).collect())
}

pub fn describe_creator(ownership: Option<&v1::Ownership>) -> &str {
    ownership.map(|ownership| ownership.created_by.as_str()).filter(|name| !name.is_empty()).unwrap_or("unknown")
}

/// Says "never" only if the credential has been tracked since its creation.
pub fn describe_last_use(ownership: Option<&v1::Ownership>) -> String {
    match ownership {
        Some(ownership) if let Some(day) = day_or_none(ownership.last_used_ms) => day,
        Some(ownership) if !ownership.created_by.is_empty() => "never".to_owned(),
        _ => "unknown".to_owned(),
    }
}

const fn describe_ability(entry: &v1::AccessEntry) -> &'static str {
    match (entry.reads, entry.changes) {
        (true, true) => "read, change",
        (true, false) => "read",
        (false, true) => "change",
        (false, false) => "-",
    }
}

/// The cells of an entry's row in a review.
pub struct EntryCells {
    pub name: String,
    pub ability: &'static str,
    pub creator: String,
    pub last_use: String,
}

pub fn describe_entry(entry: &v1::AccessEntry) -> EntryCells {
    let ownership = entry.ownership.as_ref();
    let name = match entry.kind.as_str() {
        "member" if entry.account.is_empty() => format!("{} (cluster)", entry.name),
        "member" | "consumer-token" | "read-grant" => format!("{} ({})", crate::or_dash(&entry.name), entry.account),
        _ => crate::or_dash(&entry.name),
    };
    let creator = match entry.kind.as_str() {
        "member" | "consumer" | "login" | "sso-user" => "-",
        _ => describe_creator(ownership),
    };

    // Only tokens and read grants record every use, so nothing else can be said to be unused.
    let last_use = if !entry.token_id.is_empty() || entry.kind == "read-grant" {
        describe_last_use(ownership)
    } else {
        crate::some_or_dash(ownership.and_then(|ownership| day_or_none(ownership.last_used_ms)))
    };
    EntryCells { name, ability: describe_ability(entry), creator: creator.to_owned(), last_use }
}

/// The relations in a person's review, each with its heading.
pub const RELATIONS: [(&str, &str); 6] = [
    ("own", "Their own access"),
    ("linked", "Members of another name that only they can sign in as (offboard those names too, if they are theirs)"),
    ("created", "Credentials that they created or rolled, directly or through other tokens"),
    ("yours", "Your token, which came from them, and what it created (roll it, and revoke what you did not create)"),
    ("added", "Workers, nodes, issuers and rules that they added, and credentials from those rules (review these)"),
    ("provider", "Their access through an identity provider (disable them there)"),
];

pub const PROVIDER_NOTE: &str =
    "If they have an account at an identity provider, disable it there, or they can sign in again.";

/// Lists what a review cannot name, one sentence or two each.
pub fn list_review_notes(review: &v1::ListAccessReply) -> Vec<String> {
    let mut notes = Vec::new();
    if review.hidden > 0 {
        notes.push(format!("Entries that you may not list: {}. A cluster administrator sees them.", review.hidden));
    }
    if review.unknown_creators > 0 {
        notes.push(format!(
            "Other credentials whose creator is unknown: {}. Roll those that this person may have seen.",
            review.unknown_creators
        ));
    }
    if review.nodes > 0 {
        notes.push(format!("Nodes that can decrypt these values: {}. So can root on their machines.", review.nodes));
    }
    notes.push(
        "`[[peer]]` rules are local to each machine, so the UNIX users that they admit are not listed.".to_owned(),
    );
    notes
}

/// Says which values to rotate, if the person was offboarded.
pub fn describe_former_stores(review: &v1::ListAccessReply) -> Option<String> {
    let more = if review.former_stores_incomplete { ", and more than are remembered" } else { "" };
    let time = crate::format_time(review.offboarded_ms);
    let stores = review.former_stores.join(", ");
    (!stores.is_empty())
        .then(|| format!("Offboarded at {time}. Rotate the values that they could read, in: {stores}{more}"))
}

/// Explains why the person may still have access after an offboarding, if that is so.
pub fn describe_incomplete(reply: &v1::OffboardReply) -> Option<String> {
    if reply.out_of_reach > 0 {
        return Some(format!(
            "this person still has access through members or credentials that you do not manage ({}): ask a \
             cluster administrator to offboard them",
            reply.out_of_reach
        ));
    }

    let member = types::escape_invisible(reply.linked_members.first()?);
    Some(format!(
        "the member {member} still has tokens, and only this person can sign in as it. If it is theirs, offboard \
         that name too. Otherwise, delete the rule that names them"
    ))
}

/// Sorts a review for people: by kind, then by name.
pub fn sort_entries(entries: &mut [v1::AccessEntry]) {
    entries.sort_by_cached_key(|entry| (entry.kind != "member", entry.kind.clone(), entry.name.to_lowercase()));
}
