//! `cinnabar apply`: makes an account's access match a file.
//!
//! ```text
//! access.toml --parse--> AccessFile --+
//!                                     +--diff--> steps --Access.Preview--> Plan --> ordinary calls
//! list calls  --fetch--> Cluster -----+
//! ```
//!
//! Both sides become the same model, and `--export` writes the cluster's side as a file. The cluster remembers
//! which file has listed each object, and only that file prunes it.
//!
//! **Invariants**
//! 1. The control node has tried every step, with the caller's rights, before the first one runs.
//! 2. Each step is one atomic change, and every addition precedes every removal. An interrupted run can be repeated.
//! 3. A step fails if it would overwrite anything else than it did in the preview.
//! 4. No step runs if the plan as a whole would break a consumer.

mod breakage;
mod cluster;
mod command;
mod diff;
mod export;
mod model;
mod names;
mod notes;
mod ownership;
mod parse;
mod plan;
mod problem;
mod report;
mod run;
mod step;

pub use command::run;
pub use model::AccessFile;
pub use plan::{Plan, Removals};
pub use problem::Problem;
pub use step::Step;
