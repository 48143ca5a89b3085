//! Command output recorded at a release, and a check that it has not changed.
//!
//! ```text
//! $ cinnabar get worker/shop DB --raw | sha256sum
//! 8b5b9db0c13db24256c829aa364aa90c6d2eba318b9232a4ab9313b954d3555f  -
//! $ cinnabar token list --format json
//! [{"name":"ana"},{"name":"ci"},{"name":"first-operator"}]
//! ```

use bytes::Bytes;
use serde_json::Value;
use sha2::{Digest, Sha256};
use tests::process::Cli;

/// The recorded commands that have another name today.
const RENAMED: [(&str, &str); 2] = [("binding list ", "consumer bindings "), ("quota show ", "account quota show ")];

pub(super) struct RecordedResponse {
    command: String,
    /// Whether only the hash of the response was recorded, because values may be long.
    hashed: bool,
    recorded: String,
}

/// Reads `answers.txt`, where each line with a command is followed by a line with its response.
pub(super) fn parse_responses(text: &str) -> Vec<RecordedResponse> {
    let lines: Vec<&str> = text.lines().collect();
    lines.chunks(2).map(parse_response).collect()
}

fn parse_response(pair: &[&str]) -> RecordedResponse {
    let [typed, recorded] = pair else { panic!("answers.txt ends with a command that has no response") };
    let command = typed.strip_prefix("$ cinnabar ").unwrap_or_else(|| panic!("not a cinnabar command: {typed}"));
    let command = match RENAMED.iter().find(|(old, _)| command.starts_with(old)) {
        Some((old, new)) => command.replacen(old, new, 1),
        None => command.to_owned(),
    };
    let hashed = command.strip_suffix(" | sha256sum");
    RecordedResponse {
        command: hashed.unwrap_or(&command).to_owned(),
        hashed: hashed.is_some(),
        recorded: (*recorded).to_owned(),
    }
}

impl RecordedResponse {
    /// Returns true if an edge gave the response.
    pub(super) fn is_lookup(&self) -> bool {
        self.command.starts_with("get ")
    }

    /// Runs the command again.
    ///
    /// # Errors
    /// The first difference, if a recorded value is missing or has changed.
    pub(super) async fn check(&self, cli: &Cli) -> Result<(), String> {
        let Self { command, hashed, recorded } = self;
        let run = cli.try_run(&command.split(' ').collect::<Vec<_>>()).await;

        let difference = if run.code != 0 {
            Some(run.stderr)
        } else if *hashed {
            let hash = Bytes::copy_from_slice(&Sha256::digest(&run.stdout));
            if *recorded == format!("{hash:x}  -") {
                None
            } else {
                Some(format!("the value changed: its hash was {recorded}, and is {hash:x}"))
            }
        } else {
            find_difference(&run.json(), &serde_json::from_str(recorded).unwrap(), "")
        };

        difference.map_or(Ok(()), |difference| Err(format!("\n$ cinnabar {command}\n  {difference}")))
    }
}

/// Finds the first recorded value that is missing or different in `actual`, and reports its `jq` path. New fields are
/// allowed.
fn find_difference(actual: &Value, recorded: &Value, path: &str) -> Option<String> {
    match (actual, recorded) {
        (Value::Object(actual), Value::Object(recorded)) => {
            recorded.iter().find_map(|(name, recorded)| match actual.get(name) {
                Some(actual) => find_difference(actual, recorded, &format!("{path}.{name}")),
                None => Some(format!("{path}.{name} is gone, and was {recorded}")),
            })
        }
        (Value::Array(actual), Value::Array(recorded)) if actual.len() == recorded.len() => {
            let mut pairs = actual.iter().zip(recorded).enumerate();
            pairs
                .find_map(|(index, (actual, recorded))| find_difference(actual, recorded, &format!("{path}.[{index}]")))
        }
        _ if actual == recorded => None,
        _ => Some(format!("{path} is {actual}, and was {recorded}")),
    }
}
