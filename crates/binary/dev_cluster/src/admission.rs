//! Admits a new node with a join token, as an operator would.

use std::path::Path;

use anyhow::Result;
use client::Client;
use seal::JoinToken;
use wire::v1;
use zeroize::Zeroizing;

/// Creates a token and passes it to `join`. The token is saved in `file`, because resuming an interrupted join requires
/// the same token.
pub(crate) async fn join_with_token(
    operator: &Client,
    role: v1::NodeRole,
    file: &Path,
    join: impl AsyncFn(&JoinToken) -> Result<()>,
) -> Result<()> {
    if let Ok(earlier) = enrol::read_token(file)
        && join(&earlier).await.is_ok()
    {
        return Ok(());
    }

    let request = v1::CreateJoinTokenRequest { role: role.into(), ..Default::default() };
    let token = Zeroizing::new(operator.create_join_token(request).await?.token);
    runtime::write_secret_file(file, token.as_bytes())?;
    join(&JoinToken::parse(&token)?).await
}
