//! Measures the cost of the Raft log, its fdatasync and `apply`. Runs a single voter, configured as in a control node
//! but without listeners, keys or replication stream.
//!
//! The records hold random bytes instead of encrypted values, because this benchmark never decrypts them.

use std::{collections::BTreeMap, sync::Arc};

use anyhow::{Context, Result};
use consensus::{AuditLog, AuditOptions, Bootstrap, Consensus, Drive, Limits, Options, Timing, Unconnected};
use runtime::{OsEntropy, RealClock};
use seams::{Clock, Disk, Entropy};
use state::{
    Command, CommandBody, EnvelopeHolder, FEATURE_LEVEL_MAX, InitCluster, NewDek, NewNode, NewSecret, Origin,
    Principal, RequestKey, SealedInput, Stage,
    record::{AuthorityRecord, EnvelopeRecord, MemberKey, NodeRole, SettingsRecord, WrappedDek},
};
use types::{
    AccountId, AccountName, ClusterId, Comment, ConsumerKind, DekId, FeatureLevel, KekEpoch, KeyDomain, NodeId,
    NodeName, PrincipalName, RequestId, RootKeyId, Scope, SealedValue, SecretId, SecretName, StoreId, StoreName,
    TokenId, ValueId,
};

use crate::{environment::Environment, records::random_bytes};

const NODE: NodeId = NodeId::new(1);
/// The feature level of all commands. The bootstrap command cannot use a higher one, because no level is active yet.
const BOOTSTRAP_LEVEL: FeatureLevel = FeatureLevel::new(1);
/// The hash of the operator's token.
const OPERATOR: [u8; 32] = [7; 32];
/// The sizes of the fake keys, wrapped keys and envelopes. They match the real sizes.
const KEY_BYTES: usize = 32;
const WRAP_BYTES: usize = 61;
const ENVELOPE_BYTES: usize = 1200;
const SECRETS_PER_COMMAND: usize = 200;

pub(crate) struct BareVoter {
    consensus: Consensus,
    clock: RealClock,
    account: AccountId,
    store: StoreId,
    secrets: Vec<SecretId>,
    dek: DekId,
    value_bytes: usize,
}

impl BareVoter {
    /// Starts the voter and creates `secrets` secrets.
    pub(crate) async fn start(environment: &Environment, secrets: u32, value_bytes: u32) -> Result<Arc<Self>> {
        let disk = Arc::new(environment.disk.clone());
        let dir = environment.dir().join("bare");
        disk.create_dir_all(&dir)?;
        let audit =
            AuditLog::open(disk.clone(), AuditOptions::new(dir.join("audit"))).context("cannot open the audit log")?;

        let consensus = Consensus::start(Options {
            node: NODE,
            disk,
            dir: dir.join("raft"),
            drive: Drive::Thread,
            clock: Arc::new(environment.clock),
            transport: Arc::new(Unconnected),
            applied: Arc::new(()),
            audit: Arc::new(audit),
            integrity: consensus::IntegrityOptions::new(dir.join("voter")),
            bootstrap: Some(Bootstrap::alone(NODE, "nowhere")),
            timing: Timing::default(),
            limits: Limits::default(),
        })
        .await
        .context("the voter did not start")?;

        let bare = Self {
            consensus,
            clock: environment.clock,
            account: AccountId::from_bytes(OsEntropy.id()),
            store: StoreId::from_bytes(OsEntropy.id()),
            secrets: (0..secrets).map(|_| SecretId::from_bytes(OsEntropy.id())).collect(),
            dek: DekId::from_bytes(OsEntropy.id()),
            value_bytes: value_bytes as usize,
        };

        bare.bootstrap_cluster().await?;
        bare.fill().await?;
        Ok(Arc::new(bare))
    }

    /// Writes a new value to a secret. The command carries a request id, as a real client's write does.
    pub(crate) async fn set(&self, number: u32) -> Result<()> {
        let secret = *self.secrets.get(number as usize).context("no such secret")?;
        let request = Some(RequestKey { id: RequestId::from_bytes(OsEntropy.id()), fingerprint: OsEntropy::bytes() });

        let body = CommandBody::SetValue {
            account: self.account,
            store: self.store,
            secret,
            value: self.random_value()?,
            expect: None,
            stage: Stage::Current,
            scopes: None,
            comment: None,
            new_dek: None,
        };
        self.propose(Principal::Operator { token: OPERATOR }, request, body).await
    }

    pub(crate) async fn stop(&self) {
        self.consensus.shutdown().await;
    }

    async fn propose(&self, principal: Principal, request: Option<RequestKey>, body: CommandBody) -> Result<()> {
        let command = Command {
            level: BOOTSTRAP_LEVEL,
            principal,
            stamp: self.clock.wall(),
            request,
            origin: Origin::default(),
            modifiers: Vec::new(),
            body,
        };
        self.consensus.propose(command).await.map(drop).context("a proposal was not applied")
    }

    async fn bootstrap_cluster(&self) -> Result<()> {
        let cluster = ClusterId::from_bytes(OsEntropy.id());
        let node = NewNode {
            id: NODE,
            name: NodeName::new("bench")?,
            role: NodeRole::Control,
            public_key: random_bytes(KEY_BYTES),
            envelope_key: random_bytes(KEY_BYTES),
            labels: BTreeMap::new(),
            address: None,
            feature_level: FEATURE_LEVEL_MAX,
        };

        let init = InitCluster {
            cluster,
            settings: SettingsRecord { feature_level: FEATURE_LEVEL_MAX, ..SettingsRecord::defaults(cluster) },
            signers: vec![MemberKey { node: NODE, key: [1; 32] }],
            threshold: 1,
            operator_token: OPERATOR,
            operator_token_id: TokenId::from_bytes(OsEntropy.id()),
            operator: PrincipalName::new("bench")?,
            domain: KeyDomain::global(),
            commitment: [2; 32],
            envelopes: vec![(
                EnvelopeHolder::Root(RootKeyId::from_bytes(OsEntropy.id())),
                EnvelopeRecord { bytes: random_bytes(ENVELOPE_BYTES) },
            )],
            nodes: vec![node],
            authority: AuthorityRecord { certificate: random_bytes(KEY_BYTES), envelopes: Vec::new() },
            recovery: None,
        };

        self.propose(Principal::System, None, CommandBody::InitCluster(Box::new(init))).await
    }

    async fn fill(&self) -> Result<()> {
        let operator = Principal::Operator { token: OPERATOR };
        let account = self.account;
        self.propose(operator, None, CommandBody::CreateAccount { account, name: AccountName::new("bench")? }).await?;

        let quota = CommandBody::EditQuota {
            account,
            stores: None,
            secrets: Some(self.secrets.len() as u32),
            value_bytes: None,
        };
        self.propose(operator, None, quota).await?;

        self.propose(
            operator,
            None,
            CommandBody::CreateStore { account, store: self.store, name: StoreName::new("bench")? },
        )
        .await?;

        // Only the first batch carries the new data key.
        let wrap = WrappedDek { domain: KeyDomain::global(), epoch: KekEpoch::new(1), bytes: random_bytes(WRAP_BYTES) };
        let mut new_dek = Some(NewDek { id: self.dek, wraps: vec![wrap], replaces: None });
        for (batch, ids) in self.secrets.chunks(SECRETS_PER_COMMAND).enumerate() {
            let first = batch * SECRETS_PER_COMMAND;
            let items =
                ids.iter().enumerate().map(|(index, id)| self.new_secret(*id, first + index)).collect::<Result<_>>()?;
            let body = CommandBody::CreateSecrets { account, store: self.store, items, new_dek: new_dek.take() };
            self.propose(operator, None, body).await?;
        }
        Ok(())
    }

    fn new_secret(&self, id: SecretId, number: usize) -> Result<NewSecret> {
        Ok(NewSecret {
            id,
            name: SecretName::new(format!("SECRET_{number}"))?,
            scopes: std::iter::once(Scope::of_kind(ConsumerKind::Worker)).collect(),
            comment: Comment::default(),
            value: self.random_value()?,
        })
    }

    fn random_value(&self) -> Result<SealedInput> {
        let mut bytes = random_bytes(SealedValue::HEADER_BYTES + self.value_bytes + SealedValue::TAG_BYTES);
        bytes[0] = SealedValue::FORMAT;

        Ok(SealedInput {
            value_id: ValueId::from_bytes(OsEntropy.id()),
            dek: self.dek,
            domain: KeyDomain::global(),
            sealed: SealedValue::from_bytes(bytes)?,
        })
    }
}
