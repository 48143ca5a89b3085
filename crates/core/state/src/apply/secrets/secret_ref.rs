//! Identifies the secret that a command acts on.

use types::{AccountId, SecretId, StoreId};

use crate::key;

#[derive(Clone, Copy)]
pub(crate) struct SecretRef {
    pub(crate) account: AccountId,
    pub(crate) store: StoreId,
    pub(crate) secret: SecretId,
}

impl SecretRef {
    pub(crate) const fn key(self) -> key::Secret {
        key::Secret { store: self.store, secret: self.secret }
    }
}
