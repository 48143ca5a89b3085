//! Measures what a command adds to the cluster and to each account. A size is negative if the command removes more.

use std::collections::BTreeMap;

use types::{AccountId, SecretId, StoreId};

use crate::{
    Key, Keyspace, TypedKey,
    apply::{
        Halt, View,
        view::{WrittenRecord, WrittenSecretRecord},
    },
    key,
    propagated::decode,
    record::ConsumerTokenRecord,
    state::{measure_record, measure_version},
};

/// The kinds of object of which a full cluster accepts no new ones. Tokens are not among them, because a leaked one
/// must be replaceable.
const LIMITED_OBJECTS: [Keyspace; 6] = [
    Keyspace::Account,
    Keyspace::Store,
    Keyspace::Secret,
    Keyspace::Consumer,
    Keyspace::Binding,
    Keyspace::WorkerVersion,
];

#[derive(Default)]
pub(super) struct Growth {
    pub(super) bytes: i64,
    pub(super) adds_object: bool,
    pub(super) adds_secret: bool,
    /// The accounts whose data has changed in size.
    pub(super) accounts: BTreeMap<AccountId, AccountGrowth>,
}

#[derive(Default)]
pub(super) struct AccountGrowth {
    pub(super) bytes: i64,
    pub(super) adds_object: bool,
    /// The part of `bytes` that is for versions of Workers.
    pub(super) worker_version_bytes: i64,
    pub(super) secrets: Vec<SecretGrowth>,
}

/// The change in the size of a secret's versions.
pub(super) struct SecretGrowth {
    pub(super) store: StoreId,
    pub(super) secret: SecretId,
    pub(super) bytes: i64,
    is_new: bool,
}

impl Growth {
    pub(super) fn measure(view: &View<'_>) -> Result<Self, Halt> {
        let mut growth = Self::default();
        let mut version_bytes = BTreeMap::<SecretId, i64>::new();

        for WrittenRecord { key, before, after } in view.list_propagated_writes() {
            let size = |bytes: Option<&[u8]>| bytes.map_or(0, |bytes| measure_record(key, bytes).cast_signed());
            let added = size(after) - size(before);
            let is_new = before.is_none() && after.is_some();
            let is_new_object = is_new && key.keyspace().is_some_and(|keyspace| LIMITED_OBJECTS.contains(&keyspace));
            growth.bytes += added;
            growth.adds_object |= is_new_object;

            match key.decode() {
                Ok(TypedKey::Value { secret, .. }) => {
                    let bytes = version_bytes.entry(secret).or_default();
                    *bytes += after.map_or(Ok(0), measure_version)?.cast_signed();
                    *bytes -= before.map_or(Ok(0), measure_version)?.cast_signed();
                }
                _ if let Some(bytes) = after.or(before)
                    && let Some(owner) = find_owner(key, bytes)? =>
                {
                    let account = growth.accounts.entry(owner).or_default();
                    account.bytes += added;
                    account.adds_object |= is_new_object;
                    if key.keyspace() == Some(Keyspace::WorkerVersion) {
                        account.worker_version_bytes += added;
                    }
                }
                _ => {}
            }
        }

        // A command that adds or removes a version also writes the secret's record. A reseal keeps the size.
        for &WrittenSecretRecord { store, secret, ref before, .. } in view.list_written_secrets()? {
            if let Some(bytes) = version_bytes.remove(&secret).filter(|bytes| *bytes != 0) {
                growth.add_secret(view, SecretGrowth { store, secret, bytes, is_new: before.is_none() })?;
            }
        }
        Ok(growth)
    }

    fn add_secret(&mut self, view: &View<'_>, secret: SecretGrowth) -> Result<(), Halt> {
        // The command may have created the store, or removed it.
        let store = match view.state.store_even_deleting(secret.store)? {
            None => view.read(key::Store { store: secret.store })?,
            found => found,
        };
        let Some(store) = store else { return Ok(()) };

        self.adds_secret |= secret.is_new;
        let account = self.accounts.entry(store.account).or_default();
        account.bytes += secret.bytes;
        account.adds_object |= secret.is_new;
        account.secrets.push(secret);
        Ok(())
    }
}

/// Returns the account whose quota counts a record in full. Secrets count by their versions instead, and stores have a
/// quota of their own.
pub(super) fn find_owner(key: &Key, bytes: &[u8]) -> Result<Option<AccountId>, Halt> {
    Ok(match key.decode() {
        Ok(TypedKey::Consumer { consumer } | TypedKey::Binding { consumer, .. } | TypedKey::App { consumer }) => {
            Some(consumer.account)
        }
        Ok(
            TypedKey::Worker { account, .. }
            | TypedKey::WorkerVersion { account, .. }
            | TypedKey::WorkerServing { account, .. },
        ) => Some(account),
        Ok(TypedKey::ConsumerToken { .. }) => Some(decode::<ConsumerTokenRecord>(key, bytes)?.consumer.account),
        _ => None,
    })
}
