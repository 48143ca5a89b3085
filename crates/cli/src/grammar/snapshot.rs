//! The grammar of `snapshot`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Save the whole state to an archive, one sealed file.
    ///
    /// A cut connection or a full disk leaves no file.
    Save {
        /// The file to write, such as backup.cbsnap; `-` is stdout
        file: PathBuf,
        /// Replace the file if it exists, or write into a device
        #[arg(long)]
        force: bool,
    },
    /// Check an archive, without a cluster.
    ///
    /// Without a key, this finds damaged bytes. With a key, it also checks the seal, all records and the signature, and that the key
    /// epochs open. The recovery key also proves which cluster the archive is from.
    Verify(SnapshotVerify),
    /// Restore a lost control plane from an archive.
    ///
    /// This works offline, and makes the data folder of one new control node. Stop what is left of the old control plane first.
    Restore(SnapshotRestore),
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
    /// Trust the cluster with this hash of its first signer set, instead of the recovery key's signature
    #[arg(long, value_name = "HASH")]
    pub signers: Option<String>,
    /// Restore even if nothing proves that the archive is from the recovery key's cluster
    #[arg(long, conflicts_with = "signers")]
    pub trust_archive: bool,
}
