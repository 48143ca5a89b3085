//! `Runners`: edges report which versions of workers run on their machines.

use state::record::NodeRole;
use tonic::{Request, Response, Status, async_trait};
use wire::internal::{RunnerReport, RunnerReported, runners_server::Runners};

use super::Services;
use crate::{api::admission::CallingNode, cluster::runners};

#[async_trait]
impl Runners for Services {
    async fn report(&self, request: Request<RunnerReport>) -> Result<Response<RunnerReported>, Status> {
        let sender = CallingNode::from_request(&request)?;
        let report = request.into_inner();

        // Only a control node may forward an edge's report, and a forwarded report is not forwarded again.
        Ok(Response::new(match sender.role {
            NodeRole::Control => runners::store_report(&self.0, &report)?,
            _ => runners::publish_report(&self.0, sender.id, report).await?,
        }))
    }
}
