//! Fills in the templates of a group's secrets, and finds the address in one, so that a recipe can test it.

use zeroize::Zeroizing;

pub(crate) fn fill(template: &str, user: &str, password: &str) -> Zeroizing<String> {
    Zeroizing::new(template.replace("{user}", user).replace("{password}", password))
}

/// Whether the value has more than the login, such as an address or options, which must then be tested too.
pub(crate) fn needs_own_test(template: &str) -> bool {
    template.contains("{password}") && template.trim() != "{password}"
}

/// Returns the host, port and database of a plain URL or a JDBC URL.
pub(crate) fn split_url(template: &str) -> Option<[&str; 3]> {
    let target = match template.split_once("://{user}:{password}@") {
        Some((_, target)) => target,
        None => template.strip_prefix("jdbc:")?.split_once("://")?.1,
    };
    let target = target.split('?').next()?;
    let (address, database) = target.split_once('/').unwrap_or((target, ""));
    let (host, port) = address.split_once(':').unwrap_or((address, ""));

    let is_plain = target.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:/".contains(&byte));
    is_plain.then_some([host, port, database])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_found_only_in_plain_urls() {
        for (template, parts) in [
            ("redis://{user}:{password}@cache:6380/1?timeout=5", Some(["cache", "6380", "1"])),
            ("jdbc:mysql://db/shop?user={user}&password={password}", Some(["db", "", "shop"])),
            ("postgres://{user}:{password}@one:5432,two:5432/shop", None),
            ("{user}:{password}@tcp(db:3306)/shop", None),
        ] {
            assert_eq!(split_url(template), parts, "{template}");
        }
    }
}
