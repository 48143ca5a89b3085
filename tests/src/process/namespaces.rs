//! Runs a test in a network namespace, where [`Namespaces`] can drop and throttle real packets. The proxies of
//! [`Net`](super::Net) accept every connection and all data, so they cannot lose a handshake or an acknowledgement.

use std::process::Command;

pub use launcher::{LinkFault, Namespaces};

/// Set in the child process that runs inside the namespace.
const NETWORK_VARIABLE: &str = "CINNABAR_TEST_NETWORK";

/// Re-executes the test with the full name `test` in a new network namespace.
///
/// In the parent process, waits for the child to pass and returns false, so the caller should return. In the child,
/// returns true, and the caller runs the test body.
pub fn reexec_in_network_namespace(test: &str) -> bool {
    if std::env::var_os(NETWORK_VARIABLE).is_some() {
        Namespaces::enable_routing().expect("routing can be enabled");
        return true;
    }

    let executable = std::env::current_exe().expect("the system knows this test's executable");
    let run = Command::new("unshare")
        .args(["--net", "--"])
        .arg(executable)
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(NETWORK_VARIABLE, "1")
        .output();
    let run = run.expect("`unshare` starts (Debian and Ubuntu: util-linux)");

    let output = format!("{}{}", String::from_utf8_lossy(&run.stdout), String::from_utf8_lossy(&run.stderr));
    assert!(run.status.success() && output.contains("1 passed"), "{output}");
    false
}
