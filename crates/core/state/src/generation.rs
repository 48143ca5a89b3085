//! Starts a new generation of the chain, after the control plane was lost and restored from a backup.
//!
//! The backup may be older than what edges hold. So the restored control plane continues in the next generation, above
//! every revision that an edge can have, and with new signers. The offline recovery key signs a statement about this.
//! Without such a statement, an edge never accepts a different chain. [`begin_generation`] creates the new state and
//! the statement. The state keeps the statement for nodes that learn of the new generation later.
//!
//! ```text
//! g.r          the backup that was restored
//! g+1.n        first change set: new nodes, signers and other records; the statement covers this state
//! g+1.n+1      second change set: the statement itself
//! ```
//!
//! ```text
//! offset  bytes  content of an encoded signed statement; numbers are big-endian
//! 0       1      format: 1
//! 1       1      type: 4
//! 2       16     cluster
//! 18      4      chain
//! 22      12     first position: generation 4, revision 8
//! 34      12     position of the backup that was restored
//! 46      32     chain hash there
//! 78      32     chain hash at the first position
//! 110     32     state root there
//! 142     4      version of the first signer set
//! 146     32     its hash: SHA-256 over `SignerSetRecord::signing_bytes`
//! 178     64     Ed25519 signature by the recovery key
//! ```

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use types::{ChainId, ClusterId, Generation, Hash, NodeId, Position, Revision, UnixMillis};

use crate::{
    AuditEntry, AuditOutcome, AuditPrincipal, AuditTarget, Change, ChangeSet, CommandKind, EnvelopeHolder, Key,
    Keyspace, NewNode, Origin, Prefix, Propagated, RecordError, State, Statement, StatementError, TypedKey, Write,
    limits::{CHANGE_SET_BYTES_MAX, CHANGES_MAX, SIGNERS_MAX},
    record::{
        AuditHeadRecord, DeparturesRecord, GenerationRecord, KekEpochRecord, KekState, MemberKey, NodeRecord,
        SettingsRecord, SignerSetRecord,
    },
    statement::Fields,
};

/// Attests that the chain continues from a given backup, at `begins` and with new signers. Only the offline recovery
/// key signs this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GenerationStatement {
    pub cluster: ClusterId,
    pub chain: ChainId,
    /// The first position of the new generation. It is above every revision that an edge holds.
    pub begins: Position,
    /// The position of the restored backup.
    pub restored: Position,
    /// The chain hash at `restored`.
    pub restored_hash: Hash,
    /// The chain hash at `begins`.
    pub chain_hash: Hash,
    /// The state root at `begins`.
    pub state_root: Hash,
    /// The version of the new generation's first signer set.
    pub signer_set: u32,
    /// The hash of that signer set, from [`SignerSetRecord::hash`].
    pub signer_set_hash: Hash,
}

impl GenerationStatement {
    pub const fn generation(&self) -> Generation {
        self.begins.generation
    }
}

impl Statement for GenerationStatement {
    const LABEL: &'static str = "cinnabar generation v1";
    const TYPE: u8 = 4;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        field(self.cluster.as_bytes());
        field(&self.chain.get().to_be_bytes());
        for position in [self.begins, self.restored] {
            field(&position.generation.get().to_be_bytes());
            field(&position.revision.get().to_be_bytes());
        }
        for hash in [self.restored_hash, self.chain_hash, self.state_root] {
            field(hash.as_bytes());
        }
        field(&self.signer_set.to_be_bytes());
        field(self.signer_set_hash.as_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self {
            cluster: ClusterId::from_bytes(fields.take()?),
            chain: ChainId::new(fields.u32()?),
            begins: fields.position()?,
            restored: fields.position()?,
            restored_hash: Hash::from_bytes(fields.take()?),
            chain_hash: Hash::from_bytes(fields.take()?),
            state_root: Hash::from_bytes(fields.take()?),
            signer_set: fields.u32()?,
            signer_set_hash: Hash::from_bytes(fields.take()?),
        })
    }
}

/// A statement with the recovery key's signature, which may not be verified yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SignedGeneration {
    pub statement: GenerationStatement,
    /// Ed25519 over [`Statement::signing_bytes`] by the recovery key.
    pub signature: [u8; 64],
}

impl SignedGeneration {
    /// Returns the stored bytes, in the layout described in the module docs.
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(242);
        bytes.extend_from_slice(&[1, GenerationStatement::TYPE]);
        self.statement.fields(&mut |field| bytes.extend_from_slice(field));
        bytes.extend_from_slice(&self.signature);
        bytes.into()
    }

    /// Decodes stored bytes. This does not verify the signature.
    pub fn decode(bytes: &[u8]) -> Result<Self, StatementError> {
        let length = StatementError::Length { bytes: bytes.len() };
        let mut fields = Fields::after_header::<GenerationStatement>(bytes)?;
        let statement = GenerationStatement::read(&mut fields).ok_or(length)?;
        let signature = fields.take().ok_or(length)?;
        if fields.is_empty() { Ok(Self { statement, signature }) } else { Err(length) }
    }
}

/// States that a restore has replaced one generation, whose control nodes must stop. Only the recovery key signs this.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplacementStatement {
    pub cluster: ClusterId,
    pub replaced: Generation,
    /// The hash of that generation's first signer set. Two restores of one backup differ in this, but not in number.
    pub signer_set_hash: Hash,
}

impl ReplacementStatement {
    /// Names the generation of `state`. Returns `None` if the state is empty.
    pub fn naming(state: &Propagated) -> Result<Option<Self>, RecordError> {
        let Some((settings, set)) = state.settings()?.zip(state.first_signer_set()?) else { return Ok(None) };
        let cluster = settings.cluster;
        Ok(Some(Self { cluster, replaced: state.generation(), signer_set_hash: set.hash(cluster) }))
    }
}

impl Statement for ReplacementStatement {
    const LABEL: &'static str = "cinnabar replacement v1";
    const TYPE: u8 = 9;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        field(self.cluster.as_bytes());
        field(&self.replaced.get().to_be_bytes());
        field(self.signer_set_hash.as_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self {
            cluster: ClusterId::from_bytes(fields.take()?),
            replaced: Generation::new(fields.u32()?),
            signer_set_hash: Hash::from_bytes(fields.take()?),
        })
    }
}

/// States that the node with this TLS key was restored by the holder of the recovery key. Edges accept that in place of
/// a certificate, because their CA may be newer than the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HoldStatement {
    pub cluster: ClusterId,
    /// The SHA-256 of the node's public key.
    pub key: Hash,
    pub expires: UnixMillis,
}

impl HoldStatement {
    pub fn new(cluster: ClusterId, public_key: &[u8], expires: UnixMillis) -> Self {
        Self { cluster, key: crate::digest::sha256(public_key), expires }
    }
}

impl Statement for HoldStatement {
    const LABEL: &'static str = "cinnabar hold v1";
    const TYPE: u8 = 10;

    fn fields(&self, field: &mut dyn FnMut(&[u8])) {
        field(self.cluster.as_bytes());
        field(self.key.as_bytes());
        field(&self.expires.get().to_be_bytes());
    }

    fn read(fields: &mut Fields<'_>) -> Option<Self> {
        Some(Self {
            cluster: ClusterId::from_bytes(fields.take()?),
            key: Hash::from_bytes(fields.take()?),
            expires: UnixMillis::new(u64::from_be_bytes(fields.take()?)),
        })
    }
}

impl SignerSetRecord {
    /// The hash that identifies this signer set: SHA-256 over [`SignerSetRecord::signing_bytes`].
    pub fn hash(&self, cluster: ClusterId) -> Hash {
        crate::digest::sha256(&self.signing_bytes(cluster))
    }
}

impl Propagated {
    /// The statements that began the generations after the first, oldest first.
    pub fn list_generations(&self) -> Vec<SignedGeneration> {
        let all = Prefix::keyspace(Keyspace::Generation);
        let records = self.scan(&all).filter_map(|(_, content)| GenerationRecord::decode(content.as_bytes()).ok());
        records.filter_map(|record| SignedGeneration::decode(&record.signed).ok()).collect()
    }

    /// Whether a restore has discarded the change at this position.
    pub fn is_lost(&self, position: Position) -> bool {
        let discards =
            |signed: &SignedGeneration| signed.statement.restored < position && position < signed.statement.begins;
        position.generation < self.generation() && self.list_generations().iter().any(discards)
    }

    /// The first signer set of the current generation; `None` in an empty state. A node that joins pins this set, and
    /// follows the chain of signer sets from there.
    pub fn first_signer_set(&self) -> Result<Option<SignerSetRecord>, RecordError> {
        let signed_generation =
            self.generation_record(self.generation())?.and_then(|record| SignedGeneration::decode(&record.signed).ok());
        self.signer_set_by_version(signed_generation.map_or(1, |signed| signed.statement.signer_set))
    }
}

/// The input for a new generation.
#[derive(Clone, Debug, Default)]
pub struct GenerationPlan {
    /// The time on the machine that runs the restore.
    pub time: UnixMillis,
    /// The highest revision that any edge may hold. The new generation begins above it and above the restored revision.
    /// If this revision is unknown, use the restored one plus [`RESTORE_REVISION_GAP`].
    pub above: Revision,
    /// The highest generation that any edge may have reached. After an earlier restore, this can exceed the backup's
    /// generation.
    pub supersedes: Generation,
    /// Nodes to register.
    pub nodes: Vec<NewNode>,
    /// Nodes to remove, which may be among `nodes`. They are marked as revoked, and their envelopes are deleted.
    pub remove: Vec<NodeId>,
    /// The first signers: control nodes, sorted by id. The previous signer set does not have to sign for them.
    pub signers: Vec<MemberKey>,
    /// The number of `signers` that must sign the next signer set.
    pub threshold: u32,
    /// Additional records to write, such as envelopes and a first operator token. They can be records that edges
    /// replicate, or records for control nodes only. The head, the settings, nodes, signers and generations cannot be
    /// written here. With an audit head among them, the audit log continues from that one.
    pub writes: Vec<Write>,
}

/// The number of revisions to skip if the edges' revisions are unknown. This is more than any control plane produces
/// between two backups.
pub const RESTORE_REVISION_GAP: u64 = 1 << 32;

/// The first state of a new generation.
#[derive(Clone, Debug)]
pub struct NewGeneration {
    /// The restored state, with the two change sets in `sets` applied. Its applied log index is unchanged.
    pub state: State,
    /// The signed statement, which is also in the state.
    pub signed: SignedGeneration,
    /// The generation's first two change sets. The first holds the plan's records, and the second the signed statement.
    pub sets: [Arc<ChangeSet>; 2],
    /// The audit entry for the new generation. The state's audit head already includes it, so it must be persisted
    /// before the state.
    pub audit: AuditEntry,
}

/// The reason why a state cannot continue in a new generation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GenerationError {
    #[error("starting a new generation: the restored state cannot be decoded")]
    Corrupt(#[from] RecordError),
    #[error("cannot restore this backup: it contains no cluster")]
    Empty,
    #[error("cannot restore this backup: its cluster had no recovery key, so no edge could trust the restored one")]
    NoRecoveryKey,
    #[error("starting a new generation: {0}")]
    Signers(String),
    #[error("starting a new generation: {0}")]
    Nodes(String),
    #[error("starting a new generation: the record {0:?} cannot be written by a restore")]
    Record(Key),
    #[error("starting a new generation: there is no generation or revision after {0}")]
    Exhausted(Position),
    #[error(
        "cannot restore this backup: the first step needs {changes} changes of {bytes} bytes, which is more than \
         one change set can hold"
    )]
    TooLarge { changes: usize, bytes: usize },
}

/// Moves a restored state into the next generation. `sign` must sign its input with the recovery key.
///
/// # Errors
/// Returns a [`GenerationError`] without calling `sign`.
pub fn begin_generation(
    restored: &State,
    plan: &GenerationPlan,
    sign: impl FnOnce(&[u8]) -> [u8; 64],
) -> Result<NewGeneration, GenerationError> {
    let settings = restored.settings()?.ok_or(GenerationError::Empty)?;
    if restored.recovery()?.is_none() {
        return Err(GenerationError::NoRecoveryKey);
    }

    // Choose positions above any that an edge can hold.
    let from = restored.head();
    let exhausted = || GenerationError::Exhausted(from.position);
    let generation = from.position.generation.max(plan.supersedes).next().ok_or_else(exhausted)?;
    let first = from.position.revision.max(plan.above).next().ok_or_else(exhausted)?;
    let second = first.next().ok_or_else(exhausted)?;
    let time = restored.last_time().max(plan.time);

    // Build the first change set from the propagated records.
    let mut state = restored.clone();
    let (records, set) = collect_records(restored, plan, &settings, time)?;
    let begins = Position::new(generation, first);
    let propagated = records.iter().filter(|(key, _)| key.is_propagated());
    let changes: Vec<Change> =
        propagated.map(|(key, value)| Change { key: key.clone(), value: value.clone() }).collect();
    let first_set = ChangeSet::new(from.chain, begins, time, from.hash, changes);

    let count = first_set.changes.len();
    let bytes = first_set.encoded().len();
    if count > CHANGES_MAX || bytes > CHANGE_SET_BYTES_MAX {
        return Err(GenerationError::TooLarge { changes: count, bytes });
    }

    // Apply the first change set, and write the records that only control nodes hold.
    state.propagated.advance(&first_set);
    for (key, value) in records.into_iter().filter(|(key, _)| !key.is_propagated()) {
        state.set_control(key, value);
    }
    state.time = time;

    // Append the restore to the audit chain.
    let head = state.audit_head()?;
    let audit = AuditEntry {
        sequence: head.sequence + 1,
        previous: head.hash,
        index: restored.applied_index(),
        time,
        principal: AuditPrincipal::RecoveryKey,
        action: CommandKind::BeginGeneration,
        target: AuditTarget { node: plan.signers.first().map(|member| member.node), ..AuditTarget::default() },
        outcome: AuditOutcome::Done { position: Position::new(generation, second) },
        request: None,
        origin: Origin { peer: "offline".to_owned(), request: String::new() },
        detail: None,
        context: None,
    };
    let head = AuditHeadRecord { sequence: audit.sequence, hash: AuditEntry::hash_of(&audit.encode()) };
    state.set_control(TypedKey::AuditHead.encode(), Some(head.encode()));

    // Sign the resulting state.
    let statement = GenerationStatement {
        cluster: settings.cluster,
        chain: from.chain,
        begins,
        restored: from.position,
        restored_hash: from.hash,
        chain_hash: first_set.hash,
        state_root: state.state_root(),
        signer_set: set.version,
        signer_set_hash: set.hash(settings.cluster),
    };
    let signed = SignedGeneration { statement, signature: sign(&statement.signing_bytes()) };

    // Publish the signed statement in the second change set.
    let record = GenerationRecord { signed: signed.encode().to_vec() };
    let change = Change { key: TypedKey::Generation { generation }.encode(), value: Some(record.encode()) };
    let statement_set =
        ChangeSet::new(from.chain, Position::new(generation, second), time, first_set.hash, vec![change]);
    state.propagated.advance(&statement_set);

    Ok(NewGeneration { state, signed, sets: [Arc::new(first_set), Arc::new(statement_set)], audit })
}

type Records = BTreeMap<Key, Option<Bytes>>;

/// Returns the records that a restore writes, except for the signed generation statement. Also returns the new signer
/// set.
fn collect_records(
    restored: &State,
    plan: &GenerationPlan,
    settings: &SettingsRecord,
    time: UnixMillis,
) -> Result<(Records, SignerSetRecord), GenerationError> {
    let mut records = Records::new();
    for write in &plan.writes {
        let keyspace = write.key.keyspace();
        let reserved = [Keyspace::Head, Keyspace::Settings, Keyspace::SignerSet, Keyspace::Node, Keyspace::Generation];
        if keyspace.is_none_or(|keyspace| reserved.contains(&keyspace)) || write.key.decode().is_err() {
            return Err(GenerationError::Record(write.key.clone()));
        }
        records.insert(write.key.clone(), write.value.clone());
    }

    let nodes = collect_nodes(restored, plan, time)?;
    let set = build_signer_set(plan, settings, &nodes)?;
    for (node, record) in nodes {
        records.insert(TypedKey::Node { node }.encode(), Some(record.encode()));
    }

    // An edge may have come back after the backup was made.
    let absences = Prefix::keyspace(Keyspace::Absence);
    records.extend(restored.scan_control(&absences).map(|(key, _)| (key.clone(), None)));

    // Delete the envelopes of removed nodes.
    let envelopes = Prefix::keyspace(Keyspace::Envelope);
    for (key, _) in restored.scan_control(&envelopes) {
        if let Ok(TypedKey::Envelope { recipient: EnvelopeHolder::Node(node), .. }) = key.decode()
            && plan.remove.contains(&node)
        {
            records.insert(key.clone(), None);
        }
    }

    // The node indexes do not list the new nodes. Delete the registry's summary record, so that `apply` rebuilds the
    // indexes.
    records.insert(TypedKey::Registry.encode(), None);
    mark_epochs_replaced(restored, &mut records, time)?;

    // Invalidate all sessions and logins, because some may have been revoked after the backup was taken.
    for keyspace in
        [Keyspace::Session, Keyspace::SessionOf, Keyspace::SessionUntil, Keyspace::RuleLogins, Keyspace::TokenCopy]
    {
        records.extend(restored.scan_control(&Prefix::keyspace(keyspace)).map(|(key, _)| (key.clone(), None)));
    }
    records.extend(restored.keys(&Prefix::keyspace(Keyspace::ReadToken)).map(|key| (key.encode(), None)));

    // The cluster may be restored in another Kubernetes cluster, which cannot confirm that a Node was deleted. The
    // leader records the Nodes again as it finds them.
    for (node, removal) in restored.list_auto_removals()? {
        if matches!(removal, crate::record::AutoRemoval::NodeDeleted { .. }) {
            records.insert(TypedKey::AutoRemoval { node }.encode(), None);
        }
    }

    let mut totals = restored.totals()?;
    totals.nodes = totals.nodes.saturating_add(u32::try_from(plan.nodes.len()).unwrap_or(u32::MAX));
    records.insert(TypedKey::Totals.encode(), Some(totals.encode()));
    records.insert(TypedKey::SignerSet { version: set.version }.encode(), Some(set.encode()));

    // If any node is removed, stop sealing with the current data keys, because that node may know them.
    let dek_era = settings.dek_era.saturating_add(u32::from(!plan.remove.is_empty()));
    let settings = SettingsRecord { signer_set: set.version, dek_era, ..settings.clone() };
    records.insert(TypedKey::Settings.encode(), Some(settings.encode()));

    Ok((records, set))
}

/// Nodes that left the cluster still know old KEKs. Records that the restore's new KEKs have replaced those.
fn mark_epochs_replaced(restored: &State, records: &mut Records, time: UnixMillis) -> Result<(), RecordError> {
    let epochs = records.iter().filter(|(key, _)| key.keyspace() == Some(Keyspace::KekEpoch));
    let epochs: Vec<_> = epochs.filter_map(|(_, value)| KekEpochRecord::decode(value.as_ref()?).ok()).collect();

    for active in epochs.iter().filter(|epoch| epoch.state == KekState::Active) {
        for (epoch, departures) in
            restored.list_waiting_departures(&active.domain)?.into_iter().filter(|(epoch, _)| *epoch < active.n)
        {
            let replaced = DeparturesRecord { replaced: Some(time), ..departures };
            records.insert(
                TypedKey::Departures { domain: active.domain.clone(), epoch }.encode(),
                Some(replaced.encode()),
            );
        }
    }
    Ok(())
}

/// Collects the records of the nodes that the plan adds, removes or names as signers.
fn collect_nodes(
    restored: &State,
    plan: &GenerationPlan,
    time: UnixMillis,
) -> Result<BTreeMap<NodeId, NodeRecord>, GenerationError> {
    let mut nodes = BTreeMap::new();
    for new in &plan.nodes {
        if restored.node_even_former(new.id)?.is_some() || nodes.insert(new.id, new.to_record(time)).is_some() {
            return Err(GenerationError::Nodes(format!(
                "node {} is already registered; node ids are never reused",
                new.id
            )));
        }
    }

    for node in &plan.remove {
        let Some(record) = nodes.remove(node).or(restored.node(*node)?) else {
            return Err(GenerationError::Nodes(format!("node {node}, which is to be removed, is not registered")));
        };
        nodes.insert(*node, NodeRecord { revoked: record.revoked.or(Some(time)), ..record });
    }

    for signer in &plan.signers {
        if !nodes.contains_key(&signer.node)
            && let Some(record) = restored.node(signer.node)?
        {
            nodes.insert(signer.node, record);
        }
    }

    Ok(nodes)
}

fn build_signer_set(
    plan: &GenerationPlan,
    settings: &SettingsRecord,
    nodes: &BTreeMap<NodeId, NodeRecord>,
) -> Result<SignerSetRecord, GenerationError> {
    let reject = |detail: String| Err(GenerationError::Signers(detail));
    let keys = &plan.signers;
    let threshold = plan.threshold;

    if !SignerSetRecord::is_well_formed(keys, threshold) {
        return reject(format!(
            "a signer set needs 1 to {SIGNERS_MAX} members in ascending id order, and a threshold between 1 and \
             the member count"
        ));
    }
    if let Some(member) = keys.iter().find(|member| !nodes.get(&member.node).is_some_and(NodeRecord::is_active_control))
    {
        return reject(format!("signer {} is revoked, or is not a control node", member.node));
    }

    let Some(version) = settings.signer_set.checked_add(1) else {
        return reject("the signer set version overflowed".into());
    };
    Ok(SignerSetRecord { version, threshold, keys: keys.clone(), signatures: Vec::new() })
}
