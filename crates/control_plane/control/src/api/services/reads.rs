//! `Reads`: edges report secret reads and rollout health.

use tonic::{Request, Response, Status, async_trait};
use wire::internal::{ReadsReport, ReadsReported, TrialsReport, reads_server::Reads};

use super::Services;
use crate::{api::admission::CallingNode, audit::reads, cluster::rollout_health};

#[async_trait]
impl Reads for Services {
    async fn report(&self, request: Request<ReadsReport>) -> Result<Response<ReadsReported>, Status> {
        reads::note(&self.0, CallingNode::from_request(&request)?.id, request.into_inner()).await?;
        Ok(Response::new(ReadsReported {}))
    }

    async fn report_trials(&self, request: Request<TrialsReport>) -> Result<Response<ReadsReported>, Status> {
        let node = CallingNode::from_request(&request)?.id;
        rollout_health::record_report(&self.0, node, request.into_inner().trials).await?;
        Ok(Response::new(ReadsReported {}))
    }
}
