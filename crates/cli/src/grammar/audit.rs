//! The grammar of `audit`.

use std::path::PathBuf;

use clap::{ArgGroup, Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum AuditCommand {
    /// List who did what, the newest first.
    ///
    /// You see the entries for everything that your token is Super Administrator of. `-a` limits the list to one account.
    List(AuditList),
    /// Write the log to a file or stdout, with what is needed to verify it later.
    ///
    /// The file has one JSON entry a line. It can be verified only if the token covers the whole cluster, and the only filters are times.
    Export(AuditExport),
    /// Check an exported file, without a cluster.
    ///
    /// It names each entry that was removed, changed, moved or duplicated, and says what is missing at the end.
    Verify(AuditVerify),
}

/// These options choose entries of the log.
#[derive(Debug, Clone, Default, Args)]
pub struct AuditFilters {
    /// Only entries from this time on: 2026-11-22, 2026-11-22T09:30:00Z, or how long ago, such as 2h
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Only entries before this time, in the same forms
    #[arg(long, value_name = "TIME")]
    pub before: Option<String>,
    /// Only this action, such as set-value. May be repeated
    #[arg(long = "action", value_name = "ACTION")]
    pub actions: Vec<String>,
    /// Only entries of this caller: the name of a token, node:ID, system or unknown
    #[arg(long, value_name = "NAME")]
    pub principal: Option<String>,
    /// Only entries that were made with this token, or are about it. Give its id
    #[arg(long, value_name = "ID")]
    pub token: Option<String>,
    /// Only entries about this store, by id or name
    #[arg(long, value_name = "STORE")]
    pub store: Option<String>,
    /// Only entries about this secret: STORE/NAME, or an id, even if the secret is gone
    #[arg(long, value_name = "SECRET", conflicts_with = "store")]
    pub secret: Option<String>,
    /// Only entries with this outcome: done, refused, noted, or a kind of error such as denied
    #[arg(long, value_name = "OUTCOME")]
    pub outcome: Option<String>,
    /// Only the entries of this request id
    #[arg(long, value_name = "ID")]
    pub request: Option<String>,
    /// Only entries from addresses that begin with this text, or with this request label from the logs
    #[arg(long, value_name = "TEXT")]
    pub origin: Option<String>,
}

#[derive(Debug, Args)]
pub struct AuditList {
    #[command(flatten)]
    pub filters: AuditFilters,
    /// Show at most this many entries
    #[arg(long, default_value_t = 50, value_name = "N")]
    pub limit: u32,
    /// Show the oldest entries first
    #[arg(long)]
    pub oldest_first: bool,
    /// Continue an earlier list, from the cursor that it printed
    #[arg(long, value_name = "CURSOR")]
    pub cursor: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("whole").arg("from_data").conflicts_with_all(["actions", "principal", "token", "store", "secret", "outcome", "request", "origin"]))]
pub struct AuditExport {
    /// The file to write; stdout if left out or `-`
    pub file: Option<PathBuf>,
    /// Replace the file if it exists, or write into a device
    #[arg(long)]
    pub force: bool,
    /// With any filter but a time, the file cannot be verified.
    #[command(flatten)]
    pub filters: AuditFilters,
    #[command(flatten)]
    pub data: super::FromData,
}

#[derive(Debug, Args)]
pub struct AuditVerify {
    /// The exported file; `-` is stdin
    pub file: PathBuf,
    /// Require this entry in the file. Give the head that `audit list`, an export or an earlier check showed
    #[arg(long, value_name = "SEQUENCE:HASH")]
    pub head: Option<String>,
    /// Trust only this node's key, as an earlier check showed it (64 hex digits). May be repeated
    #[arg(long = "signer", value_name = "NODE:KEY")]
    pub signers: Vec<String>,
}
