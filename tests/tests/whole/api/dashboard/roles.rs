//! Tries every address of the dashboard as every role. The expected results come from the operation that a route names,
//! the right that this operation declares, and the roles that have that right.

use std::collections::BTreeSet;

use control::{Need, rpcs};
use dashboard::{Route, routes};
use futures::future::join_all;
use state::{Permission, Right, Role};
use tests::{
    clients::{Pages, RestResponse},
    process::{CONSUMER, Fleet, STORE},
    support::dashboard::{TAKEN, WORKER, start},
};
use wire::v1;

use super::sign_in;

/// The value of [`TAKEN`].
const MARKER: &str = "value-that-no-page-shows";
const NO_ID: &str = "00000000000000000000000000000000";

/// Every form finds its fields here. They are good enough to reach the node, and destroy nothing that another request
/// needs.
const FORM: [(&str, &str); 21] = [
    ("source", STORE),
    ("target", "unseen-store"),
    ("secrets", TAKEN),
    ("scopes", "workers"),
    ("name", TAKEN),
    ("value", "NAME=value"),
    ("comment", "edited"),
    ("expect_version", "999"),
    ("version", "999"),
    ("id", NO_ID),
    ("token", NO_ID),
    ("kind", "worker"),
    ("variable", "BOUND"),
    ("replace", "yes"),
    ("store", STORE),
    ("secret", TAKEN),
    ("account", Fleet::ACCOUNT),
    ("home", Fleet::ACCOUNT),
    ("member", "clerk"),
    ("role", "reporter"),
    ("secrets_max", "100"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    Cluster,
    Account,
    Store,
}

#[derive(Clone, Copy, Debug)]
struct Visitor(Role, Permission, Reach);

impl Visitor {
    async fn sign_in(self, fleet: &Fleet) -> Pages {
        let Self(role, permission, reach) = self;
        let account = if reach == Reach::Cluster { "" } else { Fleet::ACCOUNT }.to_owned();
        let store = if reach == Reach::Store { STORE } else { "" }.to_owned();
        let grants = vec![v1::TokenGrant { role: role.name().into(), account, store, ..Default::default() }];
        let new = v1::CreateTokenRequest {
            name: role.name().into(),
            grants,
            permission: permission.name().into(),
            ..Default::default()
        };
        sign_in(fleet, &fleet.operator().client.create_token(new).await.unwrap().token).await
    }

    fn may(self, route: &Route) -> bool {
        let Self(role, permission, reach) = self;
        let has = |right: Right| right.roles().contains(role) && permission >= right.permission();
        let Some(operation) = route.needs else { return true };
        let declared = rpcs().map(|(_, declared)| declared).find(|declared| declared.name == operation);
        match declared.unwrap_or_else(|| panic!("{} needs {operation}, which is no operation", route.path)).need {
            Need::Known | Need::OwnProof => true,
            Need::Everywhere(right) => has(right) && reach == Reach::Cluster,
            Need::Of(right) | Need::Somewhere(right) => has(right),
            Need::OfSeen(see, change) => has(see) && has(change),
        }
    }
}

async fn ask(pages: &Pages, route: &Route, account: &str) -> RestResponse {
    // The usual consumer would really be deleted.
    let consumer = if route.needs == Some("consumers.delete") { "nobody" } else { CONSUMER };
    let names = [
        ("{account}", account),
        ("{store}", STORE),
        ("{secret}", TAKEN),
        ("{kind}", "worker"),
        ("{name}", consumer),
        ("{worker}", WORKER),
    ];
    let path = names.iter().fold(route.path.to_owned(), |path, (pattern, name)| path.replace(pattern, name));
    assert!(!path.contains('{'), "{path} needs a name that this test does not know");
    if route.method == "POST" {
        pages.post(&path, &FORM).await
    } else {
        pages.get(&format!("{path}?account={account}&store={STORE}&at=1.1&secrets={TAKEN}")).await
    }
}

fn is_rejection(response: &RestResponse) -> bool {
    response.status == 403 && response.text().contains("Not allowed")
}

/// Lists the addresses in a page that follow `before`, without the session's base.
fn list_addresses(pages: &Pages, response: &RestResponse, before: &str) -> Vec<String> {
    let text = response.text();
    let start = format!("{before}=\"{}", pages.base);
    text.split(&start).skip(1).map(|rest| rest.split('"').next().unwrap().replace("&amp;", "&")).collect()
}

fn find_route(method: &str, address: &str) -> &'static Route {
    let segments: Vec<_> = address.split(['?', '#']).next().unwrap().split('/').collect();
    let fits = |route: &&Route| {
        route.path.split('/').count() == segments.len()
            && route
                .path
                .split('/')
                .zip(&segments)
                .all(|(pattern, segment)| pattern.starts_with('{') || pattern == *segment)
    };
    routes()
        .iter()
        .filter(|route| route.method == method)
        .find(fits)
        .unwrap_or_else(|| panic!("a page leads to {method} {address}"))
}

/// Lists the links and forms in a page that the visitor has no right to use.
fn list_false_offers(visitor: Visitor, pages: &Pages, response: &RestResponse) -> Vec<String> {
    let offers = [("GET", "href"), ("POST", "method=\"post\" action")].into_iter();
    let offered = offers.flat_map(|(method, before)| {
        list_addresses(pages, response, before).into_iter().map(|to| find_route(method, &to)).collect::<Vec<_>>()
    });
    offered
        .filter(|route| !visitor.may(route))
        .map(|route| format!("{visitor:?} is offered {} {}", route.method, route.path))
        .collect()
}

async fn try_every_route(fleet: &Fleet, visitor: Visitor) -> Vec<String> {
    let pages = visitor.sign_in(fleet).await;
    let mut wrong = Vec::new();
    for route in routes().iter().filter(|route| route.path != "/sign-out") {
        let response = ask(&pages, route, Fleet::ACCOUNT).await;
        assert!(!response.text().contains(MARKER), "{visitor:?} sees a value at {}", route.path);
        // This role may not even know which stores there are.
        let is_hidden = visitor.0 == Role::Backup && route.needs.is_some() && response.status == 404;
        let works = if route.method == "GET" && visitor.0 != Role::Backup {
            response.status < 400
        } else {
            response.status < 500 && response.status != 401
        };
        let lacks_second_right = matches!(
            (route.method.as_str(), route.path.rsplit('/').next().unwrap(), visitor.0),
            ("POST", "copy", Role::Admin)
                | ("POST", "new-app", Role::Deployer)
                | ("GET", "copy-selected", Role::Deployer)
        );
        let is_right = if visitor.may(route) && !lacks_second_right {
            works && !is_rejection(&response)
        } else {
            is_rejection(&response) || is_hidden
        };
        if !is_right {
            let said =
                response.text().split_once("role=\"alert\"").map(|(_, rest)| rest.to_owned()).unwrap_or_default();
            wrong.push(format!("{visitor:?} gets {} for {} {}: {said}", response.status, route.method, route.path));
        }
        wrong.extend(list_false_offers(visitor, &pages, &response));
        if visitor.0 == Role::SuperAdministrator && visitor.2 == Reach::Account && route.path.contains("{account}") {
            assert_eq!(ask(&pages, route, "canary").await.status, 404, "{} of another account", route.path);
        }
    }
    assert_eq!(pages.post("/sign-out", &[]).await.status, 303);
    if visitor.0 == Role::Backup {
        for route in routes() {
            let response = ask(&pages, route, Fleet::ACCOUNT).await;
            assert!(
                response.status == 401 || response.header("location").is_some_and(|to| to.starts_with("/sign-in")),
                "{} after signing out",
                route.path
            );
        }
    }
    wrong
}

/// A role in one store sees a part of many pages. Each link that it is offered must work, and no page may name another
/// store.
async fn follow_every_link(fleet: &Fleet, visitor: Visitor) -> Vec<String> {
    let pages = visitor.sign_in(fleet).await;
    let mut waiting = vec!["/".to_owned()];
    let mut seen = BTreeSet::new();
    let mut wrong = Vec::new();
    while let Some(address) = waiting.pop() {
        if !seen.insert(find_route("GET", &address).path) {
            continue;
        }
        let response = pages.get(&address).await;
        if response.status >= 400 || response.text().contains("unseen-store") {
            wrong.push(format!("{visitor:?} follows a link to {address}, and gets {}", response.status));
        }
        wrong.extend(list_false_offers(visitor, &pages, &response));
        waiting.extend(list_addresses(&pages, &response, "href"));
        waiting.extend(response.header("location").and_then(|to| to.strip_prefix(&pages.base)).map(str::to_owned));
    }
    assert!(seen.len() > 5, "{seen:?}");
    for route in routes().iter().filter(|route| route.path.contains("{store}")) {
        let path = route
            .path
            .replace("{account}", Fleet::ACCOUNT)
            .replace("{store}", "unseen-store")
            .replace("{secret}", TAKEN);
        let response = if route.method == "POST" { pages.post(&path, &FORM).await } else { pages.get(&path).await };
        assert_eq!(response.status, 404, "{visitor:?}: {path}");
    }
    wrong
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_gives_each_role_exactly_its_rights_on_every_route() {
    let fleet = start(1, 0, None).await;
    fleet.cli.ok(&["quota", "set", "--stores", "10", "--account", Fleet::ACCOUNT]).await;
    fleet.operator().set(TAKEN, MARKER.as_bytes()).await;
    let unseen =
        v1::CreateStoreRequest { account: Fleet::ACCOUNT.into(), name: "unseen-store".into(), ..Default::default() };
    fleet.operator().client.create_store(unseen).await.unwrap();

    let in_store = [Role::Admin, Role::Deployer]
        .map(|role| follow_every_link(&fleet, Visitor(role, Permission::Edit, Reach::Store)));
    let mut wrong = join_all(in_store).await.concat();
    let others = [
        Visitor(Role::SuperAdministrator, Permission::Read, Reach::Cluster),
        Visitor(Role::SuperAdministrator, Permission::Edit, Reach::Account),
        Visitor(Role::Deployer, Permission::Edit, Reach::Account),
    ];
    let visitors = Role::ALL.into_iter().map(|role| Visitor(role, Permission::Edit, Reach::Cluster)).chain(others);
    wrong.extend(join_all(visitors.map(|visitor| try_every_route(&fleet, visitor))).await.concat());
    let wrong = Vec::from_iter(BTreeSet::from_iter(wrong));
    assert!(wrong.is_empty(), "{} are wrong:\n{}", wrong.len(), wrong.join("\n"));
}
