//! CA rotation. A new CA issues certificates, while the former ones stay trusted for a while and are then dropped.

use std::time::Duration;

use types::NodeId;

use super::enrolment;
use crate::{
    EnvelopeHolder, Keyspace, List, Prefix, Reason, ReplyBody, RotateAuthority,
    apply::{Identity, Verdict, View, reject},
    key,
    limits::{FORMER_AUTHORITIES_MAX, WRAP_BYTES_MAX},
    record::{AuthorityRecord, CertifiedRecord, FormerAuthority, JoinTokenRecord, TrustRecord},
};

/// Maximum number of node names listed in a rejection.
const NAMED_MAX: usize = 8;

/// Reads the list of trusted CAs, and the CA that issues certificates. If no list is stored yet, only the cluster's
/// first CA is trusted.
fn read_authorities(view: &View<'_>) -> Verdict<(TrustRecord, AuthorityRecord)> {
    let authority = view.authority()?;
    let trust = view.read(key::Trust)?.unwrap_or_else(|| TrustRecord::first(authority.certificate.clone()));
    Ok((trust, authority))
}

/// Switches to a new CA. The proposer has already verified the certificates. This function checks who receives an
/// encrypted copy of the CA's private key.
pub(crate) fn rotate(view: &mut View<'_>, identity: &Identity, new: &RotateAuthority) -> Verdict<ReplyBody> {
    view.settings()?;
    let (mut trust, before) = read_authorities(view)?;
    if matches!(identity, Identity::Node(_)) && trust.exposed.is_none() {
        return reject(Reason::AuthorityNotExposed);
    }
    if trust.issuing.checked_add(1) != Some(new.number) {
        return reject(Reason::AuthorityNotNext { authority: new.number, current: trust.issuing });
    }
    if new.crossed.is_empty() || new.crossed.len() > WRAP_BYTES_MAX {
        return reject(Reason::AuthorityNotCrossSigned);
    }
    check_recipients(view, &before, &new.authority)?;

    // Keep trusting the outgoing CA for a while.
    let keep_until = view.time.plus(Duration::from_millis(new.keep_ms));
    let drop_by = new.drop_after_ms.map(|after| view.time.plus(Duration::from_millis(after)));
    trust.former.push(FormerAuthority {
        number: trust.issuing,
        certificate: std::mem::take(&mut trust.certificate),
        crossed: new.crossed.clone(),
        keep_until,
        drop_by,
    });
    if trust.exposed.take().is_some() {
        // An attacker with the outgoing CA's key may also have the older CAs' keys, so trust none of them for longer
        // than the outgoing CA.
        for former in &mut trust.former {
            former.keep_until = former.keep_until.min(keep_until);
            former.drop_by = former.drop_by.into_iter().chain(drop_by).min();
        }
    }

    let surplus = trust.former.len().saturating_sub(FORMER_AUTHORITIES_MAX);
    trust.former.drain(..surplus);

    trust.issuing = new.number;
    trust.certificate = new.authority.certificate.clone();
    trust.since = view.time;
    trust.version = trust.version.saturating_add(1);

    enrolment::put_authority(view, new.authority.clone())?;
    view.put(key::Trust, &trust);
    revoke_join_tokens(view)?;
    Ok(ReplyBody::AuthorityRotated { authority: new.number })
}

/// Checks that the new CA key is encrypted for everyone who had the old one. Only the recovery key and active control
/// nodes may be recipients.
fn check_recipients(view: &View<'_>, before: &AuthorityRecord, new: &AuthorityRecord) -> Verdict<()> {
    for (recipient, _) in &new.envelopes {
        match recipient {
            EnvelopeHolder::Recovery => {}
            EnvelopeHolder::Node(node) if view.is_active_control_node(*node)? => {}
            EnvelopeHolder::Node(_) | EnvelopeHolder::Root(_) => {
                return reject(Reason::AuthorityForStranger { recipient: format!("{recipient:?}") });
            }
        }
    }

    for (recipient, _) in &before.envelopes {
        if new.envelope(*recipient).is_none() {
            return reject(Reason::AuthorityLacksRecipient { recipient: format!("{recipient:?}") });
        }
    }
    Ok(())
}

/// Revokes all join tokens, because they tell a joining node to trust the old CA. An attacker with the old CA's key
/// could impersonate the cluster and steal the node's token.
fn revoke_join_tokens(view: &mut View<'_>) -> Verdict<()> {
    for key in view.state.keys_of::<key::JoinToken>(&Prefix::keyspace(Keyspace::JoinToken)) {
        if let Some(token) = view.read(key.clone())?
            && token.is_usable(view.time)
        {
            view.put(key, &JoinTokenRecord { revoked: Some(view.time), ..token });
        }
    }
    Ok(())
}

/// Stops trusting former CAs. An operator's command drops all of them. A control node's command drops only those that
/// are due for removal.
pub(crate) fn finish(view: &mut View<'_>, identity: &Identity, number: u32, force: bool) -> Verdict<ReplyBody> {
    let (mut trust, _) = read_authorities(view)?;
    if trust.issuing != number {
        return reject(Reason::AuthorityChanged { current: trust.issuing, authority: number });
    }
    if trust.former.is_empty() {
        return reject(Reason::NoFormerAuthority);
    }

    let behind = list_nodes_behind(view, trust.issuing)?;
    match identity {
        Identity::Operator(_) if !behind.is_empty() && !force => {
            let (nodes, more) = List::first(&behind, NAMED_MAX);
            return reject(Reason::NodesLackCertificate { count: behind.len(), nodes, more });
        }
        Identity::Operator(_) | Identity::System => trust.former.clear(),
        Identity::Node(_) => {
            let time = view.time;
            let before = trust.former.len();
            trust.former.retain(|former| !former.is_over(time, behind.is_empty()));
            if trust.former.len() == before {
                return reject(Reason::FormerAuthorityNotDue);
            }
        }
    }

    trust.version = trust.version.saturating_add(1);
    view.put(key::Trust, &trust);
    Ok(ReplyBody::AuthoritiesDropped)
}

/// Lists the active nodes that have no certificate from the CA `issuing`.
fn list_nodes_behind(view: &View<'_>, issuing: u32) -> Verdict<Vec<types::NodeName>> {
    let mut found = Vec::new();
    for node in view.state.each_node() {
        let (node, record) = node?;
        if record.revoked.is_none() && view.state.certified_by(node)? < issuing {
            found.push(record.name);
        }
    }
    Ok(found)
}

/// Records which CA issued a node's certificate.
pub(crate) fn note_certificate(view: &mut View<'_>, node: NodeId, authority: u32) -> Verdict<ReplyBody> {
    let (trust, _) = read_authorities(view)?;
    if view.node(node)?.revoked.is_some() {
        return reject(Reason::NodeRevoked { node });
    }
    if authority == 0 || authority > trust.issuing {
        return reject(Reason::NoAuthority { authority });
    }

    view.put(key::Certified { node }, &CertifiedRecord { authority });
    Ok(ReplyBody::CertificateNoted)
}

/// Records that the current CA issued a joining node's certificate. Without such a record, a certificate is assumed to
/// come from the cluster's first CA.
pub(crate) fn note_joined_node(view: &mut View<'_>, node: NodeId) -> Verdict<()> {
    if let Some(trust) = view.read(key::Trust)? {
        view.put(key::Certified { node }, &CertifiedRecord { authority: trust.issuing });
    }
    Ok(())
}

/// Marks the CA as exposed, because a revoked node could decrypt the CA's private key. The CA must then be replaced.
pub(crate) fn mark_exposed(view: &mut View<'_>) -> Verdict<()> {
    let (mut trust, _) = read_authorities(view)?;
    trust.exposed = Some(view.time);
    trust.version = trust.version.saturating_add(1);
    view.put(key::Trust, &trust);
    Ok(())
}

/// Checks that `number` identifies the issuing CA, so that a joining node is not given the key of a replaced CA.
pub(crate) fn check_number(view: &View<'_>, number: u32) -> Verdict<()> {
    let (trust, _) = read_authorities(view)?;
    if trust.issuing == number {
        return Ok(());
    }
    reject(Reason::KeyOfOtherAuthority { authority: number, current: trust.issuing })
}
