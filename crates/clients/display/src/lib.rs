//! Formats API fields for display and parses user input into them. The CLI and the dashboard share this crate to keep
//! their wording consistent.

pub mod access;
pub mod apps;
pub mod audit;
pub mod changes;
pub mod holders;
pub mod issuers;
pub mod remedies;
pub mod rollouts;
pub mod tree;

use std::time::Duration;

use runtime::OsEntropy;
use types::sizes::{SecretSize, describe_use, format_size};
use wire::{parse::SCOPES_NONE, v1};
use zeroize::Zeroizing;

/// The characters of generated values. None needs escaping in a shell, URL or file.
const ALPHABET: &[u8; 62] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";

/// Describes how many secrets of a bound store a consumer cannot read, and suggests commands to allow them.
pub fn describe_exclusion(exclusion: &v1::ScopeExclusion) -> String {
    let v1::ScopeExclusion { store_name: store, scope, store_scopes, total, inheriting, own } = exclusion;
    let mut text = match total {
        0 => format!("store {store} lacks the scope {scope}, so its new secrets will be excluded"),
        _ => format!(
            "{} of {total} secrets in {store} are excluded because they lack the scope {scope}",
            inheriting + own
        ),
    };

    if *inheriting > 0 || *total == 0 {
        let scopes = [store_scopes.as_slice(), std::slice::from_ref(scope)].concat().join(",");
        text +=
            &format!(". To allow all that inherit the store's scopes: `cinnabar store edit {store} --scope {scopes}`");
    }
    text + &format!(". To allow one: `cinnabar secret edit {store}/NAME --add-scope {scope}`")
}

/// Formats a time for display, in UTC.
pub fn format_time(millis: u64) -> String {
    if millis == 0 {
        return "-".into();
    }
    runtime::date(millis)
}

/// Formats a time for machine-readable output. Returns `None` for 0.
pub fn time_or_none(millis: u64) -> Option<String> {
    (millis != 0).then(|| format_time(millis))
}

/// Formats a duration for display, such as `30d`.
pub fn format_duration(millis: u64) -> String {
    const DAY: u64 = 86_400_000;
    let format_rest = |millis| humantime::format_duration(Duration::from_millis(millis));

    // Format days here, because `humantime` would print 90 days as months plus a remainder.
    match (millis / DAY, millis % DAY) {
        (0, rest) => format_rest(rest).to_string(),
        (days, 0) => format!("{days}d"),
        (days, rest) => format!("{days}d {}", format_rest(rest)),
    }
}

/// Formats scopes for display, and marks those that a secret inherits from its store.
pub fn format_scopes(scopes: &[String], is_inherited: bool) -> String {
    let names = if scopes.is_empty() { SCOPES_NONE.to_owned() } else { scopes.join(", ") };
    if is_inherited { format!("{names} (inherited)") } else { names }
}

/// Formats a consumer as `KIND/NAME`, such as `worker/web`.
pub fn format_consumer(kind: i32, name: &str) -> String {
    let kind = wire::parse::consumer_kind("kind", kind).map_or("unknown", types::ConsumerKind::name);
    format!("{kind}/{name}")
}

pub fn or_dash(text: &str) -> String {
    if text.is_empty() { "-".into() } else { text.into() }
}

pub fn some_or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

pub fn non_empty(text: String) -> Option<String> {
    (!text.is_empty()).then_some(text)
}

pub fn yes_or_no(value: bool) -> String {
    if value { "yes" } else { "no" }.to_owned()
}

pub fn format_position(position: Option<v1::Position>) -> String {
    some_or_dash(position.map(types::Position::from))
}

pub fn role_name(role: v1::NodeRole) -> &'static str {
    match role {
        v1::NodeRole::Control => "control",
        v1::NodeRole::Edge => "edge",
        v1::NodeRole::Relay => "relay",
        v1::NodeRole::Unspecified => "unknown",
    }
}

/// Generates a random alphanumeric value.
pub fn generate_value(length: usize) -> Zeroizing<Vec<u8>> {
    let mut value = Zeroizing::new(Vec::with_capacity(length));
    while value.len() < length {
        let [byte] = OsEntropy::bytes();
        // Rejection sampling keeps the distribution uniform: six bits index the 62 characters, and the two out-of-range
        // values are discarded.
        value.extend(ALPHABET.get(usize::from(byte >> 2)));
    }
    value
}

/// What an import needs from an account's quota.
#[derive(Clone, Copy)]
pub struct ImportSize {
    new_secrets: usize,
    pub account_bytes: u64,
    pub cluster_bytes: u64,
    longest: usize,
}

impl ImportSize {
    /// `longest` is the length of the longest value, whether its secret is new or not.
    pub fn new(new_secrets: impl IntoIterator<Item = SecretSize>, longest: usize) -> Self {
        let mut size = Self { new_secrets: 0, account_bytes: 0, cluster_bytes: 0, longest };
        for secret in new_secrets {
            size.new_secrets += 1;
            size.account_bytes += secret.count_account_bytes();
            size.cluster_bytes += secret.estimate_cluster_bytes();
        }
        size
    }
}

/// Describes the quota that an import would exceed, if any.
pub fn describe_excess(quota: &v1::Quota, size: ImportSize) -> Option<String> {
    let ImportSize { new_secrets, account_bytes, cluster_bytes, longest } = size;
    if new_secrets > 0 && quota.secrets.saturating_add(new_secrets as u64) > quota.secrets_max {
        return Some(format!(
            "the file adds {new_secrets} secrets, and the account already has {} (limit {}). Delete some, or raise the \
             limit with `cinnabar account quota set --secrets`",
            quota.secrets, quota.secrets_max
        ));
    }

    if longest as u64 > quota.value_bytes_max {
        return Some(format!(
            "a value is {longest} bytes long (limit {}). Raise the limit with `cinnabar account quota set \
             --value-bytes`",
            quota.value_bytes_max
        ));
    }

    let storage = quota.storage?;
    for (what, new_bytes, bytes, max, option) in [
        ("account", account_bytes, storage.bytes, storage.bytes_max, "--bytes"),
        ("cluster", cluster_bytes, storage.cluster_bytes, storage.cluster_bytes_max, "--cluster-bytes"),
    ] {
        if new_bytes > max.saturating_sub(bytes) {
            return Some(format!(
                "the file adds {}, and the {what} already uses {}. Delete secrets, or raise the limit with `cinnabar \
                 account quota set {option}`",
                format_size(new_bytes),
                describe_use(bytes, max)
            ));
        }
    }
    None
}

pub fn name_user_state(user: &v1::RotatedUser) -> String {
    match user.state() {
        v1::UserState::Old if user.locked => "locked".to_owned(),
        v1::UserState::Old if user.unused => "unused".to_owned(),
        v1::UserState::Unmanaged if user.kept => "kept".to_owned(),
        state => state.as_str_name().trim_start_matches("USER_STATE_").to_lowercase(),
    }
}

/// Formats microseconds in a unit that leaves about three significant digits.
pub fn human_us(us: f64) -> String {
    match us {
        us if us < 1.0 => format!("{:.0} ns", us * 1000.0),
        us if us < 1000.0 => format!("{us:.1} us"),
        us if us < 1_000_000.0 => format!("{:.2} ms", us / 1000.0),
        us => format!("{:.2} s", us / 1_000_000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn microseconds_are_formatted_in_a_readable_unit() {
        assert_eq!([0.5, 12.34, 1234.5, 2_500_000.0].map(human_us), ["500 ns", "12.3 us", "1.23 ms", "2.50 s"]);
    }
}
