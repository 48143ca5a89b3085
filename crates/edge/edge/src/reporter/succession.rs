//! Helps a restored control node to stop the nodes that it has replaced.
//!
//! The restored node cannot reach two kinds: those that joined after its backup, and its own machine after a return to
//! an earlier disk image. So an edge reports the former addresses, and keeps the recovery key's signatures.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use prost::Message;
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
const REPEAT_AFTER: Duration = Duration::from_secs(10);

/// The addresses of former control nodes that are still to be reported.
#[derive(Default)]
pub(crate) struct FormerNodes(Mutex<BTreeSet<String>>);

impl FormerNodes {
    pub(crate) fn add(&self, replaced: &Propagated) {
        let signers = replaced.signer_set().ok().flatten().into_iter().flat_map(|set| set.keys);
        self.0.lock().extend(signers.filter_map(|signer| replaced.node(signer.node).ok()??.address));
    }
}

pub(crate) struct Succession {
    pub(crate) former: Arc<FormerNodes>,
    /// Holds a `FormerAddresses` message, so that a restart forgets no unreported address.
    unreported_file: PathBuf,
    /// The contents of that file, once it has been read.
    unreported_on_disk: Option<FormerAddresses>,
    /// Holds a `Replacements` message for all restores that this edge has followed.
    replacements_file: PathBuf,
}

impl Succession {
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            former: Arc::default(),
            unreported_file: directory.join("former-nodes"),
            unreported_on_disk: None,
            replacements_file: directory.join("replacements"),
        }
    }

    pub(super) async fn report_former_nodes(&mut self, reporter: &Reporter) -> JobResult {
        // A full disk must not prevent the report.
        let saved = self.sync_unreported().await;
        let outcome = self.send_unreported(reporter).await?;
        saved?;
        Ok(outcome)
    }

    fn list_unreported(&self) -> FormerAddresses {
        FormerAddresses { addresses: self.former.0.lock().iter().cloned().collect() }
    }

    async fn sync_unreported(&mut self) -> io::Result<()> {
        if self.unreported_on_disk.is_none() {
            let saved: FormerAddresses = read_message(&self.unreported_file).await?;
            self.former.0.lock().extend(saved.addresses.iter().cloned());
            self.unreported_on_disk = Some(saved);
        }

        let unreported = self.list_unreported();
        if self.unreported_on_disk.as_ref() != Some(&unreported) {
            write_file(&self.unreported_file, unreported.encode_to_vec()).await?;
            self.unreported_on_disk = Some(unreported);
        }
        Ok(())
    }

    async fn send_unreported(&self, Reporter { upstreams, tls, clock }: &Reporter) -> JobResult {
        let report = self.list_unreported();
        if report.addresses.is_empty() {
            return Ok(Outcome::Done);
        }

        // Only the restored node has a list, and others may have joined it.
        let calls = upstreams.list_for_calls().into_iter().map(async |to| {
            let mut client = HistoryClient::new(tls.channel(&to));
            match timeout(&**clock, CALL_TIMEOUT, client.report_former_nodes(report.clone())).await {
                Some(Ok(response)) => Ok(response.into_inner().replacements),
                Some(Err(status)) => Err(format!("{to}: {}", wire::PublicError::from_status(&status))),
                None => Err(format!("{to}: no response")),
            }
        });
        let responses = futures::future::join_all(calls).await;
        let errors: Vec<_> = responses.iter().filter_map(|response| response.clone().err()).collect();
        if errors.len() == responses.len() {
            return Err(format!("cannot report the former control nodes: {}", errors.join("; ")).into());
        }
        let received: Vec<_> = responses.into_iter().flatten().flatten().collect();
        if received.is_empty() && !errors.is_empty() {
            // The silent upstream may be the restored node.
            return Ok(Outcome::RunAgainIn(REPEAT_AFTER));
        }

        let mut kept: Replacements = read_message(&self.replacements_file).await?;
        for replacement in received {
            if !kept.replacements.contains(&replacement) {
                kept.replacements.push(replacement);
            }
        }
        write_file(&self.replacements_file, kept.encode_to_vec()).await?;
        self.former.0.lock().retain(|address| !report.addresses.contains(address));
        Ok(Outcome::Done)
    }

    /// A signature stops only the generation that it names, so any server may see it.
    pub(super) async fn stop_former_upstreams(&self, reporter: &Reporter, unverified: &ClientTls) -> JobResult {
        for replacement in read_message::<Replacements>(&self.replacements_file).await?.replacements {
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
}

async fn read_message<M: Message + Default>(file: &Path) -> io::Result<M> {
    let file = file.to_owned();
    match spawn_blocking(move || fs::read(file)).await? {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(M::default()),
        read => Ok(M::decode(&read?[..])?),
    }
}

async fn write_file(file: &Path, bytes: Vec<u8>) -> io::Result<()> {
    let file = file.to_owned();
    spawn_blocking(move || runtime::write_secret_file(&file, &bytes)).await?.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unreported_addresses_survive_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let mut before = Succession::new(directory.path());
        before.former.0.lock().insert("127.0.0.1:7000".to_owned());
        before.sync_unreported().await.unwrap();

        let mut after = Succession::new(directory.path());
        after.sync_unreported().await.unwrap();
        assert_eq!(after.list_unreported().addresses, ["127.0.0.1:7000"]);
    }
}
