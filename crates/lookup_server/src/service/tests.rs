//! These tests send each protocol to the service, over the states of [`lookup::world`].

mod frames;
mod grpc;
mod http;
mod large;
