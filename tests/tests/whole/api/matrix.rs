//! The permission matrix for a sample of callers. See [`tests::support::matrix`].

mod page;

use std::collections::BTreeSet;

use control::rpcs;
use prost::Message;
use state::Right;
use tests::support::matrix::{Caller, calls, check_calls, check_routes};

/// Every permission that a role can have must be exercised by some call.
#[test]
fn matrix_covers_every_role_permission() {
    let tried: BTreeSet<Right> = rpcs().filter_map(|(_, declared)| declared.need.right()).collect();
    let grantable = Right::ALL.into_iter().filter(|right| !right.roles().is_empty());
    let missing: Vec<_> = grantable.filter(|right| !tried.contains(right) && !right.open_to_nodes()).collect();
    assert!(missing.is_empty(), "no call requires {missing:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rpc_permissions_hold_for_sampled_callers() {
    check_calls(Caller::is_representative).await;
}

/// The matrix must list exactly the calls that the protocol has.
#[test]
fn permission_matrix_lists_every_rpc() {
    let listed: BTreeSet<String> = calls::all()
        .iter()
        .map(|call| call.name.to_owned())
        .chain(TESTED_ELSEWHERE.iter().map(|name| (*name).to_owned()))
        .collect();
    assert_eq!(listed, declared());
}

#[tokio::test(flavor = "multi_thread")]
async fn rest_permissions_hold_for_sampled_callers() {
    check_routes(Caller::is_representative).await;
}

/// These calls need no role. The tests of the crates `control` and `lookup_server`, and `remote.rs`, cover them.
const TESTED_ELSEWHERE: [&str; 11] = [
    "Consumers.CreateReadToken",
    "Logins.Create",
    "Logins.Describe",
    "Logins.ShowTrust",
    "Lookup.Get",
    "Lookup.GetMany",
    "Lookup.List",
    "Lookup.ReportUse",
    "Lookup.Watch",
    "Lookup.WatchAll",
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
