//! The log and state of a stopped control node.

use std::sync::Arc;

use consensus::{Consensus, ProposeError};
use runtime::RealDisk;
use seal::{DekWrap, FileRoot, KeyRing, RootProvider, ValueContext};
use seams::Clock;
use state::{Command, CommandBody, EnvelopeHolder, Origin, Principal, Reply, State};
use types::{FeatureLevel, Hash, KeyDomain, StoreId, Version};

use super::{CLUSTER, Fixture};

pub(crate) struct Log {
    pub(super) consensus: Consensus,
    pub(super) clock: Arc<dyn Clock>,
}

impl Log {
    pub(crate) async fn propose(&self, principal: Principal, body: CommandBody) {
        self.try_propose(principal, body).await.unwrap();
    }

    pub(crate) async fn try_propose(&self, principal: Principal, body: CommandBody) -> Result<Reply, ProposeError> {
        let level = FeatureLevel::new(1);
        let stamp = self.clock.wall();
        self.consensus
            .propose(Command {
                level,
                principal,
                stamp,
                request: None,
                origin: Origin::default(),
                modifiers: Vec::new(),
                body,
            })
            .await
    }

    pub(crate) fn state(&self) -> State {
        self.consensus.local_state()
    }

    pub(crate) async fn close(self) {
        self.consensus.shutdown().await;
    }

    /// Opens the value of one version with the root key, in the way that an edge opens it with its KEK.
    pub(crate) fn value(&self, fixture: &Fixture, store: StoreId, secret: &str, version: u64) -> Vec<u8> {
        let state = self.state();
        let root = FileRoot::open(&RealDisk, &fixture.at("root.key")).unwrap();
        let ring = KeyRing::new(CLUSTER);
        let domain = KeyDomain::global();
        let epoch = state.active_kek_epoch(&domain).unwrap().unwrap();
        let envelope = state.envelope(&domain, epoch.n, EnvelopeHolder::Root(root.root_key_id())).unwrap().unwrap();
        ring.unlock_kek(&root, &domain, epoch.n, &Hash::from_bytes(epoch.commitment), &envelope.bytes).unwrap();

        let (id, record) = state.secret_by_name(store, &secret.parse().unwrap()).unwrap().unwrap();
        let entry = state.version(id, &record, Version::new(version)).unwrap().unwrap();
        let value = state.value(id, &entry).unwrap().unwrap();
        let dek = state.dek(record.account, value.dek).unwrap().unwrap();
        let wrap = dek.wrap(&domain).unwrap();

        let context = ValueContext {
            account: record.account,
            store,
            secret: id,
            name: &record.name,
            value_id: entry.value_id,
            dek: value.dek,
            domain: &domain,
        };
        ring.open_value(&context, DekWrap { epoch: wrap.epoch, bytes: &wrap.bytes }, &value.sealed)
            .unwrap()
            .expose()
            .to_vec()
    }
}
