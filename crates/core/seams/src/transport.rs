//! An interface to a two-way stream of messages between two nodes.

use std::error::Error;

use futures::future::BoxFuture;

/// The stream ended, because the peer or the network closed it.
#[derive(Debug, thiserror::Error)]
#[error("the stream closed: {reason}")]
pub struct LinkClosed {
    /// The reason, as far as it is known, from the peer or the network.
    pub reason: String,
}

/// No stream could be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot open a stream to {peer}")]
pub struct DialError {
    pub peer: String,
    #[source]
    pub source: Box<dyn Error + Send + Sync>,
}

/// The sending half of a stream. It applies backpressure: a send waits while the peer is behind.
pub trait SendHalf<M>: Send {
    /// Sends one message. If this is cancelled, the message may or may not be sent.
    fn send(&mut self, message: M) -> BoxFuture<'_, Result<(), LinkClosed>>;
}

pub trait RecvHalf<M>: Send {
    /// Receives the next message. Cancelling this loses no message.
    fn recv(&mut self) -> BoxFuture<'_, Result<M, LinkClosed>>;

    /// Counts all bytes so far, including those of an incomplete message. A transport that sees only whole messages
    /// returns 0.
    fn count_received_bytes(&self) -> u64 {
        0
    }
}

/// An open stream. `Out` goes to the peer, and `In` comes from it. Dropping both halves closes the stream.
pub struct Link<Out, In> {
    pub sender: Box<dyn SendHalf<Out>>,
    pub receiver: Box<dyn RecvHalf<In>>,
    /// The peer's name for logs, as the transport has authenticated it.
    pub peer: String,
}

/// Opens streams to a list of peers: first the relays in order of preference, then the control nodes.
pub trait Dial<Out, In>: Send + Sync + 'static {
    /// Opens a stream to the peer with index `peer`. Several streams can be open at the same time.
    fn dial(&self, peer: usize) -> BoxFuture<'_, Result<Link<Out, In>, DialError>>;

    /// The number of peers in the list, including relays.
    fn peers(&self) -> usize {
        1
    }

    /// The number of relays in the list.
    fn relays(&self) -> usize {
        0
    }
}
