//! Finds the worker for a request: by a `[[route]]` of the configuration, by a route of its own, or by its name in the
//! host.
//!
//! Whoever may deploy can write any route, so accounts must be kept from taking each other's requests. Cookies belong
//! to a host, so a host belongs to one account, whatever the paths are. The operator assigns hosts with `[[account]]`.
//! Any other host stays with the account that claimed it first. Where that is not known, as after a restart, nobody
//! gets it.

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
    /// Several accounts claim the host, and none came first.
    Contested,
}

#[derive(Default)]
pub(crate) struct Routing {
    /// The hosts of each `[[account]]`, with its id.
    owners: Vec<(HostPattern, String)>,
    /// The accounts that have an `[[account]]`, and so answer at their own hosts only.
    confined: Vec<String>,
    configured: Vec<ConfiguredRoute>,
    claims: Vec<Claim>,
    contested: BTreeSet<String>,
    /// The number of plans so far.
    plans: u64,
}

#[derive(Clone)]
struct ConfiguredRoute {
    pattern: RoutePattern,
    worker: String,
    account: Option<String>,
}

/// A way to reach a worker.
struct Claim {
    worker: WorkerKey,
    way: Way,
    /// The account has claimed these hosts in every plan since this one.
    since: u64,
}

enum Way {
    Name,
    Route(RoutePattern),
    Configured(ConfiguredRoute),
}

impl Routing {
    /// The configuration was checked when it was loaded, so all its patterns parse.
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

    pub(crate) fn with_plan(&self, plan: &Plan) -> Self {
        let owners = self.owners.clone();
        let confined = self.confined.clone();
        let configured = self.configured.clone();
        let mut next = Self { owners, confined, configured, plans: self.plans + 1, ..Self::default() };
        let ages: HashMap<_, _> = self.claims.iter().map(|claim| (claim.subject(), claim.since)).collect();
        for (account, worker) in
            plan.accounts.iter().flat_map(|account| account.workers.iter().map(|worker| (&account.id, worker)))
        {
            for way in self.list_ways(account, worker) {
                let mut claim = Claim {
                    worker: WorkerKey { account: account.clone(), name: worker.name.clone() },
                    way,
                    since: next.plans,
                };
                claim.since = ages.get(&claim.subject()).copied().unwrap_or(next.plans);
                next.claims.push(claim);
            }
        }
        if plan.accounts.len() > 1 {
            let is_contested = |host: &String| {
                next.claims_at(host).map(|claim| &claim.worker.account).collect::<BTreeSet<_>>().len() > 1
            };
            next.contested = next.claims.iter().map(Claim::sample_host).filter(is_contested).collect();
        }
        for host in next.contested.difference(&self.contested) {
            tracing::warn!(
                host,
                "several accounts claim this host; assign it to one with [[account]] in the configuration"
            );
        }
        next
    }

    fn list_ways(&self, account: &str, worker: &WorkerPlan) -> Vec<Way> {
        let is_for_it = |route: &&ConfiguredRoute| {
            route.worker == worker.name && route.account.as_ref().is_none_or(|id| id == account)
        };
        let configured = self.configured.iter().filter(is_for_it).cloned().map(Way::Configured);
        let own = worker.routes.iter().filter_map(|route| {
            // Only a control plane of an earlier release has stored such a route.
            route
                .parse()
                .inspect_err(|error| tracing::debug!(worker = worker.name, %error, "skipped an invalid route"))
                .ok()
        });
        configured.chain(own.map(Way::Route)).chain((!worker.private).then_some(Way::Name)).collect()
    }

    /// The host and the path must be in their normal forms.
    pub(crate) fn find_worker(&self, host: &str, path: &str) -> Result<&WorkerKey, Miss> {
        let mut claims: Vec<&Claim> = self.claims_at(host).collect();
        let configured = self
            .configured
            .iter()
            .filter(|route| route.pattern.matches(host, path))
            .max_by_key(|route| route.pattern.rank());
        if let Some(route) = configured {
            claims.retain(|claim| {
                matches!(
                    &claim.way,
                    Way::Configured(its) if its.pattern == route.pattern && its.worker == route.worker
                )
            });
        }
        let account = choose_account(&claims, host)?;
        let rank = |claim: &Claim| match claim.pattern() {
            Some(pattern) => pattern.matches(host, path).then(|| Some(pattern.rank())),
            // A name goes after every route.
            None => Some(None),
        };
        let fitting = claims
            .iter()
            .filter(|claim| claim.worker.account == account)
            .filter_map(|claim| Some((rank(claim)?, &claim.worker)));
        fitting.max_by_key(|(rank, _)| *rank).map(|(_, worker)| worker).ok_or(Miss::NoWorker)
    }

    pub(crate) fn contested_hosts(&self) -> Vec<&str> {
        self.contested.iter().map(String::as_str).collect()
    }

    /// The claims on a host that the configuration allows.
    fn claims_at<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a Claim> {
        let owner = self.owners.iter().filter(|(hosts, _)| hosts.matches(host)).max_by_key(|(hosts, _)| hosts.rank());
        self.claims.iter().filter(move |claim| claim.covers(host)).filter(move |claim| match (&claim.way, owner) {
            (Way::Configured(ConfiguredRoute { account: Some(_), .. }), _) => true,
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
    // Otherwise an early `*/*`, or a worker called `www`, would get the hosts that other accounts bring later.
    let is_only_by_chance = !own.iter().any(|claim| claim.names(host)) && rivals.iter().any(|claim| claim.names(host));
    if is_only_by_chance || rivals.iter().any(|claim| claim.since == first.since) {
        return Err(Miss::Contested);
    }
    Ok(&first.worker.account)
}

impl Claim {
    fn pattern(&self) -> Option<&RoutePattern> {
        match &self.way {
            Way::Name => None,
            Way::Route(pattern) | Way::Configured(ConfiguredRoute { pattern, .. }) => Some(pattern),
        }
    }

    fn covers(&self, host: &str) -> bool {
        match self.pattern() {
            Some(pattern) => pattern.hosts().matches(host),
            None => host.split('.').next().is_some_and(|first| first.eq_ignore_ascii_case(&self.worker.name)),
        }
    }

    /// Tells if the claim is meant for this host, which it covers. A name and a `*` cover hosts of every domain.
    fn names(&self, host: &str) -> bool {
        self.pattern().map_or_else(|| host == self.sample_host(), |pattern| !pattern.hosts().is_any())
    }

    /// A host that the claim covers.
    fn sample_host(&self) -> String {
        self.pattern().map_or_else(
            || format!("{}.localhost", self.worker.name.to_ascii_lowercase()),
            |pattern| pattern.hosts().to_string(),
        )
    }

    /// Claims with the same subject have the same age. So an account keeps a host when it changes a path or moves a
    /// route.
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

    /// A worker is written as its name and its routes. The name `private` makes it so.
    fn plan(of_a: &[&str], of_b: &[&str]) -> Plan {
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
        let accounts = [(A, of_a), (B, of_b)]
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
    fn worker_is_found_by_the_closest_route_and_else_by_its_name_unless_it_is_private() {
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
    fn host_that_two_accounts_claim_serves_nobody_new() {
        let of_b = ["shop shop.example.com/app*", "blog"];
        let both = plan(&["mine shop.example.com/app/login* */*", "blog"], &of_b);
        let routing = configure("").with_plan(&plan(&[], &of_b)).with_plan(&both);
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
    fn account_with_hosts_answers_there_alone_and_nowhere_else() {
        let text = format!(
            "[[account]]\nid = \"{B}\"\nhosts = [\"*.example.com\"]\n[[route]]\npattern = \"old.org/*\"\nworker = \
             \"shop\"\naccount = \"{B}\"\n"
        );
        let of_a = ["shop shop.example.com/login* old.org/login*"];
        let routing = configure(&text).with_plan(&plan(&of_a, &[])).with_plan(&plan(&of_a, &["shop other.org/*"]));
        let found = ["shop.example.com/login", "old.org/login", "shop.localhost/", "other.org/"]
            .map(|address| find(&routing, address));
        assert_eq!(found, ["b:shop", "b:shop", "a:shop", "NoWorker"]);
    }
}
