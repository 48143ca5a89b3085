//! Fills in the templates of a group's secrets, and finds the addresses in them, so that a recipe can test and watch
//! them.

use std::collections::{BTreeMap, BTreeSet};

use cli_core::connection_string::{ConnectionString, Server};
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

/// Lists the servers that the templates name, as `HOST:PORT` with a port that may be empty.
pub(crate) fn list_servers(templates: &BTreeMap<String, String>) -> BTreeSet<String> {
    let mut with_login: Vec<String> = templates.values().cloned().collect();

    // A group may have a secret for each part, such as `DB_HOST` or `DB_URL` beside `DB_PASSWORD`.
    for name in templates.iter().filter(|(_, template)| template.trim() == "{password}").map(|(name, _)| name) {
        let Some(prefix) = name.strip_suffix("PASSWORD") else { continue };
        let find_part = |ending| templates.get(&format!("{prefix}{ending}")).map_or("", |template| template.trim());
        with_login.push(format!("host={} port={} password={{password}}", find_part("HOST"), find_part("PORT")));
        with_login.push(format!("{};password={{password}}", find_part("URL")));
    }

    let parsed = with_login.iter().filter_map(|template| ConnectionString::parse_template(template));
    parsed.flat_map(|parsed| parsed.list_servers()).map(|Server { host, port }| format!("{host}:{port}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_come_from_all_templates() {
        let templates = [
            ("DB_HOST", "third"),
            ("DB_PASSWORD", "{password}"),
            ("DB_PORT", "3"),
            ("DB_URL", "jdbc:postgresql://z-fourth/shop"),
            ("SMTP_HOST", "mail"),
            ("READ_URL", "postgres://{user}:{password}@first,second:2/shop"),
            ("URL", "postgres://{user}:{password}@first/shop"),
        ];
        let templates = templates.map(|(name, template)| (name.to_owned(), template.to_owned())).into();
        assert_eq!(Vec::from_iter(list_servers(&templates)), ["first:", "second:2", "third:3", "z-fourth:"]);
    }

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
