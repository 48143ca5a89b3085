//! Describes a secret's recent readers, as reported by the edges.

use client::Client;
use display::{format_consumer, format_time};
use types::EDGES_IN_STATUS_MAX;
use wire::v1;

/// Fetches a secret's readers for use in a warning. The reply is empty if the caller lacks permission to list them.
pub(super) async fn fetch_reads(client: &Client, secret: &v1::SecretRef) -> v1::ListReadersReply {
    client.list_readers(v1::ListReadersRequest { secret: Some(secret.clone()) }).await.unwrap_or_default()
}

/// Names the edges that are not connected, whose latest reads are unknown. Returns `None` if all are connected.
pub(super) async fn describe_disconnected_edges(client: &Client) -> Option<String> {
    let status = client.status(v1::ShowStatusRequest {}).await.ok()?;
    let disconnected: Vec<&str> =
        status.edges.iter().filter(|edge| !edge.connected).map(|edge| edge.node_name.as_str()).collect();
    if disconnected.is_empty() && status.edges.len() >= EDGES_IN_STATUS_MAX {
        return Some("Disconnected edges, if any, may have unreported reads: see `cinnabar node list`".to_owned());
    }
    if disconnected.is_empty() {
        return None;
    }

    Some(format!("Disconnected edges may have unreported reads: {}", disconnected.join(", ")))
}

/// Describes the secret's most recent reader, for the deletion prompt. Returns `None` if the cluster does not record
/// reads.
pub(super) fn describe_last_read(reply: &v1::ListReadersReply) -> Option<String> {
    match &reply.readers[..] {
        _ if reply.since_ms == 0 => None,
        [] => Some(format!("No reads reported since {}. The latest reads may be missing", format_day(reply.since_ms))),
        [last, others @ ..] => {
            let others = match others.len() {
                0 => String::new(),
                1 => ", and 1 other consumer read it recently".to_owned(),
                more if reply.incomplete => format!(", and at least {more} other consumers read it recently"),
                more => format!(", and {more} other consumers read it recently"),
            };
            Some(format!(
                "{} last read it on {}{others}",
                format_consumer(last.consumer_kind, &last.consumer_name),
                format_day(last.last_read_ms)
            ))
        }
    }
}

/// Formats a timestamp as a UTC date.
pub(super) fn format_day(ms: u64) -> String {
    format_time(ms).chars().take("2026-12-31".len()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_read_names_most_recent_reader() {
        const DAY_MS: u64 = 86_400_000;
        let reader = |name: &str, day: u64| v1::SecretReader {
            consumer_kind: v1::ConsumerKind::Worker.into(),
            consumer_name: name.into(),
            last_read_ms: day * DAY_MS,
            ..Default::default()
        };
        let reply = |readers: Vec<v1::SecretReader>, since_ms| {
            describe_last_read(&v1::ListReadersReply { readers, since_ms, incomplete: false })
        };

        assert_eq!(reply(Vec::new(), 0), None);
        assert_eq!(
            reply(Vec::new(), DAY_MS).unwrap(),
            "No reads reported since 1970-01-02. The latest reads may be missing"
        );
        assert_eq!(reply(vec![reader("web", 3)], DAY_MS).unwrap(), "worker/web last read it on 1970-01-04");

        let many = vec![reader("web", 3), reader("jobs", 2), reader("old", 1)];
        assert_eq!(
            reply(many, DAY_MS).unwrap(),
            "worker/web last read it on 1970-01-04, and 2 other consumers read it recently"
        );
    }
}
