//! Calls the other members of the cluster, over the connections that Raft uses for forwarded calls.

use std::{error::Error, time::Duration};

use feed::LastSeen;
use futures::future::BoxFuture;
use seams::{DialError, RecvHalf};
use tonic::transport::Channel;
use types::NodeId;
use wire::{
    ErrorKind, PublicError,
    internal::{SeenRequest, WatermarksReply, WatermarksRequest, peers_client::PeersClient},
};

use super::PeerCalls;
use crate::{
    cluster::{integrity, peers::GrpcReceiver},
    core::Core,
};

impl PeerCalls for Core {
    fn other_members(&self) -> Vec<NodeId> {
        let membership = self.consensus.membership();
        let state = self.consensus.local_state();
        let members = membership.voters.iter().chain(&membership.learners).map(|(node, _)| *node);
        let revoked = |node: NodeId| state.node(node).ok().flatten().is_some_and(|record| record.revoked.is_some());
        members.filter(|node| *node != self.node && !revoked(*node)).collect()
    }

    fn watermarks(&self, node: NodeId) -> BoxFuture<'_, Result<Box<dyn RecvHalf<WatermarksReply>>, DialError>> {
        Box::pin(async move {
            let request = WatermarksRequest {
                cluster: self.cluster.as_bytes().to_vec().into(),
                from: self.node.get(),
                to: node.get(),
            };
            let stream = self.peers_client(node)?.watermarks(request).await.map_err(|status| {
                if PublicError::from_status(&status).kind == ErrorKind::Revoked {
                    self.peer_reports.record_own_revocation();
                }
                failed(node, status.message())
            })?;

            // Check whether the peer's history has diverged before reading from the stream. Otherwise a diverged peer's
            // first report could wrongly confirm that edges have a write.
            self.consensus.compare_history(node).await;
            integrity::distrust_diverged_peers(self);

            Ok(Box::new(GrpcReceiver(stream.into_inner())) as Box<dyn RecvHalf<_>>)
        })
    }

    fn query_last_seen(&self, node: NodeId, edges: Vec<NodeId>) -> BoxFuture<'_, Result<Vec<LastSeen>, DialError>> {
        Box::pin(async move {
            let cluster = self.cluster.as_bytes().to_vec().into();
            let requested = edges.len();
            let nodes = edges.into_iter().map(NodeId::get).collect();
            let request = SeenRequest { cluster, from: self.node.get(), to: node.get(), nodes };
            let reply =
                self.peers_client(node)?.seen(request).await.map_err(|status| failed(node, status.message()))?;

            let sights = reply.into_inner().sights;
            if sights.len() != requested {
                return Err(failed(node, format!("its response covered {} of {requested} nodes", sights.len())));
            }

            Ok(sights
                .iter()
                .map(|sighting| LastSeen { ago: sighting.ms_ago.map(Duration::from_millis), unsure: sighting.unsure })
                .collect())
        })
    }
}

impl Core {
    pub(crate) fn peers_client(&self, node: NodeId) -> Result<PeersClient<Channel>, DialError> {
        let membership = self.consensus.membership();
        let address = membership.address(node).ok_or_else(|| failed(node, "it is no longer a member"))?;
        Ok(PeersClient::new(self.transport.channel(node, address).map_err(|error| failed(node, error))?))
    }
}

fn failed(node: NodeId, source: impl Into<Box<dyn Error + Send + Sync>>) -> DialError {
    DialError { peer: node.to_string(), source: source.into() }
}
