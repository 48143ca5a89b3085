//! Runs `node`, which lists and labels nodes, manages join tokens, and removes or revokes nodes.

use std::{collections::HashMap, path::PathBuf, time::Duration};

use cli_core::{Destination, Failure, JoinTokenCommand, NodeCommand, NodeKind, Session, fetch_all_pages};
use display::{format_duration, format_time, or_dash, role_name, some_or_dash, time_or_none, yes_or_no};
use serde::Serialize;
use types::to_millis;
use wire::v1;

use super::{
    backups,
    domains::{self, Boundaries, BoundaryColumns},
};

/// How many of the most recently joined nodes are listed for each join token.
const NODES_SHOWN_MAX: usize = 5;

#[derive(Serialize)]
struct NodeRow {
    node: String,
    node_id: u64,
    role: &'static str,
    address: String,
    feature_level: u32,
    labels: Vec<String>,
    joined: String,
    /// When the node was revoked or removed.
    revoked: Option<String>,
    left: bool,
    environments: Vec<String>,
    domains: Vec<String>,
}

impl From<v1::Node> for NodeRow {
    fn from(node: v1::Node) -> Self {
        Self {
            role: role_or_none(node.role()),
            labels: format_labels(node.labels),
            node: node.name,
            node_id: node.node_id,
            address: node.address,
            feature_level: node.feature_level,
            joined: format_time(node.created_ms),
            revoked: time_or_none(node.revoked_ms),
            left: node.left,
            environments: node.environments,
            domains: node.domains,
        }
    }
}

#[derive(Serialize)]
struct TokenRow {
    token_id: String,
    role: &'static str,
    name: String,
    labels: Vec<String>,
    state: &'static str,
    uses_left: u32,
    node_ids: Vec<u64>,
    created_by: String,
    last_used: Option<String>,
    expires: String,
    remove_after: Option<String>,
    environments: Vec<String>,
    domains: Vec<String>,
}

#[derive(Serialize)]
struct NewJoinToken {
    token_id: String,
    token: Option<String>,
    expires: String,
}

#[derive(Serialize)]
struct ExposedRow {
    account: String,
    store: String,
    secret: String,
    secret_id: String,
    versions: Vec<u64>,
    current: bool,
    deleted: Option<String>,
}

fn role_or_none(role: v1::NodeRole) -> &'static str {
    if role == v1::NodeRole::Unspecified { "none" } else { role_name(role) }
}

fn format_labels(labels: HashMap<String, String>) -> Vec<String> {
    let mut labels: Vec<String> = labels.into_iter().map(|(key, value)| format!("{key}={value}")).collect();
    labels.sort();
    labels
}

fn parse_labels(option: &str, labels: &[String]) -> Result<HashMap<String, String>, Failure> {
    let split = |label: &String| match label.split_once('=') {
        Some((key, value)) if !key.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(Failure::usage(format!("{option} takes KEY=VALUE"))),
    };
    labels.iter().map(split).collect()
}

pub(super) async fn run(session: &Session, command: NodeCommand) -> Result<(), Failure> {
    match command {
        NodeCommand::List { former } => list(session, former).await,
        NodeCommand::Remove { unseen_for: Some(unseen_for), dry_run, yes, .. } => {
            remove_unseen(session, unseen_for, dry_run, yes).await
        }
        NodeCommand::Remove { node, yes, .. } => remove(session, node.unwrap_or_default(), yes).await,
        NodeCommand::Leave { .. } => Err(Failure::failed("this is not an operator command")),
        NodeCommand::Label { node, labels, remove } => {
            let set = parse_labels("`node label`", &labels)?;
            let labelled =
                session.control()?.label_node(v1::LabelNodeRequest { node, set, remove, ..Default::default() }).await?;
            print_nodes(session, labelled.node.into_iter().collect())
        }
        NodeCommand::Token(command) => run_token(session, command).await,
        NodeCommand::Revoke { node, keep_authority, yes } => revoke(session, node, keep_authority, yes).await,
        NodeCommand::Exposure { node } => print_exposure(session, node).await,
    }
}

async fn list(session: &Session, former: bool) -> Result<(), Failure> {
    let client = session.control()?;
    let nodes = fetch_all_pages(|page| async {
        let reply = client.list_nodes(v1::ListNodesRequest { page: Some(page), former }).await?;
        Ok((reply.nodes, reply.next_page))
    });
    print_nodes(session, nodes.await?)
}

fn print_nodes(session: &Session, nodes: Vec<v1::Node>) -> Result<(), Failure> {
    let rows: Vec<NodeRow> = nodes.into_iter().map(NodeRow::from).collect();
    let headers = ["node", "id", "role", "address", "level", "labels", "joined", "revoked"];
    let column = BoundaryColumns::<NodeRow> {
        headers: ["environments", "domains"],
        read: |row| Boundaries { environments: &row.environments, domains: &row.domains },
    };
    domains::print_rows(session, column, &headers, &rows, |row| {
        vec![
            row.node.clone(),
            row.node_id.to_string(),
            row.role.to_owned(),
            or_dash(&row.address),
            row.feature_level.to_string(),
            or_dash(&row.labels.join(",")),
            row.joined.clone(),
            some_or_dash(row.revoked.as_ref()) + if row.left { " (left)" } else { "" },
        ]
    })
}

async fn run_token(session: &Session, command: JoinTokenCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        JoinTokenCommand::Create { role, name, label, environments, domains, uses, expires_in, remove_after, out } => {
            let labels = parse_labels("--label", &label)?;

            let request = v1::CreateJoinTokenRequest {
                role: match role {
                    NodeKind::Control => v1::NodeRole::Control,
                    NodeKind::Edge => v1::NodeRole::Edge,
                    NodeKind::Relay => v1::NodeRole::Relay,
                }
                .into(),
                name: name.unwrap_or_default(),
                labels,
                uses,
                expires_in_ms: to_millis(expires_in),
                remove_after_ms: remove_after.map_or(0, to_millis),
                request_id: String::new(),
                environments: session.environments(environments)?,
                domains,
            };
            create_token(session, &client, request, out).await
        }
        JoinTokenCommand::List => list_tokens(session, &client).await,
        JoinTokenCommand::Revoke { token } => {
            client
                .revoke_join_token(v1::RevokeJoinTokenRequest { token_id: token.clone(), ..Default::default() })
                .await?;
            session.out.say(&format!("revoked {token}; nodes that already joined with it are unaffected"));
            Ok(())
        }
    }
}

/// Creates a join token, and prints it or writes it to `out`.
async fn create_token(
    session: &Session,
    client: &client::Client,
    request: v1::CreateJoinTokenRequest,
    out: Option<PathBuf>,
) -> Result<(), Failure> {
    // Open the file first, to avoid creating a token that cannot be saved.
    let destination = out.map(|path| Destination::choose(&path, None)).transpose()?;
    let file = destination.as_ref().map(Destination::open).transpose()?;
    let reply = client.create_join_token(request).await?;
    session.out.relay_warning(&reply.warning);

    let advice = "pass it to `cinnabar join` on the new machine";

    let mut created =
        NewJoinToken { token_id: reply.token_id, token: Some(reply.token), expires: format_time(reply.expires_ms) };
    let mut fields = vec![("token id", created.token_id.clone()), ("expires", created.expires.clone())];
    if let Some((destination, mut file)) = destination.as_ref().zip(file) {
        let token = zeroize::Zeroizing::new(format!("{}\n", created.token.take().unwrap_or_default()));
        file.write(token.as_bytes())?;
        file.finish()?;
        destination.choose_output(session.out).record(&created, &fields)?;
        session.out.say(&format!("wrote the token to {destination}: {advice}"));
    } else {
        fields.insert(1, ("token", created.token.clone().unwrap_or_default()));
        session.out.record(&created, &fields)?;
        session
            .out
            .say(&format!("save it now: it is not shown again. Store it in a file with mode 0600, and {advice}"));
    }
    Ok(())
}

async fn list_tokens(session: &Session, client: &client::Client) -> Result<(), Failure> {
    let tokens = fetch_all_pages(|page| async {
        let reply = client.list_join_tokens(v1::ListJoinTokensRequest { page: Some(page) }).await?;
        Ok((reply.tokens, reply.next_page))
    });
    let rows: Vec<TokenRow> = tokens.await?.into_iter().map(TokenRow::from).collect();

    let headers = ["token id", "role", "name", "state", "uses left", "nodes", "created by", "expires", "last used"];
    let column = BoundaryColumns::<TokenRow> {
        headers: ["environments", "domains"],
        read: |row| Boundaries { environments: &row.environments, domains: &row.domains },
    };
    domains::print_rows(session, column, &headers, &rows, |row| {
        vec![
            row.token_id.clone(),
            row.role.to_owned(),
            or_dash(&row.name),
            row.state.to_owned(),
            row.uses_left.to_string(),
            format_recent_nodes(&row.node_ids),
            row.created_by.clone(),
            row.expires.clone(),
            row.last_used.as_deref().unwrap_or(if row.node_ids.is_empty() { "never" } else { "unknown" }).to_owned(),
        ]
    })
}

fn format_recent_nodes(node_ids: &[u64]) -> String {
    let omitted = node_ids.len().saturating_sub(NODES_SHOWN_MAX);
    let mut nodes: Vec<String> = node_ids.iter().skip(omitted).map(u64::to_string).collect();
    if omitted > 0 {
        nodes.insert(0, "...".to_owned());
    }
    or_dash(&nodes.join(","))
}

impl From<v1::JoinToken> for TokenRow {
    fn from(token: v1::JoinToken) -> Self {
        let state = match token.state() {
            v1::JoinTokenState::Usable => "usable",
            v1::JoinTokenState::UsedUp => "used up",
            v1::JoinTokenState::Expired => "expired",
            v1::JoinTokenState::Revoked => "revoked",
            v1::JoinTokenState::Unspecified => "unknown",
        };

        Self {
            role: role_or_none(token.role()),
            state,
            token_id: token.token_id,
            name: token.name,
            labels: format_labels(token.labels),
            uses_left: token.uses_left,
            remove_after: (token.remove_after_ms != 0).then(|| format_duration(token.remove_after_ms)),
            node_ids: token.node_ids,
            created_by: token.created_by,
            last_used: display::access::day_or_none(token.last_used_ms),
            expires: format_time(token.expires_ms),
            environments: token.environments,
            domains: token.domains,
        }
    }
}

async fn remove(session: &Session, node: String, yes: bool) -> Result<(), Failure> {
    session.confirm(&format!("removing {node}"), yes)?;

    let client = session.control()?;
    let reply = client.remove_node(v1::RemoveNodeRequest { node, ..Default::default() }).await?;
    let node = reply.node.unwrap_or_default();
    let is_relay = node.role() == v1::NodeRole::Relay;
    let row = NodeRow::from(node);

    if !row.left {
        session.out.say(&format!("{} (id {}) is already revoked", row.node, row.node_id));
        return Ok(());
    }
    session.out.say(&format!(
        "removed {} (id {}): it can no longer connect, and its name can be reused",
        row.node, row.node_id
    ));

    // This warning needs a listing of the whole fleet, which is expensive. Skip it for ordinary edges, which
    // autoscalers remove constantly.
    if is_relay {
        warn_of_followers(session, &client, &row).await;
    }

    if reply.new_keys_ms != 0 {
        let at = format_time(reply.new_keys_ms);
        let node = row.node_id;
        session.out.say(&format!(
            "key rotation starts at {at}. If the node may be compromised, run `cinnabar node revoke {node}`"
        ));
    }
    Ok(())
}

async fn remove_unseen(session: &Session, unseen_for: Duration, dry_run: bool, yes: bool) -> Result<(), Failure> {
    let client = session.control()?;
    let unseen_for_ms = to_millis(unseen_for);
    let send_request = |dry_run| client.remove_unseen_nodes(v1::RemoveUnseenNodesRequest { unseen_for_ms, dry_run });

    let preview = send_request(true).await?;
    let count = preview.nodes.len() as u64 + preview.remaining;
    let time = format_duration(unseen_for_ms);
    if dry_run || count == 0 {
        session.out.say(&format!("edges not seen for {time}: {count}"));
        return print_nodes(session, preview.nodes);
    }

    session.confirm(&format!("removing the edges not seen for {time} ({count} in total)"), yes)?;
    let mut removed = Vec::new();
    loop {
        let reply = send_request(false).await?;
        removed.extend(reply.nodes);
        if reply.remaining == 0 {
            break;
        }
    }

    session.out.say(&format!("edges removed: {}. Their keys will be rotated within an hour", removed.len()));
    print_nodes(session, removed)
}

async fn revoke(session: &Session, node: String, keep_authority: bool, yes: bool) -> Result<(), Failure> {
    if keep_authority {
        session.out.say(&format!(
            "{node} had access to the CA's key. With --keep-authority, anyone with its disk can impersonate any \
             node or consumer indefinitely. Continue only if the disk is destroyed, wiped or under your control"
        ));
    }
    session.confirm(
        &if keep_authority { format!("revoking {node} without rotating the CA") } else { format!("revoking {node}") },
        yes,
    )?;

    let client = session.control()?;
    let request = v1::RevokeNodeRequest { node: node.clone(), keep_authority, ..Default::default() };
    let reply = client.revoke_node(request).await?;

    let node = reply.node.unwrap_or_default();
    let role = node.role();
    let rotates_ca = role == v1::NodeRole::Control && !keep_authority;
    let had_keys = role != v1::NodeRole::Relay;
    let row = NodeRow::from(node);

    // Report the revocation and its side effects.
    let keys = if had_keys { "its keys cannot decrypt new values" } else { "it held no decryption keys" };
    session.out.say(&format!("revoked {} (id {}): it can no longer connect, and {keys}", row.node, row.node_id));
    if role != v1::NodeRole::Control {
        warn_of_followers(session, &client, &row).await;
    }
    if !reply.join_tokens.is_empty() {
        let tokens = reply.join_tokens.join(", ");
        session.out.say(&format!(
            "this node's join token no longer works: {tokens}. If other nodes need it, create a new one with \
             `cinnabar node token create`"
        ));
    }
    if let successor @ 1.. = reply.successor_id {
        session.out.warn(&format!(
            "its machine had rejoined as node {successor}, which is also revoked: see `cinnabar node exposure \
             {successor}`"
        ));
    }
    if !reply.open_rules.is_empty() {
        let rules = reply.open_rules.join(", ");
        session.out.warn(&format!(
            "this edge did not join with a pod's token, so its machine is not blocked. If the machine is in a \
             Kubernetes cluster, revoke its access there, or it can rejoin through {rules}"
        ));
    }

    // List what the operator still has to do.
    warn_of_neighbours(session, &client, &row).await;
    if had_keys {
        let node = row.node_id;
        session.out.say(&format!(
            "rotate the secrets that this node could decrypt: `cinnabar node exposure {node}` lists them"
        ));
    }
    if keep_authority {
        session.out.say(
            "the CA was not rotated, and the audit log records this decision. To rotate it later, run \
                 `cinnabar cluster ca rotate`",
        );
    }
    if rotates_ca {
        session.out.say(
            "the CA is being rotated because the node had access to its key. The old CA stays trusted until all \
             nodes have new certificates, for at most 10 minutes (`cinnabar cluster ca show`). Create new join \
             tokens and consumer certificates. Contexts on other machines may need `cinnabar context ca`",
        );
    }

    if row.node_id == BOOTSTRAP_NODE_ID {
        warn_of_first_token(session, &client).await;
    }
    backups::advise_backup(session, &client, "restoring an older one would undo the revocation").await;
    Ok(())
}

/// Warns about nodes that have lost their upstream. An error is only a warning, because the removal has succeeded.
async fn warn_of_followers(session: &Session, client: &client::Client, removed: &NodeRow) {
    let nodes = fetch_all_pages(|page| async {
        let reply = client.list_fleet(v1::ListFleetRequest { page: Some(page) }).await?;
        Ok((reply.nodes, reply.next_page))
    });
    let Ok(nodes) = nodes.await else {
        return session.out.warn("cannot tell whether other nodes replicated from it: see `cinnabar status --tree`");
    };

    let count = nodes.iter().filter(|node| node.upstream_id == removed.node_id).count();
    if count > 0 {
        session.out.warn(&format!(
            "nodes that replicated from {}: {count}. They are disconnected unless they have another upstream: see \
             `cinnabar status --tree`",
            removed.node
        ));
    }
}

/// Warns about active nodes that `init` or `join` would have given their names on the same machine.
async fn warn_of_neighbours(session: &Session, client: &client::Client, revoked: &NodeRow) {
    let nodes = fetch_all_pages(|page| async {
        let reply = client.list_nodes(v1::ListNodesRequest { page: Some(page), former: false }).await?;
        Ok((reply.nodes, reply.next_page))
    });
    let Ok(nodes) = nodes.await else {
        return session.out.warn(
            "cannot list the other nodes. If the machine is lost or compromised, find its nodes with `cinnabar node \
             list`, and revoke them too",
        );
    };

    for node in nodes {
        if node.revoked_ms == 0
            && node.name != revoked.node
            && types::host_of_node(&node.name) == types::host_of_node(&revoked.node)
        {
            session.out.warn(&format!(
                "{} seems to run on the same machine, and is still trusted. If the machine is lost or compromised, \
                 revoke that node too",
                node.name
            ));
        }
    }
}

/// The id of the node that ran `cluster init`.
const BOOTSTRAP_NODE_ID: u64 = 1;

/// Warns about the first operator token. `cluster init` leaves that token on the bootstrap node's machine, so anyone
/// with the machine may have it.
async fn warn_of_first_token(session: &Session, client: &client::Client) {
    let tokens = fetch_all_pages(|page| async {
        let reply = client.list_tokens(v1::ListTokensRequest { page: Some(page) }).await?;
        Ok((reply.tokens, reply.next_page))
    });
    let Ok(tokens) = tokens.await else {
        return session.out.warn(
            "the token first-operator was created on this node's machine. If `cinnabar token list` still \
                 shows it, replace it",
        );
    };

    let is_valid = |expires_ms: u64| expires_ms == 0 || expires_ms > runtime::RealClock::wall_millis();
    for token in tokens.iter().filter(|token| token.name == "first-operator" && is_valid(token.expires_ms)) {
        session.out.warn(&format!(
            "the token first-operator was created on this node's machine and still has full access. Replace it: \
             `cinnabar token create ops --grant super-administrator`, `cinnabar login`, `cinnabar token revoke {}`",
            token.token_id
        ));
    }
}

async fn print_exposure(session: &Session, node: String) -> Result<(), Failure> {
    let client = session.control()?;
    let secrets = fetch_all_pages(|page| async {
        let reply = client.node_exposure(v1::ExposureRequest { node: node.clone(), page: Some(page) }).await?;
        if reply.next_page.is_empty() {
            let node_id = reply.node_id;
            if reply.new_keys_ms != 0 {
                let at = format_time(reply.new_keys_ms);
                session.out.warn(&format!(
                    "this node has left, but its keys can decrypt new values until {at}. To rotate them now, run \
                     `cinnabar node revoke {node_id}`"
                ));
            }
            for other in &reply.revoked_namesakes {
                session.out.warn(&format!(
                    "this is node {node_id}. The former node {other} had the same name: `cinnabar node exposure \
                     {other}`"
                ));
            }
        }
        Ok((reply.secrets, reply.next_page))
    });
    let secrets = secrets.await?;

    let row = |secret: v1::ExposedSecret| ExposedRow {
        account: session.out.name_or_id(&secret.account_name, &secret.account_id).to_owned(),
        store: secret.store_name,
        secret: secret.secret_name,
        secret_id: secret.secret_id,
        versions: secret.versions,
        current: secret.current,
        deleted: time_or_none(secret.deleted_ms),
    };
    let rows: Vec<ExposedRow> = secrets.into_iter().map(row).collect();

    session.out.rows(&["account", "secret", "versions", "current", "deleted"], &rows, |row| {
        let versions: Vec<String> = row.versions.iter().map(u64::to_string).collect();
        let current = yes_or_no(row.current);
        let deleted = some_or_dash(row.deleted.as_ref());
        vec![row.account.clone(), format!("{}/{}", row.store, row.secret), versions.join(","), current, deleted]
    })
}
