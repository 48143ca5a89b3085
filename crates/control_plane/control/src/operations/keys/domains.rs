//! Creates and lists key domains. Stores, accounts and join tokens name their domains in their own operations.

use std::sync::Arc;

use state::{CommandBody, CommandKind, RecordError, Right, State, record::NodeRole};
use types::{KekEpoch, KeyDomain};
use wire::{parse, v1};

use crate::{
    core::Core,
    error::ApiError,
    keys,
    operations::{
        lists,
        operation::{Need, Operation},
        write,
    },
    request::call::Call,
};

pub(crate) static CREATE_DOMAIN: Operation<v1::CreateDomainRequest, v1::CreateDomainReply> =
    Operation::change("keys.create_domain", Need::Everywhere(CommandKind::CreateDomain.right()), &create);

async fn create(
    core: Arc<Core>,
    call: Call,
    message: v1::CreateDomainRequest,
) -> Result<v1::CreateDomainReply, ApiError> {
    let domain: KeyDomain = parse::name("name", message.name)?;
    let (_, state) = core.require_everywhere(&call).await?;

    // A new domain has no edges yet, so no edge gets an envelope. If the domain already exists, skip all envelopes,
    // because `apply` rejects the command or replays the first response.
    let recipients =
        if state.has_domain(&domain) { Vec::new() } else { keys::recipients::list_first(&state, &domain, 0)? };
    let (epoch, _) = keys::make_next_epoch(&core, &state, &domain, recipients).await?;
    let (_, reply) =
        write::commit_command(&core, &call, |_, _| Ok(CommandBody::CreateDomain { epoch: epoch.clone() })).await?;

    // Load the new key from this node's envelope, as every other node does.
    keys::refresh_ring(&core, &core.consensus.local_state());
    Ok(v1::CreateDomainReply { receipt: Some(reply.position.into()) })
}

pub(crate) static LIST_DOMAINS: Operation<v1::ListDomainsRequest, v1::ListDomainsReply> =
    Operation::read("keys.list_domains", Need::Everywhere(Right::ReadCluster), &list);

async fn list(core: Arc<Core>, call: Call, _: v1::ListDomainsRequest) -> Result<v1::ListDomainsReply, ApiError> {
    let (_, state) = core.require_everywhere(&call).await?;
    lists::run_scan(move || Ok(v1::ListDomainsReply { domains: show_domains(&state)? })).await
}

fn show_domains(state: &State) -> Result<Vec<v1::Domain>, RecordError> {
    let stores = state.count_stores_by_domain()?;
    let mut edges = Vec::new();
    for node in state.each_node() {
        let (node, record) = node?;
        if record.role == NodeRole::Edge && record.revoked.is_none() {
            edges.push(state.domains_of_node(node)?);
        }
    }

    let show = |domain: KeyDomain| {
        Ok(v1::Domain {
            name: domain.to_string(),
            created_ms: state.kek_epoch(&domain, KekEpoch::new(1))?.map_or(0, |first| first.created.get()),
            stores: stores.get(&domain).copied().unwrap_or_default(),
            edges: edges.iter().filter(|held| held.contains(&domain)).count() as u64,
        })
    };
    state.domains().into_iter().map(show).collect()
}
