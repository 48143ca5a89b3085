//! `cinnabar init` and `cinnabar join`, which take a machine from an installed package to running nodes.
//!
//! Both check their input, write short configurations, create the nodes' identities in this process, and then hand the
//! data to systemd. With `--dir`, they print the start commands instead.
//!
//! **Invariants**
//! 1. A run that fails or is killed can be repeated, and a finished one changes no configuration when repeated.
//! 2. A node that has started is never replaced, and neither is a file that somebody edited.
//! 3. A dry run makes the same checks, except that it calls no keeper, and writes nothing.

mod config_file;
mod init;
mod join;
mod keepers;
mod machine;
mod settings;

pub(super) use init::run as init;
pub(super) use join::run as join;
