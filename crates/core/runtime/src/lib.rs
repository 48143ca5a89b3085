//! Operating system integration for Cinnabar processes: configuration, telemetry, signals, the system clock, sockets
//! and TLS. File system access is in the crate `disk`.
//!
//! Other crates are written against the traits in `seams` and receive these implementations as arguments. A server's
//! `main` loads its configuration ([`config`]), sets up TLS and listeners ([`tls`], [`listen`]), runs ([`process`],
//! [`signals`], [`child`], [`health`]), and drains its tasks on shutdown ([`TokioSpawn::drain`]).
//!
//! **Invariants**
//! 1. Loading a configuration validates it, without opening sockets or starting tasks.
//! 2. A private key or root key file is loaded only if it is readable by its owner alone (`files` has an exception for
//!    mounted files).
//! 3. Connections between Cinnabar processes use TLS 1.3 without session resumption, so every connection is
//!    authenticated in full. Only [`http`], the client for external servers, also supports TLS 1.2.
//! 4. Messages never contain a value, key or token. Formatted panic messages are withheld ([`process`]).
//!
//! The modules that only servers use are compiled only for Linux. The rest is POSIX, except for [`platform`].
//!
//! The crate `enrol` obtains certificates. [`tls::ServerTls::reload`] installs them without restarting listeners.

pub mod child;
mod clock;
pub mod config;
mod date;
mod entropy;
mod environment;
mod files;
pub mod follow;
#[cfg(target_os = "linux")]
pub mod health;
pub mod http;
#[cfg(target_os = "linux")]
pub mod jobs;
pub mod kubernetes;
mod level;
#[cfg(target_os = "linux")]
pub mod listen;
mod lock;
pub mod platform;
pub mod process;
#[cfg(target_os = "linux")]
mod reserve;
mod sampler;
pub mod signals;
pub mod subprocess;
mod tasks;
pub mod telemetry;
#[cfg(target_os = "linux")]
pub mod test_pki;
#[cfg(target_os = "linux")]
pub mod tls;

pub use clock::RealClock;
pub use date::{TimeError, date, date_in_millis, parse_time};
pub use disk::RealDisk;
pub use entropy::OsEntropy;
pub use environment::{text_variable, variable};
pub use files::{
    SECRET_FILE_BYTES_MAX, SecretFileError, check_writable, first_entry, read_checked_file, read_secret_file, sha256,
    write_checked_file, write_secret_file,
};
pub use level::{LEVEL_MAX_VARIABLE, LevelMaxError, feature_level_max};
pub use lock::{DataLock, DataLockError};
#[cfg(target_os = "linux")]
pub use reserve::{DiskSpace, is_stored_on_disk, measure_disk_space, prepare_disk_reserve};
pub use sampler::Sampler;
pub use tasks::{TokioSpawn, Undrained};
