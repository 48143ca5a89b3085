//! Stored logs, with the answers and hashes that they must always give.
//!
//! | log | contents |
//! |---|---|
//! | `founded-at-4` | a cluster as the first release founds it, with every kind of command that its log can hold |
//! | `level-1` to `level-4` | clusters of the first release, begun at level 1 (with `CINNABAR_LEVEL_MAX`), that rise to that level |
//! | `level-5` to `level-8` | clusters that begin one level lower and rise to that level, with each command that is new there |
//! | `level-8-workers` | the commands of the script `worker_changes`: workers of level 7 rise to level 8, and change there |
//! | `level-8-issuers`, `level-8-rollouts` | each command about these |
//! | `level-9-node-keys`, `level-9-time` | the same. Level 9 is not released, so `CINNABAR_REGENERATE=1` writes them again |
//!
//! Never regenerate the files of a released level. For a new level, add another log and its results. [`encode`] and [`outcome`] make them
//! from the commands of a cluster that rises to this level.

use std::{fmt::Write as _, path::Path};

use state::{Command, State};
use types::{Hash, LogIndex};

fn encode(log: &[Command]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for command in log {
        let command = command.encode();
        bytes.extend_from_slice(&(command.len() as u32).to_be_bytes());
        bytes.extend_from_slice(&command);
    }
    bytes
}

fn decode(mut bytes: &[u8]) -> Vec<Command> {
    let mut log = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let (command, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
        log.push(Command::decode(command).unwrap());
        bytes = rest;
    }
    log
}

/// Every answer that the log gives, and the hashes at the end.
fn outcome(log: &[Command]) -> String {
    let (mut state, mut text) = (State::empty(), String::new());
    for (command, index) in log.iter().zip(1..) {
        let applied = state.apply(LogIndex::new(index), command).unwrap();
        let result = match &applied.result {
            Ok(reply) => format!("{} at {}", reply.position, reply.time.get()),
            // The wording of a reason may change, so it is left out.
            Err(refusal) if let Some((reason, arguments)) = refusal.reason() => format!("{}: {reason} {arguments:?}", refusal.kind),
            Err(refusal) => format!("{}: {refusal}", refusal.kind),
        };
        writeln!(text, "{index} {} {result}", command.body.kind()).unwrap();
    }
    let records = state.records().fold(Hash::ZERO, |hash, (key, value)| {
        let change = state::Change { key, value: Some(value) };
        let both: Vec<u8> = hash.as_bytes().iter().chain(change.leaf().as_bytes()).copied().collect();
        state::AuditEntry::hash_of(&both)
    });
    writeln!(text, "position {}", state.position()).unwrap();
    writeln!(text, "chain {}", state.chain_hash()).unwrap();
    writeln!(text, "root {}", state.state_root()).unwrap();
    writeln!(text, "audit {}", state.audit_head().unwrap().hash).unwrap();
    writeln!(text, "records {records}").unwrap();
    text
}

#[test]
fn stored_logs_keep_their_answers_and_hashes() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    let unreleased = [("level-9-node-keys", crate::node_keys::make_log()), ("level-9-time", crate::time_reset::make_log())];
    for (name, log) in unreleased.iter().filter(|_| std::env::var_os("CINNABAR_REGENERATE").is_some()) {
        std::fs::write(folder.join(format!("{name}.log")), encode(log)).unwrap();
        std::fs::write(folder.join(format!("{name}.txt")), outcome(log)).unwrap();
    }
    let released = ["founded-at-4", "level-1", "level-2", "level-3", "level-4", "level-5", "level-6", "level-7"];
    for name in released
        .into_iter()
        .chain(["level-8", "level-8-workers", "level-8-issuers", "level-8-rollouts"])
        .chain(unreleased.map(|(name, _)| name))
    {
        let stored = std::fs::read(folder.join(format!("{name}.log"))).unwrap();
        let (commands, answers) = (decode(&stored), folder.join(format!("{name}.txt")));
        let expected = std::fs::read_to_string(answers).unwrap();
        assert_eq!(outcome(&commands), expected, "{name}");
        // Commands are still encoded in the same way.
        assert!(encode(&commands) == stored, "{name}");
    }
}
