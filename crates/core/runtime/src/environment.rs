//! Reads environment variables. An empty variable always counts as unset, because CI systems, Compose files and
//! templates often pass unset variables as empty strings.

use std::ffi::OsString;

/// Returns `None` if the variable is unset or empty.
pub fn variable(name: &str) -> Option<OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

/// Returns `None` if the variable is unset, empty or not UTF-8.
pub fn text_variable(name: &str) -> Option<String> {
    variable(name)?.into_string().ok()
}
