//! Three control nodes in one process. These tests show that whole nodes work together. The simulation
//! (`crates/tools/simulation`) tries messages in every order, and `consensus` tests elections.

mod audit;
mod clocks;
mod members;
mod quorum;
mod receipts;
mod releases;
mod scopes;
mod sessions;
mod tokens;
mod writes;

use client::Client;
use wire::v1;

use crate::harness::{change, create, item, show};

async fn create_secret(operator: &Client, name: &str) -> v1::Secret {
    operator.write_secrets(create(vec![item(name, "value")])).await.unwrap().secrets.remove(0).secret.unwrap()
}

async fn holds(operator: &Client, name: &str) -> bool {
    show(operator, name).await.is_ok()
}

fn comment(name: &str, comment: &str) -> v1::ChangeSecretRequest {
    change(name, v1::secret_edit::Edit::Comment(comment.into()))
}
