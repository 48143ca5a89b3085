//! The grammar of `audit`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

use crate::{Failure, arguments::parse_past_time};

#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// List audit log entries, newest first.
    ///
    /// Shows entries for every resource on which your token has the Auditor or Super Administrator role. Use `-a` to
    /// limit the list to one account.
    List(AuditList),
    /// Export the audit log to a file or stdout in a verifiable format.
    ///
    /// The output has one JSON entry per line. It is verifiable only if your token covers the whole cluster and you use
    /// no filters other than --since and --before.
    Export(AuditExport),
    /// Verify an exported audit log offline.
    ///
    /// Reports entries that were removed, modified, reordered or duplicated, and any that are missing from the end.
    Verify(AuditVerify),
}

#[derive(Debug, Clone, Default, Args)]
pub struct AuditFilters {
    /// Only entries at or after this time: 2026-11-22, 2026-11-22T09:30:00Z, or an age such as 2h
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Only entries before this time, in the same formats as --since
    #[arg(long, value_name = "TIME")]
    pub before: Option<String>,
    /// Only this action, such as set-value. May be repeated
    #[arg(long = "action", value_name = "ACTION")]
    pub actions: Vec<String>,
    /// Only entries from this caller: a token name, node:ID, system or unknown
    #[arg(long, value_name = "NAME")]
    pub principal: Option<String>,
    /// Only entries that used or affected the token with this id
    #[arg(long, value_name = "ID")]
    pub token: Option<String>,
    /// Only entries about this store, by id or name
    #[arg(long, value_name = "STORE")]
    pub store: Option<String>,
    /// Only entries about this secret: STORE/NAME, or an id, which also works for deleted secrets
    #[arg(long, value_name = "SECRET", conflicts_with = "store")]
    pub secret: Option<String>,
    /// Only entries with this outcome: done, refused, noted, or an error kind such as denied
    #[arg(long, value_name = "OUTCOME")]
    pub outcome: Option<String>,
    /// Only entries with this request id
    #[arg(long, value_name = "ID")]
    pub request: Option<String>,
    /// Only entries with this source address prefix, or with this request label from the logs
    #[arg(long, value_name = "TEXT")]
    pub origin: Option<String>,
}

impl AuditFilters {
    /// Returns the range selected by `--since` and `--before`, in milliseconds since the epoch.
    pub fn read_times(&self) -> Result<std::ops::Range<u64>, Failure> {
        let read = |option, text: &Option<String>, unbounded| {
            text.as_ref().map_or(Ok(unbounded), |text| parse_past_time(option, text))
        };
        Ok(read("--since", &self.since, 0)?..read("--before", &self.before, u64::MAX)?)
    }
}

#[derive(Debug, Args)]
pub struct AuditList {
    #[command(flatten)]
    pub filters: AuditFilters,
    /// Show at most this many entries
    #[arg(long, default_value_t = 50, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub limit: u32,
    /// Show the oldest entries first
    #[arg(long)]
    pub oldest_first: bool,
    /// Continue from the cursor printed by a previous `audit list`
    #[arg(long, value_name = "CURSOR")]
    pub cursor: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("whole")
    .arg("from_data")
    .conflicts_with_all(["actions", "principal", "token", "store", "secret", "outcome", "request", "origin"]))]
pub struct AuditExport {
    /// The output file. Defaults to stdout, as does `-`
    pub file: Option<PathBuf>,
    /// Overwrite an existing file, or write to a device
    #[arg(long)]
    pub force: bool,
    /// Keep appending new entries, one per line, for shipping to a SIEM. After a restart, a file gets each entry
    /// exactly once, and a pipe at least once. --since applies only to the first start
    #[arg(long, requires = "cursor_file", conflicts_with_all = ["force", "before", "from_data"])]
    pub follow: bool,
    /// Where --follow saves its position
    #[arg(long, value_name = "FILE", requires = "follow")]
    pub cursor_file: Option<PathBuf>,
    /// Any filter other than a time range makes the file unverifiable.
    #[command(flatten)]
    pub filters: AuditFilters,
    #[command(flatten)]
    pub data: super::FromData,
}

#[derive(Debug, Args)]
pub struct AuditVerify {
    /// The exported file; `-` is stdin
    pub file: PathBuf,
    /// Require the file to contain this entry. Use the head printed by `audit list`, an export or a previous
    /// verification
    #[arg(long, value_name = "SEQUENCE:HASH")]
    pub head: Option<String>,
    /// Trust only this node key (64 hex digits), as printed by a previous verification. May be repeated
    #[arg(long = "signer", value_name = "NODE:KEY")]
    pub signers: Vec<String>,
}
