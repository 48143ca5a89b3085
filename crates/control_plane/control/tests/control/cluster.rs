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

use crate::harness::{create, item, secret, show};

async fn create_secret(operator: &Client, name: &str) -> v1::Secret {
    operator.create_secrets(create(vec![item(name, "value")])).await.unwrap().secrets.remove(0)
}

async fn holds(operator: &Client, name: &str) -> bool {
    show(operator, name).await.is_ok()
}

fn comment(name: &str, comment: &str) -> v1::EditSecretRequest {
    v1::EditSecretRequest { secret: secret(name), comment: Some(comment.into()), ..Default::default() }
}
