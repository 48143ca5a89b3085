//! The gRPC and REST APIs with every caller, and under load.

mod load;
mod matrix;
