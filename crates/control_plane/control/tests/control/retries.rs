//! A retry returns the ids, versions and tags of the first response, whatever was written in between.

use std::collections::{BTreeSet, HashMap};

use client::{Client, ClientError};
use futures::future::LocalBoxFuture;
use hyper::Method;
use serde_json::json;
use state::{CommandBody, FEATURE_LEVEL_MAX, NewNode};
use wire::v1;

use crate::{
    harness::{
        ACCOUNT, Cluster, Fixture, bind, change, create, create_store, delete, item, secret, set, store, update,
        with_store, worker, write_one,
    },
    http::Rest,
    store_writes::write,
};

macro_rules! list_methods {
    ($($_service:ident $_module:ident $_server:ident $_client:path {
        $($_doc:literal $retry:ident $method:ident =
            $_rpc:ident $_function:ident $_operation:ident($_request:ty) -> $_reply:ty;)*
    } streams $_streams:tt)*) => {
        const METHODS: &[(&str, &str)] = &[$($((stringify!($retry), stringify!($method)),)*)*];
    };
}

wire::with_services!(list_methods);

/// The writes whose retries are not compared, because they return no object of their own.
const UNCOMPARED: [&str; 10] = [
    "decide_proposal",
    "change_rotator",
    "step_rotator",
    "revoke_logins",
    "reset_time",
    "rotate_root",
    "rotate_recovery_key",
    "raise_level",
    "rotate_authority",
    "finish_authority",
];

struct Sent {
    method: &'static str,
    first: Vec<String>,
    retry: Box<dyn Fn(Client) -> LocalBoxFuture<'static, Vec<String>>>,
}

/// Picks the ids, versions, tags and receipts out of a response.
fn pick_fields(response: &impl std::fmt::Debug) -> Vec<String> {
    let names = ["id", "secret_id", "token_id", "node_id", "version_id", "version", "number", "newest", "tag"];
    let is_compared =
        |line: &&str| line.split_once(':').is_some_and(|(name, _)| names.contains(&name) || name.ends_with("_version"));

    let text = format!("{response:#?}");
    let receipt = text.lines().skip_while(|line| !line.contains("receipt:")).find(|line| line.contains("revision:"));
    let mut fields: Vec<_> =
        text.lines().map(str::trim).filter(is_compared).chain(receipt).map(str::to_owned).collect();

    // A token's details repeat its id, but only for as long as the token exists.
    fields.dedup_by(|next, first| next == first && first.starts_with("token_id"));
    fields
}

async fn retry_all(client: &Client, sent: &[Sent]) {
    for Sent { method, first, retry } in sent {
        assert_eq!(&retry(client.clone()).await, first, "{method}");
    }
}

trait WriteBatch {
    /// Leaves out the metadata, which a retry of a write with several entries gets from the present state.
    async fn write_batch(&self, request: v1::WriteSecretsRequest) -> Result<v1::WriteSecretsReply, ClientError>;
}

impl WriteBatch for Client {
    async fn write_batch(&self, request: v1::WriteSecretsRequest) -> Result<v1::WriteSecretsReply, ClientError> {
        let mut reply = self.write_secrets(request).await?;
        for written in &mut reply.secrets {
            written.secret = None;
        }
        Ok(reply)
    }
}

/// Sends a write with a new request id, and keeps it in `$sent` for later retries.
macro_rules! send {
    ($client:ident, $sent:ident, $method:ident, $request:ident { $($field:ident: $value:expr),* }) => {
        send!($client, $sent, $method, v1::$request { $($field: $value.into(),)* ..Default::default() })
    };
    ($client:ident, $sent:ident, $method:ident, $request:expr) => {{
        let method = stringify!($method);
        let mut request = $request;
        request.request_id = format!("{:032x}", $sent.len() + 1);
        let first = Box::pin($client.$method(request.clone())).await.expect(method);

        let retry = move |client: Client| -> LocalBoxFuture<'static, _> {
            let request = request.clone();
            Box::pin(async move { pick_fields(&client.$method(request).await.expect(method)) })
        };
        $sent.push(Sent { method, first: pick_fields(&first), retry: Box::new(retry) });
        first
    }};
}

/// Returns a map with enough labels that decoding and re-encoding it almost certainly changes their order.
fn many_labels() -> HashMap<String, String> {
    (0..6).map(|number| (format!("key{number}"), "value".to_owned())).collect()
}

async fn change_secrets(client: &Client, sent: &mut Vec<Sent>) {
    send!(client, sent, create_store, CreateStoreRequest { account: ACCOUNT, name: "default" });
    send!(client, sent, edit_store, EditStoreRequest { store: store("default"), scopes: ["workers".to_owned()] });
    send!(client, sent, move_store, MoveStoreRequest { store: store("default"), domain: "global" });

    send!(client, sent, write_secrets, create(vec![item("A", "1"), item("B", "1")]));
    send!(client, sent, write_secrets, set("A", "2"));
    assert_eq!(send!(client, sent, write_secrets, set("A", "2")).secrets[0].version, 2);
    send!(client, sent, change_secret, change("A", v1::secret_edit::Edit::Comment("changed".into())));
    send!(client, sent, write_secrets, write_one(v1::SecretPut { candidate: true, ..update("A", "3") }));
    send!(client, sent, move_pointer, MovePointerRequest { secret: secret("A"), r#move: v1::PointerMove::Promote });

    send!(client, sent, duplicate_secret, DuplicateSecretRequest { source: secret("A"), name: "COPY" });
    send!(
        client,
        sent,
        copy_secrets,
        CopySecretsRequest { source: store("default"), target: "default", secrets: ["A".to_owned()], name: "ACROSS" }
    );

    send!(client, sent, write_secrets, create(vec![v1::SecretPut { json_object: true, ..item("JSON", "{}") }]));
    send!(client, sent, write_secrets, write_one(v1::SecretPut { field: Some("a".into()), ..update("JSON", "text") }));
    send!(client, sent, set_version_limit, SetVersionLimitRequest { store: store("default"), versions_max: 60_u64 });
    let mount = v1::VaultMount { path: "old".into(), kv_version: 1 };
    send!(client, sent, set_vault_mount, SetVaultMountRequest { mount: mount });

    send!(client, sent, write_secrets, create(vec![v1::SecretPut { plain: true, ..item("PORT", "80") }]));
    send!(client, sent, change_secret, ChangeSecretRequest { secret: secret("PORT"), lost_access_tag: 0_u64 });
    send!(
        client,
        sent,
        write_secrets,
        v1::WriteSecretsRequest { lost_access_tag: Some(0), ..delete(&["PORT"], false) }
    );

    send!(client, sent, write_secrets, create(vec![item("C", "1")]));
    let now = Some(v1::RolloutPlan::default());
    send!(client, sent, write_secrets, v1::WriteSecretsRequest { plan: now, ..set("COPY", "now") });
    send!(client, sent, write_batch, write(&[("A", "4"), ("COPY", "4")], &[]));
    send!(client, sent, write_batch, write(&[("A", "w"), ("WRITTEN", "w")], &[]));

    send!(client, sent, destroy_secret, DestroySecretRequest { secret: secret("A"), version: 2_u64 });
    send!(client, sent, write_secrets, delete(&["B"], false));
    send!(client, sent, undelete_secret, UndeleteSecretRequest { secret: secret("B") });
    send!(client, sent, write_secrets, set("B", "2"));

    let plan = v1::RolloutPlan { stages: vec!["50%".into()], soak_ms: 3_600_000, ..Default::default() };
    send!(client, sent, set_default_plan, SetDefaultPlanRequest { store: store("default"), plan: plan });
    send!(client, sent, write_secrets, set("C", "staged"));
    send!(client, sent, steer_rollout, SteerRolloutRequest { secret: secret("C"), action: v1::RolloutAction::Abort });
    send!(client, sent, retry_rollout, RetryRolloutRequest { secret: secret("C") });
    send!(client, sent, steer_rollout, SteerRolloutRequest { secret: secret("C"), action: v1::RolloutAction::Promote });
}

async fn change_access(client: &Client, sent: &mut Vec<Sent>) {
    send!(client, sent, create_consumer, CreateConsumerRequest { consumer: worker("app") });
    send!(client, sent, bind, bind("app", "KEY", "A"));
    send!(client, sent, unbind, UnbindRequest { consumer: worker("app"), name: "KEY" });

    let id =
        send!(client, sent, create_consumer_token, CreateConsumerTokenRequest { consumer: worker("app") }).token_id;
    let id =
        send!(client, sent, roll_consumer_token, RollConsumerTokenRequest { consumer: worker("app"), token_id: id })
            .token_id;
    send!(client, sent, revoke_consumer_token, RevokeConsumerTokenRequest { consumer: worker("app"), token_id: id });
    send!(client, sent, delete_consumer, DeleteConsumerRequest { consumer: worker("app") });

    let ann = || v1::MemberRef { account: ACCOUNT.into(), name: "ann".into() };
    let role = |role: &str| v1::TokenGrant { role: role.into(), account: ACCOUNT.into(), ..Default::default() };
    send!(client, sent, create_member, CreateMemberRequest { member: ann(), roles: [role("reporter")] });
    send!(client, sent, create_consumer, CreateConsumerRequest { consumer: worker("dev") });
    send!(client, sent, create_read_grant, CreateReadGrantRequest { consumer: worker("dev"), member: "ann" });
    send!(client, sent, revoke_read_grant, RevokeReadGrantRequest { consumer: worker("dev"), member: "ann" });
    send!(client, sent, delete_consumer, DeleteConsumerRequest { consumer: worker("dev") });
    send!(client, sent, grant_role, GrantRoleRequest { member: ann(), role: role("deployer") });
    send!(client, sent, revoke_role, RevokeRoleRequest { member: ann(), role: role("deployer") });

    send!(client, sent, create_token, CreateTokenRequest { name: "job", grants: [role("reporter")] });
    send!(client, sent, roll_token, RollTokenRequest { token_id: "job" });
    send!(client, sent, revoke_token, RevokeTokenRequest { token_id: "job" });

    let keys = oidc::LocalIssuer::es256("key").unwrap().keys_json();
    send!(
        client,
        sent,
        create_issuer,
        CreateIssuerRequest { name: "idp", url: "https://idp.invalid", keys_json: keys }
    );
    send!(client, sent, edit_issuer, EditIssuerRequest { name: "idp", identifying_claims: "sub".to_owned() });

    let claims = vec![v1::Claim { name: "sub".into(), value: "job".into() }];
    let gives = Some(v1::rule::Gives::Login(v1::LoginRule { member: Some(ann()), ..Default::default() }));
    let rule = v1::Rule { issuer: "idp".into(), name: "main".into(), claims, gives, ..Default::default() };
    send!(client, sent, create_rule, CreateRuleRequest { rule: rule });
    send!(client, sent, delete_rule, DeleteRuleRequest { issuer: "idp", name: "main" });
    send!(client, sent, delete_member, DeleteMemberRequest { member: ann() });
    send!(client, sent, delete_issuer, DeleteIssuerRequest { name: "idp" });
}

async fn change_workers(client: &Client, sent: &mut Vec<Sent>) {
    let web = || v1::WorkerRef { account: ACCOUNT.into(), name: "web".into() };
    let script = |code: &'static str| {
        let module = v1::WorkerModule {
            name: "index.js".into(),
            kind: "esm".into(),
            content: code.into(),
            ..Default::default()
        };
        v1::WorkerScript {
            main_module: module.name.clone(),
            compatibility_date: "2025-09-01".into(),
            modules: vec![module],
            annotations: many_labels(),
            ..Default::default()
        }
    };

    send!(client, sent, edit_worker_limits, EditWorkerLimitsRequest { account: ACCOUNT, versions: 50 });
    let version_id = send!(client, sent, upload_worker, UploadWorkerRequest { worker: web(), script: script("1") })
        .version
        .unwrap()
        .id;
    send!(client, sent, edit_worker, EditWorkerRequest { worker: web(), private: true });
    send!(
        client,
        sent,
        deploy_worker,
        DeployWorkerRequest { worker: web(), shares: [v1::WorkerShare { version_id, basis_points: 10_000 }] }
    );
    send!(client, sent, upload_worker, UploadWorkerRequest { worker: web(), script: script("2"), deploy: true });
    send!(
        client,
        sent,
        add_worker_binding,
        AddWorkerBindingRequest { worker: web(), name: "KEY", secret: secret("ACROSS") }
    );

    retry_all(client, sent).await;
    send!(client, sent, delete_worker, DeleteWorkerRequest { worker: web() });
}

async fn change_apps(client: &Client, sent: &mut Vec<Sent>, round: &str) {
    let app = || v1::ConsumerRef { account: ACCOUNT.into(), kind: v1::ConsumerKind::Worker.into(), name: "app".into() };
    let secret = || v1::NewSecret { name: "KEY".into(), value: "one".into(), ..Default::default() };

    send!(client, sent, create_app_with_values, CreateAppWithValuesRequest { consumer: app(), secrets: [secret()] });
    send!(client, sent, change_app, ChangeAppRequest { consumer: app(), project: "shop".to_owned() });

    let other = || v1::ConsumerRef { name: "other".into(), ..app() };
    send!(client, sent, create_app_with_values, CreateAppWithValuesRequest { consumer: other() });
    send!(
        client,
        sent,
        promote_app,
        PromoteAppRequest { source: app(), target: other(), variables: ["KEY".to_owned()] }
    );
    send!(client, sent, roll_back_app, RollBackAppRequest { consumer: other() });
    let renamed = || v1::ConsumerRef { name: format!("renamed-{round}"), ..app() };
    send!(client, sent, rename_app, RenameAppRequest { consumer: other(), name: renamed().name });
    send!(client, sent, delete_app, DeleteAppRequest { consumer: renamed() });

    let file = v1::FileIdentity { name: "shop".into(), patterns_tag: 1 };
    let listed = v1::FileObject { object: Some(v1::file_object::Object::Consumer(app())) };
    send!(client, sent, record_file, RecordFileRequest { account: ACCOUNT, file: file, objects: [listed] });
    send!(client, sent, delete_app, DeleteAppRequest { consumer: app() });
}

async fn change_cluster(client: &Client, sent: &mut Vec<Sent>) {
    send!(client, sent, edit_account, EditAccountRequest { account: ACCOUNT, default_domain: "global".to_owned() });
    send!(client, sent, set_quota, SetQuotaRequest { account: ACCOUNT, secrets_max: 50 });

    let id = send!(
        client,
        sent,
        create_join_token,
        CreateJoinTokenRequest { role: v1::NodeRole::Edge, labels: many_labels() }
    )
    .token_id;
    send!(client, sent, revoke_join_token, RevokeJoinTokenRequest { token_id: id });

    send!(client, sent, rotate_node_keys, RotateNodeKeysRequest { node: "edge-8" });
    send!(client, sent, label_node, LabelNodeRequest { node: "edge-8", set: many_labels() });
    send!(client, sent, revoke_node, RevokeNodeRequest { node: "edge-8" });
    send!(client, sent, remove_node, RemoveNodeRequest { node: "edge-9" });

    send!(client, sent, set_environment, SetEnvironmentRequest { account: ACCOUNT, name: "prod" });
    send!(client, sent, protect_environment, ProtectEnvironmentRequest { account: ACCOUNT, name: "prod", off: true });
    send!(client, sent, delete_environment, DeleteEnvironmentRequest { account: ACCOUNT, name: "prod" });
    send!(client, sent, create_domain, CreateDomainRequest { name: "eu" });
    send!(client, sent, change_key_settings, ChangeKeySettingsRequest { reseal_after_rotation: false });
    send!(client, sent, reseal, ResealRequest {});
    send!(client, sent, rotate_kek, RotateKekRequest {});
}

/// Registers an edge while the control node is stopped.
async fn register_edge(cluster: &Cluster, id: u64, name: &str) {
    let node = NewNode { name: name.parse().unwrap(), feature_level: FEATURE_LEVEL_MAX, ..cluster.new_edge(id) };
    let log = cluster.fixture(1).log().await;
    log.propose(cluster.fixture(1).first_operator(), CommandBody::RegisterNode { node }).await;
    log.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn retry_of_every_write_matches_first_response() {
    let cluster = Cluster::new(1).await;
    let sent = &mut Vec::new();
    cluster.register_edges(&[8, 9]).await;
    let node = cluster.start(1).await;
    let client = &cluster.client(&[1]);
    send!(client, sent, create_account, CreateAccountRequest { name: ACCOUNT });

    // The second round creates new objects with the same names as in the first round.
    for restored_name in ["first", "second"] {
        change_secrets(client, sent).await;
        change_access(client, sent).await;
        change_workers(client, sent).await;
        change_apps(client, sent, restored_name).await;

        let delete = v1::DeleteStoreRequest { store: store("default"), force: true, ..Default::default() };
        let id = client.delete_store(delete).await.unwrap().kept.unwrap().id;
        send!(client, sent, undelete_store, UndeleteStoreRequest { store: store(&id), name: restored_name });
        send!(client, sent, delete_store, DeleteStoreRequest { store: store(restored_name) });
        retry_all(client, sent).await;
    }

    change_cluster(client, sent).await;
    node.stop().await;
    register_edge(&cluster, 10, "edge-8").await;
    let _node = cluster.start(1).await;
    retry_all(client, sent).await;

    let changes: BTreeSet<_> =
        METHODS.iter().filter(|(retry, _)| *retry != "repeatable").map(|(_, method)| *method).collect();
    let tested = sent.iter().map(|sent| sent.method).chain(UNCOMPARED).collect();
    assert_eq!(&changes - &tested, BTreeSet::new(), "add these changes to the test");
}

#[tokio::test]
async fn retry_over_rest_matches_the_first_response() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let client = node.operator();
    let rest = Rest::operator(&fixture, &node);
    let secrets = format!("/accounts/{}/secrets_store/stores/default/secrets", with_store(&client).await.account_id);

    let changes = [
        (Method::POST, "", json!({"name": "A", "value": "1"})),
        (Method::PATCH, "/A", json!({"name": "A", "value": "2", "expect_version": 1})),
        (Method::PATCH, "/A", json!({"comment": "edited"})),
        (Method::POST, "/A/duplicate", json!({"name": "B"})),
        (Method::POST, "/A/rollback", json!({})),
    ];
    let send_all = async || {
        let mut responses = Vec::new();
        for (key, (method, path, body)) in changes.iter().enumerate() {
            let headers = [("idempotency-key", &*key.to_string())];
            let response = rest.send(method.clone(), &format!("{secrets}{path}"), &headers, &body.to_string()).await;
            responses.push(["id", "store_id", "version", "tag"].map(|field| response.result()[field].clone()));
        }
        responses
    };

    let first = send_all().await;
    client.write_secrets(set("A", "theirs")).await.unwrap();
    assert_eq!(send_all().await, first);

    client
        .delete_store(v1::DeleteStoreRequest { store: store("default"), force: true, ..Default::default() })
        .await
        .unwrap();
    assert_eq!(send_all().await, first);

    create_store(&client, "default").await;
    client.write_secrets(create(vec![item("A", "new")])).await.unwrap();
    assert_eq!(send_all().await, first);
    node.stop().await;
}
