//! Everything that connects a Cinnabar process to the real world: configuration, telemetry, signals, the real clock, sockets and TLS.
//! The real disk comes from the crate `disk`.
//!
//! All other crates are written against the traits in `seams`, and receive the implementations from here as arguments. The `main` of a
//! server loads its configuration ([`config`]), builds TLS and listeners ([`tls`], [`listen`]), runs ([`process`], [`health`]), and at the
//! end drains its tasks ([`TokioSpawn::drain`]).
//!
//! **Invariants**
//! 1. Loading a configuration opens no socket and starts no task. The result has been checked.
//! 2. A private key or root key is read from a file only if nobody except the owner can read it.
//! 3. Our own programs meet with TLS 1.3 only, and resume no session. So every connection proves its key again. Only [`http`], which calls
//!    the servers of others, also speaks TLS 1.2.
//! 4. No message of this crate contains a value, a key or a token. The formatted message of a panic is withheld ([`process`]).
//!
//! The crate `enrol` obtains certificates. Here they can be replaced while listeners are running ([`tls::ServerTls::reload`]).

mod clock;
pub mod config;
mod date;
mod entropy;
mod environment;
mod files;
pub mod follow;
pub mod health;
pub mod http;
pub mod jobs;
mod level;
pub mod listen;
mod lock;
pub mod process;
mod reserve;
mod tasks;
pub mod telemetry;
#[cfg(any(test, feature = "test-pki"))]
pub mod test_pki;
pub mod tls;

pub use clock::{RealClock, sleep_until};
pub use date::{TimeError, date, date_in_millis, parse_time};
pub use disk::RealDisk;
pub use entropy::OsEntropy;
pub use environment::{text_variable, variable};
pub use files::{
    SecretFileError, check_writable, first_entry, is_stored_on_disk, read_checked_file, read_secret_file, write_checked_file,
    write_secret_file,
};
pub use level::{LEVEL_MAX_VARIABLE, LevelMaxError, feature_level_max};
pub use lock::{DataLock, DataLockError};
pub use reserve::{Room, measure_room, prepare_room};
pub use tasks::{TokioSpawn, Undrained};
