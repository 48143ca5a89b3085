//! Runs a test in a network namespace, where [`Namespaces`] can drop and throttle real packets. The relays of
//! [`Net`](super::Net) accept every connection and all data, so they cannot lose a handshake or an acknowledgement.

use std::process::Command;

pub use bench::launcher::{LinkFault, Namespaces};

/// This variable tells a test that it has a network of its own.
const NETWORK_VARIABLE: &str = "CINNABAR_TEST_NETWORK";

/// Starts a test again in a network of its own. `test` is the test's name, as the runner calls it.
///
/// In the process that the runner has started, this waits until the test has passed in its own network, and returns
/// false. Nothing is left to do there. In the second process it returns true, and the test must go on.
pub fn in_own_network(test: &str) -> bool {
    if std::env::var_os(NETWORK_VARIABLE).is_some() {
        Namespaces::enable_routing().expect("routing can be enabled");
        return true;
    }
    let own = std::env::current_exe().expect("the system knows this test's executable");
    let run = Command::new("unshare")
        .args(["--net", "--"])
        .arg(own)
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(NETWORK_VARIABLE, "1")
        .output();
    let run = run.expect("`unshare` starts (Debian and Ubuntu: util-linux)");
    let said = format!("{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
    assert!(run.status.success() && said.contains("1 passed"), "{said}");
    false
}
