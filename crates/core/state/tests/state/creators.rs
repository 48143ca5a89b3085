//! The review of a person reads only the consumers that concern them.

use state::{
    AccessItem, CommandBody, FEATURE_LEVEL_MAX,
    review::{CreatorIndex, Person},
    trace_reads,
};
use types::{ConsumerKind, ConsumerRef};

use crate::fixture::{Fixture, account, hash, token};

fn consumer(number: u32) -> ConsumerRef {
    ConsumerRef { account: account("acme"), kind: ConsumerKind::Worker, name: format!("app-{number}").parse().unwrap() }
}

#[test]
fn index_follows_new_and_deleted_consumers_and_spares_other_people_their_reads() {
    let mut fixture = Fixture::bootstrapped_at(FEATURE_LEVEL_MAX.get());
    fixture
        .root(CommandBody::CreateAccount { account: account("acme"), name: "acme".parse().unwrap() })
        .result
        .unwrap();
    let mut index = CreatorIndex::default();
    let mut counts = Vec::new();

    for numbers in [0..5, 5..50] {
        for number in numbers.clone() {
            fixture.root(CommandBody::CreateConsumer { consumer: consumer(number) }).result.unwrap();
            let name = number.to_string();
            let create = CommandBody::CreateConsumerToken {
                consumer: consumer(number),
                token: token(&name),
                hash: hash(&name),
                expires: None,
            };
            fixture.root(create).result.unwrap();
        }
        fixture.root(CommandBody::DeleteConsumer { consumer: consumer(numbers.start) }).result.unwrap();

        let state = &fixture.state;
        let now = state.last_time();
        let (root, found) = index.find_person(state, now, "root").unwrap();
        let list_related = |person: &Person, entries: Vec<state::review::AccessEntry>| -> Vec<AccessItem> {
            entries.into_iter().filter(|entry| person.relation_to(entry).is_some()).map(|entry| entry.item).collect()
        };
        let found = list_related(&root, found);
        let all = state.list_access(now).unwrap();
        let last = numbers.end - 1;
        assert!(found.contains(&AccessItem::ConsumerToken(consumer(last), token(&last.to_string()))));
        assert_eq!(found, list_related(&Person::find(state, &all, "root").unwrap(), all));

        counts.push(trace_reads(|| index.find_person(state, now, "ana").unwrap()).1.len());
    }
    assert_eq!(counts[0], counts[1]);
}
