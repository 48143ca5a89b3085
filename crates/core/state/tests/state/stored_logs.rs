//! Stored logs, with the responses and hashes that replaying them must always produce.
//!
//! | log | contents |
//! |---|---|
//! | `founded-at-4` | a cluster as the first release bootstraps it, with every kind of command that its log can hold |
//! | `level-1` to `level-4` | first-release clusters, raised to that level from level 1 (`CINNABAR_LEVEL_MAX`) |
//! | `level-5` to `level-8` | clusters raised to that level from the one below, with each command that is new there |
//! | `level-8-workers` | the script `worker_changes`: workers created at level 7 and changed at level 8 |
//! | `level-8-issuers`, `level-8-rollouts` | each issuer command and each rollout command |
//! | `level-9-*` | each command and modifier that is new at level 9; `level-9-upgrade` upgrades during a rollout |
//! | `level-10-*` | each command that is new at level 10; `level-10-apps` upgrades from level 9 |
//! | `level-11-cluster` | a real cluster that rises from level 10, with each command that is new at level 11 |
//! | `level-12-cluster` | the same for level 12, with approved proposals and a new recovery key; `ResumeAccess` is appended |
//!
//! Never regenerate the files of a released level. For a new level, add another log: [`encode`] the commands of a
//! cluster that rises to this level. Put a tick in place of each other Raft entry, because jobs are named by their log
//! index. With `CINNABAR_REGENERATE=1`, the test writes the results of a log that has none.

use std::{fmt::Write as _, path::Path};

use state::{Command, CommandKind, State};
use types::{FeatureLevel, Hash, LogIndex};

const LAST_RELEASED: FeatureLevel = FeatureLevel::new(12);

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

/// Replays the log, and formats every response and the final hashes.
fn outcome(log: &[Command]) -> String {
    let mut state = State::empty();
    let mut text = String::new();
    for (command, index) in log.iter().zip(1..) {
        let applied = state.apply(LogIndex::new(index), command).unwrap();
        let result = match &applied.result {
            Ok(reply) => format!("{} at {}", reply.position, reply.time.get()),
            // The wording of a reason may change, so it is left out.
            Err(rejection) if let Some((reason, arguments)) = rejection.reason() => {
                format!("{}: {reason} {arguments:?}", rejection.kind)
            }
            Err(rejection) => format!("{}: {rejection}", rejection.kind),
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
fn replaying_stored_logs_gives_the_recorded_results() {
    let files = std::fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures"))
        .unwrap()
        .map(|entry| entry.unwrap().path());

    let mut missing: Vec<_> = CommandKind::ALL.iter().filter(|kind| kind.level() == LAST_RELEASED).collect();

    for file in files.filter(|file| file.extension().is_some_and(|extension| extension == "log")) {
        let stored = std::fs::read(&file).unwrap();
        let commands = decode(&stored);
        let results = file.with_extension("txt");
        if !results.exists() && std::env::var_os("CINNABAR_REGENERATE").is_some() {
            std::fs::write(&results, outcome(&commands)).unwrap();
        }
        assert_eq!(outcome(&commands), std::fs::read_to_string(results).unwrap(), "{file:?}");
        // Commands are still encoded in the same way.
        assert!(encode(&commands) == stored, "{file:?}");
        missing.retain(|kind| commands.iter().all(|command| command.body.kind() != **kind));
    }

    assert!(
        missing.is_empty(),
        "no stored log has {missing:?}; a new command needs a feature level above {LAST_RELEASED}"
    );
}
