//! The permission matrix. It tries every REST route and gRPC call with every role and permission, on the caller's own
//! account and on another one. Expected results come from the two tables behind `docs/reference/permissions.md`: what
//! each call requires (`control::rpcs`), and which roles grant it (`state::Right`).
//!
//! The default suite uses a representative subset of callers ([`Caller::is_representative`]). `scripts/drill matrix`
//! uses them all.
//!
//! Calls must be repeatable, so they request something impossible, such as a duplicate name or a nonexistent node. The
//! test only distinguishes authorization errors from other errors.

pub mod calls;
pub mod routes;

use std::collections::BTreeSet;

use control::{Need, rpcs};
use futures::future::join_all;
use state::{Permission, Right, Role};
use wire::{ErrorKind, v1};

use crate::process::{Fleet, FleetOptions, build_write, new_secret, raw};

/// The result of a call, as far as permissions are concerned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The caller had the permission. The call may have failed for another reason.
    Allowed,
    /// The caller lacked the permission.
    Denied,
    /// The server reported the account, or a token in it, as not found.
    Hidden,
    /// The token is missing or not valid.
    Unauthenticated,
    /// The server does not implement this call.
    Unsupported,
}

/// An account with one object of every kind.
pub struct Tenant {
    account: String,
    store: String,
    secret: String,
    /// The name of a consumer, and the name of its binding to the secret.
    consumer: &'static str,
    binding: &'static str,
    /// The id of a token of this account, and the name of a member.
    token: String,
    member: &'static str,
    worker: &'static str,
}

const TAKEN: &str = "TAKEN";
/// A deleted store that can still be restored.
const DELETED_STORE: &str = "gone";

impl Tenant {
    async fn new(fleet: &Fleet, name: &str) -> Self {
        let client = fleet.operator().client;
        let consumer = "shop";
        let binding = "BOUND";
        let member = "clerk";
        let worker = "site";

        let created =
            client.create_account(v1::CreateAccountRequest { name: name.into(), ..Default::default() }).await.unwrap();
        let account = created.account.unwrap().id;
        let new = v1::CreateStoreRequest { account: account.clone(), name: "store".into(), ..Default::default() };
        let store = client.create_store(new).await.unwrap().store.unwrap().id;

        let new = |name| new_secret(name, b"v");
        let deleted = v1::StoreRef { account: account.clone(), store: DELETED_STORE.into() };
        client
            .create_store(v1::CreateStoreRequest {
                account: account.clone(),
                name: DELETED_STORE.into(),
                ..Default::default()
            })
            .await
            .unwrap();
        client.write_secrets(build_write(deleted.clone(), [new("KEPT")])).await.unwrap();
        client
            .delete_store(v1::DeleteStoreRequest { store: Some(deleted), force: true, ..Default::default() })
            .await
            .unwrap();

        let at = v1::StoreRef { account: account.clone(), store: store.clone() };
        let created = client.write_secrets(build_write(at, [new("KEPT"), new(TAKEN)])).await.unwrap();
        let secret = created.secrets[0].id.clone();

        let mut tenant = Self { account, store, secret, consumer, binding, token: String::new(), member, worker };
        client
            .create_consumer(v1::CreateConsumerRequest { consumer: tenant.consumer(), ..Default::default() })
            .await
            .unwrap();
        tenant.bind(fleet, binding).await;
        let app = v1::CreateAppWithValuesRequest { consumer: tenant.app(), ..Default::default() };
        client.create_app_with_values(app).await.unwrap();

        let new = v1::CreateMemberRequest { member: tenant.member(member), ..Default::default() };
        client.create_member(new).await.unwrap();
        tenant.token = tenant.create_token(fleet).await;
        tenant.upload(fleet, worker).await;
        tenant
    }

    fn store(&self) -> Option<v1::StoreRef> {
        Some(v1::StoreRef { account: self.account.clone(), store: self.store.clone() })
    }

    fn secret(&self) -> Option<v1::SecretRef> {
        Some(v1::SecretRef { account: self.account.clone(), store: self.store.clone(), secret: self.secret.clone() })
    }

    fn consumer(&self) -> Option<v1::ConsumerRef> {
        Some(v1::ConsumerRef {
            account: self.account.clone(),
            kind: v1::ConsumerKind::Worker.into(),
            name: self.consumer.into(),
        })
    }

    fn app(&self) -> Option<v1::ConsumerRef> {
        self.consumer().map(|consumer| v1::ConsumerRef { name: "app".into(), ..consumer })
    }

    fn member(&self, name: &str) -> Option<v1::MemberRef> {
        Some(v1::MemberRef { account: self.account.clone(), name: name.into() })
    }

    fn worker(&self, name: &str) -> Option<v1::WorkerRef> {
        Some(v1::WorkerRef { account: self.account.clone(), name: name.into() })
    }

    /// Uploads a new worker.
    async fn upload(&self, fleet: &Fleet, name: &str) {
        let upload =
            v1::UploadWorkerRequest { worker: self.worker(name), script: Some(script()), ..Default::default() };
        fleet.operator().client.upload_worker(upload).await.unwrap();
    }

    async fn bind(&self, fleet: &Fleet, name: &str) {
        let target = self.secret().map(v1::bind_request::Target::Secret);
        let bind = v1::BindRequest { consumer: self.consumer(), name: name.into(), target, ..Default::default() };
        fleet.operator().client.bind(bind).await.unwrap();
    }

    fn build_put(&self, put: v1::SecretPut) -> v1::WriteSecretsRequest {
        v1::WriteSecretsRequest { store: self.store(), put: vec![put], ..Default::default() }
    }

    fn build_deletion(&self, id: &str) -> v1::WriteSecretsRequest {
        let delete = vec![v1::SecretDeletion { secret: id.into(), ..Default::default() }];
        v1::WriteSecretsRequest { store: self.store(), delete, ..Default::default() }
    }

    /// Creates and deletes a secret, and returns its id.
    async fn create_deleted_secret(&self, fleet: &Fleet, name: &str) -> String {
        let client = fleet.operator().client;
        let created = client.write_secrets(self.build_put(new_secret(name, b"v"))).await.unwrap().secrets.remove(0).id;
        client.write_secrets(self.build_deletion(&created)).await.unwrap();
        created
    }

    /// Creates a token that a call may replace or revoke, and returns its id.
    async fn create_token(&self, fleet: &Fleet) -> String {
        let new = v1::CreateTokenRequest {
            name: "spare".into(),
            grants: vec![grant("reporter", &self.account)],
            ..Default::default()
        };
        fleet.operator().client.create_token(new).await.unwrap().token_id
    }
}

/// A worker script that does nothing.
pub fn script() -> v1::WorkerScript {
    let module = v1::WorkerModule {
        name: "index.js".into(),
        kind: "esm".into(),
        content: "export default {}".into(),
        ..Default::default()
    };
    v1::WorkerScript { main_module: module.name.clone(), modules: vec![module], ..Default::default() }
}

/// A role in one account, or in the whole cluster if `account` is empty.
fn grant(role: &str, account: &str) -> v1::TokenGrant {
    v1::TokenGrant { role: role.into(), account: account.into(), ..Default::default() }
}

/// Lists the roles that a token can have without a member.
pub fn list_token_roles() -> impl Iterator<Item = Role> {
    Role::ALL.into_iter().filter(|role| *role != Role::Reader)
}

/// A token with one role and one permission, valid in one account or in the whole cluster.
pub struct Caller {
    role: Role,
    permission: Permission,
    /// `None` means the whole cluster.
    account: Option<String>,
    token: String,
}

impl Caller {
    async fn all(fleet: &Fleet, account: &str) -> Vec<Self> {
        let mut callers = Vec::new();
        for account in [Some(account.to_owned()), None] {
            for role in list_token_roles().filter(|role| *role != Role::Backup || account.is_none()) {
                for permission in Permission::ALL {
                    let grants = vec![grant(role.name(), account.as_deref().unwrap_or_default())];
                    let name = format!("{}-{}", role.name(), permission.name());
                    let permission_name = permission.name().to_owned();
                    let new =
                        v1::CreateTokenRequest { name, grants, permission: permission_name, ..Default::default() };
                    let token = fleet.operator().client.create_token(new).await.unwrap().token;
                    callers.push(Self { role, permission, account: account.clone(), token });
                }
            }
        }
        callers
    }

    fn has(&self, right: Right) -> bool {
        right.roles().contains(self.role) && self.permission >= right.permission()
    }

    /// Derives the expected result of a call on an object in `account`. `named` is true if the request names the
    /// account.
    fn expected(&self, need: Need, account: &str, named: bool) -> Verdict {
        let has = |right: Right| self.has(right);
        let verdict = |allowed: bool| if allowed { Verdict::Allowed } else { Verdict::Denied };
        let is_foreign = self.account.as_ref().is_some_and(|own| own != account);

        match need {
            Need::Known if named && is_foreign => Verdict::Hidden,
            Need::Known | Need::OwnProof => Verdict::Allowed,
            Need::Somewhere(right) if has(right) && named && is_foreign => Verdict::Hidden,
            Need::Somewhere(right) => verdict(has(right)),
            Need::Everywhere(_) if named && is_foreign => Verdict::Hidden,
            Need::Everywhere(right) => verdict(self.account.is_none() && has(right)),
            Need::OfSeen(see, _) if !has(see) => Verdict::Hidden,
            Need::Of(_) | Need::OfSeen(..) if is_foreign => Verdict::Hidden,
            Need::Of(right) | Need::OfSeen(_, right) => verdict(has(right)),
        }
    }

    /// Whether this caller is in the quick tests' sample. Cluster-wide callers are sampled on the first account only
    /// (`own`). Of the account-scoped callers, only the most privileged is sampled.
    pub fn is_representative(&self, own: bool) -> bool {
        let is_most_privileged =
            self.role == Role::SuperAdministrator && Permission::ALL.iter().all(|other| self.permission >= *other);
        if self.account.is_some() { is_most_privileged } else { own }
    }

    fn describe(&self) -> String {
        format!(
            "{} with {} in {}",
            self.role.name(),
            self.permission.name(),
            self.account.as_deref().unwrap_or("the cluster")
        )
    }
}

/// Chooses the callers to try, given whether the object is in the first account.
pub type Select = fn(&Caller, bool) -> bool;

/// Returns the authorization that a call such as `Stores.List` requires.
pub fn need_of(call: &str) -> Need {
    rpcs().find(|(rpc, _)| *rpc == call).unwrap_or_else(|| panic!("there is no call {call}")).1.need
}

/// Starts one control node without rate limits, with two accounts and all callers.
async fn start_cluster() -> (Fleet, [Tenant; 2], Vec<Caller>) {
    let control =
        "\n[rates]\nwrites_per_second = 0\nfailed_logins_per_minute = 0\nfailed_logins_in_all_per_minute = 0\n"
            .to_owned();
    let fleet = Fleet::start_with(1, 0, FleetOptions { control, ..Default::default() }).await;
    let tenants = [Tenant::new(&fleet, "own").await, Tenant::new(&fleet, "other").await];
    let callers = Caller::all(&fleet, &tenants[0].account).await;
    (fleet, tenants, callers)
}

pub async fn check_calls(select: Select) {
    let (fleet, tenants, callers) = start_cluster().await;

    // Both accounts are tested at the same time, because each caller spends most of its time waiting.
    let mismatches =
        join_all(tenants.iter().map(|tenant| {
            find_call_mismatches(&fleet, tenant, &callers, select, tenant.account == tenants[0].account)
        }))
        .await
        .concat();

    assert!(mismatches.is_empty(), "{} are wrong:\n{}", mismatches.len(), mismatches.join("\n"));
}

/// Runs every call on `tenant` as each selected caller, and describes the results that contradict the tables.
async fn find_call_mismatches(
    fleet: &Fleet,
    tenant: &Tenant,
    callers: &[Caller],
    select: Select,
    own: bool,
) -> Vec<String> {
    let (ca, _) = fleet.credentials();
    let mut channel = raw::connect(fleet.address("control-1"), &ca, None);
    let mut mismatches = Vec::new();

    for call in calls::all() {
        let need = need_of(call.name);
        for caller in callers.iter().filter(|caller| select(caller, own)) {
            let fresh = calls::fresh(fleet, tenant, call.fresh).await;
            let message = (call.message)(tenant, &fresh);
            let named = message.windows(tenant.account.len()).any(|part| part == tenant.account.as_bytes());
            let response = raw::call(&mut channel, &call.path(), Some(&caller.token), raw::framed(&message)).await;

            let actual = verdict(&response);
            let expected = caller.expected(need, &tenant.account, named);
            if actual != expected {
                let which = if own { "own" } else { "other" };
                let name = call.name;
                let caller = caller.describe();
                mismatches.push(format!(
                    "{name} of the {which} account as {caller}: {actual:?}, not {expected:?}: {:?}",
                    response.error
                ));
            }
        }

        let fresh = calls::fresh(fleet, tenant, call.fresh).await;
        let body = (call.message)(tenant, &fresh);
        for token in [None, Some("nobody")] {
            let response = raw::call(&mut channel, &call.path(), token, raw::framed(&body)).await;
            assert_eq!(verdict(&response), Verdict::Unauthenticated, "{}: {response:?}", call.name);
        }
    }
    mismatches
}

fn verdict(response: &raw::RawResponse) -> Verdict {
    let is_hidden = |error: &wire::PublicError| error.subject == "account" || error.message.starts_with("no token ");
    match (response.code, response.error.kind) {
        (0, _) => Verdict::Allowed,
        (_, ErrorKind::Denied) => Verdict::Denied,
        (_, ErrorKind::Unauthenticated) => Verdict::Unauthenticated,
        (_, ErrorKind::NotFound) if is_hidden(&response.error) => Verdict::Hidden,
        (_, ErrorKind::Unsupported) => Verdict::Unsupported,
        (_, ErrorKind::Internal | ErrorKind::Unavailable | ErrorKind::Busy) => panic!("{response:?}"),
        _ => Verdict::Allowed,
    }
}

pub async fn check_routes(select: Select) {
    let (fleet, tenants, callers) = start_cluster().await;
    let (ca, token) = fleet.credentials();
    let mut root = crate::clients::Rest::new(fleet.address("control-1"), &ca, &token);

    let routes = routes::all();
    let listed: BTreeSet<String> = routes.iter().map(|route| format!("{} {}", route.method, route.path)).collect();
    assert_eq!(listed, routes::declared(&mut root).await);

    let mut mismatches = Vec::new();
    for route in &routes {
        let need = need_of(route.call);
        for (tenant, own) in tenants.iter().zip([true, false]) {
            for caller in callers.iter().filter(|caller| select(caller, own)) {
                let path = route.path(tenant, &calls::fresh(&fleet, tenant, route.fresh).await);
                let response = route.request(&mut root.token(&caller.token), &path, tenant).await;

                let actual = routes::verdict(&response);
                let expected = match caller.expected(need, &tenant.account, route.path.contains("{account_id}")) {
                    Verdict::Allowed if route.also.is_some_and(|also| !caller.has(also)) => Verdict::Denied,
                    expected => expected,
                };
                if actual != expected {
                    let body = String::from_utf8_lossy(&response.body);
                    mismatches.push(format!(
                        "{} {path} as {}: {actual:?}, not {expected:?}: {body}",
                        route.method,
                        caller.describe()
                    ));
                }
            }

            let path = route.path(tenant, "BOUND");
            let response = route.request(&mut root.with_credentials(&[]), &path, tenant).await;
            assert_eq!(routes::verdict(&response), Verdict::Unauthenticated, "{} {path}: {response:?}", route.method);
        }
    }

    assert!(mismatches.is_empty(), "{} are wrong:\n{}", mismatches.len(), mismatches.join("\n"));
}
