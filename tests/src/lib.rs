//! Code that the tests of the whole product share. The tests themselves are in `tests/tests`, with one file for each
//! promise or topic.

pub mod canary;
pub mod clients;
pub mod fuzz;
pub mod imports;
pub mod linear;
pub mod process;
pub mod support;

/// Returns a size of a heavy test, which an environment variable can change. `scripts/drill` lists them.
///
/// # Panics
/// If the variable is not a number.
#[expect(clippy::panic, reason = "this is a test: it fails where it stands, and says so")]
pub fn drill_number<N: std::str::FromStr>(variable: &str, otherwise: N) -> N {
    let Ok(text) = std::env::var(variable) else { return otherwise };
    let Ok(number) = text.parse() else { panic!("{variable} is not a number: {text}") };
    number
}
