//! Measures durable writes to three nodes: single values and batches, and values in a store that many apps share.
//!
//! Each writer updates its own keys on the leader, and a quorum syncs before the response. In Cinnabar, it has an app
//! with a token, 32 secrets and a shared store. A batch is one transaction in etcd.

use bench::{Apps, Records};
use runtime::OsEntropy;

use crate::{
    callers::{Case, run_callers},
    cinnabar::Cinnabar,
    etcd::Etcd,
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
}

const BATCHES: Load = Load { writers: 4, values: Apps::SECRETS };
const SHARED_LOADS: [Load; 2] = [Load { writers: 1, values: 1 }, Load { writers: 1, values: 20 }];

impl Load {
    fn name(self) -> String {
        let writers = pluralise(self.writers, "writer");
        if self.values == 1 { writers } else { format!("{writers}, batches of {}", self.values) }
    }
}

pub(crate) async fn measure(plan: &Plan, progress: &impl Fn(&str)) -> [Section; 2] {
    let other = format!("{OTHER_ETCD}, TLS");
    let mut versions = vec![("etcd", &plan.programs, false), ("etcd, TLS", &plan.programs, true)];
    versions.extend(plan.other_etcd.as_ref().map(|programs| (other.as_str(), programs, true)));
    let loads: Vec<_> = plan.writers.iter().map(|&writers| Load { writers, values: 1 }).chain([BATCHES]).collect();
    let max_writers = loads.iter().map(|load| load.writers).max().unwrap_or(1);

    let mut rounds = Vec::new();
    let mut shared_rounds = Vec::new();
    for round in 1..=plan.rounds {
        let mut rows = Vec::new();
        for &(system, programs, tls) in &versions {
            progress(&format!("writes, round {round}: {system}"));
            let dir = plan.dir();
            let etcd = Etcd::start(programs, dir.path(), tls).await;
            for &load in &loads {
                rows.push(measure_etcd(plan, &etcd, system, if tls { ETCD_TLS } else { ETCD_PLAIN }, load).await);
            }
        }

        for (system, program) in plan.builds() {
            progress(&format!("writes, round {round}: {system}"));
            let cinnabar = Cinnabar::start(plan, program, Apps::SECRETS).await;
            let apps = Apps::create(&cinnabar.records, plan.apps.max(max_writers)).await.expect("apps");
            for &load in &loads {
                rows.push(measure_stores(plan, &cinnabar, system, load, |writer| apps.store_of(writer)).await);
            }
            shared_rounds.push(measure_shared(plan, &cinnabar, system, &apps).await);
        }
        rounds.push(rows);
    }

    let note = format!(
        "Three nodes, each with its own directory on one disk, fsync on. Each writer writes its own keys at the \
         leader, one call at a time; writers share {CONNECTIONS} connections. In Cinnabar, each has an app with a \
         token and a shared store. A batch is one transaction in etcd, and its figures are per value. Server cpu is \
         that of all three nodes."
    );
    let writes = Section::from_rounds("Durable writes", &note, RatioBasis::Rate, "etcd", &rounds);

    let note = format!("The same cluster. {} apps read the shared store. Figures are per value.", plan.apps);
    [
        writes.with_ratios_to("etcd, TLS").with_ratios_to(&other).with_ratios_to(OTHER_CINNABAR),
        Section::from_rounds("Writes to a shared store", &note, RatioBasis::Cpu, UNBOUND, &shared_rounds),
    ]
}

async fn measure_etcd(plan: &Plan, etcd: &Etcd, system: &str, promise: &str, load: Load) -> Row {
    let pids = etcd.pids();
    let client = etcd.client(load.writers.min(CONNECTIONS));
    let case = Case { case: load.name(), system, promise, pids: &pids };

    let new_writer = |writer: u32| {
        let client = client.clone();
        let plan = plan.clone();
        move || {
            let client = client.clone();
            let first = writer * load.values;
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
    let mut rows = Vec::new();
    for load in SHARED_LOADS {
        for (kind, store) in [("unbound", &cinnabar.records), ("shared", &apps.shared)] {
            rows.push(measure_stores(plan, cinnabar, &format!("{system}, {kind} store"), load, |_| store).await);
        }
    }
    rows
}

/// `store_of` returns the store of a writer.
async fn measure_stores<'a>(
    plan: &Plan,
    cinnabar: &Cinnabar,
    system: &str,
    load: Load,
    store_of: impl Fn(u32) -> &'a Records,
) -> Row {
    measure_cinnabar(plan, cinnabar, system, load, |writer| (store_of(writer).clone(), || 0)).await
}

/// Measures each number of writers. Each write picks one of the first `secrets` secrets at random.
pub(crate) async fn measure_scattered(
    plan: &Plan,
    cinnabar: &Cinnabar,
    system: &str,
    writers: &[u32],
    secrets: u32,
) -> Vec<Row> {
    let target_of = |_| (cinnabar.records.clone(), move || u32::from_be_bytes(OsEntropy::bytes()) % secrets);
    let mut rows = Vec::new();
    for &writers in writers {
        rows.push(measure_cinnabar(plan, cinnabar, system, Load { writers, values: 1 }, target_of).await);
    }
    rows
}

/// `target_of` returns a writer's store, and what picks the secret for each single write.
async fn measure_cinnabar<Pick: Fn() -> u32 + Send + 'static>(
    plan: &Plan,
    cinnabar: &Cinnabar,
    system: &str,
    load: Load,
    target_of: impl Fn(u32) -> (Records, Pick),
) -> Row {
    let pids = cinnabar.voters().await;
    let client = cinnabar.leader(load.writers.min(CONNECTIONS)).await;
    let case = Case { case: load.name(), system, promise: CINNABAR, pids: &pids };

    let new_writer = |writer| {
        let client = client.clone();
        let (records, pick) = target_of(writer);
        move || {
            let client = client.clone();
            let records = records.clone();
            let secret = pick();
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
