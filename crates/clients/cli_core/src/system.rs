//! Package defaults and helpers for the local machine, used by `init`, `join` and `app`.

use std::process::Stdio;

use http_body_util::BodyExt;
use runtime::{
    child::{self, Role},
    http::HttpClient,
};

use crate::{Failure, failed};

pub const CONFIG_DIRECTORY: &str = "/etc/cinnabar";
/// Where the package keeps its sample configurations and scripts.
pub const SHARED_DIRECTORY: &str = "/usr/share/cinnabar";
/// The user that runs the nodes, and the group that may open the edge's socket.
pub const SERVICE_USER: &str = "cinnabar";

/// Runs a system tool. A failure includes what it printed.
pub fn run_tool(program: &str, arguments: &[&str]) -> Result<(), Failure> {
    let command = child::prepare_plain(program, Role::Hook);
    let output = command.and_then(|mut command| command.args(arguments).stdin(Stdio::null()).output());
    let output = output.map_err(|error| Failure::failed(format!("cannot run {program}: {error}")))?;
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    Err(Failure::failed(format!("`{program} {}` failed: {}", arguments.join(" "), stderr.trim())))
}

/// Sends a GET request to a local node. Returns whether it succeeded, and the body.
pub async fn query_node(client: HttpClient, url: &str) -> Result<(bool, String), Failure> {
    let response = client.get(url.parse().map_err(failed)?).await.map_err(failed)?;
    let is_success = response.status().is_success();
    let body = response.collect().await.map_err(failed)?.to_bytes();
    Ok((is_success, String::from_utf8_lossy(&body).into_owned()))
}

/// Single-quotes a value so that a shell reads it literally.
pub fn quote_for_shell(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}
