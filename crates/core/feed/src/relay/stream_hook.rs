//! The messages that a relay exchanges with its upstream: it learns which nodes are above it, and requests the keys of
//! the nodes below it.

use std::sync::Arc;

use seams::BoxFuture;
use wire::internal::{self as proto, RefusedKind, SubscribeDown, subscribe_down::Message, subscribe_up::Message as Up};

use super::Relay;
use crate::{
    FeedError, StreamHook,
    messages::{epoch_to_proto, read_epochs},
};

pub(super) struct RelayHook {
    relay: Arc<Relay>,
    stream: u64,
    /// Set once the upstream has accepted the subscription.
    may_request_keys: bool,
}

impl RelayHook {
    pub(super) const fn new(relay: Arc<Relay>) -> Self {
        Self { relay, stream: 0, may_request_keys: false }
    }

    fn follow_path(&self, path: &[u64]) -> Result<(), FeedError> {
        if self.relay.follow_path(self.stream, path) {
            return Ok(());
        }

        let message = "it replicates from this relay, so using it as an upstream would create a loop".into();
        Err(FeedError::Rejected {
            peer: String::new(),
            kind: RefusedKind::Unavailable.as_str_name(),
            message,
            retry_after_ms: 0,
        })
    }
}

impl StreamHook for RelayHook {
    fn begin(&mut self, hello: &mut proto::Hello) {
        self.stream = self.relay.begin_stream();
        self.end();

        hello.below = Some(self.relay.below.list_all());
        // List the known key epochs of every domain, because downstream nodes can be in any domain. The upstream then
        // notices if an epoch was created and destroyed while this relay was offline. Changes from that epoch can no
        // longer be decrypted, so it sends a snapshot instead.
        hello.holds = read_epochs(&self.relay.fanout.state()).iter().map(epoch_to_proto).collect();
    }

    fn observe(&mut self, message: &SubscribeDown) -> Result<(), FeedError> {
        match &message.message {
            Some(Message::Welcome(welcome)) => {
                self.may_request_keys = true;
                self.follow_path(&welcome.path)?;
            }
            Some(Message::Path(path)) => self.follow_path(&path.nodes)?,
            Some(Message::KeysBelow(below)) => {
                self.relay.store_keys(&below.nodes);
                self.relay.maintain_keys();
            }
            Some(Message::Checkpoint(_)) => self.relay.maintain_keys(),
            _ => {}
        }
        Ok(())
    }

    fn accepts(&self, welcome: &proto::Welcome) -> bool {
        self.relay.may_follow(&self.relay.neighbours.lock(), &welcome.path)
    }

    fn next_message(&mut self) -> BoxFuture<'_, Up> {
        Box::pin(async {
            if !self.may_request_keys {
                std::future::pending::<()>().await;
            }
            Up::KeysWanted(self.relay.below.next_request().await)
        })
    }

    fn end(&mut self) {
        self.may_request_keys = false;
        self.relay.follow_path(self.stream, &[]);
    }
}

/// A standby is dropped in the middle of its stream.
impl Drop for RelayHook {
    fn drop(&mut self) {
        self.end();
    }
}
