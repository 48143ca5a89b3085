//! The permission matrix for a sample of callers. See [`tests::support::matrix`].

mod page;

use std::collections::BTreeSet;

use control::rpcs;
use prost::Message;
use state::Right;
use tests::support::matrix::{Caller, calls, check_calls, check_routes};

/// Every right that a role can have must be tried by some call.
#[test]
fn matrix_has_every_right() {
    let tried: BTreeSet<Right> = rpcs().filter_map(|(_, declared)| declared.need.right()).collect();
    let open = Right::ALL.into_iter().filter(|right| !right.roles().is_empty());
    let missing: Vec<_> = open.filter(|right| !tried.contains(right) && !right.open_to_nodes()).collect();
    assert!(missing.is_empty(), "no call stands under {missing:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn matrix_of_calls_holds_for_a_sample_of_callers() {
    check_calls(Caller::tells).await;
}

/// The matrix must list exactly the calls that the protocol has.
#[test]
fn matrix_has_every_call() {
    let listed: BTreeSet<String> = calls::all()
        .iter()
        .map(|call| call.name.to_owned())
        .chain(ELSEWHERE.iter().map(|name| (*name).to_owned()))
        .collect();
    assert_eq!(listed, declared());
}

#[tokio::test(flavor = "multi_thread")]
async fn matrix_of_routes_holds_for_a_sample_of_callers_and_has_every_route() {
    check_routes(Caller::tells).await;
}

/// These calls need no role. The tests of the crates `control` and `lookup_server`, and `remote.rs`, cover them.
const ELSEWHERE: [&str; 9] = [
    "Consumers.CreateReadToken",
    "Logins.Create",
    "Logins.Describe",
    "Lookup.Get",
    "Lookup.GetMany",
    "Lookup.List",
    "Lookup.ReportUse",
    "Lookup.Watch",
    "Lookup.Stream",
];

/// The calls that the protocol declares.
fn declared() -> BTreeSet<String> {
    let files = prost_types::FileDescriptorSet::decode(wire::DESCRIPTORS).unwrap().file;
    let public = files.iter().filter(|file| file.package() == "cinnabar.v1").flat_map(|file| &file.service);
    public
        .flat_map(|service| service.method.iter().map(|method| format!("{}.{}", service.name(), method.name())))
        .collect()
}
