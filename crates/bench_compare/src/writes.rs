//! Measures durable writes to three nodes.

use runtime::OsEntropy;

use crate::{
    callers::{Case, run_callers},
    cinnabar::Cinnabar,
    etcd::Etcd,
    plan::{CONNECTIONS, OTHER_ETCD, Plan, key, pluralise},
    report::{RatioBasis, Row, Section},
};

const ETCD_PLAIN: &str = "on a quorum's disks; no TLS, no access rules, plain text";
const ETCD_TLS: &str = "on a quorum's disks; TLS with certificates on both sides, no access rules, plain text";

pub(crate) async fn measure(plan: &Plan, progress: &impl Fn(&str)) -> Section {
    let other = format!("{OTHER_ETCD}, TLS");
    let mut versions = vec![("etcd", &plan.programs, false), ("etcd, TLS", &plan.programs, true)];
    versions.extend(plan.other_etcd.as_ref().map(|programs| (other.as_str(), programs, true)));
    let max_writers = plan.writers.iter().copied().max().unwrap_or(1);

    let mut rounds = Vec::new();
    for round in 1..=plan.rounds {
        let mut rows = Vec::new();
        for &(system, programs, tls) in &versions {
            progress(&format!("writes, round {round}: {system}"));
            let dir = plan.dir();
            let etcd = Etcd::start(programs, dir.path(), tls).await;
            rows.extend(measure_etcd(plan, &etcd, system, if tls { ETCD_TLS } else { ETCD_PLAIN }).await);
        }

        for (system, program) in plan.builds() {
            progress(&format!("writes, round {round}: {system}"));
            let cinnabar = Cinnabar::start(plan, program, max_writers).await;
            rows.extend(measure_cinnabar(plan, &cinnabar, system, &plan.writers, None).await);
        }
        rounds.push(rows);
    }

    let note = format!(
        "Three nodes, each with its own directory on one disk, fsync on. Each writer writes its own key at the \
         leader, one write at a time; writers share {CONNECTIONS} connections. Server cpu is that of all three \
         nodes."
    );
    Section::from_rounds("Durable writes", &note, RatioBasis::Rate, "etcd", &rounds)
        .with_ratios_to("etcd, TLS")
        .with_ratios_to(&other)
}

async fn measure_etcd(plan: &Plan, etcd: &Etcd, system: &str, promise: &str) -> Vec<Row> {
    let pids = etcd.pids();
    let mut rows = Vec::new();
    for &writers in &plan.writers {
        let client = etcd.client(writers.min(CONNECTIONS));
        let case = Case { case: pluralise(writers, "writer"), system, promise, pids: &pids };

        let row = case.measure(plan, |span| {
            run_callers(span, writers, 1, |number| {
                let client = client.clone();
                let plan = plan.clone();
                move || {
                    let client = client.clone();
                    let value = plan.value();
                    async move { client.put(number, key(number), value).await }
                }
            })
        });
        rows.push(row.await);
    }
    rows
}

/// Measures each number of writers. With `random_among`, each write picks one of that many secrets at random. Otherwise
/// each writer has its own secret.
pub(crate) async fn measure_cinnabar(
    plan: &Plan,
    cinnabar: &Cinnabar,
    system: &str,
    writers: &[u32],
    random_among: Option<u32>,
) -> Vec<Row> {
    let pids = cinnabar.voters().await;
    let mut rows = Vec::new();
    for &writers in writers {
        let client = cinnabar.leader(writers.min(CONNECTIONS)).await;
        let promise = "on a quorum's disks; TLS among all, token, access checked, value encrypted, audited";
        let case = Case { case: pluralise(writers, "writer"), system, promise, pids: &pids };

        let row = case.measure(plan, |span| {
            run_callers(span, writers, 1, |number| {
                let client = client.clone();
                let records = cinnabar.records.clone();
                move || {
                    let client = client.clone();
                    let records = records.clone();
                    let secret =
                        random_among.map_or(number, |secrets| u32::from_be_bytes(OsEntropy::bytes()) % secrets);
                    async move { _ = records.set_through(&client, secret).await.expect("a write") }
                }
            })
        });
        rows.push(row.await);
    }
    rows
}
