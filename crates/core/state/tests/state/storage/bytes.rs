use state::{
    BindingSource, Keyspace, NewBinding, PointerMove, StorageUse, WorkerCode, WorkerUpload,
    limits::{ACCOUNT_BYTES_DEFAULT, CLUSTER_BYTES_DEFAULT, REQUEST_BYTES_MAX, REQUESTS_MAX},
    record::{BindingKind, BoundTo, ModuleKind, NodeRole, WorkerModule, WorkerTarget},
};
use types::{Comment, ConsumerRef, DeploymentId, FeatureLevel, NodeId, ScopeSet, WorkerVersionId};

use super::*;
use crate::fixture::{hash, id, new_node, request, token};

const KIB: usize = 1024;

impl Fixture {
    fn limit_account(&mut self, bytes: u64) {
        assert_eq!(self.edit_storage(Some("acme"), StorageEdit { bytes: Some(bytes), ..Default::default() }), "ok");
    }

    fn limit_cluster(&mut self, bytes: u64) {
        assert_eq!(self.edit_storage(None, StorageEdit { cluster_bytes: Some(bytes), ..Default::default() }), "ok");
    }

    fn account_use(&self) -> StorageUse {
        self.state.account_use(account("acme")).unwrap()
    }

    fn measure_requests(&self) -> u64 {
        let is_request =
            |keyspace| matches!(keyspace, Keyspace::Request | Keyspace::RequestAge | Keyspace::RequestOutcome);
        let requests = self.state.records().filter(|(key, _)| key.keyspace().is_some_and(is_request));
        requests.map(|(key, bytes)| (key.as_bytes().len() + bytes.len()) as u64).sum()
    }
}

/// Lowers one of the two limits to what is in use. Returns the reason with which it rejects.
type Fill = fn(&mut Fixture) -> &'static str;

const FILLS: [Fill; 2] = [
    |fixture| {
        fixture.limit_account(fixture.account_use().bytes);
        "byte_quota_reached"
    },
    |fixture| {
        fixture.limit_cluster(fixture.state.cluster_use().unwrap().bytes);
        "cluster_full"
    },
];

#[test]
fn quota_counts_every_version_until_it_is_gone() {
    let mut fixture = bootstrap();
    fixture.create("A", 100);
    fixture.set("A", 200);
    fixture.set("A", 300);
    assert_eq!(fixture.account_use(), StorageUse { bytes: 600 + 3 * 256, max: ACCOUNT_BYTES_DEFAULT });

    fixture.destroy("A", 2);
    assert_eq!(fixture.account_use().bytes, 400 + 2 * 256);
    fixture.delete("A");
    assert_eq!(fixture.account_use().bytes, 0);
    fixture.undelete("A");
    assert_eq!(fixture.account_use().bytes, 400 + 2 * 256);
}

#[test]
fn default_quota_grows_with_the_number_of_secrets_until_it_is_set() {
    let mut fixture = bootstrap();
    fixture.allow_secrets(8192);
    assert_eq!(fixture.account_use().max, 1 << 30);

    fixture.edit_storage(None, StorageEdit { bytes: Some(5000), ..Default::default() });
    assert_eq!(fixture.account_use().max, 5000);
    fixture.limit_account(7000);
    assert_eq!(fixture.account_use().max, 7000);
}

#[test]
fn limit_is_reached_exactly() {
    let mut fixture = bootstrap();
    fixture.limit_account(1000);
    assert_eq!(fixture.create("A", 745), "byte_quota_reached");
    assert_eq!(fixture.create("A", 744), "ok");
}

#[test]
fn new_secrets_are_rejected_at_a_limit_until_something_is_deleted() {
    for fill in FILLS {
        let mut fixture = bootstrap();
        for name in ["GONE", "KEPT"] {
            fixture.create(name, 8 * KIB);
        }
        fixture.delete("GONE");
        let reason = fill(&mut fixture);

        assert_eq!(fixture.create("NEW", 1), reason);
        assert_eq!(fixture.undelete("GONE"), reason);
        assert_eq!(fixture.delete("KEPT"), "ok");
        assert_eq!(fixture.create("NEW", 1), "ok");
    }
}

#[test]
fn leaked_value_can_be_replaced_by_any_other_at_a_limit() {
    for fill in FILLS {
        let mut fixture = bootstrap();
        fixture.create("LEAKED", 32);
        fill(&mut fixture);

        for _ in 0..3 {
            assert_eq!(fixture.set("LEAKED", 64 * KIB), "ok");
        }
    }
}

#[test]
fn leaked_value_can_be_replaced_when_the_reserve_is_used_up() {
    for fill in FILLS {
        let mut fixture = bootstrap();
        fixture.create("LEAKED", 60 * KIB);
        fixture.create("RUNAWAY", 64 * KIB);
        let reason = fill(&mut fixture);
        let writes = (0..20).take_while(|_| fixture.set("RUNAWAY", 64 * KIB) == "ok").count();
        assert_eq!(writes, 4);

        assert_eq!(fixture.set("LEAKED", 61 * KIB + 1), reason);
        assert_eq!(fixture.set("LEAKED", 61 * KIB), "ok");
        assert_eq!(fixture.set("LEAKED", 61 * KIB), reason);

        // Destroying the leaked version makes room for the next replacement, any number of times.
        for leaked in 1..5 {
            assert_eq!(fixture.destroy("LEAKED", leaked), "ok");
            assert_eq!(fixture.set("LEAKED", 61 * KIB), "ok");
        }
    }
}

#[test]
fn leaked_value_can_be_replaced_after_a_placeholder() {
    let mut fixture = bootstrap();
    let names = make_names(10);
    fixture.create_all(&names, 60 * KIB);
    fixture.limit_account(0);

    assert_eq!(fixture.set_all(&names, 5), "ok");
    assert_eq!(fixture.destroy("S0", 1), "ok");
    assert_eq!(fixture.set_all(&names, 60 * KIB), "ok");
}

#[test]
fn size_of_a_new_secret_can_be_estimated() {
    let mut fixture = bootstrap();
    let before = fixture.state.cluster_use().unwrap().bytes;
    fixture.create("DATABASE_URL", 100);

    let size = types::sizes::SecretSize { name: 12, value: 100, comment: 0 };
    assert_eq!(size.count_account_bytes(), fixture.account_use().bytes);
    let added = fixture.state.cluster_use().unwrap().bytes - before;
    assert!((added..added + 32).contains(&size.estimate_cluster_bytes()), "{added}");
}

#[test]
fn batch_that_shrinks_overall_clears_no_overdraft() {
    let mut fixture = bootstrap();
    let names = make_names(2);
    fixture.create("S0", 8 * KIB);
    fixture.create("S1", 8 * KIB);
    for _ in 0..63 {
        fixture.set("S1", 8 * KIB);
    }
    fixture.limit_account(0);

    assert_eq!(fixture.set("S0", 8 * KIB), "ok");
    assert_eq!(fixture.set_all(&names, 1), "ok");
    assert_eq!(fixture.set("S0", KIB), "byte_quota_reached");
}

#[test]
fn consumers_and_bindings_count_towards_the_quota() {
    let mut fixture = bootstrap();
    let consumer = |name| ConsumerRef::parse(account("acme"), name).unwrap();
    fixture.limit_account(300);

    assert_eq!(fixture.run(CommandBody::CreateConsumer { consumer: consumer("worker/one") }), "ok");
    assert_eq!(fixture.run(CommandBody::CreateConsumer { consumer: consumer("worker/two") }), "byte_quota_reached");
    fixture.run(CommandBody::DeleteConsumer { consumer: consumer("worker/one") });
    assert_eq!(fixture.account_use().bytes, 0);
}

#[test]
fn replacements_at_a_limit_cannot_keep_growing() {
    let mut fixture = bootstrap();
    fixture.create("A", KIB);
    fixture.create_all(&make_names(5), 64 * KIB);
    fixture.limit_account(0);

    assert_eq!(fixture.set("A", 2 * KIB), "ok");
    fixture.destroy("A", 1);
    assert_eq!(fixture.set("A", 2 * KIB + 1), "byte_quota_reached");
}

#[test]
fn write_within_the_limits_renews_the_overdraft() {
    let mut fixture = bootstrap();
    fixture.create("A", 8 * KIB);
    fixture.create_all(&make_names(5), 64 * KIB);
    for _ in 0..3 {
        fixture.limit_account(0);
        assert_eq!(fixture.set("A", 8 * KIB), "ok");
        fixture.limit_account(1 << 20);
        assert_eq!(fixture.set("A", 8 * KIB), "ok");
    }
}

#[test]
fn secret_with_a_full_history_keeps_rotating_above_a_limit() {
    let mut fixture = bootstrap();
    fixture.limit_versions(3);
    fixture.create("A", 8 * KIB);
    fixture.set("A", 8 * KIB);
    fixture.set("A", 8 * KIB);
    fixture.create_all(&make_names(5), 64 * KIB);
    fixture.limit_account(0);
    fixture.limit_cluster(0);

    for round in 0..20 {
        assert_eq!(fixture.set("A", 8 * KIB + round % 3), "ok");
    }
}

#[test]
fn full_cluster_rejects_only_new_objects() {
    let mut fixture = bootstrap();
    let account = account("acme");
    let store = store("main");
    let consumer = |name| ConsumerRef::parse(account, name).unwrap();
    let web = || consumer("worker/web");
    let bind = |name: &str, replace| CommandBody::Bind {
        consumer: web(),
        name: name.parse().unwrap(),
        store,
        target: BoundTo::Secret(secret("A")),
        replace,
    };
    let create_token = |name| CommandBody::CreateConsumerToken {
        consumer: web(),
        token: token(name),
        hash: hash(name),
        expires: None,
    };

    fixture.create("A", 10);
    fixture.set("A", 10);
    fixture.create_all(&make_names(5), 64 * KIB);
    for body in [CommandBody::CreateConsumer { consumer: web() }, bind("A", false), create_token("old")] {
        fixture.root(body).result.unwrap();
    }
    fixture.limit_account(0);
    fixture.limit_cluster(0);
    assert_eq!(fixture.run(create_token("second")), "ok");

    for body in [
        CommandBody::CreateAccount { account: crate::fixture::account("new"), name: "new".parse().unwrap() },
        CommandBody::CreateStore { account, store: crate::fixture::store("new"), name: "new".parse().unwrap() },
        CommandBody::CreateConsumer { consumer: consumer("worker/new") },
        bind("NEW", false),
        create_token("third"),
        CommandBody::EditSecret {
            account,
            store,
            secret: secret("A"),
            scopes: None,
            comment: Comment::new("new").ok(),
        },
    ] {
        assert_eq!(fixture.run(body.clone()), "cluster_full", "{body:?}");
    }

    for body in [
        CommandBody::RevokeConsumerToken { consumer: web(), token: token("old") },
        create_token("third"),
        CommandBody::MovePointer { account, store, secret: secret("A"), to: PointerMove::Revert, expect: None },
        bind("A", true),
        CommandBody::EditStore { account, store, scopes: ScopeSet::default() },
        CommandBody::MintDek { account, dek: new_dek(dek("next"), KekEpoch::new(1), Some(dek("first"))), grace: true },
        CommandBody::RotateKek { domains: Vec::new(), reseal: false },
        CommandBody::RegisterNode { node: new_node(3, "edge-3", NodeRole::Edge) },
        CommandBody::SetVersionLimit { account, store, versions: 2 },
        CommandBody::Unbind { consumer: web(), name: "A".parse().unwrap() },
        CommandBody::DeleteStore { account, store, force: true },
    ] {
        assert_eq!(fixture.run(body.clone()), "ok", "{body:?}");
    }
    assert_eq!(describe(fixture.apply_as_node(CommandBody::Tick)), "ok");
}

/// Deploys a new version of the Worker `web`, which keeps all that `change` does not name.
fn change_worker(fixture: &mut Fixture, change: impl FnOnce(&mut WorkerUpload)) -> String {
    let number = fixture.log.len();
    let mut upload = WorkerUpload {
        version: WorkerVersionId::from_bytes(id(&format!("v{number}"))),
        code: None,
        annotations: Default::default(),
        bindings: Vec::new(),
        keep: BindingKind::ALL.into(),
        removed: Vec::new(),
        removed_secrets: Vec::new(),
        deploy: Some(DeploymentId::from_bytes(id(&format!("d{number}")))),
        new_dek: None,
    };
    change(&mut upload);

    let worker = "web".parse().unwrap();
    fixture.run(CommandBody::ChangeWorker { account: account("acme"), worker, upload: upload.into() })
}

fn upload_code(fixture: &mut Fixture, file: &str) -> String {
    let module = WorkerModule { name: file.into(), kind: ModuleKind::EsModule, hash: types::Hash::ZERO, bytes: 10 };
    let code = WorkerCode {
        main_module: file.into(),
        modules: vec![module],
        compatibility_date: "2026-01-01".into(),
        compatibility_flags: Vec::new(),
    };
    change_worker(fixture, |upload| upload.code = Some(code))
}

fn set_worker_text(fixture: &mut Fixture, length: usize) -> String {
    let source = BindingSource::Target(WorkerTarget::Text(format!("{:0length$}", fixture.log.len())));
    change_worker(fixture, |upload| upload.bindings.push(NewBinding { name: "TEXT".into(), source }))
}

fn set_worker_secret(fixture: &mut Fixture, name: &str) -> String {
    let value = sealed(fixture.value_id(), dek("first"), 32);
    let own_name = format!("web--{name}").parse().unwrap();
    let source = BindingSource::Value { store: store("own"), secret: secret(name), name: own_name, value };
    change_worker(fixture, |upload| upload.bindings.push(NewBinding { name: name.into(), source }))
}

#[test]
fn worker_can_be_changed_only_a_few_times_above_the_reserve() {
    let mut fixture = bootstrap();
    assert_eq!(upload_code(&mut fixture, "old.js"), "ok");
    fixture.create_all(&make_names(5), 64 * KIB);
    fixture.limit_account(0);

    assert_eq!(upload_code(&mut fixture, "new.js"), "byte_quota_reached");
    assert_eq!(set_worker_text(&mut fixture, 4 * KIB), "byte_quota_reached");
    assert_eq!((0..20).take_while(|_| set_worker_text(&mut fixture, 100) == "ok").count(), 3);
}

#[test]
fn every_secret_of_a_worker_can_be_replaced_and_removed_above_the_reserve() {
    let mut fixture = bootstrap();
    let names = ["A", "B", "C", "D", "E"];
    upload_code(&mut fixture, "main.js");
    assert_eq!(names.map(|name| set_worker_secret(&mut fixture, name)), ["ok"; 5]);
    fixture.create_all(&make_names(5), 64 * KIB);
    fixture.limit_account(0);

    assert_eq!(names.map(|name| set_worker_secret(&mut fixture, name)), ["ok"; 5]);
    for name in names {
        assert_eq!(change_worker(&mut fixture, |upload| upload.removed_secrets.push(name.into())), "ok");
    }
}

#[test]
fn upgrade_trims_nothing_and_leaves_room_for_a_full_history() {
    let mut fixture = bootstrap_at(9);
    let names = make_names(20);
    fixture.create_all(&names, 64 * KIB);
    fixture.set_all(&names, 64 * KIB);
    assert_eq!(fixture.edit_storage(None, StorageEdit::default()), "command_needs_level");

    let to = FeatureLevel::new(10);
    fixture.apply_as_node(CommandBody::UpdateNode { node: NodeId::new(1), address: None, feature_level: to });
    assert_eq!(fixture.run(CommandBody::RaiseFeatureLevel { to }), "ok");

    let version_bytes = 64 * KIB as u64 + 256;
    assert_eq!(fixture.list_versions("S0"), [1, 2]);
    assert_eq!(fixture.account_use().bytes, 20 * 2 * version_bytes);
    assert_eq!(fixture.account_use().max, (2 * 20 * 64 * version_bytes).next_multiple_of(1 << 20));
    assert_eq!(fixture.state.cluster_use().unwrap().max, CLUSTER_BYTES_DEFAULT);
}

#[test]
fn cached_single_writes_reach_their_count_before_their_size() {
    let mut fixture = bootstrap();
    let names = make_names(1);
    fixture.clock = 4_000_000_000_000;
    fixture.create_all(&names, 1);
    let body = fixture.make_batch(&names, 1);
    fixture.apply(operator("root"), Some(request("one", "one")), body).result.unwrap();

    // Positions and versions take a few more bytes in an old cluster.
    assert!((fixture.measure_requests() + 20) * u64::from(REQUESTS_MAX) <= REQUEST_BYTES_MAX);
}

#[test]
fn heavy_cache_of_large_requests_is_limited_in_bytes() {
    let mut fixture = bootstrap();
    let names = make_names(1000);
    fixture.allow_secrets(1000);
    fixture.create_all(&names, 1);

    // Unchanged values are quick to apply, and their cached response is as large as that of new ones.
    let mut body = fixture.make_batch(&names, 1);
    let CommandBody::SetValues { values, .. } = &mut body else { panic!("a batch sets values") };
    for value in values {
        value.same_as = Some(Version::new(1));
    }
    let mut send = |number: u64| {
        fixture.apply(operator("root"), Some(request(&number.to_string(), "same")), body.clone()).result.unwrap();
        fixture.measure_requests()
    };

    let one = send(0);
    let sizes: Vec<_> = (1..REQUEST_BYTES_MAX / one + 20).map(send).collect();
    assert!(sizes.iter().all(|size| *size < REQUEST_BYTES_MAX + 2 * one));
    assert!(*sizes.last().unwrap() > REQUEST_BYTES_MAX - 2 * one);
}
