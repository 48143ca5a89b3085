//! The grammar of `backup`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up the cluster to a single encrypted file, or keep a directory of backups current.
    ///
    /// A dropped connection or a full disk leaves no partial file. With a directory, the command keeps running, and
    /// copies each change within seconds. It needs only the `backup` role.
    Save(BackupSave),
    /// Verify a backup offline.
    ///
    /// Without a key, this only detects corruption. With a key, it also decrypts the backup and verifies its records,
    /// signature and key epochs. The recovery key additionally proves which cluster the backup came from.
    Verify(BackupVerify),
    /// Restore a lost control plane from a backup (disaster recovery).
    ///
    /// Runs offline and creates the data directory for one new control node. That node starts on hold, which affects
    /// nothing else and is also a rehearsal. Then run `cinnabar cluster take-over`.
    Restore(BackupRestore),
    /// Bring back the earlier values of a secret, a store or all stores, while the cluster runs.
    ///
    /// The values in the backup become new versions. Newer secrets stay, and no access is restored. Values that were
    /// destroyed on purpose or belong to a rotator are skipped. Needs the cluster's Super Administrator.
    Recover(BackupRecover),
}

#[derive(Debug, Args)]
pub struct BackupRecover {
    /// The store or secret, by its name in the backup
    #[arg(value_name = "STORE[/NAME]", required_unless_present = "all")]
    pub target: Option<String>,
    /// Recover the stores of all accounts
    #[arg(long, conflicts_with = "target", requires = "at")]
    pub all: bool,
    /// A backup, by its path within the control node's backup directory
    #[arg(conflicts_with = "at")]
    pub file: Option<String>,
    /// Use the values of this time or age, such as 2027-01-15T09:00Z or 2h
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Unwrap the backup's keys with the recovery key in this file, if the node cannot. The key is not sent
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
    /// List what would change, without writing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Also write the values that need confirmation, without asking
    #[arg(long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct BackupSave {
    /// The file to write, such as backup.cbsnap; `-` is stdout. A directory must exist, or end with a slash
    pub file: PathBuf,
    /// Exit once the directory is up to date
    #[arg(long, conflicts_with = "from_data")]
    pub once: bool,
    /// Overwrite an existing file, or write to a device
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub data: FromData,
}

/// Options for reading a stopped control node instead of the cluster.
#[derive(Debug, Args)]
pub struct FromData {
    /// Read a stopped control node's data directory instead of contacting the cluster. The directory is not modified
    #[arg(long, value_name = "DIR")]
    pub from_data: Option<PathBuf>,
    /// The stopped node's configuration file. Required if it uses a keeper or stores its keys outside the data
    /// directory
    #[arg(long, value_name = "FILE", requires = "from_data")]
    pub config: Option<PathBuf>,
    /// Decrypt the stopped node's key file with the recovery key in this file instead of its keeper; `-` is stdin
    #[arg(long, value_name = "FILE", requires = "from_data")]
    pub recovery_key_file: Option<PathBuf>,
    /// If the stopped node's Raft log is corrupt, use the part before the corruption
    #[arg(long, requires = "from_data")]
    pub intact_prefix: bool,
}

#[derive(Debug, Args)]
pub struct BackupVerify {
    /// A backup, or with the recovery key a backup directory; `-` is stdin
    pub file: PathBuf,
    /// Decrypt the backup with the recovery key in this file; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
    /// Decrypt the backup with a control node's private key (`keys.node`) in this file; `-` is stdin
    #[arg(long, value_name = "FILE", conflicts_with = "recovery_key_file")]
    pub key_file: Option<PathBuf>,
    /// Decrypt the backup with a control node's private key, using this configuration file and its keeper
    #[arg(long, value_name = "FILE", conflicts_with_all = ["recovery_key_file", "key_file"])]
    pub config: Option<PathBuf>,
    /// Require this hash of the cluster's first signer set, as printed by `cluster init` and `backup save`
    #[arg(long, value_name = "HASH")]
    pub signers: Option<String>,
    /// Accept the backup even if the recovery key cannot prove which cluster it came from
    #[arg(long, conflicts_with = "signers")]
    pub trust_archive: bool,
}

#[derive(Debug, Args)]
pub struct BackupRestore {
    /// A backup directory, or a single backup; `-` is stdin
    #[arg(required_unless_present = "from_data")]
    pub file: Option<PathBuf>,
    /// After an attack, go back to this time or age, such as 2027-01-15T09:00Z or 1d. Later revocations still apply.
    /// To undo a mistake, use `cinnabar backup recover`
    #[arg(long, value_name = "TIME")]
    pub at: Option<String>,
    /// Restore a stopped control node's data directory instead, which is not modified
    #[arg(long, value_name = "DIR", conflicts_with_all = ["file", "signers", "trust_archive"])]
    pub from_data: Option<PathBuf>,
    /// The new control node's configuration file. Its data directory must be empty or not exist
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Read the recovery key from this file; `-` is stdin. Defaults to a hidden prompt
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
    /// Create an independent copy of the cluster, with a new CA and none of the old nodes. It needs no take-over
    #[arg(long)]
    pub new_cluster: bool,
    /// Authenticate the backup with this hash of the cluster's first signer set instead of the recovery key's signature
    #[arg(long, value_name = "HASH")]
    pub signers: Option<String>,
    /// Restore the backup even if the recovery key cannot prove which cluster it came from
    #[arg(long, conflicts_with = "signers")]
    pub trust_archive: bool,
}

impl BackupSave {
    pub fn is_to_directory(&self) -> bool {
        self.file.is_dir() || self.file.as_os_str().as_encoded_bytes().ends_with(b"/")
    }
}
