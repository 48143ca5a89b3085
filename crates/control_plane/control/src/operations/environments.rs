//! Environments: create and delete them, and choose the edges that can decrypt their values.

mod protection;

use std::{collections::BTreeSet, sync::Arc};

use state::{
    CommandBody, CommandKind, EnvironmentChange, GrantScope, Reason, Right, State,
    limits::{EDGES_CHANGED_MAX, ENVELOPES_MAX, PAGE_MAX},
    read_all_pages,
    record::{DomainSet, EnvironmentRef, KekState, NodeRole, RuleResult},
};
use types::{AccountId, EnvironmentName, KeyDomain, NodeId};
use wire::{
    ErrorKind,
    parse::{self, AccountTarget, FieldError, IdOrName},
    reason, v1,
};

pub(crate) use self::protection::PROTECT;
use super::{
    cut_offs::CutOffs,
    lists::run_scan,
    nodes::revoke::{find_node, list_join_tokens},
    operation::{KeyUse, Need, Operation},
    write,
};
use crate::{
    core::Core,
    error::{ApiError, from_rejection},
    keys::{self, epochs, recipients},
    request::{call::Call, caller::Caller, resolve},
};

/// How many times the command is built if keys or edges change meanwhile.
const ATTEMPTS_MAX: u32 = 4;
const EDGES_NAMED_MAX: usize = 100;
const READERS_NAMED_MAX: usize = 1000;

pub(crate) static SET: Operation<v1::SetEnvironmentRequest, v1::SetEnvironmentReply> =
    Operation::change("environments.set", Need::Everywhere(CommandKind::SetEnvironment.right()), &set)
        .with_keys(|_| KeyUse { needs_keys: true, ..KeyUse::default() });

async fn set(
    core: Arc<Core>,
    call: Call,
    message: v1::SetEnvironmentRequest,
) -> Result<v1::SetEnvironmentReply, ApiError> {
    let target = AccountTarget::parse_optional("account", message.account.clone())?;
    let name: EnvironmentName = parse::name("name", message.name.clone())?;

    let mut attempts = 1;
    loop {
        let (caller, before) = core.identify_on_newest(&call).await?;
        let account = resolve::account(&before, &caller, target.as_ref())?;
        caller.require(GrantScope::Cluster)?;
        if let Some(first) = core.first_response(&call).await? {
            let environment = Some(show(&before, &caller, account, &name)?);
            return Ok(v1::SetEnvironmentReply {
                environment,
                receipt: Some(first.position.into()),
                ..Default::default()
            });
        }

        let change = plan_change(&core, &before, account, &name, &message).await?;
        let body = CommandBody::SetEnvironment(Box::new(change.clone()));
        let mut after = before.clone();
        write::apply_to_copy(&core, &call, &mut after, caller.principal(), body.clone().into())?;

        let principal = caller.principal();
        let is_forced = message.force || message.dry_run;
        let (owned, state, planned) = (core.clone(), before.clone(), change.clone());
        let mut reply = run_scan(move || describe_change(&owned, &caller, &state, &after, &planned, is_forced)).await?;
        if !message.dry_run {
            match core.propose(&call, principal, body).await {
                Ok(applied) => reply.receipt = Some(applied.position.into()),
                Err(error) if error.kind == ErrorKind::Reseal && attempts < ATTEMPTS_MAX => {
                    attempts += 1;
                    continue;
                }
                Err(error) => return Err(error),
            }
            distribute_keys(&core).await;
        }
        warn_of_join_tokens(&core, &call, &before, &change)?;
        warn_of_rules(&call, &before, &change, reply.stores_moved > 0)?;
        return Ok(reply);
    }
}

/// Builds the command, with the keys that its edges need from their first lookup on.
async fn plan_change(
    core: &Core,
    state: &State,
    account: AccountId,
    name: &EnvironmentName,
    message: &v1::SetEnvironmentRequest,
) -> Result<EnvironmentChange, ApiError> {
    let add_edges = find_edges(state, "add_edges", &message.add_edges)?;
    let remove_edges = find_edges(state, "remove_edges", &message.remove_edges)?;
    if !add_edges.is_disjoint(&remove_edges) {
        return Err(FieldError::new("remove_edges", "has an edge that is also added").into());
    }

    let known = state.domain_of_environment(account, name)?;
    let is_label = || state.list_stores_in(account, name).map(|stores| !stores.is_empty());
    if known.is_none() && !remove_edges.is_empty() && !is_label()? {
        return Err(from_rejection(Reason::NoEnvironment { environment: name.clone() }.into()));
    }
    let domain = known.clone().unwrap_or_else(|| KeyDomain::for_environment(name, core.entropy.id()));
    let holders = list_edges_holding(state, &domain)?;

    let mut new_epoch = None;
    if known.is_none() || !holders.is_disjoint(&remove_edges) {
        let staying = &(&holders | &add_edges) - &remove_edges;
        let recipients = recipients::list_with_edges(state, &domain, &staying)?;
        new_epoch = Some(keys::make_next_epoch(core, state, &domain, recipients).await?.0);
    }

    let joining = recipients::list_edges(state, &(&add_edges - &holders))?;
    let mut envelopes = Vec::new();
    for epoch in keys::all_epochs(state)? {
        let fits = envelopes.len() + joining.len() <= ENVELOPES_MAX;
        if epoch.domain == domain && epoch.state != KekState::Destroyed && fits && core.ring.has_epoch(&domain, epoch.n)
        {
            let sealed = epochs::seal_envelopes(core, &domain, epoch.n, joining.clone()).await?;
            envelopes.extend(sealed.into_iter().map(|(holder, envelope)| (epoch.n, holder, envelope)));
        }
    }
    Ok(EnvironmentChange { account, name: name.clone(), domain, add_edges, remove_edges, new_epoch, envelopes })
}

/// Finds edges by id, name or `KEY=VALUE`.
fn find_edges(state: &State, field: &str, selectors: &[String]) -> Result<BTreeSet<NodeId>, ApiError> {
    if selectors.len() > EDGES_CHANGED_MAX {
        return Err(FieldError::too_large(field, format_args!("has more than {EDGES_CHANGED_MAX} entries")).into());
    }

    let mut edges = BTreeSet::new();
    for selector in BTreeSet::from_iter(selectors) {
        let Some((key, value)) = selector.split_once('=') else {
            edges.insert(find_node(state, &IdOrName::parse(field, selector.clone())?)?.0);
            continue;
        };

        let mut labelled = Vec::new();
        for node in state.each_node() {
            let (node, record) = node?;
            let is_edge = record.role == NodeRole::Edge && record.revoked.is_none();
            if is_edge && record.labels.get(key).is_some_and(|own| own == value) {
                labelled.push(node);
            }
        }
        if labelled.is_empty() {
            return Err(ApiError::new(ErrorKind::NotFound, "no edge has this label").with_reason(reason::UNKNOWN_NODE));
        }
        edges.extend(labelled);
    }
    Ok(edges)
}

fn list_edges_holding(state: &State, domain: &KeyDomain) -> Result<BTreeSet<NodeId>, ApiError> {
    let mut edges = BTreeSet::new();
    for node in state.each_node() {
        let (node, record) = node?;
        if record.role == NodeRole::Edge && record.revoked.is_none() && state.domains_of_node(node)?.contains(domain) {
            edges.insert(node);
        }
    }
    Ok(edges)
}

/// Builds the reply from the states before and after the change. Unless `is_forced`, fails if it cuts off a reader.
fn describe_change(
    core: &Core,
    caller: &Caller,
    before: &State,
    after: &State,
    change: &EnvironmentChange,
    is_forced: bool,
) -> Result<v1::SetEnvironmentReply, ApiError> {
    let EnvironmentChange { account, name, .. } = change;
    let cut_offs = CutOffs::find(core, before, after, *account)?;
    if !is_forced {
        cut_offs.check_no_reader()?;
    }

    let created = before.domain_of_environment(*account, name)?.is_none();
    let moved = if created { before.list_stores_in(*account, name)? } else { Vec::new() };
    let mut stores_leaving_domains = Vec::new();
    for &store in &moved {
        let domain = before.domain_of_store(store)?;
        if let Some(record) = before.store(store)?
            && !domain.is_global()
        {
            stores_leaving_domains.push(format!("{} ({domain})", record.name));
        }
    }

    Ok(v1::SetEnvironmentReply {
        environment: Some(show(after, caller, *account, name)?),
        created,
        stores_moved: moved.len() as u64,
        stores_leaving_domains,
        edges_losing: cut_offs.edges.into_iter().map(String::from).collect(),
        readers_cut_off: cut_offs.readers.into_iter().take(READERS_NAMED_MAX).collect(),
        ..Default::default()
    })
}

/// Loads a new key, and adds the envelopes that did not fit into the command. A background job retries both.
async fn distribute_keys(core: &Core) {
    keys::refresh_ring(core, &core.consensus.local_state());
    if let Err(error) = epochs::complete_envelopes(core, None).await {
        tracing::warn!(reason = error.message, "cannot send an environment's keys to all its edges yet; retrying");
    }
}

/// A machine that has lost the environment could get it back by joining again.
fn warn_of_join_tokens(core: &Core, call: &Call, state: &State, change: &EnvironmentChange) -> Result<(), ApiError> {
    let mut open = BTreeSet::new();
    for &edge in change.remove_edges.iter().take(EDGES_NAMED_MAX) {
        let Some(record) = state.node(edge)? else { continue };
        for token in list_join_tokens(state, edge, &record)? {
            if token.is_usable(keys::now(core, state)) && state.domains_of_join_token(&token)?.contains(&change.domain)
            {
                open.insert(token.token_id);
            }
        }
    }
    for token in open {
        let message =
            format!("a removed edge has joined with the token {token}, which still admits edges to {}", change.name);
        call.warn(reason::JOIN_TOKEN_STILL_ADMITS, message);
    }
    Ok(())
}

/// The edges that a rule admits later get the rule's environments, whatever has happened to the present ones.
fn warn_of_rules(
    call: &Call,
    state: &State,
    change: &EnvironmentChange,
    has_moved_stores: bool,
) -> Result<(), ApiError> {
    let name = &change.name;
    for found in read_all_pages(|after| state.rules(None, after, PAGE_MAX)) {
        let (rule, record) = found?;
        let RuleResult::Edge(domains) = record.result else { continue };
        if has_moved_stores {
            let message = format!(
                "the rule {rule} admits new edges without {name}. If they need it, create the rule again with it"
            );
            call.warn(reason::RULE_LACKS_ENVIRONMENT, message);
        } else if domains.contains(&change.domain) && !change.remove_edges.is_empty() {
            call.warn(reason::JOIN_TOKEN_STILL_ADMITS, format!("the rule {rule} still admits edges to {name}"));
        }
    }
    Ok(())
}

fn show(
    state: &State,
    caller: &Caller,
    account: AccountId,
    name: &EnvironmentName,
) -> Result<v1::Environment, ApiError> {
    let domain = state.domain_of_environment(account, name)?;
    let holders = list_edges_holding(state, &domain.clone().map_or_else(|| state.default_domain(account), Ok)?)?;

    let mut edges = Vec::new();
    if caller.may(Right::ReadCluster, GrantScope::Cluster) {
        for &edge in holders.iter().take(EDGES_NAMED_MAX) {
            edges.extend(state.node(edge)?.map(|record| record.name.to_string()));
        }
    }

    let mut stores = 0;
    for store in state.list_stores_in(account, name)? {
        stores += u64::from(caller.sees_store(account, store) && state.store(store)?.is_some());
    }
    let protection = state.protection(&EnvironmentRef { account, name: name.clone() })?.unwrap_or_default();
    Ok(v1::Environment {
        approvers: protection.approvers.into_values().collect(),
        rotators: protection.rotators.into_values().collect(),
        pipelines: protection.pipelines.into_values().collect(),
        name: name.to_string(),
        label: domain.is_none(),
        stores,
        edge_count: holders.len() as u64,
        edges,
    })
}

pub(crate) static LIST: Operation<v1::ListEnvironmentsRequest, v1::ListEnvironmentsReply> =
    Operation::read("environments.list", Need::Of(Right::ReadMetadata), &list);

/// Everyone with a role in the account sees its environments, but a label only if they see one of its stores.
async fn list(
    core: Arc<Core>,
    call: Call,
    message: v1::ListEnvironmentsRequest,
) -> Result<v1::ListEnvironmentsReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let (caller, state) = core.identify_on_newest(&call).await?;
    let account = resolve::account(&state, &caller, account.as_ref())?;

    let list = move || {
        let mut names = state.list_labels(account)?;
        names.extend(state.environments(account)?.into_keys());
        let mut environments =
            names.iter().map(|name| show(&state, &caller, account, name)).collect::<Result<Vec<_>, _>>()?;
        environments.retain(|environment| !environment.label || environment.stores > 0);
        Ok(v1::ListEnvironmentsReply { environments })
    };
    run_scan(list).await
}

pub(crate) static DELETE: Operation<v1::DeleteEnvironmentRequest, v1::DeleteEnvironmentReply> =
    Operation::change("environments.delete", Need::Everywhere(CommandKind::DeleteEnvironment.right()), &delete);

async fn delete(
    core: Arc<Core>,
    call: Call,
    message: v1::DeleteEnvironmentRequest,
) -> Result<v1::DeleteEnvironmentReply, ApiError> {
    let account = AccountTarget::parse_optional("account", message.account)?;
    let name: EnvironmentName = parse::name("name", message.name)?;

    let plan = |state: &State, caller: &Caller| {
        let account = resolve::account(state, caller, account.as_ref())?;
        caller.require(GrantScope::Cluster)?;
        Ok(CommandBody::DeleteEnvironment { account, name: name.clone() })
    };
    let (_, reply) = write::commit_command(&core, &call, plan).await?;
    Ok(v1::DeleteEnvironmentReply { receipt: Some(reply.position.into()) })
}

/// Finds the key domains that a join token or a rule gives its edges. Unless it names others, they get `global` too,
/// which has the stores for all environments.
pub(super) fn resolve_edge_domains(
    state: &State,
    caller: &Caller,
    domains: &[String],
    environments: &[String],
) -> Result<DomainSet, ApiError> {
    let mut held = domains.iter().map(|name| parse::name("domains", name.clone())).collect::<Result<DomainSet, _>>()?;
    if held.is_empty() {
        held.insert(KeyDomain::global());
    }

    for text in BTreeSet::from_iter(environments) {
        let (account, name) = text.rsplit_once('/').unwrap_or(("", text));
        let account = AccountTarget::parse_optional("environments", account.to_owned())?;
        let account = resolve::account(state, caller, account.as_ref())?;
        let environment: EnvironmentName = parse::name("environments", name.to_owned())?;
        let domain = state.domain_of_environment(account, &environment)?;
        held.insert(domain.ok_or_else(|| from_rejection(Reason::NoEnvironment { environment }.into()))?);
    }
    Ok(held)
}
