//! Runs `snapshot restore`, which makes the data directory of a new control node from a backup and the recovery key.
//! That node then continues the cluster without the former ones.
//!
//! The restored state moves into the next generation, above any revision that an edge may hold. The recovery key signs
//! a statement about this, and edges leave the chain that they hold only for such a statement. The new node is the only
//! voter and the only signer. The former control nodes are marked as revoked: whatever becomes of their machines, they
//! must neither vote nor sign.
//!
//! The recovery key opens the key epochs, and they are sealed again for the new node. In the same cluster, this is also
//! done with the key of the certificate authority. Everything that is written from then on is sealed under new epochs,
//! which no former control node can open. If there are already as many open epochs as a node can hold, the operator is
//! told to rotate them later.
//!
//! Edges that are [shut out](super::withdrawals) get none of the new epochs. They and the other withdrawals are applied
//! last, as the first commands of the new generation.
//!
//! After an earlier restore, edges are in a generation and trust a CA that the backup does not know. `--supersede`
//! names a backup of that control plane. It supplies the CA, the revoked nodes, and the numbers that are used up, but
//! no secrets or tokens.
//!
//! `--new-cluster` makes a separate copy of a cluster that may still run. The copy has another certificate authority
//! and none of the former nodes. It keeps the cluster's id, because all wrapped data keys and all commitments are bound
//! to it. The former edges can neither reach nor trust the new control plane.
//!
//! **Order**: First, everything is opened and verified. Then the root key's file is made, unless it exists or the node
//! has a keeper. Then follow the node's keys, the state, and last the certificate, without which the node does not
//! start. After an interruption, remove the data directory and run the command again.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use backup::{OpenedBackup, Origin};
use cli_core::{Failure, Global, Output, SnapshotRestore, failed, misused};
use consensus::{AuditLog, AuditOptions, AuditSink};
use enrol::{Issuer, Layout, Peers};
use keeper::KeyStore;
use runtime::{
    OsEntropy, RealClock, RealDisk,
    config::{self, ControlConfig},
    write_checked_file,
};
use seal::{FileRoot, KekName, NodePublicKey, RecoveryKey, RootProvider};
use seams::{Clock, Disk, Entropy as _};
use serde::Serialize;
use state::{
    AuditEntry, EnvelopeHolder, FEATURE_LEVEL_MAX, GenerationPlan, Key, Keyspace, NewGeneration, NewNode,
    REVISIONS_SPARED, State, TypedKey, Write,
    limits::{OPEN_EPOCHS_MAX, PAGE_MAX},
    record::{AuthorityRecord, EnvelopeRecord, KekEpochRecord, KekState, MemberKey, NodeRecord, NodeRole, TrustRecord},
};
use types::{ClusterId, KekEpoch, NodeId, Revision, UnixMillis};

use super::{
    check_stdin_is_used_once, choose_origin, explain_rejection,
    later::read_exports,
    open_backup, read_recovery_key,
    review::Review,
    way_in::{self, WayIn},
    withdrawals::Withdrawals,
};
use crate::{
    blocking::wait_for,
    identity::{Authority, OwnKeys, describe_keepers, open_or_create_root_key, require_working_keepers},
};

/// Seal the new key epochs for at most this many edges here, because each takes a tenth of a millisecond.
const EDGES_AT_ONCE: usize = 3000;

/// `snapshot restore` prints this.
#[derive(Serialize)]
struct Restored {
    cluster: String,
    node: u64,
    name: String,
    restored: String,
    begins: String,
    data: String,
    address: String,
    secrets: u64,
    /// A node with a keeper has none, unless the operator has brought one.
    root_key: Option<String>,
    signers: String,
    new_cluster: bool,
    operator_token_file: String,
    #[serde(flatten)]
    review: Review,
}

pub(super) fn run(global: &Global, arguments: &SnapshotRestore) -> Result<(), Failure> {
    let out = Output::new(global);
    // Without a file, the recovery key comes from stdin, too.
    let key_file = arguments.recovery_key_file.as_deref().unwrap_or(Path::new("-"));
    let exports = arguments.audit.iter().chain(&arguments.supersede).map(PathBuf::as_path);
    check_stdin_is_used_once([arguments.file.as_path(), &arguments.config, key_file].into_iter().chain(exports))?;
    let config: ControlConfig = config::load(&arguments.config).map_err(misused)?;
    let layout = Layout::control(&config);
    let store = KeyStore::control(&config);
    if !arguments.dry_run {
        check_nothing_is_overwritten(&config, &layout)?;
        wait_for(require_working_keepers(&store)).map_err(failed)?;
    }
    let recovery = read_recovery_key(arguments.recovery_key_file.as_deref(), global)?;
    let origin = choose_origin(arguments.signers.as_deref(), arguments.trust_archive, Some(recovery.public().signing))?;
    out.say("decrypting and verifying the backup");
    let opened = backup::open(open_backup(&arguments.file)?, recovery.opening(), origin)
        .map_err(|error| explain_rejection(&arguments.file, &error))?;
    check_recovery_key(&opened.state, &recovery).map_err(failed)?;
    let cluster = opened.checked.header.cluster;
    let now = RealClock::new().wall();
    let superseded =
        arguments.supersede.as_deref().map(|file| open_superseded(file, arguments, &recovery, &opened)).transpose()?;
    let followed = superseded.as_ref().unwrap_or(&opened.state);
    let plan = Plan {
        config: &config,
        followed,
        recovery: &recovery,
        new_cluster: arguments.new_cluster,
        is_dry: arguments.dry_run,
        cluster,
        now,
    };
    let (mut withdrawals, known_until) = gather_withdrawals(&opened, arguments)?;
    withdrawals.add_later_state(&opened.state, followed).map_err(failed)?;
    let made = make_node(&plan, &opened, &mut withdrawals).map_err(failed)?;
    let to_check =
        describe_newer_backup(&config, &opened).into_iter().chain(withdrawals.left).chain(withdrawals.left_of_secrets);
    let rotated = "rotated passwords in this backup may be revoked by now. Before edges connect, start the node on another \
         port and run `cinnabar rotator run --once`: see docs/reference/rotator.md#restores";
    let to_check = to_check.chain((!opened.state.list_rotators().is_empty()).then(|| rotated.to_owned()));
    let review = Review::new(&opened.state, &made.begun.state, to_check.collect(), now).map_err(failed)?;
    let warn_of_later = || {
        out.warn(&format!(
            "this restore has no record of changes after {}. Edges, node keys, tokens, roles, bindings and scopes \
             revoked since then are valid again. To keep them revoked, restore with a newer --audit export, \
             --revoke or --revoke-token before you start the node",
            runtime::date(known_until.get())
        ));
        if !arguments.new_cluster {
            out.warn(
                "once edges have followed a restore, any later restore needs --supersede BACKUP. Create that \
                 backup before you discard a restored node's data: `cinnabar snapshot save BACKUP --from-data DIR \
                 --config FILE`",
            );
        }
    };
    if arguments.dry_run {
        review.print(out)?;
        warn_of_later();
        return Ok(());
    }
    let store = store.with_new_keys(made.keys.encode_for_control()).with_recovery_slot(recovery.public().opening);
    write_node(&config, &layout, &store, &made).map_err(|error| {
        Failure::failed(format!(
            "{error:#}. The data in {} is incomplete: remove it and restore again",
            config.node.data_dir.display()
        ))
    })?;
    let restored = Restored {
        cluster: opened.checked.header.cluster.to_string(),
        node: made.node.get(),
        name: config.node.name.to_string(),
        restored: opened.checked.header.position.to_string(),
        begins: made.begun.signed.statement.begins.to_string(),
        data: config.node.data_dir.display().to_string(),
        address: config.advertise().to_string(),
        secrets: opened.contents.secrets,
        root_key: config.keys.root.exists().then(|| config.keys.root.display().to_string()),
        signers: made.begun.signed.statement.signer_set_hash.to_string(),
        new_cluster: arguments.new_cluster,
        operator_token_file: config.node.data_dir.join(enrol::OPERATOR_TOKEN_FILE).display().to_string(),
        review,
    };
    let fields = [
        ("cluster", restored.cluster.clone()),
        ("node", format!("{} ({}), the only control node", restored.node, restored.name)),
        ("restored", format!("{} with {} secrets", restored.restored, restored.secrets)),
        ("continues at", restored.begins.clone()),
        ("data", restored.data.clone()),
        describe_keepers(&config)
            .map_or_else(|| ("root key", restored.root_key.clone().unwrap_or_default()), |keepers| ("keeper", keepers)),
        ("signers", restored.signers.clone()),
        (
            "operator",
            format!(
                "a new token, valid until {}, in {}",
                runtime::date(made.way_in.ends.get()),
                restored.operator_token_file
            ),
        ),
    ];
    out.record(&restored, &[&fields[..], &restored.review.summarize()].concat())?;
    warn_of_later();
    if opened.origin == Origin::Unproven {
        // The public half of the recovery key is not secret. Anybody who has it can forge a backup that opens with the
        // key.
        out.say(&format!(
            "this backup is not verified to be from your cluster. Its first signer set is {}: compare this with \
             the hash printed by `cluster init` or `snapshot save`",
            opened.anchor.first_signer_set
        ));
    }
    out.say(&format!("start the node: cinnabar control --config {}", arguments.config.display()));
    let administrators = way_in::administrators(&opened.state, &made.begun.state, now)
        .map_err(failed)?
        .into_iter()
        .map(|(name, ends)| match ends {
            Some(ends) => format!("{name} (until {})", runtime::date(ends.get())),
            None => format!("{name} (never expires)"),
        });
    let known = administrators.collect::<Vec<_>>().join(", ");
    let known = if known.is_empty() {
        "no Super Administrator token from the backup is still valid".to_owned()
    } else {
        format!("these Super Administrator tokens from the backup are also valid: {known}")
    };
    out.say(&format!(
        "then log in with the new operator token: `cinnabar login < {}` (without a context, use `cinnabar context \
         add`); {known}",
        restored.operator_token_file
    ));
    out.say(&if arguments.new_cluster {
        "existing edges cannot replicate from this new cluster: rejoin each with a new join token. Contexts need the \
         new CA certificate"
            .to_owned()
    } else {
        format!(
            "edges resume replication if their `control.endpoints` includes {}. Existing contexts can use their \
             tokens at this address. Add control nodes with `cinnabar node token create control` and `cinnabar \
             join`",
            restored.address
        )
    });
    Ok(())
}

fn open_superseded(
    file: &Path,
    arguments: &SnapshotRestore,
    recovery: &RecoveryKey,
    restored: &OpenedBackup,
) -> Result<State, Failure> {
    let origin = choose_origin(None, arguments.trust_archive, Some(recovery.public().signing))?;
    let opened = backup::open(open_backup(file)?, recovery.opening(), origin)
        .map_err(|error| explain_rejection(file, &error))?;
    if opened.checked.header.cluster != restored.checked.header.cluster
        || opened.state.position() <= restored.state.position()
    {
        return Err(Failure::usage(format!(
            "--supersede: {} is not a later backup of the same cluster",
            file.display()
        )));
    }
    Ok(opened.state)
}

/// Names a backup of the node's schedule that is newer than the chosen one.
fn describe_newer_backup(config: &ControlConfig, opened: &OpenedBackup) -> Option<String> {
    let header = &opened.checked.header;
    let newer = control::find_newer_backup(&config.snapshots.folder, header.position, header.created)?;
    Some(format!("{} is newer than this backup", newer.display()))
}

/// Collects what must stay withdrawn. Also returns the time up to which the backup and the exports know the cluster's
/// history.
fn gather_withdrawals(
    opened: &OpenedBackup,
    arguments: &SnapshotRestore,
) -> Result<(Withdrawals, UnixMillis), Failure> {
    let state = &opened.state;
    let mut withdrawals = Withdrawals::default();
    let later = read_exports(state, opened.checked.header.cluster, arguments)?;
    withdrawals.add_history(state, &later).map_err(failed)?;
    withdrawals.add_nodes(state, &arguments.revoke).map_err(misused)?;
    withdrawals.add_tokens(state, &arguments.revoke_token).map_err(misused)?;
    if arguments.new_cluster {
        // A new cluster has none of the nodes.
        withdrawals.nodes.clear();
    }
    Ok((withdrawals, later.until.unwrap_or(state.last_time())))
}

/// The choices of the operator, the cluster of the backup, and the time of the restore.
struct Plan<'a> {
    config: &'a ControlConfig,
    /// The newest known state of the control plane that edges follow. Without `--supersede`, this is the restored
    /// state.
    followed: &'a State,
    recovery: &'a RecoveryKey,
    new_cluster: bool,
    /// A dry run does not even make the root key's file.
    is_dry: bool,
    cluster: ClusterId,
    now: UnixMillis,
}

/// Everything that will be written.
struct RestoredNode {
    node: NodeId,
    /// Its state includes the withdrawals.
    begun: NewGeneration,
    /// The audit entries of the withdrawals.
    withdrawn: Vec<AuditEntry>,
    keys: OwnKeys,
    /// The certificates of the authority and of the node, as PEM.
    authority: String,
    certificate: String,
    way_in: WayIn,
}

/// Rejects a data directory that is not empty, because it may hold data that is newer than the backup. Also refuses to
/// replace a node's keys and certificates elsewhere.
fn check_nothing_is_overwritten(config: &ControlConfig, layout: &Layout) -> Result<(), Failure> {
    let data = &config.node.data_dir;
    let shown = data.display();
    let entry = runtime::first_entry(data).map_err(|error| Failure::usage(format!("cannot read {shown}: {error}")))?;
    // A restore writes the token early, and the certificate last.
    if data.join(enrol::OPERATOR_TOKEN_FILE).exists() && !layout.tls.cert.exists() {
        return Err(Failure::usage(format!(
            "{shown} is not empty: it contains an interrupted restore. Move it elsewhere and restore again"
        )));
    }
    if let Some(entry) = entry {
        return Err(Failure::usage(format!(
            "{shown} is not empty: it contains {}, which may be newer than the backup. Choose an empty directory, \
             or move the old data elsewhere. If the data is from an earlier restore, first save it with `cinnabar \
             snapshot save BACKUP --from-data {shown} --config FILE`, then add --supersede BACKUP",
            entry.display()
        )));
    }
    let signing = layout.signing_key.iter();
    let mut files =
        [&layout.tls.cert, &layout.tls.key, &layout.tls.ca, &layout.envelope_key].into_iter().chain(signing);
    match files.find(|file| file.exists()) {
        Some(file) => Err(Failure::usage(format!(
            "{} already exists, but the restored node needs new keys: move the old files elsewhere, or set \
             different paths in [tls] and [keys]",
            file.display()
        ))),
        None => Ok(()),
    }
}

/// Checks that this is the recovery key of the backup's cluster. Edges follow a new generation only if that key, which
/// they know, has signed its statement.
fn check_recovery_key(state: &State, recovery: &RecoveryKey) -> Result<()> {
    let public = recovery.public();
    let record = state
        .recovery()?
        .context("the backup's cluster has no recovery key, so its edges would not trust a restored control node")?;
    let is_same = record.signing_key == public.signing && record.envelope_key == public.opening.encode();
    ensure!(
        is_same,
        "this is not the recovery key of the backup's cluster, so its edges would reject the restore: use the \
         correct key"
    );
    Ok(())
}

/// Makes the keys, the certificates and the first state of the new generation. It writes nothing to the disk but a
/// missing root key.
fn make_node(plan: &Plan<'_>, opened: &OpenedBackup, withdrawals: &mut Withdrawals) -> Result<RestoredNode> {
    let state = &opened.state;
    let registry: Vec<_> = state.each_node().collect::<Result<_, _>>().context("cannot read the node registry")?;
    let node = next_id(&registry)?.max(next_id(&plan.followed.each_node().collect::<Result<Vec<_>, _>>()?)?);
    let keys = OwnKeys::generate()?;
    let OwnKeys { identity: tls_key, envelope: envelope_key, signing: signing_key } = &keys;
    let authority =
        if plan.new_cluster { Authority::create(plan.cluster)? } else { open_authority(plan, plan.followed)? };
    let certificate = authority.certify_control(plan.config, plan.cluster, node, tls_key)?;
    // Open the key epochs before the root key's file is made, because that file stays behind after an error.
    let mut epochs = open_epochs(plan, state).context("cannot decrypt the key epochs with the recovery key")?;
    let mut writes = replace_active_epochs(plan, state, &registry, &mut epochs, withdrawals)
        .context("cannot create new key epochs")?;
    let root =
        if plan.is_dry { None } else { open_or_create_root_key(plan.config).context("cannot use the root key")? };
    let own = (node, envelope_key.public());
    writes.extend(seal_epochs(plan, own, root.as_ref(), &epochs).context("cannot wrap the KEKs for the new node")?);
    if root.is_some() && state.root_key_retired()?.is_some() {
        // The cluster uses a root key file again. If the node has a keeper, it retires that file by itself.
        writes.push(Write { key: TypedKey::RootKeyRetired.encode(), value: None });
    }
    writes.push(seal_authority(plan, own, &authority).context("cannot encrypt the CA key")?);
    // Remove all join tokens. They name former signers or a former authority. And a token that was used up or revoked
    // after the backup was saved must not work again.
    let of_join_tokens = |key: &Key| {
        matches!(key.keyspace(), Some(Keyspace::JoinToken | Keyspace::JoinTokenId | Keyspace::JoinTokenDomains))
    };
    writes.extend(state.records().filter(|(key, _)| of_join_tokens(key)).map(|(key, _)| Write { key, value: None }));
    writes.extend(withdrawals.forget_machines());
    let way_in = WayIn::make(&OsEntropy, plan.now, state).context("cannot create an operator token")?;
    writes.extend(way_in.writes.clone());
    if plan.new_cluster {
        // Remove the records of trusted authorities, and of which authority certified which node. They would make nodes
        // trust the former authorities, and not the new one.
        let of_authorities = |key: &Key| matches!(key.keyspace(), Some(Keyspace::Trust | Keyspace::Certified));
        writes
            .extend(state.records().filter(|(key, _)| of_authorities(key)).map(|(key, _)| Write { key, value: None }));
    } else {
        writes.extend(mark_authority_exposed(plan, &registry, &authority, plan.followed)?);
    }
    let gone = |record: &NodeRecord| record.revoked.is_none() && (plan.new_cluster || record.role == NodeRole::Control);
    let beginning = GenerationPlan {
        time: plan.now,
        above: Revision::new(plan.followed.position().revision.get().saturating_add(REVISIONS_SPARED)),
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
        remove: registry.iter().filter(|(_, record)| gone(record)).map(|(node, _)| *node).collect(),
        signers: vec![MemberKey { node, key: signing_key.public() }],
        threshold: 1,
        writes,
    };
    let mut begun = state::begin_generation(state, &beginning, |bytes| plan.recovery.sign(bytes))
        .context("cannot begin a new generation")?;
    let withdrawn = withdrawals.apply(&mut begun.state, node, way_in.hash(), plan.now)?;
    Ok(RestoredNode { node, begun, withdrawn, keys, authority: authority.certificate_pem(), certificate, way_in })
}

/// Returns a number for the new node. It is far above all numbers in the backup, because nodes may have joined after
/// the backup was saved, and no number is ever given twice.
fn next_id(registry: &[(NodeId, NodeRecord)]) -> Result<NodeId> {
    // An autoscaler can use up thousands in a day, and edges reject a control node whose number they know as that of an
    // edge.
    const SPARED: u64 = 1_000_000;
    let highest = registry.iter().map(|(node, _)| node.get()).max().unwrap_or_default();
    highest.checked_add(SPARED).map(NodeId::new).context("node ids are exhausted")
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

/// Marks the certificate authority as exposed, as any other revocation of a control node does. Each former control node
/// could open the authority's key, and nobody knows where their disks are. So the first thing that the restored node
/// does is to replace the authority.
///
/// The authority that older versions made for `cinnabar dev` is not marked, because control nodes refuse to replace it.
fn mark_authority_exposed(
    plan: &Plan<'_>,
    registry: &[(NodeId, NodeRecord)],
    authority: &Authority,
    state: &State,
) -> Result<Option<Write>> {
    let had_it = |(_, record): &(NodeId, NodeRecord)| record.role == NodeRole::Control && record.revoked.is_none();
    if !registry.iter().any(had_it) || authority.issuer.name().starts_with(DEVELOPMENT) {
        return Ok(None);
    }
    let trust = state.trust().context("cannot read the list of trusted CAs")?;
    let trust = trust.unwrap_or_else(|| TrustRecord::first(authority.issuer.certificate().to_vec()));
    let trust = TrustRecord { version: trust.version.saturating_add(1), exposed: Some(plan.now), ..trust };
    Ok(Some(Write { key: TypedKey::Trust.encode(), value: Some(trust.encode()) }))
}

/// Older versions of `cinnabar dev` gave their authorities names that begin with this text.
const DEVELOPMENT: &str = "cinnabar development CA ";

fn seal_authority(plan: &Plan<'_>, (node, to): (NodeId, &NodePublicKey), authority: &Authority) -> Result<Write> {
    let sealed = |recipient: seal::Recipient, to: &seal::NodePublicKey| {
        let bytes = seal::seal_authority(&OsEntropy, plan.cluster, recipient, to, authority.key.expose());
        bytes.map(|bytes| EnvelopeRecord { bytes })
    };
    let record = AuthorityRecord {
        certificate: authority.issuer.certificate().to_vec(),
        envelopes: vec![
            (EnvelopeHolder::Node(node), sealed(node.into(), to)?),
            (EnvelopeHolder::Recovery, sealed(seal::Recipient::Recovery, plan.recovery.opening().public())?),
        ],
    };
    Ok(Write { key: TypedKey::Authority.encode(), value: Some(record.encode()) })
}

/// A key epoch with its key, unless the epoch was destroyed. The key was either made here, or opened with the recovery
/// key and then checked against the commitment of its epoch.
struct Epoch {
    record: KekEpochRecord,
    kek: Option<seal::Kek>,
}

fn open_epochs(plan: &Plan<'_>, state: &State) -> Result<Vec<Epoch>> {
    let mut epochs = Vec::new();
    for epoch in state::read_all_pages(|after| state.all_kek_epochs(after, PAGE_MAX)) {
        let epoch = epoch?;
        if epoch.state == KekState::Destroyed {
            epochs.push(Epoch { record: epoch, kek: None });
            continue;
        }
        let name = KekName { cluster: plan.cluster, domain: &epoch.domain, epoch: epoch.n };
        let envelope = state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Recovery)?;
        let envelope = envelope.with_context(|| {
            format!(
                "key epoch {} of {} is not wrapped for the recovery key, so its values cannot be restored",
                epoch.n, epoch.domain
            )
        })?;
        let kek = seal::open_envelope(&name, seal::Recipient::Recovery, plan.recovery.opening(), &envelope.bytes)?;
        let commitment = seal::commitment(&name, &kek)?;
        let is_announced = *commitment.as_bytes() == epoch.commitment;
        ensure!(
            is_announced,
            "key epoch {} of {} does not match its commitment in the change chain",
            epoch.n,
            epoch.domain
        );
        epochs.push(Epoch { record: epoch, kek: Some(kek) });
    }
    Ok(epochs)
}

/// Replaces each active epoch by a new one. The former control nodes could open the active ones, and nobody knows where
/// their disks are. Each new epoch is sealed for those edges of its domain that stay, up to [`EDGES_AT_ONCE`]. The
/// others get it from the new node once it leads.
fn replace_active_epochs(
    plan: &Plan<'_>,
    state: &State,
    registry: &[(NodeId, NodeRecord)],
    epochs: &mut Vec<Epoch>,
    withdrawals: &mut Withdrawals,
) -> Result<Vec<Write>> {
    let stays = |record: &NodeRecord| !plan.new_cluster && record.role == NodeRole::Edge && record.revoked.is_none();
    let edges =
        registry.iter().filter(|(edge, record)| stays(record) && !withdrawals.nodes.contains(edge)).take(EDGES_AT_ONCE);
    let mut recipients =
        vec![(EnvelopeHolder::Recovery, seal::Recipient::Recovery, plan.recovery.opening().public().clone())];
    recipients.extend(edges.filter_map(|(edge, record)| {
        let key =
            NodePublicKey::decode(withdrawals.keys.get(edge).map_or(&record.envelope_key, |new| &new.envelope_key))
                .ok()?;
        Some((EnvelopeHolder::Node(*edge), seal::Recipient::Node(*edge), key))
    }));
    // Leave out a random count of numbers. An edge that has a key accepts no other key for the same number. The cluster
    // may have used the next numbers after the backup was saved, in a revocation or in another restore.
    let [one, two, ..] = OsEntropy.id();
    let spared = 1000 + u32::from(u16::from_le_bytes([one, two]));
    let mut writes = Vec::new();
    for index in 0..epochs.len() {
        let before = epochs[index].record.clone();
        let open = epochs.iter().filter(|epoch| epoch.kek.is_some()).count();
        if before.state != KekState::Active {
            continue;
        }
        // A node cannot hold one more open epoch. The leader will remove epochs that nothing needs, and then there is
        // room.
        if open >= OPEN_EPOCHS_MAX {
            let domain = &before.domain;
            withdrawals.left.insert(format!(
                "key domain {domain} got no new KEK because the key epoch limit is reached: run `cinnabar key \
                 rotate kek` before you write"
            ));
            // A node that holds an active epoch could not be revoked without a new one.
            let envelope = |node: &NodeId| TypedKey::Envelope {
                domain: domain.clone(),
                epoch: before.n,
                recipient: EnvelopeHolder::Node(*node),
            };
            writes.extend(withdrawals.nodes.iter().map(|node| Write { key: envelope(node).encode(), value: None }));
            continue;
        }
        let newest =
            epochs.iter().filter(|epoch| epoch.record.domain == before.domain).map(|epoch| epoch.record.n.get()).max();
        let followed = plan.followed.active_kek_epoch(&before.domain)?.map(|epoch| epoch.n.get());
        let n =
            newest.max(followed).unwrap_or_default().checked_add(spared).context("key epoch numbers are exhausted")?;
        let n = KekEpoch::new(n);
        let kek = seal::Kek::generate(&OsEntropy);
        let name = KekName { cluster: plan.cluster, domain: &before.domain, epoch: n };
        let commitment = *seal::commitment(&name, &kek)?.as_bytes();
        for (recipient, sealed_for, key) in &recipients {
            if let EnvelopeHolder::Node(edge) = recipient
                && !state.domains_of_node(*edge)?.contains(&before.domain)
            {
                continue;
            }
            let bytes = seal::seal_envelope(&OsEntropy, &name, *sealed_for, key, &kek)?;
            let key = TypedKey::Envelope { domain: before.domain.clone(), epoch: n, recipient: *recipient };
            writes.push(Write { key: key.encode(), value: Some(EnvelopeRecord { bytes }.encode()) });
        }
        let record = KekEpochRecord { n, commitment, created: plan.now, ..before.clone() };
        epochs[index].record.state = KekState::Retired;
        for record in [&epochs[index].record, &record] {
            let key = TypedKey::KekEpoch { domain: record.domain.clone(), epoch: record.n };
            writes.push(Write { key: key.encode(), value: Some(record.encode()) });
        }
        epochs.push(Epoch { record, kek: Some(kek) });
    }
    Ok(writes)
}

fn seal_epochs(
    plan: &Plan<'_>,
    (node, to): (NodeId, &NodePublicKey),
    root: Option<&FileRoot>,
    epochs: &[Epoch],
) -> Result<Vec<Write>> {
    let mut writes = Vec::new();
    for Epoch { record, kek } in epochs {
        let Some(kek) = kek else { continue };
        let domain = &record.domain;
        let number = record.n;
        let name = KekName { cluster: plan.cluster, domain, epoch: number };
        let for_node = seal::seal_envelope(&OsEntropy, &name, node, to, kek)?;
        let mut envelopes = vec![(EnvelopeHolder::Node(node), for_node)];
        if let Some(root) = root {
            envelopes.push((
                EnvelopeHolder::Root(root.root_key_id()),
                root.wrap_kek(&OsEntropy, &name, kek)?.as_bytes().to_vec(),
            ));
        }
        for (recipient, bytes) in envelopes {
            let key = TypedKey::Envelope { domain: domain.clone(), epoch: number, recipient };
            writes.push(Write { key: key.encode(), value: Some(EnvelopeRecord { bytes }.encode()) });
        }
    }
    Ok(writes)
}

/// Writes everything, with the certificate last. Without it the node does not start, so it can never run from an
/// incomplete directory.
fn write_node(config: &ControlConfig, layout: &Layout, store: &KeyStore, made: &RestoredNode) -> Result<()> {
    let data = &config.node.data_dir;
    RealDisk.create_dir_all(data).context("cannot write to the data directory")?;
    let _lock = runtime::DataLock::acquire(data)?;
    layout.make_dirs(&RealDisk)?;
    wait_for(store.open())?;
    made.way_in.write(data)?;
    write_checked_file(&layout.tls.ca, made.authority.as_bytes())?;
    write_checked_file(&layout.signers, format!("{}\n", made.begun.signed.statement.signer_set_hash).as_bytes())?;
    Peers::default().write(&layout.peers)?;
    begin_audit_log(config, made).context("cannot write the audit log")?;
    consensus::seed(
        Arc::new(RealDisk),
        &data.join("raft"),
        made.node,
        &config.advertise().to_string(),
        &made.begun.state,
    )
    .context("cannot write the state")?;
    Ok(write_checked_file(&layout.tls.cert, made.certificate.as_bytes())?)
}

/// Begins the audit log of the restored node. Its first entry is the new generation, and the withdrawals follow. The
/// entries must be durable before the state that counts them. Older entries are in the logs of other nodes, and in
/// exported files.
fn begin_audit_log(config: &ControlConfig, made: &RestoredNode) -> Result<()> {
    let kept = AuditOptions {
        dir: config.node.data_dir.join("audit"),
        bytes_max: config.audit.bytes_max.bytes(),
        age_max: config.audit.age_max.duration(),
    };
    let log = AuditLog::open(Arc::new(RealDisk), kept)?;
    log.emit([std::slice::from_ref(&made.begun.audit), &made.withdrawn].concat(), made.begun.audit.time)?;
    Ok(log.close()?)
}
