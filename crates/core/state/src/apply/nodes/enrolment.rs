//! Join tokens, and node enrolment with them.

use types::{NodeId, TokenId};

use super::{authorities, registry};
use crate::{
    EnrolNode, EnvelopeHolder, Feature, Keyspace, Modifier, NewJoinToken, NewNode, Prefix, Reason, ReplyBody,
    apply::{Halt, Identity, Verdict, View, keys::keks, nodes, reject},
    key,
    limits::{
        JOIN_TOKEN_AGE_MAX, JOIN_TOKEN_KEPT, JOIN_TOKEN_NODES_LISTED, JOIN_TOKEN_USES_MAX, JOIN_TOKENS_MAX,
        WRAP_BYTES_MAX,
    },
    record::{AuthorityRecord, AutoRemoval, EnvelopeRecord, JoinTokenRecord, KekState, NodeKeyRecord, NodeRole},
};

pub(crate) fn create_token(
    view: &mut View<'_>,
    identity: &Identity,
    new: &NewJoinToken,
    hash: [u8; 32],
) -> Verdict<ReplyBody> {
    view.settings()?;
    let Identity::Operator(creator) = identity else {
        return reject(Reason::JoinTokenNeedsOperator);
    };
    check_token(view, new)?;

    let kept = sweep_tokens(view)?;
    if kept >= JOIN_TOKENS_MAX {
        return reject(Reason::TooManyJoinTokens { max: JOIN_TOKENS_MAX });
    }
    let key = key::JoinToken { hash };
    let by_id = key::JoinTokenId { token: new.id };
    if view.has(key.clone()) || view.has(by_id.clone()) {
        return reject(Reason::JoinTokenExists { token: new.id });
    }

    let record = JoinTokenRecord {
        token_id: new.id,
        role: new.role,
        name: new.name.clone(),
        labels: new.labels.clone(),
        created_by: creator.token.name.clone(),
        created: view.time,
        expires: new.expires,
        uses_left: new.uses,
        revoked: None,
        enrolled: Vec::new(),
    };
    view.put(key, &record);
    view.put(by_id, &hash);
    if let [Modifier::RemoveEdgesAfter(after_ms), ..] = view.modifiers {
        view.put(key::JoinTokenRemoval { token: new.id }, after_ms);
    }
    Ok(ReplyBody::JoinTokenCreated { token: new.id })
}

fn check_token(view: &View<'_>, new: &NewJoinToken) -> Verdict<()> {
    if new.expires <= view.time || new.expires > view.time.plus(JOIN_TOKEN_AGE_MAX) {
        return reject(Reason::JoinTokenLifetime { max_hours: JOIN_TOKEN_AGE_MAX.as_secs() / 3600 });
    }

    let max = if view.supports(Feature::LargeFleets)? { JOIN_TOKEN_USES_MAX } else { JOIN_TOKEN_NODES_LISTED };
    if new.uses == 0 || new.uses > max {
        return reject(Reason::JoinTokenUses { max, count: new.uses });
    }
    if new.name.is_some() && new.uses != 1 {
        return reject(Reason::NamedJoinTokenUses);
    }
    nodes::check_labels(&new.labels)
}

/// Removes tokens that expired at least [`JOIN_TOKEN_KEPT`] ago. Returns how many are left.
fn sweep_tokens(view: &mut View<'_>) -> Result<usize, Halt> {
    let mut kept = 0;
    for key in view.state.keys_of::<key::JoinToken>(&Prefix::keyspace(Keyspace::JoinToken)) {
        match view.read(key.clone())? {
            Some(token) if token.expires.plus(JOIN_TOKEN_KEPT) <= view.time => {
                view.delete(key);
                view.delete(key::JoinTokenId { token: token.token_id });
                view.delete(key::JoinTokenDomains { token: token.token_id });
                view.delete(key::JoinTokenRemoval { token: token.token_id });
            }
            _ => kept += 1,
        }
    }
    Ok(kept)
}

pub(crate) fn revoke_token(view: &mut View<'_>, token: TokenId) -> Verdict<ReplyBody> {
    let Some(hash) = view.read(key::JoinTokenId { token })? else {
        return reject(Reason::NoJoinToken { token });
    };
    let Some(record) = view.read(key::JoinToken { hash })? else {
        return Err(Halt::Broken { what: "a join token id refers to a missing token" }.into());
    };

    if record.revoked.is_none() {
        view.put(key::JoinToken { hash }, &JoinTokenRecord { revoked: Some(view.time), ..record });
    }
    Ok(ReplyBody::JoinTokenRevoked)
}

/// Enrols a node in one command: consumes one use of the token, registers the node, stores its envelopes and updates
/// the signer set. A retry gets the same response, and does not use the token again.
pub(crate) fn enrol(view: &mut View<'_>, enrol: &EnrolNode) -> Verdict<ReplyBody> {
    let key = key::JoinToken { hash: enrol.token };
    let Some(mut token) = view.read(key.clone())? else { return reject_token() };
    if let Some(node) = view.state.find_enrolled_node(&token, &enrol.node.public_key)? {
        return Ok(ReplyBody::NodeEnrolled { node });
    }

    if !token.is_usable(view.time) {
        return reject_token();
    }
    check_node_matches_token(&token, &enrol.node)?;
    if registry::is_id_taken(view, enrol.node.id) {
        return reject(Reason::JoiningIdTaken { node: enrol.node.id });
    }

    nodes::register(view, &enrol.node)?;
    if let Some(domains) = view.read(key::JoinTokenDomains { token: token.token_id })? {
        view.put(key::NodeDomains { node: enrol.node.id }, &domains);
    }
    if let Some(after_ms) = view.read(key::JoinTokenRemoval { token: token.token_id })? {
        view.put(key::AutoRemoval { node: enrol.node.id }, &AutoRemoval::Unseen { after_ms });
    }
    if view.supports(Feature::LargeFleets)? {
        let owner = NodeKeyRecord { node: enrol.node.id, token: Some(token.token_id) };
        view.put(key::NodeKey::for_public_key(&enrol.node.public_key), &owner);
    }

    // Consume one use of the token.
    token.uses_left -= 1;
    if token.enrolled.len() >= JOIN_TOKEN_NODES_LISTED as usize {
        token.enrolled.remove(0);
    }
    token.enrolled.push(enrol.node.id);
    view.put(key, &token);

    provision_keys(view, enrol)?;
    authorities::note_joined_node(view, enrol.node.id)?;
    Ok(ReplyBody::NodeEnrolled { node: enrol.node.id })
}

/// Rejects an invalid token, without revealing to an unauthenticated client whether it is unknown, used up, expired or
/// revoked.
fn reject_token<T>() -> Verdict<T> {
    reject(Reason::JoinTokenInvalid)
}

fn check_node_matches_token(token: &JoinTokenRecord, node: &NewNode) -> Verdict<()> {
    if node.role != token.role
        || token.name.as_ref().is_some_and(|name| *name != node.name)
        || node.labels != token.labels
    {
        return reject(Reason::NodeDiffersFromToken);
    }
    Ok(())
}

/// Gives a node the keys that its role needs.
pub(crate) fn provision_keys(view: &mut View<'_>, enrol: &EnrolNode) -> Verdict<()> {
    let node = enrol.node.id;
    let role = enrol.node.role;
    if role == NodeRole::Relay && !enrol.envelopes.is_empty() {
        return reject(Reason::RelayWithEnvelope);
    }

    for item in &enrol.envelopes {
        let epoch = view.read(key::KekEpoch { domain: item.domain.clone(), epoch: item.epoch })?;
        // Skip the envelope of an epoch that was destroyed after the command was built.
        if epoch.is_some_and(|epoch| epoch.state != KekState::Destroyed) {
            keks::put_envelopes(
                view,
                &item.domain,
                item.epoch,
                &[(EnvelopeHolder::Node(node), item.envelope.clone())],
            )?;
        }
    }

    // Only a control node becomes a signer and gets the CA's key.
    match (role, &enrol.authority, &enrol.signer_set) {
        (NodeRole::Control, Some(share), Some(set)) => {
            authorities::check_number(view, share.number)?;
            if set.keys.iter().all(|member| member.node != node) {
                return reject(Reason::ControlNodeNotSigner);
            }
            nodes::set_signers(view, set)?;
            share_authority(view, node, &share.envelope)
        }
        (NodeRole::Edge | NodeRole::Relay, None, None) => Ok(()),
        _ => reject(Reason::KeysDoNotFitRole),
    }
}

fn share_authority(view: &mut View<'_>, node: NodeId, envelope: &EnvelopeRecord) -> Verdict<()> {
    let mut authority = view.authority()?;
    authority.envelopes.push((EnvelopeHolder::Node(node), envelope.clone()));
    put_authority(view, authority)
}

/// Deletes a node's encrypted copy of the CA's private key. Returns whether the node had a copy.
pub(crate) fn unshare_authority(view: &mut View<'_>, node: NodeId) -> Verdict<bool> {
    let Some(mut authority) = view.read(key::Authority)? else { return Ok(false) };
    if authority.envelope(EnvelopeHolder::Node(node)).is_none() {
        return Ok(false);
    }
    authority.envelopes.retain(|(recipient, _)| *recipient != EnvelopeHolder::Node(node));
    put_authority(view, authority)?;
    Ok(true)
}

/// Stores the CA record, with its envelopes sorted by recipient.
pub(crate) fn put_authority(view: &mut View<'_>, mut authority: AuthorityRecord) -> Verdict<()> {
    authority.envelopes.sort_by_key(|(recipient, _)| *recipient);

    let fits = |bytes: &[u8]| !bytes.is_empty() && bytes.len() <= WRAP_BYTES_MAX;
    let distinct = authority.envelopes.is_sorted_by(|(previous, _), (next, _)| previous < next);
    if !fits(&authority.certificate)
        || !authority.envelopes.iter().all(|(_, envelope)| fits(&envelope.bytes))
        || !distinct
    {
        return reject(Reason::AuthorityMalformed { max_bytes: WRAP_BYTES_MAX });
    }

    view.put(key::Authority, &authority);
    Ok(())
}
