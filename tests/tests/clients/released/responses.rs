//! The responses of commands at the release, and a check that they are still the same.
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

/// A command with its response.
pub(super) struct RecordedResponse {
    command: String,
    /// Only the hash of the response is noted, because values may be long.
    hashed: bool,
    noted: String,
}

/// Reads `answers.txt`, where each line with a command is followed by a line with its response.
pub(super) fn parse_responses(text: &str) -> Vec<RecordedResponse> {
    let lines: Vec<&str> = text.lines().collect();
    let parse = |pair: &[&str]| {
        let [typed, noted] = pair else { panic!("answers.txt ends with a command that has no answer") };
        let command = typed.strip_prefix("$ cinnabar ").unwrap_or_else(|| panic!("no command of cinnabar: {typed}"));
        let hashed = command.strip_suffix(" | sha256sum");
        RecordedResponse {
            command: hashed.unwrap_or(command).to_owned(),
            hashed: hashed.is_some(),
            noted: (*noted).to_owned(),
        }
    };
    lines.chunks(2).map(parse).collect()
}

impl RecordedResponse {
    /// Returns true if an edge gave the response.
    pub(super) fn is_lookup(&self) -> bool {
        self.command.starts_with("get ")
    }

    /// Runs the command again.
    ///
    /// # Errors
    /// The first difference, if something that was noted is missing or changed.
    pub(super) async fn check(&self, cli: &Cli) -> Result<(), String> {
        let Self { command, hashed, noted } = self;
        let run = cli.quiet(&command.split(' ').collect::<Vec<_>>()).await;
        let difference = if run.code != 0 {
            Some(run.stderr)
        } else if *hashed {
            let hash = Bytes::copy_from_slice(&Sha256::digest(&run.stdout));
            (*noted != format!("{hash:x}  -"))
                .then(|| format!("the value is another: its hash was {noted}, and is {hash:x}"))
        } else {
            find_difference(&run.json(), &serde_json::from_str(noted).unwrap(), "")
        };
        difference.map_or(Ok(()), |difference| Err(format!("\n$ cinnabar {command}\n  {difference}")))
    }
}

/// Finds the first noted value that is missing or different in `now`, and names its place as `jq` does. New fields may
/// stand beside those that were noted.
fn find_difference(now: &Value, noted: &Value, place: &str) -> Option<String> {
    match (now, noted) {
        (Value::Object(now), Value::Object(noted)) => noted.iter().find_map(|(name, noted)| match now.get(name) {
            Some(now) => find_difference(now, noted, &format!("{place}.{name}")),
            None => Some(format!("{place}.{name} is gone, and was {noted}")),
        }),
        (Value::Array(now), Value::Array(noted)) if now.len() == noted.len() => {
            let mut pairs = now.iter().zip(noted).enumerate();
            pairs.find_map(|(index, (now, noted))| find_difference(now, noted, &format!("{place}.[{index}]")))
        }
        _ => (now != noted).then(|| format!("{place} is {now}, and was {noted}")),
    }
}
