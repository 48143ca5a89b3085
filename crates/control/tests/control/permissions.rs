//! `docs/permissions.md` is generated from the table of operations. Run this test with `CINNABAR_REGENERATE=1` to write it.

use std::{collections::BTreeMap, fmt::Write as _, path::Path};

use control::{Need, ROUTES, RPCS, need_of};
use prost::Message;
use state::{Permission, Right, Role};

/// The methods that control nodes serve, as `Service.Method`.
fn declared() -> Vec<String> {
    let schema = prost_types::FileDescriptorSet::decode(wire::DESCRIPTORS).unwrap();
    let public = schema.file.iter().filter(|file| file.package() == "cinnabar.v1").flat_map(|file| &file.service);
    let methods = public
        .filter(|service| service.name() != "Lookup")
        .flat_map(|service| service.method.iter().map(move |method| format!("{}.{}", service.name(), method.name())));
    methods.collect()
}

/// The right that a call needs, in words.
fn said(need: Need) -> String {
    match need {
        Need::Of(right) => right.name().to_owned(),
        Need::Everywhere(right) => format!("{}, everywhere", right.name()),
        Need::Somewhere(right) => format!("{}; shows what lies where the caller may", right.name()),
        Need::OfSeen(see, right) => format!("{}; without the right to {} there is nothing to be found", right.name(), see.name()),
        Need::Known => "any valid token; shows what lies within its reach".to_owned(),
    }
}

fn page() -> String {
    let mut text = String::from(
        "# Who may do what\n\nA test generates this page from the tables by which nodes decide (`CINNABAR_REGENERATE=1`), so do not edit it by hand.\n\n\
         A call needs two things: a **role** that allows the operation on its target, and a token with the right **permission**. A role\n\
         covers the whole cluster, an account or a store, and a caller may have several. A member's roles apply to all its tokens at once,\n\
         within the reach of each token. Anything beyond a caller's reach is reported as not found.\n\n\
         Only Deployers and Super Administrators bind secrets, because whoever binds can read values with a program of their own. This\n\
         follows Cloudflare's API documents, although its launch announcement suggests that a Secrets Store Admin binds too.\n\n\
         A Deployer of a single store may add its secrets to every consumer of the account, under names that are free: from feature level 8, a name that a bound store supplies is not. To replace or remove\n\
         a binding, a caller needs the store that it points to.\n\n\
         A token with the permission Read can only look. One with Edit can also change things.\n\n## Operations\n\n| operation | permission |",
    );
    let mark = |yes: bool| if yes { " yes |" } else { " - |" };
    for role in Role::ALL {
        write!(text, " {} |", role.name()).unwrap();
    }
    text += " control node, unasked |\n|---|---|---|---|---|---|---|\n";
    for right in Right::ALL {
        write!(text, "| {} | {} |", right.name(), right.permission().name()).unwrap();
        Role::ALL.into_iter().for_each(|role| text += mark(right.roles().contains(role)));
        text += mark(right.open_to_nodes());
        text += "\n";
    }
    text += "\n## Calls\n\n*Everywhere* means that the role must cover the whole cluster. If a caller has no role in an account, every call about\n\
             that account answers that it was not found.\n\n| call of `cinnabar.v1` | needs |\n|---|---|\n";
    let calls: BTreeMap<_, _> = RPCS.iter().copied().collect();
    for (call, need) in calls {
        writeln!(text, "| `{call}` | {} |", said(need)).unwrap();
    }
    text += "\n## Routes of REST\n\nBelow `/client/v4`. Each does the same as a call, and needs the same.\n\n| method and path | call | needs |\n|---|---|---|\n";
    for (method, path, call) in ROUTES {
        let need = need_of(call).unwrap_or_else(|| panic!("no call {call}"));
        writeln!(text, "| {method} `{path}` | `{call}` | {} |", said(need)).unwrap();
    }
    text
}

#[test]
fn page_of_permissions_says_what_the_table_says() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/permissions.md");
    if std::env::var_os("CINNABAR_REGENERATE").is_some() {
        std::fs::write(&path, page()).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), page(), "run this test with CINNABAR_REGENERATE=1");
}

#[test]
fn every_call_stands_in_the_table_once() {
    let mut listed: Vec<_> = RPCS.iter().map(|(call, _)| (*call).to_owned()).collect();
    let mut declared = declared();
    listed.sort();
    declared.sort();
    assert_eq!(listed, declared);
    for (call, need) in RPCS {
        let reads = ["List", "Show", "Versions"].iter().any(|verb| call.split('.').nth(1).is_some_and(|method| method.starts_with(verb)));
        if let (true, Some(right)) = (reads, need.right()) {
            let looks = right.permission() == Permission::Read || !right.roles().contains(Role::Reporter);
            assert!(looks, "{call} only looks");
        }
    }
}

#[test]
fn every_route_stands_in_the_table_once() {
    let api = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/openapi.json")).unwrap();
    let api: serde_json::Value = serde_json::from_str(&api).unwrap();
    let methods = api["paths"]
        .as_object()
        .unwrap()
        .iter()
        .flat_map(|(path, methods)| methods.as_object().unwrap().keys().map(move |method| (method.to_uppercase(), path.clone())));
    let mut described: Vec<_> = methods.collect();
    let mut listed: Vec<_> = ROUTES.iter().map(|(method, path, _)| ((*method).to_owned(), (*path).to_owned())).collect();
    described.sort();
    listed.sort();
    assert_eq!(listed, described);
}
