use std::{sync::Arc, time::Duration};

use state::{
    ReaderState, TypedKey,
    record::{HealthOutcome, NodeRecord, NodeRole, Reach, ReachedStage, SelectionRecord, StagedRecord},
};
use types::{FeatureLevel, NodeId, Version};
use wire::ReaderKind;

use super::{
    access::{process, read, report_use},
    watches::poll_watch,
};
use crate::{
    Authenticator, Caller, CandidateResult, Lookup, LookupTarget, OpenConnection, ProvenPeer, Serving, VariableWatch,
    VariablesUse, VersionChoice, Watch, fixture::*,
};

const EDGE: NodeId = NodeId::new(7);

pub(super) fn label_edge(fixture: &mut Fixture, canary: &str) {
    let record = NodeRecord {
        name: "edge-7".parse().unwrap(),
        role: NodeRole::Edge,
        public_key: Vec::new(),
        envelope_key: Vec::new(),
        labels: [("canary".to_owned(), canary.to_owned())].into(),
        address: None,
        feature_level: FeatureLevel::new(8),
        created: START,
        revoked: None,
    };
    fixture.put(TypedKey::Node { node: EDGE }, record.encode());
}

pub(super) fn stage(fixture: &mut Fixture, stages: &[ReachedStage]) {
    let secret = fixture.first();
    let version = Version::new(2);
    let reach = Reach { domain: domain(), seed: secret, stages: stages.to_vec() };
    fixture.put(
        TypedKey::Staged { secret },
        StagedRecord { account: ACCOUNT, store: STORE, rollout: at(2), version, soak_ms: 1, reach }.encode(),
    );
}

/// Creates an edge whose first secret has version 2 as its candidate.
pub(super) fn make_edge() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.serving = Arc::new(Serving::new(fixture.clock.clone(), fixture.serving.keys().clone()).for_edge(EDGE));
    fixture.lookup = Arc::new(Lookup::new(fixture.serving.clone(), &"edge-7".parse().unwrap()));
    fixture.checkpoint();

    let secret = fixture.first();
    let candidate = fixture.set(secret, "second");
    fixture.edit(secret, |record| {
        record.current = Version::new(1);
        record.previous = None;
        record.candidate = Some(candidate);
    });
    fixture
}

#[test]
fn relabelling_an_edge_restarts_its_soak_time() {
    let mut fixture = make_edge();
    stage(&mut fixture, &[ReachedStage::Label { key: "canary".into(), value: "true".into() }]);
    let mut judge_after_soak = |canary: &str, is_read: bool| {
        label_edge(&mut fixture, canary);
        fixture.publish();
        assert!(!is_read || fixture.get().is_ok());
        assert_eq!(fixture.serving.evaluate_rollouts().unwrap().health, []);
        fixture.advance(Duration::from_millis(1));
        fixture.serving.evaluate_rollouts().unwrap().health.pop().map(|report| report.outcome)
    };

    assert_eq!(judge_after_soak("true", true), Some(HealthOutcome::Healthy));
    assert_eq!(judge_after_soak("false", false), None);
    assert_eq!(judge_after_soak("true", false), Some(HealthOutcome::Unread));
}

#[test]
fn only_edges_in_the_rollout_serve_the_candidate() {
    let mut fixture = make_edge();
    let secret = fixture.first();
    let candidate = Version::new(2);
    let caller = certified("worker/web");
    let mut watch = Watch::new(fixture.lookup.clone(), caller.clone(), wanted("API_KEY"), unbounded());
    let mut expect_change_to = |fixture: &mut Fixture, value: &str, version: u64| {
        fixture.publish();
        let current = Ok((value.to_owned(), version));
        assert_eq!((fixture.get(), poll_watch(&mut watch)), (current.clone(), Some(current)));
        assert_eq!(fixture.lookup.list(&caller, unbounded()).unwrap().bound[0].version.get(), version);
        for which in [VersionChoice::Exact(candidate), VersionChoice::Previous] {
            assert_eq!(
                fixture.lookup.get(&caller, &LookupTarget { which, ..wanted("API_KEY") }, unbounded()).is_ok(),
                version == 2
            );
        }
    };

    let canary = ReachedStage::Label { key: "canary".into(), value: "true".into() };
    label_edge(&mut fixture, "false");
    stage(&mut fixture, std::slice::from_ref(&canary));
    expect_change_to(&mut fixture, "first", 1);
    label_edge(&mut fixture, "true");
    expect_change_to(&mut fixture, "second", 2);
    label_edge(&mut fixture, "false");
    expect_change_to(&mut fixture, "first", 1);

    stage(&mut fixture, &[canary, ReachedStage::Ranks { last: u64::MAX }]);
    expect_change_to(&mut fixture, "second", 2);
    fixture.remove(TypedKey::Staged { secret });
    expect_change_to(&mut fixture, "first", 1);
}

/// Creates a canary edge in a rollout that needs evidence.
fn make_canary() -> Fixture {
    let mut fixture = make_edge();
    begin_canary(&mut fixture);
    fixture
}

fn begin_canary(fixture: &mut Fixture) {
    label_edge(fixture, "true");
    stage(fixture, &[ReachedStage::Label { key: "canary".into(), value: "true".into() }]);
    fixture.put(TypedKey::Selection { rollout: at(2) }, SelectionRecord::default().encode());
    fixture.publish();
}

/// Lets the soak time pass, and returns the state of the only reader.
fn soak(fixture: &Fixture) -> Option<ReaderState> {
    fixture.serving.evaluate_rollouts().unwrap();
    fixture.advance(Duration::from_millis(1));
    judge(fixture)
}

fn judge(fixture: &Fixture) -> Option<ReaderState> {
    Some(
        fixture.serving.evaluate_rollouts().unwrap().evidence.get(&at(2))?.readers.get(&fixture.first())?["worker/web"],
    )
}

#[test]
fn inspecting_a_candidate_does_not_confirm_it_works() {
    for (kind, state) in [(ReaderKind::Unmarked, Some(ReaderState::ProvenOnce)), (ReaderKind::Inspection, None)] {
        let fixture = make_canary();
        read(&fixture, &process(1, kind, None));
        assert_eq!(soak(&fixture), state);
    }
}

#[test]
fn exited_process_no_longer_counts_as_rollout_evidence() {
    let fixture = make_canary();
    let caller = process(1, ReaderKind::Supervisor, None);
    for state in [ReaderState::Trying, ReaderState::Proven] {
        report_use(&fixture, &caller, read(&fixture, &caller), true);
        assert_eq!(soak(&fixture), Some(state));
    }

    fixture.serving.collect_accesses().holders.is_running = Some(|_| false);
    assert_eq!(soak(&fixture), Some(ReaderState::Unconfirmed));

    let restarted = make_canary();
    restarted.serving.collect_accesses().holders = fixture.serving.collect_accesses().holders.clone();
    assert_eq!(soak(&restarted), Some(ReaderState::Unconfirmed));
}

#[test]
fn early_service_exit_leaves_the_candidate_unconfirmed() {
    for (was_running, survives, state) in
        [(true, false, ReaderState::Unconfirmed), (true, true, ReaderState::Idle), (false, false, ReaderState::Idle)]
    {
        let fixture = make_canary();
        let [old, new] = [1, 2].map(|pid| process(pid, ReaderKind::Exec, None));
        if was_running {
            let previous = fixture.lookup.get(
                &old,
                &LookupTarget { which: VersionChoice::Previous, ..wanted("API_KEY") },
                unbounded(),
            );
            report_use(&fixture, &old, previous.unwrap().tag.0, false);
            assert_eq!(soak(&fixture), Some(ReaderState::Holding));
        }

        report_use(&fixture, &new, read(&fixture, &new), false);
        assert!(!survives || soak(&fixture) == Some(ReaderState::ProvenOnce));

        fixture.serving.collect_accesses().holders.is_running = Some(|_| false);
        assert_eq!(soak(&fixture), Some(state));
    }
}

/// Reports, as a library does, that the caller runs with the present variables.
async fn use_variables(fixture: &Fixture, caller: &Caller, connection: Option<&OpenConnection>) {
    use_variables_as(fixture, caller, 1, connection).await;
}

async fn use_variables_as(fixture: &Fixture, caller: &Caller, program: u64, connection: Option<&OpenConnection>) {
    let watch = VariableWatch::new(fixture.lookup.clone(), caller.clone(), consumer("worker/web"), unbounded());
    let tag = Some(watch.authorize(true).await.unwrap().head.tag);
    watch.record_use(VariablesUse { using: tag, outdated: "", received: tag, failure: None, program, connection });
    drop(fixture.serving.collect_accesses());
}

#[tokio::test]
async fn early_exit_holds_the_stage_beside_a_process_that_has_reloaded() {
    let mut fixture = make_edge();
    fixture.publish();
    let [healthy, crashing] = [1, 2].map(|pid| process(pid, ReaderKind::Requests, None));
    use_variables(&fixture, &healthy, None).await;
    fixture.advance(Duration::from_millis(1));

    begin_canary(&mut fixture);
    for state in [ReaderState::Trying, ReaderState::Proven] {
        use_variables(&fixture, &healthy, None).await;
        assert_eq!(soak(&fixture), Some(state));
    }

    fixture.serving.collect_accesses().holders.is_running = Some(|pid| pid == 1);
    use_variables(&fixture, &crashing, None).await;
    assert_eq!(judge(&fixture), Some(ReaderState::Trying));
    assert_eq!(soak(&fixture), Some(ReaderState::Proven), "one exit may have another cause");

    for (program, state) in [(3, ReaderState::Proven), (4, ReaderState::Trying)] {
        use_variables_as(&fixture, &process(program, ReaderKind::Requests, None), program as u64, None).await;
        assert_eq!(judge(&fixture), Some(state), "the third command line that exits is no longer taken for a script");
    }
    assert_eq!(soak(&fixture), Some(ReaderState::Proven));

    fixture.serving.collect_accesses().holders.is_running = Some(|_| false);
    assert_eq!(soak(&fixture), Some(ReaderState::Unconfirmed));
}

#[tokio::test]
async fn remote_program_counts_as_exited_once_its_connection_has_closed() {
    let fixture = make_canary();
    let peer = ProvenPeer { identity: Some(consumer("worker/web")), ..ProvenPeer::default() };
    let job = Authenticator::default().verify_caller(&peer, None, None).unwrap();
    let connection: Arc<dyn Send + Sync> = Arc::new(());
    use_variables(
        &fixture,
        &job.with_mark(ReaderKind::Requests, Some("job".into())),
        Some(&Arc::downgrade(&connection)),
    )
    .await;
    fixture.advance(Duration::from_secs(10));
    assert_eq!(judge(&fixture), Some(ReaderState::Trying));

    drop(connection);
    assert_eq!(judge(&fixture), Some(ReaderState::Trying), "it may reconnect");
    fixture.advance(Duration::from_secs(3));
    assert_eq!(judge(&fixture), Some(ReaderState::Unconfirmed), "it may have crashed");
}

/// Runs a process with a library for some seconds, and returns its consumer's last state before its exit.
async fn run_process(fixture: &Fixture, pid: i32, seconds: u64) -> Option<ReaderState> {
    fixture.serving.collect_accesses().holders.is_running = Some(|_| true);
    let caller = process(pid, ReaderKind::Requests, None);
    use_variables(fixture, &caller, None).await;
    fixture.advance(Duration::from_secs(seconds));
    use_variables(fixture, &caller, None).await;
    let state = judge(fixture);

    fixture.serving.collect_accesses().holders.is_running = Some(|_| false);
    drop(fixture.serving.collect_accesses());
    state
}

#[tokio::test]
async fn only_a_known_job_may_exit_without_holding_the_stage() {
    for (has_run_before, state) in [(true, None), (false, Some(ReaderState::Unconfirmed))] {
        let mut fixture = make_edge();
        fixture.publish();
        if has_run_before {
            run_process(&fixture, 1, 0).await;
        }

        begin_canary(&mut fixture);
        run_process(&fixture, 2, 0).await;
        assert_eq!(judge(&fixture), state);
        let short_lived = &fixture.serving.evaluate_rollouts().unwrap().evidence[&at(2)].short_lived;
        assert!(short_lived.contains("worker/web"));
    }
}

#[tokio::test]
async fn recycled_workers_pass_as_untried_unless_they_exit_at_once() {
    let working = (6, ReaderState::Untried, ReaderState::Untried);
    for (seconds, state, between) in [working, (1, ReaderState::Trying, ReaderState::Trying)] {
        let mut fixture = make_edge();
        fixture.publish();
        run_process(&fixture, 1, 6).await;
        begin_canary(&mut fixture);
        let staged = TypedKey::Staged { secret: fixture.first() };
        let record = fixture.serving.view().as_ref().unwrap().state.staged(fixture.first()).unwrap().unwrap();
        fixture.put(staged, StagedRecord { soak_ms: 15_000, ..record }.encode());
        fixture.publish();

        assert_eq!(run_process(&fixture, 2, seconds).await, Some(ReaderState::Trying));
        for pid in 3..20 {
            run_process(&fixture, pid, seconds).await;
        }
        assert_eq!(run_process(&fixture, 20, seconds).await, Some(state));
        assert_eq!(judge(&fixture), Some(between), "between two processes");
    }
}

#[test]
fn sustained_request_errors_fail_the_rollout() {
    let fixture = make_canary();
    let caller = process(1, ReaderKind::Requests, None);
    let report = |result| fixture.lookup.report_result(&caller, &wanted("API_KEY"), result);
    assert!(report(CandidateResult::Failure("never served")).is_err());

    read(&fixture, &caller);
    assert_eq!(soak(&fixture), Some(ReaderState::Unconfirmed));

    for (result, times, state) in [
        (CandidateResult::Success, 1, ReaderState::Proven),
        (CandidateResult::Error, 5, ReaderState::Trying),
        (CandidateResult::Success, 1, ReaderState::Trying),
    ] {
        for _ in 0..times {
            report(result).unwrap();
        }
        assert_eq!((soak(&fixture), fixture.serving.evaluate_rollouts().unwrap().health), (Some(state), vec![]));
    }

    report(CandidateResult::Error).unwrap();
    assert!(matches!(fixture.serving.evaluate_rollouts().unwrap().health[0].outcome, HealthOutcome::Failed { .. }));
}

/// A legacy rollout is one that started at feature level 8.
#[test]
fn suspected_failure_fails_a_legacy_rollout() {
    let mut fixture = make_canary();
    let caller = certified("worker/web");
    for failure in
        [None, Some(HealthOutcome::Failed { consumer: consumer("worker/web"), reason: r"no\nlogin".to_owned() })]
    {
        if failure.is_some() {
            fixture.remove(TypedKey::Selection { rollout: at(2) });
            fixture.publish();
        }

        read(&fixture, &caller);
        fixture.lookup.report_result(&caller, &wanted("API_KEY"), CandidateResult::Suspect("no\nlogin")).unwrap();
        assert_eq!(fixture.serving.evaluate_rollouts().unwrap().health.pop().map(|report| report.outcome), failure);
    }
}
