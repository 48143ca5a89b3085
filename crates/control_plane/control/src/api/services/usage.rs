//! `Usage`: nodes report who holds which secrets, and which issuers may have a new key.

use state::record::NodeRole;
use tonic::{Request, Response, Status, async_trait};
use wire::internal::{UnknownKeysReport, UsageReport, UsageReported, usage_server::Usage};

use super::Services;
use crate::{
    api::admission::CallingNode,
    cluster::{issuers, usage},
};

#[async_trait]
impl Usage for Services {
    async fn report(&self, request: Request<UsageReport>) -> Result<Response<UsageReported>, Status> {
        let sender = CallingNode::from_request(&request)?;
        let report = request.into_inner();

        // Only a control node may forward an edge's report, and a forwarded report is not forwarded again.
        match sender.role {
            NodeRole::Control => usage::store_locally(&self.0, report)?,
            _ => usage::publish(&self.0, sender.id, report).await?,
        }
        Ok(Response::new(UsageReported {}))
    }

    async fn report_unknown_keys(
        &self,
        request: Request<UnknownKeysReport>,
    ) -> Result<Response<UsageReported>, Status> {
        CallingNode::from_request(&request)?;
        issuers::request_keys(&self.0, request.get_ref().issuers.iter().filter_map(|name| name.parse().ok()));
        Ok(Response::new(UsageReported {}))
    }
}
