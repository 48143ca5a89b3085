//! Lets many nodes join a cluster quickly. They share one token and connect through a [`Proxy`], which gives each its
//! own source address.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use client::Client;
use enrol::{JoinOptions, Joined, Layout, NodeKey, Proof};
use runtime::{OsEntropy, RealClock, RealDisk};
use state::record::NodeRole;
use types::NodeName;
use wire::v1;

use crate::proxy::Proxy;

/// A join token and a proxy to a control node.
pub struct JoinEndpoint {
    token: PathBuf,
    proxy: Proxy,
}

impl JoinEndpoint {
    /// Creates a join token for `uses` nodes, and writes it to the file `token`.
    pub(crate) async fn open(
        operator: &Client,
        control: SocketAddr,
        role: v1::NodeRole,
        uses: u32,
        token: PathBuf,
    ) -> Result<Self> {
        let request = v1::CreateJoinTokenRequest { role: role.into(), uses, ..Default::default() };
        let text = zeroize::Zeroizing::new(
            operator.create_join_token(request).await.context("cannot create a join token")?.token,
        );
        runtime::write_secret_file(&token, text.as_bytes())?;

        Ok(Self { token, proxy: Proxy::open(control, Duration::ZERO).await? })
    }

    pub(crate) fn token_file(&self) -> &Path {
        &self.token
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.proxy.address()
    }

    /// Generates an edge's keys and obtains its certificate for `names`, without starting the edge.
    pub async fn enrol_edge(&self, layout: &Layout, name: &NodeName, names: &[String]) -> Result<Joined> {
        layout.make_dirs(&RealDisk)?;
        let key = NodeKey::read_or_create(&layout.tls.key)?;
        let envelope_key = enrol::envelope_key(&layout.envelope_key, &OsEntropy)?;

        let options = JoinOptions {
            layout,
            proof: Proof::JoinToken(&enrol::read_token(&self.token)?),
            endpoints: &[self.address().to_string().parse()?],
            role: NodeRole::Edge,
            name,
            names,
            address: None,
            key: &key,
            envelope_key: envelope_key.public(),
            signing_key: None,
            replace: false,
            clock: &RealClock::new(),
            entropy: &OsEntropy,
            disk: &RealDisk,
        };
        Box::pin(enrol::join(&options)).await.with_context(|| format!("{name} could not join"))
    }
}
