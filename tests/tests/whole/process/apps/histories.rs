//! Runs random histories of commands on two apps and a shared store, and checks after each that its result is whole.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
};

use futures::future::join_all;
use proptest::{
    collection,
    prelude::*,
    sample,
    strategy::ValueTree,
    test_runner::{RngAlgorithm, TestRng, TestRunner},
};
use tests::{drill_parameter, process::Fleet, support::apps::AppCluster};
use wire::v1::{self, ChangeAction};

const STEPS: usize = 90;
const APPS: [&str; 2] = ["one", "two"];
const STORES: [&str; 3] = ["one", "two", "shared"];
const EDGES: [&str; 2] = ["edge-1", "edge-2"];
/// The last two are spellings of one variable.
const NAMES: [&str; 5] = ["V_A", "V_B", "V_C", "V_D", "V-D"];
/// A write of one of these usually creates a secret.
const RARE_NAMES: [&str; 6] = ["V_U", "V_V", "V_W", "V_X", "V_Y", "V_Z"];

#[derive(Clone, Debug)]
enum Step {
    /// An import skips equal values, and takes a name for a variable's.
    Write {
        store: &'static str,
        names: BTreeSet<&'static str>,
        is_import: bool,
        rollout: Option<RolloutEnd>,
    },
    Delete {
        store: &'static str,
        name: &'static str,
    },
    SetScope {
        app: &'static str,
        name: &'static str,
        is_readable: bool,
    },
    Bind {
        app: &'static str,
        is_bound: bool,
    },
    RollBack {
        app: &'static str,
    },
    Promote {
        from_first: bool,
        name: &'static str,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RolloutEnd {
    LeftRunning,
    Aborted,
    Promoted,
}

fn any_step() -> impl Strategy<Value = Step> {
    let [app, store, name] = [&APPS[..], &STORES[..], &NAMES[..]].map(sample::select);
    let ends = sample::select(&[RolloutEnd::LeftRunning, RolloutEnd::Aborted, RolloutEnd::Promoted][..]);
    let names = (collection::btree_set(name.clone(), 1..=3), proptest::option::of(sample::select(&RARE_NAMES[..])))
        .prop_map(|(names, rare)| names.into_iter().chain(rare).collect::<BTreeSet<_>>());
    prop_oneof![
        6 => (store.clone(), names, any::<bool>(), proptest::option::weighted(0.6, ends))
            .prop_map(|(store, names, is_import, rollout)| Step::Write { store, names, is_import, rollout }),
        3 => (store, name.clone()).prop_map(|(store, name)| Step::Delete { store, name }),
        4 => (app.clone(), sample::select(&NAMES[..3]), proptest::bool::weighted(0.2))
            .prop_map(|(app, name, is_readable)| Step::SetScope { app, name, is_readable }),
        1 => (app.clone(), proptest::bool::weighted(0.8)).prop_map(|(app, is_bound)| Step::Bind { app, is_bound }),
        2 => app.prop_map(|app| Step::RollBack { app }),
        2 => (any::<bool>(), name).prop_map(|(from_first, name)| Step::Promote { from_first, name }),
    ]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Violation {
    SplitWrite,
    SharedValueUncovered,
    AppStopped,
    PlanDiffers,
    FailureChangedSomething,
}

/// The variables of an app at an edge, or `None` if it cannot start there.
type Environment = Option<BTreeMap<String, String>>;

#[derive(Debug, PartialEq)]
struct Observation {
    /// By app and edge.
    environments: BTreeMap<(&'static str, &'static str), Environment>,
    /// The id, the newest version and the scopes of each secret, by store and name.
    secrets: BTreeMap<(&'static str, String), (String, u64, Vec<String>)>,
}

struct History {
    cluster: AppCluster,
    before: Observation,
    log: String,
    violations: BTreeSet<Violation>,
    successes: usize,
}

fn name_variable(name: &str) -> String {
    name.replace('-', "_")
}

fn store_ref(store: &str) -> Option<v1::StoreRef> {
    Some(v1::StoreRef { account: Fleet::ACCOUNT.into(), store: store.into() })
}

fn app_ref(app: &str) -> Option<v1::ConsumerRef> {
    Some(v1::ConsumerRef { account: Fleet::ACCOUNT.into(), kind: v1::ConsumerKind::Worker.into(), name: app.into() })
}

async fn observe(cluster: &AppCluster) -> Observation {
    let operator = cluster.fleet.operator();
    let put = vec![v1::SecretPut { name: "BARRIER".into(), value: "1".into(), ..Default::default() }];
    let barrier = v1::WriteSecretsRequest { wait_ms: 20_000, ..operator.build_write(put) };
    operator.client.write_secrets(barrier).await.unwrap();

    let read = async |app: &'static str, edge: &'static str| {
        let socket = cluster.fleet.socket(edge);
        let token = cluster.token_file(app);
        let line = format!("exec {app} --edge {} --token-file {} -- /usr/bin/env", socket.display(), token.display());
        let run = cluster.pipe("", &line).await;
        let pairs = run.stdout.lines().filter(|line| line.starts_with("V_")).filter_map(|line| line.split_once('='));
        let variables = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        ((app, edge), (run.code == 0).then_some(variables))
    };
    let environments = join_all(APPS.into_iter().flat_map(|app| EDGES.map(|edge| read(app, edge)))).await;

    let mut secrets = BTreeMap::new();
    for store in STORES {
        let request = v1::ListSecretsRequest { store: store_ref(store), ..Default::default() };
        for secret in operator.client.list_secrets(request).await.unwrap().secrets {
            secrets
                .insert((store, secret.name.clone()), (secret.id.clone(), secret.version_to_replace(), secret.scopes));
        }
    }
    Observation { environments: environments.into_iter().collect(), secrets }
}

impl History {
    async fn start(level: u32) -> Self {
        let cluster = AppCluster::start_at_level(level, EDGES.len()).await;
        cluster.ok("node label edge-1 canary=true").await;
        cluster.create_store("shared", "V_A=shared\nV_B=shared\nV_C=shared\nV_D=shared\n").await;
        for app in APPS {
            cluster.create_app(app, "V_A=own\nV_B=own\nV_D=own\n", "").await;
            cluster.ok(&format!("consumer bind {app} --store shared")).await;
        }

        let before = observe(&cluster).await;
        Self { cluster, before, log: String::new(), violations: BTreeSet::new(), successes: 0 }
    }

    fn check(&mut self, holds: bool, violation: Violation, after: &Observation) {
        if !holds && self.violations.insert(violation) {
            writeln!(self.log, "  {violation:?}\n  before: {:?}\n  after: {after:?}", self.before).unwrap();
        }
    }

    async fn run(&mut self, number: usize, step: &Step) {
        let value = format!("written-{number}");
        let outcome = self.send(step, &value).await;
        writeln!(self.log, "{number}: {step:?}: {:?}", outcome.as_ref().map(drop)).unwrap();
        let mut after = observe(&self.cluster).await;

        match outcome {
            Err(_) => self.check(after == self.before, Violation::FailureChangedSomething, &after),
            Ok(plan) => {
                self.successes += 1;
                self.check_success(step, plan, &value, &after);

                if let Step::Write { store, names, rollout: Some(end), .. } = step
                    && self.end_rollout(store, names, *end).await
                {
                    after = observe(&self.cluster).await;
                    let is_whole = Self::is_served_whole(store, names, &value, &after);
                    self.check(is_whole, Violation::SplitWrite, &after);
                }
            }
        }
        self.before = after;
    }

    /// Returns the store that a successful step has written and its plan, if it has one.
    async fn send(&self, step: &Step, value: &str) -> Result<Option<(&'static str, v1::ChangePlan)>, String> {
        let client = self.cluster.fleet.operator().client;
        let describe = |failed: client::ClientError| failed.error.message;
        let write = async |store: &'static str, request: v1::WriteSecretsRequest| {
            let request = v1::WriteSecretsRequest { store: store_ref(store), ..request };
            let planned = client.write_secrets(v1::WriteSecretsRequest { dry_run: true, ..request.clone() }).await;
            let written = client.write_secrets(request).await;
            assert_eq!(planned.is_ok(), written.is_ok(), "{step:?}: {planned:?}, but {written:?}");
            planned.map(|reply| Some((store, reply.plan.unwrap()))).map_err(describe)
        };
        let command = async |line: String| {
            let run = self.cluster.pipe("", &line).await;
            assert_ne!(run.code, 2, "{run:?}");
            if run.code == 0 { Ok(None) } else { Err(run.stderr) }
        };

        match *step {
            Step::Write { store, ref names, is_import, rollout } => {
                let put =
                    |name: &&str| v1::SecretPut { name: (*name).into(), value: value.into(), ..Default::default() };
                let stages = Vec::from_iter(rollout.map(|_| "canary=true".to_owned()));
                let plan =
                    Some(v1::RolloutPlan { stages, soak_ms: rollout.map_or(0, |_| 3_600_000), ..Default::default() });
                let put = names.iter().map(put).collect();
                write(store, v1::WriteSecretsRequest { put, plan, skip_unchanged: is_import, ..Default::default() })
                    .await
            }
            Step::Delete { store, name } => {
                let delete = vec![v1::SecretDeletion { name: name.into(), ..Default::default() }];
                write(store, v1::WriteSecretsRequest { delete, ..Default::default() }).await
            }
            Step::SetScope { app, name, is_readable } => {
                command(format!("secret edit {app}/{name} --scope {}", if is_readable { "store" } else { "none" }))
                    .await
            }
            Step::Bind { app, is_bound: true } => command(format!("consumer bind {app} --store shared")).await,
            Step::Bind { app, is_bound: false } => command(format!("consumer unbind {app} shared")).await,
            Step::RollBack { app } => {
                let request = v1::RollBackAppRequest { consumer: app_ref(app), ..Default::default() };
                let planned = client.roll_back_app(v1::RollBackAppRequest { dry_run: true, ..request.clone() }).await;
                client.roll_back_app(request).await.map_err(describe)?;
                Ok(Some((app, planned.unwrap().plan.unwrap())))
            }
            Step::Promote { from_first, name } => {
                let [source, target] = if from_first { APPS } else { [APPS[1], APPS[0]] };
                let request = v1::PromoteAppRequest {
                    source: app_ref(source),
                    target: app_ref(target),
                    variables: vec![name_variable(name)],
                    ..Default::default()
                };
                let planned = client.promote_app(v1::PromoteAppRequest { dry_run: true, ..request.clone() }).await;
                client.promote_app(request).await.map_err(describe)?;
                Ok(Some((target, planned.unwrap().plan.unwrap())))
            }
        }
    }

    /// Returns false if the write has started no rollout, or it is left running.
    async fn end_rollout(&self, store: &str, names: &BTreeSet<&str>, end: RolloutEnd) -> bool {
        let command = match end {
            RolloutEnd::LeftRunning => return false,
            RolloutEnd::Aborted => "abort",
            RolloutEnd::Promoted => "promote",
        };
        for name in names {
            let run = self.cluster.pipe("", &format!("rollout {command} {store}/{name}")).await;
            assert_ne!(run.code, 2, "{run:?}");
            if run.code == 0 {
                return true;
            }
        }
        false
    }

    fn check_success(&mut self, step: &Step, plan: Option<(&str, v1::ChangePlan)>, value: &str, after: &Observation) {
        if let Some((store, plan)) = plan {
            let rows = plan.changes.iter().filter(|row| row.action() != ChangeAction::Unchanged);
            let planned: BTreeSet<_> = rows.map(|row| (store, row.name.as_str())).collect();
            let all = self.before.secrets.keys().chain(after.secrets.keys());
            let changed = all.filter(|key| self.before.secrets.get(key) != after.secrets.get(key));
            let changed: BTreeSet<_> = changed.map(|(store, name)| (*store, name.as_str())).collect();
            self.check(changed == planned, Violation::PlanDiffers, after);
        }

        if let Step::Write { store, names, .. } = step {
            self.check(Self::is_served_whole(store, names, value, after), Violation::SplitWrite, after);
        }
        if let Step::SetScope { app, name, is_readable: false } = step {
            // Outside the stages of its rollout, a new override has not hidden the shared value yet.
            let read = |observation: &Observation, edge| {
                observation.environments[&(*app, edge)].as_ref()?.get(&name_variable(name)).cloned()
            };
            let is_denied = EDGES
                .into_iter()
                .all(|edge| read(after, edge).is_none_or(|value| Some(value) == read(&self.before, edge)));
            self.check(is_denied, Violation::SharedValueUncovered, after);
        }

        let can_start =
            |(place, environment): (_, &Environment)| environment.is_none() || after.environments[place].is_some();
        let is_deletion = matches!(step, Step::Delete { .. });
        self.check(is_deletion || self.before.environments.iter().all(can_start), Violation::AppStopped, after);
    }

    /// Whether each app gets, at each edge, all of a write's values that come from its store, or none of them.
    fn is_served_whole(store: &str, names: &BTreeSet<&str>, value: &str, after: &Observation) -> bool {
        after.environments.iter().all(|((app, _), environment)| {
            let Some(variables) = environment else { return true };
            let is_overridden = |variable: &String| {
                store != *app && after.secrets.keys().any(|(of, name)| of == app && name_variable(name) == *variable)
            };
            // A variable that the app does not get is neither old nor new.
            let served = names.iter().map(|name| name_variable(name)).filter(|variable| !is_overridden(variable));
            let are_new: BTreeSet<_> = served.filter_map(|variable| Some(variables.get(&variable)? == value)).collect();
            are_new.len() < 2
        })
    }
}

/// Runs a history at a feature level, until it ends or has `enough` violations.
async fn run_history(mut runner: TestRunner, level: u32, enough: usize) -> History {
    let mut history = History::start(level).await;
    for number in 0..STEPS {
        history.run(number, &any_step().new_tree(&mut runner).unwrap().current()).await;
        if history.violations.len() >= enough {
            break;
        }
    }
    history
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_of_a_random_history_has_a_whole_result() {
    let history = run_history(TestRunner::deterministic(), 12, 1).await;
    assert!(history.violations.is_empty(), "{}", history.log);
    assert!((STEPS / 3..STEPS).contains(&history.successes), "{}", history.log);
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_histories_of_other_seeds_have_whole_results() {
    let first: u64 = drill_parameter("CINNABAR_DRILL_SEED", 1);
    for seed in first..first + drill_parameter("CINNABAR_DRILL_ROUNDS", 4) {
        let random = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_be_bytes().repeat(4));
        let history = run_history(TestRunner::new_with_rng(ProptestConfig::default(), random), 12, 1).await;
        assert!(history.violations.is_empty(), "seed {seed}:\n{}", history.log);
    }
}

/// Level 11 lacks these three rules, so this shows that the history can tell.
#[tokio::test(flavor = "multi_thread")]
async fn random_history_finds_the_half_results_of_level_11() {
    let expected = [Violation::SplitWrite, Violation::SharedValueUncovered, Violation::AppStopped];
    let history = run_history(TestRunner::deterministic(), 11, expected.len()).await;
    assert_eq!(history.violations, expected.into(), "{}", history.log);
}
