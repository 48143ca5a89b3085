//! Tests a single voter: acknowledged writes survive every crash, and corruption is repaired or rejected.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use seams::{
    Entropy,
    sim::{DiskFaults, SimEntropy},
};
use sim_runtime::SimRuntime;
use state::{RejectionKind, State};
use types::LogIndex;

use super::{
    commands::{account_id, create_account, create_account_once, create_store, init, raise_level, update_level},
    fixture::{Fixture, Recorder, simulate},
};
use crate::{Drive, Limits, ProposeError, ReadError, Runtime, StartError};

async fn start_initialized(fixture: &Fixture, recorder: &Arc<Recorder>) -> crate::Consensus {
    let voter = fixture.start(recorder.clone()).await.unwrap();
    voter.recovered().await.unwrap();
    if voter.local_state().settings().unwrap().is_none() {
        voter.propose(init(&[1])).await.unwrap();
    }
    voter
}

/// Rebuilds the state from its records, to show that they contain all of it.
fn rebuilt(state: &State) -> State {
    State::from_records(state.records()).unwrap()
}

#[test]
pub(super) fn acknowledged_proposal_is_immediately_readable() {
    let fixture = Fixture::new(1, &[1]);
    simulate(1, async {
        let recorder = Arc::new(Recorder::default());
        let voter = start_initialized(&fixture, &recorder).await;

        let reply = voter.propose(create_account(1)).await.unwrap();
        assert!(voter.local_state().position() >= reply.position);
        assert!(voter.linearizable().await.unwrap().account(account_id(1)).unwrap().is_some());

        let rejected = voter.propose(create_account(1)).await.unwrap_err();
        assert!(
            matches!(&rejected, ProposeError::Rejected(rejection) if rejection.kind == RejectionKind::AlreadyExists),
            "{rejected}"
        );

        let status = voter.status();
        assert_eq!((status.leader, status.in_flight, status.voters.len()), (Some(fixture.node), 0, 1));
        assert_eq!(recorder.sets().keys().last(), Some(&reply.position));

        voter.shutdown().await;
        assert!(matches!(voter.propose(create_account(2)).await, Err(ProposeError::Stopped(_))));
    });
}

/// Starts writers, crashes at a random moment and restarts, four times. Panics if an acknowledged write is lost, a read
/// is stale, or the chain or the audit log has changed.
pub(super) fn run_crash_loop(seed: u64) {
    let entropy = SimEntropy::new(seed);
    let fixture = Fixture::new(1, &[1]);
    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    let mut reported = std::collections::BTreeMap::new();

    for round in 0..4_u64 {
        let recorder = Arc::new(Recorder::default());
        simulate(seed * 100 + round, async {
            let voter = fixture.start(recorder.clone()).await.unwrap();
            // Read immediately after startup, when the last log entries might not yet be known to be committed.
            let state = voter.linearizable().await.unwrap();
            for (number, position) in acknowledged.lock().iter() {
                assert!(state.position() >= *position, "seed {seed}: a read went back");
                assert!(
                    state.account(account_id(*number)).unwrap().is_some(),
                    "seed {seed}: account {number} was acknowledged and is gone"
                );
            }
            assert_eq!(rebuilt(&state).state_root(), state.state_root());
            check_audit(&fixture, &state);

            if state.settings().unwrap().is_none() {
                voter.propose(init(&[1])).await.unwrap();
            }

            for writer in 0..8_u64 {
                let voter = voter.clone();
                let acknowledged = acknowledged.clone();
                drop(SimRuntime::spawn(async move {
                    for step in 0..20_u64 {
                        let number = round * 1000 + writer * 100 + step + 1;
                        // Pause between writes, so that some are still running when the power fails.
                        SimRuntime::sleep(Duration::from_micros(number * 701 % 3_000)).await;
                        if let Ok(reply) = voter.propose(create_account_once(number)).await {
                            acknowledged.lock().push((number, reply.position));
                        }
                    }
                }));
            }
            SimRuntime::sleep(Duration::from_micros(entropy.number() % 60_000)).await;
        });

        // The listener receives only committed change sets, so a replayed one must have the same hash.
        for (position, hash) in recorder.sets() {
            assert!(
                reported.insert(position, hash).is_none_or(|before| before == hash),
                "seed {seed}: another change set at {position}"
            );
        }
        fixture.crash(entropy.number());
    }
    assert!(!acknowledged.lock().is_empty(), "seed {seed}: nothing was acknowledged, so nothing was tested");

    // After a clean shutdown, all audit entries recreated by replay are stored.
    let state = simulate(seed, async {
        let voter = start_initialized(&fixture, &Arc::default()).await;
        voter.shutdown().await;
        voter.local_state()
    });
    check_audit(&fixture, &state);
}

/// Checks that the stored audit entries form one hash chain, which ends at the audit hash recorded in the state.
fn check_audit(fixture: &Fixture, state: &State) {
    let head = state.audit_head().unwrap();
    let (cut, entries) = fixture.audit_entries();

    let (mut sequence, mut hash) = cut.map_or((0, types::Hash::ZERO), |cut| (cut.sequence, cut.hash));
    for entry in entries {
        assert_eq!(
            (entry.sequence, entry.previous),
            (sequence + 1, hash),
            "the audit log has a gap, or lost its beginning"
        );
        sequence = entry.sequence;
        hash = state::AuditEntry::hash_of(&entry.encode());
    }

    assert!(sequence <= head.sequence, "the audit log is ahead of the state");
    assert!(sequence < head.sequence || hash == head.hash, "the audit log ends in another chain");
}

#[test]
fn audit_hash_chain_survives_removal_of_old_entries() {
    let fixture = Fixture { audit_bytes_max: 1, ..Fixture::new(1, &[1]) };
    let mut cuts = 0;
    for round in 0..8 {
        simulate(round, async {
            let voter = start_initialized(&fixture, &Arc::default()).await;
            voter.recovered().await.unwrap();
            for number in 1..=60 {
                voter.propose(create_account(round * 100 + number)).await.unwrap();
            }
            check_audit(&fixture, &voter.local_state());
        });

        let before = fixture.audit_entries().0;
        fixture.crash(round);
        let after = fixture.audit_entries().0;
        assert!(after.map(|cut| cut.sequence) <= before.map(|cut| cut.sequence));
        cuts += u64::from(after.is_some());
    }
    assert!(cuts > 2, "nothing was cut, so nothing was tested");

    simulate(99, async {
        let voter = start_initialized(&fixture, &Arc::default()).await;
        voter.shutdown().await;

        let (cut, entries) = fixture.audit_entries();
        let state = voter.local_state();
        check_audit(&fixture, &state);
        assert_eq!(entries.last().map(|last| last.sequence), Some(state.audit_head().unwrap().sequence));
        assert!(cut.is_some_and(|cut| cut.sequence + 1 == entries[0].sequence), "{cut:?}");
        assert!(fixture.audit().bytes() < 200 << 10, "{}", fixture.audit().bytes());
    });
}

#[test]
fn acknowledged_proposals_survive_every_crash() {
    for seed in 0..6 {
        run_crash_loop(seed);
    }
}

#[test]
fn sole_voter_serves_without_waiting_for_an_election_timeout() {
    let fixture = Fixture::new(1, &[1]);
    for round in 0..3 {
        simulate(round, async {
            let begin = sim_runtime::SimInstant::try_now().unwrap().elapsed_since_start();
            let voter = start_initialized(&fixture, &Arc::default()).await;
            voter.propose(create_account(round + 1)).await.unwrap();
            let took = sim_runtime::SimInstant::try_now().unwrap().elapsed_since_start() - begin;
            assert!(took < Duration::from_millis(200), "round {round}: {took:?}");
        });
        fixture.crash(round);
    }
}

#[test]
fn restart_replays_only_entries_after_newest_snapshot() {
    let fixture = Fixture::new(1, &[1]);
    let state_root = simulate(1, async {
        let voter = start_initialized(&fixture, &Arc::default()).await;
        for number in 1..=30 {
            voter.propose(create_account(number)).await.unwrap();
        }
        voter.snapshot().await.unwrap();
        voter.propose(create_account(31)).await.unwrap();
        voter.shutdown().await;
        voter.local_state().state_root()
    });

    let recorder = Arc::new(Recorder::default());
    simulate(2, async {
        let voter = fixture.start(recorder.clone()).await.unwrap();
        voter.recovered().await.unwrap();
        assert_eq!((voter.local_state().state_root(), recorder.sets().len()), (state_root, 1));
    });
}

#[test]
fn snapshot_write_is_retried_after_full_disk() {
    let fixture = Fixture::new(1, &[1]);
    // Fill the disk twice: first when no snapshot file exists, and then when one does.
    for run in 0..2 {
        simulate(1 + run, async {
            let voter = if run == 0 {
                start_initialized(&fixture, &Arc::default()).await
            } else {
                fixture.start(Arc::new(())).await.unwrap()
            };
            voter.recovered().await.unwrap();
            let first = 1 + run * 100;
            // The audit log creates its files when the first entries are a second old.
            SimRuntime::sleep(Duration::from_secs(3)).await;

            let used =
                fixture.disk.files().iter().map(|file| fixture.disk.read(file).unwrap().len() as u64).sum::<u64>();
            fixture.disk.set_faults(DiskFaults { capacity: Some(used + 200), ..DiskFaults::default() });
            let rejected = voter.snapshot().await.unwrap_err();
            let ReadError::Unavailable { reason } = rejected else { panic!("{rejected}") };
            assert!(reason.contains("the disk is full"), "{reason}");
            assert_eq!(voter.status().snapshot_error, Some(reason.clone()));

            fixture.disk.set_faults(DiskFaults::default());
            for number in first..first + 100 {
                voter.propose(create_account(number)).await.unwrap();
            }
            while voter.status().snapshot_error.is_some() {
                SimRuntime::sleep(Duration::from_millis(100)).await;
            }
            voter.shutdown().await;
        });
    }
    assert!(!fixture.snapshot_files().is_empty());
}

#[test]
fn queue_timeout_on_leader_reports_overload() {
    let fixture = Fixture::new(1, &[1]);
    simulate(1, async {
        let voter = start_initialized(&fixture, &Arc::default()).await;
        let error = voter.propose_within(create_account(1), Duration::ZERO).await.unwrap_err();
        assert!(
            matches!(error, ProposeError::Unavailable { .. }) && error.to_string().contains("overloaded"),
            "{error}"
        );
    });
}

#[test]
fn corrupt_newest_snapshot_falls_back_to_previous() {
    let fixture = Fixture::new(1, &[1]);
    let (state_root, purged) = simulate(1, async {
        let voter = start_initialized(&fixture, &Arc::default()).await;
        for number in 1..=120 {
            voter.propose(create_account(number)).await.unwrap();
        }
        voter.snapshot().await.unwrap();
        for number in 121..=130 {
            voter.propose(create_account(number)).await.unwrap();
        }
        voter.propose(create_store(1, 1)).await.unwrap();
        let result = (voter.local_state().state_root(), voter.status().purged);
        voter.shutdown().await;
        result
    });
    assert!(purged > Some(LogIndex::new(50)), "the log was purged below the snapshot: {purged:?}");

    let files = fixture.snapshot_files();
    assert_eq!(files.len(), 2);
    fixture.disk.corrupt(&files[1], 700, 1).unwrap();
    simulate(2, async {
        let voter = fixture.start(Arc::new(())).await.unwrap();
        voter.recovered().await.unwrap();
        assert_eq!(voter.local_state().state_root(), state_root);
        voter.snapshot().await.unwrap();
        voter.shutdown().await;
    });

    // The corrupt snapshot file was removed, so a good fallback remains when the next snapshot is corrupted too.
    fixture.disk.corrupt(fixture.snapshot_files().last().unwrap(), 700, 1).unwrap();
    simulate(3, async {
        let voter = fixture.start(Arc::new(())).await.unwrap();
        voter.recovered().await.unwrap();
        assert_eq!(voter.local_state().state_root(), state_root);
    });
}

#[test]
fn startup_fails_when_all_snapshots_are_corrupt() {
    let fixture = Fixture::new(1, &[1]);
    simulate(1, async {
        let voter = start_initialized(&fixture, &Arc::default()).await;
        for number in 1..=120 {
            voter.propose(create_account(number)).await.unwrap();
        }
        voter.snapshot().await.unwrap();
        voter.shutdown().await;
    });

    for file in fixture.snapshot_files() {
        fixture.disk.corrupt(&file, 700, 1).unwrap();
    }

    simulate(2, async {
        let error = fixture.start(Arc::new(())).await.err().unwrap();
        assert!(matches!(error, StartError::Lost { .. }), "{error}");
        assert!(error.to_string().contains("no snapshot reaches entry"), "{error}");
    });
}

#[test]
fn crashes_neither_lose_nor_duplicate_audit_entries() {
    let fixture = Fixture::new(1, &[1]);
    for round in 0..6 {
        simulate(round, async {
            let voter = start_initialized(&fixture, &Arc::default()).await;
            for number in 1..=20 {
                voter.propose(create_account(round * 100 + number)).await.unwrap();
            }
        });
        fixture.crash(round);
    }

    simulate(99, async {
        let voter = start_initialized(&fixture, &Arc::default()).await;
        let head = voter.local_state().audit_head().unwrap();
        voter.shutdown().await;

        let audit = fixture.audit();
        let entries = audit.read(1..u64::MAX, usize::MAX).unwrap();
        assert_eq!(entries.len() as u64, head.sequence);
        let mut previous = types::Hash::ZERO;
        for (sequence, stored) in entries {
            let entry = state::AuditEntry::decode(&stored).unwrap();
            assert_eq!((entry.sequence, entry.previous), (sequence, previous));
            previous = state::AuditEntry::hash_of(&stored);
        }
        assert_eq!(previous, head.hash);
    });
}

#[test]
fn undecodable_entry_stops_voter_before_apply() {
    let fixture = Fixture::new(1, &[1]);
    simulate(1, async {
        let voter = start_initialized(&fixture, &Arc::default()).await;
        voter.propose(create_account(1)).await.unwrap();
        voter.shutdown().await;
    });

    // Write an entry in a newer release's format straight into the log.
    let mut newer = create_account(2).encode().to_vec();
    newer[1..5].copy_from_slice(&99_u32.to_be_bytes());
    simulate(2, async {
        let disk = Arc::new(fixture.disk.clone());
        let (writer, reader) = storage::LogWriter::open(disk, fixture.log_options("log"), Drive::Inline).unwrap();
        let next = reader.next_index();
        let (_, last) = reader.read(next - 1..next, 1).unwrap().remove(0);
        let last = crate::format::decode_entry(next - 1, last).unwrap();

        let payload = openraft::EntryPayload::Normal(crate::raft::Proposal(Bytes::from(newer)));
        let entry = crate::raft::Entry { log_id: crate::raft::log_id(last.log_id.leader_id.term, next), payload };
        writer.append(next, vec![crate::format::encode_entry(&entry)], Box::new(|_| ())).await.unwrap();
        writer.close().unwrap();
    });

    simulate(3, async {
        let voter = fixture.start(Arc::new(())).await.unwrap();
        let reason = voter.stopped().await;
        assert!(reason.to_string().contains("feature level 99"), "{reason}");
        assert!(voter.local_state().account(account_id(1)).unwrap().is_some());
        assert!(matches!(voter.propose(create_account(3)).await, Err(ProposeError::Stopped(_))));
    });
}

#[test]
fn voter_never_runs_above_its_max_feature_level() {
    let capped = |fixture: &Fixture| Fixture {
        limits: Limits { level_max: types::FeatureLevel::new(1), ..fixture.limits },
        ..fixture.share_disk()
    };
    let fixture = Fixture::new(1, &[1]);
    let text = "it needs feature level 2, but this node supports up to 1: upgrade this node";

    simulate(1, async {
        let voter = start_initialized(&capped(&fixture), &Arc::default()).await;
        voter.propose(create_account(1)).await.unwrap();
        voter.propose(update_level(1, 2)).await.unwrap();

        let lost = voter.propose(raise_level(2)).await.unwrap_err();
        assert!(matches!(lost, ProposeError::Unknown { .. }), "{lost}");
        let reason = voter.stopped().await.to_string();
        assert!(reason.contains(text), "{reason}");
        assert_eq!(voter.local_state().feature_level().unwrap().get(), 1);
        assert!(voter.local_state().account(account_id(1)).unwrap().is_some());
    });

    // After an upgrade, the voter applies the command that stopped it. The older build then cannot start, either from
    // the log or from a snapshot file.
    for (round, rejected) in [(0, text), (1, "the state needs feature level 2, but this node supports up to 1")] {
        simulate(2 + round, async {
            let voter = start_initialized(&fixture, &Arc::default()).await;
            assert_eq!(voter.local_state().feature_level().unwrap().get(), 2);
            if round == 1 {
                voter.snapshot().await.unwrap();
            }
            voter.shutdown().await;
        });

        simulate(4 + round, async {
            let error = capped(&fixture).start(Arc::new(())).await.err().unwrap();
            assert!(error.to_string().contains(rejected), "{error}");
        });
    }
}

#[test]
fn too_many_concurrent_proposals_fail_as_unavailable() {
    let mut fixture = Fixture::new(1, &[1]);
    fixture.limits = Limits { proposals_max: 2, ..fixture.limits };
    simulate(1, async {
        let voter = start_initialized(&fixture, &Arc::default()).await;

        let all: Vec<_> = (1..=3).map(|number| voter.propose(create_account(number))).collect();
        let results = futures::future::join_all(all).await;
        assert!(results[0].is_ok() && results[1].is_ok());
        assert!(
            matches!(&results[2], Err(ProposeError::Unavailable { reason }) if reason == "2 proposals are in flight"),
            "{:?}",
            results[2]
        );

        voter.propose(create_account(3)).await.unwrap();
    });
}

#[test]
fn cancelled_caller_does_not_cancel_proposal() {
    let fixture = Fixture::new(1, &[1]);
    simulate(1, async {
        let recorder = Arc::new(Recorder::default());
        let voter = start_initialized(&fixture, &recorder).await;
        let before = voter.local_state().position();

        {
            let mut proposal = Box::pin(voter.propose(create_account(1)));
            assert!(futures::poll!(&mut proposal).is_pending());
        }

        while voter.local_state().position() == before {
            SimRuntime::sleep(Duration::from_millis(1)).await;
        }
        assert!(voter.local_state().account(account_id(1)).unwrap().is_some());
    });
}

#[test]
pub(super) fn leader_ticks_once_per_second() {
    let fixture = Fixture::new(1, &[1]);
    simulate(1, async {
        let recorder = Arc::new(Recorder::default());
        let _voter = start_initialized(&fixture, &recorder).await;
        SimRuntime::sleep(Duration::from_millis(5_500)).await;

        let ticks = recorder.ticks();
        assert!((5..=6).contains(&ticks.len()), "{ticks:?}");
        assert!(ticks.windows(2).all(|pair| (900..1_200).contains(&(pair[1].get() - pair[0].get()))), "{ticks:?}");
    });
}

#[test]
fn invalid_options_are_rejected_at_startup() {
    let fixture = Fixture::new(1, &[2, 3]);
    simulate(1, async {
        let error = fixture.start(Arc::new(())).await.err().unwrap();
        assert_eq!(
            error.to_string(),
            "invalid consensus options: the initial membership does not include this node, 1"
        );
    });
}
