//! The grammar of `exec` and `render`.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};

use crate::option_values::{parse_duration, parse_stop_signal, parse_stop_timeout};

#[derive(Debug, Clone, Args)]
pub struct ExecArgs {
    /// The app or consumer. `shop` is short for `worker/shop`
    #[arg(value_name = "KIND/NAME")]
    pub consumer: String,
    #[command(flatten)]
    pub names: NameArgs,
    /// Keep the variables that are already set, instead of replacing them with secrets of the same name
    #[arg(long)]
    pub preserve_env: bool,
    /// What to do when a secret changes
    #[arg(long, value_enum, value_name = "ACTION", default_value_t = OnChange::Keep)]
    pub on_change: OnChange,
    /// Delay each restart by a random time up to this long, so that machines do not all restart together
    #[arg(long, value_name = "D", default_value = "30s", value_parser = parse_duration)]
    pub spread: Duration,
    /// Also restart when a variable is added or removed. Requires `--on-change restart`
    #[arg(long)]
    pub all_changes: bool,
    /// After each start, run this shell command with the same variables to test the service. If it keeps failing,
    /// `doctor` reports that, and a rollout is rolled back. Requires `--on-change restart`
    #[arg(long, value_name = "COMMAND")]
    pub check: Option<String>,
    /// The signal that asks the command to stop for a restart, such as QUIT. Defaults to TERM
    #[arg(long, value_name = "SIGNAL", value_parser = parse_stop_signal)]
    pub stop_signal: Option<i32>,
    /// If the command takes longer than this to stop, send SIGTERM to all its processes, and SIGKILL 10 s later. By
    /// default, a restart waits for the command
    #[arg(long, value_name = "D", value_parser = parse_stop_timeout)]
    pub stop_timeout: Option<Duration>,
    #[command(flatten)]
    pub source: EdgeArgs,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

#[derive(Debug, Clone, Args)]
pub struct NameArgs {
    /// Pass only these variables. Repeat the option or separate names with commas
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Pass a secret under a different variable name. `BINDING` is a binding or variable, or `STORE/SECRET` for a bound
    /// store
    #[arg(long, value_name = "NAME=BINDING")]
    pub map: Vec<String>,
}

#[derive(Debug, Clone, Args)]
pub struct EdgeArgs {
    /// The edge to read from: a socket path, a name in the context, or comma-separated `https://HOST:PORT`. Defaults to
    /// CINNABAR_EDGE, and then to the context
    #[arg(long, value_name = "EDGE")]
    pub edge: Option<String>,
    /// The cluster's CA certificate, for HTTPS. Defaults to CINNABAR_CA_FILE, and then to the context
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Read the consumer token or JWT from this file. Without one, a socket identifies the UNIX user, and HTTPS uses
    /// the CI job or login
    #[arg(long, value_name = "FILE", env = "CINNABAR_CONSUMER_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Args)]
pub struct RenderArgs {
    /// The configuration file, which maps secrets to output files
    #[arg(value_name = "FILE", default_value = "/etc/cinnabar/render.toml")]
    pub file: PathBuf,
    /// Keep running, and rewrite the files whenever a secret changes
    #[arg(long)]
    pub watch: bool,
}

/// What `exec` does when a secret changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnChange {
    /// Keep the command running with its original values
    Keep,
    /// Stop the command and its child processes, then restart it with the new values
    Restart,
}
