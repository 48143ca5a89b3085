//! Replaces the registered keys of a node that stays in the cluster, since feature level 9.
//!
//! Existing envelopes do not change, because the node keeps its previous keys to open them. Anyone who stole those keys
//! could read the KEKs too, so the same command starts a KEK rotation. CA rotation is left to an operator, because
//! external clients must be given the new CA.

use types::NodeId;

use super::registry;
use crate::{
    NewSignerSet, Reason, RecordError, ReplyBody, State,
    apply::{Verdict, View, keys::kek_rotation, nodes, reject},
    key,
    limits::WRAP_BYTES_MAX,
    record::{NodeKeyRecord, NodeRecord, NodeRole, ReplacedKeysRecord},
};

pub(crate) fn request(view: &mut View<'_>, node: NodeId) -> Verdict<ReplyBody> {
    require_active_node(view, node)?;
    view.put(key::KeysRequested { node }, &());
    Ok(ReplyBody::NodeKeysRequested { node })
}

pub(crate) fn replace(
    view: &mut View<'_>,
    node: NodeId,
    replaces: &[u8],
    public_key: &[u8],
    envelope_key: &[u8],
    signer_set: Option<&NewSignerSet>,
) -> Verdict<ReplyBody> {
    let record = require_active_node(view, node)?;
    if record.public_key != replaces {
        return reject(Reason::NodeKeysChanged { node });
    }
    if public_key.is_empty() || public_key.len().max(envelope_key.len()) > WRAP_BYTES_MAX {
        return reject(Reason::NodeKeyLength { node });
    }

    index_new_key(view, node, &record, public_key)?;
    let authority = match (record.role, signer_set) {
        (NodeRole::Control, Some(set)) => {
            nodes::set_signers(view, set)?;
            Some(view.read(key::Trust)?.map_or(1, |trust| trust.issuing))
        }
        (NodeRole::Edge | NodeRole::Relay, None) => None,
        _ => return reject(Reason::KeysDoNotFitRole),
    };

    // Replace the next KEK epoch too: it may already have been proposed, with an envelope for the node's old key.
    let domains = view.state.domains_of_node(node)?;
    let held = kek_rotation::list_newest_epochs(view).into_iter().filter(|(domain, _)| domains.contains(domain));
    let epochs: Vec<_> = held.map(|(domain, newest)| (domain, newest.next().unwrap_or(newest))).collect();
    if !epochs.is_empty() {
        kek_rotation::replace_epochs(view, epochs.clone(), false)?;
    }

    // Preserve `old_key_seen`, so that an attacker who has taken over the node's identity cannot clear the alert by
    // replacing the keys again.
    let old_key_seen = view.read(key::ReplacedKeys { node })?.and_then(|before| before.old_key_seen);
    view.put(key::ReplacedKeys { node }, &ReplacedKeysRecord { at: view.time, epochs, authority, old_key_seen });

    view.put(
        key::Node { node },
        &NodeRecord { public_key: public_key.to_vec(), envelope_key: envelope_key.to_vec(), ..record },
    );
    view.delete(key::KeysRequested { node });
    Ok(ReplyBody::NodeUpdated)
}

/// Adds a node's new identity key to the key index, and rejects a key that was ever used before. The new index entry
/// keeps the node's join token, because revoking the node must find that token.
fn index_new_key(view: &mut View<'_>, node: NodeId, record: &NodeRecord, public_key: &[u8]) -> Verdict<()> {
    registry::complete_indexes(view)?;
    registry::check_key_unused(view, public_key)?;

    let token = view.read(key::NodeKey::for_public_key(&record.public_key))?.and_then(|owner| owner.token);
    view.put(key::NodeKey::for_public_key(public_key), &NodeKeyRecord { node, token });
    Ok(())
}

pub(crate) fn note_old_key(view: &mut View<'_>, node: NodeId) -> Verdict<ReplyBody> {
    let record = view.require(key::ReplacedKeys { node }, || Reason::NoNode { node })?;
    view.put(key::ReplacedKeys { node }, &ReplacedKeysRecord { old_key_seen: Some(view.time), ..record });
    Ok(ReplyBody::NodeUpdated)
}

fn require_active_node(view: &View<'_>, node: NodeId) -> Verdict<NodeRecord> {
    let record = view.node(node)?;
    if record.revoked.is_some() { reject(Reason::NodeRevoked { node }) } else { Ok(record) }
}

impl State {
    pub fn replaced_keys(&self, node: NodeId) -> Result<Option<ReplacedKeysRecord>, RecordError> {
        self.read_control(key::ReplacedKeys { node })
    }
}
