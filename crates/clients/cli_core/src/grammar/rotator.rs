//! The grammar of `rotator`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};

use crate::option_values::parse_duration;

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
        /// Lock an old user only after this long without a database session. Defaults to 8d, or two intervals if that
        /// is less
        #[arg(long, value_name = "D", value_parser = parse_quiet_period)]
        quiet_period: Option<Duration>,
        /// Begin scheduled rotations and locks only at these times in UTC, such as "Mon-Thu 09:00-15:00"
        #[arg(long, value_name = "TIMES")]
        window: Option<String>,
        /// Wait this long for uncertain holders and silent nodes. Only recipes that report no sessions need this
        #[arg(long, value_name = "D", value_parser = parse_duration)]
        deadline: Option<Duration>,
    },
    /// Stop a group's scheduled rotations, locks and revocations. `secret rotate` still works
    Pause {
        /// Any secret of the group
        #[arg(value_name = "STORE/NAME")]
        secret: String,
    },
    /// Continue a paused group
    Resume {
        /// Any secret of the group
        #[arg(value_name = "STORE/NAME")]
        secret: String,
    },
    /// Return a group of secrets to manual control. No user is revoked
    Disable {
        /// Any secret of the group
        #[arg(value_name = "STORE/NAME")]
        secret: String,
    },
    /// List the rotated secrets, their users, and what each old user is waiting for
    List,
    /// Unlock an old user and keep it for another interval, or leave an unmanaged user alone
    Keep {
        /// Any secret of the group
        #[arg(value_name = "STORE/NAME")]
        secret: String,
        /// The user, as `rotator list` shows it
        user: String,
    },
    /// Have an old or unmanaged user revoked now and permanently, whoever uses it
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

/// Rejects zero, which means "use the default" in a request.
fn parse_quiet_period(text: &str) -> Result<Duration, &'static str> {
    let period = parse_duration(text)?;
    if period < Duration::from_secs(1) { Err("it must be at least 1s") } else { Ok(period) }
}
