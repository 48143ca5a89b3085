//! The gRPC and REST APIs and the dashboard, through our own clients.

mod dashboard;
mod encodings;
mod environments;
mod matrix;
mod pods;
mod relays_page;
mod remote;
