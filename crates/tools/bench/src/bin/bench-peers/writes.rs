//! Measures durable writes to three nodes: single values and batches, with and without an edge, and values in a store
//! that many apps share.
//!
//! The writers call the leader, and a quorum syncs before the response. In Cinnabar, each has an app with a token, 32
//! secrets and a shared store. A batch is one transaction in etcd.

use bench::{Apps, Records};
use runtime::OsEntropy;

use crate::{
    callers::{Case, run_callers},
    cinnabar::Cinnabar,
    etcd::Etcd,
    footprint::wait_until_idle,
    plan::{CONNECTIONS, OTHER_CINNABAR, OTHER_ETCD, Plan, key, pluralise},
    report::{RatioBasis, Row, Section},
};

const ETCD_PLAIN: &str = "on a quorum's disks; no TLS, no access rules, plain text";
const ETCD_TLS: &str = "on a quorum's disks; TLS with certificates on both sides, no access rules, plain text";
const CINNABAR: &str = "on a quorum's disks; TLS among all, token, access checked, value encrypted, audited";
const UNBOUND: &str = "cinnabar, unbound store";

/// Writers that each replace the same number of values with every call.
#[derive(Clone, Copy)]
struct Load {
    writers: u32,
    values: u32,
    /// Whether each write picks a random key, so that keys have few versions and are not in the processor's cache.
    /// Otherwise each writer has its own keys.
    is_scattered: bool,
    /// Whether an edge, or one of etcd's watchers, receives every change.
    is_followed: bool,
}

const SCATTERED: Load = Load { is_scattered: true, ..Load::singles(64) };
const BATCHES: Load = Load { values: Apps::SECRETS, ..Load::singles(4) };
const FOLLOWED_LOADS: [Load; 2] =
    [Load { is_followed: true, ..Load::singles(1) }, Load { is_followed: true, ..Load::singles(64) }];
const SHARED_LOADS: [Load; 2] = [Load::singles(1), Load { values: 20, ..Load::singles(1) }];

impl Load {
    const fn singles(writers: u32) -> Self {
        Self { writers, values: 1, is_scattered: false, is_followed: false }
    }

    fn name(self) -> String {
        let mut name = pluralise(self.writers, "writer");
        if self.values > 1 {
            name += &format!(", batches of {}", self.values);
        }
        if self.is_scattered {
            name += ", scattered";
        }
        if self.is_followed {
            name += ", one edge or watcher";
        }
        name
    }
}

/// The rows of one round, by section.
#[derive(Default)]
struct Round {
    writes: Vec<Row>,
    shared: Vec<Row>,
    edge: Vec<Row>,
}

pub(crate) async fn measure(plan: &Plan, progress: &impl Fn(&str)) -> [Section; 3] {
    let other = format!("{OTHER_ETCD}, TLS");
    let mut versions = vec![("etcd", &plan.programs, false), ("etcd, TLS", &plan.programs, true)];
    versions.extend(plan.other_etcd.as_ref().map(|programs| (other.as_str(), programs, true)));
    if plan.alone {
        versions.clear();
    }

    let singles = plan.writers.iter().copied().map(Load::singles);
    let loads: Vec<_> = singles.chain([BATCHES, SCATTERED]).collect();
    let apps = loads.iter().map(|load| load.writers).fold(plan.apps, u32::max);

    let mut rounds = Vec::new();
    for number in 1..=plan.rounds {
        let mut round = Round::default();
        for &(system, programs, tls) in &versions {
            progress(&format!("writes, round {number}: {system}"));
            let dir = plan.dir();
            let etcd = Etcd::start(programs, dir.path(), tls).await;
            let promise = if tls { ETCD_TLS } else { ETCD_PLAIN };
            round.writes.extend(measure_etcd(plan, &etcd, system, promise, apps, &loads).await);
        }

        for (system, program) in plan.builds() {
            let progress = |load: Load| progress(&format!("writes, round {number}: {system}, {}", load.name()));
            let mut cinnabar = Cinnabar::start(plan, program, Apps::SECRETS).await;
            let apps = Apps::create(&cinnabar.records, apps).await.expect("apps");
            let voters = cinnabar.voters().await;

            wait_until_idle(plan.duration, &voters).await;
            for &load in &loads {
                progress(load);
                round.writes.push(measure_apps(plan, &cinnabar, system, &voters, load, &apps).await);
            }
            round.shared.extend(measure_shared(plan, &cinnabar, system, &apps).await);

            let edge = [cinnabar.add_edge(1).await];
            for load in FOLLOWED_LOADS {
                progress(load);
                round.writes.push(measure_apps(plan, &cinnabar, system, &voters, load, &apps).await);
                round.edge.push(measure_apps(plan, &cinnabar, system, &edge, load, &apps).await);
            }
        }
        rounds.push(round);
    }

    summarise(plan, &rounds, &other)
}

fn summarise(plan: &Plan, rounds: &[Round], other_etcd: &str) -> [Section; 3] {
    let select = |rows: fn(&Round) -> &Vec<Row>| rounds.iter().map(rows).cloned().collect::<Vec<_>>();

    let note = format!(
        "Three nodes, each with its own directory on one disk, fsync on. Each writer writes its own keys at the \
         leader, one call at a time; writers share {CONNECTIONS} connections. In Cinnabar, each has an app with a \
         token and a shared store. Scattered writes pick one of {} keys at random. A batch is one transaction in \
         etcd, and its figures are per value. A watcher keeps nothing, and runs in the callers' process. An edge is a \
         process that verifies and syncs each change. Server cpu is that of the three nodes.",
        plan.apps * Apps::SECRETS
    );
    let writes =
        Section::from_rounds("Durable writes", &note, RatioBasis::Rate, "etcd", &select(|round| &round.writes));

    let note = format!("The same cluster. {} apps read the shared store. Figures are per value.", plan.apps);
    let shared = select(|round| &round.shared);
    let edge = select(|round| &round.edge);
    let edge_note = "The same writes with one edge. Server cpu is that of the edge alone, for one change.";
    [
        writes.with_ratios_to("etcd, TLS").with_ratios_to(other_etcd).with_ratios_to(OTHER_CINNABAR),
        Section::from_rounds("Writes to a shared store", &note, RatioBasis::Cpu, UNBOUND, &shared),
        Section::from_rounds("An edge's cost of a change", edge_note, RatioBasis::Cpu, OTHER_CINNABAR, &edge),
    ]
}

fn pick_below(end: u32) -> u32 {
    u32::from_be_bytes(OsEntropy::bytes()) % end
}

/// Stores as many keys as the apps in Cinnabar have, and measures each load, and then those with a watcher.
async fn measure_etcd(plan: &Plan, etcd: &Etcd, system: &str, promise: &str, apps: u32, loads: &[Load]) -> Vec<Row> {
    let client = etcd.client(1);
    let keys = apps * Apps::SECRETS;
    for first in (0..keys).step_by(Apps::SECRETS as usize) {
        client.put_all(0, (first..first + Apps::SECRETS).map(|number| (key(number), plan.value())).collect()).await;
    }

    let pids = etcd.pids();
    wait_until_idle(plan.duration, &pids).await;
    let case = |load: Load| Case { case: load.name(), system, promise, pids: &pids };
    let mut rows = Vec::new();
    for &load in loads {
        rows.push(measure_puts(plan, etcd, case(load), load, keys).await);
    }

    let mut events = client.watch_all().await;
    let watcher = tokio::spawn(async move { while let Ok(Some(_)) = events.message().await {} });
    for load in FOLLOWED_LOADS {
        rows.push(measure_puts(plan, etcd, case(load), load, keys).await);
    }
    watcher.abort();
    rows
}

async fn measure_puts(plan: &Plan, etcd: &Etcd, case: Case<'_>, load: Load, keys: u32) -> Row {
    let client = etcd.client(load.writers.min(CONNECTIONS));
    let new_writer = |writer: u32| {
        let client = client.clone();
        let plan = plan.clone();
        move || {
            let client = client.clone();
            let first = if load.is_scattered { pick_below(keys) } else { writer * Apps::SECRETS };
            let mut pairs: Vec<_> = (first..first + load.values).map(|number| (key(number), plan.value())).collect();
            async move {
                match pairs.pop_if(|_| load.values == 1) {
                    Some((key, value)) => client.put(writer, key, value).await,
                    None => client.put_all(writer, pairs).await,
                }
            }
        }
    };
    case.measure(plan, |span| run_callers(span, load.writers, load.values, new_writer)).await
}

/// Measures the shared store, and an unbound one for comparison.
async fn measure_shared(plan: &Plan, cinnabar: &Cinnabar, system: &str, apps: &Apps) -> Vec<Row> {
    let voters = cinnabar.voters().await;
    let mut rows = Vec::new();
    for load in SHARED_LOADS {
        for (kind, store) in [("unbound", &cinnabar.records), ("shared", &apps.shared)] {
            let system = format!("{system}, {kind} store");
            let store = store.clone();
            rows.push(measure_cinnabar(plan, cinnabar, &system, &voters, load, move |_| (store.clone(), 0)).await);
        }
    }
    rows
}

async fn measure_apps(plan: &Plan, cinnabar: &Cinnabar, system: &str, pids: &[u32], load: Load, apps: &Apps) -> Row {
    let apps = apps.clone();
    let pick = move |writer| match load.is_scattered {
        true => (apps.store_of(pick_below(apps.count())).clone(), pick_below(Apps::SECRETS)),
        false => (apps.store_of(writer).clone(), 0),
    };
    measure_cinnabar(plan, cinnabar, system, pids, load, pick).await
}

/// Measures each number of writers. Each write picks one of the first `secrets` secrets at random.
pub(crate) async fn measure_scattered(
    plan: &Plan,
    cinnabar: &Cinnabar,
    system: &str,
    writers: &[u32],
    secrets: u32,
) -> Vec<Row> {
    let voters = cinnabar.voters().await;
    let records = cinnabar.records.clone();
    let pick = move |_| (records.clone(), pick_below(secrets));

    let mut rows = Vec::new();
    for &writers in writers {
        rows.push(measure_cinnabar(plan, cinnabar, system, &voters, Load::singles(writers), pick.clone()).await);
    }
    rows
}

/// `pick` returns the store of a writer's next call, and the secret for a single write. The CPU time is that of `pids`.
async fn measure_cinnabar(
    plan: &Plan,
    cinnabar: &Cinnabar,
    system: &str,
    pids: &[u32],
    load: Load,
    pick: impl Fn(u32) -> (Records, u32) + Clone + Send + 'static,
) -> Row {
    let client = cinnabar.leader(load.writers.min(CONNECTIONS)).await;
    let case = Case { case: load.name(), system, promise: CINNABAR, pids };

    let new_writer = |writer| {
        let client = client.clone();
        let pick = pick.clone();
        move || {
            let client = client.clone();
            let (records, secret) = pick(writer);
            async move {
                match load.values {
                    1 => _ = records.set_through(&client, secret).await.expect("a write"),
                    values => records.set_batch(&client, values).await.expect("a batch"),
                }
            }
        }
    };
    case.measure(plan, |span| run_callers(span, load.writers, load.values, new_writer)).await
}
