//! Where a machine keeps its files and how it starts its nodes: under systemd as the package expects, or in one
//! directory.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    time::Duration,
};

use cli_core::{
    Failure, Global, MachineArgs, Output, failed, misused,
    system::{CONFIG_DIRECTORY, SERVICE_USER, query_node, quote_for_shell, run_tool},
};
use disk::FileAccess;
use nix::unistd::{User, geteuid};
use runtime::RealClock;
use seams::Clock;

pub(crate) struct Machine<'a> {
    pub(crate) arguments: &'a MachineArgs,
    /// The directory of the configuration files. With `--dir`, it holds all other files too.
    pub(crate) directory: PathBuf,
    /// The user that runs the nodes under systemd, or `None` with `--dir`.
    service_user: Option<User>,
    pub(crate) out: Output,
    pub(crate) timeout: Duration,
}

impl<'a> Machine<'a> {
    pub(crate) fn inspect(global: &Global, arguments: &'a MachineArgs) -> Result<Self, Failure> {
        let lacks = |what: &str| {
            Failure::usage(format!("this command needs {what}. To set up a node without that, pass --dir DIR"))
        };
        let service_user = match arguments.dir {
            Some(_) => None,
            None if !Path::new("/run/systemd/system").exists() => return Err(lacks("systemd")),
            None if !geteuid().is_root() => return Err(lacks("root")),
            None => Some(
                User::from_name(SERVICE_USER)
                    .map_err(failed)?
                    .ok_or_else(|| lacks("the installed Cinnabar package"))?,
            ),
        };

        let directory =
            std::path::absolute(arguments.dir.as_deref().unwrap_or(CONFIG_DIRECTORY.as_ref())).map_err(misused)?;
        directory.to_str().ok_or_else(|| Failure::usage("--dir must be valid UTF-8"))?;
        runtime::check_writable(&directory)
            .map_err(|error| Failure::usage(format!("cannot write to {}: {error}", directory.display())))?;

        Ok(Self { arguments, directory, service_user, out: Output::new(global), timeout: global.timeout })
    }

    pub(crate) const fn has_systemd(&self) -> bool {
        self.service_user.is_some()
    }

    pub(crate) fn locate(&self, name: &str) -> String {
        self.directory.join(name).display().to_string()
    }

    pub(crate) fn locate_data(&self, role: &str) -> String {
        if self.has_systemd() { format!("/var/lib/cinnabar/{role}") } else { self.locate(role) }
    }

    /// Excludes concurrent runs until the returned file is dropped.
    pub(crate) fn lock(&self) -> Result<fs::File, Failure> {
        create_public_directory(&self.directory)?;
        let lock = fs::File::open(&self.directory).map_err(failed)?;
        lock.try_lock().map_err(|error| {
            Failure::failed(format!("another command is using {}: {error}", self.directory.display()))
        })?;
        Ok(lock)
    }

    /// Writes a file that only the nodes can read.
    pub(crate) fn install_private(&self, path: &str, content: &[u8]) -> Result<(), Failure> {
        let (owner, group) = self.service_user.as_ref().map(|user| (user.uid.as_raw(), user.gid.as_raw())).unzip();
        write_file(path, content, FileAccess { mode: 0o600, owner, group })
    }

    /// Starts a node under systemd, and waits until it is ready.
    pub(crate) async fn start_node(
        &self,
        role: &str,
        data: &Path,
        health: SocketAddr,
        is_new: bool,
    ) -> Result<(), Failure> {
        let Some(User { uid, gid, .. }) = &self.service_user else { return Ok(()) };
        let unit = format!("cinnabar-{role}");
        let clock = RealClock::new();

        self.out.say(&format!("starting {unit}"));
        if is_new || data.metadata().map_err(failed)?.uid() != uid.as_raw() {
            run_tool("systemctl", &["enable", &unit])?;
        }

        // Skip a running node: it already owns its files, and may delete some while `chown` walks them.
        if let Ok(_stopped) = runtime::DataLock::acquire(data) {
            run_tool("chown", &["-R", &format!("{uid}:{gid}"), &data.join(".").to_string_lossy()])?;
        }

        // Do not start a disabled unit. Operators disable nodes that must not run again, such as one from before a
        // restore.
        let disabled = |_| {
            Failure::failed(format!(
                "{unit} is disabled, so it was not started. If it should run: `systemctl enable {unit}`"
            ))
        };
        run_tool("systemctl", &["is-enabled", &unit]).map_err(disabled)?;
        run_tool("systemctl", &["start", "--no-block", &unit])?;

        // Allow three times `--timeout`, because waiting for the keeper and for the initial replication can each take
        // that long.
        let deadline = clock.monotonic().saturating_add(self.timeout.saturating_mul(3));
        let client = runtime::http::HttpClient::new(None).map_err(failed)?;
        let url = format!("http://{health}/readyz");
        loop {
            let reason = match seams::timeout(&clock, self.timeout, query_node(client.clone(), &url)).await {
                Some(Ok((true, _))) => return Ok(()),
                Some(Ok((false, report))) => {
                    report.lines().filter_map(|line| line.strip_prefix("[-] ")).collect::<Vec<_>>().join("\n  ")
                }
                _ => format!("no response at {health}"),
            };

            if clock.monotonic() >= deadline {
                let advice = format!("It keeps trying. See `journalctl -u {unit}`, then run this command again");
                return Err(Failure::deadline(format!("{unit} is not ready:\n  {reason}\n{advice}")));
            }
            clock.sleep(Duration::from_millis(250)).await;
        }
    }

    /// Prints the result, the commands that start the nodes if systemd does not, and what to do next.
    pub(crate) fn report(
        &self,
        out: Output,
        roles: &[&str],
        fields: &[(&str, String)],
        advice: &[String],
    ) -> Result<(), Failure> {
        let format_start = |role: &&str| {
            format!(
                "cinnabar server {} --config {}",
                role.replace("relay", "edge"),
                quote_for_shell(&self.locate(&format!("{role}.toml")))
            )
        };
        let start: Vec<_> = if self.has_systemd() { Vec::new() } else { roles.iter().map(format_start).collect() };

        let json = fields.iter().map(|(name, text)| (name.replace(' ', "_"), text.as_str().into()));
        out.record(
            &json.chain([("start".to_owned(), start.clone().into())]).collect::<serde_json::Map<_, _>>(),
            fields,
        )?;

        if !start.is_empty() && !out.is_json() {
            out.line(&format!("\nStart and keep running:\n  {}", start.join("\n  ")))?;
        }
        for paragraph in advice {
            out.say(&format!("\n{paragraph}"));
        }
        Ok(())
    }
}

pub(crate) fn write_public(path: &str, content: &str, mode: u32) -> Result<(), Failure> {
    write_file(path, content.as_bytes(), FileAccess { mode, owner: None, group: None })
}

fn write_file(path: &str, content: &[u8], access: FileAccess) -> Result<(), Failure> {
    create_public_directory(&Path::new(path).with_file_name(""))?;
    disk::replace_file(path.as_ref(), content, Some(access)).map_err(failed)
}

/// Creates a directory that every user can enter. The mode is set explicitly, because this process's umask would deny
/// access to the nodes and their clients.
fn create_public_directory(path: &Path) -> Result<(), Failure> {
    let missing: Vec<_> = path.ancestors().take_while(|part| !part.exists()).collect();
    let created = fs::create_dir_all(path)
        .and_then(|()| missing.iter().try_for_each(|new| fs::set_permissions(new, fs::Permissions::from_mode(0o755))));
    created.map_err(|error| Failure::failed(format!("cannot create {}: {error}", path.display())))
}
