//! Builds a context from environment variables, so that a job needs no context file. The client libraries read the same
//! variables.

use std::{path::Path, time::Duration};

use runtime::{text_variable, variable};

use crate::{Context, Failure, value::read_text};

const CONTROL_VARIABLE: &str = "CINNABAR_CONTROL";
const CA_FILE_VARIABLE: &str = "CINNABAR_CA_FILE";
const TOKEN_VARIABLE: &str = "CINNABAR_TOKEN";
const TOKEN_FILE_VARIABLE: &str = "CINNABAR_TOKEN_FILE";
/// What a library leaves in place of a token, so that a child fails instead of acting with another.
const WITHHELD: &str = "withheld";
/// Stands for this context in messages.
pub(crate) const NAME: &str = "(variables)";

/// Only a token selects this context. CI recipes set the other variables for `context add`.
pub(crate) fn is_set() -> bool {
    variable(TOKEN_VARIABLE).is_some() || variable(TOKEN_FILE_VARIABLE).is_some()
}

fn list_addresses() -> Vec<String> {
    let list = text_variable(CONTROL_VARIABLE).unwrap_or_default().replace(',', " ");
    list.split_whitespace().map(str::to_owned).collect()
}

pub(crate) fn read(timeout: Duration) -> Result<Context, Failure> {
    let source = if variable(TOKEN_FILE_VARIABLE).is_some() { TOKEN_FILE_VARIABLE } else { TOKEN_VARIABLE };
    let missing = |name: &str| {
        Failure::usage(format!(
            "{source} is set, so set {name} too. To act with a context's token instead, unset {source}"
        ))
    };
    let mut addresses = list_addresses().into_iter();
    let control = addresses.next().ok_or_else(|| missing(CONTROL_VARIABLE))?;
    let ca_file = variable(CA_FILE_VARIABLE).ok_or_else(|| missing(CA_FILE_VARIABLE))?;

    let token = match variable(TOKEN_FILE_VARIABLE) {
        // It may hold the token itself by mistake, and a pipe can be read only once.
        Some(path) if !Path::new(&path).is_file() => {
            return Err(Failure::usage(format!("{TOKEN_FILE_VARIABLE} must name a regular file")));
        }
        Some(path) => read_text(&format!("token ({TOKEN_FILE_VARIABLE})"), path.as_ref(), timeout)?.to_string(),
        None => text_variable(TOKEN_VARIABLE).unwrap_or_default(),
    };
    match token.trim() {
        "" => return Err(Failure::usage(format!("{source} gives an empty token"))),
        WITHHELD => {
            let message = format!("a parent process has withheld {TOKEN_VARIABLE}: set {TOKEN_FILE_VARIABLE} instead");
            return Err(Failure::usage(message));
        }
        _ => {}
    }
    let ca = read_text(&format!("CA certificate ({CA_FILE_VARIABLE})"), ca_file.as_ref(), timeout)?.to_string();
    Ok(Context { control, ca, token: token.trim().to_owned(), members: addresses.collect(), ..Context::default() })
}

/// Keeps a command from going to the current context's cluster, although the variables name another.
pub(crate) fn check_same_cluster(name: &str, current: &Context) -> Result<(), Failure> {
    let named = list_addresses();
    if named.is_empty() || current.addresses().iter().any(|address| named.contains(address)) {
        return Ok(());
    }
    Err(Failure::usage(format!(
        "{CONTROL_VARIABLE} names other nodes than the context {name}: set {TOKEN_VARIABLE} to use them, or add `-c {name}`"
    )))
}

/// Keeps a command from acting with the token of an inherited context, although the variables give another.
pub(crate) fn check_one_token(name: &str) -> Result<(), Failure> {
    if is_set() && text_variable("CINNABAR_CONTEXT").is_some_and(|inherited| inherited == name) {
        let message =
            format!("CINNABAR_CONTEXT is set beside {TOKEN_VARIABLE} or {TOKEN_FILE_VARIABLE}: unset one of them");
        return Err(Failure::usage(message));
    }
    Ok(())
}
