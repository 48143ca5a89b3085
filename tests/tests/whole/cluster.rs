//! Clusters of real processes under faults, checked against what their clients observed.

mod authority;
mod clocks;
mod contexts;
mod departures;
mod doctor;
mod domains;
mod environments;
mod faults;
mod histories;
mod node_keys;
mod power;
mod relays;
mod repair;
mod restore;
mod revocation;
mod revocation_paths;
mod rollback;
mod rollouts;
mod stalls;
mod storage;
mod survivor;
