//! The handle through which other crates use a voter.

use std::{ops::Deref, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use state::{Command, Reply};
use types::NodeId;

use crate::{
    Runtime,
    engine::Engine,
    error::{ProposeError, StartError},
    members::ChangeError,
    network::Change,
    options::Options,
    start,
};

/// A cloneable handle to a voter. Most methods come from [`Engine`]. Dropping all handles does not stop the voter: call
/// [`Engine::shutdown`].
#[derive(Clone)]
pub struct Consensus {
    engine: Arc<dyn Engine>,
}

impl Deref for Consensus {
    type Target = dyn Engine;
    fn deref(&self) -> &Self::Target {
        &*self.engine
    }
}

impl Consensus {
    /// Starts a voter on the tokio runtime. It opens the log, loads the state from the newest snapshot file, and
    /// replays the log up to the last commit index that it recorded. When this returns, [`Engine::local_state`]
    /// includes all entries up to that index.
    ///
    /// # Errors
    /// [`StartError`]. Nothing is left running.
    pub fn start(options: Options) -> BoxFuture<'static, Result<Self, StartError>> {
        Self::start_on::<openraft_rt_tokio::TokioRuntime>(options)
    }

    /// Starts a voter like [`Consensus::start`], but on another runtime, such as the simulated one.
    pub fn start_on<R: Runtime>(options: Options) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxing compiles openraft once per runtime. An `async fn` would be compiled again in every crate that awaits
        // it.
        Box::pin(async move { Ok(Self { engine: start::start::<R>(options).await? }) })
    }

    /// Proposes a command and waits until it is applied. A node that does not lead sends the command to the leader. The
    /// leader replaces the command's stamp with its own. While there is no leader, the call retries until the deadline.
    ///
    /// If a response is lost, a command with a request key is sent again, because `apply` then returns the first reply.
    /// A command without one is sent again only if it certainly did not arrive. If the future is dropped, the command
    /// may still be applied.
    pub async fn propose(&self, command: Command) -> Result<Reply, ProposeError> {
        self.engine.propose_within(command, Duration::MAX).await
    }

    /// Adds `node` as a learner, which receives the log and the state but does not vote. If `node` is a member already,
    /// this sets its address. Repeating the call changes nothing. Like all membership changes, this can be called on
    /// any node, which forwards it to the leader.
    pub async fn add_learner(&self, node: NodeId, address: impl Into<String>) -> Result<(), ChangeError> {
        self.engine.change(Change::Add { node: node.get(), address: address.into() }).await.map(|_| ())
    }

    /// Makes a learner a voter. Waits within the deadline until the learner has caught up.
    ///
    /// # Errors
    /// [`ChangeError`]. It is [`ChangeError::Behind`] when the learner needs more time.
    pub async fn promote(&self, node: NodeId) -> Result<(), ChangeError> {
        self.engine.change(Change::Promote { node: node.get() }).await.map(|_| ())
    }

    /// Removes a member. Never removes the last voter, and requires `force` if no reachable quorum would remain. A
    /// leader transfers leadership before it is removed.
    pub async fn remove(&self, node: NodeId, force: bool) -> Result<(), ChangeError> {
        self.engine.change(Change::Remove { node: node.get(), force }).await.map(|_| ())
    }

    /// Transfers leadership to `to`, or else to the reachable voter with the longest log. Returns the new leader.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<NodeId, ChangeError> {
        self.engine.change(Change::Transfer { to: to.map(NodeId::get) }).await
    }
}
