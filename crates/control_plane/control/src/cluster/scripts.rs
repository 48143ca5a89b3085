//! Stores Worker scripts on control nodes.
//!
//! The log and the state refer to a script only by its hash, which leaves more memory for secrets. The node that
//! receives an upload stores the files on itself and a quorum of voters before it proposes the version. So a version in
//! the state can always be fetched.
//!
//! **Failure**: a node that lacks a file fetches it from a peer, both on demand and every few seconds. Unreferenced
//! files are kept for an hour, because an upload in progress may need them.

use std::{
    collections::{BTreeSet, HashMap},
    io,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt, stream::FuturesUnordered};
use parking_lot::Mutex;
use runtime::jobs::{Job, step};
use storage::scripts::{ScriptFiles, hash_of_script};
use types::{Hash, NodeId};
use wire::{
    ErrorKind, PublicError,
    internal::{FetchScriptRequest, ScriptFile, scripts_client::ScriptsClient},
};

use crate::{core::Core, error::ApiError};

/// The maximum size of a message that contains a script.
pub(crate) const MESSAGE_BYTES_MAX: usize = state::limits::WORKER_VERSION_BYTES_MAX as usize + 4096;
/// How often the node checks for script files that are missing or no longer referenced.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);
/// How long unreferenced files are kept.
const UNUSED_RETENTION: Duration = Duration::from_secs(3600);

pub(crate) struct Scripts {
    files: ScriptFiles,
    /// When each unreferenced file was first seen to be unused.
    unused: Mutex<HashMap<Hash, Duration>>,
}

impl Scripts {
    pub(crate) fn new(files: ScriptFiles) -> Self {
        Self { files, unused: Mutex::default() }
    }

    /// Returns the content of a script that this node has.
    pub(crate) async fn read_local(&self, hash: Hash) -> Result<Bytes, ApiError> {
        let content = self.files.run(move |files| files.get(hash)).await.map_err(unusable)?;
        content.map(Bytes::from).ok_or_else(|| {
            ApiError::new(ErrorKind::NotFound, format!("this control node does not have the script {hash}"))
        })
    }

    /// The hashes of the scripts on this node's disk. Blocks.
    pub(crate) fn list_stored(&self) -> Result<BTreeSet<Hash>, ApiError> {
        Ok(self.files.list().map_err(unusable)?.into_iter().collect())
    }

    pub(crate) async fn store(&self, content: Bytes) -> Result<Hash, ApiError> {
        self.files.run(move |files| files.put(&content)).await.map_err(unusable)
    }
}

impl Core {
    /// Stores the files of an upload on a quorum of voters.
    pub(crate) async fn replicate_scripts(&self, contents: Vec<Bytes>) -> Result<(), ApiError> {
        for content in &contents {
            self.scripts.store(content.clone()).await?;
        }

        let voters = self.consensus.membership().voters;
        let is_voter = voters.iter().any(|(node, _)| *node == self.node);
        let mut needed = (voters.len() / 2 + 1).saturating_sub(usize::from(is_voter));
        let others = voters.into_iter().filter(|(node, _)| *node != self.node);
        let mut uploads: FuturesUnordered<_> =
            others.map(|(node, address)| self.send_scripts(node, address, contents.clone())).collect();

        while needed > 0 {
            match uploads.next().await {
                Some(Ok(())) => needed -= 1,
                Some(Err(error)) => {
                    tracing::debug!(reason = error.message, "could not replicate a script to a control node")
                }
                None => {
                    return Err(crate::error::no_quorum(
                        "too few control nodes could store the script: deploy again when more are reachable",
                    ));
                }
            }
        }
        Ok(())
    }

    async fn send_scripts(&self, node: NodeId, address: String, contents: Vec<Bytes>) -> Result<(), ApiError> {
        let mut client = self.scripts_client(node, &address)?;
        for content in contents {
            client.keep(ScriptFile { content }).await.map_err(|status| PublicError::from_status(&status))?;
        }
        Ok(())
    }

    fn scripts_client(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<ScriptsClient<tonic::transport::Channel>, ApiError> {
        let channel = self
            .transport
            .channel(node, address)
            .map_err(|error| ApiError::new(ErrorKind::Unavailable, error.to_string()))?;
        let client = ScriptsClient::new(channel);
        Ok(client.max_decoding_message_size(MESSAGE_BYTES_MAX).max_encoding_message_size(MESSAGE_BYTES_MAX))
    }

    /// Returns the content of a script: from this node, or else from another one.
    pub(crate) async fn script(&self, hash: Hash) -> Result<Bytes, ApiError> {
        match self.scripts.read_local(hash).await {
            Err(error) if error.kind == ErrorKind::NotFound => {}
            found => return found,
        }

        let members = self.consensus.membership();
        for (node, address) in members.voters.into_iter().chain(members.learners).filter(|(node, _)| *node != self.node)
        {
            match self.fetch_script(node, &address, hash).await {
                Ok(content) => {
                    self.scripts.store(content.clone()).await?;
                    return Ok(content);
                }
                Err(error) => {
                    tracing::debug!(
                        %node,
                        %hash,
                        reason = error.message,
                        "could not fetch a script from a control node"
                    )
                }
            }
        }

        let message = format!("no control node has the script {hash}: deploy the Worker again");
        Err(ApiError::new(ErrorKind::NotFound, message))
    }

    async fn fetch_script(&self, node: NodeId, address: &str, hash: Hash) -> Result<Bytes, ApiError> {
        let request = FetchScriptRequest { hash: Bytes::copy_from_slice(hash.as_bytes()) };
        let response = self.scripts_client(node, address)?.fetch(request).await;
        let content = response.map_err(|status| PublicError::from_status(&status))?.into_inner().content;

        if hash_of_script(&content) != hash {
            return Err(ApiError::new(ErrorKind::Internal, "the content does not match the requested hash"));
        }
        Ok(content)
    }

    /// Fetches missing scripts and removes unreferenced ones. `reported` holds the missing scripts that were already
    /// logged.
    async fn sync_scripts(&self, reported: &mut BTreeSet<Hash>) -> Result<(), ApiError> {
        // Do nothing while the node awaits repair. Its state references no scripts, so all files would look unused.
        if !self.consensus.is_intact() {
            return Ok(());
        }

        let referenced = self.consensus.local_state().worker_scripts()?;
        let stored: BTreeSet<Hash> =
            self.scripts.files.run(ScriptFiles::list).await.map_err(unusable)?.into_iter().collect();

        reported.retain(|hash| referenced.contains(hash) && !stored.contains(hash));
        for hash in referenced.difference(&stored) {
            if let Err(error) = self.script(*hash).await
                && reported.insert(*hash)
            {
                tracing::warn!(%hash, reason = error.message, "a Worker's script is missing");
            }
        }

        let now = self.clock.monotonic();
        let mut outdated = Vec::new();
        {
            let mut unused = self.scripts.unused.lock();
            unused.retain(|hash, _| stored.contains(hash) && !referenced.contains(hash));
            for hash in stored.difference(&referenced) {
                let since = *unused.entry(*hash).or_insert(now);
                if now.saturating_sub(since) >= UNUSED_RETENTION {
                    outdated.push(*hash);
                }
            }
        }

        let removed =
            self.scripts.files.run(move |files| outdated.into_iter().try_for_each(|hash| files.remove(hash))).await;
        removed.map_err(unusable)
    }
}

/// Keeps the directory of scripts in step with the state until the node stops.
pub(crate) fn start_job(core: &Arc<Core>) {
    let job =
        Job { hung_after: Duration::from_secs(600), writes_files: true, ..Job::new("sync_scripts", SYNC_INTERVAL) };
    core.jobs.start(job, (core.clone(), BTreeSet::new()), |(core, reported)| step(core.sync_scripts(reported)));
}

/// Builds the error for an unusable script directory. The I/O error is dropped because it has already been logged.
fn unusable(_: io::Error) -> ApiError {
    let message = "this control node cannot use its script directory: try another node, and check this node's log";
    ApiError::new(ErrorKind::Unavailable, message)
}
