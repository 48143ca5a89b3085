//! Finds the built binary.

use std::path::PathBuf;

/// Returns `target/PROFILE/cinnabar` for this test's profile. Set `CINNABAR_BINARY` to test a release artifact instead.
///
/// Panics with build instructions if the binary is missing.
pub fn binary() -> PathBuf {
    if let Some(path) = std::env::var_os("CINNABAR_BINARY") {
        return path.into();
    }

    let binary = profile_dir().join("cinnabar");
    assert!(
        binary.is_file(),
        "{} is missing: build it with `cargo build -p cinnabar`, then run the test again",
        binary.display()
    );
    binary
}

/// Returns `target/PROFILE`. Programs are in it, and Cargo puts each test into a directory below its `build`.
pub fn profile_dir() -> PathBuf {
    let executable = std::env::current_exe().expect("the system knows this test's executable");
    let dir = executable.parent().expect("the executable's directory");
    let profile = if dir.ends_with("out") { dir.ancestors().nth(4) } else { Some(dir) };
    profile.expect("a test is in target/PROFILE/build/PACKAGE/HASH/out").to_owned()
}
