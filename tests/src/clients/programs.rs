//! Runs wrangler, Node and Python as `scripts/lib/clients` installed them.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::process::{Run, TIMEOUT, run_within};

/// The timeout for a third-party program. It is long, because starting Node or Python with a large library takes
/// seconds of CPU time, shared with the other tests.
const SLOW_START_TIMEOUT: Duration = TIMEOUT.saturating_mul(4);

/// The versions of wrangler that `scripts/lib/clients` installs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wrangler {
    /// The oldest version that the manual names.
    Old,
    /// The newest version.
    New,
}

impl Wrangler {
    /// Returns the program and its first arguments.
    pub fn call(self) -> (PathBuf, Vec<String>) {
        (PathBuf::from("node"), vec![wrangler(self).display().to_string()])
    }

    const fn dir(self) -> &'static str {
        match self {
            Self::Old => "wrangler-4.86.0",
            Self::New => "wrangler-new",
        }
    }
}

/// Runs programs in an isolated home directory. They inherit only `PATH` from this process.
#[derive(Clone)]
pub struct Programs {
    home: PathBuf,
    environment: Vec<(String, String)>,
}

impl Programs {
    /// Creates `home`. Programs run there and trust the CA `ca_pem`.
    pub fn new(home: &Path, ca_pem: &str) -> Self {
        fs::create_dir_all(home).expect("a directory");
        let ca = home.join("ca.pem");
        fs::write(&ca, ca_pem).expect("a file");

        let home_text = home.display().to_string();
        let ca = ca.display().to_string();
        let cache = clients_dir().join("cache").display().to_string();
        let path = std::env::var("PATH").expect("programs are found by PATH");
        let variables = [
            ("PATH", path.as_str()),
            ("HOME", &home_text),
            ("XDG_CONFIG_HOME", &home_text),
            ("XDG_CACHE_HOME", &home_text),
            ("WRANGLER_CACHE_DIR", &home_text),
            // Disable telemetry and prompts.
            ("WRANGLER_SEND_METRICS", "false"),
            ("WRANGLER_SEND_ERROR_REPORTS", "false"),
            ("WRANGLER_HIDE_BANNER", "true"),
            ("WRANGLER_NO_SKILLS_UPDATE_PROMPTS", "true"),
            ("DO_NOT_TRACK", "1"),
            ("CI", "1"),
            ("NO_COLOR", "1"),
            // Nothing listens at this proxy, so requests to any other host fail.
            ("HTTP_PROXY", "http://127.0.0.1:1"),
            ("HTTPS_PROXY", "http://127.0.0.1:1"),
            ("NO_PROXY", "127.0.0.1,localhost"),
            // The compile cache cuts the startup time of newer Node versions by a third.
            ("NODE_COMPILE_CACHE", &cache),
            ("NODE_EXTRA_CA_CERTS", &ca),
            ("SSL_CERT_FILE", &ca),
            ("CURL_CA_BUNDLE", &ca),
        ];

        let environment = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        Self { home: home.to_owned(), environment }
    }

    /// Removes a variable from the environment.
    #[must_use]
    pub fn without(mut self, name: &str) -> Self {
        self.environment.retain(|(key, _)| key != name);
        self
    }

    /// Adds environment variables, overriding existing ones.
    #[must_use]
    pub fn with(mut self, environment: &[(&str, &str)]) -> Self {
        self.environment.extend(environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
        self
    }

    pub fn home(&self) -> &Path {
        &self.home
    }

    pub async fn wrangler(&self, which: Wrangler, stdin: &[u8], arguments: &[&str]) -> Run {
        let mut command = self.command(Path::new("node"));
        command.arg(wrangler(which)).args(arguments);
        run_within(
            SLOW_START_TIMEOUT,
            &mut command,
            &format!("{which:?} wrangler {}", arguments.join(" ")),
            stdin,
            &self.home,
        )
        .await
    }

    /// Runs a script in bash. This needs nothing from `scripts/lib/clients`.
    pub async fn bash(&self, script: &str) -> Run {
        let mut command = self.command(Path::new("bash"));
        command.args(["-euo", "pipefail", "-c", script]);
        run_within(SLOW_START_TIMEOUT, &mut command, script, b"", &self.home).await
    }

    /// Runs a script in bash. In it, `wrangler` and `npx wrangler` run `program` with `arguments`.
    pub async fn shell(&self, (program, arguments): &(PathBuf, Vec<String>), stdin: &[u8], script: &str) -> Run {
        let shims = tempfile::tempdir_in(&self.home).expect("a directory");
        let words: Vec<_> = arguments.iter().map(|argument| format!(" '{argument}'")).collect();
        let call = format!("exec '{}'{}", program.display(), words.concat());
        write_executable(&shims.path().join("wrangler"), &format!("#!/usr/bin/env bash\n{call} \"$@\"\n"));
        write_executable(
            &shims.path().join("npx"),
            &format!("#!/usr/bin/env bash\n[[ $1 == wrangler ]] || exit 64\n{call} \"${{@:2}}\"\n"),
        );

        let mut command = self.command(Path::new("bash"));
        let path = std::env::var("PATH").expect("programs are found by PATH");
        command.env("PATH", format!("{}:{path}", shims.path().display())).args(["-euo", "pipefail", "-c", script]);
        run_within(SLOW_START_TIMEOUT, &mut command, script, stdin, &self.home).await
    }

    /// Runs a script in Node. It can import Cloudflare's library.
    pub async fn node(&self, script: &str) -> Run {
        self.node_with("7.3.0", script).await
    }

    /// Runs a script in Node. `library` is the version of Cloudflare's library that it can import, `dotenv` or `ai`.
    pub async fn node_with(&self, library: &str, script: &str) -> Run {
        let dir = installed(&format!("node-{library}"));
        let file = self.home.join("script.mjs");
        fs::write(&file, script).expect("a script");

        // Node looks for modules beside the importing script, so link them into the home directory.
        let modules = self.home.join("node_modules");
        if !modules.exists() {
            std::os::unix::fs::symlink(dir.join("node_modules"), &modules).expect("a link");
        }

        run_within(SLOW_START_TIMEOUT, self.command(Path::new("node")).arg(&file), "node", b"", &self.home).await
    }

    /// Runs a script from `tests/browser`, which drives Chromium through dozens of steps with individual timeouts.
    pub async fn browser(&self, file: &str, arguments: &[&str]) -> Run {
        installed("browser");
        let mut command = self.command(Path::new("node"));
        command
            .env("CINNABAR_CLIENTS", clients_dir())
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("browser").join(file))
            .args(arguments);
        run_within(8 * TIMEOUT, &mut command, file, b"", &self.home).await
    }

    /// Runs a script in Python. `library` is the version of Cloudflare's library that it can import, `grpc`, `parsers`
    /// or `ai`.
    pub async fn python(&self, library: &str, script: &str) -> Run {
        let dir = installed(&format!("python-{library}"));
        let file = self.home.join(format!("script-{library}.py"));
        fs::write(&file, script).expect("a script");

        let mut command = self.command(Path::new("python3"));
        run_within(SLOW_START_TIMEOUT, command.env("PYTHONPATH", dir).arg(&file), "python3", b"", &self.home).await
    }

    /// Prepares a program with the user's directory and environment, for tests that keep it running.
    pub fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        let environment = self.environment.iter().map(|(name, value)| (name, value));
        command.current_dir(&self.home).env_clear().envs(environment);
        command
    }
}

fn wrangler(which: Wrangler) -> PathBuf {
    installed(which.dir()).join("node_modules/wrangler/bin/wrangler.js")
}

/// Returns the `workerd` bundled with the newest wrangler. Panics if it is not installed.
pub fn workerd() -> PathBuf {
    let packages = installed(Wrangler::New.dir()).join("node_modules/@cloudflare");
    let packages =
        fs::read_dir(&packages).expect("a directory").map(|entry| entry.expect("an entry").path().join("bin/workerd"));
    packages.into_iter().find(|program| program.is_file()).expect("wrangler brings workerd for this machine")
}

/// Returns the Node script that lints OpenAPI documents. Panics if it is not installed.
pub fn redocly() -> PathBuf {
    installed("redocly").join("node_modules/@redocly/cli/bin/cli.js")
}

/// Returns the Prometheus rule tester. Panics if it is not installed.
pub fn promtool() -> PathBuf {
    installed("prometheus").join("bin/promtool")
}

/// Returns `target/clients/NAME`. Panics if `scripts/lib/clients` has not installed it.
pub fn installed(name: &str) -> PathBuf {
    let dir = clients_dir().join(name);
    assert!(
        dir.join("installed").is_file(),
        "{} is missing: run scripts/lib/clients, then run the test again",
        dir.display()
    );
    dir
}

/// Returns `target/clients`.
fn clients_dir() -> PathBuf {
    crate::process::profile_dir().with_file_name("clients")
}

fn write_executable(file: &Path, script: &str) {
    fs::write(file, script).expect("a script");
    fs::set_permissions(file, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("a script can be run");
}
