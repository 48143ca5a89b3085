//! The grammar of `exec` and `render`.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{Args, ValueEnum};

use crate::arguments::parse_duration;

#[derive(Debug, Clone, Args)]
pub struct ExecArgs {
    /// The consumer, such as worker/web
    #[arg(value_name = "KIND/NAME")]
    pub consumer: String,
    /// Give the command only these variables. Repeat the option, or write `A,B`
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Give the command a secret under another name. `BINDING` is a name from `bind`, or `STORE/SECRET` for a bound store
    #[arg(long, value_name = "NAME=BINDING")]
    pub map: Vec<String>,
    /// After a new value: keep the old one until somebody restarts the command, or restart it
    #[arg(long, value_enum, value_name = "ACTION", default_value_t = OnChange::Keep)]
    pub on_change: OnChange,
    /// Restart at a random moment within this time, so that one new value does not restart all machines at once
    #[arg(long, value_name = "D", default_value = "30s", value_parser = parse_duration)]
    pub spread: Duration,
    /// Ask this edge: a name from the context, or the path of a socket. By default the context's first edge
    #[arg(long, value_name = "EDGE")]
    pub edge: Option<String>,
    /// Read the consumer's token from this file. Without one, the edge identifies the caller by its UNIX user
    #[arg(long, value_name = "FILE", env = "CINNABAR_CONSUMER_TOKEN_FILE")]
    pub token_file: Option<PathBuf>,
    /// The command and its arguments
    #[arg(trailing_var_arg = true, required = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}

#[derive(Debug, Clone, Args)]
pub struct RenderArgs {
    /// The file that says which secrets to write, and where
    #[arg(value_name = "FILE", default_value = "/etc/cinnabar/render.toml")]
    pub file: PathBuf,
    /// Keep running, and write the files again after each new value
    #[arg(long)]
    pub watch: bool,
}

/// The reaction of `exec` to a new value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OnChange {
    /// The command keeps the values that it was started with
    Keep,
    /// The command and its processes are stopped with SIGTERM, and it is restarted with the new values
    Restart,
}
