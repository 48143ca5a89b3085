//! These tests send each protocol to the service, over the states of [`lookup::fixture`].

mod frames;
mod grpc;
mod http;
mod large;
mod variables;
