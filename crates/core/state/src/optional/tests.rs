use types::{AccountId, KeyDomain, StoreId, UnixMillis};

use super::*;
use crate::{
    Command, CommandBody, Modifier, Origin, Principal, Reason, State,
    record::{DeletedStoreRecord, StoreOptions, StoreRecord},
};

const ACCOUNT: AccountId = AccountId::from_bytes([0xa1; 16]);
const STORE: StoreId = StoreId::from_bytes([0xa2; 16]);

fn make_store(probe: Option<u64>) -> StoreRecord {
    let mut options = StoreOptions::default();
    options.probe.clone_from(&probe);
    let time = UnixMillis::new(5);
    StoreRecord {
        account: ACCOUNT,
        name: "web".parse().unwrap(),
        created: time,
        modified: time,
        deleting: false,
        options,
    }
}

fn create_store(probe: Option<u64>) -> CommandBody {
    let StoreRecord { account, name, options, .. } = make_store(probe);
    CommandBody::CreateStoreInDomain { account, store: STORE, name, domain: KeyDomain::global(), options }
}

fn make_command(principal: Principal, body: CommandBody) -> Command {
    Command {
        level: FeatureLevel::new(1),
        principal,
        stamp: UnixMillis::new(5),
        request: None,
        origin: Origin::default(),
        body,
        modifiers: Vec::new(),
    }
}

/// Bootstraps a cluster with one account, from the first command of a stored log. Returns its operator too.
fn bootstrap(level: u32) -> (State, Principal) {
    let (length, log) = include_bytes!("../../tests/fixtures/founded-at-4.log").split_first_chunk().unwrap();
    let mut first = Command::decode(&log[..u32::from_be_bytes(*length) as usize]).unwrap();
    let CommandBody::InitCluster(init) = &mut first.body else { panic!("the log starts with {first}") };
    init.settings.feature_level = FeatureLevel::new(level);
    let operator = Principal::Operator { token: init.operator_token };

    let mut state = State::empty();
    let account = CommandBody::CreateAccount { account: ACCOUNT, name: "acme".parse().unwrap() };
    for command in [first, make_command(operator, account)] {
        state.apply(state.applied.next().unwrap(), &command).unwrap().result.unwrap();
    }
    (state, operator)
}

#[test]
fn field_follows_the_unchanged_bytes_of_a_record() {
    let plain = make_store(None).encode();
    let extended = make_store(Some(7)).encode();

    assert_eq!(plain, [&[1][..], ACCOUNT.as_bytes(), b"\x03web\x05\x05\x00"].concat());
    assert_eq!(extended, [&plain[..], &[255, 7]].concat());
    assert_eq!(StoreRecord::decode(&plain), Ok(make_store(None)));
    assert_eq!(StoreRecord::decode(&extended), Ok(make_store(Some(7))));
}

#[test]
fn unknown_repeated_or_truncated_field_is_rejected() {
    for tail in [&[254, 7][..], &[0], &[255], &[255, 7, 255, 7], &[255, 7, 254, 7]] {
        assert!(StoreRecord::decode(&[&make_store(None).encode(), tail].concat()).is_err(), "{tail:?}");
        let command = make_command(Principal::System, create_store(None)).encode();
        assert!(Command::decode(&[&command, tail].concat()).is_err(), "{tail:?}");
    }
}

#[test]
fn deleted_store_keeps_its_fields() {
    let deleted = DeletedStoreRecord { store: make_store(Some(7)), deleted: UnixMillis::new(9) };
    assert_eq!(DeletedStoreRecord::decode(&deleted.encode()), Ok(deleted));
}

#[test]
fn field_follows_the_unchanged_bytes_of_a_command() {
    for modifiers in [vec![], vec![Modifier::Replace]] {
        let plain = Command { modifiers, ..make_command(Principal::System, create_store(None)) };
        let extended = Command { body: create_store(Some(7)), ..plain.clone() };

        assert_eq!(extended.encode(), [&plain.encode()[..], &[255, 7]].concat());
        assert_eq!(Command::decode(&extended.encode()), Ok(extended));
    }
}

#[test]
fn field_is_neither_proposed_nor_stored_below_its_level() {
    let needed = FeatureLevel::new(11);
    assert_eq!(create_store(None).level(), FeatureLevel::new(8));
    assert_eq!(create_store(Some(7)).level(), needed);

    // A dry run skips the command's own level, so it is the record that is rejected here.
    let (state, operator) = bootstrap(10);
    let rejection =
        Reason::CommandNeedsLevel { command: "create-store-in-domain", needed, level: FeatureLevel::new(10) };
    assert_eq!(state.dry_run_body(operator, &create_store(Some(7)), state.time).unwrap(), Err(rejection.into()));
    assert_eq!(state.dry_run_body(operator, &create_store(None), state.time).unwrap(), Ok(()));
}

#[test]
fn field_is_stored_and_audited_at_its_level() {
    let (mut state, operator) = bootstrap(11);
    let command = make_command(operator, create_store(Some(7)));
    let entry = state.apply(state.applied.next().unwrap(), &command).unwrap().audit.unwrap();

    assert_eq!(state.store(STORE).unwrap().unwrap().options.probe, Some(7));
    assert!(entry.changes().iter().any(|change| change.is_of_store() && change.field == "probe"));
}
