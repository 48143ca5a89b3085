//! The grammar of `keeper`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum KeeperCommand {
    /// Try a node's keepers without starting it.
    ///
    /// Each keeper opens the locked file, if there is one, and wraps and unwraps a key that is thrown away. Nothing is written, and the
    /// node may be running. Run it as the node's user, before you restart a node with a new keeper.
    Test {
        /// The configuration of the control node or edge
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Write a node's keys to its disk in the clear again, and remove the locked file.
    ///
    /// Do this before you go back to a version without keepers. Stop the node first, and run it as the node's user. Then remove the keepers
    /// from the configuration, or the next start locks the keys again.
    Unlock {
        /// The configuration of the control node or edge
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Open a control node's file with the recovery key in this file, instead of a keeper; `-` is stdin
        #[arg(long, value_name = "FILE")]
        recovery_key_file: Option<PathBuf>,
    },
    /// Wrap or unwrap one key with an HSM. A node runs this itself for a keeper of the kind pkcs11
    #[command(hide = true)]
    Pkcs11(KeeperPkcs11),
}

#[derive(Debug, Args)]
pub struct KeeperPkcs11 {
    /// The library of the HSM
    #[arg(long, value_name = "FILE")]
    pub module: PathBuf,
    /// The label of the token
    #[arg(long, value_name = "LABEL")]
    pub token: String,
    /// The label of the AES key
    #[arg(long, value_name = "LABEL")]
    pub key: String,
    /// The file with the user's PIN
    #[arg(long, value_name = "FILE")]
    pub pin_file: PathBuf,
    /// The operation on the bytes from stdin
    #[arg(value_parser = ["wrap", "unwrap"])]
    pub operation: String,
    /// The id of the locked file, as 32 hex digits
    #[arg(value_name = "CONTEXT")]
    pub file_id: String,
}
