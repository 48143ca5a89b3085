//! Clusters of real processes under faults, checked against what their clients observed.

mod corruption;
mod domains;
mod elections;
mod faults;
mod full_disk;
mod growth;
mod links;
mod manual;
mod memory;
mod network;
mod node_keys;
mod repair;
mod replaced;
mod restore;
mod rolling;
mod rollouts;
mod rotation;
mod stalls;
mod tables;
mod tree_receipts;
