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
