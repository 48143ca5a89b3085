//! Rate limits: writes per token, and failed logins per address.

use std::time::Duration;

use client::ClientError;
use runtime::{OsEntropy, RealClock};
use seams::Clock;
use wire::{ErrorKind, v1};

use crate::harness::{ACCOUNT, Fixture, metrics, rejected, set, until, with_store};

fn unknown() -> String {
    seal::OperatorToken::generate(&OsEntropy).text().expose().to_owned()
}

/// The current value of a counter, or 0 if it does not exist yet.
fn counter_value(name: &str) -> u64 {
    let text = metrics().render();
    text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap_or_default()
}

/// Asserts that the call was rate limited, and returns the suggested delay.
#[track_caller]
fn retry_after<T: std::fmt::Debug>(result: Result<T, ClientError>) -> Duration {
    let error = result.expect_err("must be rejected");
    assert_eq!(error.kind(), ErrorKind::Busy, "{}", error.error);
    error.error.retry_after.expect("the error has a retry delay")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_rate_limit_is_per_token() {
    let fixture = Fixture::new();
    let mut config = fixture.config();
    config.rates.writes_per_second = 1;
    config.rates.writes_burst = 6;
    let node = fixture.start_with(config).await;
    let operator = node.operator();
    with_store(&operator).await;

    let grant = v1::TokenGrant { role: "admin".into(), account: ACCOUNT.into(), ..Default::default() };
    let request = v1::CreateTokenRequest { name: "ci".into(), grants: vec![grant], ..Default::default() };
    let other = node.client(&operator.create_token(request).await.unwrap().token);

    // Writes that are rejected for another reason count too, because they cost work.
    let wait = loop {
        match operator.write_secrets(set("NONE", "x")).await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            other => break retry_after(other),
        }
    };
    assert!(wait <= Duration::from_millis(1001), "{wait:?}");
    assert!(counter_value("cinnabar_control_rate_limited_total{limit=\"writes\"}") > 0);
    rejected(other.write_secrets(set("NONE", "x")).await, ErrorKind::NotFound);

    // Reads are not limited.
    operator.who_am_i(v1::WhoAmIRequest {}).await.unwrap();

    // A caller that waits for the suggested delay succeeds.
    until("a change by who has waited", async || {
        match operator
            .create_store(v1::CreateStoreRequest { account: ACCOUNT.into(), name: "late".into(), ..Default::default() })
            .await
        {
            Ok(_) => Some(()),
            Err(error) => {
                RealClock::new().sleep(retry_after::<()>(Err(error))).await;
                None
            }
        }
    })
    .await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_login_limit_does_not_block_valid_tokens() {
    const LOGINS: u32 = 6;
    let fixture = Fixture::new();
    let mut config = fixture.config();
    config.rates.failed_logins_per_minute = LOGINS;
    let node = fixture.start_with(config).await;
    let operator = node.operator();
    let before = operator.status(v1::ShowStatusRequest {}).await.unwrap().position;

    let good = node.operator();
    let bad = node.client(&unknown());
    let mut waits = Vec::new();
    let clock = RealClock::new();
    let began = clock.monotonic();
    for round in 0..10 * LOGINS {
        // Some tokens are unknown, and some do not even look like tokens.
        let unauthenticated = if round % 3 == 0 { node.client("cbo_typo") } else { bad.clone() };
        match unauthenticated.who_am_i(v1::WhoAmIRequest {}).await {
            Err(error) if error.kind() == ErrorKind::Unauthenticated => {}
            other => waits.push(retry_after(other)),
        }
        good.who_am_i(v1::WhoAmIRequest {}).await.unwrap();
    }

    // The limit refills while the test runs.
    let interval = Duration::from_secs(60) / LOGINS;
    let refilled = ((clock.monotonic() - began).as_secs() / interval.as_secs()) as u32;
    let admitted = 10 * LOGINS - waits.len() as u32;
    assert!((LOGINS..=LOGINS + refilled).contains(&admitted), "{admitted} were admitted, {refilled} refilled");
    let longest = interval + Duration::from_secs(1);
    assert!(waits.iter().all(|wait| *wait <= longest), "{:?}", waits.iter().max());
    assert!(counter_value("cinnabar_control_rate_limited_total{limit=\"failed_logins\"}") >= waits.len() as u64);

    // Failed logins are not written to the log. Ticks are, but they do not advance the position.
    assert_eq!(operator.status(v1::ShowStatusRequest {}).await.unwrap().position, before);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_token_is_treated_as_unknown() {
    let fixture = Fixture::new();
    let node = fixture.start().await;
    let operator = node.operator();
    with_store(&operator).await;
    let grant = v1::TokenGrant { role: "admin".into(), account: ACCOUNT.into(), ..Default::default() };
    let request =
        v1::CreateTokenRequest { name: "short".into(), grants: vec![grant], expires_in_ms: 1500, ..Default::default() };
    let short = node.client(&operator.create_token(request).await.unwrap().token);

    // A call that is under way when its token expires is rejected, but does not count as a failed login. Only calls
    // that begin later count.
    until("the token to expire", async || short.who_am_i(v1::WhoAmIRequest {}).await.is_err().then_some(())).await;
    let before = counter_value("cinnabar_control_failed_logins_total");
    assert!(before <= 1, "{before}");

    let expired = rejected(short.who_am_i(v1::WhoAmIRequest {}).await, ErrorKind::Unauthenticated);
    assert_eq!(
        counter_value("cinnabar_control_failed_logins_total"),
        before + 1,
        "an expired token is looked up as an unknown one is"
    );

    let unknown = rejected(node.client(&unknown()).who_am_i(v1::WhoAmIRequest {}).await, ErrorKind::Unauthenticated);
    assert_eq!(expired, unknown);
    assert_eq!(counter_value("cinnabar_control_failed_logins_total"), before + 2);
    node.stop().await;
}
