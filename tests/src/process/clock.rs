//! A fake wall clock for individual processes.
//!
//! A preloaded library (`clock.c`) intercepts the libc calls that Rust's standard library uses for wall time. Monotonic
//! clocks are unaffected, as when a real clock is set.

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
    offset_file: File,
}

impl WallClock {
    /// Creates a clock with zero offset, stored in `NAME.clock` in `dir`. Requires a C compiler.
    pub fn new(dir: &Path, name: &str) -> Self {
        let library = preload::library(dir, "clock", SOURCE);
        let path = dir.join(format!("{name}.clock"));
        fs::write(&path, 0_i64.to_ne_bytes()).expect("the clock can be written");
        let offset_file = OpenOptions::new().write(true).open(&path).expect("the clock can be set");
        Self { library, path, offset_file }
    }

    /// The environment variables that make a process use this clock.
    pub fn environment(&self) -> [(&'static str, String); 2] {
        [("LD_PRELOAD", self.library.display().to_string()), ("TEST_CLOCK", self.path.display().to_string())]
    }

    /// Sets the offset from the system clock, which may be negative. Running processes see it immediately.
    pub fn set_ahead(&self, seconds: i64) {
        self.offset_file.write_all_at(&(seconds * 1000).to_ne_bytes(), 0).expect("the clock can be set");
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Returns the Unix time that a child process observes.
    fn observed_time(clock: &WallClock) -> i64 {
        let run = Command::new("date").arg("+%s").envs(clock.environment()).output().unwrap();
        String::from_utf8(run.stdout).unwrap().trim().parse().unwrap()
    }

    #[test]
    fn child_process_observes_clock_offset() {
        let dir = tempfile::TempDir::new().unwrap();
        let clock = WallClock::new(dir.path(), "date");
        let now = observed_time(&clock);

        clock.set_ahead(3600);
        assert!((now + 3600..now + 3660).contains(&observed_time(&clock)));

        clock.set_ahead(-3600);
        assert!((now - 3600..now - 3540).contains(&observed_time(&clock)));
    }
}
