//! Finds the built binary.

use std::path::PathBuf;

/// Returns the binary of the profile that this test was built with, which is `target/PROFILE/cinnabar`. To test a build
/// as it is shipped, set `CINNABAR_BINARY` to its path.
///
/// If the binary is missing, the test fails and says how to build it.
pub fn binary() -> PathBuf {
    if let Some(named) = std::env::var_os("CINNABAR_BINARY") {
        return named.into();
    }
    let own = std::env::current_exe().expect("the system knows this test's executable");
    // Tests are in `target/PROFILE/deps`, and other programs in `target/PROFILE`.
    let dir = own.parent().expect("an executable lies in a folder");
    let profile = if dir.ends_with("deps") { dir.parent().expect("the profile's folder") } else { dir };
    let binary = profile.join("cinnabar");
    assert!(
        binary.is_file(),
        "{} is missing: build it with `cargo build -p cinnabar`, then run the test again",
        binary.display()
    );
    binary
}
