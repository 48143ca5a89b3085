//! The writer of one shared store can neither stop an app that gets a name from another, nor replace that value.

use proptest::{collection::vec, prelude::*};
use state::{CommandBody, FEATURE_LEVEL_MAX, NewApp, record::BoundTo};
use types::{ConsumerRef, KekEpoch, ScopeSet, SecretId, variables::Status};

use crate::fixture::{Fixture, account, dek, new_dek, new_secret, scopes, sealed, secret, store};

const SHARED: [&str; 3] = ["a", "b", "c"];

/// The app `shop`, which reads three shared stores. Each may have the secret `DSN`.
struct App {
    fixture: Fixture,
    consumer: ConsumerRef,
    /// The newest `DSN` of each store, which may be deleted.
    secrets: [SecretId; 3],
}

impl App {
    fn start(level: u32) -> Self {
        let account = account("acme");
        let consumer = ConsumerRef::parse(account, "worker/shop").unwrap();
        let mut fixture = Fixture::bootstrapped_at(level);
        fixture.has_distinct_tags = true;
        let new_app = NewApp {
            consumer: consumer.clone(),
            store: store("shop"),
            reuse: false,
            edits: vec![],
            secrets: vec![],
            new_dek: None,
        };
        for body in [
            CommandBody::CreateAccount { account, name: "acme".parse().unwrap() },
            CommandBody::MintDek { account, dek: new_dek(dek("key"), KekEpoch::new(1), None), grace: true },
            CommandBody::CreateApp(Box::new(new_app)),
        ] {
            fixture.root(body).result.unwrap();
        }

        let mut app = Self { fixture, consumer, secrets: [secret("none"); 3] };
        for (index, name) in SHARED.into_iter().enumerate() {
            app.fixture
                .root(CommandBody::CreateStore { account, store: store(name), name: name.parse().unwrap() })
                .result
                .unwrap();
            app.act("bind", index);
        }
        app
    }

    /// Does something to one shared store. It may be rejected.
    fn act(&mut self, action: &str, index: usize) {
        let account = self.consumer.account;
        let consumer = self.consumer.clone();
        let store = store(SHARED[index]);
        let name = SHARED[index].parse().unwrap();

        let body = match action {
            "create" => {
                let mut item = new_secret("DSN", "store", sealed(self.fixture.value_id(), dek("key"), 8));
                item.id = secret(&format!("dsn{}", self.fixture.log.len()));
                let id = item.id;
                if self
                    .fixture
                    .root(CommandBody::CreateSecrets { account, store, items: vec![item], new_dek: None })
                    .result
                    .is_ok()
                {
                    self.secrets[index] = id;
                }
                return;
            }
            "delete" => CommandBody::DeleteSecrets { account, store, secrets: vec![self.secrets[index]], force: true },
            "undelete" => CommandBody::Undelete { account, store, secret: self.secrets[index] },
            "hide" => {
                CommandBody::EditStore { account, store, scopes: scopes("containers").within(ScopeSet::default()) }
            }
            "show" => CommandBody::EditStore { account, store, scopes: ScopeSet::WORKERS },
            "bind" => CommandBody::Bind { consumer, name, store, target: BoundTo::Store(store), replace: false },
            _ => CommandBody::Unbind { consumer, name },
        };
        self.fixture.root(body);
    }

    /// Names the store from which an edge serves `DSN`.
    fn find_source(&self) -> &'static str {
        match self.fixture.follower.variable(&self.consumer, "DSN").unwrap() {
            None => "none",
            Some(variable) if variable.status == Status::Denied => "none",
            Some(variable) if variable.status == Status::Conflict => "conflict",
            Some(variable) => {
                SHARED.into_iter().find(|name| store(name) == variable.source.secret.record.store).unwrap()
            }
        }
    }
}

#[test]
fn original_store_wins_whenever_it_has_the_name() {
    let mut app = App::start(FEATURE_LEVEL_MAX.get());
    for (action, index, source) in [
        ("create", 1, "b"),
        ("create", 0, "b"),
        ("create", 2, "b"),
        ("delete", 1, "a"),
        ("create", 1, "b"),
        ("hide", 1, "none"),
        ("show", 1, "b"),
        ("unbind", 1, "a"),
        ("bind", 1, "a"),
    ] {
        app.act(action, index);
        assert_eq!(app.find_source(), source, "{action} {}", SHARED[index]);
    }
}

#[test]
fn store_without_the_name_does_not_become_the_original() {
    let mut app = App::start(FEATURE_LEVEL_MAX.get());
    for (action, index) in [("create", 0), ("create", 1), ("create", 2), ("delete", 1), ("unbind", 0), ("create", 1)] {
        app.act(action, index);
    }
    assert_eq!(app.find_source(), "c");
}

#[test]
fn original_store_survives_the_apps_deletion() {
    let mut app = App::start(FEATURE_LEVEL_MAX.get());
    app.act("create", 1);
    app.fixture.root(CommandBody::DeleteApp { consumer: app.consumer.clone() }).result.unwrap();
    app.fixture.clock += 1000;
    app.act("create", 0);

    app.fixture.root(CommandBody::UndeleteApp { consumer: app.consumer.clone() }).result.unwrap();
    assert_eq!(app.find_source(), "b");
}

#[test]
fn level_10_remembers_no_original_store() {
    let mut app = App::start(10);
    app.act("create", 0);
    app.act("create", 1);
    assert_eq!(app.find_source(), "conflict");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn other_writers_never_displace_the_first_store(steps in vec((0..5_usize, 0..3_usize), 1..40)) {
        let mut app = App::start(FEATURE_LEVEL_MAX.get());
        app.act("create", 0);
        app.act("create", 1);

        for (action, index) in steps {
            let before = app.find_source();
            app.act(["create", "delete", "undelete", "hide", "show"][action], index);
            let after = app.find_source();

            prop_assert_ne!(after, "conflict");
            let is_displaced = before != "none" && before != after && before != SHARED[index];
            prop_assert!(!is_displaced || index == 0, "{} displaced {}", after, before);
        }
    }
}
