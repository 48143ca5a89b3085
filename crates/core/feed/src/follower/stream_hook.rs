//! Lets other parts of a node, such as its relay, share the follower's stream.

use seams::BoxFuture;
use wire::internal::{self as proto, SubscribeDown, subscribe_up::Message as Up};

use crate::FeedError;

/// Shares the follower's stream, to send and receive messages of its own. It runs on the follower's thread, and must
/// not block.
pub trait StreamHook: Send + 'static {
    /// Called before a new stream's hello message is sent, so that the hook can fill in its own fields.
    fn begin(&mut self, _hello: &mut proto::Hello) {}

    /// Called with each message before the core has verified it. An error closes the stream.
    fn observe(&mut self, _message: &SubscribeDown) -> Result<(), FeedError> {
        Ok(())
    }

    /// Whether the follower may switch to the upstream that responded to a probe with `welcome`.
    fn accepts(&self, _welcome: &proto::Welcome) -> bool {
        true
    }

    /// Waits for a message to send upstream. Must be safe to cancel.
    fn next_message(&mut self) -> BoxFuture<'_, Up>;

    /// Called when the stream has closed.
    fn end(&mut self) {}
}
