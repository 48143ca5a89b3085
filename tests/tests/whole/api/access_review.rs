//! Builds random accounts, and compares the access review with what the API and an edge really allow each token.

use client::{Client, ClientError, Token};
use proptest::{collection::vec, prelude::*, sample::select, strategy::ValueTree, test_runner::TestRunner};
use tests::process::{Fleet, build_write, consumer_ref, new_value};
use wire::{
    ErrorKind,
    v1::{self, bind_request, list_access_request::Target},
};

const ACCOUNTS: usize = 12;
const STORES: [&str; 3] = ["a", "b", "c"];
const CONSUMERS: [&str; 3] = ["x", "y", "z"];
const ROLES: [&str; 5] = ["super-administrator", "admin", "deployer", "reporter", "rotator"];
/// A store, or the whole account.
const SCOPES: [&str; 4] = ["a", "b", "c", ""];

/// How a consumer has bound a store.
#[derive(Clone, Copy, Debug)]
enum Binding {
    None,
    Secret,
    WholeStore,
}

#[derive(Debug)]
struct User {
    roles: Vec<(&'static str, &'static str)>,
    read_grants: Vec<&'static str>,
    permission: &'static str,
    reach: Vec<&'static str>,
    use_read_grants: bool,
}

#[derive(Debug)]
struct Layout {
    /// One for each pair of consumer and store.
    bindings: Vec<Binding>,
    /// The stores whose scopes are removed after binding.
    closed_stores: Vec<&'static str>,
    users: Vec<User>,
}

fn any_layout() -> impl Strategy<Value = Layout> {
    let roles = vec((select(&ROLES[..]), select(&SCOPES[..])), 0..3);
    let user = (
        roles,
        vec(select(&CONSUMERS[..]), 0..3),
        select(vec!["read", "edit", "edit"]),
        vec(select(&SCOPES[..]), 0..3),
        any::<bool>(),
    )
        .prop_map(|(roles, read_grants, permission, reach, use_read_grants)| User {
            roles,
            read_grants,
            permission,
            reach,
            use_read_grants,
        });
    let binding = select(vec![Binding::None, Binding::None, Binding::Secret, Binding::WholeStore]);
    (vec(binding, 9), vec(select(&STORES[..]), 0..2), vec(user, 6))
        .prop_map(|(bindings, closed_stores, users)| Layout { bindings, closed_stores, users })
}

struct Account {
    name: String,
    root: Client,
    edge: Client,
}

/// Fails on any error that is not a decision about access.
fn allowed<T>(result: Result<T, ClientError>) -> Option<T> {
    result
        .inspect_err(|error| {
            assert!(!error.kind().retryable() && error.kind() != ErrorKind::InvalidArgument, "{error}")
        })
        .ok()
}

impl Account {
    fn store(&self, store: &str) -> v1::StoreRef {
        v1::StoreRef { account: self.name.clone(), store: store.into() }
    }

    fn secret(&self, store: &str) -> v1::SecretRef {
        v1::SecretRef { account: self.name.clone(), store: store.into(), secret: "KEY".into() }
    }

    fn consumer(&self, name: &str) -> Option<v1::ConsumerRef> {
        Some(consumer_ref(&self.name, v1::ConsumerKind::Worker, name))
    }

    /// Binds under the store's name.
    async fn bind(&self, client: &Client, consumer: &str, store: &str, binding: Binding) -> bool {
        let target = match binding {
            Binding::None => return true,
            Binding::Secret => bind_request::Target::Secret(self.secret(store)),
            Binding::WholeStore => bind_request::Target::Store(self.store(store)),
        };
        let request = v1::BindRequest {
            consumer: self.consumer(consumer),
            name: store.into(),
            target: Some(target),
            ..Default::default()
        };
        allowed(client.bind(request).await).is_some()
    }

    async fn build(&self, layout: &Layout) {
        self.root
            .create_account(v1::CreateAccountRequest { name: self.name.clone(), ..Default::default() })
            .await
            .unwrap();
        for store in STORES {
            self.root
                .create_store(v1::CreateStoreRequest {
                    account: self.name.clone(),
                    name: store.into(),
                    ..Default::default()
                })
                .await
                .unwrap();
            self.root.write_secrets(build_write(self.store(store), [new_value("KEY", b"v")])).await.unwrap();
        }
        for consumer in CONSUMERS.into_iter().chain(["probe"]) {
            self.root
                .create_consumer(v1::CreateConsumerRequest { consumer: self.consumer(consumer), ..Default::default() })
                .await
                .unwrap();
        }

        for (index, binding) in layout.bindings.iter().enumerate() {
            assert!(self.bind(&self.root, CONSUMERS[index / 3], STORES[index % 3], *binding).await);
        }
        for store in &layout.closed_stores {
            self.root
                .edit_store(v1::EditStoreRequest {
                    store: Some(self.store(store)),
                    scopes: vec!["none".into()],
                    ..Default::default()
                })
                .await
                .unwrap();
        }
    }

    async fn add_user(&self, name: String, user: &User) -> v1::TokenReply {
        let member = Some(v1::MemberRef { account: self.name.clone(), name: name.clone() });
        let roles = user.roles.iter().map(|&(role, store)| v1::TokenGrant {
            role: role.into(),
            store: store.into(),
            ..Default::default()
        });
        self.root
            .create_member(v1::CreateMemberRequest {
                member: member.clone(),
                roles: roles.collect(),
                ..Default::default()
            })
            .await
            .unwrap();
        for consumer in &user.read_grants {
            self.root
                .create_read_grant(v1::CreateReadGrantRequest {
                    consumer: self.consumer(consumer),
                    member: name.clone(),
                    ..Default::default()
                })
                .await
                .unwrap();
        }

        let reach =
            user.reach.iter().map(|&store| v1::TokenReach { store: store.into(), ..Default::default() }).collect();
        let request = v1::CreateTokenRequest {
            member,
            reach,
            permission: user.permission.into(),
            use_read_grants: user.use_read_grants,
            ..Default::default()
        };
        self.root.create_token(request).await.unwrap()
    }

    async fn list_stores_read_at_edge(&self, token: String, receipt: Option<v1::Receipt>) -> Vec<&'static str> {
        let edge = self.edge.token(Token::new(token).unwrap());
        let freshness = Some(v1::Freshness { min_position: receipt.unwrap().position, max_age_ms: None });

        let mut stores = Vec::new();
        for store in STORES {
            for secret in ["", "KEY"] {
                let wanted = Some(v1::Wanted { binding: store.into(), secret: secret.into(), which: None });
                stores.extend(edge.get(v1::GetRequest { consumer: None, wanted, freshness }).await.map(|_| store));
            }
        }
        stores
    }

    /// Whether the review says that a token can read and change a store. Small pages also test paging.
    async fn review(&self, store: &str, token_id: &str) -> [bool; 2] {
        let mut token = String::new();
        loop {
            let request = v1::ListAccessRequest {
                target: Some(Target::Store(self.store(store))),
                page: Some(v1::Page { size: 8, token }),
            };
            let reply = self.root.list_access(request).await.unwrap();
            match reply.entries.iter().find(|entry| entry.token_id == token_id) {
                Some(entry) => return [entry.reads, entry.changes],
                None if reply.next_page.is_empty() => return [false; 2],
                None => token = reply.next_page,
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn review_matches_what_the_api_and_the_edge_allow() {
    let fleet = Fleet::start(1, 1).await;
    let mut runner = TestRunner::deterministic();
    let mut outcomes = std::collections::BTreeSet::new();

    for number in 0..ACCOUNTS {
        let layout = any_layout().new_tree(&mut runner).unwrap().current();
        let account = Account {
            name: format!("random-{number}"),
            root: fleet.operator().client,
            edge: fleet.reader("edge-1").client,
        };
        account.build(&layout).await;

        for consumer in CONSUMERS {
            let request = v1::CreateConsumerTokenRequest { consumer: account.consumer(consumer), ..Default::default() };
            let created = account.root.create_consumer_token(request).await.unwrap();
            let read = account.list_stores_read_at_edge(created.token, created.receipt).await;
            for store in STORES {
                assert_eq!(
                    account.review(store, &created.token_id).await,
                    [read.contains(&store), false],
                    "{consumer} {store} {layout:?}"
                );
            }
        }

        for (index, user) in layout.users.iter().enumerate() {
            let created = account.add_user(format!("user-{index}"), user).await;
            let client = account.root.token(Token::new(created.token).unwrap());
            let mut read = Vec::new();
            for consumer in CONSUMERS {
                if let Some(reply) = allowed(
                    client.create_read_token(v1::CreateReadTokenRequest { consumer: account.consumer(consumer) }).await,
                ) {
                    read.extend(account.list_stores_read_at_edge(reply.token, reply.receipt).await);
                }
            }

            for store in STORES {
                let binds = account.bind(&client, "probe", store, Binding::WholeStore).await;
                if binds {
                    // Otherwise binding to the probe would also need a role in this store.
                    let consumer = account.consumer("probe");
                    let unbind = v1::UnbindRequest { consumer, name: store.into(), ..Default::default() };
                    account.root.unbind(unbind).await.unwrap();
                }
                let write = build_write(account.store(store), [new_value("KEY", b"new")]);
                let changes = allowed(client.write_secrets(write).await).is_some();
                assert_eq!(
                    account.review(store, &created.token_id).await,
                    [binds || read.contains(&store), changes],
                    "{store} {user:?} {layout:?}"
                );
                outcomes.insert([binds, read.contains(&store), changes]);
            }
        }
    }
    assert!(outcomes.len() >= 6, "the layouts must cover most combinations: {outcomes:?}");
}
