//! Links the unoptimised binary at a fixed address. The loader would otherwise apply half a million relocations at each
//! start, which takes longer than most commands. Optimised builds stay position-independent, for ASLR.

fn main() {
    let is_set = |name: &str, value: &str| std::env::var(name).is_ok_and(|found| found == value);
    let is_static = std::env::var("CARGO_CFG_TARGET_FEATURE").is_ok_and(|features| features.contains("crt-static"));

    println!("cargo::rerun-if-changed=build.rs");
    if is_set("OPT_LEVEL", "0") && is_set("CARGO_CFG_TARGET_ENV", "gnu") && !is_static {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
