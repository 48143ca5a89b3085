//! `Scripts`: serves script files to nodes, and stores those that another control node replicates.

use state::record::NodeRole;
use tonic::{Request, Response, Status, async_trait};
use types::Hash;
use wire::{
    ErrorKind,
    internal::{FetchScriptRequest, ScriptFile, ScriptKept, scripts_server::Scripts},
};

use super::Services;
use crate::{api::admission::CallingNode, error::ApiError};

#[async_trait]
impl Scripts for Services {
    async fn fetch(&self, request: Request<FetchScriptRequest>) -> Result<Response<ScriptFile>, Status> {
        let is_control = CallingNode::from_request(&request)?.role == NodeRole::Control;
        let hash = <[u8; 32]>::try_from(&request.get_ref().hash[..]).map(Hash::from_bytes);
        let hash = hash.map_err(|_| ApiError::new(ErrorKind::InvalidArgument, "the hash must be 32 bytes long"))?;

        // If the caller is a control node, look only on the local disk. Fetching the file from peers could cause a
        // request loop, and the caller queries each peer anyway.
        let content = if is_control { self.0.scripts.read_local(hash).await? } else { self.0.script(hash).await? };
        Ok(Response::new(ScriptFile { content }))
    }

    async fn keep(&self, request: Request<ScriptFile>) -> Result<Response<ScriptKept>, Status> {
        if CallingNode::from_request(&request)?.role != NodeRole::Control {
            return Err(ApiError::new(ErrorKind::Denied, "only control nodes may replicate scripts").into());
        }
        self.0.scripts.store(request.into_inner().content).await?;
        Ok(Response::new(ScriptKept {}))
    }
}
