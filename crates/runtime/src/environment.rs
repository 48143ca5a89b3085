//! Reads environment variables. CI systems, Compose files and templates often pass a variable that nobody has set, with
//! an empty value. An empty one therefore counts as not set, for every variable that the product reads.

use std::ffi::OsString;

/// Returns the value of an environment variable, or none if it is not set or empty.
pub fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Returns the text of an environment variable, or none if it is not set, empty or not UTF-8.
pub fn text_variable(name: &str) -> Option<String> {
    variable(name)?.into_string().ok()
}
