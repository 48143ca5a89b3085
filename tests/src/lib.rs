//! The shared harness for end-to-end tests. The tests themselves are in `tests/tests`, one file per guarantee or topic.

pub mod canary;
pub mod clients;
pub mod fuzz;
pub mod linear;
pub mod process;
pub mod support;

// Only an example uses it, but a dependency for development cannot be optional.
#[cfg(feature = "libfuzzer")]
use libfuzzer_sys as _;

/// Reads a heavy test's size parameter from the environment. `scripts/drill` lists the variables.
///
/// # Panics
/// If the variable is not a number.
pub fn drill_parameter<N: std::str::FromStr>(variable: &str, default: N) -> N {
    let Ok(text) = std::env::var(variable) else { return default };
    let Ok(number) = text.parse() else { panic!("{variable} is not a number: {text}") };
    number
}
