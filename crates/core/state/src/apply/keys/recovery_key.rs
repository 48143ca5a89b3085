//! Replaces the recovery key, and then everything that it could open, since feature level 12. The protocol is in
//! `docs/internals/recovery-key.md`.

use types::{NodeId, TokenId, host_of_node};

use super::{deks, kek_rotation, keks, reseal};
use crate::{
    AccessItem, EnvelopeHolder, Feature, Keyspace, Modifier, NewRecoveryKey, Prefix, Propagated, Reason, RecordError,
    RecoveryEnvelopes, ReplyBody, State,
    apply::{
        Halt, Identity, Verdict, View,
        access::operators,
        nodes::{authorities, enrolment},
        reject,
    },
    key,
    limits::{ITEMS_MAX, PAGE_MAX, WRAP_BYTES_MAX},
    record::{
        KekState, NodeRecord, NodeRole, OperatorTokenRecord, RecoveryJobRecord, RecoveryLinksRecord, RecoveryStage,
        RecoveryUseRecord,
    },
};

/// Runs before `token recover` creates its token.
pub(crate) fn note_use(view: &mut View<'_>) -> Verdict<()> {
    if !view.supports(Feature::ReplaceableRecoveryKey)? {
        return Ok(());
    }
    let present = view.read(key::Recovery)?.map(|record| record.signing_key);
    if view.modifiers.iter().any(|one| matches!(one, Modifier::ExpectRecoveryKey(key) if Some(*key) != present)) {
        return reject(Reason::RecoveryKeyChanged);
    }

    let record = match view.read(key::RecoveryUse)? {
        Some(record) => record,
        None => {
            let mut administrators = Vec::new();
            for token in operators::list_administrators(view)?.into_iter().take(ITEMS_MAX) {
                administrators.extend(view.read(key::OperatorTokenId { token })?);
            }
            RecoveryUseRecord { last: None, administrators, nodes: list_control_nodes(view)? }
        }
    };
    view.put(key::RecoveryUse, &RecoveryUseRecord { last: Some(view.time), ..record });
    Ok(())
}

/// Runs when the cluster reaches the feature level. Any of its tokens may come from `token recover`.
pub(crate) fn note_unknown_uses(view: &mut View<'_>) -> Result<(), Halt> {
    view.put(key::RecoveryUse, &RecoveryUseRecord { nodes: list_control_nodes(view)?, ..RecoveryUseRecord::default() });
    Ok(())
}

fn list_control_nodes(view: &View<'_>) -> Result<Vec<NodeId>, Halt> {
    Ok(view.state.control_nodes()?.into_iter().map(|(node, _)| node).collect())
}

pub(crate) fn replace(view: &mut View<'_>, identity: &Identity, new: &NewRecoveryKey) -> Verdict<ReplyBody> {
    let statement = &new.link.statement;
    if view.read(key::Recovery)?.is_none_or(|present| present.signing_key != statement.from) {
        return reject(Reason::RecoveryKeyChanged);
    }
    if new.key.envelope_key.is_empty() || new.key.envelope_key.len() > WRAP_BYTES_MAX {
        return reject(Reason::RecoveryKeyLength);
    }

    let caller = identity.operator().map(|caller| caller.token.token_id);
    let hash = caller.map(|token| view.read(key::OperatorTokenId { token })).transpose()?.flatten();
    let used = view.read(key::RecoveryUse)?;
    if used.as_ref().is_some_and(|used| !used.admits(hash, new.confirmed_by)) {
        return reject(Reason::RecoveryKeyUsed);
    }

    let mut links = view.read(key::RecoveryLinks)?.unwrap_or_default();
    links.push(new.link.clone());
    if links.list_former_keys().any(|former| former == new.key.signing_key) {
        return reject(Reason::RecoveryKeyReused);
    }
    view.put(key::RecoveryLinks, &links);
    view.put(key::Recovery, &new.key);
    view.delete(key::RecoveryUse);
    put_envelopes(view, &new.envelopes)?;

    for token in view.state.list_recovered_tokens()?.into_iter().filter(|token| Some(*token) != caller) {
        if let Some(hash) = view.read(key::OperatorTokenId { token })? {
            operators::remove(view, token, hash)?;
        }
    }

    let mut waiting = Vec::new();
    for found in view.state.each_node() {
        let (node, record) = found?;
        if record.revoked.is_none() && view.state.is_on_control_machine(&record) {
            view.put(key::KeysRequested { node }, &());
            waiting.push(node);
        }
    }
    let job = RecoveryJobRecord {
        began: view.time,
        position: view.next_position()?,
        waiting,
        authority: read_issuing(view)?,
        replaces_authority: true,
        needs_review: used.is_some()
            || !new.is_reviewed && view.read(key::RecoveryJob)?.is_some_and(|last| last.needs_review),
        stage: RecoveryStage::NodeKeys,
    };
    view.put(key::RecoveryJob, &job);
    Ok(ReplyBody::RecoveryKeyMoved)
}

pub(crate) fn step(view: &mut View<'_>, envelopes: &RecoveryEnvelopes) -> Verdict<ReplyBody> {
    let mut job = view.require(key::RecoveryJob, || Reason::RecoveryStepNotDue)?;
    if !view.state.is_recovery_step_due(&job)? {
        return reject(Reason::RecoveryStepNotDue);
    }
    put_envelopes(view, envelopes)?;

    let waiting = view.state.list_nodes_with_old_keys(&job)?;
    for node in job.waiting.iter().filter(|node| !waiting.contains(node)) {
        // An edge has no envelope of the CA key.
        job.replaces_authority |= view.state.node_even_former(*node)?.is_some_and(|own| own.role == NodeRole::Control);
    }

    job.stage = match job.stage {
        RecoveryStage::Keks if waiting == job.waiting => {
            // A reseal that runs already may have used data keys from before the new KEKs.
            deks::begin_era(view)?;
            reseal::start(view)?;
            // By now, no new CA can be under way with an envelope for a node's old key.
            if std::mem::take(&mut job.replaces_authority) {
                authorities::mark_exposed(view)?;
                job.authority = read_issuing(view)?;
            }
            RecoveryStage::Values
        }
        RecoveryStage::Values if waiting == job.waiting => {
            RecoveryStage::Rotated { index: view.index, time: view.time }
        }
        _ => {
            // The next epoch may be proposed already, with an envelope for a node's old key.
            let newest = kek_rotation::list_newest_epochs(view).into_iter();
            let epochs = newest.map(|(domain, epoch)| (domain, epoch.next().unwrap_or(epoch))).collect();
            kek_rotation::replace_epochs(view, epochs, false)?;
            RecoveryStage::Keks
        }
    };
    view.put(key::RecoveryJob, &RecoveryJobRecord { waiting, ..job });
    Ok(ReplyBody::RecoveryKeyMoved)
}

fn read_issuing(view: &View<'_>) -> Result<u32, Halt> {
    Ok(view.read(key::Trust)?.map_or(1, |trust| trust.issuing))
}

/// Replaces all envelopes for the recovery key, or none.
fn put_envelopes(view: &mut View<'_>, envelopes: &RecoveryEnvelopes) -> Verdict<()> {
    let mut open = Vec::new();
    for key in view.state.keys_of::<key::KekEpoch>(&Prefix::keyspace(Keyspace::KekEpoch)) {
        open.extend(view.read(key)?.filter(|epoch| epoch.state != KekState::Destroyed));
    }
    let given = envelopes.keks.iter().map(|(domain, epoch, _)| (domain, *epoch));
    if !given.eq(open.iter().map(|epoch| (&epoch.domain, epoch.n)))
        || envelopes.authority.number != read_issuing(view)?
        || view.read(key::Recovery)?.is_none_or(|present| present.signing_key != envelopes.signing_key)
    {
        return reject(Reason::RecoveryEnvelopesStale);
    }

    for (domain, epoch, envelope) in &envelopes.keks {
        keks::put_envelopes(view, domain, *epoch, &[(EnvelopeHolder::Recovery, envelope.clone())])?;
    }
    let mut authority = view.authority()?;
    authority.envelopes.retain(|(holder, _)| *holder != EnvelopeHolder::Recovery);
    authority.envelopes.push((EnvelopeHolder::Recovery, envelopes.authority.envelope.clone()));
    enrolment::put_authority(view, authority)
}

impl RecoveryUseRecord {
    /// Whether a caller with this token, or with this control node's signature, may replace the key.
    pub fn admits(&self, token: Option<[u8; 32]>, node: Option<NodeId>) -> bool {
        token.is_some_and(|hash| self.administrators.contains(&hash))
            || node.is_some_and(|node| self.nodes.contains(&node))
    }
}

impl State {
    pub fn recovery_use(&self) -> Result<Option<RecoveryUseRecord>, RecordError> {
        self.read_control(key::RecoveryUse)
    }

    /// The tokens that `token recover` or a restore has made.
    pub fn list_recovered_tokens(&self) -> Result<Vec<TokenId>, RecordError> {
        let mut tokens = Vec::new();
        for operator in crate::read_all_pages(|after| self.operators(after, PAGE_MAX, |_| true)) {
            let token = operator?.token;
            tokens.extend(self.is_of_recovery_key(&token)?.then_some(token.token_id));
        }
        Ok(tokens)
    }

    /// An administrator may use the name too, but is then recorded as the token's creator.
    pub(crate) fn is_of_recovery_key(&self, token: &OperatorTokenRecord) -> Result<bool, RecordError> {
        let item = AccessItem::OperatorToken(token.token_id);
        Ok(token.name.as_str() == operators::RECOVERY_NAME && self.ownership(&item)?.creators.is_empty())
    }

    pub fn recovery_job(&self) -> Result<Option<RecoveryJobRecord>, RecordError> {
        self.read_control(key::RecoveryJob)
    }

    /// The nodes whose private keys the former recovery key still opens in an old disk image.
    pub fn list_nodes_with_old_keys(&self, job: &RecoveryJobRecord) -> Result<Vec<NodeId>, RecordError> {
        let mut nodes = Vec::new();
        for &node in &job.waiting {
            let is_member = self.node(node)?.is_some_and(|record| record.revoked.is_none());
            nodes.extend((is_member && self.key_request(node)?.is_some()).then_some(node));
        }
        Ok(nodes)
    }

    /// Whether the job's stage is over, or a node has lost its old keys since the stage began.
    pub fn is_recovery_step_due(&self, job: &RecoveryJobRecord) -> Result<bool, RecordError> {
        let is_over = match job.stage {
            RecoveryStage::NodeKeys => true,
            RecoveryStage::Keks => self.kek_rotation()?.is_none(),
            RecoveryStage::Values => {
                self.read_control(key::Reseal { store: None })?.is_none_or(|reseal| reseal.ended.is_some())
                    && self.trust()?.is_none_or(|trust| trust.exposed.is_none())
            }
            RecoveryStage::Rotated { .. } => false,
        };
        Ok(is_over || self.list_nodes_with_old_keys(job)? != job.waiting)
    }
}

impl Propagated {
    pub fn recovery_links(&self) -> Result<RecoveryLinksRecord, RecordError> {
        Ok(self.read(key::RecoveryLinks)?.unwrap_or_default())
    }

    /// Whether a node is a control node, or has a name that says that it shares a machine with one. `init` and `join`
    /// name them so.
    pub fn is_on_control_machine(&self, node: &NodeRecord) -> bool {
        let host = host_of_node(node.name.as_str());
        let signers = self.signer_set().ok().flatten().into_iter().flat_map(|set| set.keys);
        let mut controls = signers.filter_map(|signer| self.node(signer.node).ok()?);
        node.role == NodeRole::Control
            || controls.any(|other| {
                other.is_active_control() && [other.name.as_str(), host_of_node(other.name.as_str())].contains(&host)
            })
    }
}
