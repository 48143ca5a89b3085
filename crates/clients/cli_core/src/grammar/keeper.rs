//! The grammar of `server keeper`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub enum KeeperCommand {
    /// Test a node's keepers (auto-unseal) without starting the node.
    ///
    /// Each keeper decrypts the encrypted key file, if there is one, then wraps and unwraps a throwaway key. Nothing is
    /// written, so the node can be running. Run this as the node's user before restarting with a new keeper.
    Test {
        /// The node's configuration file (control node or edge)
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    /// Store a node's keys on disk in plaintext, and remove the encrypted key file.
    ///
    /// Stop the node first, and run the command as the node's user. Then remove the keepers from the configuration, or
    /// the node encrypts its keys again at startup.
    Unlock {
        /// The node's configuration file (control node or edge)
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
        /// Decrypt a control node's key file with the recovery key in this file instead of a keeper; `-` is stdin
        #[arg(long, value_name = "FILE")]
        recovery_key_file: Option<PathBuf>,
    },
    /// Wrap or unwrap one key with an HSM. Used internally by pkcs11 keepers
    #[command(hide = true)]
    Pkcs11(KeeperPkcs11),
}

#[derive(Debug, Args)]
pub struct KeeperPkcs11 {
    /// The HSM's PKCS#11 library
    #[arg(long, value_name = "FILE")]
    pub module: PathBuf,
    /// The label of the token
    #[arg(long, value_name = "LABEL")]
    pub token: String,
    /// The label of the AES key
    #[arg(long, value_name = "LABEL")]
    pub key: String,
    /// The file containing the user PIN
    #[arg(long, value_name = "FILE")]
    pub pin_file: PathBuf,
    /// The operation to apply to stdin
    #[arg(value_parser = ["wrap", "unwrap"])]
    pub operation: String,
    /// The encrypted key file's id, as 32 hex digits
    #[arg(value_name = "CONTEXT")]
    pub file_id: String,
}
