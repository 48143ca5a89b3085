//! Splits traffic between the versions of a worker.

/// Returns the version whose traffic share contains `point`, a number from 0 to 9,999.
pub(crate) fn choose_share<T>(shares: &[(u16, T)], point: u16) -> Option<&T> {
    let mut remaining = point;
    for (basis_points, chosen) in shares {
        if remaining < *basis_points {
            return Some(chosen);
        }
        remaining -= basis_points;
    }
    shares.last().map(|(_, chosen)| chosen)
}

/// Hashes a request's version key to a number from 0 to 9,999, so that the same key always selects the same share.
pub(crate) fn point_of_key(key: &[u8]) -> u16 {
    // FNV-1a is enough: the hash only has to distribute evenly and be the same on every edge.
    let hash = key
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3));
    ((hash >> 32) % 10_000) as u16
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traffic_is_split_in_proportion_to_version_shares() {
        let shares = [(1_000, 'a'), (9_000, 'b')];
        let chosen = (0..10_000).filter(|point| choose_share(&shares, *point) == Some(&'a')).count();
        assert_eq!(chosen, 1_000);

        let keyed = (0..20_000_u32)
            .filter(|user| choose_share(&shares, point_of_key(format!("user-{user}").as_bytes())) == Some(&'a'))
            .count();
        assert!((1_800..2_200).contains(&keyed), "{keyed}");
        assert_eq!(point_of_key(b"user-1"), point_of_key(b"user-1"));
    }
}
