//! Clusters of whole processes under faults, built as an operator builds them. They are judged by what their clients
//! saw.

mod authority;
mod clocks;
mod contexts;
mod corruption;
mod departures;
mod doctor;
mod domains;
mod elections;
mod faults;
mod full_disk;
mod growth;
mod histories;
mod keepers;
mod links;
mod manual;
mod network;
mod node_keys;
mod power;
mod relays;
mod repair;
mod replaced;
mod restore;
mod revocation;
mod rolling;
mod rollouts;
mod rotation;
mod stalls;
pub(crate) mod support;
mod survivor;
mod tree_receipts;
