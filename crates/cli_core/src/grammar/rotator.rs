//! The grammar of `rotator`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use crate::arguments::parse_duration;

#[derive(Debug, Subcommand)]
pub enum RotatorCommand {
    /// Run a rotator, near the databases in its configuration
    Run(RotatorRunArgs),
    /// Let rotators replace these secrets together, or replace their schedule
    Enable {
        /// The secrets, all in one store
        #[arg(value_name = "STORE/NAME", required = true)]
        secrets: Vec<String>,
        /// The time between rotations, such as 30d
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        every: Duration,
        /// Keep an old user at least this long
        #[arg(long, value_name = "D", value_parser = parse_duration, default_value = "1h")]
        overlap: Duration,
        /// Stop waiting for uncertain holders and silent nodes after this long. By default, they keep an old user
        /// indefinitely
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        deadline: Option<Duration>,
    },
    /// Return a group of secrets to manual control. No user is revoked
    Disable {
        /// Any secret of the group
        #[arg(value_name = "STORE/NAME")]
        secret: String,
    },
    /// List the rotated secrets, their users, and what each old user is waiting for
    List,
    /// Have an old or unmanaged user revoked now, whoever holds it
    Retire {
        /// Any secret of the group
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// The user, as `rotator list` shows it
        user: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct RotatorRunArgs {
    /// The rotator's configuration file (TOML)
    #[arg(long, value_name = "FILE", default_value = "/etc/cinnabar/rotator.toml")]
    pub config: PathBuf,
    /// Do what is due, and exit
    #[arg(long)]
    pub once: bool,
    /// Replace a served user that the database lacks, for example after restoring the database
    #[arg(long, requires = "once")]
    pub repair: bool,
    /// Use this control node instead of those in the file, for example during a restore
    #[arg(long, value_name = "HOST:PORT")]
    pub control: Option<String>,
}
