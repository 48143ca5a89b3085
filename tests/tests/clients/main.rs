//! Programs that others wrote, against real control nodes with TLS. Everything that their users do must work in the way
//! they know.

mod alerts;
mod dashboard;
mod encodings;
mod environments;
mod examples;
mod filters;
mod fixture;
mod gateway;
mod gateway_page;
mod kubernetes;
mod load;
mod matrix;
mod miniflare;
mod mixed_fleet;
mod openapi;
mod people;
mod pods;
mod recipes;
mod relays_page;
mod remote;
mod rotator;
mod runner;
mod runtime;
mod sdks;
mod seeds;
mod socket;
mod vault;
mod worker_guide;
mod workers;
mod wrangler;
mod writers;
