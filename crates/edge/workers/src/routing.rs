//! Finds the worker for a request: by a `[[route]]` of the configuration, by a route of its own, or by its name in the
//! host.
//!
//! Anyone who may deploy can declare any route, so accounts must be prevented from hijacking each other's requests.
//! Cookies are scoped to a host, so each host belongs to one account, regardless of paths. The operator assigns hosts
//! with `[[account]]`. Any other host stays with the account that claimed it first. If that is unknown, as after a
//! restart, no account gets the host.

use std::collections::{BTreeSet, HashMap};

use runtime::config::WorkersConfig;
use types::{HostPattern, RoutePattern};

use crate::plan::{Plan, WorkerPlan};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct WorkerKey {
    pub(crate) account: String,
    pub(crate) name: String,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Miss {
    NoWorker,
    /// Several accounts claim the host, and none clearly claimed it first.
    Contested,
}

#[derive(Default)]
pub(crate) struct Routing {
    /// The hosts of each `[[account]]`, with its id.
    owners: Vec<(HostPattern, String)>,
    /// The accounts that have an `[[account]]`, and so serve only their own hosts.
    confined: Vec<String>,
    configured: Vec<ConfiguredRoute>,
    claims: Vec<Claim>,
    contested: BTreeSet<String>,
    /// The number of plans received so far. It serves as the clock for `Claim::since`.
    plan_count: u64,
}

#[derive(Clone)]
struct ConfiguredRoute {
    pattern: RoutePattern,
    worker: String,
    account: Option<String>,
}

/// A worker's claim to a set of hosts, through a route or through its name.
struct Claim {
    worker: WorkerKey,
    kind: ClaimKind,
    /// The value of `plan_count` when the account's uninterrupted claim to these hosts began. The oldest claim wins.
    since: u64,
}

enum ClaimKind {
    Name,
    Route(RoutePattern),
    Configured(ConfiguredRoute),
}

impl Routing {
    /// Creates the routing from the configuration, whose patterns were validated when it was loaded.
    pub(crate) fn new(config: &WorkersConfig) -> Self {
        let hosts = config
            .account
            .iter()
            .flat_map(|account| account.hosts.iter().map(|host| (host, account.id.to_ascii_lowercase())));
        let configured = config.route.iter().filter_map(|route| {
            let worker = route.worker.clone();
            let account = route.account.as_deref().map(str::to_ascii_lowercase);
            Some(ConfiguredRoute { pattern: route.pattern.parse().ok()?, worker, account })
        });

        Self {
            owners: hosts.filter_map(|(host, id)| Some((HostPattern::parse(host)?, id))).collect(),
            confined: config.account.iter().map(|account| account.id.to_ascii_lowercase()).collect(),
            configured: configured.collect(),
            ..Self::default()
        }
    }

    /// Replaces the `[[account]]` and `[[route]]` tables. Existing claims keep their age.
    pub(crate) fn with_config(&self, config: &WorkersConfig, plan: &Plan) -> Self {
        Self::new(config).claim_hosts(self, plan)
    }

    pub(crate) fn with_plan(&self, plan: &Plan) -> Self {
        let owners = self.owners.clone();
        let confined = self.confined.clone();
        let configured = self.configured.clone();
        Self { owners, confined, configured, ..Self::default() }.claim_hosts(self, plan)
    }

    fn claim_hosts(self, earlier: &Self, plan: &Plan) -> Self {
        let mut next = Self { plan_count: earlier.plan_count + 1, ..self };

        // If a host was already claimed in the previous plan, keep the claim's original `since`, because the oldest
        // claim wins.
        let ages: HashMap<_, _> = earlier.claims.iter().map(|claim| (claim.subject(), claim.since)).collect();
        for (account, worker) in
            plan.accounts.iter().flat_map(|account| account.workers.iter().map(|worker| (&account.id, worker)))
        {
            for kind in next.list_claim_kinds(account, worker) {
                let mut claim = Claim {
                    worker: WorkerKey { account: account.clone(), name: worker.name.clone() },
                    kind,
                    since: next.plan_count,
                };
                claim.since = ages.get(&claim.subject()).copied().unwrap_or(next.plan_count);
                next.claims.push(claim);
            }
        }

        if plan.accounts.len() > 1 {
            let is_contested = |host: &String| {
                next.claims_at(host).map(|claim| &claim.worker.account).collect::<BTreeSet<_>>().len() > 1
            };
            next.contested = next.claims.iter().map(Claim::sample_host).filter(is_contested).collect();
        }
        for host in next.contested.difference(&earlier.contested) {
            tracing::warn!(
                host,
                "several accounts claim this host; assign it to one with [[account]] in the configuration"
            );
        }

        next
    }

    fn list_claim_kinds(&self, account: &str, worker: &WorkerPlan) -> Vec<ClaimKind> {
        let targets_worker = |route: &&ConfiguredRoute| {
            route.worker == worker.name && route.account.as_ref().is_none_or(|id| id == account)
        };
        let configured = self.configured.iter().filter(targets_worker).cloned().map(ClaimKind::Configured);

        let own = worker.routes.iter().filter_map(|route| {
            // Skip invalid routes, which only an earlier release of the control plane can have stored.
            route
                .parse()
                .inspect_err(|error| tracing::debug!(worker = worker.name, %error, "skipped an invalid route"))
                .ok()
        });

        configured.chain(own.map(ClaimKind::Route)).chain((!worker.private).then_some(ClaimKind::Name)).collect()
    }

    /// Returns the worker that serves a request. `host` and `path` must be normalised.
    pub(crate) fn find_worker(&self, host: &str, path: &str) -> Result<&WorkerKey, Miss> {
        let mut claims: Vec<&Claim> = self.claims_at(host).collect();

        // A matching `[[route]]` overrides all other claims.
        let configured = self
            .configured
            .iter()
            .filter(|route| route.pattern.matches(host, path))
            .max_by_key(|route| route.pattern.rank());
        if let Some(route) = configured {
            claims.retain(|claim| {
                matches!(
                    &claim.kind,
                    ClaimKind::Configured(claimed) if claimed.pattern == route.pattern && claimed.worker == route.worker
                )
            });
        }

        // Choose the account that owns the host, then its best-ranked claim.
        let account = choose_account(&claims, host)?;
        let rank = |claim: &Claim| match claim.pattern() {
            Some(pattern) => pattern.matches(host, path).then(|| Some(pattern.rank())),
            // A match by worker name ranks below every route.
            None => Some(None),
        };
        let matching = claims
            .iter()
            .filter(|claim| claim.worker.account == account)
            .filter_map(|claim| Some((rank(claim)?, &claim.worker)));
        matching.max_by_key(|(rank, _)| *rank).map(|(_, worker)| worker).ok_or(Miss::NoWorker)
    }

    pub(crate) fn contested_hosts(&self) -> Vec<&str> {
        self.contested.iter().map(String::as_str).collect()
    }

    /// The claims on a host that the configuration allows.
    fn claims_at<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a Claim> {
        let owner = self.owners.iter().filter(|(hosts, _)| hosts.matches(host)).max_by_key(|(hosts, _)| hosts.rank());
        self.claims.iter().filter(move |claim| claim.covers(host)).filter(move |claim| match (&claim.kind, owner) {
            (ClaimKind::Configured(ConfiguredRoute { account: Some(_), .. }), _) => true,
            (_, Some((_, owner))) => claim.worker.account == *owner,
            (_, None) => !self.confined.contains(&claim.worker.account),
        })
    }
}

/// Chooses the account that claimed the host first.
fn choose_account<'a>(claims: &[&'a Claim], host: &str) -> Result<&'a str, Miss> {
    let first = *claims.iter().min_by_key(|claim| claim.since).ok_or(Miss::NoWorker)?;
    let (own, rivals): (Vec<&Claim>, Vec<&Claim>) =
        claims.iter().partition(|claim| claim.worker.account == first.worker.account);

    // A broad claim does not beat another account's claim to this specific host. Otherwise an early `*/*`, or a worker
    // named `www`, would capture hosts that other accounts add later.
    let is_incidental =
        !own.iter().any(|claim| claim.is_specific_to(host)) && rivals.iter().any(|claim| claim.is_specific_to(host));
    if is_incidental || rivals.iter().any(|claim| claim.since == first.since) {
        return Err(Miss::Contested);
    }

    Ok(&first.worker.account)
}

impl Claim {
    fn pattern(&self) -> Option<&RoutePattern> {
        match &self.kind {
            ClaimKind::Name => None,
            ClaimKind::Route(pattern) | ClaimKind::Configured(ConfiguredRoute { pattern, .. }) => Some(pattern),
        }
    }

    fn covers(&self, host: &str) -> bool {
        match self.pattern() {
            Some(pattern) => pattern.hosts().matches(host),
            None => host.split('.').next().is_some_and(|first| first.eq_ignore_ascii_case(&self.worker.name)),
        }
    }

    /// Whether this claim, which must cover `host`, is aimed at it instead of matching it by accident. A route is
    /// specific unless its host pattern is `*`. A claim by worker name is specific only to `NAME.localhost`.
    fn is_specific_to(&self, host: &str) -> bool {
        self.pattern().map_or_else(|| host == self.sample_host(), |pattern| !pattern.hosts().is_any())
    }

    /// A host that the claim covers.
    fn sample_host(&self) -> String {
        self.pattern().map_or_else(
            || format!("{}.localhost", self.worker.name.to_ascii_lowercase()),
            |pattern| pattern.hosts().to_string(),
        )
    }

    /// Returns the key that identifies this claim from one plan to the next. The key omits a route's path and worker,
    /// so an account does not lose a host by changing either.
    fn subject(&self) -> (String, bool, String) {
        (self.worker.account.clone(), self.pattern().is_some(), self.sample_host())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::plan::AccountPlan;

    const A: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
    const B: &str = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";

    fn configure(text: &str) -> Routing {
        Routing::new(&runtime::config::parse(Path::new("workers.toml"), text).unwrap())
    }

    /// A worker is written as its name and its routes. A worker named `private` is private.
    fn plan(workers_a: &[&str], workers_b: &[&str]) -> Plan {
        let worker = |text: &&str| {
            let mut words = text.split(' ').map(str::to_owned);
            let name = words.next().unwrap();
            WorkerPlan {
                private: name == "private",
                name,
                routes: words.collect(),
                shares: Vec::new(),
                versions: Vec::new(),
            }
        };

        let accounts = [(A, workers_a), (B, workers_b)]
            .map(|(id, workers)| AccountPlan { id: id.to_owned(), workers: workers.iter().map(worker).collect() });
        Plan { accounts: accounts.into() }
    }

    fn find(routing: &Routing, address: &str) -> String {
        let (host, path) = address.split_at(address.find('/').unwrap());
        routing
            .find_worker(host, path)
            .map_or_else(|miss| format!("{miss:?}"), |worker| format!("{}:{}", &worker.account[..1], worker.name))
    }

    #[test]
    fn request_goes_to_the_worker_with_the_most_specific_route() {
        let routing = configure("[[route]]\npattern = \"old.example.com/*\"\nworker = \"shop\"\n");
        let workers = ["shop example.com/*", "api example.com/api/* *.example.com/*", "private private.org/public/*"];
        let routing = routing.with_plan(&plan(&workers, &[]));

        let cases = [
            ("example.com/", "a:shop"),
            ("example.com/api/1", "a:api"),
            ("shop.example.com/", "a:api"),
            ("old.example.com/", "a:shop"),
            ("shop.localhost/", "a:shop"),
            ("127.0.0.1/", "NoWorker"),
            ("private.org/public/a", "a:private"),
            ("private.org/admin", "NoWorker"),
            ("private.localhost/", "NoWorker"),
        ];
        for (address, found) in cases {
            assert_eq!(find(&routing, address), found, "{address}");
        }
    }

    #[test]
    fn second_account_cannot_take_over_a_claimed_host() {
        let workers_b = ["shop shop.example.com/app*", "blog"];
        let both = plan(&["mine shop.example.com/app/login* */*", "blog"], &workers_b);
        let routing = configure("").with_plan(&plan(&[], &workers_b)).with_plan(&both);
        assert_eq!(find(&routing, "shop.example.com/app/login"), "b:shop");
        assert_eq!(find(&routing, "blog.localhost/"), "b:blog");
        assert_eq!(routing.contested_hosts(), ["blog.localhost", "shop.example.com", "shop.localhost"]);

        let routing = routing.with_plan(&plan(
            &["mine shop.example.com/app/login* */*"],
            &["moved shop.example.com/*", "new new.org/*"],
        ));
        assert_eq!(find(&routing, "shop.example.com/app/login"), "b:moved");
        assert_eq!([find(&routing, "new.org/"), find(&routing, "new.localhost/")], ["Contested"; 2]);
        assert_eq!(find(&configure("").with_plan(&both), "shop.example.com/app/login"), "Contested", "after a restart");
    }

    #[test]
    fn account_serves_exactly_the_hosts_assigned_to_it() {
        let text = format!(
            "[[account]]\nid = \"{B}\"\nhosts = [\"*.example.com\"]\n[[route]]\npattern = \"old.org/*\"\nworker = \
             \"shop\"\naccount = \"{B}\"\n"
        );
        let workers_a = ["shop shop.example.com/login* old.org/login*"];
        let routing =
            configure(&text).with_plan(&plan(&workers_a, &[])).with_plan(&plan(&workers_a, &["shop other.org/*"]));

        let found = ["shop.example.com/login", "old.org/login", "shop.localhost/", "other.org/"]
            .map(|address| find(&routing, address));
        assert_eq!(found, ["b:shop", "b:shop", "a:shop", "NoWorker"]);
    }
}
