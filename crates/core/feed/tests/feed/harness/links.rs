//! In-memory streams. They are bounded in both directions, and a test can disconnect them.

use std::{
    collections::VecDeque,
    io,
    sync::{Arc, Mutex},
};

use feed::{ServeEnd, Session, Source, serve_subscriber};
use seams::{BoxFuture, Dial, DialError, Link, LinkClosed, RecvHalf, SendHalf};
use tokio::sync::mpsc;
use types::NodeId;
use wire::internal::{SubscribeDown, SubscribeUp};

struct Sending<M>(mpsc::Sender<M>);
struct Receiving<M>(mpsc::Receiver<M>);

fn gone() -> LinkClosed {
    LinkClosed { reason: "the other side is gone".into() }
}

impl<M: Send + 'static> SendHalf<M> for Sending<M> {
    fn send(&mut self, message: M) -> BoxFuture<'_, Result<(), LinkClosed>> {
        Box::pin(async move { self.0.send(message).await.map_err(|_| gone()) })
    }
}

impl<M: Send + 'static> RecvHalf<M> for Receiving<M> {
    fn recv(&mut self) -> BoxFuture<'_, Result<M, LinkClosed>> {
        Box::pin(async move { self.0.recv().await.ok_or_else(gone) })
    }
}

/// The other side of a link, as plain channel ends.
pub struct Line<Out, In> {
    pub sender: mpsc::Sender<Out>,
    pub receiver: mpsc::Receiver<In>,
}

/// A link and the channel ends of its other side. Each direction holds `capacity` messages.
pub fn line<Out: Send + 'static, In: Send + 'static>(capacity: usize) -> (Link<Out, In>, Line<In, Out>) {
    let (out, out_end) = mpsc::channel(capacity);
    let (in_end, incoming) = mpsc::channel(capacity);
    let link = Link { sender: Box::new(Sending(out)), receiver: Box::new(Receiving(incoming)), peer: "memory".into() };
    (link, Line { sender: in_end, receiver: out_end })
}

/// A link whose other side is served by a task.
pub fn served(
    source: &(impl Clone + Into<Source>),
    node: NodeId,
    capacity: usize,
) -> (Link<SubscribeUp, SubscribeDown>, tokio::task::JoinHandle<ServeEnd>) {
    let (link, ends) = line(capacity);
    let server = Link {
        sender: Box::new(Sending(ends.sender)),
        receiver: Box::new(Receiving(ends.receiver)),
        peer: "edge".into(),
    };
    let serving = tokio::spawn(serve_subscriber(server, source.clone().into(), Session::new(node)));
    (link, serving)
}

/// A dialler that returns the links that the test has queued. Dialling fails when the queue is empty.
#[derive(Clone, Default)]
pub struct Dialer(Arc<Mutex<VecDeque<Link<SubscribeUp, SubscribeDown>>>>);

impl Dialer {
    pub fn add(&self, link: Link<SubscribeUp, SubscribeDown>) {
        self.0.lock().unwrap().push_back(link);
    }
}

impl Dial<SubscribeUp, SubscribeDown> for Dialer {
    fn dial(&self, _peer: usize) -> BoxFuture<'_, Result<Link<SubscribeUp, SubscribeDown>, DialError>> {
        let next = self.0.lock().unwrap().pop_front();
        let rejected =
            || DialError { peer: "nobody".into(), source: Box::new(io::Error::from(io::ErrorKind::ConnectionRefused)) };
        Box::pin(async move { next.ok_or_else(rejected) })
    }
}
