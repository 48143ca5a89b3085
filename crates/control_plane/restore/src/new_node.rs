//! Writes the data directory of a restored control node, which starts [on hold](crate::hold).
//!
//! The KEKs and the CA key are unwrapped with the recovery key, and wrapped again for the new node.
//!
//! `--new-cluster` creates a separate copy of a cluster that may still be running, so it needs no hold. The copy has a
//! new CA and none of the former nodes. It keeps the cluster id, because all wrapped data keys and commitments are bound
//! to it.
//!
//! **Order**: Everything is decrypted and verified first. Next the root key file is created, unless it exists or the
//! node has a keeper. The node's keys and the state follow, and finally the certificate, without which the node does
//! not start. After an interruption, remove the data directory and run the command again.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use enrol::{
    Issuer, Layout, Peers,
    identity::{Authority, OwnKeys, open_or_create_root_key, require_working_keepers},
};
use keeper::KeyStore;
use runtime::{OsEntropy, RealClock, RealDisk, config::ControlConfig, write_checked_file};
use seal::{KekName, NodePublicKey, OperatorToken, RecoveryKey};
use seams::{Clock, Disk, Entropy as _};
use state::{
    EnvelopeHolder, FEATURE_LEVEL_MAX, Grant, GrantScope, HoldStatement, Keyspace, NewNode, Role, State,
    Statement as _, TypedKey, Write,
    record::{AuthorityRecord, EnvelopeRecord, KekEpochRecord, NodeRole, OperatorTokenRecord},
};
use storage::scripts::ScriptFiles;
use types::{ClusterId, Hash, NodeId, Position, TokenId, UnixMillis};

use crate::{
    Options,
    error::{RestoreError, failed},
    generation::{Begun, Inputs, Unsigned, find_cluster, list_open_epochs},
    hold::{self, Hold, Voucher},
    names::list_keys,
    recovery_key::InstalledKey,
    source::Source,
    withdrawals::Withdrawals,
};

/// Edges send their replicas to a held node for this long. That limits what a forgotten rehearsal can collect.
const VOUCHER_LIFETIME: Duration = Duration::from_secs(7 * 86_400);
/// The lifetime of a clone's first token.
const CLONE_TOKEN_LIFETIME: Duration = Duration::from_secs(86_400);
/// Nodes may have joined since the backup, and edges reject a control node that has a known edge's id.
const NODE_ID_GAP: u64 = 1_000_000;

/// What a restore has done.
pub struct Outcome {
    pub cluster: ClusterId,
    /// The id of the new control node.
    pub node: NodeId,
    /// The position of the restored state.
    pub restored: Position,
    /// The log time of the restored state.
    pub restored_time: UnixMillis,
    pub secrets: u64,
    /// The hash of the first signer set, if nothing proves where the backup came from.
    pub unproven_signers: Option<Hash>,
    /// What the operator should check.
    pub notes: Vec<String>,
}

/// Fails unless the node's directory is empty and its keepers work. It needs no recovery key, so call it before you ask
/// for one.
pub fn check_destination(config: &ControlConfig) -> Result<(), RestoreError> {
    check_nothing_is_overwritten(config, &Layout::control(config))?;
    block_on(require_working_keepers(&KeyStore::control(config))).map_err(failed)
}

/// Restores into the data directory of `config`, which must have passed [`check_destination`].
pub fn run(options: &Options, config: &ControlConfig, recovery: &RecoveryKey) -> Result<Outcome, RestoreError> {
    let mut source = Source::open(options, config, recovery)?;
    let node = RestoredNode::build(&source, config, recovery, options.new_cluster).map_err(failed)?;
    source.terms.token = node.token.hash();

    node.write(&source, config, recovery).map_err(|error| {
        let data = config.node.data_dir.display();
        RestoreError::failed(format!("{error:#}. The data in {data} is incomplete: remove it and restore again"))
    })?;

    Ok(Outcome {
        cluster: node.cluster,
        node: node.id,
        restored: source.state.position(),
        restored_time: source.state.last_time(),
        secrets: list_keys(&source.state, Keyspace::SecretName).len() as u64,
        unproven_signers: source.unproven_signers,
        notes: source.terms.notes,
    })
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Handle::current().block_on(work)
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
             or move the old data elsewhere",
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

struct RestoredNode {
    cluster: ClusterId,
    id: NodeId,
    begun: Begun,
    keys: OwnKeys,
    /// The CA certificate and the node's own, as PEM.
    authority: String,
    certificate: String,
    token: OperatorToken,
    /// `None` for a clone, which is not held.
    voucher: Option<Voucher>,
}

impl RestoredNode {
    /// Writes nothing to disk except a missing root key.
    fn build(source: &Source, config: &ControlConfig, recovery: &RecoveryKey, is_clone: bool) -> Result<Self> {
        let mut state = source.state.clone();
        let newest = source.newest();
        let cluster = find_cluster(&state)?;
        let installed = InstalledKey::continue_to(newest, &source.state, recovery)?;
        let now = RealClock::new().wall();

        // The random part keeps two restores of one backup from sharing an id.
        let [low, high, ..] = OsEntropy.id();
        let highest = state.highest_node()?.max(newest.highest_node()?).get();
        let id = NodeId::new(highest + NODE_ID_GAP + u64::from(u16::from_le_bytes([low, high])));

        let keys = OwnKeys::generate()?;
        let authority = if is_clone { Authority::create(cluster)? } else { open_authority(cluster, recovery, newest)? };
        let certificate = authority.certify_control(config, cluster, id, &keys.identity)?;

        // Open the KEKs before creating the root key file, which would be left behind after an error.
        let open_kek = |epoch: &KekEpochRecord| {
            let envelope = source.state.envelope(&epoch.domain, epoch.n, EnvelopeHolder::Recovery)?;
            let envelope = envelope.with_context(|| {
                format!(
                    "key epoch {} of {} is not wrapped for the recovery key, so its values cannot be restored",
                    epoch.n, epoch.domain
                )
            })?;
            let name = KekName { cluster, domain: &epoch.domain, epoch: epoch.n };
            Ok(seal::open_envelope(&name, seal::Recipient::Recovery, recovery.opening(), &envelope.bytes)?)
        };
        list_open_epochs(&state)?.iter().try_for_each(|epoch| open_kek(epoch).map(drop))?;
        let root = open_or_create_root_key(config).context("cannot use the root key")?;

        let mut writes = vec![
            seal_authority(cluster, recovery, id, keys.envelope.public(), &authority)?,
            Write { key: TypedKey::AuditHead.encode(), value: Some(newest.audit_head()?.encode()) },
            // A clone must not trust the former CAs.
            Write {
                key: TypedKey::Trust.encode(),
                value: if is_clone { None } else { newest.trust()?.map(|trust| trust.encode()) },
            },
        ];
        let mut withdrawals = Withdrawals::default();
        if is_clone {
            let certified = state.records().filter(|(key, _)| key.keyspace() == Some(Keyspace::Certified));
            writes.extend(certified.map(|(key, _)| Write { key, value: None }));
            if let Some(later) = &source.later {
                withdrawals.compare_state(&source.state, later)?;
                withdrawals.narrow_reach_to_state(&mut state, later)?;
            }
        }

        let token = OperatorToken::generate(&OsEntropy);
        let token_record = OperatorTokenRecord {
            token_id: TokenId::from_bytes(OsEntropy.id()),
            name: "recovery".parse()?,
            grants: vec![Grant { role: Role::SuperAdministrator, scope: GrantScope::Cluster }],
            created: now.max(state.last_time()),
            expires: is_clone.then(|| now.max(state.last_time()).plus(CLONE_TOKEN_LIFETIME)),
        };
        let public_key = keys.identity.public_key();
        let inputs = Inputs {
            node: NewNode {
                id,
                name: config.node.name.clone(),
                role: NodeRole::Control,
                public_key: public_key.clone(),
                envelope_key: keys.envelope.public().encode(),
                labels: BTreeMap::new(),
                address: Some(config.advertise().to_string()),
                feature_level: FEATURE_LEVEL_MAX,
            },
            signing_key: keys.signing.public(),
            root: root.as_ref(),
            recovery: installed,
            is_held: !is_clone,
            token: (token.hash(), token_record),
            highest: newest.position(),
            keeps_edges: !is_clone,
            now,
            writes,
            open_kek: &open_kek,
        };

        // No edge follows a generation without the recovery key's signature.
        let sign = |bytes: &[u8]| if is_clone { recovery.sign(bytes) } else { [0; 64] };
        let begun = Unsigned::new(state, inputs, &withdrawals)?.begin(sign).context("cannot begin a new generation")?;

        let expires = now.plus(VOUCHER_LIFETIME);
        let voucher = (!is_clone).then(|| {
            let signature = recovery.sign(&HoldStatement::new(cluster, &public_key, expires).signing_bytes()).to_vec();
            Voucher { public_key, expires, signature }
        });
        Ok(Self { cluster, id, begun, keys, authority: authority.certificate_pem(), certificate, token, voucher })
    }

    /// Writes the certificate last. Without it the node does not start, so it never runs from an incomplete directory.
    fn write(&self, source: &Source, config: &ControlConfig, recovery: &RecoveryKey) -> Result<()> {
        let data = &config.node.data_dir;
        let layout = Layout::control(config);
        RealDisk.create_dir_all(data).context("cannot write to the data directory")?;
        let _lock = runtime::DataLock::acquire(data)?;
        layout.make_dirs(&RealDisk)?;

        let store = KeyStore::control(config).with_new_keys(self.keys.encode_for_control());
        block_on(store.with_recovery_slot(recovery.public().opening).open())?;
        let token = format!("{}\n", self.token.text().expose());
        runtime::write_secret_file(&data.join(enrol::OPERATOR_TOKEN_FILE), token.as_bytes())?;
        write_checked_file(&layout.tls.ca, self.authority.as_bytes())?;
        write_checked_file(&layout.signers, format!("{}\n", self.begun.signed.statement.signer_set_hash).as_bytes())?;
        Peers::default().write(&layout.peers)?;

        let scripts = ScriptFiles::new(Arc::new(RealDisk), data.join("scripts"));
        source.scripts.iter().try_for_each(|script| scripts.put(script).map(drop)).context("cannot write a script")?;

        if let Some(voucher) = &self.voucher {
            Hold::create(data, &source.terms, &source.state, source.later.as_ref())?;
            write_audit_log(&data.join("hold/audit"), source, recovery, &[])?;
            voucher.write(data)?;
        }
        write_audit_log(&data.join("audit"), source, recovery, &self.begun.audit)?;

        let address = config.advertise().to_string();
        consensus::seed(Arc::new(RealDisk), &data.join("raft"), self.id, &address, &self.begun.state)
            .context("cannot write the state")?;
        Ok(write_checked_file(&layout.tls.cert, self.certificate.as_bytes())?)
    }
}

fn write_audit_log(dir: &Path, source: &Source, recovery: &RecoveryKey, own: &[state::AuditEntry]) -> Result<()> {
    let write = || {
        let log = hold::open_audit_log(dir.to_owned())?;
        for entries in source.audit_files.iter().flat_map(|files| files.read(recovery)) {
            hold::append_entries(&log, &entries?)?;
        }
        for entries in source.audit.chunks(4096).chain([own]).filter(|entries| !entries.is_empty()) {
            hold::append_entries(&log, entries)?;
        }
        anyhow::Ok(consensus::AuditSink::close(&log)?)
    };
    write().context("cannot write the audit log")
}

fn open_authority(cluster: ClusterId, recovery: &RecoveryKey, state: &State) -> Result<Authority> {
    let record =
        state.authority()?.context("the backup contains no CA: restore it as a separate cluster with --new-cluster")?;
    let envelope = record.envelope(EnvelopeHolder::Recovery).context(
        "the backup's CA key is not encrypted for the recovery key: restore it as a separate cluster with \
             --new-cluster",
    )?;

    let key = seal::open_authority(cluster, seal::Recipient::Recovery, recovery.opening(), &envelope.bytes)
        .context("cannot decrypt the CA key")?;
    Ok(Authority { issuer: Issuer::open(&record.certificate, key.expose())?, key })
}

fn seal_authority(
    cluster: ClusterId,
    recovery: &RecoveryKey,
    node: NodeId,
    public_key: &NodePublicKey,
    authority: &Authority,
) -> Result<Write> {
    let sealed = |recipient: seal::Recipient, public_key: &seal::NodePublicKey| {
        let bytes = seal::seal_authority(&OsEntropy, cluster, recipient, public_key, authority.key.expose());
        bytes.map(|bytes| EnvelopeRecord { bytes })
    };

    let record = AuthorityRecord {
        certificate: authority.issuer.certificate().to_vec(),
        envelopes: vec![
            (EnvelopeHolder::Node(node), sealed(node.into(), public_key)?),
            (EnvelopeHolder::Recovery, sealed(seal::Recipient::Recovery, recovery.opening().public())?),
        ],
    };
    Ok(Write { key: TypedKey::Authority.encode(), value: Some(record.encode()) })
}
