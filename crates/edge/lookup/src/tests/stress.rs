use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use futures::FutureExt;
use proptest::prelude::*;

use crate::{LookupError, fixture::*};

/// Each published state gives two secrets an identical value. If a batch lookup returns two different values, it has
/// mixed two states.
#[test]
fn batch_lookup_is_consistent_during_concurrent_updates() {
    let mut fixture = Fixture::new();
    let pair = [fixture.first(), fixture.secret("SECOND", "workers", "first")];
    fixture.bind("worker/web", "TWO", fixture.to_secret(pair[1]));
    fixture.publish();

    let states: Vec<_> = (0..200)
        .map(|number| {
            for id in pair {
                // `apply` keeps only 64 versions. This test keeps all of them, so that each can be opened.
                fixture.set(id, &format!("value {number}"));
            }
            fixture.served()
        })
        .collect();

    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let caller = certified("worker/web");
                let many = [wanted("API_KEY"), wanted("TWO")];
                let mut last = at(0);
                while !done.load(Ordering::Acquire) {
                    let found: Vec<_> = fixture
                        .lookup
                        .fetch_many(&caller, &many, unbounded())
                        .now_or_never()
                        .unwrap()
                        .into_iter()
                        .map(|outcome| outcome.unwrap())
                        .collect();

                    assert_eq!(found[0].position, found[1].position);
                    assert!(found[0].value == found[1].value, "both values are of one state");
                    assert_eq!(found[0].version, found[1].version);
                    assert!(found[0].position >= last, "{} after {last}", found[0].position);
                    last = found[0].position;
                }
            });
        }

        for served in states {
            fixture.serving.publish(served);
            thread::yield_now();
        }
        done.store(true, Ordering::Release);
    });

    assert_eq!(fixture.serving.position(), Some(at(202)));
}

/// The changes that an operator may make to the binding, its consumer, its secret and the secret's scopes.
#[derive(Clone, Copy, Debug)]
enum Step {
    Set,
    Unbind,
    Bind,
    DropScope,
    AddScope,
    DeleteConsumer,
    MakeConsumer,
    Recreate,
}

fn step() -> impl Strategy<Value = Step> {
    use Step::{AddScope, Bind, DeleteConsumer, DropScope, MakeConsumer, Recreate, Set, Unbind};
    prop::sample::select(vec![Set, Set, Unbind, Bind, DropScope, AddScope, DeleteConsumer, MakeConsumer, Recreate])
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]

    /// A lookup succeeds exactly when consumer, binding, secret and scope are all there, whatever happened before. It
    /// then returns the newest value.
    #[test]
    fn access_stays_correct_after_random_changes(
        steps in prop::collection::vec(step(), 1..24)
    ) {
        let mut fixture = Fixture::new();
        let mut id = fixture.first();
        let mut bound_to = Some(fixture.first());
        let mut scope = true;
        let mut consumer_exists = true;
        let mut value = "first".to_owned();

        for (number, step) in steps.into_iter().enumerate() {
            match step {
                Step::Set => {
                    value = format!("value {number}");
                    fixture.set(id, &value);
                }
                Step::Unbind => if bound_to.take().is_some() { fixture.unbind("worker/web", "API_KEY") },
                Step::Bind => {
                    fixture.bind("worker/web", "API_KEY", fixture.to_secret(id));
                    bound_to = Some(id);
                }
                Step::DropScope | Step::AddScope => {
                    scope = matches!(step, Step::AddScope);
                    let name = if scope { "workers" } else { "dex" };
                    let parsed = name.parse::<types::Scope>().unwrap();
                    fixture.edit(id, |record| record.scopes = [parsed].into_iter().collect());
                }
                Step::DeleteConsumer => if std::mem::take(&mut consumer_exists) {
                    fixture.remove(state::TypedKey::Consumer { consumer: consumer("worker/web") });
                },
                Step::MakeConsumer => {
                    fixture.consumer("worker/web");
                    consumer_exists = true;
                }
                Step::Recreate => {
                    fixture.remove(state::TypedKey::Secret { store: STORE, secret: id });
                    value = format!("again {number}");
                    scope = true;
                    id = fixture.secret("SECRET", "workers", &value);
                }
            }
            fixture.publish();

            let expected = match (consumer_exists, bound_to) {
                (false, _) => Err("revoked"),
                (true, None) => Err("not_bound"),
                (true, Some(bound)) if bound != id => Err("absent"),
                (true, Some(_)) if !scope => Err("scope_not_allowed"),
                (true, Some(_)) => Ok(value.clone()),
            };
            let got = fixture.get().map(|(value, _)| value).map_err(|error: LookupError| error.kind().name());
            prop_assert_eq!(got, expected, "after step {}: {:?}", number, step);
        }
    }
}
