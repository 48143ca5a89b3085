//! Asks a Kubernetes cluster about its Nodes and its issuer URL. A control node can do so for each issuer whose
//! `[[key_source]]` is an API server.

use std::collections::BTreeMap;

use runtime::kubernetes::{KubernetesApi, KubernetesError};
use serde::Deserialize;
use types::{IssuerName, with_causes};
use wire::ErrorKind;

use crate::{core::Core, error::ApiError};

/// The path at which an API server publishes its keys.
const KEYS_PATH: &str = "/openid/v1/jwks";
const NODES_PER_PAGE: usize = 250;
// A Node's status lists all images on its machine, so ask only for the metadata.
const METADATA: &str = "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1, application/json";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1, application/json";

pub(crate) struct KubernetesCluster {
    issuer: IssuerName,
    api: KubernetesApi,
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
}

#[derive(Deserialize)]
struct Node {
    metadata: NodeMetadata,
}

#[derive(Deserialize)]
pub(crate) struct NodeMetadata {
    pub(crate) name: String,
    pub(crate) uid: String,
    #[serde(default)]
    pub(crate) labels: BTreeMap<String, String>,
}

#[derive(Deserialize)]
struct NodeList {
    items: Vec<Node>,
    metadata: ListMetadata,
}

#[derive(Deserialize)]
struct ListMetadata {
    #[serde(default, rename = "continue")]
    next_page: String,
}

impl KubernetesCluster {
    /// Returns `None` if this node has no access to the issuer's API server.
    pub(crate) fn find(core: &Core, issuer: &IssuerName) -> Result<Option<Self>, ApiError> {
        let Some(source) = core.key_sources.iter().find(|source| source.issuer == issuer.as_str()) else {
            return Ok(None);
        };
        let Some(url) = source.url.strip_suffix(KEYS_PATH) else { return Ok(None) };

        let unusable = |reason: String| ApiError::new(ErrorKind::Precondition, format!("issuer {issuer}: {reason}"));
        oidc::check_url("key_source.url", url).map_err(|error| unusable(error.to_string()))?;
        let api = KubernetesApi::new(url, source.ca_file.as_deref(), &source.token_file)
            .map_err(|error| unusable(with_causes(&error)))?;
        Ok(Some(Self { issuer: issuer.clone(), api }))
    }

    /// Returns the `iss` claim of the tokens that the cluster issues now.
    pub(crate) async fn read_issuer_url(&self) -> Result<String, ApiError> {
        let discovery = self.api.get::<Discovery>("/.well-known/openid-configuration").await;
        Ok(discovery.map_err(|error| self.explain("URL", &error))?.issuer)
    }

    /// Returns true only if the API server confirms that it has no such Node.
    pub(crate) async fn is_node_deleted(&self, name: &str) -> Result<bool, ApiError> {
        match self.api.get_as::<Node>(&format!("/api/v1/nodes/{}", encode(name)), METADATA).await {
            Ok(_) => Ok(false),
            Err(error) if error.confirms_absence_of(name) => Ok(true),
            Err(error) => Err(self.explain("Nodes", &error)),
        }
    }

    pub(crate) async fn list_nodes(&self) -> Result<Vec<NodeMetadata>, ApiError> {
        let mut nodes = Vec::new();
        let mut page = String::new();
        loop {
            let path = format!("/api/v1/nodes?limit={NODES_PER_PAGE}&continue={}", encode(&page));
            let list = self.api.get_as::<NodeList>(&path, METADATA_LIST).await;
            let list = list.map_err(|error| self.explain("Nodes", &error))?;
            nodes.extend(list.items.into_iter().map(|node| node.metadata));

            page = list.metadata.next_page;
            if page.is_empty() {
                return Ok(nodes);
            }
        }
    }

    fn explain(&self, what: &str, error: &KubernetesError) -> ApiError {
        ApiError::new(ErrorKind::Precondition, format!("cannot read the {what} of the issuer {}: {error}", self.issuer))
    }
}

fn encode(text: &str) -> String {
    form_urlencoded::byte_serialize(text.as_bytes()).collect()
}
