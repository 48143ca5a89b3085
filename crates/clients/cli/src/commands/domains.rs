//! Runs `key domain`, and shows key domains in other commands.

use cli_core::{DomainCommand, Failure, Session, fetch_all_pages};
use client::Client;
use display::{format_time, or_dash};
use serde::Serialize;
use wire::v1;

/// The domain that every cluster has.
const GLOBAL: &str = "global";

#[derive(Serialize)]
struct DomainRow {
    name: String,
    stores: u64,
    edges: u64,
    created: String,
}

pub(super) async fn run(session: &Session, command: DomainCommand) -> Result<(), Failure> {
    let client = session.control()?;

    match command {
        DomainCommand::Create { name } => {
            client.create_domain(v1::CreateDomainRequest { name: name.clone(), ..Default::default() }).await?;
            if let Some(row) = fetch_rows(&client).await?.into_iter().find(|row| row.name == name) {
                session.out.record(&row, &[("name", row.name.clone()), ("created", row.created.clone())])?;
            }

            session.out.say(&format!(
                "the domain has no edges yet. Add one with `cinnabar node token create edge --domain {name}`, and \
                 create a store with `cinnabar store create STORE --domain {name}`"
            ));
            Ok(())
        }
        DomainCommand::List => {
            session.out.rows(&["name", "stores", "edges", "created"], &fetch_rows(&client).await?, |row| {
                vec![row.name.clone(), row.stores.to_string(), row.edges.to_string(), row.created.clone()]
            })
        }
    }
}

async fn fetch_rows(client: &Client) -> Result<Vec<DomainRow>, Failure> {
    let to_row = |v1::Domain { name, created_ms, stores, edges }| DomainRow {
        name,
        stores,
        edges,
        created: format_time(created_ms),
    };
    Ok(client.list_domains(v1::ListDomainsRequest {}).await?.domains.into_iter().map(to_row).collect())
}

pub(super) fn are_global(domains: &[String]) -> bool {
    domains.iter().all(|domain| domain == GLOBAL)
}

/// What keeps a row's values from other edges.
pub(super) struct Boundaries<'a> {
    pub(super) environments: &'a [String],
    pub(super) domains: &'a [String],
}

/// Two extra table columns, for each row's environments and key domains.
pub(super) struct BoundaryColumns<T> {
    pub(super) headers: [&'static str; 2],
    pub(super) read: fn(&T) -> Boundaries<'_>,
}

/// Prints rows with the extra columns that say something about at least one of them.
pub(super) fn print_rows<T: Serialize>(
    session: &Session,
    columns: BoundaryColumns<T>,
    headers: &[&str],
    rows: &[T],
    cells: impl Fn(&T) -> Vec<String>,
) -> Result<(), Failure> {
    let read = columns.read;
    let is_shown = [
        rows.iter().any(|row| !read(row).environments.is_empty()),
        rows.iter().any(|row| !are_global(read(row).domains)),
    ];
    let shown = || (0..2).filter(|&column| is_shown[column]);

    let headers = Vec::from_iter(headers.iter().copied().chain(shown().map(|column| columns.headers[column])));
    session.out.rows(&headers, rows, |row| {
        let extra = [read(row).environments, read(row).domains];
        cells(row).into_iter().chain(shown().map(|column| or_dash(&extra[column].join(",")))).collect()
    })
}

/// Names the edges that hold the domain `from`, but not `to`.
pub(super) async fn list_losing_edges(client: &Client, from: &String, to: &String) -> Result<Vec<String>, Failure> {
    let nodes = fetch_all_pages(|page| async {
        let reply = client.list_nodes(v1::ListNodesRequest { page: Some(page), former: false }).await?;
        Ok((reply.nodes, reply.next_page))
    });
    let nodes = nodes.await?;

    // Control nodes hold every domain, so if no node holds `to`, that domain does not exist. List no edges then,
    // because moving the store will fail.
    let exists = nodes.iter().any(|node| node.domains.contains(to));
    let loses =
        |node: &v1::Node| exists && node.revoked_ms == 0 && node.domains.contains(from) && !node.domains.contains(to);
    Ok(nodes.into_iter().filter(loses).map(|node| node.name).collect())
}
