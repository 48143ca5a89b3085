//! Runs the example in `docs/guides/gateway.md` in one shell, against `cinnabar dev`. Each `sh` block must succeed, and
//! print the `text` block that follows it. Only the ports differ from the page, and `scripts/lib/clients` has installed
//! the library in place of `pip`.

use std::{fs, os::unix::fs::symlink, path::Path};

use tests::{
    clients::{Programs, installed},
    process::{Ports, binary},
    support::{dev::Dev, shell::Shell},
};

use super::gateway::{PROVIDER, until_http_ok};

/// Creates the parts of a checkout that the guide uses.
fn create_checkout(dir: &Path, dev: &Dev) {
    for name in ["scripts", "tests/gateway", ".cinnabar"] {
        fs::create_dir_all(dir.join(name)).unwrap();
    }
    symlink(binary(), dir.join("scripts/cinnabar")).unwrap();
    symlink(dev.path("data"), dir.join(".cinnabar/dev")).unwrap();
    fs::write(dir.join("tests/gateway/provider.py"), PROVIDER).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn heavy_gateway_quick_start_matches_documented_output() {
    let mut dev = Dev::new();
    dev.serve().await;
    let checkout = tempfile::tempdir().unwrap();
    let mut ports = Ports::default();
    create_checkout(checkout.path(), &dev);

    let contexts = dev.path("contexts.toml");
    let library = installed("python-ai");
    let environment = [("CINNABAR_CONFIG", contexts.as_str()), ("PYTHONPATH", library.to_str().unwrap())];
    let mut shell = Shell::open(&Programs::new(checkout.path(), "").without("SSL_CERT_FILE").with(&environment));

    let page = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/guides/gateway.md")).unwrap();
    let mut steps =
        page.split("\n## ").find(|section| section.starts_with("Try it with a mock provider")).unwrap().to_owned();

    let [provider, listen, health] = [(); 3].map(|()| ports.claim().unwrap());
    // Substitute placeholders first, because a new port may contain the digits of a port that is yet to be replaced.
    let replaced = [("8789", provider), ("8788", listen), ("7602", health)];
    for (port, _) in replaced {
        steps = steps.replace(port, &format!("<{port}>"));
    }
    for (port, address) in replaced {
        steps = steps.replace(&format!("<{port}>"), &address.port().to_string());
    }

    let mut printed = String::new();
    let mut compared = 0;
    for block in steps.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", commands) if commands.contains("pip install") => {}
            ("sh", commands) => {
                printed = shell.run(commands).await;
                // Wait for startup and reload here. The guide needs no waits, because both finish before a person types
                // the next command.
                if commands.contains("server gateway") {
                    until_http_ok(provider, "/headers").await;
                    until_http_ok(health, "/readyz").await;
                } else if commands.contains("kill -HUP") {
                    shell.run("until grep -q reloaded gateway.log; do sleep 0.1; done").await;
                }
            }
            ("text", expected) => {
                match expected.strip_suffix("…\n") {
                    Some(start) => assert!(printed.starts_with(start), "{printed}"),
                    None => assert_eq!(printed, expected),
                }
                compared += 1;
            }
            (language, _) => panic!("the example has a block in {language:?}, which this test cannot run"),
        }
    }

    assert!(compared >= 4, "only {compared} outputs were found");
}
