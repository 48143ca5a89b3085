//! Every RPC message must have a fuzz target.

use std::collections::BTreeSet;

use tests::fuzz;

#[test]
fn every_rpc_message_has_a_fuzz_target() {
    let known: BTreeSet<&str> = fuzz::messages().into_iter().collect();
    let mut missing = BTreeSet::new();
    for file in &fuzz::descriptors().file {
        for method in file.service.iter().flat_map(|service| &service.method) {
            for name in [method.input_type(), method.output_type()] {
                let short =
                    name.trim_start_matches(".cinnabar.").trim_start_matches("internal.v1.").trim_start_matches("v1.");
                let package = if name.starts_with(".cinnabar.v1.") { "v1" } else { "internal" };
                let qualified = format!("{package}.{short}");
                if name.starts_with(".cinnabar.") && !known.contains(qualified.as_str()) {
                    missing.insert(qualified);
                }
            }
        }
    }

    assert!(missing.is_empty(), "messages that nothing fuzzes: {missing:?}");
}
