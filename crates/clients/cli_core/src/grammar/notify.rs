//! The grammar of `notify`.

use std::{ffi::OsString, path::PathBuf};

use clap::{ArgGroup, Args, ValueEnum};

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("receiver").requires("cursor"))]
pub struct NotifyArgs {
    /// Remember the last delivered notice in this file, and continue from there. A new file begins now
    #[arg(long, value_name = "FILE")]
    pub cursor: Option<PathBuf>,
    /// Post text in Slack's format to the incoming webhook whose URL is in this file
    #[arg(long, value_name = "FILE", group = "receiver")]
    pub chat_url_file: Option<PathBuf>,
    /// Post JSON to this URL, signed as the Standard Webhooks specification says
    #[arg(long, value_name = "URL", group = "receiver", requires = "key_file")]
    pub webhook: Option<String>,
    /// The file with the signing key: `whsec_` and 24 to 64 bytes in Base64. With a key on each line, all of them sign
    #[arg(long, value_name = "FILE", requires = "webhook")]
    pub key_file: Option<PathBuf>,
    /// Only the apps of this project
    #[arg(long, value_name = "NAME")]
    pub project: Option<String>,
    /// Only the apps in this environment
    #[arg(long, value_name = "NAME")]
    pub environment: Option<String>,
    /// Only these types of event. Repeat the option or use commas
    #[arg(long = "type", value_name = "TYPE", value_enum, value_delimiter = ',')]
    pub types: Vec<EventKind>,
    /// Run this command for each notice, with its JSON on stdin
    #[arg(last = true, value_name = "COMMAND", group = "receiver")]
    pub command: Vec<OsString>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub enum EventKind {
    Changed,
    Proposed,
    Approved,
    Rejected,
    RolledBack,
    RotationFailed,
    Expiring,
}
