//! Begins the generation of a restored node. It is the only voter and signer, and the former control nodes are revoked.
//!
//! Their disks are unaccounted for, so each active KEK is replaced. Only the edges that stay get the new KEKs. The
//! withdrawals of access come last, as ordinary commands, so that the audit log has them.

use anyhow::{Context, Result, bail, ensure};
use runtime::OsEntropy;
use seal::{FileRoot, Kek, KekName, NodePublicKey, Recipient, RootProvider};
use seams::Entropy as _;
use state::{
    AccessItem, AuditEntry, Command, CommandBody, EnvelopeHolder, FEATURE_LEVEL_MIN, GenerationPlan, Key, Keyspace,
    NewNode, Principal, RESTORE_REVISION_GAP, RejectionKind, SignedGeneration, State, TypedKey, Write,
    limits::PAGE_MAX,
    record::{EnvelopeRecord, KekEpochRecord, KekState, MemberKey, NodeRecord, NodeRole, OperatorTokenRecord},
};
use types::{ClusterId, FeatureLevel, KekEpoch, KeyDomain, LogIndex, NodeId, Position, Revision, UnixMillis};

use crate::{
    recovery_key::InstalledKey,
    withdrawals::{Withdrawals, hold_domain},
};

/// The number of envelopes for edges, at about 0.1 ms each. The leader makes the others later.
const EDGE_ENVELOPES_MAX: usize = 3000;

pub(crate) struct Inputs<'a> {
    pub(crate) node: NewNode,
    pub(crate) signing_key: [u8; 32],
    pub(crate) root: Option<&'a FileRoot>,
    pub(crate) recovery: InstalledKey,
    /// The generation only serves the hold, and keeps its feature level for the comparison with the backup.
    pub(crate) is_held: bool,
    /// The operator token of the restore, with its hash.
    pub(crate) token: ([u8; 32], OperatorTokenRecord),
    /// The highest position that an edge is known to have.
    pub(crate) highest: Position,
    /// A clone has none of the former nodes.
    pub(crate) keeps_edges: bool,
    pub(crate) now: UnixMillis,
    /// Further records, such as the CA.
    pub(crate) writes: Vec<Write>,
    pub(crate) open_kek: &'a dyn Fn(&KekEpochRecord) -> Result<Kek>,
}

/// A generation that lacks only the recovery key's signature.
pub(crate) struct Unsigned {
    state: State,
    plan: GenerationPlan,
    token: [u8; 32],
    commands: Vec<CommandBody>,
    level: FeatureLevel,
}

pub(crate) struct Begun {
    pub(crate) state: State,
    pub(crate) signed: SignedGeneration,
    pub(crate) audit: Vec<AuditEntry>,
}

pub(crate) fn find_cluster(state: &State) -> Result<ClusterId> {
    Ok(state.settings()?.context("the state contains no cluster")?.cluster)
}

pub(crate) fn describe_node(id: NodeId, record: NodeRecord) -> NewNode {
    let NodeRecord { name, role, public_key, envelope_key, labels, address, feature_level, .. } = record;
    NewNode { id, name, role, public_key, envelope_key, labels, address, feature_level }
}

pub(crate) fn list_open_epochs(state: &State) -> Result<Vec<KekEpochRecord>> {
    let mut epochs =
        state::read_all_pages(|after| state.all_kek_epochs(after, PAGE_MAX)).collect::<Result<Vec<_>, _>>()?;
    epochs.retain(|epoch| epoch.state != KekState::Destroyed);
    Ok(epochs)
}

impl Unsigned {
    pub(crate) fn new(state: State, mut inputs: Inputs<'_>, withdrawals: &Withdrawals) -> Result<Self> {
        let mut writes = std::mem::take(&mut inputs.writes);
        writes.extend(inputs.recovery.list_writes(&state, inputs.node.id, inputs.token.0, inputs.now)?);
        writes.extend(wrap_keks(&state, &inputs, withdrawals)?);
        if inputs.root.is_some() && state.root_key_retired()?.is_some() {
            // The cluster uses a root key file again. A node with a keeper retires the file by itself.
            writes.push(Write { key: TypedKey::RootKeyRetired.encode(), value: None });
        }

        // Join tokens name former signers, and one that was used up or revoked since the backup must not work again.
        let is_join_token = |key: &Key| {
            use Keyspace::{JoinToken, JoinTokenDomains, JoinTokenId, JoinTokenRemoval};
            matches!(key.keyspace(), Some(JoinToken | JoinTokenId | JoinTokenDomains | JoinTokenRemoval))
        };
        writes.extend(state.records().filter(|(key, _)| is_join_token(key)).map(|(key, _)| Write { key, value: None }));
        for token in state::read_all_pages(|after| state.join_tokens(after, PAGE_MAX)) {
            writes.push(Write { key: AccessItem::JoinToken(token?.token_id).ownership_key(), value: None });
        }
        writes.extend(state.writes_of_operator_token(inputs.token.0, &inputs.token.1)?);

        let mut remove = Vec::new();
        for found in state.each_node() {
            let (node, record) = found?;
            if record.revoked.is_none() && (record.role == NodeRole::Control || !inputs.keeps_edges) {
                remove.push(node);
            }
        }

        let mut nodes = vec![inputs.node.clone()];
        for (&node, record) in &withdrawals.later_nodes {
            if state.node_even_former(node)?.is_none() {
                nodes.push(describe_node(node, record.clone()));
                remove.push(node);
            }
        }

        let plan = GenerationPlan {
            time: inputs.now,
            above: Revision::new(inputs.highest.revision.get().saturating_add(RESTORE_REVISION_GAP)),
            supersedes: inputs.highest.generation,
            signers: vec![MemberKey { node: inputs.node.id, key: inputs.signing_key }],
            threshold: 1,
            nodes,
            remove,
            writes,
        };
        let mut commands = list_commands(&state, withdrawals, inputs.keeps_edges)?;
        commands.extend(inputs.recovery.list_revocations(&state)?);
        let level = if inputs.is_held { FEATURE_LEVEL_MIN } else { inputs.recovery.find_level(&state)? };
        Ok(Self { state, plan, token: inputs.token.0, commands, level })
    }

    /// `sign` gets the bytes of the generation's statement.
    pub(crate) fn begin(&self, sign: impl FnOnce(&[u8]) -> [u8; 64]) -> Result<Begun> {
        let generation = state::begin_generation(&self.state, &self.plan, sign)?;
        let mut begun = Begun { state: generation.state, signed: generation.signed, audit: vec![generation.audit] };

        while begun.state.feature_level()? < self.level {
            let to = begun.state.feature_level()?.next().context("feature levels are exhausted")?;
            self.apply(&mut begun, CommandBody::RaiseFeatureLevel { to })?;
        }
        for body in &self.commands {
            self.apply(&mut begun, body.clone())?;
        }
        Ok(begun)
    }

    fn apply(&self, begun: &mut Begun, body: CommandBody) -> Result<()> {
        let state = &mut begun.state;
        let principal = match (&body, self.plan.signers.first()) {
            (CommandBody::ReplaceNodeKeys { .. }, Some(signer)) => Principal::Node { node: signer.node },
            _ => Principal::Operator { token: self.token },
        };
        let modifiers = Vec::from_iter((!state.list_protections()?.is_empty()).then_some(state::Modifier::Restoring));
        match state.dry_run_with_modifiers(principal, &body, &modifiers, self.plan.time)? {
            Ok(()) => {}
            // An edge's replica or an earlier command has removed it already.
            Err(rejection) if rejection.kind == RejectionKind::NotFound => return Ok(()),
            Err(rejection) => bail!("cannot repeat {}: {rejection}", body.kind()),
        }

        let command = Command {
            level: state.feature_level()?,
            principal,
            stamp: self.plan.time,
            request: None,
            origin: state::Origin { peer: "restore".to_owned(), request: String::new() },
            body,
            modifiers,
        };
        begun.audit.extend(state.apply(LogIndex::new(state.applied_index().get() + 1), &command)?.audit);
        Ok(())
    }
}

fn list_commands(state: &State, withdrawals: &Withdrawals, keeps_edges: bool) -> Result<Vec<CommandBody>> {
    let mut commands = Vec::new();
    let is_member =
        |node| -> Result<_> { Ok(state.node(node)?.filter(|record| keeps_edges && record.revoked.is_none())) };

    // These nodes have no envelope of an active KEK, so revoking them needs no new one.
    for &node in &withdrawals.nodes {
        commands.extend(is_member(node)?.map(|_| CommandBody::RevokeNode {
            node,
            epochs: Vec::new(),
            signer_set: None,
        }));
    }
    for (&node, later) in withdrawals.new_keys.iter().filter(|(node, _)| !withdrawals.nodes.contains(node)) {
        commands.extend(is_member(node)?.filter(|own| own.public_key != later.public_key).map(|own| {
            CommandBody::ReplaceNodeKeys {
                node,
                replaces: own.public_key,
                public_key: later.public_key.clone(),
                envelope_key: later.envelope_key.clone(),
                signer_set: None,
            }
        }));
    }
    commands.extend(withdrawals.pins.iter().chain(&withdrawals.commands).cloned());
    Ok(commands)
}

/// Wraps each KEK for the new node and the recovery key, and replaces the active ones.
fn wrap_keks(state: &State, inputs: &Inputs<'_>, withdrawals: &Withdrawals) -> Result<Vec<Write>> {
    let mut wrapper = Wrapper { state, inputs, cluster: find_cluster(state)?, writes: Vec::new() };
    let epochs = list_open_epochs(state)?;
    for epoch in &epochs {
        let kek =
            (inputs.open_kek)(epoch).with_context(|| format!("cannot open KEK {} of {}", epoch.n, epoch.domain))?;
        let commitment = seal::commitment(&wrapper.name(epoch), &kek)?;
        ensure!(
            *commitment.as_bytes() == epoch.commitment,
            "KEK {} of {} is not the signed one",
            epoch.n,
            epoch.domain
        );
        wrapper.wrap_for_owners(epoch, &kek)?;
    }

    let mut edges = Vec::new();
    for found in state.each_node() {
        let (node, record) = found?;
        let is_withdrawn = withdrawals.nodes.contains(&node) || withdrawals.new_keys.contains_key(&node);
        if inputs.keeps_edges && record.role == NodeRole::Edge && record.revoked.is_none() && !is_withdrawn {
            edges.extend(NodePublicKey::decode(&record.envelope_key).ok().map(|key| (node, key)));
        }
    }
    edges.truncate(EDGE_ENVELOPES_MAX);

    // The cluster may have used the next numbers since, and an edge rejects another KEK under a number that it knows.
    let [low, high, ..] = OsEntropy.id();
    let gap = 1000 + u32::from(u16::from_le_bytes([low, high]));

    let mut room = state.open_epochs_max()?.saturating_sub(epochs.len());
    for active in epochs.iter().filter(|epoch| epoch.state == KekState::Active) {
        room = room.checked_sub(1).with_context(|| {
            format!(
                "the limit of KEKs leaves no room for a new one in {}: restore a later or an earlier backup",
                active.domain
            )
        })?;
        let newest = epochs.iter().filter(|epoch| epoch.domain == active.domain).map(|epoch| epoch.n.get()).max();
        wrapper.put_epoch(&KekEpochRecord { state: KekState::Retired, ..active.clone() });
        wrapper.add_epoch(&active.domain, newest.unwrap_or_default().saturating_add(gap), &edges)?;
    }

    let hold = hold_domain()?;
    if !state.has_domain(&hold) && state.count_stores_by_domain()?.contains_key(&hold) {
        wrapper.add_epoch(&hold, gap, &[])?;
    }
    Ok(wrapper.writes)
}

struct Wrapper<'a> {
    state: &'a State,
    inputs: &'a Inputs<'a>,
    cluster: ClusterId,
    writes: Vec<Write>,
}

impl Wrapper<'_> {
    fn name<'e>(&self, epoch: &'e KekEpochRecord) -> KekName<'e> {
        KekName { cluster: self.cluster, domain: &epoch.domain, epoch: epoch.n }
    }

    fn put_epoch(&mut self, epoch: &KekEpochRecord) {
        let key = TypedKey::KekEpoch { domain: epoch.domain.clone(), epoch: epoch.n };
        self.writes.push(Write { key: key.encode(), value: Some(epoch.encode()) });
    }

    fn put_envelope(&mut self, epoch: &KekEpochRecord, recipient: EnvelopeHolder, bytes: Vec<u8>) {
        let key = TypedKey::Envelope { domain: epoch.domain.clone(), epoch: epoch.n, recipient };
        self.writes.push(Write { key: key.encode(), value: Some(EnvelopeRecord { bytes }.encode()) });
    }

    fn wrap_for_owners(&mut self, epoch: &KekEpochRecord, kek: &Kek) -> Result<()> {
        let node = &self.inputs.node;
        let bytes = seal::seal_envelope(
            &OsEntropy,
            &self.name(epoch),
            node.id,
            &NodePublicKey::decode(&node.envelope_key)?,
            kek,
        )?;
        self.put_envelope(epoch, EnvelopeHolder::Node(node.id), bytes);

        if let Some(root) = self.inputs.root {
            let bytes = root.wrap_kek(&OsEntropy, &self.name(epoch), kek)?.as_bytes().to_vec();
            self.put_envelope(epoch, EnvelopeHolder::Root(root.root_key_id()), bytes);
        }

        let recovery = NodePublicKey::decode(&self.inputs.recovery.key.envelope_key)?;
        let bytes = seal::seal_envelope(&OsEntropy, &self.name(epoch), Recipient::Recovery, &recovery, kek)?;
        if self.state.has_recovery_copies()? {
            let key = TypedKey::RecoveryEnvelope { domain: epoch.domain.clone(), epoch: epoch.n }.encode();
            self.writes.push(Write { key, value: Some(EnvelopeRecord { bytes: bytes.clone() }.encode()) });
        }
        self.put_envelope(epoch, EnvelopeHolder::Recovery, bytes);
        Ok(())
    }

    fn add_epoch(&mut self, domain: &KeyDomain, number: u32, edges: &[(NodeId, NodePublicKey)]) -> Result<()> {
        let kek = Kek::generate(&OsEntropy);
        let mut epoch = KekEpochRecord {
            domain: domain.clone(),
            n: KekEpoch::new(number),
            commitment: Default::default(),
            state: KekState::Active,
            created: self.inputs.now,
        };
        epoch.commitment = *seal::commitment(&self.name(&epoch), &kek)?.as_bytes();
        self.put_epoch(&epoch);
        self.wrap_for_owners(&epoch, &kek)?;

        for (edge, key) in edges {
            if self.state.domains_of_node(*edge)?.contains(domain) {
                let bytes = seal::seal_envelope(&OsEntropy, &self.name(&epoch), *edge, key, &kek)?;
                self.put_envelope(&epoch, EnvelopeHolder::Node(*edge), bytes);
            }
        }
        Ok(())
    }
}
