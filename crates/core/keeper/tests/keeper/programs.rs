//! The protocol of `command` keepers, and programs that break it.

use std::{fs, time::Duration};

use keeper::{CallError, KeeperError};
use seams::Clock;

use crate::fixture::{Fixture, is_complete};

/// A keeper script that follows the protocol, although it encrypts nothing.
const WORKING: &str = "if [ $1 = wrap ]; then base64; else base64 -d; fi";

#[tokio::test]
async fn keeper_program_receives_the_key_file_id() {
    let fixture = Fixture::new();
    // The background process inherits the script's stdout, and must not delay the response.
    let keeper = fixture.script_keeper(&format!("sleep 1000 &\n{WORKING}"));

    fixture.store(&keeper).open().await.unwrap();
    assert!(is_complete(&fixture.store(&keeper).open().await.unwrap()));

    let calls = fixture.calls();
    let id = calls[0].strip_prefix("wrap ").unwrap();
    assert_eq!(id.parse::<keeper::Context>().unwrap().to_string(), id);
    assert_eq!(calls[1..], [format!("unwrap {id}"), format!("unwrap {id}")]);
}

#[tokio::test]
async fn misbehaving_keeper_program_leaves_keys_unchanged() {
    let fixture = Fixture::new();
    let cases = [
        ("echo first >&2; printf 'no \\033route\\n\\n' >&2; exit 3", "wrap failed (exit status: 3): no \\u{1b}route"),
        ("seq 100000 >&2; exit 1", ": 100000"),
        ("kill -9 $$", "SIGKILL"),
        ("true", "wrap printed nothing"),
        ("yes", "more than 4096 bytes"),
        ("cat", "without encrypting it"),
        ("base64", "but a key must be 32 raw bytes"),
        ("head -c 32 /dev/zero", "unwrapped key does not match"),
    ];

    for (script, expected) in cases {
        let rejection = fixture.rejection(&fixture.script_keeper(script)).await;
        assert!(rejection.contains("keeper script") && rejection.contains(expected), "{script}: {rejection}");
        assert_eq!((fixture.locked(), fixture.clear_files().len()), (None, 4), "{script}");
    }
}

#[tokio::test]
async fn hung_program_is_killed_with_its_children() {
    let fixture = Fixture::new();
    let keeper = fixture.script_keeper("sleep 1000 & echo $! >child.new; mv child.new child; wait");
    let rejection = fixture.rejection(&format!("{keeper}timeout = '100ms'")).await;
    assert!(rejection.contains("timed out after 100ms"), "{rejection}");

    // Drop the call as a timeout would, but only once the child is known to exist.
    let clock = runtime::RealClock::new();
    let store = fixture.store(&keeper);
    let _ = fs::remove_file(fixture.at("child"));
    let started = async {
        while !fixture.at("child").exists() {
            clock.sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::select! {
        () = started => {}
        _ = store.open() => panic!("the program has exited"),
    }

    let status = format!("/proc/{}/status", fs::read_to_string(fixture.at("child")).unwrap().trim());
    while fs::read_to_string(&status).is_ok_and(|status| !status.contains("zombie")) {
        clock.sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn rejected_credentials_are_not_retried() {
    let fixture = Fixture::new();
    let keeper = fixture.script_keeper(&format!("[ ! -e code ] || exit $(cat code)\n{WORKING}"));
    let running = fixture.store(&keeper).open().await.unwrap();

    for (code, attempts) in [("1", 3), ("77", 1)] {
        fs::write(fixture.at("code"), code).unwrap();
        let before = fixture.calls().len();
        let starting = fixture.store(&keeper);
        for _ in 0..3 {
            assert!(starting.open().await.err().unwrap().is_retryable());
        }
        assert_eq!(fixture.calls().len() - before, attempts, "exit code {code}");
    }

    let before = fixture.calls().len();
    running.test_slots().await;
    running.test_slots().await;
    assert!(matches!(running.relock(1).await, Err(KeeperError::CannotLock { problem: CallError::Rejected(_), .. })));
    assert_eq!(fixture.calls().len() - before, 1);
    assert!(running.report().keepers[0].problem.as_ref().unwrap().contains("rejected"));
}
