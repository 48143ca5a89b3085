//! Identifies who made a lookup, and from where.

use std::{net::IpAddr, sync::Arc};

use serde::{Deserialize, Serialize};
use types::{ConsumerRef, UnixMillis, prefixes};
use wire::{ReaderKind, v1};

const INSTANCE_BYTES_MAX: usize = 200;

/// Where a lookup comes from. `kind` and `instance` are self-reported by the client, and the other fields come from the
/// transport.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Origin {
    pub uid: Option<u32>,
    /// The client's pid. `None` for a process in another PID namespace.
    pub pid: Option<i32>,
    pub address: Option<IpAddr>,
    pub kind: ReaderKind,
    /// The name of a systemd unit, pod or set of rendered files. Unlike a pid, it outlives a restart.
    pub instance: Option<Arc<str>>,
}

impl Origin {
    /// Parses a client's instance name. Returns `None` if it is too long, is not printable, or may contain a token.
    pub fn parse_instance(name: &[u8]) -> Option<Arc<str>> {
        let is_plain =
            (1..=INSTANCE_BYTES_MAX).contains(&name.len()) && name.iter().all(|byte| (b' '..=b'~').contains(byte));
        let tokens = [prefixes::CONSUMER_TOKEN, prefixes::OPERATOR_TOKEN, prefixes::JOIN_TOKEN, prefixes::SIGNED_TOKEN];

        str::from_utf8(name)
            .ok()
            .filter(|name| is_plain && !tokens.iter().any(|prefix| name.contains(prefix)))
            .map(Into::into)
    }

    /// Whether this origin identifies a single instance. A uid or an address does not, because several instances of a
    /// service may share one.
    pub(crate) fn is_identified(&self) -> bool {
        self.pid.is_some() || self.instance.is_some()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Reader {
    /// `None` for an unauthenticated client.
    pub consumer: Option<ConsumerRef>,
    /// A token's public id, or a JWT's issuer and subject.
    pub token: Option<Arc<str>>,
    pub origin: Origin,
}

impl Reader {
    pub(super) fn describe(&self, seen: UnixMillis) -> v1::SecretHolder {
        let Origin { uid, pid, address, kind, instance } = &self.origin;
        let parts = [
            (*kind != ReaderKind::Unmarked).then(|| kind.name().to_owned()),
            instance.as_deref().map(str::to_owned),
            address.map(|address| address.to_string()),
            uid.map(|uid| format!("uid={uid}")),
            pid.map(|pid| format!("pid={pid}")),
            self.token.as_ref().map(|token| format!("token={token}")),
        ];

        let consumer = self.consumer.as_ref().map(ToString::to_string).unwrap_or_default();
        let instance = parts.into_iter().flatten().collect::<Vec<_>>().join(" ");
        v1::SecretHolder { consumer, instance, last_seen_ms: seen.get(), ..Default::default() }
    }
}
