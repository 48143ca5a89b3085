//! Generates the etcd client for `scripts/bench/peers`, in the same way as the crate `wire` generates our protocols:
//! protox compiles the files, and tonic and prost write the Rust code.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    let descriptors = protox::compile(["proto/etcd.proto"], ["proto"])?;
    tonic_prost_build::configure().build_server(false).compile_fds(descriptors)?;
    println!("cargo:rerun-if-changed=proto");
    Ok(())
}
