//! `Enrol` serves nodes that join or renew, and operators who have lost their tokens. Each call has its own checks.

use std::sync::Arc;

use runtime::listen::Peer;
use tonic::{Request, Response, Status, async_trait};
use wire::internal::{JoinReply, JoinRequest, RecoverReply, RecoverRequest, RenewReply, RenewRequest, enrol_server::Enrol};

use super::{Services, answer_grpc};
use crate::{
    api::{door::peer_ip, run::run_read},
    cluster::enrol::{join::join, recover::recover, renew::renew},
    core::Core,
};

#[async_trait]
impl Enrol for Services {
    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let from = peer_ip(request.extensions());
        let run = async |core: Arc<Core>, call, message| {
            let _place = core.enrolment.visitors.enter(from, core.clock.monotonic())?;
            // This future is boxed because it is large.
            Box::pin(join(&core, &call, message)).await
        };
        answer_grpc(&self.0, request, |call, message| run_read(&self.0, "enrol.join", call, message, run)).await
    }

    async fn recover(&self, request: Request<RecoverRequest>) -> Result<Response<RecoverReply>, Status> {
        let from = peer_ip(request.extensions());
        let run = async |core: Arc<Core>, call, message| {
            let _place = core.enrolment.visitors.enter(from, core.clock.monotonic())?;
            recover(&core, &call, message).await
        };
        answer_grpc(&self.0, request, |call, message| run_read(&self.0, "enrol.recover", call, message, run)).await
    }

    async fn renew(&self, request: Request<RenewRequest>) -> Result<Response<RenewReply>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        let run = async |core: Arc<Core>, call, message| renew(&core, &call, peer.as_ref(), message).await;
        answer_grpc(&self.0, request, |call, message| run_read(&self.0, "enrol.renew", call, message, run)).await
    }
}
