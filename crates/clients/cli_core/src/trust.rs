//! Keeps the context's list of trusted certificate authorities up to date.

use std::sync::atomic::Ordering;

use client::{trust_pem, trust_version};
use wire::v1;

use crate::{Failure, session::Session};

/// Replaces the context's list of trusted CAs with the list in `reply`. The reply is trustworthy, because it reflects
/// the cluster's latest state and arrived over a verified connection.
///
/// The context's list is replaced even if its version is higher. Such a list either predates a restore or was forged
/// with a stolen CA key. Keeping it would make the context trust the wrong CA forever.
pub fn store_authorities(session: &Session, reply: &v1::ShowAuthorityReply) -> Result<(), Failure> {
    let context = session.context()?;
    let held = trust_version(&context.ca);
    // Version 0 means that the CA was never rotated, so the context is already up to date.
    if reply.authorities.is_empty() || (reply.version == 0 && held == 0) {
        return Ok(());
    }

    let pem = merge_authorities(&context.ca, reply);
    if pem == context.ca {
        return Ok(());
    }

    if reply.version < held {
        session.out.say(&format!(
            "the context had version {held} of the trusted CA list, but the cluster has only version {}. The \
             context now uses the cluster's list. Unless you restored a backup, a CA may be compromised: rotate \
             the context's token and check `cinnabar cluster ca show`",
            reply.version
        ));
    }
    session.change_context(|context| context.ca = pem)
}

/// Returns the cluster's CAs from `reply`, followed by the user's own from `held`. A reply cannot add to the latter,
/// because they are never replaced, and the reply may be forged with a stolen CA key.
pub fn merge_authorities(held: &str, reply: &v1::ShowAuthorityReply) -> String {
    let encode =
        |authorities| trust_pem(&v1::ShowAuthorityReply { version: reply.version, authorities, ..Default::default() });

    let mut authorities = reply.authorities.clone();
    authorities.retain(|authority| client::find_cluster(&encode(vec![authority.clone()])).is_some());
    encode(authorities) + &select_foreign_authorities(held)
}

/// Returns the certificates that no Cinnabar cluster created, such as the CA of a proxy that terminates TLS.
fn select_foreign_authorities(pem: &str) -> String {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    const END: &str = "-----END CERTIFICATE-----";

    let blocks = pem.split(BEGIN).skip(1).filter_map(|rest| Some(format!("{BEGIN}{}{END}\n", rest.split_once(END)?.0)));
    blocks.filter(|block| client::find_cluster(block).is_none()).collect()
}

/// Updates the context's list of trusted CAs if a server reported a different version of the list during the command. A
/// failure is only printed, because the command itself has succeeded.
pub async fn refresh(session: &Session) {
    let seen = session.trust.load(Ordering::Relaxed);
    let held = session.context().map_or(seen, |context| trust_version(&context.ca));
    // `seen` is zero if the command made no call, or if the cluster has never rotated its CA.
    if seen == 0 || seen == held {
        return;
    }

    let refreshed = async {
        let reply = session.fetch_authorities().await?;
        store_authorities(session, &reply)
    };
    if let Err(error) = refreshed.await {
        session.out.say(&format!("cannot update the context with the cluster's new CA: {error}"));
    }
}

#[cfg(test)]
mod tests {
    use runtime::tls::trust_pem;

    use super::*;

    #[test]
    fn foreign_ca_is_kept_from_the_context_but_not_taken_from_a_reply() {
        let held = trust_pem(1, [&b"the proxy's"[..]]);
        let planted = v1::Authority { certificate: b"planted".to_vec().into(), ..Default::default() };
        let reply = v1::ShowAuthorityReply { version: 2, authorities: vec![planted], ..Default::default() };

        assert_eq!(merge_authorities(&held, &reply), trust_pem(2, [&b"the proxy's"[..]]));
    }
}
