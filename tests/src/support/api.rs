//! A cluster with accounts, and API users with their own programs and tokens.

use serde_json::Value;

use crate::{
    clients::{Programs, Rest, Wrangler},
    process::{Fleet, Role, Run},
};

/// A cluster for API tests. Its edges are used to read secret values back.
pub struct TestCluster {
    pub fleet: Fleet,
}

impl TestCluster {
    pub async fn new(edges: usize) -> Self {
        Self { fleet: Fleet::start(1, edges).await }
    }

    /// Three control nodes and an edge.
    pub async fn with_three_voters() -> Self {
        Self { fleet: Fleet::start(3, 1).await }
    }

    /// Creates an account and returns its id.
    pub async fn account(&self, name: &str) -> String {
        let created = self.fleet.cli.ok(&["--format", "json", "account", "create", name]).await.json();
        text(&created, "id")
    }

    /// Returns the id of the operator's store. Querying it through wrangler would take seconds.
    pub async fn store_id(&self) -> String {
        text(
            &self.fleet.cli.ok(&["--format", "json", "-a", Fleet::ACCOUNT, "store", "show", "default"]).await.json(),
            "id",
        )
    }

    /// Creates a token with these roles.
    pub async fn token(&self, name: &str, grants: &[String]) -> String {
        let grants = grants.iter().flat_map(|grant| ["--grant", grant.as_str()]);
        let arguments: Vec<_> = ["--format", "json", "token", "create", name].into_iter().chain(grants).collect();
        text(&self.fleet.cli.ok(&arguments).await.json(), "token")
    }

    /// A REST client with the first operator's token, at one of the control nodes.
    pub fn rest(&self, node: &str) -> Rest {
        let (ca, token) = self.fleet.credentials();
        Rest::new(self.fleet.address(node), &ca, &token)
    }

    /// The API's base URL on a control node.
    pub fn base(&self, node: &str) -> String {
        format!("https://{}/client/v4", self.fleet.address(node))
    }

    /// Creates a wrangler user with a token and an optional account. The canary search covers the user's directory.
    pub fn user(&self, name: &str, token: &str, account: Option<&str>) -> Programs {
        let (ca, _) = self.fleet.credentials();
        // Any node accepts any request, so there is no need to find the leader.
        let node = self.fleet.names(Role::Control).pop().unwrap();

        let programs = Programs::new(&self.fleet.dir().join(format!("user-{name}")), &ca);
        let programs =
            programs.with(&[("CLOUDFLARE_API_BASE_URL", &self.base(&node)), ("CLOUDFLARE_API_TOKEN", token)]);
        match account {
            Some(account) => programs.with(&[("CLOUDFLARE_ACCOUNT_ID", account)]),
            None => programs,
        }
    }
}

pub fn text(value: &Value, field: &str) -> String {
    value[field].as_str().unwrap_or_else(|| panic!("no {field}: {value}")).to_owned()
}

/// The rows of the table that a command prints, split into cells. The header is left out.
pub fn rows(run: &Run) -> Vec<Vec<String>> {
    let cells = |line: &str| line.trim().trim_matches('│').split('│').map(|cell| cell.trim().to_owned()).collect();
    run.stdout.lines().filter(|line| line.trim_start().starts_with('│')).skip(1).map(cells).collect()
}

/// Runs a wrangler command that must succeed.
pub async fn run_wrangler(which: Wrangler, user: &Programs, stdin: &str, arguments: &[&str]) -> Run {
    let run = user.wrangler(which, stdin.as_bytes(), arguments).await;
    assert_eq!(run.code, 0, "wrangler {}: {}{}", arguments.join(" "), run.stdout, run.stderr);
    run
}

/// Runs a wrangler command that must fail and print every string in `expected`.
pub async fn assert_wrangler_fails(
    which: Wrangler,
    user: &Programs,
    stdin: &str,
    arguments: &[&str],
    expected: &[&str],
) {
    let run = user.wrangler(which, stdin.as_bytes(), arguments).await;
    let output = format!("{}{}", run.stdout, run.stderr);

    assert_eq!(run.code, 1, "wrangler {}: {output}", arguments.join(" "));
    for part in expected {
        assert!(output.contains(part), "wrangler {} did not print {part:?}: {output}", arguments.join(" "));
    }
}
