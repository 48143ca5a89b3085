//! Clusters of whole processes under faults, built as an operator builds them. They are judged by what their clients saw.

mod authority;
mod cables;
mod clocks;
mod contexts;
mod damage;
mod departures;
mod doctor;
mod domains;
mod faults;
mod full_disk;
pub(crate) mod ground;
mod growth;
mod histories;
mod keepers;
mod manual;
mod network;
mod node_keys;
mod power;
mod relays;
mod replaced;
mod restore;
mod revocation;
mod rolling;
mod rollouts;
mod rotation;
mod survivor;
mod tree_receipts;
