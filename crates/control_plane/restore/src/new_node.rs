//! Builds a new control node's data directory from a backup and the recovery key. That node then continues the cluster
//! without the former control nodes.
//!
//! The restored state starts the next generation, above any revision that an edge may hold. The recovery key signs a
//! statement that announces the generation, and edges abandon their current history only for such a statement. The new
//! node is the only voter and the only signer. The former control nodes are marked as revoked: whatever happens to
//! their machines, they must neither vote nor sign.
//!
//! The KEKs are unwrapped with the recovery key, and wrapped again for the new node. The same happens to the CA key,
//! unless this is a new cluster. All later writes use new KEKs, which no former control node has. If the limit on key
//! epochs leaves no room for a new KEK, the operator is told to rotate the old one later.
//!
//! [Revoked](crate::withdrawals) edges get none of the new epochs. Their revocations and the other withdrawals of
//! access are applied last, as the first commands of the new generation.
//!
//! Edges may follow a generation and trust a CA that an older backup does not contain. So the newest backup of a
//! [directory](crate::directory), or the one that `--supersede` names, supplies the CA, the nodes and the ids and
//! numbers already used, but no secrets or tokens.
//!
//! `--new-cluster` creates a separate copy of a cluster that may still be running. The copy has a new CA and none of
//! the former nodes. It keeps the cluster id, because all wrapped data keys and commitments are bound to it. The former
//! edges can neither reach nor trust the new control plane.
//!
//! **Order**: Everything is decrypted and verified first. Next the root key file is created, unless it exists or the
//! node has a keeper. The node's keys and the state follow, and finally the certificate, without which the node does
//! not start. After an interruption, remove the data directory and run the command again.

mod epochs;

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context, Result};
use consensus::{AuditLog, AuditOptions, AuditSink};
use control::FormerNode;
use enrol::{
    Issuer, Layout, Peers,
    identity::{Authority, OwnKeys, open_or_create_root_key, require_working_keepers},
};
use keeper::KeyStore;
use runtime::{OsEntropy, RealClock, RealDisk, config::ControlConfig, write_checked_file};
use seal::{NodePublicKey, RecoveryKey};
use seams::{Clock, Disk};
use state::{
    AccessItem, AuditEntry, EnvelopeHolder, FEATURE_LEVEL_MAX, GenerationPlan, Key, Keyspace, NewGeneration, NewNode,
    RESTORE_REVISION_GAP, ReplacementStatement, State, Statement as _, TypedKey, Write,
    record::{AuthorityRecord, EnvelopeRecord, MemberKey, NodeRecord, NodeRole, TrustRecord},
};
use types::{ClusterId, Hash, NodeId, Position, Revision, UnixMillis};

use crate::{
    Notice, Options,
    error::{RestoreError, failed},
    recovery_token::{self, RecoveryToken},
    review::Review,
    since::{self, Since},
    source::Source,
    withdrawals::Withdrawals,
};
use epochs::{open_epochs, replace_active_epochs, seal_epochs};

/// What a restore has done, or would do in a dry run.
pub struct Outcome {
    pub cluster: ClusterId,
    /// The id of the new control node.
    pub node: NodeId,
    /// The position of the restored state.
    pub restored: Position,
    /// The time of the restored state's last change.
    pub restored_time: UnixMillis,
    /// The first position of the new generation.
    pub begins: Position,
    pub secrets: u64,
    /// The hash of the new signer set.
    pub signers: Hash,
    /// The hash of the first signer set, if nothing proves where the backup came from.
    pub unproven_signers: Option<Hash>,
    pub is_from_directory: bool,
    /// The position of the edge's replica that supplied the revocations of a lost history.
    pub lost_until: Option<Position>,
    /// Revocations are known up to this time.
    pub known_until: UnixMillis,
    /// When the new operator token expires.
    pub token_expires: UnixMillis,
    /// The name and expiry of each Super Administrator token in the backup that is still valid.
    pub administrators: Vec<(String, Option<UnixMillis>)>,
    pub review: Review,
}

/// Fails unless the node's directory is empty and its keepers work. It needs no recovery key, so call it before you ask
/// for one.
pub fn check_destination(config: &ControlConfig) -> Result<(), RestoreError> {
    check_nothing_is_overwritten(config, &Layout::control(config))?;
    block_on(require_working_keepers(&KeyStore::control(config))).map_err(failed)
}

/// Restores into the data directory of `config`, which must have passed [`check_destination`] unless this is a dry run.
pub fn run(
    options: &Options,
    config: &ControlConfig,
    recovery: &RecoveryKey,
    notify: &dyn Fn(Notice),
) -> Result<Outcome, RestoreError> {
    // Decrypt and verify the backups.
    let opened = Source::open(notify, options, recovery)?;

    let cluster = opened.cluster;
    let now = RealClock::new().wall();
    let Since { followed, mut withdrawals, known_until } = since::gather(&opened, options, recovery)?;

    // Build the new node in memory.
    let plan = Plan {
        config,
        followed: &followed,
        recovery,
        new_cluster: options.new_cluster,
        stops_former_nodes: options.stop_former_nodes,
        is_dry_run: options.dry_run,
        cluster,
        now,
    };
    let new_node = build_node(&plan, &opened, &mut withdrawals).map_err(failed)?;
    let generation = &new_node.generation;

    // List who regains access, and what the operator must check by hand.
    let to_check = list_manual_checks(config, &opened, withdrawals);
    let review = Review::new(&opened.state, &generation.state, to_check, known_until, now).map_err(failed)?;
    let administrators = recovery_token::list_administrators(&opened.state, &generation.state, now).map_err(failed)?;

    // Write the data directory.
    if !options.dry_run {
        let store = KeyStore::control(config)
            .with_new_keys(new_node.keys.encode_for_control())
            .with_recovery_slot(recovery.public().opening);
        let mut earlier_entries = opened.directory.iter().flat_map(|directory| directory.audit.read(recovery));
        write_node(config, &Layout::control(config), &store, &new_node, &mut earlier_entries).map_err(|error| {
            RestoreError::failed(format!(
                "{error:#}. The data in {} is incomplete: remove it and restore again",
                config.node.data_dir.display()
            ))
        })?;
    }

    Ok(Outcome {
        cluster,
        node: new_node.node,
        restored: opened.state.position(),
        restored_time: opened.state.last_time(),
        begins: generation.signed.statement.begins,
        secrets: opened.secrets,
        signers: generation.signed.statement.signer_set_hash,
        unproven_signers: opened.unproven_signers,
        is_from_directory: opened.directory.is_some(),
        lost_until: opened.lost.as_ref().map(|replica| replica.state.position()),
        known_until,
        token_expires: new_node.recovery_token.expires,
        administrators,
        review,
    })
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Handle::current().block_on(work)
}

fn list_manual_checks(config: &ControlConfig, opened: &Source, withdrawals: Withdrawals) -> Vec<String> {
    let mut to_check = withdrawals.to_check_first;
    match &opened.directory {
        Some(directory) => to_check.extend(directory.to_check.iter().chain(&directory.skipped).cloned()),
        None => to_check.extend(describe_newer_backup(config, opened)),
    }
    to_check.extend(withdrawals.to_check);
    to_check.extend(withdrawals.secrets_to_check);

    if !opened.state.list_rotators().is_empty() {
        to_check.push(
            "rotated passwords in this backup may be revoked by now. Before edges connect, start the node on another \
             port and run `cinnabar rotator run --once`: see docs/operations/restore.md#rotated-passwords"
                .to_owned(),
        );
    }
    to_check
}

/// Describes a scheduled backup of this node that is newer than the chosen one, if there is any.
fn describe_newer_backup(config: &ControlConfig, opened: &Source) -> Option<String> {
    let newer = control::find_newer_backup(&config.backups.folder, opened.state.position(), opened.created)?;
    Some(format!("{} is newer than this backup", newer.display()))
}

/// The inputs of a restore.
struct Plan<'a> {
    config: &'a ControlConfig,
    /// See [`Since::followed`].
    followed: &'a State,
    recovery: &'a RecoveryKey,
    new_cluster: bool,
    stops_former_nodes: bool,
    /// A dry run does not even create the root key file.
    is_dry_run: bool,
    cluster: ClusterId,
    now: UnixMillis,
}

/// Everything that the restore writes to disk for the new node.
struct RestoredNode {
    node: NodeId,
    /// The new generation. Its state includes the revocations and other withdrawals of access made after the backup.
    generation: NewGeneration,
    /// The audit entries of the revocations and other withdrawals of access that the restore applied.
    withdrawal_entries: Vec<AuditEntry>,
    keys: OwnKeys,
    /// The CA certificate, as PEM.
    authority: String,
    /// The node's certificate, as PEM.
    certificate: String,
    recovery_token: RecoveryToken,
    former_nodes: Vec<FormerNode>,
}

/// Rejects a non-empty data directory, which may hold data newer than the backup. Also fails if a node's keys or
/// certificates exist elsewhere.
fn check_nothing_is_overwritten(config: &ControlConfig, layout: &Layout) -> Result<(), RestoreError> {
    let data = &config.node.data_dir;
    let shown = data.display();
    let entry =
        runtime::first_entry(data).map_err(|error| RestoreError::usage(format!("cannot read {shown}: {error}")))?;

    // A restore writes the operator token early and the certificate last. A token without a certificate therefore means
    // that a restore was interrupted.
    if data.join(enrol::OPERATOR_TOKEN_FILE).exists() && !layout.tls.cert.exists() {
        return Err(RestoreError::usage(format!(
            "{shown} is not empty: it contains an interrupted restore. Move it elsewhere and restore again"
        )));
    }
    if let Some(entry) = entry {
        return Err(RestoreError::usage(format!(
            "{shown} is not empty: it contains {}, which may be newer than the backup. Choose an empty directory, \
             or move the old data elsewhere. If the data is from an earlier restore, first save it with `cinnabar \
             backup save BACKUP --from-data {shown} --config FILE`, then add --supersede BACKUP",
            entry.display()
        )));
    }

    let signing = layout.signing_key.iter();
    let mut files =
        [&layout.tls.cert, &layout.tls.key, &layout.tls.ca, &layout.envelope_key].into_iter().chain(signing);
    match files.find(|file| file.exists()) {
        Some(file) => Err(RestoreError::usage(format!(
            "{} already exists, but the restored node needs new keys: move the old files elsewhere, or set \
             different paths in [tls] and [keys]",
            file.display()
        ))),
        None => Ok(()),
    }
}

/// Creates the keys, the certificates and the initial state of the new generation. Writes nothing to disk except a
/// missing root key.
fn build_node(plan: &Plan<'_>, opened: &Source, withdrawals: &mut Withdrawals) -> Result<RestoredNode> {
    let state = &opened.state;
    let registry: Vec<_> = state.each_node().collect::<Result<_, _>>().context("cannot read the node registry")?;
    let node = next_id(&registry)?.max(next_id(&plan.followed.each_node().collect::<Result<Vec<_>, _>>()?)?);

    // Create the node's identity.
    let keys = OwnKeys::generate()?;
    let OwnKeys { identity: tls_key, envelope: envelope_key, signing: signing_key } = &keys;
    let authority =
        if plan.new_cluster { Authority::create(plan.cluster)? } else { open_authority(plan, plan.followed)? };
    let certificate = authority.certify_control(plan.config, plan.cluster, node, tls_key)?;

    // Open the key epochs before creating the root key file, which would be left behind after an error.
    let mut epochs = open_epochs(plan, state).context("cannot decrypt the key epochs with the recovery key")?;
    let mut writes = replace_active_epochs(plan, state, &registry, &mut epochs, withdrawals)
        .context("cannot create new key epochs")?;
    let root =
        if plan.is_dry_run { None } else { open_or_create_root_key(plan.config).context("cannot use the root key")? };

    // Give the new node the KEKs and the CA key.
    let public_key = envelope_key.public();
    writes.extend(
        seal_epochs(plan, node, public_key, root.as_ref(), &epochs).context("cannot wrap the KEKs for the new node")?,
    );
    if root.is_some() && state.root_key_retired()?.is_some() {
        // Clear the record that the root key file was retired, because the cluster uses one again. A node with a keeper
        // retires the file by itself.
        writes.push(Write { key: TypedKey::RootKeyRetired.encode(), value: None });
    }
    writes.push(seal_authority(plan, node, public_key, &authority).context("cannot encrypt the CA key")?);

    // Remove all join tokens. They refer to former signers or a former CA, and a token that was used up or revoked
    // after the backup must not work again.
    let is_join_token = |key: &Key| {
        use Keyspace::{JoinToken, JoinTokenDomains, JoinTokenId, JoinTokenRemoval};
        matches!(key.keyspace(), Some(JoinToken | JoinTokenId | JoinTokenDomains | JoinTokenRemoval))
    };
    writes.extend(state.records().filter(|(key, _)| is_join_token(key)).map(|(key, _)| Write { key, value: None }));
    for token in state::read_all_pages(|after| state.join_tokens(after, state::limits::PAGE_MAX)) {
        writes.push(Write { key: AccessItem::JoinToken(token?.token_id).ownership_key(), value: None });
    }
    writes.append(&mut withdrawals.joined_records);
    writes.extend(withdrawals.forget_machines());
    if let Some(directory) = &opened.directory {
        // The audit log keeps the changes that the restore undoes.
        writes.push(Write { key: TypedKey::AuditHead.encode(), value: Some(directory.audit.head.encode()) });
    }

    let recovery_token =
        RecoveryToken::generate(&OsEntropy, plan.now, state).context("cannot create an operator token")?;
    writes.extend(recovery_token.writes.clone());

    if plan.new_cluster {
        // Remove the records of trusted CAs, and of which CA certified which node. They would make nodes trust the
        // former CAs instead of the new one.
        let is_ca_record = |key: &Key| matches!(key.keyspace(), Some(Keyspace::Trust | Keyspace::Certified));
        writes.extend(state.records().filter(|(key, _)| is_ca_record(key)).map(|(key, _)| Write { key, value: None }));
    } else {
        writes.extend(mark_authority_exposed(plan, &registry, &authority, plan.followed)?);
    }

    // Begin the generation, with the new node as its only voter and signer.
    let is_removed =
        |record: &NodeRecord| record.revoked.is_none() && (plan.new_cluster || record.role == NodeRole::Control);
    let mut generation_plan = GenerationPlan {
        time: plan.now,
        above: Revision::new(plan.followed.position().revision.get().saturating_add(RESTORE_REVISION_GAP)),
        supersedes: plan.followed.generation(),
        nodes: vec![NewNode {
            id: node,
            name: plan.config.node.name.clone(),
            role: NodeRole::Control,
            public_key: tls_key.public_key(),
            envelope_key: envelope_key.public().encode(),
            labels: BTreeMap::new(),
            address: Some(plan.config.advertise().to_string()),
            feature_level: FEATURE_LEVEL_MAX,
        }],
        remove: registry.iter().filter(|(_, record)| is_removed(record)).map(|(node, _)| *node).collect(),
        signers: vec![MemberKey { node, key: signing_key.public() }],
        threshold: 1,
        writes,
    };
    for edge in withdrawals.joined.drain(..) {
        generation_plan.nodes.push(edge.node);
        generation_plan.writes.extend(edge.domains);
    }
    let mut generation = state::begin_generation(state, &generation_plan, |bytes| plan.recovery.sign(bytes))
        .context("cannot begin a new generation")?;

    let withdrawal_entries = withdrawals.apply(&mut generation.state, node, recovery_token.hash(), plan.now)?;
    Ok(RestoredNode {
        node,
        generation,
        withdrawal_entries,
        keys,
        authority: authority.certificate_pem(),
        certificate,
        recovery_token,
        former_nodes: list_former_nodes(plan, opened)?,
    })
}

/// Lists the control nodes that the restore replaces, each with the signature that stops it if the operator chose so.
fn list_former_nodes(plan: &Plan<'_>, opened: &Source) -> Result<Vec<FormerNode>> {
    let mut nodes = Vec::new();
    if plan.new_cluster {
        return Ok(nodes);
    }

    let lost = opened.lost.as_ref().map(|replica| &replica.state);
    for state in [opened.state.propagated(), plan.followed.propagated()].into_iter().chain(lost) {
        let statement = ReplacementStatement::naming(state)?.context("the backup contains no cluster")?;
        let signature = plan.stops_former_nodes.then(|| plan.recovery.sign(&statement.signing_bytes()).to_vec());
        for signer in state.signer_set()?.into_iter().flat_map(|set| set.keys) {
            let Some(NodeRecord { name, address: Some(address), .. }) = state.node(signer.node)? else { continue };
            let node = FormerNode { name: name.to_string(), address, signature: signature.clone() };
            if !nodes.contains(&node) {
                nodes.push(node);
            }
        }
    }
    Ok(nodes)
}

/// Returns an id for the new node. It is far above every id in the backup, because nodes may have joined since then and
/// ids are never reused.
fn next_id(registry: &[(NodeId, NodeRecord)]) -> Result<NodeId> {
    // The number of ids to skip. It is large because an autoscaler can use thousands of ids a day, and edges reject a
    // control node that has a known edge's id.
    const NODE_ID_GAP: u64 = 1_000_000;

    let highest = registry.iter().map(|(node, _)| node.get()).max().unwrap_or_default();
    highest.checked_add(NODE_ID_GAP).map(NodeId::new).context("node ids are exhausted")
}

fn open_authority(plan: &Plan<'_>, state: &State) -> Result<Authority> {
    let record =
        state.authority()?.context("the backup contains no CA: restore it as a separate cluster with --new-cluster")?;
    let envelope = record.envelope(EnvelopeHolder::Recovery).context(
        "the backup's CA key is not encrypted for the recovery key: restore it as a separate cluster with \
             --new-cluster",
    )?;

    let key = seal::open_authority(plan.cluster, seal::Recipient::Recovery, plan.recovery.opening(), &envelope.bytes)
        .context("cannot decrypt the CA key")?;
    Ok(Authority { issuer: Issuer::open(&record.certificate, key.expose())?, key })
}

/// Marks the CA as exposed, like any other revocation of a control node. Each former control node could decrypt the CA
/// key, and their disks are unaccounted for, so the restored node's first action is to replace the CA.
///
/// A CA that older versions created for `cinnabar dev` is not marked, because control nodes will not replace it.
fn mark_authority_exposed(
    plan: &Plan<'_>,
    registry: &[(NodeId, NodeRecord)],
    authority: &Authority,
    state: &State,
) -> Result<Option<Write>> {
    let had_ca_key = |(_, record): &(NodeId, NodeRecord)| record.role == NodeRole::Control && record.revoked.is_none();
    if !registry.iter().any(had_ca_key) || authority.issuer.name().starts_with(DEVELOPMENT_CA_PREFIX) {
        return Ok(None);
    }

    let trust = state.trust().context("cannot read the list of trusted CAs")?;
    let trust = trust.unwrap_or_else(|| TrustRecord::first(authority.issuer.certificate().to_vec()));
    let trust = TrustRecord { version: trust.version.saturating_add(1), exposed: Some(plan.now), ..trust };
    Ok(Some(Write { key: TypedKey::Trust.encode(), value: Some(trust.encode()) }))
}

/// The name prefix of CAs created by older versions of `cinnabar dev`.
const DEVELOPMENT_CA_PREFIX: &str = "cinnabar development CA ";

fn seal_authority(plan: &Plan<'_>, node: NodeId, public_key: &NodePublicKey, authority: &Authority) -> Result<Write> {
    let sealed = |recipient: seal::Recipient, public_key: &seal::NodePublicKey| {
        let bytes = seal::seal_authority(&OsEntropy, plan.cluster, recipient, public_key, authority.key.expose());
        bytes.map(|bytes| EnvelopeRecord { bytes })
    };

    let record = AuthorityRecord {
        certificate: authority.issuer.certificate().to_vec(),
        envelopes: vec![
            (EnvelopeHolder::Node(node), sealed(node.into(), public_key)?),
            (EnvelopeHolder::Recovery, sealed(seal::Recipient::Recovery, plan.recovery.opening().public())?),
        ],
    };
    Ok(Write { key: TypedKey::Authority.encode(), value: Some(record.encode()) })
}

/// Writes everything, with the certificate last. Without it the node does not start, so it can never run from an
/// incomplete directory.
fn write_node(
    config: &ControlConfig,
    layout: &Layout,
    store: &KeyStore,
    new_node: &RestoredNode,
    earlier: &mut AuditBatches<'_>,
) -> Result<()> {
    let data = &config.node.data_dir;
    RealDisk.create_dir_all(data).context("cannot write to the data directory")?;
    let _lock = runtime::DataLock::acquire(data)?;
    layout.make_dirs(&RealDisk)?;

    block_on(store.open())?;
    new_node.recovery_token.write(data)?;
    control::write_former_nodes(data, &new_node.former_nodes)?;
    write_checked_file(&layout.tls.ca, new_node.authority.as_bytes())?;
    write_checked_file(
        &layout.signers,
        format!("{}\n", new_node.generation.signed.statement.signer_set_hash).as_bytes(),
    )?;
    Peers::default().write(&layout.peers)?;

    begin_audit_log(config, new_node, earlier).context("cannot write the audit log")?;
    consensus::seed(
        Arc::new(RealDisk),
        &data.join("raft"),
        new_node.node,
        &config.advertise().to_string(),
        &new_node.generation.state,
    )
    .context("cannot write the state")?;

    Ok(write_checked_file(&layout.tls.cert, new_node.certificate.as_bytes())?)
}

type AuditBatches<'a> = dyn Iterator<Item = Result<Vec<AuditEntry>>> + 'a;

/// Writes the restored node's audit log: the `earlier` entries, one for the new generation, and those for the access
/// that the restore withdrew. They must be durable before the state that refers to them.
fn begin_audit_log(config: &ControlConfig, new_node: &RestoredNode, earlier: &mut AuditBatches<'_>) -> Result<()> {
    let mut earlier = earlier.peekable();
    let bytes_max = if earlier.peek().is_some() { u64::MAX } else { config.audit.bytes_max.bytes() };
    // Retention is left to the running node, which signs for what it removes.
    let options =
        AuditOptions { dir: config.node.data_dir.join("audit"), bytes_max, age_max: config.audit.age_max.duration() };
    let no_time = UnixMillis::default();

    let log = AuditLog::open(Arc::new(RealDisk), options)?;
    for entries in earlier {
        log.emit(entries?.iter().map(Into::into).collect(), no_time)?;
        log.sync()?;
    }
    let entries = std::iter::once(&new_node.generation.audit).chain(&new_node.withdrawal_entries);
    log.emit(entries.map(Into::into).collect(), no_time)?;
    Ok(log.close()?)
}
