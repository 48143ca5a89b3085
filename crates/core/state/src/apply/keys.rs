//! The key hierarchy: the root, KEK epochs, data keys and key domains, with their rotation.

pub(super) mod deks;
pub(super) mod domain_commands;
pub(super) mod domains;
pub(super) mod environments;
pub(super) mod kek_rotation;
pub(super) mod keks;
pub(super) mod recovery_key;
pub(super) mod reseal;
pub(super) mod root;
