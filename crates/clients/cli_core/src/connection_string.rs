//! Splits a connection string into named parts. The rotator finds the servers of its templates with it, and
//! `secret rotate` what a template has changed besides the login.
//!
//! | form | example |
//! |---|---|
//! | URL, also for JDBC | `postgres://user:password@one:5432,two/shop?sslmode=require` |
//! | Go DSN | `user:password@tcp(db:3306)/shop?parseTime=true` |
//! | keywords | `host=db dbname=shop`, `Host=db;Database=shop`, `cache:6379,password=…` |
//! | JSON object | `{"host": "db", "port": 5432}` |

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

const HOST_KEYS: [&str; 6] = ["host", "hostaddr", "hostname", "server", "address", "data source"];
const DATABASE_KEYS: [&str; 4] = ["database", "dbname", "db", "initial catalog"];
/// The last words of the keys that make up a login, as in `User Id` and `DB_PASSWORD`.
const LOGIN_ENDINGS: [&str; 10] =
    ["user", "username", "user name", "user id", "userid", "uid", "password", "passwd", "pass", "pwd"];
/// Leaving out one of these ports changes nothing.
const DEFAULT_PORTS: [&str; 3] = ["5432", "3306", "6379"];

/// An address in a connection string.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Server {
    /// An IPv6 address has no brackets.
    pub host: String,
    /// Empty for the default port.
    pub port: String,
}

/// Everything but the login.
#[derive(Default)]
pub struct ConnectionString {
    /// A server without a port has that of `ports` at the same index, or else the only one.
    servers: Vec<Server>,
    ports: Vec<String>,
    /// By a description such as `the option sslmode`.
    parts: BTreeMap<String, String>,
    /// If there are any, a login counts only if it contains one of them.
    placeholders: &'static [&'static str],
    has_login: bool,
}

impl ConnectionString {
    /// Returns `None` if the text has none of the known forms, or no login.
    fn parse(text: &str) -> Option<Self> {
        Self::parse_with(text, &[])
    }

    /// Reads only the addresses at which the template's own `{user}` or `{password}` logs in. The rotator sends its
    /// password to each, so the address of another service with a login of its own must not be among them.
    pub fn parse_template(template: &str) -> Option<Self> {
        Self::parse_with(template, &["{user}", "{password}"])
    }

    fn parse_with(text: &str, placeholders: &'static [&'static str]) -> Option<Self> {
        let text = text.trim();
        let mut parsed = Self { placeholders, ..Self::default() };
        let is_scheme =
            |scheme: &str| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-_.:".contains(&byte));

        if let Ok(Value::Object(members)) = serde_json::from_str(text) {
            parsed.add_object("", &members);
            parsed.set_form("JSON");
        } else if let Some((scheme, rest)) = text.split_once("://").filter(|(scheme, _)| is_scheme(scheme)) {
            parsed.add_url(rest);
            parsed.set_form(scheme);
        } else if let Some((login, rest)) = text.rsplit_once("@tcp(") {
            parsed.add_url(&format!("{}@{}", login.replace(['?', ';', '/'], ""), rest.replacen(')', "", 1)));
            parsed.set_form("DSN");
        } else {
            parsed.add_keywords(text);
        }
        parsed.has_login.then_some(parsed)
    }

    /// Lists the network addresses, without Unix sockets.
    pub fn list_servers(&self) -> Vec<Server> {
        let is_plain = |text: &str| text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte));
        let mut servers = self.list_all_servers();
        servers.retain(|Server { host, port }| {
            !host.is_empty()
                && !host.starts_with('-')
                && is_plain(host)
                && port.bytes().all(|byte| byte.is_ascii_digit())
        });
        servers
    }

    fn list_all_servers(&self) -> Vec<Server> {
        let mut servers = self.servers.clone();
        for (index, server) in servers.iter_mut().enumerate().filter(|(_, server)| server.port.is_empty()) {
            server.port = self.ports.get(index).or(self.ports.first()).cloned().unwrap_or_default();
        }
        servers
    }

    fn is_wanted_login(&self, login: &str) -> bool {
        self.placeholders.is_empty() || self.placeholders.iter().any(|placeholder| login.contains(placeholder))
    }

    fn set_form(&mut self, form: &str) {
        self.parts.insert("the scheme or format".to_owned(), form.to_owned());
    }

    /// `rest` follows `://`.
    fn add_url(&mut self, rest: &str) {
        // An unescaped password may contain `?`, and an option may contain `@`.
        let start = rest.split(['?', ';']).next().unwrap_or_default();
        let has_port = |(_, port): (&str, &str)| port.starts_with(|first: char| first.is_ascii_digit());
        let is_address = start.contains('/') || start.rsplit_once(':').is_none_or(has_port);
        let login_end = start.rfind('@').or(if is_address { None } else { rest.rfind('@') });
        self.has_login |= login_end.is_some_and(|end| self.is_wanted_login(&rest[..end]));

        let rest = &rest[login_end.map_or(0, |end| end + 1)..];
        let (target, options) = rest.split_once(['?', ';']).unwrap_or((rest, ""));
        let (hosts, database) = target.split_once('/').unwrap_or((target, ""));
        self.add_hosts(hosts);
        self.add_part("database", database);

        for option in options.split(['&', ';']).filter(|option| !option.is_empty()) {
            let (key, value) = option.split_once('=').unwrap_or((option, "set"));
            self.add_part(key, value);
        }
    }

    fn add_keywords(&mut self, text: &str) {
        let (form, items) = if text.contains(';') {
            ("semicolons", text.split(';').collect())
        } else if text.contains(",password=") {
            ("commas", text.split(',').collect())
        } else {
            ("keywords", split_outside_quotes(text))
        };
        self.set_form(form);

        for item in items.into_iter().map(str::trim).filter(|item| !item.is_empty()) {
            match item.split_once('=') {
                Some((key, value)) => self.add_part(key.trim(), value.trim().trim_matches(['\'', '"'])),
                None if form == "commas" => self.add_hosts(item),
                // This may be the rest of a password that contains a separator.
                None => {}
            }
        }
    }

    /// An object's address counts only beside a login, because a configuration may name other services too.
    fn add_object(&mut self, path: &str, members: &Map<String, Value>) {
        let has_login = members
            .iter()
            .any(|(key, value)| is_login_key(key) && self.is_wanted_login(value.as_str().unwrap_or_default()));
        let placeholders = self.placeholders;
        for (key, value) in members {
            let full_key = format!("{path}{key}");
            if let Value::Object(inner) = value {
                self.add_object(&format!("{full_key}."), inner);
            } else if !is_login_key(key)
                && let Some(inner) = value.as_str().and_then(|text| Self::parse_with(text, placeholders))
            {
                self.has_login = true;
                self.servers.extend(inner.list_all_servers());
                self.parts.extend(inner.parts.into_iter().map(|(name, part)| (format!("{name} of {full_key}"), part)));
            } else {
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                let is_address = key == "port" || HOST_KEYS.contains(&key.to_ascii_lowercase().as_str());
                match (is_address, has_login) {
                    (true, true) => self.add_part(key, &text),
                    (true, false) => _ = self.parts.insert(describe_option(&full_key), text),
                    (false, _) => self.add_part(&full_key, &text),
                }
            }
        }
    }

    fn add_part(&mut self, key: &str, value: &str) {
        let lower = key.to_ascii_lowercase();
        if is_login_key(key) {
            self.has_login |= self.is_wanted_login(value);
        } else if HOST_KEYS.contains(&lower.as_str()) {
            self.add_hosts(value);
        } else if lower == "port" {
            self.ports = value.split(',').map(str::to_owned).collect();
        } else if !value.is_empty() {
            let is_database = DATABASE_KEYS.contains(&lower.as_str());
            let name = if is_database { "the database".to_owned() } else { describe_option(key) };
            self.parts.entry(name).or_default().push_str(value);
        }
    }

    fn add_hosts(&mut self, hosts: &str) {
        for address in hosts.split(',').map(str::trim).filter(|address| !address.is_empty()) {
            let (host, port) = match address.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
                Some((host, rest)) => (host, rest.trim_start_matches(':')),
                None => address.split_once(':').filter(|(_, port)| !port.contains(':')).unwrap_or((address, "")),
            };
            self.servers.push(Server { host: host.to_owned(), port: port.to_owned() });
        }
    }

    /// Describes the parts, with the servers among them.
    fn into_parts(self) -> BTreeMap<String, String> {
        let servers = self.list_all_servers();
        let hosts = servers.iter().map(|server| server.host.to_ascii_lowercase());
        let ports = servers.iter().map(|server| server.port.as_str()).filter(|port| !DEFAULT_PORTS.contains(port));

        let mut parts = self.parts;
        parts.insert("the host".to_owned(), hosts.collect::<Vec<_>>().join(","));
        parts.insert("the port".to_owned(), ports.collect());
        parts
    }
}

/// Names the parts in which `new` differs from `old`, apart from the login. It never quotes a value. `user` is the name
/// in the new login.
pub fn list_differences(old: &str, new: &str, user: &str) -> Vec<String> {
    let (old_parts, new_parts) = match (ConnectionString::parse(old), ConnectionString::parse(new)) {
        (Some(old), Some(new)) => (old.into_parts(), new.into_parts()),
        (None, None) if has_same_frame(old.trim(), new.trim(), user) => return Vec::new(),
        (None, None) => return vec!["the text around the login".to_owned()],
        _ => return vec!["the scheme or format".to_owned()],
    };

    let names: BTreeSet<_> = old_parts.keys().chain(new_parts.keys()).collect();
    names.into_iter().filter(|name| old_parts.get(*name) != new_parts.get(*name)).cloned().collect()
}

/// Whether `old` has all the text that surrounds the user and the password in `new`, for a value of an unknown form.
fn has_same_frame(old: &str, new: &str, user: &str) -> bool {
    // The rotator's passwords are long runs of hexadecimal digits. A provider's key cannot be told from its frame.
    const DIGITS_MIN: usize = 40;
    let password = new.split(|char: char| !char.is_ascii_hexdigit()).find(|run| run.len() >= DIGITS_MIN);
    let Some(password) = password else { return true };

    let frame = new.replace(user, "\0").replace(&format!("{password}-Aa1"), "\0").replace(password, "\0");
    let mut pieces = frame.split('\0');
    let middle = old.strip_prefix(pieces.next().unwrap_or_default());
    let middle = middle.and_then(|rest| rest.strip_suffix(pieces.next_back().unwrap_or_default()));
    middle.and_then(|middle| pieces.try_fold(middle, |rest, piece| Some(rest.split_once(piece)?.1))).is_some()
}

fn is_login_key(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    LOGIN_ENDINGS.contains(&key.rsplit(['_', '.']).next().unwrap_or_default())
}

/// A key that does not look like a name may be a piece of a password.
fn describe_option(key: &str) -> String {
    const NAME_BYTES_MAX: usize = 40;
    let is_name =
        key.len() <= NAME_BYTES_MAX && key.chars().all(|char| char.is_ascii_alphabetic() || "_-. ".contains(char));
    if is_name { format!("the option {key}") } else { "another option".to_owned() }
}

fn split_outside_quotes(text: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let is_separator = |char: char| {
        is_quoted ^= char == '\'';
        char.is_whitespace() && !is_quoted
    };
    text.split(is_separator).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const USER: &str = "shop_5f0c1e77a2b4";

    fn fill(template: &str) -> String {
        template.replace("{user}", USER).replace("{password}", &format!("{}-Aa1", "5f".repeat(20)))
    }

    #[test]
    fn servers_are_found_in_each_form() {
        for (template, expected) in [
            ("postgres://{user}:{password}@one:5433,two/shop?sslmode=require", "one:5433 two:"),
            ("postgresql+psycopg://{user}:{password}@[::1]:5433/shop", "::1:5433"),
            ("postgres://{user}:{password}@/shop?host=db&port=6432", "db:6432"),
            ("postgres://{user}:{password}@%2Frun%2Fpostgresql/shop", ""),
            ("jdbc:mysql://db/shop?user={user}&password={password}", "db:"),
            ("{user}:{password}@tcp(db:3307)/shop?parseTime=true", "db:3307"),
            ("host=one,two port=1,2 options='-c a=b' user={user} password={password}", "one:1 two:2"),
            ("host=/run/postgresql user={user} password={password}", ""),
            ("Host=db;Port=5433;Database=shop;User Id={user};Password={password}", "db:5433"),
            ("cache:6380,user={user},password={password},ssl=true", "cache:6380"),
            (r#"{"db": {"host": "db", "port": 5433, "password": "{password}"}, "smtp": {"host": "mail"}}"#, "db:5433"),
            (r#"{"url": "redis://{user}:{password}@cache", "docs": "https://example.com"}"#, "cache:"),
            (r#"{"db": "redis://{user}:{password}@cache", "sentry": "https://key@sentry/1"}"#, "cache:"),
            (r#"{"db": {"host": "db", "user": "{user}"}, "smtp": {"host": "mail", "password": "fixed"}}"#, "db:"),
            ("amqp://guest:guest@queue", ""),
            ("https://example.com/no-login", ""),
            ("{password}", ""),
        ] {
            let servers =
                ConnectionString::parse_template(template).map(|parsed| parsed.list_servers()).unwrap_or_default();
            let servers: Vec<_> = servers.iter().map(|Server { host, port }| format!("{host}:{port}")).collect();
            assert_eq!(servers.join(" "), expected, "{template}");
        }
    }

    #[test]
    fn differences_name_every_part_but_the_login() {
        let url = "postgres://{user}:{password}@db:5432/shop";
        for (old, template, expected) in [
            ("postgres://shop:p%40ss@DB/shop\n", url, ""),
            ("postgres://shop:se?cret=x@db/shop", url, ""),
            ("postgres://shop:old@db/shop?options=-csearch_path%3Dapp", url, "the option options"),
            ("postgresql://shop:old@replica:5433/app", url, "the database, the host, the port, the scheme or format"),
            (
                "Host=db;Database=shop;Username=shop;Password=old",
                "Host=db;Database=wrong;Username={user};Password={password}",
                "the database",
            ),
            (
                r#"{"user": "shop", "password": "old", "pool": 5}"#,
                r#"{"password": "{password}", "user": "{user}"}"#,
                "the option pool",
            ),
            ("old-password", "{password}", ""),
            ("shop", "{user}", ""),
            ("postgres://shop:old@db/shop", "{password}", "the scheme or format"),
            ("db:5432:shop:shop:old", "db:5432:shop:{user}:{password}", ""),
            ("db:5432:shop:shop:old", "db:5432:wrong:{user}:{password}", "the text around the login"),
        ] {
            assert_eq!(list_differences(old, &fill(template), USER).join(", "), expected, "{old}");
        }
    }
}
