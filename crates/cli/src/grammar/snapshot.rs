//! The grammar of `snapshot`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save the whole state to an archive, one sealed file.
    ///
    /// A cut connection or a full disk leaves no file. If the majority is lost for good, --from-data saves what one stopped node holds.
    Save(SnapshotSave),
    /// Check an archive, without a cluster.
    ///
    /// Without a key, this finds damaged bytes. With a key, it also checks the seal, all records and the signature, and that the key
    /// epochs open. The recovery key also proves which cluster the archive is from.
    Verify(SnapshotVerify),
    /// Restore a lost control plane from an archive.
    ///
    /// This works offline, and makes the data folder of one new control node. Stop what is left of the old control plane first.
    ///
    /// A restore trusts every edge and token of the archive again, even if it was revoked later. See them with --dry-run, and shut them out
    /// with --audit, --revoke and --revoke-token.
    Restore(SnapshotRestore),
}

#[derive(Debug, Args)]
pub struct SnapshotSave {
    /// The file to write, such as backup.cbsnap; `-` is stdout
    pub file: PathBuf,
    /// Replace the file if it exists, or write into a device
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub data: FromData,
}

/// These options read a stopped control node instead of the cluster.
#[derive(Debug, Args)]
pub struct FromData {
    /// Read the data folder of a stopped control node, without a cluster. The folder is not changed
    #[arg(long, value_name = "DIR")]
    pub from_data: Option<PathBuf>,
    /// Read the stopped node's configuration from this file, if a keeper locks its keys or they lie outside the folder
    #[arg(long, value_name = "FILE", requires = "from_data")]
    pub config: Option<PathBuf>,
    /// Open that node's locked keys with the recovery key in this file, instead of its keeper; `-` is stdin
    #[arg(long, value_name = "FILE", requires = "from_data")]
    pub recovery_key_file: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct SnapshotVerify {
    /// The archive; `-` is stdin
    pub file: PathBuf,
    /// Open the archive with the recovery key in this file; `-` is stdin
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
    /// Open the archive with a control node's envelope key in this file; `-` is stdin
    #[arg(long, value_name = "FILE", conflicts_with = "recovery_key_file")]
    pub key_file: Option<PathBuf>,
    /// Open the archive with the envelope key of the control node that has this configuration. Its keeper opens that key
    #[arg(long, value_name = "FILE", conflicts_with_all = ["recovery_key_file", "key_file"])]
    pub config: Option<PathBuf>,
    /// Trust only the cluster with this hash of its first signer set, as `cluster init` and `snapshot save` show it
    #[arg(long, value_name = "HASH")]
    pub signers: Option<String>,
    /// Accept an archive even if the recovery key does not prove that it is from its cluster
    #[arg(long, conflicts_with = "signers")]
    pub trust_archive: bool,
}

#[derive(Debug, Args)]
pub struct SnapshotRestore {
    /// The archive; `-` is stdin
    pub file: PathBuf,
    /// The configuration of the new control node. Its data folder must be empty or absent
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Read the recovery key from this file; `-` is stdin. By default a hidden prompt asks for it
    #[arg(long, value_name = "FILE")]
    pub recovery_key_file: Option<PathBuf>,
    /// Continue the same cluster in a new generation, which its edges follow. This is the default
    #[arg(long, conflicts_with = "new_cluster")]
    pub new_generation: bool,
    /// Start a separate copy of the cluster, with a new certificate authority and none of the former nodes
    #[arg(long)]
    pub new_cluster: bool,
    /// Take the edges over from an earlier restore. ARCHIVE is a current backup of the control plane that they follow now
    #[arg(long, value_name = "ARCHIVE", conflicts_with = "new_cluster")]
    pub supersede: Option<PathBuf>,
    /// Trust the cluster with this hash of its first signer set, instead of the recovery key's signature
    #[arg(long, value_name = "HASH")]
    pub signers: Option<String>,
    /// Restore even if nothing proves that the archive is from the recovery key's cluster
    #[arg(long, conflicts_with = "signers")]
    pub trust_archive: bool,
    /// Verify this export of the audit log, and repeat the revocations that came after the archive. May be repeated
    #[arg(long, value_name = "FILE")]
    pub audit: Vec<PathBuf>,
    /// Also trust exports of this control node and key, which the backup does not know, as `audit verify` shows it. May be repeated
    #[arg(long, value_name = "NODE:KEY", requires = "audit")]
    pub audit_signer: Vec<String>,
    /// Shut out this edge, by name or number. It gets none of the new keys. May be repeated
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    pub revoke: Vec<String>,
    /// Revoke a consumer's or an operator's token by id, or all operators' tokens of this name. May be repeated
    #[arg(long, value_name = "TOKEN")]
    pub revoke_token: Vec<String>,
    /// List everything that the restored cluster would trust, and write nothing
    #[arg(long)]
    pub dry_run: bool,
}
