//! The state remembers the stores of a limited number of offboarded people.

use state::{
    CommandBody,
    limits::{OFFBOARDED_MAX, OFFBOARDED_STORES_MAX},
};
use types::PrincipalName;

use crate::fixture::{Fixture, account, store};

fn person(number: usize) -> PrincipalName {
    format!("person-{number}").parse().unwrap()
}

fn note(fixture: &mut Fixture, person: PrincipalName, stores: std::ops::Range<usize>) {
    let stores = stores.map(|number| (account("acme"), store(&format!("s{number}")))).collect();
    fixture.clock += 1000;
    fixture.apply_as_node(CommandBody::NoteOffboarding { person, stores }).result.unwrap();
}

#[test]
fn second_offboarding_adds_stores_up_to_the_limit() {
    let mut fixture = Fixture::bootstrapped_at(12);
    let read = |fixture: &Fixture| {
        let record = fixture.state.offboarded(&person(0)).unwrap().unwrap();
        (record.stores.len(), record.is_incomplete)
    };

    note(&mut fixture, person(0), 0..2);
    note(&mut fixture, "PERSON-0".parse().unwrap(), 1..OFFBOARDED_STORES_MAX);
    assert_eq!(read(&fixture), (OFFBOARDED_STORES_MAX, false));

    note(&mut fixture, person(0), OFFBOARDED_STORES_MAX..OFFBOARDED_STORES_MAX + 1);
    assert_eq!(read(&fixture), (OFFBOARDED_STORES_MAX, true));
}

#[test]
fn oldest_offboarding_makes_room_for_a_new_one() {
    let mut fixture = Fixture::bootstrapped_at(12);
    for number in (0..OFFBOARDED_MAX).chain([0, OFFBOARDED_MAX]) {
        note(&mut fixture, person(number), 0..1);
    }

    let forgotten = (0..=OFFBOARDED_MAX).filter(|number| fixture.state.offboarded(&person(*number)).unwrap().is_none());
    assert_eq!(Vec::from_iter(forgotten), [1]);
}
