//! Requests every dashboard route as every role. The expected result follows from the route's operation, the permission
//! that the operation requires, and the roles that have this permission.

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

/// The fields of all forms. The values are valid enough to reach the node, and destroy nothing that another request
/// needs.
const FORM: [(&str, &str); 22] = [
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
    ("old_project", "shop"),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reach {
    Cluster,
    Account,
    Store,
}

#[derive(Clone, Copy, Debug)]
struct Visitor {
    role: Role,
    permission: Permission,
    reach: Reach,
}

impl Visitor {
    async fn sign_in(self, fleet: &Fleet) -> Pages {
        let Self { role, permission, reach } = self;
        let account = if reach == Reach::Cluster { "" } else { Fleet::ACCOUNT }.to_owned();
        let store = if reach == Reach::Store { STORE } else { "" }.to_owned();
        let grants = vec![v1::TokenGrant { role: role.name().into(), account, store, ..Default::default() }];
        let request = v1::CreateTokenRequest {
            name: role.name().into(),
            grants,
            permission: permission.name().into(),
            ..Default::default()
        };

        sign_in(fleet, &fleet.operator().client.create_token(request).await.unwrap().token).await
    }

    fn may_use(self, route: &Route) -> bool {
        let Self { role, permission, reach } = self;
        let has = |right: Right| right.roles().contains(role) && permission >= right.permission();

        let Some(operation) = route.needs else { return true };
        // These also change the app's store.
        if ["/edit", "/rename"].iter().any(|end| route.path.ends_with(&format!("/apps/{{kind}}/{{name}}{end}"))) {
            return has(Right::ManageStores) && has(Right::Bind);
        }
        let declared = rpcs().map(|(_, declared)| declared).find(|declared| declared.name == operation);
        match declared.unwrap_or_else(|| panic!("{} needs {operation}, which is no operation", route.path)).need {
            Need::Known | Need::OwnProof => true,
            Need::Everywhere(right) => has(right) && reach == Reach::Cluster,
            Need::Of(right) | Need::Somewhere(right) => has(right),
            Need::OfSeen(see, change) => has(see) && has(change),
        }
    }
}

async fn request_route(pages: &Pages, route: &Route, account: &str) -> RestResponse {
    let consumer = match route.needs {
        // Do not delete what other requests need.
        Some("consumers.delete" | "apps.delete") => "nobody",
        _ if route.path.contains("/apps/") => STORE,
        _ => CONSUMER,
    };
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

/// Returns the page's error, if it has an id, a field's path or an option of the CLI.
fn find_jargon(response: &RestResponse) -> Option<String> {
    let text = response.text();
    let alert = text.split_once("role=\"alert\"")?.1.split_once("<p>")?.1.split_once("</p>")?.0;
    let has_id = alert.split(|letter: char| !letter.is_ascii_hexdigit()).any(|word| word.len() >= 32);
    (has_id || ["[0]", "_ms", " --", "use force", "worker/"].iter().any(|part| alert.contains(part)))
        .then(|| alert.to_owned())
}

/// Lists the addresses that a page has in `attribute`, without the session's base path.
fn list_addresses(pages: &Pages, response: &RestResponse, attribute: &str) -> Vec<String> {
    let text = response.text();
    let start = format!("{attribute}=\"{}", pages.base);
    text.split(&start).skip(1).map(|rest| rest.split('"').next().unwrap().replace("&amp;", "&")).collect()
}

fn find_route(method: &str, address: &str) -> &'static Route {
    let segments: Vec<_> = address.split(['?', '#']).next().unwrap().split('/').collect();
    let matches_address = |route: &&Route| {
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
        .find(matches_address)
        .unwrap_or_else(|| panic!("a page leads to {method} {address}"))
}

/// Lists the links and forms in a page that the visitor is not permitted to use.
fn list_forbidden_links(visitor: Visitor, pages: &Pages, response: &RestResponse) -> Vec<String> {
    let mut forbidden = Vec::new();
    for (method, attribute) in [("GET", "href"), ("POST", "method=\"post\" action")] {
        for address in list_addresses(pages, response, attribute) {
            let route = find_route(method, &address);
            if !visitor.may_use(route) {
                forbidden.push(format!("{visitor:?} is offered {} {}", route.method, route.path));
            }
        }
    }
    forbidden
}

async fn try_every_route(fleet: &Fleet, visitor: Visitor) -> Vec<String> {
    let pages = visitor.sign_in(fleet).await;
    let mut violations = Vec::new();

    for route in routes().iter().filter(|route| route.path != "/sign-out") {
        let response = request_route(&pages, route, Fleet::ACCOUNT).await;
        assert!(!response.text().contains(MARKER), "{visitor:?} sees a value at {}", route.path);

        // The backup role may not even see which stores exist.
        let is_hidden = visitor.role == Role::Backup && route.needs.is_some() && response.status == 404;
        let works = if route.method == "GET" && visitor.role != Role::Backup {
            response.status < 400
        } else {
            response.status < 500 && response.status != 401
        };
        let lacks_second_permission = matches!(
            (route.method.as_str(), route.path.rsplit('/').next().unwrap(), visitor.role),
            ("POST", "copy", Role::Admin)
                | ("POST", "new-app", Role::Deployer)
                | ("GET", "copy-selected", Role::Deployer)
        );
        let is_expected = if visitor.may_use(route) && !lacks_second_permission {
            works && !is_rejection(&response)
        } else {
            is_rejection(&response) || is_hidden
        };

        if !is_expected {
            let alert =
                response.text().split_once("role=\"alert\"").map(|(_, rest)| rest.to_owned()).unwrap_or_default();
            violations
                .push(format!("{visitor:?} gets {} for {} {}: {alert}", response.status, route.method, route.path));
        }

        violations.extend(find_jargon(&response).map(|alert| format!("{} {} says: {alert}", route.method, route.path)));
        violations.extend(list_forbidden_links(visitor, &pages, &response));
        if visitor.role == Role::SuperAdministrator
            && visitor.reach == Reach::Account
            && route.path.contains("{account}")
        {
            assert_eq!(request_route(&pages, route, "canary").await.status, 404, "{} of another account", route.path);
        }
    }

    assert_eq!(pages.post("/sign-out", &[]).await.status, 303);
    if visitor.role == Role::Backup {
        for route in routes() {
            let response = request_route(&pages, route, Fleet::ACCOUNT).await;
            assert!(
                response.status == 401 || response.header("location").is_some_and(|to| to.starts_with("/sign-in")),
                "{} after signing out",
                route.path
            );
        }
    }

    violations
}

/// Crawls the dashboard with a role that is limited to one store. Every link offered must work, and no page may name
/// another store.
async fn follow_every_link(fleet: &Fleet, visitor: Visitor) -> Vec<String> {
    let pages = visitor.sign_in(fleet).await;
    let mut pending = vec!["/".to_owned()];
    let mut visited = BTreeSet::new();
    let mut violations = Vec::new();

    while let Some(address) = pending.pop() {
        if !visited.insert(find_route("GET", &address).path) {
            continue;
        }

        let response = pages.get(&address).await;
        if response.status >= 400 || response.text().contains("unseen-store") {
            violations.push(format!("{visitor:?} follows a link to {address}, and gets {}", response.status));
        }
        violations.extend(list_forbidden_links(visitor, &pages, &response));
        pending.extend(list_addresses(&pages, &response, "href"));
        pending.extend(response.header("location").and_then(|to| to.strip_prefix(&pages.base)).map(str::to_owned));
    }
    assert!(visited.len() > 5, "{visited:?}");

    for route in routes().iter().filter(|route| route.path.contains("{store}")) {
        let path = route
            .path
            .replace("{account}", Fleet::ACCOUNT)
            .replace("{store}", "unseen-store")
            .replace("{secret}", TAKEN);
        let response = if route.method == "POST" { pages.post(&path, &FORM).await } else { pages.get(&path).await };
        assert_eq!(response.status, 404, "{visitor:?}: {path}");
    }

    violations
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_enforces_role_permissions_on_every_route() {
    let fleet = start(1, 0, None).await;
    fleet.cli.ok(&["account", "quota", "set", "--stores", "10", "--account", Fleet::ACCOUNT]).await;
    fleet.operator().set(TAKEN, MARKER.as_bytes()).await;
    let unseen =
        v1::CreateStoreRequest { account: Fleet::ACCOUNT.into(), name: "unseen-store".into(), ..Default::default() };
    fleet.operator().client.create_store(unseen).await.unwrap();

    // The default store becomes that of an app, which also has a secret from the unseen store.
    let run = async |stdin: &[u8], line: &str| {
        let words: Vec<_> = line.split(' ').chain(["--account", Fleet::ACCOUNT]).collect();
        let run = fleet.cli.pipe(stdin, &words).await;
        assert_eq!(run.code, 0, "{run:?}");
    };
    run(b"", "app create default --project shop --yes").await;
    run(MARKER.as_bytes(), "secret create unseen-store/SHARED").await;

    // The Deployer of an app's store may see all of the app's bindings, and the Admin may not.
    let in_store = |role| Visitor { role, permission: Permission::Edit, reach: Reach::Store };
    let mut violations = follow_every_link(&fleet, in_store(Role::Deployer)).await;
    run(b"", "consumer bind default FROM_ELSEWHERE=unseen-store/SHARED").await;
    violations.extend(follow_every_link(&fleet, in_store(Role::Admin)).await);

    let others = [
        Visitor { role: Role::SuperAdministrator, permission: Permission::Read, reach: Reach::Cluster },
        Visitor { role: Role::SuperAdministrator, permission: Permission::Edit, reach: Reach::Account },
        Visitor { role: Role::Deployer, permission: Permission::Edit, reach: Reach::Account },
    ];
    let visitors = tests::support::matrix::list_token_roles()
        .map(|role| Visitor { role, permission: Permission::Edit, reach: Reach::Cluster })
        .chain(others);
    violations.extend(join_all(visitors.map(|visitor| try_every_route(&fleet, visitor))).await.concat());

    let violations = Vec::from_iter(BTreeSet::from_iter(violations));
    assert!(violations.is_empty(), "{} are wrong:\n{}", violations.len(), violations.join("\n"));
}
