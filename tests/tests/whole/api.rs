//! The gRPC and REST APIs and the dashboard, through our own clients.

mod access;
mod access_review;
mod apply;
mod audit;
mod audit_search;
mod connecting;
mod dashboard;
mod empty_values;
mod encodings;
mod environments;
mod fields;
mod matrix;
mod pods;
mod programs;
mod relays_page;
mod remote;
