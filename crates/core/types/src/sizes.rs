//! Sizes in bytes, as people read them.

/// What each version adds to an account's use of its byte quota, besides the length of its value. `apply` depends on it,
/// so it may change only with the feature level.
pub const VERSION_OVERHEAD_BYTES: u64 = 256;
/// From this share of a byte limit on, operators are warned.
const WARNING_PERCENT: u64 = 80;

/// The lengths of a new secret's parts, for checking an import before it writes anything.
#[derive(Clone, Copy, Debug)]
pub struct SecretSize {
    /// The length of its name.
    pub name: usize,
    /// The length of its only value.
    pub value: usize,
    /// The length of its comment, or 0.
    pub comment: usize,
}

impl SecretSize {
    /// What the secret adds to its account's use of the byte quota.
    pub const fn count_account_bytes(self) -> u64 {
        self.value as u64 + VERSION_OVERHEAD_BYTES
    }

    /// What the secret's three records add to the cluster's size, rounded up.
    pub const fn estimate_cluster_bytes(self) -> u64 {
        const RECORDS_BYTES: usize = 650;
        (RECORDS_BYTES + 2 * self.name + self.value + self.comment) as u64
    }
}

/// Formats a size with at most one decimal, such as `1.5 MiB`.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [(&str, u32); 4] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
    let Some((unit, shift)) = UNITS.into_iter().find(|(_, shift)| bytes >> shift > 0) else {
        return format!("{bytes} B");
    };

    let tenths = (u128::from(bytes) * 10) >> shift;
    match tenths % 10 {
        0 => format!("{} {unit}", tenths / 10),
        decimal => format!("{}.{decimal} {unit}", tenths / 10),
    }
}

/// Returns how much of a limit is used, rounded down. A limit of 0 is always used up.
pub fn percent_used(bytes: u64, max: u64) -> u64 {
    bytes.saturating_mul(100).checked_div(max).unwrap_or(100)
}

/// Whether operators should be warned about this use of a limit.
pub fn is_nearly_full(bytes: u64, max: u64) -> bool {
    percent_used(bytes, max) >= WARNING_PERCENT
}

/// Describes the use of a limit, such as `52 MiB of 64 MiB (81%)`.
pub fn describe_use(bytes: u64, max: u64) -> String {
    format!("{} of {} ({}%)", format_size(bytes), format_size(max), percent_used(bytes, max))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn use_is_rounded_down() {
        assert_eq!(describe_use(1023, 1536), "1023 B of 1.5 KiB (66%)");
        assert_eq!(describe_use((64 << 20) - 1, 64 << 20), "63.9 MiB of 64 MiB (99%)");
        assert_eq!(describe_use(0, u64::MAX), "0 B of 16777215.9 TiB (0%)");
        assert_eq!(describe_use(0, 0), "0 B of 0 B (100%)");
    }

    #[test]
    fn warning_begins_at_four_fifths() {
        assert_eq!([799, 800].map(|bytes| is_nearly_full(bytes, 1000)), [false, true]);
    }
}
