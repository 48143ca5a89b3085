//! Finds the built binary.

use std::path::PathBuf;

/// Returns `target/PROFILE/cinnabar` for this test's profile. Set `CINNABAR_BINARY` to test a release artifact instead.
///
/// Panics with build instructions if the binary is missing.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("CINNABAR_BINARY") {
        return path.into();
    }

    let executable = std::env::current_exe().expect("the system knows this test's executable");
    // Tests are in `target/PROFILE/deps`, and other programs in `target/PROFILE`.
    let dir = executable.parent().expect("the executable's directory");
    let profile = if dir.ends_with("deps") { dir.parent().expect("the profile's directory") } else { dir };

    let binary = profile.join("cinnabar");
    assert!(
        binary.is_file(),
        "{} is missing: build it with `cargo build -p cinnabar`, then run the test again",
        binary.display()
    );
    binary
}
