//! A wall clock that a test sets for single processes.
//!
//! A small library (`clock.c`) is loaded before the C library, from which Rust's standard library takes the wall clock.
//! Monotonic clocks stay as they are, as when a real clock is set.

use std::{
    fs::{self, File, OpenOptions},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
};

use super::preload;

const SOURCE: &str = include_str!("clock.c");

/// The wall clock of all processes that run with this [`environment`](Self::environment).
pub struct WallClock {
    library: PathBuf,
    path: PathBuf,
    ahead: File,
}

impl WallClock {
    /// Makes a clock that is right. Its setting is in the file `NAME.clock` in `dir`. This needs a C compiler.
    pub fn new(dir: &Path, name: &str) -> Self {
        let library = preload::library(dir, "clock", SOURCE);
        let path = dir.join(format!("{name}.clock"));
        fs::write(&path, 0_i64.to_ne_bytes()).expect("the clock can be written");
        let ahead = OpenOptions::new().write(true).open(&path).expect("the clock can be set");
        Self { library, path, ahead }
    }

    /// The environment variables that a process needs to go by this clock.
    pub fn environment(&self) -> [(&'static str, String); 2] {
        [("LD_PRELOAD", self.library.display().to_string()), ("TEST_CLOCK", self.path.display().to_string())]
    }

    /// Sets the clock so many seconds ahead of the machine's, or behind it if the number is negative. Running processes
    /// see that at once.
    pub fn set_ahead(&self, seconds: i64) {
        self.ahead.write_all_at(&(seconds * 1000).to_ne_bytes(), 0).expect("the clock can be set");
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns the time that a process sees, in seconds since 1970.
    fn seen(clock: &WallClock) -> i64 {
        let run = Command::new("date").arg("+%s").envs(clock.environment()).output().unwrap();
        String::from_utf8(run.stdout).unwrap().trim().parse().unwrap()
    }

    #[test]
    fn clock_that_is_set_is_what_a_process_sees() {
        let dir = tempfile::TempDir::new().unwrap();
        let clock = WallClock::new(dir.path(), "date");
        let now = seen(&clock);
        clock.set_ahead(3600);
        assert!((now + 3600..now + 3660).contains(&seen(&clock)));
        clock.set_ahead(-3600);
        assert!((now - 3600..now - 3540).contains(&seen(&clock)));
    }
}
