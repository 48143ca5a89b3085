//! systemd loads the credentials of a unit from this socket: `LoadCredential=DB:/run/cinnabar-credentials/socket`.
//!
//! systemd sends no request. It connects from an address that names the unit and the credential, and reads until the
//! connection closes. The protocol has no way to report an error.
//!
//! **Invariants**
//! 1. Only root is served, because any process could imitate systemd's peer address.
//! 2. Every connection gets a value or a rejection before it closes, unless this process dies. After an empty response,
//!    systemd would start the unit with an empty credential. A rejection exceeds the size limit for credentials, so
//!    systemd does not start the unit.
//! 3. Connections never call `keep_slot`, so the listener can always evict one. Otherwise a full listener would close
//!    new connections without a response, and their units would start with empty credentials.

use std::{io, time::Duration};

use futures::{Stream, StreamExt};
use lookup::Origin;
use runtime::{TokioSpawn, config::ConsumerPattern, listen::UnixConnection};
use seams::Spawn;
use tokio::{io::AsyncWriteExt, net::UnixStream};
use types::ConsumerRef;
use wire::{
    ErrorKind,
    parse::{self, LookupTarget, VersionChoice},
};

use crate::{Rules, service::Service};

/// The size of the response that rejects a request. It exceeds systemd's 1 MiB limit for credentials by one byte, so
/// that the unit fails to start.
const REJECTION_BYTES: usize = (1 << 20) + 1;
/// How long a unit waits for an edge that has no replica yet. The unit's own `TimeoutStartSec` normally expires first.
const TIMEOUT: Duration = Duration::from_mins(10);

/// The unit and credential encoded in systemd's peer address.
#[derive(Debug, PartialEq, Eq)]
struct CredentialRequest<'a> {
    unit: &'a str,
    credential: &'a str,
}

/// Serves all connections until `incoming` ends.
pub(crate) fn serve(
    incoming: impl Stream<Item = io::Result<UnixConnection>> + Send + 'static,
    service: Service,
    rules: Rules,
    tasks: &TokioSpawn,
) {
    let spawn = tasks.clone();
    let accepting = async move {
        let mut incoming = std::pin::pin!(incoming);
        while let Some(accepted) = incoming.next().await {
            let Ok(connection) = accepted else { continue };
            let service = service.clone();
            let rules = rules.clone();
            spawn.spawn("credential", Box::pin(async move { serve_connection(connection, &service, &rules).await }));
        }
    };
    tasks.spawn("credentials", Box::pin(accepting));
}

async fn serve_connection(mut connection: UnixConnection, service: &Service, rules: &Rules) {
    let address = connection.abstract_name().unwrap_or_default();
    let is_root = connection.peer().uid() == Some(0);
    let request = if is_root { parse_address(&address) } else { None };
    let origin = Origin {
        instance: request.as_ref().map(|request| request.unit.into()),
        ..crate::grpc::convert_peer(connection.peer()).origin()
    };

    let sent = match fetch_credential(request.as_ref(), origin, service, rules).await {
        Ok(found) => connection.write_all(found.value.expose()).await,
        Err(reason) => {
            let (unit, credential) = request.map_or(("", ""), |request| (request.unit, request.credential));
            tracing::warn!(
                peer = %connection.peer(),
                unit,
                credential,
                reason,
                "denied a credential request; systemd will not start the unit"
            );
            connection.write_all(&vec![0; REJECTION_BYTES]).await
        }
    };

    if let Err(error) = sent.and(connection.shutdown().await) {
        tracing::debug!(%error, "systemd closed the connection before it had read the whole credential");
    }
}

async fn fetch_credential(
    request: Option<&CredentialRequest<'_>>,
    origin: Origin,
    service: &Service,
    rules: &Rules,
) -> Result<lookup::OpenedValue, String> {
    let deny = |reason: &str| {
        service.lookup.deny_unidentified(origin.clone(), ErrorKind::Denied);
        reason.to_owned()
    };

    let request = request.ok_or_else(|| deny("only systemd may use this socket"))?;
    let rule = rules
        .find_unit(request.unit)
        .ok_or_else(|| deny("this unit has no [[unit]] rule: add one with `cinnabar app allow APP --unit UNIT`"))?;
    let ConsumerPattern::One(kind, name) = &rule.consumer else {
        return Err("the [[unit]] rule must specify a single consumer, such as worker/shop".to_owned());
    };
    let consumer = ConsumerRef { account: rule.account, kind: *kind, name: name.clone() };

    let wanted = parse_credential(request.credential).map_err(|error| deny(&error.to_string()))?;
    let found = service
        .fetch_when_ready(consumer, rule.created.map(types::UnixMillis::new), request.unit, &wanted, TIMEOUT)
        .await
        .map_err(|error| error.to_string())?;

    if rules.find_unit(request.unit).as_ref() != Some(&rule) {
        return Err("the [[unit]] rule changed while the unit waited".to_owned());
    }
    Ok(found)
}

/// Closes a connection. If the peer is systemd, first sends an oversized credential, so that the unit fails to start.
pub(crate) async fn reject_systemd(stream: std::os::unix::net::UnixStream) -> io::Result<()> {
    stream.set_nonblocking(true)?;
    let mut stream = UnixStream::from_std(stream)?;
    if stream.peer_cred()?.uid() == 0 && stream.peer_addr()?.as_abstract_name().and_then(parse_address).is_some() {
        stream.write_all(&vec![0; REJECTION_BYTES]).await?;
    }
    Ok(())
}

/// Parses an address such as `9f86d081884c7d65/unit/shop.service/DB`.
fn parse_address(address: &[u8]) -> Option<CredentialRequest<'_>> {
    let (_, rest) = std::str::from_utf8(address).ok()?.split_once("/unit/")?;
    let (unit, credential) = rest.split_once('/')?;
    Some(CredentialRequest { unit, credential })
}

/// Parses the name of a credential. `DB` is a binding, and `STORE.NAME` is a secret of a bound store. Names of
/// credentials cannot have a `/`.
fn parse_credential(credential: &str) -> Result<LookupTarget, parse::FieldError> {
    let (binding, secret) = match credential.split_once('.') {
        Some((store, secret)) => (types::name_store_binding(store), Some(parse::name("secret", secret.to_owned())?)),
        None => (credential.to_owned(), None),
    };
    Ok(LookupTarget { binding: parse::name("binding", binding)?, secret, which: VersionChoice::Current })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_address_parses_to_unit_and_credential() {
        let expected = CredentialRequest { unit: "shop@1.service", credential: "DB" };
        assert_eq!(parse_address(b"9f86d081884c7d65/unit/shop@1.service/DB"), Some(expected));
        for other in [&b""[..], b"9f86/shop.service/DB", b"9f86/unit/shop.service", b"\xff/unit/shop.service/DB"] {
            assert_eq!(parse_address(other), None, "{other:?}");
        }
    }

    #[test]
    fn credential_name_parses_to_binding_or_store_secret() {
        assert_eq!(parse_credential("DB").unwrap().secret, None);
        assert_eq!(parse_credential("shared.api-key").unwrap().secret.unwrap().to_string(), "api-key");
        assert!(parse_credential("api-key").is_err() && parse_credential("shared.").is_err());
    }
}
