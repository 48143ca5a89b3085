//! The signing keys of one control node. It has several after a key replacement, and each signer set lists one of them.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use state::Propagated;
use types::NodeId;

use crate::{
    SigningKey,
    sign::{may_sign, set_in_force},
};

pub struct Signers {
    first: Arc<SigningKey>,
    added: Mutex<Vec<Arc<SigningKey>>>,
    /// This node's key in each version of the signer set. Old versions are kept, because a batch for a lagging edge may
    /// need a signature under one of them.
    by_set: Mutex<BTreeMap<u32, Arc<SigningKey>>>,
}

impl Signers {
    pub(crate) fn new(key: SigningKey) -> Self {
        Self { first: Arc::new(key), added: Mutex::default(), by_set: Mutex::default() }
    }

    /// Adds a signing key. Call this before a signer set lists the key.
    pub fn add(&self, key: SigningKey) {
        self.added.lock().push(Arc::new(key));
    }

    /// Returns the key with which `node` may sign at `state`.
    pub(crate) fn select(&self, state: &Propagated, node: NodeId) -> Option<Arc<SigningKey>> {
        let key =
            self.added.lock().iter().chain([&self.first]).find(|key| may_sign(state, node, &key.public()))?.clone();
        self.by_set.lock().insert(set_in_force(state), key.clone());
        Some(key)
    }

    pub(crate) fn for_set(&self, version: u32) -> Arc<SigningKey> {
        self.by_set.lock().range(..=version).next_back().map_or(&self.first, |(_, key)| key).clone()
    }

    pub fn current(&self) -> Arc<SigningKey> {
        self.for_set(u32::MAX)
    }
}
