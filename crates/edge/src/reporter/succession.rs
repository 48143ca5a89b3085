//! Helps a restored control node to stop the nodes that it has replaced.
//!
//! The restored node cannot reach two kinds: those that joined after its backup, and its own machine after a return to
//! an earlier disk image. So an edge reports the former addresses, and keeps the recovery key's signatures.

use std::{fs, io, path::PathBuf, sync::Arc, time::Duration};

use parking_lot::Mutex;
use prost::Message as _;
use runtime::{
    jobs::{JobResult, Outcome},
    tls::ClientTls,
};
use seams::timeout;
use state::Propagated;
use tokio::task::spawn_blocking;
use wire::internal::{
    FormerAddresses, Replacements, history_client::HistoryClient, succession_client::SuccessionClient,
};

use super::Reporter;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The addresses of former control nodes that are still to be reported.
#[derive(Default)]
pub(crate) struct FormerNodes(Mutex<Vec<String>>);

impl FormerNodes {
    pub(crate) fn add(&self, replaced: &Propagated) {
        let signers = replaced.signer_set().ok().flatten().into_iter().flat_map(|set| set.keys);
        self.0.lock().extend(signers.filter_map(|signer| replaced.node(signer.node).ok()??.address));
    }
}

pub(crate) struct Succession {
    pub(crate) former: Arc<FormerNodes>,
    /// Holds a `Replacements` message for all restores that this edge has followed.
    pub(crate) file: PathBuf,
}

impl Succession {
    pub(super) async fn report_former_nodes(&self, Reporter { upstreams, tls, clock }: &Reporter) -> JobResult {
        let addresses = self.former.0.lock().clone();
        if addresses.is_empty() {
            return Ok(Outcome::Done);
        }

        // Only the restored node has a list, and others may have joined it.
        let calls = upstreams.list_for_calls().into_iter().map(|to| {
            let request = FormerAddresses { addresses: addresses.clone() };
            let mut client = HistoryClient::new(tls.channel(&to));
            async move { timeout(&**clock, CALL_TIMEOUT, client.report_former_nodes(request)).await?.ok() }
        });
        let responses: Vec<_> = futures::future::join_all(calls).await.into_iter().flatten().collect();
        if responses.is_empty() {
            return Ok(Outcome::Done);
        }

        let mut kept = self.read_replacements().await?;
        for replacement in responses.into_iter().flat_map(|response| response.into_inner().replacements) {
            if !kept.replacements.contains(&replacement) {
                kept.replacements.push(replacement);
            }
        }
        let file = self.file.clone();
        spawn_blocking(move || runtime::write_secret_file(&file, &kept.encode_to_vec())).await??;
        self.former.0.lock().drain(..addresses.len());
        Ok(Outcome::Done)
    }

    /// A signature stops only the generation that it names, so any server may see it.
    pub(super) async fn stop_former_upstreams(&self, reporter: &Reporter, unverified: &ClientTls) -> JobResult {
        for replacement in self.read_replacements().await?.replacements {
            for to in reporter.upstreams.list_for_calls() {
                let mut client = SuccessionClient::new(unverified.channel(&to));
                if let Some(Ok(_)) = timeout(&*reporter.clock, CALL_TIMEOUT, client.replace(replacement.clone())).await
                {
                    tracing::warn!(%to, "a former control node was running, and is stopping");
                }
            }
        }
        Ok(Outcome::Done)
    }

    async fn read_replacements(&self) -> io::Result<Replacements> {
        let file = self.file.clone();
        match spawn_blocking(move || fs::read(file)).await? {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Replacements::default()),
            read => Ok(Replacements::decode(&read?[..])?),
        }
    }
}
