//! Loads the configuration of `render` and connects to its edge, at the start and again at SIGHUP.

use std::{path::Path, rc::Rc};

use cli_core::{EdgeArgs, Failure, Session};
use runtime::{config, signals};
use tokio::time::{Instant, sleep_until};

use super::{
    POLL_INTERVAL, contents, files,
    kubernetes::SyncedMarker,
    plan::{Plan, Target},
    secret_target::SecretKey,
};
use crate::{edge_reader::EdgeReader, in_use};

pub(super) struct Setup {
    pub(super) plan: Plan,
    pub(super) edge: Rc<EdgeReader>,
}

impl Setup {
    pub(super) async fn load(session: &Session, file: &Path, is_watching: bool) -> Result<Self, Failure> {
        let plan = load_plan(file)?;
        if plan.file.is_empty() && is_watching {
            SyncedMarker::new(&plan).set(false);
        }
        Ok(Self { edge: connect(session, &plan, file).await?, plan })
    }

    /// Waits until SIGHUP has arrived, and the file has a different configuration that works.
    pub(super) async fn wait_for_replacement(&self, session: &Session, file: &Path) -> Self {
        loop {
            signals::wait_for_reload().await;

            let mut loaded = self.load_if_changed(session, file).await;
            if loaded.as_ref().is_err_and(Failure::is_outage) {
                session.out.warn("the configuration will be reloaded once its edge responds");
            }
            while loaded.as_ref().is_err_and(Failure::is_outage) {
                sleep_until(Instant::now() + POLL_INTERVAL).await;
                loaded = self.load_if_changed(session, file).await;
            }

            match loaded {
                Ok(Some(next)) => return next,
                Ok(None) => session.out.say("the configuration has not changed"),
                Err(failure) => {
                    session.out.warn(&format!("cannot reload the configuration; keeping the old one: {failure}"));
                }
            }
        }
    }

    async fn load_if_changed(&self, session: &Session, file: &Path) -> Result<Option<Self>, Failure> {
        config::check_rereadable(file).map_err(cli_core::misused)?;
        let plan = load_plan(file)?;
        if plan == self.plan {
            return Ok(None);
        }

        // Stay with the same edge, which has served this reader's rollout candidates. A token from a pipe is gone too.
        let edge = if plan.reads_like(&self.plan) { self.edge.clone() } else { connect(session, &plan, file).await? };

        // Reject what would stop `render` at its start.
        let keys = plan.kubernetes_secret.iter().flat_map(|secret| &secret.key).map(SecretKey::to_source);
        let sources: Vec<_> = plan.file.iter().map(Target::to_source).chain(keys).collect();
        let (contents, _) = contents::render_all(&edge, &sources, edge.list_bound().await?, |wanted| wanted).await?;
        contents::check_templates(&contents)?;
        for target in &plan.file {
            files::find_owners(target)?;
        }
        Ok(Some(Self { plan, edge }))
    }
}

fn load_plan(file: &Path) -> Result<Plan, Failure> {
    Ok(config::load::<Plan>(file).map_err(cli_core::misused)?.resolve_paths(file))
}

async fn connect(session: &Session, plan: &Plan, file: &Path) -> Result<Rc<EdgeReader>, Failure> {
    let mut consumer = session.consumer_at_edge(&plan.consumer)?;
    if let Some(account) = &plan.account {
        consumer.account.clone_from(account);
    }

    let instance = in_use::render_instance_name(file);
    let source = EdgeArgs { edge: plan.edge.clone(), ca: plan.ca_file.clone(), token_file: plan.token_file.clone() };
    EdgeReader::new(session, consumer, &source, wire::ReaderKind::Render, instance).await.map(Rc::new)
}
