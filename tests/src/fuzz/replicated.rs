//! Fuzzes the `state` decoders: commands, change sets, records, keys, audit entries, statements and whole states.

use std::{collections::BTreeSet, sync::OnceLock};

use bytes::Bytes;
use state::{
    AuditEntry, BatchStatement, ChangeSet, CheckpointStatement, Command, GenerationStatement, Key, Keyspace, Signed,
    SignedGeneration, State, Statement, statement::BackupStatement,
};
use types::{ChainId, ClusterId, Generation, Hash, LogIndex, NodeId, Position, Revision, SealedValue, UnixMillis};

use super::{Outcome, Target, round_trip};

pub(super) const TARGETS: &[Target] = &[
    Target::new("command", || history().commands.clone(), command),
    Target::new("change_set", || history().change_sets.clone(), change_set),
    Target::new("record", records, record),
    Target::new("key", keys, key),
    Target::new("audit_entry", || history().audit.clone(), audit_entry),
    Target::new("statement", statements, statement),
    Target::new("state", states, state).with_limits(24 << 10, 4 << 20),
    Target::new("sealed_value", || vec![sealed()], sealed_value),
];

/// The output of replaying the golden logs, used as seeds.
pub(super) struct History {
    pub(super) commands: Vec<Vec<u8>>,
    pub(super) change_sets: Vec<Vec<u8>>,
    audit: Vec<Vec<u8>>,
    /// Every version of every record that existed during the replay.
    records: Vec<(Key, Bytes)>,
    pub(super) states: Vec<State>,
}

/// Replays the golden logs once and keeps the result.
pub(super) fn history() -> &'static History {
    static HISTORY: OnceLock<History> = OnceLock::new();
    HISTORY.get_or_init(|| {
        let mut history = History {
            commands: Vec::new(),
            change_sets: Vec::new(),
            audit: Vec::new(),
            records: Vec::new(),
            states: Vec::new(),
        };

        let mut seen = BTreeSet::new();
        for log in [
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-1.log")[..],
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-2.log")[..],
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-3.log")[..],
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-4.log")[..],
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-8-issuers.log")[..],
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-8-rollouts.log")[..],
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-8-workers.log")[..],
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-10-rotator.log")[..],
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-11-cluster.log")[..],
            &include_bytes!("../../../crates/core/state/tests/fixtures/level-12-cluster.log")[..],
        ] {
            history.replay(log, &mut seen);
        }
        history
    })
}

impl History {
    fn replay(&mut self, mut log: &[u8], seen: &mut BTreeSet<(Key, Bytes)>) {
        let mut state = State::empty();
        let mut index = 0;
        while let Some((length, rest)) = log.split_first_chunk() {
            let (bytes, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
            let command = Command::decode(bytes).expect("the golden log decodes");
            index += 1;
            let applied = state.apply(LogIndex::new(index), &command).expect("the golden log applies");

            self.commands.push(bytes.to_vec());
            self.change_sets.extend(applied.change_set.map(|set| set.encoded().to_vec()));
            self.audit.extend(applied.audit.map(|entry| entry.encode().to_vec()));
            self.records.extend(state.records().filter(|record| seen.insert(record.clone())));
            if index % 12 == 0 {
                self.states.push(state.clone());
            }
            log = rest;
        }
    }
}

fn command(bytes: &[u8]) -> Outcome {
    let outcome = round_trip(bytes, Command::decode, |command| command.encode().to_vec(), "command");
    match (outcome, Command::decode(bytes)) {
        (Outcome::Read(_), Ok(command)) => {
            // Formatting an arbitrary command must not panic either.
            let states = &history().states;
            let results = [states.first(), states.last()].map(|state| apply(&command, state.expect("a state").clone()));
            Outcome::Read(format!("{} {command:?} {results:?}", command.body.kind()))
        }
        (outcome, _) => outcome,
    }
}

/// Applies a command to a state, which must not panic, because the Raft log may hold any command that decodes.
fn apply(command: &Command, mut state: State) -> String {
    match state.apply(LogIndex::new(1000), command) {
        Ok(applied) => match applied.result {
            Ok(_) => "applied".to_owned(),
            Err(rejection) => format!("{}: {rejection}", rejection.kind),
        },
        Err(halt) => halt.to_string(),
    }
}

fn change_set(bytes: &[u8]) -> Outcome {
    let decode = |bytes: &[u8]| ChangeSet::decode(Bytes::copy_from_slice(bytes));
    let outcome = round_trip(
        bytes,
        decode,
        |set| ChangeSet::from_claims(set.header, set.changes.clone(), set.hash).encoded().to_vec(),
        "change set",
    );
    let (Ok(set), Outcome::Read(_)) = (decode(bytes), &outcome) else { return outcome };

    let mut propagated = state::Propagated::empty();
    match propagated.accept(&set) {
        Ok(_) => Outcome::Read(format!("accepted, {} changes", set.changes.len())),
        Err(error) => Outcome::Read(format!("{error}")),
    }
}

/// Picks each keyspace's newest records, and others that it can decode, because the logs do not fill every keyspace.
fn records() -> Vec<Vec<u8>> {
    let mut seeds: Vec<Vec<u8>> = Vec::new();
    for (number, keyspace) in Keyspace::ALL.iter().enumerate() {
        let decodable = history().records.iter().filter(|(_, value)| keyspace.check_record(value).is_ok());
        let own = history().records.iter().rev().filter(|(key, _)| key.keyspace() == Some(*keyspace));
        seeds.extend(own.take(6).chain(decodable.take(4)).map(|(_, value)| [&[number as u8][..], value].concat()));
    }
    seeds
}

/// Decodes the input as a record. The first byte selects the keyspace.
fn record(bytes: &[u8]) -> Outcome {
    let Some((number, bytes)) = bytes.split_first() else { return Outcome::Rejected("empty".into()) };
    let keyspace = Keyspace::ALL[usize::from(*number) % Keyspace::ALL.len()];
    round_trip(bytes, |bytes| keyspace.rewrite_record(bytes), |record| record.to_vec(), &format!("{keyspace:?}"))
}

fn keys() -> Vec<Vec<u8>> {
    history().records.iter().map(|(key, _)| key.as_bytes().to_vec()).collect()
}

fn key(bytes: &[u8]) -> Outcome {
    let outcome =
        round_trip(bytes, |bytes| Key::from_bytes(bytes).decode(), |key| key.encode().as_bytes().to_vec(), "key");
    if let Ok(key) = Key::from_bytes(bytes).decode() {
        assert_eq!(key.encode().as_bytes(), bytes, "a key has one form");
        return Outcome::Read(format!("{:?}", Key::from_bytes(bytes).keyspace()));
    }

    // Errors print keys that do not decode, so printing must work for any bytes.
    let _ = format!("{:?}", Key::from_bytes(bytes));
    outcome
}

fn audit_entry(bytes: &[u8]) -> Outcome {
    let _ = AuditEntry::hash_of(bytes);
    round_trip(bytes, AuditEntry::decode, |entry| entry.encode().to_vec(), "audit entry")
}

pub(super) const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
pub(super) const POSITION: Position = Position::new(Generation::new(1), Revision::new(9));

fn signed<T: Statement>(statement: T) -> Vec<u8> {
    Signed { statement, signer: NodeId::new(1), signer_set: 1, signature: [5; 64] }.encode().to_vec()
}

pub(super) fn batch_statement() -> Vec<u8> {
    signed(BatchStatement {
        cluster: CLUSTER,
        chain: ChainId::new(0),
        position: POSITION,
        chain_hash: Hash::ZERO,
        state_root: Hash::ZERO,
    })
}

pub(super) fn generation() -> Vec<u8> {
    let statement = GenerationStatement {
        cluster: CLUSTER,
        chain: ChainId::new(0),
        begins: POSITION,
        restored: POSITION,
        restored_hash: Hash::ZERO,
        chain_hash: Hash::ZERO,
        state_root: Hash::ZERO,
        signer_set: 1,
        signer_set_hash: Hash::ZERO,
    };
    SignedGeneration { statement, signature: [5; 64] }.encode().to_vec()
}

fn statements() -> Vec<Vec<u8>> {
    let cluster = CLUSTER;
    let chain = ChainId::new(0);
    let position = POSITION;
    let chain_hash = Hash::ZERO;
    let backup = BackupStatement { cluster, chain, position, chain_hash, state_root: Hash::ZERO, header: Hash::ZERO };
    vec![batch_statement(), signed(backup), checkpoint(), generation()]
}

fn checkpoint() -> Vec<u8> {
    let chain_hash = Hash::ZERO;
    let state_root = Hash::ZERO;
    let time = UnixMillis::new(77);
    signed(CheckpointStatement {
        cluster: CLUSTER,
        chain: ChainId::new(0),
        position: POSITION,
        chain_hash,
        state_root,
        time,
    })
}

fn statement(bytes: &[u8]) -> Outcome {
    fn check<T: Statement>(bytes: &[u8]) -> Outcome {
        round_trip(bytes, Signed::<T>::decode, |signed| signed.encode().to_vec(), "statement")
    }

    let all = [
        check::<BatchStatement>(bytes),
        check::<CheckpointStatement>(bytes),
        check::<BackupStatement>(bytes),
        round_trip(bytes, SignedGeneration::decode, |signed| signed.encode().to_vec(), "generation"),
    ];

    let read = all.iter().position(|outcome| matches!(outcome, Outcome::Read(_)));
    match read {
        Some(index) => Outcome::Read(["batch", "checkpoint", "backup", "generation"][index].to_owned()),
        None => Outcome::Rejected(format!("{:?}", all[0])),
    }
}

/// Encodes whole states. Record layout: key length (2 bytes), key, value length (4 bytes), value.
fn states() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for state in &history().states {
        let mut bytes = Vec::new();
        for (key, value) in state.records() {
            bytes.extend_from_slice(&(key.as_bytes().len() as u16).to_be_bytes());
            bytes.extend_from_slice(key.as_bytes());
            bytes.extend_from_slice(&(value.len() as u32).to_be_bytes());
            bytes.extend_from_slice(&value);
        }
        seeds.push(bytes);
    }

    seeds.retain(|seed| seed.len() < 24 << 10);
    seeds
}

fn state(mut bytes: &[u8]) -> Outcome {
    let mut records = Vec::new();
    while let Some((length, rest)) = bytes.split_first_chunk() {
        let Some((key, rest)) = rest.split_at_checked(usize::from(u16::from_be_bytes(*length))) else { break };
        let Some((length, rest)) = rest.split_first_chunk() else { break };
        let Some((value, rest)) = rest.split_at_checked(u32::from_be_bytes(*length) as usize) else { break };
        records.push((Key::from_bytes(key), Bytes::copy_from_slice(value)));
        bytes = rest;
    }

    match State::from_records(records) {
        Ok(state) => {
            let again = State::from_records(state.records()).expect("a state's own records are a state");
            assert_eq!(again.state_root(), state.state_root());
            Outcome::Read(format!("{} records", state.record_count()))
        }
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

fn sealed() -> Vec<u8> {
    [&[1][..], &[9; 12], b"ciphertext", &[3; 16]].concat()
}

fn sealed_value(bytes: &[u8]) -> Outcome {
    let outcome = round_trip(
        bytes,
        |bytes| SealedValue::from_bytes(bytes.to_vec()),
        |value| value.as_bytes().to_vec(),
        "sealed value",
    );

    if let Ok(value) = SealedValue::from_bytes(bytes.to_vec()) {
        assert_eq!(value.plaintext_len() + 29, bytes.len());
        assert_eq!(value.nonce().len() + value.ciphertext_and_tag().len() + 1, bytes.len());
    }
    outcome
}
