//! Starts the nodes of a cluster as processes on this machine: it claims their ports, writes their configurations, and
//! runs them. The benchmarks, the development tools and the tests all start their servers with it.

mod config;
mod namespace;
mod namespaces;
mod ports;
mod process;

pub use config::{EdgeTopology, JoinConfig, NodeConfig};
pub use namespace::Namespace;
pub use namespaces::{LinkFault, Namespaces};
pub use ports::Ports;
pub use process::{Process, fetch_page};
