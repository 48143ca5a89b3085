//! In these tests, a version is written `ID`, or `ID>WORKER` if it calls that worker. A worker's versions are listed
//! with the deployed one first.

use super::*;
use crate::plan::BindingPlan;

fn worker(name: &str, versions: &[&str]) -> WorkerPlan {
    let version = |text: &&str| {
        let mut parts = text.split('>');
        let id = parts.next().unwrap().to_owned();
        let call = |worker: &str| BindingPlan::Worker {
            name: worker.to_owned(),
            worker: worker.to_owned(),
            entrypoint: None,
            props: None,
        };
        VersionPlan {
            id,
            main_module: String::new(),
            modules: Vec::new(),
            compatibility_date: String::new(),
            compatibility_flags: Vec::new(),
            bindings: parts.map(call).collect(),
        }
    };

    let versions: Vec<VersionPlan> = versions.iter().map(version).collect();
    let shares = vec![SharePlan { version: versions[0].id.clone(), basis_points: 10_000 }];
    WorkerPlan { name: name.to_owned(), routes: Vec::new(), private: false, shares, versions }
}

/// Gives the deployed version a per-Worker secret.
fn with_secret(mut plan: WorkerPlan, withdrawn: bool) -> WorkerPlan {
    plan.versions[0].bindings.push(BindingPlan::OwnSecret { name: "KEY".to_owned(), path: String::new(), withdrawn });
    plan
}

fn with_shares(mut plan: WorkerPlan, shares: &[(&str, u16)]) -> WorkerPlan {
    plan.shares =
        shares.iter().map(|&(version, basis_points)| SharePlan { version: version.to_owned(), basis_points }).collect();
    plan
}

/// Lists a program's versions, with the main version first.
fn describe(program: &Program) -> String {
    let others = program.members.keys().filter(|service| **service != program.main);
    [&program.main].into_iter().chain(others).map(Service::to_string).collect::<Vec<_>>().join(" ")
}

/// Starts programs until nothing changes, and returns them. A start fails if the version's id begins with `bad`, or if
/// `web.1` calls `api.thin`.
fn start_until_stable(account: &mut Account) -> Vec<String> {
    let mut tried = Vec::new();
    let mut failed = Vec::new();
    loop {
        let next = account.decide().into_values().find_map(|step| match step {
            Step::Start(program) if !failed.contains(&program) => Some(program),
            _ => None,
        });
        let Some(program) = next else { return tried };
        tried.push(describe(&program));
        assert!(tried.len() < 30, "{tried:?}");

        if program.main.version.starts_with("bad") || describe(&program) == "web.1 api.thin" {
            account.note_failed(&program.main, StartFailure { kind: FailureKind::Other, reason: "no".to_owned() });
            failed.push(program);
        } else {
            account.note_started(program);
        }
    }
}

fn deploy(account: &mut Account, plans: &[WorkerPlan]) -> Vec<String> {
    account.set_plan(plans.to_vec());
    start_until_stable(account)
}

fn list_running(account: &Account) -> Vec<String> {
    account
        .states()
        .into_iter()
        .filter(|(_, state)| *state == VersionState::Running)
        .map(|(service, _)| service.to_string())
        .collect()
}

#[test]
fn old_version_serves_until_the_new_one_listens() {
    let mut account = Account::default();
    assert_eq!(
        deploy(&mut account, &[worker("a", &["2", "1"])]),
        ["a.2"],
        "a replaced version is not started without need"
    );

    for versions in [["3", "2"], ["4", "3"]] {
        account.set_plan(vec![worker("a", &versions)]);
        account.decide();
        assert_eq!(list_running(&account), ["a.2"]);
    }

    deploy(&mut account, &[worker("a", &["bad2", "bad1"])]);
    assert_eq!(list_running(&account), ["a.2"]);
    assert_eq!(account.states()[&Service::new("a", "bad2")], VersionState::Failed { reason: "no".to_owned() });

    account.note_exited(&Service::new("a", "2"));
    assert_eq!(start_until_stable(&mut account)[0], "a.2", "it is restarted after a crash");

    assert_eq!(deploy(&mut account, &[worker("a", &["5", "bad2"])]), ["a.5"]);
    assert_eq!(list_running(&account), ["a.5"]);

    deploy(&mut account, &[]);
    assert!(account.decide().is_empty());
}

#[test]
fn failed_deploy_falls_back_to_newest_version_that_starts() {
    let mut account = Account::default();
    assert_eq!(deploy(&mut account, &[worker("a", &["bad2", "bad1", "2", "1"])]), ["a.bad2", "a.bad1", "a.2"]);

    deploy(&mut account, &[worker("a", &["bad3", "4", "3", "bad2", "bad1", "2", "1"])]);
    assert_eq!(list_running(&account), ["a.4"]);
}

#[test]
fn version_with_small_traffic_share_does_not_become_fallback() {
    let mut account = Account::default();
    deploy(&mut account, &[with_shares(worker("a", &["2", "1"]), &[("2", 100), ("1", 9_900)])]);
    assert_eq!(list_running(&account), ["a.1", "a.2"]);

    deploy(&mut account, &[worker("a", &["bad", "2", "1"])]);
    assert_eq!(list_running(&account), ["a.1"]);
}

#[test]
fn updating_a_worker_restarts_its_callers() {
    let mut account = Account::default();
    let plans =
        |c: &[&str]| [worker("a", &["1>b>a"]), worker("b", &["1>c>missing"]), worker("c", c), worker("d", &["1"])];

    assert_eq!(deploy(&mut account, &plans(&["1"])), ["c.1", "b.1 c.1", "a.1 b.1 c.1", "d.1"]);
    assert_eq!(deploy(&mut account, &plans(&["bad", "1"])), ["c.bad"]);
    assert_eq!(deploy(&mut account, &plans(&["2", "bad"])), ["c.2", "b.1 c.2", "a.1 b.1 c.2"]);
    assert_eq!(list_running(&account), ["a.1", "b.1", "c.2", "d.1"]);
}

#[test]
fn workers_with_circular_bindings_can_be_updated() {
    let mut account = Account::default();
    let plans = |a: &str| [worker("a", &[a]), worker("b", &["1>c>a"]), worker("c", &["1>a>b"])];

    deploy(&mut account, &plans("1>b"));
    deploy(&mut account, &plans("2>b"));

    assert_eq!(list_running(&account), ["a.2", "b.1", "c.1"]);
    assert_eq!(describe(account.started(&Service::new("a", "2")).unwrap()), "a.2 b.1 c.1");
}

/// If `web` fails to start with the new version of `api`, it keeps calling the old version.
#[test]
fn incompatible_dependency_update_keeps_the_old_version() {
    let mut account = Account::default();
    let plans = |api: &[&str], top: &str| [worker("api", api), worker("web", &["1>api"]), worker("top", &[top])];
    deploy(&mut account, &plans(&["1"], "1>web"));

    deploy(&mut account, &plans(&["thin", "1"], "2>web"));
    assert_eq!(list_running(&account), ["api.1", "api.thin", "top.2", "web.1"]);
    assert!(account.statuses().all(|worker| worker.is_behind == (worker.name == "web") && !worker.has_failed_version));

    deploy(&mut account, &plans(&["3", "thin"], "2>web"));
    assert_eq!(list_running(&account), ["api.3", "top.2", "web.1"]);
}

#[test]
fn withdrawing_a_secret_stops_all_processes_holding_it() {
    let mut account = Account::default();
    let plans = |api: &[&str], withdrawn| [with_secret(worker("api", api), withdrawn), worker("web", &["1>api"])];
    deploy(&mut account, &plans(&["2", "1"], false));

    assert_eq!(deploy(&mut account, &plans(&["2", "1"], true)), ["web.1"]);
    assert_eq!(list_running(&account), ["web.1"]);
    assert!(matches!(
        &account.states()[&Service::new("api", "2")],
        VersionState::Failed { reason } if reason.contains("KEY")
    ));

    assert_eq!(deploy(&mut account, &plans(&["2", "1"], false)), ["api.2", "web.1 api.2"]);
    deploy(&mut account, &plans(&["bad2", "bad1"], false));
    assert_eq!(list_running(&account), ["api.2", "web.1"]);

    deploy(&mut account, &plans(&["bad2", "bad1"], true));
    assert_eq!(list_running(&account), ["web.1"], "this holds for a version that the plan has dropped, too");
}
