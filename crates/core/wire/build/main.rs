//! Generates the code for the files in `proto`. This needs no `protoc`: protox compiles the files, and tonic and prost
//! write the Rust code.
//!
//! Most bytes fields become `Bytes`, which shares the receive buffer instead of copying it. The messages in
//! [`CARRIERS`] carry plaintexts, which must neither stay in a shared buffer nor keep one alive. So their fields become
//! `Vec<u8>`. They get no derived `Debug`, either: `src/redact.rs` has one that shows only lengths. A test compares the
//! list with the descriptors.

#![allow(clippy::print_stdout, reason = "cargo reads build instructions from stdout")]

mod requirements;
mod services;

use std::{error::Error, fs, io, path::PathBuf};

include!("../src/carriers.rs");

/// A link to the workspace's `proto`, which `cargo package` follows.
const PROTO: &str = "proto";
const FILES: &[&str] = &[
    "cinnabar/v1/error.proto",
    "cinnabar/v1/common.proto",
    "cinnabar/v1/accounts.proto",
    "cinnabar/v1/stores.proto",
    "cinnabar/v1/secrets.proto",
    "cinnabar/v1/rollouts.proto",
    "cinnabar/v1/rotators.proto",
    "cinnabar/v1/consumers.proto",
    "cinnabar/v1/bindings.proto",
    "cinnabar/v1/apps.proto",
    "cinnabar/v1/environments.proto",
    "cinnabar/v1/proposals.proto",
    "cinnabar/v1/events.proto",
    "cinnabar/v1/receipts.proto",
    "cinnabar/v1/lookup.proto",
    "cinnabar/v1/status.proto",
    "cinnabar/v1/nodes.proto",
    "cinnabar/v1/members.proto",
    "cinnabar/v1/access.proto",
    "cinnabar/v1/tokens.proto",
    "cinnabar/v1/sessions.proto",
    "cinnabar/v1/issuers.proto",
    "cinnabar/v1/logins.proto",
    "cinnabar/v1/backups.proto",
    "cinnabar/v1/doctor.proto",
    "cinnabar/v1/fleet.proto",
    "cinnabar/v1/cluster.proto",
    "cinnabar/v1/levels.proto",
    "cinnabar/v1/keys.proto",
    "cinnabar/v1/audit.proto",
    "cinnabar/v1/workers.proto",
    "cinnabar/internal/v1/feed.proto",
    "cinnabar/internal/v1/raft.proto",
    "cinnabar/internal/v1/peers.proto",
    "cinnabar/internal/v1/enrol.proto",
    "cinnabar/internal/v1/scripts.proto",
    "cinnabar/internal/v1/runners.proto",
    "cinnabar/internal/v1/usage.proto",
    "cinnabar/internal/v1/history.proto",
    "cinnabar/internal/v1/pages.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    let files: Vec<_> = FILES.iter().map(|file| format!("{PROTO}/{file}")).collect();
    let mut compiler = protox::Compiler::new([PROTO])?;
    compiler.include_source_info(true).include_imports(true).open_files(&files)?;
    let descriptors = compiler.file_descriptor_set();

    let messages: Vec<String> = descriptors
        .file
        .iter()
        .flat_map(|file| file.message_type.iter().map(|message| format!("{}.{}", file.package(), message.name())))
        .collect();
    if let Some(unknown) = CARRIERS.iter().find(|carrier| !messages.iter().any(|message| message == *carrier)) {
        return Err(format!("src/carriers.rs names {unknown}, which is in no proto file").into());
    }

    let out = PathBuf::from(
        std::env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set: run through cargo"))?,
    );
    fs::write(out.join("cinnabar.descriptors"), compiler.encode_file_descriptor_set())?;
    fs::write(out.join("services.rs"), services::generate(&descriptors)?)?;
    fs::write(out.join("requirements.rs"), requirements::generate(&descriptors)?)?;

    let mut builder = tonic_prost_build::configure().codec_path("crate::codec::FieldLimitCodec");
    builder = builder.btree_map(".cinnabar.v1.ErrorDetail").btree_map(".cinnabar.v1.AuditEntry");
    builder = builder.btree_map(".cinnabar.v1.BoundApp");
    for message in &messages {
        let path = format!(".{message}");
        builder = if CARRIERS.contains(&message.as_str()) { builder.skip_debug([path]) } else { builder.bytes(path) };
    }
    builder.compile_fds(descriptors)?;

    println!("cargo:rerun-if-changed={PROTO}");
    println!("cargo:rerun-if-changed=src/carriers.rs");
    Ok(())
}
