//! The way for other parts of a node, such as its relay, to use the follower's stream.

use seams::BoxFuture;
use wire::internal::{self as proto, SubscribeDown, subscribe_up::Message as Up};

use crate::FeedError;

/// Shares the follower's stream, to send and receive messages of its own. It runs on the follower's thread, and must
/// not block.
pub trait StreamHook: Send + 'static {
    /// Adds to the hello of a new stream.
    fn begin(&mut self, _hello: &mut proto::Hello) {}

    /// Sees each message before the core does. Nothing in it is verified yet. An error ends the stream.
    fn observe(&mut self, _message: &SubscribeDown) -> Result<(), FeedError> {
        Ok(())
    }

    /// Tells if the follower may change to the upstream that has answered a probe with `welcome`.
    fn accepts(&self, _welcome: &proto::Welcome) -> bool {
        true
    }

    /// Waits for a message to send upstream. Cancelling this must lose nothing.
    fn next_message(&mut self) -> BoxFuture<'_, Up>;

    /// Learns that the stream has ended.
    fn end(&mut self) {}
}
